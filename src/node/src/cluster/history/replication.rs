//! Copies events and node reports between members.
//!
//! Two nodes compare version vectors and send each other the records that are missing, including
//! those of third nodes. A node starts such an exchange with a peer when they connect, after each
//! local change, and when it loses another connection.

use super::handle::{History, ProblemReport};
use super::log::{Record, VersionVector};
use crate::cluster::handle::ClusterHandle;
use crate::cluster::rpc::{self, ExchangeHistory, RpcError};
use futures_util::future::join_all;
use hamesh_mesh::transport::{ConnectionInfo, PeerConnectivity};
use hamesh_state::command::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

/// The approximate size of the records in one message.
///
/// It is small because Raft shares the connection, which may be as slow as 1 Mbit/s.
const BATCH_BYTES: usize = 16 << 10;
/// Limits the problems in a report, so that a message stays below the limit of the mesh.
const MAX_REPORT_BYTES: usize = 128 << 10;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// The minimum time between two exchanges with one peer, which batches a burst of events.
const MIN_INTERVAL: Duration = Duration::from_millis(50);

/// The connection that this node has dialed to each other member, if it is established.
type Connections = BTreeMap<NodeId, Option<ConnectionInfo>>;

/// A request or a reply, encoded as JSON so that later versions can add fields.
#[derive(Default, Serialize, Deserialize)]
pub struct Message {
    /// The sender's version vector.
    seen: VersionVector,
    /// Records that the recipient lacks. The first request has none, because the recipient's vector
    /// is not known yet.
    records: Vec<Record>,
    /// The sender's report. Only the first request and its reply have one.
    report: Option<Arc<ProblemReport>>,
}

