//! The idle connections of a holder that loses its lease, and has the highest priority.

use super::gaps::{Arbiter, Network, Site};
use super::resets::{Connection, expect_kept};
use crate::harness::TestCase;
use crate::testbed::{LB1, ip};
use anyhow::{Context, Result, ensure};
use hamesh_lab::VIP;
use hamesh_lab::wait::wait_for;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

/// Outlasts the default lease.
const LONG_GAP: Duration = Duration::from_secs(3);

/// Causes a fault that ends the lease of lb1, and repairs it.
type Fault = fn(&mut Site) -> Result<()>;

pub fn cases() -> Vec<TestCase> {
    let case = |name: &str, body: fn(&Path) -> Result<()>| {
        TestCase::new(format!("faults::failbacks::{name}"), body).full()
    };
    vec![
        case("pair_keeps_idle_connections", |dir| {
            keep_idle_connections(dir, Arbiter::TieBreaker)
        }),
        case("quorum_keeps_idle_connections", |dir| {
            keep_idle_connections(dir, Arbiter::Witness)
        }),
        case("cut_mesh_leaves_no_client_waiting", reset_without_mesh),
        case(
            "expired_address_leaves_no_client_waiting",
            reset_after_expiry,
        ),
    ]
}

fn connect(site: &Site) -> Result<Vec<Connection>> {
    let client = site.bed.topology.clients[0].0.host();
    Connection::open(client, site.bed.host(LB1), VIP.into(), 20)
}

fn keep_idle_connections(dir: &Path, arbiter: Arbiter) -> Result<()> {
    let faults: [(&str, Fault); 3] = [
        ("a pause", pause_holder),
        ("a freeze", freeze_holder),
        ("a gap of the switch", interrupt_switch),
    ];

    let mut site = Site::start(dir, arbiter, Network::Lan)?;
    site.wait_healthy()?;
    for (name, fault) in faults {
        let connections = connect(&site)?;
        fault(&mut site)?;

        site.bed
            .wait_failover("lb1", &format!("return after {name}"))?;
        site.wait_healthy()?;
        expect_kept(connections).context(name)?;
    }
    site.bed.ensure_never_two_owners()
}

/// Imitates a paused virtual machine whose clocks continue.
fn pause_holder(site: &mut Site) -> Result<()> {
    let cut = site.cut_holder(Network::Lan);
    site.bed.cluster.freeze(LB1)?;
    site.bed.topology.wait_owner("lb2")?;

    drop(cut);
    site.bed.cluster.thaw(LB1)
}

fn freeze_holder(site: &mut Site) -> Result<()> {
    site.bed.cluster.freeze(LB1)?;
    site.bed.topology.wait_owner("lb2")?;
    sleep(LONG_GAP);
    site.bed.cluster.thaw(LB1)
}

fn interrupt_switch(site: &mut Site) -> Result<()> {
    let _cut = site.cut_switch(Network::Lan);
    sleep(LONG_GAP);
    Ok(())
}

/// The VIP stays on lb2 for as long as the fault lasts.
fn reset_without_mesh(dir: &Path) -> Result<()> {
    let site = Site::start(dir, Arbiter::Witness, Network::Second)?;
    site.wait_healthy()?;
    let connections = connect(&site)?;

    let _cut = site.cut_holder(Network::Second);
    wait_for_resets(&connections)?;
    site.bed.topology.wait_owner("lb2")
}

/// The kernel removes the VIP from a frozen holder, and would send no reset from it.
fn reset_after_expiry(dir: &Path) -> Result<()> {
    let mut site = Site::start(dir, Arbiter::Witness, Network::Second)?;
    site.wait_healthy()?;
    let connections = connect(&site)?;
    let wait_for_removal = |site: &Site| {
        wait_for("the VIP to leave lb1", || {
            let addresses = ip(site.bed.host(LB1), "address show")?;
            ensure!(!addresses.contains(&VIP.to_string()), "{addresses}");
            Ok(())
        })
    };

    site.bed.cluster.freeze(LB1)?;
    let _cut = site.cut_holder(Network::Second);
    wait_for_removal(&site)?;
    site.bed.cluster.thaw(LB1)?;

    wait_for_resets(&connections)?;
    wait_for_removal(&site)?;
    site.bed.topology.wait_owner("lb2")?;
    site.bed.ensure_never_two_owners()
}

fn wait_for_resets(connections: &[Connection]) -> Result<()> {
    wait_for("the resets", || {
        for connection in connections {
            ensure!(!connection.is_waiting()?, "a client still waits");
        }
        Ok(())
    })
}
