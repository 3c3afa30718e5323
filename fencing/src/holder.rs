//! The holder: one director's side of its leases.
//!
//! A session's deadline is `t0 + L` of a Renew that a quorum acked, with `t0` read before it was sent. Before the deadline
//! the holder may act for a group while its applied state says so, the pair is in its may-act record, and the token was
//! never put into a Release. A session dies with its deadline (V1): the gate is shut, everything is unclaimed, and the
//! next `Open` supersedes it.

mod claims;
mod promises;
mod relay;
mod standby;
mod wish;

use crate::clock::LeaseInstant;
use crate::message::{Ack, RelayedProposal, Renew};
use crate::record::LeaseRecord;
use claims::Claims;
use hamesh_raft::command::{Command, GroupDefinition, GateId, GroupName, NodeId, SessionId, FencingToken};
use hamesh_raft::membership::Membership;
use hamesh_raft::state::{Candidate, State};
use promises::Promises;
use relay::RelayTimer;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use wish::Wish;

pub use standby::{ConfirmedHolder, STANDBY_ROUND};
pub use wish::MAX_PREEMPTION_BACKOFF;

/// How long a proposal may stay without effect before it is made again.
const PATIENCE: Duration = Duration::from_millis(250);
/// How long a stop waits for the cluster. After that the holder closes its gate and leaves the session to expire.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a resumed session waits for the log, if L is shorter. This allows for an election.
const MIN_CATCH_UP_TIMEOUT: Duration = Duration::from_millis(750);

/// The times of a session, from its profile and the gate it really has (H2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LeaseTiming {
    /// L.
    pub ttl: Duration,
    /// Lg, see [`crate::clock::promise_for`].
    pub promise: Duration,
    /// R.
    pub renew_interval: Duration,
}

/// Who this holder is.
#[derive(Clone, Copy, Debug, Hash)]
pub struct Identity {
    /// The node.
    pub node: NodeId,
    /// Of this start.
    pub incarnation: u64,
    /// Random, of this process.
    pub process: u64,
    /// The gate in this network namespace.
    pub gate: GateId,
}

/// What happens to a holder.
#[derive(Clone, Debug, Hash)]
pub enum Event {
    /// The replicated state after the entry of this index, and the membership in force.
    Applied(u64, Arc<State>, Membership),
    /// A voter promised.
    AckReceived(NodeId, Ack),
    /// Time has passed.
    Tick,
    /// This node is willing to hold the group.
    Campaign(GroupName, Candidate),
    /// This node is no longer willing to hold the group; it is given up if held.
    Resign(GroupName),
    /// Every step of the claim is done.
    Claimed(GroupName, FencingToken),
    /// A step of the claim failed; the gate is shut for the group again.
    ClaimFailed(GroupName, FencingToken),
    /// The gate is shut for the group, and the kernel has said so.
    Unclaimed(GroupName, FencingToken),
    /// What must not fail did: the gate could not be shut for a group, or the record not be replaced. The rest of that list
    /// of actions is void, and the lease is left to its deadline, which shuts the gate.
    FencingFailed,
    /// The whole gate is shut, and the kernel has said so.
    GateClosed,
    /// This node's gate is shut for all that this session is the heir of under the token.
    TransferReady(NodeId, FencingToken),
    /// Hand over and close.
    Stop,
}

/// What a holder orders. Performed in order, over all lists. A failed [`Action::Record`], [`Action::Unclaim`] or [`Action::Amend`] voids the
/// rest of its list and comes back as [`Event::Stuck`]; a failed [`Action::Claim`] undoes itself and voids nothing.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// Send this to each of these voters.
    SendRenew(BTreeSet<NodeId>, Renew),
    /// The gate stays open until this moment.
    Arm(LeaseInstant),
    /// Shut the whole gate. Answered by [`Event::Shut`]; repeated until it is.
    CloseGate,
    /// Replace the may-act record; `None` removes it.
    WriteRecord(Option<LeaseRecord>),
    /// Claim the group, step by step. Answered by [`Event::Claimed`] or [`Event::ClaimFailed`].
    Claim(GroupName, FencingToken, GroupDefinition),
    /// Hold the group, which is claimed, with these addresses from now on: the gate is shut for what goes, and what stays is not
    /// interrupted. Nothing answers, but for [`Event::Stuck`].
    Amend(GroupName, FencingToken, GroupDefinition),
    /// Unclaim the group, step by step. Answered by [`Event::Unclaimed`] or [`Event::Stuck`].
    Unclaim(GroupName, FencingToken),
    /// Tell this node that what comes to it under the token is shut here.
    SendTransferReady(NodeId, FencingToken),
    /// Bring this to the leader. Its effect is awaited in the applied state.
    Propose(Command),
    /// Send these proposals to these voters over the lease port. Ordered and voided like [`Action::Propose`].
    Relay(BTreeSet<NodeId>, Vec<RelayedProposal>),
    /// Nothing is held, and the session is closed or left to expire.
    Stopped,
}

