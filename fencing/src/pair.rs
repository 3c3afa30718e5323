//! The parts that [power fencing](crate::power) and the [tie-breaker](crate::tie_breaker) share:
//! the facts that they need about the log, and the changes of the epoch that they request.

use hamesh_state::command::{ClusterEpoch, Command, FencingToken, LogOrigin, NodeId, WallTime};
use hamesh_state::state::State;
use hamesh_state::{ClusterView, LogStatus};
use std::time::Duration;

/// How long the log of a takeover stays unstored for a director that still lacks a grant. It may
/// have lost its mandate, and its peer can only follow a stored log. The time exceeds VRRP's default
/// master down interval.
const MAX_DEFERRAL: Duration = Duration::from_secs(5);

/// A director's log, in a cluster of two directors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PairLog {
    /// Identifies the log.
    pub origin: LogOrigin,
    /// How far the director may rely on the log.
    pub status: LogStatus,
    /// The current epoch of the log.
    pub epoch: ClusterEpoch,
    /// The epoch that the director would begin now. The two directors never choose the same one,
    /// even with equal logs and wrong clocks.
    pub next_epoch: ClusterEpoch,
    /// The log index of the effective membership.
    pub membership: u64,
    /// The director's part in that membership.
    pub suffrage: Suffrage,
    /// Whether the director's ID is lower than its peer's.
    pub has_lower_id: bool,
    /// Whether the log has granted a group to the peer.
    pub is_peer_granted: bool,
    /// Whether the log has a further member, whose join the director has not applied yet.
    pub has_pending_member: bool,
}

/// A director's part in the quorum of a pair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Suffrage {
    /// The director has no vote, or its log is unusable.
    NonVoter,
    /// The vote is moving from one director to the other, so a quorum needs both.
    JointVoter,
    /// The director is a quorum by itself.
    SoleVoter,
}

/// A new epoch that a director must begin before it serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EpochChange {
    /// Take over from the peer: begin a new log, in memory.
    TakeOver(Takeover),
    /// Continue the log that both directors have, in a later epoch. The peer may have served from a
    /// log that it has lost before it was stored.
    Advance(Advance),
}

/// The parameters of [`EpochChange::TakeOver`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Takeover {
    /// The log to replace. Once the director has another one, the request is outdated.
    pub replaces: LogOrigin,
    /// The first epoch of the new log.
    pub epoch: ClusterEpoch,
    /// Why the director takes over.
    pub cause: TakeoverCause,
}

/// The evidence for a [`Takeover`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TakeoverCause {
    /// Power fencing has confirmed that the peer cannot serve.
    PeerOff,
    /// The tie-breaker has answered, and the peer has been silent.
    PeerSilent,
    /// As `PeerSilent`, but the director has ignored its peer, because a failover has waited too
    /// long for the log.
    LogStalled,
}

impl Takeover {
    /// Returns how long a director with `state` must still wait before it begins the new log, or
    /// `None` if the request is outdated.
    ///
    /// Every gate that an earlier process of the director has armed is closed after `old_leases`.
    pub fn delay(self, state: &State, old_leases: Duration) -> Option<Duration> {
        if state.cluster.as_ref()?.log_origin != self.replaces {
            return None;
        }

        // The tie-breaker's wait already outlasts those leases.
        let must_wait = self.cause == TakeoverCause::PeerOff;
        Some(if must_wait {
            old_leases
        } else {
            Duration::ZERO
        })
    }
}

/// Whether the writes of `state`'s log, which a takeover began `elapsed` ago, may wait for the disk
/// again. `settled_log` is the log in which the director has claimed all that it can serve.
pub fn may_end_deferral(state: &State, settled_log: Option<LogOrigin>, elapsed: Duration) -> bool {
    let origin = state.cluster.as_ref().map(|cluster| cluster.log_origin);
    settled_log == origin || elapsed >= MAX_DEFERRAL
}

