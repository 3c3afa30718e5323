//! Sync groups: VIP groups that move together, under one lease: `[sync.NAME]`, or `vrrp_sync_group` of keepalived.conf.

use super::diagnostic::{Diagnostic, Spanned, ParseContext, closest_match};
use super::group;
use super::notify::{self, InstanceNotify};
use super::reader::{Section, Value};
use super::track::{self, Things, Track};
use crate::vrrp::OWNER_PRIORITY;
use hamesh_raft::command::GroupName;
use std::collections::BTreeMap;

/// A valid sync group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SyncGroup {
    /// Its VIP groups, by their names; the first one's virtual router stands for all in the lease.
    pub instances: Vec<GroupName>,
    /// Who is told of the states of the whole.
    pub notify: InstanceNotify,
}

/// A sync group as read.
pub(super) struct RawSyncGroup {
    pub name: Spanned<String>,
    pub instances: Vec<Spanned<String>>,
    /// What every one of its VIP groups tracks beside its own.
    pub track: Vec<Track>,
    /// Whether weights that only some of them have count, as keepalived's `sync_group_tracking_weight` says.
    pub keep_instance_weights: bool,
    pub notify: InstanceNotify,
}

/// Reads `[sync.NAME]`.
pub(super) fn read(name: Spanned<String>, section: Section<'_>, things: &Things, log: &ParseContext) -> RawSyncGroup {
    let vips = section.required("vips").and_then(Value::list).unwrap_or_default();
    let draft = RawSyncGroup {
        instances: vips.into_iter().filter_map(Value::string).collect(),
        track: section.get("track").map(|value| track::read_list(value, things, log)).unwrap_or_default(),
        keep_instance_weights: true,
        notify: section.get("notify").map(|value| notify::read_group(value, log)).unwrap_or_default(),
        name,
    };
    section.close();
    draft
}

/// Puts `groups` into their sync groups, and checks both. What a sync group tracks is tracked by each of its VIP groups.
pub(super) fn apply(drafts: Vec<RawSyncGroup>, groups: &mut [group::RawInstance], log: &ParseContext) -> BTreeMap<GroupName, SyncGroup> {
    let mut syncs = BTreeMap::new();
    for mut draft in drafts {
        check_name(&draft, groups, &syncs, log);
        spare_owners(&mut draft, groups, log);
        let mut vips = Vec::new();
        for vip in &draft.instances {
            let names = groups.iter().map(|group| group.name.value.clone()).collect::<Vec<_>>();
            let Some(group) = groups.iter_mut().find(|group| group.name.value == vip.value) else {
                let error = Diagnostic::error(&vip.span, format!("there is no VIP group `{}`", vip.value));
                log.report(error.did_you_mean(closest_match(&vip.value, names.iter().map(String::as_str))));
                continue;
            };
            if let Some(other) = group.sync_group.replace(draft.name.value.clone()) {
                let error = Diagnostic::error(&vip.span, format!("`{}` is in `{other}` already", vip.value));
                log.report(error.help("a VIP group is in one sync group, and once"));
                continue;
            }
            join(group, &draft, log);
            vips.push(vip.value.clone());
        }
        if vips.len() == 1 {
            let message = format!("the sync group `{}` has one VIP group", draft.name.value);
            log.report(Diagnostic::warning(&draft.name.span, message).help("it is for several that move together"));
        }
        all_or_none(&draft, groups, log);
        // In one order on every node, whatever that of the file is.
        vips.sort_unstable();
        syncs.insert(draft.name.value, SyncGroup { instances: vips, notify: draft.notify });
    }
    syncs
}

fn check_name(draft: &RawSyncGroup, groups: &[group::RawInstance], syncs: &BTreeMap<GroupName, SyncGroup>, log: &ParseContext) {
    let Spanned { value: name, span: place } = &draft.name;
    if !group::is_group_name(name) {
        let error = Diagnostic::error(place, format!("`{name}` cannot be the name of a sync group"));
        log.report(error.help(group::NAME_HELP));
    }
    if syncs.contains_key(name) {
        log.report(Diagnostic::error(place, format!("there are two sync groups `{name}`")));
    }
    // Both would be the name of a lease.
    let is_other = |group: &&group::RawInstance| {
        group.name.value == *name && !draft.instances.iter().any(|vip| vip.value == group.name.value)
    };
    if let Some(other) = groups.iter().find(is_other) {
        let error = Diagnostic::error(place, format!("`{name}` is the name of a VIP group that is not in it"));
        log.report(error.related(&other.name.span, "this one").help("give the sync group another name"));
    }
    if draft.instances.is_empty() {
        log.report(Diagnostic::error(place, format!("the sync group `{name}` has no VIP groups")));
    }
}

/// A weight changes nothing where a priority is 255. So what is tracked means FAULT there, as with keepalived.
fn spare_owners(draft: &mut RawSyncGroup, groups: &[group::RawInstance], log: &ParseContext) {
    let is_in = |group: &&group::RawInstance| draft.instances.iter().any(|vip| vip.value == group.name.value);
    let owner = groups.iter().filter(is_in).find(|group| group.priority == Some(OWNER_PRIORITY));
    if let Some(owner) = owner.filter(|_| draft.track.iter().any(|track| track.weight != 0)) {
        let message = format!("the weights of what `{}` tracks do not count: it means FAULT", draft.name.value);
        log.report(Diagnostic::warning(&draft.name.span, message).related(&owner.name.span, "this one has priority 255"));
        draft.track.iter_mut().for_each(|track| track.weight = 0);
    }
}

fn join(group: &mut group::RawInstance, draft: &RawSyncGroup, log: &ParseContext) {
    let before = group.track.clone();
    if !draft.keep_instance_weights {
        group.track = group.track.drain(..).filter_map(|track| track.unweighted(false)).collect();
    }
    if group.track != before {
        let name = &group.name;
        let message = format!("the weights of what `{}` tracks do not count, as with keepalived", name.value);
        let help = "without one a file means FAULT, and the rest is not tracked: track it in the `vrrp_sync_group`, or say `sync_group_tracking_weight` there";
        log.report(Diagnostic::warning(&name.span, message).related(&draft.name.span, "it is in here").help(help));
    }
    for track in &draft.track {
        // As with keepalived, what both track has the weight that the sync group gives it, unless it is FAULT to the group.
        match group.track.iter_mut().find(|own| own.target == track.target) {
            Some(own) if own.weight != 0 => own.clone_from(track),
            Some(_) => {}
            None => group.track.push(track.clone()),
        }
    }
    group.notify.priority_changes |= draft.notify.priority_changes;
}

/// A node that may not hold all of a sync group holds none of it.
fn all_or_none(draft: &RawSyncGroup, groups: &mut [group::RawInstance], log: &ParseContext) {
    let mine = |group: &&mut group::RawInstance| group.sync_group.as_ref() == Some(&draft.name.value);
    let without = groups.iter_mut().filter(mine).find(|group| group.priority.is_none()).map(|group| group.name.clone());
    let Some(without) = without else { return };
    for group in groups.iter_mut().filter(mine).filter(|group| group.priority.is_some()) {
        group.priority = None;
        let message =
            format!("this node never holds `{}`: it has no priority for `{}`", group.name.value, without.value);
        log.report(Diagnostic::warning(&group.name.span, message).related(&draft.name.span, "both are in here"));
    }
}
