//! Operator commands, elections, fences and voter changes at awkward moments.

use super::network::{cut, isolate};
use crate::environment::{NORMAL_DELAY_RATE, links_between};
use crate::world::{World, max_voters};
use hamesh_director::membership::planner::REACHABLE_WINDOW;
use hamesh_state::cause::{FenceCause, ReleaseCause};
use hamesh_state::command::{Command, Handover, NodeId};
use std::collections::BTreeSet;
use std::time::Duration;

/// Pins a group to a node, or unpins it.
pub fn pin(world: &mut World, _: NodeId) {
    let (group, node) = (
        world.random_group(),
        (!world.env.one_in(4)).then(|| world.random_node()),
    );
    world.submit(Command::Pin { group, node });
}

/// Drains or undrains the victim.
pub fn drain(world: &mut World, victim: NodeId) {
    let drained = !world.env.one_in(3);
    world.submit(Command::Drain {
        node: victim,
        drained,
    });
}

/// Names a random candidate as a group's successor, based on a state that may be stale.
pub fn transfer(world: &mut World, _: NodeId) {
    let name = world.random_group();
    if let Some(group) = world
        .nodes
        .iter()
        .find_map(|node| node.raft()?.state.groups.get(&name).cloned())
        && let Some(holder) = &group.holder
        && let Some(successor) = world.env.rng.choice(group.candidates.keys())
    {
        world.submit(Command::PrepareTransfer {
            sid: holder.sid,
            successors: vec![Handover {
                group: name,
                to: *successor,
                cause: ReleaseCause::Pinned,
            }],
        });
    }
}

/// Starts one or two elections. Two can produce two leaders in one term.
pub fn force_election(world: &mut World, _: NodeId) {
    world.env.count("raft: election forced");
    for _ in 0..world.env.rng.u8(1..3) {
        let candidate = world.random_node();
        world.set_election_timer(candidate, Duration::ZERO);
    }
}

/// Safety must not depend on the reason for a fence.
pub fn fence_healthy_holder(world: &mut World, _: NodeId) {
    let grants = world
        .checks
        .committed
        .groups
        .values()
        .filter_map(|group| group.holder.as_ref());
    let sessions: Vec<_> = grants.map(|grant| grant.sid).collect();
    if let (Some(leader), Some(sid)) = (world.leader(), world.env.rng.choice(sessions)) {
        world.env.count("lease: healthy holder fenced");
        world.submit_at(
            leader,
            Command::Fence {
                sid,
                cause: FenceCause::Idle,
            },
        );
    }
}

/// Fences a holder that is cut off from the leader, while voters lose their promises and unflushed
/// entries.
pub fn fence_and_kill_voters(world: &mut World, _: NodeId) {
    let (Some(leader), Some(holder)) = (world.leader(), world.holders().first().copied()) else {
        return;
    };
    world.env.count("lease: voters killed after a fence");
    cut(world, [(leader, holder)].into());
    fence_healthy_holder(world, holder);
    for peer in world.peers_of(holder) {
        let delay = world.env.lease_percent(1..150);
        if !world.env.one_in(3) {
            kill_briefly_after(world, peer, delay);
        }
        if world.env.one_in(3) {
            world.host(peer).faults.slow_disk_until = world.env.now + delay;
        }
    }
    if world.env.one_in(3) {
        force_voters(world, holder);
    }
}

pub fn kill_briefly_after(world: &mut World, victim: NodeId, delay: Duration) {
    let downtime = world.env.millis(1..40);
    world.defer(delay, move |world| world.kill(victim, downtime));
}

/// Makes the leader change to a random set of voters.
pub fn force_voters(world: &mut World, _: NodeId) {
    let mut ids = world.ids();
    world.env.rng.shuffle(&mut ids);
    let count = world.env.pick(&[1, 3, 3, 5]).min(max_voters(ids.len()));
    world.env.forced_voters = Some(ids.into_iter().take(count).collect());
}

