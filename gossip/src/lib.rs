//! Gossip between hamesh nodes, built on chitchat.
//!
//! Each node publishes *facts*, which are string keys with string values. They reach the other
//! members within a few rounds, in no particular order. Facts inform health checks and status; the
//! safety of leases never depends on them. [`fact`] gives types to the values that are JSON. A
//! value can have any length (`parts`).
//!
//! A node that has published or received a change contacts a few peers at once, and more in each
//! round, until every connected peer has that change (`schedule`). An idle node has only chitchat's
//! own timer, which starts three exchanges every 10 s. Liveness comes from the transport's
//! connections (`liveness`).
//!
//! chitchat's UDP transport is unauthenticated, so messages use a [`GossipTransport`] instead. This
//! pins chitchat to 0.11: later versions do not expose message serialisation (chitchat issue 207).

pub mod assignment;
pub mod fact;
pub mod observation;

mod liveness;
mod parts;
mod schedule;
mod transport;
mod value;

pub use transport::{Connections, GossipTransport};
pub use value::{FactValue, Facts};

use chitchat::{
    Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, NodeState,
    VersionedValue, spawn_chitchat,
};
use hamesh_state::command::NodeId;
use hamesh_state::mutex::lock;
use liveness::{Neighbours, Newcomers, find_reachable};
use schedule::Schedule;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{sleep, sleep_until};
use transport::{Incoming, SocketAdapter, SocketMonitor, TransportAdapter, address_of, node_at};

/// The default duration of a gossip round.
pub const INTERVAL: Duration = Duration::from_millis(200);
/// The period of chitchat's own timer, in rounds. Its exchanges carry the heartbeats that keep
/// chitchat from forgetting a node, and repair any difference that the [`Schedule`] has missed.
const IDLE_ROUNDS: u32 = 50;
/// The number of received messages that can be queued. Further ones are dropped, and later rounds
/// repeat their content.
const INBOX_CAPACITY: usize = 256;
/// After a change, the driver pauses for one part in this many of a round, to batch a burst.
const BATCH_PAUSE_DIVISOR: u32 = 10;
/// How long a deletion is remembered. A node that is absent for longer receives the full state
/// again.
const TOMBSTONE_LIFETIME: Duration = Duration::from_mins(15);
/// chitchat forgets an incarnation after about this many of its periods without a new heartbeat.
/// Every digest lists it until then, so a high value would let a node in a restart loop saturate a
/// slow link.
const FORGET_AFTER_PERIODS: f64 = 5.0;
/// chitchat's failure detector ignores a longer gap between two heartbeats, in its periods.
const MAX_SAMPLE_PERIODS: u32 = 3;
/// The key of a node's [`Neighbours`]. The value is a JSON object of their incarnations by node ID.
const NEIGHBOURS_KEY: &str = "neighbours";

/// The facts of a node's latest incarnation. They remain available after the node dies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeFacts {
    /// Whether this incarnation is connected to the local node, directly or through other members.
    pub alive: bool,
    /// Identifies the start of the node that published the values.
    pub incarnation: u64,
    /// The facts by key. The `Arc` is replaced only when they change.
    pub values: Arc<Facts>,
    /// chitchat's sequence number of the latest change.
    version: u64,
}

/// Selects the facts of the nodes that are alive.
pub fn live_facts(facts: &BTreeMap<NodeId, NodeFacts>) -> BTreeMap<NodeId, Arc<Facts>> {
    facts
        .iter()
        .filter(|(_, facts)| facts.alive)
        .map(|(node, facts)| (*node, facts.values.clone()))
        .collect()
}

/// Decodes and discards a message, for fuzzing. Fails if it is malformed.
pub fn validate_message(message: &[u8]) -> Result<(), GossipError> {
    transport::decode(message)
        .map(drop)
        .map_err(GossipError::Malformed)
}

