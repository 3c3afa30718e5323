//! Classifies, parses and builds Ethernet frames for the switch and the observer.

use etherparse::icmpv6::{
    NeighborAdvertisementHeader, TYPE_NEIGHBOR_ADVERTISEMENT, TYPE_NEIGHBOR_SOLICITATION,
};
use etherparse::{
    ArpEthIpv4Packet, ArpOperation, EtherType, Ethernet2Header, Ethernet2HeaderSlice, Icmpv6Slice,
    Icmpv6Type, IpNumber, Ipv6HeaderSlice, LaxNetSlice, LaxSlicedPacket, PacketBuilder,
    TransportSlice, UdpHeaderSlice,
};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// An Ethernet address.
pub type Mac = [u8; 6];

/// A port of one switch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Port(pub(crate) usize);

const BROADCAST: Mac = [0xff; 6];
const DSCP_CS6: u8 = 48;

/// Selects the frames that a fault or a capture applies to. Only `Any` matches frames with a VLAN
/// tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameFilter {
    /// Every frame.
    Any,
    /// VRRP over IPv4 or IPv6, and IPv4 packets with an Authentication Header.
    Vrrp,
    /// ARP.
    Arp,
    /// ICMPv6, which includes neighbour discovery.
    Icmpv6,
    /// UDP over IPv4, from or to this port.
    Udp(u16),
    /// Traffic between half of all IPv4 address pairs, as if one link of a two-link aggregate had
    /// failed.
    EverySecondFlow,
    /// Frames that are neither IP nor ARP.
    OtherProtocols,
    /// Everything except IPv4 packets that are marked as network control (DSCP CS6, RFC 4594).
    BestEffort,
}

impl FrameFilter {
    /// Whether `frame` passes this filter.
    #[must_use]
    pub fn matches(self, frame: &[u8]) -> bool {
        match (self, parse_untagged(frame).and_then(|packet| packet.net)) {
            (Self::Any, _)
            | (Self::Arp, Some(LaxNetSlice::Arp(_)))
            | (Self::OtherProtocols, None) => true,
            (Self::Vrrp, Some(LaxNetSlice::Ipv4(ip))) => {
                [IpNumber::VRRP, IpNumber::AUTHENTICATION_HEADER].contains(&ip.header().protocol())
            }
            (Self::Vrrp, Some(LaxNetSlice::Ipv6(ip))) => {
                ip.header().next_header() == IpNumber::VRRP
            }
            (Self::Icmpv6, Some(LaxNetSlice::Ipv6(ip))) => {
                ip.header().next_header() == IpNumber::IPV6_ICMP
            }
            (Self::Udp(port), Some(LaxNetSlice::Ipv4(ip)))
                if ip.header().protocol() == IpNumber::UDP =>
            {
                let udp = UdpHeaderSlice::from_slice(ip.payload().payload);
                udp.is_ok_and(|udp| udp.source_port() == port || udp.destination_port() == port)
            }
            (Self::EverySecondFlow, Some(LaxNetSlice::Ipv4(ip))) => {
                (ip.header().source()[3] ^ ip.header().destination()[3]) % 2 == 1
            }
            (Self::BestEffort, Some(LaxNetSlice::Ipv4(ip))) => {
                ip.header().dcp().value() != DSCP_CS6
            }
            (Self::BestEffort, _) => true,
            _ => false,
        }
    }
}

/// Parses leniently, because some tests send malformed packets. Tagged frames belong to another
/// LAN.
fn parse_untagged(frame: &[u8]) -> Option<LaxSlicedPacket<'_>> {
    LaxSlicedPacket::from_ethernet(frame)
        .ok()
        .filter(|packet| packet.link_exts.is_empty())
}

/// Returns the destination MAC address.
#[must_use]
pub fn destination(frame: &[u8]) -> Option<Mac> {
    Some(Ethernet2HeaderSlice::from_slice(frame).ok()?.destination())
}

