//! The CPU time per UDP packet on a hamesh MASTER and on a keepalived MASTER.
//!
//! A veth pair processes a packet within the sender's system call, up to the receiver's socket. One
//! thread sends and receives, so its CPU time covers the whole path. Short rounds alternate between
//! the programs on one CPU, and the result is the median ratio of adjacent rounds. That cancels
//! changes of the machine's speed.

use super::figure::{Figure, Target};
use crate::HAMESH;
use crate::routers::{self, Routers, host_addresses, vip_count};
use crate::statistics::{median, percentile};
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::Cluster;
use hamesh_lab::host::Host;
use hamesh_lab::wait::{wait_for, wait_until};
use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};
use rustix::time::{ClockId, clock_gettime};
use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

const ONE_VIP: Routers = Routers {
    count: 1,
    addresses_each: 1,
    interval: Duration::from_secs(1),
};
const MANY_VIPS: Routers = Routers {
    count: 1_000,
    addresses_each: 4,
    ..ONE_VIP
};
const PRIORITY: u8 = 200;
/// The addresses of the director and of the server on the link between them.
const BACKEND: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 99, 0, 1), Ipv4Addr::new(10, 99, 0, 2)];
const PAYLOAD: [u8; 64] = [0; 64];
/// Packets that are sent before any is received. They must fit into the socket's receive buffer.
const BURST: u32 = 32;
const BURSTS_PER_ROUND: u32 = 32;
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy)]
enum Destination {
    Vip(Ipv4Addr),
    /// The same, and the director answers each packet.
    VipWithReply(Ipv4Addr),
    /// The director's own address on the interface of the VIP.
    Director,
    /// A host to which the director forwards.
    Server,
}

impl Destination {
    fn target(self) -> Target {
        Target::Ratio(match self {
            Self::Vip(_) => 1.25,
            Self::VipWithReply(_) => 1.30,
            Self::Director => 1.08,
            Self::Server => 1.12,
        })
    }
}

/// A client, a director and a server in a line.
struct Network {
    client: Host,
    director: Host,
    server: Host,
}

impl Network {
    fn new(dir: &Path) -> Result<Self> {
        let (client, director, server) = (
            Host::new("client", dir)?,
            Host::new("lb1", dir)?,
            Host::new("server", dir)?,
        );
        routers::connect(&director, &client)?;
        director.connect("backend", &server, "eth0")?;
        director.add_address("backend", BACKEND[0], 24)?;
        server.add_address("eth0", BACKEND[1], 24)?;
        director.bash("sysctl -qw net.ipv4.ip_forward=1")?;
        client.bash(&format!(
            "ip route add default via {}",
            host_addresses(0)[0]
        ))?;
        Ok(Self {
            client,
            director,
            server,
        })
    }

    fn open_flow(&self, destination: Destination) -> Result<Flow> {
        let (host, address) = match destination {
            Destination::Vip(vip) | Destination::VipWithReply(vip) => (&self.director, vip),
            Destination::Director => (&self.director, host_addresses(0)[0]),
            Destination::Server => (&self.server, BACKEND[1]),
        };
        let receiver = host.netns().run(|| Ok(UdpSocket::bind((address, 0))?))?;
        receiver.set_read_timeout(Some(RECEIVE_TIMEOUT))?;
        let sender = self
            .client
            .netns()
            .run(|| Ok(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?))?;
        sender.connect(receiver.local_addr()?)?;
        sender.set_read_timeout(Some(RECEIVE_TIMEOUT))?;

        let has_replies = matches!(destination, Destination::VipWithReply(_));
        if has_replies {
            receiver.connect(sender.local_addr()?)?;
        }

        Ok(Flow {
            sender,
            receiver,
            has_replies,
        })
    }
}

struct Flow {
    sender: UdpSocket,
    receiver: UdpSocket,
    has_replies: bool,
}

impl Flow {
    /// Returns the CPU time per packet in nanoseconds. Fails unless every packet arrives.
    fn run_round(&self) -> Result<f64> {
        let start = clock_gettime(ClockId::ThreadCPUTime);
        for _ in 0..BURSTS_PER_ROUND {
            transfer_burst(&self.sender, &self.receiver)?;
            if self.has_replies {
                transfer_burst(&self.receiver, &self.sender)?;
            }
        }
        let cpu_time = Duration::try_from(clock_gettime(ClockId::ThreadCPUTime) - start)?;
        Ok(cpu_time.as_nanos() as f64 / f64::from(BURSTS_PER_ROUND * BURST))
    }
}

