//! Predicts which of a running director's clients a new configuration would cut off.

use super::client_checks::find_failing_client_checks;
use super::external_routers::find_incompatible_routers;
use super::last_server::Alternatives;
use super::preflight::{find_address_users, test_services};
use super::services::ServiceIndex;
use hamesh_balancer::pools::preview_pools;
use hamesh_config::finding::{Assessor, Code, Finding};
use hamesh_config::{Config, InstanceConfig, ServiceConfig};
use hamesh_director::InstanceChange;
use hamesh_director::rollout::message::ServiceFailure;
use hamesh_model::address::Mac;
use hamesh_model::text::list_first;
use hamesh_node::balancing::HealthChecker;
use hamesh_node::failover::Failover;
use hamesh_state::state::State;
use hamesh_vrrp::OWNER_PRIORITY;
use hamesh_vrrp::neighbour::format_mac;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

const MAX_LISTED_ADDRESSES: usize = 8;

/// The instances whose VIPs a director serves, by name.
pub type Served<'a> = BTreeMap<&'a str, &'a InstanceConfig>;

/// A running director.
pub struct Director<'a> {
    pub config: &'a Arc<Config>,
    pub served: Served<'a>,
    pub state: &'a State,
    pub failover: &'a Failover,
    pub health: Option<&'a HealthChecker>,
}

/// The ways in which a new configuration would cut off clients. `config apply` combines the typed
/// fields of all directors.
#[derive(Default)]
pub struct Outages {
    /// The services whose tested servers all fail, by name.
    pub(crate) failing_services: BTreeMap<String, ServiceFailure>,
    /// The new addresses for which another host answers.
    pub(crate) in_use: BTreeMap<IpAddr, Mac>,
    /// The served addresses that the configuration lacks.
    pub(crate) dropped: BTreeSet<IpAddr>,
    /// See [`find_interruptions`].
    pub(crate) interrupted: BTreeMap<IpAddr, Duration>,
    /// The results of the other tests.
    pub(crate) findings: Vec<Finding>,
}

impl Outages {
    /// Runs those tests of `assessor` that only compare the `served` addresses with `new`.
    pub(crate) fn of_addresses(
        old: &Config,
        served: &Served<'_>,
        new: &Config,
        assessor: Assessor,
    ) -> Self {
        let mut outages = Self::default();
        if assessor.tests(Code::DroppedAddress) {
            outages.dropped = &addresses_of(served) - &new.vips();
        }
        if assessor.tests_any(&[Code::LongInterruption, Code::BriefInterruption]) {
            outages.interrupted = find_interruptions(old, served, new);
        }
        outages
    }

    /// Describes the outages of the one director `node`. `state` is the newest, because a member
    /// that has reloaded first may have taken a new address during the probes.
    pub fn into_findings(mut self, node: &str, state: &State) -> Vec<Finding> {
        let held = state.held_addresses();
        self.in_use.retain(|address, _| !held.contains_key(address));

        let mut findings = self.findings;
        for (name, failure) in &self.failing_services {
            if failure.is_served {
                findings.push(describe_failing_service(name, node, &failure.reason));
            }
        }
        findings.extend(self.in_use.into_iter().map(describe_address_user));
        findings.extend(describe_dropped(&self.dropped));
        findings.extend(describe_interruptions(self.interrupted));
        findings
    }
}

