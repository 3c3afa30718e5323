//! The conditions that `hamesh status` reports to the operator, with their messages.

use super::host_check::Finding;
use crate::config::{Config, Diagnostic, RealServerConfig};
use crate::director::DirectorWarning;
use crate::kernel::{KernelError, sysctl};
use crate::model::address::Mac;
use crate::model::ipvs::Forwarding;
use crate::track::TrackStatus;
use crate::vrrp::advert::Discard;
use crate::vrrp::neighbour::format_mac;
use hamesh_raft::command::{Family, GroupDefinition, GroupName, Role, WallTime};
use serde::{Serialize, Serializer};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

/// Nodes are identified by name. A `section` is `vip.NAME` or `sync.NAME`.
#[derive(Debug, thiserror::Error)]
pub enum Warning {
    #[error(
        "{node}: Raft has stopped, so the node cannot vote: {cause}. Check its disk and restart hamesh there. If \
         the error persists, rejoin the node"
    )]
    RaftStopped { node: String, cause: String },
    #[error("refused a clone of {node} at {address}. Stop hamesh on that machine and erase its data directory")]
    CloneRefused { node: String, address: SocketAddr },
    #[error("no leader has been elected yet. If this lasts more than a few seconds, check the voters' logs")]
    NoLeader,
    #[error(
        "no quorum: this node reaches {} of {voters} voters and cannot renew leases. Start or reconnect {}",
        voters - unreachable.len(), unreachable.join(", ")
    )]
    NoQuorum { voters: usize, unreachable: Vec<String> },
    #[error("unreachable voters: {}. Check that hamesh runs there and that UDP is not blocked", .0.join(", "))]
    VotersUnreachable(Vec<String>),
    #[error("the lease port is blocked between this node and {}. Open UDP {port} in both directions", nodes.join(", "))]
    LeasePortBlocked { nodes: Vec<String>, port: u16 },
    #[error(
        "fewer than 3 voters: the failure of one voter takes all VIPs down. Add a director or a witness with \
         `hamesh token` and `hamesh join`"
    )]
    TooFewVoters,
    #[error("{0} is drained. Run `hamesh node undrain {0}` to return it to service")]
    Drained(String),
    #[error("this node's certificate expires at {}. See the log for renewal errors", format_time(.0))]
    CertificateExpiring(WallTime),
    #[error("this node's certificate expired at {}. Run `hamesh node remove` and join it again", format_time(.0))]
    CertificateExpired(WallTime),
    #[error("the CA certificate is valid until {} and cannot be renewed. Migrate to a new cluster", format_time(.0))]
    CaExpiring(WallTime),
    #[error("node.role differs from the role that this node joined with ({0}). Rejoin the node to change its role")]
    RoleMismatch(Role),
    #[error("this node's identity and its Raft state belong to different cluster epochs")]
    EpochMismatch,
    #[error("configuration files differ: {setting} is {}", format_drift(nodes_by_value))]
    ConfigDrift { setting: String, nodes_by_value: BTreeMap<String, Vec<String>> },
    #[error("{section} has no holder. Check why its candidates are ineligible")]
    NoHolder { section: String },
    #[error(
        "vip.{local}: {holder} holds {address} under the name {remote}, so this node cannot take over. Use the same \
         name on all nodes"
    )]
    NameMismatch { local: String, remote: GroupName, holder: String, address: IpAddr },
    #[error(
        "{section}: {node} cannot take over, because it has VRID {} with {:?} and the holder has VRID {} with {:?}. \
         Make the configurations equal and reload",
        candidate.vrid, candidate.addresses, holder.vrid, holder.addresses
    )]
    DefinitionMismatch { section: String, node: String, candidate: GroupDefinition, holder: GroupDefinition },
    #[error(
        "vip.{vip}{}: the holder {holder} is unreachable on the LAN from {standby}, which reaches {} on {interface}. \
         Check the switch ports and VLANs of both. If clients can reach only {standby}, run \
         `hamesh vip move {vip} --to {standby}`",
        if *other_vips > 0 { format!(" and {other_vips} more") } else { String::new() },
        if *isolated { "no other host either" } else { "other hosts" }
    )]
    HolderUnreachable {
        vip: GroupName,
        other_vips: usize,
        holder: String,
        standby: String,
        interface: String,
        isolated: bool,
    },
    #[error("vip.{0}: {1}")]
    Instance(GroupName, InstanceWarning),
    #[error("THE GATE IS OFF: the VIPs of this node are not fenced")]
    GateDisabled,
    #[error("Linux before 6.9 lets other processes flush the gate. hamesh restores it only while it is running")]
    GateFlushable,
    #[error("Linux before 5.16 cannot gate gratuitous ARP and NDP. hamesh checks the lease before sending them")]
    AnnouncementsNotGated,
    #[error("started with --no-ipvs: this node balances no traffic. Start it without the flag to use IPVS")]
    IpvsDisabled,
    #[error("IPVS does not match the configuration: {0}")]
    Ipvs(Arc<KernelError>),
    #[error(
        "service.{0} uses NAT, but IP forwarding is disabled. Set the sysctl net.ipv4.ip_forward or \
         net.ipv6.conf.all.forwarding to 1"
    )]
    ForwardingDisabled(String),
    #[error("{0}")]
    Director(DirectorWarning),
    #[error("{0}")]
    Config(Diagnostic),
    #[error("{0}")]
    Host(Finding),
}

