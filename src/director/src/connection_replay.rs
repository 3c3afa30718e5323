//! Decides when the holder sends its IPVS connections to the other directors.
//!
//! With connection sync, the kernel reports a connection only while packets pass. A director that
//! starts later does not learn of idle connections, and would reset them after a takeover. The
//! holder therefore replays its connections when another director starts, and again before a
//! planned move. The move waits for that in the holder's withdrawal step.

use super::action::{Operation, OperationId};
use super::activation::Activations;
use super::context::Context;
use super::instances::Instances;
use hamesh_fencing::holder;
use hamesh_state::command::{GroupName, NodeId};
use hamesh_state::state::State;
use std::collections::BTreeMap;

/// The replays that planned moves are waiting for.
#[derive(Default)]
pub(super) struct ConnectionReplays {
    /// The group that waits for each running replay.
    waiting: BTreeMap<OperationId, GroupName>,
}

impl ConnectionReplays {
    /// Starts the replay for a group that is about to move.
    pub(super) fn on_withdraw(&mut self, cx: &mut Context, instances: &Instances, group: &str) {
        let services = instances.synchronised_services(group);
        if services.is_empty() {
            return;
        }

        let id = cx.start(Operation::ReplayConnections(services));
        // A configured withdrawal delay is tuned to the routers. Only a group without one lets the
        // end of the replay end its withdrawal.
        if instances.configured_withdrawal_delay(group).is_zero() {
            self.waiting.insert(id, group.to_owned());
        }
    }

    /// Lets a planned move continue, if it was waiting for operation `id`.
    pub(super) fn on_completed(&mut self, cx: &mut Context, id: OperationId) {
        if let Some(group) = self.waiting.remove(&id) {
            cx.push_holder_event(holder::Event::Withdrawn(group));
        }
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
