//! Tracks each VIP group of a session from its grant to its release.

use super::action::{Action, RETRY_INTERVAL};
use super::candidacy::Candidacy;
use super::lapses::Lapses;
use crate::clock::LeaseInstant;
use crate::message::{GrantChange, RelayedProposal};
use crate::record::LeaseRecord;
use hamesh_state::batch::split_into_batches;
use hamesh_state::cause::ReleaseCause;
use hamesh_state::command::{
    Command, FencingToken, GroupDefinition, GroupName, NodeId, Release, SessionId,
    split_anycast_group,
};
use hamesh_state::state::{Grant, Group, State, Succession};
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

/// Limits the work between two renewals. It equals the leader's batch of transfers, so that a batch
/// needs one write of the lease record and one gate transaction.
pub(super) const MAX_CONCURRENT_CLAIMS: usize = 128;
/// How long a stopping holder keeps serving while it waits for the leader to name successors.
pub(super) const SUCCESSOR_TIMEOUT: Duration = Duration::from_millis(250);

/// The claims of one session.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Claims {
    groups: BTreeMap<GroupName, Claim>,
    /// The contents of the lease record. A grant is added before its claim and removed before its
    /// Release is sent.
    recorded_grants: BTreeSet<(GroupName, FencingToken)>,
    /// The sender and token of each `TransferReady` message received.
    ready_transfers: BTreeSet<(NodeId, FencingToken)>,
    /// The tokens under which a claim has succeeded since the last `Claimed` message for them.
    unreported: BTreeSet<FencingToken>,
    /// See [`Self::claimed_handovers`].
    claimed_handovers: BTreeSet<FencingToken>,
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
    /// The cause to give in the Release. It is set when the claim ends.
    cause: ReleaseCause,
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
    /// The gate is closed for the group, and the applied state still contains the grant. The step
    /// lasts as long as the grant, because its Release may be committed at any time.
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
    /// `None` while this session is only the successor, or while the group has an heir with the old
    /// addresses, which must release it first.
    proposed_at: Option<LeaseInstant>,
}

impl Claim {
    fn new(token: FencingToken, step: Step) -> Self {
        Self {
            token,
            step,
            amendment: None,
            to: None,
            cause: ReleaseCause::NotRequested,
            proposed_at: None,
        }
    }

    /// Releases `token` without a claim, and keeps the candidacy and any pin.
    fn exchange(token: FencingToken, sid: SessionId) -> Self {
        Self {
            to: Some(sid),
            cause: ReleaseCause::TokenExchanged,
            ..Self::new(token, Step::Releasing)
        }
    }

    /// Whether the group is being served.
    fn is_held(&self) -> bool {
        matches!(self.step, Step::Held | Step::Withdrawing { .. })
    }

    /// Whether the gate is closed for the group.
    fn is_closed(&self) -> bool {
        self.step == Step::Releasing
    }

    fn is_granted(&self, group: &str, sid: SessionId, state: &State) -> bool {
        state.groups.get(group).is_some_and(|group| {
            let mut grants = group.holder.iter().chain(&group.successor);
            grants.any(|grant| grant.sid == sid && grant.token == self.token)
        })
    }

    /// The proposed Release or the new priority of `group`, if `state` does not show it yet.
    fn unapplied_change(
        &self,
        group: &str,
        sid: SessionId,
        state: &State,
        candidacies: &BTreeMap<GroupName, Candidacy>,
    ) -> Option<GrantChange> {
        match self.step {
            Step::Releasing if self.proposed_at.is_some() => Some(GrantChange::Release {
                to: self.to,
                cause: self.cause,
            }),
            Step::Held => {
                let priority = candidacies.get(group)?.candidate.priority;
                let applied = state.candidate(group, sid)?.priority;
                let has_changed = priority != applied;
                has_changed.then_some(GrantChange::Priority(priority))
            }
            Step::Resumed
            | Step::Claiming
            | Step::Withdrawing { .. }
            | Step::Unclaiming
            | Step::Releasing => None,
        }
    }

