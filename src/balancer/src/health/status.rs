//! The status of services and real servers, as returned by the admin API.

use derive_more::Display;
use hamesh_config::{RealServerConfig, ServiceConfig};
use hamesh_gossip::observation::TargetState;
use hamesh_model::ipvs::{Connections, ServiceKey, TableStats, Traffic};
use hamesh_state::command::{NodeId, RealServerOverride};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use utoipa::ToSchema;

/// The display names of the cluster's nodes.
pub type NodeNames = BTreeMap<NodeId, String>;

/// The status of a virtual service.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ServiceStatus {
    /// As in `[service.NAME]`.
    pub name: String,
    /// The VRRP instance that the service belongs to. `None` for a standalone service.
    pub vip: Option<String>,
    /// A comma-separated list of its addresses and ports, or firewall marks.
    pub listen: String,
    /// `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// The IPVS scheduler.
    pub scheduler: String,
    /// Whether the weights of the healthy servers reach the service's quorum.
    pub quorum: bool,
    /// The verdict on the service together with its VIP. Only the status of the cluster has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<ServiceState>,
    /// The IPVS counters, if the service is programmed on this node.
    pub traffic: Option<Traffic>,
    /// The weight of the sorry server while it is in the pool.
    pub sorry_server_weight: Option<u32>,
    /// The servers that an operator has added at run time.
    #[schema(value_type = Vec<String>)]
    pub added: Vec<SocketAddr>,
    /// The servers that an operator has removed, although the configuration or DNS lists them.
    #[schema(value_type = Vec<String>)]
    pub removed: Vec<SocketAddr>,
    /// The directors whose real servers enter service only once they are connected.
    pub awaited_directors: BTreeSet<String>,
    /// Counts all real servers, however many `servers` lists.
    pub server_counts: ServerCounts,
    /// The real servers that were requested. The full status has all of them, in configuration
    /// order.
    pub servers: Vec<ServerStatus>,
}

impl ServiceStatus {
    /// Builds the status of `service`.
    ///
    /// The counters of the service and of its `servers` are taken from `stats`, and summed over all
    /// listen addresses and firewall marks.
    pub(super) fn new(
        name: &str,
        service: &ServiceConfig,
        quorum: bool,
        sorry_server_weight: Option<u32>,
        server_counts: ServerCounts,
        mut servers: Vec<ServerStatus>,
        stats: &TableStats,
    ) -> Self {
        let mut total: Option<Traffic> = None;
        for stats in service.listen.iter().filter_map(|key| stats.get(key)) {
            *total.get_or_insert_default() += stats.traffic;
            for server in &mut servers {
                if let Some(counters) = stats.server(server.address.into()) {
                    *server.connections.get_or_insert_default() += counters.connections;
                    *server.traffic.get_or_insert_default() += counters.traffic;
                }
            }
        }

        let listen = service.listen.iter().map(|key| match key {
            ServiceKey::Address(_, endpoint) => endpoint.to_string(),
            ServiceKey::Mark(mark, _) => format!("fwmark {mark}"),
        });

        Self {
            name: name.to_owned(),
            vip: service.vip.clone(),
            listen: listen.collect::<Vec<_>>().join(", "),
            protocol: service.protocol.to_string().to_lowercase(),
            scheduler: service.scheduler.to_owned(),
            quorum,
            state: None,
            traffic: total,
            sorry_server_weight,
            added: service.added.clone(),
            removed: service.removed.clone(),
            awaited_directors: BTreeSet::new(),
            server_counts,
            servers,
        }
    }
}

/// Whether a service can serve its clients. The first state that applies is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ServiceState {
    /// The local node cannot determine whether a director forwards to it.
    Unknown,
    /// Every real server is down.
    AllDown,
    /// The healthy servers do not reach the service's quorum.
    BelowQuorum,
    /// No node serves its VIP.
    VipDown,
    /// Its VIP fails a client check on every director that reaches the holder.
    ClientsFailing,
    /// Some servers are down.
    Degraded,
    /// Some servers are up, and none is down.
    Healthy,
    /// No server has a result.
    Unchecked,
}

/// The number of real servers in each state. Each server is counted once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ServerCounts {
    /// All checks pass.
    pub up: usize,
    /// A check fails.
    pub down: usize,
    /// There is no check or no result.
    pub unknown: usize,
    /// An operator has drained or disabled the server, whatever its checks find.
    pub drained: usize,
}

impl ServerCounts {
    /// The number of real servers.
    pub fn total(self) -> usize {
        self.up + self.down + self.unknown + self.drained
    }
}

/// `None` is a drained or disabled server.
impl FromIterator<Option<ServerState>> for ServerCounts {
    fn from_iter<I: IntoIterator<Item = Option<ServerState>>>(states: I) -> Self {
        let mut counts = Self::default();
        for state in states {
            match state {
                Some(ServerState::Up) => counts.up += 1,
                Some(ServerState::Down) => counts.down += 1,
                Some(ServerState::Unknown) => counts.unknown += 1,
                None => counts.drained += 1,
            }
        }
        counts
    }
}

