//! Predicts whether a new configuration would work on this director, before it is installed.
//!
//! The preflight has two independent parts:
//!
//! - [`test_services`] checks the real servers of new and replaced services.
//! - [`find_address_users`] looks for hosts on the LAN that already use a new address.
//!
//! Throughout, `old` is the running configuration and `new` is the proposed one.

use super::services::ServiceIndex;
use futures_util::future::join_all;
use hamesh_balancer::health::check;
use hamesh_balancer::health::{CheckResult, Target};
use hamesh_config::{
    Check, Config, Disk, FileSource, InstanceConfig, InterfaceAddress, RealServerConfig,
    ServiceConfig, VipEntry, find_interface,
};
use hamesh_kernel::link;
use hamesh_model::address::Mac;
use hamesh_node::balancing::HealthChecker;
use hamesh_node::failover::Failover;
use hamesh_node::host::privsep::SupervisedAccess;
use hamesh_state::address::Family;
use hamesh_state::pool::Pool;
use hamesh_state::state::State;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

/// The time limit for one script or check. A slower one counts as neither success nor failure.
pub const PREFLIGHT_TIMEOUT: Duration = Duration::from_secs(5);
/// The most services that one preflight tests, which bounds the number of open sockets.
const MAX_SERVICES: usize = 32;
/// The most real servers that are tested for each service.
const MAX_SERVERS_PER_SERVICE: usize = 8;

/// The outcome of a script or check. The error is the reason for its failure.
pub type Outcome = Result<(), String>;

/// Checks `address` once. Returns `None` if the check could not run or took too long.
pub(super) async fn run_check(address: SocketAddr, check: &Check) -> Option<Outcome> {
    let finished = timeout(
        PREFLIGHT_TIMEOUT,
        check::run(SupervisedAccess, address, check),
    )
    .await
    .ok()?;

    match finished.result {
        CheckResult::Up(_) => Some(Ok(())),
        CheckResult::Down(reason) => Some(Err(reason)),
        CheckResult::Skipped(_) => None,
    }
}

/// Tests the services that keep none of their working real servers with the same checks.
///
/// Returns the services whose tested servers all fail, by name, each with its first failure.
pub async fn test_services(
    old: &Config,
    new: &Config,
    state: &State,
    health: Option<&HealthChecker>,
) -> BTreeMap<String, String> {
    let running = ServiceIndex::of(old);
    let keeps_server = |name: &str, service: &ServiceConfig| {
        running.find_counterparts(name, service).iter().any(|&it| {
            let down = health.map(|health| health.down_servers(it));
            has_common_server(&old.services[it], service, &down.unwrap_or_default())
        })
    };

    let changed: Vec<_> = new
        .services
        .iter()
        .filter(|(name, service)| {
            let pool = state.pools.get(*name).map(Arc::as_ref);
            old.services.get(*name) != Some(service)
                && needs_test(new, name, pool)
                && !keeps_server(name, service)
        })
        .take(MAX_SERVICES)
        .collect();

    let failures = join_all(
        changed
            .iter()
            .map(|(_, service)| find_service_failure(service)),
    )
    .await;

    let mut failing = BTreeMap::new();
    for ((name, _), failure) in changed.into_iter().zip(failures) {
        if let Some(reason) = failure {
            failing.insert(name.clone(), reason);
        }
    }
    failing
}

/// Whether the service `name` would run on this node, and could be left without a real server.
fn needs_test(new: &Config, name: &str, pool: Option<&Pool>) -> bool {
    let service = &new.services[name];
    let is_local = service
        .vip
        .as_ref()
        .is_none_or(|vip| new.local_instance(vip).is_some());

    // Servers from DNS or `service add` are not tested, and may be healthy even if all others fail.
    let has_other_servers =
        !service.named_servers.is_empty() || pool.is_some_and(|pool| pool.added().next().is_some());

    // With `min_up`, failed servers stay in the pool.
    is_local && !has_other_servers && service.min_up == 0
}