    /// The definition to amend a held group to: `wanted`, without the addresses that other groups
    /// hold.
    ///
    /// Returns `None` if nothing changes, or if the group must be released because its family,
    /// VRID or zones change, or none of its addresses would stay open.
    fn amendment_target(
        &self,
        context: &Context<'_>,
        group: &str,
        grant: &Grant,
        wanted: &GroupDefinition,
    ) -> Option<GroupDefinition> {
        let held = &grant.definition;
        let differs = self.amendment.is_some() || wanted != held;
        if self.step != Step::Held
            || !differs
            || (wanted.family, wanted.vrid) != (held.family, held.vrid)
            || wanted.zones != held.zones
        {
            return None;
        }

        let state = context.inputs.state;
        let held_addresses = context.held_addresses();
        let mut target = wanted.clone();
        target.addresses.retain(|address| {
            held_addresses.get(address).is_none_or(|holder| {
                let rival = state.find_rival(group, wanted, *address, holder);
                rival.is_none()
            })
        });

        let open = self.open_addresses(grant);
        if intersection(open, &target).addresses.is_empty() {
            return None;
        }

        Some(target)
    }

    /// Takes the next step towards `target`.
    fn amend(
        &mut self,
        inputs: Inputs<'_>,
        group: &GroupName,
        grant: &Grant,
        target: GroupDefinition,
    ) -> Vec<Action> {
        let mut actions = Vec::new();
        if self.has_finished_amendment(grant) {
            self.amendment = None;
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
        let is_holder = inputs.state.holder(group) == Some(grant);
        let heir = inputs.state.heir(group);
        let may_propose = is_holder && heir.is_none_or(|heir| heir.definition == target);
        let is_due = self.amendment.as_ref().is_none_or(|pending| {
            let is_retry_due = pending
                .proposed_at
                .is_none_or(|at| inputs.now.since(at) >= RETRY_INTERVAL);
            pending.open != open || (may_propose && is_retry_due)
        });
        if !is_due {
            return actions;
        }

        // Repeated with every retry, so that a failure to close the addresses cancels the proposal.
        actions.push(Action::Amend(group.clone(), self.token, open.clone()));
        if may_propose {
            actions.push(Action::Propose(Command::Amend {
                group: group.clone(),
                since: grant.since,
                definition: target,
            }));
        }
        self.amendment = Some(Amendment {
            since: grant.since,
            open,
            proposed_at: may_propose.then_some(inputs.now),
        });

        actions
    }

    /// Whether the proposed amendment has been applied or is obsolete.
    fn has_finished_amendment(&self, grant: &Grant) -> bool {
        self.amendment
            .as_ref()
            .is_some_and(|amendment| amendment.since != grant.since)
    }

    /// Whether a pending amendment may free one of the grant's addresses.
    fn is_removing_addresses(&self, grant: &Grant) -> bool {
        self.open_addresses(grant).addresses.len() < grant.definition.addresses.len()
    }

    fn open_addresses<'a>(&'a self, grant: &'a Grant) -> &'a GroupDefinition {
        match &self.amendment {
            Some(amendment) if amendment.since == grant.since => &amendment.open,
            Some(_) | None => &grant.definition,
        }
    }

    /// Takes the next step towards holding the group if `grant` is wanted, or else towards closing
    /// it.
    fn advance(
        &mut self,
        context: &Context<'_>,
        group: &GroupName,
        grant: &Grant,
        is_wanted: bool,
        batch: &mut ClaimBatch,
        actions: &mut Vec<Action>,
    ) {
        let inputs = context.inputs;
        let awaits_successor = context.awaits_successor(group, grant);

        match self.step {
            Step::Resumed if is_wanted => {
                if batch.has_free_slot() {
                    self.step = Step::Claiming;
                    batch.push_claim(group, grant);
                }
            }
            Step::Resumed if context.awaits_candidacy(group) => {}
            // Only a transfer interrupts a claim, because the kernel may be slow or hang.
            Step::Claiming if !inputs.is_transferring(group) => {}
            Step::Held if is_wanted && inputs.must_exchange(group, self.token) => {
                self.to = Some(inputs.sid);
                self.cause = ReleaseCause::TokenExchanged;
                self.unclaim(group, actions);
            }
            Step::Held
                if !is_wanted
                    && let Some(delay) = inputs.withdrawal_delay(group, awaits_successor) =>
            {
                self.cause = inputs.release_cause(group);
                self.step = Step::Withdrawing {
                    until: inputs.now + delay,
                };
                actions.push(Action::Withdraw(group.clone()));
            }
            Step::Withdrawing { until } => {
                if inputs.now.reached(until) {
                    self.unclaim(group, actions);
                }
            }
            Step::Resumed | Step::Claiming | Step::Held if !is_wanted && !awaits_successor => {
                self.cause = inputs.release_cause(group);
                self.unclaim(group, actions);
            }
            Step::Resumed | Step::Claiming | Step::Held | Step::Unclaiming | Step::Releasing => {}
        }
    }

    fn unclaim(&mut self, group: &GroupName, actions: &mut Vec<Action>) {
        self.step = Step::Unclaiming;
        actions.push(Action::Unclaim(group.clone(), self.token));
    }
}

/// The holder's knowledge at one call to [`Claims::reconcile`].
#[derive(Clone, Copy)]
pub(super) struct Inputs<'a> {
    pub(super) now: LeaseInstant,
    pub(super) sid: SessionId,
    pub(super) state: &'a State,
    pub(super) lapses: &'a Lapses,
    pub(super) stopping_since: Option<LeaseInstant>,
    pub(super) candidacies: &'a BTreeMap<GroupName, Candidacy>,
}

