//! Members that fall far behind, and membership changes during a partition.

use super::admin::AdminConnection;
use super::fixture::{Fixture, LB1, LB2, LB3, harmless_scenario, heal};
use crate::harness::TestCase;
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::WITNESS;
use hamesh_lab::wait::{TIMEOUT, wait_for, wait_until};
use std::{fs, thread};

/// Enough for two snapshots, 1,000 entries apart. The leader keeps only 500 entries before its
/// latest snapshot.
const ENTRIES_BEYOND_SNAPSHOT: u32 = 2_400;
/// Concurrent proposals share a disk flush.
const WRITERS: u32 = 16;

pub fn cases() -> Vec<TestCase> {
    vec![
        harmless_scenario(
            "node_far_behind_catches_up_by_snapshot",
            catch_up_by_snapshot,
        )
        .full(),
        harmless_scenario(
            "node_removed_during_partition_is_refused_and_can_rejoin",
            remove_and_rejoin,
        )
        .full(),
    ]
}

/// Commits at least `count` log entries that affect no VIP, and returns the last applied index.
pub fn append_entries(fixture: &Fixture, count: u32) -> Result<u64> {
    const CREATE_TOKEN: &str = r#"{"create_token":{"role":"witness","ttl":{"secs":1,"nanos":0}}}"#;
    let socket = fixture.cluster.socket(LB3);
    let write = || -> Result<()> {
        let mut connection = AdminConnection::open(&socket)?;
        for _ in 0..count.div_ceil(WRITERS) {
            let (code, body) = wait_for("a Raft leader", || {
                let (code, body) = connection.request("POST", "/v1/commands", CREATE_TOKEN)?;
                ensure!(code != 503, "{body}");
                Ok((code, body))
            })?;
            ensure!(
                code == 200,
                "creating a join token failed with {code}: {body}"
            );
        }
        Ok(())
    };
    thread::scope(|scope| {
        let writers: Vec<_> = (0..WRITERS).map(|_| scope.spawn(write)).collect();
        writers
            .into_iter()
            .try_for_each(|writer| writer.join().ok().context("a writer panicked")?)
    })?;
    Ok(fixture.cluster.status(WITNESS)?.cluster.applied)
}

fn catch_up_by_snapshot(fixture: &mut Fixture) -> Result<()> {
    fixture.cluster.kill(LB2)?;
    append_entries(fixture, ENTRIES_BEYOND_SNAPSHOT)?;
    fixture.recover()?;
    wait_until("lb2 to install a snapshot", || {
        fixture
            .log(LB2)
            .contains("installed snapshot from the leader")
    })
}

fn remove_and_rejoin(fixture: &mut Fixture) -> Result<()> {
    let partition = fixture.isolate(LB2);
    wait_unreachable(fixture, "lb2")?;
    fixture.cluster.command(LB1, &["node", "remove", "lb2"])?;
    fixture
        .cluster
        .wait(LB1, "three voters without lb2", |status| {
            status.nodes.len() == 3
                && status
                    .nodes
                    .iter()
                    .all(|node| node.name != "lb2" && node.voter)
        })?;
    heal(partition)?;
    let exit = fixture.cluster.process_mut(LB2)?.wait(TIMEOUT)?;
    let log = fs::read_to_string(fixture.cluster.log(LB2))?;
    ensure!(
        exit.is_some_and(|status| !status.success()) && log.contains("was removed or replaced"),
        "the removed node has not stopped with the cause: {exit:?}"
    );
    fixture.cluster.kill(LB2)?;
    fs::remove_dir_all(fixture.cluster.data_dir(LB2))?;

    let partition = fixture.isolate(LB3);
    wait_unreachable(fixture, "lb3")?;
    fixture.cluster.join(LB2, &mut |_| {})?;
    heal(partition)?;
    fixture.wait_healthy()
}

/// Waits until the leader and lb1, which runs the commands, report `name` as unreachable.
fn wait_unreachable(fixture: &Fixture, name: &str) -> Result<()> {
    let goal = format!("{name} to become unreachable");
    for observer in [WITNESS, LB1] {
        fixture.cluster.wait(observer, &goal, |status| {
            status
                .nodes
                .iter()
                .any(|node| node.name == name && !node.reachable)
        })?;
    }
    Ok(())
}