/// What a person would like to know.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Status {
    /// The session, while there is one.
    pub sid: Option<SessionId>,
    /// What is left of the lease; `None` without a quorum's promise.
    pub remaining: Option<Duration>,
    /// Groups claimed, with their tokens.
    pub held: BTreeMap<GroupName, FencingToken>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Phase {
    /// No session; the gate must be shut before the next one.
    Shutting {
        asked: LeaseInstant,
    },
    /// No session; `Open` is on its way, or waits for the registration.
    Opening {
        proposed: Option<LeaseInstant>,
        /// How long this one is waited for; twice as long each time, or a slow commit would never be the latest.
        patience: Duration,
    },
    /// `Promises` has the deadline.
    Live {
        sid: SessionId,
    },
    /// Everything is unclaimed; `Close` is on its way.
    Closing {
        sid: SessionId,
        proposed: LeaseInstant,
    },
    Stopped,
}

/// One director's side of its leases, over all its sessions.
#[derive(Clone, Debug, Hash)]
pub struct Holder {
    me: Identity,
    terms: LeaseTiming,
    phase: Phase,
    attempt: u64,
    /// Since when, if it is to end.
    stopping: Option<LeaseInstant>,
    promises: Promises,
    claims: Claims,
    relay: RelayTimer,
    /// When a resumed session ends if the applied state is still too old to act on.
    catch_up_deadline: Option<LeaseInstant>,
    wishes: BTreeMap<GroupName, Wish>,
    applied: u64,
    state: Arc<State>,
    membership: Membership,
    look: Look,
}

/// Whether the groups are to be looked at, all of them. Renewals would cost what a thousand groups cost if each ack had them
/// looked at.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Look {
    /// Something has happened that may concern them.
    Due,
    /// Each is as the applied state says as far as can be; some of it is to be said again in time.
    Again,
    /// Each is as the applied state and the wishes say.
    Calm,
}

impl Holder {
    /// A holder that begins with a shut gate and no session.
    pub fn new(me: Identity, terms: LeaseTiming) -> Self {
        Self {
            me,
            terms,
            phase: Phase::Opening { proposed: None, patience: PATIENCE },
            attempt: 0,
            stopping: None,
            promises: Promises::default(),
            claims: Claims::default(),
            relay: RelayTimer::default(),
            catch_up_deadline: None,
            wishes: BTreeMap::new(),
            applied: 0,
            state: Arc::new(State::default()),
            membership: Membership::default(),
            look: Look::Due,
        }
    }

    /// A holder that goes on with the session of a killed predecessor, whose gate, still in this network namespace, it
    /// has adopted. It acts for nothing but the recorded pairs, and for grants newer than its own registration (H1).
    pub fn resume(now: LeaseInstant, me: Identity, renew: Duration, record: LeaseRecord) -> Self {
        let terms = LeaseTiming { ttl: record.ttl, promise: record.promise, renew_interval: renew };
        let mut holder = Self::new(me, terms);
        holder.phase = Phase::Live { sid: record.sid };
        holder.promises = Promises::begin(now, now + terms.ttl);
        holder.claims = Claims::resumed(record, now + terms.ttl);
        holder.catch_up_deadline = Some(now + terms.ttl.max(MIN_CATCH_UP_TIMEOUT));
        holder
    }

    /// What happens now.
    pub fn handle(&mut self, now: LeaseInstant, event: Event) -> Vec<Action> {
        self.handle_all(now, [event])
    }

