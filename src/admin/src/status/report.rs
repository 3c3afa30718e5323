//! The status snapshot behind `hamesh status` and the metrics. Its JSON field names are a stable
//! interface.

use derive_more::Display;
use hamesh_balancer::health::ServiceStatus;
use hamesh_config::{DEFAULT_RACK, VipMode};
use hamesh_model::resource_status::ResourceStatus;
use hamesh_node::balancing::CheckDurations;
use hamesh_node::checks::bfd::SessionStatus;
use hamesh_node::checks::track::TrackStatus;
use hamesh_node::cluster::timestamp;
use hamesh_node::failover::FailoverStatus;
use hamesh_node::problem::{Problem, Severity};
use hamesh_state::command::Role;
use hamesh_state::disk::DiskHealth;
use hamesh_vrrp::router::StateKind;
use ipnet::IpNet;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use utoipa::ToSchema;

/// The cluster as seen from one node. It is also available without a quorum, but may then be out of
/// date.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct Status {
    pub version: String,
    /// The name of the local node.
    pub node: String,
    /// Increases with each start of the local daemon, also without a quorum.
    pub incarnation: u64,
    pub health: Health,
    pub cluster: ClusterStatus,
    /// Ordered by name.
    pub nodes: Vec<NodeStatus>,
    pub vips: Vec<VipStatus>,
    pub services: Vec<ServiceStatus>,
    pub bfd: Vec<SessionStatus>,
    /// The problems of the cluster and of its nodes. Causes precede consequences, and faults
    /// precede notices. Then come those of the local node, and then the most severe.
    pub problems: Vec<Problem>,
    /// The same problems as text.
    pub warnings: Vec<String>,
    #[serde(skip)]
    pub metrics: LocalMetrics,
}

/// The highest severity among a set of problems.
#[derive(
    Clone, Copy, Debug, Display, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema,
)]
#[serde(rename_all = "lowercase")]
#[display(rename_all = "lowercase")]
pub enum Health {
    /// There are no problems, or only notices.
    Ok,
    /// Clients are served, but something has failed or is not redundant.
    Degraded,
    /// Clients are not served, or two hosts may serve one VIP.
    Critical,
}

impl Health {
    /// The health that follows from the most severe of `problems`.
    pub(super) fn of<'a>(problems: impl IntoIterator<Item = &'a Problem>) -> Self {
        match problems.into_iter().map(|problem| problem.severity).max() {
            None | Some(Severity::Info) => Self::Ok,
            Some(Severity::Warning) => Self::Degraded,
            Some(Severity::Critical) => Self::Critical,
        }
    }
}

#[derive(Serialize, Deserialize, ToSchema)]
pub struct ClusterStatus {
    pub name: String,
    pub id: String,
    /// Starts at 1, and increases with each forced recovery.
    pub epoch: u32,
    /// Whether the local node reaches a quorum.
    pub quorum: bool,
    /// Why it does not. With `lease_port_blocked`, `quorum` is still true.
    pub quorum_obstacle: Option<QuorumObstacle>,
    /// How many more voters can fail while the others remain a majority. Null if too few of them
    /// are in service already.
    pub failure_margin: Option<usize>,
    /// The nodes whose failure would end the quorum, allowing for a tie-breaker or power fencing.
    /// Empty while there is a `quorum_obstacle`.
    pub single_points_of_failure: Vec<String>,
    /// Whether the quorum and the served VIPs would survive the loss of any one rack. Null if all
    /// directors share a rack, and while there is a `quorum_obstacle`.
    pub survives_rack_loss: Option<bool>,
    /// The racks whose loss they would not survive.
    pub critical_racks: Vec<String>,
    /// The entry of `problems` that explains `quorum_obstacle` or `single_points_of_failure`.
    pub quorum_problem: Option<Problem>,
    pub guarantee: Guarantee,
    /// Null unless the local node's pair uses a tie-breaker or power fencing.
    pub pair: Option<PairState>,
    /// The chosen tie-breaker. It is in force only in a pair.
    #[schema(value_type = Option<String>)]
    pub tie_breaker: Option<IpAddr>,
    pub leader: Option<String>,
    pub term: u64,
    /// The index of the last log entry that the local node has applied.
    pub applied: u64,
    pub formats: ClusterFormats,
}

