//! Checks the rule "previous holder first" in a pair with a tie-breaker.

use super::observe::{owner, owners, watch};
use super::recovery::{RECOVERY_TIMEOUT, wait_until_stable};
use crate::environment::{NO_NODE, links_between};
use crate::world::World;
use hamesh_state::command::Command;
use std::time::Duration;

/// The time for a move, or for the return of the groups after a gap.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// Lets the switch of a healthy pair forward nothing for about a lease or longer. No group may move.
pub fn run(world: &mut World) {
    // A shorter lease ends before the voter's mandate, as if the holder had failed.
    if world.has_failed() || world.env.longest_ttl() < Duration::from_secs(1) {
        return;
    }
    place_groups(world);

    let longest = world.env.pick(&[130, 130, 400]);
    let gap = world.env.lease_percent(70..longest);
    world.env.record(NO_NODE, "pair: gap of the switch");
    for node in world.ids() {
        let peers = world.peers_of(node);
        let lan = links_between(node, peers.iter().copied().chain([NO_NODE]));
        world.env.cut_lan(lan, gap);
        world.env.cut_mesh(links_between(node, peers), gap);
    }

    let holders = owners(world);
    let moved = watch(world, gap + SETTLE_TIME, |_| false).moved;
    if !moved.is_empty() || owners(world) != holders {
        let owners = owners(world);
        world.env.fail(format!(
            "no needless failover: {holders:?} became {owners:?} after a gap of {gap:?}, and {moved:?} moved"
        ));
    }
}

/// Disables preemption, and moves one group to another director, which need not get the vote.
pub fn place_groups(world: &mut World) {
    for node in world.env.directors.clone() {
        world.reload(node, |settings| {
            for instance in &mut settings.instances {
                instance.preempt = false;
            }
        });
    }

    let group = world.random_group();
    if let Some(holder) = owner(world, &group) {
        let node = world.env.directors.iter().copied().find(|id| *id != holder);
        world.submit(Command::Pin { group, node });
    }

    world.run_for(SETTLE_TIME);
    wait_until_stable(world, RECOVERY_TIMEOUT);
    let phase = world.env.millis(0..1_000);
    world.run_for(phase);
}
