//! Addresses with `dev`: the VIP is on a different interface than the group's advertisements.

use super::{has_address, wait_address, wait_address_removed};
use crate::harness::{TestCase, report_latency};
use crate::testbed::{
    DIRECTORS, FAILOVER_WINDOW, LB1, LB2, Testbed, base_config, ensure_contains, ip, network,
};
use anyhow::{Result, ensure};
use hamesh_lab::topology::Topology;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::{holds_for, wait_for};
use hamesh_lab::{LAN_NIC, PREFIX, SECOND_NIC, VIP};
use std::path::Path;
use std::time::Instant;

/// A second address of the group, without `dev`.
const PLAIN_ADDRESS: &str = "10.77.0.102";
const ADDED_ADDRESS: &str = "10.77.0.103";
const LB2_SECOND_MAC: &str = "02:00:0a:4d:01:0c";

pub fn cases() -> Vec<TestCase> {
    let cases = [
        TestCase::new(
            "track::address_device_is_fenced_and_announced",
            address_device_is_fenced_and_announced,
        ),
        TestCase::new(
            "track::reload_adds_and_moves_device_addresses",
            reload_adds_and_moves_device_addresses,
        ),
        TestCase::new(
            "track::lost_address_device_causes_fault",
            lost_address_device_causes_fault,
        ),
        TestCase::new(
            "track::no_track_ignores_lost_address_device",
            no_track_ignores_lost_address_device,
        ),
        TestCase::new(
            "track::optional_advert_interface_down_keeps_vip",
            optional_advert_interface_down_keeps_vip,
        ),
    ];
    cases.map(|case| case.full().needs(&["ip"])).into()
}

fn address_device_is_fenced_and_announced(dir: &Path) -> Result<()> {
    // A frozen owner could overlap with its successor, so this test probes at the full rate.
    let mut bed = start(Topology::new(dir, 1)?)?;
    let labelled = ip(
        bed.host(LB1),
        &format!("-4 address show dev {SECOND_NIC} label {SECOND_NIC}:1"),
    )?;
    ensure_contains(&labelled, &[&format!("{VIP}/{PREFIX}")])?;
    wait_address(bed.host(LB1), LAN_NIC, PLAIN_ADDRESS)?;
    ensure!(
        !has_address(bed.host(LB1), LAN_NIC, VIP)?,
        "the VIP is also on {LAN_NIC}"
    );

    // This host sends nothing to the VIP, so only a gratuitous ARP can correct the entry.
    let neighbour = &bed.topology.peer;
    ip(
        neighbour,
        &format!("neigh replace {VIP} lladdr 02:00:00:00:00:09 dev {LAN_NIC} nud stale"),
    )?;
    bed.cluster.freeze(LB1)?;
    bed.topology.wait_owner("lb2")?;
    wait_for("a gratuitous ARP", || {
        ensure_contains(
            &ip(neighbour, &format!("neigh show {VIP}"))?,
            &[LB2_SECOND_MAC],
        )
    })?;
    bed.cluster.thaw(LB1)?;
    bed.topology.wait_owner("lb1")?;
    wait_address_removed(bed.host(LB2), SECOND_NIC, VIP)?;
    bed.ensure_never_two_owners()
}

fn reload_adds_and_moves_device_addresses(dir: &Path) -> Result<()> {
    let mut bed = start(network(dir)?)?;
    let since = Instant::now();
    bed.reload_all(&config(&[
        vip_entry(),
        format!("{ADDED_ADDRESS}/{PREFIX} dev {SECOND_NIC}"),
    ]))?;
    wait_address(bed.host(LB1), SECOND_NIC, ADDED_ADDRESS)?;
    bed.ensure_keeps_vip("lb1", since)?;
    report_latency(
        "outage while a reload adds an address",
        bed.topology.observer.longest_gap(since, Instant::now()),
    );

    bed.reload_all(&config(&[
        vip_entry().replace(&format!(" dev {SECOND_NIC}"), "")
    ]))?;
    wait_address(bed.host(LB1), LAN_NIC, VIP)?;
    wait_address_removed(bed.host(LB1), SECOND_NIC, VIP)?;
    bed.topology.wait_owner("lb1")?;
    bed.cluster.stop(LB1)?;
    ensure!(
        !has_address(bed.host(LB1), LAN_NIC, PLAIN_ADDRESS)?,
        "the stop did not remove {PLAIN_ADDRESS}"
    );
    bed.ensure_never_two_owners()
}

