//! Reads the kernel's tables of other hosts: neighbours, bridge forwarding entries and gateways.

use super::error::KernelError;
use super::link::Links;
use hamesh_model::address::Mac;
use hamesh_state::address::Family;
use netlink_packet_route::link::{InfoKind, LinkAttribute, LinkFlags, LinkInfo, LinkMessage};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, Ipv6Addr};

/// The number of routes per family that are searched for gateways. This bounds the work on a router
/// with a full BGP table.
const MAX_ROUTES: usize = 2048;
/// The bit in the first byte of a MAC address that marks multicast and broadcast.
const MULTICAST_BIT: u8 = 1;

/// A network device.
#[derive(Clone, Debug, Default)]
pub struct Device {
    /// Its name.
    pub name: String,
    /// Its Ethernet address.
    pub mac: Option<Mac>,
    /// Whether it resolves addresses with ARP and NDP.
    pub uses_arp: bool,
    /// The index of the device below a VLAN or macvlan.
    pub parent: Option<u32>,
    /// Whether it is a macvlan, and so on the same LAN as its parent.
    pub is_macvlan: bool,
    /// The index of the bridge that it is a port of.
    pub bridge: Option<u32>,
    /// Whether it is a veth or tap device, as containers and virtual machines use.
    pub is_virtual_port: bool,
}

/// A resolved entry of `ip neighbour`, or an entry of `bridge fdb`.
#[derive(Clone, Copy, Debug, Default)]
pub struct NeighbourEntry {
    /// The index of the device or bridge port.
    pub device: u32,
    /// The host's Ethernet address.
    pub mac: Mac,
    /// The host's IP address. A bridge entry has none.
    pub address: Option<IpAddr>,
    /// Whether its state is REACHABLE.
    pub reachable: bool,
    /// Whether it is a further MAC address that the device receives, such as that of a macvlan in
    /// another network namespace.
    pub is_filter_entry: bool,
    /// Clock ticks since the kernel last confirmed it.
    pub age: u32,
}

/// The next hop of a route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gateway {
    /// The name of the route's output device.
    pub device: String,
    /// The IP address of the next hop.
    pub address: IpAddr,
}

/// A snapshot of the devices and the hosts behind them.
#[derive(Clone, Debug, Default)]
pub struct NeighbourTables {
    /// All devices, by index.
    pub devices: BTreeMap<u32, Device>,
    /// The ARP and NDP caches.
    pub neighbours: Vec<NeighbourEntry>,
    /// The forwarding databases of all bridges, and the address filters of all devices.
    pub forwarding: Vec<NeighbourEntry>,
    /// The next hops of routes.
    pub gateways: Vec<Gateway>,
}

impl NeighbourTables {
    /// Reads the tables.
    pub async fn read(links: &Links) -> Result<Self, KernelError> {
        let devices = read_devices(links).await?;
        let neighbours = read_entries(links, AddressFamily::Unspec).await?;
        let forwarding = read_entries(links, AddressFamily::Bridge).await?;

        let gateways = tokio::task::spawn_blocking(read_gateways)
            .await
            .unwrap_or_default();

        Ok(Self {
            devices,
            neighbours,
            forwarding,
            gateways,
        })
    }
}

async fn read_devices(links: &Links) -> Result<BTreeMap<u32, Device>, KernelError> {
    let select = |reply| {
        let RouteNetlinkMessage::NewLink(link) = reply else {
            return None;
        };
        Some((link.header.index, parse_device(&link)))
    };

    let request = RouteNetlinkMessage::GetLink(LinkMessage::default());
    match links.netlink().dump(request, select).await {
        Ok(devices) => Ok(devices.into_iter().collect()),
        Err(error) => Err(KernelError::new("list interfaces", error)),
    }
}

