//! The catalogue of problems, with their messages, severities and advice.
//!
//! The diagnosis adds each [`ProblemKind`] that it finds to a [`ProblemSet`]. The set merges equal
//! ones, and converts them to the [`Problem`]s that appear in the status.

use super::connection::{self, REJOIN};
use super::host_check::HostFinding;
use super::report::RackKind;
use crate::checks::track::{TrackState, TrackStatus};
use crate::cluster::lost_changes::LostChange;
use crate::failover::defect_advice;
use crate::host::keepalived::IGNORED_EDIT_ADVICE;
use crate::host::resources::ResourceProblem;
use crate::problem::{Problem, ProblemCode, Severity, Subcode};
use hamesh_config::diff::LEASE_ADVICE;
use hamesh_config::{Config, Diagnostic, is_command_line, mismatch_advice};
use hamesh_director::{ClaimError, DirectorProblem, HostError};
use hamesh_fencing::tie_breaker::{Defect, SplitRisk};
use hamesh_kernel::{KernelError, sysctl};
use hamesh_mesh::transport::{ConnectFailure, FailureCause, lease_address};
use hamesh_model::InstanceName;
use hamesh_model::address::Mac;
use hamesh_model::private_text::PrivateText;
use hamesh_model::text::{list_first, quote_arguments, quote_operand, summarize_names};
use hamesh_state::LogFault;
use hamesh_state::codec::{FormatLevel, LevelRange};
use hamesh_state::command::{Family, GroupDefinition, GroupName, Role, WallTime, Zone};
use hamesh_state::disk::DiskFault;
use hamesh_vrrp::advert::Discard;
use hamesh_vrrp::mismatch::Mismatch;
use hamesh_vrrp::neighbour::format_mac;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

/// The most differing settings that one message names.
const MAX_LISTED_SETTINGS: usize = 8;

/// The advice for a missing listen address. `hamesh doctor` gives it while the daemon is stopped.
pub const ASSIGN_ADDRESS: &str =
    "Assign the address again, or correct node.listen in hamesh.toml and run `hamesh reload` there";
/// The advice for a nearly full disk. `hamesh doctor` gives it while the daemon is stopped.
pub const MAKE_ROOM: &str =
    "Free some space. Until then, events and configuration changes may not be saved";

/// The command that ends keepalived's claim to a VIP, also after a reboot.
const STOP_KEEPALIVED: &str = "`systemctl disable --now keepalived`";

/// The start of the advice that an explanation omits, because it refers to that explanation.
pub(super) const EXPLAIN_COMMAND: &str = "`hamesh explain";

