//! Returns a replaced director to the LAN of a pair with a tie-breaker, and then fails the members.
//!
//! The replaced director is a copy of a member, so the two have the same place in the pair.

use super::observe::{expect_within, owners};
use super::pair::wait_until_ok;
use crate::environment::{NO_NODE, links_between};
use crate::pair::FormerDirector;
use crate::world::World;
use hamesh_state::command::NodeId;
use std::time::Duration;

const FOR_GOOD: Duration = Duration::from_hours(1);
/// The time in which a director on the LAN receives a beacon of the pair.
const CONTACT_TIME: Duration = Duration::from_millis(1_500);

pub fn run(world: &mut World) {
    if world.has_failed() {
        return;
    }
    wait_until_ok(world);
    let replaced = world.random_node();
    let Some(process) = &world.node(replaced).process else {
        return;
    };

    let view = process.replica.view();
    world.former = Some(FormerDirector::new(&mut world.env, replaced, view));
    world.run_for(takeover_bound(world));

    world.env.record(NO_NODE, "pair: former director returns");
    let victim = world.random_node();
    match world.env.rng.u8(0..4) {
        0 => return_during_failover(world, victim),
        1 => lose_one_member(world, victim),
        2 => lose_both_members(world, victim),
        _ => disturb_members(world),
    }
}

/// The former director has no evidence of its replacement, so any one director may serve.
fn return_during_failover(world: &mut World, victim: NodeId) {
    world.cut_power(victim, FOR_GOOD);
    let delay = world.env.millis(0..600);
    world.run_for(delay);
    plug_in(world);

    world.run_for(takeover_bound(world));
    expect_within(world, takeover_bound(world), "any director", |world| {
        world.is_former_serving() || !world.holders().is_empty()
    });
}

fn lose_one_member(world: &mut World, victim: NodeId) {
    plug_in(world);
    world.run_for(CONTACT_TIME);
    if world.env.rng.bool() {
        disturb_former_director(world);
    }

    world.cut_power(victim, FOR_GOOD);
    expect_members_to_serve(world);
}

/// The former director serves alone, until one member or both have returned.
fn lose_both_members(world: &mut World, first: NodeId) {
    plug_in(world);
    world.run_for(CONTACT_TIME);

    let downtime = takeover_bound(world) * 2;
    let second = world.peers_of(first)[0];
    let delay = world.env.millis(0..3_000);
    let delay = world.env.pick(&[Duration::ZERO, delay, FOR_GOOD]);
    for id in world.ids() {
        let longest = world.env.pick(&[1, 2_000]);
        world.host(id).faults.lan_setup_time = world.env.millis(0..longest);
    }
    world.cut_power(first, downtime);
    world.cut_power(second, downtime + delay);

    expect_within(world, downtime, "the former director", |world| {
        world.is_former_serving()
    });
    world.run_for(downtime);
    expect_members_to_serve(world);
}

/// Only the safety checks apply.
fn disturb_members(world: &mut World) {
    plug_in(world);
    world.run_for(CONTACT_TIME);

    for _ in 0..4 {
        let victim = world.random_node();
        let duration = world.env.millis(700..5_000);
        let peers = world.peers_of(victim);
        match world.env.rng.u8(0..4) {
            0 => world.kill(victim, duration),
            1 => world.host(victim).paused_until = world.env.now + duration,
            2 => world.env.cut_mesh(links_between(victim, peers), duration),
            _ => disturb_former_director(world),
        }

        let pause = world.env.millis(0..3_000);
        world.run_for(duration + pause);
    }
}

fn plug_in(world: &mut World) {
    if let Some(former) = &mut world.former {
        former.is_on_lan = true;
    }
}

/// Reboots or pauses the former director, and lets it receive the members' beacons again.
fn disturb_former_director(world: &mut World) {
    let pause = world.env.millis(0..3_000);
    if let Some(former) = &mut world.former {
        if world.env.rng.bool() {
            former.reboot(&mut world.env);
        } else {
            former.paused_until = world.env.now + pause;
        }
    }
    world.run_for(pause + CONTACT_TIME);
}

fn expect_members_to_serve(world: &mut World) {
    let bound = takeover_bound(world);
    world.run_for(bound);

    // A simulated disk has no commit index, so a member that boots alone can miss its undrain.
    let undrained = world.ids_where(|node| {
        node.process.as_ref().is_some_and(|process| {
            let members = &process.replica.view().state.members;
            members.get(&node.id()).is_some_and(|it| !it.drained)
        })
    });
    if undrained.is_empty() {
        return;
    }

    expect_within(world, bound, "a member", |world| {
        owners(world).iter().any(Option::is_some)
    });
}

/// Outlasts the longest wait for a takeover, which is that of a vetoed director.
fn takeover_bound(world: &World) -> Duration {
    world.env.longest_ttl() * 3 + Duration::from_secs(3)
}
