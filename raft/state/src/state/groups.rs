//! Lookups of VIP groups, and changes to their candidates and pins.

use super::error::{CommandError, Result, apply_each};
use super::types::{Candidate, Grant, Group, State};
use crate::cause::ReleaseCause;
use crate::command::{
    Declaration, FencingToken, GroupName, NodeId, Outcome, SessionId, anycast_group,
};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

impl State {
    /// The groups that may have been added, changed or removed since `previous`, in the order of
    /// their names.
    ///
    /// This compares pointers, so it is much faster than a lookup of each group. After a snapshot
    /// it returns all groups.
    pub fn changed_groups<'a>(&'a self, previous: &'a Self) -> Vec<&'a GroupName> {
        let mut changed = Vec::new();
        let mut old = previous.groups.iter().peekable();

        for (name, group) in &self.groups {
            while let Some((removed, _)) = old.next_if(|(old_name, _)| *old_name < name) {
                changed.push(removed);
            }

            let same_name = old.next_if(|(old_name, _)| *old_name == name);
            if same_name.is_none_or(|(_, old_group)| !Arc::ptr_eq(old_group, group)) {
                changed.push(name);
            }
        }

        changed.extend(old.map(|(removed, _)| removed));
        changed
    }

    /// The groups whose holder has another token than in `previous`, in the order of their names.
    /// This includes the groups that have gained or lost their holder.
    pub fn changed_holders<'a>(
        &'a self,
        previous: &'a Self,
    ) -> impl Iterator<Item = &'a GroupName> {
        let token = |state: &Self, group: &str| state.holder(group).map(|grant| grant.token);
        self.changed_groups(previous)
            .into_iter()
            .filter(move |group| token(self, group) != token(previous, group))
    }

    /// Returns the current grant of `group`.
    pub fn holder(&self, group: &str) -> Option<&Grant> {
        self.groups.get(group)?.holder.as_ref()
    }

    /// Returns the grant that follows the current one: that of a transfer, or of an heir.
    pub fn successor(&self, group: &str) -> Option<&Grant> {
        self.groups.get(group)?.successor.as_ref()
    }

    /// Returns the pending grant of `group` during a transfer.
    pub fn transfer(&self, group: &str) -> Option<&Grant> {
        self.groups.get(group)?.transfer()
    }

    /// Returns the node that holds `group`.
    pub fn holder_node(&self, group: &str) -> Option<NodeId> {
        self.session_node(self.holder(group)?.sid)
    }

    /// Returns the groups that `sid` holds.
    pub fn held_by(&self, sid: SessionId) -> impl Iterator<Item = (&GroupName, &Grant)> {
        self.holders().filter(move |(_, holder)| holder.sid == sid)
    }

    /// Returns the sessions that hold a group, or receive one in a transfer.
    pub fn grantees(&self) -> BTreeSet<SessionId> {
        let mut grantees = BTreeSet::new();
        for group in self.groups.values() {
            let grants = group.holder.iter().chain(group.transfer());
            grantees.extend(grants.map(|grant| grant.sid));
        }

        grantees
    }

    pub(super) fn holders(&self) -> impl Iterator<Item = (&GroupName, &Grant)> {
        self.groups
            .iter()
            .filter_map(|(name, group)| Some((name, group.holder.as_ref()?)))
    }

    /// Returns how many groups `node` holds.
    pub fn count_held_groups(&self, node: NodeId) -> usize {
        self.groups
            .keys()
            .filter(|group| self.holder_node(group) == Some(node))
            .count()
    }

    /// Maps each held address to its group. For an anycast address, or a link-local one on several
    /// links, that is any of the groups that hold it.
    pub fn held_addresses(&self) -> BTreeMap<IpAddr, &GroupName> {
        self.holders()
            .flat_map(|(name, holder)| {
                holder
                    .definition
                    .addresses
                    .iter()
                    .map(move |address| (*address, name))
            })
            .collect()
    }

    pub(super) fn group_holding(&self, address: IpAddr) -> Option<&GroupName> {
        self.holders()
            .find(|(_, holder)| holder.definition.addresses.contains(&address))
            .map(|(name, _)| name)
    }

    /// Why the grant of `group` with `token` ended. Known only for the last two grants that have
    /// ended recently.
    pub fn release_cause(&self, group: &str, token: FencingToken) -> Option<ReleaseCause> {
        self.releases.cause(group, token)
    }

    /// Returns the candidacy that `sid` has declared for `group`.
    pub fn candidate(&self, group: &str, sid: SessionId) -> Option<&Candidate> {
        self.groups.get(group)?.candidates.get(&sid)
    }

    /// Returns the newest session of `node` that is a candidate for `group`.
    pub fn candidate_on(&self, group: &str, node: NodeId) -> Option<SessionId> {
        let on_node = |sid: &&SessionId| {
            self.sessions
                .get(sid)
                .is_some_and(|session| session.node == node)
        };

        let candidates = &self.groups.get(group)?.candidates;
        candidates.keys().rfind(on_node).copied()
    }

    /// Whether `group` is pinned to `node`.
    pub fn is_pinned(&self, group: &str, node: NodeId) -> bool {
        self.groups
            .get(group)
            .is_some_and(|group| group.pinned == Some(node))
    }

    /// Returns the groups of the anycast instance `vip`, one per director. Those with a holder are
    /// announced.
    pub fn anycast_groups(
        &self,
        vip: &str,
    ) -> impl Iterator<Item = (&GroupName, &Group)> + use<'_> {
        let prefix = anycast_group(vip, "");
        let following = self.groups.range(prefix.clone()..);
        following
            .take_while(move |(name, _)| name.starts_with(&prefix))
            .map(|(name, group)| (name, &**group))
    }

    pub(super) fn declare_candidacies(
        &mut self,
        sid: SessionId,
        declarations: &[Declaration],
    ) -> Result {
        let session = self.sessions.get(&sid).ok_or(CommandError::SessionEnded)?;
        if session.is_fenced() {
            return Err(CommandError::SessionFenced {
                node: self.session_owner(sid),
            });
        }

        for declaration in declarations {
            let candidate = Candidate {
                definition: declaration.definition.clone(),
                priority: declaration.priority,
                preempt: declaration.preempt,
            };
            let group = self.groups.entry(declaration.group.clone()).or_default();
            Arc::make_mut(group).candidates.insert(sid, candidate);
        }

        Ok(Outcome::Done)
    }

    pub(super) fn withdraw_candidacies(&mut self, sid: SessionId, names: &[GroupName]) -> Result {
        apply_each(names, |name| self.withdraw_candidacy(sid, name))
    }

    fn withdraw_candidacy(&mut self, sid: SessionId, name: &str) -> Result {
        let session = self.sessions.get(&sid).ok_or(CommandError::SessionEnded)?;
        let group = self
            .groups
            .get_mut(name)
            .ok_or_else(|| CommandError::UnknownGroup(name.into()))?;

        let removed = remove_candidate(group, sid, session.node);
        if removed.is_none() {
            return Err(self.not_candidate(sid, name));
        }

        self.remove_group_if_empty(name);
        Ok(Outcome::Done)
    }

    /// Withdraws the candidacies of `node`, except for the groups that are granted or pinned to it.
    ///
    /// A new process that resumes a session may not request the withdrawn groups yet. It would then
    /// release a grant of one of them.
    pub(super) fn withdraw_standby(&mut self, node: NodeId) {
        for (sid, session) in &self.sessions {
            if session.node != node {
                continue;
            }

            for group in self.groups.values_mut() {
                let mut grants = group.holder.iter().chain(group.transfer());
                let is_granted = grants.any(|grant| grant.sid == *sid);
                if !is_granted && group.pinned != Some(node) {
                    remove_candidate(group, *sid, node);
                }
            }
        }

        self.remove_empty_groups();
    }

    pub(super) fn pin(&mut self, name: &GroupName, node: Option<NodeId>) -> Result {
        if let Some(node) = node {
            self.check_pin(name, node)?;
        }

        // A group without a candidate has no pin to remove.
        if let Some(group) = self.groups.get_mut(name) {
            Arc::make_mut(group).pinned = node;
        }
        Ok(Outcome::Done)
    }

    pub(super) fn remove_empty_groups(&mut self) {
        self.groups.retain(|_, group| !is_empty(group));
    }

    pub(super) fn remove_group_if_empty(&mut self, name: &str) {
        if self.groups.get(name).is_some_and(|group| is_empty(group)) {
            self.groups.remove(name);
        }
    }
}

fn is_empty(group: &Group) -> bool {
    group.holder.is_none() && group.candidates.is_empty()
}

/// Removes the candidacy of `sid`, and with it any pin to its `node`.
pub(super) fn remove_candidate(
    group: &mut Arc<Group>,
    sid: SessionId,
    node: NodeId,
) -> Option<Candidate> {
    if !group.candidates.contains_key(&sid) {
        return None;
    }

    let group = Arc::make_mut(group);
    if group.pinned == Some(node) {
        group.pinned = None;
    }

    group.candidates.remove(&sid)
}
