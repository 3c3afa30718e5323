//! Detects a node's name, address and interface.

use anyhow::{Context, Result, ensure};
use clap::builder::NonEmptyStringValueParser;
use hamesh_config::{Disk, FileSource, InterfaceAddress, find_interface};
use hamesh_kernel::socket::LanSearch;
use hamesh_mesh::join::JoinToken;
use hamesh_model::address::Mac;
use hamesh_state::address::Family;
use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::Path;

/// The mesh port of a node whose address is detected, or given without a port.
pub const DEFAULT_PORT: u16 = 7112;
/// A documentation address (RFC 5737), which normally matches only the default route.
const DISTANT_PEER: SocketAddr =
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(203, 0, 113, 254)), DEFAULT_PORT);

/// Values that replace the detected ones. The doc comments are the `--help` texts.
#[derive(Clone, Default, clap::Args)]
pub struct Overrides {
    /// The name of this node. Defaults to the short host name.
    #[arg(long, value_name = "NAME")]
    pub node_name: Option<String>,
    /// The address at which the other nodes reach this one. Detected by default; the default port
    /// is 7112.
    #[arg(long, value_name = "IP[:PORT]", value_parser = parse_address)]
    pub address: Option<SocketAddr>,
    /// This node's interface on the LAN of the VIPs. Defaults to the interface in their subnet.
    #[arg(long, value_name = "NAME")]
    pub interface: Option<String>,
    /// The rack or other failure domain of this node. Defaults to the subnet of its address.
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    pub rack: Option<String>,
}

/// Parses `IP[:PORT]`.
pub fn parse_address(text: &str) -> Result<SocketAddr, &'static str> {
    let address = text
        .parse()
        .or_else(|_| text.parse().map(|ip| SocketAddr::new(ip, DEFAULT_PORT)));
    address.map_err(
        |_| "expected an address such as 192.0.2.11, 192.0.2.11:7112 or [2001:db8::11]:7112",
    )
}

/// The properties of the host that detection uses.
pub struct Host {
    name: String,
    addresses: Vec<InterfaceAddress>,
    /// The source address of packets to the cluster, or for the first node that of the default
    /// route.
    route_source: Option<IpAddr>,
    /// The addresses of the cluster's members. Empty for the first node.
    members: Vec<IpAddr>,
    /// Whether the node joins an existing cluster, rather than being its first node.
    is_joining: bool,
    /// The interface that the second link prefers.
    shared_interface: Option<String>,
}

/// The result of [`Host::detect`].
#[derive(Debug, PartialEq, Eq)]
pub struct Detected {
    pub name: String,
    pub listen: SocketAddr,
    /// The address of a second mesh link.
    pub second_link: Option<SocketAddr>,
    /// The interface on the LAN of the VIPs, or else the one that has `listen`.
    pub interface: String,
    pub rack: Option<String>,
}

impl Host {
    /// Reads the host's name, addresses and routes, without sending any packet. `members` are the
    /// addresses in the join token, and are empty for the first node.
    pub fn inspect(members: &[SocketAddr]) -> Self {
        let peers = if members.is_empty() {
            &[DISTANT_PEER]
        } else {
            members
        };

        Self {
            name: Disk.short_host_name(),
            addresses: Disk.interface_addresses(),
            route_source: peers.iter().find_map(|peer| source_address(*peer)),
            members: members.iter().map(SocketAddr::ip).collect(),
            is_joining: !members.is_empty(),
            shared_interface: None,
        }
    }

    /// Makes the detection prefer `interface` for the second link, because the other hosts share it.
    pub fn assume_shared(&mut self, interface: &str) {
        self.shared_interface = Some(interface.to_owned());
    }

    /// The addresses of `interface`.
    pub fn addresses_on(&self, interface: &str) -> impl Iterator<Item = &InterfaceAddress> {
        let addresses = self.addresses.iter();
        addresses.filter(move |own| own.interface == interface)
    }

