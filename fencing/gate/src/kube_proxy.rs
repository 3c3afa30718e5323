//! Finds the VIPs that kube-proxy treats as addresses of Services.
//!
//! kube-proxy translates such an address on every node, but the gate passes it only on the holder.
//! This module does not cover its IPVS mode, which assigns the address to a device instead.

use super::dump::parse_elements;
use super::netlink::NftSocket;
use super::sets;
use hamesh_state::address::Family;
use netlink_packet_netfilter::NetfilterProtoFamily;
use netlink_packet_netfilter::nftables::*;
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

/// `NFTA_DATA_VALUE`, the attribute that holds the operand of a comparison.
const DATA_VALUE: u16 = 1;
const ATTRIBUTE_HEADER_LEN: u16 = 4;

/// Returns those of `vips` that kube-proxy has rules for, in its nftables or iptables-nft mode.
///
/// # Errors
/// A netlink request failed.
pub fn find_service_addresses(vips: &BTreeSet<IpAddr>) -> io::Result<BTreeSet<IpAddr>> {
    let mut found = BTreeSet::new();
    let Some(mut socket) = NftSocket::open_if_supported()? else {
        return Ok(found);
    };

    for (family, protocol) in [
        (Family::V4, NetfilterProtoFamily::IPv4),
        (Family::V6, NetfilterProtoFamily::IPv6),
    ] {
        let keys = service_keys(&mut socket, protocol)?;
        let rules = service_rules(&mut socket, protocol)?;

        for &vip in vips.iter().filter(|vip| Family::of(**vip) == family) {
            let octets = sets::octets(vip);
            if keys.iter().any(|key| key.starts_with(&octets))
                || rules.iter().any(|rule| compares_with(rule, &octets))
            {
                found.insert(vip);
            }
        }
    }

    Ok(found)
}

/// The keys of the map of the nftables mode. Each is an address, a protocol and a port.
fn service_keys(socket: &mut NftSocket, family: NetfilterProtoFamily) -> io::Result<Vec<Vec<u8>>> {
    let attributes = vec![
        SetElementList::Table("kube-proxy".into()),
        SetElementList::Set("service-ips".into()),
    ];
    let query = NfTablesMessage::GetSetElement(SetElementMessage { attributes });
    let messages = match socket.dump_with(family, &query, parse_elements) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        result => result?,
    };

    let mut keys = Vec::new();
    for attribute in messages.into_iter().flatten().flatten() {
        if let SetElementAttribute::Key(DataAttribute::Value(key)) = attribute {
            keys.push(key);
        }
    }
    Ok(keys)
}

/// The undecoded rules of the iptables mode. Their extensions are unknown to the netlink library.
fn service_rules(socket: &mut NftSocket, family: NetfilterProtoFamily) -> io::Result<Vec<Vec<u8>>> {
    let attributes = vec![
        RuleAttribute::Table("nat".into()),
        RuleAttribute::Chain("KUBE-SERVICES".into()),
    ];
    let query = NfTablesMessage::GetRule(RuleMessage { attributes });
    socket.dump_with(family, &query, |message| Ok(Some(message.to_vec())))
}

/// Whether the encoded `rule` has `octets` as the operand of a comparison.
fn compares_with(rule: &[u8], octets: &[u8]) -> bool {
    let length = ATTRIBUTE_HEADER_LEN + u16::try_from(octets.len()).unwrap_or_default();
    let attribute = [&length.to_ne_bytes(), &DATA_VALUE.to_ne_bytes(), octets].concat();
    rule.windows(attribute.len())
        .any(|bytes| bytes == attribute)
}
