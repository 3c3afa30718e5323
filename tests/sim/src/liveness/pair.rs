//! Plays a pair with power fencing or a tie-breaker: random faults, a reunion, and then lasting
//! faults that the pair has reported to survive.

use super::recovery::{RECOVERY_TIMEOUT, end_faults, wait_until_stable};
use super::{forced_recovery, pair_incident};
use crate::faults;
use crate::node::Node;
use crate::pair::{GATEWAY, Mechanism};
use crate::persistent_fault::PersistentFaults;
use crate::world::World;
use hamesh_state::LogStatus;
use hamesh_state::command::Command;
use std::time::Duration;

/// The number of incidents in a schedule.
const INCIDENTS: usize = 2;
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub fn run(world: &mut World) {
    world.env.faults_enabled = false;
    wait_until_ok(world);

    world.env.faults_enabled = true;
    faults::run_on_pair(world);
    if !world.has_failed() && world.env.one_in(5) {
        forced_recovery::run(world);
    }
    repair(world);

    for _ in 0..INCIDENTS {
        if !world.has_failed() {
            pair_incident::run(world);
            repair(world);
        }
    }
}

fn repair(world: &mut World) {
    world.env.persistent_faults = PersistentFaults::default();
    end_faults(world);
    wait_until_ok(world);
    check_changes(world);
}

/// Reports a violation if the reunited pair has lost a confirmed change without a warning.
fn check_changes(world: &mut World) {
    let state = &world.checks.committed;
    if state.lost_settings().next().is_some() {
        world.env.coverage.add("pair: lost change reported");
    }

    if let Some(weight) = world.env.observed.changes.find_silent_loss(state) {
        world
            .env
            .fail(format!("no silent loss: weight {weight} was confirmed"));
    }
}

/// Reports a violation unless the pair reunites and serves without an operator.
pub fn wait_until_ok(world: &mut World) {
    let deadline = world.env.now + RECOVERY_TIMEOUT * 2;
    loop {
        while !world.has_failed() && !is_united(world) {
            if world.env.now >= deadline {
                return world.env.fail("reunion: the pair stays apart".to_owned());
            }
            choose_tie_breaker(world);
            world.run_for(POLL_INTERVAL);
        }

        wait_until_stable(world, RECOVERY_TIMEOUT);
        if world.has_failed() || is_united(world) {
            return confirm_choice(world);
        }
    }
}

/// Makes both directors know a new tie-breaker at their next start, as `hamesh pair` does. The
/// model stores no commit index, so it stores a snapshot instead.
fn confirm_choice(world: &mut World) {
    for Node { host, process } in &mut world.nodes {
        if let Some(process) = process
            && host.disk.snapshot.state.tie_breaker != process.replica.raft.state.tie_breaker
        {
            process.replica.raft.store_snapshot(&mut host.disk);
            process.replica.raft.persist(&mut host.disk);
        }
    }
}

/// Acts as the operator of a pair that is new, or has lost its tie-breaker in a forced recovery.
fn choose_tie_breaker(world: &mut World) {
    let is_missing = world.env.pair == Some(Mechanism::TieBreaker)
        && world.checks.committed.tie_breaker.is_none();
    if is_missing && has_one_log(world) {
        let address = Some(GATEWAY);
        world.submit(Command::SetTieBreaker { address });
    }
}

/// Whether both directors have stored the same log, and have applied all of it.
fn has_one_log(world: &World) -> bool {
    let applied = |node: &Node| node.raft().map(|raft| raft.applied);
    world.nodes.iter().all(|node| {
        applied(node) == applied(&world.nodes[0]) && node.host.log_status() == LogStatus::Intact
    })
}

/// Whether both directors have one log, and could take over.
fn is_united(world: &World) -> bool {
    let is_ready = |node: &Node| {
        let now = node.host.clocks.read(world.env.now);
        node.pair().is_some_and(|pair| pair.is_ready(now))
    };
    has_one_log(world) && world.nodes.iter().all(is_ready)
}
