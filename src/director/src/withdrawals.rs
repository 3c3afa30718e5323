//! Decides when a planned move may leave its withdrawal step, in which the holder still serves.
//!
//! The step gives routers time to change their paths, resources time to stop, and the successor
//! time to receive the IPVS connections. `Holder` limits it to the longest of these times.
//!
//! With connection sync, the kernel reports a connection only while packets pass. A director that
//! starts later does not learn of idle connections, and would reset them after a takeover. The
//! holder therefore replays its connections when another director starts, and again before a
//! planned move.

use super::action::{Action, Operation, OperationId};
use super::activation::Activations;
use super::context::Context;
use super::instances::Instances;
use hamesh_fencing::clock::{LeaseInstant, earliest};
use hamesh_fencing::holder;
use hamesh_model::InstanceName;
use hamesh_model::event::{LeaseEvent, Subject};
use hamesh_state::cause::ReleaseCause;
use hamesh_state::command::{FencingToken, GroupName, NodeId};
use hamesh_state::state::State;
use std::collections::BTreeMap;

/// The groups that are in their withdrawal step.
#[derive(Default)]
pub(super) struct Withdrawals {
    groups: BTreeMap<GroupName, Withdrawal>,
}

/// The work that one planned move is waiting for.
struct Withdrawal {
    /// The end of the wait for the routers, or for the replay.
    network_ready_at: LeaseInstant,
    /// The replay whose completion ends that wait early.
    replay: Option<OperationId>,
    /// The instances whose resources are stopping, with the token of the lease.
    stopping: BTreeMap<InstanceName, FencingToken>,
}

impl Withdrawals {
    /// Starts the replay and the stop of the resources for a group that is about to move.
    ///
    /// After a fault, the move does not wait for the resources. Only their next start does.
    pub(super) fn start(
        &mut self,
        cx: &mut Context,
        instances: &Instances,
        state: &State,
        group: &str,
    ) {
        let mut replay = None;
        let services = instances.synchronised_services(group);
        if !services.is_empty() {
            let id = cx.start(Operation::ReplayConnections(services));
            // A configured withdrawal delay is tuned to the routers, and is not cut short.
            if instances.configured_withdrawal_delay(group).is_zero() {
                replay = Some(id);
            }
        }

        let cause = state.groups.get(group).and_then(|it| it.transfer_cause());
        let follows_fault = matches!(
            cause,
            Some(ReleaseCause::LanUnreachable | ReleaseCause::PriorityZero)
        );

        let mut stopping = BTreeMap::new();
        for instance in instances.in_group(group) {
            if !follows_fault
                && !instance.config().resources.is_empty()
                && let Some(token) = instance.token()
            {
                let subject = Subject::Instance(instance.name().clone());
                let event = LeaseEvent::HandingOver(subject, token.0);
                cx.emit(Action::LeaseChanged(event));
                stopping.insert(instance.name().clone(), token);
            }
        }

        let withdrawal = Withdrawal {
            network_ready_at: cx.now() + instances.network_withdrawal_delay(group),
            replay,
            stopping,
        };
        self.groups.insert(group.to_owned(), withdrawal);
    }

    /// Ends the wait for the replay `id`. Other operations are ignored.
    pub(super) fn on_completed(&mut self, cx: &Context, id: OperationId) {
        for withdrawal in self.groups.values_mut() {
            if withdrawal.replay == Some(id) {
                withdrawal.network_ready_at = cx.now();
            }
        }
    }

    /// Forgets a group that is being released.
    pub(super) fn on_released(&mut self, group: &str) {
        self.groups.remove(group);
    }

    /// Lets the moves continue whose work is complete.
    ///
    /// A node that `is_stopping` has already waited for its resources. A fault ends the wait too.
    pub(super) fn poll(&mut self, cx: &mut Context, instances: &Instances, is_stopping: bool) {
        self.groups.retain(|group, withdrawal| {
            withdrawal.stopping.retain(|name, token| {
                let instance = instances.get(name);
                let is_healthy = instance.is_some_and(|it| it.router().status().candidate);
                let has_stopped = instances.resource_report(name).stopped_token == Some(token.0);
                !is_stopping && is_healthy && !has_stopped
            });

            let is_complete =
                withdrawal.stopping.is_empty() && cx.now().reached(withdrawal.network_ready_at);
            if is_complete {
                cx.push_holder_event(holder::Event::Withdrawn(group.clone()));
            }
            !is_complete
        });
    }

    pub(super) fn next_deadline(&self) -> Option<LeaseInstant> {
        earliest(self.groups.values().map(|withdrawal| {
            let has_stopped = withdrawal.stopping.is_empty();
            has_stopped.then_some(withdrawal.network_ready_at)
        }))
    }
}

/// Replays the connections of all open groups if another director has started.
///
/// That is the case if a node other than the local `node` has a session in `after` that is
/// not in `before`.
pub(super) fn replay_to_new_directors(
    cx: &mut Context,
    instances: &Instances,
    activations: &Activations,
    node: NodeId,
    before: &State,
    after: &State,
) {
    let has_new_session = after
        .sessions
        .iter()
        .any(|(sid, new)| new.node != node && !before.sessions.contains_key(sid));
    if !has_new_session {
        return;
    }

    let open = activations
        .groups()
        .into_iter()
        .filter(|group| activations.is_open(group));
    let services: Vec<_> = open
        .flat_map(|group| instances.synchronised_services(&group))
        .collect();
    if !services.is_empty() {
        cx.start(Operation::ReplayConnections(services));
    }
}
