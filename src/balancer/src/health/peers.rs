//! The check results that other directors publish through gossip.

use hamesh_gossip::Facts;
use hamesh_gossip::observation::{Decoder, Layout, Observation, TargetId};
use hamesh_state::command::NodeId;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The gossip key that marks a director with services. Its value is the [`Layout::bucket_count`].
pub(super) const DIRECTOR_KEY: &str = "health";
/// A gossip key that exists while the director's check thread is stalled. Its results are then
/// outdated, and the peers ignore them.
pub const STALLED_KEY: &str = "health-stalled";

/// The observations of all other directors. Each `layout` parameter is that of this director.
#[derive(Debug, Default)]
pub(super) struct Peers(BTreeMap<NodeId, Peer>);

#[derive(Debug, Default)]
struct Peer {
    /// The latest gossip facts of the peer.
    facts: Arc<Facts>,
    /// The observations decoded from `facts`. Empty while the peer is stalled.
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
    /// Switches to `facts`, and returns the differences in the observations.
    fn update(
        &mut self,
        node: NodeId,
        layout: &Layout,
        facts: Arc<Facts>,
    ) -> impl Iterator<Item = ObservationChange> {
        self.facts = facts;
        let valid = if self.is_stalled() {
            Arc::default()
        } else {
            self.facts.clone()
        };

        let changes = self.results.update(layout, valid).into_iter();
        changes.map(move |(target, old)| ObservationChange {
            node,
            target,
            old,
            new: self.results.get(target),
        })
    }

    fn is_stalled(&self) -> bool {
        self.facts.contains_key(STALLED_KEY)
    }

    fn bucket_count(&self) -> Option<usize> {
        self.facts.get(DIRECTOR_KEY)?.parse().ok()
    }
}

impl Peers {
    /// Applies the facts of all other live nodes.
    pub(super) fn update(
        &mut self,
        layout: &Layout,
        mut nodes: BTreeMap<NodeId, Arc<Facts>>,
    ) -> Vec<ObservationChange> {
        nodes.retain(|_, facts| facts.contains_key(DIRECTOR_KEY));

        let mut changes = Vec::new();
        let departed = self.0.extract_if(.., |node, _| !nodes.contains_key(node));
        for (node, mut peer) in departed {
            changes.extend(peer.update(node, layout, Arc::default()));
        }

        for (node, facts) in nodes {
            let peer = self.0.entry(node).or_default();
            if !Arc::ptr_eq(&peer.facts, &facts) {
                changes.extend(peer.update(node, layout, facts));
            }
        }

        changes
    }

    /// Decodes all observations again after a reload.
    pub(super) fn set_layout(&mut self, layout: &Layout) {
        for peer in self.0.values_mut() {
            peer.results.set_layout(layout);
        }
    }

    /// The other directors that have services, including stalled ones.
    pub(super) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.0.keys().copied()
    }

    pub(super) fn decoders(&self) -> impl Iterator<Item = &Decoder> {
        self.0.values().map(|peer| &peer.results)
    }

    /// Whether the results of `node` have arrived. A stalled director has none to wait for.
    pub(super) fn has_results(&self, node: NodeId) -> bool {
        self.0.get(&node).is_some_and(|peer| {
            let bucket_count = peer.bucket_count().unwrap_or_default();
            peer.is_stalled() || peer.results.is_complete(bucket_count)
        })
    }

    /// Each peer's observation of the target `id`, if it has one.
    pub(super) fn observations(&self, id: TargetId) -> impl Iterator<Item = (NodeId, Observation)> {
        self.0
            .iter()
            .filter_map(move |(node, peer)| Some((*node, peer.results.get(id)?)))
    }

    /// The peers that publish the fact `key`, and are not stalled.
    pub(super) fn publishers(&self, key: &str) -> impl Iterator<Item = NodeId> {
        self.0
            .iter()
            .filter(move |(_, peer)| !peer.is_stalled() && peer.facts.contains_key(key))
            .map(|(node, _)| *node)
    }

    /// The error that took the target down on `node`.
    pub(super) fn failure_reason(&self, node: NodeId, id: TargetId) -> Option<&str> {
        self.0.get(&node)?.results.reason(id)
    }
}
