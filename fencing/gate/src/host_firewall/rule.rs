//! Evaluates one rule for one packet. The numbers are those of `linux/netfilter/nf_tables.h`.

use super::attributes::{Attributes, dump_attributes};
use crate::netlink::NftSocket;
use crate::sets;
use netlink_packet_netfilter::NetfilterProtoFamily;
use netlink_packet_netfilter::nftables::*;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::ops::ControlFlow::{self, Break, Continue};

const TCP: u8 = 6;
const NETWORK_HEADER: u32 = 1;
const TRANSPORT_HEADER: u32 = 2;

/// The connections of clients to one TCP service.
#[derive(Clone, Copy, Debug)]
pub struct ClientTraffic<'a> {
    /// The VIP and the port.
    pub service: SocketAddr,
    /// The name of the interface on which the packets arrive.
    pub interface: &'a str,
}

/// A chain of a table other than the gate's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostChain {
    pub(super) family: NetfilterProtoFamily,
    /// The name of the table.
    pub table: String,
    /// The name of the chain.
    pub name: String,
}

impl fmt::Display for HostChain {
    /// As in the commands of `nft`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let family = if self.family == NetfilterProtoFamily::IPv4 {
            "ip"
        } else if self.family == NetfilterProtoFamily::IPv6 {
            "ip6"
        } else {
            "inet"
        };
        write!(f, "{family} {} {}", self.table, self.name)
    }
}

/// A client's packet on an open connection.
pub(super) struct Packet<'a> {
    pub(super) traffic: ClientTraffic<'a>,
    pub(super) interface_index: Option<u32>,
    pub(super) is_fin: bool,
}

impl Packet<'_> {
    /// The bit of `invalid` or `new`, which is the same in nftables and iptables.
    fn state_bit(&self) -> u16 {
        if self.is_fin { 1 } else { 8 }
    }

    fn load_meta(&self, meta: Attributes<'_>) -> Option<Vec<u8>> {
        const KEY: u16 = 2;

        match meta.number(KEY)?.cast_signed() {
            libc::NFT_META_L4PROTO => Some(vec![TCP]),
            libc::NFT_META_NFPROTO if self.traffic.service.is_ipv4() => Some(vec![2]),
            libc::NFT_META_NFPROTO => Some(vec![10]),
            libc::NFT_META_IIF => Some(self.interface_index?.to_ne_bytes().into()),
            libc::NFT_META_IIFNAME => {
                let mut name = self.traffic.interface.as_bytes().to_vec();
                name.resize(libc::IFNAMSIZ, 0);
                Some(name)
            }
            _ => None,
        }
    }

    fn load_payload(&self, payload: Attributes<'_>) -> Option<Vec<u8>> {
        const ACK: u8 = 0x10;

        let service = self.traffic.service;
        match (locate_payload(payload)?, service.is_ipv4()) {
            ((NETWORK_HEADER, 9), true) | ((NETWORK_HEADER, 6), false) => Some(vec![TCP]),
            ((TRANSPORT_HEADER, 13), _) => Some(vec![ACK | u8::from(self.is_fin)]),
            _ => load_destination(payload, service),
        }
    }

    fn load_state(&self, ct: Attributes<'_>) -> Option<Vec<u8>> {
        const KEY: u16 = 2;

        let is_state = ct.number(KEY)?.cast_signed() == libc::NFT_CT_STATE;
        is_state.then(|| u32::from(self.state_bit()).to_ne_bytes().into())
    }

    /// Evaluates a match of iptables, whose `info` is a structure of `linux/netfilter/xt_*.h`.
    fn matches_extension(&self, extension: Attributes<'_>) -> Option<bool> {
        const NAME: u16 = 1;
        const INFO: u16 = 3;

        let info = extension.get(INFO)?.0;
        let field = |offset| Some(u16::from_ne_bytes(*info.get(offset..)?.first_chunk()?));
        let port = self.traffic.service.port();

        match extension.text(NAME)? {
            "comment" => Some(true),
            "tcp" => {
                let has_only_ports = field(8)? == 0 && field(10)? == 0;
                Some(has_only_ports && field(0)? == 0 && (field(4)?..=field(6)?).contains(&port))
            }
            "multiport" => {
                let count = usize::from(*info.get(1)?);
                Some((1..=count).any(|index| field(2 * index) == Some(port)))
            }
            "conntrack" => {
                let is_inverted = field(148)? & 1 != 0;
                let has_state = field(150)? & self.state_bit() != 0;
                Some(has_state != is_inverted)
            }
            _ => None,
        }
    }
}

/// What a rule does with a packet.
pub(super) enum Outcome {
    NextRule,
    Accept,
    Drop,
    Untrack,
    Jump(String),
    Goto(String),
    Return,
}

