//! The outputs of the director.
//!
//! The director performs no I/O, so it describes each effect as an [`Action`]. Changes to the gate
//! and the lease record are [`FenceOp`]s, which the caller performs synchronously. Slow kernel work
//! is an [`Operation`], whose result returns later as an event.

use super::lan::peer_links::PeerLinkState;
use hamesh_config::{Config, UpDownDelays};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::message::Message;
use hamesh_fencing::record::LeaseRecord;
use hamesh_model::InstanceName;
use hamesh_model::address::{Interface, Mac, Vip};
use hamesh_model::event::{self, LeaseEvent};
use hamesh_model::ipvs::ServiceGroup;
use hamesh_model::route::Routing;
use hamesh_state::address::Family;
use hamesh_state::command::{Command, FencingToken, GroupDefinition, GroupName, NodeId};
use hamesh_vrrp::address_lists::AddressLists;
use hamesh_vrrp::advert::IpHeader;
use hamesh_vrrp::lan::reachability::Probe;
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

/// An effect for the caller to perform. Actions must be performed in order.
#[derive(Clone, Debug)]
pub enum Action {
    /// Change the gate or the lease record, and call `Director::complete_fence` before polling
    /// again.
    Fence(FenceOp),
    /// Start a slow kernel operation, and report its result with `Event::Completed`.
    Start(OperationId, Operation),
    /// Remove the IPVS services of these groups.
    DisableServices(Vec<ServiceGroup>),
    /// Report the state of each of these interfaces with `Event::Link`, now and after every change.
    WatchLinks(LinkWatchSet),
    /// Close the sockets on this interface.
    CloseSockets(String),

    /// Send a VRRP advertisement.
    Advertise(Advertisement),
    /// Send gratuitous ARP or unsolicited neighbour advertisements.
    Announce(Announcement),
    /// Send an ARP packet that makes the hosts learn the MAC address of an external router.
    Redirect(Redirection),
    /// Send an ARP request or a neighbour solicitation.
    Probe {
        /// The outgoing interface.
        interface: String,
        /// The sender's MAC address.
        mac: Mac,
        /// The sender's IP address.
        source: IpAddr,
        /// The host to probe.
        target: Probe,
    },
    /// Check whether the suspected MAC address belongs to this host. If it does not,
    /// reply with `Event::Conflict`.
    VerifyConflict(SuspectedConflict),
    /// List the hosts to probe on each LAN, and reply with `Event::Scanned`.
    ScanNeighbours,
    /// Send the probe of the last `Event::SearchProbe`.
    AllowSearchProbe,

    /// Send a lease message to these nodes, which may include this one.
    Send(BTreeSet<NodeId>, Message),
    /// Propose a command to the Raft leader. The director retries until it sees the effect.
    Propose(Command),
    /// Gossip the link state of an instance, or retract it with `None`.
    Publish(InstanceName, Option<PeerLinkState>),
    /// Refresh and restore addresses until this time, as after a [`FenceOp::Arm`]. The gate does
    /// not change.
    AllowRefresh(LeaseInstant),

    /// Deliver a state change to scripts, FIFOs and mail.
    Notify(event::Event),
    /// Inform the notifier, which delivers MASTER notifications only under a valid lease.
    LeaseChanged(LeaseEvent),
    /// See [`hamesh_fencing::holder::Action::ReportStoppedClocks`].
    ReportStoppedClocks,
    /// Store the address lists that each instance advertises or has learned, for the next run.
    SaveAddressLists(BTreeMap<InstanceName, AddressLists>),
    /// Store which LANs this director is not on, for the next run and across a reboot.
    SaveOffLan(OffLanVips),
    /// The result of the oldest unanswered `Event::Reload`.
    ReloadFinished(Result<(), ReloadError>),
    /// The response to `Event::Stop`, and the last action.
    Stopped {
        /// True if nothing is left on the host that the gate has to block.
        remove_gate: bool,
    },
}

/// The VIPs whose LAN this director is not connected to.
///
/// The key is the lowest VIP of a VRRP instance, and the value is a director that is on its LAN.
pub type OffLanVips = BTreeMap<IpAddr, NodeId>;

/// A synchronous change to the gate or the lease record.
#[derive(Clone, Debug)]
pub enum FenceOp {
    /// Replace the lease record, or delete it.
    WriteRecord(Option<LeaseRecord>),
    /// Pass the traffic of open groups until this deadline.
    Arm(LeaseInstant),
    /// Open these groups in one transaction.
    Open(Vec<Hold>),
    /// Close these groups in one transaction.
    Close(Vec<Hold>),
    /// Close all groups and cancel the deadline.
    CloseAll,
    /// Change the addresses of an open group without interrupting those that remain.
    Amend {
        /// The definitions that are open now.
        before: Vec<GroupDefinition>,
        /// Their replacements.
        after: Hold,
    },
    /// Guard the addresses and interfaces of exactly these configurations.
    Configure(Vec<Arc<Config>>),
    /// Attach the gate to interfaces that have appeared, and detach it from those that are gone.
    RefreshInterfaces,
    /// Drop packets for these addresses even while their group is open. This implements Accept_Mode
    /// (RFC 9568 section 6.1).
    SetNoAccept(Vec<IpAddr>),
    /// Let the other directors use this host as a real server.
    SetDirectorMacs(DirectorMacs),
}

