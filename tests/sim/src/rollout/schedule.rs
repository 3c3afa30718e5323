//! The operator's part in a schedule, and the properties that it checks.

use super::cluster::Rollouts;
use crate::cluster_file::Change;
use crate::faults;
use crate::liveness::observe::{owner, standbys};
use crate::liveness::recovery::{RECOVERY_TIMEOUT, end_faults, wait_until_stable};
use crate::settings::INSTANCES;
use crate::world::World;
use hamesh_fencing::placement::LanReachability;
use hamesh_state::command::Trial;
use hamesh_state::state::RevisionStatus;
use std::time::Duration;

/// Shorter than the default, because a schedule lasts only seconds.
const SETTLE_TIME: Duration = Duration::from_millis(200);
const CHANGES: [Change; 4] = [
    Change::None,
    Change::MovedAddress,
    Change::Renumbered,
    Change::MistypedInterface,
];

pub fn run(world: &mut World) {
    let mut rollouts = Rollouts::new(world);
    let end = faults::start_for_rollouts(world);
    while world.env.now < end && !world.has_failed() {
        rollouts.step(world);
        if world.env.observed.any_gate_open && world.env.one_in(4) {
            let (change, tolerance) = (world.env.pick(&CHANGES), world.env.lease_percent(50..200));
            let confirm_within = world.env.one_in(8).then_some(tolerance);
            let trial = Trial {
                confirm_within,
                ..trial(world, tolerance)
            };
            rollouts.apply(world, change, trial);
        }
    }
    end_faults(world);
    let resumed = world
        .nodes
        .iter()
        .map(|node| node.host.paused_until)
        .fold(world.env.now, Duration::max);
    while world.env.now < resumed && !world.has_failed() {
        rollouts.step(world);
    }
    if converge(world, &mut rollouts) {
        wait_until_stable(world, RECOVERY_TIMEOUT + world.env.baseline.legacy_wait());
        if world.env.one_in(3) {
            apply_without_faults(world, &mut rollouts);
        } else if world.env.rng.bool() {
            apply_without_holder(world, &mut rollouts);
        }
    }
}

fn trial(world: &World, tolerance: Duration) -> Trial {
    let vips = INSTANCES[..world.env.baseline.instances.len()]
        .iter()
        .map(|name| (*name).to_owned())
        .collect();
    Trial {
        directors: Vec::new(),
        vips,
        tolerance,
        settle_time: SETTLE_TIME,
        confirm_within: None,
    }
}

/// All nodes end on the last confirmed revision. Returns false if the schedule cannot continue.
fn converge(world: &mut World, rollouts: &mut Rollouts) -> bool {
    let start = world.env.now;
    // A new leader starts the trial's tolerance again.
    let deadline = start + RECOVERY_TIMEOUT + world.env.longest_ttl() * 2;
    let mut converged_since = start;
    // A proposal may still be in flight.
    while !world.has_failed() && world.env.now < converged_since + SETTLE_TIME {
        rollouts.step(world);
        let problem = rollouts.find_problem(world);
        let Some(problem) = problem.or_else(|| find_log_problem(world)) else {
            continue;
        };
        converged_since = world.env.now;
        if world.env.now >= deadline {
            if !rollouts.has_lost_confirmed_text(world) {
                world.env.fail(format!("same revision: {problem}"));
            }
            return false;
        }
    }
    !world.has_failed()
}

/// Why the log could still commit a revision.
fn find_log_problem(world: &World) -> Option<String> {
    let leader = world.leader().map(|node| world.node(node));
    let Some(process) = leader.and_then(|node| node.process.as_ref()) else {
        return Some("there is no leader".to_owned());
    };

    let replica = &process.replica;
    let is_pending = replica.view().applied < replica.raft.last().1;
    is_pending.then(|| "the leader has uncommitted entries".to_owned())
}

/// A good revision is confirmed. A bad one is rolled back, and its VIP returns.
fn apply_without_faults(world: &mut World, rollouts: &mut Rollouts) {
    let change = world.env.pick(&CHANGES);
    let is_bad = change == Change::MistypedInterface;
    let tolerance = if is_bad {
        world.env.longest_ttl()
    } else {
        RECOVERY_TIMEOUT
    };
    let Some(number) = rollouts.apply(world, change, trial(world, tolerance)) else {
        return;
    };
    world.env.count(if is_bad {
        "trial: bad revision applied"
    } else {
        "trial: good revision applied"
    });
    let deadline = world.env.now + RECOVERY_TIMEOUT;
    while world.checks.committed.revisions.get(number).is_none()
        && world.env.now < deadline
        && !world.has_failed()
    {
        rollouts.step(world);
    }
    if converge(world, rollouts) {
        let status = world
            .checks
            .committed
            .revisions
            .get(number)
            .map(|revision| revision.status.clone());
        if status
            .as_ref()
            .is_none_or(|status| matches!(status, RevisionStatus::RolledBack(_)) != is_bad)
        {
            world
                .env
                .fail(format!("rollback: {change:?} ended as {status:?}"));
        }
        wait_until_stable(world, RECOVERY_TIMEOUT + world.env.baseline.legacy_wait());
    }
}

/// A holder that cannot install a confirmed revision hands the changed groups over.
fn apply_without_holder(world: &mut World, rollouts: &mut Rollouts) {
    let group = world.random_group();
    let Some(outdated) = owner(world, &group) else {
        return;
    };
    if standbys(world, &group, outdated).is_empty() {
        return;
    }

    // Only a director that reaches the holder takes a group from it.
    for group in world.groups.clone() {
        faults::force_lan_reports(world, group, LanReachability::Holder);
    }

    rollouts.refusing = Some(outdated);
    let change = world.env.pick(&[Change::MovedAddress, Change::Renumbered]);
    let trial = Trial {
        vips: Vec::new(),
        ..trial(world, RECOVERY_TIMEOUT)
    };
    if rollouts.apply(world, change, trial).is_none() {
        return;
    }

    world.env.record(outdated, "trial: revision refused");
    let end = world.env.now + RECOVERY_TIMEOUT + world.env.baseline.legacy_wait();
    while world.env.now < end && !world.has_failed() {
        rollouts.step(world);
    }

    for group in world.groups.clone() {
        let owner = owner(world, &group);
        if owner.is_none() || (owner == Some(outdated) && has_other_definition(world, &group)) {
            world.env.fail(format!(
                "same revision: {group} is on {owner:?}, and {outdated} is outdated"
            ));
        }
    }
}

/// Whether a candidate for `group` could serve it with other addresses than its holder.
fn has_other_definition(world: &World, group: &str) -> bool {
    let state = &world.checks.committed;
    let Some(holder) = state.holder(group) else {
        return false;
    };

    state.groups[group]
        .candidates
        .iter()
        .any(|(sid, candidate)| {
            candidate.definition != holder.definition
                && state.ineligible_reason(group, *sid).is_none()
        })
}
