//! Measures who serves each group, and defines the common time limits.

use crate::node::Node;
use crate::settings::INSTANCES;
use crate::world::World;
use hamesh_fencing::clock::MAX_CLOSE_DELAY;
use hamesh_state::command::{GroupName, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// From the end of the lease, or of two elections, until the VIP is served.
pub const TAKEOVER_TIME: Duration = Duration::from_millis(500);

/// The longest outage after any fault other than a crash.
pub fn failover_bound(ttl: Duration) -> Duration {
    ttl * 2 + Duration::from_secs(1)
}

/// The longest outage of a planned move: two commits, a release and a claim.
pub fn transfer_bound(world: &World) -> Duration {
    Duration::from_millis(40) + world.env.latency * 12
}

/// A gate that closes later than the real one lengthens the promise, and so every failover.
pub fn extra_close_delay(world: &World) -> Duration {
    world.env.close_delay.saturating_sub(MAX_CLOSE_DELAY)
}

pub fn longest_ttl(world: &World) -> Duration {
    let sessions = world
        .checks
        .committed
        .sessions
        .values()
        .map(|session| session.ttl);
    sessions
        .chain(world.nodes.iter().map(Node::ttl))
        .max()
        .unwrap_or_default()
}

/// The lease duration of `node`. After a change of its profile, a session with a longer one may
/// remain.
pub fn ttl_of(world: &World, node: NodeId) -> Duration {
    let sessions = world
        .checks
        .committed
        .sessions
        .values()
        .filter(|session| session.node == node);
    sessions
        .map(|session| session.ttl)
        .fold(world.node(node).ttl(), Duration::max)
}

pub fn two_elections(world: &World) -> Duration {
    world
        .nodes
        .iter()
        .map(|node| node.host.settings().profile.raft.election_max * 2)
        .max()
        .unwrap_or_default()
}

pub fn is_voter(world: &World, node: NodeId) -> bool {
    world
        .membership()
        .is_some_and(|membership| membership.is_voter(node))
}

pub fn tolerates_voter_loss(world: &World) -> bool {
    world
        .membership()
        .is_some_and(|membership| membership.voters().len() >= 3)
}

pub fn has_quorum_without(world: &World, node: NodeId) -> bool {
    !is_voter(world, node) || tolerates_voter_loss(world)
}

/// The node that serves the group.
pub fn owner(world: &World, group: &str) -> Option<NodeId> {
    world
        .nodes
        .iter()
        .find(|node| node.host.serves(world.env.now, group))
        .map(Node::id)
}

/// The owner of each of `world.groups`.
pub fn owners(world: &World) -> Vec<Option<NodeId>> {
    world
        .groups
        .iter()
        .map(|group| owner(world, group))
        .collect()
}

/// The nodes that could take the group from `holder` immediately.
pub fn standbys(world: &World, group: &str, holder: NodeId) -> Vec<NodeId> {
    let state = &world.checks.committed;
    let candidates = state
        .groups
        .get(group)
        .into_iter()
        .flat_map(|group| group.candidates.keys());
    let eligible = candidates.filter(|sid| state.ineligible_reason(group, **sid).is_none());
    let nodes = eligible
        .filter_map(|sid| state.sessions.get(sid))
        .map(|session| session.node);
    nodes
        .filter(|id| *id != holder && requests_lease(world, world.node(*id), group))
        .collect()
}

/// False while one of the group's routers is in FAULT or waits for a legacy MASTER.
pub fn requests_lease(world: &World, node: &Node, group: &str) -> bool {
    let Some(executor) = node.executor() else {
        return false;
    };
    let instances = executor
        .director()
        .status(node.host.clocks.read(world.env.now))
        .instances;
    let is_candidate = |index: usize| {
        instances
            .get(INSTANCES[index])
            .is_some_and(|status| status.vrrp.candidate)
    };
    world
        .env
        .baseline
        .instances_of(group)
        .into_iter()
        .all(is_candidate)
}

/// A group that can fail over.
pub struct Target {
    pub group: GroupName,
    pub holder: NodeId,
    pub standby: NodeId,
    /// The interface of one of its instances.
    pub interface: &'static str,
}

pub fn random_target(world: &mut World) -> Option<Target> {
    let group = world.random_group();
    let holder = owner(world, &group)?;
    let standby = world.env.rng.choice(standbys(world, &group, holder))?;
    let instance = world.env.pick(&world.env.baseline.instances_of(&group));
    Some(Target {
        group,
        holder,
        standby,
        interface: world.env.baseline.interface_of(instance),
    })
}

#[derive(Debug, Default)]
pub struct Disruptions {
    /// The longest outage of each group that had one.
    pub outages: BTreeMap<GroupName, Duration>,
    pub moved: BTreeSet<GroupName>,
}

/// Runs for `duration` or until `is_done`, and examines every group after each event.
pub fn watch(
    world: &mut World,
    duration: Duration,
    is_done: impl Fn(&World) -> bool,
) -> Disruptions {
    let (end, initial_owners) = (world.env.now + duration, owners(world));
    let mut disruptions = Disruptions::default();
    let mut down_since = vec![None; initial_owners.len()];
    while !is_done(world) && world.step(end) {
        for ((group, initial), down_since) in world
            .groups
            .iter()
            .zip(&initial_owners)
            .zip(&mut down_since)
        {
            let (owner, now) = (owner(world, group), world.env.now);
            let since = if owner.is_some() {
                down_since.take()
            } else {
                Some(*down_since.get_or_insert(now))
            };
            if let Some(since) = since {
                let longest = disruptions.outages.entry(group.clone()).or_default();
                *longest = (now - since).max(*longest);
            }
            if owner.is_some() && initial.is_some() && owner != *initial {
                disruptions.moved.insert(group.clone());
            }
        }
    }
    disruptions
}

/// Runs until `condition` holds, and reports a violation if that takes longer than `bound`.
pub fn expect_within(
    world: &mut World,
    bound: Duration,
    goal: &str,
    condition: impl Fn(&World) -> bool,
) {
    let end = world.env.now + bound;
    while !condition(world) {
        if !world.step(end) {
            return world
                .env
                .fail(format!("bounded failover: waited {bound:?} for {goal}"));
        }
    }
}
