//! The route that reads the IPVS counters of a service from the nodes that serve it.

use super::context::{Api, NoParameters};
use crate::api::error::{ApiError, find_service};
use crate::status::forwarders;
use axum::Json;
use axum::extract::{Path, Query, State};
use futures_util::future::join_all;
use hamesh_model::ipvs::ServiceCounters;
use serde::Serialize;
use utoipa::ToSchema;

#[derive(Serialize, ToSchema)]
pub(super) struct ServiceTraffic {
    /// The nodes that hold a lease for the service's VIP. For a service without a VIP, every
    /// director with a lease.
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
    let name = api.resolve_service_name(name);
    let config = api.config();
    let state = api.collector.cluster.state();
    let service = find_service(&config, &name)?;

    let serving = forwarders::find(&config, &state, service);
    let requests = serving
        .iter()
        .map(|node| forwarders::read_counters(&api.collector, *node, &name, service));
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
