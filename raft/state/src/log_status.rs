//! Whether a node may rely on its log, and how a follower detects that it may not.
//!
//! Raft assumes that a node never loses a flushed entry or vote. A node that has lost some takes no
//! part in Raft until the other voters have removed it from the membership. It then discards its
//! log, and returns as a learner.

use crate::command::Leadership;
use crate::entry::{LogId, Vote};
use derive_more::Display;
use serde::{Deserialize, Serialize};

/// The reason why a node's log is unusable.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, Serialize, Deserialize)]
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
}

/// Whether a node may use its log, or how far it is on its way back into the cluster. The status is
/// stored with the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogStatus {
    /// The node takes part in Raft.
    Usable {
        /// The node neither votes nor campaigns until its log reaches this index, and acknowledges
        /// no renewal under an earlier membership. Zero unless the node has discarded a log.
        votes_from: u64,
    },
    /// The node takes no part in Raft, and acknowledges no renewal.
    Unusable(LogFault),
    /// As `Unusable`, and the other voters have committed an entry that follows the node's removal
    /// from the membership. The log can be discarded.
    Demoted {
        /// The index of that entry.
        index: u64,
        /// The leadership that committed it.
        leadership: Leadership,
    },
}

impl Default for LogStatus {
    fn default() -> Self {
        Self::Usable { votes_from: 0 }
    }
}

impl LogStatus {
    /// The first log index at which a membership can give the node a vote.
    pub fn votes_from(self) -> u64 {
        match self {
            Self::Usable { votes_from } => votes_from,
            Self::Unusable(_) | Self::Demoted { .. } => u64::MAX,
        }
    }

    /// Why the log is unusable. `None` if it is usable, or if the node has already been demoted.
    pub fn fault(self) -> Option<LogFault> {
        match self {
            Self::Unusable(fault) => Some(fault),
            Self::Usable { .. } | Self::Demoted { .. } => None,
        }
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
    use crate::command::NodeId;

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
