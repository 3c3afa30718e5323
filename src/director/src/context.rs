//! The current time, and the queues through which the director's parts communicate.

use super::action::{Action, FenceOp, Operation, OperationId};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::holder;
use hamesh_model::InstanceName;
use hamesh_vrrp::router;
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

/// The state that is passed to every part of the director.
///
/// The parts queue their output here: actions for the caller, and events for the holder and the
/// routers. The director delivers them in the phases of its next round.
#[derive(Default)]
pub(super) struct Context {
    now: LeaseInstant,
    unix_time: Duration,
    /// The number in the most recent [`OperationId`].
    last_operation: u64,
    actions: VecDeque<Action>,
    holder_events: VecDeque<holder::Event>,
    router_events: VecDeque<RouterEvent>,
}

/// An event that is queued for the router of one instance.
pub(super) struct RouterEvent {
    pub(super) instance: InstanceName,
    pub(super) event: router::Event,
}

impl Context {
    pub(super) fn set_time(&mut self, now: LeaseInstant, unix_time: Duration) {
        self.now = now;
        self.unix_time = unix_time;
    }

    pub(super) fn now(&self) -> LeaseInstant {
        self.now
    }

    /// The wall clock, which is used only for the sequence numbers of authenticated advertisements.
    pub(super) fn unix_time(&self) -> Duration {
        self.unix_time
    }

    /// Returns true if `timer` has expired, and in that case clears it.
    pub(super) fn take_expired(&self, timer: &mut Option<LeaseInstant>) -> bool {
        timer
            .take_if(|deadline| self.now.reached(*deadline))
            .is_some()
    }

    /// Queues an action for the caller of the director.
    pub(super) fn emit(&mut self, action: Action) {
        self.actions.push_back(action);
    }

    /// Queues a change to the gate or the lease record.
    pub(super) fn fence(&mut self, op: FenceOp) {
        self.emit(Action::Fence(op));
    }

    /// Queues a slow kernel operation, and returns the identifier that its result will carry.
    pub(super) fn start(&mut self, operation: Operation) -> OperationId {
        self.last_operation += 1;
        let id = OperationId(self.last_operation);
        self.emit(Action::Start(id, operation));
        id
    }

    pub(super) fn has_actions(&self) -> bool {
        !self.actions.is_empty()
    }

    pub(super) fn pop_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Queues an event for the lease holder. A fencing failure overtakes all other events.
    pub(super) fn push_holder_event(&mut self, event: holder::Event) {
        if matches!(event, holder::Event::FencingFailed) {
            // An acknowledgement that is already queued must not extend the lease.
            self.holder_events.push_front(event);
        } else {
            self.holder_events.push_back(event);
        }
    }

    pub(super) fn has_holder_events(&self) -> bool {
        !self.holder_events.is_empty()
    }

    /// Takes as many holder events as can be processed together.
    ///
    /// A batch ends before a `Campaign` that would cancel an earlier `Resign`. Otherwise the holder
    /// would keep the lease, and routers that have already left MASTER would wait forever for a new
    /// grant.
    pub(super) fn take_holder_batch(&mut self) -> Vec<holder::Event> {
        let mut resigned = BTreeSet::new();
        let mut end = self.holder_events.len();
        for (index, event) in self.holder_events.iter().enumerate() {
            if let holder::Event::Resign(group, _) = event {
                resigned.insert(group);
            } else if let holder::Event::Campaign(group, _) = event
                && resigned.contains(group)
            {
                end = index;
                break;
            }
        }

        self.holder_events.drain(..end).collect()
    }

    pub(super) fn push_router_event(
        &mut self,
        instance: impl Into<InstanceName>,
        event: router::Event,
    ) {
        self.router_events.push_back(RouterEvent {
            instance: instance.into(),
            event,
        });
    }

    pub(super) fn has_router_events(&self) -> bool {
        !self.router_events.is_empty()
    }

    /// The instances whose routers have queued events, once per event.
    pub(super) fn busy_routers(&self) -> impl Iterator<Item = &InstanceName> {
        self.router_events.iter().map(|queued| &queued.instance)
    }

    pub(super) fn pop_router_event(&mut self) -> Option<RouterEvent> {
        self.router_events.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_state::address::Family;
    use hamesh_state::cause::ReleaseCause;
    use hamesh_state::command::GroupDefinition;
    use hamesh_state::state::Candidate;
    use holder::Event::{Campaign, Resign, Tick};

    #[test]
    fn campaign_after_resignation_starts_a_new_batch() {
        let campaign = |group: &str| {
            let definition = GroupDefinition {
                family: Family::V4,
                vrid: 1,
                addresses: Vec::new(),
                zones: Vec::new(),
            };
            Campaign(
                group.to_owned(),
                Candidate {
                    definition,
                    priority: 100,
                    preempt: true,
                },
            )
        };
        let resign = |group: &str| Resign(group.to_owned(), ReleaseCause::NotRequested);
        let mut cx = Context::default();
        for event in [
            campaign("a"),
            resign("a"),
            campaign("b"),
            Tick,
            campaign("a"),
            resign("b"),
            campaign("b"),
        ] {
            cx.push_holder_event(event);
        }
        assert_eq!([(); 4].map(|()| cx.take_holder_batch().len()), [4, 2, 1, 0]);
    }
}
