//! Invitations, and the joins that use them.

use super::error::{CommandError, Result};
use super::types::{Invitation, State};
use crate::command::{InvitationId, NewMember, NodeId, Outcome, WallTime};
use std::time::Duration;

/// A join deletes the invitations that expired longer ago than this.
const INVITATION_RETENTION: Duration = Duration::from_hours(7 * 24);

impl State {
    /// Returns the invitations that can admit a node at `now`.
    pub fn open_invitations(
        &self,
        now: WallTime,
    ) -> impl Iterator<Item = (&InvitationId, &Invitation)> {
        self.invitations.iter().filter(move |(_, invitation)| {
            invitation.remaining() > 0 && now < invitation.expires_at
        })
    }

    /// Returns the member with `key` that has joined with `invitation`.
    pub fn admitted_with(&self, invitation: &Invitation, key: [u8; 32]) -> Option<NodeId> {
        invitation.used_by.iter().copied().find(|node| {
            self.members
                .get(node)
                .is_some_and(|member| member.key == key)
        })
    }

    pub(super) fn invite(&mut self, id: InvitationId, invitation: Invitation) -> Result {
        // An identical invitation is a retry after a lost response.
        let stored = self
            .invitations
            .entry(id)
            .or_insert_with(|| invitation.clone());

        if *stored == invitation {
            Ok(Outcome::Done)
        } else {
            Err(CommandError::DuplicateInvitation)
        }
    }

    pub(super) fn revoke_invitation(&mut self, id: InvitationId) -> Result {
        if let Some(invitation) = self.invitations.get(&id)
            && invitation.remaining() == 0
        {
            return Err(CommandError::InvitationUsed);
        }

        self.invitations.remove(&id);
        Ok(Outcome::Done)
    }

    pub(super) fn join(&mut self, id: InvitationId, member: &NewMember, at: WallTime) -> Result {
        let invitation = self
            .invitations
            .get(&id)
            .ok_or(CommandError::UnknownInvitation)?;

        if let Some(node) = self.admitted_with(invitation, member.key) {
            let is_retry = self.members[&node].name == member.name;
            return if is_retry {
                Ok(Outcome::Joined(node))
            } else {
                Err(CommandError::InvitationUsed)
            };
        }

        if invitation.remaining() == 0 {
            return Err(CommandError::InvitationUsed);
        }
        if at >= invitation.expires_at {
            return Err(CommandError::InvitationExpired);
        }
        if member.role != invitation.role {
            return Err(CommandError::WrongRole {
                invited: invitation.role,
                requested: member.role,
            });
        }

        if self.member_named(&member.name).is_some() {
            let previous = self.replaceable_member(&member.name, member.role);
            let previous = previous.ok_or_else(|| CommandError::NameInUse(member.name.clone()))?;
            self.revoke_member(previous);
        }

        let node = self.add_member(member);
        if let Some(invitation) = self.invitations.get_mut(&id) {
            invitation.used_by.push(node);
        }

        self.invitations.retain(|_, invitation| {
            invitation.expires_at.saturating_add(INVITATION_RETENTION) > at
        });

        Ok(Outcome::Joined(node))
    }
}
