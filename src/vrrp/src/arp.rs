//! ARP over Ethernet (RFC 826): gratuitous ARP, reachability probes and parsing.

use super::neighbour::{NeighbourMessage, Tag};
use hamesh_model::address::Mac;
use std::net::{IpAddr, Ipv4Addr};

const BROADCAST: Mac = [0xff; 6];
/// `ETH_P_ARP`.
pub const ETHERTYPE: u16 = 0x0806;
const FRAME_LEN: usize = 42;
/// The hardware type, the protocol type and their address lengths.
const ETHERNET_IPV4: [u8; 6] = [0, 1, 8, 0, 6, 4];
const REQUEST: [u8; 2] = [0, 1];
const REPLY: [u8; 2] = [0, 2];

/// Builds a gratuitous ARP request for `vip`, identical to keepalived's.
pub fn gratuitous(mac: Mac, vip: Ipv4Addr) -> [u8; FRAME_LEN] {
    request(mac, vip, BROADCAST, vip)
}

/// Builds a broadcast request for `target`. `source` must not be a VIP, so that the request passes
/// a closed gate and does not change the VIP's entry in any ARP cache.
pub fn probe(mac: Mac, source: Ipv4Addr, target: Ipv4Addr) -> [u8; FRAME_LEN] {
    request(mac, source, [0; 6], target)
}

/// As [`probe`], sent only to `destination` (the unicast poll of RFC 1122 section 2.3.2.1).
pub fn unicast_probe(
    mac: Mac,
    source: Ipv4Addr,
    destination: Mac,
    target: Ipv4Addr,
) -> [u8; FRAME_LEN] {
    let mut frame = probe(mac, source, target);
    frame[..6].copy_from_slice(&destination);
    frame
}

/// As [`probe`], with `tag` as the target's hardware address. That field has no meaning in a
/// request (RFC 826).
pub fn tagged_probe(mac: Mac, source: Ipv4Addr, target: Ipv4Addr, tag: Tag) -> [u8; FRAME_LEN] {
    request(mac, source, tag, target)
}

fn request(mac: Mac, sender: Ipv4Addr, target_mac: Mac, target: Ipv4Addr) -> [u8; FRAME_LEN] {
    let mut frame = [0; FRAME_LEN];
    frame[..14].copy_from_slice(&[&BROADCAST[..], &mac, &ETHERTYPE.to_be_bytes()].concat());

    let fields: [&[u8]; 6] = [
        &ETHERNET_IPV4,
        &REQUEST,
        &mac,
        &sender.octets(),
        &target_mac,
        &target.octets(),
    ];
    frame[14..].copy_from_slice(&fields.concat());

    frame
}

/// Parses an Ethernet frame, ignoring padding. Returns `None` unless it is ARP for IPv4.
pub fn parse(frame: &[u8]) -> Option<NeighbourMessage> {
    let frame = frame.get(..FRAME_LEN)?;
    if frame[12..14] != ETHERTYPE.to_be_bytes() || frame[14..20] != ETHERNET_IPV4 {
        return None;
    }

    let operation = &frame[20..22];
    let mac = Mac::try_from(&frame[22..28]).ok()?;
    let sender = IpAddr::from(<[u8; 4]>::try_from(&frame[28..32]).ok()?);
    let target_mac = Mac::try_from(&frame[32..38]).ok()?;
    let target = IpAddr::from(<[u8; 4]>::try_from(&frame[38..42]).ok()?);

    // A reply whose target is its own sender is gratuitous.
    let is_reply = operation == REPLY && target != sender;
    let is_tagged = operation == REQUEST && target_mac != [0; 6] && target_mac != BROADCAST;

    Some(NeighbourMessage {
        sender,
        claimed: sender,
        mac,
        reply_to: is_reply.then_some(target),
        tag: is_tagged.then_some(target_mac),
    })
}
