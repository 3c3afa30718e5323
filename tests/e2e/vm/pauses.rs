//! The holder is a QEMU guest, which is paused together with its clocks until it has been replaced.

use crate::harness::{TestCase, hamesh, report_latency};
use crate::testbed::{LB1, LB2, Testbed, ensure_contains, network};
use anyhow::{Context, Result, ensure};
use hamesh_lab::VIP;
use hamesh_lab::cluster::{Cluster, WITNESS, cluster_toml};
use hamesh_lab::guest::{Guest, REQUIRED_PROGRAMS};
use hamesh_lab::idle_connections::IdleConnections;
use hamesh_lab::topology::{PRIORITIES, router_addresses};
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::wait_for;
use serde_json::Value;
use std::path::Path;
use std::time::Instant;

#[derive(Clone, Copy)]
enum Arbiter {
    TieBreaker,
    Witness,
}

/// Pauses the guest until lb2 has replaced it, and resumes it.
type Pause = fn(&Testbed, &mut Guest) -> Result<()>;

pub(super) fn cases() -> Vec<TestCase> {
    let case = |name: &str, arbiter, pauses: &'static [Pause]| {
        let test = move |dir: &Path| run(dir, arbiter, pauses);
        TestCase::new(format!("vm::paused_guest_gives_way_{name}"), test)
            .full()
            .needs(REQUIRED_PROGRAMS)
            .needs_root()
    };

    const PAUSES: &[Pause] = &[pause_with_queued_frames, pause_with_dropped_frames];
    vec![
        case("in_a_pair", Arbiter::TieBreaker, PAUSES),
        case("with_a_witness", Arbiter::Witness, PAUSES),
        case("after_a_live_migration", Arbiter::TieBreaker, &[migrate]),
    ]
}

fn run(dir: &Path, arbiter: Arbiter, pauses: &[Pause]) -> Result<()> {
    let mut bed = form_cluster(dir, arbiter)?;
    let mut guest = bed.cluster.move_into_guest(LB1)?;
    wait_lb1_reachable(&bed, false)?;
    wait_lb1_reachable(&bed, true)?;
    wait_healthy(&bed)?;

    let client = bed.topology.clients[0].0.host();
    let connections = IdleConnections::open(client, VIP.into())?;
    for pause in pauses {
        let earlier_events = count_pause_events(&bed)?;
        let paused_at = Instant::now();
        pause(&bed, &mut guest)?;
        let resumed_at = Instant::now();

        wait_pause_event(&bed, earlier_events)?;
        wait_healthy(&bed)?;
        check_announcement(&bed, paused_at, resumed_at)?;

        let working = connections.count_working();
        ensure!(
            working == IdleConnections::COUNT,
            "only {working} idle connections have survived"
        );
    }

    check_nothing_else_is_blamed(&bed)
}

/// Forms a cluster with the default lease and the default `legacy_peers`.
fn form_cluster(dir: &Path, arbiter: Arbiter) -> Result<Testbed> {
    let config = cluster_toml(VrrpVariant::V3, &PRIORITIES[..2]);
    let mut bed = Testbed::new(network(dir)?, "lb1", |topology| {
        Cluster::bootstrap(topology, hamesh(), &config, &mut |_| {})
    })?;
    bed.cluster.join(LB2, &mut |_| {})?;

    match arbiter {
        Arbiter::Witness => bed.cluster.join(WITNESS, &mut |_| {})?,
        Arbiter::TieBreaker => {
            let gateway = router_addresses(false).peer.to_string();
            wait_for("the choice of the tie-breaker", || {
                bed.cluster.command(LB2, &["pair", "tie-breaker", &gateway])
            })?;
        }
    }

    wait_healthy(&bed)?;
    Ok(bed)
}

fn wait_healthy(bed: &Testbed) -> Result<()> {
    bed.topology.wait_owner("lb1")?;

    // In a pair, the only vote follows the VIP.
    bed.cluster.wait(LB2, "the final voters", |status| {
        let voters: Vec<_> = status.nodes.iter().filter(|node| node.voter).collect();
        voters.len() % 2 == 1 && voters.iter().any(|node| node.name == "lb1")
    })?;
    wait_for("a healthy cluster", || {
        ensure_contains(&bed.cluster.status_text(LB2, &[])?, &[": OK"])
    })
}

