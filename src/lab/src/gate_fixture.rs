//! Tests the gate without the daemon: a child process holds a VIP and can be frozen while a client
//! probes the VIP.

use super::LAN_NIC;
use super::frame::{self, Mac};
use super::host::{Netns, link_index};
use anyhow::{Context, Result, bail, ensure};
use etherparse::ArpOperation;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_gate::{Gate, GateConfig, GateError};
use hamesh_state::address::Family;
use hamesh_state::command::{GateId, GroupDefinition};
use nix::ifaddrs::getifaddrs;
use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{
    ControlMessageOwned, LinkAddr, MsgFlags, bind, recvmsg, setsockopt, sockopt::ReceiveTimestampns,
};
use nix::unistd::Pid;
use rtnetlink::{LinkUnspec, LinkVeth};
use socket2::{Domain, Protocol, Socket, Type};
use std::env::{args, current_exe};
use std::io::{BufRead, BufReader, IoSliceMut, Write, stdin};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsRawFd;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;

/// An executable that uses [`GateFixture`] must call [`run_child`] if this is its first argument.
pub const CHILD_ARGUMENT: &str = "gate-process";

/// The SCHED_FIFO priority of the daemon's lease thread.
const LEASE_THREAD_PRIORITY: i32 = 20;

const CLIENT_IPV4: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 200);
const CLIENT_IPV6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0x200);

