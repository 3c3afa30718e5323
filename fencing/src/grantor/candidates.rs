//! Ranks the candidates for a VIP group.

use super::losses::LossHistory;
use crate::clock::LeaseInstant;
use hamesh_state::command::{GroupName, NodeId, SessionId};
use hamesh_state::state::{Candidate, Grant, State};
use serde::{Deserialize, Serialize};
use std::cell::OnceCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The hosts that a director reaches on a group's LAN. For a group that spans several LANs, the
/// lowest value counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LanReachability {
    /// No host replies to probes. The holder can report this too.
    Isolated,
    /// The holder does not reply, but another host does.
    SomeHosts,
    /// As [`Self::SomeHosts`], on the side of a split LAN that has a majority of the directors.
    Majority,
    /// Probing has no result yet, or no other director holds the group.
    Unknown,
    /// The holder's advertisements arrive, but it has never replied. It may be behind a router.
    AdvertsOnly,
    /// The holder replies.
    Holder,
    /// The group is announced as host routes, so it has no LAN.
    Routed,
}

/// The leader's current view of the candidates for one group.
pub(super) struct Candidates<'a, 's> {
    pub(super) group: &'a str,
    pub(super) state: &'s State,
    /// The sessions that have a quorum, have renewed recently and follow the log.
    pub(super) responsive: &'a BTreeSet<SessionId>,
    pub(super) lan_reports: Option<&'a BTreeMap<NodeId, LanReachability>>,
    /// Caches [`State::held_addresses`] across groups.
    pub(super) held_addresses: &'a OnceCell<BTreeMap<IpAddr, &'s GroupName>>,
    pub(super) losses: &'a LossHistory,
}

/// A candidate together with its session.
struct Contender<'a> {
    sid: SessionId,
    node: NodeId,
    candidate: &'a Candidate,
}

/// The sort key of a candidate. The fields are in order of precedence, and the lowest rank is best.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    unpinned: bool,
    isolated: bool,
    priority: Reverse<u8>,
    node: NodeId,
}

