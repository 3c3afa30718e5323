//! Whether a node may rely on its log, and how a follower detects that it may not.
//!
//! Raft assumes that a node never loses a flushed entry or vote. A node that has lost some takes no
//! part in Raft until the other voters have removed it from the membership. It then replaces its
//! log with a snapshot from another member, and returns as a learner.

use crate::entry::{LogId, Vote};
use derive_more::Display;
use serde::{Deserialize, Serialize};

/// The reason why a node's log is unusable.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LogFault {
    /// The log lacks entries or votes that the node had flushed.
    #[display("its data directory was reverted to an earlier state")]
    Reverted,
    /// The file was corrupt or missing.
    #[display("its Raft log was damaged or missing")]
    Lost,
    /// The log has committed entries that the leader lacks.
    #[display("the other voters have lost entries that it has applied")]
    Diverged,
    /// The log belongs to an epoch that another one has superseded.
    #[display("the cluster has moved to a newer epoch")]
    Superseded,
    /// The log had another fault, and describes a pair that the node knows to have ended.
    #[display("the cluster is no longer the pair that its log describes")]
    PairEnded,
}

/// How far a node may rely on its log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum LogStatus {
    /// The node takes part in Raft.
    #[default]
    Intact,
    /// A takeover has begun the log in memory, and it is not completely on disk yet. The node
    /// serves from it, but confirms no command, and no other node follows it.
    Unstored,
    /// The node takes no part in Raft, and acknowledges no renewal.
    Unusable(LogFault),
}

impl LogStatus {
    /// Why the log is unusable, or `None` if it is usable.
    pub fn fault(self) -> Option<LogFault> {
        match self {
            Self::Unusable(fault) => Some(fault),
            Self::Intact | Self::Unstored => None,
        }
    }

    /// Whether the node may vote and acknowledge renewals.
    pub fn is_usable(self) -> bool {
        self.fault().is_none()
    }

    /// Whether a director may take over from its peer with the state of this log.
    pub fn allows_takeover(self) -> bool {
        self != Self::Unusable(LogFault::PairEnded)
    }
}

/// The positions in a follower's log.
#[derive(Clone, Copy, Debug)]
pub struct FollowerLog {
    /// The follower's latest vote.
    pub vote: Option<Vote>,
    /// The last entry of its log.
    pub last: Option<LogId>,
    /// The last entry that it knows to be committed.
    pub committed: Option<LogId>,
}

impl FollowerLog {
    /// Compares the log with a request of `leader`, and returns a fault if Raft's guarantees rule
    /// out the difference.
    ///
    /// `acknowledged` is an entry that this node has confirmed to that leader. `leader_entries` are
    /// in the leader's log.
    pub fn find_fault(
        &self,
        leader: Vote,
        acknowledged: Option<LogId>,
        mut leader_entries: impl Iterator<Item = LogId>,
    ) -> Option<LogFault> {
        // The log of a deposed leader may differ in any way.
        if self.vote.is_some_and(|vote| vote > leader) {
            return None;
        }

        if let Some(committed) = self.committed
            && leader_entries.any(|entry| !fit_in_one_log(entry, committed))
        {
            return Some(LogFault::Diverged);
        }

        let position = |id: LogId| (id.leadership, id.index);
        // An empty log is `None`, which is less than any acknowledged entry.
        if self.last.map(position) < acknowledged.map(position) {
            return Some(LogFault::Reverted);
        }

        None
    }
}

/// Whether one log could contain both entries.
///
/// Within one log, each index has one entry, and leaderships never decrease.
fn fit_in_one_log(one: LogId, other: LogId) -> bool {
    one.leadership == other.leadership
        || one.leadership.cmp(&other.leadership) == one.index.cmp(&other.index)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Leadership, NodeId};

    fn vote(term: u64) -> Vote {
        Vote {
            leadership: Leadership {
                term,
                node: NodeId(1),
            },
            committed: true,
        }
    }

    fn entry(term: u64, index: u64) -> LogId {
        LogId {
            leadership: vote(term).leadership,
            index,
        }
    }

    fn follower() -> FollowerLog {
        FollowerLog {
            vote: Some(vote(3)),
            last: Some(entry(3, 22)),
            committed: Some(entry(3, 20)),
        }
    }

    #[test]
    fn missing_acknowledged_entry_shows_reverted_log() {
        let fault =
            |acknowledged| follower().find_fault(vote(4), Some(acknowledged), std::iter::empty());
        assert_eq!(fault(entry(3, 22)), None);
        assert_eq!(fault(entry(3, 23)), Some(LogFault::Reverted));
        assert_eq!(
            fault(entry(4, 21)),
            Some(LogFault::Reverted),
            "the entry had replaced an uncommitted one"
        );
    }

    #[test]
    fn leader_without_committed_entry_shows_diverged_log() {
        let fault = |leader_entry| follower().find_fault(vote(4), None, [leader_entry].into_iter());
        for consistent in [
            entry(2, 19),
            entry(3, 5),
            entry(3, 20),
            entry(3, 30),
            entry(4, 21),
        ] {
            assert_eq!(fault(consistent), None, "{consistent:?}");
        }
        for conflicting in [entry(4, 12), entry(4, 20), entry(2, 20), entry(2, 30)] {
            assert_eq!(
                fault(conflicting),
                Some(LogFault::Diverged),
                "{conflicting:?}"
            );
        }
    }

    #[test]
    fn deposed_leader_shows_no_fault() {
        assert_eq!(
            follower().find_fault(vote(2), Some(entry(4, 30)), [entry(2, 30)].into_iter()),
            None
        );
    }
}
