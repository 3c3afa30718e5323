//! Hosts that get new addresses, as from DHCP. No file is edited, and no command is run.

use super::tie_breaker::Pair;
use super::{start_trio, warns_about_lease_port};
use crate::harness::TestCase;
use crate::testbed::{LB1, LB2, Testbed, ensure_contains};
use anyhow::Result;
use hamesh_lab::cluster::WITNESS;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::wait_for;
use hamesh_lab::{MESH_NIC, PREFIX};
use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;

const TRIO: [usize; 3] = [LB1, LB2, WITNESS];

pub(super) fn cases() -> Vec<TestCase> {
    let case = |name: &str, body: fn(&Path) -> Result<()>| {
        TestCase::new(format!("members::new_addresses::{name}"), body).full()
    };
    vec![
        case("stopped_trio_finds_itself", stopped_trio_finds_itself),
        case("running_trio_finds_itself", running_trio_finds_itself),
        case("stopped_pair_swaps_addresses", stopped_pair_swaps_addresses),
        case("running_pair_finds_itself", running_pair_finds_itself),
    ]
}

/// The witness starts before its interface has an address.
fn stopped_trio_finds_itself(dir: &Path) -> Result<()> {
    let mut bed = start_trio(dir)?;
    wait_connected(&bed, &TRIO)?;
    for node in TRIO {
        bed.cluster.kill(node)?;
        remove_address(&bed, node)?;
    }

    for node in [LB1, LB2] {
        add_address(&bed, node, in_new_subnet(&bed, node))?;
        bed.cluster.start(node, &[])?;
    }
    bed.cluster.start(WITNESS, &[])?;
    wait_for("the witness to wait for an address", || {
        let log = fs::read_to_string(bed.cluster.log(WITNESS))?;
        ensure_contains(&log, &["waiting for an address"])
    })?;
    add_address(&bed, WITNESS, in_new_subnet(&bed, WITNESS))?;

    wait_connected(&bed, &TRIO)?;
    bed.topology.wait_owner("lb1")?;
    bed.ensure_never_two_owners()
}

fn running_trio_finds_itself(dir: &Path) -> Result<()> {
    let bed = start_trio(dir)?;
    wait_connected(&bed, &TRIO)?;
    renumber_running(&bed, &TRIO)?;

    // The files still name the old addresses, which is no reason to reject them.
    bed.cluster.command(LB1, &["reload"])?;
    bed.topology.wait_owner("lb1")?;
    bed.ensure_never_two_owners()
}

fn stopped_pair_swaps_addresses(dir: &Path) -> Result<()> {
    let mut pair = Pair::start(dir, VrrpVariant::V3, "")?;
    let bed = &mut pair.bed;
    for node in [LB2, LB1] {
        bed.cluster.kill(node)?;
        remove_address(bed, node)?;
    }

    for (node, other) in [(LB1, LB2), (LB2, LB1)] {
        add_address(bed, node, bed.topology.mesh_address(other))?;
    }
    for node in [LB1, LB2] {
        bed.cluster.start(node, &[])?;
    }

    wait_connected(bed, &[LB1, LB2])?;
    pair.wait_protected()?;
    pair.bed.ensure_never_two_owners()
}

fn running_pair_finds_itself(dir: &Path) -> Result<()> {
    let mut pair = Pair::start(dir, VrrpVariant::V3, "")?;
    renumber_running(&pair.bed, &[LB1, LB2])?;
    pair.wait_protected()?;
    pair.bed.ensure_never_two_owners()
}

/// Moves all `nodes` to another subnet, and waits until they have registered their new addresses.
fn renumber_running(bed: &Testbed, nodes: &[usize]) -> Result<()> {
    for &node in nodes {
        remove_address(bed, node)?;
    }
    for &node in nodes {
        add_address(bed, node, in_new_subnet(bed, node))?;
    }

    for &node in nodes {
        let address = in_new_subnet(bed, node).to_string();
        wait_for("the new address to be registered", || {
            ensure_contains(&bed.status_json(LB1)?["nodes"].to_string(), &[&address])
        })?;
    }
    wait_connected(bed, nodes)
}

fn in_new_subnet(bed: &Testbed, node: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 88, 0, bed.topology.mesh_address(node).octets()[3])
}

fn remove_address(bed: &Testbed, node: usize) -> Result<()> {
    let host = bed.cluster.host(node);
    host.remove_address(MESH_NIC, bed.topology.mesh_address(node))?;
    Ok(())
}

fn add_address(bed: &Testbed, node: usize, address: Ipv4Addr) -> Result<()> {
    bed.cluster
        .host(node)
        .add_address(MESH_NIC, address, PREFIX)
}

fn wait_connected(bed: &Testbed, nodes: &[usize]) -> Result<()> {
    for &node in nodes {
        bed.cluster
            .wait(node, "all nodes to be connected", |status| {
                status.cluster.quorum
                    && status.nodes.len() == nodes.len()
                    && status.nodes.iter().all(|node| node.reachable)
                    && !warns_about_lease_port(status)
            })?;
    }
    Ok(())
}