/// An error from chitchat.
#[derive(Debug, thiserror::Error)]
pub enum GossipError {
    /// The gossip task could not be started.
    #[error("cannot start gossip: {0}")]
    Start(anyhow::Error),
    /// A message could not be decoded.
    #[error("malformed gossip message: {0}")]
    Malformed(anyhow::Error),
}

/// A handle to the gossip task, which stops when the last clone is dropped. No method blocks.
#[derive(Clone)]
pub struct Gossip {
    shared: Arc<Shared>,
    facts: watch::Receiver<BTreeMap<NodeId, NodeFacts>>,
    inbox: mpsc::Sender<Incoming>,
}

impl Gossip {
    /// Starts gossiping with `members`, one round per `interval`. `incarnation` must increase with
    /// each start.
    pub async fn start(
        local: NodeId,
        incarnation: u64,
        cluster: &str,
        members: BTreeSet<NodeId>,
        transport: Arc<dyn GossipTransport>,
        interval: Duration,
    ) -> Result<Self, GossipError> {
        let config = chitchat_config(local, incarnation, cluster, interval * IDLE_ROUNDS);
        Self::spawn(local, config, members, transport, interval).await
    }

    async fn spawn(
        local: NodeId,
        config: ChitchatConfig,
        members: BTreeSet<NodeId>,
        transport: Arc<dyn GossipTransport>,
        round: Duration,
    ) -> Result<Self, GossipError> {
        let (inbox, incoming) = mpsc::channel(INBOX_CAPACITY);
        let connections = transport.connections();
        let monitor = Arc::new(SocketMonitor::default());
        let socket = SocketAdapter {
            transport,
            incoming,
            max_age: round,
            connections: connections.clone(),
            monitor: monitor.clone(),
        };
        let adapter = TransportAdapter(Mutex::new(Some(socket)));
        let chitchat = spawn_chitchat(config, Vec::new(), &adapter)
            .await
            .map_err(GossipError::Start)?;

        let shared = Arc::new(Shared {
            pending: Mutex::new(Pending {
                members,
                ..Pending::default()
            }),
            wake: Notify::new(),
        });

        let (output, facts) = watch::channel(BTreeMap::new());
        let driver = Driver {
            local,
            incarnation: chitchat.chitchat_id().generation_id,
            shared: shared.clone(),
            monitor,
            connections,
            output,
            neighbours: Neighbours::new(round),
            newcomers: Newcomers::new(round),
            schedule: Schedule::new(Instant::now(), round, fastrand::Rng::new()),
            versions: BTreeMap::new(),
            chitchat,
        };
        tokio::spawn(driver.run(round / BATCH_PAUSE_DIVISOR));

        Ok(Self {
            shared,
            facts,
            inbox,
        })
    }

    /// Publishes a fact about this node. The key must be ASCII, and at most 4 KiB long.
    pub fn set_fact(&self, key: impl Into<String>, value: impl Into<String>) {
        self.queue_change(key.into(), Some(value.into()));
    }

    /// Deletes a fact about this node.
    pub fn remove_fact(&self, key: impl Into<String>) {
        self.queue_change(key.into(), None);
    }

    /// Sets the members of the cluster. The facts of other nodes are hidden.
    pub fn set_members(&self, members: BTreeSet<NodeId>) {
        self.shared.pending().members = members;
        self.shared.wake.notify_one();
    }

    /// Queues a message from an authenticated member, or drops it if the queue is full.
    pub fn receive(&self, from: NodeId, bytes: Vec<u8>) {
        let message = Incoming {
            from,
            bytes,
            received_at: Instant::now(),
        };
        if self.inbox.try_send(message).is_err() {
            tracing::debug!(%from, "gossip message dropped: queue full");
        }
    }

    /// Subscribes to the facts of all members, including this node.
    pub fn facts(&self) -> watch::Receiver<BTreeMap<NodeId, NodeFacts>> {
        self.facts.clone()
    }

    fn queue_change(&self, key: String, value: Option<String>) {
        self.shared.pending().changes.insert(key, value);
        self.shared.wake.notify_one();
    }
}

