//! Predicts whether the host's own firewall drops the FINs of a service with direct routing.
//!
//! The director sees only the client's packets. Connection tracking therefore classifies each of
//! them as `new`, but a FIN or a reset as `invalid`. This module follows one packet of each kind
//! through the nftables rules, which include those of iptables-nft.

mod attributes;
mod rule;

use super::netlink::NftSocket;
use super::table::TABLE_NAME;
use attributes::{Attributes, dump_attributes};
use netlink_packet_netfilter::NetfilterProtoFamily;
use netlink_packet_netfilter::nftables::*;
pub use rule::{ClientTraffic, HostChain};
use rule::{Outcome, Packet};
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::SocketAddr;

const PREROUTING: u32 = 0;
const INPUT: u32 = 1;
/// The priority at which IPVS takes a packet in the input hook.
const IPVS_PRIORITY: i32 = 99;

struct BaseChain {
    chain: HostChain,
    hook: u32,
    priority: i32,
    drops_by_default: bool,
}

/// Returns the chain that drops the FINs of `traffic` because they are invalid, if there is one.
///
/// A rule with a condition on anything else, such as the client's address, is assumed not to match.
///
/// # Errors
/// A netlink request failed.
pub fn find_fin_dropper(traffic: ClientTraffic<'_>) -> io::Result<Option<HostChain>> {
    let Some(mut socket) = NftSocket::open_if_supported()? else {
        return Ok(None);
    };
    let chains = list_base_chains(&mut socket, traffic.service)?;
    let interface_index = socket.interface_index(traffic.interface);

    let mut find_drop = |is_fin| {
        let packet = Packet {
            traffic,
            interface_index,
            is_fin,
        };
        follow_packet(&mut socket, &chains, &packet)
    };
    let fin = find_drop(true)?;
    let data = find_drop(false)?;

    Ok(if fin == data {
        None
    } else {
        fin.map(|it| it.chain)
    })
}

/// Returns those TCP `services` whose connections a REDIRECT or DNAT rule may translate. Such a rule
/// needs connection tracking.
///
/// Each rule is examined on its own, and a NAT table of iptables-legacy may translate anything, so
/// the result can have too many services.
///
/// # Errors
/// A netlink request failed.
pub fn find_translated(services: &BTreeSet<SocketAddr>) -> io::Result<BTreeSet<SocketAddr>> {
    let mut translated = services.clone();
    translated.retain(|service| has_legacy_nat(*service));

    let Some(mut socket) = NftSocket::open_if_supported()? else {
        return Ok(translated);
    };
    let query = NfTablesMessage::GetRule(RuleMessage {
        attributes: Vec::new(),
    });

    for family in [
        NetfilterProtoFamily::Inet,
        NetfilterProtoFamily::IPv4,
        NetfilterProtoFamily::IPv6,
    ] {
        let rules = dump_attributes(&mut socket, family, &query)?;
        for &service in services
            .iter()
            .filter(|it| families_of(**it).contains(&family))
        {
            if rules
                .iter()
                .any(|it| rule::may_translate(Attributes(it), service))
            {
                translated.insert(service);
            }
        }
    }
    Ok(translated)
}

/// Whether iptables-legacy has a NAT table in the family of `service`.
fn has_legacy_nat(service: SocketAddr) -> bool {
    let path = match service {
        SocketAddr::V4(_) => "/proc/thread-self/net/ip_tables_names",
        SocketAddr::V6(_) => "/proc/thread-self/net/ip6_tables_names",
    };
    fs::read_to_string(path).is_ok_and(|tables| tables.lines().any(|table| table == "nat"))
}

/// The families of the tables that the packets to `service` pass.
fn families_of(service: SocketAddr) -> [NetfilterProtoFamily; 2] {
    let own = match service {
        SocketAddr::V4(_) => NetfilterProtoFamily::IPv4,
        SocketAddr::V6(_) => NetfilterProtoFamily::IPv6,
    };
    [NetfilterProtoFamily::Inet, own]
}

/// The rule that drops a packet, or the chain's policy if `position` is `None`.
#[derive(PartialEq, Eq)]
struct DropSite {
    chain: HostChain,
    position: Option<usize>,
}

