//! A stall that follows a group to each new holder, like a notify script that reloads the firewall.

use super::observe::{expect_within, owner, tolerates_voter_loss, watch};
use super::recovery::{RECOVERY_TIMEOUT, end_faults, wait_until_stable};
use crate::environment::{Environment, links_between};
use crate::faults;
use crate::world::World;
use hamesh_fencing::holder::MAX_LENGTHENED_TTL;
use hamesh_state::command::Command;
use std::time::Duration;

/// Each director may need this many takeovers before its lease outlasts the stall, and preempt once
/// more.
const MAX_TAKEOVERS_PER_DIRECTOR: usize = 5;

/// Long enough to count a director's losses as repeated, and short enough to simulate.
pub fn damping(env: &Environment) -> Duration {
    env.longest_ttl() * 4 + Duration::from_secs(2)
}

/// Runs a whole schedule. The group must settle on one holder, whose lease then returns to normal.
/// In half of the schedules, random faults hit that return. In the others, it must not interrupt
/// any group.
pub fn run(world: &mut World) {
    end_faults(world);
    wait_until_stable(world, RECOVERY_TIMEOUT + world.env.baseline.legacy_wait());
    let may_outlast_stall = world.env.longest_ttl() * 2 <= MAX_LENGTHENED_TTL;
    if world.has_failed() || !tolerates_voter_loss(world) || !may_outlast_stall {
        return;
    }
    stall_each_new_holder(world);

    let damping = damping(&world.env);
    if world.env.rng.bool() {
        faults::run_during_shortening(world, damping);
    } else {
        expect_smooth_return(world, damping);
    }
}

fn stall_each_new_holder(world: &mut World) {
    let group = world.random_group();
    let stall = world.env.longest_ttl() * 3 / 2;
    for _ in 0..world.env.directors.len() * MAX_TAKEOVERS_PER_DIRECTOR {
        let goal = format!("{group} to be served after a stall");
        expect_within(world, RECOVERY_TIMEOUT, &goal, |world| {
            owner(world, &group).is_some()
        });
        let Some(holder) = owner(world, &group) else {
            return;
        };
        // A script needs a moment to start.
        world.run_for(Duration::from_millis(5));
        world.env.record(holder, "trial: stall after each takeover");
        world
            .env
            .cut_mesh(links_between(holder, world.peers_of(holder)), stall);

        let has_lost = |world: &World| {
            world
                .node(holder)
                .lease_status(world.env.now)
                .is_none_or(|it| it.sid.is_none())
        };
        let disruptions = watch(world, stall * 2, has_lost);
        // The gate closes slightly before the lease ends. That pause is no takeover, and starts no
        // script.
        if !has_lost(world) && !disruptions.moved.contains(&group) {
            return;
        }

        // The gate closes a moment after the loss. Until then, the same takeover would be counted
        // again.
        let has_closed = |world: &World| !has_lost(world) || owner(world, &group) != Some(holder);
        expect_within(
            world,
            RECOVERY_TIMEOUT,
            &format!("{holder} to close its gate"),
            has_closed,
        );
    }
    world.env.fail(format!(
        "settling: {group} still moves after each stall of {stall:?}"
    ));
}

fn expect_smooth_return(world: &mut World, damping: Duration) {
    wait_until_stable(world, RECOVERY_TIMEOUT);
    // The end of a hold-down would allow a preemption.
    for group in world.groups.clone() {
        let node = owner(world, &group);
        world.submit(Command::Pin { group, node });
    }

    let is_normal = |world: &World| {
        world
            .checks
            .committed
            .sessions
            .values()
            .all(|session| !session.lengthened)
    };
    let timeout = damping + MAX_LENGTHENED_TTL * 2;
    let disruptions = watch(world, timeout, is_normal);
    if !is_normal(world) {
        world.env.fail(format!(
            "settling: a lease is still lengthened after {timeout:?}"
        ));
    } else if disruptions
        .outages
        .keys()
        .any(|group| !disruptions.moved.contains(group))
    {
        world.env.fail(format!(
            "no needless failover: shortening the lease caused {disruptions:?}"
        ));
    }
}
