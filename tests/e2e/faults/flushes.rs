//! Flushes that are slow or fail on several nodes at once, and that later work again.

use super::fixture::{Fixture, LB1, LB2, LB3, NODES, default_config, scenario, scenario_with};
use crate::harness::TestCase;
use crate::testbed::ensure_contains;
use anyhow::{Result, bail, ensure};
use hamesh_lab::cluster::{WITNESS, edit};
use hamesh_lab::disk::{Flush, build_flush_library, set_flush};
use hamesh_lab::wait::wait_for;
use std::time::Duration;

pub fn cases() -> Vec<TestCase> {
    // The elections of this profile are the shortest, compared with a flush.
    let fast = edit(&default_config(), "ttl = \"1s\"", "profile = \"fast\"");
    let cases = [
        scenario("upgrade_on_a_newly_slow_disk_is_refused", newly_slow_disk),
        scenario_with(
            "slow_disks_on_all_nodes_elect_and_fail_over",
            fast,
            all_slow,
        ),
        scenario(
            "failed_disks_on_a_majority_move_no_vip_and_resume",
            failed_majority,
        ),
        scenario(
            "failed_voter_disk_and_dead_holder_leave_the_vip_on_the_heir",
            failed_disk_and_dead_holder,
        ),
    ];
    cases
        .into_iter()
        .map(|case| case.needs(&["cc"]).full())
        .collect()
}

/// Makes [`set_flushes`] affect the daemons that start from now on.
fn preload_flush_library(fixture: &mut Fixture) -> Result<()> {
    let library = build_flush_library(fixture.host(LB1).dir())?;
    fixture.cluster.set_environment("LD_PRELOAD", library);
    Ok(())
}

fn set_flushes(fixture: &Fixture, flush: Flush) -> Result<()> {
    for node in NODES {
        set_flush(fixture.cluster.host(node), flush)?;
    }
    Ok(())
}

fn newly_slow_disk(fixture: &mut Fixture) -> Result<()> {
    preload_flush_library(fixture)?;
    fixture.cluster.stop(LB1)?;
    fixture.cluster.start(LB1, &[])?;
    fixture.wait_healthy()?;

    for millis in [100, 300] {
        set_flushes(fixture, Flush::Delayed(Duration::from_millis(millis)))?;
        ensure_upgrade_is_refused(fixture, LB1, "too slow")?;
    }
    set_flushes(fixture, Flush::Normal)
}

fn all_slow(fixture: &mut Fixture) -> Result<()> {
    preload_flush_library(fixture)?;
    set_flushes(fixture, Flush::Delayed(Duration::from_secs(1)))?;
    for node in NODES {
        fixture.cluster.kill(node)?;
    }
    for node in NODES {
        fixture.cluster.start(node, &[])?;
    }
    fixture.cluster.wait_all_connected()?;
    fixture.wait_healthy()?;
    fixture.wait_warning(LB2, &["lb1", "disk is slow"])?;
    fixture.cluster.command(LB2, &["token"])?;
    ensure_upgrade_is_refused(fixture, LB1, "too slow")?;

    fixture.cluster.kill(LB1)?;
    fixture.wait_owner(LB2)?;

    // The VIP can return only after an election.
    fixture.cluster.start(LB1, &[])?;
    fixture.cluster.kill(WITNESS)?;
    wait_for_lb1_candidacy(fixture)?;
    fixture.wait_owner(LB1)?;
    set_flushes(fixture, Flush::Normal)
}

/// Waits for each step of lb1's return after a restart. On slow disks, all steps together take
/// almost as long as a single wait may last.
fn wait_for_lb1_candidacy(fixture: &Fixture) -> Result<()> {
    let cluster = &fixture.cluster;
    cluster.wait(LB1, "a quorum", |status| status.cluster.quorum)?;

    // This queries lb2, because lb1 may still list the session of its previous run.
    cluster.wait(LB2, "the new candidate", |status| {
        status
            .vip()
            .is_some_and(|vip| vip.candidates.iter().any(|entry| entry.node == "lb1"))
    })?;
    Ok(())
}

/// Makes [`set_flushes`] affect all nodes but the holder.
fn restart_others_with_flush_library(fixture: &mut Fixture) -> Result<()> {
    preload_flush_library(fixture)?;
    for node in [LB2, LB3, WITNESS] {
        fixture.cluster.stop(node)?;
        fixture.cluster.start(node, &[])?;
        fixture.wait_healthy()?;
    }
    wait_until_ok(fixture)
}

fn failed_majority(fixture: &mut Fixture) -> Result<()> {
    restart_others_with_flush_library(fixture)?;

    let incarnations = |fixture: &Fixture| NODES.map(|node| fixture.cluster.incarnation(node).ok());
    let before = incarnations(fixture);
    fixture.expect_undisturbed(|fixture| {
        // Nothing is proposed, so only the periodic test of the disk can notice.
        set_flushes(fixture, Flush::Failing)?;
        for name in ["lb2", "lb3", fixture.cluster.name(WITNESS)] {
            fixture.wait_warning(LB1, &[name, "cannot write its Raft log"])?;
        }
        ensure_upgrade_is_refused(fixture, LB2, "Repair the disk")?;
        fixture.expect_owner_stays(LB1)?;
        set_flushes(fixture, Flush::Normal)?;
        fixture.cluster.wait(LB1, "all logs to resume", |status| {
            let mut warnings = status.warnings.iter();
            !warnings.any(|warning| warning.contains("Raft log"))
        })?;
        ensure!(incarnations(fixture) == before, "a daemon has restarted");

        // The refusal is reported until the upgrade has succeeded.
        fixture.wait_warning(LB1, &["lb2", "refused an upgrade"])?;
        fixture.cluster.command(LB2, &["upgrade"])?;
        wait_until_ok(fixture)
    })?;
    fixture.expect_failover(|fixture| fixture.cluster.kill(LB1))
}

fn failed_disk_and_dead_holder(fixture: &mut Fixture) -> Result<()> {
    restart_others_with_flush_library(fixture)?;
    for node in [LB3, WITNESS] {
        set_flush(fixture.cluster.host(node), Flush::Failing)?;
        fixture.wait_warning(
            LB2,
            &[fixture.cluster.name(node), "does not follow the Raft log"],
        )?;
    }

    fixture.expect_failover(|fixture| fixture.cluster.kill(LB1))?;

    // Nothing can be committed until the operator acts.
    fixture.wait_warning(LB2, &["too few voters follow the Raft log"])?;
    fixture.cluster.command(LB2, &["recover", "--yes"])?;
    fixture.wait_owner(LB2)?;
    set_flushes(fixture, Flush::Normal)
}

fn ensure_upgrade_is_refused(fixture: &Fixture, node: usize, reason: &str) -> Result<()> {
    let Err(error) = fixture.cluster.command(node, &["upgrade"]) else {
        bail!("the upgrade was not refused")
    };
    ensure_contains(&format!("{error:#}"), &[reason])
}

fn wait_until_ok(fixture: &Fixture) -> Result<()> {
    wait_for("the status to be OK", || {
        fixture
            .cluster
            .command(LB1, &["status", "--check"])
            .map(drop)
    })
}
