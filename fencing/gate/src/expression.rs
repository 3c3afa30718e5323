//! The nf_tables expressions that the gate uses.
//!
//! Each function returns a part of a rule. Parts pass a value to each other in register 1: for
//! example, [`ip_source`] loads an address, and [`is_in`] ends the rule unless that address is in a
//! set. The `append_*` functions load into the following registers, which forms a concatenated key.
//!
//! Offsets and lengths are in bytes.

use hamesh_state::address::Family;
use netlink_packet_core::DefaultNla;
use netlink_packet_netfilter::nftables::*;
use std::time::Duration;

/// Consecutive expressions of a rule.
type Part = Vec<Expressions>;

// `enum nft_payload_bases`.
const LINK_HEADER: u32 = 0;
const NETWORK_HEADER: u32 = 1;
const TRANSPORT_HEADER: u32 = 2;

/// Loads `length` bytes of the packet, starting at `offset` within the header `base`.
fn payload(register: Register, base: u32, offset: u32, length: u32) -> Part {
    vec![Expressions::Payload(vec![
        Payload::DestinationRegister(register),
        Payload::Base(base),
        Payload::Offset(offset),
        Payload::Len(length),
    ])]
}

/// Loads bytes of the IP or ARP header.
pub(super) fn network(offset: u32, length: u32) -> Part {
    payload(Register::Reg1, NETWORK_HEADER, offset, length)
}

/// Loads bytes that follow the IP header and its extension headers.
pub(super) fn transport(offset: u32, length: u32) -> Part {
    payload(Register::Reg1, TRANSPORT_HEADER, offset, length)
}

/// Loads the source MAC of a packet that arrived over Ethernet.
pub(super) fn ethernet_source() -> Part {
    const ARPHRD_ETHER: u16 = 1;
    [
        meta(MetaKey::Iftype),
        equal(&ARPHRD_ETHER.to_ne_bytes()),
        payload(Register::Reg1, LINK_HEADER, 6, 6),
    ]
    .concat()
}

/// Loads the opcode of an ARP packet (RFC 826).
pub(super) fn arp_operation() -> Part {
    network(6, 2)
}

/// Loads the sender's IPv4 address from an ARP packet.
pub(super) fn arp_sender() -> Part {
    network(14, 4)
}

/// Loads the target's IPv4 address from an ARP packet.
pub(super) fn arp_target() -> Part {
    network(24, 4)
}

pub(super) fn ip_source(family: Family) -> Part {
    match family {
        Family::V4 => network(12, 4),
        Family::V6 => network(8, 16),
    }
}

pub(super) fn ip_destination(family: Family) -> Part {
    match family {
        Family::V4 => network(16, 4),
        Family::V6 => network(24, 16),
    }
}

/// Loads the source port of a TCP or UDP packet.
pub(super) fn source_port() -> Part {
    transport(0, 2)
}

/// Loads a property of the packet, such as its mark or its interface.
pub(super) fn meta(key: MetaKey) -> Part {
    vec![Expressions::Meta(vec![
        Meta::DestinationRegister(Register::Reg1),
        Meta::Key(key),
    ])]
}

/// Sets a property of the packet to the loaded value.
pub(super) fn store_meta(key: MetaKey) -> Part {
    vec![Expressions::Meta(vec![
        Meta::SourceRegister(Register::Reg1),
        Meta::Key(key),
    ])]
}

/// Loads `value`.
pub(super) fn constant(value: &[u8]) -> Part {
    vec![Expressions::Immediate(vec![
        Immediate::DestinationRegister(Register::Reg1),
        Immediate::Data(DataAttribute::Value(value.to_vec())),
    ])]
}

/// The first register that a loaded address leaves free.
fn register_after_address(family: Family) -> Register {
    match family {
        Family::V4 => Register::Reg32_01,
        Family::V6 => Register::Reg2,
    }
}

/// Concatenates the loaded address with a `meta` value.
pub(super) fn append_meta(family: Family, key: MetaKey) -> Part {
    vec![Expressions::Meta(vec![
        Meta::DestinationRegister(register_after_address(family)),
        Meta::Key(key),
    ])]
}

/// A port in the header of TCP, UDP or SCTP. The value is its offset.
#[derive(Clone, Copy)]
pub(super) enum Port {
    Source = 0,
    Destination = 2,
}

/// Concatenates an [`append_meta`] of at most four bytes with `port`.
pub(super) fn append_port(family: Family, port: Port) -> Part {
    let register = match family {
        Family::V4 => Register::Reg32_02,
        Family::V6 => Register::Reg32_05,
    };

    payload(register, TRANSPORT_HEADER, port as u32, 2)
}

/// Concatenates the loaded address with the source port.
pub(super) fn append_source_port(family: Family) -> Part {
    payload(register_after_address(family), TRANSPORT_HEADER, 0, 2)
}

/// Computes `value & mask ^ xor` on 32 bits in host byte order.
pub(super) fn and_xor(mask: u32, xor: u32) -> Part {
    bitwise(4, &mask.to_ne_bytes(), &xor.to_ne_bytes())
}