/// A planned replacement of one voter by a learner. The four nodes are distinct.
struct VoterSwap {
    leader: NodeId,
    holder: NodeId,
    outgoing: NodeId,
    incoming: NodeId,
    before: BTreeSet<NodeId>,
    after: BTreeSet<NodeId>,
}

fn plan_swap(world: &mut World) -> Option<VoterSwap> {
    let leader = world.leader()?;
    let before = world
        .membership()
        .filter(|membership| membership.voter_sets.len() == 1)?
        .voters();
    let holder = world.holders().into_iter().find(|id| *id != leader)?;
    let others = world
        .peers_of(leader)
        .into_iter()
        .filter(|id| *id != holder);
    let (voters, learners): (Vec<_>, Vec<_>) = others.partition(|id| before.contains(id));
    let (outgoing, incoming) = (
        world.env.rng.choice(voters)?,
        world.env.rng.choice(learners)?,
    );
    let after = before
        .iter()
        .map(|id| if *id == outgoing { incoming } else { *id })
        .collect();
    Some(VoterSwap {
        leader,
        holder,
        outgoing,
        incoming,
        before,
        after,
    })
}

/// Attacks the rule "voter change wait". An isolated voter is replaced and restored, so it seems to
/// have voted all along. It has seen no renewal for a whole lease, although the holder kept
/// renewing through the interim voters.
pub fn replace_and_restore_voter(world: &mut World, victim: NodeId) {
    // The isolated voter must still count as reachable when it is restored.
    let swap =
        plan_swap(world).filter(|swap| world.node(swap.holder).ttl() * 2 <= REACHABLE_WINDOW);
    let Some(VoterSwap {
        leader,
        holder,
        outgoing,
        before,
        after,
        ..
    }) = swap
    else {
        return force_voters(world, victim);
    };
    world.env.count("membership: voter replaced and restored");
    let ttl = world.node(holder).ttl();
    let mut percent = |range| ttl * world.env.rng.u32(range) / 100;
    let cut_off_holder = percent(25..50);
    let restore = cut_off_holder + percent(110..130);
    let (isolate_holder, reconnect) = (restore + percent(5..40), restore + percent(25..45));
    let election = reconnect + percent(12..25);

    world.scripted_until = world.env.now + reconnect + ttl;
    (world.env.forced_voters, world.env.delay_rate) = (Some(after), NORMAL_DELAY_RATE);
    world.set_election_timer(outgoing, restore * 4);
    world
        .env
        .cut_mesh(links_between(outgoing, world.peers_of(outgoing)), reconnect);
    world.defer(cut_off_holder, move |world| {
        cut(world, links_between(holder, [leader, outgoing]));
    });
    world.defer(restore, |world| world.env.forced_voters = Some(before));
    world.defer(isolate_holder, move |world| isolate(world, holder));
    if world.env.rng.bool() {
        world.defer(election, move |world| {
            world.set_election_timer(outgoing, Duration::ZERO);
        });
    }
}

/// Attacks the rule "membership in acks". The holder reaches one voter with the old membership and
/// one with the new, but no quorum of either.
pub fn partition_during_voter_change(world: &mut World, victim: NodeId) {
    let Some(VoterSwap {
        leader,
        holder,
        outgoing,
        incoming,
        after,
        ..
    }) = plan_swap(world)
    else {
        return force_voters(world, victim);
    };
    world.env.count("membership: partition during a change");
    world.scripted_until = world.env.now + world.node(holder).ttl() * 2;
    world.env.forced_voters = Some(after);
    let duration = world.env.lease_percent(200..500);
    world.set_election_timer(outgoing, duration);
    world
        .env
        .cut_mesh(links_between(leader, [outgoing]), duration);
    let holder_side = world.ids_where(|node| ![leader, incoming].contains(&node.id()));
    let links = holder_side
        .into_iter()
        .flat_map(|id| links_between(id, [leader, incoming]))
        .collect();
    let delay = world.env.lease_percent(10..50);
    world.defer(delay, |world| cut(world, links));
}
