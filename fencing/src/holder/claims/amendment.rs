//! Other addresses for a group that is held, which need not be given up for them: what goes is shut before the leader is told, and
//! what comes is opened once the applied state has it. The rest is not interrupted, and the token stays.

use super::{Claim, Step};
use crate::clock::LeaseInstant;
use crate::holder::{Action, PATIENCE};
use hamesh_raft::command::{Command, GroupDefinition, GroupName};
use hamesh_raft::state::Grant;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Other addresses on their way into the applied state.
#[derive(Clone, Debug, Hash)]
pub(super) struct Amendment {
    /// What the holder stood on when this was proposed: once that is another entry, this one is void, or applied.
    since: u64,
    /// What is open until then. It only gets less: what an entry on its way may free is not opened again.
    open: GroupDefinition,
    proposed: LeaseInstant,
}

impl Claim {
    /// What a group that is held is to become, where its wish is another than what it is, or was: whatever of it no other group holds.
    /// `None` also where nothing would stay open; it is given up for that.
    pub(super) fn target<'a>(
        &self,
        group: &str,
        holder: &Grant,
        wished: &GroupDefinition,
        taken: impl FnOnce() -> &'a BTreeMap<IpAddr, &'a GroupName>,
    ) -> Option<GroupDefinition> {
        let held = &holder.definition;
        let differs = self.amendment.is_some() || wished != held;
        if self.step != Step::Held || !differs || (wished.family, wished.vrid) != (held.family, held.vrid) {
            return None;
        }
        let taken = taken();
        let mut target = wished.clone();
        target.addresses.retain(|address| taken.get(address).is_none_or(|other| *other == group));
        Some(target).filter(|target| !common(self.open(holder), target).addresses.is_empty())
    }

    /// Takes the next step towards `target`.
    pub(super) fn amend(&mut self, now: LeaseInstant, group: &GroupName, holder: &Grant, target: GroupDefinition) -> Vec<Action> {
        let mut actions = Vec::new();
        if self.amendment.take_if(|amendment| amendment.since != holder.since).is_some() {
            actions.push(Action::Amend(group.clone(), self.token, holder.definition.clone()));
        }
        if self.amendment.is_none() && target == holder.definition {
            return actions;
        }
        let open = common(self.open(holder), &target);
        let is_due = |before: &Amendment| before.open != open || now.since(before.proposed) >= PATIENCE;
        if self.amendment.as_ref().is_none_or(is_due) {
            let (since, group) = (holder.since, group.clone());
            // Each time: it voids the proposal where the gate cannot be shut.
            actions.push(Action::Amend(group.clone(), self.token, open.clone()));
            actions.push(Action::Propose(Command::Amend { group, since, definition: target }));
            self.amendment = Some(Amendment { since, open, proposed: now });
        }
        actions
    }

    /// Whether something that was held may be another's at any time.
    pub(super) fn gives_up(&self, holder: &Grant) -> bool {
        self.open(holder).addresses.len() < holder.definition.addresses.len()
    }

    fn open<'a>(&'a self, holder: &'a Grant) -> &'a GroupDefinition {
        let amendment = self.amendment.as_ref().filter(|amendment| amendment.since == holder.since);
        amendment.map_or(&holder.definition, |amendment| &amendment.open)
    }
}

fn common(one: &GroupDefinition, other: &GroupDefinition) -> GroupDefinition {
    let addresses = one.addresses.iter().filter(|address| other.addresses.contains(address));
    GroupDefinition { addresses: addresses.copied().collect(), ..one.clone() }
}