/// Dumps the bridge forwarding entries for `Bridge`, or the ARP and NDP caches for `Unspec`.
async fn read_entries(
    links: &Links,
    family: AddressFamily,
) -> Result<Vec<NeighbourEntry>, KernelError> {
    let select = |reply| {
        let RouteNetlinkMessage::NewNeighbour(message) = reply else {
            return None;
        };
        parse_entry(&message)
    };

    let mut query = NeighbourMessage::default();
    query.header.family = family;
    let entries = links
        .netlink()
        .dump(RouteNetlinkMessage::GetNeighbour(query), select)
        .await;
    entries.map_err(|error| KernelError::new("list neighbours", error))
}

fn parse_device(link: &LinkMessage) -> Device {
    let is_macvlan = has_kind(link, InfoKind::MacVlan);
    // The index of a parent in another namespace has no meaning in this one.
    let other_namespace = link
        .attributes
        .iter()
        .any(|attribute| matches!(attribute, LinkAttribute::LinkNetNsId(_)));
    let has_parent = (has_kind(link, InfoKind::Vlan) || is_macvlan) && !other_namespace;

    let mut device = Device {
        uses_arp: !link.header.flags.contains(LinkFlags::NoArp),
        is_macvlan,
        is_virtual_port: has_kind(link, InfoKind::Veth) || has_kind(link, InfoKind::Tun),
        ..Device::default()
    };

    for attribute in &link.attributes {
        if let LinkAttribute::IfName(name) = attribute {
            device.name.clone_from(name);
        } else if let LinkAttribute::Address(mac) = attribute {
            device.mac = mac[..].try_into().ok();
        } else if let LinkAttribute::Link(index) = attribute {
            device.parent = has_parent.then_some(*index);
        } else if let LinkAttribute::Controller(index) = attribute {
            device.bridge = Some(*index);
        }
    }

    device
}

fn has_kind(link: &LinkMessage, kind: InfoKind) -> bool {
    let kind = LinkInfo::Kind(kind);
    link.attributes
        .iter()
        .any(|attribute| matches!(attribute, LinkAttribute::LinkInfo(info) if info.contains(&kind)))
}

/// Parses an entry. Returns `None` if it is unresolved or has a multicast MAC address.
fn parse_entry(message: &NeighbourMessage) -> Option<NeighbourEntry> {
    let mut mac = None;
    let mut address = None;
    let mut age = 0;
    for attribute in &message.attributes {
        if let NeighbourAttribute::LinkLayerAddress(bytes) = attribute {
            mac = Mac::try_from(&bytes[..]).ok();
        } else if let NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)) = attribute {
            address = Some(IpAddr::V4(*ip));
        } else if let NeighbourAttribute::Destination(NeighbourAddress::Inet6(ip)) = attribute {
            address = Some(IpAddr::V6(*ip));
        } else if let NeighbourAttribute::CacheInfo(info) = attribute {
            age = info.confirmed;
        }
    }

    let mut attributes = message.attributes.iter();
    let has_destination =
        attributes.any(|attribute| matches!(attribute, NeighbourAttribute::Destination(_)));
    let unicast = mac.filter(|mac| mac[0] & MULTICAST_BIT == 0)?;
    let reachable = message.header.state == NeighbourState::Reachable;
    // The permanent entries of a VXLAN device are those of remote hosts, and have an address.
    let is_filter_entry = message.header.flags.contains(NeighbourFlags::Own)
        && message.header.state == NeighbourState::Permanent
        && !has_destination;
    Some(NeighbourEntry {
        device: message.header.ifindex,
        mac: unicast,
        address,
        reachable,
        is_filter_entry,
        age,
    })
}

/// Whether the kernel has sent ARP requests for `address`, and has received no reply.
///
/// This is false for an address behind a router, and for IPv6. It sends nothing, and uses procfs,
/// because an rtnetlink dump can wait for the RTNL lock.
pub fn is_arp_unanswered(address: IpAddr) -> bool {
    let table = fs::read_to_string("/proc/thread-self/net/arp").unwrap_or_default();
    has_only_incomplete_entries(&table, address)
}