/// What a chain, and those that it jumps to, do with a packet.
enum Fate {
    Returned,
    Accepted,
    Untracked,
    Dropped(DropSite),
}

/// Lists the filter chains that a packet to `service` passes before IPVS, in order.
fn list_base_chains(socket: &mut NftSocket, service: SocketAddr) -> io::Result<Vec<BaseChain>> {
    let query = NfTablesMessage::GetChain(ChainMessage {
        attributes: Vec::new(),
    });

    let mut chains = Vec::new();
    for family in families_of(service) {
        for bytes in dump_attributes(socket, family, &query)? {
            chains.extend(parse_base_chain(family, Attributes(&bytes)));
        }
    }

    chains.retain(|base| {
        let is_before_ipvs =
            base.hook == PREROUTING || (base.hook == INPUT && base.priority < IPVS_PRIORITY);
        is_before_ipvs && base.chain.table != TABLE_NAME
    });
    chains.sort_by_key(|base| (base.hook, base.priority));
    Ok(chains)
}

/// Decodes `enum nft_chain_attributes`. Returns `None` unless it is a base chain of type `filter`.
fn parse_base_chain(family: NetfilterProtoFamily, chain: Attributes<'_>) -> Option<BaseChain> {
    const TABLE: u16 = 1;
    const NAME: u16 = 3;
    const HOOK: u16 = 4;
    const POLICY: u16 = 5;
    const TYPE: u16 = 7;
    const HOOK_NUMBER: u16 = 1;
    const HOOK_PRIORITY: u16 = 2;

    if chain.text(TYPE)? != "filter" {
        return None;
    }

    let hook = chain.get(HOOK)?;
    Some(BaseChain {
        chain: HostChain {
            family,
            table: chain.text(TABLE)?.to_owned(),
            name: chain.text(NAME)?.to_owned(),
        },
        hook: hook.number(HOOK_NUMBER)?,
        priority: hook.number(HOOK_PRIORITY)?.cast_signed(),
        drops_by_default: chain.number(POLICY)?.cast_signed() == libc::NF_DROP,
    })
}

fn follow_packet(
    socket: &mut NftSocket,
    chains: &[BaseChain],
    packet: &Packet<'_>,
) -> io::Result<Option<DropSite>> {
    for base in chains {
        match run_chain(socket, &base.chain, packet)? {
            Fate::Dropped(site) => return Ok(Some(site)),
            Fate::Returned if base.drops_by_default => {
                return Ok(Some(DropSite {
                    chain: base.chain.clone(),
                    position: None,
                }));
            }
            // Both kinds of packets then have the same state.
            Fate::Untracked => break,
            Fate::Returned | Fate::Accepted => {}
        }
    }
    Ok(None)
}

/// The kernel refuses rules that jump in a loop, so the recursion ends.
fn run_chain(socket: &mut NftSocket, chain: &HostChain, packet: &Packet<'_>) -> io::Result<Fate> {
    let attributes = vec![
        RuleAttribute::Table(chain.table.clone()),
        RuleAttribute::Chain(chain.name.clone()),
    ];
    let query = NfTablesMessage::GetRule(RuleMessage { attributes });
    let rules = dump_attributes(socket, chain.family, &query)?;

    for (position, bytes) in rules.iter().enumerate() {
        let sibling = |name| HostChain {
            name,
            ..chain.clone()
        };
        let fate = match rule::evaluate(socket, chain, Attributes(bytes), packet)? {
            Outcome::NextRule => continue,
            Outcome::Jump(name) => match run_chain(socket, &sibling(name), packet)? {
                Fate::Returned => continue,
                fate @ (Fate::Accepted | Fate::Untracked | Fate::Dropped(_)) => fate,
            },
            Outcome::Goto(name) => run_chain(socket, &sibling(name), packet)?,
            Outcome::Return => Fate::Returned,
            Outcome::Accept => Fate::Accepted,
            Outcome::Untrack => Fate::Untracked,
            Outcome::Drop => Fate::Dropped(DropSite {
                chain: chain.clone(),
                position: Some(position),
            }),
        };
        return Ok(fate);
    }
    Ok(Fate::Returned)
}
