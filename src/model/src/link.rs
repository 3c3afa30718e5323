//! The state of a network interface.

use super::address::{Interface, Mac, NO_PREFIX_ROUTE, Vip, is_ipv6_link_local};
use hamesh_state::address::Family;
use ipnet::IpNet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The name of the loopback interface.
pub const LOOPBACK: &str = "lo";
/// Worse than any metric that a network manager chooses. Only a retired address has a worse one.
const VIRTUAL_MAC_METRIC: u32 = u32::MAX - 1;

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

    /// Keeps the route of a `vip` on a virtual MAC device from replacing this parent's route to the LAN.
    ///
    /// The host's own packets would otherwise leave with the virtual MAC address, and the parent would
    /// ignore ARP requests for its own address. No metric outweighs a longer prefix, so that route is
    /// omitted. If the device `has_gateways` that need one, the VIP gets the prefix of the LAN.
    pub fn behind_own_route(&self, mut vip: Vip, has_gateways: bool) -> Vip {
        let network = vip.network();
        let has_route = network.prefix_len() < network.max_prefix_len();
        if !has_route || is_ipv6_link_local(vip.address) {
            return vip;
        }

        for own in &self.networks {
            if network.contains(own) {
                vip.attributes.route_metric = VIRTUAL_MAC_METRIC;
            } else if own.contains(&network) && has_gateways {
                vip.prefix_len = vip.prefix_len.min(own.prefix_len());
                vip.attributes.route_metric = VIRTUAL_MAC_METRIC;
            } else if own.contains(&network) {
                vip.attributes.flags |= NO_PREFIX_ROUTE;
            }
        }
        vip
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_of_a_virtual_mac_yields_only_to_an_overlapping_lan() {
        let parent = Link {
            networks: ["10.0.0.0/24", "fd00::/64", "fe80::/64"]
                .map(|it| it.parse().unwrap())
                .into(),
            ..Link::default()
        };

        for (vip, has_gateways, expected) in [
            ("10.0.0.100/24", true, (24, VIRTUAL_MAC_METRIC, 0)),
            ("fd00::100/64", false, (64, VIRTUAL_MAC_METRIC, 0)),
            ("10.0.0.100/25", false, (25, 0, NO_PREFIX_ROUTE)),
            ("10.0.0.100/25", true, (24, VIRTUAL_MAC_METRIC, 0)),
            ("fd00::100/112", true, (64, VIRTUAL_MAC_METRIC, 0)),
            ("10.0.0.100/32", false, (32, 0, 0)),
            ("10.8.0.100/24", false, (24, 0, 0)),
            ("fe80::100/64", false, (64, 0, 0)),
        ] {
            let net: IpNet = vip.parse().unwrap();
            let Vip {
                prefix_len,
                attributes,
                ..
            } = parent.behind_own_route(net.into(), has_gateways);
            assert_eq!(
                (prefix_len, attributes.route_metric, attributes.flags),
                expected,
                "{vip}"
            );
        }
    }
}
