//! Runs several nodes on an in-memory network.

use super::*;
use std::assert_matches;
use tokio::time::timeout;

/// Messages that wait for longer than a round are dropped, so a shorter one turns load into loss.
const ROUND: Duration = Duration::from_millis(100);
/// A period for chitchat's timer with which only the [`Schedule`] starts exchanges.
const NEVER: Duration = Duration::from_hours(1);
/// A period with which chitchat soon forgets a node.
const SHORT_PERIOD: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_mins(1);

type AllFacts = BTreeMap<NodeId, NodeFacts>;

/// Connects all running nodes, except the pairs that are cut.
#[derive(Default)]
struct Network {
    ports: BTreeMap<NodeId, Port>,
    cuts: BTreeSet<(NodeId, NodeId)>,
    /// The share of the messages that are lost.
    loss: f64,
    /// Longer messages are lost.
    max_len: Option<usize>,
    /// The number of messages sent so far.
    sent: usize,
    /// The length of the latest message.
    last_len: usize,
}

struct Port {
    incarnation: u64,
    connections: watch::Sender<Connections>,
    gossip: Gossip,
}

impl Network {
    fn update_connections(&self) {
        for (&node, port) in &self.ports {
            let is_cut = |peer| self.cuts.contains(&(node.min(peer), node.max(peer)));
            let connections = self
                .ports
                .iter()
                .filter(|(peer, _)| **peer != node && !is_cut(**peer))
                .map(|(peer, port)| (*peer, port.incarnation));
            port.connections.send_replace(connections.collect());
        }
    }
}

struct TestTransport {
    local: NodeId,
    connections: watch::Receiver<Connections>,
    network: Arc<Mutex<Network>>,
}

impl GossipTransport for TestTransport {
    fn send(&self, to: NodeId, bytes: Vec<u8>) {
        let mut network = self.network.lock().unwrap();
        network.sent += 1;
        network.last_len = bytes.len();

        if self.connections.borrow().contains_key(&to)
            && fastrand::f64() >= network.loss
            && network.max_len.is_none_or(|max_len| bytes.len() <= max_len)
            && let Some(port) = network.ports.get(&to)
        {
            port.gossip.receive(self.local, bytes);
        }
    }

    fn connections(&self) -> watch::Receiver<Connections> {
        self.connections.clone()
    }
}

/// Nodes with the IDs 1 to `size`.
struct Cluster {
    size: u64,
    network: Arc<Mutex<Network>>,
}

impl Cluster {
    /// Starts all nodes, and waits until they are alive.
    async fn new(size: u64, period: Duration) -> Self {
        let network = Arc::default();
        let cluster = Self { size, network };
        for id in 1..=size {
            cluster.start(id, 1, period).await;
        }

        let all_alive = |facts: &AllFacts| (1..=size).all(|id| is_live(facts, id));
        cluster.wait_on_all("all alive", all_alive).await;
        cluster
    }

    /// Starts or restarts a node. `period` is that of chitchat's timer.
    async fn start(&self, id: u64, incarnation: u64, period: Duration) {
        self.stop(id);

        let local = NodeId(id);
        let (sender, connections) = watch::channel(Connections::new());
        let transport = Arc::new(TestTransport {
            local,
            connections,
            network: self.network.clone(),
        });
        let config = chitchat_config(local, incarnation, "c", period);
        let members = (1..=self.size).map(NodeId).collect();
        let gossip = Gossip::spawn(local, config, members, transport, ROUND).await;

        let port = Port {
            incarnation,
            connections: sender,
            gossip: gossip.unwrap(),
        };
        self.change(|network| drop(network.ports.insert(local, port)));
    }

    fn stop(&self, id: u64) {
        self.change(|network| {
            if let Some(port) = network.ports.remove(&NodeId(id)) {
                port.connections.send_replace(Connections::new());
            }
        });
    }

    /// Disconnects each pair of nodes, whose lower ID comes first, and connects all others.
    fn set_cuts(&self, pairs: &[(u64, u64)]) {
        let cuts = pairs.iter().map(|&(a, b)| (NodeId(a), NodeId(b)));
        self.change(|network| network.cuts = cuts.collect());
    }

    fn change(&self, change: impl FnOnce(&mut Network)) {
        let mut network = self.network();
        change(&mut network);
        network.update_connections();
    }

