//! A rolling upgrade to a build whose wire, log and lease record formats all differ. See
//! `tests/formats/README.md`.

use super::fixture::{Fixture, LB1, LB2, LB3, NODES, long_lease_config, scenario_with};
use crate::harness::{TestCase, hamesh};
use crate::testbed::ensure_contains;
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::WITNESS;
use hamesh_lab::wait::{TIMEOUT, wait_for};
use hamesh_state::codec::{FormatLevel, LEVELS, LOG, RECORD, WIRE};
use nix::sys::signal::Signal;
use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

/// The result of `tests/formats/build-next`.
const NEXT_BUILD: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/next/debug/hamesh");
const OLD: FormatLevel = LEVELS.newest;
const NEW: FormatLevel = OLD + 1;

/// In the output of `hamesh log`: a registration with the field that `next.patch` adds.
const REGISTERED_VERSION: &str = concat!(r#""version":""#, env!("CARGO_PKG_VERSION"));

pub fn cases() -> Vec<TestCase> {
    let cases = [
        scenario_with(
            "mixed_formats_fail_over_in_both_directions",
            long_lease_config(),
            fail_over_while_mixed,
        ),
        scenario_with(
            "format_upgrade_is_reversible_until_finalized",
            long_lease_config(),
            upgrade_and_finalize,
        ),
    ];
    cases.map(|case| case.needs(&[next_build()]).full()).into()
}

fn next_build() -> &'static str {
    std::env::var("HAMESH_TEST_NEXT_BUILD").map_or(NEXT_BUILD, |path| path.leak())
}

fn fail_over_while_mixed(fixture: &mut Fixture) -> Result<()> {
    install_current_build(fixture)?;
    upgrade(fixture, LB1)?;
    upgrade(fixture, LB3)?;
    // From a new holder to an old one, under an old leader.
    fixture.wait_leader(WITNESS)?;
    fixture.expect_failover(|fixture| fixture.cluster.kill(LB1))?;
    fixture.recover()?;

    fixture.cluster.kill(WITNESS)?;
    fixture.cluster.wait(LB2, "another leader", |status| {
        status
            .cluster
            .leader
            .as_ref()
            .is_some_and(|leader| leader != "witness")
    })?;
    fixture.cluster.install(WITNESS, Path::new(next_build()))?;
    fixture.recover()?;

    // From an old holder to a new one, under a new leader.
    fixture.wait_leader(WITNESS)?;
    fixture.move_vip(LB2)?;
    fixture.cluster.kill(LB2)?;
    fixture.wait_owner(LB1)?;
    fixture.recover()?;

    // The old build has stored these entries of a new leader, including the registrations of new
    // nodes.
    ensure!(
        !raft_log(fixture, LB2)?.contains(REGISTERED_VERSION),
        "the log has a field of the next level"
    );
    Ok(())
}

