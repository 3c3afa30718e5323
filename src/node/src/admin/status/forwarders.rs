//! Reads the IPVS counters of a service on any member.

use super::collector::StatusCollector;
use crate::cluster::rpc::{self, GetCounters};
use hamesh_config::ServiceConfig;
use hamesh_mesh::transport::HandlerError;
use hamesh_model::ipvs::ServiceCounters;
use hamesh_state::command::NodeId;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// The time limit for obtaining a permit, and again for the request itself.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Permits for concurrent requests to other nodes. They limit the load that API clients can put on
/// the mesh, which also carries Raft.
static MESH_REQUESTS: Semaphore = Semaphore::const_new(4);

/// Returns the counters of the service `name` on `node`, or `None` if it is not programmed there.
pub async fn read(
    collector: &StatusCollector,
    node: NodeId,
    name: &str,
    service: &ServiceConfig,
) -> Result<Option<ServiceCounters>, String> {
    if node == collector.cluster.node {
        return Ok(collector.lvs.counters(service));
    }

    let _permit = timeout(REQUEST_TIMEOUT, MESH_REQUESTS.acquire())
        .await
        .map_err(|_| "too many requests")?;

    let request = GetCounters(name.to_owned());
    rpc::call(&collector.cluster.mesh, node, request, REQUEST_TIMEOUT)
        .await
        .map_err(|error| error.to_string())
}

/// Answers the request of another member.
pub async fn respond(
    collector: Arc<StatusCollector>,
    _from: NodeId,
    GetCounters(name): GetCounters,
) -> Result<Option<ServiceCounters>, HandlerError> {
    // Reading the counters of many real servers takes too long for the async runtime.
    let counters = spawn_blocking(move || {
        let config = collector.config.borrow().clone();
        collector.lvs.counters(config.services.get(&name)?)
    });

    Ok(counters.await?)
}
