//! Facts that hamesh nodes spread by gossip over their own QUIC mesh.
//!
//! Every node writes only its own facts, strings under keys, and sees everybody's. They arrive within a few intervals, in
//! no order between nodes; a fact is a hint for health and status, never a proof for a lease.
//!
//! Inside is chitchat **0.11.2**, and no later one: since 0.12 an envelope can be turned into bytes only inside that crate
//! (its issue 207), so a transport that is not its own UDP one would have to relay every message through a loopback
//! socket. Its UDP transport trusts any datagram with the right cluster name, and is never opened here: messages go over
//! a [`Wire`], whose other ends are proven by certificate.
//!
//! chitchat knows peers by socket address. We give it the node id dressed as one (`transport::address_of`), so that a node whose
//! real address changes stays the same peer, and no table has to agree with the members.

pub mod assignment;
pub mod observation;

mod pulse;
mod transport;

pub use transport::GossipTransport;

use chitchat::{
    Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, ListenerHandle, NodeState,
    spawn_chitchat,
};
use hamesh_raft::command::NodeId;
use pulse::Pulse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval, sleep};
use transport::{Incoming, OverWire, address_of, node_at};

/// How often a node gossips, unless told otherwise.
pub const INTERVAL: Duration = Duration::from_millis(200);
/// Received and not yet taken. Gossip repeats itself, so what comes beyond is dropped.
const QUEUE: usize = 256;
/// How much longer than usual a node must be silent for chitchat to gossip less with it. Who lives is not its word: see [`pulse`].
const PHI: f64 = 8.0;
/// How long a deleted fact is remembered as deleted; a node away for longer gets everything anew.
const TOMBSTONE: Duration = Duration::from_secs(15 * 60);
/// For so many intervals chitchat keeps a dead incarnation, and for half of them every message names it: a node that starts again and
/// again once filled a thin line with its former lives. What a dead node has said is kept by the [`Keeper`].
const GRAVE: u32 = 150;

/// What is known of one node: of its latest incarnation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeFacts {
    /// Whether it has been heard, directly or through others, within the last ten intervals that this node was awake.
    pub alive: bool,
    /// Which of its starts wrote the values.
    pub incarnation: u64,
    /// What it says. The same one as long as it says nothing new.
    pub values: Arc<BTreeMap<String, String>>,
    /// chitchat's number of its latest change.
    version: u64,
}

/// What those say that are alive.
pub fn live_facts(facts: &BTreeMap<NodeId, NodeFacts>) -> BTreeMap<NodeId, Arc<BTreeMap<String, String>>> {
    let alive = facts.iter().filter(|(_, facts)| facts.alive);
    alive.map(|(node, facts)| (*node, facts.values.clone())).collect()
}

/// Whether bytes are a message, as [`Gossip::hear`] gets them.
///
/// # Errors
/// What they are instead.
pub fn validate_message(message: &[u8]) -> Result<(), String> {
    transport::read(message).map(drop).map_err(|error| error.to_string())
}

/// A node's part in the gossip. Ends when it is dropped.
pub struct Gossip {
    shared: Arc<Shared>,
    facts: watch::Receiver<BTreeMap<NodeId, NodeFacts>>,
    deliver: mpsc::Sender<Incoming>,
    keeper: JoinHandle<()>,
}

/// What callers leave for the keeper, so that none of them waits for chitchat's lock.
#[derive(Default)]
struct Shared {
    work: Mutex<Work>,
    wake: Notify,
}

#[derive(Default)]
struct Work {
    /// Facts to write; `None` deletes. The newest per key is enough.
    changes: BTreeMap<String, Option<String>>,
    members: BTreeSet<NodeId>,
}