/// The parameters of [`EpochChange::Advance`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Advance {
    /// The log must reach this epoch or a later one.
    required: ClusterEpoch,
    /// The epoch to propose. It follows the clock, so that it stays above the tokens of the log.
    proposed: ClusterEpoch,
}

impl Advance {
    /// The command to propose. It may be repeated, because it is refused once it is not needed.
    pub fn command(self) -> Command {
        Command::AdvanceEpoch {
            epoch: self.proposed,
            foreign_token: FencingToken(self.required.first_token - 1),
        }
    }
}

impl PairLog {
    /// Reads the facts from the `view` of `node`. Returns `None` unless that is one of a pair.
    ///
    /// `latest_seen` is the latest epoch that the node has seen anywhere else.
    pub fn new(
        view: &ClusterView,
        node: NodeId,
        latest_seen: ClusterEpoch,
        now: WallTime,
    ) -> Option<Self> {
        let state = &view.state;
        let cluster = state.cluster.as_ref()?;
        let peer = state.peer_of(node)?;
        let has_lower_id = node < peer;

        // The node with the lower ID takes an even first token, and the other node an odd one.
        let last_token = state.token_at(view.applied).0;
        let mut next_epoch = cluster.epoch.later(latest_seen).next(last_token, now);
        next_epoch.first_token =
            next_epoch.first_token.next_multiple_of(2) + u64::from(!has_lower_id);

        let suffrage = if !view.log_status.is_usable() || !view.effective.is_voter(node) {
            Suffrage::NonVoter
        } else if view.effective.is_quorum(&[node].into()) {
            Suffrage::SoleVoter
        } else {
            Suffrage::JointVoter
        };

        let is_peer_granted = state
            .sessions
            .iter()
            .any(|(sid, session)| session.node == peer && state.held_by(*sid).next().is_some());

        Some(Self {
            origin: cluster.log_origin,
            status: view.log_status,
            epoch: cluster.epoch,
            next_epoch,
            membership: view.effective.index,
            suffrage,
            has_lower_id,
            is_peer_granted,
            has_pending_member: view.effective.members().last() > Some(&state.last_node()),
        })
    }

    /// Whether the director is a quorum by itself.
    pub fn is_sole_voter(&self) -> bool {
        self.suffrage == Suffrage::SoleVoter
    }

    /// Whether the log is in `epoch` or in a later one.
    pub fn has_reached(&self, epoch: ClusterEpoch) -> bool {
        !epoch.supersedes(self.epoch)
    }

    /// Returns the change that replaces this log with one that begins in `epoch`.
    pub(crate) fn take_over_in(&self, epoch: ClusterEpoch, cause: TakeoverCause) -> EpochChange {
        EpochChange::TakeOver(Takeover {
            replaces: self.origin,
            epoch,
            cause,
        })
    }

