use super::*;
use hamesh_fencing::power::{Record, Stage};
use hamesh_mesh::pki::identity::{NodeRecord, peers, write_members, write_record};
use hamesh_node::cluster::power_fencing::record::RecordFiles;
use hamesh_raft::store;
use hamesh_state::LogFault;
use hamesh_state::command::{ClusterEpoch, NodeId, RealServerOverride, Role};
use hamesh_testing::resolve_config;
use std::cell::Cell;
use std::fs;
use std::future::ready;
use std::sync::Arc;
use tempfile::TempDir;

const LB1: NodeId = NodeId(1);
const LB2: NodeId = NodeId(2);

/// The stopped director `lb1` of a pair with a tie-breaker.
struct Node {
    config: Config,
    data_dir: DataDir,
    directory: TempDir,
}

impl Node {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        let mut config = Arc::unwrap_or_clone(resolve_config(""));
        config.node.data_dir = path.to_owned();
        config.admin.socket = path.join("hamesh.sock");

        let identity = Identity::bootstrap(path, "lb1", "pair").unwrap();
        let record = identity.record;
        let director = |host: u8| NewMember {
            name: format!("lb{host}"),
            role: Role::Director,
            rack: String::new(),
            address: ([10, 0, 0, host], 7112).into(),
            key: [host; 32],
        };
        let cluster = Cluster::new(record.cluster, record.cluster_name, record.epoch);
        let members = [(LB1, director(1)), (LB2, director(2))];
        let mut state = State::from_members(cluster, members.into());
        state.tie_breaker = Some([10, 0, 0, 254].into());

        write_members(path, &peers(&state)).unwrap();
        Store::open(path).unwrap().replace(state, 100, LB2).unwrap();

        Self {
            config,
            data_dir: DataDir::new(path),
            directory,
        }
    }

    fn request_recovery_without_peer(&self) {
        let excluded = ["lb2".to_owned()].into();
        self.data_dir.request_recovery(&excluded).unwrap();
    }

    fn set_power_stage(&self, stage: Stage) {
        let record = Record {
            stage,
            ..Record::NEW
        };
        let files = RecordFiles::new(&self.config);
        files.store_durable(Some(record)).unwrap();
    }

    fn power_stage(&self) -> Stage {
        let stored = RecordFiles::new(&self.config).load().unwrap();
        stored.unwrap().stage
    }

    fn record(&self) -> NodeRecord {
        Identity::load(self.data_dir.path()).unwrap().record
    }

    fn stored_epoch(&self) -> ClusterEpoch {
        let (_, state) = Store::open(self.data_dir.path()).unwrap().latest_state();
        state.cluster.as_ref().unwrap().epoch
    }

    async fn start(&self) -> Result<Option<NewLog>> {
        NewLog::begin(&self.config, |_: Duration| ready(())).await
    }

    /// Runs a start that stops when it is about to replace `file`.
    async fn start_until(&self, file: &str) {
        // A directory in the place of the temporary file makes the write fail.
        let obstacle = self.directory.path().join(format!(".{file}.hamesh-tmp"));
        fs::create_dir(&obstacle).unwrap();
        assert!(self.start().await.is_err(), "{file} was not written");
        fs::remove_dir(&obstacle).unwrap();
    }

    /// Asserts that all files describe `log`, that its epoch follows `previous`, and that no
    /// request is left.
    fn assert_complete(&self, log: &NewLog, previous: ClusterEpoch, members: &[NodeId]) {
        let record = self.record();
        let (_, state) = log.store.latest_state();
        assert!(record.epoch.supersedes(previous));
        assert_eq!(state.cluster.as_ref().unwrap().epoch, record.epoch);
        assert_eq!(log.store.log_origin(), Some(record.log_origin));
        assert_eq!(log.store.latest_membership().voters(), [LB1].into());

        let saved_members = read_members(self.data_dir.path()).unwrap();
        assert!(state.members.keys().eq(members));
        assert_eq!(saved_members, peers(&state));
        assert_eq!(self.data_dir.requested_recovery().unwrap(), None);
    }
}

