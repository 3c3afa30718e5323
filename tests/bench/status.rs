//! Reads the state of a node through its HTTP API.

use anyhow::{Context, Result};
use hamesh_lab::host::Host;
use hamesh_lab::metrics::{METRICS_ADDRESS, http_get};
use hamesh_lab::status::{NodeStatus, VipStatus};
use hamesh_lab::wait::TIMEOUT;
use serde::Deserialize;
use std::net::{SocketAddrV4, TcpStream};

/// The fields of `/v1/status` that the benchmarks use.
#[derive(Deserialize)]
pub struct Snapshot {
    pub cluster: ClusterStatus,
    pub nodes: Vec<NodeStatus>,
    pub vips: Vec<VipStatus>,
    services: Vec<ServiceStatus>,
}

#[derive(Deserialize)]
pub struct ClusterStatus {
    pub leader: Option<String>,
    pub term: u64,
}

#[derive(Deserialize)]
struct ServicePage {
    service: ServiceStatus,
}

#[derive(Deserialize)]
struct ServiceStatus {
    server_counts: ServerCounts,
    servers: Vec<ServerStatus>,
}

#[derive(Deserialize)]
struct ServerCounts {
    up: u32,
    down: u32,
    unknown: u32,
}

/// A real server as one director reports it.
#[derive(Deserialize)]
pub struct ServerStatus {
    address: SocketAddrV4,
    /// The weight in the director's desired IPVS table, or `None` if the server is not in it.
    pub effective_weight: Option<u32>,
    /// One for each director that checks the server.
    pub observations: Vec<Observation>,
}

#[derive(Deserialize)]
pub struct Observation {
    pub director: String,
}

impl Snapshot {
    /// The status without the servers.
    pub fn fetch(host: &Host) -> Result<Self> {
        Ok(serde_json::from_str(&get(
            host,
            "/v1/status?servers=false",
        )?)?)
    }

    /// The number of real servers whose checks pass.
    pub fn servers_up(&self) -> u32 {
        self.services
            .iter()
            .map(|service| service.server_counts.up)
            .sum()
    }

    /// The number of real servers in any state.
    pub fn servers(&self) -> u32 {
        let counts = self.services.iter().map(|service| &service.server_counts);
        counts
            .map(|counts| counts.up + counts.down + counts.unknown)
            .sum()
    }
}

impl ServerStatus {
    /// Finds a server among the first 100 of a service.
    pub fn fetch(host: &Host, service: &str, address: SocketAddrV4) -> Result<Self> {
        let path = format!("/v1/services/{}", service.replace('/', "%2F"));
        let page: ServicePage = serde_json::from_str(&get(host, &path)?)?;
        let server = page
            .service
            .servers
            .into_iter()
            .find(|server| server.address == address);
        server.with_context(|| format!("{service} has no server {address}"))
    }
}

/// Returns the body of a response with status 200.
pub fn get(host: &Host, path: &str) -> Result<String> {
    let mut stream = host
        .netns()
        .run(|| Ok(TcpStream::connect(METRICS_ADDRESS)?))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    http_get(&mut stream, path).with_context(|| format!("GET {path} on {}", host.name()))
}
