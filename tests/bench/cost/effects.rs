//! What other programs and hosts notice of an idle pair with one VIP and the default lease: address
//! events, packets and disk writes. These are counts, so both programs run at the same time.

use super::figure::{Figure, Target};
use super::idle::{HOLDER, SETTLE_TIME, STANDBY, TIE_BREAKER};
use crate::lan::{Lan, count_sent_datagrams};
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::cluster_toml;
use hamesh_lab::disk::LoopDisk;
use hamesh_lab::frame::{self, FrameFilter};
use hamesh_lab::host::{Host, find_program};
use hamesh_lab::topology::PRIORITIES;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::wait_for;
use hamesh_lab::{LAN_NIC, PREFIX, VIP, keepalived, sys};
use nix::net::if_::if_nametoindex;
use serde_json::Value;
use std::ffi::OsString;
use std::fs;
use std::io::Read;
use std::path::Path;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

/// Contains one rehearsal of each director.
const WINDOW: Duration = Duration::from_mins(10);
const READ_INTERVAL: Duration = Duration::from_secs(1);
const MINUTES_PER_DAY: f64 = 24.0 * 60.0;
const ADDRESS_EVENT_TARGET: Target = Target::Value(15.0);
const MESH_PACKET_TARGET: Target = Target::Value(12.0 * 60.0);
const WRITE_TARGET: Target = Target::Value(100.0);
const DROP_TARGET: Target = Target::Value(5.0);

/// The kinds of frames for many hosts. A frame counts as the first kind that it matches.
const KINDS: [(&str, FrameFilter); 4] = [
    ("VRRP advertisements", FrameFilter::Vrrp),
    ("ARP broadcasts", FrameFilter::Arp),
    ("beacon broadcasts", FrameFilter::OtherProtocols),
    ("other broadcasts and multicasts", FrameFilter::Any),
];

/// Two directors, their gateway, and a host that captures the LAN's frames.
struct Site {
    lan: Lan,
    gateway: Host,
    /// A capture hides dropped frames from the counter, so the gateway cannot do this too.
    listener: Host,
}

/// The counts of one [`WINDOW`].
struct Counts {
    address_events: u64,
    loopback_frames: u64,
    mesh_packets: u64,
    /// In the order of [`KINDS`].
    broadcasts: [u64; KINDS.len()],
    dropped_by_gateway: u64,
    written_bytes: u64,
}

pub fn measure(dir: &Path) -> Result<Vec<Figure>> {
    let (hamesh, keepalived) = thread::scope(|scope| {
        let keepalived = scope.spawn(|| count_keepalived(&dir.join("keepalived")));
        let hamesh = count_hamesh(&dir.join("hamesh"));
        (hamesh, keepalived.join().expect("the thread has panicked"))
    });
    let hamesh = hamesh?;
    let keepalived = keepalived?;

    let per_minute = |count: u64| count as f64 * 60.0 / WINDOW.as_secs_f64();
    let rate = |work: &str, count: &dyn Fn(&Counts) -> u64| {
        let value = per_minute(count(&hamesh));
        Figure::new(format!("Idle pair: {work}"), value, "/min")
            .keepalived(per_minute(count(&keepalived)))
    };
    let daily_megabytes =
        |counts: &Counts| per_minute(counts.written_bytes) * MINUTES_PER_DAY / 1e6;

    let mut figures = vec![
        rate("the holder's address events", &|it| it.address_events).target(ADDRESS_EVENT_TARGET),
        rate("the holder's frames on `lo`", &|it| it.loopback_frames),
        rate("mesh packets from the holder", &|it| it.mesh_packets).target(MESH_PACKET_TARGET),
    ];
    for (index, (kind, _)) in KINDS.into_iter().enumerate() {
        figures.push(rate(kind, &|it| it.broadcasts[index]));
    }
    figures.extend([
        rate("`RX dropped` on another host", &|it| it.dropped_by_gateway).target(DROP_TARGET),
        Figure::new(
            "Idle pair: the holder's writes to ext4",
            daily_megabytes(&hamesh),
            " MB/day",
        )
        .keepalived(daily_megabytes(&keepalived))
        .target(WRITE_TARGET),
    ]);
    Ok(figures)
}