/// Whether both versions of a service have a real server with the same address and checks.
/// One that is `down` counts only if all are, because the change then has nothing to lose.
fn has_common_server(
    old: &ServiceConfig,
    new: &ServiceConfig,
    down: &BTreeSet<SocketAddr>,
) -> bool {
    let are_all_down = old.servers.iter().all(|it| down.contains(&it.address));
    let running: BTreeMap<_, _> = old
        .servers
        .iter()
        .filter(|server| are_all_down || !down.contains(&server.address))
        .map(|server| (server.address, &server.checks))
        .collect();

    new.servers
        .iter()
        .any(|server| running.get(&server.address) == Some(&&server.checks))
}

/// Returns the failure of the first real server, if all tested servers of `service` fail.
async fn find_service_failure(service: &ServiceConfig) -> Option<String> {
    let servers = service.servers.iter().take(MAX_SERVERS_PER_SERVICE);
    let results = join_all(servers.map(find_server_failure)).await;

    // A server that passes has the result `None`, which ends the collection.
    let failures = results.into_iter().collect::<Option<Vec<_>>>()?;
    failures.into_iter().next()
}

/// Runs the network checks of `server`, and returns the first failure.
async fn find_server_failure(server: &RealServerConfig) -> Option<String> {
    let mut checks = Vec::new();
    for check in server.checks.iter() {
        if check.method.uses_network() {
            let address = Target::new(server.address, Arc::new(check.clone())).address;
            checks.push(run_check(address, check));
        }
    }

    let outcomes = join_all(checks).await;
    let reason = outcomes.into_iter().flatten().find_map(Result::err)?;
    Some(format!("{}: {reason}", server.address))
}

/// Finds other hosts on this director's LANs that already use an address which `new` adds.
///
/// Returns the MAC address of each such host. Addresses that the cluster holds are not probed.
pub async fn find_address_users(
    old: &Config,
    new: &Config,
    state: &State,
    failover: &Failover,
) -> BTreeMap<IpAddr, Mac> {
    let mut known = old.vips();
    known.extend(static_addresses(old).iter().map(|entry| entry.address));
    known.extend(state.held_addresses().into_keys());

    let mut lans = BTreeMap::<Lan, BTreeSet<IpAddr>>::new();
    for LanAddress { interface, address } in lan_addresses(new) {
        if !known.contains(&address) {
            let lan = Lan {
                interface,
                family: Family::of(address),
            };
            lans.entry(lan).or_default().insert(address);
        }
    }

    // The LANs may share a port, so simultaneous searches would be no faster. The deadline only
    // limits the number of LANs. A search has its own, so that a late one still covers its LAN.
    let deadline = Instant::now() + PREFLIGHT_TIMEOUT;
    let mut users = BTreeMap::new();
    for (lan, addresses) in lans {
        if Instant::now() >= deadline {
            break;
        }
        let found = probe_lan(failover, lan, addresses).await;
        users.extend(found.unwrap_or_default());
    }
    users
}

/// The scope of one ARP or neighbour discovery probe.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Lan {
    interface: String,
    family: Family,
}

/// A configured address, and the interface on whose LAN another host could use it.
struct LanAddress {
    interface: String,
    address: IpAddr,
}

/// Returns the static addresses, and the VIPs of the instances that this node takes part in.
fn lan_addresses(config: &Config) -> Vec<LanAddress> {
    let host_addresses = Disk.interface_addresses();

    let mut addresses = static_addresses(config);
    for instance in config.instances.values() {
        if instance.priority.is_none() {
            continue;
        }

        for entry in instance.entries() {
            if let Some(interface) = lan_interface(instance, entry, &host_addresses) {
                addresses.push(LanAddress {
                    interface: interface.to_owned(),
                    address: entry.addr(),
                });
            }
        }
    }

    addresses
}

