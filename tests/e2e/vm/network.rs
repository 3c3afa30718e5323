//! The network of the VM and host tests: a client behind a router, and a director and two real
//! servers on the router's LAN.

use anyhow::{Context, Result, ensure};
use hamesh_lab::host::Host;
use hamesh_lab::wait::{TIMEOUT, wait_for};
use nix::ifaddrs::getifaddrs;
use socket2::{Domain, SockRef, Socket, Type};
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

/// An IPv4 and an IPv6 address, indexed by [`V4`] and [`V6`].
pub type DualStack = [&'static str; 2];
pub const V4: usize = 0;
pub const V6: usize = 1;

pub const VIP: DualStack = ["10.5.0.100", "fd05::100"];
/// Further VIPs that the real servers accept under direct routing.
pub const EXTRA_VIPS: [&str; 3] = ["10.5.0.101", "10.5.0.102", "10.5.0.103"];
pub const CLIENT: DualStack = ["10.6.0.2", "fd06::2"];
pub const DIRECTOR: DualStack = ["10.5.0.1", "fd05::1"];
pub const SECOND_DIRECTOR: DualStack = ["10.5.0.2", "fd05::2"];
pub const SERVERS: [DualStack; 2] = [["10.5.0.12", "fd05::12"], ["10.5.0.13", "fd05::13"]];
/// Each real server replies with its name.
pub const SERVER_NAMES: [&str; 2] = ["s1", "s2"];
pub const ROUTER: DualStack = ["10.5.0.254", "fd05::fe"];

/// The port of the real servers, and of most services.
pub const PORT: u16 = 80;
/// Limits a connection attempt that is polled, or that must fail.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

pub fn parse_ip(literal: &str) -> IpAddr {
    literal.parse().expect("a valid address literal")
}

pub fn socket_addr(ip: &str, port: u16) -> SocketAddr {
    SocketAddr::new(parse_ip(ip), port)
}

/// The address of the main service of a family.
pub fn service_addr(family: usize) -> SocketAddr {
    socket_addr(VIP[family], PORT)
}

/// Runs `ip` commands, separated by `; `, in one process. Starting a process is slow under
/// emulation.
pub fn ip(host: &Host, commands: &str) -> Result<String> {
    let batch = host.dir().join("ip.batch");
    fs::write(&batch, commands.replace("; ", "\n") + "\n")?;
    host.output(Path::new("ip"), &[Path::new("-batch"), &batch], TIMEOUT)
        .with_context(|| commands.to_owned())
}

pub fn nft(host: &Host, script: &str) -> Result<String> {
    host.output(Path::new("nft"), &[script], TIMEOUT)
}

pub fn add_addresses(host: &Host, interface: &str, addresses: &[&str]) -> Result<()> {
    // A deprecated IPv6 address is not chosen as a source address.
    let add = |address| format!("addr add {address} dev {interface} preferred_lft 0; ");
    ip(host, &addresses.iter().map(add).collect::<String>()).map(drop)
}

pub fn mac_address(host: &Host, interface: &str) -> Result<String> {
    host.netns().run(|| {
        let mut entries = getifaddrs()?.filter(|entry| entry.interface_name == interface);
        let mac = entries.find_map(|entry| entry.address?.as_link_addr().map(ToString::to_string));
        mac.with_context(|| format!("{} has no interface {interface}", host.name()))
    })
}

/// Makes a host accept packets for the VIPs without answering ARP for them, as direct routing
/// requires.
pub fn accept_vips(host: &Host) -> Result<()> {
    set_sysctls(host, &["ipv4/conf/all/arp_ignore"], "1")?;
    set_sysctls(host, &["ipv4/conf/all/arp_announce"], "2")?;
    add_addresses(host, "lo", &[VIP.as_slice(), &EXTRA_VIPS].concat())
}

/// Sets a firewall mark on the incoming IPv4 packets that match an nftables expression.
pub fn mark_packets(host: &Host, expression: &str, mark: u32) -> Result<()> {
    let script = format!(
        "nft 'add table ip marks
        add chain ip marks pre {{ type filter hook prerouting priority mangle; }}
        add rule ip marks pre {expression} meta mark set {mark}'"
    );
    host.bash(&script).map(drop)
}

/// `names` are relative to `/proc/sys/net`.
pub fn set_sysctls(host: &Host, names: &[&str], value: &str) -> Result<()> {
    let write = |name| {
        fs::write(format!("/proc/sys/net/{name}"), value).with_context(|| format!("setting {name}"))
    };
    host.netns().run(|| names.iter().try_for_each(write))
}

fn enable_forwarding(host: &Host) -> Result<()> {
    set_sysctls(host, &["ipv4/ip_forward", "ipv6/conf/all/forwarding"], "1")
}

/// Creates a host and connects its `eth0` to a bridge of the router.
pub fn attach_host(dir: &Path, name: &str, router: &Host, bridge: &str) -> Result<Host> {
    let host = Host::new(name, dir)?;
    // A redirect would let replies bypass a NAT director.
    let redirects = [
        "ipv4/conf/all/accept_redirects",
        "ipv4/conf/default/accept_redirects",
        "ipv6/conf/default/accept_redirects",
    ];
    set_sysctls(&host, &redirects, "0")?;
    let netns = format!(
        "/proc/{}/fd/{}",
        std::process::id(),
        host.netns().as_raw_fd()
    );
    ip(
        router,
        &format!("link add name {name} master {bridge} up type veth peer name eth0 netns {netns}"),
    )?;
    Ok(host)
}

pub fn configure_eth0(
    host: &Host,
    [v4, v6]: DualStack,
    [gateway4, gateway6]: DualStack,
) -> Result<()> {
    let commands = format!(
        "link set eth0 up; addr add {v4}/24 dev eth0; addr add {v6}/64 dev eth0; \
         route add default via {gateway4}; route add default via {gateway6}"
    );
    ip(host, &commands).map(drop)
}

pub struct Network {
    pub client: Host,
    pub router: Host,
    pub director: Host,
    pub servers: [Host; 2],
    tcp_servers: [Option<TcpServer>; 2],
    dir: PathBuf,
}

impl Network {
    /// The real servers reply through the director.
    pub fn for_nat(dir: &Path) -> Result<Self> {
        Self::new(dir, DIRECTOR)
    }

    /// The real servers accept the VIPs and reply through the router. Also suits tunnels.
    pub fn for_direct_routing(dir: &Path) -> Result<Self> {
        let network = Self::new(dir, ROUTER)?;
        network.servers.iter().try_for_each(accept_vips)?;
        Ok(network)
    }

    fn new(dir: &Path, server_gateway: DualStack) -> Result<Self> {
        let router = Host::new("router", dir)?;
        enable_forwarding(&router)?;
        // Without a fixed MAC a bridge takes the lowest one of its ports, which can change when a
        // host is added.
        ip(
            &router,
            "link add lan address 02:00:00:00:00:fe up type bridge; \
             addr add 10.5.0.254/24 dev lan; addr add fd05::fe/64 dev lan; \
             link add wan address 02:00:00:00:01:fe up type bridge; \
             addr add 10.6.0.1/24 dev wan; addr add fd06::1/64 dev wan",
        )?;
        let host = |name, bridge, addresses, gateway| {
            let host = attach_host(dir, name, &router, bridge)?;
            configure_eth0(&host, addresses, gateway).map(|()| host)
        };
        let server =
            |index: usize| host(SERVER_NAMES[index], "lan", SERVERS[index], server_gateway);
        let client = host("client", "wan", CLIENT, ["10.6.0.1", "fd06::1"])?;
        let director = host("lb1", "lan", DIRECTOR, ROUTER)?;
        let servers = [server(0)?, server(1)?];
        enable_forwarding(&director)?;

        let mut network = Self {
            client,
            router,
            director,
            servers,
            tcp_servers: [None, None],
            dir: dir.to_owned(),
        };
        for (index, addresses) in SERVERS.into_iter().enumerate() {
            network.start_server(index)?;
            serve_udp(&network.servers[index], SERVER_NAMES[index])?;
            for address in addresses {
                wait_for(&format!("a route to {address}"), || {
                    network.probe(socket_addr(address, PORT))
                })?;
            }
        }
        Ok(network)
    }

    /// Adds a host to the LAN, with IP forwarding enabled.
    pub fn add_host(&self, name: &str, addresses: DualStack) -> Result<Host> {
        let host = attach_host(&self.dir, name, &self.router, "lan")?;
        configure_eth0(&host, addresses, ROUTER)?;
        enable_forwarding(&host)?;
        Ok(host)
    }

    pub fn start_server(&mut self, index: usize) -> Result<()> {
        self.tcp_servers[index] =
            Some(TcpServer::start(&self.servers[index], SERVER_NAMES[index])?);
        Ok(())
    }

    /// Makes a real server refuse new connections.
    pub fn stop_server(&mut self, index: usize) {
        self.tcp_servers[index] = None;
    }

    /// Opens a connection from the client.
    pub fn connect(&self, target: SocketAddr) -> Result<Connection> {
        Connection::open(&self.client, None, target, TIMEOUT)
    }

    /// Opens a connection from a given address of the client.
    pub fn connect_from(&self, source: SocketAddr, target: SocketAddr) -> Result<Connection> {
        Connection::open(&self.client, Some(source), target, TIMEOUT)
    }

    /// Opens two connections to a round-robin service, and returns them in the order of
    /// [`SERVERS`].
    pub fn connect_to_each_server(&self, target: SocketAddr) -> Result<[Connection; 2]> {
        let mut connections = [self.connect(target)?, self.connect(target)?];
        connections.sort_by(|a, b| a.server.cmp(&b.server));
        ensure!(
            connections[0].server != connections[1].server,
            "both connections reached {}",
            connections[0].server
        );
        Ok(connections)
    }

    /// Makes a short connection attempt, and returns the name of the server that replied.
    pub fn probe(&self, target: SocketAddr) -> Result<String> {
        Ok(Connection::open(&self.client, None, target, PROBE_TIMEOUT)?.server)
    }

    /// Waits until two consecutive connections to the main service of each family reach `servers`,
    /// a sorted list.
    pub fn wait_served_by(&self, servers: [&str; 2]) -> Result<()> {
        wait_for(&format!("replies from {servers:?}"), || {
            for target in [V4, V6].map(service_addr) {
                let mut replies = [self.probe(target)?, self.probe(target)?];
                replies.sort();
                ensure!(replies == servers, "{target} reached {replies:?}");
            }
            Ok(())
        })
    }

    /// Makes `count` consecutive connections, and returns how many each real server received.
    pub fn distribution(&self, target: SocketAddr, count: usize) -> Result<[usize; 2]> {
        let mut counts = [0; 2];
        for _ in 0..count {
            counts[self.connect(target)?.server_index()?] += 1;
        }
        Ok(counts)
    }

    /// Sends `count` datagrams to the main service. Returns the server name and the source address
    /// of each reply.
    pub fn send_datagrams(
        &self,
        family: usize,
        source_port: u16,
        count: usize,
    ) -> Result<Vec<(String, SocketAddr)>> {
        let socket = self
            .client
            .netns()
            .run(|| Ok(UdpSocket::bind(socket_addr(CLIENT[family], source_port))?))?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        let exchange = |_| {
            socket.send_to(b"request", service_addr(family))?;
            let mut buffer = [0; 64];
            let (length, source) = socket
                .recv_from(&mut buffer)
                .context("receiving a UDP reply")?;
            Ok((
                String::from_utf8_lossy(&buffer[..length]).into_owned(),
                source,
            ))
        };
        (0..count).map(exchange).collect()
    }

    /// Runs `body` while the router sends all packets for an IPv4 VIP to `director`, as with a
    /// stale ARP entry.
    pub fn with_static_arp<T>(
        &self,
        director: &Host,
        vip: &str,
        body: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let mac = mac_address(director, "eth0")?;
        ip(
            &self.router,
            &format!("neigh replace {vip} lladdr {mac} dev lan nud permanent"),
        )?;
        let value = body()?;
        ip(&self.router, &format!("neigh del {vip} dev lan"))?;
        Ok(value)
    }

    /// Whether `director` serves a connection to an IPv4 VIP that is sent straight to its MAC
    /// address.
    pub fn serves_at_mac(&self, director: &Host, vip: &str) -> Result<bool> {
        // Otherwise a director without the VIP would route the packets to the holder.
        set_sysctls(director, &["ipv4/ip_forward"], "0")?;
        let served = self.with_static_arp(director, vip, || {
            Ok(self.probe(socket_addr(vip, PORT)).is_ok())
        })?;
        set_sysctls(director, &["ipv4/ip_forward"], "1")?;
        Ok(served)
    }
}

/// An open connection from the client to a [`TcpServer`].
pub struct Connection {
    stream: BufReader<TcpStream>,
    /// The name of the server.
    pub server: String,
}

impl Connection {
    pub fn open(
        client: &Host,
        source: Option<SocketAddr>,
        target: SocketAddr,
        timeout: Duration,
    ) -> Result<Self> {
        let socket = client.netns().run(|| {
            Ok(Socket::new(
                Domain::for_address(target),
                Type::STREAM,
                None,
            )?)
        })?;
        if let Some(source) = source {
            socket.set_reuse_address(true)?;
            socket.bind(&source.into())?;
        }
        socket
            .connect_timeout(&target.into(), timeout)
            .with_context(|| format!("connecting to {target}"))?;
        socket.set_read_timeout(Some(timeout))?;
        let mut stream = BufReader::new(socket.into());
        let server = read_reply(&mut stream)?;
        Ok(Self { stream, server })
    }

    /// The server's index in [`SERVERS`].
    pub fn server_index(&self) -> Result<usize> {
        let index = SERVER_NAMES.iter().position(|name| *name == self.server);
        index.with_context(|| format!("unexpected reply from {}", self.server))
    }

    /// Checks that the server still replies on this connection.
    pub fn ping(&mut self) -> Result<()> {
        self.stream.get_mut().write_all(b"\n")?;
        let reply = read_reply(&mut self.stream)?;
        ensure!(
            reply == self.server,
            "{reply} replied instead of {}",
            self.server
        );
        Ok(())
    }

    /// Waits until the IPVS sync daemon has copied this connection to `backup`.
    pub fn wait_synchronized(&mut self, backup: &Host) -> Result<()> {
        let port = format!(" {:04X} ", self.stream.get_ref().local_addr()?.port());
        wait_for("the connection to be synchronized", || {
            // The kernel synchronizes a connection on its third packet and on every 50th after
            // that.
            self.ping()?;
            let entries = synchronized_entries(backup)?;
            let found = entries
                .iter()
                .any(|entry| entry.contains(&port) && entry.contains("ESTABLISHED"));
            ensure!(found, "synchronized entries: {entries:?}");
            Ok(())
        })
    }

    /// Closes the connection with RST, after which IPVS expires it in 10 s instead of 120 s.
    pub fn reset(self) -> Result<()> {
        Ok(SockRef::from(self.stream.get_ref()).set_linger(Some(Duration::ZERO))?)
    }
}

fn read_reply(stream: &mut BufReader<TcpStream>) -> Result<String> {
    let mut line = String::new();
    ensure!(
        stream.read_line(&mut line).context("reading a reply")? > 0,
        "the server closed the connection"
    );
    Ok(line.trim_end().to_owned())
}

/// The connections and persistence templates that a host has received from an IPVS sync daemon.
fn synchronized_entries(host: &Host) -> Result<Vec<String>> {
    let table = host
        .netns()
        .run(|| Ok(fs::read_to_string("/proc/thread-self/net/ip_vs_conn_sync")?))?;
    Ok(table
        .lines()
        .filter(|line| line.contains("SYNC"))
        .map(str::to_owned)
        .collect())
}

/// Sends its name on each new connection and in reply to each line. Established connections outlive
/// it.
pub struct TcpServer(TcpListener);

impl TcpServer {
    pub fn start(host: &Host, name: &'static str) -> Result<Self> {
        Self::start_on(host, name, PORT)
    }

    pub fn start_on(host: &Host, name: &'static str, port: u16) -> Result<Self> {
        let listener = host
            .netns()
            .run(|| Ok(TcpListener::bind(socket_addr("::", port))?))?;
        let server = Self(listener.try_clone()?);
        thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept() {
                thread::spawn(move || {
                    let reply = format!("{name}\n");
                    let mut lines = BufReader::new(&stream).lines();
                    while (&stream).write_all(reply.as_bytes()).is_ok()
                        && matches!(lines.next(), Some(Ok(_)))
                    {}
                });
            }
        });
        Ok(server)
    }
}

impl Drop for TcpServer {
    fn drop(&mut self) {
        // Stops listening, and makes the blocked accept(2) fail.
        SockRef::from(&self.0).shutdown(Shutdown::Both).ok();
    }
}

/// Replies to each datagram with `name`, until the process exits.
fn serve_udp(host: &Host, name: &'static str) -> Result<()> {
    let socket = host
        .netns()
        .run(|| Ok(UdpSocket::bind(socket_addr("::", PORT))?))?;
    thread::spawn(move || {
        while let Ok((_, source)) = socket.recv_from(&mut [0; 64]) {
            socket.send_to(name.as_bytes(), source).ok();
        }
    });
    Ok(())
}
