//! Granting, amending, transferring and releasing a group.

use super::error::{CommandError, Result, apply_each};
use super::groups::remove_candidate;
use super::types::{Grant, Group, State, Succession};
use crate::cause::ReleaseCause;
use crate::command::{
    FencingToken, GroupDefinition, GroupName, Handover, Outcome, Release, SessionId,
};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

impl State {
    /// Grants each group whose grantee is eligible. Fails only if nothing was granted, with the
    /// error of the last group.
    pub(super) fn grant(&mut self, grants: &[(GroupName, SessionId)], index: u64) -> Result {
        // Computed once, to avoid a scan of all groups for each grant.
        let mut held: BTreeMap<IpAddr, GroupName> = self
            .held_addresses()
            .into_iter()
            .map(|(address, group)| (address, group.clone()))
            .collect();

        apply_each(grants, |(group, sid)| {
            let ineligible = self.ineligible_reason_with(group, *sid, |address| held.get(&address));
            if let Some(error) = ineligible {
                return Err(error);
            }

            self.set_holder(group, *sid, index)?;
            if let Some(holder) = self.holder(group) {
                for address in &holder.definition.addresses {
                    held.insert(*address, group.clone());
                }
            }

            Ok(Outcome::Done)
        })
    }

    /// Like [`Self::grant`], but never fails. A group with an ineligible grantee stays free.
    pub(super) fn grant_if_possible(
        &mut self,
        grants: &[(GroupName, SessionId)],
        index: u64,
    ) -> Outcome {
        if grants.is_empty() {
            return Outcome::Done;
        }

        self.grant(grants, index).unwrap_or(Outcome::Done)
    }

    /// The caller must check that `sid` is eligible.
    fn set_holder(&mut self, name: &GroupName, sid: SessionId, index: u64) -> Result {
        let token = self.token_at(index);
        let group = self
            .groups
            .get_mut(name)
            .ok_or_else(|| CommandError::UnknownGroup(name.into()))?;
        if let Some(holder) = group.holder.as_ref().map(|holder| holder.sid) {
            return Err(CommandError::GroupHeld {
                group: name.clone(),
                holder: self.session_owner(holder),
            });
        }

        let Some(candidate) = group.candidates.get(&sid) else {
            return Err(self.not_candidate(sid, name));
        };

        let definition = candidate.definition.clone();
        Arc::make_mut(group).holder = Some(Grant {
            sid,
            token,
            since: index,
            required_index: index,
            definition,
        });

        Ok(Outcome::Done)
    }

    pub(super) fn amend(
        &mut self,
        name: &str,
        since: u64,
        definition: &GroupDefinition,
        index: u64,
    ) -> Result {
        let conflict =
            self.address_conflict(name, definition, |address| self.group_holding(address));
        if let Some(error) = conflict {
            return Err(error);
        }

        let group = self
            .groups
            .get_mut(name)
            .ok_or_else(|| CommandError::UnknownGroup(name.into()))?;

        // An heir whose log lacks this entry would serve the old addresses.
        let has_outdated_heir = group
            .heir()
            .is_some_and(|heir| heir.definition != *definition);
        if group.transfer().is_some() || has_outdated_heir {
            return Err(CommandError::SuccessorExists(name.into()));
        }

        match &mut Arc::make_mut(group).holder {
            Some(holder) if holder.since == since => {
                holder.since = index;
                holder.required_index = index;
                holder.definition = definition.clone();
                Ok(Outcome::Done)
            }
            Some(_) | None => Err(CommandError::StaleAmendment(name.into())),
        }
    }

    pub(super) fn prepare_transfer(
        &mut self,
        sid: SessionId,
        successors: &[Handover],
        index: u64,
    ) -> Result {
        let mut prepared = false;
        for Handover { group, to, cause } in successors {
            let succession = Succession::Transfer(*cause);
            let result = self.name_successor(group, sid, *to, succession, index);
            prepared |= result.is_ok();
        }

        if prepared {
            Ok(Outcome::Done)
        } else {
            Err(CommandError::NoSuccessor {
                node: self.session_owner(sid),
            })
        }
    }