/// Returns the source MAC address.
#[must_use]
pub fn source(frame: &[u8]) -> Option<Mac> {
    Some(Ethernet2HeaderSlice::from_slice(frame).ok()?.source())
}

/// Returns the ARP packet in `frame`, if it has one.
#[must_use]
pub fn parse_arp(frame: &[u8]) -> Option<ArpEthIpv4Packet> {
    let LaxNetSlice::Arp(arp) = parse_untagged(frame)?.net? else {
        return None;
    };
    arp.to_packet().try_eth_ipv4().ok()
}

/// Whether a request or reply announces the sender's own address (RFC 5227 section 3).
#[must_use]
pub fn is_gratuitous(arp: &ArpEthIpv4Packet) -> bool {
    arp.sender_ipv4 == arp.target_ipv4
}

/// Builds a broadcast ARP request for `target`.
#[must_use]
pub fn arp_request(mac: Mac, source: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    let ethernet = Ethernet2Header {
        source: mac,
        destination: BROADCAST,
        ether_type: EtherType::ARP,
    };
    let arp = ArpEthIpv4Packet {
        operation: ArpOperation::REQUEST,
        sender_mac: mac,
        sender_ipv4: source.octets(),
        target_mac: [0; 6],
        target_ipv4: target.octets(),
    };
    [&ethernet.to_bytes()[..], &arp.to_bytes()].concat()
}

/// Returns the target address if `frame` is a neighbour advertisement (RFC 4861 section 4.4).
#[must_use]
pub fn neighbour_advert_target(frame: &[u8]) -> Option<Ipv6Addr> {
    let TransportSlice::Icmpv6(icmp) = parse_untagged(frame)?.transport? else {
        return None;
    };
    let target = Ipv6Addr::from(*icmp.payload().first_chunk::<16>()?);
    matches!(icmp.icmp_type(), Icmpv6Type::NeighborAdvertisement(_)).then_some(target)
}

/// Builds a neighbour solicitation (RFC 4861 section 4.3). It includes `mac`, so the target can
/// reply immediately.
#[must_use]
pub fn neighbour_solicitation(mac: Mac, source: Ipv6Addr, target: Ipv6Addr) -> Vec<u8> {
    const SOURCE_LINK_ADDRESS_OPTION: [u8; 2] = [1, 1];
    let [.., a, b, c] = target.octets();
    let solicited_node = [0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, a, b, c];
    let mut frame = Vec::new();
    PacketBuilder::ethernet2(mac, [0x33, 0x33, 0xff, a, b, c])
        .ipv6(source.octets(), solicited_node, 255)
        .icmpv6(Icmpv6Type::NeighborSolicitation)
        .write_to_vec(
            &mut frame,
            &[&target.octets()[..], &SOURCE_LINK_ADDRESS_OPTION, &mac].concat(),
        )
        .expect("a 24-byte payload fits in an IPv6 packet");
    frame
}

/// The purpose of a [`NeighbourPacket`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NeighbourKind {
    /// An ARP request or a neighbour solicitation.
    Request,
    /// The reply to one.
    Reply,
    /// A gratuitous ARP packet or an unsolicited neighbour advertisement.
    Announcement,
}

/// The fields that ARP and NDP packets have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NeighbourPacket {
    /// Its purpose.
    pub kind: NeighbourKind,
    /// The address that it maps to `mac`.
    pub sender: IpAddr,
    /// The sender's MAC address.
    pub mac: Mac,
    /// The address that a request resolves.
    pub target: IpAddr,
}

impl NeighbourPacket {
    /// Returns `None` for other frames, and for duplicate address detection.
    #[must_use]
    pub fn parse(frame: &[u8]) -> Option<Self> {
        let packet = parse_untagged(frame)?;
        let parsed = match (packet.net?, packet.transport) {
            (LaxNetSlice::Arp(arp), _) => Self::from_arp(&arp.to_packet().try_eth_ipv4().ok()?),
            (LaxNetSlice::Ipv6(ip), Some(TransportSlice::Icmpv6(icmp))) => {
                Self::from_ndp(source(frame)?, &ip.header(), &icmp)?
            }
            _ => return None,
        };
        (!parsed.sender.is_unspecified()).then_some(parsed)
    }