fn count_hamesh(dir: &Path) -> Result<Counts> {
    let site = Site::new(dir)?;
    let config = cluster_toml(VrrpVariant::V3, &PRIORITIES[..2]);
    let mut cluster = site.lan.configure_cluster(&config)?;
    let disk = LoopDisk::mount(&cluster.data_dir(HOLDER))?;

    cluster.init_and_join(&mut |_| {})?;
    cluster.command(HOLDER, &["pair", "tie-breaker", &TIE_BREAKER.to_string()])?;
    cluster.status_text(STANDBY, &["--wait=60s", "--check"])?;

    let counts = site.count(&disk)?;
    cluster.status_text(STANDBY, &["--check"])?;
    disk.unmount()?;
    Ok(counts)
}

/// keepalived has no data directory, so the disk has its log and its other files.
fn count_keepalived(dir: &Path) -> Result<Counts> {
    let site = Site::new(dir)?;
    let disk = LoopDisk::mount(site.lan.host(HOLDER).dir())?;

    let program = keepalived::program()?;
    let mut processes = Vec::new();
    for (host, priority) in site.lan.hosts().zip(PRIORITIES) {
        processes.push(keepalived::start(
            host,
            &program,
            VrrpVariant::V3,
            priority,
        )?);
    }

    let counts = site.count(&disk)?;
    disk.unmount()?;
    Ok(counts)
}

impl Site {
    fn new(dir: &Path) -> Result<Self> {
        let lan = Lan::with_directors(dir, 2)?;
        let gateway = lan.add_host("gateway", dir)?;
        gateway.add_address(LAN_NIC, TIE_BREAKER, PREFIX)?;
        let listener = lan.add_host("listener", dir)?;
        listener.set_link_up(LAN_NIC, true)?;

        Ok(Self {
            lan,
            gateway,
            listener,
        })
    }

    fn count(&self, disk: &LoopDisk) -> Result<Counts> {
        let holder = self.lan.host(HOLDER);
        let has_vip = || holder.bash(&format!("ip address show | grep -F {VIP}/"));
        wait_for("the VIP", has_vip)?;
        sleep(SETTLE_TIME);

        let written_bytes = disk.sync_and_count_written_bytes()?;
        let loopback_frames = read_rx_counter(holder, "lo", "packets")?;
        let mesh_packets = count_sent_datagrams(holder)?;
        let dropped = read_rx_counter(&self.gateway, LAN_NIC, "dropped")?;
        let ip = find_program("ip").context("ip is not installed")?;
        let arguments = ["-oneline", "monitor", "address"].map(OsString::from);
        let monitor = holder.start("addresses", &ip, &arguments, &[])?;

        let broadcasts = self.count_broadcasts()?;
        drop(monitor);
        let events = fs::read_to_string(holder.dir().join("addresses.log"))?;
        let counts = Counts {
            address_events: events.lines().count() as u64,
            loopback_frames: read_rx_counter(holder, "lo", "packets")? - loopback_frames,
            mesh_packets: count_sent_datagrams(holder)? - mesh_packets,
            broadcasts,
            dropped_by_gateway: read_rx_counter(&self.gateway, LAN_NIC, "dropped")? - dropped,
            written_bytes: disk.sync_and_count_written_bytes()? - written_bytes,
        };

        has_vip().context("the holder has lost the VIP")?;
        Ok(counts)
    }

    /// Counts the directors' frames for many hosts during one [`WINDOW`]. The kernels' router
    /// solicitations and listener reports are left out.
    fn count_broadcasts(&self) -> Result<[u64; KINDS.len()]> {
        let open = || Ok(sys::packet_socket(if_nametoindex(LAN_NIC)?)?);
        let mut socket = self.listener.netns().run(open)?;

        let mut counts = [0; KINDS.len()];
        let mut buffer = [0; 1514];
        let end = Instant::now() + WINDOW;
        while Instant::now() < end {
            sleep(READ_INTERVAL);
            while let Ok(length) = socket.read(&mut buffer) {
                let frame = &buffer[..length];
                let is_for_group = frame::destination(frame).is_some_and(|mac| mac[0] & 1 == 1);
                if is_for_group
                    && !FrameFilter::Icmpv6.matches(frame)
                    && let Some(kind) = KINDS.iter().position(|(_, kind)| kind.matches(frame))
                {
                    counts[kind] += 1;
                }
            }
        }

        ensure!(counts[0] > 0, "no advertisement was captured");
        Ok(counts)
    }
}

fn read_rx_counter(host: &Host, interface: &str, name: &str) -> Result<u64> {
    let output = host.bash(&format!("ip -statistics -json link show dev {interface}"))?;
    let links: Value = serde_json::from_str(&output)?;
    let counter = links[0]["stats64"]["rx"][name].as_u64();
    counter.with_context(|| format!("{interface} has no counter {name}"))
}
