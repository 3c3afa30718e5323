//! A pair whose tie-breaker is not on the LAN where VRRP runs.

use super::tie_breaker::Pair;
use crate::harness::{TestCase, hamesh};
use crate::testbed::{
    LB1, LB2, LB3, ensure_contains, ensure_fails, ip, network, short_lease_config,
};
use anyhow::Result;
use hamesh_lab::cluster::{MESH_PORT, edit};
use hamesh_lab::host::Host;
use hamesh_lab::switch::Switch;
use hamesh_lab::topology::{Topology, router_addresses};
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::{LAN_NIC, PREFIX, VIP};
use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Instant;

const THIRD_NIC: &str = "third";
const THIRD_ROUTER: &str = "10.79.0.1";

pub(super) fn cases() -> Vec<TestCase> {
    let case = |name: &str, body: fn(&Path) -> Result<()>| {
        TestCase::new(format!("members::other_lans::{name}"), body).full()
    };
    vec![
        case("vrrp_on_a_cable_uses_the_gateway_of_the_vips", on_a_cable),
        case("named_host_on_a_third_network_decides", on_a_third_network),
    ]
}

/// Connects `hosts` to a further network, with the given last bytes of their addresses.
fn add_network(hosts: &[(&Host, u8)]) -> Result<Switch> {
    let switch = Switch::new("third", 3, None)?;
    for &(host, number) in hosts {
        switch.attach(host, THIRD_NIC, [2, 0, 10, 79, 0, number])?;
        host.add_address(THIRD_NIC, Ipv4Addr::new(10, 79, 0, number), PREFIX)?;
    }
    Ok(switch)
}

fn directors(topology: &Topology) -> [(&Host, u8); 2] {
    [(LB1, 11), (LB2, 12)].map(|(node, number)| (&topology.directors[node].host, number))
}

/// Cuts the power of each director in turn. The survivor also restarts in place.
fn ensure_either_survives(pair: &mut Pair) -> Result<()> {
    pair.cut_power(LB1)?;
    pair.wait_serving(LB2)?;
    pair.run(LB2, "upgrade")?;
    pair.wait_serving(LB2)?;
    pair.bed.cluster.start(LB1, &[])?;
    pair.wait_protected()?;

    let start = Instant::now();
    pair.cut_power(LB2)?;
    pair.bed.ensure_keeps_vip("lb1", start)?;
    pair.bed.ensure_never_two_owners()
}

/// Starts a pair whose VRRP runs on the returned network, and has further `keys`. The host of lb3
/// is on that network too.
pub(super) fn start_on_a_cable(dir: &Path, keys: &str) -> Result<(Pair, Switch)> {
    let topology = network(dir)?;
    let [lb1, lb2] = directors(&topology);
    let cable = add_network(&[lb1, lb2, (&topology.directors[LB3].host, 13)])?;

    let config = edit(
        &(short_lease_config(VrrpVariant::V3) + keys),
        &format!("interface = \"{LAN_NIC}\""),
        &format!("interface = \"{THIRD_NIC}\"\ntrack_primary = false"),
    );
    let vip = format!("{VIP}/{PREFIX}");
    let config = edit(&config, &vip, &format!("{vip} dev {LAN_NIC}"));
    Ok((Pair::on_network(topology, &config, hamesh())?, cable))
}

fn on_a_cable(dir: &Path) -> Result<()> {
    let (mut pair, _cable) = start_on_a_cable(dir, "")?;

    let peer = router_addresses(false).directors[LB2];
    let refusal = pair.run(LB1, &format!("pair tie-breaker {peer}"));
    ensure_fails(refusal, &["belongs to the cluster"])?;

    // Each director receives the other's beacons, and knows their sender.
    let start = Instant::now();
    let blocked = pair.block_mesh();
    pair.wait_warning(LB2, "that node serves alone")?;
    pair.bed.ensure_keeps_vip("lb1", start)?;
    drop(blocked);
    pair.wait_protected()?;

    ensure_either_survives(&mut pair)
}

fn on_a_third_network(dir: &Path) -> Result<()> {
    let mut pair = Pair::start(dir, VrrpVariant::V3, "")?;
    let topology = &pair.bed.topology;
    let [lb1, lb2] = directors(topology);
    let _network = add_network(&[lb1, lb2, (&topology.witness, 1)])?;

    ip(lb2.0, &format!("route replace default via {THIRD_ROUTER}"))?;
    let suggestion = format!("name its gateway {THIRD_ROUTER}");
    ensure_fails(pair.run(LB2, "pair tie-breaker"), &[&suggestion])?;

    let choose = format!("pair tie-breaker {THIRD_ROUTER}");
    ensure_fails(pair.run(LB2, &choose), &["mesh links on two networks"])?;

    for node in [LB2, LB1] {
        let first = format!("\"{}:{MESH_PORT}\"", pair.bed.topology.mesh_address(node));
        let second = router_addresses(false).directors[node];
        let links = format!("[{first}, \"{second}:{MESH_PORT}\"]");

        let file = pair.bed.cluster.config_file(node);
        fs::write(&file, edit(&fs::read_to_string(&file)?, &first, &links))?;
        pair.run(node, "reload")?;
        pair.wait_protected()?;
    }
    ensure_contains(&pair.run(LB2, &choose)?, &["is the tie-breaker"])?;

    pair.set_tie_breaker_alive(false);
    pair.wait_protected()?;
    ensure_either_survives(&mut pair)
}
