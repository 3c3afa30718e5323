//! Predicts the effect of a new configuration on this director.
//!
//! [`check_node`] combines the results of the `preflight` with the state of the running instances.
//! Throughout, `old` is the running configuration and `new` is the proposed one.

use super::external_routers::find_incompatible_routers;
use super::inputs::Checked;
use super::preflight::{
    TestedTrackers, find_address_users, running_position, test_services, test_trackers,
};
use super::service_risks::find_service_risks;
use hamesh_config::{
    BlockedServer, Config, Disk, FileSource, InstanceConfig, InterfaceAddress, TrackTarget, diff,
    find_blocked_servers, missing_interfaces,
};
use hamesh_director::rollout::message::{NodeCheck, ServiceFailure, VipCheck};
use hamesh_director::{DirectorStatus, InstanceChange};
use hamesh_node::checks::track::{TrackHandle, effective_priority, priority_delta};
use hamesh_node::failover::Failover;
use hamesh_node::host::resources::FAILURE_THRESHOLD;
use hamesh_state::state::State;
use hamesh_vrrp::OWNER_PRIORITY;
use hamesh_vrrp::router::StateKind;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;
use tokio::task::spawn_blocking;

/// How many times the lease's TTL is allowed for the old lease to expire.
const LEASE_EXPIRY_TTLS: u32 = 2;

/// Predicts what installing `checked` would change on this director.
///
/// `director` and `trackers` describe the running configuration, `old`.
pub async fn check_node(
    old: &Config,
    checked: &Checked,
    state: &State,
    director: &DirectorStatus,
    trackers: &TrackHandle,
    failover: &Failover,
) -> NodeCheck {
    let new = &*checked.config;
    let (outcomes, service_errors, in_use, host_addresses) = tokio::join!(
        test_trackers(old, new, &checked.tests.scripts),
        test_services(old, new, state),
        find_address_users(old, new, state, failover),
        spawn_blocking(|| Disk.interface_addresses())
    );

    let incompatible_routers =
        find_incompatible_routers(new, director, |address| in_use.contains_key(&address)).await;

    // The instances whose VIPs this director serves now.
    let served: BTreeMap<_, _> = director
        .instances
        .iter()
        .filter(|(_, instance)| instance.gate_open)
        .filter_map(|(name, _)| Some((name.as_str(), old.instances.get(name)?)))
        .collect();
    let served_addresses = addresses_of(&served);

    let failing_services = service_errors.into_iter().map(|(name, reason)| {
        let is_served = is_service_served(old, &served, &name);
        (name, ServiceFailure { is_served, reason })
    });

    let mut vips = check_vips(old, checked, trackers, &outcomes);
    for (name, vip) in &mut vips {
        let mut addresses = new.instances[name].all_addresses();
        vip.is_served = served.contains_key(name.as_str())
            || addresses.any(|net| served_addresses.contains(&net.addr()));

        let running = director.instances.get(name);
        vip.had_fault = running.is_some_and(|it| it.vrrp.state.kind() == StateKind::Fault);
    }

    let mut host_risks = describe_blocked_servers(old, new);
    let host_addresses = host_addresses.unwrap_or_default();
    host_risks.extend(describe_short_prefixes(old, new, &host_addresses));

    let added_sync_groups = new
        .sync_groups
        .keys()
        .filter(|name| !old.sync_groups.contains_key(*name));

    NodeCheck {
        is_running: old.cluster_text() == new.cluster_text(),
        in_use,
        incompatible_routers,
        failing_services: failing_services.collect(),
        overridden_services: find_overridden_services(old, new, state),
        service_risks: find_service_risks(old, new),
        host_risks,
        added_sync_groups: added_sync_groups.cloned().collect(),
        takeover_time: takeover_time(old, new),
        detection_time: detection_time(old, new),
        vips,
        ..check_outages(old, &served, new)
    }
}

/// Fills in only the changes, and the `served` addresses that `new` drops or interrupts.
pub fn check_outages(
    old: &Config,
    served: &BTreeMap<&str, &InstanceConfig>,
    new: &Config,
) -> NodeCheck {
    NodeCheck {
        changes: diff::summary(old, new),
        dropped: addresses_of(served)
            .difference(&new.vips())
            .copied()
            .collect(),
        interrupted: find_interruptions(old, served, new),
        ..NodeCheck::default()
    }
}