    /// What happens now, all of it: a thousand groups are looked at once for a thousand events.
    pub fn handle_all(&mut self, now: LeaseInstant, events: impl IntoIterator<Item = Event>) -> Vec<Action> {
        let mut actions = Vec::new();
        for event in events {
            let looked = matches!(event, Event::AckReceived(..)) || (self.look == Look::Calm && matches!(event, Event::Tick));
            if !looked {
                self.look = Look::Due;
            }
            self.note(now, event, &mut actions);
        }
        self.settle(now, &mut actions);
        actions
    }

    fn note(&mut self, now: LeaseInstant, event: Event, actions: &mut Vec<Action>) {
        match event {
            Event::Applied(index, state, membership) => {
                (self.applied, self.state, self.membership) = (index, state, membership);
                self.claims.forget_ceded(index, &self.state);
                if self.registered() {
                    self.claims.registered_by(index);
                }
            }
            Event::AckReceived(from, ack) => self.heard(now, from, &ack, actions),
            Event::Tick => {}
            Event::Campaign(group, candidate) => self.want(group, candidate),
            Event::Resign(group) => {
                if let Some(wish) = self.wishes.get_mut(&group) {
                    wish.wanted = false;
                }
            }
            Event::Claimed(group, token) => {
                if self.claims.claimed(&group, token)
                    && let Some(wish) = self.wishes.get_mut(&group)
                {
                    wish.claimed();
                }
            }
            Event::ClaimFailed(group, token) => {
                if let Some(wish) = self.wishes.get_mut(&group) {
                    wish.claim_failed(now);
                }
                self.claims.unclaimed(&group, token);
            }
            Event::Unclaimed(group, token) => self.claims.unclaimed(&group, token),
            Event::FencingFailed => self.promises.give_up(),
            Event::GateClosed => {
                if let Phase::Shutting { .. } = self.phase {
                    self.claims.all_unclaimed();
                    self.phase = Phase::Opening { proposed: None, patience: PATIENCE };
                }
            }
            Event::TransferReady(from, token) => self.claims.ceded(from, token),
            Event::Stop => {
                if let Phase::Live { sid } = self.phase
                    && self.stopping.is_none()
                    && self.state.held_by(sid).next().is_some()
                {
                    actions.push(Action::Propose(Command::PrepareTransfer { sid, successors: Vec::new() }));
                }
                self.stopping.get_or_insert(now);
            }
        }
    }

    /// When to be asked again at the latest.
    pub fn next_deadline(&self, now: LeaseInstant) -> Option<LeaseInstant> {
        match self.phase {
            Phase::Live { .. } => Some(self.promises.next_deadline(self.relay.deadline().unwrap_or(now + PATIENCE))),
            Phase::Shutting { .. } | Phase::Opening { .. } | Phase::Closing { .. } => Some(now + PATIENCE / 4),
            Phase::Stopped => None,
        }
    }

    /// What a person would like to know.
    pub fn status(&self, now: LeaseInstant) -> Status {
        let sid = match self.phase {
            Phase::Live { sid } | Phase::Closing { sid, .. } => Some(sid),
            Phase::Shutting { .. } | Phase::Opening { .. } | Phase::Stopped => None,
        };
        let remaining = self.promises.deadline().filter(|_| sid.is_some()).map(|deadline| now.until(deadline));
        Status { sid, remaining, held: self.claims.held() }
    }

    /// Whether the gate may be open for the group, or may come to be: a claim is on its way, held, or not yet undone.
    pub fn has_claim(&self, group: &str) -> bool {
        self.claims.uses(group)
    }

    /// Whether a session is over and the kernel has not said yet that its gate is shut.
    pub fn is_closing_gate(&self) -> bool {
        matches!(self.phase, Phase::Shutting { .. })
    }

    /// Whether the last session is over and the kernel has shut its gate, and the next one is not there yet.
    pub fn is_between_sessions(&self) -> bool {
        matches!(self.phase, Phase::Opening { .. })
    }

    fn registered(&self) -> bool {
        self.state.members.get(&self.me.node).is_some_and(|member| member.incarnation == self.me.incarnation)
    }

    fn want(&mut self, group: GroupName, candidate: Candidate) {
        self.wishes.entry(group).or_insert_with(|| Wish::new(candidate.clone())).want(candidate);
    }

