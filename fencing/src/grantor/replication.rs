//! Detects followers that have stopped following the log.
//!
//! Heartbeats alone do not show this: a follower whose disk hangs may still respond to them.

use crate::clock::LeaseInstant;
use hamesh_state::command::NodeId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// A follower is stalled after this long without progress, plus [`Replication::allowance`].
const STALL_TIMEOUT: Duration = Duration::from_millis(500);

/// Log indexes, as the leader knows them.
#[derive(Clone, Debug, Default, Hash)]
pub struct LogProgress {
    /// The last entry in the leader's log.
    pub appended: u64,
    /// The last entry that the leader has applied.
    pub applied: u64,
    /// The last entry that each follower has written to its disk.
    pub matched: BTreeMap<NodeId, u64>,
}

/// The leader's view of how promptly each follower writes the log.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Replication {
    /// The nodes that respond to heartbeats, and the leader.
    pub(super) reachable: BTreeSet<NodeId>,
    progress: LogProgress,
    /// Since when each follower has been unreachable, or has lacked committed entries without
    /// writing any.
    waiting_since: BTreeMap<NodeId, LeaseInstant>,
    /// The appends that the leader has not applied yet, oldest first.
    uncommitted: VecDeque<PendingAppend>,
    /// How long the last commit took.
    commit_latency: Duration,
}

/// One or more entries that the leader has appended to its log.
#[derive(Clone, Copy, Debug, Hash)]
struct PendingAppend {
    /// The index of the last of the entries.
    index: u64,
    appended_at: LeaseInstant,
}

impl Replication {
    /// Forgets everything except which nodes are reachable.
    pub(super) fn reset_progress(&mut self) {
        *self = Self {
            reachable: std::mem::take(&mut self.reachable),
            ..Self::default()
        };
    }

    /// Records the latest log indexes.
    pub(super) fn update(&mut self, now: LeaseInstant, progress: LogProgress) {
        self.measure_commits(now, &progress);
        self.track_waiting_followers(now, &progress);
        self.progress = progress;
    }

    fn measure_commits(&mut self, now: LeaseInstant, progress: &LogProgress) {
        if progress.appended > self.progress.appended {
            self.uncommitted.push_back(PendingAppend {
                index: progress.appended,
                appended_at: now,
            });
        }

        while let Some(&oldest) = self.uncommitted.front()
            && oldest.index <= progress.applied
        {
            self.uncommitted.pop_front();
            self.commit_latency = now.since(oldest.appended_at);
        }
    }

    fn track_waiting_followers(&mut self, now: LeaseInstant, progress: &LogProgress) {
        let mut waiting_since = BTreeMap::new();
        for (node, matched) in &progress.matched {
            let is_waiting = *matched < progress.applied || !self.reachable.contains(node);
            if !is_waiting {
                continue;
            }

            // Any progress restarts the wait.
            let unchanged = self.progress.matched.get(node) == Some(matched);
            let since = match self.waiting_since.get(node) {
                Some(since) if unchanged => *since,
                Some(_) | None => now,
            };
            waiting_since.insert(*node, since);
        }

        self.waiting_since = waiting_since;
    }

    /// The time to add to timeouts while commits are slow: twice the commit latency.
    ///
    /// A follower that is as slow as the quorum has not failed, and it may have to finish one flush
    /// before it starts the next.
    pub(super) fn allowance(&self, now: LeaseInstant) -> Duration {
        let pending = self
            .uncommitted
            .front()
            .map_or(Duration::ZERO, |oldest| now.since(oldest.appended_at));
        self.commit_latency.max(pending) * 2
    }

    /// Whether `node` has been unreachable or behind, without any progress, for too long.
    ///
    /// The timeout is the longer of [`STALL_TIMEOUT`] and `min_timeout`, plus [`Self::allowance`].
    pub(super) fn is_stalled(
        &self,
        now: LeaseInstant,
        node: NodeId,
        min_timeout: Duration,
    ) -> bool {
        let timeout = STALL_TIMEOUT.max(min_timeout) + self.allowance(now);
        self.waiting_since
            .get(&node)
            .is_some_and(|since| now.since(*since) >= timeout)
    }

    /// Whether a reachable follower lacks committed entries, so that [`Self::is_replicating`] can
    /// change over time.
    pub(super) fn has_lagging_follower(&self) -> bool {
        self.waiting_since
            .keys()
            .any(|node| self.reachable.contains(node))
    }

    /// Whether `node` would apply a new entry promptly.
    pub(super) fn is_replicating(&self, now: LeaseInstant, node: NodeId) -> bool {
        self.reachable.contains(&node) && !self.is_stalled(now, node, Duration::ZERO)
    }
}
