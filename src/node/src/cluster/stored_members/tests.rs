//! Compares the members at a start with those of the node that has written the log.

use super::*;
use futures_util::future::{BoxFuture, pending};
use hamesh_raft::{LogObserver, Raft, RaftTransport, Unreachable};
use hamesh_state::ClusterView;
use hamesh_state::codec::{FIRST_LEVEL, FormatLevel};
use hamesh_state::command::{ClusterEpoch, ClusterId, GateId, InvitationId, NewMember, Role};
use hamesh_state::state::Cluster;
use hamesh_testing::proptest_config;
use proptest::prelude::*;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// The only voter.
const LOCAL: NodeId = NodeId(1);
const INVITATION: InvitationId = InvitationId(1);
const TTL: Duration = Duration::from_secs(1);

/// A change that concerns the director with a number.
#[derive(Clone, Copy, Debug)]
enum Step {
    /// Adds the director, or replaces the member of that name.
    Join(u8),
    /// Registers it, and opens a session.
    Start(u8),
    /// Closes its session.
    Stop(u8),
    Remove(u8),
    RotateKey(u8),
}

fn step() -> impl Strategy<Value = Step> {
    (2..=3_u8).prop_flat_map(|number| {
        prop_oneof![
            3 => Just(Step::Join(number)),
            3 => Just(Step::Start(number)),
            3 => Just(Step::Stop(number)),
            1 => Just(Step::Remove(number)),
            1 => Just(Step::RotateKey(number)),
        ]
    })
}

fn director(number: u8, key: KeyHash) -> NewMember {
    NewMember {
        name: format!("lb{number}"),
        role: Role::Director,
        rack: String::new(),
        address: ([10, 0, 0, number], 7112).into(),
        key,
    }
}

/// The commands of `step`, which the state may refuse. `key` has not been used before.
fn commands(step: Step, state: &State, key: KeyHash) -> Vec<Command> {
    let (Step::Join(number)
    | Step::Start(number)
    | Step::Stop(number)
    | Step::Remove(number)
    | Step::RotateKey(number)) = step;
    let member = director(number, key);

    match (step, state.member_named(&member.name)) {
        (Step::Join(_), _) => vec![Command::Join {
            invitation: INVITATION,
            member,
            at: Duration::ZERO,
        }],
        (_, None) => Vec::new(),
        (Step::Start(_), Some(node)) => start(node, state.members[&node].incarnation + 1, member),
        (Step::Stop(_), Some(node)) => {
            let sessions = state.sessions.iter().filter(|(_, it)| it.node == node);
            let close = |(&sid, _)| Command::CloseSession {
                sid,
                grants: Vec::new(),
            };
            sessions.map(close).collect()
        }
        (Step::Remove(_), Some(node)) => vec![Command::Remove { node }],
        (Step::RotateKey(_), Some(node)) => vec![Command::ReplaceKey { node, key }],
    }
}

fn start(node: NodeId, incarnation: u64, member: NewMember) -> Vec<Command> {
    let register = Command::Register {
        node,
        incarnation,
        rack: member.rack,
        address: member.address,
    };
    let open = Command::OpenSession {
        node,
        incarnation,
        attempt: 1,
        ttl: TTL,
        promise: TTL,
        gate: GateId(incarnation.into()),
        closed_gate: None,
    };
    vec![register, open]
}

/// The transport and the observer of a node whose peers never respond.
struct Isolated;

impl RaftTransport for Isolated {
    fn call(
        &self,
        _: NodeId,
        _: Vec<u8>,
        _: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, Unreachable>> {
        Box::pin(pending())
    }

    fn format_level(&self, _: NodeId) -> FormatLevel {
        FIRST_LEVEL
    }
}

impl LogObserver for Isolated {
    fn appended(&self, _: &[LogEntry]) {}
    fn truncated(&self, _: u64) {}
    fn flushed(&self, _: u64) {}
    fn applied(&self, _: &ClusterView) {}
}

/// Makes `snapshot` the start of the log in `directory`, and commits `steps` with Raft. Returns the
/// state of the running node.
async fn run(directory: &Path, snapshot: State, steps: &[Step]) -> State {
    let store = Store::open(directory).unwrap();
    store
        .replace(snapshot, store.last_index() + 1, LOCAL)
        .unwrap();

    let timing = hamesh_testing::resolve_config("").lease.raft;
    let isolated = Arc::new(Isolated);
    let raft = Raft::start(LOCAL, store, timing, isolated.clone(), isolated)
        .await
        .unwrap();
    let mut status = raft.status();
    status
        .wait_for(|status| status.leader == Some(LOCAL))
        .await
        .unwrap();

    let invite = Command::Invite {
        id: INVITATION,
        secret_hash: [0; 32],
        role: Role::Director,
        expires_at: Duration::from_hours(1),
        count: 1000,
        pins: None,
    };
    raft.propose(invite).await.unwrap();

    let view = || raft.view().borrow().clone();
    for step in steps {
        let ClusterView { state, applied, .. } = view();
        let key = hamesh_model::digest::sha256(&applied.to_be_bytes());
        for command in commands(*step, &state, key) {
            raft.propose(command).await.unwrap();
        }
    }

    let ClusterView { state, applied, .. } = view();
    raft.store_commit_index(applied).await.unwrap();
    raft.stop().await;
    State::clone(&state)
}

/// Runs each of `periods` from a snapshot of the previous one, and starts the node in between.
#[tokio::main(flavor = "current_thread")]
async fn check_history(periods: &[Vec<Step>]) {
    let directory = tempfile::tempdir().unwrap();
    let cluster = Cluster::new(ClusterId(1), "test".to_owned(), ClusterEpoch::FIRST);
    let mut running = State::from_members(cluster, [(LOCAL, director(1, [1; 32]))].into());

    for steps in periods {
        running = run(directory.path(), running, steps).await;

        let store = Store::open(directory.path()).unwrap();
        let stored = replay_committed(&store);
        let at_start = last_known_members(LOCAL, &store, &stored, BTreeMap::new());
        assert_eq!(at_start.members, peers(&running));
        assert_eq!(stored.last_node(), running.last_node());
        assert!(find_newer_keys(&store, &stored).is_empty());
        store.close().await;
    }
}

#[test]
fn replacement_is_known_although_the_snapshot_has_a_session_of_the_old_member() {
    use Step::{Join, Start, Stop};
    check_history(&[vec![Join(2), Start(2)], vec![Stop(2), Join(2)]]);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..proptest_config() })]

    #[test]
    fn members_at_a_start_are_those_of_the_running_node(
        periods in prop::collection::vec(prop::collection::vec(step(), 1..12), 2..5),
    ) {
        check_history(&periods);
    }
}