    fn heard(&mut self, now: LeaseInstant, from: NodeId, ack: &Ack, actions: &mut Vec<Action>) {
        if ack.process != self.me.process || self.phase != (Phase::Live { sid: ack.sid }) {
            return;
        }
        if let Some(deadline) = self.promises.heard(now, from, ack, self.terms) {
            // What the kernel may open must be what we may act for, before it is armed.
            if self.look != Look::Due {
                actions.push(Action::Arm(deadline));
            } else if self.claims.may_arm(ack.sid, &self.state) {
                self.claims.forget_lost(ack.sid, &self.state, actions);
                actions.push(Action::Arm(deadline));
            }
        }
    }

    /// Brings everything in line with the applied state and the time; called after each event.
    fn settle(&mut self, now: LeaseInstant, actions: &mut Vec<Action>) {
        let stop_timed_out = self.stopping.is_some_and(|since| now.since(since) >= STOP_TIMEOUT);
        match self.phase {
            Phase::Live { .. } | Phase::Closing { .. } if stop_timed_out => self.die(now, actions),
            Phase::Live { sid } => self.live(now, sid, actions),
            Phase::Shutting { asked } => {
                if now.since(asked) >= PATIENCE {
                    self.phase = Phase::Shutting { asked: now };
                    // The record too: what failed may have been its removal, and `Open` must find none (H1).
                    actions.extend([Action::WriteRecord(None), Action::CloseGate]);
                }
            }
            Phase::Opening { proposed, patience } => self.opening(now, proposed, patience, actions),
            Phase::Closing { sid, proposed } => {
                if !self.state.sessions.contains_key(&sid) {
                    self.phase = Phase::Stopped;
                    actions.push(Action::Stopped);
                } else if now.since(proposed) >= PATIENCE {
                    self.phase = Phase::Closing { sid, proposed: now };
                    actions.push(Action::WriteRecord(None));
                    actions.push(Action::Propose(Command::CloseSession { sid, grants: Vec::new() }));
                }
            }
            Phase::Stopped => {}
        }
    }

    fn opening(&mut self, now: LeaseInstant, proposed: Option<LeaseInstant>, patience: Duration, actions: &mut Vec<Action>) {
        if self.stopping.is_some() {
            self.phase = Phase::Stopped;
            actions.push(Action::Stopped);
            return;
        }
        // Only the latest Open counts, and only since the gate was shut: the session that died may still be in the state,
        // and an earlier Open that comes late is superseded by the one still on its way.
        let ours = self.state.sessions.iter().find(|(_, session)| {
            proposed.is_some()
                && session.node == self.me.node
                && session.incarnation == self.me.incarnation
                && session.attempt == self.attempt
                && session.fenced.is_none()
        });
        if let Some((sid, _)) = ours {
            let sid = *sid;
            self.phase = Phase::Live { sid };
            // Newborn: it dies too if no quorum ever promises.
            self.promises = Promises::begin(now, now + self.terms.promise * 2);
            self.claims = Claims::new(sid);
            self.live(now, sid, actions);
        } else if self.registered() && proposed.is_none_or(|at| now.since(at) >= patience) {
            self.attempt += 1;
            let patience = if proposed.is_some() { (patience * 2).min(PATIENCE * 8) } else { patience };
            self.phase = Phase::Opening { proposed: Some(now), patience };
            actions.push(Action::Propose(Command::OpenSession {
                node: self.me.node,
                incarnation: self.me.incarnation,
                attempt: self.attempt,
                ttl: self.terms.ttl,
                promise: self.terms.promise,
                gate: self.me.gate,
                closed_gate: Some(self.me.gate),
            }));
        }
    }

