//! The check results that other directors publish through gossip.

use super::verdict::Tally;
use hamesh_gossip::observation::{self, Observation, TargetId};
use hamesh_raft::command::NodeId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The gossip key of a counter that each director increments while its checks run.
pub(super) const HEARTBEAT_KEY: &str = "health";
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// A director's observations expire after three missed heartbeats.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(16);

/// The gossip keys and values of one node.
pub(super) type Facts = BTreeMap<String, String>;
/// The reason for each failed target, by director.
pub(super) type FailureReasons<'a> = BTreeMap<NodeId, BTreeMap<TargetId, &'a str>>;

/// The observations of all other directors. Times are relative to the start of the monitor.
#[derive(Debug, Default)]
pub(super) struct Peers {
    peers: BTreeMap<NodeId, Peer>,
    tallies: BTreeMap<TargetId, Tally>,
}

#[derive(Debug, Default)]
struct Peer {
    facts: Arc<Facts>,
    expires: Duration,
    observations: BTreeMap<TargetId, Observation>,
}

impl Peers {
    /// Applies the facts of all other live nodes. Returns whether the directors or their observations changed.
    pub(super) fn update(&mut self, now: Duration, mut nodes: BTreeMap<NodeId, Arc<Facts>>) -> bool {
        nodes.retain(|_, facts| facts.contains_key(HEARTBEAT_KEY));
        let mut changed = !self.peers.keys().eq(nodes.keys());
        for node in self.nodes().filter(|node| !nodes.contains_key(node)).collect::<Vec<_>>() {
            self.set_observations(node, BTreeMap::new());
            self.peers.remove(&node);
        }
        for (node, facts) in nodes {
            let peer = self.peers.entry(node).or_default();
            if peer.facts == facts {
                continue;
            }
            if peer.facts.get(HEARTBEAT_KEY) != facts.get(HEARTBEAT_KEY) {
                peer.expires = now + HEARTBEAT_TIMEOUT;
            }
            let observations = if now < peer.expires { observation::decode(&facts) } else { BTreeMap::new() };
            peer.facts = facts;
            changed |= self.set_observations(node, observations);
        }
        changed
    }

    /// Discards expired observations. Returns whether there were any.
    pub(super) fn expire(&mut self, now: Duration) -> bool {
        let expired: Vec<NodeId> =
            self.peers.iter().filter(|(_, peer)| now >= peer.expires).map(|(node, _)| *node).collect();
        expired.into_iter().fold(false, |changed, node| changed | self.set_observations(node, BTreeMap::new()))
    }

    /// Returns whether the observations differ from the previous ones.
    fn set_observations(&mut self, node: NodeId, observations: BTreeMap<TargetId, Observation>) -> bool {
        let Some(peer) = self.peers.get_mut(&node).filter(|peer| peer.observations != observations) else {
            return false;
        };
        for (id, observation) in std::mem::replace(&mut peer.observations, observations) {
            self.tallies.entry(id).or_default().remove(node, observation);
        }
        for (id, observation) in &peer.observations {
            self.tallies.entry(*id).or_default().add(node, *observation);
        }
        self.tallies.retain(|_, tally| *tally != Tally::EMPTY);
        true
    }

    /// The other directors that run health checks.
    pub(super) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.peers.keys().copied()
    }

    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.peers.contains_key(&node)
    }

    pub(super) fn tally(&self, id: TargetId) -> &Tally {
        self.tallies.get(&id).unwrap_or(const { &Tally::EMPTY })
    }

    pub(super) fn observations(&self, id: TargetId) -> impl Iterator<Item = (NodeId, Observation)> {
        self.peers.iter().filter_map(move |(node, peer)| Some((*node, *peer.observations.get(&id)?)))
    }

    /// Has an entry for each director with current observations.
    pub(super) fn failure_reasons(&self) -> FailureReasons<'_> {
        let reporting = self.peers.iter().filter(|(_, peer)| !peer.observations.is_empty());
        reporting.map(|(node, peer)| (*node, observation::decode_reasons(&peer.facts))).collect()
    }
}
