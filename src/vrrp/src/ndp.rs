//! IPv6 neighbour discovery over Ethernet (RFC 4861): unsolicited advertisements, reachability
//! probes and parsing.

use super::neighbour::{NeighbourMessage, Tag};
use crate::checksum;
use hamesh_model::address::Mac;
use std::net::{IpAddr, Ipv6Addr};
use std::ops::Range;

/// `ETH_P_IPV6`.
pub const ETHERTYPE: u16 = 0x86dd;
/// The length of the Ethernet and IPv6 headers, plus a message with a link-layer address option.
const FRAME_LEN: usize = 86;
/// The IP protocol number of ICMPv6.
pub const PROTOCOL: u8 = 58;
/// The ICMPv6 type of a neighbour solicitation.
pub const SOLICITATION: u8 = 135;
/// The ICMPv6 type of a neighbour advertisement.
pub const ADVERTISEMENT: u8 = 136;
/// The required hop limit. A lower one shows that the packet was forwarded (RFC 4861 section 7.1).
const HOP_LIMIT: u8 = 255;
/// The position of the ICMPv6 message in a frame without IPv6 extension headers.
const ICMP_OFFSET: usize = 54;
/// The version field, which is the upper half of the first byte of the IPv6 header.
const VERSION_6: u8 = 0x60;
const VERSION_MASK: u8 = 0xf0;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const OVERRIDE_FLAG: u8 = 0x20;
const ROUTER_FLAG: u8 = 0x80;
const SOURCE_MAC_OPTION: u8 = 1;
const TARGET_MAC_OPTION: u8 = 2;
/// The type and length of a nonce option with six bytes (RFC 3971 section 5.3.2).
const NONCE_HEADER: [u8; 2] = [14, 1];
const NONCE_OPTION_LEN: u8 = 8;
/// The length of a frame that has a nonce option after the link-layer address.
const TAGGED_FRAME_LEN: usize = FRAME_LEN + NONCE_OPTION_LEN as usize;

// The positions of the Ethernet and IPv6 header fields in a frame.
const DESTINATION_MAC: Range<usize> = 0..6;
const SOURCE_MAC: Range<usize> = 6..12;
const FRAME_TYPE: Range<usize> = 12..14;
const IP_VERSION: usize = 14;
const PAYLOAD_LEN_LOW_BYTE: usize = 19;
const NEXT_HEADER: usize = 20;
const IP_HOP_LIMIT: usize = 21;
const SOURCE_IP: Range<usize> = 22..38;
const DESTINATION_IP: Range<usize> = 38..ICMP_OFFSET;

// The positions of the fields in the ICMPv6 message (RFC 4861 sections 4.3 and 4.4).
const MESSAGE_TYPE: usize = 0;
const CHECKSUM: Range<usize> = 2..4;
const FLAGS: usize = 4;
const TARGET: Range<usize> = 8..24;
const OPTION_HEADER: Range<usize> = 24..26;
const OPTION_MAC: Range<usize> = 26..32;

/// The length of a message with one link-layer address option.
const MESSAGE_LEN: u8 = 32;

/// The fields in which solicitations and advertisements differ.
#[derive(Clone, Copy)]
struct MessageKind {
    icmp_type: u8,
    flags: u8,
    /// The type of the option that carries the sender's MAC address.
    mac_option: u8,
}

impl MessageKind {
    const SOLICITATION: Self = Self {
        icmp_type: SOLICITATION,
        flags: 0,
        mac_option: SOURCE_MAC_OPTION,
    };
}

/// Builds an unsolicited neighbour advertisement for `vip`, identical to keepalived's.
///
/// `is_router` sets the Router flag. Without it, hosts stop using the VIP as a default router (RFC
/// 4861 section 7.2.5).
pub fn announcement(mac: Mac, vip: Ipv6Addr, is_router: bool) -> [u8; FRAME_LEN] {
    let flags = if is_router {
        OVERRIDE_FLAG | ROUTER_FLAG
    } else {
        OVERRIDE_FLAG
    };

    let kind = MessageKind {
        icmp_type: ADVERTISEMENT,
        flags,
        mac_option: TARGET_MAC_OPTION,
    };
    build_frame(kind, mac, vip, ALL_NODES, vip)
}

/// Builds a neighbour solicitation for `target`.
///
/// `source` must not be a VIP, so that the solicitation passes a closed gate.
pub fn probe(mac: Mac, source: Ipv6Addr, target: Ipv6Addr) -> [u8; FRAME_LEN] {
    let [.., a, b, c] = target.octets();
    // The solicited-node group of RFC 4291 section 2.7.1.
    let group = Ipv6Addr::from([0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, a, b, c]);
    build_frame(MessageKind::SOLICITATION, mac, source, group, target)
}

/// As [`probe`], sent only to `destination` (RFC 4861 section 7.3.1).
pub fn unicast_probe(
    mac: Mac,
    source: Ipv6Addr,
    destination: Mac,
    target: Ipv6Addr,
) -> [u8; FRAME_LEN] {
    let mut frame = build_frame(MessageKind::SOLICITATION, mac, source, target, target);
    frame[DESTINATION_MAC].copy_from_slice(&destination);
    frame
}

