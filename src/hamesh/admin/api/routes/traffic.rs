//! The route that reads the IPVS counters of a service from the nodes that serve it.

use super::context::{Api, NoParameters};
use crate::admin::api::error::{ApiError, NotFound};
use crate::admin::status::counters;
use axum::Json;
use axum::extract::{Path, Query, State};
use futures_util::future::join_all;
use hamesh_model::ipvs::ServiceCounters;
use hamesh_state::command::{Role, anycast_group};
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

    let serving: Vec<_> = state
        .members
        .iter()
        .filter(|(node, member)| match &service.vip {
            Some(vip) => [config.group_of(vip), &anycast_group(vip, &member.name)]
                .iter()
                .any(|group| state.holder_node(group) == Some(**node)),
            None => member.role == Role::Director,
        })
        .map(|(node, _)| *node)
        .collect();

    let requests = serving
        .iter()
        .map(|node| counters::read(&api.collector, *node, &name, service));
    let results = join_all(requests).await;

    let nodes = serving.into_iter().zip(results).map(|(node, result)| {
        let (counters, error) = match result {
            Ok(Some(counters)) => (Some(counters), None),
            Ok(None) => (
                None,
                Some("the service is not programmed in IPVS".to_owned()),
            ),
            Err(error) => (None, Some(error)),
        };
        NodeTraffic {
            node: state.node_name(node),
            counters,
            error,
        }
    });

    Ok(Json(ServiceTraffic {
        nodes: nodes.collect(),
    }))
}
