//! ARP over Ethernet (RFC 826): gratuitous ARP, reachability probes and parsing.

use super::neighbour::{NeighbourMessage, Tag};
use hamesh_model::address::Mac;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::Range;

const BROADCAST: Mac = [0xff; 6];
/// The target hardware address in an ordinary request.
const UNKNOWN_MAC: Mac = [0; 6];
/// `ETH_P_ARP`.
pub const ETHERTYPE: u16 = 0x0806;
const FRAME_LEN: usize = 42;
/// The hardware type, the protocol type and their address lengths.
const ETHERNET_IPV4: [u8; 6] = [0, 1, 8, 0, 6, 4];
const REQUEST: [u8; 2] = [0, 1];
const REPLY: [u8; 2] = [0, 2];

// The positions of the fields in the Ethernet header.
const FRAME_DESTINATION: Range<usize> = 0..6;
const FRAME_SOURCE: Range<usize> = 6..12;
const FRAME_TYPE: Range<usize> = 12..14;

// The positions of the ARP fields in the frame.
const ADDRESS_TYPES: Range<usize> = 14..20;
const OPERATION: Range<usize> = 20..22;
const SENDER_MAC: Range<usize> = 22..28;
const SENDER_IP: Range<usize> = 28..32;
const TARGET_MAC: Range<usize> = 32..38;
const TARGET_IP: Range<usize> = 38..42;

/// Builds a gratuitous ARP request for `vip`, identical to keepalived's.
pub fn gratuitous(mac: Mac, vip: Ipv4Addr) -> [u8; FRAME_LEN] {
    request(mac, vip, BROADCAST, vip)
}

/// Builds a request that makes the LAN's hosts learn which other host has `vip`.
///
/// If that `owner` is known, the request is [`gratuitous`] on its behalf. Otherwise it is an ARP
/// probe (RFC 5227) whose reply goes to the broadcast address. Hosts update an existing entry from
/// any ARP packet (RFC 826), but Linux accepts only a gratuitous one for 1 s after a change.
pub fn redirection(sender: Mac, owner: Option<Mac>, vip: Ipv4Addr) -> [u8; FRAME_LEN] {
    let mut frame = match owner {
        Some(owner) => gratuitous(owner, vip),
        None => probe(BROADCAST, Ipv4Addr::UNSPECIFIED, vip),
    };

    // Switches learn the source of the frame.
    frame[FRAME_SOURCE].copy_from_slice(&sender);
    frame
}

/// Builds a broadcast request for `target`. `source` must not be a VIP, so that the request passes
/// a closed gate and does not change the VIP's entry in any ARP cache.
pub fn probe(mac: Mac, source: Ipv4Addr, target: Ipv4Addr) -> [u8; FRAME_LEN] {
    request(mac, source, UNKNOWN_MAC, target)
}

/// As [`probe`], sent only to `destination` (the unicast poll of RFC 1122 section 2.3.2.1).
pub fn unicast_probe(
    mac: Mac,
    source: Ipv4Addr,
    destination: Mac,
    target: Ipv4Addr,
) -> [u8; FRAME_LEN] {
    let mut frame = probe(mac, source, target);
    frame[FRAME_DESTINATION].copy_from_slice(&destination);
    frame
}

/// Builds a [`probe`] that carries `tag` as the target's hardware address.
///
/// That field has no meaning in a request (RFC 826).
pub fn tagged_probe(mac: Mac, source: Ipv4Addr, target: Ipv4Addr, tag: Tag) -> [u8; FRAME_LEN] {
    request(mac, source, tag, target)
}

/// Builds a broadcast frame with an ARP request from `mac` and `sender`.
fn request(mac: Mac, sender: Ipv4Addr, target_mac: Mac, target: Ipv4Addr) -> [u8; FRAME_LEN] {
    let mut frame = [0; FRAME_LEN];
    frame[FRAME_DESTINATION].copy_from_slice(&BROADCAST);
    frame[FRAME_SOURCE].copy_from_slice(&mac);
    frame[FRAME_TYPE].copy_from_slice(&ETHERTYPE.to_be_bytes());

    frame[ADDRESS_TYPES].copy_from_slice(&ETHERNET_IPV4);
    frame[OPERATION].copy_from_slice(&REQUEST);
    frame[SENDER_MAC].copy_from_slice(&mac);
    frame[SENDER_IP].copy_from_slice(&sender.octets());
    frame[TARGET_MAC].copy_from_slice(&target_mac);
    frame[TARGET_IP].copy_from_slice(&target.octets());

    frame
}

/// Parses an Ethernet frame, ignoring padding. Returns `None` unless it is ARP for IPv4.
pub fn parse(frame: &[u8]) -> Option<NeighbourMessage> {
    let frame = frame.get(..FRAME_LEN)?;
    if frame[FRAME_TYPE] != ETHERTYPE.to_be_bytes() || frame[ADDRESS_TYPES] != ETHERNET_IPV4 {
        return None;
    }

    let operation = &frame[OPERATION];
    let mac = Mac::try_from(&frame[SENDER_MAC]).ok()?;
    let sender = IpAddr::from(<[u8; 4]>::try_from(&frame[SENDER_IP]).ok()?);
    let target_mac = Mac::try_from(&frame[TARGET_MAC]).ok()?;
    let target = IpAddr::from(<[u8; 4]>::try_from(&frame[TARGET_IP]).ok()?);

    // A packet whose target is its own sender is gratuitous.
    let is_request = operation == REQUEST && target != sender;
    let is_reply = operation == REPLY && target != sender;
    let is_tagged = operation == REQUEST && target_mac != UNKNOWN_MAC && target_mac != BROADCAST;

    Some(NeighbourMessage {
        sender,
        claimed: sender,
        mac,
        reply_to: is_reply.then_some(target),
        request_for: is_request.then_some(target),
        tag: is_tagged.then_some(target_mac),
    })
}