/// Evaluates `rule`, which is in `chain`.
pub(super) fn evaluate(
    socket: &mut NftSocket,
    chain: &HostChain,
    rule: Attributes<'_>,
    packet: &Packet<'_>,
) -> io::Result<Outcome> {
    const EXPRESSIONS: u16 = 4;
    const NAME: u16 = 1;
    const DATA: u16 = 2;

    // One register is enough for everything but concatenations, which then match nothing.
    let mut register = Vec::new();
    for expression in rule.get(EXPRESSIONS).unwrap_or_default().items() {
        let data = expression.get(DATA).unwrap_or_default();
        let step = match expression.text(NAME).unwrap_or_default() {
            "lookup" => look_up(&list_elements(socket, chain, data)?, data, register),
            name => run_expression(name, data, register, packet),
        };

        match step {
            Some(Continue(value)) => register = value,
            Some(Break(outcome)) => return Ok(outcome),
            None => break,
        }
    }
    Ok(Outcome::NextRule)
}

/// Whether `rule` may change the destination of the connections to `service`. Unlike [`evaluate`],
/// this assumes that a condition matches unless it compares their address or port.
pub(super) fn may_translate(rule: Attributes<'_>, service: SocketAddr) -> bool {
    const EXPRESSIONS: u16 = 4;
    const NAME: u16 = 1;
    const DATA: u16 = 2;
    const NAT_TYPE: u16 = 1;
    const TARGET_NAME: u16 = 1;

    let mut register = None;
    for expression in rule.get(EXPRESSIONS).unwrap_or_default().items() {
        let data = expression.get(DATA).unwrap_or_default();
        let value = register.take();

        let matches = match expression.text(NAME).unwrap_or_default() {
            "redir" => return true,
            "nat" => return data.number(NAT_TYPE) == Some(libc::NFT_NAT_DNAT.cast_unsigned()),
            "target" => return matches!(data.text(TARGET_NAME), Some("REDIRECT" | "DNAT")),
            "payload" => {
                register = load_destination(data, service);
                None
            }
            "bitwise" => {
                register = value.and_then(|it| apply_mask(data, &it));
                None
            }
            "cmp" => value.and_then(|it| compare(data, &it)),
            "range" => value.and_then(|it| is_in_range(data, &it)),
            "match" => is_in_port_range(data, service.port()),
            _ => None,
        };
        if matches == Some(false) {
            return false;
        }
    }
    false
}

/// Evaluates a `payload` expression that reads the destination address or port.
fn load_destination(payload: Attributes<'_>, service: SocketAddr) -> Option<Vec<u8>> {
    match (locate_payload(payload)?, service.is_ipv4()) {
        ((NETWORK_HEADER, 16), true) | ((NETWORK_HEADER, 24), false) => {
            Some(sets::octets(service.ip()))
        }
        ((TRANSPORT_HEADER, 2), _) => Some(service.port().to_be_bytes().into()),
        _ => None,
    }
}

/// The header that a `payload` expression reads, and the offset in it.
fn locate_payload(payload: Attributes<'_>) -> Option<(u32, u32)> {
    const BASE: u16 = 2;
    const OFFSET: u16 = 3;
    Some((payload.number(BASE)?, payload.number(OFFSET)?))
}

/// Compares `port` with the destination ports of iptables' match `tcp`, unless that is inverted.
fn is_in_port_range(extension: Attributes<'_>, port: u16) -> Option<bool> {
    const NAME: u16 = 1;
    const INFO: u16 = 3;

    let info = extension.get(INFO)?.0;
    let field = |offset| Some(u16::from_ne_bytes(*info.get(offset..)?.first_chunk()?));
    let is_plain = extension.text(NAME)? == "tcp" && *info.get(11)? == 0;
    is_plain.then_some((field(4)?..=field(6)?).contains(&port))
}

/// The outcome of a rule, or the register for its next expression. `None` if it does not match.
type Step = Option<ControlFlow<Outcome, Vec<u8>>>;

fn run_expression(
    name: &str,
    data: Attributes<'_>,
    register: Vec<u8>,
    packet: &Packet<'_>,
) -> Step {
    const IMMEDIATE_DATA: u16 = 2;
    const TARGET_NAME: u16 = 1;

    match name {
        "meta" => packet.load_meta(data).map(Continue),
        "payload" => packet.load_payload(data).map(Continue),
        "ct" => packet.load_state(data).map(Continue),
        "bitwise" => apply_mask(data, &register).map(Continue),
        "cmp" => compare(data, &register)?.then_some(Continue(register)),
        "range" => is_in_range(data, &register)?.then_some(Continue(register)),
        "match" => packet
            .matches_extension(data)?
            .then_some(Continue(register)),
        "fib" => load_address_type(data).map(Continue),
        "limit" => is_below_limit(data).then_some(Continue(register)),
        "counter" | "log" => Some(Continue(register)),
        "immediate" => parse_verdict(data.get(IMMEDIATE_DATA)?).map(Break),
        "reject" => Some(Break(Outcome::Drop)),
        "notrack" => Some(Break(Outcome::Untrack)),
        "target" => match data.text(TARGET_NAME)? {
            "REJECT" => Some(Break(Outcome::Drop)),
            "NOTRACK" | "CT" => Some(Break(Outcome::Untrack)),
            _ => None,
        },
        _ => None,
    }
}