/// Whether the ARP `table` lists `address`, and has no MAC address for it on any device.
fn has_only_incomplete_entries(table: &str, address: IpAddr) -> bool {
    /// The flags of an entry without `ATF_COM`.
    const INCOMPLETE: &str = "0x0";

    let address = address.to_string();
    let mut is_listed = false;
    for line in table.lines() {
        let fields: Vec<_> = line.split_whitespace().collect();
        if let [host, _hardware_type, flags, ..] = fields[..]
            && host == address
        {
            if flags != INCOMPLETE {
                return false;
            }
            is_listed = true;
        }
    }

    is_listed
}

/// Reads the gateways of the first [`MAX_ROUTES`] routes of each family.
///
/// This uses procfs, because an rtnetlink dump cannot be cut short. A missing file is skipped,
/// since `ipv6_route` does not exist if IPv6 is disabled.
fn read_gateways() -> Vec<Gateway> {
    let mut gateways = Vec::new();
    for (family, path) in [
        (Family::V4, "/proc/net/route"),
        (Family::V6, "/proc/net/ipv6_route"),
    ] {
        let Ok(file) = File::open(path) else { continue };
        let lines = BufReader::new(file)
            .lines()
            .map_while(Result::ok)
            .take(MAX_ROUTES);
        gateways.extend(lines.filter_map(|line| parse_gateway(family, &line)));
    }
    gateways
}

/// Parses a line of `/proc/net/route` or `ipv6_route`. Returns `None` for the heading, and for a
/// route without a gateway.
fn parse_gateway(family: Family, line: &str) -> Option<Gateway> {
    let field = |index| line.split_whitespace().nth(index);
    let (device, address) = match family {
        // The columns begin with the device, the destination and the gateway.
        Family::V4 => {
            let bits = u32::from_str_radix(field(2)?, 16).ok()?;
            (field(0)?, IpAddr::from(bits.to_ne_bytes()))
        }
        // The gateway is the fifth column, and the device is the last.
        Family::V6 => {
            let bits = u128::from_str_radix(field(4)?, 16).ok()?;
            (field(9)?, Ipv6Addr::from_bits(bits).into())
        }
    };

    if address.is_unspecified() {
        return None;
    }

    Some(Gateway {
        device: device.to_owned(),
        address,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_routes_with_next_hop_yield_gateway() {
        let on_eth0 = |address: &str| {
            Some(Gateway {
                device: "eth0".to_owned(),
                address: address.parse().unwrap(),
            })
        };
        let ipv4 = |hop| {
            parse_gateway(
                Family::V4,
                &format!("eth0\t00000000\t{:08X}\t0003", u32::from_ne_bytes(hop)),
            )
        };
        assert_eq!(ipv4([10, 0, 0, 1]), on_eth0("10.0.0.1"));
        assert_eq!(ipv4([0; 4]), None);
        assert_eq!(
            parse_gateway(Family::V4, "Iface\tDestination\tGateway\tFlags"),
            None
        );
        let ipv6 = format!(
            "{0:032} 00 {0:032} 00 fe80{1:028} 00000400 00000001 00000000 00000003     eth0",
            0, 1
        );
        assert_eq!(parse_gateway(Family::V6, &ipv6), on_eth0("fe80::1"));
    }

    #[test]
    fn arp_is_unanswered_only_if_no_device_has_resolved_the_address() {
        let table = "\
IP address       HW type     Flags       HW address            Mask     Device
10.0.0.1         0x1         0x2         02:00:00:00:00:01     *        eth0
10.0.0.11        0x1         0x0         02:00:00:00:00:0b     *        eth0
10.0.0.12        0x1         0x0         00:00:00:00:00:00     *        eth0
10.0.0.12        0x1         0x2         02:00:00:00:00:0c     *        eth1
";
        let is_unanswered = |host: [u8; 4]| has_only_incomplete_entries(table, host.into());

        assert!(is_unanswered([10, 0, 0, 11]));
        assert!(!is_unanswered([10, 0, 0, 1]));
        assert!(!is_unanswered([10, 0, 0, 12]));
        assert!(!is_unanswered([10, 0, 1, 11]), "it is behind a router");
    }
}