    /// The interface of the route to the cluster, or for the first node that of the default route.
    pub fn routed_interface(&self) -> Option<&str> {
        self.interface_with(self.route_source?)
    }

    /// Makes the detection select `address`, at which the other nodes expect this host.
    pub fn select(&mut self, address: IpAddr) {
        self.route_source = Some(address);
        self.is_joining = true;
    }

    /// Returns the interface that has `address`.
    pub fn interface_with(&self, address: IpAddr) -> Option<&str> {
        self.addresses
            .iter()
            .find(|own| own.address.addr() == address)
            .map(|own| own.interface.as_str())
    }

    /// Returns the interface whose subnet contains one of `vips`.
    pub fn interface_for(&self, vips: &[IpAddr]) -> Option<&str> {
        find_interface(&self.addresses, vips)
    }

    /// Probes the LAN of `interface`, and returns one of `targets` for which a reply arrives. Needs
    /// `CAP_NET_RAW`.
    ///
    /// Only the address families that the interface has are probed.
    pub fn find_responder(
        &self,
        interface: &str,
        targets: &[IpAddr],
    ) -> io::Result<Option<(IpAddr, Mac)>> {
        for family in Family::ALL {
            let mut own = self.addresses_on(interface).map(|own| own.address.addr());
            let Some(source) = own.find(|own| Family::of(*own) == family) else {
                continue;
            };

            let targets = targets
                .iter()
                .copied()
                .filter(|target| Family::of(*target) == family)
                .collect();
            let responder = LanSearch::new(interface, source).find_responder(&targets)?;
            if responder.is_some() {
                return Ok(responder);
            }
        }

        Ok(None)
    }

    /// Detects the values that `overrides` leaves open.
    ///
    /// The first node listens on the LAN of `vips`, and a joining node on the source address of its
    /// route to the cluster. `vips` are never selected as the node's address.
    pub fn detect(&self, overrides: &Overrides, vips: &[IpAddr]) -> Result<Detected> {
        let lan = overrides
            .interface
            .as_deref()
            .or_else(|| self.interface_for(vips));
        let listen = match overrides.address {
            Some(address) => address,
            None => SocketAddr::new(self.select_address(lan, vips)?, DEFAULT_PORT),
        };

        let own_interface = self.interface_with(listen.ip()).with_context(|| {
            format!(
                "{} is not on an interface of this host. Pass one of its addresses with --address",
                listen.ip()
            )
        })?;

        let name = match &overrides.node_name {
            Some(name) => name.clone(),
            None => node_name(&self.name)?,
        };

        Ok(Detected {
            name,
            listen,
            second_link: None,
            interface: lan.unwrap_or(own_interface).to_owned(),
            rack: overrides
                .rack
                .clone()
                .or_else(|| self.default_rack(listen.ip())),
        })
    }

    /// Returns the subnet of this host's `address`, unless it has no room for another node.
    fn default_rack(&self, address: IpAddr) -> Option<String> {
        let mut addresses = self.addresses.iter();
        let own = addresses.find(|own| own.address.addr() == address)?;
        (!own.is_point_to_point()).then(|| own.address.trunc().to_string())
    }

    /// As [`Self::detect`], with a second mesh link if the host has one and the address was not
    /// given.
    ///
    /// A joining node uses the second link of the director that has issued `token`, if that answers
    /// a probe.
    pub fn detect_links(
        &self,
        overrides: &Overrides,
        vips: &[IpAddr],
        token: Option<&JoinToken>,
    ) -> Result<Detected> {
        let detected = self.detect(overrides, vips)?;
        if overrides.address.is_some() {
            return Ok(detected);
        }

        let second = self.select_second_link(detected.listen.ip(), vips, token);
        Ok(Detected {
            second_link: second.map(|own| SocketAddr::new(own.address.addr(), DEFAULT_PORT)),
            ..detected
        })
    }

