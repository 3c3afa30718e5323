//! `quorum_loss = "vrrp"`: a director without a quorum falls back to plain VRRP.

use super::fixture::{DEFAULT_LEASE, Fixture, LB1, LB2, LB3, default_config, heal, scenario_with};
use crate::harness::TestCase;
use anyhow::{Result, ensure};
use hamesh_lab::cluster::WITNESS;
use std::time::{Duration, Instant};

/// The default of `quorum_loss_after`.
const FALLBACK_DELAY: Duration = DEFAULT_LEASE.saturating_mul(3);
/// Without a lease the gate is opened for three advertisement intervals at a time.
const UNFENCED_GATE_TIMEOUT: Duration = Duration::from_secs(3);

pub fn cases() -> Vec<TestCase> {
    let config = default_config() + "quorum_loss = \"vrrp\"\n";
    vec![
        scenario_with("last_director_falls_back_to_vrrp", config.clone(), last_director).full(),
        scenario_with("last_standby_falls_back_to_vrrp", config.clone(), last_standby).full(),
        scenario_with("isolated_director_yields_to_fenced_master", config, isolated_director).full(),
    ]
}

fn last_director(fixture: &mut Fixture) -> Result<()> {
    let (before, start) = (fixture.grant(LB1)?, Instant::now());
    [LB2, LB3, WITNESS].into_iter().try_for_each(|node| fixture.cluster.kill(node))?;
    let lease_end = Instant::now() + DEFAULT_LEASE;
    let status = fixture.cluster.wait(LB1, "the fallback to VRRP", |status| {
        status.vip().is_some_and(|vip| vip.unfenced && vip.state == "MASTER" && vip.gate == "open")
    })?;
    ensure!(!status.cluster.quorum, "the director still reports a quorum: {status:?}");
    fixture.wait_owner(LB1)?;
    let first_answer = fixture.topology.observer.first_reply(lease_end, |_| true);
    ensure!(first_answer >= Some(start + FALLBACK_DELAY), "lb1 answered without a lease before quorum_loss_after");

    let reloaded = Instant::now();
    fixture.cluster.command(LB1, &["reload"])?;
    fixture.expect_owner_stays(LB1)?;
    fixture.check_owned_since(LB1, reloaded)?;

    fixture.cluster.freeze(LB1)?;
    fixture.expect_silence_after(UNFENCED_GATE_TIMEOUT)?;
    fixture.cluster.thaw(LB1)?;
    fixture.wait_owner(LB1)?;

    fixture.recover()?;
    fixture.cluster.wait(LB1, "a lease with a newer session and token", |status| {
        let vip = status.vip();
        vip.is_some_and(|vip| !vip.unfenced && vip.session > Some(before.session) && vip.token > Some(before.token))
    })?;
    Ok(())
}

fn last_standby(fixture: &mut Fixture) -> Result<()> {
    let start = Instant::now();
    [LB1, LB2, WITNESS].into_iter().try_for_each(|node| fixture.cluster.kill(node))?;
    fixture.wait_owner(LB3)?;
    let first_answer = fixture.topology.observer.first_reply(start, |host| host == "lb3");
    ensure!(first_answer >= Some(start + FALLBACK_DELAY), "lb3 answered without a lease before quorum_loss_after");
    // The restarted nodes would form a quorum before lb3 notices them, which is the documented risk of the fallback.
    fixture.cluster.stop(LB3)
}

/// The isolated director receives the new MASTER's advertisements, and stays BACKUP despite its higher priority.
fn isolated_director(fixture: &mut Fixture) -> Result<()> {
    let partition = fixture.expect_failover(|fixture| Ok(fixture.isolate(LB1)))?;
    // Watch beyond the fallback delay plus the VRRP master-down interval.
    fixture.expect_owner_stays(LB2)?;
    let status = fixture.cluster.status(LB1)?;
    ensure!(status.vip().is_some_and(|vip| !vip.unfenced && vip.state == "BACKUP"), "lb1 is not BACKUP: {status:?}");
    heal(partition)
}