/// Something that is wrong, with the details for its message. Nodes are identified by name.
///
/// The node that has the problem and the VIPs that it affects are added in [`Problem`].
#[derive(Clone, Debug, thiserror::Error)]
pub enum ProblemKind {
    // The cluster.
    #[error("cannot vote, because Raft has stopped: {cause}")]
    RaftStopped { node: String, cause: String },
    #[error(
        "fewer than 3 voters: the failure of one voter takes all VIPs down{}",
        last_voter.as_ref().map_or_else(String::new, |voter| {
            format!(". {voter} has the only vote, and must return first after a shutdown")
        })
    )]
    TooFewVoters {
        members: usize,
        is_pair: bool,
        /// This node, if it has the only vote while a member is away, and would keep it.
        last_voter: Option<String>,
    },
    #[error("one more failure of a voter takes all VIPs down")]
    NoFailureMargin { unusable: Vec<String> },
    #[error("only an heir can take over a VIP, because too few voters follow the Raft log")]
    NoFailover { unusable: Vec<String> },
    #[error("{}", format_critical_rack(rack, *remedy))]
    CriticalRack {
        rack: String,
        /// Whether the operator's labels show that the loss of this rack is to be survived.
        is_declared: bool,
        remedy: RackRemedy,
    },
    #[error(
        "does not follow the Raft log, so it can neither take over a VIP nor help with a failover"
    )]
    NodeLagging(String),
    #[error("is drained")]
    Drained(String),
    /// Summarises the [`Self::NodeUnreachable`] problems that name `node`.
    #[error(
        "is unreachable{}{}",
        if *is_partial { format!(" from {}", reporters.join(", ")) } else { String::new() },
        format_cause(failure)
    )]
    Unreachable {
        node: String,
        /// The members that have no connection to it.
        reporters: Vec<String>,
        /// Whether some other member has one.
        is_partial: bool,
        /// The error of the local node.
        failure: ConnectFailure,
    },
    #[error(
        "configuration files differ: {setting} is {}",
        format_drift(nodes_by_value)
    )]
    ConfigDrift {
        setting: String,
        nodes_by_value: BTreeMap<String, Vec<String>>,
    },
    #[error(
        "cluster.toml differs in {}: one version is on {}",
        list_first(MAX_LISTED_SETTINGS, settings),
        groups.join("; another on ")
    )]
    FileDrift {
        settings: BTreeSet<String>,
        groups: Vec<String>,
    },
    #[error(
        "the cluster uses format level {level}, and a newer level is supported by {}",
        upgraded.join(", ")
    )]
    UpgradeNotFinalized {
        level: FormatLevel,
        upgraded: Vec<String>,
    },
    #[error("configuration revision {0} is pending and may be rolled back")]
    RevisionPending(u64),
    #[error("{0}")]
    ChangeLost(LostChange),

    // VIPs and services.
    #[error("no holder")]
    NoHolder,
    #[error("its holder {holder} is unreachable, and too few voters are in service for a failover")]
    FailoverLacksVoters {
        holder: String,
        unusable: Vec<String>,
    },
    #[error("its holder {holder} does not serve it, and the failover waits for the disks")]
    FailoverAwaitsDisks { holder: String, slow: Vec<String> },
    #[error("its holder {0} does not serve it, because it cannot renew the lease")]
    HolderCannotRenew(String),
    #[error(
        "no holder until the lease ends that {} had before a restart",
        .0.join(", ")
    )]
    HolderRestarted(Vec<String>),
    #[error("no holder: {0} serves alone, and advertises only other VIPs")]
    OmittedByPeer(String),
    #[error("no standby can take over")]
    NoStandby,
    #[error("only keepalived on another host could take over, and hamesh cannot test that")]
    UnknownStandby,
    #[error("no director announces it")]
    NotAnnounced,
    #[error("only one director announces it")]
    SingleAnnouncer,
    #[error("{holder} holds {address} under the name {remote}, so this node cannot take over")]
    NameMismatch {
        remote: GroupName,
        holder: String,
        address: IpAddr,
    },
    #[error(
        "takes over only after a failure: it has {}, and the holder has {}",
        format_definition(candidate),
        format_definition(holder)
    )]
    DefinitionMismatch {
        node: String,
        candidate: GroupDefinition,
        holder: GroupDefinition,
    },
    #[error(
        "the holder {holder} is unreachable on the LAN from {standby}, which reaches {} on \
         {interface}",
        if *isolated { "no other host either" } else { "other hosts" }
    )]
    HolderUnreachable {
        holder: String,
        standby: String,
        interface: String,
        isolated: bool,
    },
    #[error(
        "service.{service} has too few healthy real servers ({down} of {total} are down{})",
        describe_drained(*drained)
    )]
    ServiceDown {
        service: String,
        down: usize,
        drained: usize,
        total: usize,
    },
    #[error(
        "service.{service} has {down} of {total} real servers down{}",
        describe_drained(*drained)
    )]
    ServersDown {
        service: String,
        down: usize,
        drained: usize,
        total: usize,
    },

    // One node's server pools.
    #[error("service.{service} keeps its servers, because the lookup of {name} fails: {cause}")]
    LookupFailed {
        service: String,
        name: String,
        cause: String,
    },
    #[error(
        "resolves {name} differently than {proposer}, whose answers service.{service} uses: \
         they disagree on {servers}"
    )]
    LookupDiffers {
        service: String,
        name: String,
        proposer: String,
        servers: String,
    },
    #[error("service.{service} ignores {servers}, which no director has added or it cannot use")]
    ServersIgnored { service: String, servers: String },
    #[error("cannot run health checks, and uses other directors' results or the last state ({0})")]
    ChecksBlocked(String),

    // One node's connections and identity.
    #[error("has no quorum: no leader has been elected")]
    NoLeader,
    #[error(
        "has no quorum: it reaches {} of {voters} voters{}",
        voters - unreachable.len(),
        if lagging.is_empty() { "" } else { ", and not all of those follow the Raft log" }
    )]
    NoQuorum {
        voters: usize,
        unreachable: Vec<String>,
        lagging: Vec<String>,
    },
    #[error("has no quorum: {0}")]
    CutOff(LocalFault),
    #[error("has no quorum: {voter} has the only vote, and must come back")]
    SoleVoterAbsent {
        voter: String,
        /// Whether this node takes over once its fence agent reports the voter as off.
        has_fence_agent: bool,
    },
    #[error("neither votes nor serves until it has rejoined, because {0}")]
    Rejoining(LogFault),
    #[error("has no quorum, because it lacks the address of node.listen")]
    NoMeshAddress,
    #[error("has no quorum: its address has changed, and it finds no other member")]
    AddressChanged,
    #[error("no interface has the address {0} of node.listen")]
    ListenAddressMissing(IpAddr),
    #[error("cannot reach {node}{}", format_cause(failure))]
    NodeUnreachable {
        node: String,
        failure: ConnectFailure,
        /// Whether that member or the local node has joined and not registered yet.
        is_joining: bool,
    },
    #[error(
        "{node} cannot follow the Raft log: it supports format {supported}, but the cluster uses \
         level {level}"
    )]
    FormatUnsupported {
        node: String,
        level: FormatLevel,
        supported: LevelRange,
    },
    #[error("cannot reach the lease port of {}", nodes.join(", "))]
    LeasePortBlocked { nodes: Vec<String>, port: u16 },
    #[error("receives nothing from {} on link {number} ({})", nodes.join(", "), address.ip())]
    LinkDown {
        number: usize,
        address: SocketAddr,
        nodes: Vec<String>,
    },
    #[error("cannot renew leases, because it reaches no quorum on UDP port {port}")]
    NoLeaseQuorum { port: u16 },
    #[error("rejected its last reload, and still runs the previous configuration")]
    ReloadRejected,
    #[error("has refused an upgrade, so the installed version may not start after a reboot")]
    UpgradeRefused,
    #[error("{0} was edited but not reloaded")]
    NotReloaded(PathBuf),
    #[error("[lease] in {0} was edited, but is not in effect")]
    LeaseEdited(PathBuf),
    #[error("{0} was edited, but this node reads only cluster.toml")]
    EditIgnored(PathBuf),
    #[error("its supervisor does not respond, so no script can start")]
    SupervisorUnresponsive,
    #[error("{0}")]
    RevisionBehind(String),
    #[error("refused a clone of {node} at {address}")]
    CloneRefused { node: String, address: SocketAddr },
    #[error(
        "its clock is behind the fencing tokens, which could fall in a takeover or a recovery \
         before {}",
        format_time(.0)
    )]
    TokensAhead(WallTime),
    #[error("still trusts the old CA, because a CA rotation is incomplete")]
    CaRotationIncomplete,
    #[error("node.role differs from the role that the node joined with ({0})")]
    RoleMismatch(Role),

    // One node's disk.
    #[error("cannot write its Raft log, so it renews leases but does not vote: {0}")]
    DiskFailed(DiskFault),
    #[error("cannot create a file in its data directory: {0}")]
    DataDirUnwritable(String),
    #[error(
        "its disk is slow, which delays moves and commands: a write takes {:.1} s",
        .0.as_secs_f64()
    )]
    DiskSlow(Duration),
    #[error("the file system of its data directory is nearly full")]
    DiskNearlyFull,

    // One node's power fencing.
    #[error("does not serve, because it has not reached {peer} since it booted")]
    WaitingForPeer { peer: String, is_ready: bool },
    #[error("is powering off {0} in order to take over")]
    PoweringOff(String),
    #[error("power fencing has failed: {0}")]
    PowerFencingFailed(String),
    #[error(
        "power fencing is inactive: it needs a cluster of exactly two directors, this node and \
         {0}, and no tie-breaker"
    )]
    PowerFencingInactive(String),
    #[error("cannot take over from {0}, which has not confirmed that it uses power fencing too")]
    PeerWithoutPowerFencing(String),
    #[error("cannot take over from {0} until the fence agent has reported it as on")]
    AgentUnverified(String),

    // One node's tie-breaker.
    #[error(
        "the tie-breaker {address} {defect}, so this node cannot {}serve without its peer",
        if *defect == Defect::Silent { "" } else { "safely " }
    )]
    TieBreakerDefect { address: IpAddr, defect: Defect },
    #[error("has not tested the tie-breaker {0} yet")]
    TieBreakerUntested(IpAddr),
    #[error(
        "the tie-breaker {0} is suspended after a recovery, so the failure of the only voter takes \
         all VIPs down"
    )]
    TieBreakerSuspended(IpAddr),
    #[error("a director that was replaced or removed still runs, at the MAC address {0}")]
    FormerDirector(String),
    #[error(
        "the tie-breaker {address} could answer on both sides of a split LAN, because {risk}. \
         Both directors would then serve"
    )]
    TieBreakerRisk { address: IpAddr, risk: SplitRisk },
    #[error("does not serve, because it does not reach {peer} on the mesh and {cause}")]
    NoTakeover {
        peer: String,
        cause: TakeoverObstacle,
        /// Whether the peer is reachable, but one node refuses the credentials of the other.
        is_refused: bool,
    },

    // One node's VRRP instances.
    #[error("has stopped serving, because it cannot renew its lease without a quorum")]
    LeaseExpired,
    #[error(
        "interface {name} is down or has no {} address",
        if *family == Family::V6 { "link-local IPv6" } else { "IPv4" }
    )]
    InterfaceDown { name: String, family: Family },
    #[error("interface {0} does not exist")]
    InterfaceMissing(String),
    #[error("interface {name} cannot be used: {error}")]
    InterfaceUnusable { name: String, error: HostError },
    #[error(
        "not on the VIP's LAN: {peer} has the VIP's subnet, and {interface} is on another \
         network. Connect {interface} to the LAN of {peer}, set mode = \"routed\", or remove this \
         node's priority"
    )]
    OffLan { interface: String, peer: String },
    #[error("secondary interface {0} is down or does not exist")]
    SecondaryInterfaceDown(String),
    #[error("{}", format_tracker(.0))]
    Tracker(TrackStatus),
    #[error("does not have the role that {0} tests")]
    OtherRole(String),
    #[error("{0} has no result yet")]
    TrackerPending(String),
    #[error("bfd {0} does not monitor its path, because the neighbour has shut the session down")]
    BfdShutDown(String),
    #[error("cannot use real servers that other directors can use")]
    PathDegraded,
    #[error("is out of service, because keepalived.service is stopped")]
    OutOfService,
    #[error("can hold no VIP, because no `priority` table lists it")]
    NoPriority,
    #[error("{0}")]
    Resource(ResourceProblem),
    #[error("receives no advertisements from the holder {0}")]
    NoAdverts(String),
    #[error("could not bring the VIP up: {0}")]
    ClaimFailed(ClaimError),
    #[error("cannot remove addresses; the gate blocks their traffic")]
    RemovalFailed,
    #[error("discarding advertisements from {sender}: {reason}")]
    AdvertsDiscarded { sender: IpAddr, reason: Discard },
    #[error(
        "stays BACKUP, because the external router {sender} has other VRRP settings and would not \
         yield"
    )]
    IncompatibleRouter { sender: IpAddr, mismatch: Mismatch },
    #[error("CONFLICT: the host with MAC {} also uses {address}", format_mac(*mac))]
    AddressConflict { mac: Mac, address: IpAddr },
    #[error("the host of {node} ({sender}) runs keepalived instead of hamesh")]
    KeepalivedOnMember { node: String, sender: IpAddr },
    #[error("CONFLICT: the host of {node} answers for the VIP without a lease")]
    AnswersWithoutLease { node: String },
    #[error("a switch answers ARP or NDP for the VIP with the MAC address of {0}, which is absent")]
    OutdatedArpEntry(String),
    #[error(
        "the device with MAC {} answers ARP or NDP for the VIP and for other hosts",
        format_mac(*.0)
    )]
    ArpProxy(Mac),
    #[error(
        "{}the external router {sender} advertises priority {priority}{}",
        if *has_holder { "FOREIGN MASTER: " } else { "" },
        if *accepted { "" } else { " (ignored in elections: not in legacy_peers)" }
    )]
    ExternalMaster {
        sender: IpAddr,
        priority: u8,
        has_holder: bool,
        accepted: bool,
    },
    #[error("the gate drops the connections that the external MASTER {0} forwards to this host")]
    ExternalDirector(IpAddr),
    #[error("no owner for {addresses}, which the external MASTER {master} does not advertise")]
    AddressesUnserved { master: IpAddr, addresses: String },
    #[error(
        "{sender} advertises priority {priority}, and may be an external router or the member {}",
        members.join(" or ")
    )]
    UnidentifiedMaster {
        sender: IpAddr,
        priority: u8,
        members: Vec<String>,
    },

    // One node's host.
    #[error("THE GATE IS OFF: its VIPs are not fenced")]
    GateDisabled,
    #[error(
        "Linux before 6.9 lets other processes flush the gate. \
         hamesh restores it only while it is running"
    )]
    GateFlushable,
    #[error(
        "Linux before 5.16 cannot gate gratuitous ARP and NDP. \
         hamesh checks the lease before sending them"
    )]
    AnnouncementsNotGated,
    #[error("started with --no-ipvs, so it balances no traffic")]
    IpvsDisabled,
    #[error("IPVS does not match the configuration: {0}")]
    Ipvs(Arc<KernelError>),
    #[error(
        "service.{0} uses NAT, but IP forwarding is disabled. \
         Set the sysctl net.ipv4.ip_forward or net.ipv6.conf.all.forwarding to 1"
    )]
    ForwardingDisabled(String),
    #[error("{0}")]
    Director(DirectorProblem),
    #[error("{}", summarize_warning(.0))]
    Config(Diagnostic),
    #[error("{0}")]
    Host(HostFinding),
}

