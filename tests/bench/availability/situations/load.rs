//! Overload, and other programs on and behind the directors.

use super::super::config::{Config, Mesh};
use super::super::site::{LB1, LB2, Site, WITNESS};
use super::{FAULT_DURATION, MoveKind, Situation};
use anyhow::{Result, ensure};
use hamesh_lab::frame::FrameFilter;
use hamesh_lab::switch::Impairment;
use hamesh_lab::{VIP, sys};
use std::fs;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::thread::sleep;
use std::time::{Duration, Instant};

const OVERLOAD_DURATION: Duration = Duration::from_secs(12);

/// 10 Mbit/s, in bytes per second.
const PORT_RATE: u32 = 1_250_000;
/// About 50 frames of the flood.
const PORT_QUEUE: Duration = Duration::from_millis(60);
const FLOOD_RATE: u32 = 4 * PORT_RATE;
const FLOOD_DATAGRAM: [u8; 1400] = [0; 1400];
const DISCARD_PORT: u16 = 9;

const ROUTE_COUNT: u32 = 100_000;

/// The port of the real server in [`WITH_REAL_SERVER`].
const SERVER_PORT: u16 = 8080;
/// Longer than the check interval, so that both directors detect each change.
const SERVER_PHASE: Duration = Duration::from_secs(3);

pub const SITUATIONS: &[Situation] = &[
    Situation::new(
        "flood",
        "a flood to the VIP saturates a port that also carries the mesh",
        flood,
    )
    .config(Config {
        mesh: Mesh::Lan,
        ..Config::DEFAULT
    })
    .cpu_bound(),
    Situation::new(
        "firewall-reload",
        "each new holder's notify script blocks all traffic for 1.5 s",
        reload_firewall,
    )
    .config(WITH_FIREWALL_SCRIPT),
    Situation::new(
        "route-updates",
        "another program adds up to 100,000 routes on the holder",
        add_routes,
    )
    .config(WITH_ROUTE)
    .cpu_bound(),
    Situation::new(
        "server-restart",
        "the only real server is restarted twice",
        restart_server,
    )
    .config(WITH_REAL_SERVER),
    Situation::new(
        "tracker-failure",
        "a tracked file reports a failure on the holder",
        fail_tracker,
    )
    .with_waiting_client(MoveKind::Handover)
    .config(WITH_TRACKED_FILE),
];

/// The switch serves CS6 first, as many switches do. The clients bypass the queue too: otherwise
/// their random losses, which are the same with both programs, would hide the outages.
fn flood(site: &mut Site) -> Result<()> {
    let topology = &site.topology;
    let senders = [
        topology.peer_lan,
        site.lan_port(LB1),
        site.lan_port(LB2),
        site.lan_port(WITNESS),
    ];
    let throttle = Impairment::Throttle {
        rate: PORT_RATE,
        max_delay: PORT_QUEUE,
    };
    let queues = [LB1, LB2].map(|node| {
        topology.lan.impair(
            &senders,
            &[site.lan_port(node)],
            FrameFilter::BestEffort,
            throttle,
        )
    });

    topology.peer.netns().run(send_flood)?;
    ensure!(
        queues.iter().any(|queue| queue.affected_frames() > 0),
        "the flood did not saturate a port"
    );
    Ok(())
}

fn send_flood() -> Result<()> {
    // A delayed sender would send bursts, between which the queue drains.
    drop(sys::set_realtime_priority(sys::LAB_THREAD_PRIORITY));
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;

    let mean_spacing = Duration::from_secs(FLOOD_DATAGRAM.len().try_into()?) / FLOOD_RATE;
    let mut random = fastrand::Rng::with_seed(1);
    let mut next = Instant::now();
    let end = next + OVERLOAD_DURATION;
    while next < end {
        // Sending fails while the VIP has no owner.
        socket.send_to(&FLOOD_DATAGRAM, (VIP, DISCARD_PORT)).ok();
        // With Poisson arrivals, the loss of other packets does not depend on their timing.
        next += mean_spacing.mul_f64(-(1.0 - random.f64()).ln());
        sleep(next.saturating_duration_since(Instant::now()));
    }
    Ok(())
}

