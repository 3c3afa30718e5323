//! Tests of complete Raft nodes, and their fixtures.

mod cluster;
mod crash;
mod disks;
mod idle;
mod suite;
mod takeover;

use crate::store::Store;
use crate::{LogObserver, Raft, RaftTransport, ReplicationStatus, Unreachable};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use hamesh_state::codec::{FormatLevel, LEVELS};
use hamesh_state::command::{Command, InvitationId, NodeId, Role};
use hamesh_state::entry::{EntryPayload, LogEntry};
use hamesh_state::membership::Membership;
use hamesh_state::{ClusterView, Timing};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// For a single voter, which cannot lose an election.
const SINGLE_NODE_TIMING: Timing = Timing {
    heartbeat: Duration::from_millis(50),
    election_min: Duration::from_millis(150),
    election_max: Duration::from_millis(300),
};

/// The election timeout is long so that a busy machine does not change the leader.
const TIMING: Timing = Timing {
    election_min: Duration::from_secs(2),
    election_max: Duration::from_secs(3),
    ..SINGLE_NODE_TIMING
};

/// Limits the wait for an event that must happen.
const TIMEOUT: Duration = Duration::from_mins(1);

/// Returns a distinct command for each `id`.
pub(crate) fn invite(id: u64) -> Command {
    Command::Invite {
        id: InvitationId(id),
        secret_hash: [7; 32],
        role: Role::Witness,
        expires_at: Duration::from_secs(id),
        count: 1,
        pins: None,
    }
}

/// An in-memory network with fault injection.
#[derive(Default)]
struct TestNetwork {
    nodes: Mutex<BTreeMap<NodeId, Raft>>,
    blocked: Mutex<BTreeSet<(NodeId, NodeId)>>,
    /// Requests with more bytes than this time out.
    max_request_size: Mutex<Option<usize>>,
    response_delay: Mutex<Duration>,
    /// The nodes that simulate an incompatible format version.
    other_version: Mutex<BTreeSet<NodeId>>,
}

struct TestTransport {
    me: NodeId,
    network: Arc<TestNetwork>,
}

impl TestNetwork {
    fn is_connected(&self, from: NodeId, to: NodeId) -> bool {
        !self.blocked.lock().unwrap().contains(&(from, to))
    }

    fn isolate(&self, node: NodeId) {
        let others: Vec<NodeId> = self.nodes.lock().unwrap().keys().copied().collect();
        self.blocked.lock().unwrap().extend(
            others
                .into_iter()
                .flat_map(|other| [(node, other), (other, node)]),
        );
    }

    fn heal(&self) {
        self.blocked.lock().unwrap().clear();
        let nodes = self.nodes.lock().unwrap();
        for raft in nodes.values() {
            for node in nodes.keys() {
                raft.reset_backoff(*node);
            }
        }
    }
}

impl RaftTransport for TestTransport {
    fn format_level(&self, _: NodeId) -> FormatLevel {
        LEVELS.newest
    }

    fn call(
        &self,
        to: NodeId,
        mut request: Vec<u8>,
        _: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, Unreachable>> {
        let (me, network) = (self.me, self.network.clone());
        let version_mismatch = {
            let other = network.other_version.lock().unwrap();
            other.contains(&me) != other.contains(&to)
        };
        let too_long = network
            .max_request_size
            .lock()
            .unwrap()
            .is_some_and(|limit| request.len() > limit);
        if version_mismatch {
            request[0] = LEVELS.newest + 1;
        }
        async move {
            if too_long {
                std::future::pending::<()>().await;
            }
            let target = network.nodes.lock().unwrap().get(&to).cloned();
            let down = || Unreachable(format!("{to} is down"));
            let target = target
                .filter(|_| network.is_connected(me, to))
                .ok_or_else(down)?;
            let response = target
                .serve(me, request)
                .await
                .map_err(|error| Unreachable(error.to_string()))?;
            let response_delay = *network.response_delay.lock().unwrap();
            tokio::time::sleep(response_delay).await;
            if network.is_connected(to, me) {
                Ok(response)
            } else {
                Err(down())
            }
        }
        .boxed()
    }
}

#[derive(Clone, Debug, PartialEq)]
enum Event {
    Appended(Vec<LogEntry>),
    Truncated(u64),
    Flushed(u64),
    Applied(ClusterView),
}

/// An observer that records its events and checks their consistency.
#[derive(Default)]
struct Recorder {
    events: Mutex<Vec<Event>>,
    log: Mutex<BTreeMap<u64, LogEntry>>,
    applied: Mutex<u64>,
}

impl Recorder {
    fn events(&self) -> Vec<Event> {
        self.events.lock().unwrap().clone()
    }

    fn push(&self, event: Event) {
        self.events.lock().unwrap().push(event);
    }
}

impl LogObserver for Recorder {
    fn appended(&self, entries: &[LogEntry]) {
        let mut log = self.log.lock().unwrap();
        for entry in entries {
            if let Some((last, _)) = log.last_key_value() {
                assert_eq!(entry.index, last + 1, "gap in the appended entries");
            }
            log.insert(entry.index, entry.clone());
        }
        self.push(Event::Appended(entries.to_vec()));
    }