/// Returns the summary of `warning`. A message that may quote the arguments of a script is marked
/// as private.
pub(crate) fn summarize_warning(warning: &Diagnostic) -> String {
    let mut warning = warning.clone();
    if let Some(range) = &warning.span.range
        && is_command_line(&warning.span.file.text, range)
    {
        warning.message = PrivateText::new(warning.message).to_string();
    }

    warning.summary()
}

/// A fault of a node that keeps it from reaching any other member.
#[derive(Clone, Debug, derive_more::Display)]
pub enum LocalFault {
    #[display("this node was removed from the cluster")]
    Removed,
    #[display("the other members no longer accept its credentials")]
    OutdatedCredentials,
    #[display("its own interface {_0} is down")]
    InterfaceDown(String),
    #[display("it reaches no other member, because {}", _0.cause)]
    Connections(ConnectFailure),
}

/// The step after which the cluster would survive the loss of a rack.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub enum RackRemedy {
    #[display("Give a director in another rack a priority, or bring one back into service")]
    Standby,
    #[display("Add a witness or a director in a third rack with `hamesh token` and `hamesh join`")]
    ThirdRack,
    #[display("A fence device fails with its rack. Add a witness in a third rack")]
    WitnessForFenceDevice,
    #[display("Bring the nodes in the other racks back into service. The votes then move there")]
    Repair,
}

fn format_critical_rack(rack: &str, remedy: RackRemedy) -> String {
    let kind = RackKind::of(rack);
    if remedy == RackRemedy::Standby {
        format!("no director outside {kind} {rack} can serve it")
    } else {
        format!("the quorum ends if {kind} {rack} fails")
    }
}

/// Why a director with a tie-breaker does not take over from its peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub enum TakeoverObstacle {
    #[display("the tie-breaker does not answer")]
    TieBreakerSilent,
    #[display("that node is active on the LAN")]
    PeerActive,
    #[display("that host advertises as MASTER, although hamesh does not run there")]
    PeerHostAdvertises,
    #[display("that node serves alone")]
    PeerServing {
        /// Whether the peer has yet to store its takeover.
        awaits_disk: bool,
    },
    #[display("has not taken over yet")]
    WaitIncomplete,
}

