//! The leader's record of its followers' responses. Performs no I/O and reads no clock.

use crate::command::{Leadership, NodeId};
use crate::entry::LogId;
use crate::membership::Membership;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// A follower lags if it has not confirmed the committed entries for this long.
const LAG_TIMEOUT: Duration = Duration::from_secs(5);

/// The responses within one leadership.
#[derive(Clone, Debug)]
pub struct Followers {
    leadership: Leadership,
    elected_at: Instant,
    /// The send time of the last request that each follower has accepted.
    accepted: BTreeMap<NodeId, Instant>,
    /// Since when each follower has been asked to confirm the committed entries, and has not. This
    /// is the send time of the first request after its last confirmation.
    unconfirmed_since: BTreeMap<NodeId, Instant>,
    /// The last entry that each follower has acknowledged. Heartbeats carry it, so that a follower
    /// which has lost that entry notices even in an idle cluster.
    acknowledged: BTreeMap<NodeId, LogId>,
}

impl Followers {
    /// Starts the record of a leadership that begins at `now`.
    pub fn new(leadership: Leadership, now: Instant) -> Self {
        Self {
            leadership,
            elected_at: now,
            accepted: BTreeMap::new(),
            unconfirmed_since: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
        }
    }

    /// The leadership that this record belongs to.
    pub fn leadership(&self) -> Leadership {
        self.leadership
    }

    /// Records an append or a heartbeat for `follower`.
    pub fn request_sent(&mut self, now: Instant, follower: NodeId) {
        self.unconfirmed_since.entry(follower).or_insert(now);
    }

    /// Records that `follower` has accepted this leader, in response to a request that was sent at
    /// `sent_at`.
    ///
    /// `is_current` means that it has confirmed all entries that were committed at that time.
    pub fn response_received(&mut self, sent_at: Instant, follower: NodeId, is_current: bool) {
        let accepted = self.accepted.entry(follower).or_insert(sent_at);
        *accepted = sent_at.max(*accepted);

        if is_current {
            self.unconfirmed_since.remove(&follower);
        }
    }

    /// Records that `follower` has stored the log up to `entry`.
    pub fn acknowledge(&mut self, follower: NodeId, entry: LogId) {
        let latest = self.acknowledged.entry(follower).or_insert(entry);
        if entry.index > latest.index {
            *latest = entry;
        }
    }

    /// The latest entry that `follower` has acknowledged to this leader.
    pub fn acknowledged(&self, follower: NodeId) -> Option<LogId> {
        self.acknowledged.get(&follower).copied()
    }

    /// Forgets the entries that `follower` has acknowledged, because it starts with a new log.
    pub fn forget_acknowledged(&mut self, follower: NodeId) {
        self.acknowledged.remove(&follower);
    }

    /// The followers that have been behind for several seconds, whatever the cause. They cannot
    /// help to commit a failover.
    pub fn lagging(&self, now: Instant) -> BTreeSet<NodeId> {
        self.unconfirmed_since
            .iter()
            .filter(|(_, since)| now - **since >= LAG_TIMEOUT)
            .map(|(follower, _)| *follower)
            .collect()
    }

    /// The time since a quorum of `membership` last accepted this leader, or since its election.
    pub fn time_without_quorum(&self, now: Instant, membership: &Membership) -> Duration {
        // `now` is a candidate too, because the leader may be a quorum by itself.
        let candidates = self.accepted.values().copied().chain([now]);
        let latest = candidates
            .filter(|time| membership.is_quorum(&self.supporters_since(*time)))
            .max();

        now - latest.unwrap_or(self.elected_at)
    }

    /// The leader, and the followers that have accepted a request that was sent at `time` or later.
    fn supporters_since(&self, time: Instant) -> BTreeSet<NodeId> {
        let mut nodes = BTreeSet::from([self.leadership.node]);
        for (follower, sent_at) in &self.accepted {
            if *sent_at >= time {
                nodes.insert(*follower);
            }
        }

        nodes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const LEADERSHIP: Leadership = Leadership {
        term: 1,
        node: NodeId(1),
    };

    #[test]
    fn follower_that_responds_without_catching_up_lags() {
        let start = Instant::now();
        let mut followers = Followers::new(LEADERSHIP, start);
        for now in (0..5).map(|seconds| start + SECOND * seconds) {
            assert_eq!(followers.lagging(now), [].into());
            for follower in [2, 3, 4] {
                followers.request_sent(now, NodeId(follower));
            }
            followers.response_received(now, NodeId(2), true);
            followers.response_received(now, NodeId(3), false);
        }
        let now = start + LAG_TIMEOUT;
        assert_eq!(followers.lagging(now), [NodeId(3), NodeId(4)].into());

        followers.response_received(now, NodeId(3), true);
        assert_eq!(followers.lagging(now), [NodeId(4)].into());
    }

    #[test]
    fn quorum_is_as_old_as_its_oldest_response() {
        let voters = |count| Membership {
            voter_sets: vec![(1..=count).map(NodeId).collect()],
            ..Default::default()
        };
        let start = Instant::now();
        let now = start + SECOND * 10;
        let mut followers = Followers::new(LEADERSHIP, start);
        followers.response_received(start + SECOND * 9, NodeId(2), true);
        followers.response_received(start + SECOND * 6, NodeId(3), true);

        let ages =
            [1, 3, 5, 7].map(|count| followers.time_without_quorum(now, &voters(count)).as_secs());
        assert_eq!(ages, [0, 1, 4, 10]);
    }
}