/// Configures chitchat, whose own timer fires once per `period`.
fn chitchat_config(
    local: NodeId,
    incarnation: u64,
    cluster: &str,
    period: Duration,
) -> ChitchatConfig {
    ChitchatConfig {
        chitchat_id: ChitchatId::new(local.to_string(), incarnation, address_of(local)),
        cluster_id: cluster.to_owned(),
        gossip_interval: period,
        listen_addr: address_of(local),
        // Seeds cannot change at run time, so the driver contacts each new peer instead.
        seed_nodes: Vec::new(),
        // This detector only decides when chitchat forgets an incarnation. If that happens to a
        // live member, the driver keeps its facts and requests them again.
        failure_detector_config: FailureDetectorConfig {
            phi_threshold: FORGET_AFTER_PERIODS,
            // The initial interval outweighs a single sample. With more samples, a burst of
            // exchanges would shorten the timeout to less than a period.
            sampling_window_size: 1,
            initial_interval: period,
            max_interval: period * MAX_SAMPLE_PERIODS,
            // In the second half of a grace period, chitchat neither requests nor relays a dead
            // node's changes. A node that returns then would be ignored until the next interval.
            dead_node_grace_period: Duration::ZERO,
        },
        marked_for_deletion_grace_period: TOMBSTONE_LIFETIME,
        catchup_callback: None,
        // Stops chitchat from cloning all node states into an unused watch channel.
        extra_liveness_predicate: Some(Box::new(|_| false)),
    }
}

/// Passes changes to the [`Driver`], so that callers never wait for chitchat's lock.
#[derive(Default)]
struct Shared {
    pending: Mutex<Pending>,
    wake: Notify,
}

impl Shared {
    /// Removes the queued changes, and returns them with a copy of the members.
    fn take_changes(&self) -> Pending {
        let mut pending = self.pending();
        Pending {
            changes: std::mem::take(&mut pending.changes),
            members: pending.members.clone(),
        }
    }

    fn pending(&self) -> MutexGuard<'_, Pending> {
        lock(&self.pending)
    }
}

/// The input that the [`Driver`] takes from the handles.
#[derive(Default)]
struct Pending {
    /// The latest value of each changed key. `None` deletes the key.
    changes: BTreeMap<String, Option<String>>,
    members: BTreeSet<NodeId>,
}

/// Copies local changes into chitchat, and chitchat's state to the subscribers.
struct Driver {
    local: NodeId,
    incarnation: u64,
    shared: Arc<Shared>,
    monitor: Arc<SocketMonitor>,
    connections: watch::Receiver<Connections>,
    output: watch::Sender<BTreeMap<NodeId, NodeFacts>>,
    neighbours: Neighbours,
    newcomers: Newcomers,
    schedule: Schedule,
    /// The latest version of each incarnation in chitchat, as of the last [`Self::synchronise`].
    versions: BTreeMap<ChitchatId, u64>,
    chitchat: ChitchatHandle,
}

impl Driver {
    async fn run(mut self, batch_pause: Duration) {
        loop {
            let has_changed = self.synchronise().await;
            for peer in self.schedule.poll(Instant::now()) {
                self.chitchat.gossip(address_of(peer)).ok();
            }
            if has_changed {
                sleep(batch_pause).await;
            }

            let deadlines = [
                self.schedule.deadline(),
                self.neighbours.deadline(),
                self.newcomers.deadline(),
            ];
            tokio::select! {
                () = self.shared.wake.notified() => {}
                () = self.monitor.activity.notified() => {}
                Ok(()) = self.connections.changed() => {}
                () = wait_for_deadline(deadlines.into_iter().flatten().min()) => {}
                // chitchat exits when its inbox closes with the last `Gossip` handle.
                _ = self.chitchat.termination_watcher() => return,
            }
        }
    }