/// Why gossip did not start.
#[derive(Debug, thiserror::Error)]
#[error("gossip does not start: {0}")]
pub struct StartError(#[from] anyhow::Error);

impl Gossip {
    /// Starts gossiping as `me`, in its start `incarnation`, with `members`, every `interval`, over `wire`.
    ///
    /// # Errors
    /// chitchat does not start.
    pub async fn start(
        me: NodeId,
        incarnation: u64,
        cluster: &str,
        members: BTreeSet<NodeId>,
        wire: Arc<dyn GossipTransport>,
        interval: Duration,
    ) -> Result<Self, StartError> {
        let (deliver, incoming) = mpsc::channel(QUEUE);
        let config = ChitchatConfig {
            chitchat_id: ChitchatId::new(me.to_string(), incarnation, address_of(me)),
            cluster_id: cluster.to_owned(),
            gossip_interval: interval,
            listen_addr: address_of(me),
            // Seeds cannot change in chitchat; the keeper greets silent members instead.
            seed_nodes: Vec::new(),
            failure_detector_config: FailureDetectorConfig {
                phi_threshold: PHI,
                initial_interval: interval,
                max_interval: interval * 10,
                dead_node_grace_period: interval * GRAVE,
                ..FailureDetectorConfig::default()
            },
            marked_for_deletion_grace_period: TOMBSTONE,
            catchup_callback: None,
            // All that these say is copied at each change, for a watch that nobody reads here.
            extra_liveness_predicate: Some(Box::new(|_| false)),
        };
        let chitchat = spawn_chitchat(config, Vec::new(), &OverWire::new(wire, incoming, interval)).await?;
        let shared = Arc::new(Shared { work: Mutex::new(Work { members, ..Work::default() }), wake: Notify::new() });
        let (publish, facts) = watch::channel(BTreeMap::new());
        let wake = shared.clone();
        // Called with chitchat's lock held: it only wakes.
        let listener = chitchat.chitchat().lock().await.subscribe_event("", move |_| wake.wake.notify_one());
        let pulses = BTreeMap::new();
        let keeper = Keeper { me, interval, shared: shared.clone(), publish, pulses, chitchat, _listener: listener };
        let keeper = tokio::spawn(keeper.run());
        Ok(Self { shared, facts, deliver, keeper })
    }

    /// Says something of this node to all others. The newest value of a key counts. Keys are ASCII.
    pub fn set_fact(&self, key: impl Into<String>, value: impl Into<String>) {
        self.change(key.into(), Some(value.into()));
    }

    /// Takes a fact back.
    pub fn remove_fact(&self, key: impl Into<String>) {
        self.change(key.into(), None);
    }

    /// Whom to gossip with and whose facts to show from now on.
    pub fn set_members(&self, members: BTreeSet<NodeId>) {
        self.shared.work().members = members;
        self.shared.wake.notify_one();
    }

    /// A gossip message came from a member over the wire. Dropped when too many wait.
    pub fn receive(&self, from: NodeId, bytes: Vec<u8>) {
        if self.deliver.try_send(Incoming { from, bytes, heard: Instant::now() }).is_err() {
            tracing::debug!(%from, "gossip message dropped");
        }
    }

    /// What every member says, this node included, and whether it lives. Changes wake the receiver.
    pub fn facts(&self) -> watch::Receiver<BTreeMap<NodeId, NodeFacts>> {
        self.facts.clone()
    }

    fn change(&self, key: String, value: Option<String>) {
        self.shared.work().changes.insert(key, value);
        self.shared.wake.notify_one();
    }
}

impl Drop for Gossip {
    fn drop(&mut self) {
        // It owns chitchat's handle, and chitchat ends with that.
        self.keeper.abort();
    }
}

impl Shared {
    fn work(&self) -> MutexGuard<'_, Work> {
        self.work.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Writes what callers left, greets members that are not heard, and publishes what has changed.
struct Keeper {
    me: NodeId,
    interval: Duration,
    shared: Arc<Shared>,
    publish: watch::Sender<BTreeMap<NodeId, NodeFacts>>,
    pulses: BTreeMap<NodeId, Pulse>,
    chitchat: ChitchatHandle,
    _listener: ListenerHandle,
}

impl Keeper {
    async fn run(mut self) {
        let mut greet = interval(self.interval);
        greet.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let greeting = tokio::select! {
                () = self.shared.wake.notified() => false,
                _ = greet.tick() => true,
            };
            let silent = self.refresh(u32::from(greeting)).await;
            if greeting {
                for node in silent {
                    if self.chitchat.gossip(address_of(node)).is_err() {
                        tracing::error!("gossip has ended");
                        return;
                    }
                }
            }
            // Many changes that come together are published together.
            sleep(self.interval / 10).await;
        }
    }

    /// Writes what callers left and publishes what is new, so many turns after the last time. Returns the members that are not
    /// heard.
    async fn refresh(&mut self, turns: u32) -> Vec<NodeId> {
        let (changes, members) = {
            let mut work = self.shared.work();
            (std::mem::take(&mut work.changes), work.members.clone())
        };
        let state = self.chitchat.chitchat();
        let mut state = state.lock().await;
        for (key, value) in changes {
            // chitchat slices keys by byte and would panic, here and on every peer.
            if !key.is_ascii() {
                tracing::error!(key, "a fact's key must be ASCII; not said");
                continue;
            }
            match value {
                Some(value) => state.self_node_state().set(key, value),
                None => state.self_node_state().delete(&key),
            }
        }
        let facts = self.snapshot(&state, &members, turns);
        drop(state);
        let heard = |node: &NodeId| facts.get(node).is_some_and(|facts| facts.alive);
        let silent = members.iter().filter(|node| **node != self.me && !heard(node)).copied().collect();
        self.publish.send_if_modified(|published| {
            let changed = *published != facts;
            if changed {
                *published = facts;
            }
            changed
        });
        silent
    }

    /// Of every member the facts of its latest incarnation.
    fn snapshot(&mut self, state: &Chitchat, members: &BTreeSet<NodeId>, turns: u32) -> BTreeMap<NodeId, NodeFacts> {
        let mut latest: BTreeMap<NodeId, (&ChitchatId, &NodeState)> = BTreeMap::new();
        let published = self.publish.borrow();
        for (id, values) in state.node_states() {
            let Some(node) = node_at(id.gossip_advertise_addr) else { continue };
            if node != self.me && !members.contains(&node) {
                continue;
            }
            // chitchat removes dead incarnations in any order, so an older one can outlast the latest.
            let superseded = published.get(&node).is_some_and(|known| id.generation_id < known.incarnation);
            if superseded && state.dead_nodes().any(|dead| dead == id) {
                continue;
            }
            let newer = latest.get(&node).is_none_or(|(known, _)| known.generation_id < id.generation_id);
            if newer {
                latest.insert(node, (id, values));
            }
        }
        let pulse = |(node, (id, state)): (&NodeId, &(&ChitchatId, &NodeState))| {
            (*node, Pulse::feel(id, state, self.pulses.get(node), turns))
        };
        self.pulses = latest.iter().map(pulse).collect();
        let facts = |(node, (id, state)): (NodeId, (&ChitchatId, &NodeState))| {
            let alive = node == self.me || self.pulses.get(&node).is_some_and(Pulse::is_alive);
            let (incarnation, version) = (id.generation_id, state.max_version());
            // Of one that was forgotten and is heard again everything comes anew, a little later.
            let same = |known: &&NodeFacts| known.incarnation == incarnation && known.version >= version;
            let known = published.get(&node).filter(same);
            let version = known.map_or(version, |known| known.version);
            let values = known.map_or_else(
                || Arc::new(state.key_values().map(|(key, value)| (key.to_owned(), value.to_owned())).collect()),
                |known| known.values.clone(),
            );
            (node, NodeFacts { alive, incarnation, values, version })
        };
        let latest: BTreeMap<_, _> = latest.into_iter().map(facts).collect();
        let buried = published.iter().filter(|(node, _)| members.contains(node) && !latest.contains_key(node));
        let buried = buried.map(|(node, facts)| (*node, NodeFacts { alive: false, ..facts.clone() })).collect();
        [latest, buried].into_iter().flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashMap;
    use tokio::time::timeout;

    const QUICK: Duration = Duration::from_millis(20);
    const TIMEOUT: Duration = Duration::from_secs(60);

    type Message = (NodeId, Vec<u8>);

    /// Carries messages by task; whoever is not plugged in hears nothing.
    #[derive(Default)]
    struct Bus(Mutex<HashMap<NodeId, mpsc::Sender<Message>>>);

    struct End {
        me: NodeId,
        bus: Arc<Bus>,
    }

    impl GossipTransport for End {
        fn send(&self, to: NodeId, bytes: Vec<u8>) {
            let bus = self.bus.0.lock().unwrap();
            if bus.contains_key(&self.me)
                && let Some(there) = bus.get(&to)
            {
                there.try_send((self.me, bytes)).ok();
            }
        }
    }

    async fn node(bus: &Arc<Bus>, id: u64, incarnation: u64) -> Arc<Gossip> {
        node_with_interval(bus, id, incarnation, QUICK).await
    }

    async fn node_with_interval(bus: &Arc<Bus>, id: u64, incarnation: u64, interval: Duration) -> Arc<Gossip> {
        let me = NodeId(id);
        let members = [1, 2, 3].map(NodeId).into();
        let wire = Arc::new(End { me, bus: bus.clone() });
        let gossip = Arc::new(Gossip::start(me, incarnation, "c", members, wire, interval).await.unwrap());
        let (plug, mut arrived) = mpsc::channel(64);
        bus.0.lock().unwrap().insert(me, plug);
        let ear = Arc::downgrade(&gossip);
        tokio::spawn(async move {
            while let Some((from, bytes)) = arrived.recv().await {
                let Some(gossip) = ear.upgrade() else { return };
                gossip.receive(from, bytes);
            }
        });
        gossip
    }

    async fn until(gossip: &Gossip, what: &str, mut holds: impl FnMut(&BTreeMap<NodeId, NodeFacts>) -> bool) -> Duration {
        let start = Instant::now();
        let mut facts = gossip.facts();
        let wait = facts.wait_for(|facts| holds(facts));
        let met = timeout(TIMEOUT, wait).await.map(drop);
        assert!(met.is_ok(), "{what}: {:?}", *gossip.facts().borrow());
        start.elapsed()
    }

    fn says(facts: &BTreeMap<NodeId, NodeFacts>, node: u64, key: &str) -> Option<String> {
        facts.get(&NodeId(node)).filter(|facts| facts.alive)?.values.get(key).cloned()
    }

    #[tokio::test]
    async fn three_nodes_hear_each_other_and_a_fact_taken_back_is_gone() {
        let bus = Arc::default();
        let nodes = [node(&bus, 1, 1).await, node(&bus, 2, 1).await, node(&bus, 3, 1).await];
        for (at, gossip) in nodes.iter().enumerate() {
            gossip.set_fact("rs/10.1.1.1:80", format!("up{}", at + 1));
        }
        for gossip in &nodes {
            let all = |facts: &BTreeMap<NodeId, NodeFacts>| {
                (1..=3).all(|id| says(facts, id, "rs/10.1.1.1:80") == Some(format!("up{id}")))
            };
            println!("everybody's fact after {:?}", until(gossip, "three facts", all).await);
        }
        nodes[0].set_fact("rs/10.1.1.1:80", "down");
        until(&nodes[2], "the new value", |facts| says(facts, 1, "rs/10.1.1.1:80").as_deref() == Some("down")).await;
        nodes[0].remove_fact("rs/10.1.1.1:80");
        until(&nodes[1], "no value", |facts| says(facts, 1, "rs/10.1.1.1:80").is_none()).await;
    }

    #[tokio::test]
    async fn a_silent_node_is_seen_dead_and_its_next_incarnation_replaces_it() {
        let bus = Arc::default();
        let (one, two) = (node(&bus, 1, 1).await, node(&bus, 2, 1).await);
        two.set_fact("k", "old");
        until(&one, "the first life", |facts| says(facts, 2, "k").as_deref() == Some("old")).await;
        bus.0.lock().unwrap().remove(&NodeId(2));
        drop(two);
        let dead = until(&one, "the death", |facts| facts.get(&NodeId(2)).is_some_and(|facts| !facts.alive)).await;
        println!("seen dead after {dead:?} at an interval of {QUICK:?}");
        let two = node(&bus, 2, 2).await;
        two.set_fact("k", "new");
        until(&one, "the second life", |facts| {
            facts.get(&NodeId(2)).is_some_and(|facts| facts.incarnation == 2)
                && says(facts, 2, "k").as_deref() == Some("new")
        })
        .await;
    }

    /// Whoever is taken for gone has all that is shared out among the living shared out anew, and again when it is back.
    #[tokio::test]
    #[ignore = "slow"]
    async fn who_is_late_is_not_gone_nor_are_all_others_for_one_that_stood_still() {
        let bus = Arc::default();
        // Messages older than one interval are dropped, so a short interval would turn load into packet loss.
        let start = |id| node_with_interval(&bus, id, 1, INTERVAL);
        let nodes = [start(1).await, start(2).await, start(3).await];
        let all = |facts: &BTreeMap<NodeId, NodeFacts>| facts.len() == 3 && facts.values().all(|facts| facts.alive);
        for gossip in &nodes {
            until(gossip, "all alive", all).await;
        }
        // Until heartbeats are usual.
        sleep(INTERVAL * 20).await;
        let somebody_gone = async |gossip: &Gossip, within| {
            let mut facts = gossip.facts();
            timeout(within, facts.wait_for(|facts| !all(facts))).await.is_ok()
        };
        let late = bus.0.lock().unwrap().remove(&NodeId(2)).unwrap();
        assert!(!somebody_gone(&nodes[0], INTERVAL * 7).await, "one that is late for seven intervals is gone");
        bus.0.lock().unwrap().insert(NodeId(2), late);
        nodes[1].set_fact("k", "back");
        until(&nodes[0], "node 2 reconnected", |facts| all(facts) && says(facts, 2, "k").is_some()).await;
        std::thread::sleep(INTERVAL * 15);
        assert!(!somebody_gone(&nodes[0], INTERVAL * 7).await, "after a pause of this node others are gone");
    }

    #[tokio::test]
    async fn a_restart_before_the_death_was_noticed_replaces_too() {
        let bus = Arc::default();
        let (one, two) = (node(&bus, 1, 1).await, node(&bus, 2, 1).await);
        two.set_fact("k", "old");
        until(&one, "the first life", |facts| says(facts, 2, "k").is_some()).await;
        drop(two);
        let two = node(&bus, 2, 2).await;
        two.set_fact("k", "new");
        until(&one, "the second life", |facts| says(facts, 2, "k").as_deref() == Some("new")).await;
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn former_lives_are_named_no_more_and_the_last_words_stay() {
        const LIVES: u64 = 20;
        let bus = Arc::default();
        let one = node(&bus, 1, 1).await;
        for life in 1..=LIVES {
            let two = node(&bus, 2, life).await;
            two.set_fact("k", life.to_string());
            until(&one, "a life", |facts| says(facts, 2, "k") == Some(life.to_string())).await;
        }
        bus.0.lock().unwrap().remove(&NodeId(2));
        let (plug, mut arrived) = mpsc::channel(64);
        bus.0.lock().unwrap().insert(NodeId(3), plug);
        let (_, greeting) = arrived.recv().await.unwrap();
        assert!(greeting.len() > 200, "recent incarnations are missing from a digest of {} bytes", greeting.len());
        let short = async { while arrived.recv().await.unwrap().1.len() > 200 {} };
        assert!(timeout(TIMEOUT, short).await.is_ok(), "they are named for ever");
        sleep(QUICK * GRAVE).await;
        let facts = one.facts().borrow().clone();
        let (alive, words) = facts.get(&NodeId(2)).map(|two| (two.alive, two.values.get("k").cloned())).unwrap();
        assert_eq!((alive, words), (false, Some(LIVES.to_string())));
    }

    #[tokio::test]
    async fn whoever_is_no_member_is_not_shown_and_a_key_that_is_not_ascii_harms_nobody() {
        let bus = Arc::default();
        let (one, two) = (node(&bus, 1, 1).await, node(&bus, 2, 1).await);
        two.set_fact("über", "x");
        two.set_fact("k", "v");
        until(&one, "the good key", |facts| says(facts, 2, "k").is_some()).await;
        assert_eq!(says(&one.facts().borrow(), 2, "über"), None);
        one.set_members([NodeId(1), NodeId(3)].into());
        until(&one, "no longer shown", |facts| !facts.contains_key(&NodeId(2))).await;
    }

    #[tokio::test]
    async fn garbage_from_a_member_ends_nothing() {
        let bus = Arc::default();
        let (one, two) = (node(&bus, 1, 1).await, node(&bus, 2, 1).await);
        for garbage in [vec![], vec![0xff; 70_000], vec![0, 0, 1]] {
            one.receive(NodeId(2), garbage);
        }
        two.set_fact("k", "v");
        until(&one, "the fact", |facts| says(facts, 2, "k").is_some()).await;
    }
}
