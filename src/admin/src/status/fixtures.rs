//! Builds a [`Snapshot`] for unit tests.

use super::catalogue::{self, ProblemSet};
use super::snapshot::{MeshStatus, Snapshot};
use hamesh_config::{ClusterConfig, Config, NodeConfig};
use hamesh_fencing::placement::LanReachability;
use hamesh_fencing::tie_breaker;
use hamesh_gossip::NodeFacts;
use hamesh_mesh::transport::{ConnectFailure, ConnectionInfo, FailureCause, PeerConnectivity};
use hamesh_node::cluster::client_report::ClientOutcome;
use hamesh_node::failover::FailoverStatus;
use hamesh_node::problem::Problem;
use hamesh_raft::RaftStatus;
use hamesh_state::ClusterView;
use hamesh_state::address::MeshAddress;
use hamesh_state::codec::LEVELS;
use hamesh_state::command::{
    ClusterEpoch, ClusterId, Command, Declaration, GateId, InvitationId, Leadership, NewMember,
    NodeId, Outcome, Role, SessionId,
};
use hamesh_state::membership::Membership;
use hamesh_state::state::State;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

/// The local node.
pub(super) const LB1: NodeId = NodeId(1);
pub(super) const LB2: NodeId = NodeId(2);
pub(super) const LB3: NodeId = NodeId(3);
/// The only VIP.
pub(super) const VIP: &str = "web";

const NODES: [NodeId; 3] = [LB1, LB2, LB3];
const INCARNATION: u64 = 1;
const TTL: Duration = Duration::from_secs(1);
const LEADERSHIP: Leadership = Leadership { term: 1, node: LB1 };
const CLUSTER_TOML: &str = r#"
[vip.web]
interface = "eth0"
vrid = 1
addresses = ["203.0.113.10/24"]
"#;

/// A cluster of the directors `lb1` to `lb3`, as `lb1` sees it.
///
/// Initially `lb1` leads, and each node is connected, votes, and is a candidate for [`VIP`] with
/// priority 100. There are no gossip facts, and the local director reports no VRRP instance.
pub(super) struct TestCluster {
    pub(super) leader: Option<NodeId>,
    pub(super) tie_breaker: Option<tie_breaker::Status>,
    config: Arc<Config>,
    state: State,
    applied: u64,
    sessions: BTreeMap<NodeId, SessionId>,
    mesh_peers: BTreeSet<NodeId>,
    lease_peers: BTreeSet<NodeId>,
    pub(super) voters: BTreeSet<NodeId>,
    failures: BTreeMap<NodeId, ConnectFailure>,
    facts: BTreeMap<NodeId, NodeFacts>,
}

impl TestCluster {
    /// A cluster in which no node holds [`VIP`].
    pub(super) fn without_holder() -> Self {
        let node = NodeConfig::new("lb1", listen_address(LB1));
        let config = ClusterConfig::from_toml(CLUSTER_TOML)
            .and_then(|cluster| cluster.resolve(&node))
            .unwrap();

        let mut cluster = Self {
            leader: Some(LB1),
            tie_breaker: None,
            config: Arc::new(config),
            state: State::default(),
            applied: 0,
            sessions: BTreeMap::new(),
            mesh_peers: [LB2, LB3].into(),
            lease_peers: [LB2, LB3].into(),
            voters: NODES.into(),
            failures: BTreeMap::new(),
            facts: BTreeMap::new(),
        };

        cluster.add_members();
        for node in NODES {
            cluster.open_session(node);
            cluster.declare_candidacy(node, 100);
        }

        cluster
    }

    /// A healthy cluster in which `holder` holds [`VIP`].
    pub(super) fn with_holder(holder: NodeId) -> Self {
        let mut cluster = Self::without_holder();
        let grants = vec![(VIP.to_owned(), cluster.session(holder))];
        cluster.apply(&Command::Grant { grants });
        cluster
    }

