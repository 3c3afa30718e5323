//! Handovers between a small cluster and keepalived, with the default timers of both.

use super::fixture::{Fixture, HIGH_PRIORITY, LOW_PRIORITY, PEER, Protocol, new_topology};
use crate::harness::{TestCase, hamesh};
use crate::testbed::{LB1, LB2, ensure_contains, ensure_fails};
use crate::vrrp::{V3, wait_adverts};
use anyhow::{Result, ensure};
use hamesh_lab::cluster::Cluster;
use hamesh_lab::topology::{PRIORITIES, router_addresses};
use hamesh_lab::wait::{wait_for, wait_until};
use std::path::Path;
use std::time::Instant;

/// Just below lb2, so that keepalived's skew time is short.
const BELOW_STANDBY: u8 = PRIORITIES[LB2] - 1;
const BETWEEN_DIRECTORS: u8 = PRIORITIES[LB2] + 1;
/// The status is watched for this many advertisements, which outlasts the master down interval.
const WATCHED_ADVERTS: usize = 6;
const MOVE_TO_LB2: [&str; 5] = ["vip", "move", "web", "--to", "lb2"];

pub fn cases() -> Vec<TestCase> {
    let case = |name: &str, run: fn(&Path) -> Result<()>| {
        TestCase::new(format!("interop::handover::{name}"), run)
            .needs(&["keepalived"])
            .full()
    };
    vec![
        case(
            "standby_of_a_pair_ends_as_the_owner",
            standby_of_a_pair_ends_as_the_owner,
        ),
        case(
            "returning_master_announces_the_vip",
            returning_master_announces_the_vip,
        ),
        case("preemptions_raise_no_alarm", preemptions_raise_no_alarm),
        case(
            "keepalived_is_shown_without_a_quorum",
            keepalived_is_shown_without_a_quorum,
        ),
        case(
            "drained_director_shows_keepalived",
            drained_director_shows_keepalived,
        ),
        case("failed_drain_advises_a_stop", failed_drain_advises_a_stop),
    ]
}

/// Starts a cluster that contains only lb1.
fn start_single(dir: &Path) -> Result<Fixture> {
    let protocol = Protocol::with_default_interval(V3);
    let topology = new_topology(dir, protocol)?;
    let started = Instant::now();
    let toml = protocol.cluster_toml(&PRIORITIES, "");
    let cluster = Cluster::bootstrap(&topology, hamesh(), &toml, &mut |_| {})?;
    topology.wait_owner("lb1")?;

    Ok(Fixture {
        cluster,
        topology,
        protocol,
        started,
    })
}

/// Starts lb1 and lb2, with the idle host lb3 as their tie-breaker.
fn start_pair(dir: &Path) -> Result<Fixture> {
    let mut fixture = start_single(dir)?;
    let cluster = &mut fixture.cluster;
    cluster.join(LB2, &mut |_| {})?;
    cluster.wait(LB2, "two candidates", |status| {
        status.vip().is_some_and(|vip| vip.candidates.len() == 2)
    })?;

    let [.., tie_breaker] = router_addresses(false).directors;
    cluster.command(LB2, &["pair", "tie-breaker", &tie_breaker.to_string()])?;
    for node in [LB1, LB2] {
        wait_status(&fixture, node, &[": OK", "guarantee: tie-breaker"])?;
    }
    Ok(fixture)
}

fn wait_status(fixture: &Fixture, node: usize, phrases: &[&str]) -> Result<()> {
    wait_for("the expected status", || {
        ensure_contains(&fixture.cluster.status_text(node, &[])?, phrases)
    })
}

/// Waits until `master` serves, and checks that `node` then reports neither a conflict nor a filter.
fn ensure_no_alarm(fixture: &Fixture, node: usize, master: &str) -> Result<()> {
    fixture.topology.wait_owner(master)?;
    for _ in 0..WATCHED_ADVERTS {
        wait_adverts(&fixture.topology.observer, master, 1)?;
        let warnings = fixture.cluster.status(node)?.warnings.join("\n");
        for alarm in ["CONFLICT", "FOREIGN", "receives no advertisements"] {
            ensure!(!warnings.contains(alarm), "a false alarm:\n{warnings}");
        }
    }
    Ok(())
}

