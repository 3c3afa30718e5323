//! Predicts the effect of a new configuration on this director.
//!
//! [`check_node`] combines the results of the `assessment` with the state of the running instances.
//! Throughout, `old` is the running configuration and `new` is the proposed one.

use super::inputs::{Checked, RolloutInputs};
use crate::assessment::outages::{addresses_of, master_down_time};
use crate::assessment::{Dependencies, Director, Outages, Prediction, assess_change};
use hamesh_config::finding::{Assessor, Code, Finding};
use hamesh_config::{Config, TrackCheck, TrackTarget, diff};
use hamesh_director::rollout::message::{NodeCheck, VipCheck};
use hamesh_node::checks::track::effective_priority;
use hamesh_node::host::resources::FAILURE_THRESHOLD;
use hamesh_state::state::State;
use hamesh_vrrp::router::StateKind;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;

/// How many times the lease's TTL is allowed for the old lease to expire.
const LEASE_EXPIRY_TTLS: u32 = 2;

/// Predicts what installing `checked` in place of `old` would change on this director. The error is
/// the reason to refuse it even with `--force`.
pub async fn check_node(
    old: &Arc<Config>,
    checked: &Checked,
    state: &State,
    inputs: &RolloutInputs,
) -> Result<NodeCheck, String> {
    let director = &inputs.failover.status().await.director;
    let open = director.instances.iter().filter(|(_, it)| it.gate_open);
    let served = open.filter_map(|(name, _)| Some((name.as_str(), old.instances.get(name)?)));
    let running = Director {
        config: old,
        served: served.collect(),
        state,
        failover: &inputs.failover,
        health: inputs.health.as_ref(),
    };

    let new = &checked.config;
    let configs = [old.clone(), new.clone()];
    let dependencies = Dependencies::of(old, new).with_doubtful_interfaces(director);
    let (prediction, outages, introduced) = tokio::join!(
        dependencies.predict(&checked.tests, &inputs.trackers),
        running.predict_outages(new, Assessor::Apply),
        spawn_blocking(move || assess_change(&configs[0], &configs[1], Assessor::Apply))
    );

    let mut findings = introduced.unwrap_or_default();
    findings.extend_from_slice(&checked.tests.findings);
    findings.extend_from_slice(&outages.findings);
    let decision = Assessor::Apply.decide(findings, false);
    if let Some(reason) = decision.error() {
        return Err(reason);
    }
    let (file_risks, host_risks): (Vec<_>, Vec<_>) =
        decision.risks.iter().partition(|it| is_about_file(it));

    let served_addresses = addresses_of(&running.served);
    let mut vips = check_vips(old, new, &prediction);
    for (name, vip) in &mut vips {
        let mut addresses = new.instances[name].all_addresses();
        vip.is_served = running.served.contains_key(name.as_str())
            || addresses.any(|net| served_addresses.contains(&net.addr()));

        let status = director.instances.get(name);
        vip.had_fault = status.is_some_and(|it| it.vrrp.state.kind() == StateKind::Fault);
    }

    let added_sync_groups = new
        .sync_groups
        .keys()
        .filter(|name| !old.sync_groups.contains_key(*name));

    Ok(NodeCheck {
        is_running: old.cluster_text() == new.cluster_text(),
        warnings: decision.warnings.iter().map(ToString::to_string).collect(),
        overridden_services: find_overridden_services(old, new, state),
        file_risks: file_risks.iter().map(ToString::to_string).collect(),
        host_risks: host_risks.iter().map(ToString::to_string).collect(),
        added_sync_groups: added_sync_groups.cloned().collect(),
        takeover_time: takeover_time(old, new),
        detection_time: detection_time(old, new),
        vips,
        ..describe_change(old, new, outages)
    })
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

/// Fills in only the summary of the changes, and the typed fields of `outages`.
pub fn describe_change(old: &Config, new: &Config, outages: Outages) -> NodeCheck {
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
        dropped: outages.dropped.into_iter().collect(),
        interrupted: outages.interrupted,
        in_use: outages.in_use,
        failing_services: outages.failing_services,
        ..NodeCheck::default()
    }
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

/// Describes the overrides of the servers that `new` adds. They outlast a removal from the file.
pub fn describe_inherited_overrides(old: &Config, new: &Config, state: &State) -> Vec<String> {
    let mut warnings = Vec::new();
    for ((name, server), overrides) in &state.server_overrides {
        let has_server = |config: &Config| {
            let service = config.services.get(name);
            service.is_some_and(|it| it.has_server(*server))
        };
        if has_server(old) || !has_server(new) {
            continue;
        }

        let subject = format!("the added server {server} of service.{name}");
        if overrides.is_drained || overrides.is_disabled {
            let condition = if overrides.is_disabled {
                "disabled"
            } else {
                "drained"
            };
            warnings.push(format!(
                "{subject} stays {condition} until `hamesh service enable`"
            ));
        }
        if let Some(weight) = overrides.weight {
            warnings.push(format!(
                "{subject} keeps weight {weight} from `hamesh service weight`"
            ));
        }
    }
    warnings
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
    use hamesh_state::command::ServerOverrides;
    use hamesh_testing::resolve_config;

    #[test]
    fn overrides_are_named_only_for_an_added_server() {
        let service = |servers: &str| {
            resolve_config(&format!(
                "[service.web]\nlisten = '203.0.113.10:80'\nforwarding = 'nat'\nserver = [{servers}]"
            ))
        };
        let empty = service("");
        let filled = service("{ address = '10.0.5.1:80' }");

        let mut state = State::default();
        let overrides = ServerOverrides {
            weight: Some(10),
            is_drained: true,
            is_disabled: false,
        };
        let server = ("web".to_owned(), "10.0.5.1:80".parse().unwrap());
        state.server_overrides.insert(server, overrides);

        let warnings = describe_inherited_overrides(&empty, &filled, &state).join("\n");
        assert!(warnings.contains("stays drained") && warnings.contains("keeps weight 10"));
        assert_eq!(
            describe_inherited_overrides(&filled, &filled, &state),
            [""; 0]
        );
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
}
