//! A test LAN: a director with two interfaces, both connected to a bridge on a client.
//!
//! The network namespaces are anonymous, so they disappear with the test even if it is killed.

use nix::ifaddrs::getifaddrs;
use nix::sched::{CloneFlags, unshare};
use nix::sys::socket::{
    ControlMessageOwned, LinkAddr, MsgFlags, bind, recvmsg, setsockopt, sockopt::ReceiveTimestampns,
};
use rustix::time::{ClockId, clock_gettime};
use socket2::{Domain, Protocol, Socket, Type};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, IoSliceMut, Write};
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::os::fd::AsRawFd;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

pub const VIP: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 10);
pub const OTHER_VIP: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 11);
pub const DIRECTOR: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 1);
pub const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 100);
pub const ECHO: u16 = 7;
/// Limits the wait for an event that must happen.
pub const TIMEOUT: Duration = Duration::from_mins(1);
/// A packet counts as dropped after this time. Only the kernel handles it meanwhile, normally
/// within the `send` call.
pub const DROP_WINDOW: Duration = Duration::from_millis(250);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Returns whether `condition` becomes true within [`TIMEOUT`].
pub fn eventually(mut condition: impl FnMut() -> bool) -> bool {
    let start = Instant::now();
    while !condition() {
        if start.elapsed() > TIMEOUT {
            return false;
        }
        thread::sleep(POLL_INTERVAL);
    }
    true
}

type Job = Box<dyn FnOnce() + Send>;

/// A thread in a network namespace of its own.
#[derive(Clone)]
pub struct Host {
    jobs: mpsc::Sender<Job>,
    thread_id: i32,
}

impl Host {
    pub fn new() -> Self {
        let (jobs, queue) = mpsc::channel::<Job>();
        let (ready, thread_id) = mpsc::channel();
        thread::spawn(move || {
            unshare(CloneFlags::CLONE_NEWNET)
                .expect("cannot create a network namespace: run as root or in `unshare -Urnm`");
            ready.send(nix::unistd::gettid().as_raw()).unwrap();
            for job in queue.iter() {
                job();
            }
        });
        let thread_id = thread_id
            .recv()
            .expect("cannot create a network namespace: run as root or in `unshare -Urnm`");
        let host = Self { jobs, thread_id };
        host.ip("link set lo up");
        host
    }

    /// Identifies this host's namespace in `ip ... netns`.
    pub fn thread_id(&self) -> i32 {
        self.thread_id
    }

    /// Runs `job` in this host's namespace, and propagates its panic.
    pub fn run<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> T {
        let (done, result) = mpsc::channel();
        let job = move || {
            // Sending only fails after the test has ended.
            done.send(std::panic::catch_unwind(std::panic::AssertUnwindSafe(job)))
                .unwrap_or_default();
        };
        self.jobs.send(Box::new(job)).unwrap();
        match result.recv().unwrap() {
            Ok(value) => value,
            Err(panic) => std::panic::resume_unwind(panic),
        }
    }

    pub fn command(&self, program: &str, arguments: &str) -> std::process::Output {
        let (program, arguments) = (program.to_owned(), arguments.to_owned());
        self.run(move || {
            Command::new(program)
                .args(arguments.split_whitespace())
                .output()
                .unwrap()
        })
    }

