//! The HTTP service behind the VIP: its servers, its configuration, and the requests of a client.

use super::web_server::{HTTP_PORT, WebServer};
use crate::cluster::Cluster;
use crate::metrics::http_get;
use crate::switch::Port;
use crate::topology::Topology;
use crate::wait::wait_for;
use crate::{GROUP, VIP};
use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// The name of the service in `cluster.toml`.
pub(super) const SERVICE: &str = "http";
const SERVERS: u8 = 3;
/// A multiple of every possible pool size, so that round robin gives equal shares.
const REQUESTS: u32 = 30;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct WebService {
    pub(super) servers: Vec<WebServer>,
    /// Explains why the directors cannot use IPVS.
    ipvs_note: Option<String>,
}

impl WebService {
    /// Starts the servers. `ipvs` is the result of a request to the kernel's IPVS.
    pub(super) fn start(topology: &Topology, ipvs: Result<(), io::ErrorKind>) -> Result<Self> {
        let servers = (1..=SERVERS)
            .map(|number| WebServer::new(topology, number))
            .collect::<Result<_>>()?;
        let ipvs_note = ipvs.err().map(|kind| {
            let cause = if kind == io::ErrorKind::NotFound {
                "the IPVS module cannot be loaded".to_owned()
            } else if kind == io::ErrorKind::PermissionDenied {
                "IPVS needs root".to_owned()
            } else {
                format!("IPVS is not available ({kind})")
            };
            format!(
                "{cause}, so the directors check the web servers but do not forward HTTP requests"
            )
        });
        Ok(Self { servers, ipvs_note })
    }

    pub(super) fn has_ipvs(&self) -> bool {
        self.ipvs_note.is_none()
    }

    pub(super) fn lan_ports(&self) -> impl Iterator<Item = Port> {
        self.servers.iter().map(|server| server.lan)
    }

    /// The `[service]` section of `cluster.toml`.
    pub(super) fn toml(&self) -> String {
        let servers = self
            .servers
            .iter()
            .map(|server| format!("{{ address = \"{}\" }}", server.address))
            .collect::<Vec<_>>();
        format!(
            "
[service.{SERVICE}]
vip = \"{GROUP}\"
listen = \"{VIP}:{HTTP_PORT}\"
scheduler = \"rr\"
forwarding = \"direct\"
server = [{servers}]
check = {{ http = {{ path = \"/\" }}, interval = \"500ms\", fall = 2, rise = 1 }}
",
            servers = servers.join(", ")
        )
    }

    /// Lists the servers with their addresses, which the output of hamesh uses.
    pub(super) fn describe_servers(&self) -> String {
        let servers = self
            .servers
            .iter()
            .map(|server| format!("{} ({})", server.name(), server.address));
        format!(
            "HTTP servers behind {VIP}:{HTTP_PORT}: {}",
            servers.collect::<Vec<_>>().join(", ")
        )
    }

    /// Sends requests from client2 to the VIP, and describes which servers replied. Without IPVS,
    /// explains that.
    pub(super) fn send_requests(&self, topology: &Topology) -> Result<String> {
        if let Some(note) = &self.ipvs_note {
            return Ok(note.clone());
        }
        let client = &topology.clients[1].0;
        let mut counts: BTreeMap<String, u32> = self
            .servers
            .iter()
            .map(|server| (server.name().into(), 0))
            .collect();
        client.host().netns().run(|| {
            for number in 1..=REQUESTS {
                let body = fetch_page()
                    .with_context(|| format!("request {number} to http://{VIP}/ failed"))?;
                *counts.entry(body).or_default() += 1;
            }
            Ok(())
        })?;
        let counts = counts
            .iter()
            .map(|(server, count)| format!("{server} {count}"))
            .collect::<Vec<_>>()
            .join(", ");
        Ok(format!(
            "IPVS balances {REQUESTS} requests from {} to http://{VIP}/: {counts}",
            client.name()
        ))
    }

    /// Waits until `director` has a result in `state` for a server from all `directors`, and
    /// describes the results.
    pub(super) fn wait_agreement(
        &self,
        cluster: &Cluster,
        director: usize,
        directors: usize,
        server: usize,
        state: &str,
    ) -> Result<String> {
        let (name, server) = (cluster.name(director), &self.servers[server]);
        wait_for(
            &format!("all results on {name} to show {} as {state}", server.name()),
            || {
                let json = cluster.command(director, &["service", "show", SERVICE, "--json"])?;
                let service: ServiceStatus = serde_json::from_str(&json)?;
                let status = service
                    .servers
                    .into_iter()
                    .find(|status| status.address == server.address);
                let status = status.context("the server is not in the service")?;
                let agreeing = status
                    .observations
                    .iter()
                    .filter(|result| result.state == state)
                    .count();
                let is_applied = status.effective_weight.is_some() == (state == "up");
                ensure!(
                    agreeing == directors && is_applied,
                    "last status: {status:?}"
                );
                Ok(status.describe(name))
            },
        )
    }
}

fn fetch_page() -> Result<String> {
    let mut stream = TcpStream::connect_timeout(&(VIP, HTTP_PORT).into(), REQUEST_TIMEOUT)?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    http_get(&mut stream, "/")
}

/// The output of `hamesh service show --json`.
#[derive(Deserialize)]
struct ServiceStatus {
    servers: Vec<ServerStatus>,
}

#[derive(Debug, Deserialize)]
struct ServerStatus {
    address: SocketAddr,
    effective_weight: Option<u32>,
    observations: Vec<CheckResult>,
}

#[derive(Debug, Deserialize)]
struct CheckResult {
    director: String,
    state: String,
    reason: Option<String>,
}

impl ServerStatus {
    /// Describes the status that `director` reported.
    fn describe(&self, director: &str) -> String {
        let (mut own, mut received) = (String::new(), Vec::new());
        for CheckResult {
            director: source,
            state,
            reason,
        } in &self.observations
        {
            if source == director {
                own = reason
                    .as_ref()
                    .map_or_else(|| state.clone(), |reason| format!("{state} ({reason})"));
            } else {
                received.push(format!("{source} {state}"));
            }
        }
        let pool = if self.effective_weight.is_some() {
            "in the pool"
        } else {
            "out of the pool"
        };
        format!(
            "{director}: own check {own}; by gossip {}; {pool}",
            received.join(", ")
        )
    }
}
