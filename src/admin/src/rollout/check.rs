//! Predicts the effect of a new configuration on this director.
//!
//! [`check_node`] combines the results of the `preflight` with the state of the running instances.
//! Throughout, `old` is the running configuration and `new` is the proposed one.

use super::inputs::{Checked, RolloutInputs};
use crate::assessment::client_checks::find_failing_client_checks;
use crate::assessment::external_routers::find_incompatible_routers;
use crate::assessment::outages::{Served, find_interruptions, master_down_time};
use crate::assessment::preflight::{find_address_users, test_services};
use crate::assessment::{Dependencies, Director, Prediction, assess_change};
use hamesh_config::finding::{Assessor, Code, Finding};
use hamesh_config::{Config, TrackCheck, TrackTarget, diff};
use hamesh_director::rollout::message::{NodeCheck, ServiceFailure, VipCheck};
use hamesh_node::checks::track::effective_priority;
use hamesh_node::host::resources::FAILURE_THRESHOLD;
use hamesh_state::state::State;
use hamesh_vrrp::router::StateKind;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;

/// How many times the lease's TTL is allowed for the old lease to expire.
const LEASE_EXPIRY_TTLS: u32 = 2;

/// Predicts what installing `checked` in place of `old` would change on this director.
pub async fn check_node(
    old: &Arc<Config>,
    checked: &Checked,
    state: &State,
    inputs: &RolloutInputs,
) -> NodeCheck {
    let RolloutInputs {
        failover,
        trackers,
        health,
        ..
    } = inputs;
    let director = &failover.status().await.director;

    let new = &checked.config;
    let configs = [old.clone(), new.clone()];
    let dependencies = Dependencies::of(old, new).with_doubtful_interfaces(director);
    let (prediction, service_errors, in_use, failing_checks, introduced) = tokio::join!(
        dependencies.predict(&checked.tests, trackers),
        test_services(old, new, state, health.as_ref()),
        find_address_users(old, new, state, failover),
        find_failing_client_checks(old, new, state),
        spawn_blocking(move || assess_change(&configs[0], &configs[1], Assessor::Apply))
    );

    let open = director.instances.iter().filter(|(_, it)| it.gate_open);
    let served = open.filter_map(|(name, _)| Some((name.as_str(), old.instances.get(name)?)));
    let running = Director {
        config: old,
        served: served.collect(),
        state,
        failover,
        health: health.as_ref(),
    };
    let served = &running.served;
    let served_addresses = addresses_of(served);

    let mut findings = introduced.unwrap_or_default();
    findings.extend_from_slice(&checked.tests.findings);
    findings.extend(failing_checks);
    findings.extend(running.find_lost_services(new));
    findings.extend(find_incompatible_routers(new, director, |it| in_use.contains_key(&it)).await);
    let decision = Assessor::Apply.decide(findings, false);
    let (file_risks, host_risks): (Vec<_>, Vec<_>) =
        decision.risks.iter().partition(|it| is_about_file(it));

    let failing_services = service_errors.into_iter().map(|(name, reason)| {
        let is_served = running.serves(&name);
        (name, ServiceFailure { is_served, reason })
    });

    let mut vips = check_vips(old, new, &prediction);
    for (name, vip) in &mut vips {
        let mut addresses = new.instances[name].all_addresses();
        vip.is_served = served.contains_key(name.as_str())
            || addresses.any(|net| served_addresses.contains(&net.addr()));

        let running = director.instances.get(name);
        vip.had_fault = running.is_some_and(|it| it.vrrp.state.kind() == StateKind::Fault);
    }

    let added_sync_groups = new
        .sync_groups
        .keys()
        .filter(|name| !old.sync_groups.contains_key(*name));

    NodeCheck {
        is_running: old.cluster_text() == new.cluster_text(),
        in_use,
        warnings: decision.warnings.iter().map(ToString::to_string).collect(),
        failing_services: failing_services.collect(),
        overridden_services: find_overridden_services(old, new, state),
        file_risks: file_risks.iter().map(ToString::to_string).collect(),
        host_risks: host_risks.iter().map(ToString::to_string).collect(),
        added_sync_groups: added_sync_groups.cloned().collect(),
        takeover_time: takeover_time(old, new),
        detection_time: detection_time(old, new),
        vips,
        ..check_outages(old, served, new)
    }
}

/// Whether `finding` is the same on every director.
fn is_about_file(finding: &Finding) -> bool {
    [
        Code::UncheckedService,
        Code::UnsynchronisableServer,
        Code::CheckOfOwnAddress,
        Code::ReservedCharacter,
    ]
    .contains(&finding.code)
}

/// Fills in only the changes, and the `served` addresses that `new` drops or interrupts.
pub fn check_outages(old: &Config, served: &Served<'_>, new: &Config) -> NodeCheck {
    let changes = diff::summary(old, new);
    let changes = if changes.is_empty()
        && old.cluster_text() != new.cluster_text()
        && new.cluster_file.is_some()
    {
        "installs the file; its own settings stay the same".to_owned()
    } else {
        changes.to_string()
    };

    NodeCheck {
        changes,
        dropped: addresses_of(served)
            .difference(&new.vips())
            .copied()
            .collect(),
        interrupted: find_interruptions(old, served, new),
        ..NodeCheck::default()
    }
}

fn addresses_of(instances: &Served<'_>) -> BTreeSet<IpAddr> {
    instances
        .values()
        .flat_map(|instance| instance.definition().addresses)
        .collect()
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

/// Describes the priority or FAULT of each instance of `new`.
fn check_vips(
    old: &Config,
    new: &Config,
    prediction: &Prediction<'_>,
) -> BTreeMap<String, VipCheck> {
    let mut vips = BTreeMap::new();
    for (name, instance) in &new.instances {
        let delta = prediction.priority_delta(name);
        let check = VipCheck {
            group: instance.group_name(name).to_owned(),
            had_priority: old.local_instance(name).is_some(),
            priority: instance
                .priority
                .map(|base| effective_priority(base, delta)),
            nopreempt: instance.nopreempt,
            fault: prediction.fault(name).map(str::to_owned),
            ..VipCheck::default()
        };
        vips.insert(name.clone(), check);
    }
    vips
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
/// enough to count as down. The client checks of a changed group count too.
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

        if !instance.client_checks.is_empty() && has_changed(old, new, name) {
            let times = instance
                .client_checks
                .iter()
                .map(TrackCheck::detection_time);
            longest = times.fold(longest, Duration::max);
        }

        for resource in &instance.resources {
            if running.is_none_or(|running| !running.resources.contains(resource)) {
                longest = longest.max(resource.interval.saturating_mul(FAILURE_THRESHOLD));
            }
        }
    }

    longest
}

/// Whether `new` changes the instance `name`, or a service that receives one of its client checks.
fn has_changed(old: &Config, new: &Config, name: &str) -> bool {
    let instance = &new.instances[name];
    let mut services = old.services.iter().chain(&new.services);

    old.instances.get(name) != Some(instance)
        || services.any(|(key, service)| {
            let mut checks = instance.client_checks.iter();
            checks.any(|check| service.receives(name, check))
                && old.services.get(key) != new.services.get(key)
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::assessment::outages::tests::vip;
    use hamesh_testing::resolve_config;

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
}
