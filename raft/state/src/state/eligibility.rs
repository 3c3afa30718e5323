//! Whether a session may hold a group, take it over or be pinned to it.

use super::error::{CommandError, Result};
use super::types::{Candidate, Group, State, Succession};
use crate::command::{
    GroupDefinition, GroupName, NodeId, SessionId, may_share_addresses, split_anycast_group,
};
use std::net::IpAddr;

impl State {
    /// Returns the reason why `sid` could not be granted `group` even if it had no holder.
    pub fn ineligible_reason(&self, group: &str, sid: SessionId) -> Option<CommandError> {
        self.ineligible_reason_with(group, sid, |address| self.group_holding(address))
    }

    /// Like [`Self::ineligible_reason`], with a lookup in [`Self::held_addresses`]. Faster for many
    /// groups.
    pub fn ineligible_reason_with<'a>(
        &'a self,
        group: &str,
        sid: SessionId,
        group_holding: impl Fn(IpAddr) -> Option<&'a GroupName>,
    ) -> Option<CommandError> {
        match self.check_candidacy(group, sid) {
            Ok(candidate) => self.address_conflict(group, &candidate.definition, group_holding),
            Err(error) => Some(error),
        }
    }

    /// Returns the candidacy of `sid` if it is eligible apart from address conflicts.
    fn check_candidacy(&self, group: &str, sid: SessionId) -> Result<&Candidate> {
        let candidate = self
            .candidate(group, sid)
            .ok_or_else(|| self.not_candidate(sid, group))?;
        let session = self.sessions.get(&sid).ok_or(CommandError::SessionEnded)?;

        if session.is_fenced() {
            return Err(CommandError::SessionFenced {
                node: self.session_owner(sid),
            });
        }
        self.check_not_drained(session.node)?;
        if self.must_withdraw(group, sid) {
            return Err(CommandError::Yielding {
                node: self.session_owner(sid),
            });
        }

        Ok(candidate)
    }

    fn check_not_drained(&self, node: NodeId) -> Result<()> {
        match self.members.get(&node) {
            Some(member) if member.drained => Err(CommandError::Drained {
                node: member.name.clone(),
            }),
            Some(_) | None => Ok(()),
        }
    }

    /// Whether `sid` must leave the anycast group `group` to the other directors. False for any
    /// other group.
    ///
    /// A session is unfit if its node is drained or its priority is 0. Like an unfit holder of an
    /// exclusive group, it keeps serving until a fit one does.
    pub fn must_withdraw(&self, group: &str, sid: SessionId) -> bool {
        let Some((vip, _)) = split_anycast_group(group) else {
            return false;
        };
        let Some(own) = self.groups.get(group) else {
            return false;
        };
        if !own.candidates.contains_key(&sid) || self.is_fit(own, sid) {
            return false;
        }

        self.anycast_groups(vip).any(|(_, other)| {
            other
                .holder
                .as_ref()
                .is_some_and(|holder| self.is_fit(other, holder.sid))
        })
    }

    /// Whether `sid` is a candidate with a priority above 0, on a node that is not drained.
    fn is_fit(&self, group: &Group, sid: SessionId) -> bool {
        let member = self
            .sessions
            .get(&sid)
            .and_then(|session| self.members.get(&session.node));
        let candidate = group.candidates.get(&sid);

        member.is_some_and(|member| !member.drained)
            && candidate.is_some_and(|candidate| candidate.priority > 0)
    }

    /// The definition under which `to` can take over the group from `from`, or `None` if it cannot.
    ///
    /// It is always the holder's. A successor with another one exchanges that grant for a new one.
    pub(super) fn successor_definition(
        &self,
        name: &str,
        from: SessionId,
        to: SessionId,
        succession: Succession,
    ) -> Option<&GroupDefinition> {
        let group = self.groups.get(name)?;
        let holder = group.holder.as_ref()?;
        let candidate = group.candidates.get(&to)?;
        let is_compatible = match succession {
            Succession::Transfer(_) => group.may_move_to(candidate),
            Succession::Heir | Succession::DismissedHeir => {
                candidate.definition == holder.definition
            }
        };
        if holder.sid != from || to == from || !is_compatible {
            return None;
        }

        // No other session replaces a successor, because that may already be serving the group.
        let has_other_heir = group.heir().is_some_and(|heir| heir.sid != to);
        if group.transfer().is_some() || has_other_heir {
            return None;
        }

        // A fenced holder completes no transfer, and its heir may be serving under the old token.
        if group.heir().is_some() && self.sessions.get(&from)?.is_fenced() {
            return None;
        }

        // The successor takes over the holder's addresses, so they cannot conflict with another
        // group.
        self.check_candidacy(name, to).ok()?;

        Some(&holder.definition)
    }

    /// Fails unless `node` is an eligible candidate that holds the group or could take it over.
    pub fn check_pin(&self, name: &GroupName, node: NodeId) -> Result<()> {
        let member = self.members.get(&node).ok_or(CommandError::UnknownMember)?;
        // A drained node that has just released the group is not a candidate again yet.
        self.check_not_drained(node)?;

        let Some(sid) = self.candidate_on(name, node) else {
            return Err(CommandError::NotCandidate {
                node: member.name.clone(),
                group: name.clone(),
            });
        };
        if let Some(error) = self.ineligible_reason(name, sid) {
            return Err(error);
        }

        if let Some(group) = self.groups.get(name)
            && let Some(candidate) = group.candidates.get(&sid)
            && group
                .holder
                .as_ref()
                .is_some_and(|holder| holder.sid != sid)
            && !group.may_move_to(candidate)
        {
            return Err(CommandError::DefinitionMismatch {
                node: member.name.clone(),
                group: name.clone(),
            });
        }

        Ok(())
    }

    pub(super) fn not_candidate(&self, sid: SessionId, group: &str) -> CommandError {
        CommandError::NotCandidate {
            node: self.session_owner(sid),
            group: group.to_owned(),
        }
    }

    /// Finds an address of `definition` that is held in a group that cannot share it with `group`.
    pub(super) fn address_conflict<'a>(
        &'a self,
        group: &str,
        definition: &GroupDefinition,
        group_holding: impl Fn(IpAddr) -> Option<&'a GroupName>,
    ) -> Option<CommandError> {
        definition.addresses.iter().find_map(|&address| {
            let holder = group_holding(address)?;
            let other = self.find_rival(group, definition, address, holder)?;
            Some(CommandError::AddressHeld {
                address,
                group: other.clone(),
            })
        })
    }

    /// Returns a group that keeps `group` from holding `address` with `definition`.
    ///
    /// `holder` is any group that holds the address, as in [`Self::held_addresses`].
    pub fn find_rival<'a>(
        &'a self,
        group: &str,
        definition: &GroupDefinition,
        address: IpAddr,
        holder: &'a GroupName,
    ) -> Option<&'a GroupName> {
        let may_have_other_holders = self
            .holder(holder)
            .is_some_and(|grant| grant.definition.is_zoned(address));
        if !may_have_other_holders {
            return (!may_share_addresses(group, holder)).then_some(holder);
        }

        let (rival, _) = self.holders().find(|(name, grant)| {
            *name != group
                && grant.definition.addresses.contains(&address)
                && !grant.definition.is_on_other_links(definition, address)
        })?;
        Some(rival)
    }
}
