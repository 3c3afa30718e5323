//! The CPU time per UDP packet on a hamesh MASTER and on a keepalived MASTER.
//!
//! A veth pair processes a packet within the sender's system call, up to the receiver's socket. One
//! thread sends and receives, so its CPU time covers the whole path.

use super::active_pair::{self, ActivePair};
use super::figure::{Figure, Target};
use super::line::{BACKEND, Line};
use super::paired::{self, Flow, measure_thread};
use crate::HAMESH;
use crate::program::Program;
use crate::routers::{Routers, host_addresses, vip_count};
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::Cluster;
use hamesh_lab::wait::wait_until;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;
use std::time::Duration;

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
const PAIR_TARGET: Target = Target::Ratio(1.5);
const PRIORITY: u8 = 200;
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

struct UdpFlow {
    sender: UdpSocket,
    receiver: UdpSocket,
    has_replies: bool,
}

impl UdpFlow {
    fn open(line: &Line, destination: Destination) -> Result<Self> {
        let (host, address) = match destination {
            Destination::Vip(vip) | Destination::VipWithReply(vip) => (&line.director, vip),
            Destination::Director => (&line.director, host_addresses(0)[0]),
            Destination::Server => (&line.server, BACKEND[1]),
        };
        let receiver = host.netns().run(|| Ok(UdpSocket::bind((address, 0))?))?;
        receiver.set_read_timeout(Some(RECEIVE_TIMEOUT))?;
        let sender = line
            .client
            .netns()
            .run(|| Ok(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?))?;
        sender.connect(receiver.local_addr()?)?;
        sender.set_read_timeout(Some(RECEIVE_TIMEOUT))?;

        let has_replies = matches!(destination, Destination::VipWithReply(_));
        if has_replies {
            receiver.connect(sender.local_addr()?)?;
        }

        Ok(Self {
            sender,
            receiver,
            has_replies,
        })
    }
}

impl Flow for UdpFlow {
    fn run_round(&self) -> Result<f64> {
        let cpu_time = measure_thread(|| {
            for _ in 0..BURSTS_PER_ROUND {
                transfer_burst(&self.sender, &self.receiver)?;
                if self.has_replies {
                    transfer_burst(&self.receiver, &self.sender)?;
                }
            }
            Ok(())
        })?;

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
    let pair = compare_pairs(&dir.join("pair"), window)?;
    Ok(vec![vip, with_reply, forwarded, local, many, pair])
}

fn compare_pairs(dir: &Path, window: Duration) -> Result<Figure> {
    let dirs = [dir.join("hamesh"), dir.join("keepalived")];
    let networks = [Line::new(&dirs[0])?, Line::new(&dirs[1])?];
    let _hamesh = ActivePair::start(Program::Hamesh, &networks[0], &dirs[0])?;
    let _keepalived = ActivePair::start(Program::Keepalived, &networks[1], &dirs[1])?;

    let work = "CPU per UDP packet to a VIP, in a pair with a VIP on each director".to_owned();
    let open = |line: &Line| UdpFlow::open(line, Destination::Vip(active_pair::VIPS[0]));
    Ok(paired::compare(work, &networks, window / 4, open)?.target(PAIR_TARGET))
}

/// Starts both programs with these virtual routers, and measures each destination for a quarter of
/// `window`.
fn compare(dir: &Path, routers: Routers, suffix: &str, window: Duration) -> Result<[Figure; 4]> {
    let networks = [
        Line::new(&dir.join("hamesh"))?,
        Line::new(&dir.join("keepalived"))?,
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
        let work = format!("CPU per UDP packet {work}{suffix}");
        let open = |line: &Line| UdpFlow::open(line, destination);
        let figure = paired::compare(work, &networks, window / 4, open)?;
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