    /// Passes the queued changes to chitchat, and its state to the subscribers and the schedule.
    ///
    /// Returns whether that state has changed.
    async fn synchronise(&mut self) -> bool {
        let mutex = self.chitchat.chitchat();
        let mut chitchat = mutex.lock().await;
        let now = Instant::now();

        let connections = self.connections.borrow_and_update().clone();
        self.update_schedule(now, &connections);
        self.update_neighbours(now, &connections);

        let Pending {
            mut changes,
            members,
        } = self.shared.take_changes();
        let neighbours = serde_json::to_string(&self.neighbours.incarnations());
        changes.insert(NEIGHBOURS_KEY.to_owned(), neighbours.ok());
        apply_changes(&mut chitchat, changes);

        let facts = self.snapshot(&chitchat, &members, &connections);
        let has_new_facts = facts != *self.output.borrow();

        let ids = chitchat.node_states().keys();
        self.monitor.state().dead = ids.filter(|id| !is_alive(&facts, id)).cloned().collect();

        let has_changed = self.update_versions(&chitchat, &facts);
        if has_changed {
            self.schedule.on_change(now);
        }
        drop(chitchat);

        if has_new_facts {
            self.output.send_replace(facts);
        }

        has_changed
    }

    /// Passes the results of the latest exchanges and the `connections` to the schedule.
    fn update_schedule(&mut self, now: Instant, connections: &Connections) {
        // These results may predate a change or a restart, so they are applied first.
        let progress = std::mem::take(&mut self.monitor.state().progress);
        for (peer, progress) in progress {
            self.schedule.on_progress(now, peer, progress);
        }

        self.schedule.set_connections(now, connections);
    }

    /// Updates the neighbours from the `connections`. A new peer must pass [`Newcomers`] first.
    fn update_neighbours(&mut self, now: Instant, connections: &Connections) {
        let refreshed = std::mem::take(&mut self.monitor.state().refreshed);
        let previous = self.neighbours.incarnations();
        let admitted = self
            .newcomers
            .admit(now, connections, &previous, &refreshed);
        self.neighbours.update(now, &admitted);
    }

    /// Records chitchat's versions. Returns whether one is new, or chitchat has forgotten a node
    /// that is alive.
    fn update_versions(
        &mut self,
        chitchat: &Chitchat,
        facts: &BTreeMap<NodeId, NodeFacts>,
    ) -> bool {
        let current = chitchat
            .node_states()
            .iter()
            .map(|(id, state)| (id.clone(), state.max_version()))
            .collect();
        let previous = std::mem::replace(&mut self.versions, current);

        let has_new_version = self
            .versions
            .iter()
            .any(|(id, version)| previous.get(id) != Some(version));
        let has_lost_live_node = previous
            .keys()
            .any(|id| !self.versions.contains_key(id) && is_alive(facts, id));
        has_new_version || has_lost_live_node
    }

    /// Builds the facts to publish from `chitchat`.
    fn snapshot(
        &self,
        chitchat: &Chitchat,
        members: &BTreeSet<NodeId>,
        connections: &Connections,
    ) -> BTreeMap<NodeId, NodeFacts> {
        // Members that chitchat has forgotten keep their last facts.
        let mut snapshot = self.output.borrow().clone();
        snapshot.retain(|node, _| *node == self.local || members.contains(node));

        for (node, Incarnation { id, state }) in self.latest_incarnations(chitchat, members) {
            let incarnation = id.generation_id;
            let version = state.max_version();
            let published = snapshot.get(&node);

            // chitchat forgets incarnations in any order, so an old one can be left last.
            let is_superseded = published.is_some_and(|known| incarnation < known.incarnation);
            if is_superseded && connections.get(&node) != Some(&incarnation) {
                continue;
            }

            // The version is lower while the state of a forgotten node is being received again.
            let known = published.filter(|known| known.incarnation == incarnation);
            if known.is_some_and(|known| known.version >= version) {
                continue;
            }

            let facts = NodeFacts {
                alive: false,
                incarnation,
                values: Arc::new(copy_facts(state, known)),
                version,
            };
            snapshot.insert(node, facts);
        }

        // Liveness follows from the facts, so it only changes with them.
        if snapshot != *self.output.borrow() {
            self.mark_live_nodes(&mut snapshot);
        }

        snapshot
    }

