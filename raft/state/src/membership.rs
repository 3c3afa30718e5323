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

/// The part of a [`Membership`] that nodes compare when they connect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterSummary {
    /// The leadership that wrote the entry.
    pub leadership: Leadership,
    /// The log index of the entry.
    pub index: u64,
    /// The voter, if there is only one.
    pub sole_voter: Option<NodeId>,
}

impl VoterSummary {
    /// The position of the membership's entry, as a key that sorts in the order of the Raft log.
    pub fn position(&self) -> (Leadership, u64) {
        (self.leadership, self.index)
    }

    /// Whether `node` believes that it is the only voter, although `other` shows that it has given
    /// up that role.
    ///
    /// `self` is the last membership in the log of `node`. A sole voter flushes the joint
    /// membership that ends its role, so its log must have lost that entry.
    pub fn is_lost_vote(self, node: NodeId, other: Self) -> bool {
        let is_replaced = other.position() > self.position();
        self.sole_voter == Some(node) && other.sole_voter != Some(node) && is_replaced
    }
}

impl Membership {
    /// The membership at the beginning of a new log: `voter` has the only vote, and the other
    /// `members` are learners. `leadership` and `index` are those of the log's first snapshot.
    pub fn with_sole_voter(
        leadership: Leadership,
        index: u64,
        voter: NodeId,
        members: impl IntoIterator<Item = NodeId>,
    ) -> Self {
        Self {
            leadership,
            index,
            voter_sets: vec![[voter].into()],
            learners: members.into_iter().filter(|node| *node != voter).collect(),
        }
    }

    /// Summarises the voters for a comparison with another node. `None` if the membership is
    /// joint or empty.
    pub fn summary(&self) -> Option<VoterSummary> {
        let [voters] = self.voter_sets.as_slice() else {
            return None;
        };

        let sole_voter = if voters.len() == 1 {
            voters.first().copied()
        } else {
            None
        };

        Some(VoterSummary {
            leadership: self.leadership,
            index: self.index,
            sole_voter,
        })
    }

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
        !self.voter_sets.is_empty()
            && self
                .voter_sets
                .iter()
                .all(|set| set.intersection(nodes).count() * 2 > set.len())
    }

    /// How many of `nodes` can fail while the rest is certain to be a quorum.
    ///
    /// Returns `None` if `nodes` is not a quorum.
    pub fn failure_margin(&self, nodes: &BTreeSet<NodeId>) -> Option<usize> {
        let margins = self.voter_sets.iter().map(|set| {
            set.intersection(nodes)
                .count()
                .checked_sub(set.len() / 2 + 1)
        });

        // `None` sorts first, so one set without a majority decides the result.
        margins.min().flatten()
    }

    /// Whether `nodes` intersects every majority of each voter set.
    ///
    /// In a joint membership this is stronger than [`Self::intersects_every_quorum`]: it also
    /// covers the quorums of any change to or from either set.
    pub fn intersects_every_majority(&self, nodes: &BTreeSet<NodeId>) -> bool {
        !self.voter_sets.is_empty()
            && self
                .voter_sets
                .iter()
                .all(|set| set.difference(nodes).count() * 2 <= set.len())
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

    fn summary(term: u64, index: u64, voter_sets: &[&[u64]]) -> Option<VoterSummary> {
        let leadership = Leadership {
            term,
            node: NodeId(1),
        };
        let voter_sets = voter_sets
            .iter()
            .map(|set| set.iter().copied().map(NodeId).collect())
            .collect();
        Membership {
            leadership,
            index,
            voter_sets,
            learners: BTreeSet::new(),
        }
        .summary()
    }

    #[test]
    fn only_a_later_completed_change_shows_a_lost_vote() {
        let own = summary(2, 10, &[&[1]]).unwrap();
        let is_lost = |other: Option<VoterSummary>| {
            other.is_some_and(|other| own.is_lost_vote(NodeId(1), other))
        };

        assert!(is_lost(summary(2, 12, &[&[1, 2, 3]])));
        assert!(is_lost(summary(3, 12, &[&[2]])));
        assert!(
            !is_lost(summary(2, 11, &[&[1]])),
            "the node only has to replace the entry"
        );
        assert!(
            !is_lost(summary(2, 11, &[&[1], &[1, 2, 3]])),
            "a leader sends an entry before it has flushed it"
        );
        assert!(
            !is_lost(summary(1, 12, &[&[1, 2, 3]])),
            "the entry of a deposed leader was never committed"
        );
        assert!(!own.is_lost_vote(NodeId(2), summary(2, 12, &[&[1, 2, 3]]).unwrap()));
    }

    fn set(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn joint_quorum_needs_majority_of_both_sets() {
        let membership = Membership {
            voter_sets: vec![set(&[1, 2, 3]), set(&[3, 4, 5])],
            ..Default::default()
        };
        assert!(membership.is_quorum(&set(&[1, 3, 4])));
        assert!(
            !membership.is_quorum(&set(&[1, 2, 3])),
            "3 is not a majority of the new set"
        );
        assert!(
            membership.intersects_every_quorum(&set(&[1, 2])),
            "a quorum needs a majority of the old set"
        );
        assert!(!membership.intersects_every_quorum(&set(&[1, 4])));
        assert!(
            !membership.intersects_every_majority(&set(&[1, 2])),
            "4 and 5 are a majority of the new set"
        );
        assert!(membership.intersects_every_majority(&set(&[1, 3, 4])));
    }

    #[test]
    fn failure_margin_is_that_of_the_weaker_voter_set() {
        let membership = Membership {
            voter_sets: vec![set(&[1, 2, 3]), set(&[1, 2, 3, 4, 5])],
            ..Default::default()
        };
        let margins = [&[1, 2, 3, 4, 5][..], &[1, 2, 3], &[3, 4, 5]]
            .map(|ids| membership.failure_margin(&set(ids)));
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