    /// Chooses an address for a second mesh link, on another network than `first`.
    fn select_second_link(
        &self,
        first: IpAddr,
        vips: &[IpAddr],
        token: Option<&JoinToken>,
    ) -> Option<&InterfaceAddress> {
        let mut candidates = self.other_networks(first, vips);
        let Some(token) = token else {
            let is_shared =
                |own: &InterfaceAddress| Some(&own.interface) == self.shared_interface.as_ref();
            let is_internal =
                |own: &InterfaceAddress| is_private(own.address.addr()) && is_wired(&own.interface);
            return candidates
                .filter(|own| is_shared(own) || is_internal(own))
                .min_by_key(|own| !is_shared(own));
        };

        let director = token.second_link()?;
        candidates.find(|own| {
            own.address.contains(&director)
                && matches!(
                    self.find_responder(&own.interface, &[director]),
                    Ok(Some(_))
                )
        })
    }

    /// The fixed addresses that share neither an interface nor a subnet with `first`.
    fn other_networks(
        &self,
        first: IpAddr,
        vips: &[IpAddr],
    ) -> impl Iterator<Item = &InterfaceAddress> {
        let interface = self.interface_with(first);
        self.addresses.iter().filter(move |own| {
            let is_separate =
                Some(own.interface.as_str()) != interface && !own.address.contains(&first);
            let has_subnet = own.address.prefix_len() < own.address.max_prefix_len();
            is_separate && has_subnet && !vips.contains(&own.address.addr())
        })
    }

    /// Returns the source address of the route, or this host's own address in its place if the
    /// kernel prefers one of `vips`. It prefers the newest IPv6 address, and any on a virtual MAC.
    fn find_routed_address(&self, lan: Option<&str>, vips: &[IpAddr]) -> Option<IpAddr> {
        let source = self.route_source?;
        if !vips.contains(&source) {
            return Some(source);
        }

        let mut fixed: Vec<_> = self.addresses.iter().collect();
        fixed.retain(|own| {
            let address = own.address.addr();
            !vips.contains(&address) && Family::of(address) == Family::of(source)
        });

        let in_subnet_of = |other: &IpAddr| fixed.iter().find(|own| own.address.contains(other));
        let on_interface = |name: &str| fixed.iter().find(|own| own.interface == name);
        let own = self
            .members
            .iter()
            .chain([&source])
            .find_map(in_subnet_of)
            .or_else(|| on_interface(self.interface_with(source)?))
            .or_else(|| on_interface(lan?))?;
        Some(own.address.addr())
    }

    /// Chooses the node's mesh address. The first node prefers an address on the interface `lan`,
    /// then the source address of the default route, then the host's only address.
    fn select_address(&self, lan: Option<&str>, vips: &[IpAddr]) -> Result<IpAddr> {
        let routed = self.find_routed_address(lan, vips);
        if self.is_joining {
            let source = self.route_source.context(
                "this host has no route to the cluster. Check its network, or pass --address",
            )?;
            return routed.with_context(|| {
                format!(
                    "this host reaches the cluster only from the VIP {source}. Pass an address of \
                     its own with --address"
                )
            });
        }

        let fixed: Vec<_> = self
            .addresses
            .iter()
            .filter(|own| !vips.contains(&own.address.addr()))
            .collect();
        let only_address = match fixed.as_slice() {
            [own] => Some(own.address.addr()),
            _ => None,
        };

        // IPv4 is preferred because the first IPv6 address of an interface is often a temporary
        // one.
        let on_lan = fixed
            .iter()
            .filter(|own| Some(own.interface.as_str()) == lan)
            .min_by_key(|own| {
                let shares_vip_subnet = vips.iter().any(|vip| own.address.contains(vip));
                (own.address.addr().is_ipv6(), !shares_vip_subnet)
            });

        let selected = on_lan
            .map(|own| own.address.addr())
            .or(routed)
            .or(only_address);
        selected.context("cannot detect this node's address. Pass it with --address")
    }
}

