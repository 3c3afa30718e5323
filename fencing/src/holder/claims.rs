//! What one session does about each group that the applied state gives it.

mod amendment;

use super::{Action, Wish};
use crate::clock::LeaseInstant;
use crate::message::{GrantChange, RelayedProposal};
use crate::record::LeaseRecord;
use amendment::Amendment;
use hamesh_raft::command::{Command, GroupDefinition, GroupName, NodeId, SessionId, FencingToken};
use hamesh_raft::state::{Grant, State};
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

/// Claims on their way at the same time, at most: the others wait until these are done, and renewals go out between them.
const AT_ONCE: usize = 32;

/// The groups of one session.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Claims {
    groups: BTreeMap<GroupName, Claim>,
    /// The may-act record's pairs: written before a claim, removed before its Release is sent.
    pairs: BTreeSet<(GroupName, FencingToken)>,
    /// Tokens that were put into a Release: never claimed again, whatever became of the Release (H1).
    released: BTreeSet<FencingToken>,
    /// Who has said that its gate is shut for what this session is the heir of, by token.
    ceded: BTreeSet<(NodeId, FencingToken)>,
    /// Grants up to this index may have been released by a killed predecessor. `None`: not known yet.
    predecessor_until: Option<u64>,
    /// The entry whose state what is resumed was recorded by.
    recorded_by: u64,
    /// What is resumed goes on until then though nobody has said yet whether it is wanted: a thousand virtual routers take their time.
    unasked_until: Option<LeaseInstant>,
}

#[derive(Clone, Debug, Hash)]
struct Claim {
    token: FencingToken,
    step: Step,
    /// Of one that is held.
    amendment: Option<Amendment>,
    /// This session itself, where it needs a newer token.
    to: Option<SessionId>,
    proposed: Option<LeaseInstant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Step {
    /// The kernel goes on as the killed predecessor left it.
    Resumed,
    Claiming,
    Held,
    Unclaiming,
    Releasing,
}

impl Claim {
    fn is_ours(&self, group: &str, sid: SessionId, state: &State) -> bool {
        let given = state.holder(group).into_iter().chain(state.successor(group));
        given.into_iter().any(|holder| holder.sid == sid && holder.token == self.token)
    }
}

impl Claims {
    /// Of a session that this process has opened: every grant to it is newer.
    pub(super) fn new(sid: SessionId) -> Self {
        Self { predecessor_until: Some(sid.0), ..Self::default() }
    }

    /// Of a session that a killed predecessor has opened. Until `unasked_until` it may not be known what is wanted of it.
    pub(super) fn resumed(record: LeaseRecord, unasked_until: LeaseInstant) -> Self {
        let resumed = |token| Claim { token, step: Step::Resumed, amendment: None, to: None, proposed: None };
        let groups = record.grants.iter().map(|(group, token)| (group.clone(), resumed(*token))).collect();
        Self {
            groups,
            pairs: record.grants,
            recorded_by: record.applied,
            unasked_until: Some(unasked_until),
            ..Self::default()
        }
    }

    /// Whether the gate may be armed: everything it holds open is ours by the applied state. Before our registration is
    /// applied, a resumed pair that is missing there may just not have been replayed yet.
    pub(super) fn may_arm(&self, sid: SessionId, state: &State) -> bool {
        self.predecessor_until.is_some() || self.groups.iter().all(|(group, claim)| claim.is_ours(group, sid, state))
    }

    /// Whether the state of this entry says what is to be claimed.
    pub(super) fn may_go_by(&self, applied: u64) -> bool {
        applied >= self.recorded_by
    }

    /// Our own registration is in the state of this index: what is granted later, no predecessor has seen.
    pub(super) fn registered_by(&mut self, index: u64) {
        self.predecessor_until.get_or_insert(index);
    }

    pub(super) fn claimed(&mut self, group: &str, token: FencingToken) -> bool {
        match self.groups.get_mut(group) {
            Some(claim) if claim.token == token && claim.step == Step::Claiming => {
                claim.step = Step::Held;
                true
            }
            Some(_) | None => false,
        }
    }

    pub(super) fn unclaimed(&mut self, group: &str, token: FencingToken) {
        if let Some(claim) = self.groups.get_mut(group).filter(|claim| claim.token == token) {
            (claim.step, claim.proposed) = (Step::Releasing, None);
        }
    }

    pub(super) fn all_unclaimed(&mut self) {
        *self = Self::default();
    }

    pub(super) fn ceded(&mut self, by: NodeId, token: FencingToken) {
        self.ceded.insert((by, token));
    }

    /// What was ceded is settled by the state of this index, if it is not still to come.
    pub(super) fn forget_ceded(&mut self, index: u64, state: &State) {
        let is_heir = |token| state.groups.values().any(|group| group.successor.as_ref().is_some_and(|h| h.token == token));
        self.ceded.retain(|(_, token)| token.index > index || is_heir(*token));
    }

    pub(super) fn held(&self) -> BTreeMap<GroupName, FencingToken> {
        self.groups.iter().filter(|(_, c)| c.step == Step::Held).map(|(group, c)| (group.clone(), c.token)).collect()
    }