/// As [`probe`], with `tag` as a nonce. It is sent to all nodes, because few hosts receive the
/// target's own group.
pub fn tagged_probe(
    mac: Mac,
    source: Ipv6Addr,
    target: Ipv6Addr,
    tag: Tag,
) -> [u8; TAGGED_FRAME_LEN] {
    let untagged = build_frame(MessageKind::SOLICITATION, mac, source, ALL_NODES, target);
    let mut frame = [0; TAGGED_FRAME_LEN];
    frame.copy_from_slice(&[&untagged[..], &NONCE_HEADER, &tag].concat());

    // The payload length and the checksum include the option.
    frame[PAYLOAD_LEN_LOW_BYTE] += NONCE_OPTION_LEN;
    let message = &mut frame[ICMP_OFFSET..];
    message[CHECKSUM].fill(0);
    let sum = checksum::with_pseudo_header(PROTOCOL, message, source.into(), ALL_NODES.into());
    message[CHECKSUM].copy_from_slice(&sum.to_be_bytes());

    frame
}

/// Builds a frame from `mac` and `source`, to the multicast MAC address of `destination`.
fn build_frame(
    kind: MessageKind,
    mac: Mac,
    source: Ipv6Addr,
    destination: Ipv6Addr,
    target: Ipv6Addr,
) -> [u8; FRAME_LEN] {
    let mut message = [0; FRAME_LEN - ICMP_OFFSET];
    message[MESSAGE_TYPE] = kind.icmp_type;
    message[FLAGS] = kind.flags;
    message[TARGET].copy_from_slice(&target.octets());
    // The option length is in units of eight bytes.
    message[OPTION_HEADER].copy_from_slice(&[kind.mac_option, 1]);
    message[OPTION_MAC].copy_from_slice(&mac);

    let sum = checksum::with_pseudo_header(PROTOCOL, &message, source.into(), destination.into());
    message[CHECKSUM].copy_from_slice(&sum.to_be_bytes());

    // A multicast MAC address ends with the last four bytes of the group (RFC 2464 section 7).
    let [.., a, b, c, d] = destination.octets();
    let mut frame = [0; FRAME_LEN];
    frame[DESTINATION_MAC].copy_from_slice(&[0x33, 0x33, a, b, c, d]);
    frame[SOURCE_MAC].copy_from_slice(&mac);
    frame[FRAME_TYPE].copy_from_slice(&ETHERTYPE.to_be_bytes());

    frame[IP_VERSION] = VERSION_6;
    frame[PAYLOAD_LEN_LOW_BYTE] = MESSAGE_LEN;
    frame[NEXT_HEADER] = PROTOCOL;
    frame[IP_HOP_LIMIT] = HOP_LIMIT;
    frame[SOURCE_IP].copy_from_slice(&source.octets());
    frame[DESTINATION_IP].copy_from_slice(&destination.octets());
    frame[ICMP_OFFSET..].copy_from_slice(&message);

    frame
}

fn parse_address(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from)
}

/// Parses an Ethernet frame that holds a neighbour solicitation or advertisement.
///
/// Returns `None` for other frames, for forwarded packets and for duplicate address detection,
/// which has no source address.
pub fn parse(frame: &[u8]) -> Option<NeighbourMessage> {
    let nonce_option = frame.get(FRAME_LEN..TAGGED_FRAME_LEN);
    let message = frame.get(ICMP_OFFSET..ICMP_OFFSET + TARGET.end)?;
    let is_ndp = frame[FRAME_TYPE] == ETHERTYPE.to_be_bytes()
        && frame[IP_VERSION] & VERSION_MASK == VERSION_6
        && frame[NEXT_HEADER] == PROTOCOL
        && frame[IP_HOP_LIMIT] == HOP_LIMIT
        && matches!(message[MESSAGE_TYPE], SOLICITATION | ADVERTISEMENT);
    if !is_ndp {
        return None;
    }

    let sender = parse_address(&frame[SOURCE_IP])?;
    let destination = parse_address(&frame[DESTINATION_IP])?;
    let target = parse_address(&message[TARGET])?;
    if sender.is_unspecified() {
        return None;
    }

    let mac = frame[SOURCE_MAC].try_into().ok()?;
    if message[MESSAGE_TYPE] == ADVERTISEMENT {
        return Some(NeighbourMessage {
            sender,
            claimed: target,
            mac,
            reply_to: (!destination.is_multicast()).then_some(destination),
            request_for: None,
            tag: None,
        });
    }

    let nonce = nonce_option.and_then(|option| option.strip_prefix(&NONCE_HEADER));
    Some(NeighbourMessage {
        sender,
        claimed: sender,
        mac,
        reply_to: None,
        request_for: Some(target),
        tag: nonce.and_then(|nonce| nonce.try_into().ok()),
    })
}
