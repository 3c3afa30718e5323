//! MASTER scripts start only while their lease is valid.

use super::fixture::{
    Fixture, LB1, LB2, default_config, extra_group, long_lease_config, scenario_with,
};
use crate::harness::TestCase;
use anyhow::{Result, ensure};
use hamesh_lab::wait::wait_for;
use std::fs;

/// The sections that have scripts. Each logs to `/run/SECTION`.
const SECTIONS: [&str; 2] = ["vip.web", "sync.edge"];

pub fn cases() -> Vec<TestCase> {
    let second = extra_group(2, &["198.51.100.2/32"], "lb1 = 200, lb2 = 150, lb3 = 100");
    let synced =
        second + "[sync.edge]\nvips = [\"web\", \"extra2\"]\n" + &SECTIONS.map(scripts).concat();
    let single = default_config() + &scripts("vip.web");
    vec![
        scenario_with(
            "queued_master_script_is_skipped_after_move",
            long_lease_config() + &synced,
            |fixture| {
                expect_skipped(fixture, |fixture| {
                    fixture.move_vip(LB2)?;
                    fixture.wait_owner(LB2)?;
                    unblock(fixture)
                })
            },
        )
        .needs_root(),
        scenario_with(
            "queued_master_script_is_skipped_after_freeze",
            default_config() + &synced,
            |fixture| {
                expect_skipped(fixture, |fixture| {
                    fixture.cluster.freeze(LB1)?;
                    unblock(fixture)?;
                    fixture.wait_owner(LB2)?;
                    fixture.cluster.thaw(LB1)
                })
            },
        )
        .needs_root()
        .full(),
        scenario_with("master_script_runs_after_resume", single, resume)
            .needs_root()
            .full(),
    ]
}

/// The `backup` script blocks its queue while `/run/block` exists.
fn scripts(section: &str) -> String {
    format!(
        r#"[{section}.notify]
master = {{ command = ["/bin/sh", "-c", "echo master $HAMESH_TOKEN >>/run/{section}"] }}
backup = {{ command = ["/bin/sh", "-c", "while [ -e /run/block ]; do sleep 0.05; done"] }}
any = {{ command = ["/bin/sh", "-c", "echo $2 $HAMESH_TOKEN >>/run/{section}"] }}
"#
    )
}

fn unblock(fixture: &Fixture) -> Result<()> {
    Ok(fs::remove_file(fixture.host(LB1).dir().join("run/block"))?)
}

/// Waits until the script log of `section` on lb1 contains `expected`, and returns the log.
fn wait_calls(fixture: &Fixture, section: &str, expected: &str) -> Result<String> {
    wait_for(&format!("the calls {expected:?} of {section}"), || {
        let calls = fs::read_to_string(fixture.host(LB1).dir().join("run").join(section))?;
        ensure!(calls.contains(expected), "calls so far: {calls:?}");
        Ok(calls)
    })
}

fn master_calls(token: u64) -> String {
    format!("master {token}\nMASTER {token}\n")
}

/// Queues MASTER scripts on lb1. `end_lease` must end the lease and unblock the queues.
fn expect_skipped(fixture: &mut Fixture, end_lease: fn(&mut Fixture) -> Result<()>) -> Result<()> {
    fs::write(fixture.host(LB1).dir().join("run/block"), "")?;
    for node in [LB2, LB1] {
        fixture.move_vip(node)?;
        fixture.wait_owner(node)?;
    }
    fixture.wait_healthy()?;
    let stale = fixture.grant(LB1)?.token;
    end_lease(fixture)?;
    for section in SECTIONS {
        wait_calls(fixture, section, &format!("BACKUP {stale}\n"))?;
    }
    fixture.unpin_vip()?;
    fixture.wait_healthy()?;
    for section in SECTIONS {
        let calls = wait_calls(fixture, section, &master_calls(fixture.grant(LB1)?.token))?;
        let ran = calls.to_lowercase().contains(&format!("master {stale}\n"));
        ensure!(
            !ran,
            "{section} ran a MASTER script after lease {stale} had ended: {calls:?}"
        );
    }
    Ok(())
}

fn resume(fixture: &mut Fixture) -> Result<()> {
    wait_calls(fixture, "vip.web", &master_calls(fixture.grant(LB1)?.token))?;
    fs::remove_file(fixture.host(LB1).dir().join("run/vip.web"))?;
    fixture.cluster.restart(LB1)?;
    fixture.wait_healthy()?;
    wait_calls(fixture, "vip.web", &master_calls(fixture.grant(LB1)?.token)).map(drop)
}