    /// Sets [`NodeFacts::alive`] according to the neighbours that the nodes have published.
    fn mark_live_nodes(&self, nodes: &mut BTreeMap<NodeId, NodeFacts>) {
        let reachable = find_reachable(self.local, self.incarnation, |node, incarnation| {
            let facts = nodes.get(&node)?;
            if facts.incarnation != incarnation {
                return None;
            }
            facts.values.get(NEIGHBOURS_KEY)?.parse_json()
        });

        for (node, facts) in nodes {
            // A digest announces an incarnation before any of its facts have arrived.
            facts.alive = facts.version > 0 && reachable.get(node) == Some(&facts.incarnation);
        }
    }

    /// Selects this incarnation of the local node, and the latest one of each other member.
    fn latest_incarnations<'a>(
        &self,
        chitchat: &'a Chitchat,
        members: &BTreeSet<NodeId>,
    ) -> BTreeMap<NodeId, Incarnation<'a>> {
        let mut latest: BTreeMap<NodeId, Incarnation<'a>> = BTreeMap::new();
        for (id, state) in chitchat.node_states() {
            let Some(node) = node_at(id.gossip_advertise_addr) else {
                continue;
            };
            let is_visible = if node == self.local {
                id.generation_id == self.incarnation
            } else {
                members.contains(&node)
            };

            let newer = latest
                .get(&node)
                .is_none_or(|known| known.id.generation_id < id.generation_id);
            if is_visible && newer {
                latest.insert(node, Incarnation { id, state });
            }
        }

        latest
    }
}

/// Sleeps until `deadline`, or forever if there is none.
async fn wait_for_deadline(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline.into()).await,
        None => std::future::pending().await,
    }
}

/// Whether `id` is the live incarnation of one of the `nodes`.
fn is_alive(nodes: &BTreeMap<NodeId, NodeFacts>, id: &ChitchatId) -> bool {
    node_at(id.gossip_advertise_addr)
        .and_then(|node| nodes.get(&node))
        .is_some_and(|facts| facts.alive && facts.incarnation == id.generation_id)
}

/// chitchat's record of one start of a node.
struct Incarnation<'a> {
    id: &'a ChitchatId,
    state: &'a NodeState,
}

/// Writes `changes` to this node's facts. `None` deletes a key.
fn apply_changes(chitchat: &mut Chitchat, changes: BTreeMap<String, Option<String>>) {
    for (key, value) in changes {
        // chitchat slices keys by byte and would panic, here and on every peer.
        if !key.is_ascii() {
            tracing::error!(key, "gossip fact dropped: key is not ASCII");
            continue;
        }
        if key.len() > parts::MAX_KEY_BYTES {
            tracing::error!(length = key.len(), "gossip fact dropped: key is too long");
            continue;
        }

        parts::write(chitchat.self_node_state(), key, value);
    }
}

/// Converts a node's `state` to facts.
///
/// Values that have not changed since `known` are shared with it, because a director's check
/// results can amount to hundreds of kilobytes.
fn copy_facts(state: &NodeState, known: Option<&NodeFacts>) -> Facts {
    let copy_value = |key: &str, fact: &VersionedValue| -> Option<FactValue> {
        let previous = known.and_then(|known| known.values.get(key));
        if previous.is_some() && known.is_some_and(|known| fact.version <= known.version) {
            return previous.cloned();
        }

        let text = parts::read(state, key);
        text.map(FactValue::from).or_else(|| previous.cloned())
    };

    state
        .key_values_including_deleted()
        .filter(|(key, fact)| !fact.is_deleted() && !parts::is_part(key))
        .filter_map(|(key, fact)| Some((key.to_owned(), copy_value(key, fact)?)))
        .collect()
}

#[cfg(test)]
mod tests;
