//! The state of a network interface.

use super::address::{Interface, Mac, NO_PREFIX_ROUTE, Vip};
use hamesh_state::address::Family;
use ipnet::IpNet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The name of the loopback interface.
pub const LOOPBACK: &str = "lo";

/// A snapshot of a network interface. The address fields exclude VIPs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Link {
    /// Its index and name.
    pub interface: Interface,
    /// Its hardware address, if that is six bytes long.
    pub mac: Option<Mac>,
    /// Whether it is up and has carrier.
    pub up: bool,
    /// Its first IPv4 address.
    pub primary_v4: Option<Ipv4Addr>,
    /// Its first link-local IPv6 address.
    pub link_local_v6: Option<Ipv6Addr>,
    /// All its usable addresses.
    pub own_addresses: Vec<IpAddr>,
    /// The networks of those addresses.
    pub networks: Vec<IpNet>,
    /// Whether IPv6 forwarding is enabled. Sets the router flag in neighbour advertisements.
    pub forwards_ipv6: bool,
}

impl Link {
    /// The state of an interface that does not exist. Its index is 0, which Linux never assigns.
    pub fn absent(name: &str) -> Self {
        Self {
            interface: Interface {
                index: 0,
                name: name.to_owned(),
            },
            ..Self::default()
        }
    }

    /// The source address of VRRP advertisements (RFC 9568 sections 5.1.1.1 and 5.1.2.1).
    pub fn primary_address(&self, family: Family) -> Option<IpAddr> {
        match family {
            Family::V4 => self.primary_v4.map(IpAddr::V4),
            Family::V6 => self.link_local_v6.map(IpAddr::V6),
        }
    }

    /// The source address of a search for a host that uses `target`.
    pub fn probe_source(&self, target: IpAddr) -> Option<IpAddr> {
        // Prefer the target's subnet, because a host may ignore a request from outside it.
        for (address, network) in self.own_addresses.iter().zip(&self.networks) {
            if network.contains(&target) {
                return Some(*address);
            }
        }

        // ARP also works without a source address (RFC 5227 section 2.1.1).
        self.primary_address(Family::of(target))
            .or_else(|| target.is_ipv4().then_some(Ipv4Addr::UNSPECIFIED.into()))
    }

    /// Whether `address` is in one of the interface's subnets. The link-local subnet, which every
    /// link has, does not count.
    pub fn is_in_subnet(&self, address: IpAddr) -> bool {
        if matches!(address, IpAddr::V6(ip) if ip.is_unicast_link_local()) {
            return false;
        }

        self.networks
            .iter()
            .any(|network| network.contains(&address))
    }

    /// Sets `noprefixroute` on an IPv6 `vip` if the interface has another address in its network.
    ///
    /// Otherwise both addresses would share one prefix route, which would expire with the VIP.
    pub fn without_duplicate_route(&self, mut vip: Vip) -> Vip {
        if vip.address.is_ipv6() && self.networks.contains(&vip.network()) {
            vip.attributes.flags |= NO_PREFIX_ROUTE;
        }
        vip
    }
}
