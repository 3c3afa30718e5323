//! The route that reads the IPVS counters of a service from the nodes that serve it.

use super::context::{Api, NoParameters};
use crate::admin::api::error::{ApiError, NotFound};
use crate::admin::status::counters;
use axum::Json;
use axum::extract::{Path, Query, State};
use futures_util::future::join_all;
use hamesh_config::{Config, ServiceConfig};
use hamesh_model::ipvs::ServiceCounters;
use hamesh_state::command::{NodeId, Role, anycast_group};
use hamesh_state::state::State as ClusterState;
use serde::Serialize;
use utoipa::ToSchema;

#[derive(Serialize, ToSchema)]
pub(super) struct ServiceTraffic {
    /// The nodes that hold a lease for the service's VIP. For a service without a VIP, every
    /// director.
    nodes: Vec<NodeTraffic>,
}

#[derive(Serialize, ToSchema)]
struct NodeTraffic {
    node: String,
    counters: Option<ServiceCounters>,
    /// Why `counters` is null.
    error: Option<String>,
}

/// Returns the IPVS counters of a service. Those of other nodes are requested over the mesh.
#[utoipa::path(
    get,
    path = "/v1/services/{name}/traffic",
    params(("name" = String, Path, example = "web")),
    responses((
        status = OK,
        description = "The counters of each node that serves it",
        body = ServiceTraffic
    ))
)]
pub(super) async fn get_traffic(
    State(api): State<Api>,
    Path(name): Path<String>,
    _: Query<NoParameters>,
) -> Result<Json<ServiceTraffic>, ApiError> {
    let config = api.config();
    let state = api.collector.cluster.state();
    let service = config
        .services
        .get(&name)
        .ok_or_else(|| NotFound::new("service", &name, config.services.keys()))?;

    let serving = serving_nodes(&config, &state, service);
    let requests = serving
        .iter()
        .map(|node| counters::read(&api.collector, *node, &name, service));
    let results = join_all(requests).await;

    let mut nodes = Vec::new();
    for (node, result) in serving.into_iter().zip(results) {
        let mut traffic = NodeTraffic {
            node: state.node_name(node),
            counters: None,
            error: None,
        };
        match result {
            Ok(Some(counters)) => traffic.counters = Some(counters),
            Ok(None) => traffic.error = Some("the service is not programmed in IPVS".to_owned()),
            Err(error) => traffic.error = Some(error),
        }
        nodes.push(traffic);
    }

    Ok(Json(ServiceTraffic { nodes }))
}

/// Returns the holders of the service's VIP, or every director if it has no VIP.
fn serving_nodes(config: &Config, state: &ClusterState, service: &ServiceConfig) -> Vec<NodeId> {
    let mut nodes = Vec::new();
    for (&node, member) in &state.members {
        let holds = |group: &str| state.holder_node(group) == Some(node);
        let is_serving = match &service.vip {
            Some(vip) => holds(config.group_of(vip)) || holds(&anycast_group(vip, &member.name)),
            None => member.role == Role::Director,
        };

        if is_serving {
            nodes.push(node);
        }
    }
    nodes
}
