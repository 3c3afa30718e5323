//! The route that reads the IPVS counters of a service from the nodes that serve it.

use super::context::{Api, NoParameters};
use crate::admin::api::error::{ApiError, NotFound};
use crate::admin::status::collector::StatusCollector;
use crate::cluster::rpc::{Reply, Request, RpcError};
use axum::Json;
use axum::extract::{Path, Query, State};
use futures_util::future::join_all;
use hamesh_config::ServiceConfig;
use hamesh_model::ipvs::ServiceCounters;
use hamesh_state::command::{NodeId, Role, anycast_group};
use serde::Serialize;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use utoipa::ToSchema;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Limits the load that API clients can put on the mesh, which also carries Raft.
static MESH_REQUESTS: Semaphore = Semaphore::const_new(4);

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
    let state = api.collector.raft.view().borrow().state.clone();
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
        .map(|node| read_counters(&api.collector, *node, &name, service));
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

async fn read_counters(
    collector: &StatusCollector,
    node: NodeId,
    name: &str,
    service: &ServiceConfig,
) -> Result<Option<ServiceCounters>, String> {
    if node == collector.identity.record.id {
        return Ok(collector.lvs.counters(service));
    }

    let _permit = timeout(REQUEST_TIMEOUT, MESH_REQUESTS.acquire())
        .await
        .map_err(|_| "too many requests")?;

    let request = Request::Counters(name.to_owned());
    match collector.rpc.request(node, &request, REQUEST_TIMEOUT).await {
        Ok(Reply::Counters(counters)) => Ok(counters),
        Ok(_) => Err(RpcError::UnexpectedMessage.to_string()),
        Err(error) => Err(error.to_string()),
    }
}
