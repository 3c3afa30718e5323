//! The gate's three nftables tables, and the optional kernel features that they use.

use netlink_packet_netfilter::NetfilterProtoFamily;

/// The name of the gate's table in each family.
pub const TABLE_NAME: &str = "hamesh";

/// One of the gate's tables, named after its nftables family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Table {
    /// Filters the kernel's ARP packets.
    Arp,
    /// Filters IPv4 and IPv6.
    Inet,
    /// Filters the frames of packet sockets and flowtables, which bypass the other two tables.
    Netdev,
}

impl Table {
    pub(super) const ALL: [Self; 3] = [Self::Arp, Self::Inet, Self::Netdev];

    pub(super) fn family(self) -> NetfilterProtoFamily {
        match self {
            Self::Arp => NetfilterProtoFamily::ARP,
            Self::Inet => NetfilterProtoFamily::Inet,
            Self::Netdev => NetfilterProtoFamily::NetDev,
        }
    }
}

/// The optional kernel features that the gate uses.
///
/// They are detected by trial: the installation starts with [`Self::all`], and retries without each
/// feature that the kernel rejects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct KernelFeatures {
    /// Linux 6.9: a table can be protected from other processes and still outlive its owner.
    pub(super) persistent: bool,
    /// Linux 5.16: the egress hook, which sees frames from packet sockets.
    pub(super) egress: bool,
    /// Linux 6.16: a chain can name a missing interface, and is attached when it appears.
    pub(super) missing_interfaces: bool,
    /// `CONFIG_NFT_CT`: mesh packets can be exempted from source NAT.
    pub(super) notrack: bool,
    /// `CONFIG_IP_ROUTE_CLASSID`: the egress chain can skip routed packets, which the `inet` table
    /// has checked.
    pub(super) route_match: bool,
    /// `CONFIG_CGROUP_NET_CLASSID`: a rule can match the packets of a socket that no process has
    /// open, because it was closed or has not been accepted yet.
    pub(super) socket_class: bool,
}

impl KernelFeatures {
    /// The features to try first. An adopted gate must keep its value of `persistent`.
    pub(super) fn all(persistent: bool) -> Self {
        Self {
            persistent,
            egress: true,
            missing_interfaces: true,
            notrack: true,
            route_match: true,
            socket_class: true,
        }
    }
}
