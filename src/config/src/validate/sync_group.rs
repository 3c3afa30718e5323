//! Validates sync groups and applies their settings to the member instances.

use super::instance::{check_group_name, find_instance};
use crate::diagnostic::{Diagnostic, ParseContext, Spanned};
use crate::raw::{RawInstance, RawSyncGroup};
use crate::schema::SyncGroup;
use hamesh_state::command::GroupName;
use hamesh_vrrp::OWNER_PRIORITY;
use std::collections::BTreeMap;

/// Checks all sync groups, applies their settings to `instances`, and returns them by name.
pub fn validate(
    groups: Vec<RawSyncGroup>,
    instances: &mut [RawInstance],
    cx: &ParseContext,
) -> BTreeMap<GroupName, SyncGroup> {
    let mut validated = BTreeMap::new();
    for mut group in groups {
        check_name(&group, instances, &validated, cx);
        clear_weights_for_owner(&mut group, instances, cx);
        let mut members = add_members(&group, instances, cx);
        require_all_priorities(&group, instances, cx);

        // All nodes must use the same order, even if their files differ.
        members.sort_unstable();
        validated.insert(
            group.name.value,
            SyncGroup {
                instances: members,
                notify: group.notify,
            },
        );
    }

    validated
}

/// Assigns the listed instances to the group, and returns the names of those that were not in a
/// group yet.
fn add_members(
    group: &RawSyncGroup,
    instances: &mut [RawInstance],
    cx: &ParseContext,
) -> Vec<String> {
    let Spanned { value: name, span } = &group.name;

    let mut members = Vec::new();
    for member in &group.instances {
        let Some(index) = find_instance(member, instances, cx) else {
            continue;
        };

        let instance = &mut instances[index];
        let previous_group = instance.sync_group.replace(name.clone());
        if let Some(other) = previous_group {
            let message = format!(
                "`{}` is already a member of sync group `{other}`",
                member.value
            );
            cx.error(&member.span, message);
            continue;
        }

        inherit_settings(instance, group, cx);
        members.push(member.value.clone());
    }

    if group.instances.is_empty() {
        cx.error(span, format!("sync group `{name}` has no members"));
    } else if members.len() == 1 {
        cx.warn(span, format!("sync group `{name}` has only one member"));
    }

    members
}

fn is_member(instance: &RawInstance, group: &RawSyncGroup) -> bool {
    group
        .instances
        .iter()
        .any(|member| member.value == instance.name.value)
}

/// Checks that a group's name is valid, and differs from those of `earlier` groups and of the
/// instances outside the group.
fn check_name(
    group: &RawSyncGroup,
    instances: &[RawInstance],
    earlier: &BTreeMap<GroupName, SyncGroup>,
    cx: &ParseContext,
) {
    let Spanned { value: name, span } = &group.name;
    check_group_name(&group.name, cx);
    if earlier.contains_key(name) {
        cx.error(span, format!("duplicate sync group `{name}`"));
    }

    // The sync group and the instance would have leases with the same name.
    if let Some(other) = instances
        .iter()
        .find(|other| other.name.value == *name && !is_member(other, group))
    {
        let error = Diagnostic::error(
            span,
            format!("sync group `{name}` has the same name as a VIP group outside it"),
        );
        cx.report(
            error
                .related(&other.name.span, "the VIP group")
                .help("rename the sync group"),
        );
    }
}

/// Sets the group's tracking weights to 0, with a warning, if a member is an address owner.
///
/// Weights cannot change an owner's priority of 255. As in keepalived, failures
/// cause FAULT instead.
fn clear_weights_for_owner(group: &mut RawSyncGroup, instances: &[RawInstance], cx: &ParseContext) {
    let owner = instances
        .iter()
        .find(|other| other.priority == Some(OWNER_PRIORITY) && is_member(other, group));
    let Some(owner) = owner else {
        return;
    };
    if group.track.iter().all(|track| track.weight == 0) {
        return;
    }

    let message = format!(
        "the tracking weights of `{}` are ignored: failures cause FAULT",
        group.name.value
    );
    let warning = Diagnostic::warning(&group.name.span, message);
    cx.report(warning.related(&owner.name.span, "this member has priority 255"));

    for track in &mut group.track {
        track.weight = 0;
    }
}

/// Merges the group's `track` list and `priority_changes` flag into the settings of `member`.
fn inherit_settings(member: &mut RawInstance, group: &RawSyncGroup, cx: &ParseContext) {
    // The entries that keepalived keeps for a member of a sync group.
    let unweighted: Vec<_> = member
        .track
        .iter()
        .filter_map(|track| track.clone().unweighted())
        .collect();

    if !group.keep_instance_weights && member.track != unweighted {
        member.track = unweighted;
        let message = format!(
            "the tracking weights of `{}` are ignored, as in keepalived",
            member.name.value
        );
        let help = "move the weighted entries to the `vrrp_sync_group`, or set \
                    `sync_group_tracking_weight` there. Otherwise a file with weight 1 causes \
                    FAULT. Other weighted files, scripts and BFD sessions are not tracked";
        let warning = Diagnostic::warning(&member.name.span, message);
        cx.report(
            warning
                .related(&group.name.span, "its sync group")
                .help(help),
        );
    }

    for track in &group.track {
        // As in keepalived, the group's weight replaces the member's, unless the member's entry
        // causes FAULT.
        match member
            .track
            .iter_mut()
            .find(|existing| existing.target == track.target)
        {
            Some(existing) if existing.weight != 0 => existing.clone_from(track),
            Some(_) => {}
            None => member.track.push(track.clone()),
        }
    }

    member.notify.priority_changes |= group.notify.priority_changes;
}

/// Removes the priorities of all members, with a warning, if this node has none for one of them.
///
/// The members share one lease, so a node holds either all of them or none.
fn require_all_priorities(group: &RawSyncGroup, instances: &mut [RawInstance], cx: &ParseContext) {
    let members = instances
        .iter_mut()
        .filter(|instance| is_member(instance, group));
    let (with_priority, without_priority): (Vec<_>, Vec<_>) =
        members.partition(|member| member.priority.is_some());
    let Some(missing) = without_priority.first().map(|member| &member.name.value) else {
        return;
    };

    for member in with_priority {
        member.priority = None;
        let message = format!(
            "this node never holds `{}`: it has no priority for `{missing}`",
            member.name.value
        );
        cx.report(
            Diagnostic::warning(&member.name.span, message)
                .related(&group.name.span, "their sync group"),
        );
    }
}
