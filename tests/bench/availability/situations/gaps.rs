//! Short network gaps and pauses. Their damage is in the transitions and the reset connections.

use super::super::config::{Arbiter, Config, Mesh};
use super::super::site::{LB1, NODES, Site};
use super::Situation;
use anyhow::Result;
use std::time::{Duration, Instant};

/// The default lease must tolerate this network gap.
pub(super) const GAP: Duration = Duration::from_millis(1900);
/// The default lease must tolerate this pause.
const PAUSE: Duration = Duration::from_secs(2);
/// The `dedicated` profile must tolerate this network gap.
const SHORT_GAP: Duration = Duration::from_millis(550);
/// Neither program tolerates a gap or a pause of this length.
const LONG_GAP: Duration = Duration::from_secs(3);

const LEASE_EXPIRY: &str = "The holder's lease expires, so it must give up the VIP.";

pub(super) const QUORUM: Config = Config {
    measures_disruption: true,
    script: Some("#!/bin/sh\necho $3 >>/run/transitions\n"),
    cluster_toml: r#"notify = { any = { command = ["/run/script"] } }"#,
    keepalived_options: "notify /run/script",
    ..Config::DEFAULT
};
const QUORUM_ON_ONE_NETWORK: Config = Config {
    mesh: Mesh::Lan,
    tracks_process: true,
    ..QUORUM
};
const PAIR: Config = Config {
    arbiter: Arbiter::TieBreaker,
    ..QUORUM
};
const PAIR_ON_ONE_NETWORK: Config = Config {
    mesh: Mesh::Lan,
    tracks_process: true,
    ..PAIR
};

pub const SITUATIONS: &[Situation] = &[
    Situation::new(
        "gap-port",
        "the holder's LAN port drops all frames for 1.9 s",
        |site| block_ports(site, &[LB1], GAP),
    )
    .config(QUORUM),
    Situation::new("gap-switch", "the LAN drops all frames for 1.9 s", |site| {
        block_ports(site, &NODES, GAP)
    })
    .config(QUORUM),
    Situation::new("gap-pause", "the holder is paused for 2 s", |site| {
        pause_holder(site, PAUSE)
    })
    .config(QUORUM),
    Situation::new(
        "gap-one-net-port",
        "one network; the holder's LAN port drops all frames for 1.9 s",
        |site| block_ports(site, &[LB1], GAP),
    )
    .config(QUORUM_ON_ONE_NETWORK),
    Situation::new(
        "gap-one-net-switch",
        "one network; the LAN drops all frames for 1.9 s",
        |site| block_ports(site, &NODES, GAP),
    )
    .config(QUORUM_ON_ONE_NETWORK),
    Situation::new(
        "gap-one-net-pause",
        "one network; the holder is paused for 2 s",
        |site| pause_holder(site, PAUSE),
    )
    .config(QUORUM_ON_ONE_NETWORK),
    Situation::new(
        "gap-one-net-long-switch",
        "one network; the LAN drops all frames for 3 s",
        |site| block_ports(site, &NODES, LONG_GAP),
    )
    .config(QUORUM_ON_ONE_NETWORK)
    .cause_of_miss(LEASE_EXPIRY),
    Situation::new(
        "gap-one-net-long-pause",
        "one network; the holder is paused for 3 s",
        |site| pause_holder(site, LONG_GAP),
    )
    .config(QUORUM_ON_ONE_NETWORK)
    .cause_of_miss(LEASE_EXPIRY),
    Situation::new(
        "gap-tie-port",
        "tie-breaker; the holder's LAN port drops all frames for 1.9 s",
        |site| block_ports(site, &[LB1], GAP),
    )
    .config(PAIR),
    Situation::new(
        "gap-tie-switch",
        "tie-breaker; the LAN drops all frames for 1.9 s",
        |site| block_ports(site, &NODES, GAP),
    )
    .config(PAIR),
    Situation::new(
        "gap-tie-pause",
        "tie-breaker; the holder is paused for 2 s",
        |site| pause_holder(site, PAUSE),
    )
    .config(PAIR),
    Situation::new(
        "gap-tie-one-net-port",
        "tie-breaker, one network; the holder's LAN port drops all frames for 1.9 s",
        |site| block_ports(site, &[LB1], GAP),
    )
    .config(PAIR_ON_ONE_NETWORK),
    Situation::new(
        "gap-tie-one-net-switch",
        "tie-breaker, one network; the LAN drops all frames for 1.9 s",
        |site| block_ports(site, &NODES, GAP),
    )
    .config(PAIR_ON_ONE_NETWORK),
    Situation::new(
        "gap-tie-one-net-pause",
        "tie-breaker, one network; the holder is paused for 2 s",
        |site| pause_holder(site, PAUSE),
    )
    .config(PAIR_ON_ONE_NETWORK),
    Situation::new(
        "gap-tie-one-net-long-switch",
        "tie-breaker, one network; the LAN drops all frames for 3 s",
        |site| block_ports(site, &NODES, LONG_GAP),
    )
    .config(PAIR_ON_ONE_NETWORK)
    .cause_of_miss(LEASE_EXPIRY),
    Situation::new(
        "gap-tie-one-net-long-pause",
        "tie-breaker, one network; the holder is paused for 3 s",
        |site| pause_holder(site, LONG_GAP),
    )
    .config(PAIR_ON_ONE_NETWORK)
    .cause_of_miss(LEASE_EXPIRY),
    Situation::new(
        "gap-dedicated",
        "1 s lease, one network; the LAN drops all frames for 0.55 s",
        |site| block_ports(site, &NODES, SHORT_GAP),
    )
    .config(Config {
        lease_profile: "dedicated",
        ..QUORUM_ON_ONE_NETWORK
    }),
    Situation::new(
        "gap-dedicated-tie",
        "1 s lease, tie-breaker, one network; the LAN drops all frames for 0.55 s",
        |site| block_ports(site, &NODES, SHORT_GAP),
    )
    .config(Config {
        lease_profile: "dedicated",
        ..PAIR_ON_ONE_NETWORK
    }),
];

pub(super) fn block_ports(site: &mut Site, nodes: &[usize], time: Duration) -> Result<()> {
    for &node in nodes {
        site.topology.lan.set_plugged(site.lan_port(node), false);
    }
    site.keep_fault(time)?;
    for &node in nodes {
        site.topology.lan.set_plugged(site.lan_port(node), true);
    }
    Ok(())
}

/// Imitates a paused virtual machine whose clocks continue.
fn pause_holder(site: &mut Site, time: Duration) -> Result<()> {
    let start = Instant::now();
    site.set_plugged(LB1, false);
    site.freeze(LB1)?;
    site.keep_fault(time.saturating_sub(start.elapsed()))?;

    site.set_plugged(LB1, true);
    site.thaw(LB1)
}