impl ProblemKind {
    /// Returns the problem's code and severity. The codes are stable, and listed in the manual.
    ///
    /// Kinds that share a cause and a remedy share a code.
    fn code_and_severity(&self) -> (ProblemCode, Severity) {
        use Severity::{Critical, Info, Warning};
        match self {
            // The quorum.
            Self::NoLeader
            | Self::NoQuorum { .. }
            | Self::CutOff(_)
            | Self::SoleVoterAbsent { .. }
            | Self::NoMeshAddress
            | Self::AddressChanged
            | Self::LeaseExpired => (ProblemCode::NoQuorum, Critical),
            Self::TooFewVoters { .. } | Self::NoFailureMargin { .. } | Self::NoFailover { .. } => {
                (ProblemCode::TooFewVoters, Warning)
            }
            Self::CriticalRack { is_declared, .. } => (
                ProblemCode::CriticalRack,
                if *is_declared { Warning } else { Info },
            ),
            Self::RaftStopped { .. } => (ProblemCode::RaftStopped, Warning),
            Self::NodeLagging(_) => (ProblemCode::NodeLagging, Warning),
            Self::Rejoining(_) => (ProblemCode::Rejoining, Warning),

            // Pairs.
            Self::NoTakeover {
                cause: TakeoverObstacle::PeerServing { .. },
                ..
            } => (ProblemCode::WaitingForPeer, Warning),
            Self::WaitingForPeer { .. } | Self::NoTakeover { .. } | Self::PoweringOff(_) => {
                (ProblemCode::WaitingForPeer, Critical)
            }
            Self::TieBreakerDefect { .. }
            | Self::TieBreakerUntested(_)
            | Self::TieBreakerSuspended(_) => (ProblemCode::TieBreakerNotReady, Warning),
            Self::FormerDirector(_) => (ProblemCode::FormerDirector, Warning),
            Self::TieBreakerRisk { .. } => (ProblemCode::TieBreakerRisk, Info),
            Self::PowerFencingFailed(_)
            | Self::PeerWithoutPowerFencing(_)
            | Self::AgentUnverified(_) => (ProblemCode::PowerFencingNotReady, Warning),

            // Connections and identities.
            Self::NodeUnreachable { .. } | Self::Unreachable { .. } => {
                (ProblemCode::NodeUnreachable, Warning)
            }
            Self::LeasePortBlocked { .. } | Self::NoLeaseQuorum { .. } => {
                (ProblemCode::LeasePortBlocked, Warning)
            }
            Self::LinkDown { .. } => (ProblemCode::LinkDown, Warning),
            Self::ListenAddressMissing(_) => (ProblemCode::ListenAddressMissing, Warning),
            Self::CloneRefused { .. } => (ProblemCode::CloneRefused, Warning),
            Self::RoleMismatch(_) => (ProblemCode::IdentityMismatch, Warning),
            Self::TokensAhead(_) => (ProblemCode::TokensAhead, Info),
            Self::CaRotationIncomplete => (ProblemCode::CaRotationNeeded, Warning),

            // VIPs.
            Self::NoHolder
            | Self::FailoverLacksVoters { .. }
            | Self::FailoverAwaitsDisks { .. }
            | Self::HolderCannotRenew(_)
            | Self::HolderRestarted(_)
            | Self::OmittedByPeer(_)
            | Self::AddressesUnserved { .. }
            | Self::NotAnnounced => (ProblemCode::NoHolder, Critical),
            Self::NoStandby | Self::UnknownStandby | Self::SingleAnnouncer => {
                (ProblemCode::NoStandby, Warning)
            }
            Self::Drained(_) | Self::OutOfService => (ProblemCode::OutOfService, Info),
            Self::Tracker(_) => (ProblemCode::TrackerDown, Warning),
            Self::OtherRole(_) => (ProblemCode::OtherRole, Info),
            Self::TrackerPending(_) => (ProblemCode::TrackerPending, Info),
            Self::BfdShutDown(_) => (ProblemCode::TrackerPending, Warning),
            Self::Resource(problem) => match problem {
                ResourceProblem::CheckError(_)
                | ResourceProblem::RecentFailure { .. }
                | ResourceProblem::ExtendedStart(_)
                | ResourceProblem::UnitEnabled(_) => (ProblemCode::ResourceError, Warning),
                ResourceProblem::Yielding(_) => (ProblemCode::ResourceFailed, Warning),
                ResourceProblem::Down(_) => (ProblemCode::ResourceFailed, Critical),
                ResourceProblem::Stopping(_)
                | ResourceProblem::ExtendedStop(_)
                | ResourceProblem::Waiting(_) => (ProblemCode::ResourceNotStopped, Warning),
                ResourceProblem::NotStopped(_)
                | ResourceProblem::Abandoned(_)
                | ResourceProblem::Duplicated(_) => (ProblemCode::ResourceNotStopped, Critical),
            },

            // The LAN.
            Self::InterfaceDown { .. }
            | Self::InterfaceMissing(_)
            | Self::InterfaceUnusable { .. }
            | Self::SecondaryInterfaceDown(_) => (ProblemCode::InterfaceDown, Warning),
            Self::OffLan { .. } => (ProblemCode::OffLan, Warning),
            Self::NoAdverts(_) | Self::HolderUnreachable { .. } => {
                (ProblemCode::HolderUnreachable, Warning)
            }
            Self::AdvertsDiscarded { .. } => (ProblemCode::AdvertsDiscarded, Warning),
            Self::IncompatibleRouter { .. } => (ProblemCode::IncompatibleRouter, Warning),
            Self::AddressConflict { .. } | Self::AnswersWithoutLease { .. } => {
                (ProblemCode::AddressConflict, Critical)
            }
            Self::ArpProxy(_) => (ProblemCode::ArpProxy, Info),
            Self::OutdatedArpEntry(_) => (ProblemCode::ArpProxy, Warning),
            Self::ExternalMaster {
                has_holder: true, ..
            } => (ProblemCode::ForeignMaster, Warning),
            Self::ExternalMaster {
                has_holder: false, ..
            } => (ProblemCode::ExternalMaster, Info),
            Self::ExternalDirector(_) | Self::KeepalivedOnMember { .. } => {
                (ProblemCode::ExternalMaster, Warning)
            }
            Self::UnidentifiedMaster { .. } => (ProblemCode::UnidentifiedMaster, Info),

            // Services.
            Self::ServiceDown { .. } => (ProblemCode::ServersDown, Critical),
            Self::ServersDown { .. } => (ProblemCode::ServersDown, Warning),
            Self::PathDegraded => (ProblemCode::PathDegraded, Warning),
            Self::LookupFailed { .. } | Self::LookupDiffers { .. } => {
                (ProblemCode::LookupFailed, Warning)
            }
            Self::ServersIgnored { .. } => (ProblemCode::ServersIgnored, Warning),
            Self::ChecksBlocked(_) => (ProblemCode::ChecksBlocked, Warning),
            Self::ForwardingDisabled(_) => (ProblemCode::ForwardingDisabled, Warning),
            Self::IpvsDisabled => (ProblemCode::IpvsDisabled, Info),

            // Configurations and versions.
            Self::ConfigDrift { .. }
            | Self::FileDrift { .. }
            | Self::NameMismatch { .. }
            | Self::DefinitionMismatch { .. }
            | Self::Director(DirectorProblem::AddressInUse { .. }) => {
                (ProblemCode::ConfigDrift, Warning)
            }
            Self::NotReloaded(_)
            | Self::LeaseEdited(_)
            | Self::EditIgnored(_)
            | Self::ReloadRejected => (ProblemCode::ConfigNotApplied, Warning),
            Self::RevisionBehind(_) => (ProblemCode::ConfigBehind, Warning),
            Self::RevisionPending(_) => (ProblemCode::ConfigPending, Info),
            Self::ChangeLost(_) => (ProblemCode::ChangeLost, Warning),
            Self::Config(_) | Self::PowerFencingInactive(_) => (ProblemCode::ConfigWarning, Info),
            Self::NoPriority => (ProblemCode::NoPriority, Warning),
            Self::FormatUnsupported { .. } | Self::UpgradeRefused => {
                (ProblemCode::UpgradeIncomplete, Warning)
            }
            Self::UpgradeNotFinalized { .. } => (ProblemCode::UpgradeIncomplete, Info),

            // The host.
            Self::DiskFailed(_) | Self::DataDirUnwritable(_) => (ProblemCode::DiskFailed, Warning),
            Self::DiskSlow(_) => (ProblemCode::DiskSlow, Warning),
            Self::DiskNearlyFull => (ProblemCode::DiskNearlyFull, Warning),
            Self::SupervisorUnresponsive => (ProblemCode::SupervisorUnresponsive, Warning),
            Self::ClaimFailed(_) | Self::RemovalFailed | Self::Director(_) | Self::Ipvs(_) => {
                (ProblemCode::KernelError, Warning)
            }
            Self::GateDisabled => (ProblemCode::GateDisabled, Warning),
            Self::GateFlushable | Self::AnnouncementsNotGated => (ProblemCode::OldKernel, Info),
            Self::Host(HostFinding::KeepalivedRunning) => (ProblemCode::KeepalivedRunning, Warning),
            Self::Host(HostFinding::KubernetesService { .. } | HostFinding::BlockedServer(_)) => {
                (ProblemCode::HostSetting, Warning)
            }
            Self::Host(_) => (ProblemCode::HostSetting, Info),
        }
    }