    fn live(&mut self, now: LeaseInstant, sid: SessionId, actions: &mut Vec<Action>) {
        // Before our own registration is applied, a state without the session may just be an old one.
        let over = match self.state.sessions.get(&sid) {
            Some(session) => session.fenced.is_some(),
            None => self.registered(),
        };
        if over || self.promises.is_dead(now) {
            return self.die(now, actions);
        }
        // Further renewals would keep the groups from other nodes, although this one cannot serve them (V14).
        if self.catch_up_deadline.take_if(|deadline| now.reached(*deadline)).is_some()
            && !(self.claims.may_arm(sid, &self.state) && self.claims.may_go_by(self.applied))
        {
            return self.die(now, actions);
        }
        let due = self.look == Look::Due;
        let settles = due
            && self.promises.deadline().is_some()
            && self.claims.may_arm(sid, &self.state)
            && self.claims.may_go_by(self.applied);
        if settles {
            self.claims.settle(now, sid, &self.state, self.stopping, &self.wishes, actions, self.record_of(sid));
        }
        if self.stopping.is_some() && self.claims.is_idle() {
            actions.push(Action::WriteRecord(None));
            actions.extend(self.claims.cessions(sid, &self.state));
            actions.push(Action::Propose(Command::CloseSession { sid, grants: Vec::new() }));
            self.phase = Phase::Closing { sid, proposed: now };
            return;
        }
        if due && self.stopping.is_none() {
            let stands = self.stand(now, sid, actions);
            if settles {
                self.look = if stands && self.claims.is_settled() { Look::Calm } else { Look::Again };
            }
        }
        if due {
            self.relay_unapplied(now, sid, actions);
        }
        if let Some(seq) = self.promises.renew(now, self.terms.renew_interval) {
            let voters = self.promises.voters(&self.membership);
            let acted = if self.promises.deadline().is_some() { self.applied } else { 0 };
            actions.push(Action::SendRenew(voters, Renew { sid, seq, process: self.me.process, acted_index: acted }));
        }
    }

    fn relay_unapplied(&mut self, now: LeaseInstant, sid: SessionId, actions: &mut Vec<Action>) {
        let unapplied = self.claims.unapplied(sid, &self.state, &self.wishes);
        if let Some(batch) = self.relay.next_batch(now, &unapplied) {
            // As before every Release: an earlier write of the record may have failed (H1).
            actions.push(self.claims.recorded(&self.record_of(sid)));
            actions.push(Action::Relay(self.promises.voters(&self.membership), batch));
        }
    }

    /// The record goes first (H1), then the gate, then the rest; `Open` waits until the gate is shut.
    fn die(&mut self, now: LeaseInstant, actions: &mut Vec<Action>) {
        actions.push(Action::WriteRecord(None));
        actions.push(Action::CloseGate);
        actions.extend(self.claims.abandon());
        self.look = Look::Due;
        self.promises = Promises::default();
        (self.relay, self.catch_up_deadline) = (RelayTimer::default(), None);
        self.phase = Phase::Shutting { asked: now };
    }

    fn record_of(&self, sid: SessionId) -> LeaseRecord {
        let LeaseTiming { ttl, promise, .. } = self.terms;
        LeaseRecord { sid, ttl, promise, gate: self.me.gate, grants: BTreeSet::new(), applied: self.applied }
    }

    /// Candidacies follow the wishes. Whether all do already.
    fn stand(&mut self, now: LeaseInstant, sid: SessionId, actions: &mut Vec<Action>) -> bool {
        let mut stands = true;
        for (group, wish) in &mut self.wishes {
            let standing = self.state.groups.get(group).and_then(|g| g.candidates.get(&sid));
            let waits = wish.rests(now) || self.claims.is_leaving(group);
            let Candidate { definition, priority, preempt } = &wish.candidate;
            let preempts = wish.preempts(now);
            stands &= !wish.wanted || preempts == *preempt;
            let command = match (standing, wish.wanted) {
                (Some(_), false) => Command::WithdrawCandidacy { sid, group: group.clone() },
                (None, true) if waits => {
                    stands = false;
                    continue;
                }
                // The Release withdraws it.
                (Some(_), true) if self.claims.is_leaving(group) => continue,
                (Some(stood), true)
                    if (&stood.definition, stood.priority, stood.preempt) == (definition, *priority, preempts) =>
                {
                    continue;
                }
                (None | Some(_), true) => {
                    let (group, definition) = (group.clone(), definition.clone());
                    Command::DeclareCandidacy { sid, group, definition, priority: *priority, preempt: preempts }
                }
                (None, false) => continue,
            };
            stands = false;
            if wish.proposed.is_none_or(|at| now.since(at) >= PATIENCE) {
                wish.proposed = Some(now);
                actions.push(Action::Propose(command));
            }
        }
        stands
    }
}

#[cfg(test)]
mod tests;
