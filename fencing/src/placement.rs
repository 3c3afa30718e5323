//! The rule that places a VIP group on a director.
//!
//! [`rank`] orders the directors that do not hold a group, and gives for each the reason why it
//! does or does not displace the holder. The grantor acts on the result. `hamesh status`, `hamesh
//! explain` and the forecast of `hamesh config apply` report it.
//!
//! The rule only expresses preferences. Whether a director may receive a grant at all is decided by
//! [`hamesh_state::state::State::ineligible_reason`], so callers skip those that may not.

use hamesh_state::cause::ReleaseCause;
use hamesh_state::command::{NodeId, SessionId};
use hamesh_state::state::{Group, State};
use serde::{Deserialize, Serialize};
use std::cmp::{Ordering, Reverse};

/// The hosts that a director reaches on a group's LAN. For a group that spans several LANs, the
/// lowest value counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LanReachability {
    /// No host replies to probes. The holder can report this too.
    Isolated,
    /// No host replies to the holder's probes, but its port receives other packets. The port is
    /// overloaded, or cannot send.
    ReceivesOnly,
    /// The holder does not reply, but another host does.
    SomeHosts,
    /// As [`Self::SomeHosts`], on the side of a split LAN that has a majority of the directors.
    Majority,
    /// As [`Self::SomeHosts`], but the holder's own packets still arrive.
    OneWay,
    /// Probing has no result yet, or no other director holds the group.
    Unknown,
    /// The holder's advertisements arrive, but it has never replied. It may be behind a router.
    AdvertsOnly,
    /// The holder replies.
    Holder,
    /// The group is announced as host routes, so it has no LAN.
    Routed,
}

impl LanReachability {
    /// Whether probing has shown that the holder does not reply. The other values are no evidence
    /// of a fault.
    pub fn is_holder_unreachable(self) -> bool {
        self.is_unanswered() || matches!(self, Self::SomeHosts | Self::Majority | Self::OneWay)
    }

    /// Whether no host at all replies to the director.
    pub fn is_unanswered(self) -> bool {
        matches!(self, Self::Isolated | Self::ReceivesOnly)
    }
}

/// One director's relation to one group. `Id` lets the caller find the director in the result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Director<Id> {
    /// Not used by the rule.
    pub id: Id,
    /// Breaks ties: the lowest node wins.
    pub node: NodeId,
    /// The effective VRRP priority, or `None` if the director is not a candidate.
    pub priority: Option<u8>,
    /// Whether the director may displace a holder with a lower priority.
    pub preempt: bool,
    /// Whether an operator has pinned the group to this director.
    pub is_pinned: bool,
    /// Whether an operator has drained the director.
    pub is_drained: bool,
    /// Whether the director must not preempt yet, because it has lost the group too often.
    pub is_held_down: bool,
    /// The director's latest report, if there is one.
    pub reachability: Option<LanReachability>,
}

impl Director<SessionId> {
    /// Describes the session `sid` as `state` knows it: without a hold-down or a LAN report. `None`
    /// if the session has ended.
    pub fn of_session(state: &State, group: &Group, sid: SessionId) -> Option<Self> {
        let node = state.session_node(sid)?;
        let candidate = group.candidates.get(&sid);

        Some(Self {
            id: sid,
            node,
            priority: candidate.map(|candidate| candidate.priority),
            preempt: candidate.is_some_and(|candidate| candidate.preempt),
            is_pinned: group.pinned == Some(node),
            is_drained: state.is_drained(node),
            is_held_down: false,
            reachability: None,
        })
    }
}

/// Whether the reports of [`LanReachability`] may displace the holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LanFailover {
    /// The reports describe the current holder.
    Allowed,
    /// The reports may describe a previous holder, or a gap that the lease tolerates.
    Suspended,
}

/// A director in the result of [`rank`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ranked<Id> {
    /// The director, as it was passed to [`rank`].
    pub director: Director<Id>,
    /// Why the director does or does not displace the holder.
    pub reason: Reason,
}

