//! Who should hold a group.

use super::LanReachability;
use super::losses::Losses;
use crate::clock::LeaseInstant;
use crate::message::SessionActivity;
use hamesh_raft::command::{GroupName, NodeId, SessionId};
use hamesh_raft::state::{Candidate, Grant, Session, State};
use std::cell::OnceCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The candidates of one group, as the leader sees them now.
pub(super) struct Candidates<'a, 's> {
    pub(super) group: &'a str,
    pub(super) state: &'s State,
    pub(super) replicating: &'a BTreeSet<NodeId>,
    pub(super) own: &'a BTreeMap<SessionId, SessionActivity>,
    pub(super) hears: Option<&'a BTreeMap<NodeId, LanReachability>>,
    /// Which addresses are held by which group; looked up once for all groups.
    pub(super) taken: &'a OnceCell<BTreeMap<IpAddr, &'s GroupName>>,
    pub(super) losses: &'a Losses,
}

impl<'s> Candidates<'_, 's> {
    /// Those that can take the group at once, the best first: it replicates to them, they renewed within 2R, and a quorum has
    /// promised them something, not this node's voter alone; the one that somebody has moved it to, those that are not deaf on the
    /// LAN; then by priority, then by node id.
    pub(super) fn fit(&self) -> Vec<SessionId> {
        let taken = |address| self.taken.get_or_init(|| self.state.held_addresses()).get(&address).copied();
        let mut fit: Vec<_> = self
            .all()
            .filter(|(sid, session, _)| {
                let fresh = session.ttl * 2 / 5; // 2R
                let renewed = self.own.get(sid).filter(|known| known.acted_index > 0).and_then(|known| known.renewal_age);
                self.replicating.contains(&session.node)
                    && renewed.is_some_and(|age| age < fresh)
                    && self.state.ineligible_reason_with(self.group, *sid, taken).is_none()
            })
            .collect();
        fit.sort_by_key(|(_, session, candidate)| {
            let pinned = self.state.is_pinned(self.group, session.node);
            (!pinned, self.is_deaf(session.node), Reverse(candidate.priority), session.node)
        });
        fit.into_iter().map(|(sid, ..)| sid).collect()
    }

    /// Where somebody's order sends the group: to the node it was moved to, or away from one that is drained.
    pub(super) fn ordered(&self) -> Option<SessionId> {
        let holder = self.state.holder(self.group)?;
        let at = self.state.holder_node(self.group)?;
        let pinned = self.state.groups.get(self.group)?.pinned;
        let drained = self.state.members.get(&at).is_some_and(|member| member.drained);
        if !drained && pinned.is_none_or(|node| node == at) {
            return None;
        }
        let goes = |sid: &SessionId| {
            let node = self.state.sessions.get(sid).map(|session| session.node);
            *sid != holder.sid && node.is_some() && node == pinned
        };
        self.heirs(holder).find(|sid| goes(sid) || drained)
    }

    /// A fit candidate of higher priority than the holder's, that may ask for the group, hears the holder and has not lost
    /// the group again and again. Nobody is better than the node that the group was moved to. A holder of priority 0 asks to
    /// be relieved: by anybody, and wherever it was moved to.
    pub(super) fn better(&self, now: LeaseInstant) -> Option<SessionId> {
        let holder = self.state.holder(self.group)?;
        let at = self.state.holder_node(self.group)?;
        let stands = self.state.groups.get(self.group)?.candidates.get(&holder.sid);
        let asks = stands.is_some_and(|candidate| candidate.priority == 0);
        if self.state.is_pinned(self.group, at) && !asks {
            return None;
        }
        let priority = stands.map_or(0, |candidate| candidate.priority);
        let better = |(_, session, candidate): &(SessionId, &Session, &Candidate)| {
            (candidate.preempt || asks)
                && candidate.priority > priority
                && matches!(self.hearing(session.node), Some(LanReachability::Holder | LanReachability::AdvertsOnly))
                && self.losses.of(now, self.group, session.node).1.is_zero()
        };
        let better: BTreeSet<SessionId> = self.all().filter(better).map(|(sid, ..)| sid).collect();
        if better.is_empty() {
            return None;
        }
        self.heirs(holder).find(|sid| better.contains(sid))
    }

    /// The best replacement for a holder that is unreachable on the LAN (V10).
    ///
    /// A holder that reaches no host, or whose report is missing, loses to any candidate that reaches one. Otherwise
    /// the LAN is split and only a majority takes the group, because equal sides would take it from each other in turn.
    pub(super) fn unheard_holder(&self) -> Option<SessionId> {
        let holder = self.state.holder(self.group)?;
        let standbys = || self.all().filter(|(sid, ..)| *sid != holder.sid);
        let reporting = |reports: &[LanReachability]| -> BTreeSet<SessionId> {
            let matches = |node| self.hearing(node).is_some_and(|report| reports.contains(&report));
            standbys().filter(|(_, session, _)| matches(session.node)).map(|(sid, ..)| sid).collect()
        };
        let unreached = reporting(&[LanReachability::Holder]).is_empty();
        let eligible = match self.hearing(self.state.holder_node(self.group)?) {
            Some(LanReachability::Isolated) if unreached => {
                reporting(&[LanReachability::SomeHosts, LanReachability::Majority, LanReachability::AdvertsOnly])
            }
            // The report is also missing during a restart, which must not move a VIP between routed directors.
            None if unreached => reporting(&[LanReachability::SomeHosts, LanReachability::Majority]),
            Some(_) | None => {
                Some(reporting(&[LanReachability::Majority])).filter(|side| side.len() * 2 > standbys().count() + 1)?
            }
        };
        if eligible.is_empty() {
            return None;
        }
        self.heirs(holder).find(|sid| eligible.contains(sid))
    }

    /// Those that are fit beside the holder.
    pub(super) fn others(&self, holder: &Grant) -> impl Iterator<Item = SessionId> + use<> {
        let holder = holder.sid;
        self.fit().into_iter().filter(move |sid| *sid != holder)
    }

    /// Of the others that are fit those that say of the group what its holder does: nobody else can be bequeathed it.
    pub(super) fn heirs(&self, holder: &Grant) -> impl Iterator<Item = SessionId> {
        let says = |sid: &SessionId| {
            let candidate = self.state.groups.get(self.group).and_then(|group| group.candidates.get(sid));
            candidate.is_some_and(|candidate| candidate.definition == holder.definition)
        };
        self.others(holder).filter(move |sid| says(sid))
    }

    fn all(&self) -> impl Iterator<Item = (SessionId, &Session, &Candidate)> {
        let candidates = self.state.groups.get(self.group).into_iter().flat_map(|group| &group.candidates);
        candidates.filter_map(|(sid, candidate)| Some((*sid, self.state.sessions.get(sid)?, candidate)))
    }

    fn hearing(&self, node: NodeId) -> Option<LanReachability> {
        self.hears.and_then(|hears| hears.get(&node)).copied()
    }

    fn is_deaf(&self, node: NodeId) -> bool {
        self.hearing(node) == Some(LanReachability::Isolated)
    }
}
