//! Which director holds the VIP: operator commands, preemption, flap damping and failed claims.

use super::fixture::{
    Fixture, LB1, LB2, LB3, default_config, extra_group, handover_scenario, long_lease_config,
    scenario_with,
};
use crate::harness::TestCase;
use anyhow::{Context, Result, ensure};
use hamesh_lab::LAN_NIC;
use hamesh_lab::cluster::edit;
use hamesh_lab::wait::wait_until;
use std::fs;
use std::time::{Duration, Instant};

const PREEMPT_DELAY: Duration = Duration::from_secs(4);
const EXCLUDED_IPV6: &str = "excluded_addresses = [\"fd77::9/64\"]\n";

pub fn cases() -> Vec<TestCase> {
    let damped = edit(&default_config(), "damping = \"0s\"", "damping = \"30s\"");
    let dual_stack = default_config() + EXCLUDED_IPV6;
    let only_ipv6 = default_config() + &extra_group(1, &[], "lb1 = 200, lb2 = 100") + EXCLUDED_IPV6;
    vec![
        handover_scenario("moved_vip_stays_until_unpinned", move_and_unpin),
        handover_scenario("drained_holder_hands_over", drain).full(),
        handover_scenario("preempt_delay_postpones_failback", preempt_delay).full(),
        handover_scenario("link_down_hands_over", |fixture| {
            flap_link(fixture).map(drop)
        }),
        handover_scenario("flapping_link_hands_over_each_time", |f| {
            (0..8).try_for_each(|_| flap_link(f).map(drop))
        })
        .full(),
        scenario_with("flapping_link_is_damped", damped, damping).full(),
        scenario_with("failed_claim_backs_off", only_ipv6, failed_claim).full(),
        scenario_with(
            "rejected_address_moves_the_vip_only_to_a_better_director",
            dual_stack,
            rejected_address,
        )
        .full(),
    ]
}

fn move_and_unpin(fixture: &mut Fixture) -> Result<()> {
    fixture.move_vip(LB3)?;
    fixture.move_vip(LB2)?;
    fixture.expect_owner_stays(LB2)?;
    fixture.unpin_vip()
}

fn drain(fixture: &mut Fixture) -> Result<()> {
    fixture.expect_failover(|fixture| fixture.cluster.command(LB3, &["node", "drain", "lb1"]))?;
    fixture
        .cluster
        .command(LB3, &["node", "undrain", "lb1"])
        .map(drop)
}

fn preempt_delay(fixture: &mut Fixture) -> Result<()> {
    fixture.reload_all(&format!(
        "{}preempt_delay = \"{}s\"\n",
        long_lease_config(),
        PREEMPT_DELAY.as_secs()
    ))?;
    fixture.cluster.stop(LB1)?;
    fixture.wait_owner(LB2)?;
    let start = Instant::now();
    fixture.cluster.start(LB1, &[])?;
    let delay = wait_failback(fixture, start)?;
    ensure!(delay >= PREEMPT_DELAY, "lb1 preempted after only {delay:?}");
    Ok(())
}

/// Waits until [`LB1`] owns the VIP again, and returns how long after `start` its new ownership
/// began.
fn wait_failback(fixture: &Fixture, start: Instant) -> Result<Duration> {
    fixture.wait_owner(LB1)?;
    let spans = fixture.topology.observer.spans(start, Instant::now());
    Ok(spans.last().context("the VIP has no owner")?.from - start)
}

/// Takes the holder's link down until the VIP has moved, and returns the time from link down to
/// failback.
fn flap_link(fixture: &Fixture) -> Result<Duration> {
    let start = Instant::now();
    fixture.host(LB1).set_link_up(LAN_NIC, false)?;
    fixture.wait_owner(LB2)?;
    fixture.host(LB1).set_link_up(LAN_NIC, true)?;
    wait_failback(fixture, start)
}

/// The first three losses are free. Each further one doubles the hold-down time.
fn damping(fixture: &mut Fixture) -> Result<()> {
    for hold_down in [0, 0, 0, 2, 4, 8].map(Duration::from_secs) {
        let delay = flap_link(fixture)?;
        ensure!(
            delay >= hold_down,
            "failback after {delay:?}, within the hold-down time of {hold_down:?}"
        );
    }
    Ok(())
}

fn set_ipv6(fixture: &Fixture, director: usize, enabled: bool) -> Result<()> {
    let file = format!("/proc/sys/net/ipv6/conf/{LAN_NIC}/disable_ipv6");
    fixture
        .host(director)
        .netns()
        .run(|| Ok(fs::write(file, if enabled { "0" } else { "1" })?))
}

/// The preferred director cannot add a group's only address. It reports that and backs off, while
/// another serves.
fn failed_claim(fixture: &mut Fixture) -> Result<()> {
    fixture.cluster.stop(LB1)?;
    set_ipv6(fixture, LB1, false)?;
    fixture.wait_owner(LB2)?;

    let start = Instant::now();
    fixture.cluster.start(LB1, &[])?;
    wait_until("five failed claims", || {
        fixture.log(LB1).matches("claim failed").count() >= 5
    })?;
    let backoff = Duration::from_secs(1 + 2 + 4 + 8);
    ensure!(
        start.elapsed() >= backoff,
        "five claims in {:?}: the director does not back off",
        start.elapsed()
    );
    fixture.wait_warning(LB1, &["could not bring the VIP up"])?;
    fixture.wait_address(LB2, "fd77::9/64", true)?;

    fixture.cluster.stop(LB1)?;
    set_ipv6(fixture, LB1, true)
}

fn rejected_address(fixture: &mut Fixture) -> Result<()> {
    let wait_rejected = |fixture: &Fixture, node: &str| {
        fixture.wait_warning(LB1, &[node, "cannot serve 1 of the addresses"])
    };
    set_ipv6(fixture, LB1, false)?;
    wait_rejected(fixture, "lb1")?;
    fixture.wait_owner(LB2)?;
    fixture.expect_owner_stays(LB2)?;

    // No director does better, so the priorities decide again.
    set_ipv6(fixture, LB2, false)?;
    set_ipv6(fixture, LB3, false)?;
    wait_rejected(fixture, "lb3")?;
    fixture.wait_owner(LB1)?;
    fixture.expect_owner_stays(LB1)?;

    set_ipv6(fixture, LB3, true)?;
    fixture.wait_owner(LB3)?;
    fixture.wait_address(LB3, "fd77::9/64", true)?;
    set_ipv6(fixture, LB1, true)
}