    /// Returns the change that takes the log to the epoch `required`, unless it is there already.
    ///
    /// A director without a vote leaves the change to its peer.
    pub(crate) fn advance_to(&self, required: ClusterEpoch) -> Option<EpochChange> {
        if self.has_reached(required) || self.suffrage == Suffrage::NonVoter {
            return None;
        }

        Some(EpochChange::Advance(Advance {
            required,
            proposed: self.next_epoch.later(required),
        }))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use hamesh_state::command::{ClusterId, Leadership, NewMember, Role};
    use hamesh_state::membership::Membership;
    use hamesh_state::state::Cluster;
    use std::sync::Arc;

    pub(crate) const LOCAL: NodeId = NodeId(1);
    pub(crate) const PEER: NodeId = NodeId(2);
    pub(crate) const NEXT_EPOCH: ClusterEpoch = ClusterEpoch {
        counter: 2,
        first_token: 1_000_000,
    };

    /// An intact log in the first epoch.
    pub(crate) fn first_log(suffrage: Suffrage) -> PairLog {
        PairLog {
            origin: ClusterEpoch::FIRST.log_origin(),
            status: LogStatus::Intact,
            epoch: ClusterEpoch::FIRST,
            next_epoch: NEXT_EPOCH,
            membership: 1,
            suffrage,
            has_lower_id: true,
            is_peer_granted: false,
            has_pending_member: false,
        }
    }

    /// The log after a takeover from [`first_log`].
    pub(crate) fn new_log(status: LogStatus) -> PairLog {
        PairLog {
            origin: NEXT_EPOCH.log_origin(),
            status,
            epoch: NEXT_EPOCH,
            next_epoch: NEXT_EPOCH.next(0, WallTime::ZERO),
            membership: NEXT_EPOCH.first_token,
            ..first_log(Suffrage::SoleVoter)
        }
    }

    /// The view of a pair of [`LOCAL`] and [`PEER`], which are named "lb1" and "lb2".
    pub(crate) fn pair_view(voter: NodeId) -> ClusterView {
        let member = |node: NodeId| NewMember {
            name: format!("lb{}", node.0),
            role: Role::Director,
            rack: String::new(),
            address: ([192, 0, 2, 1], 7112).into(),
            key: [0; 32],
        };
        let members = [LOCAL, PEER].map(|node| (node, member(node)));
        let cluster = Cluster::new(ClusterId(1), String::new(), ClusterEpoch::FIRST);

        ClusterView {
            state: Arc::new(State::from_members(cluster, members.into())),
            effective: Membership::with_sole_voter(Leadership::default(), 1, voter, [LOCAL, PEER]),
            ..ClusterView::default()
        }
    }

    fn next_epoch(node: u64, latest_seen: ClusterEpoch) -> ClusterEpoch {
        let log = PairLog::new(&pair_view(LOCAL), NodeId(node), latest_seen, WallTime::ZERO);
        log.unwrap().next_epoch
    }

    #[test]
    fn directors_with_equal_logs_and_clocks_choose_different_epochs() {
        assert_ne!(
            next_epoch(1, ClusterEpoch::FIRST),
            next_epoch(2, ClusterEpoch::FIRST)
        );
    }

    #[test]
    fn next_epoch_exceeds_one_that_is_ahead_of_the_clock() {
        let seen = ClusterEpoch {
            counter: 7,
            first_token: 1 << 50,
        };
        assert!(next_epoch(1, seen).supersedes(seen));
    }

    #[test]
    fn request_to_replace_another_log_is_outdated() {
        let takeover = Takeover {
            replaces: NEXT_EPOCH.log_origin(),
            epoch: NEXT_EPOCH.next(0, WallTime::ZERO),
            cause: TakeoverCause::PeerSilent,
        };
        let state = pair_view(LOCAL).state;
        assert_eq!(takeover.delay(&state, Duration::ZERO), None);
    }

    #[test]
    fn only_power_fencing_waits_for_the_leases_of_an_earlier_process() {
        let old_leases = Duration::from_secs(1);
        let delay = |cause| {
            let takeover = Takeover {
                replaces: ClusterEpoch::FIRST.log_origin(),
                epoch: NEXT_EPOCH,
                cause,
            };
            takeover.delay(&pair_view(LOCAL).state, old_leases)
        };

        assert_eq!(delay(TakeoverCause::PeerOff), Some(old_leases));
        assert_eq!(delay(TakeoverCause::PeerSilent), Some(Duration::ZERO));
    }

    #[test]
    fn deferral_lasts_until_the_director_has_settled_but_not_for_ever() {
        let state = pair_view(LOCAL).state;
        let own = Some(ClusterEpoch::FIRST.log_origin());
        let other = Some(NEXT_EPOCH.log_origin());

        assert!(may_end_deferral(&state, own, Duration::ZERO));
        assert!(!may_end_deferral(&state, other, Duration::ZERO));
        assert!(may_end_deferral(&state, None, MAX_DEFERRAL));
    }
}