fn standby_of_a_pair_ends_as_the_owner(dir: &Path) -> Result<()> {
    let mut fixture = start_pair(dir)?;
    let _keepalived = fixture.start_keepalived(BELOW_STANDBY, "")?;
    let topology = &fixture.topology;
    let lb1 = &topology.directors[LB1];

    // keepalived takes over first if the power fails long after the last advertisement.
    wait_adverts(&topology.observer, "lb1", 1)?;
    std::thread::sleep(fixture.protocol.interval * 4 / 5);
    let from = Instant::now();
    topology.lan.set_plugged(lb1.lan, false);
    topology.mesh.set_plugged(lb1.mesh, false);
    fixture.cluster.kill(LB1)?;

    fixture.wait_preemption("lb2", PEER, from)?;
    ensure_no_alarm(&fixture, LB2, "lb2")?;
    fixture.ensure_stable_master("lb2", PRIORITIES[LB2])?;
    fixture.finish()
}

fn returning_master_announces_the_vip(dir: &Path) -> Result<()> {
    let fixture = start_single(dir)?;
    let topology = &fixture.topology;
    // Without delayed bursts, a later announcement can only be a response.
    let options = "garp_master_delay 0\ngarp_lower_prio_delay 0\n";
    let _keepalived = fixture.start_keepalived(HIGH_PRIORITY, options)?;
    topology.wait_owner(PEER)?;

    topology.lan.set_plugged(topology.peer_lan, false);
    topology.wait_owner("lb1")?;

    // keepalived's next advertisement then precedes the next periodic one of lb1.
    wait_adverts(&topology.observer, "lb1", 1)?;
    let from = Instant::now();
    topology.lan.set_plugged(topology.peer_lan, true);
    wait_until("an announcement from keepalived", || {
        let announcements = topology.observer.announcements(from, Instant::now());
        announcements.iter().any(|(_, host)| host == PEER)
    })?;

    fixture.wait_preemption(PEER, "lb1", from)?;
    ensure_no_alarm(&fixture, LB1, PEER)?;
    fixture.finish()
}

fn preemptions_raise_no_alarm(dir: &Path) -> Result<()> {
    let mut fixture = start_pair(dir)?;
    let _keepalived = fixture.start_keepalived(BETWEEN_DIRECTORS, "higher_prio_send_advert\n")?;

    fixture.cluster.stop(LB1)?;
    ensure_no_alarm(&fixture, LB2, PEER)?;
    ensure_fails(
        fixture.cluster.command(LB2, &MOVE_TO_LB2),
        &["is its MASTER", "Stop keepalived"],
    )?;

    fixture.cluster.start(LB1, &[])?;
    ensure_no_alarm(&fixture, LB2, "lb1")?;
    fixture.finish()
}

fn keepalived_is_shown_without_a_quorum(dir: &Path) -> Result<()> {
    let fixture = Fixture::start(dir, Protocol::with_default_interval(V3), "")?;
    let _keepalived = fixture.start_keepalived(LOW_PRIORITY, "")?;

    for port in fixture.topology.mesh_ports() {
        fixture.topology.mesh.set_plugged(port, false);
    }
    let served_by = format!("{} (external)", router_addresses(false).peer);
    for node in [LB1, LB2] {
        wait_status(&fixture, node, &["NO QUORUM", &served_by])?;
    }
    fixture.finish()
}

fn drained_director_shows_keepalived(dir: &Path) -> Result<()> {
    let fixture = start_pair(dir)?;
    let between = PRIORITIES[LB1].midpoint(PRIORITIES[LB2]);
    let _keepalived = fixture.start_keepalived(between, "")?;
    fixture
        .cluster
        .command(LB1, &["node", "drain", "lb1", "--force"])?;
    fixture.topology.wait_owner(PEER)?;

    let served_by = format!("{} (external)", router_addresses(false).peer);
    wait_status(&fixture, LB1, &[&served_by])?;
    fixture.finish()
}

fn failed_drain_advises_a_stop(dir: &Path) -> Result<()> {
    let mut fixture = start_single(dir)?;
    let _keepalived = fixture.start_keepalived(LOW_PRIORITY, "")?;

    let advice = ["cannot move a VIP to keepalived", "stop hamesh"];
    let cluster = &mut fixture.cluster;
    ensure_fails(cluster.command(LB1, &["node", "drain", "lb1"]), &advice)?;
    ensure_fails(
        cluster.command(LB1, &["node", "drain", "lb1", "--force"]),
        &advice,
    )?;

    cluster.stop(LB1)?;
    fixture.topology.wait_owner(PEER)?;
    fixture.finish()
}