/// Evaluates `fib daddr type`, as on the holder.
fn load_address_type(fib: Attributes<'_>) -> Option<Vec<u8>> {
    const RESULT: u16 = 2;
    const FLAGS: u16 = 3;
    const ADDRESS_TYPE: u32 = 3;
    const DESTINATION: u32 = 2;

    let is_known = fib.number(RESULT)? == ADDRESS_TYPE && fib.number(FLAGS)? & DESTINATION != 0;
    is_known.then(|| u32::from(libc::RTN_LOCAL).to_ne_bytes().into())
}

/// Whether `limit` matches the packets below its rate, and not those `over` it.
fn is_below_limit(limit: Attributes<'_>) -> bool {
    const FLAGS: u16 = 5;
    limit.number(FLAGS).unwrap_or(0) == 0
}

fn apply_mask(bitwise: Attributes<'_>, register: &[u8]) -> Option<Vec<u8>> {
    const MASK: u16 = 4;
    const XOR: u16 = 5;

    let operands = bitwise.data(MASK)?.iter().zip(bitwise.data(XOR)?);
    let bytes = register.iter().zip(operands);
    Some(bytes.map(|(byte, (mask, xor))| byte & mask ^ xor).collect())
}

fn compare(cmp: Attributes<'_>, register: &[u8]) -> Option<bool> {
    const OPERATOR: u16 = 2;
    const OPERAND: u16 = 3;

    let operand = cmp.data(OPERAND)?;
    let ordering = register.get(..operand.len())?.cmp(operand);
    match cmp.number(OPERATOR)?.cast_signed() {
        libc::NFT_CMP_EQ => Some(ordering.is_eq()),
        libc::NFT_CMP_NEQ => Some(ordering.is_ne()),
        libc::NFT_CMP_LT => Some(ordering.is_lt()),
        libc::NFT_CMP_LTE => Some(ordering.is_le()),
        libc::NFT_CMP_GT => Some(ordering.is_gt()),
        libc::NFT_CMP_GTE => Some(ordering.is_ge()),
        _ => None,
    }
}

fn is_in_range(range: Attributes<'_>, register: &[u8]) -> Option<bool> {
    const OPERATOR: u16 = 2;
    const FROM: u16 = 3;
    const TO: u16 = 4;

    let is_inside = (range.data(FROM)?..=range.data(TO)?).contains(&register);
    Some(is_inside == (range.number(OPERATOR)?.cast_signed() == libc::NFT_RANGE_EQ))
}

/// Decodes an `NFTA_DATA_VERDICT` within `data`.
fn parse_verdict(data: Attributes<'_>) -> Option<Outcome> {
    const VERDICT: u16 = 2;
    const CODE: u16 = 1;
    const CHAIN: u16 = 2;

    let verdict = data.get(VERDICT)?;
    match verdict.number(CODE)?.cast_signed() {
        libc::NF_ACCEPT => Some(Outcome::Accept),
        libc::NF_DROP => Some(Outcome::Drop),
        libc::NFT_JUMP => Some(Outcome::Jump(verdict.text(CHAIN)?.to_owned())),
        libc::NFT_GOTO => Some(Outcome::Goto(verdict.text(CHAIN)?.to_owned())),
        libc::NFT_RETURN => Some(Outcome::Return),
        _ => None,
    }
}

/// Returns the messages with the elements of the set of `lookup`.
fn list_elements(
    socket: &mut NftSocket,
    chain: &HostChain,
    lookup: Attributes<'_>,
) -> io::Result<Vec<Vec<u8>>> {
    const SET: u16 = 1;

    let attributes = vec![
        SetElementList::Table(chain.table.clone()),
        SetElementList::Set(lookup.text(SET).unwrap_or_default().to_owned()),
    ];
    let query = NfTablesMessage::GetSetElement(SetElementMessage { attributes });
    dump_attributes(socket, chain.family, &query)
}

/// Searches a set or a verdict map for the value in `register`.
fn look_up(messages: &[Vec<u8>], lookup: Attributes<'_>, register: Vec<u8>) -> Step {
    const LOOKUP_FLAGS: u16 = 5;
    const ELEMENTS: u16 = 3;
    const KEY: u16 = 1;
    const DATA: u16 = 2;
    const FLAGS: u16 = 3;

    let lists = messages
        .iter()
        .filter_map(|it| Attributes(it).get(ELEMENTS));
    let elements: Vec<_> = lists.flat_map(Attributes::items).collect();
    let ends_interval = |element: &Attributes<'_>| element.number(FLAGS) == Some(1);

    let key = Some(&register[..]);
    let found = if elements.iter().any(ends_interval) {
        let before = elements.iter().filter(|it| it.data(KEY) <= key);
        let nearest = before.max_by_key(|it| (it.data(KEY), !ends_interval(it)));
        nearest.filter(|it| !ends_interval(it))
    } else {
        elements.iter().find(|it| it.data(KEY) == key)
    };

    if let Some(data) = found.and_then(|element| element.get(DATA)) {
        return parse_verdict(data).map(Break);
    }
    let is_inverted = lookup.number(LOOKUP_FLAGS) == Some(1);
    (found.is_some() != is_inverted).then_some(Continue(register))
}
