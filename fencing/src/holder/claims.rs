//! Tracks each VIP group of a session from its grant to its release.

use super::action::{Action, RETRY_INTERVAL};
use super::candidacy::Candidacy;
use crate::clock::LeaseInstant;
use crate::message::{GrantChange, RelayedProposal};
use crate::record::LeaseRecord;
use hamesh_raft::command::{
    Command, FencingToken, GroupDefinition, GroupName, NodeId, SessionId, may_share_addresses,
    split_anycast_group,
};
use hamesh_raft::state::{Grant, State};
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

/// Limits the work between two renewals.
const MAX_CONCURRENT_CLAIMS: usize = 32;
/// How long a stopping holder keeps serving while it waits for the leader to name successors.
pub(super) const SUCCESSOR_TIMEOUT: Duration = Duration::from_millis(250);

/// The claims of one session.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Claims {
    groups: BTreeMap<GroupName, Claim>,
    /// The contents of the lease record. A grant is added before its claim and removed before its
    /// Release is sent.
    recorded_grants: BTreeSet<(GroupName, FencingToken)>,
    /// These tokens are never claimed again, because their Release may be committed at any time.
    released: BTreeSet<FencingToken>,
    /// The sender and token of each `TransferReady` message received.
    ready_transfers: BTreeSet<(NodeId, FencingToken)>,
    /// The previous process may have released grants up to this token. `None` until the
    /// registration is applied.
    registration_token: Option<FencingToken>,
    /// The applied index in the record that the session was resumed from.
    resumed_index: u64,
    /// Until then, a resumed group is kept without a candidacy, because its VRRP instance may still
    /// be starting.
    resume_deadline: Option<LeaseInstant>,
}

#[derive(Clone, Debug, Hash)]
struct Claim {
    token: FencingToken,
    step: Step,
    amendment: Option<Amendment>,
    /// The next holder to request in the Release. This session requests itself when it only needs a
    /// newer token.
    to: Option<SessionId>,
    /// When the Release was last proposed.
    proposed_at: Option<LeaseInstant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Step {
    /// The kernel still serves the group as the previous process left it.
    Resumed,
    Claiming,
    Held,
    /// The group's routes are withdrawn, and it is served until routers have stopped using them.
    Withdrawing {
        until: LeaseInstant,
    },
    Unclaiming,
    /// The gate is closed for the group, and the applied state still contains the grant.
    Releasing,
}

/// A proposed change to the addresses of a held group.
///
/// Removed addresses are closed before the proposal, and added ones are opened after it is applied.
/// The other addresses are not interrupted, and the token stays the same.
#[derive(Clone, Debug, Hash)]
struct Amendment {
    /// [`Grant::since`] at the time of the proposal. Once that changes, the proposal has been
    /// applied or is obsolete.
    since: u64,
    /// The addresses that stay open meanwhile. The list only shrinks, because any proposal may
    /// still be committed.
    open: GroupDefinition,
    proposed_at: LeaseInstant,
}

impl Claim {
    fn is_granted(&self, group: &str, sid: SessionId, state: &State) -> bool {
        let mut grants = state
            .holder(group)
            .into_iter()
            .chain(state.successor(group));
        grants.any(|grant| grant.sid == sid && grant.token == self.token)
    }

    /// The definition to amend a held group to: `wanted`, without the addresses that other groups
    /// hold.
    ///
    /// Returns `None` if nothing changes, or if the group must be released because its family or
    /// VRID changes or none of its addresses would stay open.
    fn amendment_target<'a>(
        &self,
        group: &str,
        grant: &Grant,
        wanted: &GroupDefinition,
        held_addresses: impl FnOnce() -> &'a BTreeMap<IpAddr, &'a GroupName>,
    ) -> Option<GroupDefinition> {
        let held = &grant.definition;
        let differs = self.amendment.is_some() || wanted != held;
        if self.step != Step::Held
            || !differs
            || (wanted.family, wanted.vrid) != (held.family, held.vrid)
        {
            return None;
        }
        let held_addresses = held_addresses();
        let mut target = wanted.clone();
        target.addresses.retain(|address| {
            held_addresses
                .get(address)
                .is_none_or(|other| may_share_addresses(group, other))
        });
        Some(target).filter(|target| {
            !intersection(self.open_addresses(grant), target)
                .addresses
                .is_empty()
        })
    }