impl Director<'_> {
    /// Runs those tests of `assessor` that predict an outage.
    pub async fn predict_outages(&self, new: &Arc<Config>, assessor: Assessor) -> Outages {
        let Self {
            config: old, state, ..
        } = *self;

        let services = test_services(old, new, state, self.health);
        let addresses = find_address_users(old, new, state, self.failover);
        let client_checks = find_failing_client_checks(old, new, state);
        let (failing, in_use, mut findings) = tokio::join!(
            run_if(assessor.tests(Code::NoHealthyServer), services),
            run_if(assessor.tests(Code::AddressInUse), addresses),
            run_if(assessor.tests(Code::FailingClientCheck), client_checks),
        );

        if assessor.tests_any(&[Code::LastServer, Code::DroppedService]) {
            findings.extend(self.find_lost_services(new));
        }
        if assessor.tests(Code::IncompatibleRouter) {
            let director = &self.failover.status().await.director;
            let is_in_use = |address| in_use.contains_key(&address);
            findings.extend(find_incompatible_routers(new, director, is_in_use).await);
        }

        let mut failing_services = BTreeMap::new();
        let running = ServiceIndex::of(old);
        for (name, reason) in failing {
            let predecessors = running.find_counterparts(&name, &new.services[&name]);
            let is_served = predecessors.iter().any(|it| serves(old, &self.served, it));
            failing_services.insert(name, ServiceFailure { is_served, reason });
        }

        Outages {
            failing_services,
            in_use,
            findings,
            ..Outages::of_addresses(old, &self.served, new, assessor)
        }
    }

    fn find_lost_services(&self, new: &Arc<Config>) -> Vec<Finding> {
        let Some(health) = self.health else {
            return Vec::new();
        };

        let describe = |name: &str, service: &ServiceConfig| {
            serves(self.config, &self.served, name).then(|| ServiceUse {
                down: health.down_servers(name),
                has_connections: health.has_connections(service),
            })
        };
        find_lost_services(self.config, new, self.state, describe)
    }
}

/// The condition of a service that this director serves.
struct ServiceUse {
    /// The servers that have failed their checks.
    down: BTreeSet<SocketAddr>,
    has_connections: bool,
}

/// Whether the service `name` of `config` has no VIP, or a `served` one.
fn serves(config: &Config, served: &Served<'_>, name: &str) -> bool {
    let vip = config.services[name].vip.as_deref();
    vip.is_none_or(|vip| served.contains_key(vip))
}

/// Finds the services that would lose their last usable server, or be deleted although they have
/// connections. `describe` returns `None` for a service of `old` that is not served.
fn find_lost_services(
    old: &Arc<Config>,
    new: &Arc<Config>,
    state: &State,
    describe: impl Fn(&str, &ServiceConfig) -> Option<ServiceUse>,
) -> Vec<Finding> {
    let [before, after] = [old, new].map(|it| preview_pools(it, &state.pools));
    let successors = ServiceIndex::of(&after);

    let mut findings = Vec::new();
    for (name, service) in &before.services {
        if after.services.get(name) == Some(service) {
            continue;
        }
        let Some(usage) = describe(name, service) else {
            continue;
        };

        if usage.has_connections && !successors.overlaps(service) {
            let message = format!("service.{name} has connections, and would be deleted");
            findings.push(Finding::new(Code::DroppedService, name, message));
        }

        for successor in successors.find_counterparts(name, service) {
            let down = usage.down.clone();
            if Alternatives::are_lost(name, successor, down, (&before, state), (&after, state)) {
                let message = format!(
                    "service.{successor} would lose its last usable server, so its clients would be refused"
                );
                findings.push(Finding::new(Code::LastServer, successor, message));
            }
        }
    }
    findings
}

async fn run_if<T: Default>(is_selected: bool, test: impl Future<Output = T>) -> T {
    if is_selected {
        test.await
    } else {
        T::default()
    }
}

pub(crate) fn addresses_of(instances: &Served<'_>) -> BTreeSet<IpAddr> {
    instances
        .values()
        .flat_map(|instance| instance.definition().addresses)
        .collect()
}

pub(crate) fn describe_failing_service(name: &str, director: &str, reason: &str) -> Finding {
    let message = format!("service.{name} would have no healthy server on {director}: {reason}");
    Finding::new(Code::NoHealthyServer, name, message)
}

pub(crate) fn describe_address_user((address, mac): (IpAddr, Mac)) -> Finding {
    let mac = format_mac(mac);
    let message = format!("{address} is in use by the host with the MAC address {mac}");
    Finding::new(Code::AddressInUse, address, message)
}

pub(crate) fn describe_dropped(addresses: &BTreeSet<IpAddr>) -> Option<Finding> {
    let list = list_first(MAX_LISTED_ADDRESSES, addresses);
    let message = format!("{list} would no longer be served");
    (!addresses.is_empty()).then(|| Finding::new(Code::DroppedAddress, list, message))
}

