//! Runs the lease holder, and cancels its remaining actions when a fencing step fails.
//!
//! A fencing step is a write of the lease record or a change of the gate. [`Leases`] passes queued
//! events to the [`Holder`] in batches, and keeps the resulting actions in an [`ActionSequence`]
//! until the director has performed them one by one.

use super::action::{Action, HostError};
use super::context::Context;
use super::instances::Instances;
use super::lan::peer_links::PeerLinks;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::holder::{self, Holder};
use hamesh_fencing::message::{Message, SessionReport};
use hamesh_state::command::{FencingToken, GroupName};
use hamesh_vrrp::router;
use std::collections::VecDeque;
use std::time::Duration;

/// The bounds of the time between the queries of a new standby, until a voter confirms the current
/// holder.
const MIN_QUERY_INTERVAL: Duration = Duration::from_millis(50);
const MAX_QUERY_INTERVAL: Duration = Duration::from_secs(1);
/// Queries become rarer while the answer is outstanding: the time between two is the time since
/// the first divided by this value, from [`MIN_QUERY_INTERVAL`] to [`MAX_QUERY_INTERVAL`].
const QUERY_INTERVAL_DIVISOR: u32 = 8;

/// One list of holder actions in the course of being performed.
///
/// After a fencing step has failed, the iterator skips every action that would open the gate, keep
/// it open, or let another node take over. Actions that close the gate still run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ActionSequence {
    actions: VecDeque<holder::Action>,
    /// True once a write of the lease record has failed.
    record_failed: bool,
    /// True once the gate has failed to close.
    gate_failed: bool,
}

impl ActionSequence {
    /// Wraps the result of one call to the holder.
    pub fn new(actions: Vec<holder::Action>) -> Self {
        Self {
            actions: actions.into(),
            ..Self::default()
        }
    }

    /// Notes that the lease record could not be replaced. Returns the event for the holder.
    pub fn on_record_failed(&mut self) -> holder::Event {
        self.record_failed = true;
        holder::Event::FencingFailed
    }

    /// Notes that the gate could not be closed for a group or an address, and returns the event to
    /// pass to the holder.
    pub fn on_close_failed(&mut self) -> holder::Event {
        self.gate_failed = true;
        holder::Event::FencingFailed
    }

    /// Returns the event that confirms `CloseGate` to the holder.
    ///
    /// Returns `None` if the old lease record could not be replaced. Without a confirmation, the
    /// holder repeats both the write and the closing.
    pub fn on_gate_closed(&self) -> Option<holder::Event> {
        (!self.record_failed).then_some(holder::Event::GateClosed)
    }
}

impl Iterator for ActionSequence {
    type Item = holder::Action;

    fn next(&mut self) -> Option<holder::Action> {
        use holder::Action::*;
        let failed = self.record_failed || self.gate_failed;

        while let Some(action) = self.actions.pop_front() {
            let is_allowed = match action {
                Arm(_) | Claim(..) | Amend(..) | SendTransferReady(..) | Propose(_) | Relay(..) => {
                    !failed
                }
                CloseGate | Withdraw(_) | Unclaim(..) | WriteRecord(_) | SendRenew(..)
                | SendClaimed(..) | ReportStoppedClocks | Stopped => true,
            };
            if is_allowed {
                return Some(action);
            }
        }

        None
    }
}

/// The lease holder, with its pending actions and its timers.
pub(super) struct Leases {
    holder: Holder,
    /// The actions of the current batch that have not been performed yet.
    sequence: ActionSequence,
    /// The groups that resigned in the current batch.
    resigned: Vec<GroupName>,
    /// The holder's next deadline.
    tick_at: Option<LeaseInstant>,
    /// When to query the voters about the holders of other groups.
    query_at: Option<LeaseInstant>,
    /// When the current series of such queries began. See [`QUERY_INTERVAL_DIVISOR`].
    query_requested_at: LeaseInstant,
}

impl Leases {
    pub(super) fn new(cx: &Context, holder: Holder) -> Self {
        Self {
            tick_at: holder.next_deadline(cx.now()),
            holder,
            sequence: ActionSequence::default(),
            resigned: Vec::new(),
            query_at: None,
            query_requested_at: LeaseInstant::default(),
        }
    }

    pub(super) fn holder(&self) -> &Holder {
        &self.holder
    }

    pub(super) fn holder_deadline(&self) -> Option<LeaseInstant> {
        self.tick_at
    }

    pub(super) fn query_deadline(&self) -> Option<LeaseInstant> {
        self.query_at
    }