    /// Takes the next step towards `target`.
    fn amend(
        &mut self,
        now: LeaseInstant,
        group: &GroupName,
        grant: &Grant,
        target: GroupDefinition,
    ) -> Vec<Action> {
        let mut actions = Vec::new();
        if self
            .amendment
            .take_if(|amendment| amendment.since != grant.since)
            .is_some()
        {
            actions.push(Action::Amend(
                group.clone(),
                self.token,
                grant.definition.clone(),
            ));
        }
        if self.amendment.is_none() && target == grant.definition {
            return actions;
        }
        let open = intersection(self.open_addresses(grant), &target);
        let is_due = |pending: &Amendment| {
            pending.open != open || now.since(pending.proposed_at) >= RETRY_INTERVAL
        };
        if self.amendment.as_ref().is_none_or(is_due) {
            let (since, group) = (grant.since, group.clone());
            // Repeated with every retry, so that a failure to close the addresses cancels the
            // proposal.
            actions.push(Action::Amend(group.clone(), self.token, open.clone()));
            actions.push(Action::Propose(Command::Amend {
                group,
                since,
                definition: target,
            }));
            self.amendment = Some(Amendment {
                since,
                open,
                proposed_at: now,
            });
        }
        actions
    }

    /// Whether a pending amendment may free one of the grant's addresses.
    fn is_removing_addresses(&self, grant: &Grant) -> bool {
        self.open_addresses(grant).addresses.len() < grant.definition.addresses.len()
    }

    fn open_addresses<'a>(&'a self, grant: &'a Grant) -> &'a GroupDefinition {
        let amendment = self
            .amendment
            .as_ref()
            .filter(|amendment| amendment.since == grant.since);
        amendment.map_or(&grant.definition, |amendment| &amendment.open)
    }
}

fn intersection(one: &GroupDefinition, other: &GroupDefinition) -> GroupDefinition {
    let addresses = one
        .addresses
        .iter()
        .filter(|address| other.addresses.contains(address));
    GroupDefinition {
        addresses: addresses.copied().collect(),
        ..one.clone()
    }
}

impl Claims {
    /// For a session that this process opened. No earlier process can have released any of its
    /// grants.
    pub(super) fn new(sid: SessionId) -> Self {
        Self {
            registration_token: Some(FencingToken(sid.0)),
            ..Self::default()
        }
    }

    /// For a session that the previous process opened.
    pub(super) fn resumed(record: LeaseRecord, resume_deadline: LeaseInstant) -> Self {
        let resumed = |token| Claim {
            token,
            step: Step::Resumed,
            amendment: None,
            to: None,
            proposed_at: None,
        };
        let groups = record
            .grants
            .iter()
            .map(|(group, token)| (group.clone(), resumed(*token)))
            .collect();
        Self {
            groups,
            recorded_grants: record.grants,
            resumed_index: record.applied,
            resume_deadline: Some(resume_deadline),
            ..Self::default()
        }
    }

    /// Whether the gate may be armed. Until the registration is applied, the log may still be
    /// replaying, so a resumed grant that is missing from `state` can be neither extended nor
    /// considered lost.
    pub(super) fn may_arm(&self, sid: SessionId, state: &State) -> bool {
        let mut open = self
            .groups
            .iter()
            .filter(|(_, claim)| claim.step != Step::Releasing);
        self.registration_token.is_some()
            || open.all(|(group, claim)| claim.is_granted(group, sid, state))
    }

    /// Whether the applied state is at least as new as the resumed record.
    pub(super) fn has_caught_up(&self, applied: u64) -> bool {
        applied >= self.resumed_index
    }

    /// Notes that the state at `index` includes this process's registration. No earlier process has
    /// seen later grants.
    pub(super) fn set_registered(&mut self, index: u64, state: &State) {
        self.registration_token.get_or_insert(state.token_at(index));
    }