fn addresses_of(instances: &BTreeMap<&str, &InstanceConfig>) -> BTreeSet<IpAddr> {
    instances
        .values()
        .flat_map(|instance| instance.definition().addresses)
        .collect()
}

/// Describes each real server on this director whose packets the gate would begin to drop.
fn describe_blocked_servers(old: &Config, new: &Config) -> Vec<String> {
    let known = find_blocked_servers(old);

    let mut added = find_blocked_servers(new);
    added.retain(|server| !known.contains(server));
    added.iter().map(BlockedServer::with_advice).collect()
}

/// Describes each new VIP whose subnet is larger than one of `host_addresses` within it. The holder
/// would stop using its gateway for the rest of that subnet.
fn describe_short_prefixes(
    old: &Config,
    new: &Config,
    host_addresses: &[InterfaceAddress],
) -> Vec<String> {
    let nets_of = |config: &Config| -> BTreeSet<IpNet> {
        let local = config.instances.values().filter(|it| it.priority.is_some());
        local.flat_map(InstanceConfig::all_addresses).collect()
    };

    let mut risks = Vec::new();
    for net in nets_of(new).difference(&nets_of(old)) {
        let is_narrower = |own: &&InterfaceAddress| {
            let lengths = net.prefix_len() + 1..net.max_prefix_len();
            net.contains(&own.address) && lengths.contains(&own.address.prefix_len())
        };
        if let Some(own) = host_addresses.iter().find(is_narrower) {
            risks.push(format!(
                "{net} would put all of {} on the LAN, but {} has the subnet {}. Check the prefix \
                 length",
                net.trunc(),
                own.interface,
                own.address.trunc()
            ));
        }
    }
    risks
}

/// See [`NodeCheck::overridden_services`]. A new service inherits the pool of a former namesake.
fn find_overridden_services(old: &Config, new: &Config, state: &State) -> Vec<String> {
    let mut overridden = Vec::new();
    for (name, pool) in &state.pools {
        let Some(service) = new.services.get(name) else {
            continue;
        };

        let has_same_servers = old.services.get(name).is_some_and(|running| {
            running.servers == service.servers && running.named_servers == service.named_servers
        });
        if pool.has_operator_changes() && !has_same_servers {
            overridden.push(name.clone());
        }
    }

    overridden
}

/// Whether the service `name` exists in `old`, and has no VIP or one that is `served`.
fn is_service_served(old: &Config, served: &BTreeMap<&str, &InstanceConfig>, name: &str) -> bool {
    let Some(service) = old.services.get(name) else {
        return false;
    };
    service
        .vip
        .as_deref()
        .is_none_or(|vip| served.contains_key(vip))
}

/// Predicts the priority or FAULT of each instance.
fn check_vips(
    old: &Config,
    checked: &Checked,
    trackers: &TrackHandle,
    outcomes: &TestedTrackers<'_>,
) -> BTreeMap<String, VipCheck> {
    let new = &*checked.config;

    // A fault of one instance affects its whole sync group.
    let mut faults = BTreeMap::new();
    for (name, reason) in &checked.tests.resource_faults {
        faults.insert(new.group_of(name), reason.clone());
    }
    for (name, interface) in missing_interfaces(new) {
        faults.insert(
            new.group_of(name),
            format!("interface {interface} does not exist"),
        );
    }

    let mut vips = BTreeMap::new();
    for (name, instance) in &new.instances {
        let group = instance.group_name(name);
        let TrackerEffect { delta, fault } = predict_trackers(old, new, name, trackers, outcomes);
        if let Some(reason) = fault {
            faults.insert(group, reason);
        }

        let check = VipCheck {
            group: group.to_owned(),
            had_priority: old.local_instance(name).is_some(),
            priority: instance
                .priority
                .map(|base| effective_priority(base, delta)),
            nopreempt: instance.nopreempt,
            ..VipCheck::default()
        };

        vips.insert(name.clone(), check);
    }

    for vip in vips.values_mut() {
        vip.fault = faults.get(vip.group.as_str()).cloned();
    }

    vips
}