    /// Whether nothing is claimed or being unclaimed.
    pub(super) fn is_idle(&self) -> bool {
        self.groups.values().all(|claim| claim.step == Step::Releasing)
    }

    /// Whether every group is held, and nothing on its way.
    pub(super) fn is_settled(&self) -> bool {
        self.predecessor_until.is_some()
            && self.groups.values().all(|claim| claim.step == Step::Held && claim.amendment.is_none())
    }

    /// Whether the group is on its way out of this session.
    pub(super) fn is_leaving(&self, group: &str) -> bool {
        self.groups.get(group).is_some_and(|c| matches!(c.step, Step::Unclaiming | Step::Releasing))
    }

    pub(super) fn uses(&self, group: &str) -> bool {
        self.groups.get(group).is_some_and(|claim| claim.step != Step::Releasing)
    }

    /// Orders everything unclaimed, after the gate was shut as a whole.
    pub(super) fn abandon(&mut self) -> Vec<Action> {
        let mut actions = Vec::new();
        for (group, claim) in &mut self.groups {
            if claim.step != Step::Releasing {
                claim.step = Step::Unclaiming;
                actions.push(Action::Unclaim(group.clone(), claim.token));
            }
        }
        actions
    }

    /// Unclaims what the applied state no longer gives this session.
    pub(super) fn forget_lost(&mut self, sid: SessionId, state: &State, actions: &mut Vec<Action>) {
        self.groups.retain(|group, claim| {
            let ours = claim.is_ours(group, sid, state);
            match claim.step {
                Step::Resumed | Step::Claiming | Step::Held if !ours => {
                    claim.step = Step::Unclaiming;
                    actions.push(Action::Unclaim(group.clone(), claim.token));
                    true
                }
                Step::Resumed | Step::Claiming | Step::Held | Step::Unclaiming => true,
                Step::Releasing => ours,
            }
        });
    }

    /// Claims what the applied state gives, unclaims and releases what is not wanted or asked for.
    #[expect(clippy::too_many_arguments, reason = "the whole of what a claim depends on")]
    pub(super) fn settle(
        &mut self,
        now: LeaseInstant,
        sid: SessionId,
        state: &State,
        stopping: Option<LeaseInstant>,
        wishes: &BTreeMap<GroupName, Wish>,
        actions: &mut Vec<Action>,
        record: LeaseRecord,
    ) {
        self.forget_lost(sid, state, actions);
        let mut room = AT_ONCE.saturating_sub(self.groups.values().filter(|c| c.step == Step::Claiming).count());
        let (mut claims, mut amended, taken) = (Vec::new(), false, OnceCell::new());
        let may_be_unasked = stopping.is_none() && self.unasked_until.is_some_and(|until| !now.reached(until));
        for (group, holder) in self.given(sid, state) {
            let (token, definition) = (holder.token, &holder.definition);
            let has_heir = state.successor(group).is_some_and(|heir| heir.sid != sid);
            let wish = wishes.get(group).filter(|wish| wish.wanted && stopping.is_none() && !has_heir);
            if let Some(wish) = wish
                && let Some(claim) = self.groups.get_mut(group).filter(|claim| claim.token == token)
                && let Some(target) =
                    claim.target(group, holder, &wish.candidate.definition, || taken.get_or_init(|| state.held_addresses()))
            {
                // An heir is to be the holder first.
                if state.holder(group) == Some(holder) {
                    claims.extend(claim.amend(now, group, holder, target));
                    // Who comes after a kill must not resume with an address that may be another's by then.
                    let pair = (group.clone(), token);
                    amended |= if claim.gives_up(holder) { self.pairs.remove(&pair) } else { self.pairs.insert(pair) };
                }
                continue;
            }
            let wish = wish.filter(|wish| wish.candidate.definition == *definition);
            // The leader is asked to name one: until then it is served.
            let awaits_heir = !has_heir
                && stopping.is_some_and(|since| now.since(since) < super::PATIENCE)
                && may_have_heir(group, sid, definition, state);
            match self.groups.get_mut(group) {
                None => {
                    // If the registration is overdue, no grant counts as fresh, so the group is released (V14).
                    let overdue = self.unasked_until.is_some_and(|until| now.reached(until)).then_some(u64::MAX);
                    let Some(predecessor_until) = self.predecessor_until.or(overdue) else { continue };
                    let fresh = token.index > predecessor_until && !self.released.contains(&token);
                    let step = if fresh && wish.is_some() { Step::Claiming } else { Step::Releasing };
                    // What a killed predecessor may have released is exchanged for a newer token: it stays here, and so does a pin.
                    let to = wish.filter(|_| !fresh).map(|_| sid);
                    if step == Step::Claiming {
                        if room == 0 {
                            continue;
                        }
                        room -= 1;
                        self.pairs.insert((group.clone(), token));
                        claims.push(Action::Claim(group.clone(), token, definition.clone()));
                    }
                    self.groups.insert(group.clone(), Claim { token, step, amendment: None, to, proposed: None });
                }
                // Unclaimed first; the new token's turn comes after that.
                Some(claim) if claim.token != token => {}
                Some(claim) => match claim.step {
                    Step::Resumed if wish.is_some() => {
                        if room > 0 {
                            room -= 1;
                            claim.step = Step::Claiming;
                            claims.push(Action::Claim(group.clone(), token, definition.clone()));
                        }
                    }
                    Step::Resumed if may_be_unasked && !has_heir && !wishes.contains_key(group) => {}
                    // The kernel may take long, or hang: an heir does not wait for that.
                    Step::Claiming if !has_heir => {}
                    Step::Resumed | Step::Claiming | Step::Held if wish.is_none() && !awaits_heir => {
                        claim.step = Step::Unclaiming;
                        actions.push(Action::Unclaim(group.clone(), token));
                    }
                    Step::Resumed | Step::Claiming | Step::Held | Step::Unclaiming | Step::Releasing => {}
                },
            }
        }
        if amended || claims.iter().any(|action| matches!(action, Action::Claim(..))) {
            actions.push(self.recorded(&record));
        }
        actions.extend(claims);
        if stopping.is_none() {
            self.release(now, state, actions, &record);
        }
    }

