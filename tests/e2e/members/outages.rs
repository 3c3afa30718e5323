//! The history states the outage of each crash as a client has seen it.

use super::tie_breaker::Pair;
use super::wait_candidates;
use crate::harness::{TestCase, hamesh, report_latency};
use crate::testbed::{DIRECTORS, LB1, LB2, LB3, Testbed, ensure_contains, network};
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::{Cluster, WITNESS, cluster_toml};
use hamesh_lab::frame::FrameFilter;
use hamesh_lab::switch::Fault;
use hamesh_lab::topology::PRIORITIES;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::wait_for;
use hamesh_state::disk::DISK_TEST_INTERVAL;
use serde::Deserialize;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The difference between the history and a client that the manual allows.
const TOLERANCE: Duration = Duration::from_millis(500);
/// The default lease has ended after this time, and with it the gate of a killed daemon.
const GATE_LIFETIME: Duration = Duration::from_secs(3);
/// Each part of the long outage contains a disk test.
const OUTAGE_PART: Duration = DISK_TEST_INTERVAL.saturating_add(Duration::from_secs(2));

pub(super) fn cases() -> Vec<TestCase> {
    let case = |name: &str, body: fn(&Path) -> Result<()>| {
        TestCase::new(format!("members::outages::{name}"), body).full()
    };
    vec![
        case("crashes_among_three_directors_have_their_outage", |dir| {
            crash_repeatedly(&mut form(dir, &DIRECTORS)?, &DIRECTORS, 8)
        }),
        case("crashes_with_a_witness_have_their_outage", |dir| {
            let nodes = [LB1, LB2, WITNESS];
            crash_repeatedly(&mut form(dir, &nodes)?, &nodes, 6)
        }),
        case("crashes_in_a_pair_have_their_outage", crashes_in_a_pair),
        case("long_outage_survives_restarts", long_outage),
    ]
}

/// The `transfer` of an event.
#[derive(Debug, Deserialize)]
struct Transfer {
    to: Option<String>,
    token: u64,
    outage_ms: Option<u64>,
    unknown_ms: Option<u64>,
}

#[derive(Deserialize)]
struct Event {
    transfer: Option<Transfer>,
}

/// With the default lease, whose outage is much longer than [`TOLERANCE`].
fn config() -> String {
    cluster_toml(VrrpVariant::V3, &PRIORITIES)
}

/// Forms a cluster of `nodes`, of which the first is lb1.
fn form(dir: &Path, nodes: &[usize]) -> Result<Testbed> {
    Testbed::new(network(dir)?, "lb1", |topology| {
        let mut cluster = Cluster::bootstrap(topology, hamesh(), &config(), &mut |_| {})?;
        for &node in &nodes[1..] {
            cluster.join(node, &mut |_| {})?;
        }
        Ok(cluster)
    })
}

/// Waits until lb1 serves, and all `nodes` would survive its crash. Returns its token.
fn wait_redundant(bed: &Testbed, nodes: &[usize]) -> Result<u64> {
    wait_candidates(bed, LB2, &["lb1", "lb2"])?;
    bed.topology.wait_owner("lb1")?;
    for &node in nodes {
        wait_for("a healthy cluster", || {
            ensure_contains(&bed.cluster.status_text(node, &[])?, &[": OK"])
        })?;
    }

    let status = bed.cluster.status(LB1)?;
    let token = status.vip().and_then(|vip| vip.token);
    token.context("the VIP has no token")
}

/// Kills the director `node`, and disconnects its host until the result is dropped.
fn cut_power(bed: &mut Testbed, node: usize) -> Result<[Fault; 2]> {
    let topology = &bed.topology;
    let lan = topology.lan.cut(
        &[topology.directors[node].lan],
        &topology.lan_ports_except(node, &[]),
        FrameFilter::Any,
    );
    let mesh = topology.mesh.cut(
        &[topology.mesh_port(node)],
        &topology.mesh_ports_except(node),
        FrameFilter::Any,
    );

    bed.cluster.kill(node)?;
    bed.remove_runtime_dir(node)?;
    Ok([lan, mesh])
}