    /// A healthy pair with a tie-breaker, in which `lb1` holds [`VIP`] and is the only voter.
    pub(super) fn tie_breaker_pair() -> Self {
        let mut cluster = Self::with_holder(LB1);
        cluster.disconnect(LB3);
        cluster.voters = [LB1].into();
        cluster.apply(&Command::CloseSession {
            sid: cluster.session(LB3),
            grants: Vec::new(),
        });
        cluster.apply(&Command::Remove { node: LB3 });

        let address = Some(Ipv4Addr::new(203, 0, 113, 1).into());
        cluster.apply(&Command::SetTieBreaker { address });
        cluster
    }

    /// Applies `command` to the replicated state. Panics if it is refused.
    pub(super) fn apply(&mut self, command: &Command) -> Outcome {
        self.applied += 1;
        let outcome = self.state.apply(self.applied, LEADERSHIP, command);
        assert!(
            !matches!(outcome, Outcome::Refused(_)),
            "{command:?}: {outcome:?}"
        );
        outcome
    }

    /// The session that `node` opened at the start.
    pub(super) fn session(&self, node: NodeId) -> SessionId {
        self.sessions[&node]
    }

    /// Makes `node` a candidate for [`VIP`], or changes its priority.
    pub(super) fn declare_candidacy(&mut self, node: NodeId, priority: u8) {
        let command = Command::DeclareCandidacy {
            sid: self.session(node),
            declarations: vec![Declaration {
                group: VIP.to_owned(),
                definition: self.config.instances[VIP].definition(),
                priority,
                preempt: false,
            }],
        };
        self.apply(&command);
    }

    /// Disconnects `peer` on both ports. Its session remains.
    pub(super) fn disconnect(&mut self, peer: NodeId) {
        self.mesh_peers.remove(&peer);
        self.block_lease_port(peer);
    }

    /// Disconnects `peer`, with `cause` as the result of the last attempt to connect.
    pub(super) fn fail(&mut self, peer: NodeId, cause: FailureCause) {
        self.disconnect(peer);
        self.failures.insert(peer, failure(cause));
    }

    /// Disconnects `peer` on the lease port only.
    pub(super) fn block_lease_port(&mut self, peer: NodeId) {
        self.lease_peers.remove(&peer);
    }

    /// Makes `node` report that it has no session. The state still shows the session.
    pub(super) fn report_no_session(&mut self, node: NodeId) {
        self.publish(node, "session", "null");
    }

    /// Makes gossip show a later process of `node`, which has published nothing yet.
    pub(super) fn restart(&mut self, node: NodeId) {
        let facts = self.facts.entry(node).or_default();
        facts.incarnation = INCARNATION + 1;
        facts.values = Arc::default();
    }

    /// Makes `node` report the session `sid`.
    pub(super) fn report_session(&mut self, node: NodeId, sid: SessionId) {
        self.publish(node, "session", &sid.0.to_string());
    }

    /// Makes `node` report which hosts it reaches on the LAN of [`VIP`].
    pub(super) fn report_lan(&mut self, node: NodeId, reachability: LanReachability) {
        let link = serde_json::json!({
            "interface": "eth0",
            "up": true,
            "reachability": reachability,
        });
        self.publish(node, &format!("lan/{VIP}"), &link.to_string());
    }

    /// Makes `node` report the `outcome` of a client check with the current holder of [`VIP`].
    pub(super) fn report_client_check(&mut self, node: NodeId, outcome: &ClientOutcome) {
        let report = serde_json::json!({
            "token": self.state.holder(VIP).unwrap().token,
            "checks": [{ "name": "tcp 203.0.113.10:80", "outcome": outcome, "has_passed": false }],
        });
        self.publish(node, &format!("clients/{VIP}"), &report.to_string());
    }

    /// Makes `node` report the source address of its advertisements for [`VIP`].
    pub(super) fn report_source(&mut self, node: NodeId, source: IpAddr) {
        let link = serde_json::json!({
            "interface": "eth0",
            "up": true,
            "address": source,
            "reachability": LanReachability::Holder,
        });
        self.publish(node, &format!("lan/{VIP}"), &link.to_string());
    }

