//! Decides which of two logs continues.
//!
//! A takeover or a forced recovery begins a new log, and nodes with different logs do not connect.
//! They exchange a [`LogSummary`] instead, and each calls [`choose`]. The argument is under "When
//! two logs meet" in `fencing/src/safety.md`.

use crate::command::{ClusterEpoch, LogOrigin, NodeId};
use crate::log_status::LogStatus;
use crate::state::State;
use crate::view::ClusterView;
use derive_more::Display;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// How long a node that has lost its quorum refuses to follow another log. This outlasts the
/// restart of a voter.
const QUORUM_GRACE: Duration = Duration::from_secs(3);

/// The log that a node follows. It is stored apart from the log, and so outlasts its loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FollowedLog {
    /// Identifies the log.
    pub origin: LogOrigin,
    /// The latest epoch of the log that the node knows.
    pub epoch: ClusterEpoch,
}

impl FollowedLog {
    /// Returns the log that the node follows, given that its own log has `state`.
    ///
    /// That is the log of `state` if it began later than this one, which is the case after a
    /// takeover.
    #[must_use]
    pub fn updated(self, state: &State) -> Self {
        let Some(cluster) = &state.cluster else {
            return self;
        };

        let has_taken_over = cluster.log_origin.0 > self.epoch.first_token;
        Self {
            origin: if has_taken_over {
                cluster.log_origin
            } else {
                self.origin
            },
            epoch: self.epoch.later(cluster.epoch),
        }
    }
}

/// The facts about a node's log that it presents in a handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogSummary {
    /// Identifies the log.
    pub origin: LogOrigin,
    /// The latest epoch of the log that the node knows.
    pub epoch: ClusterEpoch,
    /// See [`count_supporters`].
    pub supporters: u16,
    /// Whether the node has this log on its disk, so that another node could obtain it there.
    pub is_intact: bool,
}

impl LogSummary {
    /// Summarises the log of a node that has `status` and no supporters.
    pub fn new(log: FollowedLog, status: LogStatus) -> Self {
        Self {
            origin: log.origin,
            epoch: log.epoch,
            supporters: 0,
            is_intact: status == LogStatus::Intact,
        }
    }

    /// The log that the node follows.
    pub fn followed(self) -> FollowedLog {
        FollowedLog {
            origin: self.origin,
            epoch: self.epoch,
        }
    }

    /// Whether the node is connected to a quorum.
    pub fn has_quorum(self) -> bool {
        self.supporters > 0
    }

    /// Orders competing logs. The log with more connected members prevails, and then the older one.
    fn rank(self) -> impl Ord {
        (self.supporters, Reverse(self.origin))
    }
}

/// The status of a node in the member list of another log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Display)]
pub enum Listing {
    /// The node is a member, and has its registered key.
    #[display("one of them rejoins by itself, usually within seconds")]
    Member,
    /// The log has assigned the node's ID, but the node is no longer a member.
    #[display("an operator has excluded or removed the refused node")]
    Excluded,
    /// The log has no record of the node, or of its key.
    #[display("the refused node, or its key, is unknown to the refusing node")]
    Unlisted,
}

/// A node's reaction to a director that has another log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogChoice {
    /// Keep the local log. If one of the two has to react, the other director does.
    Keep,
    /// Keep the local log, and move it to an epoch that supersedes that of the other log.
    Overrule,
    /// Stop using the local log, and rejoin as a member of the other one.
    Follow,
    /// Stop for good.
    Stop,
}

/// Returns the reaction of a node with the log `local` to a director with the log `other`.
///
/// `listing` is the status of the node in the other log. For `is_in_grace`, see [`QuorumGrace`].
pub fn choose(
    local: LogSummary,
    other: LogSummary,
    listing: Listing,
    is_in_grace: bool,
) -> LogChoice {
    // The peer never connects to an excluded node again, so both would keep serving unless
    // this node stops.
    if listing == Listing::Excluded {
        return LogChoice::Stop;
    }

    let is_superseded = other.epoch.supersedes(local.epoch);
    let prevails = local.has_quorum() && local.rank() > other.rank();
    if prevails && is_superseded {
        return LogChoice::Overrule;
    }
    if prevails || is_in_grace || !other.is_intact {
        return LogChoice::Keep;
    }

    // A peer without a quorum may have an outdated member list.
    let has_lost_membership = other.has_quorum() && (is_superseded || local.has_quorum());
    match listing {
        Listing::Member if is_superseded => LogChoice::Follow,
        Listing::Unlisted if has_lost_membership => LogChoice::Stop,
        Listing::Member | Listing::Unlisted | Listing::Excluded => LogChoice::Keep,
    }
}

/// Counts `node` and the `peers` that it is connected to.
///
/// Returns zero unless they form a quorum, and a leader has registered the process with this
/// `incarnation`.
pub fn count_supporters(
    view: &ClusterView,
    node: NodeId,
    incarnation: u64,
    peers: &BTreeSet<NodeId>,
) -> u16 {
    // A node that serves alone may have lost the tie-breaker a moment ago. It claims no
    // supporters, so that only the epochs decide which log prevails.
    if peers.is_empty() && view.state.active_tie_breaker().is_some() {
        return 0;
    }

    let members = peers | &BTreeSet::from([node]);
    let is_registered = view.state.is_registered(node, incarnation);
    if is_registered && view.log_status.is_usable() && view.effective.is_quorum(&members) {
        members.len().try_into().unwrap_or(u16::MAX)
    } else {
        0
    }
}

