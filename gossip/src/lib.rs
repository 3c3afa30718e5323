//! Gossip between hamesh nodes, built on chitchat.
//!
//! Each node publishes *facts*, which are string keys with string values. They reach the other
//! members within a few rounds, in no particular order. Facts inform health checks and status; the
//! safety of leases never depends on them. [`fact`] gives types to the values that are JSON.
//!
//! A node that has published or received a change contacts [`FANOUT`] members at once, but only
//! once per round. Without changes it contacts them less often, to exchange heartbeats and to make
//! up for lost messages.
//!
//! chitchat's UDP transport is unauthenticated, so messages use a [`GossipTransport`] instead. This
//! pins chitchat to 0.11: later versions do not expose message serialisation (chitchat issue 207).

pub mod assignment;
pub mod fact;
pub mod observation;

mod failure_detector;
mod transport;
mod value;

pub use transport::GossipTransport;
pub use value::{FactValue, Facts};

use chitchat::{
    Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, ListenerHandle,
    NodeState, VersionedValue, spawn_chitchat,
};
use failure_detector::{FailureDetector, Trigger};
use hamesh_state::command::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{MissedTickBehavior, interval, sleep};
use transport::{Incoming, SocketAdapter, TransportAdapter, address_of, node_at};

/// The default duration of a gossip round.
pub const INTERVAL: Duration = Duration::from_millis(200);
/// The time between two exchanges while no fact changes, in rounds.
const IDLE_ROUNDS: f32 = 2.5;
/// The number of members that receive a change directly. chitchat uses the same number for its own
/// exchanges.
const FANOUT: usize = 3;
/// The number of received messages that can be queued. Further ones are dropped, and later rounds
/// repeat their content.
const INBOX_CAPACITY: usize = 256;
/// The threshold of chitchat's own failure detector, which only affects its choice of gossip
/// partners. [`FailureDetector`] decides liveness.
const PHI_THRESHOLD: f64 = 8.0;
/// chitchat's failure detector ignores a longer gap between two heartbeats, in rounds.
const MAX_SAMPLE_ROUNDS: u32 = 10;
/// After a change, the driver pauses for one part in this many of a round, to batch a burst.
const BATCH_PAUSE_DIVISOR: u32 = 10;
/// How long a deletion is remembered. A node that is absent for longer receives the full state
/// again.
const TOMBSTONE_LIFETIME: Duration = Duration::from_secs(15 * 60);
/// How long chitchat keeps a dead incarnation. Every digest lists it for half of this time, so a
/// high value would let a node in a restart loop saturate a slow link.
const DEAD_NODE_ROUNDS: u32 = 150;

/// The facts of a node's latest incarnation. They remain available after the node dies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeFacts {
    /// Whether the node's heartbeat has advanced within the last ten rounds.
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
        let (inbox, incoming) = mpsc::channel(INBOX_CAPACITY);
        let config = chitchat_config(local, incarnation, cluster, interval);
        let socket = SocketAdapter {
            transport,
            incoming,
            max_age: interval,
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

        // The empty prefix subscribes to the changes of all keys.
        let subscriber = shared.clone();
        let listener = chitchat
            .chitchat()
            .lock()
            .await
            .subscribe_event("", move |_| subscriber.wake.notify_one());

        let (output, facts) = watch::channel(BTreeMap::new());
        let driver = Driver {
            local,
            shared: shared.clone(),
            output,
            detectors: BTreeMap::new(),
            has_new_facts: false,
            may_spread: true,
            chitchat,
            _listener: listener,
        };
        tokio::spawn(driver.run(interval));

        Ok(Self {
            shared,
            facts,
            inbox,
        })
    }

    /// Publishes a fact about this node. The key must be ASCII.
    pub fn set_fact(&self, key: impl Into<String>, value: impl Into<String>) {
        self.queue_change(key.into(), Some(value.into()));
    }

    /// Deletes a fact about this node.
    pub fn remove_fact(&self, key: impl Into<String>) {
        self.queue_change(key.into(), None);
    }

    /// Sets the nodes to gossip with. The facts of other nodes are hidden.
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

