//! The check results that other directors publish through gossip.

use hamesh_gossip::Facts;
use hamesh_gossip::observation::{Decoder, Observation, TargetId};
use hamesh_state::command::NodeId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The gossip key of a counter that each director increments while its checks run.
pub(super) const HEARTBEAT_KEY: &str = "health";
/// How often a director increments the counter under [`HEARTBEAT_KEY`].
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// A director's observations expire after three missed heartbeats.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(16);

/// The observations of all other directors. Times are relative to the start of the monitor.
#[derive(Debug, Default)]
pub(super) struct Peers(BTreeMap<NodeId, Peer>);

#[derive(Debug, Default)]
struct Peer {
    /// The latest gossip facts of the peer.
    facts: Arc<Facts>,
    /// When its results become invalid, unless its heartbeat changes first.
    expires: Duration,
    /// The observations decoded from `facts`. Empty after `expires`.
    results: Decoder,
}

/// A director has published, changed or withdrawn an observation.
pub(super) struct ObservationChange {
    pub(super) node: NodeId,
    pub(super) target: TargetId,
    pub(super) old: Option<Observation>,
    pub(super) new: Option<Observation>,
}

impl Peer {
    /// Replaces the observations with those in `facts`, and returns the differences.
    fn decode(
        &mut self,
        node: NodeId,
        facts: Arc<Facts>,
    ) -> impl Iterator<Item = ObservationChange> {
        let changes = self.results.update(facts).into_iter();
        changes.map(move |(target, old)| ObservationChange {
            node,
            target,
            old,
            new: self.results.get(target),
        })
    }

    /// Removes all observations, and returns the differences.
    fn withdraw_all(&mut self, node: NodeId) -> impl Iterator<Item = ObservationChange> {
        self.decode(node, Arc::default())
    }
}

impl Peers {
    /// Applies the facts of all other live nodes.
    pub(super) fn update(
        &mut self,
        now: Duration,
        mut nodes: BTreeMap<NodeId, Arc<Facts>>,
    ) -> Vec<ObservationChange> {
        nodes.retain(|_, facts| facts.contains_key(HEARTBEAT_KEY));

        let mut changes = Vec::new();
        let departed = self.0.extract_if(.., |node, _| !nodes.contains_key(node));
        for (node, mut peer) in departed {
            changes.extend(peer.withdraw_all(node));
        }

        for (node, facts) in nodes {
            let peer = self.0.entry(node).or_default();
            if Arc::ptr_eq(&peer.facts, &facts) {
                continue;
            }

            if peer.facts.get(HEARTBEAT_KEY) != facts.get(HEARTBEAT_KEY) {
                peer.expires = now + HEARTBEAT_TIMEOUT;
            }
            peer.facts = facts.clone();

            if now < peer.expires {
                changes.extend(peer.decode(node, facts));
            } else {
                changes.extend(peer.withdraw_all(node));
            }
        }

        changes
    }

    /// Discards expired observations.
    pub(super) fn expire(&mut self, now: Duration) -> Vec<ObservationChange> {
        let mut changes = Vec::new();
        for (node, peer) in &mut self.0 {
            if now >= peer.expires {
                changes.extend(peer.withdraw_all(*node));
            }
        }

        changes
    }

    /// The other directors that run health checks.
    pub(super) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.0.keys().copied()
    }

    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.0.contains_key(&node)
    }

    /// Each peer's observation of the target `id`, if it has one.
    pub(super) fn observations(&self, id: TargetId) -> impl Iterator<Item = (NodeId, Observation)> {
        self.0
            .iter()
            .filter_map(move |(node, peer)| Some((*node, peer.results.get(id)?)))
    }

    /// The error that took the target down on `node`.
    pub(super) fn failure_reason(&self, node: NodeId, id: TargetId) -> Option<&str> {
        self.0.get(&node)?.results.reason(id)
    }
}
