//! The addresses of the host's interfaces, and the selection of a VIP's interface from them.

use hamesh_model::address::{Mac, is_ipv6_link_local};
use ipnet::IpNet;
use nix::sys::socket::SockaddrStorage;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The value of `vip.NAME.interface` that lets each node select its own interface.
pub const AUTO_INTERFACE: &str = "auto";

/// An address on one of the host's interfaces.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InterfaceAddress {
    /// The interface name.
    pub interface: String,
    /// The address and its prefix length.
    pub address: IpNet,
}

impl InterfaceAddress {
    /// Whether the subnet has room for only two hosts, as that of a cable to a router does.
    pub fn is_point_to_point(&self) -> bool {
        const HOST_BITS: u8 = 2;
        self.address.max_prefix_len() - self.address.prefix_len() <= HOST_BITS
    }
}

/// Returns the first interface whose subnet contains one of `vips`.
///
/// The VIPs themselves are skipped, so that the result does not depend on where they are assigned.
pub fn find_interface<'a>(addresses: &'a [InterfaceAddress], vips: &[IpAddr]) -> Option<&'a str> {
    for InterfaceAddress { interface, address } in addresses {
        let is_vip = vips.contains(&address.addr());
        if !is_vip && vips.iter().any(|vip| address.contains(vip)) {
            return Some(interface);
        }
    }

    None
}

/// Lists the addresses in the kernel's order, without loopback and IPv6 link-local addresses.
pub(super) fn list_addresses() -> Vec<InterfaceAddress> {
    let Ok(entries) = nix::ifaddrs::getifaddrs() else {
        return Vec::new();
    };

    entries
        .filter_map(convert_entry)
        .filter(|entry| is_routable(entry.address.addr()))
        .collect()
}

/// Lists the MAC address of each interface that has one.
pub(super) fn list_macs() -> BTreeMap<String, Mac> {
    let mut macs = BTreeMap::new();
    for entry in nix::ifaddrs::getifaddrs().into_iter().flatten() {
        if let Some(mac) = entry.address.and_then(|it| it.as_link_addr()?.addr())
            && mac != Mac::default()
        {
            macs.insert(entry.interface_name, mac);
        }
    }
    macs
}

/// Converts an entry of getifaddrs(3). Returns `None` unless it has an IP address and a netmask.
fn convert_entry(entry: nix::ifaddrs::InterfaceAddress) -> Option<InterfaceAddress> {
    let ip = to_ip(entry.address?)?;
    let netmask = to_ip(entry.netmask?)?;
    let address = IpNet::with_netmask(ip, netmask).ok()?;

    // An IPv4 address is listed under its label, such as `eth0:1`.
    let interface = entry.interface_name.split(':').next()?.to_owned();
    Some(InterfaceAddress { interface, address })
}

fn to_ip(address: SockaddrStorage) -> Option<IpAddr> {
    if let Some(v4) = address.as_sockaddr_in() {
        return Some(v4.ip().into());
    }

    Some(address.as_sockaddr_in6()?.ip().into())
}

fn is_routable(ip: IpAddr) -> bool {
    !ip.is_loopback() && !is_ipv6_link_local(ip)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interface_is_selected_by_its_fixed_addresses() {
        let addresses = [
            ("eth0", "172.16.0.11/24"),
            ("vrrp.51", "10.0.0.100/24"),
            ("eth1", "10.0.0.11/24"),
        ]
        .map(|(name, address)| InterfaceAddress {
            interface: name.into(),
            address: address.parse().unwrap(),
        });
        assert_eq!(
            find_interface(&addresses, &["10.0.0.100".parse().unwrap()]),
            Some("eth1")
        );
        assert_eq!(
            find_interface(&addresses, &["192.0.2.10".parse().unwrap()]),
            None
        );
    }
}