fn static_addresses(config: &Config) -> Vec<LanAddress> {
    let mut addresses = Vec::new();
    for (interface, vips) in &config.statics.addresses {
        addresses.extend(vips.iter().map(|vip| LanAddress {
            interface: interface.clone(),
            address: vip.address,
        }));
    }
    addresses
}

/// The interface on whose LAN another host could use the address of `entry`.
fn lan_interface<'a>(
    instance: &'a InstanceConfig,
    entry: &'a VipEntry,
    host_addresses: &'a [InterfaceAddress],
) -> Option<&'a str> {
    if !instance.uses_vrrp() {
        return find_interface(host_addresses, &[entry.addr()]);
    }

    Some(instance.lan_interface_of(entry))
}

/// Probes `lan` for `addresses`, and returns the MAC address of each host that uses one.
///
/// Returns `None` if the interface is unusable, which the plan reports separately.
async fn probe_lan(
    failover: &Failover,
    lan: Lan,
    addresses: BTreeSet<IpAddr>,
) -> Option<BTreeMap<IpAddr, Mac>> {
    let first = *addresses.first()?;
    let source = probe_source(&lan, first).await?;

    let search = failover.search(&lan.interface, source);
    let task = spawn_blocking(move || search.find_users(&addresses));
    match task.await {
        Ok(Ok(users)) => Some(users),
        Ok(Err(_)) | Err(_) => None,
    }
}

/// Chooses the source address of a probe for `target`.
async fn probe_source(lan: &Lan, target: IpAddr) -> Option<IpAddr> {
    let (links, _) = link::connect().ok()?;
    let Ok(Some(link)) = links.get(&lan.interface, &[]).await else {
        return None;
    };
    link.probe_source(target)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_state::pool::{Approval, ListedServer, ServerList, Source};
    use hamesh_testing::resolve_config;

    /// Whether the preflight tests a new service that has two servers: 10.0.5.1:80 and `address`.
    fn is_tested(address: &str, pool: Option<&Pool>) -> bool {
        let new = resolve_config(&format!(
            "[service.web]\nlisten = '203.0.113.10:80'\nforwarding = 'direct'\n\
             check = {{ tcp = {{}} }}\n\
             server = [{{ address = '10.0.5.1:80' }}, {{ address = '{address}' }}]"
        ));
        needs_test(&new, "web", pool)
    }

    #[test]
    fn service_is_tested_if_it_keeps_only_a_server_that_is_down() {
        let text = "[service.web]\nlisten = '203.0.113.10:80'\nforwarding = 'nat'\n\
            check = { tcp = {} }\nserver = [{ address = '10.0.5.1:80' }, { address = '10.0.5.2:80' }]";
        let old = resolve_config(text);
        let new = resolve_config(&text.replace("5.1:80", "5.1:81"));

        for (hosts, expected) in [(&[][..], false), (&[2], true), (&[1, 2], false)] {
            let down = hosts.iter().map(|&host| ([10, 0, 5, host], 80).into());
            let [old, new] = [&old, &new].map(|config| &config.services["web"]);
            let is_tested = !has_common_server(old, new, &down.collect());
            assert_eq!(is_tested, expected, "{hosts:?}");
        }
    }

    #[test]
    fn service_with_a_dns_name_is_not_judged_by_its_other_servers() {
        assert!(is_tested("10.0.5.2:80", None));
        assert!(!is_tested("app.example.com:80", None));
    }

    #[test]
    fn service_with_an_added_server_is_not_judged_by_its_other_servers() {
        let mut pool = Pool::default();
        assert!(is_tested("10.0.5.2:80", Some(&pool)));

        let server = ListedServer {
            weight: None,
            priority: 0,
            approval: Approval::default(),
        };
        let added = ServerList::from([("10.0.5.3:80".parse().unwrap(), server)]);
        pool.lists.insert(Source::Operator, added);
        assert!(!is_tested("10.0.5.2:80", Some(&pool)));
    }
}
