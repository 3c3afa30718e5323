//! Virtual services, real servers and their statistics.

use crate::InstanceName;
use derive_more::{AddAssign, Display};
use hamesh_state::address::Family;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;
use utoipa::ToSchema;

/// The schedulers in Linux. Each is a kernel module named `ip_vs_NAME`.
pub const SCHEDULERS: [&str; 14] = [
    "rr", "wrr", "lc", "wlc", "lblc", "lblcr", "dh", "sh", "mh", "sed", "nq", "fo", "ovf", "twos",
];

/// The name of the Maglev scheduler.
pub const MAGLEV: &str = "mh";

/// The largest weight or connection threshold. The kernel stores both in an `int`.
pub const MAX_WEIGHT: u32 = i32::MAX.cast_unsigned();

/// All services, each with its servers.
pub type Table = BTreeMap<ServiceKey, Service>;

/// The services to program for each group while it is enabled.
pub type DesiredServices = BTreeMap<ServiceGroup, Table>;

/// A set of services that are programmed and removed together.
#[derive(Clone, Debug, Display, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServiceGroup {
    /// The services of a VRRP instance, which run on its holder.
    #[display("vip.{_0}")]
    Instance(InstanceName),
    /// The services that belong to no instance, which run on every director with a valid lease.
    #[display("standalone services")]
    Standalone,
}

impl From<&str> for ServiceGroup {
    fn from(instance: &str) -> Self {
        Self::Instance(instance.to_owned())
    }
}

/// The part of the kernel's table that hamesh manages. Other services are left unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scope {
    /// Includes every service on these addresses.
    pub addresses: BTreeSet<IpAddr>,
    /// Includes these individual services.
    pub keys: BTreeSet<ServiceKey>,
}

impl Scope {
    /// Whether the service is in this scope.
    pub fn contains(&self, key: &ServiceKey) -> bool {
        if self.keys.contains(key) {
            return true;
        }

        match key {
            ServiceKey::Address(_, endpoint) => self.addresses.contains(&endpoint.ip),
            ServiceKey::Mark(..) => false,
        }
    }

    /// Returns the scope that covers both.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        Self {
            addresses: &self.addresses | &other.addresses,
            keys: &self.keys | &other.keys,
        }
    }
}

/// Identifies a virtual service by the packets that it matches. Displayed as in `ipvsadm -Ln`.
#[derive(
    Clone, Copy, Debug, Display, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub enum ServiceKey {
    /// Matches protocol, address and port. Port 0 matches all remaining ports and requires
    /// persistence.
    #[display("{_0} {_1}")]
    Address(Protocol, Endpoint),
    /// Matches a firewall mark, regardless of the destination.
    #[display("FWM {_0}{}", if matches!(_1, Family::V6) { " IPv6" } else { "" })]
    Mark(NonZeroU32, Family),
}

impl ServiceKey {
    /// The family of the service's clients.
    pub fn family(&self) -> Family {
        match self {
            Self::Address(_, endpoint) => endpoint.family(),
            Self::Mark(_, family) => *family,
        }
    }
}

/// A transport protocol supported by IPVS, with its IP protocol number.
#[derive(
    Clone,
    Copy,
    Debug,
    Display,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
)]
#[display(rename_all = "UPPERCASE")]
pub enum Protocol {
    /// TCP.
    #[default]
    Tcp = 6,
    /// UDP.
    Udp = 17,
    /// SCTP.
    Sctp = 132,
}

/// An address and a port. Unlike [`SocketAddr`], it has no IPv6 flow label or scope ID.
#[derive(
    Clone, Copy, Debug, Display, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[display("{}", SocketAddr::new(*ip, *port))]
pub struct Endpoint {
    /// IPv4 or IPv6.
    pub ip: IpAddr,
    /// 0 is valid only in wildcard-port and firewall-mark services.
    pub port: u16,
}

impl Endpoint {
    /// The family of the address.
    pub fn family(&self) -> Family {
        Family::of(self.ip)
    }
}

impl From<SocketAddr> for Endpoint {
    fn from(address: SocketAddr) -> Self {
        Self {
            ip: address.ip(),
            port: address.port(),
        }
    }
}

/// A virtual service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    /// The scheduling options.
    pub settings: Settings,
    /// The real servers. They are reference-counted, so that the desired table and the copy of the
    /// kernel's table can share equal maps.
    pub servers: Arc<BTreeMap<Endpoint, RealServer>>,
    /// The order of the servers, for the `mh` scheduler. A copy of the kernel's table has it for
    /// every `mh` service. In a desired table, `None` accepts any layout.
    pub layout: Option<MaglevLayout>,
    /// The clients to move to other servers. The kernel does not store this, so it is set only
    /// in a desired table.
    pub eviction: Eviction,
}

impl Service {
    /// Creates a service that accepts any [`MaglevLayout`].
    pub fn new(settings: Settings, servers: BTreeMap<Endpoint, RealServer>) -> Self {
        Self {
            settings,
            servers: Arc::new(servers),
            layout: None,
            eviction: Eviction::default(),
        }
    }