/// The first condition that keeps a node from taking part in a quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum QuorumObstacle {
    /// The node's own log is damaged or reverted.
    Rejoining,
    /// The node is a director of a pair, and may not serve alone yet.
    WaitingForPeer,
    /// The node is connected to too few voters that follow the Raft log.
    VotersMissing,
    /// The voters are connected, but have not elected a leader.
    NoLeader,
    /// The node has a quorum on the mesh port only. Raft then still grants leases, but those of
    /// this node never become valid.
    LeasePortBlocked,
}

/// The state of a director whose pair uses a tie-breaker or power fencing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PairState {
    /// It reaches its peer.
    Connected,
    /// It does not reach its peer, and the mechanism does not keep it from serving.
    Alone,
    /// It must not serve, because its peer may have taken over.
    Waiting,
    /// It has decided to take over, and does not serve yet.
    TakingOver,
}

/// The mechanism that keeps two nodes from serving one VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Guarantee {
    /// A node serves only with a majority of the voters.
    Quorum,
    /// A director of a pair takes over once the other one is off.
    PowerFencing,
    /// A director of a pair serves alone while the tie-breaker answers. Both do if it answers in
    /// both halves of a split LAN.
    TieBreaker,
}

/// The formats of the files that all nodes write.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct ClusterFormats {
    /// Increases with `hamesh upgrade --finalize`. Every member must support it.
    pub level: u8,
    /// The version of the Raft log and of backups.
    pub log: u8,
    /// The version of the lease record.
    pub lease_record: u8,
}

/// The formats of one node's binary.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct NodeFormats {
    /// The lowest format level that it supports.
    pub oldest_level: u8,
    /// The highest format level that it supports.
    pub newest_level: u8,
    /// The version of the messages between it and the local node.
    pub wire: u8,
}

#[derive(Serialize, Deserialize, ToSchema)]
pub struct NodeStatus {
    pub name: String,
    pub id: u64,
    pub state: NodeState,
    /// `director` or `witness`.
    #[schema(value_type = String)]
    pub role: Role,
    pub rack: String,
    pub rack_kind: RackKind,
    /// The mesh address on the first link, as seen from the local node.
    #[schema(value_type = String)]
    pub address: SocketAddr,
    /// The links between the local node and this one, in the order of `node.listen`. Empty for the
    /// local node.
    pub links: Vec<LinkStatus>,
    /// Whether it is connected to the local node in both directions.
    pub reachable: bool,
    /// Whether it is also connected on the lease port.
    pub lease_port_reachable: bool,
    /// Whether it is reachable, but does not follow the Raft log. It then cannot help with a
    /// failover.
    pub lagging: bool,
    pub voter: bool,
    pub drained: bool,
    /// Why it is unreachable, or why it is not a voter.
    pub reason: Option<String>,
    /// The node whose firewall makes it unreachable, if a path test has found one.
    pub blocked_by: Option<String>,
    /// Whether it is unreachable because it does not list the local node as a member.
    pub denies_membership: bool,
    /// Why `hamesh node drain` would refuse to take it out of service.
    pub drain_risk: Option<String>,
    pub version: Option<String>,
    /// Null while it is not connected.
    pub formats: Option<NodeFormats>,
    /// One entry per VRRP instance, such as `eth0 up 10.0.0.1 (web)`. An instance in FAULT has
    /// `FAULT` instead of `up`.
    pub interfaces: Vec<String>,
    /// The reasons why some of its VIPs are in FAULT. Empty while it is unreachable.
    pub faults: Vec<String>,
    /// Increases with each start of the node.
    pub incarnation: u64,
}

/// The origin of a node's `rack`. It is displayed as the noun before that label.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RackKind {
    /// The operator has chosen it.
    #[display("rack")]
    Named,
    /// It is the subnet of the node's address, which need not be one rack.
    #[display("subnet")]
    Subnet,
    /// The node has no `node.rack`.
    #[display("rack")]
    Unset,
}