impl<'a> Inputs<'a> {
    /// Whether the successor of `group` may claim it because the holder's lease has lapsed.
    fn has_lapsed(&self, group: &Group) -> bool {
        let Some(holder) = &group.holder else {
            return false;
        };
        let Some(heir) = group.lapse_successor() else {
            return false;
        };
        self.lapses.has_lapsed_since_naming(holder, heir)
    }

    /// The definition with which this director wants to serve `group`, unless it must give the
    /// group up.
    fn wanted_definition(&self, group: &str) -> Option<&'a GroupDefinition> {
        let candidacy = self.candidacies.get(group)?;
        if !candidacy.is_wanted()
            || self.stopping_since.is_some()
            || self.is_transferring(group)
            || self.state.must_withdraw(group, self.sid)
        {
            return None;
        }

        Some(&candidacy.candidate.definition)
    }

    /// Whether this director wants `group`, with the definition that the state has for its candidacy.
    fn has_declared_wanted(&self, group: &str) -> bool {
        let declared = self.state.candidate(group, self.sid);
        declared.is_some_and(|declared| self.wanted_definition(group) == Some(&declared.definition))
    }

    /// Why this director does not want its grant of `group`.
    fn release_cause(&self, group: &str) -> ReleaseCause {
        let candidacy = self.candidacies.get(group);
        if let Some(cause) = candidacy.and_then(|candidacy| candidacy.resignation) {
            return cause;
        }

        if self.is_transferring(group)
            && let Some(cause) = self
                .state
                .groups
                .get(group)
                .and_then(|group| group.transfer_cause())
        {
            return cause;
        }

        if self.stopping_since.is_some() {
            ReleaseCause::Stopped
        } else if candidacy.is_none() {
            ReleaseCause::NotRequested
        } else if !self.state.must_withdraw(group, self.sid) {
            ReleaseCause::Reconfigured
        } else if self.is_drained() {
            ReleaseCause::Drained
        } else {
            ReleaseCause::PriorityZero
        }
    }

    fn is_drained(&self) -> bool {
        let node = self.state.session_node(self.sid);
        node.is_some_and(|node| self.state.is_drained(node))
    }

    /// Whether to exchange the claimed `token` for a newer one now.
    ///
    /// A resource that has seen a token of an overruled epoch would reject this one. The Release
    /// would promote an heir, so it waits until the leader has dismissed that.
    fn must_exchange(&self, group: &str, token: FencingToken) -> bool {
        self.state.is_superseded(token) && self.state.heir(group).is_none()
    }

    /// Whether `group` is being transferred to another session.
    fn is_transferring(&self, group: &str) -> bool {
        self.state
            .transfer(group)
            .is_some_and(|successor| successor.sid != self.sid)
    }

    /// Whether this holder is stopping, and the leader may yet name a successor for `group`.
    fn expects_successor(&self, group: &str, grant: &Grant) -> bool {
        self.stopping_since
            .is_some_and(|since| self.now.since(since) < SUCCESSOR_TIMEOUT)
            && !self.is_transferring(group)
            && has_possible_successor(group, self.sid, &grant.definition, self.state)
    }

    /// How long to keep serving `group` after its routes are withdrawn.
    fn withdrawal_delay(&self, group: &str, awaits_successor: bool) -> Option<Duration> {
        // Serving on only helps while routers are switching to another director.
        let is_anycast = split_anycast_group(group).is_some();
        let is_rerouted = self.is_transferring(group) || (is_anycast && !awaits_successor);
        if !is_rerouted {
            return None;
        }

        self.candidacies.get(group)?.withdrawal_delay
    }
}