fn upgrade_and_finalize(fixture: &mut Fixture) -> Result<()> {
    install_current_build(fixture)?;
    let old_formats = format!(
        "level {OLD}: log {}, lease record {}",
        LOG.version_at(OLD),
        RECORD.version_at(OLD)
    );
    fixture.expect_undisturbed(|fixture| {
        upgrade(fixture, WITNESS)?;
        upgrade(fixture, LB1)?;
        wait_status(
            fixture,
            LB1,
            &[
                &old_formats,
                &format!("wire {} and {NEW}", WIRE.version_at(OLD)),
                "-next",
            ],
        )?;
        fixture.wait_warning(
            LB2,
            &["newer level is supported by lb1, witness", "--finalize"],
        )?;
        expect_refusal(
            fixture,
            LB1,
            &["upgrade", "--finalize"],
            &["exit status: 7", "lb2 supports level"],
        )?;
        // The holder and the leader read the files that the next build wrote.
        for node in [LB1, WITNESS] {
            restart_with(fixture, node, hamesh())?;
        }

        // The holder is killed in the middle of its upgrade.
        fixture.cluster.install(LB1, Path::new(next_build()))?;
        fixture.cluster.process(LB1)?.signal(Signal::SIGUSR2)?;
        sleep(Duration::from_millis(100));
        fixture.cluster.kill(LB1)?;
        fixture.recover()?;
        NODES
            .into_iter()
            .try_for_each(|node| upgrade(fixture, node))?;

        fixture.cluster.stop(LB3)?;
        expect_refusal(
            fixture,
            LB1,
            &["upgrade", "--finalize"],
            &["lb3 is unreachable"],
        )?;
        fixture.recover()?;
        wait_record_version(fixture, RECORD.version_at(OLD))?;
        fixture.cluster.command(LB2, &["upgrade", "--finalize"])?;
        for node in NODES {
            wait_status(
                fixture,
                node,
                &[&format!(
                    "level {NEW}: log {NEW}, lease record {NEW}, wire {NEW}"
                )],
            )?;
        }
        wait_record_version(fixture, NEW)?;
        ensure_contains(
            &fixture.cluster.command(LB1, &["upgrade", "--finalize"])?,
            &["already"],
        )?;

        let before = fixture.cluster.incarnation(LB1)?;
        fixture.cluster.install(LB1, hamesh())?;
        expect_refusal(
            fixture,
            LB1,
            &["upgrade"],
            &["exit status: 1", "cannot be undone", "keeps running"],
        )?;
        ensure!(
            fixture.cluster.incarnation(LB1)? == before,
            "the daemon restarted"
        );
        // The holder resumes its lease from the converted files, and renews it for longer than one
        // lease duration.
        upgrade(fixture, LB1)?;
        fixture.expect_owner_stays(LB1)?;
        fixture.expect_owner_stays(LB1)
    })?;

    ensure!(
        raft_log(fixture, LB3)?.matches(REGISTERED_VERSION).count() == 1,
        "expected the last start of lb1"
    );
    fixture.cluster.install(LB3, hamesh())?;
    fixture.cluster.start(LB3, &[])?;
    let exit = fixture.cluster.process_mut(LB3)?.wait(TIMEOUT)?;
    ensure!(
        exit.is_some_and(|exit| !exit.success()),
        "the old build did not fail: {exit:?}"
    );
    ensure_contains(
        &fixture.log(LB3),
        &[&format!("has format level {NEW}, but this binary supports")],
    )?;
    fixture.cluster.install(LB3, Path::new(next_build()))?;
    fixture.recover()?;
    fixture.expect_failover(|fixture| fixture.cluster.stop(LB1))
}

/// Restarts each node from a path of its own, which the test can point to another build.
fn install_current_build(fixture: &mut Fixture) -> Result<()> {
    for node in NODES {
        fixture.cluster.stop(node)?;
        fixture.cluster.install(node, hamesh())?;
        fixture.recover()?;
    }
    fixture.wait_leader(WITNESS)
}

fn upgrade(fixture: &Fixture, node: usize) -> Result<()> {
    restart_with(fixture, node, Path::new(next_build()))
}

fn restart_with(fixture: &Fixture, node: usize, build: &Path) -> Result<()> {
    fixture.cluster.install(node, build)?;
    let output = fixture.cluster.command(node, &["upgrade"])?;
    ensure!(
        output.contains("-next (previously") == (build != hamesh()),
        "the wrong build runs: {output}"
    );
    fixture.cluster.wait_all_connected()
}

fn expect_refusal(fixture: &Fixture, node: usize, command: &[&str], words: &[&str]) -> Result<()> {
    let error = fixture
        .cluster
        .command(node, command)
        .err()
        .with_context(|| format!("{command:?} succeeded"))?;
    ensure_contains(&format!("{error:#}"), words)
}

fn wait_status(fixture: &Fixture, node: usize, words: &[&str]) -> Result<()> {
    wait_for("the formats in the status", || {
        ensure_contains(&fixture.cluster.status_text(node, &["--verbose"])?, words)
    })
}

fn wait_record_version(fixture: &Fixture, version: u8) -> Result<()> {
    wait_for("the version of the holder's lease record", || {
        let record = fs::read(
            fixture
                .cluster
                .socket(LB1)
                .with_file_name("hamesh.state/lease-record"),
        )?;
        ensure!(
            record.first() == Some(&version),
            "expected version {version}: {record:?}"
        );
        Ok(())
    })
}

/// Stops `node`, and prints its log with the next build.
fn raft_log(fixture: &mut Fixture, node: usize) -> Result<String> {
    fixture.cluster.stop(node)?;
    fixture.cluster.install(node, Path::new(next_build()))?;
    fixture.cluster.command(node, &["log"])
}