    /// Makes `to` the successor of the holder `from`.
    ///
    /// It receives a new token, unless it is the heir of a stopping holder. That holder does not wait
    /// for this entry, so its heir may already be serving.
    ///
    /// An heir remains the [`Group::lapse_successor`], because the holder may fail in the transfer.
    pub(super) fn name_successor(
        &mut self,
        name: &str,
        from: SessionId,
        to: SessionId,
        succession: Succession,
        index: u64,
    ) -> Result {
        let heir = self.heir(name);
        let named_at = heir.map_or(index, |heir| heir.required_index);
        let is_stopping = succession == Succession::Transfer(ReleaseCause::Stopped);
        let token = match heir {
            Some(heir) if is_stopping => heir.token,
            Some(_) | None => self.token_at(index),
        };

        let definition = self
            .successor_definition(name, from, to, succession)
            .cloned();
        let Some((definition, group)) = definition.zip(self.groups.get_mut(name)) else {
            return Err(CommandError::NoSuccessor {
                node: self.session_owner(from),
            });
        };

        let group = Arc::make_mut(group);
        group.succession = Some(succession);
        group.successor = Some(Grant {
            sid: to,
            token,
            since: index,
            required_index: named_at,
            definition,
        });
        Ok(Outcome::Done)
    }

    /// Ends each grant that is still current, and then grants the freed groups.
    ///
    /// In this order, an entry cannot end a grant that it has made, and then issue its token again.
    pub(super) fn release(&mut self, releases: &[Release], index: u64) -> Result {
        let mut grants = Vec::new();
        apply_each(releases, |release| {
            if let Some(to) = self.end_grant(release, index)? {
                grants.push((release.group.clone(), to));
            }
            Ok(Outcome::Done)
        })?;

        self.releases.forget_old(index);
        Ok(self.grant_if_possible(&grants, index))
    }

    /// Ends one grant. Returns the requested next holder, if the group has become free.
    fn end_grant(&mut self, release: &Release, index: u64) -> Result<Option<SessionId>> {
        let Release {
            group: ref name,
            token,
            to,
            cause,
        } = *release;
        let group = self
            .groups
            .get_mut(name)
            .ok_or_else(|| CommandError::UnknownGroup(name.into()))?;

        let sid = if let Some(holder) = token_owner(group.holder.as_ref(), token) {
            promote_successor(Arc::make_mut(group), index);
            self.releases.record(index, name.clone(), token, cause);
            holder
        } else if let Some(successor) = token_owner(group.successor.as_ref(), token) {
            take_successor(Arc::make_mut(group));
            successor
        } else {
            return Err(CommandError::StaleToken(token));
        };
        let is_free = group.holder.is_none();

        // A release also ends the candidacy, unless the session is to be granted the group again.
        if to != Some(sid)
            && let Some(session) = self.sessions.get(&sid)
        {
            remove_candidate(group, sid, session.node);
        }

        self.remove_group_if_empty(name);
        Ok(to.filter(|_| is_free))
    }
}

/// The session of `grant`, if that grant has `token`.
pub(super) fn token_owner(grant: Option<&Grant>, token: FencingToken) -> Option<SessionId> {
    let grant = grant?;
    (grant.token == token).then_some(grant.sid)
}

/// Ends the current grant. The successor, if any, becomes the holder.
pub(super) fn promote_successor(group: &mut Group, index: u64) {
    group.holder = take_successor(group).map(|successor| Grant {
        since: index,
        required_index: index,
        ..successor
    });
}

/// Like [`promote_successor`], at the end of the holder's session. An heir learns of that from the
/// voters, so it need not apply this entry.
pub(super) fn promote_after_session(group: &mut Group, index: u64) {
    let named_at = group.heir().map(|heir| heir.required_index);
    promote_successor(group, index);

    if let (Some(holder), Some(named_at)) = (&mut group.holder, named_at) {
        holder.required_index = named_at;
    }
}

/// Removes the successor of `group`, and returns its grant.
pub(super) fn take_successor(group: &mut Group) -> Option<Grant> {
    group.succession = None;
    group.successor.take()
}
