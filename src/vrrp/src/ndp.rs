//! IPv6 neighbour discovery over Ethernet (RFC 4861): unsolicited advertisements, reachability
//! probes and parsing.

use super::neighbour::{NeighbourMessage, Tag};
use crate::checksum;
use hamesh_model::address::Mac;
use std::net::{IpAddr, Ipv6Addr};

/// `ETH_P_IPV6`.
pub const ETHERTYPE: u16 = 0x86dd;
/// The Ethernet and IPv6 headers, and a 32-byte message with one link-layer address option.
const FRAME_LEN: usize = 86;
/// ICMPv6.
pub const PROTOCOL: u8 = 58;
/// The ICMPv6 type of a neighbour solicitation.
pub const SOLICITATION: u8 = 135;
/// The ICMPv6 type of a neighbour advertisement.
pub const ADVERTISEMENT: u8 = 136;
/// A lower hop limit means that a router forwarded the packet (RFC 4861 section 7.1).
const HOP_LIMIT: u8 = 255;
/// Assumes that there are no IPv6 extension headers.
const ICMP_OFFSET: usize = 54;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const OVERRIDE_FLAG: u8 = 0x20;
const ROUTER_FLAG: u8 = 0x80;
const SOURCE_MAC_OPTION: u8 = 1;
const TARGET_MAC_OPTION: u8 = 2;
/// The type and length of a nonce option with six bytes (RFC 3971 section 5.3.2).
const NONCE_HEADER: [u8; 2] = [14, 1];
/// With a nonce option after the link-layer address.
const TAGGED_FRAME_LEN: usize = FRAME_LEN + 8;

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

    frame(
        mac,
        vip,
        ALL_NODES,
        [ADVERTISEMENT, flags],
        vip,
        TARGET_MAC_OPTION,
    )
}

/// Builds a neighbour solicitation for `target`. `source` must not be a VIP, so that it passes a
/// closed gate.
pub fn probe(mac: Mac, source: Ipv6Addr, target: Ipv6Addr) -> [u8; FRAME_LEN] {
    let [.., a, b, c] = target.octets();
    // The solicited-node group of RFC 4291 section 2.7.1.
    let group = Ipv6Addr::from([0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, a, b, c]);
    frame(
        mac,
        source,
        group,
        [SOLICITATION, 0],
        target,
        SOURCE_MAC_OPTION,
    )
}

/// As [`probe`], sent only to `destination` (RFC 4861 section 7.3.1).
pub fn unicast_probe(
    mac: Mac,
    source: Ipv6Addr,
    destination: Mac,
    target: Ipv6Addr,
) -> [u8; FRAME_LEN] {
    let mut frame = frame(
        mac,
        source,
        target,
        [SOLICITATION, 0],
        target,
        SOURCE_MAC_OPTION,
    );
    frame[..6].copy_from_slice(&destination);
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
    let untagged = frame(
        mac,
        source,
        ALL_NODES,
        [SOLICITATION, 0],
        target,
        SOURCE_MAC_OPTION,
    );
    let mut frame = [0; TAGGED_FRAME_LEN];
    frame.copy_from_slice(&[&untagged[..], &NONCE_HEADER, &tag].concat());

    // The payload length and the checksum include the option.
    frame[19] += 8;
    let message = &mut frame[ICMP_OFFSET..];
    message[2..4].fill(0);
    let sum = checksum::with_pseudo_header(PROTOCOL, message, source.into(), ALL_NODES.into());
    message[2..4].copy_from_slice(&sum.to_be_bytes());

    frame
}

fn frame(
    mac: Mac,
    source: Ipv6Addr,
    destination: Ipv6Addr,
    [kind, flags]: [u8; 2],
    target: Ipv6Addr,
    option: u8,
) -> [u8; FRAME_LEN] {
    let mut message = [0; FRAME_LEN - ICMP_OFFSET];
    message[0] = kind;
    message[4] = flags;
    message[8..24].copy_from_slice(&target.octets());
    message[24] = option;
    // The option length is in units of eight bytes.
    message[25] = 1;
    message[26..].copy_from_slice(&mac);

    let sum = checksum::with_pseudo_header(PROTOCOL, &message, source.into(), destination.into());
    message[2..4].copy_from_slice(&sum.to_be_bytes());

    let [.., a, b, c, d] = destination.octets();
    let mut frame = [0; FRAME_LEN];
    frame[..12].copy_from_slice(&[[0x33, 0x33, a, b, c, d], mac].concat());
    frame[12..14].copy_from_slice(&ETHERTYPE.to_be_bytes());
    frame[14..22].copy_from_slice(&[0x60, 0, 0, 0, 0, 32, PROTOCOL, HOP_LIMIT]);
    frame[22..38].copy_from_slice(&source.octets());
    frame[38..ICMP_OFFSET].copy_from_slice(&destination.octets());
    frame[ICMP_OFFSET..].copy_from_slice(&message);

    frame
}

/// Parses an Ethernet frame that holds a neighbour solicitation or advertisement. Returns `None`
/// for other frames, for forwarded packets and for duplicate address detection, which has no source
/// address.
pub fn parse(frame: &[u8]) -> Option<NeighbourMessage> {
    let nonce_option = frame.get(FRAME_LEN..TAGGED_FRAME_LEN);
    let frame = frame.get(..ICMP_OFFSET + 24)?;
    let is_ndp = frame[12..14] == ETHERTYPE.to_be_bytes()
        && frame[14] >> 4 == 6
        && frame[20] == PROTOCOL
        && frame[21] == HOP_LIMIT
        && matches!(frame[ICMP_OFFSET], SOLICITATION | ADVERTISEMENT);
    if !is_ndp {
        return None;
    }

    let address_at = |offset: usize| {
        frame[offset..]
            .first_chunk::<16>()
            .map(|octets| IpAddr::from(*octets))
    };
    let sender = address_at(22)?;
    let destination = address_at(38)?;
    let target = address_at(ICMP_OFFSET + 8)?;
    if sender.is_unspecified() {
        return None;
    }

    let mac = frame[6..12].try_into().ok()?;
    if frame[ICMP_OFFSET] == ADVERTISEMENT {
        return Some(NeighbourMessage {
            sender,
            claimed: target,
            mac,
            reply_to: (!destination.is_multicast()).then_some(destination),
            tag: None,
        });
    }

    let nonce = nonce_option.and_then(|option| option.strip_prefix(&NONCE_HEADER));
    Some(NeighbourMessage {
        sender,
        claimed: sender,
        mac,
        reply_to: None,
        tag: nonce.and_then(|nonce| nonce.try_into().ok()),
    })
}
