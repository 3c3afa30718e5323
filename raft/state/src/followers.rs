//! The leader's record of its followers' responses, and the schedule of its heartbeats. Performs no
//! I/O and reads no clock.
//!
//! Renewals of VIP leases bypass the log, so a healthy cluster needs no leader most of the time.
//! The leader is *idle* while nothing has needed it for [`Timing::idle_delay`] and every follower
//! has confirmed the log, except for a minority that is absent. It then sends a heartbeat only every
//! [`idle_heartbeat_interval`]. [`crate::leader_contact`] has the followers' side.

use crate::command::{Leadership, NodeId};
use crate::entry::LogId;
use crate::membership::Membership;
use crate::timing::{Timing, idle_heartbeat_interval};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// A follower lags if it has not confirmed the committed entries for this long.
const LAG_TIMEOUT: Duration = Duration::from_secs(5);
/// A follower becomes unresponsive after this many heartbeat intervals without contact.
const UNRESPONSIVE_HEARTBEATS: u32 = 4;

/// The responses within one leadership.
#[derive(Clone, Debug)]
pub struct Followers {
    leadership: Leadership,
    timing: Timing,
    elected_at: Instant,
    /// When the leader was last needed.
    woken_at: Instant,
    last_heartbeat: Option<Instant>,
    /// The time until the next heartbeat, if the leader is idle.
    idle_interval: Option<Duration>,
    /// The send time of the last request that each follower has accepted. An idle leader advances
    /// it to the next request; see [`Self::contact_end`].
    accepted: BTreeMap<NodeId, Instant>,
    /// Since when each follower's confirmation of the committed entries has been outstanding. This
    /// is the send time of the first request after its last confirmation.
    unconfirmed_since: BTreeMap<NodeId, Instant>,
    /// The last entry that each follower has acknowledged. Heartbeats carry it, so that a follower
    /// which has lost that entry notices even in an idle cluster.
    acknowledged: BTreeMap<NodeId, LogId>,
}

