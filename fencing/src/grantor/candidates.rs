//! Applies the placement rule to the leader's view of one VIP group.

use super::losses::LossHistory;
use crate::clock::LeaseInstant;
use crate::placement::{self, Director, LanFailover, LanReachability, Ranked, Reason};
use hamesh_state::cause::ReleaseCause;
use hamesh_state::command::{GroupName, NodeId, SessionId};
use hamesh_state::state::{Grant, Group, State};
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The leader's current view of the candidates for one group.
pub(super) struct Candidates<'a, 's> {
    pub(super) group: &'a str,
    pub(super) state: &'s State,
    /// The sessions that have a quorum, have renewed recently and follow the log.
    pub(super) responsive: &'a BTreeSet<SessionId>,
    /// The node that has a head start. No other is eligible meanwhile.
    pub(super) previous_holder: Option<NodeId>,
    pub(super) lan_reports: Option<&'a BTreeMap<NodeId, LanReachability>>,
    /// Caches [`State::held_addresses`] across groups.
    pub(super) held_addresses: &'a OnceCell<BTreeMap<IpAddr, &'s GroupName>>,
    pub(super) losses: &'a LossHistory,
}

/// A successor that displaces the holder.
#[derive(Clone, Copy)]
pub(super) struct Challenger {
    pub(super) sid: SessionId,
    pub(super) cause: ReleaseCause,
    /// Whether the session could act on a transfer at once.
    pub(super) is_responsive: bool,
}

impl Challenger {
    /// Whether the challenger wins by its priority.
    pub(super) fn preempts(self) -> bool {
        matches!(
            self.cause,
            ReleaseCause::Preempted { .. } | ReleaseCause::PriorityZero
        )
    }
}

impl Candidates<'_, '_> {
    /// The candidates that could take the group at once if it were free, best first.
    pub(super) fn eligible(&self) -> Vec<SessionId> {
        let Some(group) = self.state.groups.get(self.group) else {
            return Vec::new();
        };

        let candidates = group.candidates.keys();
        let directors = candidates
            .filter_map(|sid| self.director(group, *sid))
            .filter(|director| {
                self.previous_holder
                    .is_none_or(|node| node == director.node)
            });

        placement::rank(None, directors.collect(), LanFailover::Suspended)
            .into_iter()
            .map(|ranked| ranked.director.id)
            .filter(|sid| self.responsive.contains(sid) && self.is_eligible(*sid))
            .collect()
    }

    /// The eligible candidates other than the holder, best first.
    pub(super) fn standbys(&self, holder: &Grant) -> impl Iterator<Item = SessionId> + use<> {
        let holder = holder.sid;
        self.eligible()
            .into_iter()
            .filter(move |sid| *sid != holder)
    }

    /// The standbys that can serve the holder's grant, best first.
    pub(super) fn successors(&self, holder: &Grant) -> impl Iterator<Item = SessionId> {
        self.standbys(holder)
            .filter(|sid| self.has_definition_of(holder, *sid))
    }

    /// The candidates that displace the holder, best first. Some may not be responsive.
    pub(super) fn challengers(
        &self,
        now: LeaseInstant,
        holder: &Grant,
        lan_failover: LanFailover,
    ) -> Vec<Challenger> {
        let mut challengers = Vec::new();
        for Ranked { director, reason } in self.rank_against(now, holder, lan_failover) {
            let sid = director.id;
            if let Reason::Displaces(cause) = reason
                && self.may_move_to(sid)
            {
                challengers.push(Challenger {
                    sid,
                    cause,
                    is_responsive: self.responsive.contains(&sid),
                });
            }
        }

        challengers
    }

    /// Whether the state would accept a transfer to `sid`, if the group had no successor.
    fn may_move_to(&self, sid: SessionId) -> bool {
        let Some(group) = self.state.groups.get(self.group) else {
            return false;
        };

        let candidate = group.candidates.get(&sid);
        candidate.is_some_and(|candidate| group.may_move_to(candidate)) && self.is_eligible(sid)
    }

    /// Whether the state would accept `sid` as the heir, if the group had none.
    pub(super) fn may_inherit(&self, holder: &Grant, sid: SessionId) -> bool {
        // With the holder's definition, `is_eligible` needs no other group's addresses.
        self.has_definition_of(holder, sid) && self.is_eligible(sid)
    }

    /// Whether a successor displaces a holder that is unreachable on the LAN.
    pub(super) fn can_replace_unreachable(&self, now: LeaseInstant, holder: &Grant) -> bool {
        let mut reports = self.lan_reports.into_iter().flat_map(BTreeMap::values);
        if !reports.any(|report| report.is_holder_unreachable()) {
            return false;
        }

        self.challengers(now, holder, LanFailover::Allowed)
            .iter()
            .filter(|challenger| challenger.is_responsive)
            .any(|challenger| challenger.cause == ReleaseCause::LanUnreachable)
    }

    fn rank_against(
        &self,
        now: LeaseInstant,
        holder: &Grant,
        lan_failover: LanFailover,
    ) -> Vec<Ranked<SessionId>> {
        let Some(group) = self.state.groups.get(self.group) else {
            return Vec::new();
        };
        let Some(holder) = self.director(group, holder.sid) else {
            return Vec::new();
        };

        let standbys = group
            .candidates
            .keys()
            .filter(|sid| **sid != holder.id)
            .filter_map(|sid| self.director(group, *sid))
            .map(|standby| Director {
                is_held_down: self
                    .losses
                    .get(now, self.group, standby.node)
                    .is_held_down(),
                ..standby
            });

        placement::rank(Some(&holder), standbys.collect(), lan_failover)
    }

    /// Describes the session `sid` for the placement rule, apart from its hold-down.
    fn director(&self, group: &Group, sid: SessionId) -> Option<Director<SessionId>> {
        let director = Director::of_session(self.state, group, sid)?;
        let report = self
            .lan_reports
            .and_then(|reports| reports.get(&director.node));

        Some(Director {
            reachability: report.copied(),
            ..director
        })
    }

    /// Whether the state would accept a grant to `sid`.
    fn is_eligible(&self, sid: SessionId) -> bool {
        // The group's own addresses cannot conflict, so a transfer does not need to collect those
        // of all groups.
        let own_addresses = match self.state.holder(self.group) {
            Some(holder) => holder.definition.addresses.as_slice(),
            None => &[],
        };
        let group_holding = |address| {
            if own_addresses.binary_search(&address).is_ok() {
                return None;
            }

            let held = self
                .held_addresses
                .get_or_init(|| self.state.held_addresses());
            held.get(&address).copied()
        };

        self.state
            .ineligible_reason_with(self.group, sid, group_holding)
            .is_none()
    }

    /// Whether `sid` defines the group exactly as the holder does, which an heir must.
    fn has_definition_of(&self, holder: &Grant, sid: SessionId) -> bool {
        let candidate = self.state.candidate(self.group, sid);
        candidate.is_some_and(|candidate| candidate.definition == holder.definition)
    }
}