    fn from_arp(arp: &ArpEthIpv4Packet) -> Self {
        let kind = if is_gratuitous(arp) {
            NeighbourKind::Announcement
        } else if arp.operation == ArpOperation::REQUEST {
            NeighbourKind::Request
        } else {
            NeighbourKind::Reply
        };

        Self {
            kind,
            sender: arp.sender_ipv4.into(),
            mac: arp.sender_mac,
            target: arp.target_ipv4.into(),
        }
    }

    fn from_ndp(mac: Mac, ip: &Ipv6HeaderSlice<'_>, icmp: &Icmpv6Slice<'_>) -> Option<Self> {
        let target = IpAddr::from(*icmp.payload().first_chunk::<16>()?);
        let (kind, sender) = match icmp.type_u8() {
            TYPE_NEIGHBOR_SOLICITATION => (NeighbourKind::Request, ip.source_addr().into()),
            TYPE_NEIGHBOR_ADVERTISEMENT if ip.destination_addr().is_multicast() => {
                (NeighbourKind::Announcement, target)
            }
            TYPE_NEIGHBOR_ADVERTISEMENT => (NeighbourKind::Reply, target),
            _ => return None,
        };

        Some(Self {
            kind,
            sender,
            mac,
            target,
        })
    }

    /// Builds the reply to this request that maps its target to `mac`.
    #[must_use]
    pub fn reply(&self, mac: Mac) -> Vec<u8> {
        match (self.target, self.sender) {
            (IpAddr::V4(target), IpAddr::V4(requester)) => {
                arp_reply(mac, target, self.mac, requester)
            }
            (IpAddr::V6(target), IpAddr::V6(requester)) => {
                neighbour_advert(mac, target, self.mac, requester)
            }
            _ => unreachable!("a packet has one address family"),
        }
    }
}

fn arp_reply(mac: Mac, address: Ipv4Addr, to_mac: Mac, to: Ipv4Addr) -> Vec<u8> {
    let ethernet = Ethernet2Header {
        source: mac,
        destination: to_mac,
        ether_type: EtherType::ARP,
    };
    let arp = ArpEthIpv4Packet {
        operation: ArpOperation::REPLY,
        sender_mac: mac,
        sender_ipv4: address.octets(),
        target_mac: to_mac,
        target_ipv4: to.octets(),
    };
    [&ethernet.to_bytes()[..], &arp.to_bytes()].concat()
}

/// Builds a solicited advertisement that overrides no cached address (RFC 4861 section 7.2.8).
fn neighbour_advert(mac: Mac, address: Ipv6Addr, to_mac: Mac, to: Ipv6Addr) -> Vec<u8> {
    const TARGET_LINK_ADDRESS_OPTION: [u8; 2] = [2, 1];
    let flags = NeighborAdvertisementHeader {
        router: false,
        solicited: true,
        r#override: false,
    };

    let mut frame = Vec::new();
    PacketBuilder::ethernet2(mac, to_mac)
        .ipv6(address.octets(), to.octets(), 255)
        .icmpv6(Icmpv6Type::NeighborAdvertisement(flags))
        .write_to_vec(
            &mut frame,
            &[&address.octets()[..], &TARGET_LINK_ADDRESS_OPTION, &mac].concat(),
        )
        .expect("a 24-byte payload fits in an IPv6 packet");
    frame
}

/// The fields of a VRRP advertisement that tests use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VrrpHeader {
    /// The VRRP version, 2 or 3.
    pub version: u8,
    /// The virtual router ID.
    pub vrid: u8,
    /// The sender's priority. 0 means that it is leaving the MASTER state.
    pub priority: u8,
    /// The source IP address.
    pub source: IpAddr,
}

