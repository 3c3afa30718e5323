//! The route that shows the progress of a real server's drain or return.

use super::context::{Api, NoParameters};
use crate::api::error::{ApiError, NotFound, find_service};
use crate::status::forwarders;
use axum::Json;
use axum::extract::{Path, Query, State};
use hamesh_balancer::health::ServerPhase;
use hamesh_balancer::lvs::ServerReading;
use hamesh_config::ServiceConfig;
use hamesh_model::ipvs::{Connections, Protocol};
use hamesh_node::cluster::rpc::{GetServer, ServerReport};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use utoipa::ToSchema;

/// One real server, on the directors that forward its service.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ServerProgress {
    /// Whether an operator has drained or disabled the server.
    pub drained: bool,
    /// Whether an operator has disabled it.
    #[serde(default)]
    pub disabled: bool,
    /// Whether a router outside the cluster serves the VIP. Its connections are unknown.
    pub external_master: bool,
    /// Empty while the VIP has no holder.
    pub directors: Vec<DirectorProgress>,
}

/// One real server on one director.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct DirectorProgress {
    pub node: String,
    /// Null if the director could not be queried, or is still taking the service over.
    pub phase: Option<ServerPhase>,
    /// Why `phase` is null, or else the error of the director's latest check.
    pub error: Option<String>,
    /// Whether IPVS sends new connections to the server.
    pub has_weight: bool,
    /// Null unless the server is in the IPVS table. UDP flows count as active.
    pub connections: Option<Connections>,
    /// The packets that the server has received from clients. The kernel may count them late.
    #[serde(default)]
    pub packets: u64,
    /// The longest time for which a client that has vanished stays counted, in seconds.
    #[serde(default)]
    pub idle_timeout_secs: u64,
}

impl DirectorProgress {
    fn new(node: String, service: &ServiceConfig, report: Result<ServerReport, String>) -> Self {
        let unknown = |error: String| Self {
            node: node.clone(),
            phase: None,
            error: Some(error),
            has_weight: false,
            connections: None,
            packets: 0,
            idle_timeout_secs: 0,
        };

        let ServerReport { decision, kernel } = match report {
            Ok(report) => report,
            Err(error) => return unknown(error),
        };
        let absent = Self {
            phase: Some(decision.phase),
            error: decision.reason,
            ..unknown(String::new())
        };

        match kernel {
            ServerReading::NotReady => unknown("it is taking the service over".to_owned()),
            ServerReading::Absent => absent,
            ServerReading::Present {
                has_weight,
                mut connections,
                packets,
                idle_timeout,
            } => {
                // IPVS counts every UDP flow as inactive, and keeps sending it to a drained server.
                if service.protocol == Protocol::Udp {
                    connections.active += std::mem::take(&mut connections.inactive);
                }

                // A persistent client outlasts its last connection.
                let idle_timeout = idle_timeout + service.persistence.unwrap_or_default();
                Self {
                    has_weight,
                    connections: Some(connections),
                    packets,
                    idle_timeout_secs: idle_timeout.as_secs(),
                    ..absent
                }
            }
        }
    }
}

/// Returns the weight and the connections of a real server, as each director that forwards the
/// service reads them from its kernel now.
#[utoipa::path(
    get,
    path = "/v1/services/{name}/servers/{server}",
    params(
        ("name" = String, Path, example = "web"),
        ("server" = String, Path, example = "10.0.5.11:80"),
    ),
    responses((status = OK, description = "The server on each director", body = ServerProgress))
)]
pub(super) async fn get_server(
    State(api): State<Api>,
    Path((name, server)): Path<(String, String)>,
    _: Query<NoParameters>,
) -> Result<Json<ServerProgress>, ApiError> {
    let name = api.resolve_service_name(name);
    let state = api.collector.cluster.state();
    let config = api.collector.effective_config(&state);
    let service = find_service(&config, &name)?;

    let address = server.parse::<SocketAddr>().ok();
    let Some(address) = address.filter(|address| service.has_server(*address)) else {
        let known = service.servers.iter().map(|known| known.address);
        return Err(NotFound::new("server", server, known).into());
    };

    let nodes = forwarders::find(&config, &state, service);
    let external_master = nodes.is_empty() && api.commands.has_external_master(service).await;
    let request = GetServer {
        service: name.clone(),
        server: address,
    };
    let reports = forwarders::read_server(&api.collector, &nodes, &request).await;

    let directors = nodes
        .iter()
        .zip(reports)
        .map(|(node, report)| DirectorProgress::new(state.node_name(*node), service, report));
    let overrides = state.overrides_of(&name, address);
    Ok(Json(ServerProgress {
        drained: overrides.is_drained || overrides.is_disabled,
        disabled: overrides.is_disabled,
        external_master,
        directors: directors.collect(),
    }))
}