    fn network(&self) -> MutexGuard<'_, Network> {
        self.network.lock().unwrap()
    }

    fn node(&self, id: u64) -> Gossip {
        self.network().ports[&NodeId(id)].gossip.clone()
    }

    async fn wait_on(&self, id: u64, description: &str, condition: impl Fn(&AllFacts) -> bool) {
        let mut facts = self.node(id).facts();
        let result = timeout(TIMEOUT, facts.wait_for(condition)).await;
        assert_matches!(result, Ok(Ok(_)), "node {id}: {description}");
    }

    async fn wait_on_all(&self, description: &str, condition: impl Fn(&AllFacts) -> bool) {
        let running: Vec<_> = self.network().ports.keys().copied().collect();
        for node in running {
            self.wait_on(node.0, description, &condition).await;
        }
    }

    /// Sets a fact of node `id`, and waits until all running nodes have it.
    async fn spread(&self, id: u64, key: &str, value: &str) {
        self.node(id).set_fact(key, value);
        self.wait_on_all(key, |facts| live_value(facts, id, key) == Some(value))
            .await;
    }

    /// Waits until no message is sent for longer than any retry takes.
    async fn wait_until_quiet(&self) {
        let quiet = async {
            loop {
                let before = self.network().sent;
                for _ in 0..10 {
                    sleep(ROUND).await;
                }
                if self.network().sent == before {
                    return;
                }
            }
        };
        assert!(timeout(TIMEOUT, quiet).await.is_ok(), "gossip continues");
    }

    /// Waits until the latest message has a length that satisfies `condition`.
    async fn wait_for_message(&self, description: &str, condition: impl Fn(usize) -> bool) {
        let seen = async {
            while !condition(self.network().last_len) {
                sleep(ROUND).await;
            }
        };
        assert!(timeout(TIMEOUT, seen).await.is_ok(), "{description}");
    }
}

fn is_live(facts: &AllFacts, id: u64) -> bool {
    facts.get(&NodeId(id)).is_some_and(|facts| facts.alive)
}

fn live_value<'a>(facts: &'a AllFacts, id: u64, key: &str) -> Option<&'a str> {
    let facts = facts.get(&NodeId(id)).filter(|facts| facts.alive)?;
    facts.values.get(key).map(|value| &**value)
}

/// Sets facts that need several messages, even when compressed.
fn set_large_facts(gossip: &Gossip) {
    for index in 0..20 {
        let value: String = (0..10_000).map(|_| fastrand::alphanumeric()).collect();
        gossip.set_fact(format!("large/{index}"), value);
    }
}

#[tokio::test]
async fn changes_reach_24_nodes_despite_loss_and_then_gossip_stops() {
    let cluster = Cluster::new(24, NEVER).await;
    cluster.wait_until_quiet().await;
    cluster.network().loss = 0.3;

    cluster.spread(1, "k", "up").await;
    cluster.spread(1, "k", "down").await;
    cluster.wait_until_quiet().await;

    cluster.node(1).remove_fact("k");
    let is_deleted = |facts: &AllFacts| !facts[&NodeId(1)].values.contains_key("k");
    cluster.wait_on_all("the deletion", is_deleted).await;
    cluster.wait_until_quiet().await;
}

#[tokio::test]
async fn large_change_is_relayed_after_its_first_messages_are_lost() {
    let cluster = Cluster::new(3, NEVER).await;
    cluster.set_cuts(&[(1, 3)]);
    cluster.wait_until_quiet().await;

    cluster.network().max_len = Some(1000);
    set_large_facts(&cluster.node(1));
    cluster.node(1).set_fact("last", "v");
    sleep(ROUND * 5).await;

    cluster.network().max_len = None;
    let has_last = |facts: &AllFacts| live_value(facts, 1, "last").is_some();
    cluster.wait_on_all("the last fact", has_last).await;
}

#[tokio::test]
async fn repeated_value_or_deletion_is_no_change() {
    let cluster = Cluster::new(1, NEVER).await;
    let gossip = cluster.node(1);
    let version = || gossip.facts().borrow()[&NodeId(1)].version;
    cluster.spread(1, "deleted", "v").await;
    gossip.remove_fact("deleted");
    cluster.spread(1, "constant", "v").await;
    let before = version();

    gossip.remove_fact("deleted");
    gossip.set_fact("constant", "v");
    cluster.spread(1, "marker", "v").await;
    assert_eq!(version(), before + 1);
}

#[tokio::test]
async fn unchanged_value_is_shared_between_versions() {
    let cluster = Cluster::new(1, NEVER).await;
    let gossip = cluster.node(1);
    gossip.set_fact("constant", "value");

    let mut versions = Vec::new();
    for value in ["old", "new"] {
        cluster.spread(1, "variable", value).await;
        versions.push(gossip.facts().borrow()[&NodeId(1)].values["constant"].clone());
    }
    assert!(std::ptr::eq::<str>(&*versions[0], &*versions[1]));
}