    /// Returns false if the claim has been cancelled meanwhile.
    pub(super) fn claimed(&mut self, group: &str, token: FencingToken) -> bool {
        match self.groups.get_mut(group) {
            Some(claim) if claim.token == token && claim.step == Step::Claiming => {
                claim.step = Step::Held;
                true
            }
            Some(_) | None => false,
        }
    }

    pub(super) fn end_withdrawal(&mut self, now: LeaseInstant, group: &str) {
        if let Some(Claim {
            step: Step::Withdrawing { until },
            ..
        }) = self.groups.get_mut(group)
        {
            *until = now;
        }
    }

    pub(super) fn unclaimed(&mut self, group: &str, token: FencingToken) {
        if let Some(claim) = self
            .groups
            .get_mut(group)
            .filter(|claim| claim.token == token)
        {
            (claim.step, claim.proposed_at) = (Step::Releasing, None);
        }
    }

    pub(super) fn transfer_ready(&mut self, node: NodeId, token: FencingToken) {
        self.ready_transfers.insert((node, token));
    }

    /// Forgets finished transfers. A `TransferReady` that arrived before its log entry is kept.
    pub(super) fn prune_ready_transfers(&mut self, index: u64, state: &State) {
        let is_pending = |token| {
            state.groups.values().any(|group| {
                group
                    .successor
                    .as_ref()
                    .is_some_and(|grant| grant.token == token)
            })
        };
        self.ready_transfers
            .retain(|(_, token)| *token > state.token_at(index) || is_pending(*token));
    }

    pub(super) fn held(&self) -> BTreeMap<GroupName, FencingToken> {
        self.groups
            .iter()
            .filter(|(_, claim)| matches!(claim.step, Step::Held | Step::Withdrawing { .. }))
            .map(|(group, claim)| (group.clone(), claim.token))
            .collect()
    }

    /// Whether the gate is closed for all groups.
    pub(super) fn is_idle(&self) -> bool {
        self.groups
            .values()
            .all(|claim| claim.step == Step::Releasing)
    }

    /// Whether every group is held and no change is pending.
    pub(super) fn is_settled(&self) -> bool {
        self.registration_token.is_some()
            && self
                .groups
                .values()
                .all(|claim| claim.step == Step::Held && claim.amendment.is_none())
    }

    /// The expiry times of all retry intervals, withdrawals and the resume period.
    pub(super) fn timers(&self) -> impl Iterator<Item = LeaseInstant> {
        let proposals = |claim: &Claim| {
            [
                claim.proposed_at,
                claim.amendment.as_ref().map(|change| change.proposed_at),
            ]
        };
        let retries = self
            .groups
            .values()
            .flat_map(proposals)
            .flatten()
            .map(|at| at + RETRY_INTERVAL);
        let withdrawal = |claim: &Claim| {
            if let Step::Withdrawing { until } = claim.step {
                Some(until)
            } else {
                None
            }
        };
        retries
            .chain(self.groups.values().filter_map(withdrawal))
            .chain(self.resume_deadline)
    }

    /// Whether `group` is being withdrawn, unclaimed or released.
    pub(super) fn is_leaving(&self, group: &str) -> bool {
        let step = self.groups.get(group).map(|claim| claim.step);
        matches!(
            step,
            Some(Step::Withdrawing { .. } | Step::Unclaiming | Step::Releasing)
        )
    }

    pub(super) fn has_claim(&self, group: &str) -> bool {
        self.groups
            .get(group)
            .is_some_and(|claim| claim.step != Step::Releasing)
    }

    /// Unclaims all groups at the end of the session.
    pub(super) fn unclaim_all(&mut self) -> Vec<Action> {
        let mut actions = Vec::new();
        for (group, claim) in &mut self.groups {
            if claim.step != Step::Releasing {
                claim.step = Step::Unclaiming;
                actions.push(Action::Unclaim(group.clone(), claim.token));
            }
        }
        actions
    }

