//! The requests about resources between directors. The daemons pass them from one supervisor to
//! another.

use crate::cluster::delegate::Delegates;
use crate::cluster::handle::ClusterHandle;
use crate::cluster::rpc::{self, RpcError};
use crate::host::privsep::{self, Request, ResourceRequest};
use futures_util::future::join_all;
use hamesh_config::{Config, MAX_LEASE_TTL, ResourceConfig};
use hamesh_fencing::pair::TakeoverCause;
use hamesh_kernel::thread::lock;
use hamesh_mesh::transport::{CallError, HandlerError};
use hamesh_model::InstanceName;
use hamesh_model::resource::{GetResources, MoveStep, PeerResources, Phase, PrepareMove, Survey};
use hamesh_model::resource_status::Statuses;
use hamesh_state::command::{NodeId, Role};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{io, iter};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// A director that has been disconnected for this long is left out of surveys. Until then, it may
/// be a former holder whose daemon is being replaced.
const ABSENCE_LIMIT: Duration = MAX_LEASE_TTL.saturating_mul(2);
/// The time limit for the supervisor's reply to a query that needs no check.
const SUPERVISOR_TIMEOUT: Duration = Duration::from_millis(500);
/// The longest time by which [`DeposedPeer::query`] delays a takeover.
const TAKEOVER_QUERY_TIMEOUT: Duration = Duration::from_millis(200);
/// How long paused resources stay stopped if the move does not follow.
const PAUSE_DURATION: Duration = Duration::from_secs(10);
/// The recipient limits a stop or a check by its own timeouts, and a lost connection ends the call.
const MOVE_CALL_TIMEOUT: Duration = Duration::from_hours(1);

/// The reply for a director that is reachable, but cannot report on its resources.
const UNKNOWN: PeerResources = PeerResources {
    may_run: true,
    check: None,
    phase: Phase::Standby,
    may_extend_stop: false,
};

/// The instances whose resources the other director of a pair had not stopped when a takeover
/// disconnected it, each with the time of that takeover. Clones share them.
#[derive(Clone, Default)]
pub struct DeposedPeer(Arc<Mutex<BTreeMap<InstanceName, Instant>>>);

impl DeposedPeer {
    /// Queries the peer for the last time, if it is connected. Afterwards, surveys cannot reach it
    /// until it has rejoined, which needs both disks.
    pub async fn query(&self, cluster: &ClusterHandle, config: &Config, cause: TakeoverCause) {
        let Some(peer) = cluster.state().peer_of(cluster.node) else {
            return;
        };

        let with_resources = config
            .instances
            .iter()
            .filter(|(_, it)| !it.resources.is_empty());
        let calls = with_resources.map(async |(instance, _)| {
            let query = GetResources {
                instance: instance.clone(),
                check: None,
            };
            let reply = rpc::call(&cluster.mesh, peer, query, TAKEOVER_QUERY_TIMEOUT).await;
            (instance, reply)
        });

        for (instance, result) in join_all(calls).await {
            let is_connected =
                !matches!(result, Err(RpcError::Call(CallError::NotConnected { .. })));
            let may_run = match reply_of(result) {
                Some(reply) => reply.may_run,
                // With any other cause, the connection has merely outlasted a failed machine.
                None => is_connected && cause == TakeoverCause::LogStalled,
            };
            if may_run {
                lock(&self.0).insert(instance.clone(), Instant::now());
            }
        }
    }

    /// Forgets the instances whose stop timeouts have passed.
    fn expire(&self, statuses: &Statuses) {
        lock(&self.0).retain(|instance, since| {
            statuses
                .get(instance)
                .is_some_and(|status| since.elapsed() < status.stop_limit)
        });
    }

    /// Returns the `reply` about `instance`, or else the last one from before the takeover.
    fn latest_reply(&self, instance: &str, reply: Option<PeerResources>) -> Option<PeerResources> {
        let mut unstopped = lock(&self.0);
        if reply.as_ref().is_some_and(|reply| !reply.may_run) {
            unstopped.remove(instance);
        }
        reply.or(unstopped.contains_key(instance).then_some(UNKNOWN))
    }
}

/// Performs each survey that appears in `statuses`. Returns when they end.
pub async fn survey_peers(
    cluster: ClusterHandle,
    deposed: DeposedPeer,
    mut statuses: watch::Receiver<Statuses>,
) {
    let mut connectivity = cluster.mesh.connectivity();
    let mut disconnected_since = BTreeMap::new();
    let mut started = Vec::new();

    loop {
        for (node, peer) in connectivity.borrow_and_update().iter() {
            if peer.is_up() {
                disconnected_since.remove(node);
            } else {
                disconnected_since.entry(*node).or_insert_with(Instant::now);
            }
        }

        deposed.expire(&statuses.borrow());
        let requested = list_surveys(&statuses.borrow_and_update());
        for (instance, survey) in requested.iter().filter(|it| !started.contains(*it)) {
            let mut directors = other_directors(&cluster);
            directors.retain(|node, _| {
                let since = disconnected_since.get(node);
                since.is_none_or(|since| since.elapsed() < ABSENCE_LIMIT)
            });

            let cluster = cluster.clone();
            tokio::spawn(run_survey(
                cluster,
                deposed.clone(),
                directors,
                instance.clone(),
                survey.clone(),
            ));
        }
        started = requested;

        tokio::select! {
            Ok(()) = connectivity.changed() => {}
            changed = statuses.changed() => if changed.is_err() { return },
        }
    }
}