#[tokio::test]
async fn node_is_alive_until_its_last_connection_is_lost() {
    let cluster = Cluster::new(3, NEVER).await;
    cluster.set_cuts(&[(1, 3)]);
    let is_relayed = |facts: &AllFacts| {
        live_value(facts, 1, NEIGHBOURS_KEY) == Some(r#"{"2":1}"#)
            && live_value(facts, 3, NEIGHBOURS_KEY) == Some(r#"{"2":1}"#)
    };
    cluster.wait_on_all("alive through 2", is_relayed).await;

    cluster.set_cuts(&[(1, 3), (2, 3)]);
    cluster
        .wait_on(1, "3 is dead", |facts| !is_live(facts, 3))
        .await;
}

#[tokio::test]
async fn stopped_node_is_declared_dead_and_replaced_by_next_incarnation() {
    let cluster = Cluster::new(3, NEVER).await;
    cluster.spread(2, "k", "old").await;

    cluster.stop(2);
    cluster
        .wait_on_all("2 is dead", |facts| !is_live(facts, 2))
        .await;
    cluster.wait_until_quiet().await;

    cluster.start(2, 2, NEVER).await;
    cluster.spread(2, "k", "new").await;
}

#[tokio::test]
async fn quick_restart_ends_previous_incarnation_before_any_exchange() {
    let cluster = Cluster::new(2, NEVER).await;
    cluster.spread(2, "k", "old").await;

    cluster.network().loss = 1.0;
    cluster.start(2, 2, NEVER).await;
    cluster
        .wait_on(1, "2 is dead", |facts| !is_live(facts, 2))
        .await;

    cluster.network().loss = 0.0;
    cluster.spread(2, "k", "new").await;
}

#[tokio::test]
async fn dead_incarnations_leave_digest_but_last_facts_remain() {
    const RESTARTS: u64 = 10;
    /// The length of a message that lists at most two incarnations.
    const SHORT_LEN: usize = 150;

    let cluster = Cluster::new(3, SHORT_PERIOD).await;
    for incarnation in 2..=RESTARTS {
        cluster.start(2, incarnation, SHORT_PERIOD).await;
        cluster.spread(2, "k", &incarnation.to_string()).await;
    }
    cluster.stop(2);
    cluster
        .wait_on_all("2 is dead", |facts| !is_live(facts, 2))
        .await;
    sleep(SHORT_PERIOD * 10).await;
    cluster
        .wait_for_message("dead incarnations remain", |len| len <= SHORT_LEN)
        .await;

    cluster.spread(1, "marker", "v").await;
    let two = cluster.node(1).facts().borrow()[&NodeId(2)].clone();
    assert!(!two.alive);
    assert_eq!(*two.values["k"], RESTARTS.to_string());
}

#[tokio::test]
async fn node_that_chitchat_has_forgotten_stays_alive_and_is_updated() {
    let cluster = Cluster::new(2, SHORT_PERIOD).await;
    set_large_facts(&cluster.node(2));
    cluster.spread(2, "last", "old").await;

    cluster.network().loss = 1.0;
    sleep(SHORT_PERIOD * 10).await;
    let facts = cluster.node(1).facts();
    assert_eq!(live_value(&facts.borrow(), 2, "last"), Some("old"));

    cluster.network().loss = 0.0;
    cluster.spread(2, "last", "new").await;
}

#[tokio::test]
async fn dead_node_that_only_the_recipient_has_forgotten_does_not_block_changes() {
    let cluster = Cluster::new(3, NEVER).await;
    cluster.start(2, 2, SHORT_PERIOD).await;
    set_large_facts(&cluster.node(3));
    cluster.spread(3, "last", "v").await;

    cluster.stop(3);
    cluster
        .wait_on_all("3 is dead", |facts| !is_live(facts, 3))
        .await;
    sleep(SHORT_PERIOD * 10).await;

    // The value is too long for the space that the facts of node 3 leave in a message.
    let value: String = (0..30_000).map(|_| fastrand::alphanumeric()).collect();
    cluster.spread(1, "k", &value).await;
}

#[tokio::test]
async fn non_ascii_keys_and_non_members_are_omitted() {
    let cluster = Cluster::new(2, NEVER).await;
    cluster.node(2).set_fact("über", "x");
    cluster.spread(2, "k", "v").await;
    let one = cluster.node(1);
    assert_eq!(live_value(&one.facts().borrow(), 2, "über"), None);

    one.set_members([NodeId(1)].into());
    cluster
        .wait_on(1, "2 is hidden", |facts| !facts.contains_key(&NodeId(2)))
        .await;
}

#[tokio::test]
async fn malformed_messages_are_ignored() {
    let cluster = Cluster::new(2, NEVER).await;
    for garbage in [vec![], vec![0xff; 70_000], vec![0, 0, 1]] {
        cluster.node(1).receive(NodeId(2), garbage);
    }
    cluster.spread(2, "k", "v").await;
}

#[tokio::test]
async fn fact_above_the_message_size_arrives_and_blocks_no_later_one() {
    let cluster = Cluster::new(3, NEVER).await;
    let mut random = fastrand::Rng::with_seed(1);

    for length in [200_000, 70_000, 10] {
        let value: String = (0..length).map(|_| random.alphanumeric()).collect();
        cluster.spread(1, "large", &value).await;
        cluster.spread(1, "later", &length.to_string()).await;
    }

    cluster.node(1).set_fact("k".repeat(70_000), "1");
    cluster.spread(1, "later", "last").await;
}