    /// Returns the servers for modification. Copies them first if another service shares them.
    pub fn servers_mut(&mut self) -> &mut BTreeMap<Endpoint, RealServer> {
        Arc::make_mut(&mut self.servers)
    }

    /// Frees this service's copy of the servers if `other` has equal ones.
    pub fn share_servers(&mut self, other: &Self) {
        if self.servers == other.servers {
            self.servers = other.servers.clone();
        }
    }
}

/// Determines which clients must leave the servers that take no new connections.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Eviction {
    /// Whether removing a server also ends its flows, which a UDP client would
    /// otherwise keep using.
    pub expires_flows: bool,
    /// In a persistent service, the servers that have weight 0 because they failed. Their clients
    /// must leave.
    pub failed_servers: BTreeSet<Endpoint>,
    /// Whether the service is persistent and has a healthy server that was given weight 0. Its
    /// clients must stay.
    pub has_drained_server: bool,
    /// Whether the service is persistent and has a server with weight 0 that is out of use. Its
    /// clients should leave, but its connections must continue.
    pub has_unused_server: bool,
}

/// The servers of an `mh` service in the order of their addition, each with its last non-zero
/// weight.
///
/// Linux fills the Maglev lookup table (Eisenbud et al., NSDI 2016, section 3.4) by giving the
/// servers turns in the reverse of this order. A server with weight 0 keeps the turns of its last
/// non-zero weight. Two kernels with the same servers and weights therefore select the same server
/// for every client only if their layouts are equal too. See `ip_vs_mh_populate` in
/// `net/netfilter/ipvs/ip_vs_mh.c`, and `__ip_vs_update_dest` in `ip_vs_ctl.c`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MaglevLayout(pub Vec<MaglevEntry>);

impl MaglevLayout {
    /// Appends a server, as the kernel does.
    pub(super) fn add(&mut self, endpoint: Endpoint, weight: u32) {
        self.0.push(MaglevEntry {
            endpoint,
            last_weight: weight,
        });
    }

    /// Records a change of weight. Weight 0 leaves the layout unchanged.
    pub(super) fn set_weight(&mut self, endpoint: Endpoint, weight: u32) {
        if weight == 0 {
            return;
        }

        if let Some(entry) = self.0.iter_mut().find(|entry| entry.endpoint == endpoint) {
            entry.last_weight = weight;
        }
    }

    pub(super) fn remove(&mut self, endpoint: Endpoint) {
        self.0.retain(|entry| entry.endpoint != endpoint);
    }

    /// Fills in the unknown weights of a layout that was read from the kernel, from `previous`.
    pub fn restore_weights(&mut self, previous: &Self) {
        for entry in &mut self.0 {
            if entry.last_weight == 0
                && let Some(known) = previous
                    .0
                    .iter()
                    .find(|known| known.endpoint == entry.endpoint)
            {
                entry.last_weight = known.last_weight;
            }
        }
    }
}

/// A server in a [`MaglevLayout`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MaglevEntry {
    /// The server.
    pub endpoint: Endpoint,
    /// The server's last non-zero weight. It is 0 if there was none, or if it is unknown because
    /// the kernel reports only the current weight.
    pub last_weight: u32,
}

/// The scheduling options of a virtual service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The scheduler's name, usually one of [`SCHEDULERS`]. At most 15 characters.
    pub scheduler: String,
    /// Scheduler-specific flags.
    pub flags: SchedulerFlags,
    /// Schedules each UDP datagram independently.
    pub one_packet: bool,
    /// Client affinity.
    pub persistence: Option<Persistence>,
}

impl Settings {
    /// Creates settings without flags or persistence.
    pub fn new(scheduler: &str) -> Self {
        Self {
            scheduler: scheduler.to_owned(),
            flags: SchedulerFlags::default(),
            one_packet: false,
            persistence: None,
        }
    }
}

/// Whether [`SchedulerFlags::first`] makes `scheduler` skip a server with weight 0. Without it, that
/// scheduler refuses the clients of such a server.
pub fn has_fallback_flag(scheduler: &str) -> bool {
    ["sh", MAGLEV].contains(&scheduler)
}

/// The flags of `ipvsadm --sched-flags`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SchedulerFlags {
    /// `flag-1`. For `sh` and `mh`: falls back to another server if the selected one has weight 0.
    pub first: bool,
    /// `flag-2`. For `sh` and `mh`: includes the source port in the hash.
    pub second: bool,
    /// `flag-3`.
    pub third: bool,
}

/// Sends all connections of a client to the same real server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Persistence {
    /// How long the affinity lasts after the last connection, in whole seconds. At least 1.
    pub timeout: Duration,
    /// Groups clients by network.
    pub granularity: Granularity,
    /// A persistence engine that identifies clients by payload instead of address. Linux only has
    /// `sip`.
    pub engine: Option<String>,
}

