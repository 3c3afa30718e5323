//! The voters and learners of the Raft group, and quorum calculations.

use crate::command::{Leadership, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The voters and learners, as set by one log entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Membership {
    /// The leadership that wrote the entry.
    pub leadership: Leadership,
    /// The log index of the entry.
    pub index: u64,
    /// One set of voters, or the old and the new set during a change (joint consensus).
    pub voter_sets: Vec<BTreeSet<NodeId>>,
    /// Members that replicate and do not vote.
    pub learners: BTreeSet<NodeId>,
}

impl Membership {
    /// Returns the union of the voter sets.
    pub fn voters(&self) -> BTreeSet<NodeId> {
        self.voter_sets.iter().flatten().copied().collect()
    }

    /// Returns the voters and learners.
    pub fn members(&self) -> BTreeSet<NodeId> {
        self.voters().union(&self.learners).copied().collect()
    }

    /// Whether `node` is a voter or a learner.
    pub fn has_member(&self, node: NodeId) -> bool {
        self.is_voter(node) || self.learners.contains(&node)
    }

    /// Whether `node` votes.
    pub fn is_voter(&self, node: NodeId) -> bool {
        self.voter_sets.iter().any(|set| set.contains(&node))
    }

    /// Whether `nodes` contains a majority of every voter set. False if there are no voters.
    pub fn is_quorum(&self, nodes: &BTreeSet<NodeId>) -> bool {
        !self.voter_sets.is_empty() && self.voter_sets.iter().all(|set| set.intersection(nodes).count() * 2 > set.len())
    }

    /// How many of `nodes` can fail while the rest is certain to be a quorum. `None` if `nodes` is no quorum.
    pub fn failure_margin(&self, nodes: &BTreeSet<NodeId>) -> Option<usize> {
        let margins = self.voter_sets.iter().map(|set| set.intersection(nodes).count().checked_sub(set.len() / 2 + 1));
        margins.min()?
    }

    /// Whether `nodes` intersects every majority of each voter set.
    ///
    /// In a joint membership this is stronger than [`Self::intersects_every_quorum`]: it also covers the quorums of
    /// any change to or from either set.
    pub fn intersects_every_majority(&self, nodes: &BTreeSet<NodeId>) -> bool {
        !self.voter_sets.is_empty() && self.voter_sets.iter().all(|set| set.difference(nodes).count() * 2 <= set.len())
    }

    /// Whether the voters outside `nodes` are too few to form a quorum.
    pub fn intersects_every_quorum(&self, nodes: &BTreeSet<NodeId>) -> bool {
        let rest: BTreeSet<NodeId> = self.voters().difference(nodes).copied().collect();
        !self.voter_sets.is_empty() && !self.is_quorum(&rest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn joint_quorum_needs_majority_of_both_sets() {
        let membership = Membership { voter_sets: vec![set(&[1, 2, 3]), set(&[3, 4, 5])], ..Default::default() };
        assert!(membership.is_quorum(&set(&[1, 3, 4])));
        assert!(!membership.is_quorum(&set(&[1, 2, 3])), "3 is not a majority of the new set");
        assert!(membership.intersects_every_quorum(&set(&[1, 2])), "a quorum needs a majority of the old set");
        assert!(!membership.intersects_every_quorum(&set(&[1, 4])));
        assert!(!membership.intersects_every_majority(&set(&[1, 2])), "4 and 5 are a majority of the new set");
        assert!(membership.intersects_every_majority(&set(&[1, 3, 4])));
    }

    #[test]
    fn failure_margin_is_that_of_the_weaker_voter_set() {
        let membership = Membership { voter_sets: vec![set(&[1, 2, 3]), set(&[1, 2, 3, 4, 5])], ..Default::default() };
        let margins = [&[1, 2, 3, 4, 5][..], &[1, 2, 3], &[3, 4, 5]].map(|ids| membership.failure_margin(&set(ids)));
        assert_eq!(margins, [Some(1), Some(0), None]);
    }

    #[test]
    fn empty_membership_has_no_quorum() {
        let membership = Membership::default();
        assert!(!membership.is_quorum(&set(&[])));
        assert!(!membership.intersects_every_quorum(&set(&[1])));
        assert!(!membership.intersects_every_majority(&set(&[1])));
    }
}
