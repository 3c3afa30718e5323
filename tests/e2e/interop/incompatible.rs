//! A keepalived whose settings differ from those of a `cluster.toml` without authentication.

use super::fixture::{Fixture, LOW_PRIORITY, PEER, Protocol};
use crate::harness::TestCase;
use crate::testbed::ensure_contains;
use crate::vrrp::{
    TAKEOVER_ADVERTS, V2, V2_AH, V2_PASSWORD, V3, count_adverts, ensure_owned_since,
    start_keepalived, stop_keepalived, wait_adverts,
};
use anyhow::{Result, ensure};
use hamesh_lab::LAN_NIC;
use hamesh_lab::cluster::edit;
use hamesh_lab::host::Process;
use hamesh_lab::keepalived;
use hamesh_lab::topology::PRIORITIES;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::wait_for;
use std::fs;
use std::path::Path;
use std::time::Instant;

const VERSION_2: &str = "`version = 2`";

/// The settings of both sides, and the advice that would make them agree.
#[derive(Clone, Copy)]
struct Pairing {
    own: VrrpVariant,
    peer: VrrpVariant,
    /// The peer's `advert_int`.
    interval: &'static str,
    advice: &'static str,
}

pub fn cases() -> Vec<TestCase> {
    let mut cases = Vec::new();
    for (name, own, peer, interval, advice) in [
        ("version_2", V3, V2, "1", VERSION_2),
        ("version_3", V2, V3, "1", "`version = 3`"),
        ("interval", V2, V2, "2", "`advertisement_interval = \"2s\"`"),
        ("password", V3, V2_PASSWORD, "1", "authentication.pass_file"),
        ("ah", V2, V2_AH, "1", "authentication.ah_file"),
    ] {
        let pairing = Pairing {
            own,
            peer,
            interval,
            advice,
        };
        let name = format!("interop::keepalived_with_{name}_is_not_contested");
        cases.push(TestCase::new(name, move |dir| {
            is_not_contested(dir, pairing)
        }));
    }
    cases.push(TestCase::new(
        "interop::config_apply_names_the_version_of_keepalived",
        apply_names_version,
    ));

    for interval in ["1", "8"] {
        let name = format!("interop::silenced_keepalived_with_interval_{interval}_is_found");
        cases.push(TestCase::new(name, move |dir| {
            is_found_after_a_split(dir, interval)
        }));
    }

    let finish = |case: TestCase| case.needs(&["keepalived"]).full();
    cases.into_iter().map(finish).collect()
}

/// Starts a peer that would lose a normal election.
fn start_peer(fixture: &Fixture, variant: VrrpVariant, interval: &str) -> Result<Process> {
    let host = &fixture.topology.peer;
    keepalived::write_config(host, variant, LOW_PRIORITY, interval, "", "")?;
    start_keepalived(host)
}

/// Checks that the peer remains the only owner for longer than a takeover would take.
fn ensure_peer_is_sole_master(fixture: &Fixture) -> Result<()> {
    let observer = &fixture.topology.observer;
    let from = Instant::now();
    wait_adverts(observer, PEER, TAKEOVER_ADVERTS)?;
    ensure_owned_since(observer, PEER, from)?;

    for director in ["lb1", "lb2", "lb3"] {
        let count = count_adverts(observer, director, from);
        ensure!(count == 0, "{director} has sent {count} advertisements");
    }
    Ok(())
}

/// The peer starts after the directors, which then restart beside it.
fn is_not_contested(dir: &Path, pairing: Pairing) -> Result<()> {
    let mut fixture = Fixture::start(dir, Protocol::with_default_interval(pairing.own), "")?;
    let peer = start_peer(&fixture, pairing.peer, pairing.interval)?;
    fixture.topology.wait_owner(PEER)?;
    ensure_peer_is_sole_master(&fixture)?;

    let status = fixture.cluster.status_text(0, &[])?;
    ensure_contains(&status, &["stays BACKUP", pairing.advice])?;
    ensure!(!status.contains(VrrpVariant::PASSWORD), "{status}");

    let from = Instant::now();
    fixture.stop_directors()?;
    fixture.start_directors()?;
    ensure_peer_is_sole_master(&fixture)?;
    ensure_owned_since(&fixture.topology.observer, PEER, from)?;

    stop_keepalived(peer)?;
    fixture.topology.wait_owner("lb1")?;
    fixture.finish()
}

/// The peer becomes MASTER while it is cut off. The directors' packets then keep it from advertising.
fn is_found_after_a_split(dir: &Path, interval: &str) -> Result<()> {
    let fixture = Fixture::start(dir, Protocol::with_default_interval(V3), "")?;
    let topology = &fixture.topology;
    topology.lan.set_plugged(topology.peer_lan, false);
    let _peer = start_peer(&fixture, V2, interval)?;
    wait_for("keepalived to add the VIP", || {
        let addresses = topology.peer.bash("ip -brief address")?;
        ensure_contains(&addresses, &[&V2.vip().to_string()])
    })?;

    topology.lan.set_plugged(topology.peer_lan, true);
    wait_for("the advice", || {
        ensure_contains(&fixture.cluster.status_text(0, &[])?, &[VERSION_2])
    })?;

    // Without a redirection, the clients would recover only when their ARP entries expire.
    let show_mac = format!("ip link show {LAN_NIC} | grep -o 'ether [^ ]*' | cut -c 7-");
    let peer_mac = topology.peer.bash(&show_mac)?;
    for (client, _) in &topology.clients {
        let entry = client
            .host()
            .bash(&format!("ip neighbour show {}", V2.vip()))?;
        ensure_contains(&entry, &[&format!("lladdr {} ", peer_mac.trim())])?;
    }
    topology.wait_owner(PEER)
}

fn apply_names_version(dir: &Path) -> Result<()> {
    let protocol = Protocol::with_default_interval(V2);
    let fixture = Fixture::start(dir, protocol, "")?;
    let _peer = start_peer(&fixture, V2, "1")?;

    let agreeing = protocol.cluster_toml(&PRIORITIES, "");
    let differing = edit(&agreeing, "version = 2\n", "");
    let apply = |text: &str, options: &[&str]| {
        let file = dir.join("new.toml");
        fs::write(&file, text)?;
        let file = file.to_string_lossy();
        let words = [&["config", "apply", &file], options].concat();
        fixture.cluster.command(0, &words)
    };

    // The peer is BACKUP, so only the trial reveals it.
    ensure_contains(&apply(&differing, &[])?, &["stays BACKUP", VERSION_2])?;
    fixture.topology.wait_owner(PEER)?;

    let plan = apply(&differing, &["--dry-run"])?;
    ensure_contains(&plan, &["would stay BACKUP", VERSION_2])?;

    let output = apply(&agreeing, &[])?;
    ensure!(!output.contains("BACKUP"), "{output}");
    fixture.topology.wait_owner("lb1")?;
    fixture.finish()
}