    pub fn ip(&self, arguments: &str) {
        let output = self.command("ip", arguments);
        assert!(
            output.status.success(),
            "ip {arguments}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }

    /// A packet socket on an interface for frames of any (`ETH_P_ALL`) or one protocol.
    pub fn packet_socket(&self, interface: &'static str, protocol: u16) -> PacketSocket {
        self.run(move || {
            let protocol = Protocol::from(i32::from(protocol.to_be()));
            let socket =
                Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(protocol)).unwrap();
            let address = link(interface);
            setsockopt(&socket, ReceiveTimestampns, &true).unwrap();
            bind(socket.as_raw_fd(), &address).unwrap();
            let capture = PacketSocket {
                socket,
                mac: address.addr().unwrap(),
            };
            capture.frames();
            capture
        })
    }
}

fn link(interface: &str) -> LinkAddr {
    let mut links = getifaddrs()
        .unwrap()
        .filter(|i| i.interface_name == interface)
        .filter_map(|i| i.address);
    links
        .find_map(|address| address.as_link_addr().copied())
        .unwrap_or_else(|| panic!("no interface {interface}"))
}

pub struct PacketSocket {
    socket: Socket,
    pub mac: [u8; 6],
}

/// A received frame with the kernel's wall-clock timestamp.
#[derive(Clone, Debug)]
pub struct Frame {
    pub at: Duration,
    pub bytes: Vec<u8>,
}

impl PacketSocket {
    /// Ignores errors, because a closed gate causes ENOBUFS.
    pub fn send(&self, frame: &[u8]) {
        drop(self.socket.send(frame));
    }

    /// The frames received since the last call, except outgoing ones.
    pub fn frames(&self) -> Vec<Frame> {
        const OUTGOING: u8 = 4;
        let mut frames = Vec::new();
        let mut control = nix::cmsg_space!(nix::sys::time::TimeSpec);
        let mut bytes = [0; 2048];
        loop {
            let mut buffers = [IoSliceMut::new(&mut bytes)];
            let Ok(message) = recvmsg::<LinkAddr>(
                self.socket.as_raw_fd(),
                &mut buffers,
                Some(&mut control),
                MsgFlags::empty(),
            ) else {
                return frames;
            };
            let timestamp = message.cmsgs().unwrap().find_map(|control| {
                if let ControlMessageOwned::ScmTimestampns(time) = control {
                    Some(Duration::from(time))
                } else {
                    None
                }
            });
            let is_outgoing = message
                .address
                .is_some_and(|address| address.pkttype() == OUTGOING);
            let length = message.bytes;
            if !is_outgoing {
                frames.push(Frame {
                    at: timestamp.unwrap(),
                    bytes: bytes[..length].to_vec(),
                });
            }
        }
    }

    /// Sends `request` three times. Returns the highest number of replies from one interface.
    pub fn count_replies(&self, request: &[u8], is_reply: impl Fn(&Frame) -> bool) -> usize {
        const REQUESTS: usize = 3;
        (0..REQUESTS).for_each(|_| self.send(request));
        let mut by_sender = BTreeMap::new();
        // Counting polls lengthens the window when the machine pauses.
        for _ in 0..DROP_WINDOW.as_millis() / POLL_INTERVAL.as_millis() {
            for frame in self
                .frames_within(POLL_INTERVAL)
                .into_iter()
                .filter(&is_reply)
            {
                *by_sender.entry(frame.bytes[6..12].to_vec()).or_insert(0) += 1;
            }
            if by_sender.values().any(|replies| *replies >= REQUESTS) {
                return REQUESTS;
            }
        }
        by_sender.into_values().max().unwrap_or(0)
    }

    /// Waits up to [`TIMEOUT`] for a matching frame.
    pub fn receive(&self, matches: impl Fn(&Frame) -> bool) -> Frame {
        let mut found = None;
        eventually(|| {
            found = self.frames().into_iter().find(&matches);
            found.is_some()
        });
        found.expect("timed out waiting for a frame")
    }