/// The script does nothing until the measurement has begun.
const WITH_FIREWALL_SCRIPT: Config = Config {
    script: Some(
        "#!/bin/sh
[ -e /run/armed ] || exit 0
PATH=$PATH:/usr/sbin
nft -f - <<END
add table ip reload
add chain ip reload input { type filter hook input priority 0; policy drop; }
add chain ip reload output { type filter hook output priority 0; policy drop; }
END
sleep 1.5
nft delete table ip reload
",
    ),
    cluster_toml: r#"notify = { master = { command = ["/run/script"] } }"#,
    keepalived_options: "notify_master /run/script",
    ..Config::DEFAULT
};

fn reload_firewall(site: &mut Site) -> Result<()> {
    for node in [LB1, LB2] {
        fs::write(site.run_file(node, "armed"), "")?;
    }
    site.stop(LB1)?;
    site.wait(FAULT_DURATION)?;
    site.start(LB1)?;
    site.wait(OVERLOAD_DURATION)
}

const WITH_ROUTE: Config = Config {
    cluster_toml: r#"routes = ["192.0.2.0/24 via 10.77.0.15 dev eth0"]"#,
    keepalived_options: "virtual_routes {\n192.0.2.0/24 via 10.77.0.15 dev eth0\n}",
    ..Config::DEFAULT
};

fn add_routes(site: &mut Site) -> Result<()> {
    let first = Ipv4Addr::new(20, 0, 0, 0).to_bits();
    let networks = (0..ROUTE_COUNT).map(|number| Ipv4Addr::from_bits(first + (number << 8)));
    let commands =
        networks.map(|network| format!("route add {network}/24 via 10.77.0.15 proto bgp\n"));
    fs::write(site.run_file(LB1, "routes"), commands.collect::<String>())?;

    // Exit code 124 means that the time was up.
    let seconds = OVERLOAD_DURATION.as_secs();
    site.host(LB1).bash(&format!(
        "timeout {seconds} ip -batch /run/routes || [ $? = 124 ]"
    ))?;
    Ok(())
}

/// keepalived gets no `virtual_server`: its checker needs IPVS, and has no effect on its VIPs.
const WITH_REAL_SERVER: Config = Config {
    cluster_toml: r#"
[service.app]
vip = "web"
listen = "10.77.0.100:80"
protocol = "tcp"
forwarding = "nat"
server = [{ address = "10.77.0.15:8080" }]
check = { tcp = {}, interval = "2s", fall = 1, rise = 1 }"#,
    ..Config::DEFAULT
};

fn restart_server(site: &mut Site) -> Result<()> {
    let server = site.topology.peer.clone();
    let listen = || {
        server
            .netns()
            .run(|| Ok(TcpListener::bind((Ipv4Addr::UNSPECIFIED, SERVER_PORT))?))
    };
    for _ in 0..2 {
        let listener = listen()?;
        site.wait(SERVER_PHASE)?;
        drop(listener);
        site.wait(SERVER_PHASE)?;
    }
    let _listener = listen()?;
    site.wait(SERVER_PHASE)
}

/// Both programs watch a file with inotify. With a script, the phase of its timer would decide the
/// comparison.
pub const WITH_TRACKED_FILE: Config = Config {
    cluster_toml: r#"track = [{ file = "/run/failed", weight = 0 }]"#,
    keepalived_blocks: "track_file failed {\nfile /run/failed\ninit_file 0\n}",
    keepalived_options: "track_file {\nfailed weight 0\n}",
    ..Config::DEFAULT
};

fn fail_tracker(site: &mut Site) -> Result<()> {
    fs::write(site.run_file(LB1, "failed"), "1")?;
    site.keep_fault(FAULT_DURATION)?;
    Ok(fs::write(site.run_file(LB1, "failed"), "0")?)
}

/// keepalived's `vrrp_track_process` receives events from the kernel, but not in a network
/// namespace. A tracked file that changes at the same moment gives it the same reaction time.
pub const WITH_PROCESS_EVENTS: Config = Config {
    keepalived_blocks: WITH_TRACKED_FILE.keepalived_blocks,
    keepalived_options: WITH_TRACKED_FILE.keepalived_options,
    ..Config::ONE_NETWORK
};

pub fn end_tracked_process(site: &mut Site) -> Result<()> {
    site.kill_tracked_process(LB1)?;
    fs::write(site.run_file(LB1, "failed"), "1")?;
    site.keep_fault(FAULT_DURATION)?;

    site.start_tracked_process(LB1)?;
    Ok(fs::write(site.run_file(LB1, "failed"), "0")?)
}
