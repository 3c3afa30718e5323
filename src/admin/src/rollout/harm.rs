//! Detects the harm that a pending revision does on this director.
//!
//! The problems found here do not go away by waiting. [`Baseline`] finds new address conflicts, and
//! failed services, resources and client checks. [`find_faults`] finds the instances that this director cannot
//! serve.

use super::inputs::RolloutInputs;
use crate::assessment::Dependencies;
use hamesh_balancer::health::ServiceStatus;
use hamesh_config::{Config, ResourceConfig, TrackCheck};
use hamesh_director::DirectorStatus;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_gossip::{Facts, live_facts};
use hamesh_kernel::clock::lease_now;
use hamesh_model::InstanceName;
use hamesh_model::address::Mac;
use hamesh_model::ipvs::ServiceKey;
use hamesh_node::checks::track::TrackHandle;
use hamesh_node::cluster::client_report::ClientOutcome;
use hamesh_node::cluster::facts::{CLIENT_REPORTS, peer_links};
use hamesh_node::host::privsep::PrivilegedTests;
use hamesh_vrrp::neighbour::format_mac;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The state of a director before it installed a pending revision.
///
/// Problems that the director already had are not blamed on the revision.
pub struct Baseline {
    taken_at: LeaseInstant,
    /// The VIPs of the previous configuration.
    vips: BTreeSet<IpAddr>,
    /// The services that had enough healthy real servers.
    working_services: BTreeSet<String>,
    /// The addresses of those services, which a renamed one keeps.
    working_addresses: BTreeSet<ServiceKey>,
    /// The resources of the previous configuration.
    resources: BTreeMap<InstanceName, Vec<ResourceConfig>>,
    /// The instances with a resource that already kept failing.
    failing: BTreeSet<InstanceName>,
    /// The client checks that passed on some director, and failed on none.
    passing_checks: Vec<TrackCheck>,
}

impl Baseline {
    /// Records the current state.
    pub fn take(inputs: &RolloutInputs) -> Self {
        let config = inputs.config.borrow().clone();

        let mut working_services = BTreeSet::new();
        let mut working_addresses = BTreeSet::new();
        for service in services(inputs).into_iter().filter(|it| it.quorum) {
            working_addresses.extend(list_addresses(&config, &service.name));
            working_services.insert(service.name);
        }

        let instances = config.instances.iter();
        let resources = instances.map(|(name, it)| (name.clone(), it.resources.clone()));

        let mut statuses = inputs.resources.borrow().clone();
        statuses.retain(|_, status| status.repeated_failure().is_some());

        Self {
            taken_at: lease_now(),
            working_services,
            working_addresses,
            vips: config.vips(),
            resources: resources.collect(),
            failing: statuses.into_keys().collect(),
            passing_checks: list_passing_checks(inputs, &config),
        }
    }

    /// Describes a critical problem that has begun since the baseline.
    pub fn find_critical_problem(
        &self,
        inputs: &RolloutInputs,
        director: &DirectorStatus,
    ) -> Option<String> {
        let config = inputs.config.borrow().clone();
        self.find_conflict(inputs, director)
            .or_else(|| self.find_failed_service(inputs, &config, director))
            .or_else(|| self.find_failed_resource(inputs, &config))
            .or_else(|| self.find_failed_check(inputs, &config))
    }

    /// Describes an unchanged client check that has begun to fail on this director.
    fn find_failed_check(&self, inputs: &RolloutInputs, config: &Config) -> Option<String> {
        let facts = inputs.cluster.gossip.facts().borrow().clone();
        let own = &facts.get(&inputs.cluster.node)?.values;

        for (name, check, outcome) in list_client_outcomes(config, own) {
            if let ClientOutcome::Failing(reason) = outcome
                && self.passing_checks.contains(check)
            {
                return Some(format!(
                    "the client check {check} of vip.{name} fails: {reason}"
                ));
            }
        }

        None
    }

    /// Describes a resource that keeps failing since the revision has changed its group's list.
    fn find_failed_resource(&self, inputs: &RolloutInputs, config: &Config) -> Option<String> {
        let statuses = inputs.resources.borrow();
        for (name, instance) in &config.instances {
            let is_changed = self.resources.get(name) != Some(&instance.resources);
            if is_changed
                && !self.failing.contains(name)
                && let Some(status) = statuses.get(name)
                && let Some(failure) = status.repeated_failure()
            {
                return Some(format!("vip.{name} keeps failing with {failure}"));
            }
        }

        None
    }

    /// Describes a host outside the cluster that uses a VIP which the revision has added.
    fn find_conflict(&self, inputs: &RolloutInputs, director: &DirectorStatus) -> Option<String> {
        let now = lease_now();
        for instance in director.instances.values() {
            let Some(conflict) = instance.conflict else {
                continue;
            };

            let is_new =
                conflict.last_seen.reached(self.taken_at) && !self.vips.contains(&conflict.address);
            // An external MASTER, such as keepalived, answers for the address until it has yielded.
            let has_other_router = instance
                .external_masters
                .within(now, now.since(self.taken_at))
                .next()
                .is_some();
            if !is_new || has_other_router || is_director_mac(inputs, conflict.mac) {
                continue;
            }

            let mac = format_mac(conflict.mac);
            return Some(format!(
                "the host with MAC {mac} also uses {}",
                conflict.address
            ));
        }

        None
    }