    /// Unclaims the groups that `state` no longer grants to this session, and forgets completed
    /// releases.
    pub(super) fn unclaim_lost(
        &mut self,
        sid: SessionId,
        state: &State,
        actions: &mut Vec<Action>,
    ) {
        self.groups.retain(|group, claim| {
            let is_granted = claim.is_granted(group, sid, state);
            match claim.step {
                Step::Resumed | Step::Claiming | Step::Held | Step::Withdrawing { .. }
                    if !is_granted =>
                {
                    claim.step = Step::Unclaiming;
                    actions.push(Action::Unclaim(group.clone(), claim.token));
                    true
                }
                Step::Resumed
                | Step::Claiming
                | Step::Held
                | Step::Withdrawing { .. }
                | Step::Unclaiming => true,
                Step::Releasing => is_granted,
            }
        });
    }

    /// Claims or amends the granted groups that this director wants, and unclaims and releases the
    /// others.
    ///
    /// `record` supplies all fields of the lease record except its grants.
    pub(super) fn reconcile(
        &mut self,
        now: LeaseInstant,
        state: &State,
        stopping_since: Option<LeaseInstant>,
        candidacies: &BTreeMap<GroupName, Candidacy>,
        record: &LeaseRecord,
        actions: &mut Vec<Action>,
    ) {
        let sid = record.sid;
        self.unclaim_lost(sid, state, actions);
        let mut free_slots = MAX_CONCURRENT_CLAIMS.saturating_sub(
            self.groups
                .values()
                .filter(|claim| claim.step == Step::Claiming)
                .count(),
        );
        let (mut claims, mut record_changed, held_addresses) = (Vec::new(), false, OnceCell::new());
        let is_resuming = stopping_since.is_none()
            && self
                .resume_deadline
                .is_some_and(|until| !now.reached(until));
        let grants = self.usable_grants(sid, state);
        let awaits_successor = |group: &str, grant: &Grant| {
            stopping_since.is_some_and(|since| now.since(since) < SUCCESSOR_TIMEOUT)
                && state
                    .successor(group)
                    .is_none_or(|successor| successor.sid == sid)
                && has_possible_successor(group, sid, &grant.definition, state)
        };
        // Routing daemons batch updates. A batch that an anycast VIP opens early would also carry
        // the withdrawal of a routed VIP ahead of its successor's announcement.
        let any_awaits_successor = grants
            .iter()
            .any(|(group, grant)| awaits_successor(group, grant));
        for (group, grant) in grants {
            let (token, definition) = (grant.token, &grant.definition);
            let has_successor = state
                .successor(group)
                .is_some_and(|successor| successor.sid != sid);
            let candidacy = candidacies
                .get(group)
                .filter(|candidacy| candidacy.wanted && stopping_since.is_none() && !has_successor)
                .filter(|_| !state.must_withdraw(group, sid));
            if let Some(candidacy) = candidacy
                && let Some(claim) = self
                    .groups
                    .get_mut(group)
                    .filter(|claim| claim.token == token)
                && let Some(target) =
                    claim.amendment_target(group, grant, &candidacy.candidate.definition, || {
                        held_addresses.get_or_init(|| state.held_addresses())
                    })
            {
                // A successor cannot amend the group until it has become the holder.
                if state.holder(group) == Some(grant) {
                    // The record's index must include an applied amendment, or the next process
                    // could compare its configuration with the old addresses and release the group.
                    record_changed |= claim
                        .amendment
                        .as_ref()
                        .is_some_and(|pending| pending.since != grant.since);
                    claims.extend(claim.amend(now, group, grant, target));
                    // After a crash, the next process must not resume an address that another group
                    // may hold by then.
                    let entry = (group.clone(), token);
                    record_changed |= if claim.is_removing_addresses(grant) {
                        self.recorded_grants.remove(&entry)
                    } else {
                        self.recorded_grants.insert(entry)
                    };
                }
                continue;
            }
            let candidacy =
                candidacy.filter(|candidacy| candidacy.candidate.definition == *definition);
            let is_anycast = split_anycast_group(group).is_some();
            let awaits_successor = if is_anycast {
                any_awaits_successor
            } else {
                awaits_successor(group, grant)
            };
            // Serving on only helps while routers are switching to another director.
            let is_rerouted = has_successor || (is_anycast && !awaits_successor);
            let withdrawal_delay = candidacies
                .get(group)
                .and_then(|own| own.withdrawal_delay)
                .filter(|_| is_rerouted);
            match self.groups.get_mut(group) {
                None => {
                    // If the registration is overdue, no grant counts as fresh, so the group is
                    // released.
                    let overdue = self
                        .resume_deadline
                        .is_some_and(|until| now.reached(until))
                        .then_some(FencingToken(u64::MAX));
                    let Some(registration_token) = self.registration_token.or(overdue) else {
                        continue;
                    };
                    let fresh = token > registration_token && !self.released.contains(&token);
                    let step = if fresh && candidacy.is_some() {
                        Step::Claiming
                    } else {
                        Step::Releasing
                    };
                    // A token that may have been released is exchanged for a newer one, which
                    // preserves a pin.
                    let to = candidacy.filter(|_| !fresh).map(|_| sid);
                    if step == Step::Claiming {
                        if free_slots == 0 {
                            continue;
                        }
                        free_slots -= 1;
                        self.recorded_grants.insert((group.clone(), token));
                        claims.push(Action::Claim(group.clone(), token, definition.clone()));
                    }
                    self.groups.insert(
                        group.clone(),
                        Claim {
                            token,
                            step,
                            amendment: None,
                            to,
                            proposed_at: None,
                        },
                    );
                }
                // The claim under the old token must be undone first.
                Some(claim) if claim.token != token => {}
                Some(claim) => match claim.step {
                    Step::Resumed if candidacy.is_some() => {
                        if free_slots > 0 {
                            free_slots -= 1;
                            claim.step = Step::Claiming;
                            claims.push(Action::Claim(group.clone(), token, definition.clone()));
                        }
                    }
                    Step::Resumed
                        if is_resuming && !has_successor && !candidacies.contains_key(group) => {}
                    // Only a transfer interrupts a claim, because the kernel may be slow or hang.
                    Step::Claiming if !has_successor => {}
                    // A resource that has seen a token of the overruled epoch would reject this
                    // one.
                    Step::Held if candidacy.is_some() && state.is_superseded(token) => {
                        claim.step = Step::Unclaiming;
                        claim.to = Some(sid);
                        actions.push(Action::Unclaim(group.clone(), token));
                    }
                    Step::Held if let (None, Some(delay)) = (candidacy, withdrawal_delay) => {
                        claim.step = Step::Withdrawing { until: now + delay };
                        actions.push(Action::Withdraw(group.clone()));
                    }
                    Step::Withdrawing { until } => {
                        if now.reached(until) {
                            claim.step = Step::Unclaiming;
                            actions.push(Action::Unclaim(group.clone(), token));
                        }
                    }
                    Step::Resumed | Step::Claiming | Step::Held
                        if candidacy.is_none() && !awaits_successor =>
                    {
                        claim.step = Step::Unclaiming;
                        actions.push(Action::Unclaim(group.clone(), token));
                    }
                    Step::Resumed
                    | Step::Claiming
                    | Step::Held
                    | Step::Unclaiming
                    | Step::Releasing => {}
                },
            }
        }
        if record_changed
            || claims
                .iter()
                .any(|action| matches!(action, Action::Claim(..)))
        {
            actions.push(self.write_record(record));
        }
        actions.extend(claims);
        // A stop releases all groups at once by closing the session, unless a withdrawal would keep
        // the others down.
        let is_withdrawing = || {
            self.groups
                .values()
                .any(|claim| matches!(claim.step, Step::Withdrawing { .. }))
        };
        if stopping_since.is_none() || is_withdrawing() {
            self.propose_releases(now, state, actions, record);
        }
    }