impl RackKind {
    pub fn of(rack: &str) -> Self {
        if rack.is_empty() || rack == DEFAULT_RACK {
            Self::Unset
        } else if rack.parse::<IpNet>().is_ok() {
            Self::Subnet
        } else {
            Self::Named
        }
    }
}

/// The most serious condition of a member.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[display(rename_all = "lowercase")]
pub enum NodeState {
    Unreachable,
    /// A tracker or an interface keeps it from serving some VIP.
    #[display("FAULT")]
    Fault,
    /// It is connected on the mesh port only.
    #[display("no lease port")]
    NoLeasePort,
    /// It does not follow the Raft log.
    Lagging,
    Drained,
    /// It has some other problem.
    Degraded,
    Up,
}

/// One network path to a member.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct LinkStatus {
    /// The address or host name that the member advertises on this link, with the port.
    pub address: String,
    /// Whether the local node has received from it on both ports within the last 2.5 s.
    pub up: bool,
}

/// A `[vip.NAME]` section, with the lease that covers it.
///
/// An anycast VIP has one lease per director. `token`, `session` and `lease_remaining_ms` then
/// describe the local one.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct VipStatus {
    pub name: String,
    /// `vrrp`, `routed` or `anycast`.
    #[schema(value_type = String)]
    pub mode: VipMode,
    /// The sync group whose lease it shares.
    pub sync: Option<String>,
    /// `INIT`, `BACKUP`, `CLAIMING`, `MASTER` or `FAULT` on the local node, or `-` if it has no
    /// priority there.
    #[schema(value_type = String)]
    pub state: VipState,
    /// Always null for an anycast VIP.
    pub holder: Option<String>,
    /// The nodes that announce it as a host route, ordered by name. Always empty for a VRRP VIP.
    pub announced_by: Vec<String>,
    /// The router outside the cluster that the local node follows, or cannot preempt.
    #[schema(value_type = Option<String>)]
    pub external_master: Option<IpAddr>,
    /// Whether a node or `external_master` serves it. A holder that cannot renew its lease does
    /// not. Null while the local node has no quorum, unless it has evidence of an outage. Also
    /// null after a start, until the holder's first report has arrived.
    pub served: Option<bool>,
    /// The verdict that follows from `served`, `clients` and the quorum.
    #[serde(default)]
    pub availability: Availability,
    /// Whether its clients get an answer, according to its `client_check`.
    #[serde(default)]
    pub clients: ClientStatus,
    /// The local node's last evidence that `holder` served it. Null if `served` is true.
    #[serde(serialize_with = "timestamp::serialize_optional")]
    pub last_seen: Option<Timestamp>,
    /// The target of `hamesh vip move`.
    pub pinned: Option<String>,
    /// The holder's fencing token.
    pub token: Option<u64>,
    /// The holder's session ID.
    pub session: Option<u64>,
    /// Known only on the holder.
    pub lease_remaining_ms: Option<u128>,
    pub gate: GateState,
    #[schema(value_type = Vec<String>)]
    pub addresses: Vec<IpAddr>,
    /// Null unless the mode is `vrrp`.
    pub vrid: Option<u8>,
    /// The trackers on the local node.
    pub track: Vec<TrackStatus>,
    /// The resources on the local node, in the order in which they start.
    pub resources: Vec<ResourceStatus>,
    /// Highest priority first.
    pub candidates: Vec<CandidateStatus>,
    pub health: Health,
    /// The nodes that can take over, in the order in which they would.
    pub standbys: Vec<String>,
    /// The directors that can take over once they get the role that a tracker tests, such as the
    /// replicas of a database. They count for the next failure, but are no target of a move.
    #[serde(default)]
    pub other_role: Vec<String>,
    /// The directors that have a priority for it. An unreachable director counts as having one.
    #[serde(default)]
    pub directors: Vec<String>,
    /// The director that takes over after a crash of the holder, even while no disk works.
    pub heir: Option<String>,
    /// Whether its clients would be served after the failure of any one node, and it has no
    /// `critical_racks`. Null if no member serves it, if it is critical already, or if the local
    /// node cannot determine that.
    pub survives_next_failure: Option<bool>,
    /// The nodes whose failure would take it down. Empty unless `survives_next_failure` is false,
    /// and also if survival is only doubtful, as with a failing weighted tracker on the standby.
    pub single_points_of_failure: Vec<String>,
    /// The named racks whose loss would take it down, if the directors are in several. Empty if it
    /// has `single_points_of_failure`.
    pub critical_racks: Vec<String>,
    /// The reachable nodes on which it is in FAULT, other than for their role.
    pub faults: Vec<FaultStatus>,
    /// When `holder` or `announced_by` last changed, if the history still has that event.
    #[serde(serialize_with = "timestamp::serialize_optional")]
    pub since: Option<Timestamp>,
}

