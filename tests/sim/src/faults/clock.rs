//! Pauses, suspends and clock changes.
//!
//! The gate has a relative timeout, which a suspend delays, and a wall clock limit, which a
//! backward step delays. Defeating both within one lease is a documented limit (see
//! `fencing/src/safety.md`), so these faults avoid it.

use super::network::isolate;
use crate::event::{Event, ExecutorEvent};
use crate::world::World;
use hamesh_state::command::NodeId;
use std::ops::Range;
use std::time::Duration;

pub fn pause(world: &mut World, victim: NodeId) {
    let (node, env) = world.node_and_env(victim);
    env.record(victim, "process: paused");
    node.host.paused_until = node
        .host
        .paused_until
        .max(env.now + env.lease_percent(1..350));
}

pub fn suspend(world: &mut World, victim: NodeId) {
    suspend_for(world, victim, 1..350);
}

/// The victim wakes before its lease ends and cannot renew it, so only its clocks can close the
/// gate in time.
pub fn suspend_in_isolation(world: &mut World, victim: NodeId) {
    isolate(world, victim);
    suspend_for(world, victim, 5..60);
}

fn suspend_for(world: &mut World, victim: NodeId, lease_percent: Range<u64>) {
    let (node, env) = world.node_and_env(victim);
    let host = &mut node.host;
    if host
        .gates()
        .any(|gate| gate.is_wall_limit_late(&host.clocks))
    {
        return;
    }
    env.record(victim, "clock: host suspended");
    let duration = env.lease_percent(lease_percent);
    host.clocks.suspend(env.now);
    host.paused_until = host.paused_until.max(env.now + duration);
    env.schedule(duration, Event::Resume(victim));
}

pub fn slew(world: &mut World, victim: NodeId) {
    let (node, env) = world.node_and_env(victim);
    env.count("clock: slew changed");
    node.host.clocks.slew(&mut env.rng, env.now);
}

/// Steps the wall clock by anything from 0.1 s to 20 years.
pub fn set_wall_clock(world: &mut World, victim: NodeId) {
    let step = world.env.millis(100..20_000) * world.env.pick(&[1, 3600, 86_400, 365 * 86_400]);
    // A paused process cannot rearm its gate.
    if world.env.one_in(3) {
        pause(world, victim);
    }
    let (node, env) = world.node_and_env(victim);
    let timeout_may_be_late = node.host.clocks.is_suspended()
        || node
            .host
            .gates()
            .any(|gate| gate.is_timeout_late(&node.host.clocks, env.now));
    let forward = timeout_may_be_late || env.rng.bool();
    step_wall_clock(world, victim, forward, step);
}

pub fn step_wall_clock(world: &mut World, victim: NodeId, forward: bool, step: Duration) {
    let (node, env) = world.node_and_env(victim);
    env.record(
        victim,
        if forward {
            "clock: stepped forward"
        } else {
            "clock: stepped back"
        },
    );
    if env.now < node.host.paused_until {
        env.count("clock: stepped while paused");
    }
    node.host.clocks.step_wall(forward, step);
    // A backward step reopens a gate that only the wall clock limit had closed.
    env.observed.gate_opened = true;
    env.notify(victim, ExecutorEvent::WallClockStepped);
}
