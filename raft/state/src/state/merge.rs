//! Carries the operators' changes from a log that ends into the log that continues.
//!
//! A rejoining director proposes [`State::changes_missing_from`] the cluster's state, and gives up
//! its own log once none is left. The rules are under "Merging two logs" in `fencing/src/safety.md`.

use super::error::Result;
use super::types::State;
use crate::command::{Command, Leadership, NodeId, Outcome};
use crate::revision::Revision;
use crate::setting::{KeyHash, Merge, Provenance, Revocations, Setting, SettingId};
use crate::version::{Position, Version};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// How many lost values of one setting are listed. Each further one displaces the oldest.
const MAX_LOST_VALUES: usize = 4;

impl State {
    /// The present value of a setting.
    pub fn setting(&self, id: &SettingId) -> Setting {
        match id {
            SettingId::Configuration => {
                let revisions = self.revisions.iter().filter(|revision| revision.has_run());
                Setting::Configuration(revisions.cloned().collect())
            }
            SettingId::TieBreaker => Setting::TieBreaker(self.chosen_tie_breaker()),
            &SettingId::Drain(node) => Setting::Drain {
                node,
                drained: self.is_drained(node),
            },
            SettingId::Servers(service) => {
                let pool = self.pools.get(service).cloned().unwrap_or_default();
                Setting::Servers {
                    service: service.clone(),
                    added: pool.operator_list(),
                    excluded: pool.excluded.clone(),
                }
            }
            SettingId::Overrides(service) => {
                let mut overrides = BTreeMap::new();
                for ((name, server), setting) in &self.server_overrides {
                    if name == service {
                        overrides.insert(*server, *setting);
                    }
                }

                let service = service.clone();
                Setting::Overrides { service, overrides }
            }
        }
    }

    /// The values that have lost against a concurrent change. Each is listed until an operator
    /// changes or confirms its setting.
    pub fn lost_settings(&self) -> impl Iterator<Item = &Setting> {
        self.provenance
            .values()
            .flat_map(|provenance| &provenance.lost)
    }

    /// Whether [`Self::lost_settings`] has a value of the setting `id`.
    pub fn has_lost_setting(&self, id: &SettingId) -> bool {
        self.lost_settings().any(|lost| lost.id() == *id)
    }

    /// Returns the commands that add the changes of this state to `other`, which belongs to the same
    /// cluster. There are none once `other` has applied them.
    pub fn changes_missing_from(&self, other: &Self) -> Vec<Command> {
        let mut commands = Vec::new();

        if !other.revocations.includes(&self.revocations) {
            let members = self.members.iter();
            let keys = members.map(|(node, member)| (*node, member.key)).collect();
            let merge = Merge::Revocations(Revocations::clone(&self.revocations), keys);
            commands.push(Command::Merge(merge.into()));
        }

        // The approvals of the added servers depend on this key.
        if let Some(key) = self.sealed_keys.last()
            && !other.sealed_keys.contains(key)
        {
            commands.push(Command::AddSealedKey(key.clone()));
        }

        let ids: BTreeSet<_> = self
            .provenance
            .keys()
            .chain(other.provenance.keys())
            .collect();
        for id in ids {
            if let &SettingId::Drain(node) = id
                && !self.shares_member(other, node)
            {
                continue;
            }

            if let Some(provenance) = self.find_missing_change(other, id) {
                let merge = Merge::Setting(self.setting(id), provenance);
                commands.push(Command::Merge(merge.into()));
            }
        }

        commands
    }

    /// Returns the provenance of the setting `id`, unless `other` includes its present value.
    fn find_missing_change(&self, other: &Self, id: &SettingId) -> Option<Provenance> {
        let mut provenance = self.provenance.get(id).cloned().unwrap_or_default();
        if !other.includes(id, &provenance.version) {
            return Some(provenance);
        }

        // A restore has undone the change that `other` has. That log may be a cluster that never
        // stopped, so the step back loses there, and is reported.
        let theirs = other.provenance.get(id)?.version.current()?;
        let is_undone = other.restored_at < self.restored_at
            && theirs.epoch < self.restored_at
            && !provenance.version.includes(theirs);
        if !is_undone {
            return None;
        }

        provenance
            .version
            .advance(Position::of_restore(self.restored_at));
        (!other.includes(id, &provenance.version)).then_some(provenance)
    }

    /// Whether the ID `node` stands for the same member in both states.
    fn shares_member(&self, other: &Self, node: NodeId) -> bool {
        let Some(own) = self.members.get(&node) else {
            return false;
        };
        let Some(theirs) = other.members.get(&node) else {
            return false;
        };

        own.key == theirs.key
            || self.revocations.keys.contains(&theirs.key)
            || other.revocations.keys.contains(&own.key)
    }

    /// Whether this state has the current change of `version`, or has knowingly replaced it.
    fn includes(&self, id: &SettingId, version: &Version) -> bool {
        let Some(position) = version.current() else {
            return true;
        };

        let own = self.provenance.get(id);
        position.epoch < self.restored_at || own.is_some_and(|own| own.version.includes(position))
    }

