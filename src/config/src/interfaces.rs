//! The addresses of the host's interfaces, and the selection of a VIP's interface from them.

use ipnet::IpNet;
use nix::sys::socket::SockaddrStorage;
use serde::{Deserialize, Serialize};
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

/// Returns the first interface whose subnet contains one of `vips`. An assigned VIP does not count
/// as a subnet.
pub fn find_interface<'a>(addresses: &'a [InterfaceAddress], vips: &[IpAddr]) -> Option<&'a str> {
    let mut fixed = addresses
        .iter()
        .filter(|own| !vips.contains(&own.address.addr()));
    fixed
        .find(|own| vips.iter().any(|vip| own.address.contains(vip)))
        .map(|own| own.interface.as_str())
}

/// Lists the addresses in the kernel's order, without loopback and IPv6 link-local addresses.
pub(super) fn list_addresses() -> Vec<InterfaceAddress> {
    let ip = |address: SockaddrStorage| {
        let v4 = address.as_sockaddr_in().map(|v4| IpAddr::from(v4.ip()));
        v4.or_else(|| address.as_sockaddr_in6().map(|v6| v6.ip().into()))
    };
    let Ok(entries) = nix::ifaddrs::getifaddrs() else {
        return Vec::new();
    };

    let addresses = entries.filter_map(|entry| {
        let address = IpNet::with_netmask(ip(entry.address?)?, ip(entry.netmask?)?).ok()?;
        // An IPv4 address is listed under its label, such as `eth0:1`.
        let interface = entry.interface_name.split(':').next()?.to_owned();
        Some(InterfaceAddress { interface, address })
    });

    let is_routable = |ip: IpAddr| {
        !ip.is_loopback() && !matches!(ip, IpAddr::V6(v6) if v6.is_unicast_link_local())
    };
    addresses
        .filter(|own| is_routable(own.address.addr()))
        .collect()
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