    /// Describes a service that this director serves, and that has lost its quorum of real servers
    /// since the baseline.
    fn find_failed_service(
        &self,
        inputs: &RolloutInputs,
        config: &Config,
        director: &DirectorStatus,
    ) -> Option<String> {
        let failed = services(inputs).into_iter().find(|service| {
            self.has_lost_quorum(config, service)
                && is_served(service, director)
                && !service_starts_down(config, &service.name)
        })?;

        Some(format!(
            "service.{} has too few healthy real servers",
            failed.name
        ))
    }

    /// Whether `service` worked at the baseline, and now has too many servers that are down.
    fn has_lost_quorum(&self, config: &Config, service: &ServiceStatus) -> bool {
        let mut addresses = list_addresses(config, &service.name).iter();
        let has_worked = self.working_services.contains(&service.name)
            || addresses.any(|key| self.working_addresses.contains(key));

        has_worked && !service.quorum && service.server_counts.down > 0
    }
}

/// The `listen` of the service `name`, unless `config` no longer has that service.
fn list_addresses<'a>(config: &'a Config, name: &str) -> &'a [ServiceKey] {
    config.services.get(name).map_or(&[], |it| &it.listen)
}

/// Lists the client checks that pass on some live director, and fail on none.
fn list_passing_checks(inputs: &RolloutInputs, config: &Config) -> Vec<TrackCheck> {
    let nodes = live_facts(&inputs.cluster.gossip.facts().borrow());

    let mut passing = Vec::new();
    let mut failing = Vec::new();
    for facts in nodes.values() {
        for (_, check, outcome) in list_client_outcomes(config, facts) {
            match outcome {
                ClientOutcome::Passing => passing.push(check.clone()),
                ClientOutcome::Failing(_) => failing.push(check),
                ClientOutcome::Pending | ClientOutcome::Skipped(_) => {}
            }
        }
    }

    passing.retain(|check| !failing.contains(&check));
    passing
}

/// Lists the client checks of `config` that have an outcome in one director's `facts`, each with the
/// name of its instance.
fn list_client_outcomes<'a>(
    config: &'a Config,
    facts: &'a Facts,
) -> Vec<(&'a str, &'a TrackCheck, &'a ClientOutcome)> {
    let mut outcomes = Vec::new();
    for (name, report) in CLIENT_REPORTS.read_all(facts) {
        let Some(instance) = config.instances.get(name) else {
            continue;
        };

        for (check, result) in instance.client_checks.iter().zip(&report.checks) {
            // The report may still describe the previous configuration.
            if result.name == check.to_string() {
                outcomes.push((name, check, &result.outcome));
            }
        }
    }
    outcomes
}

/// Whether this director serves `service`. Every director serves a service that has no VIP.
fn is_served(service: &ServiceStatus, director: &DirectorStatus) -> bool {
    let Some(vip) = &service.vip else {
        return true;
    };

    let instance = director.instances.get(vip);
    instance.is_some_and(|instance| instance.gate_open)
}

/// Whether the service `name` has a server with `alpha`, which is down until its checks have
/// passed. Also true for a service that is no longer configured.
fn service_starts_down(config: &Config, name: &str) -> bool {
    let service = config.services.get(name);
    service.is_none_or(|service| service.server_settings().any(|server| server.alpha))
}

fn services(inputs: &RolloutInputs) -> Vec<ServiceStatus> {
    match &inputs.health {
        Some(health) => health.status(),
        None => Vec::new(),
    }
}

/// Whether `mac` belongs to another director.
///
/// For a new instance, a member is reported as a conflicting host until gossip has delivered its
/// link state for that instance. This function therefore searches the links of all instances.
fn is_director_mac(inputs: &RolloutInputs, mac: Mac) -> bool {
    let facts = live_facts(&inputs.cluster.gossip.facts().borrow());
    let links = peer_links(&facts);

    links
        .instances
        .values()
        .flat_map(BTreeMap::values)
        .any(|link| link.mac == Some(mac))
}

/// Returns the instances that this director cannot serve, each with the reason.
///
/// An instance that only waits for the first results of a script is not included.
pub async fn find_faults(
    config: &Config,
    director: &DirectorStatus,
    trackers: &TrackHandle,
) -> BTreeMap<InstanceName, String> {
    let dependencies = Dependencies::of(config, config).with_doubtful_interfaces(director);
    let prediction = dependencies
        .predict(&PrivilegedTests::default(), trackers)
        .await;

    let mut faults = BTreeMap::new();
    for name in config.instances.keys() {
        let group = config.instances_of(config.group_of(name));
        if group.iter().any(|it| config.local_instance(it).is_none()) {
            faults.insert(name.clone(), "it has no priority".to_owned());
        } else if let Some(reason) = prediction.fault(name) {
            faults.insert(name.clone(), reason.to_owned());
        }
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_testing::resolve_config;

    #[test]
    fn service_starts_down_if_its_dns_name_has_alpha() {
        for alpha in [false, true] {
            let config = resolve_config(&format!(
                "[service.web]\nlisten = '203.0.113.10:80'\nforwarding = 'direct'\n\
                 check = {{ tcp = {{}} }}\n\
                 server = [{{ address = 'app.example.com:80', alpha = {alpha} }}]"
            ));
            assert_eq!(service_starts_down(&config, "web"), alpha);
        }
    }
}