impl VipStatus {
    /// The nodes that hold a lease for the VIP.
    pub fn holders(&self) -> &[String] {
        if self.mode == VipMode::Anycast {
            &self.announced_by
        } else {
            self.holder.as_slice()
        }
    }

    /// The number of nodes that would remain to serve the VIP if one holder failed.
    pub fn spare_nodes(&self) -> usize {
        self.holders().len().saturating_sub(1) + self.standbys.len() + self.other_role.len()
    }
}

/// Whether the clients of a VIP are served, as far as the local node can determine that.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Availability {
    Served,
    /// It has a holder, but a client check fails on every director that reaches the holder.
    ClientsFailing,
    /// No node serves it.
    Down,
    /// The local node has no quorum and does not reach the VIP. It may be the one that is cut off.
    Unreachable,
    #[default]
    Unknown,
}

/// The results of a VIP's client checks with its current holder.
#[derive(Default, Serialize, Deserialize, ToSchema)]
pub struct ClientStatus {
    /// The most serious state in `checks`.
    pub state: ClientState,
    /// The directors on which a check has that state. Empty with `not_tested`.
    pub tested_by: Vec<String>,
    /// Why a check fails, or why none runs.
    pub reason: Option<String>,
    pub checks: Vec<ClientCheckStatus>,
}

/// One client check on one director.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct ClientCheckStatus {
    pub director: String,
    /// The method and the destination, such as `http 10.0.0.100:80/`.
    pub check: String,
    pub state: ClientState,
    /// Why it fails, or cannot run.
    pub reason: Option<String>,
}

/// The result of a client check, from the least to the most serious.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum ClientState {
    /// No director runs it.
    #[default]
    NotTested,
    Ok,
    /// It has no result with this holder yet.
    Pending,
    Failing,
}

#[derive(Serialize, Deserialize, ToSchema)]
pub struct FaultStatus {
    pub node: String,
    /// Such as `process haproxy is down`.
    pub reason: String,
}

/// The state of a VRRP instance on the local node.
#[derive(Clone, Copy, Display, PartialEq, Eq, Serialize, Deserialize)]
pub enum VipState {
    #[serde(rename = "-")]
    #[display("-")]
    NotConfigured,
    #[serde(untagged)]
    Running(StateKind),
}

/// The state of the local node's gate for one VIP.
#[derive(Clone, Copy, Display, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[display(rename_all = "lowercase")]
pub enum GateState {
    Open,
    Closed,
    /// Disabled by fault injection.
    Off,
    #[serde(rename = "-")]
    #[display("-")]
    NotConfigured,
}

#[derive(Serialize, Deserialize, ToSchema)]
pub struct CandidateStatus {
    pub node: String,
    /// Includes the adjustments from trackers.
    pub priority: u8,
    pub ineligible_reason: Option<String>,
    /// The number of recent unplanned losses of this lease.
    pub losses: u32,
    /// The time until the candidate may preempt again after those losses.
    pub hold_down_ms: u128,
}

/// Values that appear in the metrics but not in the JSON.
#[derive(Default)]
pub struct LocalMetrics {
    /// How many external changes to the IPVS table have been repaired.
    pub ipvs_repairs: u64,
    /// The moves that a failure caused, by VIP.
    pub unplanned_moves: BTreeMap<String, u64>,
    pub disk: DiskHealth,
    pub reload_rejected: bool,
    pub check_durations: CheckDurations,
    pub failover: Arc<FailoverStatus>,
}