    fn truncated(&self, from: u64) {
        assert!(
            from > *self.applied.lock().unwrap(),
            "an applied entry was truncated"
        );
        self.log.lock().unwrap().split_off(&from);
        self.push(Event::Truncated(from));
    }

    fn flushed(&self, index: u64) {
        self.push(Event::Flushed(index));
    }

    fn applied(&self, view: &ClusterView) {
        let mut applied = self.applied.lock().unwrap();
        assert!(view.applied >= *applied, "the applied index decreased");
        *applied = view.applied;
        let mut log = self.log.lock().unwrap();
        if log
            .last_key_value()
            .is_some_and(|(last, _)| *last < view.applied)
        {
            log.clear(); // A snapshot has replaced the log.
        }
        let mut memberships = log.values().filter_map(|entry| match &entry.payload {
            EntryPayload::Membership(membership) => Some(membership),
            EntryPayload::Blank | EntryPayload::Command(_) => None,
        });
        let effective = memberships
            .next_back()
            .filter(|last| last.index > view.applied || view.applied == 0)
            .unwrap_or(&view.membership);
        assert_eq!(&view.effective, effective);
        self.push(Event::Applied(view.clone()));
    }
}

struct NoopObserver;

impl LogObserver for NoopObserver {
    fn appended(&self, _: &[LogEntry]) {}
    fn truncated(&self, _: u64) {}
    fn flushed(&self, _: u64) {}
    fn applied(&self, _: &ClusterView) {}
}

struct TestNode {
    raft: Raft,
    recorder: Arc<Recorder>,
}

async fn start(network: &Arc<TestNetwork>, id: u64, dir: &Path) -> TestNode {
    start_on(
        network,
        id,
        Store::open(&dir.join(id.to_string())).unwrap(),
        TIMING,
    )
    .await
}

async fn start_on(network: &Arc<TestNetwork>, id: u64, store: Store, timing: Timing) -> TestNode {
    let (me, recorder) = (NodeId(id), Arc::new(Recorder::default()));
    let transport = Arc::new(TestTransport {
        me,
        network: network.clone(),
    });
    let raft = Raft::start(me, store, timing, transport, recorder.clone())
        .await
        .unwrap();
    network.nodes.lock().unwrap().insert(me, raft.clone());
    TestNode { raft, recorder }
}

impl TestNode {
    async fn stop(self, network: &TestNetwork) {
        network.nodes.lock().unwrap().remove(&self.raft.me());
        self.raft.stop().await;
    }

    async fn wait_for_replication(
        &self,
        condition: impl FnMut(&ReplicationStatus) -> bool,
    ) -> ReplicationStatus {
        wait_for(self.raft.replication(), condition).await
    }

    async fn wait_for_view(&self, condition: impl FnMut(&ClusterView) -> bool) -> ClusterView {
        wait_for(self.raft.view(), condition).await
    }

    async fn wait_until_leader(&self) -> hamesh_state::command::Leadership {
        wait_for(self.raft.status(), |status| status.leading.is_some())
            .await
            .leading
            .unwrap()
    }
}

async fn wait_for<T: Clone + std::fmt::Debug>(
    mut watch: watch::Receiver<T>,
    condition: impl FnMut(&T) -> bool,
) -> T {
    let result = timeout(TIMEOUT, watch.wait_for(condition))
        .await
        .map(|value| value.unwrap().clone());
    result.unwrap_or_else(|_| panic!("timed out with {:?}", *watch.borrow()))
}

fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

/// Starts the voters 1 to `n`, with node 1 as the leader.
async fn cluster(n: u64, dir: &Path) -> (Arc<TestNetwork>, Vec<TestNode>) {
    let network = Arc::new(TestNetwork::default());
    let mut members = Vec::new();
    for id in 1..=n {
        members.push(start(&network, id, dir).await);
    }
    form_cluster(&members).await;
    (network, members)
}

async fn wait_until(condition: impl Fn() -> bool) {
    let poll = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, poll).await.unwrap();
}

/// Makes voters of the empty nodes 1 to n, with node 1 as the leader.
async fn form_cluster(members: &[TestNode]) {
    let n = members.len() as u64;
    let first = &members[0];
    first.raft.bootstrap().await.unwrap();
    first.wait_until_leader().await;
    for id in 2..=n {
        first.raft.add_learner(NodeId(id)).await.unwrap();
    }
    if n > 1 {
        let expected = first.raft.view().borrow().effective.clone();
        let all: Vec<u64> = (1..=n).collect();
        let change = first
            .raft
            .change_voters(ids(&all), &expected)
            .await
            .unwrap();
        for member in members {
            member
                .wait_for_view(|view| view.applied >= change.index)
                .await;
        }
    }
}