    /// What this session may act for: what it holds, and what it is the heir of and was ceded.
    fn given<'a>(&self, sid: SessionId, state: &'a State) -> Vec<(&'a GroupName, &'a Grant)> {
        let given = state.groups.iter().filter_map(|(name, group)| {
            let heir = group.successor.as_ref().filter(|heir| {
                let claimed = self.groups.get(name).is_some_and(|claim| claim.token == heir.token);
                let ceded = |by| self.ceded.contains(&(by, heir.token));
                claimed || state.holder_node(name).is_some_and(ceded)
            });
            let holder = group.holder.iter().chain(heir).find(|holder| holder.sid == sid)?;
            Some((name, holder))
        });
        given.collect()
    }

    /// Tells the heirs of this session's groups, if all that comes to them under one token is shut for good.
    pub(super) fn cessions(&self, sid: SessionId, state: &State) -> Vec<Action> {
        let mut shut: BTreeMap<(NodeId, FencingToken), bool> = BTreeMap::new();
        for (group, holder) in state.held_by(sid) {
            let Some(heir) = state.successor(group) else { continue };
            let Some(session) = state.sessions.get(&heir.sid) else { continue };
            let is_shut = |claim: &Claim| claim.token == holder.token && claim.step == Step::Releasing;
            *shut.entry((session.node, heir.token)).or_insert(true) &= self.groups.get(group).is_some_and(is_shut);
        }
        shut.into_iter().filter(|(_, shut)| *shut).map(|((node, token), _)| Action::SendTransferReady(node, token)).collect()
    }

    /// The releases and priority changes of this session's groups that the applied state does not show yet.
    pub(super) fn unapplied(&self, sid: SessionId, state: &State, wishes: &BTreeMap<GroupName, Wish>) -> Vec<RelayedProposal> {
        let unapplied = self.groups.iter().filter_map(|(group, claim)| {
            let change = match claim.step {
                Step::Releasing => claim.proposed.map(|_| GrantChange::Release { to: claim.to })?,
                Step::Held => {
                    let priority = wishes.get(group)?.candidate.priority;
                    let applied = state.groups.get(group)?.candidates.get(&sid)?.priority;
                    (priority != applied).then_some(GrantChange::Priority(priority))?
                }
                Step::Resumed | Step::Claiming | Step::Unclaiming => return None,
            };
            Some(RelayedProposal { group: group.clone(), token: claim.token, change })
        });
        unapplied.collect()
    }

    /// The record with the pairs of now, once for whatever follows it.
    pub(super) fn recorded(&self, record: &LeaseRecord) -> Action {
        Action::WriteRecord(Some(LeaseRecord { grants: self.pairs.clone(), ..record.clone() }))
    }

    /// The pairs leave the record before their heirs are told and their Releases are sent, each time: an earlier write may have
    /// failed. A Release is repeated until it is applied.
    fn release(&mut self, now: LeaseInstant, state: &State, actions: &mut Vec<Action>, record: &LeaseRecord) {
        let mut releases = Vec::new();
        for (group, claim) in &mut self.groups {
            let due = claim.proposed.is_none_or(|at| now.since(at) >= super::PATIENCE);
            if claim.step != Step::Releasing || !due {
                continue;
            }
            claim.proposed = Some(now);
            self.released.insert(claim.token);
            self.pairs.remove(&(group.clone(), claim.token));
            let (group, token, to) = (group.clone(), claim.token, claim.to);
            releases.push(Action::Propose(Command::Release { group, token, to }));
        }
        if !releases.is_empty() {
            actions.push(self.recorded(record));
            actions.extend(self.cessions(record.sid, state));
            actions.extend(releases);
        }
    }
}

/// Whether another session stands for the group as it is.
fn may_have_heir(group: &str, sid: SessionId, definition: &GroupDefinition, state: &State) -> bool {
    let mut candidates = state.groups.get(group).into_iter().flat_map(|group| &group.candidates);
    candidates.any(|(other, candidate)| *other != sid && candidate.definition == *definition)
}