/// Groups the results of [`find_interruptions`] by their duration.
pub(crate) fn describe_interruptions(
    delays: impl IntoIterator<Item = (IpAddr, Duration)>,
) -> Vec<Finding> {
    let mut by_seconds = BTreeMap::<u64, BTreeSet<IpAddr>>::new();
    for (address, delay) in delays {
        by_seconds
            .entry(delay.as_secs())
            .or_default()
            .insert(address);
    }

    let mut findings = Vec::new();
    for (seconds, addresses) in by_seconds {
        let list = list_first(MAX_LISTED_ADDRESSES, addresses);
        findings.push(if seconds == 0 {
            let message = format!("{list} would be down briefly, until a new lease is granted");
            Finding::new(Code::BriefInterruption, list, message)
        } else {
            let message = format!("{list} would be down for about {seconds} s");
            Finding::new(Code::LongInterruption, list, message).advice(
                "To avoid that, keep the name, `vrid`, `interface` and `virtual_mac` of the VIP group",
            )
        });
    }
    findings
}

/// Finds the `served` addresses that `new` keeps, but under a new lease. Each has the time that its
/// new router listens for a MASTER before it requests that lease.
fn find_interruptions(
    old: &Config,
    served: &Served<'_>,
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
    served: &Served<'_>,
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
pub(crate) fn master_down_time(instance: &InstanceConfig) -> Duration {
    instance.interval * u32::from(instance.timing.down_timer_adverts)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::assessment::tests::assert_cell;
    use hamesh_testing::resolve_config;

    pub(crate) fn vip(name: &str, vrid: u8, hosts: &[u8]) -> String {
        let addresses = hosts
            .iter()
            .map(|host| format!("10.7.0.{host}/24"))
            .collect::<Vec<_>>();
        format!("[vip.{name}]\ninterface = 'eth0'\nvrid = {vrid}\naddresses = {addresses:?}\n")
    }

    #[test]
    fn each_cell_selects_its_own_test_of_the_addresses() {
        let old = resolve_config(&vip("a", 1, &[1, 2]));
        let served = BTreeMap::from([("a", &old.instances["a"])]);

        for (code, text) in [
            (Code::DroppedAddress, vip("a", 1, &[1])),
            (Code::LongInterruption, vip("a", 9, &[1, 2])),
            (
                Code::BriefInterruption,
                vip("b", 1, &[1, 2]) + "legacy_peers = []",
            ),
        ] {
            let new = resolve_config(&text);
            for assessor in [
                Assessor::Reload,
                Assessor::KeepalivedReload,
                Assessor::Apply,
            ] {
                let outages = Outages::of_addresses(&old, &served, &new, assessor);
                assert_cell(
                    assessor,
                    code,
                    outages.into_findings("lb1", &State::default()),
                );
            }
        }
    }

    #[test]
    fn service_is_known_by_its_listen_address() {
        const SERVER: &str = "{ address = '10.0.5.1:80' }";
        let service = |name: &str, port: u16, servers: &str| {
            format!(
                "[service.{name}]\nlisten = '203.0.113.10:{port}'\nforwarding = 'nat'\n\
                 check = []\nserver = [{servers}]\n"
            )
        };
        let describe = |_: &str, _: &ServiceConfig| {
            Some(ServiceUse {
                down: BTreeSet::new(),
                has_connections: true,
            })
        };

        let old = resolve_config(&service("www", 80, SERVER));
        for (text, expected) in [
            (service("shop", 80, SERVER), None),
            (service("www", 80, ""), Some(Code::LastServer)),
            (service("shop", 80, ""), Some(Code::LastServer)),
            (
                service("shop", 80, "") + &service("www", 81, SERVER),
                Some(Code::LastServer),
            ),
            (service("shop", 80, SERVER) + &service("www", 81, ""), None),
            (service("www", 81, SERVER), Some(Code::DroppedService)),
        ] {
            let new = resolve_config(&text);
            let findings = find_lost_services(&old, &new, &State::default(), describe);
            let codes: Vec<_> = findings.iter().map(|finding| finding.code).collect();
            assert_eq!(codes, expected.as_slice(), "{text}");
        }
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