    /// Returns the snapshot that `lb1` would take now.
    pub(super) fn snapshot(&self) -> Snapshot {
        let raft = RaftStatus {
            leader: self.leader,
            term: LEADERSHIP.term,
            ..RaftStatus::default()
        };

        let membership = Membership {
            voter_sets: vec![self.voters.clone()],
            ..Membership::default()
        };
        let view = ClusterView {
            log_status: Default::default(),
            state: Arc::new(self.state.clone()),
            applied: self.applied,
            effective: membership.clone(),
            membership,
        };

        let peers = self.mesh_peers.iter();
        let mut connectivity: BTreeMap<_, _> = peers.map(|peer| (*peer, connected())).collect();
        for (peer, failure) in &self.failures {
            connectivity.entry(*peer).or_default().last_error = Some(failure.clone());
        }

        let mesh = MeshStatus {
            later_log: None,
            connectivity,
            links: BTreeMap::new(),
            log_fault: None,
        };
        let failover = FailoverStatus {
            lease_peers: self.lease_peers.clone(),
            tie_breaker: self.tie_breaker,
            ..FailoverStatus::default()
        };

        let config = self.config.clone();
        let facts = self.facts.clone();
        Snapshot::new(LB1, config, &raft, view, mesh, facts, Arc::new(failover))
    }

    fn publish(&mut self, node: NodeId, key: &str, json: &str) {
        let facts = self.facts.entry(node).or_default();
        facts.alive = true;
        facts.incarnation = facts.incarnation.max(INCARNATION);
        Arc::make_mut(&mut facts.values).insert(key.to_owned(), json.into());
    }

    fn add_members(&mut self) {
        self.apply(&Command::Bootstrap {
            cluster: ClusterId(1),
            name: "test".to_owned(),
            epoch: ClusterEpoch::FIRST,
            first_member: new_member(LB1),
            tie_breaker: None,
        });

        let invitation = InvitationId(1);
        self.apply(&Command::Invite {
            id: invitation,
            secret_hash: [0; 32],
            role: Role::Director,
            expires_at: Duration::from_hours(1),
            count: 2,
            pins: None,
        });
        for node in [LB2, LB3] {
            self.apply(&Command::Join {
                invitation,
                member: new_member(node),
                at: Duration::ZERO,
            });
        }
    }

    fn open_session(&mut self, node: NodeId) {
        self.apply(&Command::Register {
            node,
            incarnation: INCARNATION,
            rack: String::new(),
            address: MeshAddress::from(listen_address(node)),
        });

        let outcome = self.apply(&Command::OpenSession {
            node,
            incarnation: INCARNATION,
            attempt: 1,
            ttl: TTL,
            promise: TTL,
            gate: GateId(node.0.into()),
            closed_gate: None,
        });
        let Outcome::Opened(sid) = outcome else {
            panic!("no session was opened: {outcome:?}");
        };
        self.sessions.insert(node, sid);
    }
}

/// The problems that these nodes report if their disks are slow.
pub(super) fn slow_disks(nodes: &[&str]) -> Vec<Problem> {
    let mut report = ProblemSet::default();
    report.add(catalogue::disk_slow(Duration::from_secs(2)));

    let mut problems = Vec::new();
    for node in nodes {
        problems.extend(report.problems(Some(node)));
    }
    problems
}

/// A failed connection to the default port of another host.
pub(super) fn failure(cause: FailureCause) -> ConnectFailure {
    ConnectFailure {
        address: "10.0.0.12:7112".to_owned(),
        cause,
    }
}

fn new_member(node: NodeId) -> NewMember {
    NewMember {
        name: format!("lb{}", node.0),
        role: Role::Director,
        rack: String::new(),
        address: MeshAddress::from(listen_address(node)),
        key: [node.0.try_into().unwrap(); 32],
    }
}

/// Returns a loopback address, because the diagnosis reports a listen address that the host lacks.
fn listen_address(node: NodeId) -> SocketAddr {
    let host = node.0.try_into().unwrap();
    (Ipv4Addr::new(127, 0, 0, host), 7112).into()
}

fn connected() -> PeerConnectivity {
    let connection = ConnectionInfo {
        incarnation: INCARNATION,
        levels: LEVELS,
        log_fault: None,
        voters: None,
    };

    PeerConnectivity {
        outgoing: Some(connection),
        incoming: Some(connection),
        last_error: None,
    }
}