fn lost_address_device_causes_fault(dir: &Path) -> Result<()> {
    let bed = start(network(dir)?)?;
    let host = bed.host(LB1);
    host.set_link_up(SECOND_NIC, false)?;
    bed.wait_failover("lb2", "failover after the device of an address goes down")?;
    bed.wait_state(
        LB1,
        "FAULT",
        &[&format!("secondary interface {SECOND_NIC} is down")],
    )?;
    host.set_link_up(SECOND_NIC, true)?;
    bed.topology.wait_owner("lb1")?;

    ip(host, &format!("link del {SECOND_NIC}"))?;
    bed.topology.wait_owner("lb2")?;
    recreate_device(&bed)?;
    bed.topology.wait_owner("lb1")?;
    ensure!(
        has_address(host, SECOND_NIC, VIP)?,
        "the VIP is not on the new device"
    );
    bed.ensure_never_two_owners()
}

fn no_track_ignores_lost_address_device(dir: &Path) -> Result<()> {
    let bed = start(network(dir)?)?;
    bed.reload_all(&config(&[vip_entry() + " no_track"]))?;
    ip(bed.host(LB1), &format!("link del {SECOND_NIC}"))?;
    holds_for(FAILOVER_WINDOW, || {
        let status = bed.cluster.status(LB1)?;
        ensure!(
            status.vip().is_some_and(|vip| vip.state == "MASTER"),
            "lb1 left MASTER: {status:?}"
        );
        Ok(())
    })?;
    recreate_device(&bed)?;
    let created = Instant::now();
    wait_address(bed.host(LB1), SECOND_NIC, VIP)?;
    report_latency(
        "address returns to a recreated no_track device",
        created.elapsed(),
    );
    bed.topology.wait_owner("lb1")?;
    bed.ensure_never_two_owners()
}

fn optional_advert_interface_down_keeps_vip(dir: &Path) -> Result<()> {
    let mut bed = start(network(dir)?)?;
    bed.reload_all(&(config(&[vip_entry()]) + "track_primary = false\n"))?;
    let set_all = |bed: &Testbed, up| {
        DIRECTORS
            .into_iter()
            .try_for_each(|node| bed.host(node).set_link_up(LAN_NIC, up))
    };
    let since = Instant::now();
    set_all(&bed, false)?;
    bed.ensure_keeps_vip("lb1", since)?;
    let outage = bed.topology.observer.longest_gap(since, Instant::now());
    report_latency(
        "outage when an optional advertisement interface goes down",
        outage,
    );
    bed.topology.wait_owner("lb1")?;

    bed.cluster.kill(LB1)?;
    bed.topology.wait_owner("lb2")?;
    bed.cluster.start(LB1, &[])?;
    set_all(&bed, true)?;
    bed.topology.wait_owner("lb1")?;
    bed.ensure_never_two_owners()
}

fn start(topology: Topology) -> Result<Testbed> {
    for director in &topology.directors {
        topology.lan.set_plugged(director.second_lan, true);
    }
    Testbed::form(topology, &config(&[vip_entry()]))
}

fn vip_entry() -> String {
    format!("{VIP}/{PREFIX} dev {SECOND_NIC} label {SECOND_NIC}:1")
}

/// A configuration whose group has the addresses `entries` and [`PLAIN_ADDRESS`].
fn config(entries: &[String]) -> String {
    let addresses = [entries, &[format!("{PLAIN_ADDRESS}/{PREFIX}")]].concat();
    base_config(VrrpVariant::V3)
        .replace(&format!("[\"{VIP}/{PREFIX}\"]"), &format!("{addresses:?}"))
}

fn recreate_device(bed: &Testbed) -> Result<()> {
    bed.topology
        .lan
        .attach(bed.host(LB1), SECOND_NIC, [2, 0, 10, 77, 1, 11])?;
    bed.host(LB1).add_address(SECOND_NIC, [10, 77, 0, 111], 32)
}
