//! Follows the moves that the end of a pin or of a drain causes. The leader decides on them by the
//! priorities, so the command cannot know whether there will be any.

use super::client_checks::MoveCommand;
use super::{AdminError, CommandHandler};
use hamesh_model::text::summarize_names;
use hamesh_state::command::{GroupName, public_name};
use hamesh_state::state::State;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::timeout;

/// How long a command waits for the first move to begin.
const MOVE_START_TIMEOUT: Duration = Duration::from_secs(2);

impl CommandHandler {
    /// Waits for those `groups` that leave the holder which they have in `before`, and verifies them.
    /// Returns the response of `command`, which is its `summary` and the holders of `groups`.
    pub(super) async fn follow_returns(
        &self,
        command: MoveCommand<'_>,
        before: &State,
        groups: &BTreeSet<GroupName>,
        summary: String,
    ) -> Result<String, AdminError> {
        if groups.is_empty() {
            return Ok(summary);
        }

        let has_moved =
            |state: &State, group: &str| state.holder_node(group) != before.holder_node(group);
        let is_moving = |state: &State, group: &str| {
            let transfer = state.groups.get(group).and_then(|group| group.transfer());
            transfer.is_some() || (has_moved(state, group) && state.holder(group).is_none())
        };

        let first_move = self.wait_until(|view, _| {
            let mut groups = groups.iter();
            groups.any(|group| is_moving(&view.state, group) || has_moved(&view.state, group))
        });
        timeout(MOVE_START_TIMEOUT, first_move).await.ok();
        self.wait_until(|view, _| !groups.iter().any(|group| is_moving(&view.state, group)))
            .await;

        let after = self.cluster.state();
        if let Some(group) = groups.iter().find(|group| is_moving(&after, group)) {
            return Err(AdminError::MoveTimedOut {
                vip: group.clone(),
                reason: format!("{summary}, but the next holder has not taken over"),
            });
        }

        let tested = self.list_tested_vips(before, |group, _| {
            groups.contains(group) && has_moved(&after, group)
        });
        let summary = format!("{summary}. {}", describe_holders(&after, groups));
        self.verify_move(command, &tested, summary).await
    }
}

/// Names the holders of `groups`, as in `lb1 holds web; lb2 holds db`.
fn describe_holders(state: &State, groups: &BTreeSet<GroupName>) -> String {
    let mut held = BTreeMap::<_, Vec<_>>::new();
    for group in groups {
        let holder = state.holder_node(group).map(|node| state.node_name(node));
        held.entry(holder)
            .or_default()
            .push(public_name(group).to_owned());
    }

    let phrases = held.iter().map(|(holder, names)| {
        let holder = holder.as_deref().unwrap_or("No director");
        format!("{holder} holds {}", summarize_names(names))
    });
    phrases.collect::<Vec<_>>().join("; ")
}