fn bitwise(length: u32, mask: &[u8], xor: &[u8]) -> Part {
    vec![Expressions::Bitwise(vec![
        Bitwise::SourceRegister(Register::Reg1),
        Bitwise::DestinationRegister(Register::Reg1),
        Bitwise::Length(length),
        Bitwise::Mask(DataAttribute::Value(mask.into())),
        Bitwise::Xor(DataAttribute::Value(xor.into())),
    ])]
}

/// Matches a fragment other than the first (RFC 791 section 3.1, RFC 8200 section 4.5).
pub(super) fn is_later_fragment(family: Family) -> Part {
    const FRAGMENT_HEADER: u8 = 44;

    let (field, offset_mask) = match family {
        Family::V4 => (network(6, 2), [0x1f, 0xff]),
        Family::V6 => (extension_header(FRAGMENT_HEADER, 2, 2), [0xff, 0xf8]),
    };
    [field, bitwise(2, &offset_mask, &[0; 2]), not_equal(&[0; 2])].concat()
}

/// Loads bytes of an IPv6 extension header. The rule ends here if the packet lacks that header.
fn extension_header(kind: u8, offset: u32, length: u32) -> Part {
    const NFTA_EXTHDR_DREG: u16 = 1;
    const NFTA_EXTHDR_TYPE: u16 = 2;
    const NFTA_EXTHDR_OFFSET: u16 = 3;
    const NFTA_EXTHDR_LEN: u16 = 4;

    let attributes = vec![
        number(NFTA_EXTHDR_DREG, Register::Reg1.into()),
        DefaultNla::new(NFTA_EXTHDR_TYPE, vec![kind]),
        number(NFTA_EXTHDR_OFFSET, offset),
        number(NFTA_EXTHDR_LEN, length),
    ];

    untyped("exthdr", attributes)
}

/// Loads the nanoseconds since the Unix epoch in host byte order, and applies `mask`.
pub(super) fn masked_wall_time(mask: u64) -> Part {
    let masked = bitwise(8, &mask.to_ne_bytes(), &[0; 8]);
    [meta(MetaKey::TimeNs), masked].concat()
}

pub(super) fn has_ethertype(ethertype: u16) -> Part {
    [
        meta(MetaKey::EtherTypeProtocol),
        equal(&ethertype.to_be_bytes()),
    ]
    .concat()
}

/// Matches the EtherType in the Ethernet header. Unlike [`has_ethertype`], this sees a VLAN tag that
/// the kernel has already removed.
pub(super) fn has_outer_ethertype(ethertype: u16) -> Part {
    [
        payload(Register::Reg1, LINK_HEADER, 12, 2),
        equal(&ethertype.to_be_bytes()),
    ]
    .concat()
}

pub(super) fn has_protocol(protocol: u8) -> Part {
    [meta(MetaKey::L4Proto), equal(&[protocol])].concat()
}

/// Matches a TCP segment with the RST flag (RFC 9293 section 3.1).
pub(super) fn is_tcp_reset() -> Part {
    const TCP: u8 = 6;
    const FLAGS_OFFSET: u32 = 13;
    const RST: u8 = 0x04;

    let flags = transport(FLAGS_OFFSET, 1);
    [
        has_protocol(TCP),
        flags,
        bitwise(1, &[RST], &[0]),
        not_equal(&[0]),
    ]
    .concat()
}

/// Matches the packets for which the 32-bit `key` can be loaded.
pub(super) fn has_meta(key: MetaKey) -> Part {
    [meta(key), at_least(&[0; 4])].concat()
}

pub(super) fn has_icmp_type(kind: u8) -> Part {
    const ICMP: u8 = 1;
    [has_protocol(ICMP), transport(0, 1), equal(&[kind])].concat()
}

pub(super) fn has_icmpv6_type(kind: u8) -> Part {
    const ICMPV6: u8 = 58;
    [has_protocol(ICMPV6), transport(0, 1), equal(&[kind])].concat()
}

/// Ends the rule unless the comparison of the loaded bytes with `value` holds.
fn compare(operator: Operator, value: &[u8]) -> Part {
    vec![Expressions::Cmp(vec![
        Cmp::SourceRegister(Register::Reg1),
        Cmp::Op(operator),
        Cmp::Data(DataAttribute::Value(value.to_vec())),
    ])]
}

pub(super) fn equal(value: &[u8]) -> Part {
    compare(Operator::Equal, value)
}

pub(super) fn not_equal(value: &[u8]) -> Part {
    compare(Operator::NotEqual, value)
}

pub(super) fn at_least(value: &[u8]) -> Part {
    compare(Operator::GreatherThanEqual, value)
}

pub(super) fn at_most(value: &[u8]) -> Part {
    compare(Operator::LessThanEqual, value)
}

fn lookup(set: &str, option: Lookup) -> Part {
    vec![Expressions::Lookup(vec![
        Lookup::Set(set.into()),
        Lookup::SourceRegister(Register::Reg1),
        option,
    ])]
}

/// Ends the rule unless the loaded key is in `set`.
pub(super) fn is_in(set: &str) -> Part {
    lookup(set, Lookup::Flags(0))
}