#[derive(Debug, thiserror::Error)]
enum ExchangeError {
    #[error(transparent)]
    Rpc(#[from] RpcError),
    #[error("malformed message: {0}")]
    Json(#[from] serde_json::Error),
}

/// Starts exchanges with the peers, and answers theirs.
#[derive(Clone)]
pub(super) struct Replicator {
    pub(super) history: History,
    pub(super) cluster: ClusterHandle,
}

impl Replicator {
    /// Keeps all current and future members up to date.
    pub(super) async fn run(self) {
        let mut connectivity = self.cluster.mesh.connectivity();
        let mut workers = JoinSet::new();
        let mut peers = BTreeSet::new();

        loop {
            for &peer in connectivity.borrow_and_update().keys() {
                let is_new = peers.insert(peer);
                if is_new {
                    workers.spawn(self.clone().follow(peer));
                }
            }

            tokio::select! {
                Ok(()) = connectivity.changed() => {}
                Some(Ok(former)) = workers.join_next() => drop(peers.remove(&former)),
                else => return,
            }
        }
    }

    /// Exchanges with `peer` after each local change, and when [`needs_exchange`] holds.
    ///
    /// Returns `peer` when it is no longer a member.
    async fn follow(self, peer: NodeId) -> NodeId {
        let mut connectivity = self.cluster.mesh.connectivity();
        let mut changes = self.history.local_changes();

        loop {
            changes.mark_unchanged();
            let connections = outgoing_connections(&connectivity.borrow_and_update());
            let Some(connection) = connections.get(&peer) else {
                return peer;
            };

            if connection.is_some() {
                if let Err(error) = self.exchange(peer).await {
                    tracing::debug!(peer = self.name_of(peer), %error, "cannot exchange events");
                    sleep(RETRY_INTERVAL).await;
                    continue;
                }
                sleep(MIN_INTERVAL).await;
            }

            tokio::select! {
                Ok(()) = changes.changed() => {}
                Ok(()) = wait_for_exchange(peer, connections, &mut connectivity) => {}
                else => return peer,
            }
        }
    }

    /// Exchanges with all connected peers. Failures are left to [`Self::run`].
    pub(super) async fn exchange_with_all(&self) {
        let connectivity = self.cluster.mesh.connectivity().borrow().clone();
        let connected = connectivity
            .iter()
            .filter(|(_, state)| state.outgoing.is_some());
        join_all(connected.map(|(peer, _)| self.exchange(*peer))).await;
    }

    /// Performs one complete exchange with `peer` over the mesh.
    async fn exchange(&self, peer: NodeId) -> Result<(), ExchangeError> {
        let send = |request: Message| async move {
            let request = ExchangeHistory(serde_json::to_vec(&request)?);
            let reply = rpc::call(&self.cluster.mesh, peer, request, REQUEST_TIMEOUT).await?;
            Ok(serde_json::from_slice(&reply)?)
        };

        synchronize(&self.history, peer, &self.name_of(peer), send).await
    }

    /// Answers a request of [`Self::exchange`].
    pub(super) fn respond(&self, peer: NodeId, request: &[u8]) -> serde_json::Result<Vec<u8>> {
        let name = self.name_of(peer);
        let request = serde_json::from_slice(request)?;

        let reply = respond(&self.history, peer, &name, request);
        serde_json::to_vec(&reply)
    }

    fn name_of(&self, node: NodeId) -> String {
        self.cluster.state().node_name(node)
    }
}

fn outgoing_connections(members: &BTreeMap<NodeId, PeerConnectivity>) -> Connections {
    members
        .iter()
        .map(|(node, member)| (*node, member.outgoing))
        .collect()
}

/// Waits until the connections change from `known` in a way that requires an exchange with `peer`.
async fn wait_for_exchange(
    peer: NodeId,
    mut known: Connections,
    connectivity: &mut watch::Receiver<BTreeMap<NodeId, PeerConnectivity>>,
) -> Result<(), watch::error::RecvError> {
    loop {
        connectivity.changed().await?;
        let current = outgoing_connections(&connectivity.borrow_and_update());
        if needs_exchange(peer, &known, &current) {
            return Ok(());
        }
        known = current;
    }
}

/// Whether the connection to `peer` has changed, or another one was lost.
///
/// A third node may have failed after it sent an event to only one of this node and `peer`. A new
/// connection to a third node does not count. Otherwise every pair of nodes would exchange whenever
/// one node starts.
fn needs_exchange(peer: NodeId, before: &Connections, after: &Connections) -> bool {
    let has_lost_connection = before
        .iter()
        .any(|(node, connection)| connection.is_some() && after.get(node) != Some(connection));

    has_lost_connection || before.get(&peer) != after.get(&peer)
}

/// Sends requests until a round trip adds nothing to either log.
async fn synchronize<E, F: Future<Output = Result<Message, E>>>(
    history: &History,
    peer: NodeId,
    name: &str,
    send: impl Fn(Message) -> F,
) -> Result<(), E> {
    let mut request = Message {
        seen: history.seen(),
        records: Vec::new(),
        report: Some(bounded_report(history)),
    };
    let mut previous = None;

    loop {
        let reply = send(request).await?;
        let has_received = !reply.records.is_empty();
        let peer_seen = receive(history, peer, name, reply);
        request = Message {
            seen: history.seen(),
            records: next_batch(history, &peer_seen),
            report: None,
        };

        if !has_received && request.records.is_empty() {
            return Ok(());
        }

        // Also stop if records were sent, but neither log has accepted any since the last round.
        let vectors = Some((request.seen.clone(), peer_seen));
        if vectors == previous {
            return Ok(());
        }
        previous = vectors;
    }
}

/// Merges a peer's request into `history`, and returns the reply.
fn respond(history: &History, peer: NodeId, name: &str, request: Message) -> Message {
    let report = request.report.is_some().then(|| bounded_report(history));
    let peer_seen = receive(history, peer, name, request);

    Message {
        seen: history.seen(),
        records: next_batch(history, &peer_seen),
        report,
    }
}

/// Merges the report and the records of `message`, and returns the sender's version vector.
fn receive(history: &History, peer: NodeId, name: &str, message: Message) -> VersionVector {
    if let Some(report) = message.report {
        history.accept_report(peer, name, Arc::unwrap_or_clone(report));
    }

    history.merge(message.records);
    message.seen
}

/// Returns the oldest records that the peer lacks, up to about [`BATCH_BYTES`].
fn next_batch(history: &History, peer_seen: &VersionVector) -> Vec<Record> {
    history.read_log(|log| take_bytes(log.missing_from(peer_seen), BATCH_BYTES))
}

/// Returns this node's report, with its problems cut to about [`MAX_REPORT_BYTES`].
fn bounded_report(history: &History) -> Arc<ProblemReport> {
    let report = history.own_report();
    Arc::new(ProblemReport {
        problems: take_bytes(report.problems.iter(), MAX_REPORT_BYTES),
        ..*report
    })
}

/// Takes items until their JSON has reached `limit` bytes.
fn take_bytes<'a, T: Clone + Serialize + 'a>(
    items: impl Iterator<Item = &'a T>,
    limit: usize,
) -> Vec<T> {
    let mut taken = Vec::new();
    let mut total = 0;
    for item in items {
        if total >= limit {
            break;
        }

        total += serde_json::to_vec(item).map_or(0, |json| json.len());
        taken.push(item.clone());
    }

    taken
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::history::event::{EventFilter, NewEvent};
    use crate::cluster::history::log::tests::record;
    use crate::cluster::history::{EventCode, EventKind};
    use crate::problem::Problem;
    use crate::problem::Severity;
    use futures_util::FutureExt;
    use hamesh_state::codec::LEVELS;
    use std::cell::Cell;

    fn node(id: u64, events: usize) -> History {
        let history = History::detached(NodeId(id), &format!("lb{id}"));
        for number in 0..events {
            history.record(NewEvent::new(
                EventCode::NodeJoined,
                Severity::Info,
                "",
                format!("{id}.{number}"),
            ));
        }
        history
    }

    /// Returns the number of requests.
    fn exchange(client: &History, server: &History) -> usize {
        let requests = Cell::new(0);
        let send = |request| {
            requests.set(requests.get() + 1);
            let reply =
                serde_json::to_vec(&respond(server, client.node(), client.node_name(), request))
                    .unwrap();
            std::future::ready(serde_json::from_slice(&reply))
        };
        synchronize(client, server.node(), server.node_name(), send)
            .now_or_never()
            .unwrap()
            .unwrap();
        requests.get()
    }

    fn messages(history: &History) -> BTreeSet<String> {
        history
            .query(&EventFilter::default())
            .iter()
            .map(|event| event.message.clone())
            .collect()
    }

    #[test]
    fn events_reach_a_third_node_in_batches_and_only_once() {
        let (first, second, third) = (node(1, 400), node(2, 300), node(3, 1));
        assert!(exchange(&first, &second) > 3);
        exchange(&third, &second);
        assert_eq!(
            (messages(&third).len(), *third.subscribe().borrow()),
            (701, 701)
        );
        exchange(&first, &third);
        assert_eq!(messages(&first), messages(&second));
        assert_eq!(exchange(&first, &second), 1);
    }

    #[test]
    fn exchange_carries_both_reports() {
        let (first, second) = (node(1, 0), node(2, 0));
        first.set_problems(vec![Problem::example()]);
        second.set_problems(vec![Problem::example()]);
        exchange(&first, &second);
        assert_eq!(first.problems_of(NodeId(2)).len(), 1);
        assert_eq!(second.problems_of(NodeId(1)).len(), 1);
    }

    #[test]
    fn forged_record_neither_silences_its_victim_nor_is_sent_forever() {
        let (victim, forger) = (node(1, 0), node(2, 0));
        forger.merge(vec![record(1, u64::MAX, EventKind::Node)]);
        assert!(exchange(&victim, &forger) <= 2 && exchange(&forger, &victim) <= 2);
        victim.record_restart();
        assert_eq!(
            messages(&victim),
            ["is restarting in place".to_owned()].into()
        );
    }

    /// The connections to nodes 1, 2 and so on, from the incarnation of each connected one.
    fn connections(incarnations: &[Option<u64>]) -> Connections {
        let connect = |incarnation| ConnectionInfo {
            incarnation,
            levels: LEVELS,
            log_fault: None,
            voters: None,
        };

        (1..)
            .zip(incarnations)
            .map(|(id, incarnation)| (NodeId(id), incarnation.map(connect)))
            .collect()
    }

    #[test]
    fn new_connection_causes_an_exchange_only_with_its_peer() {
        let before = connections(&[Some(1), None]);
        let after = connections(&[Some(1), Some(1), None]);

        assert!(needs_exchange(NodeId(2), &before, &after));
        assert!(!needs_exchange(NodeId(1), &before, &after));
    }

    #[test]
    fn lost_connection_causes_an_exchange_with_every_peer() {
        let before = connections(&[Some(1), Some(1)]);
        let failed = connections(&[Some(1), None]);
        let restarted = connections(&[Some(1), Some(2)]);
        let removed = connections(&[Some(1)]);

        for after in [failed, restarted, removed] {
            assert!(needs_exchange(NodeId(1), &before, &after), "{after:?}");
        }
    }
}