/// The last write of a forced recovery before the process stops.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
enum LastWrite {
    Refusal,
    Members,
    Log,
    Record,
    PowerRecord,
}

async fn interrupt_recovery(node: &Node, last_write: LastWrite) {
    match last_write {
        LastWrite::Refusal => node.start_until("members.toml").await,
        LastWrite::Members => {
            // The store is written in place, so no obstacle can stop that write.
            let path = node.data_dir.path().join(store::FILE);
            let previous_log = fs::read(&path).unwrap();
            node.start_until("node.toml").await;
            fs::write(&path, previous_log).unwrap();
        }
        LastWrite::Log => node.start_until("node.toml").await,
        LastWrite::Record => node.start_until("power-fencing.json").await,
        LastWrite::PowerRecord => {
            node.start().await.unwrap();
            node.request_recovery_without_peer();
        }
    }
}

#[tokio::test]
async fn recovery_that_stops_after_any_write_completes_at_the_next_start() {
    use LastWrite::{Log, Members, PowerRecord, Record, Refusal};

    for last_write in [Refusal, Members, Log, Record, PowerRecord] {
        let node = Node::new();
        drop(node.data_dir.record_refusal("this node was removed"));
        node.set_power_stage(Stage::Booted);
        node.request_recovery_without_peer();

        interrupt_recovery(&node, last_write).await;
        let epoch = node.stored_epoch();
        let members = read_members(node.data_dir.path()).unwrap();
        let is_written = [
            !members.contains_key(&LB2),
            epoch != ClusterEpoch::FIRST,
            node.record().epoch != ClusterEpoch::FIRST,
            node.power_stage() == Stage::Cleared,
        ];
        let expected = [Members, Log, Record, PowerRecord].map(|write| write <= last_write);
        assert_eq!(is_written, expected, "{last_write:?}");

        let log = node.start().await.unwrap().unwrap();
        node.assert_complete(&log, epoch, &[LB1]);
        assert_eq!(node.power_stage(), Stage::Cleared);
        assert!(node.data_dir.read_refusal().is_none());
        assert!(format!("{:?}", log.event).contains("ClusterRecovered"));
    }
}

#[tokio::test]
async fn recovery_during_a_rejoin_keeps_the_state_and_passes_the_followed_epoch() {
    let node = Node::new();
    let path = node.data_dir.path();
    let (_, mut state) = Store::open(path).unwrap().latest_state();
    let server = ("web".to_owned(), ([10, 0, 0, 80], 80).into());
    state
        .server_overrides
        .insert(server.clone(), RealServerOverride::Disable.into());
    let store = Store::open(path).unwrap();
    store.replace(state, 100, LB2).unwrap();
    store.save_fault(LogFault::Superseded).unwrap();
    drop(store);

    let followed = ClusterEpoch {
        counter: 2,
        first_token: 1 << 60,
    };
    write_record(path, &node.record().in_new_log(followed)).unwrap();
    node.request_recovery_without_peer();

    let log = node.start().await.unwrap().unwrap();
    node.assert_complete(&log, followed, &[LB1]);
    let (_, state) = log.store.latest_state();
    assert!(state.server_overrides.contains_key(&server));
}

#[tokio::test]
async fn recovery_waits_for_the_leases_before_it_begins_the_epoch() {
    let node = Node::new();
    node.request_recovery_without_peer();

    let waited = Cell::new(Duration::ZERO);
    let sleep = |duration: Duration| {
        assert_eq!(node.record().epoch, ClusterEpoch::FIRST);
        waited.set(duration);
        ready(())
    };
    NewLog::begin(&node.config, sleep).await.unwrap();

    assert!(waited.get() >= node.config.lease.ttl);
}