/// The [`Inputs`], and the values that all groups share during one call to [`Claims::reconcile`].
struct Context<'a> {
    inputs: Inputs<'a>,
    resume_deadline: Option<LeaseInstant>,
    /// Whether the stop waits for the successor of any group.
    any_expects_successor: bool,
    /// Computed on first use, because only amendments need it.
    held_addresses: OnceCell<BTreeMap<IpAddr, &'a GroupName>>,
}

impl<'a> Context<'a> {
    /// Whether a stopping holder keeps serving `group` until the leader has named successors.
    fn awaits_successor(&self, group: &str, grant: &Grant) -> bool {
        // Routing daemons batch updates. A batch that an anycast VIP opens early would also carry
        // the withdrawal of a routed VIP ahead of its successor's announcement.
        if split_anycast_group(group).is_some() {
            self.any_expects_successor
        } else {
            self.inputs.expects_successor(group, grant)
        }
    }

    /// Whether to keep a resumed group that has no candidacy yet, because its VRRP instance may
    /// still be starting.
    fn awaits_candidacy(&self, group: &str) -> bool {
        let inputs = self.inputs;
        let is_resuming = self
            .resume_deadline
            .is_some_and(|until| !inputs.now.reached(until));

        is_resuming
            && inputs.stopping_since.is_none()
            && !inputs.candidacies.contains_key(group)
            && !inputs.is_transferring(group)
    }

    fn held_addresses(&self) -> &BTreeMap<IpAddr, &'a GroupName> {
        self.held_addresses
            .get_or_init(|| self.inputs.state.held_addresses())
    }
}

/// The claims and amendments of one call to [`Claims::reconcile`]. They are collected because the
/// lease record must be written before them.
struct ClaimBatch {
    actions: Vec<Action>,
    /// How many more claims may start.
    free_slots: usize,
    needs_record: bool,
}

impl ClaimBatch {
    fn new(running_claims: usize) -> Self {
        Self {
            actions: Vec::new(),
            free_slots: MAX_CONCURRENT_CLAIMS.saturating_sub(running_claims),
            needs_record: false,
        }
    }

    fn has_free_slot(&self) -> bool {
        self.free_slots > 0
    }

    /// The caller must have checked [`Self::has_free_slot`].
    fn push_claim(&mut self, group: &GroupName, grant: &Grant) {
        self.free_slots -= 1;
        self.needs_record = true;
        self.actions.push(Action::Claim(
            group.clone(),
            grant.token,
            grant.definition.clone(),
        ));
    }
}