    /// Returns the next step for the operator. `vip` is the name to use in example commands.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the other messages need no advice, or contain it"
    )]
    fn advice(&self, vip: &str) -> Option<String> {
        let advice = match self {
            Self::RaftStopped { .. } => {
                "Restart hamesh there. If the error persists, rejoin the node"
            }
            Self::TooFewVoters { is_pair: true, .. } => {
                "Choose a witness, a tie-breaker or power fencing with `hamesh pair`"
            }
            Self::TooFewVoters { members: ..3, .. } => {
                "Add a director or a witness with `hamesh token` and `hamesh join`"
            }
            Self::TooFewVoters { members: 3.., .. } => {
                "The other members get a vote once they are reachable and have caught up. Run \
                 `hamesh node remove` for one that is gone, because a tie-breaker or power \
                 fencing works only with exactly two members"
            }
            Self::NoFailureMargin { unusable } | Self::NoFailover { unusable } => {
                &format!("Bring {} back into service", unusable.join(", "))
            }
            Self::CriticalRack {
                is_declared: true,
                remedy,
                ..
            } => &remedy.to_string(),
            Self::CriticalRack { remedy, .. } => &format!(
                "{remedy}. If the listed racks are wrong, set node.rack and run `hamesh reload`"
            ),
            Self::FailoverAwaitsDisks { slow, .. } => {
                &format!("Check the storage of {}", slow.join(", "))
            }
            Self::FailoverLacksVoters { unusable, .. } => &format!(
                "Start or repair one of {}. If that is not possible, run `hamesh recover` on one \
                 director",
                unusable.join(", ")
            ),
            Self::NodeLagging(_) => {
                "Check its disk and its log. It catches up by itself once the cause is corrected"
            }
            Self::DiskFailed(_) => {
                "Check `dmesg` and `df` there. The node resumes when the file system works, and \
                 cannot start before. Restart hamesh only after a new mount"
            }
            Self::DataDirUnwritable(_) => {
                "If the directory has another owner, run `hamesh upgrade` there, which gives it \
                 back to the daemon. Otherwise check its mode, and `df -i`"
            }
            Self::DiskSlow(_) => {
                "Reduce the load on that disk, or move node.data_dir to a faster one"
            }
            Self::DiskNearlyFull => MAKE_ROOM,
            Self::ListenAddressMissing(_) => ASSIGN_ADDRESS,
            Self::Drained(node) => {
                &format!("Run `hamesh node undrain {node}` to return it to service")
            }
            Self::Host(finding) => &finding.advice(),
            Self::CaRotationIncomplete => "Run `hamesh ca rotate` on a director",
            Self::NoHolder | Self::NoStandby | Self::NotAnnounced | Self::SingleAnnouncer => {
                &format!("{EXPLAIN_COMMAND} {vip}` gives the reason for each node")
            }
            Self::OmittedByPeer(peer) => &format!(
                "Restore the connection to {peer}. If that node must join again, stop hamesh there, \
                 and this node takes over"
            ),
            Self::UnknownStandby => "Migrate that host with `hamesh token` and `hamesh migrate`",
            Self::NameMismatch { .. } => "Use the same name on all nodes",
            Self::ConfigDrift { setting, .. } if setting == "lease.ttl" => {
                &format!("{LEASE_ADVICE}. Until then, both directors of a pair can serve a VIP")
            }
            Self::FileDrift { settings, .. }
                if settings.iter().any(|name| name.starts_with("lease")) =>
            {
                LEASE_ADVICE
            }
            Self::LeaseEdited(_) => LEASE_ADVICE,
            // `hamesh config apply` does not work with a keepalived.conf.
            Self::ConfigDrift { .. } | Self::DefinitionMismatch { .. } => {
                "Make the files equal, and run `hamesh reload` where you have changed one"
            }
            Self::FileDrift { .. } => "Run `hamesh config apply` with the intended file",
            Self::RevisionPending(_) => "See `hamesh config history`",
            Self::ChangeLost(change) => &change.advice,
            Self::UpgradeNotFinalized { .. } => {
                "Once all nodes run the new version, run `hamesh upgrade --finalize`"
            }
            Self::FormatUnsupported { node, .. } => &format!("Upgrade hamesh on {node}"),
            Self::UpgradeRefused => {
                "Run `hamesh upgrade` there, which prints the reason or completes the upgrade"
            }
            Self::SupervisorUnresponsive => "Drain the node, and kill and start hamesh there",
            Self::NotReloaded(_) => "Run `hamesh reload` there, or undo the edit",
            Self::EditIgnored(_) => IGNORED_EDIT_ADVICE,
            Self::RevisionBehind(_) => "It retries until the cause is corrected",
            Self::HolderUnreachable {
                standby,
                isolated: true,
                ..
            } => &format!("Check the switch port and VLAN of {standby} first"),
            Self::HolderUnreachable { standby, .. } => &format!(
                "Check the switch ports and VLANs of both. \
                 If clients can reach only {standby}, run `hamesh vip move {}`",
                quote_arguments(&[vip], &["--to", standby])
            ),
            Self::InterfaceUnusable { .. } => {
                "Check that it has the VIP's address family, and a MAC address if `virtual_mac` is \
                 set. hamesh keeps retrying"
            }
            Self::NoAdverts(_) => {
                "Check that VRRP (IP protocol 112) is not blocked, or run `hamesh doctor`"
            }
            Self::ReloadRejected => "Run `hamesh reload` there, which prints the reason",
            Self::ServiceDown {
                service,
                drained: 1..,
                ..
            } => &format!(
                "`hamesh service show {}` lists the servers, and `hamesh service enable` \
                 returns a drained one",
                quote_operand(service)
            ),
            Self::ServiceDown { service, .. } | Self::ServersDown { service, .. } => &format!(
                "`hamesh service show {}` lists the servers and their failed checks",
                quote_operand(service)
            ),
            Self::NoLeader => "If this lasts more than a few seconds, check the voters' logs",
            Self::Rejoining(_) => {
                "That takes seconds if the other voters have a quorum. If they cannot form one, \
                 run `hamesh recover` on one director. If they no longer list this node, move its \
                 data directory aside and run `hamesh join`"
            }
            Self::CutOff(LocalFault::Removed) => {
                "Run `systemctl disable --now hamesh`. To return, move its data directory aside \
                 and run `hamesh join`"
            }
            Self::CutOff(LocalFault::OutdatedCredentials) => &format!(
                "If this node was restored from before a rotation of its key or of the CA, {REJOIN}. \
                 If the others were restored instead, do that there"
            ),
            Self::CutOff(LocalFault::InterfaceDown(name)) => {
                &format!("Reconnect {name}; the other nodes may be serving")
            }
            Self::CutOff(LocalFault::Connections(failure)) => &format!(
                "{}. The other nodes may be serving",
                connection::advice(failure)
            ),
            Self::NoQuorum {
                unreachable,
                lagging,
                ..
            } => &format!(
                "{} {}. If a majority is lost for good, run `hamesh recover` on one director",
                if lagging.is_empty() {
                    "Start or reconnect"
                } else if unreachable.is_empty() {
                    "See the problems of"
                } else {
                    "Start or repair"
                },
                [&unreachable[..], lagging].concat().join(", ")
            ),
            Self::AddressChanged => {
                "Start the other nodes. If they run and have new addresses too, run `hamesh node \
                 connect ADDRESS` with the address of one of them"
            }
            Self::SoleVoterAbsent {
                voter,
                has_fence_agent,
            } => &format!(
                "Start or reconnect {voter}{}. If it is lost for good, run `hamesh recover` on one \
                 director",
                if *has_fence_agent {
                    ", or power it off"
                } else {
                    ""
                }
            ),
            Self::NodeUnreachable { failure, .. } | Self::Unreachable { failure, .. } => {
                &connection::advice(failure)
            }
            Self::LeasePortBlocked { port, .. } => &format!("Open UDP {port} in both directions"),
            Self::LinkDown { address, .. } => &format!(
                "Check that network, and that UDP {} and {} are open on it",
                address.port(),
                lease_address(*address).port()
            ),
            Self::CloneRefused { .. } => "Stop hamesh on that machine and erase its data directory",
            Self::TokensAhead(_) => {
                "Check the clocks of all nodes. If they are correct, the problem ends by itself"
            }
            Self::RoleMismatch(_) => "Rejoin the node to change its role",
            Self::WaitingForPeer { peer, is_ready } => &format!(
                "Start or reconnect {peer}{}. If it is certainly not serving, run `hamesh recover`",
                if *is_ready { ", or power it off" } else { "" }
            ),
            Self::TieBreakerDefect { defect, .. } => defect_advice(*defect),
            Self::TieBreakerUntested(address) => &format!(
                "That takes a few seconds, unless clients send many ARP or NDP requests. If the \
                 switch has no limit for those, `hamesh pair tie-breaker {address}` tests it now"
            ),
            Self::TieBreakerSuspended(_) => {
                "It returns by itself once both directors are connected and have tested it. If it \
                 is gone, choose again with `hamesh pair`"
            }
            Self::FormerDirector(_) => {
                "It can serve with its old configuration. On that host, stop and disable hamesh, \
                 and erase its data directory"
            }
            Self::TieBreakerRisk { .. } => "A witness or power fencing has no such risk",
            Self::OutdatedArpEntry(node) => &format!(
                "Clients that use its answer cannot reach the VIP. Remove that entry from the \
                 switch. If the host of {node} is up, run {STOP_KEEPALIVED} there"
            ),
            Self::ArpProxy(_) => {
                "Clients that use its answer reach the VIP only if it forwards their packets"
            }
            Self::NoTakeover {
                peer,
                cause: TakeoverObstacle::TieBreakerSilent,
                ..
            } => &format!(
                "Reconnect this node, the tie-breaker or {peer}. \
                 If {peer} is certainly not serving, run `hamesh recover`"
            ),
            Self::NoTakeover {
                peer,
                cause: TakeoverObstacle::PeerServing { awaits_disk: true },
                ..
            } => &format!(
                "Check the disk of {peer}. Until it has stored the takeover, neither node confirms \
                 commands, and this one cannot rejoin"
            ),
            Self::NoTakeover {
                cause: TakeoverObstacle::PeerServing { .. } | TakeoverObstacle::PeerActive,
                is_refused: true,
                ..
            } => "A node with outdated credentials must join again",
            Self::NoTakeover {
                peer,
                cause: TakeoverObstacle::PeerServing { awaits_disk: false },
                ..
            } => &format!("{peer} accepts commands. Check that UDP is not blocked between the two"),
            Self::NoTakeover {
                peer,
                cause: TakeoverObstacle::PeerActive,
                ..
            } => &format!(
                "Run `hamesh status` on {peer}. Check that UDP is not blocked between the two. If \
                 that host runs keepalived instead, stop it, and then migrate the host"
            ),
            Self::NoTakeover {
                peer: node,
                cause: TakeoverObstacle::PeerHostAdvertises,
                ..
            }
            | Self::AnswersWithoutLease { node } => &format!(
                "Run {STOP_KEEPALIVED} on {node}. Then start hamesh there. If that host was \
                 rebuilt, run `hamesh token` on a director and `hamesh migrate TOKEN` there"
            ),
            Self::KeepalivedOnMember { node, .. } => &format!(
                "Run `hamesh token` on a director, and `hamesh migrate TOKEN` on {node}. If {node} \
                 still has its data directory, stop keepalived and start hamesh there instead. A \
                 leftover gate blocks keepalived's VIPs until `hamesh remove-gate`"
            ),
            Self::NoTakeover {
                cause: TakeoverObstacle::WaitIncomplete,
                ..
            }
            | Self::HolderRestarted(_) => "That takes a few seconds",
            Self::PoweringOff(peer) => &format!(
                "If the agent keeps failing, make sure that {peer} is off and run `hamesh recover`"
            ),
            Self::PowerFencingFailed(_) | Self::AgentUnverified(_) => {
                "Run `hamesh doctor` there as root, correct the cause, and reload"
            }
            Self::PeerWithoutPowerFencing(peer) => {
                &format!("Add [power_fencing] to hamesh.toml on {peer}, and reload")
            }
            Self::Tracker(TrackStatus { fault: true, .. }) => "Start or repair it there",
            Self::BfdShutDown(_) => {
                "Enable it on the neighbour. It counts as up until this node restarts or is \
                 upgraded, and then as down, which can cause FAULT"
            }
            Self::OutOfService => "Run `systemctl start keepalived` there",
            Self::NoPriority => "Give it a priority, or let it join as a witness instead",
            Self::Resource(problem) => &problem.advice(),
            Self::LookupFailed { .. } => "Check the name's records, and /etc/resolv.conf there",
            Self::LookupDiffers { .. } => "Compare /etc/hosts and /etc/resolv.conf on both nodes",
            Self::ServersIgnored { service, .. } => &format!(
                "Run `hamesh service remove {} SERVER` or `add` on a director",
                quote_operand(service)
            ),
            Self::ChecksBlocked(_) => {
                "Check its free ports and descriptors, and the check's source address or script"
            }
            Self::PathDegraded => {
                "Run `hamesh service list` on that node. Check its network path, and \
                 that the servers' firewalls and access lists admit it"
            }
            Self::AdvertsDiscarded { .. } => "Check that router's VRID and configuration",
            Self::IncompatibleRouter { mismatch, .. } => {
                &format!("To agree with that router, {}", mismatch_advice(*mismatch))
            }
            Self::AddressConflict { .. } => &format!(
                "Remove the address from that host, with {STOP_KEEPALIVED} if keepalived has \
                 added it. This problem ends 10 s after the last reply of that host"
            ),
            Self::ExternalMaster {
                has_holder: true, ..
            } => &format!(
                "The cluster also holds the VIP, so both may answer for it. If that router is \
                 keepalived, run {STOP_KEEPALIVED} there"
            ),
            Self::ExternalMaster { accepted: true, .. } => "The cluster leaves the VIP to it",
            Self::AddressesUnserved { .. } => {
                &format!("Give that router the same addresses, or run {STOP_KEEPALIVED} there")
            }
            Self::ExternalDirector(_) => {
                "Migrate that host, or stop the real server here until then"
            }
            Self::IpvsDisabled => "Start it without the flag to use IPVS",
            _ => return None,
        };

        Some(advice.to_owned())
    }

    /// The node that has the problem, if the check of the cluster has found it on that node.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the other problems belong to the node that reports them, or to the cluster"
    )]
    fn subject(&self) -> Option<&str> {
        match self {
            Self::RaftStopped { node, .. }
            | Self::NodeLagging(node)
            | Self::Drained(node)
            | Self::Unreachable { node, .. }
            | Self::DefinitionMismatch { node, .. } => Some(node),
            _ => None,
        }
    }

    /// See [`Problem::peers`].
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the other problems concern no connection"
    )]
    fn peers(&self) -> &[String] {
        match self {
            Self::NodeUnreachable { node, .. } => std::slice::from_ref(node),
            Self::Unreachable { reporters, .. } => reporters,
            Self::LeasePortBlocked { nodes, .. } | Self::LinkDown { nodes, .. } => nodes,
            _ => &[],
        }
    }

    /// See [`Problem::subcode`].
    fn subcode(&self) -> Option<Subcode> {
        let Self::TieBreakerDefect { defect, .. } = self else {
            return None;
        };

        Some(match defect {
            Defect::Silent => Subcode::Silent,
            Defect::OnDirector => Subcode::OnDirector,
            Defect::Gaps => Subcode::Gaps,
            Defect::Slow => Subcode::Slow,
            Defect::BeaconsLost => Subcode::BeaconsLost,
        })
    }

    /// Whether the problem never occurs without another one that states its cause. For the other
    /// kinds, that depends on the problems of all nodes; see `diagnosis::causes`.
    fn is_consequence(&self) -> bool {
        matches!(
            self,
            Self::NoFailureMargin { .. }
                | Self::NoFailover { .. }
                | Self::HolderCannotRenew(_)
                | Self::NoMeshAddress
                | Self::LeaseExpired
                | Self::NoLeaseQuorum { .. }
        )
    }

    /// Whether the problem puts a VRRP instance into FAULT.
    pub(super) fn is_fault(&self) -> bool {
        use ProblemKind::*;
        matches!(
            self,
            InterfaceDown { .. }
                | InterfaceMissing(_)
                | InterfaceUnusable { .. }
                | OffLan { .. }
                | SecondaryInterfaceDown(_)
                | OutOfService
                | OtherRole(_)
                | TrackerPending(_)
                | Tracker(TrackStatus { fault: true, .. })
        )
    }

    /// The text of the event that ends the problem.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the other problems are rare"
    )]
    pub(super) fn resolution(&self) -> String {
        match self {
            Self::NoLeader
            | Self::NoQuorum { .. }
            | Self::CutOff(_)
            | Self::SoleVoterAbsent { .. }
            | Self::NoMeshAddress
            | Self::AddressChanged => "has a quorum again".to_owned(),
            Self::NodeUnreachable { node, .. } => format!("reaches {node} again"),
            Self::LeasePortBlocked { nodes, .. } => {
                format!(
                    "no longer lacks a connection to the lease port of {}",
                    nodes.join(", ")
                )
            }
            Self::LinkDown { number, nodes, .. } => {
                format!("link {number} is no longer down for {}", nodes.join(", "))
            }
            Self::NoLeaseQuorum { .. } => "can renew leases again".to_owned(),
            Self::InterfaceDown { name, .. } | Self::SecondaryInterfaceDown(name) => {
                format!("interface {name} is no longer down")
            }
            Self::Tracker(TrackStatus {
                object,
                state: TrackState::Value(_),
                ..
            }) => {
                format!("{object} no longer has a failing value")
            }
            Self::Tracker(tracker) => format!("{} is no longer {}", tracker.object, tracker.state),
            Self::WaitingForPeer { peer, .. } | Self::NoTakeover { peer, .. } => {
                format!("no longer waits for {peer}")
            }
            Self::TieBreakerDefect {
                address,
                defect: Defect::Silent,
            } => format!("the tie-breaker {address} answers again"),
            Self::TieBreakerDefect { address, .. }
            | Self::TieBreakerUntested(address)
            | Self::TieBreakerSuspended(address) => {
                format!("the tie-breaker {address} has passed its test")
            }
            Self::PoweringOff(peer) => format!("no longer tries to power off {peer}"),
            Self::PathDegraded => {
                "no longer counts its path to the real servers as degraded".to_owned()
            }
            Self::OutOfService => "is back in service".to_owned(),
            _ => format!("no longer has this problem: {}", self.summary()),
        }
    }

    /// The message without the parts that change while the problem lasts.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the other messages do not change"
    )]
    pub(super) fn summary(&self) -> String {
        match self {
            Self::NoLeader
            | Self::NoQuorum { .. }
            | Self::CutOff(_)
            | Self::SoleVoterAbsent { .. }
            | Self::NoMeshAddress
            | Self::AddressChanged => "no quorum".to_owned(),
            Self::NodeUnreachable { node, .. } => format!("cannot reach {node}"),
            Self::DiskFailed(_) => "cannot write its Raft log".to_owned(),
            Self::TieBreakerDefect { address, defect } if *defect != Defect::Silent => {
                format!("the tie-breaker {address} fails its test")
            }
            Self::ChecksBlocked(_) => "cannot run health checks".to_owned(),
            Self::DiskSlow(_) => "its disk is slow".to_owned(),
            Self::NoTakeover { peer, .. } => format!("waits for {peer}"),
            Self::Tracker(TrackStatus {
                object,
                state: TrackState::Value(_),
                ..
            }) => {
                format!("{object} has a failing value")
            }
            Self::Tracker(tracker) => format!("{} is {}", tracker.object, tracker.state),
            Self::Resource(problem) => problem.summary(),
            Self::LookupFailed { service, name, .. } => {
                format!("cannot look up {name} for service.{service}")
            }
            Self::LookupDiffers { service, name, .. } => {
                format!("resolves {name} for service.{service} differently")
            }
            Self::AdvertsDiscarded { .. } => "discarding advertisements".to_owned(),
            Self::ExternalMaster {
                has_holder: true, ..
            } => "an external router and the cluster are both MASTER".to_owned(),
            Self::ExternalMaster {
                has_holder: false, ..
            } => "only an external router is MASTER".to_owned(),
            _ => self.to_string(),
        }
    }
}