/// Waits until the history of `node` has the first grant after that with `token`.
fn wait_next_grant(bed: &Testbed, node: usize, token: u64) -> Result<Transfer> {
    wait_for("the event of the failover", || {
        let events = bed.cluster.command(node, &["events", "--json"])?;
        let mut transfers = Vec::new();
        for line in events.lines() {
            transfers.extend(serde_json::from_str::<Event>(line)?.transfer);
        }

        transfers
            .into_iter()
            .filter(|transfer| transfer.to.is_some() && transfer.token > token)
            .min_by_key(|transfer| transfer.token)
            .with_context(|| format!("the events are:\n{events}"))
    })
}

/// Asserts that `recorded_ms` equals a client's longest gap since `start`.
fn ensure_matches_gap(bed: &Testbed, node: usize, start: Instant, recorded_ms: u64) -> Result<()> {
    let now = Instant::now();
    let (client, _) = &bed.topology.clients[0];
    let gap = client.longest_outage(start, now);
    let recorded = Duration::from_millis(recorded_ms);
    let error = recorded.abs_diff(gap);
    report_latency("error of the recorded outage", error);

    // A late client is uncertain about both ends of the gap.
    ensure!(
        error <= TOLERANCE + client.lateness(start, now) * 2,
        "the history has {recorded:?}, but the gap was {gap:?}:\n{}",
        bed.cluster.command(node, &["events", "--verbose"])?
    );
    Ok(())
}

/// Crashes lb1 `count` times, and compares the history of the other `nodes` with a client's gap.
fn crash_repeatedly(bed: &mut Testbed, nodes: &[usize], count: usize) -> Result<()> {
    for _ in 0..count {
        let token = wait_redundant(bed, nodes)?;
        let start = Instant::now();
        let power_cut = cut_power(bed, LB1)?;
        bed.topology.wait_owner("lb2")?;

        for &node in &nodes[1..] {
            let transfer = wait_next_grant(bed, node, token)?;
            let outage_ms = transfer.outage_ms.filter(|_| transfer.unknown_ms.is_none());
            let outage_ms = outage_ms.with_context(|| format!("no exact outage: {transfer:?}"))?;
            ensure_matches_gap(bed, node, start, outage_ms)?;
        }

        drop(power_cut);
        bed.cluster.start(LB1, &[])?;
    }
    bed.ensure_never_two_owners()
}

fn crashes_in_a_pair(dir: &Path) -> Result<()> {
    let mut pair = Pair::with_build(dir, VrrpVariant::V3, &config(), hamesh())?;
    for _ in 0..6 {
        // lb1 then has the vote, so each failover is a takeover with a new log.
        pair.wait_protected()?;
        crash_repeatedly(&mut pair.bed, &[LB1, LB2], 1)?;
    }
    Ok(())
}

/// The holder and its heir fail together, and the survivor restarts before they return.
fn long_outage(dir: &Path) -> Result<()> {
    let mut bed = form(dir, &DIRECTORS)?;
    let token = wait_redundant(&bed, &DIRECTORS)?;

    let start = Instant::now();
    let heir = cut_power(&mut bed, LB2)?;
    let holder = cut_power(&mut bed, LB1)?;
    sleep(GATE_LIFETIME);

    // The closed ports of the hosts show lb3 that it is not cut off itself.
    drop((heir, holder));
    wait_for("the interruption", || {
        let events = bed.cluster.command(LB3, &["events"])?;
        ensure_contains(&events, &["web lb1 -> none: lb1 stopped responding"])
    })?;

    sleep(OUTAGE_PART);
    bed.cluster.kill(LB3)?;
    bed.cluster.start(LB3, &[])?;
    sleep(OUTAGE_PART);
    for node in [LB1, LB2] {
        bed.cluster.start(node, &[])?;
    }
    bed.topology.wait_owner("lb1")?;

    for node in DIRECTORS {
        // The time until lb3 had found those ports closed may be unknown, but no later time.
        let transfer = wait_next_grant(&bed, node, token)?;
        let outage_ms = transfer.outage_ms.unwrap_or(0);
        ensure!(
            Duration::from_millis(outage_ms) >= OUTAGE_PART * 2,
            "the outage omits the time before the restart: {transfer:?}"
        );

        let recorded_ms = outage_ms + transfer.unknown_ms.unwrap_or(0);
        ensure_matches_gap(&bed, node, start, recorded_ms)?;
    }
    bed.ensure_never_two_owners()
}
