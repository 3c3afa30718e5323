//! The CPU time per HTTP request through a VIP, on a hamesh MASTER and on a keepalived MASTER.
//!
//! One thread is both the clients and the server. A veth pair processes a packet within the sender's
//! system call, so that thread's CPU time and HAProxy's cover the whole path.

use super::active_pair::{self, ActivePair};
use super::figure::{Figure, Target};
use super::line::{BACKEND, Line};
use super::paired::{self, Flow, measure_thread};
use super::{Options, Row, guest};
use crate::program::Program;
use crate::routers::{host_addresses, lan};
use crate::{ipvs, single_node};
use anyhow::{Context, Result, ensure};
use hamesh_lab::host::{Netns, Process, find_program};
use hamesh_lab::keepalived;
use hamesh_lab::vm::{self, Vm};
use rustix::thread::{Pid, sched_getaffinity, sched_setaffinity};
use socket2::SockRef;
use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const RATIO_TARGET: Target = Target::Ratio(1.2);
const VIP: Ipv4Addr = active_pair::VIPS[0];
const PORT: u16 = 80;
/// The clients that have a request outstanding at the same time.
const CLIENTS: u32 = 16;
const BURSTS_PER_ROUND: u32 = 8;
/// A count of instructions hardly varies, and each second of it takes a minute to emulate.
const GUEST_WINDOW: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(2);
/// HAProxy forwards both messages unchanged, so their lengths are known.
const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nhost: example.org\r\n\r\n";
const RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\nok\n";

/// How the director passes requests to the server.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Forwarding {
    Haproxy,
    /// The same, on a director of an [`ActivePair`].
    HaproxyInPair,
    DirectRouting,
    Nat,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Connections {
    KeepAlive,
    OnePerRequest,
}

pub fn measure(dir: &Path, options: &Options) -> Result<Vec<Figure>> {
    let window = if vm::is_guest() {
        GUEST_WINDOW
    } else {
        options.window()
    };
    let compare = |name, forwarding| compare(dir, name, forwarding, window);

    let mut figures = Vec::new();
    if !vm::is_guest() {
        figures.extend(compare("HAProxy", Forwarding::Haproxy)?);
        let name = "HAProxy, in a pair with a VIP on each director";
        figures.extend(compare(name, Forwarding::HaproxyInPair)?);
    }

    if ipvs::is_available() {
        figures.extend(compare("IPVS, direct routing", Forwarding::DirectRouting)?);
        figures.extend(compare("IPVS, NAT", Forwarding::Nat)?);
    } else {
        // This clock counts instructions, so the result does not depend on the emulator's speed.
        let vm = Vm {
            virtual_time: true,
            ..Vm::default()
        };
        figures.extend(guest::measure(vm, Row::Traffic, options)?);
    }

    Ok(figures)
}

/// Starts both programs, and measures each use of connections for half of `window`.
fn compare(
    dir: &Path,
    name: &str,
    forwarding: Forwarding,
    window: Duration,
) -> Result<[Figure; 2]> {
    let start = |program: Program| {
        let dir = dir.join(format!("{}-{program}", forwarding as u8));
        Site::start(&dir, program, forwarding)
    };
    let sites = [start(Program::Hamesh)?, start(Program::Keepalived)?];

    let remark = if vm::is_guest() { " (VM)" } else { "" };
    let measure = |variant: &str, connections| {
        let work = format!("CPU per request through {name}, {variant}{remark}");
        let open = |site: &Site| HttpFlow::open(site, connections);
        anyhow::Ok(paired::compare(work, &sites, window / 2, open)?.target(RATIO_TARGET))
    };

    Ok([
        measure("with keep-alive", Connections::KeepAlive)?,
        measure("without keep-alive", Connections::OnePerRequest)?,
    ])
}

/// A MASTER with its clients and its server.
struct Site {
    line: Line,
    listener: TcpListener,
    haproxy: Option<Arc<Process>>,
    _directors: Directors,
}

#[expect(dead_code, reason = "held for their drop")]
enum Directors {
    Single(Process),
    Pair(ActivePair),
}

impl Site {
    fn start(dir: &Path, program: Program, forwarding: Forwarding) -> Result<Self> {
        let line = Line::new(dir)?;
        for host in [&line.client, &line.director, &line.server] {
            // Sockets in TIME-WAIT would use up the ports within seconds.
            host.bash("sysctl -qw net.ipv4.tcp_max_tw_buckets=0")?;
        }
        route_replies(&line, forwarding)?;

        let bind = || Ok(TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT))?);
        let listener = line.server.netns().run(bind)?;
        // This also limits `accept`, and the accepted sockets inherit it.
        SockRef::from(&listener).set_read_timeout(Some(TIMEOUT))?;

        let directors = if forwarding == Forwarding::HaproxyInPair {
            Directors::Pair(ActivePair::start(program, &line, dir)?)
        } else {
            Directors::Single(start_single_node(program, &line, forwarding)?)
        };

        let haproxy = match forwarding {
            Forwarding::Haproxy | Forwarding::HaproxyInPair => {
                Some(Arc::new(start_haproxy(&line)?))
            }
            Forwarding::DirectRouting | Forwarding::Nat => None,
        };

        Ok(Self {
            line,
            listener,
            haproxy,
            _directors: directors,
        })
    }
}

fn start_single_node(program: Program, line: &Line, forwarding: Forwarding) -> Result<Process> {
    let config = keepalived::config_path(&line.director);
    fs::write(config, keepalived_conf(forwarding))?;
    if program == Program::Hamesh {
        single_node::init(&line.director)?;
    }
    single_node::start(program, &line.director)
}

