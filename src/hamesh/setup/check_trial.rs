//! Runs the network checks of a `keepalived.conf` once, before hamesh replaces keepalived.

use super::host::Host;
use super::runtime::block_on;
use futures_util::{StreamExt, stream};
use hamesh_balancer::DirectAccess;
use hamesh_balancer::health::{CheckResult, Target, check};
use hamesh_config::{Config, RealServerConfig, ServiceConfig};
use hamesh_kernel::ipvs::Ipvs;
use hamesh_model::ipvs::{Scope, Table};
use hamesh_node::host::keepalived::Keepalived;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// Keeps the sockets well below the usual limit of 1,024 descriptors.
const MAX_CONCURRENT_CHECKS: usize = 64;

/// The servers that did not pass, each as a line with its service and the reason.
#[derive(Debug, Default)]
pub struct CheckTrial {
    /// The number of servers whose network checks all pass.
    pub passed: usize,
    /// The failed servers that keepalived uses, or may use.
    pub dropped: Vec<String>,
    /// The servers that keepalived does not use or check, or whose check cannot run here.
    pub remarks: Vec<String>,
}

impl CheckTrial {
    /// Checks the servers of `config`, and compares the results with the kernel's IPVS table.
    pub fn run(keepalived: &Keepalived, config: &Config) -> io::Result<Self> {
        let table = if keepalived.pid.is_some() && !config.services.is_empty() {
            read_table(config)
        } else {
            Some(Table::new())
        };

        let host = Host::inspect(&[]);
        let is_held = |address| host.interface_with(address).is_some();

        block_on(Self::compare(config, table.as_ref(), is_held))
    }

    /// Without a `table`, every server counts as used. `is_held` selects this host's addresses.
    async fn compare(
        config: &Config,
        table: Option<&Table>,
        is_held: impl Fn(IpAddr) -> bool,
    ) -> Self {
        let results = Results::collect(config).await;

        let mut trial = Self::default();
        for (name, service) in &config.services {
            let is_suspended = is_suspended(config, service, &is_held);
            for server in &service.servers {
                let subject = format!("{} of {}", server.address, service.keepalived_name(name));
                let is_used = table.is_none_or(|table| is_in_use(table, service, server));
                match results.worst_of(server) {
                    None => {}
                    Some(CheckResult::Up(_)) => trial.passed += 1,
                    Some(CheckResult::Down(reason)) if is_suspended => {
                        let remark =
                            format!("{subject}, which keepalived does not check here: {reason}");
                        trial.remarks.push(remark);
                    }
                    Some(CheckResult::Down(reason)) if is_used => {
                        trial.dropped.push(format!("{subject}: {reason}"));
                    }
                    Some(CheckResult::Down(reason)) => {
                        let remark = format!("{subject}, which keepalived does not use: {reason}");
                        trial.remarks.push(remark);
                    }
                    Some(CheckResult::Skipped(reason)) => {
                        trial.remarks.push(format!("{subject}: {reason}"));
                    }
                }
            }
        }

        trial.dropped.sort();
        trial.remarks.sort();
        trial
    }
}

/// Returns `None` if the table cannot be read, as without root.
fn read_table(config: &Config) -> Option<Table> {
    let keys = config.services.values().flat_map(|service| &service.listen);
    let scope = Scope {
        keys: keys.copied().collect(),
        ..Scope::default()
    };
    Ipvs::open().ok()?.table(&scope).ok()
}

/// Whether keepalived lists all servers of `service` unchecked, because another host has its VIP.
fn is_suspended(
    config: &Config,
    service: &ServiceConfig,
    is_held: impl Fn(IpAddr) -> bool,
) -> bool {
    let instance = service
        .vip
        .as_ref()
        .and_then(|vip| config.instances.get(vip));
    service.ha_suspend
        && instance.is_some_and(|instance| !instance.all_addresses().any(|vip| is_held(vip.addr())))
}

fn is_in_use(table: &Table, service: &ServiceConfig, server: &RealServerConfig) -> bool {
    let mut programmed = service.listen.iter().filter_map(|key| table.get(key));
    programmed.any(|programmed| {
        let entry = match server.address.port() {
            // IPVS lists such a server with the port of each service.
            0 => {
                let mut entries = programmed.servers.iter();
                let entry = entries.find(|(endpoint, _)| endpoint.ip == server.address.ip());
                entry.map(|(_, entry)| entry)
            }
            _ => programmed.servers.get(&server.address.into()),
        };
        entry.is_some_and(|entry| entry.weight > 0)
    })
}

/// The result of each distinct target, by its address.
struct Results(BTreeMap<SocketAddr, Vec<(Target, CheckResult)>>);

impl Results {
    /// Checks each target once, however many services share it, as the daemon does.
    async fn collect(config: &Config) -> Self {
        let servers = config
            .services
            .values()
            .flat_map(|service| &service.servers);
        let mut targets = BTreeMap::<SocketAddr, Vec<Target>>::new();
        for target in servers.flat_map(network_targets) {
            let known = targets.entry(target.address).or_default();
            if !known.contains(&target) {
                known.push(target);
            }
        }

        let mut attempts = stream::iter(targets.into_values().flatten())
            .map(async |target| {
                let report = check::run(DirectAccess, target.address, &target.check).await;
                (target, report.result)
            })
            .buffer_unordered(MAX_CONCURRENT_CHECKS);

        let mut results = BTreeMap::<_, Vec<_>>::new();
        while let Some((target, result)) = attempts.next().await {
            results
                .entry(target.address)
                .or_default()
                .push((target, result));
        }
        Self(results)
    }

