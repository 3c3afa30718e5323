//! The members, from their registration to their removal.

use super::error::{CommandError, Result};
use super::types::{Member, State};
use crate::address::MeshAddress;
use crate::command::{Leadership, NewMember, NodeId, Outcome, Role, TieBreakerChoice};
use crate::setting::{KeyHash, SettingId};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

impl State {
    /// Whether `node` is a member that an operator has drained.
    pub fn is_drained(&self, node: NodeId) -> bool {
        self.members.get(&node).is_some_and(|member| member.drained)
    }

    /// Whether `node` is a member with this `role`.
    pub fn has_role(&self, node: NodeId, role: Role) -> bool {
        let member = self.members.get(&node);
        member.is_some_and(|member| member.role == role)
    }

    /// Whether `node` is a member whose process with this `incarnation` has registered.
    pub fn is_registered(&self, node: NodeId, incarnation: u64) -> bool {
        let member = self.members.get(&node);
        member.is_some_and(|member| member.incarnation == incarnation)
    }

    /// Whether this state is at least as recent as the start of `node` with this `incarnation`. A
    /// node that replays its log after a restart passes through older states.
    pub fn includes_start(&self, node: NodeId, incarnation: u64) -> bool {
        let member = self.members.get(&node);
        member.is_some_and(|member| member.incarnation >= incarnation)
    }

    /// Whether the cluster consists of two directors.
    pub fn is_pair(&self) -> bool {
        self.members.len() == 2
            && self
                .members
                .values()
                .all(|member| member.role == Role::Director)
    }

    /// Returns the other director, if `node` is one of a pair.
    pub fn peer_of(&self, node: NodeId) -> Option<NodeId> {
        if !self.is_pair() || !self.members.contains_key(&node) {
            return None;
        }

        self.members.keys().copied().find(|member| *member != node)
    }

    /// Whether this state describes a pair that `later` does not continue with the same directors
    /// and the same tie-breaker.
    pub fn is_ended_pair(&self, later: &Self) -> bool {
        let is_unchanged =
            self.members.keys().eq(later.members.keys()) && self.tie_breaker == later.tie_breaker;
        self.is_pair() && !is_unchanged
    }

    /// Returns the address that a director of a pair must reach in order to serve without its peer.
    pub fn active_tie_breaker(&self) -> Option<IpAddr> {
        let address = self.tie_breaker?;
        self.is_pair().then_some(address)
    }

    /// The address of the tie-breaker, even if it is suspended or has no effect.
    pub fn chosen_tie_breaker(&self) -> Option<IpAddr> {
        self.tie_breaker.or(self.suspended_tie_breaker)
    }

    /// The tie-breaker that comes into force once both directors of a pair have tested it. It was
    /// chosen at the founding, or a recovery has suspended it.
    pub fn pending_tie_breaker(&self) -> Option<TieBreakerChoice> {
        let suspended = self.suspended_tie_breaker.map(TieBreakerChoice::Address);
        suspended.or(self.founding_tie_breaker)
    }

    /// Whether a tie-breaker is set or pending.
    pub fn has_tie_breaker(&self) -> bool {
        self.tie_breaker.is_some() || self.pending_tie_breaker().is_some()
    }

    pub(super) fn set_tie_breaker(&mut self, address: Option<IpAddr>) {
        self.founding_tie_breaker = None;
        self.tie_breaker = address;
        self.suspended_tie_breaker = None;
    }

    /// The keys of the members that have been removed or replaced.
    pub fn removed_keys(&self) -> BTreeSet<KeyHash> {
        let members = self.revocations.members.iter();
        members.map(|(_, key)| *key).collect()
    }

    /// Whether [`Command::Revoke`](crate::command::Command::Revoke) has revoked `digest`.
    pub fn is_revoked(&self, digest: &KeyHash) -> bool {
        self.revocations.keys.contains(digest)
    }

    pub(super) fn revoke(&mut self, digest: KeyHash) {
        Arc::make_mut(&mut self.revocations).keys.insert(digest);
    }

    /// Looks up a member by name.
    pub fn member_named(&self, name: &str) -> Option<NodeId> {
        self.members
            .iter()
            .find(|(_, member)| member.name == name)
            .map(|(id, _)| *id)
    }

    /// The name of `node` for messages, or its ID if it is not a member.
    pub fn node_name(&self, node: NodeId) -> String {
        match self.members.get(&node) {
            Some(member) => member.name.clone(),
            None => node.to_string(),
        }
    }

    /// Returns the member that a reinstalled machine with `name` and `role` may replace. A member
    /// with a session may still be serving VIPs.
    pub fn replaceable_member(&self, name: &str, role: Role) -> Option<NodeId> {
        let node = self.member_named(name)?;
        (self.members[&node].role == role && !self.has_session(node)).then_some(node)
    }

    /// The highest node ID that has been assigned.
    pub fn last_node(&self) -> NodeId {
        NodeId(self.last_node)
    }