/// Gives the server its route to the clients. With direct routing, that bypasses the director.
fn route_replies(line: &Line, forwarding: Forwarding) -> Result<()> {
    let Line { client, server, .. } = line;
    if forwarding != Forwarding::DirectRouting {
        server.bash(&format!("ip route add default via {}", BACKEND[0]))?;
        return Ok(());
    }

    server.connect("direct", client, "direct")?;
    server.add_address("direct", Ipv4Addr::new(10, 6, 0, 1), 24)?;
    client.add_address("direct", Ipv4Addr::new(10, 6, 0, 2), 24)?;
    server.add_address("lo", VIP, 32)?;
    let clients = host_addresses(0)[1];
    server.bash(&format!("ip route add {clients} via 10.6.0.2"))?;
    Ok(())
}

fn keepalived_conf(forwarding: Forwarding) -> String {
    let instance = format!(
        "vrrp_instance main {{
  interface {}
  virtual_router_id 51
  priority 200
  virtual_ipaddress {{
    {VIP}/32
  }}
}}
",
        lan(0)
    );
    let method = match forwarding {
        Forwarding::Haproxy | Forwarding::HaproxyInPair => return instance,
        Forwarding::DirectRouting => "DR",
        Forwarding::Nat => "NAT",
    };

    format!(
        "{instance}virtual_server {VIP} {PORT} {{
  lvs_sched rr
  lvs_method {method}
  protocol TCP
  real_server {} {PORT} {{
    weight 1
  }}
}}
",
        BACKEND[1]
    )
}

fn start_haproxy(line: &Line) -> Result<Process> {
    // Each client has its own connection to the server, as with IPVS.
    let config = format!(
        "global
  nbthread 1
  maxconn 1000
listen web
  mode http
  bind :{PORT}
  http-reuse never
  timeout client 10s
  timeout connect 10s
  timeout server 10s
  server server {}:{PORT}
",
        BACKEND[1]
    );
    let path = line.director.dir().join("haproxy.cfg");
    fs::write(&path, config)?;

    let program = find_program("haproxy").context("haproxy is not installed")?;
    let arguments = ["-db".into(), "-f".into(), path.into()];
    line.director.start("haproxy", &program, &arguments, &[])
}

struct HttpFlow {
    clients: Netns,
    listener: TcpListener,
    haproxy: Option<Arc<Process>>,
    connections: Connections,
}

/// Both ends of the connections of [`CLIENTS`] clients, in no particular order.
struct Streams {
    clients: Vec<TcpStream>,
    servers: Vec<TcpStream>,
}

impl HttpFlow {
    /// Also moves HAProxy to the CPU of this thread.
    fn open(site: &Site, connections: Connections) -> Result<Self> {
        if let Some(haproxy) = &site.haproxy {
            let pid = Pid::from_raw(haproxy.id().try_into()?);
            sched_setaffinity(pid, &sched_getaffinity(None)?)?;
        }

        Ok(Self {
            clients: site.line.client.netns().clone(),
            listener: site.listener.try_clone()?,
            haproxy: site.haproxy.clone(),
            connections,
        })
    }

    /// Opens the connections, and completes one request on each.
    fn connect(&self) -> Result<Streams> {
        let mut clients = Vec::new();
        for _ in 0..CLIENTS {
            let client = TcpStream::connect_timeout(&SocketAddr::from((VIP, PORT)), TIMEOUT)?;
            client.set_read_timeout(Some(TIMEOUT))?;
            clients.push(client);
        }
        // HAProxy connects to the server only when it has a request.
        send_each(&clients, REQUEST)?;

        let accepted = self.listener.incoming().take(clients.len());
        let servers = accepted.collect::<Result<_, _>>()?;
        let streams = Streams { clients, servers };
        streams.respond()?;
        Ok(streams)
    }

    /// Repeats `burst`, and returns the CPU time per request in nanoseconds.
    fn measure_bursts(&self, burst: impl Fn() -> Result<()>) -> Result<f64> {
        let haproxy_time = || self.haproxy.as_deref().map(Process::cpu_time);

        let before = haproxy_time().unwrap_or_default();
        let own_time = measure_thread(|| (0..BURSTS_PER_ROUND).try_for_each(|_| burst()))?;
        let cpu_time = own_time + haproxy_time().unwrap_or_default() - before;

        Ok(cpu_time.as_nanos() as f64 / f64::from(BURSTS_PER_ROUND * CLIENTS))
    }
}

impl Flow for HttpFlow {
    fn run_round(&self) -> Result<f64> {
        self.clients.run(|| match self.connections {
            Connections::OnePerRequest => self.measure_bursts(|| self.connect().map(drop)),
            Connections::KeepAlive => {
                let streams = self.connect()?;
                self.measure_bursts(|| {
                    send_each(&streams.clients, REQUEST)?;
                    streams.respond()
                })
            }
        })
    }
}

impl Streams {
    /// Receives a request on each connection, and delivers its response.
    fn respond(&self) -> Result<()> {
        receive_each(&self.servers, REQUEST)?;
        send_each(&self.servers, RESPONSE)?;
        receive_each(&self.clients, RESPONSE)
    }
}

fn send_each(streams: &[TcpStream], message: &[u8]) -> Result<()> {
    for mut stream in streams {
        stream.write_all(message)?;
    }
    Ok(())
}

fn receive_each(streams: &[TcpStream], expected: &[u8]) -> Result<()> {
    let mut message = vec![0; expected.len()];
    for mut stream in streams {
        stream.read_exact(&mut message)?;
        ensure!(message == expected, "a message was changed");
    }
    Ok(())
}