/// The MAC addresses from which other directors forward packets to a real server on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirectorMacs {
    /// The addresses that this process has learned, in ascending order.
    pub known: Vec<Mac>,
    /// Whether every director has reported. Until then, the gate also keeps its present addresses,
    /// which may come from the previous process.
    pub is_complete: bool,
}

/// A group's entry in the gate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hold {
    /// The group.
    pub group: GroupName,
    /// The fencing token of the group's lease.
    pub token: FencingToken,
    /// One definition per instance.
    pub definitions: Vec<GroupDefinition>,
}

/// Matches an [`Operation`] with its result. Identifiers are not reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OperationId(pub u64);

/// A kernel operation that may take longer than a lease renewal can wait.
///
/// Operations on addresses, routes and devices must take effect in the order in which they were
/// started.
#[derive(Clone, Debug)]
pub enum Operation {
    /// Program the IPVS services of these groups.
    EnableServices(Vec<ServiceGroup>),
    /// Send the IPVS connections of these groups to the other directors. A failure is not reported.
    ReplayConnections(Vec<ServiceGroup>),
    /// Remove all IPVS services and stop the synchronization daemons.
    ShutDownIpvs,
    /// Add or update the addresses with this lifetime, then add the routes.
    ///
    /// The operation fails only if the kernel rejects all addresses. If it rejects some, report
    /// them with `Event::Rejections` before the result. Rejected routes are tolerated.
    AddAddresses(AddressSet, Duration),
    /// Remove the routes, then the addresses. Missing ones are ignored.
    RemoveAddresses(AddressSet),
    /// Extend the lifetime of these addresses in the background, for as long as the lease is valid.
    RefreshAddresses(Vec<Placement>, Duration),
    /// Stop refreshing these addresses, and let any other route to their subnets take precedence.
    ///
    /// With a duration, the IPv4 addresses remain for that long. Otherwise they may expire within
    /// a second.
    RetireAddresses(Vec<Placement>, Option<Duration>),
    /// Add any of these addresses and routes that are missing, with this lifetime, unless the lease
    /// has expired.
    RestoreAddresses(AddressSet, Duration),
    /// Abort TCP connections. This must not delay any other operation. A failure is not reported.
    ResetConnections(Reset),
    /// Replace the local routes that make this host a real server for other directors.
    SetLocalRoutes(Vec<IpAddr>),
    /// Create a virtual MAC device, unless it exists. A new device is down.
    CreateVmac {
        /// The name of the device.
        name: String,
        /// The underlying interface.
        parent: Interface,
        /// The virtual router's MAC address.
        mac: Mac,
    },
    /// Delete a virtual MAC device, if it exists.
    DeleteVmac(String),
    /// Open or replace the sockets on an interface. A virtual MAC device is also brought up.
    OpenLink(Interface, LinkSpec),
}

/// The TCP connections of an [`Operation::ResetConnections`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reset {
    /// Which of the connections of `vips` are meant.
    pub scope: ResetScope,
    /// The addresses, each with the index of its interface.
    pub vips: BTreeSet<(IpAddr, u32)>,
    /// The endpoints of the IPVS services, whose connections can survive a move. Port 0 stands for
    /// all ports.
    pub spared: BTreeSet<SocketAddr>,
    /// Those of `vips` that a closed gate covers. The kernel sends an IPv4 reset only from an
    /// assigned address, so one that has expired may be assigned for the duration of the operation.
    pub gated: BTreeSet<IpAddr>,
}

/// The part of a VIP's connections that one [`Reset`] ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResetScope {
    /// On the former holder: those with other hosts.
    RemoteClients,
    /// On the former holder, after the address has gone: all that remain, with both their ends.
    Remaining,
    /// On the new holder: those that its own programs had opened to the former holder.
    StaleClients,
}

/// Why a [`FenceOp`] or an [`Operation`] failed. The director only reports the cause.
#[derive(Clone, Debug, thiserror::Error)]
#[error(transparent)]
pub struct HostError(Arc<dyn Error + Send + Sync>);

impl HostError {
    /// Wraps the cause.
    pub fn new(cause: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self(cause.into().into())
    }
}