/// Tracks the period after each loss of the quorum in which a node follows no other log. The node
/// may be part of a majority that is merely reconnecting.
///
/// A pair with a tie-breaker has no such period, because its only other member has the other log.
#[derive(Clone, Copy, Debug, Default)]
pub struct QuorumGrace {
    had_quorum: bool,
    end: Option<Instant>,
}

impl QuorumGrace {
    /// Records whether the node has a quorum. Call this after each change, and at [`Self::end`].
    pub fn update(&mut self, now: Instant, state: &State, has_quorum: bool) {
        if self.had_quorum && !has_quorum && state.active_tie_breaker().is_none() {
            self.end = Some(now + QUORUM_GRACE);
        }
        self.had_quorum = has_quorum;

        if has_quorum || self.end.is_some_and(|end| now >= end) {
            self.end = None;
        }
    }

    /// The end of the period, while it lasts.
    pub fn end(self) -> Option<Instant> {
        self.end
    }
}

#[cfg(test)]
mod tests {
    use super::LogChoice::{Follow, Keep, Overrule, Stop};
    use super::*;
    use crate::command::ClusterId;
    use crate::state::Cluster;
    use std::collections::BTreeMap;

    fn epoch(first_token: u64) -> ClusterEpoch {
        ClusterEpoch {
            counter: 1,
            first_token,
        }
    }

    fn log(origin: u64, first_token: u64, supporters: u16) -> LogSummary {
        LogSummary {
            origin: LogOrigin(origin),
            epoch: epoch(first_token),
            supporters,
            is_intact: true,
        }
    }

    fn meet(local: LogSummary, other: LogSummary, listing: Listing) -> LogChoice {
        choose(local, other, listing, false)
    }

    #[test]
    fn node_without_quorum_follows_only_a_newer_epoch() {
        let recovered = log(100, 100, 1);
        assert_eq!(meet(log(0, 0, 0), recovered, Listing::Member), Follow);
        assert_eq!(meet(log(200, 200, 0), recovered, Listing::Member), Keep);
    }

    #[test]
    fn node_that_has_just_lost_its_quorum_follows_nobody() {
        let start = Instant::now();
        let mut grace = QuorumGrace::default();
        grace.update(start, &State::default(), true);
        grace.update(start, &State::default(), false);

        let is_in_grace = grace.end().is_some();
        let choice = choose(log(0, 0, 0), log(100, 100, 1), Listing::Member, is_in_grace);
        assert_eq!(choice, Keep);

        grace.update(start + QUORUM_GRACE, &State::default(), false);
        assert_eq!(grace.end(), None);
    }

    #[test]
    fn nobody_follows_a_peer_that_lacks_its_log() {
        let lost = LogSummary {
            is_intact: false,
            ..log(100, 100, 0)
        };
        assert_eq!(meet(log(0, 0, 0), lost, Listing::Member), Keep);
        assert_eq!(meet(lost, log(200, 200, 0), Listing::Member), Follow);
    }

    #[test]
    fn live_majority_overrules_recovery_and_recovered_node_follows() {
        let recovered = log(100, 100, 1);
        for supporters in [1, 2] {
            let majority = log(0, 0, supporters);
            for listing in [Listing::Member, Listing::Unlisted] {
                assert_eq!(meet(majority, recovered, listing), Overrule);
            }
            assert_eq!(
                meet(recovered, majority, Listing::Member),
                Keep,
                "its tokens are still the higher ones"
            );

            let advanced = log(0, 200, supporters);
            assert_eq!(meet(advanced, recovered, Listing::Member), Keep);
            assert_eq!(meet(recovered, advanced, Listing::Member), Follow);
        }
    }

    #[test]
    fn forgotten_sole_voter_does_not_displace_recovered_cluster() {
        let cluster = log(100, 100, 3);
        assert_eq!(meet(log(0, 0, 1), cluster, Listing::Member), Follow);
        assert_eq!(meet(cluster, log(0, 0, 1), Listing::Member), Keep);
    }

    #[test]
    fn exactly_one_of_two_logs_reacts() {
        for old_supporters in 0..4 {
            for new_supporters in 0..4 {
                for old_epoch in [0, 200] {
                    let old = log(0, old_epoch, old_supporters);
                    let new = log(100, 100, new_supporters);

                    let old_reacts = meet(old, new, Listing::Member) != Keep;
                    let new_reacts = meet(new, old, Listing::Member) != Keep;
                    assert_ne!(old_reacts, new_reacts, "{old:?} meets {new:?}");
                }
            }
        }
    }

    #[test]
    fn excluded_node_stops_even_in_a_newer_epoch() {
        for local in [log(0, 0, 0), log(0, 0, 2), log(200, 200, 1)] {
            assert_eq!(meet(local, log(100, 100, 1), Listing::Excluded), Stop);
        }
    }

    #[test]
    fn unlisted_node_stops_only_for_a_quorum() {
        let meet_unlisted = |local, other| meet(local, other, Listing::Unlisted);
        assert_eq!(meet_unlisted(log(0, 0, 0), log(100, 100, 1)), Stop);
        assert_eq!(meet_unlisted(log(0, 0, 0), log(100, 100, 0)), Keep);
        assert_eq!(meet_unlisted(log(100, 100, 0), log(0, 0, 2)), Keep);
    }

    #[test]
    fn own_log_replaces_the_followed_one_only_if_it_began_later() {
        let followed = FollowedLog {
            origin: LogOrigin(0),
            epoch: epoch(200),
        };
        let with_own_log = |first_token| {
            let cluster = Cluster::new(ClusterId(1), "pair".into(), epoch(first_token));
            followed.updated(&State::from_members(cluster, BTreeMap::new()))
        };

        assert_eq!(with_own_log(100), followed);
        assert_eq!(with_own_log(300).origin, LogOrigin(300));
    }
}