impl<'s> Candidates<'_, 's> {
    /// The candidates that can take the group at once, best first.
    ///
    /// The pinned node comes first and isolated nodes come last. Priority and then node id order
    /// the rest.
    pub(super) fn eligible(&self) -> Vec<SessionId> {
        // The group's own addresses cannot conflict, so a transfer does not need to collect those
        // of all groups.
        let own = self
            .state
            .holder(self.group)
            .map_or(&[][..], |holder| &holder.definition.addresses);
        let group_of = |address| match own.binary_search(&address) {
            Ok(_) => None,
            Err(_) => self
                .held_addresses
                .get_or_init(|| self.state.held_addresses())
                .get(&address)
                .copied(),
        };
        let is_eligible = |sid| {
            self.responsive.contains(&sid)
                && self
                    .state
                    .ineligible_reason_with(self.group, sid, group_of)
                    .is_none()
        };

        let mut eligible: Vec<_> = self
            .all()
            .filter(|contender| is_eligible(contender.sid))
            .collect();
        eligible.sort_by_key(|contender| Rank {
            unpinned: !self.state.is_pinned(self.group, contender.node),
            isolated: self.is_isolated(contender.node),
            priority: Reverse(contender.candidate.priority),
            node: contender.node,
        });

        eligible
            .into_iter()
            .map(|contender| contender.sid)
            .collect()
    }

    /// The successor, if the group is pinned to another node or its holder is drained.
    pub(super) fn requested_by_operator(&self) -> Option<SessionId> {
        let holder = self.state.holder(self.group)?;
        let holder_node = self.state.holder_node(self.group)?;
        let pinned = self.state.groups.get(self.group)?.pinned;
        let drained = self
            .state
            .members
            .get(&holder_node)
            .is_some_and(|member| member.drained);
        if !drained && pinned.is_none_or(|node| node == holder_node) {
            return None;
        }

        let is_pin_target = |sid: &SessionId| {
            let node = self.state.sessions.get(sid).map(|session| session.node);
            *sid != holder.sid && node.is_some() && node == pinned
        };
        self.successors(holder)
            .find(|sid| is_pin_target(sid) || drained)
    }

    /// The best candidate that has a higher priority than the holder, has preemption enabled,
    /// reaches the holder on the LAN and is not in hold-down.
    ///
    /// A pinned holder is not preempted. A holder with priority 0 yields regardless of pins and
    /// preemption settings.
    pub(super) fn preemptor(&self, now: LeaseInstant) -> Option<SessionId> {
        let holder = self.state.holder(self.group)?;
        let holder_node = self.state.holder_node(self.group)?;
        let group = self.state.groups.get(self.group)?;

        let holder_candidacy = group.candidates.get(&holder.sid);
        let is_yielding = holder_candidacy.is_some_and(|candidate| candidate.priority == 0);
        if self.state.is_pinned(self.group, holder_node) && !is_yielding {
            return None;
        }

        let priority = holder_candidacy.map_or(0, |candidate| candidate.priority);
        let may_preempt = |contender: &Contender<'_>| {
            (contender.candidate.preempt || is_yielding)
                && contender.candidate.priority > priority
                && matches!(
                    self.reachability(contender.node),
                    Some(
                        LanReachability::Holder
                            | LanReachability::AdvertsOnly
                            | LanReachability::Routed
                    )
                )
                && self.losses.get(now, self.group, contender.node).1.is_zero()
        };

        let better: BTreeSet<SessionId> = self
            .all()
            .filter(may_preempt)
            .map(|contender| contender.sid)
            .collect();
        if better.is_empty() {
            return None;
        }

        self.successors(holder).find(|sid| better.contains(sid))
    }

    /// The best replacement for a holder that is unreachable on the LAN.
    ///
    /// A holder that reaches no host, or whose report is missing, loses to any candidate that
    /// reaches one. Otherwise the LAN is split and only a majority takes the group, because equal
    /// sides would take it from each other in turn.
    pub(super) fn lan_replacement(&self) -> Option<SessionId> {
        let holder = self.state.holder(self.group)?;
        let standbys = || self.all().filter(|contender| contender.sid != holder.sid);
        let reporting = |reports: &[LanReachability]| -> BTreeSet<SessionId> {
            let matches = |node| {
                self.reachability(node)
                    .is_some_and(|report| reports.contains(&report))
            };
            standbys()
                .filter(|standby| matches(standby.node))
                .map(|standby| standby.sid)
                .collect()
        };

        let no_standby_reaches_holder = reporting(&[LanReachability::Holder]).is_empty();
        let eligible = match self.reachability(self.state.holder_node(self.group)?) {
            Some(LanReachability::Isolated) if no_standby_reaches_holder => reporting(&[
                LanReachability::SomeHosts,
                LanReachability::Majority,
                LanReachability::AdvertsOnly,
            ]),
            // The report is also missing during a restart, which must not move a VIP between routed
            // directors.
            None if no_standby_reaches_holder => {
                reporting(&[LanReachability::SomeHosts, LanReachability::Majority])
            }
            Some(_) | None => {
                let side = reporting(&[LanReachability::Majority]);
                let directors = standbys().count() + 1;
                if side.len() * 2 <= directors {
                    return None;
                }
                side
            }
        };
        if eligible.is_empty() {
            return None;
        }

        self.successors(holder).find(|sid| eligible.contains(sid))
    }

    /// The eligible candidates other than the holder.
    pub(super) fn standbys(&self, holder: &Grant) -> impl Iterator<Item = SessionId> + use<> {
        let holder = holder.sid;
        self.eligible()
            .into_iter()
            .filter(move |sid| *sid != holder)
    }

    /// The standbys that define the group exactly as the holder does, which a transfer requires.
    pub(super) fn successors(&self, holder: &Grant) -> impl Iterator<Item = SessionId> {
        let has_same_definition = |sid: &SessionId| {
            let candidate = self
                .state
                .groups
                .get(self.group)
                .and_then(|group| group.candidates.get(sid));
            candidate.is_some_and(|candidate| candidate.definition == holder.definition)
        };

        self.standbys(holder)
            .filter(move |sid| has_same_definition(sid))
    }

    fn all(&self) -> impl Iterator<Item = Contender<'_>> {
        let candidates = self
            .state
            .groups
            .get(self.group)
            .into_iter()
            .flat_map(|group| &group.candidates);

        candidates.filter_map(|(sid, candidate)| {
            let session = self.state.sessions.get(sid)?;
            Some(Contender {
                sid: *sid,
                node: session.node,
                candidate,
            })
        })
    }

    fn reachability(&self, node: NodeId) -> Option<LanReachability> {
        self.lan_reports
            .and_then(|lan_reports| lan_reports.get(&node))
            .copied()
    }

    fn is_isolated(&self, node: NodeId) -> bool {
        self.reachability(node) == Some(LanReachability::Isolated)
    }
}
