//! The `dedicated` lease profile with two mesh links, which tolerates the same network gap as
//! keepalived with 1 s advertisements.

use super::super::config::{Arbiter, Config, Mesh};
use super::super::site::{LB1, NODES, Site};
use super::Situation;
use super::gaps::{self, GAP, block_ports};
use super::processes::crash;
use anyhow::Result;
use std::time::Duration;

const QUORUM: Config = Config {
    mesh: Mesh::Both,
    lease_profile: "dedicated",
    ..Config::DEFAULT
};
const PAIR: Config = Config {
    arbiter: Arbiter::TieBreaker,
    ..QUORUM
};
const QUORUM_IN_GAP: Config = Config {
    mesh: QUORUM.mesh,
    lease_profile: QUORUM.lease_profile,
    ..gaps::QUORUM
};
const PAIR_IN_GAP: Config = Config {
    arbiter: Arbiter::TieBreaker,
    ..QUORUM_IN_GAP
};

pub const SITUATIONS: &[Situation] = &[
    Situation::new(
        "two-links-crash",
        "1 s lease, two links; the holder loses power",
        |site| crash(site, &[LB1]),
    )
    .config(QUORUM)
    .max_outage(Duration::from_millis(1250)),
    Situation::new(
        "two-links-tie-crash",
        "1 s lease, tie-breaker, two links; the holder loses power",
        |site| crash(site, &[LB1]),
    )
    .config(PAIR)
    .max_outage(Duration::from_millis(1600)),
    Situation::new(
        "gap-two-links-port",
        "1 s lease, two links; the holder's LAN port drops all frames for 1.9 s",
        |site| block_ports(site, &[LB1], GAP),
    )
    .config(QUORUM_IN_GAP),
    Situation::new(
        "gap-two-links-switch",
        "1 s lease, two links; the LAN drops all frames for 1.9 s",
        |site| block_ports(site, &NODES, GAP),
    )
    .config(QUORUM_IN_GAP),
    Situation::new(
        "gap-two-links-mesh",
        "1 s lease, two links; the mesh network drops all frames for 1.9 s",
        block_mesh_network,
    )
    .config(QUORUM_IN_GAP),
    Situation::new(
        "gap-two-links-tie-port",
        "1 s lease, tie-breaker, two links; the holder's LAN port drops all frames for 1.9 s",
        |site| block_ports(site, &[LB1], GAP),
    )
    .config(PAIR_IN_GAP),
    Situation::new(
        "gap-two-links-tie-switch",
        "1 s lease, tie-breaker, two links; the LAN drops all frames for 1.9 s",
        |site| block_ports(site, &NODES, GAP),
    )
    .config(PAIR_IN_GAP),
    Situation::new(
        "gap-two-links-tie-mesh",
        "1 s lease, tie-breaker, two links; the mesh network drops all frames for 1.9 s",
        block_mesh_network,
    )
    .config(PAIR_IN_GAP),
];

fn block_mesh_network(site: &mut Site) -> Result<()> {
    for node in NODES {
        site.topology.mesh.set_plugged(site.mesh_port(node), false);
    }
    site.keep_fault(GAP)?;
    for node in NODES {
        site.topology.mesh.set_plugged(site.mesh_port(node), true);
    }
    Ok(())
}
