//! Granting, amending, transferring and releasing a group.

use super::error::{CommandError, Result, apply_each};
use super::groups::remove_candidate;
use super::types::{Grant, Group, State};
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
        if group.successor.is_some() {
            return Err(CommandError::TransferInProgress(name.into()));
        }

        match &mut Arc::make_mut(group).holder {
            Some(holder) if holder.since == since => {
                holder.since = index;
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
        let token = self.token_at(index);
        let mut prepared = false;

        for Handover {
            group: name,
            to,
            cause,
        } in successors
        {
            if let Some(definition) = self.successor_definition(name, sid, *to).cloned()
                && let Some(group) = self.groups.get_mut(name)
            {
                let group = Arc::make_mut(group);
                group.transfer_cause = Some(*cause);
                group.successor = Some(Grant {
                    sid: *to,
                    token,
                    since: index,
                    definition,
                });
                prepared = true;
            }
        }

        if prepared {
            Ok(Outcome::Done)
        } else {
            Err(CommandError::NoSuccessor {
                node: self.session_owner(sid),
            })
        }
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

        let (sid, to) = if let Some(holder) = token_owner(group.holder.as_ref(), token) {
            // A successor takes precedence over `to`.
            let to = if group.successor.is_none() { to } else { None };
            promote_successor(Arc::make_mut(group), index);
            self.releases.record(index, name.clone(), token, cause);
            (holder, to)
        } else if let Some(successor) = token_owner(group.successor.as_ref(), token) {
            take_successor(Arc::make_mut(group));
            (successor, None)
        } else {
            return Err(CommandError::StaleToken(token));
        };

        // A release also ends the candidacy, unless the session is to be granted the group again.
        if to != Some(sid)
            && let Some(session) = self.sessions.get(&sid)
        {
            remove_candidate(group, sid, session.node);
        }

        self.remove_group_if_empty(name);
        Ok(to)
    }
}

/// The session of `grant`, if that grant has `token`.
fn token_owner(grant: Option<&Grant>, token: FencingToken) -> Option<SessionId> {
    let grant = grant?;
    (grant.token == token).then_some(grant.sid)
}

/// Ends the current grant. The successor, if any, becomes the holder.
pub(super) fn promote_successor(group: &mut Group, index: u64) {
    group.holder = take_successor(group).map(|successor| Grant {
        since: index,
        ..successor
    });
}

/// Ends the transfer of `group`, and returns the successor's grant.
pub(super) fn take_successor(group: &mut Group) -> Option<Grant> {
    group.transfer_cause = None;
    group.successor.take()
}