impl Followers {
    /// Starts the record of a leadership that begins at `now`.
    pub fn new(leadership: Leadership, timing: Timing, now: Instant) -> Self {
        Self {
            leadership,
            timing,
            elected_at: now,
            woken_at: now,
            last_heartbeat: None,
            idle_interval: None,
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
        self.end_idle_contact(now, follower);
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

    /// The time since the last contact with `follower`, if there was any.
    pub fn contact_age(&self, now: Instant, follower: NodeId) -> Option<Duration> {
        Some(now.saturating_duration_since(self.contact_end(follower)?))
    }

    /// When `follower` becomes unresponsive without further contact, which may be in the past.
    /// `None` if it has never responded.
    pub fn responsive_until(&self, follower: NodeId) -> Option<Instant> {
        Some(self.contact_end(follower)? + self.timing.heartbeat * UNRESPONSIVE_HEARTBEATS)
    }

    /// The time since this leader last had contact with a quorum of `membership`, or since its
    /// election.
    pub fn time_without_quorum(&self, now: Instant, membership: &Membership) -> Duration {
        let contacts = self
            .accepted
            .keys()
            .filter_map(|follower| self.contact_end(*follower));

        // `now` is a candidate too, because the leader may be a quorum by itself.
        let latest = contacts
            .chain([now])
            .filter(|time| membership.is_quorum(&self.supporters_since(*time)))
            .max();

        now.saturating_duration_since(latest.unwrap_or(self.elected_at))
    }

    /// The leader, and the followers with which it has had contact at `time` or later.
    fn supporters_since(&self, time: Instant) -> BTreeSet<NodeId> {
        let mut nodes = BTreeSet::from([self.leadership.node]);
        for follower in self.accepted.keys() {
            if self.contact_end(*follower) >= Some(time) {
                nodes.insert(*follower);
            }
        }

        nodes
    }

    /// The end of the last contact with `follower`.
    ///
    /// An idle leader expects no response between two heartbeats. A contact therefore lasts until
    /// the next request is sent or due, and may end in the future.
    fn contact_end(&self, follower: NodeId) -> Option<Instant> {
        let accepted = *self.accepted.get(&follower)?;
        if let Some(interval) = self.idle_interval
            && !self.unconfirmed_since.contains_key(&follower)
        {
            Some(accepted + interval)
        } else {
            Some(accepted)
        }
    }

    /// Ends the contact with `follower` at `now` at the latest.
    fn end_idle_contact(&mut self, now: Instant, follower: NodeId) {
        if let Some(end) = self.contact_end(follower) {
            self.accepted.insert(follower, end.min(now));
        }
    }
}

/// The schedule of heartbeats.
impl Followers {
    /// Whether the leader is idle, which its appends must announce.
    pub fn is_idle(&self) -> bool {
        self.idle_interval.is_some()
    }

    /// Returns to the full heartbeat rate, because the leader is needed.
    pub fn wake(&mut self, now: Instant) {
        self.woken_at = now;
        self.stop_idling(now);
    }

    /// When to call [`Self::start_heartbeat`]. Any other change of this record can move that time.
    pub fn next_heartbeat(&self, membership: &Membership) -> Instant {
        let Some(last) = self.last_heartbeat else {
            return self.elected_at;
        };

        if let Some(interval) = self.idle_interval
            && !self.awaits_confirmation(membership)
        {
            last + interval
        } else {
            last + self.timing.heartbeat
        }
    }

    /// Records that a heartbeat is about to be sent to all followers, and decides whether it
    /// announces an idle leader.
    pub fn start_heartbeat(&mut self, now: Instant, membership: &Membership) {
        self.last_heartbeat = Some(now);

        let is_needed = now < self.woken_at + self.timing.idle_delay();
        if is_needed || self.awaits_confirmation(membership) {
            self.stop_idling(now);
        } else {
            self.idle_interval = Some(idle_heartbeat_interval(membership));
        }
    }

    fn stop_idling(&mut self, now: Instant) {
        let followers: Vec<_> = self.accepted.keys().copied().collect();
        for follower in followers {
            self.end_idle_contact(now, follower);
        }

        self.idle_interval = None;
    }

    /// Whether a member that is present, or that the quorum needs, has yet to confirm the committed
    /// entries.
    fn awaits_confirmation(&self, membership: &Membership) -> bool {
        let mut present = membership.members();
        present.retain(|member| !self.is_absent(*member));

        let mut unconfirmed = self.unconfirmed_since.keys();
        unconfirmed.any(|follower| present.contains(follower)) || !membership.is_quorum(&present)
    }

    /// Whether `follower` had not responded for [`LAG_TIMEOUT`] at the last heartbeat.
    fn is_absent(&self, follower: NodeId) -> bool {
        let Some(&unconfirmed_since) = self.unconfirmed_since.get(&follower) else {
            return false;
        };

        let silent_since = *self.accepted.get(&follower).unwrap_or(&unconfirmed_since);
        self.last_heartbeat
            .is_some_and(|last| last >= silent_since + LAG_TIMEOUT)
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

    const TIMING: Timing = Timing {
        heartbeat: Duration::from_millis(50),
        election_min: Duration::from_millis(150),
        election_max: Duration::from_millis(300),
    };

    fn voters(count: u64) -> Membership {
        Membership {
            voter_sets: vec![(1..=count).map(NodeId).collect()],
            ..Default::default()
        }
    }

    /// Sends the next heartbeat to nodes 2 and 3, of which `responding` confirm it. Returns its time.
    fn heartbeat(followers: &mut Followers, responding: &[u64]) -> Instant {
        let now = followers.next_heartbeat(&voters(3));
        followers.start_heartbeat(now, &voters(3));
        for follower in [2, 3] {
            followers.request_sent(now, NodeId(follower));
            if responding.contains(&follower) {
                followers.response_received(now, NodeId(follower), true);
            }
        }

        now
    }

    /// An idle leader of three voters, and the time of its last heartbeat.
    fn idle_leader() -> (Followers, Instant) {
        let start = Instant::now();
        let mut followers = Followers::new(LEADERSHIP, TIMING, start);
        for _ in 0..24 {
            heartbeat(&mut followers, &[2, 3]);
            assert!(!followers.is_idle());
        }

        let now = heartbeat(&mut followers, &[2, 3]);
        assert!(followers.is_idle());
        (followers, now)
    }

    #[test]
    fn idle_leader_keeps_its_quorum_until_a_heartbeat_is_overdue() {
        let (followers, last) = idle_leader();
        let due = last + idle_heartbeat_interval(&voters(3));
        assert_eq!(followers.next_heartbeat(&voters(3)), due);

        let without_quorum = |now| followers.time_without_quorum(now, &voters(3));
        assert_eq!(without_quorum(due), Duration::ZERO);
        assert_eq!(without_quorum(due + SECOND), SECOND);
    }

    #[test]
    fn sole_voter_sends_fewer_heartbeats_and_keeps_its_learner_responsive() {
        let membership = voters(1);
        let start = Instant::now();
        let mut followers = Followers::new(LEADERSHIP, TIMING, start);

        let now = start + TIMING.idle_delay();
        followers.start_heartbeat(now, &membership);
        followers.request_sent(now, NodeId(2));
        followers.response_received(now, NodeId(2), true);

        let due = followers.next_heartbeat(&membership);
        assert!(due > now + idle_heartbeat_interval(&voters(3)));
        assert!(followers.responsive_until(NodeId(2)) > Some(due));

        followers.wake(now + SECOND);
        assert!(followers.next_heartbeat(&membership) <= now + SECOND);
    }

    #[test]
    fn woken_leader_sends_a_heartbeat_at_once_and_counts_silence_from_then() {
        let (mut followers, last) = idle_leader();
        let now = last + SECOND / 2;
        followers.wake(now);

        assert!(!followers.is_idle());
        assert!(followers.next_heartbeat(&voters(3)) <= now);
        assert_eq!(followers.contact_age(now + SECOND, NodeId(2)), Some(SECOND));
    }

    #[test]
    fn missing_response_restores_the_full_rate_until_it_arrives() {
        let (mut followers, _) = idle_leader();
        let unanswered = heartbeat(&mut followers, &[2]);
        assert_eq!(
            heartbeat(&mut followers, &[2]),
            unanswered + TIMING.heartbeat
        );
        assert!(!followers.is_idle());
        assert_eq!(
            followers.responsive_until(NodeId(3)),
            Some(unanswered + TIMING.heartbeat * 4)
        );

        heartbeat(&mut followers, &[2, 3]);
        heartbeat(&mut followers, &[2, 3]);
        assert!(followers.is_idle());
    }

    #[test]
    fn leader_idles_without_an_absent_follower_until_it_responds() {
        let (mut followers, start) = idle_leader();
        while heartbeat(&mut followers, &[2]) < start + LAG_TIMEOUT * 2 {}
        let now = heartbeat(&mut followers, &[2]);
        assert!(followers.is_idle());
        assert_eq!(followers.lagging(now), [NodeId(3)].into());
        assert_eq!(
            followers.next_heartbeat(&voters(3)),
            now + idle_heartbeat_interval(&voters(3))
        );

        followers.response_received(now, NodeId(3), false);
        assert_eq!(followers.next_heartbeat(&voters(3)), now + TIMING.heartbeat);
    }

    #[test]
    fn leader_without_a_quorum_never_idles() {
        let (mut followers, start) = idle_leader();
        while heartbeat(&mut followers, &[]) < start + LAG_TIMEOUT * 2 {}
        assert!(!followers.is_idle());
    }

    #[test]
    fn removed_member_does_not_keep_the_leader_awake() {
        let (mut followers, now) = idle_leader();
        followers.request_sent(now, NodeId(9));
        heartbeat(&mut followers, &[2, 3]);
        assert!(followers.is_idle());
    }

    #[test]
    fn follower_that_responds_without_catching_up_lags() {
        let start = Instant::now();
        let mut followers = Followers::new(LEADERSHIP, TIMING, start);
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
        let start = Instant::now();
        let now = start + SECOND * 10;
        let mut followers = Followers::new(LEADERSHIP, TIMING, start);
        followers.response_received(start + SECOND * 9, NodeId(2), true);
        followers.response_received(start + SECOND * 6, NodeId(3), true);

        let ages =
            [1, 3, 5, 7].map(|count| followers.time_without_quorum(now, &voters(count)).as_secs());
        assert_eq!(ages, [0, 1, 4, 10]);
    }
}
