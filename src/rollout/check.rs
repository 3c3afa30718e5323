//! Determines the effect of a new configuration on this director, without running any of its scripts.

use super::message::{NodeCheck, VipCheck};
use crate::config::{Config, InstanceConfig, Track, TrackTarget, diff, missing_interfaces};
use crate::director::DirectorStatus;
use crate::health::probe::local::count_processes;
use crate::privsep::check_runnable;
use crate::track::TrackHandle;
use crate::vrrp::OWNER_PRIORITY;
use nix::net::if_::if_nametoindex;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// `director` and `trackers` describe the `old` configuration.
pub async fn check_node(old: &Config, new: &Config, director: &DirectorStatus, trackers: &TrackHandle) -> NodeCheck {
    let addresses = |instance: &InstanceConfig| Vec::from_iter(instance.all_addresses().map(|net| net.addr()));
    let is_open = |name: &String| director.instances.get(name).is_some_and(|instance| instance.gate_open);
    let served = BTreeMap::from_iter(old.instances.iter().filter(|(name, _)| is_open(name)));
    let served_addresses = BTreeSet::from_iter(served.values().flat_map(|instance| addresses(instance)));

    // A fault of one instance affects its whole sync group.
    let mut faults = BTreeMap::new();
    for (name, interface) in missing_interfaces(new) {
        faults.insert(new.group_of(name), format!("interface {interface} does not exist"));
    }
    let mut vips = BTreeMap::new();
    for (name, instance) in &new.instances {
        let (before, statuses) = (old.local_instance(name), trackers.status(name));
        let mut delta = 0;
        for track in instance.track.iter().filter(|_| instance.priority.is_some()) {
            let is_redefined =
                matches!(&track.target, TrackTarget::Script(id) if old.scripts.get(id) != new.scripts.get(id));
            let position = before.and_then(|before| before.track.iter().position(|known| known == track));
            let fault = match position.filter(|_| !is_redefined).and_then(|index| statuses.get(index)) {
                Some(status) => {
                    delta += status.priority_delta;
                    status.fault.then(|| format!("{} is {}", status.object, status.state))
                }
                None => predict_fault(new, track).await,
            };
            faults.extend(fault.map(|fault| (instance.group_name(name), fault)));
        }
        let weighted = |base: u8| u8::try_from((i64::from(base) + delta).clamp(1, 254)).unwrap_or(base);
        let check = VipCheck {
            group: instance.group_name(name).to_owned(),
            is_served: served.contains_key(name) || addresses(instance).iter().any(|ip| served_addresses.contains(ip)),
            had_priority: before.is_some(),
            priority: instance.priority.map(|base| if base == OWNER_PRIORITY { base } else { weighted(base) }),
            nopreempt: instance.nopreempt,
            fault: None,
        };
        vips.insert(name.clone(), check);
    }
    vips.values_mut().for_each(|vip| vip.fault = faults.get(vip.group.as_str()).cloned());

    let remaining = new.vips();
    let removed = served.iter().filter(|(name, instance)| {
        !new.instances.contains_key(**name) && !addresses(instance).iter().any(|ip| remaining.contains(ip))
    });
    // A new instance waits three intervals for a MASTER (RFC 9568 section 6.1), and the old lease may have to expire.
    let interval = new.instances.values().map(|instance| instance.interval).max().unwrap_or_default();
    let withdrawal = old.instances.values().map(|instance| instance.withdrawal_delay).max().unwrap_or_default();
    NodeCheck {
        is_running: old.cluster_text() == new.cluster_text(),
        changes: diff::summary(old, new),
        removed: removed.map(|(name, _)| (*name).clone()).collect(),
        added_sync_groups: new
            .sync_groups
            .keys()
            .filter(|name| !old.sync_groups.contains_key(*name))
            .cloned()
            .collect(),
        takeover_time: interval * 3 + withdrawal + new.lease.ttl * 2,
        detection_time: detection_time(old, new),
        vips,
    }
}

/// Returns the reason if a tracker that does not run yet is certain to cause FAULT.
async fn predict_fault(config: &Config, track: &Track) -> Option<String> {
    if track.weight != 0 || track.reverse {
        return None;
    }
    match &track.target {
        TrackTarget::Interface(name) => {
            if_nametoindex(name.as_str()).err().map(|_| format!("interface {name} does not exist"))
        }
        TrackTarget::Script(name) => {
            let error = check_runnable(&config.scripts.get(name)?.command).await.err()?;
            Some(format!("script {name} cannot run: {error}"))
        }
        TrackTarget::Process(process) => {
            let count = count_processes(process).await.ok()?;
            (count < process.min_count).then(|| format!("process {process} is not running"))
        }
        TrackTarget::File(_) | TrackTarget::Bfd(_) | TrackTarget::Check(_) => None,
    }
}

/// The longest time until a script or check that `new` adds or changes has failed often enough to count as down.
fn detection_time(old: &Config, new: &Config) -> Duration {
    let scripts = new.scripts.iter().filter(|(name, script)| old.scripts.get(*name) != Some(*script));
    let scripts = scripts.map(|(_, script)| script.interval.max(script.timeout).saturating_mul(script.fall));
    let checks = new.instances.iter().flat_map(|(name, instance)| {
        let known = old.instances.get(name).map(|old| old.track.as_slice()).unwrap_or_default();
        instance.track.iter().filter(move |track| !known.contains(track))
    });
    // The first result of a new check counts at once.
    let checks = checks.filter_map(|track| {
        if let TrackTarget::Check(tracked) = &track.target { Some(tracked.check.timeout) } else { None }
    });
    scripts.chain(checks).max().unwrap_or_default()
}