/// `one`, with only the addresses that `other` has too.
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
        let groups = record
            .grants
            .iter()
            .map(|(group, token)| (group.clone(), Claim::new(*token, Step::Resumed)))
            .collect();

        Self {
            groups,
            recorded_grants: record.grants,
            resumed_index: record.applied,
            resume_deadline: Some(resume_deadline),
            ..Self::default()
        }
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
                self.unreported.insert(token);
                true
            }
            Some(_) | None => false,
        }
    }

    pub(super) fn end_withdrawal(&mut self, now: LeaseInstant, group: &str) {
        if let Some(claim) = self.groups.get_mut(group)
            && let Step::Withdrawing { until } = &mut claim.step
        {
            *until = now;
        }
    }

    /// Like [`Self::unclaimed`]. A claim that was cancelled before it failed keeps its cause.
    pub(super) fn claim_failed(&mut self, group: &str, token: FencingToken) {
        if let Some(claim) = self.groups.get_mut(group)
            && claim.token == token
            && matches!(claim.step, Step::Claiming | Step::Held)
        {
            claim.cause = ReleaseCause::ClaimFailed;
        }

        self.unclaimed(group, token);
    }

    /// Notes that the gate is closed for the group, so that its Release may be proposed.
    pub(super) fn unclaimed(&mut self, group: &str, token: FencingToken) {
        if let Some(claim) = self.groups.get_mut(group)
            && claim.token == token
        {
            claim.step = Step::Releasing;
            claim.proposed_at = None;
        }
    }

    pub(super) fn transfer_ready(&mut self, node: NodeId, token: FencingToken) {
        self.ready_transfers.insert((node, token));
    }

    /// Forgets finished handovers. A `TransferReady` that arrived before its log entry is kept.
    pub(super) fn prune_ready_transfers(&mut self, index: u64, state: &State) {
        let is_pending = |token| {
            state
                .groups
                .values()
                .filter_map(|group| group.successor.as_ref())
                .any(|successor| successor.token == token)
        };

        self.ready_transfers
            .retain(|(_, token)| *token > state.token_at(index) || is_pending(*token));
        self.claimed_handovers.retain(|token| is_pending(*token));
    }
}

/// Queries about the claims.
impl Claims {
    /// Whether the gate may be armed. Until the registration is applied, the log may still be
    /// replaying, so a resumed grant that is missing from `state` can be neither extended nor
    /// considered lost.
    pub(super) fn may_arm(&self, sid: SessionId, state: &State) -> bool {
        let mut open = self.groups.iter().filter(|(_, claim)| !claim.is_closed());

        self.registration_token.is_some()
            || open.all(|(group, claim)| claim.is_granted(group, sid, state))
    }

    /// Whether the applied state is at least as new as the resumed record.
    pub(super) fn has_caught_up(&self, applied: u64) -> bool {
        applied >= self.resumed_index
    }

    pub(super) fn held(&self) -> BTreeMap<GroupName, FencingToken> {
        self.groups
            .iter()
            .filter(|(_, claim)| claim.is_held())
            .map(|(group, claim)| (group.clone(), claim.token))
            .collect()
    }

    /// The tokens that were claimed after a `TransferReady`, and under which the applied state still
    /// shows this session as a successor.
    pub(super) fn claimed_handovers(&self) -> &BTreeSet<FencingToken> {
        &self.claimed_handovers
    }

    /// Whether the gate is closed for all groups.
    pub(super) fn are_all_closed(&self) -> bool {
        self.groups.values().all(Claim::is_closed)
    }

    /// Whether a group is being given up because of a FAULT or a failed claim.
    pub(super) fn has_failed(&self) -> bool {
        let mut causes = self.groups.values().map(|claim| claim.cause);
        causes.any(|cause| matches!(cause, ReleaseCause::Fault(_) | ReleaseCause::ClaimFailed))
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
        let retries = self.groups.values().flat_map(|claim| {
            let amended_at = claim
                .amendment
                .as_ref()
                .and_then(|change| change.proposed_at);
            let proposals = claim.proposed_at.into_iter().chain(amended_at);
            proposals.map(|at| at + RETRY_INTERVAL)
        });

        let withdrawals = self.groups.values().filter_map(|claim| match claim.step {
            Step::Withdrawing { until } => Some(until),
            Step::Resumed | Step::Claiming | Step::Held | Step::Unclaiming | Step::Releasing => {
                None
            }
        });

        retries.chain(withdrawals).chain(self.resume_deadline)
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
            .is_some_and(|claim| !claim.is_closed())
    }

    fn running_claims(&self) -> usize {
        self.groups
            .values()
            .filter(|claim| claim.step == Step::Claiming)
            .count()
    }
}