pub(super) fn is_not_in(set: &str) -> Part {
    const NFT_LOOKUP_F_INV: u32 = 1;
    lookup(set, Lookup::Flags(NFT_LOOKUP_F_INV))
}

/// Replaces the loaded key with its value in a map.
pub(super) fn map(name: &str) -> Part {
    lookup(name, Lookup::DestinationRegister(Register::Reg1))
}

/// Adds the loaded key to a dynamic set.
pub(super) fn update(set: &str) -> Part {
    dynset(set, Register::Reg1, None)
}

/// The register that [`packet_time`] loads.
const TIME_REGISTER: Register = Register::Reg32_01;

/// Loads the eight bytes at `offset` of the network header. nft lists them as `meta time`.
///
/// nft cannot load a saved rule whose key is raw payload while the set has another type. The
/// register is therefore loaded with the time first. A load that starts one register earlier then
/// overwrites it, which nft does not track.
fn packet_time(offset: u32) -> Part {
    const REGISTER_LENGTH: u32 = 4;
    const TIME_LENGTH: u32 = 8;

    let time = vec![Expressions::Meta(vec![
        Meta::DestinationRegister(TIME_REGISTER),
        Meta::Key(MetaKey::TimeNs),
    ])];
    let bytes = network(offset - REGISTER_LENGTH, REGISTER_LENGTH + TIME_LENGTH);
    [time, bytes].concat()
}

/// Adds the [`packet_time`] at `offset` to `set`, or restarts the `timeout` of that element.
pub(super) fn update_packet_time(set: &str, offset: u32, timeout: Duration) -> Part {
    [
        packet_time(offset),
        dynset(set, TIME_REGISTER, Some(timeout)),
    ]
    .concat()
}

/// Ends the rule unless the [`packet_time`] at `offset` is in `set`.
pub(super) fn is_packet_time_in(set: &str, offset: u32) -> Part {
    let lookup = vec![Expressions::Lookup(vec![
        Lookup::Set(set.into()),
        Lookup::SourceRegister(TIME_REGISTER),
    ])];
    [packet_time(offset), lookup].concat()
}

fn dynset(set: &str, key: Register, timeout: Option<Duration>) -> Part {
    const NFTA_DYNSET_SET_NAME: u16 = 1;
    const NFTA_DYNSET_OP: u16 = 3;
    const NFTA_DYNSET_SREG_KEY: u16 = 4;
    const NFTA_DYNSET_TIMEOUT: u16 = 6;
    const UPDATE: u32 = 1;

    let mut attributes = vec![
        DefaultNla::new(NFTA_DYNSET_SET_NAME, format!("{set}\0").into_bytes()),
        number(NFTA_DYNSET_OP, UPDATE),
        number(NFTA_DYNSET_SREG_KEY, key.into()),
    ];
    if let Some(timeout) = timeout {
        let value = millis(timeout).to_be_bytes().into();
        attributes.push(DefaultNla::new(NFTA_DYNSET_TIMEOUT, value));
    }

    untyped("dynset", attributes)
}

/// Converts a timeout to the kernel's unit, rounding down.
pub(super) fn millis(timeout: Duration) -> u64 {
    u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX)
}

/// Exempts the packet from connection tracking and NAT. Unlike `ct`, this does not turn connection
/// tracking on.
pub(super) fn notrack() -> Part {
    untyped("notrack", Vec::new())
}

/// An expression that netlink-packet-netfilter has no type for.
fn untyped(name: &str, attributes: Vec<DefaultNla>) -> Part {
    vec![Expressions::Other {
        expression_type: name.into(),
        attributes,
    }]
}

/// A netlink attribute that holds a 32-bit number in network byte order.
fn number(kind: u16, value: u32) -> DefaultNla {
    DefaultNla::new(kind, value.to_be_bytes().into())
}

fn verdict(attributes: Vec<VerdictAttribute>) -> Part {
    vec![Expressions::Immediate(vec![
        Immediate::DestinationRegister(Register::Verdict),
        Immediate::Data(DataAttribute::Verdict(attributes)),
    ])]
}

pub(super) fn drop_packet() -> Part {
    const NF_DROP: u32 = 0;
    verdict(vec![VerdictAttribute::Code(Verdict::Other(NF_DROP))])
}

pub(super) fn accept() -> Part {
    const NF_ACCEPT: u32 = 1;
    verdict(vec![VerdictAttribute::Code(Verdict::Other(NF_ACCEPT))])
}

/// nft's `return`.
pub(super) fn leave_chain() -> Part {
    verdict(vec![VerdictAttribute::Code(Verdict::Return)])
}

pub(super) fn jump(chain: &str) -> Part {
    verdict(vec![
        VerdictAttribute::Code(Verdict::Jump),
        VerdictAttribute::Chain(chain.into()),
    ])
}

/// As [`jump`], but the end of `chain` also ends the calling chain.
pub(super) fn goto(chain: &str) -> Part {
    verdict(vec![
        VerdictAttribute::Code(Verdict::Goto),
        VerdictAttribute::Chain(chain.into()),
    ])
}