/// Why a director does or does not displace the holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The group has no holder, so it goes to the first eligible director.
    Vacant,
    /// The director displaces the holder for this cause, unless a better-ranked director does.
    Displaces(ReleaseCause),
    /// The director has not requested the lease.
    NotCandidate,
    /// The group is pinned to the holder.
    HolderPinned,
    /// The holder has a higher priority.
    LowerPriority,
    /// Only a higher priority preempts (RFC 9568 section 6.4.2).
    EqualPriority,
    /// The priority is higher, but [`Director::preempt`] is false.
    PreemptionDisabled,
    /// The priority is higher, but [`Director::is_held_down`] is true.
    HeldDown,
    /// The priority is higher, but the director cannot show that it is on the holder's LAN.
    HolderNotReached,
}

/// Ranks the `standbys` of a group, best first.
///
/// The pinned director comes first and isolated directors come last. Priority and then node ID
/// order the rest.
///
/// A standby displaces the holder for the first of these causes that applies: the holder is
/// unreachable on the LAN, the holder is drained, the standby is pinned, or the standby preempts.
pub fn rank<Id>(
    holder: Option<&Director<Id>>,
    mut standbys: Vec<Director<Id>>,
    lan_failover: LanFailover,
) -> Vec<Ranked<Id>> {
    standbys.sort_by_key(Rank::of);

    let replacing_reports = match (holder, lan_failover) {
        (Some(holder), LanFailover::Allowed) => replacing_reports(holder, &standbys),
        (None, _) | (_, LanFailover::Suspended) => &[],
    };

    let ranked = standbys.into_iter().map(|director| {
        let reason = match holder {
            Some(holder) => compare(holder, &director, replacing_reports),
            None => Reason::Vacant,
        };
        Ranked { director, reason }
    });
    ranked.collect()
}

/// Whether only their node IDs decide between two directors.
pub fn is_tie<Id>(first: &Director<Id>, second: &Director<Id>) -> bool {
    let rank = Rank {
        node: second.node,
        ..Rank::of(first)
    };
    rank == Rank::of(second)
}

/// The sort key of a director. The fields are in order of precedence, and the lowest rank is best.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_unpinned: bool,
    is_isolated: bool,
    priority: Reverse<Option<u8>>,
    node: NodeId,
}

impl Rank {
    fn of<Id>(director: &Director<Id>) -> Self {
        Self {
            is_unpinned: !director.is_pinned,
            is_isolated: director.reports(&[LanReachability::Isolated]),
            priority: Reverse(director.priority),
            node: director.node,
        }
    }
}

impl<Id> Director<Id> {
    fn reports(&self, any_of: &[LanReachability]) -> bool {
        self.reachability
            .is_some_and(|report| any_of.contains(&report))
    }
}

/// The reports with which a standby replaces `holder`. Empty if the holder counts as reachable.
///
/// A holder that reaches no host, or whose report is missing, loses to any candidate that reaches
/// one. Otherwise the LAN is split and only a majority takes the group, because equal sides would
/// take it from each other in turn.
///
/// A holder whose port receives packets, and whose own packets arrive, is only overloaded. A move
/// would take the overload along.
fn replacing_reports<Id>(
    holder: &Director<Id>,
    standbys: &[Director<Id>],
) -> &'static [LanReachability] {
    use LanReachability::{
        AdvertsOnly, Holder, Isolated, Majority, OneWay, ReceivesOnly, SomeHosts,
    };

    let candidates = standbys.iter().filter(|standby| standby.priority.is_some());
    let count_reporting = |report| {
        candidates
            .clone()
            .filter(|standby| standby.reports(&[report]))
            .count()
    };
    let is_holder_reached = count_reporting(Holder) > 0;
    let directors = candidates.clone().count() + 1;

    match holder.reachability {
        Some(Isolated) if !is_holder_reached => &[SomeHosts, Majority, OneWay, AdvertsOnly],
        Some(ReceivesOnly) if !is_holder_reached => &[SomeHosts, Majority],
        // The report is also missing during a restart, which must not move a VIP between routed
        // directors.
        None if !is_holder_reached => &[SomeHosts, Majority, OneWay],
        Some(_) | None if count_reporting(Majority) * 2 > directors => &[Majority],
        Some(_) | None => &[],
    }
}