fn chitchat_config(
    local: NodeId,
    incarnation: u64,
    cluster: &str,
    interval: Duration,
) -> ChitchatConfig {
    ChitchatConfig {
        chitchat_id: ChitchatId::new(local.to_string(), incarnation, address_of(local)),
        cluster_id: cluster.to_owned(),
        gossip_interval: interval.mul_f32(IDLE_ROUNDS),
        listen_addr: address_of(local),
        // Seeds cannot change at run time, so the driver contacts missing members instead.
        seed_nodes: Vec::new(),
        failure_detector_config: FailureDetectorConfig {
            phi_threshold: PHI_THRESHOLD,
            initial_interval: interval.mul_f32(IDLE_ROUNDS),
            max_interval: interval * MAX_SAMPLE_ROUNDS,
            dead_node_grace_period: interval * DEAD_NODE_ROUNDS,
            ..FailureDetectorConfig::default()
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
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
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
    shared: Arc<Shared>,
    output: watch::Sender<BTreeMap<NodeId, NodeFacts>>,
    detectors: BTreeMap<NodeId, FailureDetector>,
    /// Whether a fact of any node has changed since the last [`Self::spread_new_facts`].
    has_new_facts: bool,
    /// True until changes have been spread in this round.
    may_spread: bool,
    chitchat: ChitchatHandle,
    /// Wakes the driver when a fact changes, until it is dropped.
    _listener: ListenerHandle,
}

impl Driver {
    async fn run(mut self, round_duration: Duration) {
        // Failure detection needs its own timer: chitchat reports neither rounds nor heartbeats.
        let mut rounds = interval(round_duration);
        rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            tokio::select! {
                () = self.shared.wake.notified() => {
                    self.synchronise(Trigger::Change).await;
                    self.spread_new_facts();
                    sleep(round_duration / BATCH_PAUSE_DIVISOR).await;
                }
                _ = rounds.tick() => {
                    let missing = self.synchronise(Trigger::RoundEnded).await;
                    for node in missing {
                        self.chitchat.gossip(address_of(node)).ok();
                    }
                    self.may_spread = true;
                    self.spread_new_facts();
                }
                // chitchat exits when its inbox closes with the last `Gossip` handle.
                _ = self.chitchat.termination_watcher() => return,
            }
        }
    }

    /// Contacts [`FANOUT`] random live members if a fact has changed, at most once per round.
    fn spread_new_facts(&mut self) {
        if !self.has_new_facts || !self.may_spread {
            return;
        }

        self.has_new_facts = false;
        self.may_spread = false;

        let facts = self.output.borrow();
        let peers = facts
            .iter()
            .filter(|(node, facts)| facts.alive && **node != self.local);
        for (node, _) in fastrand::choose_multiple(peers, FANOUT) {
            self.chitchat.gossip(address_of(*node)).ok();
        }
    }

    /// Passes the queued changes to chitchat, and publishes its state to the subscribers.
    ///
    /// Returns the members that are dead or not yet known.
    async fn synchronise(&mut self, trigger: Trigger) -> Vec<NodeId> {
        let Pending { changes, members } = self.shared.take_changes();

        let mutex = self.chitchat.chitchat();
        let mut chitchat = mutex.lock().await;
        apply_changes(&mut chitchat, changes);
        let facts = self.snapshot(&chitchat, &members, trigger);
        drop(chitchat);

        let is_alive = |node: &NodeId| facts.get(node).is_some_and(|facts| facts.alive);
        let missing = members
            .into_iter()
            .filter(|node| *node != self.local && !is_alive(node))
            .collect();

        self.output.send_if_modified(|published| {
            let changed = *published != facts;
            *published = facts;
            changed
        });

        missing
    }

    /// Builds the facts to publish from `chitchat`, and updates the failure detectors.
    fn snapshot(
        &mut self,
        chitchat: &Chitchat,
        members: &BTreeSet<NodeId>,
        trigger: Trigger,
    ) -> BTreeMap<NodeId, NodeFacts> {
        let published = self.output.borrow();
        let latest = self.latest_incarnations(chitchat, members, &published);
        self.detectors.retain(|node, _| latest.contains_key(node));

        // Members that chitchat has forgotten keep their last facts.
        let mut snapshot = published.clone();
        snapshot.retain(|node, _| members.contains(node));
        for facts in snapshot.values_mut() {
            facts.alive = false;
        }

        for (node, Incarnation { id, state }) in latest {
            let incarnation = id.generation_id;
            let detector = self
                .detectors
                .entry(node)
                .or_insert(FailureDetector::new(incarnation, state.heartbeat()));
            detector.update(incarnation, state.heartbeat(), trigger);
            let alive = node == self.local || detector.is_alive();

            let version = state.max_version();
            let known = published
                .get(&node)
                .filter(|known| known.incarnation == incarnation);
            let facts = match known {
                // The version is lower while the state of a forgotten node is being received again.
                Some(known) if known.version >= version => NodeFacts {
                    alive,
                    ..known.clone()
                },
                Some(_) | None => {
                    self.has_new_facts = true;
                    NodeFacts {
                        alive,
                        incarnation,
                        values: Arc::new(copy_facts(state, known)),
                        version,
                    }
                }
            };
            snapshot.insert(node, facts);
        }

        snapshot
    }

    /// Selects the latest incarnation of this node and of each member.
    fn latest_incarnations<'a>(
        &self,
        chitchat: &'a Chitchat,
        members: &BTreeSet<NodeId>,
        published: &BTreeMap<NodeId, NodeFacts>,
    ) -> BTreeMap<NodeId, Incarnation<'a>> {
        let mut latest: BTreeMap<NodeId, Incarnation<'a>> = BTreeMap::new();
        for (id, state) in chitchat.node_states() {
            let Some(node) = node_at(id.gossip_advertise_addr) else {
                continue;
            };
            if node != self.local && !members.contains(&node) {
                continue;
            }

            // chitchat removes dead incarnations in any order, so an old one can be left last.
            let superseded = published
                .get(&node)
                .is_some_and(|known| id.generation_id < known.incarnation);
            if superseded && chitchat.dead_nodes().any(|dead| dead == id) {
                continue;
            }

            let newer = latest
                .get(&node)
                .is_none_or(|known| known.id.generation_id < id.generation_id);
            if newer {
                latest.insert(node, Incarnation { id, state });
            }
        }

        latest
    }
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

        match value {
            Some(value) => chitchat.self_node_state().set(key, value),
            None => chitchat.self_node_state().delete(&key),
        }
    }
}