fn list_surveys(statuses: &Statuses) -> Vec<(InstanceName, Survey)> {
    let mut surveys = Vec::new();
    for (instance, status) in statuses {
        for survey in &status.surveys {
            surveys.push((instance.clone(), survey.clone()));
        }
    }

    surveys
}

/// The names of the other directors.
fn other_directors(cluster: &ClusterHandle) -> BTreeMap<NodeId, String> {
    let state = cluster.state();
    let members = state.members.iter();
    members
        .filter(|(node, member)| **node != cluster.node && member.role == Role::Director)
        .map(|(node, member)| (*node, member.name.clone()))
        .collect()
}

/// Queries the `directors`, and passes their replies to the supervisor.
async fn run_survey(
    cluster: ClusterHandle,
    deposed: DeposedPeer,
    directors: BTreeMap<NodeId, String>,
    instance: InstanceName,
    survey: Survey,
) {
    let query = GetResources {
        instance: instance.clone(),
        check: survey.check.clone(),
    };
    let calls = directors
        .keys()
        .map(|node| rpc::call(&cluster.mesh, *node, query.clone(), survey.timeout));
    let results = join_all(calls).await.into_iter();
    let replies = results.map(|result| deposed.latest_reply(&instance, reply_of(result)));

    let replies = directors.into_values().zip(replies).collect();
    let request = |reply| {
        Request::Resources(ResourceRequest::Replies {
            replies,
            instance,
            survey,
            reply,
        })
    };
    if let Err(error) = privsep::call(request).await {
        tracing::error!(%error, "cannot pass the replies about resources to the supervisor");
    }
}

/// Returns `None` if the director is unreachable.
fn reply_of(result: Result<PeerResources, RpcError>) -> Option<PeerResources> {
    match result {
        Ok(reply) => Some(reply),
        Err(RpcError::Call(error)) if !matches!(error, CallError::Remote(_)) => None,
        Err(_) => Some(UNKNOWN),
    }
}

/// Answers the other directors' requests on the current runtime.
pub fn serve_peers(delegates: &Delegates) {
    let runtime = Handle::current();
    delegates
        .resources
        .serve(&runtime, (), |(), _, query| query_supervisor(query));
    delegates.moves.serve(&runtime, (), |(), _, request| async {
        Ok(prepare_locally(request).await?)
    });
}

async fn query_supervisor(query: GetResources) -> Result<PeerResources, HandlerError> {
    let needs_check = query.check.is_some();
    let reply = privsep::call(|reply| Request::Resources(ResourceRequest::Query(query, reply)));

    if needs_check {
        Ok(reply.await?)
    } else {
        Ok(timeout(SUPERVISOR_TIMEOUT, reply).await??)
    }
}

/// Returns the phase of the resources of `instance` on `node`. They count as running only if each
/// of `checked` then passes a new check.
pub async fn query_phase(
    cluster: &ClusterHandle,
    node: NodeId,
    instance: &str,
    checked: &[ResourceConfig],
) -> Phase {
    let checks = checked.iter().map(|resource| Some(resource.name.clone()));
    for check in iter::once(None).chain(checks) {
        let query = GetResources {
            instance: instance.to_owned(),
            check,
        };
        let reply = if node == cluster.node {
            query_supervisor(query).await.ok()
        } else {
            let call = rpc::call(&cluster.mesh, node, query, MOVE_CALL_TIMEOUT);
            call.await.ok()
        };

        let phase = reply.unwrap_or(UNKNOWN).phase;
        if phase != Phase::Running {
            return phase;
        }
    }

    Phase::Running
}

/// Makes `node` perform a `step` for the resources of `instances`. Succeeds at once if there are
/// none, or if the node is not connected.
///
/// A holder keeps the VIPs during a pause, so that the move can still be abandoned. The resources
/// start again after an error, or if no move follows within [`PAUSE_DURATION`].
pub async fn prepare_move(
    cluster: &ClusterHandle,
    node: NodeId,
    step: MoveStep,
    instances: &[InstanceName],
) -> Result<(), RpcError> {
    if instances.is_empty() {
        return Ok(());
    }

    let request = PrepareMove {
        step,
        instances: instances.to_vec(),
    };
    if node == cluster.node {
        let result = prepare_locally(request).await;
        return result.map_err(|error| RpcError::Remote(error.to_string()));
    }

    match rpc::call(&cluster.mesh, node, request, MOVE_CALL_TIMEOUT).await {
        Err(RpcError::Call(CallError::NotConnected { .. })) => Ok(()),
        result => result,
    }
}

/// Passes `request` to the supervisor. A pause lasts as long as its connection, which is closed
/// after [`PAUSE_DURATION`].
async fn prepare_locally(request: PrepareMove) -> io::Result<()> {
    let mut connection = privsep::connect().await?;
    let is_pause = request.step == MoveStep::Pause;
    let request = |reply| Request::Resources(ResourceRequest::Move(request, reply));
    tokio::select! {
        result = connection.call(request) => result?,
        // A move is the remedy for this fault.
        () = wait_for_hung_supervisor() => return Ok(()),
    }

    if is_pause {
        tokio::spawn(async move {
            sleep(PAUSE_DURATION).await;
            drop(connection);
        });
    }
    Ok(())
}

async fn wait_for_hung_supervisor() {
    while privsep::is_supervisor_responsive() {
        sleep(SUPERVISOR_TIMEOUT).await;
    }
}
