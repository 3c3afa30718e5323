//! Describes changes of the members and voters.

use super::event::NewEvent;
use super::event_code::EventCode;
use crate::problem::Severity;
use hamesh_state::ClusterView;

/// Returns an event for each node that joined, left, or gained or lost its vote between `before`
/// and `after`.
pub(super) fn membership_events(before: &ClusterView, after: &ClusterView) -> Vec<NewEvent> {
    let event =
        |code, name: &str, message: &str| NewEvent::new(code, Severity::Info, name, message);
    let old = &before.state.members;
    let new = &after.state.members;
    let old_voters = before.membership.voters();
    let new_voters = after.membership.voters();

    let mut events = Vec::new();
    for (node, member) in new {
        if !old.contains_key(node) {
            let is_replacement = before.state.member_named(&member.name).is_some();
            let verb = if is_replacement {
                "replaced its previous machine, and joined"
            } else {
                "joined"
            };
            let message = format!(
                "{verb} as a {} in rack {}, at {}",
                member.role, member.rack, member.address
            );
            events.push(event(EventCode::NodeJoined, &member.name, &message));
        }

        let was_voter = old_voters.contains(node);
        let is_voter = new_voters.contains(node);
        if is_voter && !was_voter {
            events.push(event(EventCode::VoterAdded, &member.name, "became a voter").internal());
        } else if was_voter && !is_voter {
            events.push(
                event(
                    EventCode::VoterRemoved,
                    &member.name,
                    "is no longer a voter",
                )
                .internal(),
            );
        }
    }

    for member in old.values() {
        if after.state.member_named(&member.name).is_none() {
            let message = "was removed from the cluster";
            events.push(event(EventCode::NodeRemoved, &member.name, message));
        }
    }

    events
}
