//! Address lists that differ between routers, as they do during a rolling edit.
//!
//! keepalived before 2.3 discards an advertisement whose list is not its own, and then becomes a
//! second MASTER. hamesh prevents that by also advertising its previous lists and the lists that it
//! has received.

use super::fixture::{Fixture, HIGH_PRIORITY, LOW_PRIORITY, PEER, Protocol};
use crate::harness::{TestCase, report_latency};
use crate::vrrp::{
    TAKEOVER_ADVERTS, V2, V3, count_adverts, ensure_owned_since, variant_name, wait_adverts,
    wait_logged,
};
use anyhow::{Context, Result, ensure};
use hamesh_lab::host::Process;
use hamesh_lab::keepalived;
use hamesh_lab::topology::PRIORITIES;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::wait_until;
use nix::sys::signal::Signal;
use std::fs;
use std::path::Path;
use std::time::Instant;

/// Every router starts with only the first address.
const ADDRESSES: [&str; 3] = ["10.77.0.100/24", "10.77.0.101/24", "10.77.0.102/24"];

pub fn cases() -> Vec<TestCase> {
    let cases = [V3, V2].into_iter().flat_map(|variant| {
        let name = |suffix: &str| format!("interop::{}_{suffix}", variant_name(variant));
        [
            TestCase::new(
                name("list_edited_in_hamesh_first_keeps_master"),
                move |dir| hamesh_edited_first(dir, variant),
            ),
            TestCase::new(
                name("list_edited_in_keepalived_first_converges"),
                move |dir| keepalived_edited_first(dir, variant),
            ),
            TestCase::new(
                name("disjoint_list_with_same_vrid_is_ignored"),
                move |dir| disjoint_list(dir, variant),
            ),
        ]
    });
    cases
        .map(|case| case.needs(&["keepalived"]).full())
        .collect()
}

fn hamesh_edited_first(dir: &Path, variant: VrrpVariant) -> Result<()> {
    // The restart interrupts advertisements, so keepalived needs the longer interval.
    let mut fixture = Fixture::start(dir, Protocol::with_default_interval(variant), "")?;
    let from = Instant::now();
    let keepalived = fixture.start_keepalived(LOW_PRIORITY, "")?;
    edit_hamesh(&fixture, &ADDRESSES[..2])?;
    ensure_peer_stays_backup(&fixture, from).context("after one edit")?;
    edit_hamesh(&fixture, &ADDRESSES)?;
    fixture.cluster.restart(0)?;
    ensure_peer_stays_backup(&fixture, from).context("after two edits and a restart")?;
    edit_keepalived(&fixture, &keepalived, LOW_PRIORITY, &ADDRESSES)?;
    ensure_peer_stays_backup(&fixture, from).context("after editing keepalived too")?;
    fixture.finish()
}

/// hamesh learns the new list only when keepalived advertises it, so keepalived becomes MASTER
/// once.
fn keepalived_edited_first(dir: &Path, variant: VrrpVariant) -> Result<()> {
    let fixture = Fixture::start(dir, Protocol::fast(variant), "")?;
    let topology = &fixture.topology;
    let keepalived = fixture.start_keepalived(LOW_PRIORITY, "")?;
    let from = Instant::now();
    wait_logged(
        &topology.peer,
        "keepalived",
        "Entering BACKUP STATE\n",
        || {
            edit_keepalived(&fixture, &keepalived, LOW_PRIORITY, &ADDRESSES)?;
            wait_until("keepalived to claim the VIP", || {
                count_adverts(&topology.observer, PEER, from) > 0
            })?;
            fixture.wait_warning("FOREIGN")
        },
    )?;
    wait_adverts(&topology.observer, "lb1", 1)?;
    topology.wait_owner("lb1")?;
    report_latency(
        "overlap after editing keepalived first",
        topology.observer.overlap(from, Instant::now(), |_| true),
    );

    let from = Instant::now();
    ensure_peer_stays_backup(&fixture, from).context("after hamesh learned the list")?;
    edit_hamesh(&fixture, &ADDRESSES)?;
    ensure_peer_stays_backup(&fixture, from).context("after editing hamesh too")?;
    fixture.finish()
}

/// Another cluster uses the same VRID by accident. Each MASTER keeps its own addresses.
fn disjoint_list(dir: &Path, variant: VrrpVariant) -> Result<()> {
    let fixture = Fixture::start(dir, Protocol::fast(variant), "")?;
    let (observer, from) = (&fixture.topology.observer, Instant::now());
    let keepalived = fixture.start_keepalived(LOW_PRIORITY, "")?;
    edit_keepalived(&fixture, &keepalived, HIGH_PRIORITY, &["10.77.0.109/24"])?;
    wait_adverts(observer, PEER, 1)?;
    fixture.wait_warning("lists none of our addresses")?;
    // keepalived 2.2.7 almost stops advertising while it discards advertisements at its own rate,
    // so count those of lb1.
    wait_adverts(observer, "lb1", TAKEOVER_ADVERTS)?;
    ensure_owned_since(observer, "lb1", from)?;
    fixture.finish()
}

fn ensure_peer_stays_backup(fixture: &Fixture, from: Instant) -> Result<()> {
    let observer = &fixture.topology.observer;
    wait_adverts(observer, "lb1", TAKEOVER_ADVERTS)?;
    fixture.topology.wait_owner("lb1")?;
    let claims = count_adverts(observer, PEER, from);
    ensure!(claims == 0, "keepalived sent {claims} advertisements");
    let overlap = observer.overlap(from, Instant::now(), |_| true);
    ensure!(overlap.is_zero(), "two hosts owned the VIP for {overlap:?}");
    Ok(())
}

/// Reloads one director per advertisement, the MASTER last.
fn edit_hamesh(fixture: &Fixture, addresses: &[&str]) -> Result<()> {
    let toml = fixture
        .protocol
        .cluster_toml(&PRIORITIES, "")
        .replace(ADDRESSES[0], &addresses.join("\", \""));
    (0..PRIORITIES.len()).rev().try_for_each(|node| {
        fixture.reload_director(node, &toml)?;
        wait_adverts(&fixture.topology.observer, "lb1", 1)
    })
}

fn edit_keepalived(
    fixture: &Fixture,
    keepalived: &Process,
    priority: u8,
    addresses: &[&str],
) -> Result<()> {
    let host = &fixture.topology.peer;
    fixture.configure_keepalived(priority, "")?;
    let file = keepalived::config_path(host);
    fs::write(
        &file,
        fs::read_to_string(&file)?.replace(ADDRESSES[0], &addresses.join("\n")),
    )?;
    wait_logged(host, "keepalived", "Reloading", || {
        keepalived.signal(Signal::SIGHUP)
    })
}