/// The combined effect of an instance's trackers.
#[derive(Default)]
struct TrackerEffect {
    /// The sum of the trackers' priority adjustments. It can be negative.
    delta: i64,
    /// The reason of the last tracker that causes FAULT.
    fault: Option<String>,
}

/// Predicts the effect of the trackers that the instance `name` has in `new`.
///
/// A running tracker contributes its current state, and a new one its entry in `outcomes`.
fn predict_trackers(
    old: &Config,
    new: &Config,
    name: &str,
    trackers: &TrackHandle,
    outcomes: &TestedTrackers<'_>,
) -> TrackerEffect {
    let mut effect = TrackerEffect::default();
    let instance = &new.instances[name];
    if instance.priority.is_none() {
        return effect;
    }

    let statuses = trackers.status(name);
    for track in &instance.track {
        let position = running_position(old, new, name, track);
        if let Some(status) = position.and_then(|index| statuses.get(index)) {
            effect.delta += status.priority_delta;
            if status.fault {
                effect.fault = Some(format!("{} is {}", status.object, status.state));
            }
        } else if let Some((_, tested)) = outcomes.iter().find(|(it, _)| **it == track.target) {
            match priority_delta(track, tested.state) {
                Some(delta) => effect.delta += delta,
                None => effect.fault = Some(tested.reason.clone()),
            }
        }
    }

    effect
}

/// Finds the `served` addresses that `new` keeps, but under a new lease. See
/// [`NodeCheck::interrupted`].
fn find_interruptions(
    old: &Config,
    served: &BTreeMap<&str, &InstanceConfig>,
    new: &Config,
) -> BTreeMap<IpAddr, Duration> {
    let delays = lease_delays(old, served, new);

    let mut old_groups = BTreeMap::new();
    for (name, instance) in served {
        for net in instance.all_addresses() {
            old_groups.insert(net.addr(), instance.group_name(name));
        }
    }

    let mut interrupted = BTreeMap::new();
    for (name, instance) in &new.instances {
        let group = instance.group_name(name);
        for address in instance.definition().addresses {
            let Some(old_group) = old_groups.get(&address) else {
                continue;
            };

            if let Some(delay) = delays.get(group) {
                interrupted.insert(address, *delay);
            } else if *old_group != group {
                interrupted.insert(address, Duration::ZERO);
            }
        }
    }

    interrupted
}

/// Returns the groups that need a new lease, each with the time until it can request one.
///
/// One instance that needs a new lease interrupts its whole group.
fn lease_delays<'a>(
    old: &Config,
    served: &BTreeMap<&str, &InstanceConfig>,
    new: &'a Config,
) -> BTreeMap<&'a str, Duration> {
    let mut delays = BTreeMap::<&str, Duration>::new();
    for (name, instance) in &new.instances {
        let change = served
            .get(name.as_str())
            .map(|running| InstanceChange::between(running, instance));
        let delay = match change {
            Some(InstanceChange::Unchanged | InstanceChange::InPlace | InstanceChange::Amend) => {
                continue;
            }
            Some(InstanceChange::Readdress) => Duration::ZERO,
            None if old.instances.contains_key(name) => Duration::ZERO,
            Some(InstanceChange::Replace) | None => listening_time(instance),
        };

        let longest = delays.entry(instance.group_name(name)).or_default();
        *longest = delay.max(*longest);
    }

    delays
}

/// How long a new router waits for an external MASTER before it requests the lease, without the
/// skew time.
fn listening_time(instance: &InstanceConfig) -> Duration {
    if !instance.uses_vrrp()
        || instance.legacy_peers.is_empty()
        || instance.priority == Some(OWNER_PRIORITY)
    {
        return Duration::ZERO;
    }

    master_down_time(instance)
}

/// The Master_Down_Interval of RFC 9568 section 6.1, without the skew time.
fn master_down_time(instance: &InstanceConfig) -> Duration {
    instance.interval * u32::from(instance.timing.down_timer_adverts)
}