fn describe_drained(count: usize) -> String {
    match count {
        0 => String::new(),
        _ => format!(", {count} drained or disabled"),
    }
}

/// Problems with the VIPs that they affect. Equal problems of several VIPs are merged.
#[derive(Default)]
pub(super) struct ProblemSet(BTreeMap<ProblemKey, ProblemEntry>);

/// The properties in which two problems must agree to be merged.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ProblemKey {
    message: String,
    subject: Option<String>,
    is_fault: bool,
    is_consequence: bool,
}

struct ProblemEntry {
    kind: ProblemKind,
    vips: BTreeSet<InstanceName>,
}

/// A [`Problem`] together with the [`ProblemKind`] from which it was built.
pub(super) struct Occurrence {
    pub(super) kind: ProblemKind,
    pub(super) problem: Problem,
}

impl ProblemSet {
    /// Adds a problem that concerns no particular VIP.
    pub(super) fn add(&mut self, kind: ProblemKind) {
        self.add_for([], kind);
    }

    /// Adds a problem that affects `vips`.
    pub(super) fn add_for(
        &mut self,
        vips: impl IntoIterator<Item = InstanceName>,
        kind: ProblemKind,
    ) {
        self.insert(vips, kind.is_consequence(), kind);
    }

    /// Adds a problem of `vip` that the problems of its nodes explain.
    pub(super) fn add_consequence(&mut self, vip: &str, kind: ProblemKind) {
        let is_consequence = true;
        self.insert([vip.to_owned()], is_consequence, kind);
    }