    /// Returns the worst result of the network checks of `server`, or `None` if it has none.
    fn worst_of(&self, server: &RealServerConfig) -> Option<&CheckResult> {
        let results = network_targets(server).filter_map(|target| {
            let mut candidates = self.0.get(&target.address)?.iter();
            let (_, result) = candidates.find(|(checked, _)| *checked == target)?;
            Some(result)
        });

        results.min_by_key(|result| match result {
            CheckResult::Down(_) => 0,
            CheckResult::Skipped(_) => 1,
            CheckResult::Up(_) => 2,
        })
    }
}

fn network_targets(server: &RealServerConfig) -> impl Iterator<Item = Target> {
    let checks = server.checks.iter().filter(|it| it.method.uses_network());
    checks.map(|check| Target::new(server.address, Arc::new(check.clone())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_config::{Loader, MemoryFiles};
    use hamesh_model::ipvs::{RealServer, Service, Settings};
    use std::net::TcpListener;
    use std::path::Path;

    /// Four servers from 127.0.0.1 upwards. Their script would fail.
    fn config(port: u16) -> Config {
        let mut text = "virtual_server 10.0.0.1 80 {\nprotocol TCP\n".to_owned();
        for host in 1..=4 {
            text += &format!(
                "real_server 127.0.0.{host} {port} {{\nTCP_CHECK {{\n}}\n\
                 MISC_CHECK {{\nmisc_path /bin/false\n}}\n}}\n"
            );
        }
        load(&(text + "}\n"))
    }

    fn load(text: &str) -> Config {
        let node = "[node]\nname = 'a'\nlisten = '10.0.0.11:7112'\nkeepalived_config = '/k.conf'";
        let files = MemoryFiles::from_iter([("/hamesh.toml", node), ("/k.conf", text)]);
        Loader::new(Path::new("/hamesh.toml"))
            .files(files)
            .load()
            .unwrap()
    }

    #[tokio::test]
    async fn failed_server_is_dropped_only_if_it_has_a_weight_in_the_table() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let config = config(listener.local_addr().unwrap().port());
        let service = config.services.values().next().unwrap();

        let entries = service
            .servers
            .iter()
            .zip([1, 1, 0])
            .map(|(server, weight)| {
                (
                    server.address.into(),
                    RealServer::new(server.forwarding, weight),
                )
            });
        let programmed = Service::new(Settings::new("rr"), entries.collect());
        let table = Table::from([(service.listen[0], programmed)]);

        let trial = CheckTrial::compare(&config, Some(&table), |_| true).await;
        assert_eq!(
            (trial.passed, trial.dropped.len(), trial.remarks.len()),
            (1, 1, 2)
        );
        assert!(trial.dropped[0].starts_with("127.0.0.2:"), "{trial:?}");
        assert!(
            trial.dropped[0].ends_with("connection refused"),
            "{trial:?}"
        );

        assert_eq!(
            CheckTrial::compare(&config, None, |_| true)
                .await
                .dropped
                .len(),
            3
        );
    }

    #[tokio::test]
    async fn check_that_services_share_runs_once() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let services = (80..90).map(|service| {
            format!(
                "virtual_server 10.0.0.1 {service} {{\nprotocol TCP\n\
                 real_server 127.0.0.1 {service} {{\nTCP_CHECK {{\nconnect_port {port}\n}}\n}}\n}}\n"
            )
        });

        let trial = CheckTrial::compare(&load(&services.collect::<String>()), None, |_| true).await;
        assert_eq!(trial.passed, 10);

        listener.set_nonblocking(true).unwrap();
        assert_eq!(listener.incoming().map_while(Result::ok).count(), 1);
    }

    #[tokio::test]
    async fn server_without_a_port_is_found_under_the_port_of_its_service() {
        let config = load(
            "virtual_server_group web {\n10.0.0.1 80\n10.0.0.1 443\n}\n\
             virtual_server group web {\nprotocol TCP\nlb_kind DR\n\
             real_server 127.0.0.1 0 {\nTCP_CHECK {\nconnect_port 1\n}\n}\n}\n",
        );
        let service = config.services.values().next().unwrap();

        let address = SocketAddr::from(([127, 0, 0, 1], 80));
        let entry = RealServer::new(service.servers[0].forwarding, 1);
        let programmed = Service::new(Settings::new("rr"), [(address.into(), entry)].into());
        let table = Table::from([(service.listen[0], programmed)]);

        let trial = CheckTrial::compare(&config, Some(&table), |_| true).await;
        assert_eq!(trial.dropped.len(), 1, "{trial:?}");
    }

    #[tokio::test]
    async fn failed_server_with_ha_suspend_is_dropped_only_on_the_master() {
        let config = load(
            "vrrp_instance web {\ninterface eth0\nvirtual_router_id 1\n\
             virtual_ipaddress {\n10.0.0.1/24\n}\n}\n\
             virtual_server 10.0.0.1 80 {\nprotocol TCP\nha_suspend\n\
             real_server 127.0.0.1 1 {\nTCP_CHECK {\n}\n}\n}\n",
        );

        for (is_master, expected) in [(true, (1, 0)), (false, (0, 1))] {
            let trial = CheckTrial::compare(&config, None, |_| is_master).await;
            assert_eq!((trial.dropped.len(), trial.remarks.len()), expected);
        }
    }
}