/// The progress of a change to the host that can take several [`Operation`]s.
pub(super) enum HostProgress {
    /// The change has neither succeeded nor failed yet.
    Pending,
    Complete,
    Failed(HostError),
}

/// Why a reload was rejected. The running configuration stays in effect.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ReloadError {
    /// The gate still has to guard the configuration before the current one.
    #[error("the previous reload is still removing addresses; retry later")]
    CleanupPending,
    /// The kernel did not respond in time.
    #[error("timed out while preparing the interfaces and the gate; check the log and retry")]
    Timeout,
    /// The node is shutting down.
    #[error("hamesh is stopping")]
    Stopping,
    /// A socket could not be opened, or the gate could not be changed.
    #[error(transparent)]
    Host(HostError),
}

/// Addresses on one interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    /// The interface.
    pub interface: Interface,
    /// The addresses.
    pub vips: Vec<Vip>,
}

impl Placement {
    /// Each address, with the index of the interface.
    pub(super) fn indexed_vips(&self) -> impl Iterator<Item = (IpAddr, u32)> {
        let vips = self.vips.iter();
        vips.map(|vip| (vip.address, self.interface.index))
    }
}

/// Addresses, and the routes and rules that depend on them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressSet {
    /// The addresses. No entry is empty.
    pub placements: Vec<Placement>,
    /// The routes and rules, one entry per instance that has any.
    pub routing: Vec<Routing>,
}

impl AddressSet {
    pub(super) fn is_empty(&self) -> bool {
        self.placements.is_empty() && self.routing.is_empty()
    }
}

/// The sockets and settings that an interface needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LinkSpec {
    /// Set if this is a virtual MAC device that hamesh creates. The sockets of such a
    /// device only send.
    pub vmac: Option<VmacSpec>,
    /// The families of its VIPs and its VRRP instances.
    pub families: BTreeSet<Family>,
    /// The families of the [tie-breakers](crate::LanScan::tie_breaker_lans) on its LAN.
    pub tie_breaker_families: BTreeSet<Family>,
    /// The multicast groups of its VRRP instances. Each of their families needs a VRRP socket.
    pub multicast_groups: BTreeSet<IpAddr>,
    /// True if an instance uses the IPsec authentication header.
    pub ah: bool,
    /// True if ARP must be restricted to the interface's own addresses.
    pub localnode: bool,
}

impl LinkSpec {
    /// The families that need an ARP or NDP socket.
    pub fn neighbour_families(&self) -> impl Iterator<Item = Family> {
        self.families.union(&self.tie_breaker_families).copied()
    }
}

/// The settings of a virtual MAC device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VmacSpec {
    /// The name of the underlying interface.
    pub parent: String,
    /// The virtual router's MAC address.
    pub mac: Mac,
}

/// The interfaces to monitor.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LinkWatchSet {
    /// The names of the interfaces.
    pub names: BTreeSet<String>,
    /// Addresses that do not count as an interface's own.
    pub vips: BTreeSet<IpAddr>,
    /// How long a carrier change must last before it is reported.
    pub delays: BTreeMap<String, UpDownDelays>,
}

/// An outgoing VRRP packet.
#[derive(Clone, Debug)]
pub struct Advertisement {
    /// The outgoing interface.
    pub interface: String,
    /// The source, destination and TTL of the IP packet.
    pub header: IpHeader,
    /// True if `bytes` is a complete IPv4 packet with an authentication header.
    pub ah: bool,
    /// The VRRP message.
    pub bytes: Vec<u8>,
}

/// A burst of gratuitous ARP packets or unsolicited neighbour advertisements.
#[derive(Clone, Debug)]
pub struct Announcement {
    /// The outgoing interface.
    pub interface: String,
    /// The MAC address to announce.
    pub mac: Mac,
    /// At least one address, all of the same family.
    pub addresses: Vec<IpAddr>,
    /// The Router flag of RFC 4861 section 4.4.
    pub router: bool,
    /// How many times each address is announced; at least 1.
    pub rounds: u8,
    /// The pause after each packet.
    pub interval: Duration,
    /// Bursts with a pause and the same queue name are sent one after the other.
    pub queue: String,
}

/// An ARP packet for a VIP that this director leaves to an external router.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Redirection {
    /// The outgoing interface.
    pub interface: String,
    /// The MAC address of that interface.
    pub sender: Mac,
    /// The VIP.
    pub address: Ipv4Addr,
    /// The MAC address of that router, if it is known.
    pub owner: Option<Mac>,
}

/// An unknown MAC address that answered for a VIP of a MASTER instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SuspectedConflict {
    /// The instance.
    pub instance: InstanceName,
    /// The VIP.
    pub address: IpAddr,
    /// The unknown MAC address.
    pub mac: Mac,
    /// When its packet was received.
    pub received_at: LeaseInstant,
}