/// Decides whether `standby` displaces `holder`.
fn compare<Id>(
    holder: &Director<Id>,
    standby: &Director<Id>,
    replacing_reports: &[LanReachability],
) -> Reason {
    let Some(priority) = standby.priority else {
        return Reason::NotCandidate;
    };

    if standby.reports(replacing_reports) {
        Reason::Displaces(ReleaseCause::LanUnreachable)
    } else if holder.is_drained {
        Reason::Displaces(ReleaseCause::Drained)
    } else if standby.is_pinned && !holder.is_pinned && priority > 0 {
        Reason::Displaces(ReleaseCause::Pinned)
    } else {
        check_preemption(holder, standby, priority)
    }
}

/// Decides whether `standby`, a candidate with `priority`, preempts `holder`.
fn check_preemption<Id>(holder: &Director<Id>, standby: &Director<Id>, priority: u8) -> Reason {
    use LanReachability::{AdvertsOnly, Holder, Routed};

    // A holder with priority 0 yields regardless of pins and preemption settings.
    let is_yielding = holder.priority == Some(0);
    if holder.is_pinned && !is_yielding {
        return Reason::HolderPinned;
    }

    let holder_priority = holder.priority.unwrap_or(0);
    match priority.cmp(&holder_priority) {
        Ordering::Less => Reason::LowerPriority,
        Ordering::Equal => Reason::EqualPriority,
        Ordering::Greater if !standby.preempt && !is_yielding => Reason::PreemptionDisabled,
        Ordering::Greater if standby.is_held_down => Reason::HeldDown,
        Ordering::Greater if !standby.reports(&[Holder, AdvertsOnly, Routed]) => {
            Reason::HolderNotReached
        }
        Ordering::Greater if is_yielding => Reason::Displaces(ReleaseCause::PriorityZero),
        Ordering::Greater => Reason::Displaces(ReleaseCause::Preempted {
            holder: holder_priority,
            successor: priority,
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use LanReachability::{AdvertsOnly, Isolated, Majority, SomeHosts, Unknown};

    type Change = fn(&mut Director<u64>);

    fn director(id: u64, priority: u8) -> Director<u64> {
        Director {
            id,
            node: NodeId(id),
            priority: Some(priority),
            preempt: true,
            is_pinned: false,
            is_drained: false,
            is_held_down: false,
            reachability: Some(LanReachability::Holder),
        }
    }

    /// The reason of a standby with priority 200, against a holder with priority 100.
    fn reason_after(change_holder: Change, change_standby: Change) -> Reason {
        let mut holder = director(1, 100);
        let mut standby = director(2, 200);
        change_holder(&mut holder);
        change_standby(&mut standby);

        rank(Some(&holder), vec![standby], LanFailover::Allowed)[0].reason
    }

    /// Which standbys replace the holder, if all directors have the same priority.
    fn lan_replacements(
        holder_report: Option<LanReachability>,
        reports: &[LanReachability],
        lan_failover: LanFailover,
    ) -> Vec<u64> {
        let with_report = |id, reachability| Director {
            reachability,
            ..director(id, 100)
        };
        let holder = with_report(1, holder_report);
        let standbys = (2..)
            .zip(reports)
            .map(|(id, report)| with_report(id, Some(*report)));

        rank(Some(&holder), standbys.collect(), lan_failover)
            .into_iter()
            .filter(|ranked| ranked.reason == Reason::Displaces(ReleaseCause::LanUnreachable))
            .map(|ranked| ranked.director.id)
            .collect()
    }

    #[test]
    fn order_is_pin_then_isolation_then_priority_then_lowest_node() {
        let standbys = vec![
            Director {
                reachability: Some(Isolated),
                ..director(1, 250)
            },
            Director {
                priority: None,
                ..director(2, 0)
            },
            director(4, 100),
            director(3, 100),
            director(5, 200),
            Director {
                is_pinned: true,
                ..director(6, 1)
            },
        ];

        let ranking = rank(None, standbys, LanFailover::Allowed);

        let order: Vec<_> = ranking.iter().map(|ranked| ranked.director.id).collect();
        assert_eq!(order, [6, 5, 3, 4, 2, 1]);
        assert!(ranking.iter().all(|ranked| ranked.reason == Reason::Vacant));
    }

    #[test]
    fn each_obstacle_to_preemption_has_its_own_reason() {
        let preempted = ReleaseCause::Preempted {
            holder: 100,
            successor: 200,
        };
        let cases: [(Change, Reason); 7] = [
            (|_| {}, Reason::Displaces(preempted)),
            (|standby| standby.priority = None, Reason::NotCandidate),
            (|standby| standby.priority = Some(99), Reason::LowerPriority),
            (
                |standby| standby.priority = Some(100),
                Reason::EqualPriority,
            ),
            (
                |standby| standby.preempt = false,
                Reason::PreemptionDisabled,
            ),
            (|standby| standby.is_held_down = true, Reason::HeldDown),
            (
                |standby| standby.reachability = Some(Unknown),
                Reason::HolderNotReached,
            ),
        ];

        for (change, expected) in cases {
            assert_eq!(reason_after(|_| {}, change), expected);
        }
    }

    #[test]
    fn operator_overrides_priorities() {
        assert_eq!(
            reason_after(|holder| holder.is_pinned = true, |_| {}),
            Reason::HolderPinned
        );
        assert_eq!(
            reason_after(
                |holder| holder.priority = Some(250),
                |standby| standby.is_pinned = true
            ),
            Reason::Displaces(ReleaseCause::Pinned)
        );
        assert_eq!(
            reason_after(
                |holder| holder.is_drained = true,
                |standby| standby.priority = Some(1)
            ),
            Reason::Displaces(ReleaseCause::Drained)
        );
    }

    #[test]
    fn pin_does_not_return_a_group_to_a_director_that_yields() {
        let yielding: Change = |standby| {
            standby.priority = Some(0);
            standby.is_pinned = true;
        };

        assert_eq!(reason_after(|_| {}, yielding), Reason::LowerPriority);
    }

    #[test]
    fn pinned_holder_with_priority_zero_yields_without_preemption() {
        let yielding: Change = |holder| {
            holder.priority = Some(0);
            holder.is_pinned = true;
        };

        assert_eq!(
            reason_after(yielding, |standby| standby.preempt = false),
            Reason::Displaces(ReleaseCause::PriorityZero)
        );
    }

    #[test]
    fn isolated_holder_loses_to_any_connected_standby() {
        let reports = [SomeHosts, Isolated, AdvertsOnly];

        assert_eq!(
            lan_replacements(Some(Isolated), &reports, LanFailover::Allowed),
            [2, 4]
        );
        assert_eq!(lan_replacements(None, &reports, LanFailover::Allowed), [2]);
        assert_eq!(
            lan_replacements(Some(Isolated), &reports, LanFailover::Suspended),
            []
        );
    }

    #[test]
    fn split_lan_moves_the_group_only_to_a_majority() {
        let replacements = |reports| lan_replacements(Some(Unknown), reports, LanFailover::Allowed);

        assert_eq!(replacements(&[Majority, Majority]), [2, 3]);
        assert_eq!(replacements(&[Majority, Majority, Unknown]), []);
    }
}