    /// Moves the position of the setting that `command` has just changed for an operator.
    pub(super) fn record_change(&mut self, command: &Command, index: u64, leadership: Leadership) {
        let Some(id) = changed_setting(command) else {
            return;
        };
        let Some(cluster) = &self.cluster else {
            return;
        };

        let provenance = Arc::make_mut(&mut self.provenance).entry(id).or_default();
        provenance.lost.clear();
        provenance.version.advance(Position {
            epoch: cluster.epoch.first_token,
            leadership,
            index,
        });
    }

    pub(super) fn merge(&mut self, merge: &Merge, index: u64) -> Result {
        match merge {
            Merge::Setting(value, provenance) => self.merge_setting(value, provenance, index)?,
            Merge::Revocations(revocations, keys) => self.merge_revocations(revocations, keys),
        }
        Ok(Outcome::Done)
    }

    fn merge_setting(&mut self, value: &Setting, theirs: &Provenance, index: u64) -> Result<()> {
        let id = value.id();
        if self.includes(&id, &theirs.version) {
            return Ok(());
        }

        let own = self.provenance.get(&id).cloned().unwrap_or_default();
        let own_value = self.setting(&id);
        let own_position = own.version.current();
        let is_concurrent = own_position.is_some_and(|own| !theirs.version.includes(own));
        let is_conflict = is_concurrent && !value.is_equivalent(&own_value);

        let merged = if is_concurrent && own_position > theirs.version.current() {
            if is_conflict && let Setting::Configuration(revisions) = value {
                self.revisions.record_lost(revisions);
            }
            prevail(own, theirs, is_conflict.then(|| value.clone()))
        } else if is_concurrent {
            if is_conflict && id == SettingId::Configuration {
                self.revisions.mark_current_as_lost();
            }
            self.adopt(value, index)?;
            prevail(theirs.clone(), &own, is_conflict.then_some(own_value))
        } else {
            self.adopt(value, index)?;
            let mut later = theirs.clone();
            later.version.absorb(&own.version);
            later
        };

        Arc::make_mut(&mut self.provenance).insert(id, merged);
        Ok(())
    }

    /// Puts `value` into effect at log index `index`.
    fn adopt(&mut self, value: &Setting, index: u64) -> Result<()> {
        match value {
            Setting::Configuration(revisions) => self.revisions.adopt(revisions),
            Setting::TieBreaker(address) => self.set_tie_breaker(*address),
            &Setting::Drain { node, drained } => {
                self.drain(node, drained)?;
            }
            Setting::Servers {
                service,
                added,
                excluded,
            } => {
                let mut pool = self.pools.get(service).cloned().unwrap_or_default();
                Arc::make_mut(&mut pool).adopt(added, excluded, index)?;
                self.set_pool(service, pool);
            }
            Setting::Overrides { service, overrides } => {
                self.server_overrides.retain(|(name, _), _| name != service);
                for (server, setting) in overrides {
                    let key = (service.clone(), *server);
                    self.server_overrides.insert(key, *setting);
                }
            }
        }

        Ok(())
    }

    /// `keys` are those of the members of the log that has the revocations `theirs`.
    fn merge_revocations(&mut self, theirs: &Revocations, keys: &BTreeMap<NodeId, KeyHash>) {
        let own = Arc::make_mut(&mut self.revocations);

        for (node, member) in &mut self.members {
            if let Some(key) = keys.get(node)
                && theirs.keys.contains(&member.key)
                && !own.keys.contains(key)
            {
                member.key = *key;
            }
        }

        for (node, key) in &(&theirs.members - &own.members) {
            // The member may have rotated its key in either log.
            if let Some(member) = self.members.get(node)
                && (theirs.keys.contains(&member.key) || own.keys.contains(key))
            {
                own.members.insert((*node, member.key));
            }
            self.last_node = self.last_node.max(node.0);
        }

        own.keys.extend(&theirs.keys);
        own.members.extend(&theirs.members);
    }

    /// Returns the entry of the history for the revision that was lost with `revisions`.
    pub fn find_lost_revision<'a>(&'a self, revisions: &'a [Revision]) -> Option<&'a Revision> {
        let lost = Revision::last_confirmed(revisions)?;
        self.revisions.iter().rfind(|own| own.is_copy_of(lost))
    }
}

/// Returns the provenance of a setting whose change `winner` has replaced the concurrent `loser`, at
/// the cost of `lost`.
fn prevail(mut winner: Provenance, loser: &Provenance, lost: Option<Setting>) -> Provenance {
    winner.version.absorb(&loser.version);

    for value in loser.lost.iter().cloned().chain(lost) {
        if !winner.lost.contains(&value) {
            winner.lost.push(value);
        }
    }
    let excess = winner.lost.len().saturating_sub(MAX_LOST_VALUES);
    winner.lost.drain(..excess);

    winner
}

/// Returns the setting that `command` changes on behalf of an operator.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "the effects of the other commands accumulate, or end with their epoch"
)]
fn changed_setting(command: &Command) -> Option<SettingId> {
    match command {
        Command::EndTrial { failure: None, .. } => Some(SettingId::Configuration),
        Command::SetTieBreaker { .. } => Some(SettingId::TieBreaker),
        Command::Drain { node, .. } => Some(SettingId::Drain(*node)),
        Command::ChangePool { service, change } if change.is_by_operator() => {
            Some(SettingId::Servers(service.clone()))
        }
        Command::OverrideRealServer { service, .. } => Some(SettingId::Overrides(service.clone())),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