    /// Whether `node` is a former member.
    pub fn was_removed(&self, node: NodeId) -> bool {
        node.0 <= self.last_node && !self.members.contains_key(&node)
    }

    /// Whether another log has removed `node`, which stays a member until its last session ends.
    /// Nobody may connect to it.
    pub fn is_being_removed(&self, node: NodeId) -> bool {
        let member = self.members.get(&node);
        member.is_some_and(|member| self.revocations.members.contains(&(node, member.key)))
    }

    fn member_mut(&mut self, node: NodeId) -> Result<&mut Member> {
        self.members
            .get_mut(&node)
            .ok_or(CommandError::UnknownMember)
    }

    pub(super) fn add_member(&mut self, member: &NewMember) -> NodeId {
        self.last_node += 1;
        let node = NodeId(self.last_node);
        self.members.insert(node, member.clone().into());
        node
    }

    pub(super) fn register(
        &mut self,
        node: NodeId,
        incarnation: u64,
        rack: &str,
        address: &MeshAddress,
    ) -> Result {
        let member = self.member_mut(node)?;
        if incarnation < member.incarnation {
            return Err(stale_incarnation(member, incarnation));
        }
        if incarnation == member.incarnation {
            return Err(CommandError::AlreadyRegistered(member.name.clone()));
        }

        member.incarnation = incarnation;
        member.attempt = 0;
        rack.clone_into(&mut member.rack);
        member.address.clone_from(address);
        member.rejoining = false;
        member.stopping = false;

        self.withdraw_standby(node);
        Ok(Outcome::Done)
    }

    /// The process repeats the command until it is demoted, so its own incarnation is accepted.
    pub(super) fn rejoin(
        &mut self,
        node: NodeId,
        incarnation: u64,
        address: &MeshAddress,
        index: u64,
        leadership: Leadership,
    ) -> Result {
        let member = self.member_mut(node)?;
        if incarnation < member.incarnation {
            return Err(stale_incarnation(member, incarnation));
        }

        member.incarnation = incarnation;
        member.address.clone_from(address);
        member.rejoining = true;

        Ok(Outcome::Rejoining(index, leadership))
    }

    pub(super) fn announce_stop(&mut self, node: NodeId, incarnation: u64) -> Result {
        let member = self.member_mut(node)?;
        if incarnation != member.incarnation {
            return Err(stale_incarnation(member, incarnation));
        }

        member.stopping = true;
        Ok(Outcome::Done)
    }

    pub(super) fn replace_key(&mut self, node: NodeId, key: KeyHash) -> Result {
        let previous = self.member_mut(node)?.key;
        if key == previous {
            return Ok(Outcome::Done);
        }
        if self.revocations.keys.contains(&key) || self.is_being_removed(node) {
            return Err(CommandError::RevokedKey);
        }

        self.member_mut(node)?.key = key;
        Arc::make_mut(&mut self.revocations).keys.insert(previous);
        Ok(Outcome::Done)
    }

    pub(super) fn drain(&mut self, node: NodeId, drained: bool) -> Result {
        let member = self.member_mut(node)?;
        member.drained = drained;

        if drained {
            for group in self.groups.values_mut() {
                if group.pinned == Some(node) {
                    Arc::make_mut(group).pinned = None;
                }
            }
        }

        Ok(Outcome::Done)
    }

    pub(super) fn remove(&mut self, node: NodeId) -> Result {
        let member = self.members.get(&node).ok_or(CommandError::UnknownMember)?;
        if self.has_session(node) {
            return Err(CommandError::SessionOpen {
                node: member.name.clone(),
            });
        }
        if self.members.len() == 1 {
            return Err(CommandError::LastMember {
                node: member.name.clone(),
            });
        }

        let was_director = member.role == Role::Director;
        self.revoke_member(node);

        // A director knows the secrets of the tokens that it has created, and receives the secret
        // of any token that lists it.
        if was_director {
            self.invitations
                .retain(|_, invitation| invitation.remaining() == 0);
        }

        Ok(Outcome::Done)
    }

    /// Removes the members that [are being removed](Self::is_being_removed) and have no session.
    pub(super) fn complete_removals(&mut self) {
        let mut members = self.members.keys().copied();
        let is_due = |node: &NodeId| self.is_being_removed(*node) && !self.has_session(*node);
        if let Some(node) = members.find(is_due)
            && self.remove(node).is_ok()
        {
            self.complete_removals();
        }
    }

    /// Deletes `node` from the members, and records that for the other logs.
    pub(super) fn revoke_member(&mut self, node: NodeId) {
        let Some(member) = self.members.remove(&node) else {
            return;
        };

        let revocations = Arc::make_mut(&mut self.revocations);
        revocations.keys.insert(member.key);
        revocations.members.insert((node, member.key));
        Arc::make_mut(&mut self.provenance).remove(&SettingId::Drain(node));
    }
}

fn stale_incarnation(member: &Member, incarnation: u64) -> CommandError {
    CommandError::StaleIncarnation {
        name: member.name.clone(),
        incarnation,
        registered: member.incarnation,
    }
}
