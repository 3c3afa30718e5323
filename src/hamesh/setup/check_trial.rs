//! Runs the network checks of a `keepalived.conf` once, before hamesh replaces keepalived.

use futures_util::{StreamExt, stream};
use hamesh_balancer::DirectAccess;
use hamesh_balancer::health::{CheckResult, Target, check};
use hamesh_config::{Config, RealServerConfig, ServiceConfig};
use hamesh_kernel::ipvs::Ipvs;
use hamesh_model::ipvs::{Scope, Table};
use hamesh_node::host::keepalived::Keepalived;
use std::io;
use std::sync::Arc;
use tokio::runtime::Builder;

/// Keeps the sockets well below the usual limit of 1,024 descriptors.
const MAX_CONCURRENT_SERVERS: usize = 64;

/// The servers that did not pass, each as a line with its service and the reason.
#[derive(Debug, Default)]
pub struct CheckTrial {
    /// The number of servers whose network checks all pass.
    pub passed: usize,
    /// The failed servers that keepalived uses, or may use.
    pub dropped: Vec<String>,
    /// The servers that keepalived does not use either, or whose check cannot run here.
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

        let runtime = Builder::new_current_thread().enable_all().build()?;
        Ok(runtime.block_on(Self::compare(config, table.as_ref())))
    }

    /// Without a `table`, every server counts as used.
    async fn compare(config: &Config, table: Option<&Table>) -> Self {
        let servers = config.services.iter().flat_map(|(name, service)| {
            service
                .servers
                .iter()
                .map(move |server| (name, service, server))
        });
        let mut results = stream::iter(servers)
            .map(async |(name, service, server)| {
                (name, service, server, check_server(server).await)
            })
            .buffer_unordered(MAX_CONCURRENT_SERVERS);

        let mut trial = Self::default();
        while let Some((name, service, server, result)) = results.next().await {
            let subject = format!("{} of {}", server.address, service.keepalived_name(name));
            let is_used = table.is_none_or(|table| is_in_use(table, service, server));
            match result {
                None => {}
                Some(CheckResult::Up(_)) => trial.passed += 1,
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

fn is_in_use(table: &Table, service: &ServiceConfig, server: &RealServerConfig) -> bool {
    service
        .listen
        .iter()
        .filter_map(|key| table.get(key)?.servers.get(&server.address.into()))
        .any(|entry| entry.weight > 0)
}

/// Returns the worst result of the network checks of `server`, or `None` if it has none.
async fn check_server(server: &RealServerConfig) -> Option<CheckResult> {
    let mut worst = None;
    for check in server.checks.iter().filter(|it| it.method.uses_network()) {
        let address = Target::new(server.address, Arc::new(check.clone())).address;
        let result = check::run(DirectAccess, address, check).await.result;
        match result {
            CheckResult::Down(_) => return Some(result),
            CheckResult::Skipped(_) => worst = Some(result),
            CheckResult::Up(_) => worst = worst.or(Some(result)),
        }
    }
    worst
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
        text += "}\n";

        let node = "[node]\nname = 'a'\nlisten = '10.0.0.11:7112'\nkeepalived_config = '/k.conf'";
        let files = MemoryFiles::from_iter([("/hamesh.toml", node), ("/k.conf", &text)]);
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

        let trial = CheckTrial::compare(&config, Some(&table)).await;
        assert_eq!(
            (trial.passed, trial.dropped.len(), trial.remarks.len()),
            (1, 1, 2)
        );
        assert!(trial.dropped[0].starts_with("127.0.0.2:"), "{trial:?}");
        assert!(
            trial.dropped[0].ends_with("connection refused"),
            "{trial:?}"
        );

        assert_eq!(CheckTrial::compare(&config, None).await.dropped.len(), 3);
    }
}