/// Estimates the longest time until the VIPs are served again after `new` is installed.
///
/// A new instance waits for a MASTER, and the old lease may have to expire first.
fn takeover_time(old: &Config, new: &Config) -> Duration {
    let master_down = new
        .instances
        .values()
        .map(master_down_time)
        .max()
        .unwrap_or_default();
    let withdrawal = old
        .instances
        .values()
        .map(|instance| instance.withdrawal_delay)
        .max()
        .unwrap_or_default();

    master_down + withdrawal + new.lease.ttl * LEASE_EXPIRY_TTLS
}

/// The longest time until a script, check or resource that `new` adds or changes has failed often
/// enough to count as down.
fn detection_time(old: &Config, new: &Config) -> Duration {
    let mut longest = Duration::ZERO;
    for (name, script) in &new.scripts {
        if old.scripts.get(name) != Some(script) {
            let attempt = script.interval.max(script.timeout);
            longest = longest.max(attempt.saturating_mul(script.fall));
        }
    }

    for (name, instance) in &new.instances {
        let running = old.instances.get(name);
        for track in &instance.track {
            let is_running = running.is_some_and(|running| running.track.contains(track));
            // The first result of a new check counts at once, regardless of `fall`.
            if !is_running && let TrackTarget::Check(tracked) = &track.target {
                longest = longest.max(tracked.check.timeout);
            }
        }

        for resource in &instance.resources {
            if running.is_none_or(|running| !running.resources.contains(resource)) {
                longest = longest.max(resource.interval.saturating_mul(FAILURE_THRESHOLD));
            }
        }
    }

    longest
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_testing::resolve_config;

    fn vip(name: &str, vrid: u8, hosts: &[u8]) -> String {
        let addresses = hosts
            .iter()
            .map(|host| format!("10.7.0.{host}/24"))
            .collect::<Vec<_>>();
        format!("[vip.{name}]\ninterface = 'eth0'\nvrid = {vrid}\naddresses = {addresses:?}\n")
    }

    #[test]
    fn new_prefix_is_a_risk_if_it_is_shorter_than_that_of_the_lan() {
        let config = |length| resolve_config(&vip("a", 1, &[1]).replace("/24", length));
        let count = |old, new, own: &str| {
            let own = InterfaceAddress {
                interface: "eth0".to_owned(),
                address: own.parse().unwrap(),
            };
            describe_short_prefixes(&config(old), &config(new), &[own]).len()
        };

        assert_eq!(count("/24", "/4", "10.7.0.11/24"), 1);
        assert_eq!(count("/4", "/4", "10.7.0.11/24"), 0);
        assert_eq!(count("/32", "/24", "10.7.0.11/24"), 0);
        assert_eq!(count("/32", "/24", "10.7.0.11/32"), 0);
        assert_eq!(count("/24", "/16", "192.0.2.11/24"), 0);
    }

    #[test]
    fn takeover_time_covers_the_longest_master_down_interval() {
        let slow = vip("slow", 1, &[1]) + "advertisement_interval = '2s'\n";
        let tolerant = vip("tolerant", 2, &[2]) + "down_timer_adverts = 10\n";
        let config = resolve_config(&(slow + &tolerant));
        assert_eq!(
            takeover_time(&config, &config),
            Duration::from_secs(10) + config.lease.ttl * LEASE_EXPIRY_TTLS
        );
    }

    #[test]
    fn address_is_interrupted_only_if_it_needs_a_new_lease() {
        let old = resolve_config(&(vip("a", 1, &[1, 2]) + &vip("b", 2, &[3])));
        let served = BTreeMap::from([("a", &old.instances["a"])]);
        for (text, expected) in [
            (vip("a", 1, &[1, 4]) + "priority = 7", vec![]),
            (vip("a", 9, &[1]), vec![(1, 3)]),
            (vip("renamed", 1, &[1, 2]), vec![(1, 3), (2, 3)]),
            (vip("renamed", 1, &[1]) + "legacy_peers = []", vec![(1, 0)]),
            (vip("a", 1, &[1]) + &vip("b", 2, &[2, 3]), vec![(2, 0)]),
        ] {
            let expected = expected
                .into_iter()
                .map(|(host, secs)| ([10, 7, 0, host].into(), Duration::from_secs(secs)));
            assert_eq!(
                find_interruptions(&old, &served, &resolve_config(&text)),
                expected.collect(),
                "{text}"
            );
        }
    }
}