/// The size of the network whose hosts count as one persistent client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Granularity {
    /// An IPv4 netmask.
    Netmask(Ipv4Addr),
    /// An IPv6 prefix length, 1 to 128.
    Prefix(u8),
}

impl Granularity {
    /// Treats every address as a separate client.
    pub fn single_address(family: Family) -> Self {
        match family {
            Family::V4 => Self::Netmask(Ipv4Addr::BROADCAST),
            Family::V6 => Self::Prefix(128),
        }
    }
}

/// The settings of a real server within one service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RealServer {
    /// The forwarding method.
    pub forwarding: Forwarding,
    /// The relative share of connections, at most [`MAX_WEIGHT`]. A server with weight 0 keeps its
    /// connections but receives no new ones.
    pub weight: u32,
    /// The connection count at which the server stops receiving new connections. 0 means unlimited.
    pub upper_threshold: u32,
    /// The count below which it receives them again. 0 means three quarters of `upper_threshold`.
    pub lower_threshold: u32,
}

impl RealServer {
    /// Creates a server without connection thresholds.
    pub fn new(forwarding: Forwarding, weight: u32) -> Self {
        Self {
            forwarding,
            weight,
            upper_threshold: 0,
            lower_threshold: 0,
        }
    }
}

/// How packets are forwarded to a real server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Forwarding {
    /// Translates the destination address and port. Replies must return through the director.
    Nat,
    /// Rewrites only the MAC address. The server must be on the director's LAN and accept the VIP.
    Direct,
    /// Encapsulates the packet. The server must accept the VIP.
    Tunnel(Tunnel),
    /// An unknown method read from the kernel.
    Other(u8),
}

/// The encapsulation of tunnelled packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Tunnel {
    /// IP in IP, for any combination of IPv4 and IPv6.
    Ipip,
    /// Generic UDP Encapsulation. Requires Linux 5.2.
    Gue {
        /// The destination port, 1 to 65535.
        port: u16,
        /// The UDP checksum mode.
        checksum: Checksum,
    },
    /// Generic Routing Encapsulation. Requires Linux 5.3.
    Gre {
        /// The GRE checksum mode.
        checksum: Checksum,
    },
}

/// The checksum in a tunnel's outer header.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Checksum {
    /// No outer checksum.
    #[default]
    None,
    /// A checksum over the whole packet.
    Full,
    /// Remote checksum offload. GUE only.
    Remote,
}

/// Counters since a service or server was added. The kernel updates them every two seconds.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, AddAssign, Serialize, Deserialize, ToSchema,
)]
pub struct Traffic {
    /// Connections scheduled.
    pub connections: u64,
    /// Packets from clients.
    pub packets_in: u64,
    /// Packets to clients. Only NAT replies pass through the director.
    pub packets_out: u64,
    /// Bytes from clients.
    pub bytes_in: u64,
    /// Bytes to clients.
    pub bytes_out: u64,
}

/// The current connections of a real server.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, AddAssign, Serialize, Deserialize, ToSchema,
)]
pub struct Connections {
    /// Established.
    pub active: u32,
    /// In any other state.
    pub inactive: u32,
    /// Clients bound to it by persistence.
    pub persistent: u32,
}

/// The counters of one configured service on one node, summed over its addresses and marks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ServiceCounters {
    /// When the node read the counters from the kernel, in milliseconds since the Unix epoch.
    pub read_at_ms: u64,
    /// The totals since the service was programmed.
    pub traffic: Traffic,
    /// The established connections of all real servers.
    pub active_connections: u64,
}

/// The statistics of every service in a table.
pub type TableStats = BTreeMap<ServiceKey, ServiceStats>;

/// The statistics of a service and its real servers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceStats {
    /// The total, including servers that have been removed.
    pub traffic: Traffic,
    /// The current servers, sorted by endpoint. A map would take twice the memory.
    servers: Vec<ServerStats>,
}

impl ServiceStats {
    /// Combines the total of a service with the statistics of its current servers, in any order.
    pub fn new(traffic: Traffic, mut servers: Vec<ServerStats>) -> Self {
        servers.sort_unstable_by_key(|server| server.endpoint);
        Self { traffic, servers }
    }

    /// The statistics of a server, or `None` if it is not in the service.
    pub fn server(&self, endpoint: Endpoint) -> Option<ServerStats> {
        let index = self
            .servers
            .binary_search_by_key(&endpoint, |server| server.endpoint)
            .ok()?;
        self.servers.get(index).copied()
    }

    /// The established connections of all servers.
    pub fn active_connections(&self) -> u64 {
        self.servers
            .iter()
            .map(|server| u64::from(server.connections.active))
            .sum()
    }
}

/// The statistics of one real server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerStats {
    /// The server.
    pub endpoint: Endpoint,
    /// Its current connections.
    pub connections: Connections,
    /// Its traffic since it was added.
    pub traffic: Traffic,
}