/// Produces the actions that bring the claims in line with the applied state.
impl Claims {
    /// Unclaims all groups at the end of the session.
    pub(super) fn unclaim_all(&mut self) -> Vec<Action> {
        let mut actions = Vec::new();
        for (group, claim) in &mut self.groups {
            if !claim.is_closed() {
                claim.unclaim(group, &mut actions);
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
        for (group, claim) in &mut self.groups {
            let is_ending = matches!(claim.step, Step::Unclaiming | Step::Releasing);
            if !is_ending && !claim.is_granted(group, sid, state) {
                claim.unclaim(group, actions);
            }
        }

        self.groups
            .retain(|group, claim| !claim.is_closed() || claim.is_granted(group, sid, state));
    }

    /// Claims or amends the granted groups that this director wants, and unclaims and releases the
    /// others.
    ///
    /// `record` supplies all fields of the lease record except its grants.
    pub(super) fn reconcile(
        &mut self,
        inputs: Inputs<'_>,
        record: &LeaseRecord,
        actions: &mut Vec<Action>,
    ) {
        self.unclaim_lost(inputs.sid, inputs.state, actions);
        self.decline_inheritances(inputs);

        let grants = self.usable_grants(inputs);
        let context = Context {
            inputs,
            resume_deadline: self.resume_deadline,
            any_expects_successor: grants
                .iter()
                .any(|(group, grant)| inputs.expects_successor(group, grant)),
            held_addresses: OnceCell::new(),
        };

        let mut batch = ClaimBatch::new(self.running_claims());
        batch.needs_record = self.forget_replaced_grants();
        for (group, grant) in grants {
            self.reconcile_group(&context, group, grant, &mut batch, actions);
        }

        if batch.needs_record {
            actions.push(self.write_record(record));
        }
        actions.extend(batch.actions);

        // A stop releases all groups at once by closing the session, unless a group that is still
        // served would keep the others down.
        if inputs.stopping_since.is_none() || self.groups.values().any(Claim::is_held) {
            self.propose_releases(inputs.now, inputs.state, record, actions);
        }
    }

    /// Removes the recorded grants that have ended without a Release, as when a transfer replaces
    /// the token of an heir. Returns whether there were any.
    fn forget_replaced_grants(&mut self) -> bool {
        let count = self.recorded_grants.len();
        self.recorded_grants.retain(|(group, token)| {
            let claim = self.groups.get(group);
            claim.is_some_and(|claim| claim.token == *token)
        });
        self.recorded_grants.len() < count
    }

    /// Starts to release the unclaimed groups whose heir this session cannot remain: the leader has
    /// dismissed it, or an earlier process may have released the token.
    fn decline_inheritances(&mut self, inputs: Inputs<'_>) {
        for (name, group) in &inputs.state.groups {
            let Some(heir) = group.heir().filter(|heir| heir.sid == inputs.sid) else {
                continue;
            };

            let is_dismissed =
                group.succession == Some(Succession::DismissedHeir) && !inputs.has_lapsed(group);
            let precedes_registration = self
                .registration_token
                .is_some_and(|registration_token| heir.token <= registration_token);
            if is_dismissed || precedes_registration {
                self.groups
                    .entry(name.clone())
                    .or_insert_with(|| Claim::exchange(heir.token, inputs.sid));
            }
        }
    }

    /// Starts, amends or advances the claim for one grant.
    fn reconcile_group(
        &mut self,
        context: &Context<'_>,
        group: &GroupName,
        grant: &Grant,
        batch: &mut ClaimBatch,
        actions: &mut Vec<Action>,
    ) {
        let inputs = context.inputs;
        let wanted = inputs.wanted_definition(group);
        let is_wanted = wanted == Some(&grant.definition);

        let Some(claim) = self.groups.get_mut(group) else {
            self.add_claim(inputs, group, grant, is_wanted, batch);
            return;
        };

        // The claim under the old token must be undone first.
        if claim.token != grant.token {
            return;
        }

        let target =
            wanted.and_then(|wanted| claim.amendment_target(context, group, grant, wanted));
        let Some(target) = target else {
            claim.advance(context, group, grant, is_wanted, batch, actions);
            return;
        };

        // The record's index must include an applied amendment, or the next process could compare
        // its configuration with the old addresses and release the group.
        batch.needs_record |= claim.has_finished_amendment(grant);
        batch
            .actions
            .extend(claim.amend(inputs, group, grant, target));

        // After a crash, the next process must not resume an address that another group may hold by
        // then.
        let entry = (group.clone(), grant.token);
        let record_changed = if claim.is_removing_addresses(grant) {
            self.recorded_grants.remove(&entry)
        } else {
            self.recorded_grants.insert(entry)
        };
        batch.needs_record |= record_changed;
    }

    /// Starts to claim or to release a grant that has no claim yet.
    fn add_claim(
        &mut self,
        inputs: Inputs<'_>,
        group: &GroupName,
        grant: &Grant,
        is_wanted: bool,
        batch: &mut ClaimBatch,
    ) {
        let is_overdue = self
            .resume_deadline
            .is_some_and(|until| inputs.now.reached(until));
        let token = grant.token;
        let follows_registration = match self.registration_token {
            Some(registration_token) => token > registration_token,
            // If the registration is overdue, no grant counts as fresh, so the group is released.
            None if is_overdue => false,
            None => return,
        };

        let is_inherited = inputs.state.heir(group) == Some(grant) || grant.is_inherited();
        let claim = if !is_wanted && inputs.has_declared_wanted(group) {
            // The grant has the previous holder's definition. A new one has this session's.
            Claim::exchange(token, inputs.sid)
        } else if !is_wanted {
            Claim {
                cause: inputs.release_cause(group),
                ..Claim::new(token, Step::Releasing)
            }
        } else if is_inherited && inputs.is_drained() {
            Claim {
                cause: ReleaseCause::Drained,
                ..Claim::new(token, Step::Releasing)
            }
        } else if !follows_registration {
            // An earlier process may have released the token.
            Claim::exchange(token, inputs.sid)
        } else if batch.has_free_slot() {
            self.recorded_grants.insert((group.clone(), token));
            batch.push_claim(group, grant);
            Claim::new(token, Step::Claiming)
        } else {
            return;
        };

        self.groups.insert(group.clone(), claim);
    }

    /// The grants that this session may serve, as the holder or as the successor.
    fn usable_grants<'a>(&self, inputs: Inputs<'a>) -> Vec<(&'a GroupName, &'a Grant)> {
        let mut grants = Vec::new();
        for (name, group) in &inputs.state.groups {
            if let Some(holder) = &group.holder
                && holder.sid == inputs.sid
            {
                grants.push((name, holder));
            } else if let Some(successor) = &group.successor
                && successor.sid == inputs.sid
                && self.may_take_over(inputs, name, group, successor)
            {
                grants.push((name, successor));
            }
        }

        grants
    }

    /// Whether the holder has sent `TransferReady` or has lost its lease, or `successor` has a
    /// claim already.
    fn may_take_over(
        &self,
        inputs: Inputs<'_>,
        name: &str,
        group: &Group,
        successor: &Grant,
    ) -> bool {
        let is_claimed = self
            .groups
            .get(name)
            .is_some_and(|claim| claim.token == successor.token);
        let is_ready = inputs
            .state
            .holder_node(name)
            .is_some_and(|node| self.ready_transfers.contains(&(node, successor.token)));

        is_claimed || is_ready || inputs.has_lapsed(group)
    }

    /// Proposes each pending Release until it is applied.
    ///
    /// Every attempt first writes the record without the released grants, because an earlier write
    /// may have failed.
    fn propose_releases(
        &mut self,
        now: LeaseInstant,
        state: &State,
        record: &LeaseRecord,
        actions: &mut Vec<Action>,
    ) {
        let mut releases = Vec::new();
        for (group, claim) in &mut self.groups {
            let due = claim
                .proposed_at
                .is_none_or(|at| now.since(at) >= RETRY_INTERVAL);
            if !claim.is_closed() || !due {
                continue;
            }

            claim.proposed_at = Some(now);
            self.recorded_grants.remove(&(group.clone(), claim.token));
            releases.push(Release {
                group: group.clone(),
                token: claim.token,
                to: claim.to,
                cause: claim.cause,
            });
        }

        if !releases.is_empty() {
            actions.push(self.write_record(record));
            actions.extend(self.transfer_notifications(record.sid, state));
            for batch in split_into_batches(releases) {
                actions.push(Action::Propose(Command::Release(batch)));
            }
        }
    }

    /// Returns the highest token whose last claim has finished since the previous call.
    pub(super) fn take_claimed_token(&mut self, inputs: Inputs<'_>) -> Option<FencingToken> {
        if self.unreported.is_empty() {
            return None;
        }

        let incomplete = self.incomplete_tokens(inputs);
        let complete: BTreeSet<_> = self
            .unreported
            .extract_if(.., |token| !incomplete.contains(token))
            .collect();

        for (_, token) in &self.ready_transfers {
            if complete.contains(token) {
                self.claimed_handovers.insert(*token);
            }
        }

        complete.last().copied()
    }

    /// The session's tokens that cover a group which it has yet to claim, or may not claim yet.
    fn incomplete_tokens(&self, inputs: Inputs<'_>) -> BTreeSet<FencingToken> {
        let mut incomplete = BTreeSet::new();
        for (name, group) in &inputs.state.groups {
            let mut grants = group.holder.iter().chain(&group.successor);
            let Some(grant) = grants.find(|grant| grant.sid == inputs.sid) else {
                continue;
            };

            let has_finished = self.groups.get(name).is_some_and(|claim| {
                claim.token == grant.token && !matches!(claim.step, Step::Resumed | Step::Claiming)
            });
            if !has_finished {
                incomplete.insert(grant.token);
            }
        }

        incomplete
    }

    /// A `TransferReady` for each successor and token whose groups are all closed here (rule "whole
    /// token").
    pub(super) fn transfer_notifications(&self, sid: SessionId, state: &State) -> Vec<Action> {
        let local_node = state.session_node(sid);

        let mut closed = BTreeSet::new();
        let mut open = BTreeSet::new();
        let mut newest_open_transfers: BTreeMap<NodeId, FencingToken> = BTreeMap::new();
        for (name, group) in &state.groups {
            let Some(holder) = &group.holder else {
                continue;
            };
            let Some(successor) = &group.successor else {
                continue;
            };
            let Some(node) = state.session_node(successor.sid) else {
                continue;
            };

            // The recipient cannot tell the sessions of one node apart.
            if state.session_node(holder.sid) != local_node {
                continue;
            }

            if self.is_closed(name, holder.token) {
                closed.insert((node, successor.token));
                continue;
            }

            open.insert((node, successor.token));
            if group.transfer().is_some() {
                let newest = newest_open_transfers.entry(node).or_insert(successor.token);
                *newest = successor.token.max(*newest);
            }
        }

        // An heir with an old log may know a transferred group under any earlier token.
        let follows_open_transfers = |node: &NodeId, token: &FencingToken| {
            newest_open_transfers
                .get(node)
                .is_none_or(|newest| token > newest)
        };

        closed
            .difference(&open)
            .filter(|(node, token)| follows_open_transfers(node, token))
            .map(|&(node, token)| Action::SendTransferReady(node, token))
            .collect()
    }

    /// Whether this process has closed the gate for its claim on `group` with `token`.
    fn is_closed(&self, group: &str, token: FencingToken) -> bool {
        self.groups
            .get(group)
            .is_some_and(|claim| claim.token == token && claim.is_closed())
    }

    /// The releases and priority changes of this session's groups that the applied state does not
    /// show yet.
    pub(super) fn unapplied(
        &self,
        sid: SessionId,
        state: &State,
        candidacies: &BTreeMap<GroupName, Candidacy>,
    ) -> Vec<RelayedProposal> {
        let mut proposals = Vec::new();
        for (group, claim) in &self.groups {
            if let Some(change) = claim.unapplied_change(group, sid, state, candidacies) {
                proposals.push(RelayedProposal {
                    group: group.clone(),
                    token: claim.token,
                    change,
                });
            }
        }

        proposals
    }

    /// The action that writes `record` with the current grants.
    pub(super) fn write_record(&self, record: &LeaseRecord) -> Action {
        Action::WriteRecord(Some(LeaseRecord {
            grants: self.recorded_grants.clone(),
            ..record.clone()
        }))
    }
}

/// Whether another session is a candidate for `group` with the same definition.
fn has_possible_successor(
    group: &str,
    sid: SessionId,
    definition: &GroupDefinition,
    state: &State,
) -> bool {
    let Some(group) = state.groups.get(group) else {
        return false;
    };

    group
        .candidates
        .iter()
        .any(|(other, candidate)| *other != sid && candidate.definition == *definition)
}