/// Converts a node's `state` to facts.
///
/// Values that have not changed since `known` are shared with it, because a director's check
/// results can amount to hundreds of kilobytes.
fn copy_facts(state: &NodeState, known: Option<&NodeFacts>) -> Facts {
    let copy_value = |key: &str, fact: &VersionedValue| -> FactValue {
        if let Some(known) = known
            && fact.version <= known.version
            && let Some(unchanged) = known.values.get(key)
        {
            return unchanged.clone();
        }

        fact.value.as_str().into()
    };

    state
        .key_values_including_deleted()
        .filter(|(_, fact)| !fact.is_deleted())
        .map(|(key, fact)| (key.to_owned(), copy_value(key, fact)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashMap;
    use tokio::time::timeout;

    const SHORT_INTERVAL: Duration = Duration::from_millis(20);
    const TIMEOUT: Duration = Duration::from_secs(60);

    type Message = (NodeId, Vec<u8>);

    /// An in-memory network. A node without an entry can neither send nor receive.
    #[derive(Default)]
    struct Bus(Mutex<HashMap<NodeId, mpsc::Sender<Message>>>);

    struct BusPort {
        me: NodeId,
        bus: Arc<Bus>,
    }

    impl GossipTransport for BusPort {
        fn send(&self, to: NodeId, bytes: Vec<u8>) {
            let bus = self.bus.0.lock().unwrap();
            if bus.contains_key(&self.me)
                && let Some(inbox) = bus.get(&to)
            {
                inbox.try_send((self.me, bytes)).ok();
            }
        }
    }

    async fn node(bus: &Arc<Bus>, id: u64, incarnation: u64) -> Arc<Gossip> {
        start_with_interval(bus, id, incarnation, SHORT_INTERVAL).await
    }

    async fn start_with_interval(
        bus: &Arc<Bus>,
        id: u64,
        incarnation: u64,
        interval: Duration,
    ) -> Arc<Gossip> {
        let me = NodeId(id);
        let members = [1, 2, 3].map(NodeId).into();
        let transport = Arc::new(BusPort {
            me,
            bus: bus.clone(),
        });
        let gossip = Arc::new(
            Gossip::start(me, incarnation, "c", members, transport, interval)
                .await
                .unwrap(),
        );
        let (inbox, mut messages) = mpsc::channel(64);
        bus.0.lock().unwrap().insert(me, inbox);
        let receiver = Arc::downgrade(&gossip);
        tokio::spawn(async move {
            while let Some((from, bytes)) = messages.recv().await {
                let Some(gossip) = receiver.upgrade() else {
                    return;
                };
                gossip.receive(from, bytes);
            }
        });
        gossip
    }

    async fn wait_until(
        gossip: &Gossip,
        description: &str,
        mut condition: impl FnMut(&BTreeMap<NodeId, NodeFacts>) -> bool,
    ) -> Duration {
        let start = Instant::now();
        let mut facts = gossip.facts();
        let wait = facts.wait_for(|facts| condition(facts));
        let result = timeout(TIMEOUT, wait).await.map(drop);
        assert!(
            result.is_ok(),
            "{description}: {:?}",
            *gossip.facts().borrow()
        );
        start.elapsed()
    }

    fn live_value(facts: &BTreeMap<NodeId, NodeFacts>, node: u64, key: &str) -> Option<String> {
        facts
            .get(&NodeId(node))
            .filter(|facts| facts.alive)?
            .values
            .get(key)
            .map(ToString::to_string)
    }

    #[tokio::test]
    async fn facts_updates_and_deletions_reach_all_nodes() {
        let bus = Arc::default();
        let nodes = [
            node(&bus, 1, 1).await,
            node(&bus, 2, 1).await,
            node(&bus, 3, 1).await,
        ];
        for (index, gossip) in nodes.iter().enumerate() {
            gossip.set_fact("rs/10.1.1.1:80", format!("up{}", index + 1));
        }
        for gossip in &nodes {
            let all = |facts: &BTreeMap<NodeId, NodeFacts>| {
                (1..=3).all(|id| live_value(facts, id, "rs/10.1.1.1:80") == Some(format!("up{id}")))
            };
            println!(
                "converged after {:?}",
                wait_until(gossip, "three facts", all).await
            );
        }
        nodes[0].set_fact("rs/10.1.1.1:80", "down");
        wait_until(&nodes[2], "the new value", |facts| {
            live_value(facts, 1, "rs/10.1.1.1:80").as_deref() == Some("down")
        })
        .await;
        nodes[0].remove_fact("rs/10.1.1.1:80");
        wait_until(&nodes[1], "no value", |facts| {
            live_value(facts, 1, "rs/10.1.1.1:80").is_none()
        })
        .await;
    }

    #[tokio::test]
    async fn unchanged_value_is_shared_between_versions() {
        let gossip = node(&Arc::default(), 1, 1).await;
        gossip.set_fact("constant", "value");
        let mut versions = Vec::new();
        for value in ["old", "new"] {
            gossip.set_fact("variable", value);
            wait_until(&gossip, value, |facts| {
                live_value(facts, 1, "variable").as_deref() == Some(value)
            })
            .await;
            versions.push(gossip.facts().borrow()[&NodeId(1)].values["constant"].clone());
        }
        assert!(std::ptr::eq::<str>(&*versions[0], &*versions[1]));
    }

    #[tokio::test]
    async fn stopped_node_is_declared_dead_and_replaced_by_next_incarnation() {
        let bus = Arc::default();
        let (one, two) = (node(&bus, 1, 1).await, node(&bus, 2, 1).await);
        two.set_fact("k", "old");
        wait_until(&one, "incarnation 1", |facts| {
            live_value(facts, 2, "k").as_deref() == Some("old")
        })
        .await;
        bus.0.lock().unwrap().remove(&NodeId(2));
        drop(two);
        let dead = wait_until(&one, "node 2 is dead", |facts| {
            facts.get(&NodeId(2)).is_some_and(|facts| !facts.alive)
        })
        .await;
        println!("declared dead after {dead:?} at an interval of {SHORT_INTERVAL:?}");
        let two = node(&bus, 2, 2).await;
        two.set_fact("k", "new");
        wait_until(&one, "incarnation 2", |facts| {
            facts
                .get(&NodeId(2))
                .is_some_and(|facts| facts.incarnation == 2)
                && live_value(facts, 2, "k").as_deref() == Some("new")
        })
        .await;
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn short_outage_or_local_pause_causes_no_suspicion() {
        let bus = Arc::default();
        // Messages older than one interval are dropped, so a short interval would turn load into
        // packet loss.
        let start = |id| start_with_interval(&bus, id, 1, INTERVAL);
        let nodes = [start(1).await, start(2).await, start(3).await];
        let all = |facts: &BTreeMap<NodeId, NodeFacts>| {
            facts.len() == 3 && facts.values().all(|facts| facts.alive)
        };
        for gossip in &nodes {
            wait_until(gossip, "all alive", all).await;
        }
        // Lets the heartbeat rate settle.
        sleep(INTERVAL * 20).await;
        let suspects_any = async |gossip: &Gossip, within| {
            let mut facts = gossip.facts();
            timeout(within, facts.wait_for(|facts| !all(facts)))
                .await
                .is_ok()
        };
        let inbox = bus.0.lock().unwrap().remove(&NodeId(2)).unwrap();
        assert!(
            !suspects_any(&nodes[0], INTERVAL * 7).await,
            "suspicion after seven missed rounds"
        );
        bus.0.lock().unwrap().insert(NodeId(2), inbox);
        nodes[1].set_fact("k", "back");
        wait_until(&nodes[0], "node 2 reconnected", |facts| {
            all(facts) && live_value(facts, 2, "k").is_some()
        })
        .await;
        std::thread::sleep(INTERVAL * 15);
        assert!(
            !suspects_any(&nodes[0], INTERVAL * 7).await,
            "suspicion after a local pause"
        );
    }

    #[tokio::test]
    async fn quick_restart_replaces_previous_incarnation() {
        let bus = Arc::default();
        let (one, two) = (node(&bus, 1, 1).await, node(&bus, 2, 1).await);
        two.set_fact("k", "old");
        wait_until(&one, "incarnation 1", |facts| {
            live_value(facts, 2, "k").is_some()
        })
        .await;
        drop(two);
        let two = node(&bus, 2, 2).await;
        two.set_fact("k", "new");
        wait_until(&one, "incarnation 2", |facts| {
            live_value(facts, 2, "k").as_deref() == Some("new")
        })
        .await;
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn dead_incarnations_leave_digest_but_last_facts_remain() {
        const RESTARTS: u64 = 20;
        let bus = Arc::default();
        let one = node(&bus, 1, 1).await;
        for incarnation in 1..=RESTARTS {
            let two = node(&bus, 2, incarnation).await;
            two.set_fact("k", incarnation.to_string());
            wait_until(&one, "the restart", |facts| {
                live_value(facts, 2, "k") == Some(incarnation.to_string())
            })
            .await;
        }
        bus.0.lock().unwrap().remove(&NodeId(2));
        let (inbox, mut messages) = mpsc::channel(64);
        bus.0.lock().unwrap().insert(NodeId(3), inbox);
        let (_, digest) = messages.recv().await.unwrap();
        assert!(
            digest.len() > 200,
            "recent incarnations are missing from a digest of {} bytes",
            digest.len()
        );
        let short = async { while messages.recv().await.unwrap().1.len() > 200 {} };
        assert!(
            timeout(TIMEOUT, short).await.is_ok(),
            "dead incarnations remain in the digest"
        );
        sleep(SHORT_INTERVAL * DEAD_NODE_ROUNDS).await;
        let facts = one.facts().borrow().clone();
        let (alive, value) = facts
            .get(&NodeId(2))
            .map(|two| (two.alive, two.values.get("k").map(ToString::to_string)))
            .unwrap();
        assert_eq!((alive, value), (false, Some(RESTARTS.to_string())));
    }

    #[tokio::test]
    async fn non_ascii_keys_and_non_members_are_omitted() {
        let bus = Arc::default();
        let (one, two) = (node(&bus, 1, 1).await, node(&bus, 2, 1).await);
        two.set_fact("über", "x");
        two.set_fact("k", "v");
        wait_until(&one, "the ASCII key", |facts| {
            live_value(facts, 2, "k").is_some()
        })
        .await;
        assert_eq!(live_value(&one.facts().borrow(), 2, "über"), None);
        one.set_members([NodeId(1), NodeId(3)].into());
        wait_until(&one, "node 2 is hidden", |facts| {
            !facts.contains_key(&NodeId(2))
        })
        .await;
    }

    #[tokio::test]
    async fn malformed_messages_are_ignored() {
        let bus = Arc::default();
        let (one, two) = (node(&bus, 1, 1).await, node(&bus, 2, 1).await);
        for garbage in [vec![], vec![0xff; 70_000], vec![0, 0, 1]] {
            one.receive(NodeId(2), garbage);
        }
        two.set_fact("k", "v");
        wait_until(&one, "the fact", |facts| {
            live_value(facts, 2, "k").is_some()
        })
        .await;
    }
}