/// Installs the gate for the VIP in the second argument, and arms it for each deadline on standard
/// input. A step of the wall clock is handled before the next arming.
///
/// # Errors
/// The input is malformed, or a gate operation fails.
pub fn run_child() -> Result<()> {
    let vip: IpAddr = args().nth(2).context("missing VIP argument")?.parse()?;
    // Like the daemon, continue at normal priority if real-time scheduling is not permitted.
    drop(super::sys::set_realtime_priority(LEASE_THREAD_PRIORITY));
    let family = if vip.is_ipv4() {
        Family::V4
    } else {
        Family::V6
    };
    let group = [GroupDefinition {
        family,
        vrid: super::VRID,
        addresses: vec![vip],
        zones: Vec::new(),
    }];
    let devices = GateConfig {
        vrrp_interfaces: vec![LAN_NIC.to_owned()],
        ..GateConfig::default()
    };
    let mut gate = Gate::acquire()?.install(GateId(1), &group, &devices)?;
    gate.hold(&group)?;
    println!(
        "{}",
        if gate.is_persistent() {
            "persistent"
        } else {
            "not persistent"
        }
    );
    for line in stdin().lock().lines() {
        let line = line?;
        let (boottime, raw) = line.split_once(' ').context("expected two timestamps")?;
        let at = |text: &str| anyhow::Ok(Duration::from_nanos(text.parse()?));
        let deadline = LeaseInstant::from_parts(at(boottime)?, at(raw)?);
        match gate.rearm_wall_clock().and_then(|()| gate.arm(deadline)) {
            Ok(()) => println!("armed"),
            // The process was delayed, so the gate stayed closed.
            Err(GateError::Late) => println!("late"),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// The child process and a client, connected by a veth pair. Dropping it kills the child.
#[derive(Debug)]
pub struct GateFixture {
    director: Netns,
    vip: IpAddr,
    socket: Socket,
    probe: Vec<u8>,
    process: Child,
    stdin: ChildStdin,
    stdout: BufReader<ChildStdout>,
    persistent: bool,
}

impl GateFixture {
    /// Runs the current executable with [`CHILD_ARGUMENT`] in a new network namespace.
    ///
    /// # Errors
    /// The namespaces cannot be created, or the child exits.
    pub fn start(vip: IpAddr) -> Result<Self> {
        let (director, client) = (Netns::new()?, Netns::new()?);
        let target = director.as_raw_fd();

        client.netlink(|handle| async move {
            handle
                .link()
                .add(LinkVeth::new(LAN_NIC, "far").build())
                .execute()
                .await?;
            let far = LinkUnspec::new_with_ifindex(link_index(&handle, "far").await?)
                .name(LAN_NIC)
                .setns_by_fd(target);
            handle.link().change(far.build()).execute().await?;
            let near = link_index(&handle, LAN_NIC).await?;
            handle
                .link()
                .change(LinkUnspec::new_with_ifindex(near).up().build())
                .execute()
                .await?;
            Ok(())
        })?;

        director.run(|| {
            Ok(std::fs::write(
                "/proc/sys/net/ipv6/conf/eth0/accept_dad",
                "0",
            )?)
        })?;
        director.netlink(|handle| async move {
            let near = link_index(&handle, LAN_NIC).await?;
            handle
                .link()
                .change(LinkUnspec::new_with_ifindex(near).up().build())
                .execute()
                .await?;
            let prefix = if vip.is_ipv4() {
                super::PREFIX
            } else {
                super::PREFIX6
            };
            handle.address().add_ip(near, vip, prefix).execute().await?;
            Ok(())
        })?;

        let (socket, mac) = client.run(|| client_socket(vip))?;
        let probe = match vip {
            IpAddr::V4(vip) => frame::arp_request(mac, CLIENT_IPV4, vip),
            IpAddr::V6(vip) => frame::neighbour_solicitation(mac, CLIENT_IPV6, vip),
        };

        let mut process = director.run(|| {
            let mut command = Command::new(current_exe()?);
            command
                .args([CHILD_ARGUMENT, &vip.to_string()])
                .stdin(Stdio::piped())
                .stdout(Stdio::piped());
            command.spawn().context("starting the child")
        })?;
        let stdin = process.stdin.take().context("the child has no stdin")?;
        let stdout = BufReader::new(process.stdout.take().context("the child has no stdout")?);

        let mut fixture = Self {
            director,
            vip,
            socket,
            probe,
            process,
            stdin,
            stdout,
            persistent: false,
        };
        fixture.persistent = fixture.read_line()? == "persistent";
        Ok(fixture)
    }

    /// The network namespace of the child and its gate.
    #[must_use]
    pub fn director(&self) -> &Netns {
        &self.director
    }

    /// Whether the gate's table outlives the child.
    #[must_use]
    pub fn is_persistent(&self) -> bool {
        self.persistent
    }

    fn read_line(&mut self) -> Result<String> {
        let mut line = String::new();
        ensure!(
            self.stdout.read_line(&mut line)? > 0,
            "the child has exited"
        );
        Ok(line.trim().to_owned())
    }

    /// Opens the gate until `deadline`. Returns false if the child was delayed and left the gate
    /// closed.
    ///
    /// # Errors
    /// The child has exited.
    pub fn arm(&mut self, deadline: LeaseInstant) -> Result<bool> {
        let (boottime, raw) = deadline.to_parts();
        writeln!(self.stdin, "{} {}", boottime.as_nanos(), raw.as_nanos())?;
        match self.read_line()?.as_str() {
            "armed" => Ok(true),
            "late" => Ok(false),
            other => bail!("unexpected output from the child: {other}"),
        }
    }

    /// Stops the child with SIGSTOP.
    ///
    /// # Errors
    /// The child has exited.
    pub fn freeze(&self) -> Result<()> {
        self.signal(Signal::SIGSTOP)
    }

    /// Resumes the child with SIGCONT.
    ///
    /// # Errors
    /// The child has exited.
    pub fn thaw(&self) -> Result<()> {
        self.signal(Signal::SIGCONT)
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        kill(Pid::from_raw(i32::try_from(self.process.id())?), signal)
            .with_context(|| signal.to_string())
    }

    /// Sends an ARP request or a neighbour solicitation for the VIP.
    ///
    /// # Errors
    /// The socket fails.
    pub fn send_probe(&self) -> Result<()> {
        self.socket
            .send(&self.probe)
            .map(drop)
            .context("sending a probe")
    }

    /// Drains the socket and returns the kernel's wall-clock timestamp of the last reply, if there
    /// was one.
    ///
    /// # Errors
    /// The socket fails.
    pub fn take_last_reply_time(&self) -> Result<Option<Duration>> {
        let mut control = nix::cmsg_space!(nix::sys::time::TimeSpec);
        let (mut bytes, mut last) = ([0; 128], None);
        loop {
            let mut buffers = [IoSliceMut::new(&mut bytes)];
            let received = recvmsg::<LinkAddr>(
                self.socket.as_raw_fd(),
                &mut buffers,
                Some(&mut control),
                MsgFlags::MSG_DONTWAIT,
            );
            let message = match received {
                Ok(message) => message,
                Err(nix::Error::EAGAIN) => return Ok(last),
                Err(error) => return Err(error).context("receiving a reply"),
            };
            let timestamp = message.cmsgs()?.find_map(|control| {
                if let ControlMessageOwned::ScmTimestampns(at) = control {
                    Some(Duration::from(at))
                } else {
                    None
                }
            });
            let length = message.bytes;
            if bytes
                .get(..length)
                .is_some_and(|frame| self.is_reply(frame))
            {
                last = timestamp.or(last);
            }
        }
    }

    fn is_reply(&self, frame: &[u8]) -> bool {
        match self.vip {
            IpAddr::V4(vip) => frame::parse_arp(frame).is_some_and(|arp| {
                arp.operation == ArpOperation::REPLY && arp.sender_ipv4_addr() == vip
            }),
            IpAddr::V6(vip) => frame::neighbour_advert_target(frame) == Some(vip),
        }
    }
}

impl Drop for GateFixture {
    fn drop(&mut self) {
        // The child may have exited already.
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

/// Returns the client's packet socket and MAC address.
pub(crate) fn client_socket(vip: IpAddr) -> Result<(Socket, Mac)> {
    const ETH_P_ARP: u16 = 0x0806;
    const ETH_P_IPV6: u16 = 0x86dd;
    let protocol = if vip.is_ipv4() { ETH_P_ARP } else { ETH_P_IPV6 };
    let socket = Socket::new(
        Domain::PACKET,
        Type::RAW,
        Some(Protocol::from(i32::from(protocol.to_be()))),
    )?;
    let links = getifaddrs()?.filter(|interface| interface.interface_name == LAN_NIC);
    let link = links
        .filter_map(|link| link.address?.as_link_addr().copied())
        .next()
        .context("the client has no interface")?;
    setsockopt(&socket, ReceiveTimestampns, &true)?;
    bind(socket.as_raw_fd(), &link)?;
    Ok((
        socket,
        link.addr().context("the client has no MAC address")?,
    ))
}
