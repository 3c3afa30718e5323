//! The voters follow the nodes that run.

use super::{is_reachable, start_pair, start_trio, voters, wait_candidates};
use crate::harness::TestCase;
use crate::testbed::{LB1, LB2, Testbed, ensure_fails};
use anyhow::{Result, ensure};
use hamesh_lab::cluster::{Cluster, WITNESS};
use nix::sys::signal::Signal;
use std::path::Path;
use std::time::Instant;

pub(super) fn cases() -> Vec<TestCase> {
    let mut cases = vec![
        TestCase::new("members::only_vote_follows_the_holder", only_vote_follows_the_holder),
        TestCase::new("members::voters_that_stop_together_leave_a_quorum", voters_stop_together).full(),
        TestCase::new("members::standby_stops_while_the_witness_is_off", standby_stops_without_witness).full(),
        TestCase::new("members::status_names_the_node_that_stopped_last", status_names_last_node).full(),
    ];
    for (name, order) in [
        ("standby_and_witness", [LB2, WITNESS]),
        ("witness_and_standby", [WITNESS, LB2]),
        ("holder_and_witness", [LB1, WITNESS]),
        ("witness_and_holder", [WITNESS, LB1]),
    ] {
        cases.push(TestCase::new(format!("members::{name}_stop_in_turn"), move |dir| stop_in_turn(dir, order)).full());
    }
    cases
}

fn wait_voters(cluster: &Cluster, node: usize, expected: &[&str]) -> Result<()> {
    let goal = format!("the voters to be {expected:?}");
    cluster.wait(node, &goal, |status| status.cluster.quorum && voters(status) == expected).map(drop)
}

/// Starts the `stopped` nodes of a trio, which must get their votes back.
fn restore_trio(bed: &mut Testbed, stopped: [usize; 2]) -> Result<()> {
    for node in stopped {
        bed.cluster.start(node, &[])?;
    }
    wait_voters(&bed.cluster, LB1, &["lb1", "lb2", "witness"])?;
    bed.topology.wait_owner("lb1")?;
    bed.ensure_never_two_owners()
}

fn only_vote_follows_the_holder(dir: &Path) -> Result<()> {
    let mut bed = start_pair(dir)?;
    bed.cluster.command(LB1, &["vip", "move", "web", "--to", "lb2"])?;
    bed.topology.wait_owner("lb2")?;
    let start = Instant::now();
    wait_voters(&bed.cluster, LB2, &["lb2"])?;

    bed.cluster.kill(LB1)?;
    bed.ensure_keeps_vip("lb2", start)?;
    bed.ensure_never_two_owners()
}

fn stop_in_turn(dir: &Path, order: [usize; 2]) -> Result<()> {
    let mut bed = start_trio(dir)?;
    let survivor = if order.contains(&LB1) { LB2 } else { LB1 };
    let name = bed.cluster.name(survivor).to_owned();
    let mut start = Instant::now();
    for (index, node) in order.into_iter().enumerate() {
        bed.cluster.stop(node)?;
        if node == LB1 {
            bed.topology.wait_owner(&name)?;
            start = Instant::now();
        }
        let count = voters(&bed.cluster.status(survivor)?).len();
        ensure!(count == [3, 1][index], "there are {count} voters after the stop of {}", bed.cluster.name(node));
    }
    bed.ensure_keeps_vip(&name, start)?;
    restore_trio(&mut bed, order)
}

fn voters_stop_together(dir: &Path) -> Result<()> {
    let mut bed = start_trio(dir)?;
    let start = Instant::now();
    for node in [LB2, WITNESS] {
        bed.cluster.process(node)?.signal(Signal::SIGTERM)?;
    }
    for node in [LB2, WITNESS] {
        bed.cluster.stop(node)?;
    }
    bed.ensure_keeps_vip("lb1", start)?;
    restore_trio(&mut bed, [LB2, WITNESS])
}

fn standby_stops_without_witness(dir: &Path) -> Result<()> {
    let mut bed = start_trio(dir)?;
    let start = Instant::now();
    bed.cluster.kill(WITNESS)?;
    bed.cluster.wait(LB2, "the loss of the witness", |status| !is_reachable(status, "witness"))?;
    bed.cluster.stop(LB2)?;
    bed.ensure_keeps_vip("lb1", start)?;
    restore_trio(&mut bed, [LB2, WITNESS])
}

/// lb2 and the witness are a majority of the voters that lb2 knows.
fn status_names_last_node(dir: &Path) -> Result<()> {
    let mut bed = start_trio(dir)?;
    for node in [LB2, WITNESS, LB1] {
        bed.cluster.stop(node)?;
    }
    for node in [LB2, WITNESS] {
        bed.cluster.start(node, &[])?;
    }
    for node in [LB2, WITNESS] {
        bed.cluster.wait(node, "the name of the last voter", |status| {
            !status.cluster.quorum && status.warnings.concat().contains("lb1 has the only vote")
        })?;
    }
    ensure_fails(bed.cluster.command(LB2, &["token"]), &["exit status: 4"])?;

    bed.cluster.start(LB1, &[])?;
    wait_voters(&bed.cluster, LB2, &["lb1", "lb2", "witness"])?;
    wait_candidates(&bed, LB1, &["lb1", "lb2"])?;
    bed.ensure_never_two_owners()
}