    /// Passes the queued events to the holder in one batch. A batch costs one pass over all groups
    /// and one write of the lease record, regardless of its size.
    pub(super) fn run_batch(&mut self, cx: &mut Context) {
        let mut events = cx.take_holder_batch();
        if cx.take_expired(&mut self.tick_at) {
            events.push(holder::Event::Tick);
        }
        if events.is_empty() {
            return;
        }

        for event in &events {
            if let holder::Event::Resign(group, _) = event {
                self.resigned.push(group.clone());
            }
        }

        self.sequence = ActionSequence::new(self.holder.handle_all(cx.now(), events));
        self.tick_at = self.holder.next_deadline(cx.now());
    }

    pub(super) fn next_action(&mut self) -> Option<holder::Action> {
        self.sequence.next()
    }

    /// Takes the [`holder::Action::Unclaim`]s at the front of the sequence, so that the caller can
    /// close their groups in one gate transaction.
    pub(super) fn next_unclaims(&mut self) -> impl Iterator<Item = (GroupName, FencingToken)> {
        std::iter::from_fn(|| {
            let holder::Action::Unclaim(group, token) = self.sequence.actions.front()?.clone()
            else {
                return None;
            };
            self.sequence.actions.pop_front();
            Some((group, token))
        })
    }

    pub(super) fn take_resigned(&mut self) -> Vec<GroupName> {
        std::mem::take(&mut self.resigned)
    }

    pub(super) fn on_record_written(&mut self, cx: &mut Context, result: Result<(), HostError>) {
        if let Err(error) = result {
            tracing::error!(%error, "cannot replace the lease record; letting the lease expire");
            cx.push_holder_event(self.sequence.on_record_failed());
        }
    }

    pub(super) fn on_close_failed(&mut self, cx: &mut Context) {
        cx.push_holder_event(self.sequence.on_close_failed());
    }

    pub(super) fn on_gate_closed(&self, cx: &mut Context, result: Result<(), HostError>) {
        if let Err(error) = result {
            tracing::error!(%error, "cannot close the gate; retrying");
        } else if let Some(event) = self.sequence.on_gate_closed() {
            cx.push_holder_event(event);
        }
    }

    /// Schedules a query of the voters. Call this when a router starts waiting for an
    /// advertisement, or when a group may have a new holder.
    pub(super) fn schedule_holder_query(&mut self, cx: &Context) {
        let now = cx.now();
        self.query_requested_at = now;
        self.query_at = Some(match self.query_at {
            Some(pending) => pending.earlier(now + MIN_QUERY_INTERVAL),
            None => now,
        });
    }

    /// Queries the voters about the holder of each group whose router is waiting for an
    /// advertisement. A confirmed holder ends that wait early.
    pub(super) fn poll_holder_query(&mut self, cx: &mut Context, instances: &Instances) {
        if !cx.take_expired(&mut self.query_at) {
            return;
        }

        let waiting = instances
            .iter()
            .filter(|instance| instance.router().state().awaits_member());
        let groups = waiting.map(|instance| instance.group());

        let interval = query_interval(cx.now().since(self.query_requested_at));
        for holder::HolderQuery { voters, query } in self.holder.holder_queries(groups) {
            self.query_at = Some(cx.now() + interval);
            cx.emit(Action::Send(voters, Message::SessionQuery(query)));
        }
    }

    /// Passes a voter's `report` on to each waiting router whose holder it confirms.
    pub(super) fn confirm_holders(
        &self,
        cx: &mut Context,
        instances: &Instances,
        peers: &PeerLinks,
        report: &SessionReport,
    ) {
        for instance in instances.iter() {
            if !instance.router().state().awaits_member() {
                continue;
            }
            let Some(holder) = self.holder.confirm_holder(instance.group(), report) else {
                continue;
            };

            let source = peers
                .get(instance.name(), holder.node)
                .and_then(|peer| peer.address);
            let event = router::Event::HolderConfirmed { holder, source };
            cx.push_router_event(instance.name(), event);
        }
    }
}

/// The time until the next query about the holders, after `waited` without a confirmation.
///
/// A standby with an old log gets no confirmation until it has caught up. If many standbys queried
/// at a constant rate, the voters' real-time threads would take the CPU from that replication.
fn query_interval(waited: Duration) -> Duration {
    (waited / QUERY_INTERVAL_DIVISOR).clamp(MIN_QUERY_INTERVAL, MAX_QUERY_INTERVAL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unconfirmed_standby_queries_often_at_first_and_rarely_later() {
        let mut times = vec![Duration::ZERO];
        while let Some(&last) = times.last()
            && last < Duration::from_mins(1)
        {
            times.push(last + query_interval(last));
        }

        assert_eq!(times[8], Duration::from_millis(400));
        assert!(times.len() < 100, "{}", times.len());
    }
}