/// Whether `address` is in a private range. Only such an address becomes a second link without the
/// operator listing it.
fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_private() || address.is_link_local(),
        IpAddr::V6(address) => address.is_unique_local(),
    }
}

/// Whether `interface` looks like a connected physical link. This excludes tunnels, interfaces
/// without a carrier, and bridges, which usually lead only to containers.
fn is_wired(interface: &str) -> bool {
    let mut entries = getifaddrs()
        .into_iter()
        .flatten()
        .filter(|entry| entry.interface_name == interface);
    let is_connected = entries.any(|entry| {
        entry.flags.contains(InterfaceFlags::IFF_RUNNING)
            && !entry
                .flags
                .intersects(InterfaceFlags::IFF_NOARP | InterfaceFlags::IFF_POINTOPOINT)
    });

    let bridge = Path::new("/sys/class/net").join(interface).join("bridge");
    is_connected && !bridge.exists()
}

/// The address from which this host would send to `peer`, or `None` if it has no route. Connecting
/// a UDP socket finds that out without sending a packet.
pub fn source_address(peer: SocketAddr) -> Option<IpAddr> {
    let any = Family::of(peer.ip()).unspecified();
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(peer).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Turns a host name into a DNS label.
fn node_name(host_name: &str) -> Result<String> {
    let label = host_name
        .to_ascii_lowercase()
        .replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    let label = label.trim_matches('-');
    ensure!(
        !label.is_empty(),
        "the host name `{host_name}` is not usable as a node name. Pass one with --node-name"
    );

    Ok(label.to_owned())
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    const ADDRESSES: [(&str, &str); 5] = [
        ("eth0", "172.16.0.11/24"),
        ("eth1", "10.0.0.100/24"),
        ("eth1", "2001:db8::11/64"),
        ("eth1", "10.9.0.11/24"),
        ("eth1", "10.0.0.11/24"),
    ];

    fn host(route_source: Option<&str>, is_joining: bool) -> Host {
        Host {
            is_joining,
            ..host_with(&ADDRESSES, route_source)
        }
    }

    /// A first node whose `addresses` are given with their interfaces.
    pub fn host_with(addresses: &[(&str, &str)], route_source: Option<&str>) -> Host {
        let addresses = addresses.iter().map(|(name, address)| InterfaceAddress {
            interface: (*name).into(),
            address: address.parse().unwrap(),
        });
        Host {
            name: "LB_1".into(),
            addresses: addresses.collect(),
            route_source: route_source.map(|source| source.parse().unwrap()),
            members: Vec::new(),
            is_joining: false,
            shared_interface: None,
        }
    }

    fn detect(host: &Host, overrides: &Overrides, vip: &str) -> String {
        match host.detect(overrides, &[vip.parse().unwrap()]) {
            Ok(Detected {
                name,
                listen,
                interface,
                ..
            }) => format!("{name} {listen} {interface}"),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn first_node_listens_in_the_subnet_of_the_vip() {
        let host = host(Some("172.16.0.11"), false);
        assert_eq!(
            detect(&host, &Overrides::default(), "10.0.0.100"),
            "lb-1 10.0.0.11:7112 eth1"
        );
    }

    #[test]
    fn joining_node_replaces_a_vip_that_the_kernel_prefers() {
        let select = |addresses: &[(&str, &str)], vip: &str, member: &str| {
            let host = Host {
                members: vec![member.parse().unwrap()],
                is_joining: true,
                ..host_with(addresses, Some(vip))
            };
            detect(&host, &Overrides::default(), vip)
        };

        let ipv6 = [
            ("eth0", "10.0.0.11/24"),
            ("eth0", "fd00::100/64"),
            ("eth0", "fd00::11/64"),
        ];
        assert_eq!(
            select(&ipv6, "fd00::100", "fd00::12"),
            "lb-1 [fd00::11]:7112 eth0"
        );
        assert!(select(&ipv6[..2], "fd00::100", "fd00::12").contains("only from the VIP"));

        let on_vmac = [
            ("eth0", "10.9.0.11/24"),
            ("eth0", "10.0.0.11/24"),
            ("vrrp.51", "10.0.0.100/24"),
        ];
        assert_eq!(
            select(&on_vmac, "10.0.0.100", "10.0.0.12"),
            "lb-1 10.0.0.11:7112 eth0"
        );
        assert_eq!(
            select(&on_vmac, "10.0.0.100", "192.0.2.12"),
            "lb-1 10.0.0.11:7112 eth0"
        );

        let other_subnet = [("eth0", "2001:db8::100/64"), ("eth0", "fd00::11/64")];
        assert_eq!(
            select(&other_subnet, "2001:db8::100", "fd05::12"),
            "lb-1 [fd00::11]:7112 eth0"
        );
    }

    #[test]
    fn vip_outside_all_subnets_uses_the_default_route() {
        let overrides = Overrides::default();
        assert_eq!(
            detect(&host(Some("172.16.0.11"), false), &overrides, "192.0.2.10"),
            "lb-1 172.16.0.11:7112 eth0"
        );
        assert!(detect(&host(None, false), &overrides, "192.0.2.10").contains("--address"));
    }

    #[test]
    fn joining_node_listens_on_its_route_to_the_cluster() {
        let overrides = Overrides::default();
        assert_eq!(
            detect(&host(Some("172.16.0.11"), true), &overrides, "10.0.0.100"),
            "lb-1 172.16.0.11:7112 eth1"
        );
        assert!(
            detect(&host(None, true), &overrides, "10.0.0.100").contains("no route to the cluster")
        );
    }

    #[test]
    fn second_link_has_an_interface_and_a_subnet_of_its_own() {
        let host = host(None, false);
        let others = |first: &str| {
            let vips = ["10.0.0.100".parse().unwrap()];

            host.other_networks(first.parse().unwrap(), &vips)
                .map(|own| own.address.to_string())
                .collect::<Vec<_>>()
        };
        assert_eq!(others("10.0.0.11"), ["172.16.0.11/24"]);
        assert_eq!(
            others("172.16.0.11"),
            ["2001:db8::11/64", "10.9.0.11/24", "10.0.0.11/24"]
        );
    }

    #[test]
    fn default_rack_is_a_subnet_that_nodes_can_share() {
        for (address, expected) in [
            ("10.0.1.11/24", Some("10.0.1.0/24")),
            ("10.0.1.11/29", Some("10.0.1.8/29")),
            ("2001:db8:1::11/64", Some("2001:db8:1::/64")),
            ("10.0.1.10/30", None),
            ("10.0.1.11/31", None),
            ("10.0.1.11/32", None),
            ("2001:db8:1::11/127", None),
        ] {
            let mut host = host(None, false);
            host.addresses.truncate(1);
            host.addresses[0].address = address.parse().unwrap();

            let detected = host.detect(&Overrides::default(), &[]).unwrap();
            assert_eq!(detected.rack.as_deref(), expected, "{address}");
        }
    }

    #[test]
    fn overrides_replace_detected_values() {
        let host = host(None, false);
        let address = parse_address("10.9.0.11:8000").ok();
        let overrides = Overrides {
            node_name: Some("a".into()),
            address,
            interface: Some("eth0".into()),
            rack: Some("r1".into()),
        };
        assert_eq!(host.detect(&overrides, &[]).unwrap().rack, overrides.rack);
        assert_eq!(
            detect(&host, &overrides, "10.0.0.100"),
            "a 10.9.0.11:8000 eth0"
        );
        let foreign = Overrides {
            address: parse_address("10.0.0.12").ok(),
            ..overrides
        };
        assert!(detect(&host, &foreign, "10.0.0.100").contains("10.0.0.12 is not on an interface"));
    }
}