    /// The grants that this session may serve: as the holder, or as the successor after
    /// `TransferReady`.
    fn usable_grants<'a>(
        &self,
        sid: SessionId,
        state: &'a State,
    ) -> Vec<(&'a GroupName, &'a Grant)> {
        let grants = state.groups.iter().filter_map(|(name, group)| {
            let successor = group.successor.as_ref().filter(|successor| {
                let claimed = self
                    .groups
                    .get(name)
                    .is_some_and(|claim| claim.token == successor.token);
                let is_ready = |node| self.ready_transfers.contains(&(node, successor.token));
                claimed || state.holder_node(name).is_some_and(is_ready)
            });
            let grant = group
                .holder
                .iter()
                .chain(successor)
                .find(|grant| grant.sid == sid)?;
            Some((name, grant))
        });
        grants.collect()
    }

    /// A `TransferReady` for each successor and token whose groups are all closed here.
    pub(super) fn transfer_notifications(&self, sid: SessionId, state: &State) -> Vec<Action> {
        let mut closed: BTreeMap<(NodeId, FencingToken), bool> = BTreeMap::new();
        for (group, holder) in state.held_by(sid) {
            let Some(successor) = state.successor(group) else {
                continue;
            };
            let Some(session) = state.sessions.get(&successor.sid) else {
                continue;
            };
            let is_closed =
                |claim: &Claim| claim.token == holder.token && claim.step == Step::Releasing;
            *closed
                .entry((session.node, successor.token))
                .or_insert(true) &= self.groups.get(group).is_some_and(is_closed);
        }
        closed
            .into_iter()
            .filter(|(_, closed)| *closed)
            .map(|((node, token), _)| Action::SendTransferReady(node, token))
            .collect()
    }

    /// The releases and priority changes of this session's groups that the applied state does not
    /// show yet.
    pub(super) fn unapplied(
        &self,
        sid: SessionId,
        state: &State,
        candidacies: &BTreeMap<GroupName, Candidacy>,
    ) -> Vec<RelayedProposal> {
        let unapplied = self.groups.iter().filter_map(|(group, claim)| {
            let change = match claim.step {
                Step::Releasing => claim
                    .proposed_at
                    .map(|_| GrantChange::Release { to: claim.to })?,
                Step::Held => {
                    let priority = candidacies.get(group)?.candidate.priority;
                    let applied = state.groups.get(group)?.candidates.get(&sid)?.priority;
                    (priority != applied).then_some(GrantChange::Priority(priority))?
                }
                Step::Resumed | Step::Claiming | Step::Withdrawing { .. } | Step::Unclaiming => {
                    return None;
                }
            };
            Some(RelayedProposal {
                group: group.clone(),
                token: claim.token,
                change,
            })
        });
        unapplied.collect()
    }

    /// The action that writes `record` with the current grants.
    pub(super) fn write_record(&self, record: &LeaseRecord) -> Action {
        Action::WriteRecord(Some(LeaseRecord {
            grants: self.recorded_grants.clone(),
            ..record.clone()
        }))
    }

    /// Proposes each pending Release until it is applied.
    ///
    /// Every attempt first writes the record without the released grants, because an earlier write
    /// may have failed.
    fn propose_releases(
        &mut self,
        now: LeaseInstant,
        state: &State,
        actions: &mut Vec<Action>,
        record: &LeaseRecord,
    ) {
        let mut releases = Vec::new();
        for (group, claim) in &mut self.groups {
            let due = claim
                .proposed_at
                .is_none_or(|at| now.since(at) >= RETRY_INTERVAL);
            if claim.step != Step::Releasing || !due {
                continue;
            }
            claim.proposed_at = Some(now);
            self.released.insert(claim.token);
            self.recorded_grants.remove(&(group.clone(), claim.token));
            let (group, token, to) = (group.clone(), claim.token, claim.to);
            releases.push(Action::Propose(Command::Release { group, token, to }));
        }
        if !releases.is_empty() {
            actions.push(self.write_record(record));
            actions.extend(self.transfer_notifications(record.sid, state));
            actions.extend(releases);
        }
    }
}

/// Whether another session is a candidate for `group` with the same definition.
fn has_possible_successor(
    group: &str,
    sid: SessionId,
    definition: &GroupDefinition,
    state: &State,
) -> bool {
    let mut candidates = state
        .groups
        .get(group)
        .into_iter()
        .flat_map(|group| &group.candidates);
    candidates.any(|(other, candidate)| *other != sid && candidate.definition == *definition)
}