/// The part that a real server has in its service, on one director.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerUse {
    /// Whether the server should receive connections, and if not, why.
    pub phase: ServerPhase,
    /// The error from this director's latest check.
    pub reason: Option<String>,
    /// Whether the service uses the server, or would if the others failed.
    pub is_usable: bool,
    /// Other servers that are usable. The list of a large pool is incomplete.
    pub alternatives: Vec<SocketAddr>,
}

/// The progress of a real server from a drain back into use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ServerPhase {
    /// It is drained, disabled or removed.
    Drained,
    /// It was added or enabled, and its checks have no result from since then. Or it is on a
    /// director that has yet to connect.
    Untested,
    /// A check fails.
    Down,
    /// It is healthy, but has no weight: a backup, for example.
    Idle,
    /// It is healthy, and has a weight.
    InUse,
}

/// Selects real servers. One that is drained, disabled or removed counts only as `drained`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "the others are those of `ServerState`")]
pub enum StateFilter {
    Up,
    Down,
    Unknown,
    Drained,
}

impl StateFilter {
    fn state(self) -> Option<ServerState> {
        match self {
            Self::Up => Some(ServerState::Up),
            Self::Down => Some(ServerState::Down),
            Self::Unknown => Some(ServerState::Unknown),
            Self::Drained => None,
        }
    }
}

/// Selects one page of the real servers of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerQuery {
    /// Only these servers.
    pub state: Option<StateFilter>,
    /// Only servers whose address and port contain this text.
    pub search: String,
    /// The number of matching servers to skip.
    pub offset: usize,
    /// The maximum number of servers.
    pub limit: usize,
}

impl ServerQuery {
    /// Whether a server passes the `state` and `search` filters. The caller applies the paging.
    pub(super) fn matches(&self, address: SocketAddr, state: Option<ServerState>) -> bool {
        self.state.is_none_or(|filter| filter.state() == state)
            && (self.search.is_empty() || address.to_string().contains(&self.search))
    }
}

/// A service with one page of its real servers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ServicePage {
    /// Lists the servers that are down first, then those that any director reports as down, then
    /// the drained ones, then the others.
    pub service: ServiceStatus,
    /// The number of matching servers on all pages.
    pub matched: usize,
}

/// The status of a real server within one service.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ServerStatus {
    /// The address and port.
    #[schema(value_type = String)]
    pub address: SocketAddr,
    /// The configured weight, adjusted by the checks.
    pub weight: u32,
    /// The combined result of all checks.
    pub state: ServerState,
    /// The weight for IPVS after overrides and slow start, or `None` if the server is out of the
    /// pool.
    pub effective_weight: Option<u32>,
    /// A description of the administrator's override.
    #[serde(rename = "override")]
    pub admin_override: Option<String>,
    /// The weight that an administrator has set, while `override` names a drain or the like instead.
    /// It applies again once the server is enabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suspended_weight: Option<u32>,
    /// `backup` or `dropped by DNS`, for a server that is used only while no other is healthy.
    /// Ends in ` (in use)` during that time.
    pub fallback: Option<String>,
    /// Explains which directors' results determine `state`.
    pub explanation: String,
    /// The error from this director's latest check.
    pub reason: Option<String>,
    /// The response time of the latest successful attempt. With several checks, the longest.
    pub response_ms: Option<f64>,
    /// The current connections, if the server is programmed on this node.
    pub connections: Option<Connections>,
    /// The IPVS counters, if the server is programmed on this node.
    pub traffic: Option<Traffic>,
    /// The results of each director that checks the server.
    pub observations: Vec<ObservationStatus>,
}

/// One director's result for a real server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ObservationStatus {
    /// The director's name.
    pub director: String,
    /// The combined result of its checks.
    pub state: ServerState,
    /// The weight that its checks yield, if the server is up.
    pub weight: Option<u32>,
    /// The error that took the server down.
    pub reason: Option<String>,
}

/// The health of a real server.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[display(rename_all = "lowercase")]
pub enum ServerState {
    /// All checks pass.
    Up,
    /// A check fails, or an `alpha` server has not passed yet.
    Down,
    /// The server has no checks or no result yet.
    Unknown,
}

impl From<Option<TargetState>> for ServerState {
    fn from(state: Option<TargetState>) -> Self {
        match state {
            Some(TargetState::Up) => Self::Up,
            Some(TargetState::Down | TargetState::Unreachable) => Self::Down,
            None => Self::Unknown,
        }
    }
}

/// Returns the text for [`ServerStatus::fallback`].
pub(super) fn describe_fallback(server: &RealServerConfig, is_in_use: bool) -> Option<String> {
    let kind = if server.is_dropped() {
        "dropped by DNS"
    } else if server.is_backup || server.srv_priority > 0 {
        "backup"
    } else {
        return None;
    };

    let suffix = if is_in_use { " (in use)" } else { "" };
    Some(format!("{kind}{suffix}"))
}

/// Explains why a server on `director` has not entered service.
pub(super) fn describe_wait(director: &str) -> String {
    format!("waiting until hamesh on {director} is connected")
}

/// Returns the text for [`ServerStatus::admin_override`].
pub(super) fn describe_override(admin_override: RealServerOverride) -> String {
    match admin_override {
        RealServerOverride::Weight(weight) => format!("weight set to {weight}"),
        RealServerOverride::Drain => "drained".to_owned(),
        RealServerOverride::Disable => "disabled".to_owned(),
    }
}