    /// Sleeps for `span`, then returns [`Self::frames`].
    pub fn frames_within(&self, span: Duration) -> Vec<Frame> {
        thread::sleep(span);
        self.frames()
    }
}

pub const ARP: u16 = 0x0806;
pub const ETH_P_ALL: u16 = 3;

/// An ARP packet over Ethernet.
pub fn arp(operation: u8, from: [u8; 6], sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    let mut frame = [
        &[0xff; 6][..],
        &from,
        &[8, 6, 0, 1, 8, 0, 6, 4, 0, operation],
        &from,
    ]
    .concat();
    frame.extend([&sender.octets()[..], &[0xff; 6], &target.octets()].concat());
    frame
}

/// Formats a MAC address as `ip` expects it.
pub fn format_mac(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

/// Whether the frame is ARP with this sender.
pub fn is_arp_from(frame: &Frame, sender: Ipv4Addr) -> bool {
    frame.bytes.len() >= 42
        && frame.bytes[12..14] == [8, 6]
        && frame.bytes[28..32] == sender.octets()
}

/// Whether the frame is an ARP reply with this sender.
pub fn is_arp_reply(frame: &Frame, sender: Ipv4Addr) -> bool {
    is_arp_from(frame, sender) && frame.bytes[21] == 2
}

/// Whether the frame is IPv4 with this source.
pub fn is_ip_from(frame: &Frame, source: Ipv4Addr) -> bool {
    frame.bytes.len() >= 34
        && frame.bytes[12..14] == [8, 0]
        && frame.bytes[26..30] == source.octets()
}

/// An IPv4 frame with a protocol and a payload.
pub fn ip_frame(from: [u8; 6], source: Ipv4Addr, protocol: u8, payload: &[u8]) -> Vec<u8> {
    let length = u16::try_from(20 + payload.len()).unwrap().to_be_bytes();
    let mut header = [
        &[0x45, 0xc0],
        &length[..],
        &[0, 1, 0, 0, 255, protocol, 0, 0],
        &source.octets(),
    ]
    .concat();
    header.extend([224, 0, 0, 18]);
    let sum = header
        .chunks(2)
        .map(|pair| u32::from(pair[0]) << 8 | u32::from(pair[1]))
        .sum::<u32>();
    let sum = !u16::try_from((sum & 0xffff) + (sum >> 16)).unwrap();
    header[10..12].copy_from_slice(&sum.to_be_bytes());
    [
        &[1, 0, 0x5e, 0, 0, 18],
        &from[..],
        &[8, 0],
        &header,
        payload,
    ]
    .concat()
}

/// The director and its client.
pub struct Lan {
    pub director: Host,
    pub client: Host,
}

impl Lan {
    /// `eth0` has the director's own address and both VIPs; `eth1` has no address.
    pub fn new() -> Self {
        let (director, client) = (Host::new(), Host::new());
        client.ip("link add br0 type bridge");
        client.ip("link set br0 up");
        for i in 0..2 {
            director.ip(&format!(
                "link add eth{i} type veth peer name p{i} netns {}",
                client.thread_id
            ));
            client.ip(&format!("link set p{i} master br0 up"));
            director.ip(&format!("link set eth{i} up"));
        }
        client.ip("addr add 10.9.0.100/24 dev br0");
        director.ip("addr add 10.9.0.1/24 dev eth0");
        for vip in [VIP, OTHER_VIP] {
            director.ip(&format!("addr add {vip}/24 dev eth0"));
        }
        let lan = Self { director, client };
        // Wait for the bridge to start forwarding.
        assert!(
            eventually(|| lan.arp_replies(DIRECTOR) > 0),
            "the LAN does not come up"
        );
        lan
    }

    /// Adds a network behind the director, and routes the client to it through the VIP.
    pub fn use_vip_as_gateway(&self) {
        self.director.command("sysctl", "-w net.ipv4.ip_forward=1");
        self.director.ip("link add eth9 type veth peer name eth9x");
        self.director.ip("link set eth9 up");
        self.director.ip("link set eth9x up");
        self.director.ip("addr add 10.8.0.1/24 dev eth9");
        self.director
            .ip("neigh add 10.8.0.2 lladdr 02:00:00:00:00:02 dev eth9");
        self.client.ip(&format!("route add 10.8.0.0/24 via {VIP}"));
    }

    /// Whether a packet from the client reaches the network of [`Self::use_vip_as_gateway`] in
    /// time.
    pub fn forwards(&self, within: Duration) -> bool {
        let remote = self.director.packet_socket("eth9x", ETH_P_ALL);
        self.client.run(|| {
            UdpSocket::bind((CLIENT, 0))
                .unwrap()
                .send_to(b"through", ("10.8.0.2", 9))
                .unwrap()
        });
        remote
            .frames_within(within)
            .iter()
            .any(|frame| is_ip_from(frame, CLIENT))
    }

    /// How many of three ARP requests from the client get a reply.
    pub fn arp_replies(&self, target: Ipv4Addr) -> usize {
        let capture = self.client.packet_socket("br0", ARP);
        capture.count_replies(&arp(1, capture.mac, CLIENT, target), |frame| {
            is_arp_reply(frame, target)
        })
    }

    /// Whether the client's UDP datagram to `target` is echoed. A static neighbour entry bypasses
    /// ARP.
    pub fn echoes(&self, target: Ipv4Addr) -> bool {
        self.echoes_from(CLIENT.into(), target.into())
    }

    /// As [`Self::echoes`], for either family. This thread acts as both ends, so scheduling cannot
    /// affect the result.
    pub fn echoes_from(&self, source: IpAddr, target: IpAddr) -> bool {
        let mac = format_mac(self.director.run(|| link("eth0").addr().unwrap()));
        self.client.ip(&format!(
            "neigh replace {target} lladdr {mac} dev br0 nud permanent"
        ));
        let [client, server] =
            [(&self.client, source), (&self.director, target)].map(|(host, address)| {
                let socket = host.run(move || UdpSocket::bind((address, 0)).unwrap());
                socket.set_read_timeout(Some(DROP_WINDOW)).unwrap();
                socket
            });
        client
            .send_to(b"hello", server.local_addr().unwrap())
            .unwrap();
        // A closed gate drops the request, or rejects the reply with EPERM.
        let echoed = server
            .recv_from(&mut [0; 64])
            .and_then(|(_, from)| server.send_to(b"hello", from))
            .is_ok()
            && client
                .recv_from(&mut [0; 64])
                .is_ok_and(|(_, from)| from.ip() == target);
        self.client.ip(&format!("neigh del {target} dev br0"));
        echoed
    }
}

pub fn clock(id: ClockId) -> Duration {
    clock_gettime(id).try_into().unwrap()
}

/// A child process that operates a gate, so that tests can freeze or kill the gate's owner.
pub struct GateProcess {
    child: Child,
    output: BufReader<std::process::ChildStdout>,
}

/// Set in the environment of a [`GateProcess`].
pub const CHILD_ENV: &str = "HAMESH_GATE_CHILD";

impl GateProcess {
    pub fn start(host: &Host) -> Self {
        let mut child = host.run(|| {
            Command::new(std::env::current_exe().unwrap())
                .args([
                    "--exact",
                    "tests::child_process",
                    "--nocapture",
                    "--test-threads=1",
                ])
                .env(CHILD_ENV, "yes")
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .unwrap()
        });
        let output = BufReader::new(child.stdout.take().unwrap());
        Self { child, output }
    }

    /// Sends a command and waits for the reply.
    pub fn execute(&mut self, command: &str) -> String {
        writeln!(self.child.stdin.as_mut().unwrap(), "{command}").unwrap();
        loop {
            let mut line = String::new();
            assert!(
                self.output.read_line(&mut line).unwrap() > 0,
                "the child exited after: {command}"
            );
            // Skip the output of the test harness.
            if let Some(reply) = line.trim().strip_prefix("> ") {
                return reply.to_owned();
            }
        }
    }

    pub fn signal(&self, signal: nix::sys::signal::Signal) {
        let process = nix::unistd::Pid::from_raw(self.child.id().try_into().unwrap());
        nix::sys::signal::kill(process, signal).unwrap();
    }
}

impl Drop for GateProcess {
    fn drop(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}
