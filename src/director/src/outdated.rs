//! Keeps a director with an outdated `cluster.toml` from bringing back a removed VIP, or from
//! keeping out a changed one.
//!
//! To *withhold* a group is to stop requesting its lease. Until the director has the text of the
//! current revision, it withholds every group that has no holder. A group that has a holder
//! evidently still exists, so the director remains its standby. Once the director has the text, it
//! withholds only the removed groups, even if it cannot install that text.
//!
//! To *yield* a group is to request its lease with priority 0. A director that does not run the
//! confirmed revision yields each group that another candidate defines differently. The leader then
//! moves it to a director that is up to date, if one can serve. A group with equal definitions keeps
//! its priorities, because weighted trackers need them for a failover.

use super::context::Context;
use super::event::KnownRevision;
use super::instances::Instances;
use hamesh_fencing::holder::Holder;
use hamesh_model::InstanceName;
use hamesh_state::command::{GroupName, SessionId};
use hamesh_state::state::{Group, State};
use std::collections::BTreeSet;

/// Decides which groups are withheld or yielded.
#[derive(Default)]
pub(super) struct OutdatedGroups {
    /// The newest revision that the node knows. `None` if the node does not follow revisions.
    known: Option<KnownRevision>,
    /// True if the cluster had a newer revision than `known` at the last update.
    is_behind: bool,
}

impl OutdatedGroups {
    pub(super) fn set_known(&mut self, known: KnownRevision) {
        self.known = Some(known);
    }

    /// Recomputes the withheld and the yielded groups. Call this before the holder receives `state`.
    pub(super) fn update(
        &mut self,
        cx: &mut Context,
        instances: &mut Instances,
        holder: &Holder,
        state: &State,
    ) {
        let Some(known) = &self.known else { return };

        let was_behind = self.is_behind;
        self.is_behind = state
            .revisions
            .current()
            .is_some_and(|current| current.number > known.number);

        let mut withheld = if !self.is_behind {
            removed_groups(instances, &known.removed)
        } else if was_behind && holder.live_session().is_some() {
            // A group that has had a holder since the node fell behind stays allowed. This
            // needs a session: without one, the log may be replaying old holders.
            instances.withheld().clone()
        } else {
            instances
                .iter()
                .map(|instance| instance.group().to_owned())
                .collect()
        };

        withheld.retain(|group| state.holder(group).is_none() && !holder.has_claim(group));
        instances.set_withheld(cx, withheld);

        let is_outdated = known.is_missing && state.revisions.pending().is_none();
        let yielded = match holder.live_session() {
            Some(sid) if is_outdated => changed_groups(state, sid),
            Some(_) | None => BTreeSet::new(),
        };
        instances.set_yielded(cx, yielded);
    }
}

/// The groups that another eligible candidate defines differently than `sid`, except those that an
/// operator has pinned to its node.
fn changed_groups(state: &State, sid: SessionId) -> BTreeSet<GroupName> {
    let is_changed = |name: &str, group: &Group| {
        let Some(own) = group.candidates.get(&sid) else {
            return false;
        };

        group.candidates.iter().any(|(other, candidate)| {
            candidate.definition != own.definition
                && state.ineligible_reason(name, *other).is_none()
        })
    };

    let node = state.session_node(sid);
    state
        .groups
        .iter()
        .filter(|(name, group)| group.pinned != node && is_changed(name, group))
        .map(|(name, _)| name.clone())
        .collect()
}

/// The groups that consist of `removed` instances only.
fn removed_groups(instances: &Instances, removed: &BTreeSet<InstanceName>) -> BTreeSet<GroupName> {
    let affected = removed.iter().filter_map(|name| instances.get(name));
    let emptied = affected.filter(|instance| {
        instance
            .group_members()
            .iter()
            .all(|member| removed.contains(member))
    });
    emptied
        .map(|instance| instance.group().to_owned())
        .collect()
}