fn transfer_burst(from: &UdpSocket, to: &UdpSocket) -> Result<()> {
    for _ in 0..BURST {
        from.send(&PAYLOAD)?;
    }

    let mut buffer = PAYLOAD;
    for _ in 0..BURST {
        let length = to.recv(&mut buffer).context("a packet was lost")?;
        ensure!(length == PAYLOAD.len(), "a packet was truncated");
    }

    Ok(())
}

pub fn measure(dir: &Path, window: Duration) -> Result<Vec<Figure>> {
    let [vip, with_reply, forwarded, local] = compare(&dir.join("one"), ONE_VIP, "", window)?;
    let [many, ..] = compare(&dir.join("many"), MANY_VIPS, ", with 4,000 VIPs", window)?;
    Ok(vec![vip, with_reply, forwarded, local, many])
}

/// Starts both programs with these virtual routers, and measures each destination for a quarter of
/// `window`.
fn compare(dir: &Path, routers: Routers, suffix: &str, window: Duration) -> Result<[Figure; 4]> {
    let networks = [
        Network::new(&dir.join("hamesh"))?,
        Network::new(&dir.join("keepalived"))?,
    ];
    let _keepalived = routers.start_keepalived(&networks[1].director, PRIORITY)?;
    let hosts = [(networks[0].director.clone(), BACKEND[0])];
    let mut cluster = Cluster::configure_hosts(
        &hosts,
        Path::new(HAMESH),
        &routers.cluster_toml(&[PRIORITY]),
    )?;
    cluster.init(&mut |_| {})?;
    cluster.wait(0, "every gate to open", |status| {
        status.vips.iter().all(|vip| vip.gate == "open")
    })?;
    for network in &networks {
        wait_until("every VIP", || {
            vip_count(&network.director).ok() == Some(routers.addresses())
        })?;
    }
    let measure = |work: &str, destination: Destination| {
        let rounds = run_pinned(|| alternate(&networks, destination, window / 4))?;
        let figure = summarise(format!("CPU per UDP packet {work}{suffix}"), &rounds);
        anyhow::Ok(figure.target(destination.target()))
    };

    let vip = routers.vips().last().context("there is no VIP")?;
    Ok([
        measure("to a VIP", Destination::Vip(vip))?,
        measure("to a VIP, with its reply", Destination::VipWithReply(vip))?,
        measure("forwarded", Destination::Server)?,
        measure("to another local address", Destination::Director)?,
    ])
}

/// Returns pairs of adjacent rounds, with hamesh first.
fn alternate(
    networks: &[Network; 2],
    destination: Destination,
    duration: Duration,
) -> Result<Vec<[f64; 2]>> {
    for network in networks {
        wait_for("the path to deliver packets", || {
            network.open_flow(destination)?.run_round()
        })?;
    }
    let end = Instant::now() + duration;
    let mut rounds = Vec::new();
    while Instant::now() < end {
        // New sockets vary the ports and the memory layout, which would otherwise favour one
        // program throughout.
        let [hamesh, keepalived] = [
            networks[0].open_flow(destination)?,
            networks[1].open_flow(destination)?,
        ];
        // This order gives each program the same number of first and second positions.
        let order = [&hamesh, &keepalived, &keepalived, &hamesh];
        let [first, second, third, fourth] = order.map(Flow::run_round);
        rounds.extend([[first?, second?], [fourth?, third?]]);
    }
    Ok(rounds)
}

fn summarise(work: String, rounds: &[[f64; 2]]) -> Figure {
    let ratios = || {
        rounds
            .iter()
            .map(|[hamesh, keepalived]| hamesh / keepalived)
    };
    let [low, ratio, high] = [25, 50, 75].map(|percent| percentile(ratios(), percent));
    let [hamesh, keepalived] =
        [0, 1].map(|program| median(rounds.iter().map(|round| round[program])));
    println!(
        "{work}: {hamesh:.0} ns against {keepalived:.0} ns; ratio {ratio:.3}, quartiles {low:.3} and {high:.3}, {} rounds",
        rounds.len()
    );
    Figure::new(work, hamesh, " ns")
        .keepalived(keepalived)
        .paired_ratio(ratio)
}

/// Runs `work` on a new thread that stays on one CPU.
fn run_pinned<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let pinned = || {
        let mut cpus = CpuSet::new();
        cpus.set(sched_getcpu());
        sched_setaffinity(None, &cpus)?;
        work()
    };
    thread::scope(|scope| {
        scope
            .spawn(pinned)
            .join()
            .ok()
            .context("the sender panicked")?
    })
}
