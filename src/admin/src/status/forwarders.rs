//! Finds the directors that forward the traffic of a service, and queries their IPVS tables.

use super::collector::StatusCollector;
use futures_util::future::join_all;
use hamesh_balancer::health::ServerPhase;
use hamesh_balancer::lvs::ServerReading;
use hamesh_config::{Config, ServiceConfig};
use hamesh_kernel::ipvs::count_udp_flows;
use hamesh_mesh::transport::HandlerError;
use hamesh_model::ipvs::{Connections, ServiceCounters, ServiceKey};
use hamesh_node::cluster::rpc::{self, Call, GetCounters, GetServer, ServerReport};
use hamesh_state::command::{NodeId, Role, anycast_group};
use hamesh_state::state::State;
use std::net::SocketAddr;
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

/// Returns the holders of the service's VIP, or every director with a lease if it has no VIP.
pub fn find(config: &Config, state: &State, service: &ServiceConfig) -> Vec<NodeId> {
    let mut nodes = Vec::new();
    for (&node, member) in &state.members {
        let holds = |group: &str| state.holder_node(group) == Some(node);
        let is_forwarding = match &service.vip {
            Some(vip) => holds(config.group_of(vip)) || holds(&anycast_group(vip, &member.name)),
            None => member.role == Role::Director && state.has_session(node),
        };

        if is_forwarding {
            nodes.push(node);
        }
    }
    nodes
}

/// Returns the counters of the service `name` on `node`, or `None` if it is not programmed there.
pub async fn read_counters(
    collector: &StatusCollector,
    node: NodeId,
    name: &str,
    service: &ServiceConfig,
) -> Result<Option<ServiceCounters>, String> {
    if node == collector.cluster.node {
        return Ok(collector.lvs.counters(service));
    }

    call(collector, node, GetCounters(name.to_owned())).await
}

/// Returns the report of each of `nodes` on one real server.
pub async fn read_server(
    collector: &Arc<StatusCollector>,
    nodes: &[NodeId],
    request: &GetServer,
) -> Vec<Result<ServerReport, String>> {
    let cluster = &collector.cluster;
    let reports = nodes.iter().map(async |&node| {
        if node == cluster.node {
            let report = report_server(collector.clone(), node, request.clone()).await;
            report.map_err(|error| error.to_string())
        } else {
            call(collector, node, request.clone()).await
        }
    });
    join_all(reports).await
}

async fn call<C: Call>(
    collector: &StatusCollector,
    node: NodeId,
    request: C,
) -> Result<C::Reply, String> {
    let _permit = timeout(REQUEST_TIMEOUT, MESH_REQUESTS.acquire())
        .await
        .map_err(|_| "too many requests")?;

    rpc::call(&collector.cluster.mesh, node, request, REQUEST_TIMEOUT)
        .await
        .map_err(|error| error.to_string())
}

/// Answers the request of another member.
pub async fn report_counters(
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

/// Answers the request of any member, including this one.
pub async fn report_server(
    collector: Arc<StatusCollector>,
    _from: NodeId,
    GetServer { service, server }: GetServer,
) -> Result<ServerReport, HandlerError> {
    let config = collector.config.borrow().clone();
    let settings = config
        .services
        .get(&service)
        .ok_or("it lacks the service")?;
    let health = collector.health.clone().ok_or("it is a witness")?;

    let decision = spawn_blocking(move || health.server_use(&service, server)).await?;
    let decision = decision.ok_or("it lacks the server")?;

    let mut kernel = if collector.lvs.is_disabled() {
        ServerReading::Present {
            has_weight: decision.phase == ServerPhase::InUse,
            connections: Connections::default(),
            packets: 0,
            idle_timeout: Duration::ZERO,
        }
    } else {
        let reading = timeout(REQUEST_TIMEOUT, collector.lvs.read_server(settings, server));
        reading.await.map_err(|_| "IPVS is not responding")??
    };

    if let ServerReading::Present { connections, .. } = &mut kernel {
        let flows = count_marked_flows(settings, server, *connections).await?;
        connections.active += flows;
        connections.inactive -= flows;
    }

    Ok(ServerReport { decision, kernel })
}

/// Counts the UDP flows among the inactive `connections` of a firewall mark, which can have any
/// protocol. That reads the whole connection table, so it waits until nothing else is active.
async fn count_marked_flows(
    service: &ServiceConfig,
    server: SocketAddr,
    connections: Connections,
) -> Result<u32, HandlerError> {
    let has_mark = service
        .listen
        .iter()
        .any(|key| matches!(key, ServiceKey::Mark(..)));
    if !has_mark || connections.active > 0 || connections.inactive == 0 {
        return Ok(0);
    }

    let flows = spawn_blocking(move || count_udp_flows(server.ip())).await??;
    Ok(flows.min(connections.inactive))
}