    fn insert(
        &mut self,
        vips: impl IntoIterator<Item = InstanceName>,
        is_consequence: bool,
        kind: ProblemKind,
    ) {
        let key = ProblemKey {
            message: kind.to_string(),
            subject: kind.subject().map(str::to_owned),
            is_fault: kind.is_fault(),
            is_consequence,
        };
        let entry = self.0.entry(key).or_insert(ProblemEntry {
            kind,
            vips: BTreeSet::new(),
        });
        entry.vips.extend(vips);
    }

    /// Returns the problems as those of `node`, or as those of the cluster if it is `None`.
    pub(super) fn problems(&self, node: Option<&str>) -> impl Iterator<Item = Problem> {
        self.0
            .iter()
            .map(move |(key, ProblemEntry { kind, vips })| {
                let (code, severity) = kind.code_and_severity();
                Problem {
                    code,
                    subcode: kind.subcode(),
                    severity,
                    node: kind.subject().or(node).map(str::to_owned),
                    vips: vips.iter().cloned().collect(),
                    fault: key.is_fault,
                    peers: kind.peers().to_vec(),
                    consequence: key.is_consequence,
                    message: key.message.clone(),
                    advice: kind.advice(vips.first().map_or("VIP", String::as_str)),
                }
            })
    }

    /// Returns one problem per [`ProblemKind::summary`]. If one script causes FAULT for one VIP and
    /// lowers the priority of another, the FAULT is returned.
    pub(super) fn by_summary(&self) -> impl Iterator<Item = Occurrence> {
        let mut found = BTreeMap::<String, Occurrence>::new();
        for (ProblemEntry { kind, .. }, problem) in self.0.values().zip(self.problems(None)) {
            let summary = kind.summary();
            let is_preferred = found
                .get(&summary)
                .is_none_or(|known| problem.fault && !known.problem.fault);
            if is_preferred {
                let occurrence = Occurrence {
                    kind: kind.clone(),
                    problem,
                };
                found.insert(summary, occurrence);
            }
        }

        found.into_values()
    }
}