/// A problem with one VRRP instance on the local node.
#[derive(Debug, thiserror::Error)]
pub enum InstanceWarning {
    #[error("SERVED WITHOUT A LEASE (quorum_loss = \"vrrp\"), so split brain is possible. Restore the quorum")]
    Unfenced,
    #[error(
        "interface {name} is down or has no {} address: FAULT on this node",
        if *family == Family::V6 { "link-local IPv6" } else { "IPv4" }
    )]
    InterfaceDown { name: String, family: Family },
    #[error("interface {0} does not exist: FAULT on this node")]
    InterfaceMissing(String),
    #[error("secondary interface {0} is down or does not exist: FAULT on this node")]
    SecondaryInterfaceDown(String),
    #[error("{}", format_tracker(.0))]
    Tracker(TrackStatus),
    #[error("cannot remove {0} of its addresses from this node. The gate blocks their traffic")]
    RemovalFailed(usize),
    #[error("discarding advertisements from {sender}: {reason}. Check that router's VRID and configuration")]
    AdvertsDiscarded { sender: IpAddr, reason: Discard },
    #[error("CONFLICT: the host with MAC {} also uses {address}. Remove the address from that host", format_mac(*mac))]
    AddressConflict { mac: Mac, address: IpAddr },
    #[error(
        "the unfenced external router {sender} advertises priority {priority}. {}{}",
        if *has_holder { "FOREIGN MASTER: the cluster also holds the VIP" } else { "The cluster leaves the VIP to it" },
        if *accepted { "" } else { " (ignored in elections: not in legacy_peers)" }
    )]
    ExternalMaster { sender: IpAddr, priority: u8, has_holder: bool, accepted: bool },
}

impl Serialize for Warning {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// Finds NAT services whose replies this host would drop. Health checks miss this, because they are not forwarded.
pub fn forwarding_warnings(config: &Config) -> impl Iterator<Item = Warning> {
    let is_affected = |server: &RealServerConfig| {
        server.forwarding == Forwarding::Nat && !sysctl::is_forwarding_enabled(Family::of(server.address.ip()))
    };
    let affected = config.services.iter().filter(move |(_, service)| service.servers.iter().any(is_affected));
    affected.map(|(name, _)| Warning::ForwardingDisabled(name.clone()))
}

fn format_time(time: &WallTime) -> humantime::Rfc3339Timestamp {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + *time)
}

fn format_drift(nodes_by_value: &BTreeMap<String, Vec<String>>) -> String {
    Vec::from_iter(nodes_by_value.iter().map(|(value, nodes)| format!("{value} on {}", nodes.join(", ")))).join("; ")
}

fn format_tracker(tracker: &TrackStatus) -> String {
    let reason = tracker.reason.as_ref().map(|reason| format!(" ({reason})")).unwrap_or_default();
    let effect = if tracker.fault { "FAULT" } else { &format!("priority {}", tracker.priority_delta) };
    format!("{} is {}{reason}: {effect} on this node", tracker.object, tracker.state)
}
