//! Chooses the mesh links of a host that runs keepalived.

use super::host::{Detected, Host, Overrides};
use anyhow::Result;
use hamesh_config::{Config, InstanceConfig, InterfaceAddress};
use hamesh_mesh::join::JoinToken;
use std::net::IpAddr;

/// As [`Host::detect_links`], for a host whose keepalived runs `config`.
pub fn detect(
    mut host: Host,
    config: &Config,
    overrides: &Overrides,
    token: Option<&JoinToken>,
) -> Result<Detected> {
    let transient = list_transient_addresses(&host, config);
    let lan = || find_lan(&host, config, &transient).map(str::to_owned);
    let overrides = Overrides {
        interface: overrides.interface.clone().or_else(lan),
        ..overrides.clone()
    };

    let mut interfaces = config.instances.values().map(|it| it.interface.as_str());
    if let Some(cable) = interfaces.find(|name| may_be_direct_cable(&host, config, name)) {
        host.assume_shared(cable);
    }
    host.detect_links(&overrides, &transient, token)
}

/// Whether the VRRP `interface` may lead only to the other director.
pub fn may_be_direct_cable(host: &Host, config: &Config, interface: &str) -> bool {
    let has_vips = vip_interfaces(config).any(|name| name == interface);
    let is_for_two = has_only_point_to_point_addresses(host, interface);
    (!has_vips || is_for_two) && host.routed_interface() != Some(interface)
}

fn has_only_point_to_point_addresses(host: &Host, interface: &str) -> bool {
    let mut addresses = host.addresses_on(interface).peekable();
    addresses.peek().is_some() && addresses.all(InterfaceAddress::is_point_to_point)
}

/// The interfaces that have VIPs, or a virtual MAC device with VIPs.
fn vip_interfaces(config: &Config) -> impl Iterator<Item = &str> {
    let instances = config.instances.values();
    instances.flat_map(|it| it.entries().map(|entry| it.lan_interface_of(entry)))
}

/// Returns the interface for the first link. Every later member must reach it, including a witness.
fn find_lan<'a>(host: &'a Host, config: &'a Config, transient: &[IpAddr]) -> Option<&'a str> {
    let has_own_address = |name: &&str| {
        let mut addresses = host.addresses_on(name);
        addresses.any(|own| !transient.contains(&own.address.addr()))
    };
    let vrrp_interfaces = || config.instances.values().map(|it| it.interface.as_str());
    let lans = vrrp_interfaces()
        .chain(vip_interfaces(config))
        .filter(|name| !may_be_direct_cable(host, config, name));

    let routed = host.routed_interface();
    let routed_lan = routed.filter(|name| !has_only_point_to_point_addresses(host, name));
    lans.chain(routed_lan)
        .chain(vrrp_interfaces())
        .find(has_own_address)
}

/// The addresses that disappear while neither daemon runs: VIPs, static addresses, and those that
/// DHCP or autoconfiguration has given to a virtual MAC device.
fn list_transient_addresses(host: &Host, config: &Config) -> Vec<IpAddr> {
    let statics = config.statics.addresses.values().flatten();
    let macvlans = config.instances.values().flat_map(InstanceConfig::macvlans);
    let on_macvlans = macvlans.flat_map(|macvlan| host.addresses_on(macvlan.name));

    let mut addresses = Vec::from_iter(config.vips());
    addresses.extend(statics.map(|vip| vip.address));
    addresses.extend(on_macvlans.map(|own| own.address.addr()));
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::host::tests::host_with;
    use hamesh_config::{ClusterConfig, NodeConfig};
    use std::net::SocketAddr;

    const CABLE: (&str, &str) = ("cable", "192.168.9.1/24");
    const LAN: (&str, &str) = ("lan", "10.0.0.11/24");
    const OFFICE: (&str, &str) = ("office", "172.16.0.11/24");
    const UPLINK: (&str, &str) = ("uplink", "203.0.113.2/30");
    const ON_CABLE: &str = "interface = 'cable'\naddresses = ['10.0.0.100/24 dev lan']";

    fn load(keys: &str) -> Config {
        let node = NodeConfig::new("lb1", SocketAddr::from(([10, 0, 0, 11], 7112)));
        let file = ClusterConfig::from_toml(&format!("[vip.main]\nvrid = 51\n{keys}")).unwrap();
        file.resolve(&node).unwrap()
    }

    /// The addresses of the links of a first node.
    fn links(keys: &str, addresses: &[(&str, &str)], route_source: Option<&str>) -> Vec<String> {
        let host = host_with(addresses, route_source);
        let detected = detect(host, &load(keys), &Overrides::default(), None).unwrap();

        let links = [detected.listen].into_iter().chain(detected.second_link);
        links.map(|link| link.ip().to_string()).collect()
    }

    #[test]
    fn direct_cable_is_the_second_link_beside_any_lan() {
        assert_eq!(
            links(ON_CABLE, &[CABLE, OFFICE, LAN], Some("172.16.0.11")),
            ["10.0.0.11", "192.168.9.1"]
        );
        assert_eq!(
            links(ON_CABLE, &[CABLE, OFFICE], Some("172.16.0.11")),
            ["172.16.0.11", "192.168.9.1"]
        );
    }

    #[test]
    fn direct_cable_is_the_only_link_without_a_lan() {
        assert_eq!(
            links(ON_CABLE, &[UPLINK, CABLE], Some("203.0.113.2")),
            ["192.168.9.1"]
        );
    }

    #[test]
    fn vrrp_interface_with_the_default_route_is_no_cable() {
        let links = links(ON_CABLE, &[LAN, CABLE], Some("192.168.9.1"));
        assert_eq!(links[0], "192.168.9.1");
    }

    #[test]
    fn address_on_a_virtual_mac_device_is_transient() {
        let config = load("interface = 'lan'\nvirtual_mac = 'vmac'\naddresses = ['10.0.0.100/24']");
        let host = host_with(&[LAN, ("vmac", "169.254.7.7/16")], None);

        let expected: [IpAddr; 2] = [[10, 0, 0, 100].into(), [169, 254, 7, 7].into()];
        assert_eq!(list_transient_addresses(&host, &config), expected);
    }
}
