//! The voters follow the nodes that run.

use super::{
    is_reachable, join_token, start_cluster, start_pair, start_trio, voters, wait_candidates,
};
use crate::harness::TestCase;
use crate::testbed::{LB1, LB2, LB3, Testbed, ensure_fails};
use anyhow::{Result, ensure};
use hamesh_lab::cluster::{Cluster, MESH_PORT, WITNESS};
use hamesh_lab::wait::holds_for;
use nix::sys::signal::Signal;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

pub(super) fn cases() -> Vec<TestCase> {
    let mut cases = vec![
        TestCase::new(
            "members::only_vote_follows_the_holder",
            only_vote_follows_the_holder,
        ),
        TestCase::new(
            "members::voters_that_stop_together_leave_a_quorum",
            voters_stop_together,
        )
        .full(),
        TestCase::new(
            "members::standby_stops_while_the_witness_is_off",
            standby_stops_without_witness,
        )
        .full(),
        TestCase::new(
            "members::status_names_the_node_that_stopped_last",
            status_names_last_node,
        )
        .full(),
        TestCase::new(
            "members::sole_voter_that_stops_beside_the_witness_restores_three_voters",
            sole_voter_stops_beside_witness,
        )
        .full(),
        TestCase::new(
            "members::reinstalled_machine_takes_its_old_name",
            reinstalled_machine_takes_old_name,
        )
        .full(),
        TestCase::new(
            "members::ten_replacements_cause_no_outage",
            ten_replacements,
        )
        .full(),
    ];
    for (name, order) in [
        ("standby_and_witness", [LB2, WITNESS]),
        ("witness_and_standby", [WITNESS, LB2]),
        ("holder_and_witness", [LB1, WITNESS]),
        ("witness_and_holder", [WITNESS, LB1]),
    ] {
        cases.push(
            TestCase::new(format!("members::{name}_stop_in_turn"), move |dir| {
                stop_in_turn(dir, order)
            })
            .full(),
        );
        cases.push(
            TestCase::new(
                format!("members::{name}_start_after_a_shutdown"),
                move |dir| start_after_shutdown(dir, order),
            )
            .full(),
        );
    }
    cases
}

fn wait_voters(cluster: &Cluster, node: usize, expected: &[&str]) -> Result<()> {
    let goal = format!("the voters to be {expected:?}");
    cluster.wait(node, &goal, |status| {
        let mut voters = voters(status);
        voters.sort_unstable();
        status.cluster.quorum && voters == expected
    })?;
    Ok(())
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
    bed.cluster
        .command(LB1, &["vip", "move", "web", "--to", "lb2"])?;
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
        ensure!(
            count == [3, 1][index],
            "there are {count} voters after the stop of {}",
            bed.cluster.name(node)
        );
    }
    bed.ensure_keeps_vip(&name, start)?;
    restore_trio(&mut bed, order)
}

/// The nodes in `order` stop first, and return without the director that stopped last.
fn start_after_shutdown(dir: &Path, order: [usize; 2]) -> Result<()> {
    let mut bed = start_trio(dir)?;
    let [first, second] = order;
    let (last, owner) = if order.contains(&LB1) {
        (LB2, "lb1")
    } else {
        (LB1, "lb2")
    };

    bed.cluster.stop(first)?;
    bed.cluster.process(second)?.signal(Signal::SIGTERM)?;
    holds_for(Duration::from_millis(500), || {
        let count = voters(&bed.cluster.status(last)?).len();
        ensure!(count == 3, "there are {count} voters");
        Ok(())
    })?;
    bed.cluster.stop(last)?;
    bed.cluster.stop(second)?;

    for node in order {
        bed.cluster.start(node, &[])?;
    }
    bed.topology.wait_owner(owner)?;
    bed.ensure_never_two_owners()
}