/// Waits until lb2 serves, and would take an advertisement of lb1 for one of keepalived.
fn wait_replaced(bed: &Testbed) -> Result<()> {
    bed.topology.wait_owner("lb2")?;
    wait_lb1_reachable(bed, false)
}

fn wait_lb1_reachable(bed: &Testbed, expected: bool) -> Result<()> {
    bed.cluster.wait(LB2, "a change of lb1", |status| {
        let mut nodes = status.nodes.iter();
        nodes.any(|node| node.name == "lb1" && node.reachable == expected)
    })?;
    Ok(())
}

fn pause_with_queued_frames(bed: &Testbed, guest: &mut Guest) -> Result<()> {
    guest.pause()?;
    wait_replaced(bed)?;
    guest.resume()
}

fn pause_with_dropped_frames(bed: &Testbed, guest: &mut Guest) -> Result<()> {
    let topology = &bed.topology;
    let set_plugged = |is_plugged| {
        let director = &topology.directors[LB1];
        topology.lan.set_plugged(director.lan, is_plugged);
        topology.mesh.set_plugged(director.mesh, is_plugged);
    };

    guest.pause()?;
    set_plugged(false);
    wait_replaced(bed)?;
    set_plugged(true);
    guest.resume()
}

fn migrate(bed: &Testbed, guest: &mut Guest) -> Result<()> {
    guest.migrate(|| wait_replaced(bed))
}

fn list_events(bed: &Testbed) -> Result<Vec<Value>> {
    let output = bed.cluster.command(LB2, &["events", "--json"])?;
    let events = output.lines().map(serde_json::from_str);
    Ok(events.collect::<Result<_, _>>()?)
}

/// lb1 records this event only if a proof has ended its lease before its clock did.
fn count_pause_events(bed: &Testbed) -> Result<usize> {
    let events = list_events(bed)?;
    let names_clocks = |event: &&Value| {
        let message = event["message"].as_str().unwrap_or_default();
        event["node"] == "lb1" && message.contains("clocks have probably stopped")
    };

    Ok(events.iter().filter(names_clocks).count())
}

/// The number of new events is not fixed. The clock of a busy guest is slow, so a failback can find
/// its session expired too.
fn wait_pause_event(bed: &Testbed, earlier_events: usize) -> Result<()> {
    wait_for("the event about the stopped clocks", || {
        let count = count_pause_events(bed)?;
        ensure!(count > earlier_events, "there is no new one");
        Ok(())
    })
}

/// Checks that lb2 has announced the VIP after the last reply through the stale gate of lb1.
fn check_announcement(bed: &Testbed, paused_at: Instant, resumed_at: Instant) -> Result<()> {
    let observer = &bed.topology.observer;
    let hosts = observer.hosts();
    let spans = observer.spans(paused_at, Instant::now());

    let successor = spans.iter().find(|span| hosts[span.host] == "lb2");
    let successor = successor.context("lb2 has not served")?;
    let stale = spans
        .iter()
        .filter(|span| hosts[span.host] == "lb1" && span.from < successor.to);
    let last_replies = stale.map(|span| span.from.max(span.to));
    let closed_at = last_replies.fold(resumed_at, Instant::max);

    let announcements = observer.announcements(closed_at, Instant::now());
    let (time, _) = announcements
        .iter()
        .find(|(_, host)| host == "lb2")
        .context("lb2 has not announced the VIP again")?;

    report_latency("last stale reply after the resume", closed_at - resumed_at);
    report_latency("announcement after that", *time - closed_at);
    Ok(())
}

/// An event would show a yield to lb1 too, as a move to an external router.
fn check_nothing_else_is_blamed(bed: &Testbed) -> Result<()> {
    for event in list_events(bed)? {
        let text = event.to_string();
        let culprits = ["keepalived", "external_router", "switch", "CONFLICT"];
        ensure!(!culprits.iter().any(|word| text.contains(word)), "{text}");
    }
    Ok(())
}