impl VrrpHeader {
    /// Returns the header if `frame` is a VRRP packet. Checksums and authentication are not
    /// verified.
    #[must_use]
    pub fn parse(frame: &[u8]) -> Option<Self> {
        let net = parse_untagged(frame)?.net?;
        let (source, payload) = match &net {
            LaxNetSlice::Ipv4(ip) => (ip.header().source_addr().into(), ip.payload()),
            LaxNetSlice::Ipv6(ip) => (ip.header().source_addr().into(), ip.payload()),
            LaxNetSlice::Arp(_) => return None,
        };
        let &[version_and_type, vrid, priority] = payload.payload.first_chunk()?;
        (payload.ip_number == IpNumber::VRRP).then_some(Self {
            version: version_and_type >> 4,
            vrid,
            priority,
            source,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use etherparse::IpAuthHeader;

    const MAC: Mac = [2, 0, 0, 0, 0, 1];

    #[test]
    fn arp_request_round_trips() {
        let frame = arp_request(MAC, [10, 0, 0, 1].into(), [10, 0, 0, 2].into());
        let arp = parse_arp(&frame).unwrap();
        assert_eq!(
            (arp.operation, arp.sender_mac, arp.target_mac),
            (ArpOperation::REQUEST, MAC, [0; 6])
        );
        assert_eq!(
            (arp.sender_ipv4, arp.target_ipv4),
            ([10, 0, 0, 1], [10, 0, 0, 2])
        );
        assert!(FrameFilter::Arp.matches(&frame) && !FrameFilter::Vrrp.matches(&frame));
        assert_eq!(
            (destination(&frame), source(&frame)),
            (Some(BROADCAST), Some(MAC))
        );
    }

    #[test]
    fn neighbour_solicitation_has_target_and_valid_checksum() {
        const ICMP_OFFSET: usize = 54;
        let [source, target, group] =
            ["fe80::6f:1", "fd77::100", "ff02::1:ff00:100"].map(|ip| ip.parse().unwrap());
        let mut frame = neighbour_solicitation(MAC, source, target);
        let icmp = Icmpv6Slice::from_slice(&frame[ICMP_OFFSET..]).unwrap();
        assert_eq!(icmp.icmp_type(), Icmpv6Type::NeighborSolicitation);
        assert!(icmp.is_checksum_valid(source.octets(), group.octets()));
        assert_eq!(neighbour_advert_target(&frame), None);
        frame[ICMP_OFFSET] = TYPE_NEIGHBOR_ADVERTISEMENT;
        assert_eq!(neighbour_advert_target(&frame), Some(target));
    }

    #[test]
    fn vrrp_header_is_parsed_with_and_without_authentication_header() {
        let auth = IpAuthHeader::new(IpNumber::VRRP, 1, 1, &[0; 12])
            .unwrap()
            .to_bytes();
        for (protocol, extension) in [
            (IpNumber::VRRP, &[][..]),
            (IpNumber::AUTHENTICATION_HEADER, &auth),
        ] {
            let mut frame = Vec::new();
            let builder =
                PacketBuilder::ethernet2(MAC, BROADCAST).ipv4([10, 0, 0, 1], [224, 0, 0, 18], 255);
            builder
                .write(
                    &mut frame,
                    protocol,
                    &[extension, &[0x21, 51, 200, 0]].concat(),
                )
                .unwrap();
            let expected = VrrpHeader {
                version: 2,
                vrid: 51,
                priority: 200,
                source: [10, 0, 0, 1].into(),
            };
            assert_eq!(VrrpHeader::parse(&frame), Some(expected));
            assert!(FrameFilter::Vrrp.matches(&frame));
        }
    }

    #[test]
    fn truncated_frames_are_rejected() {
        let frame = [0x08; 64];
        for length in 0..frame.len() {
            let short = &frame[..length];
            assert!(parse_arp(short).is_none() && VrrpHeader::parse(short).is_none());
            assert!(
                neighbour_advert_target(short).is_none() && !FrameFilter::Udp(53).matches(short)
            );
        }
    }
}