/// lb1 returns with a log in which lb2 has the only vote.
fn sole_voter_stops_beside_witness(dir: &Path) -> Result<()> {
    let mut bed = start_trio(dir)?;
    let cluster = &mut bed.cluster;
    cluster.stop(WITNESS)?;
    cluster.stop(LB1)?;
    cluster.wait(LB2, "the warning about its vote", |status| {
        status.warnings.concat().contains("must return first")
    })?;
    cluster.start(WITNESS, &[])?;
    wait_voters(cluster, WITNESS, &["lb2"])?;

    cluster.stop(LB2)?;
    cluster.stop(WITNESS)?;
    cluster.start(WITNESS, &[])?;
    cluster.start(LB1, &[])?;
    wait_voters(cluster, LB1, &["lb1", "lb2", "witness"])?;
    bed.topology.wait_owner("lb1")?;
    bed.ensure_never_two_owners()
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
    bed.cluster.wait(LB2, "the loss of the witness", |status| {
        !is_reachable(status, "witness")
    })?;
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
        bed.cluster
            .wait(node, "the name of the last voter", |status| {
                !status.cluster.quorum && status.warnings.concat().contains("lb1 has the only vote")
            })?;
    }
    ensure_fails(
        bed.cluster.command(LB2, &["token"]),
        &["exit status: 4", "needs a quorum", "Start or reconnect lb1"],
    )?;

    bed.cluster.start(LB1, &[])?;
    wait_voters(&bed.cluster, LB2, &["lb1", "lb2", "witness"])?;
    wait_candidates(&bed, LB1, &["lb1", "lb2"])?;
    bed.ensure_never_two_owners()
}

fn reinstalled_machine_takes_old_name(dir: &Path) -> Result<()> {
    let mut bed = start_trio(dir)?;
    let start = Instant::now();
    let token = join_token(&bed.cluster, LB1, &["--count", "2"])?;
    for _ in 0..2 {
        let cluster = &mut bed.cluster;
        cluster.stop(LB2)?;
        fs::remove_dir_all(cluster.data_dir(LB2))?;
        cluster.command(LB2, &["join", &token])?;
        cluster.start(LB2, &[])?;
        wait_candidates(&bed, LB1, &["lb2"])?;
        wait_voters(&bed.cluster, LB1, &["lb1", "lb2", "witness"])?;
    }
    ensure_fails(
        bed.cluster.command(LB3, &["join", &token]),
        &["already used"],
    )?;
    bed.ensure_keeps_vip("lb1", start)?;

    bed.cluster.kill(LB1)?;
    bed.topology.wait_owner("lb2")?;
    bed.ensure_never_two_owners()
}

/// Each round stops a director, and joins its host as a new member. No member is ever removed.
fn ten_replacements(dir: &Path) -> Result<()> {
    let mut bed = start_cluster(dir)?;
    let start = Instant::now();
    let token = join_token(&bed.cluster, LB1, &["--count", "10"])?;
    for (round, node) in (1..=10).zip([LB2, LB3].into_iter().cycle()) {
        let cluster = &mut bed.cluster;
        cluster.stop(node)?;
        fs::remove_dir_all(cluster.data_dir(node))?;

        let name = format!("new{round}");
        let mut config: toml::Table = fs::read_to_string(cluster.config_file(node))?.parse()?;
        config["node"]["name"] = name.as_str().into();
        config["node"]["listen"] = format!(
            "{}:{}",
            bed.topology.mesh_address(node),
            MESH_PORT + 2 * round
        )
        .into();
        fs::write(cluster.config_file(node), config.to_string())?;
        cluster.command(node, &["join", &token])?;
        cluster.start(node, &[])?;
        cluster.wait(LB1, "the new member", |status| {
            status.cluster.quorum && is_reachable(status, &name)
        })?;
    }

    // The stops alone must have kept the quorum, however many voters are gone.
    for node in [WITNESS, LB2, LB3] {
        bed.cluster.stop(node)?;
    }
    wait_voters(&bed.cluster, LB1, &["lb1"])?;
    bed.ensure_keeps_vip("lb1", start)?;
    bed.ensure_never_two_owners()
}