impl Extend<ProblemKind> for ProblemSet {
    fn extend<I: IntoIterator<Item = ProblemKind>>(&mut self, kinds: I) {
        for kind in kinds {
            self.add(kind);
        }
    }
}

/// Reports the NAT services whose replies this host would drop, because IP forwarding is off.
///
/// Health checks do not reveal this, because their packets are not forwarded.
pub fn forwarding_problem(config: &Config) -> Option<ProblemKind> {
    let mut names: Vec<_> = Family::ALL
        .into_iter()
        .flat_map(|family| unforwarded_services(config, family))
        .collect();
    names.sort();
    names.dedup();
    if config.node.role != Role::Director || names.is_empty() {
        return None;
    }

    Some(ProblemKind::ForwardingDisabled(summarize_names(&names)))
}

/// The names of the services that use NAT in `family`, if IP forwarding is off for it.
pub fn unforwarded_services(config: &Config, family: Family) -> Vec<String> {
    if sysctl::is_forwarding_enabled(family) {
        return Vec::new();
    }

    let services = config.services.iter();
    services
        .filter(|(_, service)| service.uses_nat(family))
        .map(|(name, _)| name.clone())
        .collect()
}

/// Returns `: CAUSE`, or nothing while the cause is unknown.
fn format_cause(failure: &ConnectFailure) -> String {
    if failure.cause == FailureCause::TimedOut {
        String::new()
    } else {
        format!(": {}", failure.cause)
    }
}

fn format_time(time: &WallTime) -> humantime::Rfc3339Timestamp {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + *time)
}

fn format_drift(nodes_by_value: &BTreeMap<String, Vec<String>>) -> String {
    let values: Vec<_> = nodes_by_value
        .iter()
        .map(|(value, nodes)| format!("{value} on {}", nodes.join(", ")))
        .collect();
    values.join("; ")
}

/// Describes the addresses of a group. A routed group has VRID 0.
fn format_definition(definition: &GroupDefinition) -> String {
    let mut addresses: Vec<_> = definition.zones.iter().map(Zone::to_string).collect();
    for &address in &definition.addresses {
        if !definition.is_zoned(address) {
            addresses.push(address.to_string());
        }
    }

    match definition.vrid {
        0 => format!("host routes for {}", addresses.join(" ")),
        vrid => format!("VRID {vrid} with {}", addresses.join(" ")),
    }
}

fn format_tracker(tracker: &TrackStatus) -> String {
    let reason = tracker
        .reason
        .as_ref()
        .map(|reason| format!(" ({reason})"))
        .unwrap_or_default();
    let effect = if tracker.priority_delta < 0 {
        &format!(", priority {}", tracker.priority_delta)
    } else {
        ""
    };

    format!("{} is {}{reason}{effect}", tracker.object, tracker.state)
}
