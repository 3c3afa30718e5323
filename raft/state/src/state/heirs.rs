//! Heirs: successors that are named in advance, so that a failover needs no log entry.

use super::error::{CommandError, Result, apply_each};
use super::grants::{promote_successor, token_owner};
use super::types::{Grant, State, Succession};
use crate::command::{FencingToken, GroupName, HeirChoice, Outcome, SessionId};
use std::sync::Arc;

/// A group that a session serves if the lease of its holder lapses.
#[derive(Clone, Copy, Debug)]
pub struct Inheritance<'a> {
    /// The name of the group.
    pub group: &'a GroupName,
    /// The current grant.
    pub holder: &'a Grant,
    /// The heir's grant.
    pub heir: &'a Grant,
}

impl State {
    /// Returns the heir's grant of `group`. The heir may be dismissed.
    pub fn heir(&self, group: &str) -> Option<&Grant> {
        self.groups.get(group)?.heir()
    }

    /// Returns the grant that may take effect when the lease of the holder of `group` lapses.
    pub fn lapse_successor(&self, group: &str) -> Option<&Grant> {
        self.groups.get(group)?.lapse_successor()
    }

    /// Returns the groups whose heir is `sid`, including those that are being transferred to it.
    pub fn inheritances(&self, sid: SessionId) -> impl Iterator<Item = Inheritance<'_>> {
        self.groups.iter().filter_map(move |(name, group)| {
            Some(Inheritance {
                group: name,
                holder: group.holder.as_ref()?,
                heir: group.lapse_successor().filter(|heir| heir.sid == sid)?,
            })
        })
    }

    /// Ends the grant of `group`, whose heir has served under `token`, as a later entry will. That
    /// heir becomes the holder, unless it has given up the token.
    ///
    /// This is for a copy of the state that reports who serves. No decision may be based on it.
    pub fn anticipate_promotion(&mut self, group: &str, token: FencingToken, applied: u64) {
        // A transfer to the heir replaces its token, and the heir claims the new one at once.
        let is_replaced = self
            .transfer(group)
            .is_some_and(|transfer| self.token_at(transfer.required_index) == token);

        let Some(group) = self.groups.get_mut(group) else {
            return;
        };

        let group = Arc::make_mut(group);
        if is_replaced || token_owner(group.successor.as_ref(), token).is_some() {
            promote_successor(group, applied);
        } else {
            group.holder = None;
        }
    }

    pub(super) fn choose_heirs(&mut self, choices: &[HeirChoice], index: u64) -> Result {
        apply_each(choices, |choice| match choice.heir {
            Some(heir) => self.name_heir(&choice.group, choice.token, heir, index),
            None => self.dismiss_heir(&choice.group, choice.token, index),
        })
    }

    /// Names `heir` for the grant with `token`. The leader has seen only that grant acted on.
    fn name_heir(
        &mut self,
        name: &GroupName,
        token: FencingToken,
        heir: SessionId,
        index: u64,
    ) -> Result {
        let holder =
            token_owner(self.holder(name), token).ok_or(CommandError::StaleToken(token))?;
        if self.successor(name).is_some() {
            return Err(CommandError::SuccessorExists(name.clone()));
        }

        self.name_successor(name, holder, heir, Succession::Heir, index)
    }

    fn dismiss_heir(&mut self, name: &str, token: FencingToken, index: u64) -> Result {
        let group = self
            .groups
            .get_mut(name)
            .filter(|group| token_owner(group.successor_as(Succession::Heir), token).is_some());
        let group = Arc::make_mut(group.ok_or(CommandError::StaleToken(token))?);

        group.succession = Some(Succession::DismissedHeir);
        if let Some(heir) = &mut group.successor {
            heir.since = index;
        }
        Ok(Outcome::Done)
    }
}
