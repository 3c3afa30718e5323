//! The chains of the gate. `nft list ruleset` on a director shows the result.
//!
//! # Two tiers
//!
//! Every packet of a *held* VIP needs the lease. One lookup in each of four hooks is enough for
//! that: `prerouting`, `input` and `output` check the destination, and `postrouting` the source.
//!
//! ```text
//! prerouting:  ip daddr @vip4 goto lease    # passes while the lease is valid, and drops otherwise
//! ```
//!
//! `input` repeats the check, because another firewall may translate a destination to a VIP after
//! `prerouting`. It cannot wait for such a firewall to appear: the daemon may be dead by then.
//!
//! An *idle* VIP is configured but not held. This host must not serve it, but must pass the traffic
//! of its holder, which takes tags and up to four more hooks. They exist only while a VIP is idle;
//! see [`Tagging`].
//!
//! The lookups use sets, not verdict maps. The kernel validates every element of a verdict map
//! whenever a rule is added, which would take a transaction 0.8 ms with 4,000 VIPs instead of 12 µs.
//!
//! The `arp` and `inet` tables match on every interface, because Linux answers for an address on
//! all of them. The `netdev` table covers packet sockets and flowtables, which bypass the other
//! two tables.
//!
//! Several groups can have one link-local address, each in its own *zone*, which is a link. Such an
//! address counts as held while any of its groups is, and further rules close its idle zones.
//!
//! # The lease
//!
//! ```text
//! prerouting:  iif lo jump renew    # the last rule, which packets for a VIP do not reach
//! renew:       update @slots { SLOT timeout 2s115ms }    # SLOT comes from a frame of the daemon
//! lease:       meta time & MASK @slots return; drop
//! ```
//!
//! `frame.rs` describes the frames, and [`hamesh_fencing::arming`] the slots.
//!
//! # Address translation
//!
//! A host must not translate an idle VIP, but it must still route and bridge the
//! holder's traffic. Only the packet's history distinguishes the two cases. A `ct` expression would
//! reveal it, but would also turn on connection tracking for all traffic of a load balancer, and
//! would miss IPVS and stateless NAT.
//!
//! The gate therefore tags the packet with its VIP before any translation, and compares afterwards:
//!
//! | Address | Tagged in | Compared at the end of | Result |
//! |---|---|---|---|
//! | Destination | `prerouting`, `output` | The same hook | Dropped if it changed |
//! | Source | `forward`, `input` | `postrouting` | Needs the lease, unless it is unchanged |
//!
//! The tag is stored in `meta priority`, because firewalls, container networks and IPVS use every
//! bit of `meta mark`. Packets of a held VIP are not tagged.
//!
//! # Cost
//!
//! Rules that need an element of an empty set are left out (see `usage.rs`). This is only correct
//! if such a rule could have no effect, so every counter, assignment and verdict must follow the
//! rule's last set lookup. A base chain without rules is left out too, because even an empty hook
//! costs 2 % per packet.
//!
//! # Saved rulesets
//!
//! nft must be able to print every rule and parse the result. That explains the protocol matches
//! that repeat those of the calling chain, and why raw payload is only matched in chains without a
//! protocol match.

use super::expression::*;
use super::frame::{
    ETHERTYPE_ARP, ETHERTYPE_IPV4, LOOPBACK_INDEX, NEW_SLOT_OFFSET, SLOT_LENGTH,
    TIMEOUT_INDEX_OFFSET,
};
use super::sets::{
    DESTINATION_TAG, ND_TARGET_LENGTH, ND_TARGET_OFFSET, PRIORITY_OFFSET, Scope, Set, TAG_NUMBER,
    VRID_OFFSET,
};
use super::table::{KernelFeatures, Table};
use super::usage::{Tagging, Usage};
use hamesh_fencing::arming::{Layout, REFRESHED_SLOTS};
use hamesh_state::address::Family;
use netlink_packet_netfilter::nftables::{Expressions, MetaKey};
use std::ops::RangeInclusive;

/// Returns while the lease is valid, and drops otherwise.
pub(super) const LEASE: &str = "lease";
/// Adds the slots of the daemon's frames, and returns for all other packets.
pub(super) const RENEW: &str = "renew";

// The base chains of the `netdev` table.
const EGRESS: &str = "egress";
pub(super) const LOOPBACK_EGRESS: &str = "loopback_egress";
const LOOPBACK_INGRESS: &str = "loopback_ingress";
const FLOW_INGRESS: &str = "flow_ingress";
pub(super) const FLOW_EGRESS: &str = "flow_egress";

// The names of other regular chains. "AH" is the authentication header of VRRPv2.
const ADVERT_AH: &str = "advert_ah";
const ANNOUNCEMENTS: &str = "announcements";
const ND_TARGET: &str = "nd_target";
const VERIFY_DESTINATION: &str = "verify_destination";
const VERIFY_SOURCE: &str = "verify_source";
const TAG_MESH: &str = "tag_mesh";
const VERIFY_MESH: &str = "verify_mesh";
const VERIFY_FLOW: &str = "verify_flow";

/// Selects the kind of a tag. The remaining bits number the VIP.
const TAG_KIND: u32 = !TAG_NUMBER;
/// The value of `meta priority` in a packet without a tag.
const NO_TAG: u32 = 0;
/// The kind of tag that records a packet's source VIP.
const SOURCE_TAG: u32 = 0x7113_0000;
/// The tag of a packet that this node's mesh has sent.
const MESH_TAG: u32 = 0x7114_0000;
/// The tag of a packet that may enter a flowtable, and whose source is not a VIP.
const FLOW_TAG: u32 = 0x7115_0000;

// The hooks of the `netdev` family.
const NETDEV_INGRESS: u32 = 0;
const NETDEV_EGRESS: u32 = 1;

// Chain priorities. Bridge netfilter needs the very first, and connection tracking the very last.
const FIRST: i32 = i32::MIN + 1;
const LAST: i32 = i32::MAX - 1;
const BEFORE_DNAT: i32 = -101;
/// After the rules that set firewall marks, and before IPVS (`NF_IP_PRI_NAT_SRC - 2`).
const BEFORE_IPVS: i32 = 97;
/// The same position in the output hook, where IPVS has the priority `NF_IP_PRI_NAT_DST + 2`.
const BEFORE_LOCAL_IPVS: i32 = -99;

// IP protocol numbers.
const UDP: u8 = 17;
const AH: u8 = 51;
const VRRP: u8 = 112;
// Byte offsets in the authentication header. Each field has one byte.
const AH_NEXT_PROTOCOL_OFFSET: u32 = 0;
const AH_WORDS_OFFSET: u32 = 1;
/// The length in bytes of VRRPv2's authentication header (RFC 2338 section 5.3.6.3).
const AH_LENGTH: u32 = 24;
// ICMPv6 types (RFC 4861 sections 4.3 and 4.4).
const ND_SOLICITATION: u8 = 135;
const ND_ADVERTISEMENT: u8 = 136;
/// Destination Unreachable, Time Exceeded and Parameter Problem (RFC 792).
const ICMP_ERRORS: [u8; 3] = [3, 11, 12];
/// The same types, and Packet Too Big (RFC 4443 section 3).
const ICMPV6_ERRORS: [u8; 4] = [1, 2, 3, 4];

const ETHERTYPE_IPV6: u16 = 0x86dd;
/// The `meta pkttype` of a frame for this host's MAC address.
const PACKET_HOST: u8 = 0;
const NFPROTO_IPV4: u8 = 2;
const NFPROTO_IPV6: u8 = 10;

pub(super) type Rule = Vec<Expressions>;

/// Concatenates matches and statements.
macro_rules! rule {
    ($($part:expr),+ $(,)?) => { [$($part),+].concat() };
}

pub(super) struct Chain {
    pub(super) name: &'static str,
    /// `None` for a regular chain, which packets only reach by a jump.
    pub(super) hook: Option<ChainHook>,
    pub(super) rules: Vec<Rule>,
}

/// The place in the network stack where a base chain receives packets.
#[derive(Clone, Copy)]
pub(super) struct ChainHook {
    /// The number of the hook. Its meaning depends on the table's family.
    pub(super) number: u32,
    /// Orders the chains of one hook. The lowest priority runs first.
    pub(super) priority: i32,
}

pub(super) fn regular(name: &'static str, rules: Vec<Rule>) -> Chain {
    Chain {
        name,
        hook: None,
        rules,
    }
}

fn base(name: &'static str, hook: u32, priority: i32, rules: Vec<Rule>) -> Chain {
    Chain {
        name,
        hook: Some(ChainHook {
            number: hook,
            priority,
        }),
        rules,
    }
}

/// The chains of `table`, except [`LEASE`], [`RENEW`] and the base chains of the `netdev` table,
/// which are rewritten separately.
pub(super) fn chains(
    table: Table,
    features: KernelFeatures,
    usage: &Usage,
    tagging: Tagging,
) -> Vec<Chain> {
    let mut chains = regular_chains(table, features);
    omit_unused_rules(&mut chains, table, usage);

    match table {
        Table::Arp => chains.extend(arp_base_chains()),
        Table::Inet => chains.extend(inet_base_chains(features, usage, tagging)),
        Table::Netdev => {}
    }

    chains
}

/// The chains that base chains jump to. They exist for every [`Usage`] and [`Tagging`].
fn regular_chains(table: Table, features: KernelFeatures) -> Vec<Chain> {
    let mut chains: Vec<_> = Field::fenced_in(table)
        .iter()
        .map(|field| field.fence_chain(table, features))
        .collect();

    if table != Table::Arp {
        chains.extend(announcement_chains(table));
        chains.extend(Family::ALL.map(|family| destination_chain(table, family)));
        chains.push(verify_destination_chain(table));
        for port in [Port::Destination, Port::Source] {
            chains.extend(Family::ALL.map(|family| local_service_chain(table, family, port)));
        }
    }

    match table {
        Table::Arp => {}
        Table::Inet => {
            chains.extend(Family::ALL.map(retag_chain));
            chains.extend(Family::ALL.map(delivery_chain));
            chains.extend(Family::ALL.map(tag_source_chain));
            chains.push(verify_source_chain());
            chains.extend(mesh_chains(features));
        }
        Table::Netdev => chains.push(verify_flow_chain()),
    }

    chains
}

/// Removes the rules that need an element of an empty set.
fn omit_unused_rules(chains: &mut [Chain], table: Table, usage: &Usage) {
    let failing = usage.failing_lookups(table);
    let can_match = |rule: &Rule| !rule.iter().any(|expression| failing.contains(expression));
    for chain in chains {
        chain.rules.retain(can_match);
    }
}

/// A packet field that can name a VIP or a device with a virtual MAC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Field {
    InputDevice,
    OutputDevice,
    ArpSender,
    ArpTarget,
    Source(Family),
    Destination(Family),
}

impl Field {
    /// The fields that have a [`Self::fence_chain`] in `table`.
    fn fenced_in(table: Table) -> &'static [Self] {
        use {Family::*, Field::*};
        match table {
            Table::Arp => &[OutputDevice, ArpSender, ArpTarget],
            Table::Inet => &[InputDevice, OutputDevice, Source(V4), Source(V6)],
            Table::Netdev => &[InputDevice, OutputDevice, ArpSender, Source(V4), Source(V6)],
        }
    }

    fn chain_name(self) -> &'static str {
        match self {
            Self::InputDevice => "input_device",
            Self::OutputDevice => "output_device",
            Self::ArpSender => "arp_sender",
            Self::ArpTarget => "arp_target",
            Self::Source(family) => by_family(family, "source4", "source6"),
            Self::Destination(family) => by_family(family, "destination4", "destination6"),
        }
    }

    /// Loads the field. The rule ends here for packets of another protocol.
    fn load(self, table: Table) -> Rule {
        let is_arp = || {
            if table == Table::Netdev {
                has_ethertype(ETHERTYPE_ARP)
            } else {
                Rule::new()
            }
        };

        match self {
            Self::InputDevice => meta(MetaKey::Iifname),
            Self::OutputDevice => meta(MetaKey::Oifname),
            Self::ArpSender => rule![is_arp(), arp_sender()],
            Self::ArpTarget => rule![is_arp(), arp_target()],
            Self::Source(family) => rule![is_family(table, family), ip_source(family)],
            Self::Destination(family) => rule![is_family(table, family), ip_destination(family)],
        }
    }

    /// The set in which the field is looked up.
    fn set(self, scope: Scope) -> Set {
        match self {
            Self::InputDevice | Self::OutputDevice => Set::Devices(scope),
            Self::ArpSender | Self::ArpTarget => Set::Addresses(scope, Family::V4),
            Self::Source(family) | Self::Destination(family) => Set::Addresses(scope, family),
        }
    }

    /// Matches if the field is in its set of `scope`.
    fn is(self, table: Table, scope: Scope) -> Rule {
        rule![self.load(table), is_in(self.set(scope).name())]
    }

    /// Requires the lease if the field is guarded.
    fn fence(self, table: Table) -> Rule {
        rule![self.is(table, Scope::Guarded), jump(self.chain_name())]
    }

    /// The chain that [`Self::fence`] jumps to. It drops the packet unless the field is held and
    /// the lease is valid.
    fn fence_chain(self, table: Table, features: KernelFeatures) -> Chain {
        let rules = match self {
            Self::Source(family) => source_rules(table, family, features),
            Self::InputDevice
            | Self::OutputDevice
            | Self::ArpSender
            | Self::ArpTarget
            | Self::Destination(_) => vec![self.drop_unless_held(table), jump(LEASE)],
        };

        regular(self.chain_name(), rules)
    }

    fn drop_unless_held(self, table: Table) -> Rule {
        rule![
            self.load(table),
            is_not_in(self.set(Scope::Held).name()),
            drop_packet()
        ]
    }

    /// Matches if this field has a link-local VIP whose zone on `interface` is idle.
    fn is_in_idle_zone(self, table: Table, interface: MetaKey) -> Rule {
        let zone = || rule![self.load(table), append_meta(Family::V6, interface)];
        rule![
            zone(),
            is_in(Set::Zones(Scope::Guarded).name()),
            zone(),
            is_not_in(Set::Zones(Scope::Held).name()),
        ]
    }

    fn fence_zone(self, table: Table, interface: MetaKey) -> Rule {
        rule![self.is_in_idle_zone(table, interface), drop_packet()]
    }

    /// Stores the [`DESTINATION_TAG`] of the VIP in this field.
    fn tag(self, table: Table, family: Family) -> Rule {
        rule![
            self.load(table),
            map(Set::TagMap(family).name()),
            store_meta(MetaKey::Priority)
        ]
    }

    /// Matches if this field still has the VIP that the packet's [`DESTINATION_TAG`] names.
    fn is_unchanged(self, table: Table, family: Family) -> Rule {
        rule![
            self.load(table),
            append_meta(family, MetaKey::Priority),
            is_in(Set::Tags(family).name())
        ]
    }
}

fn by_family<T>(family: Family, v4: T, v6: T) -> T {
    match family {
        Family::V4 => v4,
        Family::V6 => v6,
    }
}

/// Matches the IP packets of `family`.
fn is_family(table: Table, family: Family) -> Rule {
    if table == Table::Netdev {
        has_ethertype(by_family(family, ETHERTYPE_IPV4, ETHERTYPE_IPV6))
    } else {
        let protocol = by_family(family, NFPROTO_IPV4, NFPROTO_IPV6);
        rule![meta(MetaKey::Nfproto), equal(&[protocol])]
    }
}

/// The rules for packets from a VIP. They require the lease, except for the replies of a local real
/// server and for resets.
fn source_rules(table: Table, family: Family, features: KernelFeatures) -> Vec<Rule> {
    let is_held = Field::Source(family).is(table, Scope::Held);
    let mut rules = vec![
        accept_from_localnode(table, family),
        rule![is_held, goto(LEASE)],
    ];

    // The `netdev` table sees the packets of a TCP socket only if it cannot skip routed ones.
    if table == Table::Inet || !features.route_match {
        rules.push(accept_own_reset(features));
    }
    rules.push(drop_packet());

    rules
}

/// Accepts a TCP reset of a local socket, which ends a connection of the former holder.
///
/// The reset of a firewall's `reject` has no socket. It could end a connection of the new holder.
fn accept_own_reset(features: KernelFeatures) -> Rule {
    let socket_key = if features.socket_class {
        MetaKey::Cgroup
    } else {
        MetaKey::SocketUserId
    };
    rule![is_tcp_reset(), has_meta(socket_key), accept()]
}

/// Accepts a packet that another director's IPVS has forwarded to this host as a real server.
fn accept_for_localnode(table: Table, family: Family) -> Rule {
    rule![
        Field::Destination(family).load(table),
        is_in(Set::Localnode(family).name()),
        ethernet_source(),
        is_in(Set::DirectorMacs.name()),
        jump(local_service_chain_name(family, Port::Destination)),
    ]
}

/// Accepts a reply of that real server, which comes from the VIP while another director holds it.
fn accept_from_localnode(table: Table, family: Family) -> Rule {
    rule![
        Field::Source(family).load(table),
        is_in(Set::Localnode(family).name()),
        jump(local_service_chain_name(family, Port::Source)),
    ]
}

fn local_service_chain_name(family: Family, port: Port) -> &'static str {
    match port {
        Port::Destination => by_family(family, "to_server4", "to_server6"),
        Port::Source => by_family(family, "from_server4", "from_server6"),
    }
}

/// The chain that accepts a packet whose `port` belongs to a service with a server on this host.
///
/// Later fragments and ICMP errors have no port, so the VIP is enough for them. Such a fragment is
/// useless without the first, and no host answers an error.
fn local_service_chain(table: Table, family: Family, port: Port) -> Chain {
    let vip = match port {
        Port::Destination => Field::Destination(family),
        Port::Source => Field::Source(family),
    };
    let key = || rule![vip.load(table), append_meta(family, MetaKey::L4Proto)];

    let mut rules = vec![
        rule![
            key(),
            append_port(family, port),
            is_in(Set::LocalServices(family).name()),
            accept()
        ],
        rule![
            key(),
            is_in(Set::WildcardLocalServices(family).name()),
            accept()
        ],
    ];

    let mut without_port = vec![is_later_fragment(family)];
    match family {
        Family::V4 => without_port.extend(ICMP_ERRORS.map(has_icmp_type)),
        Family::V6 => without_port.extend(ICMPV6_ERRORS.map(has_icmpv6_type)),
    }
    for matches in without_port {
        rules.push(rule![is_family(table, family), matches, accept()]);
    }

    regular(local_service_chain_name(family, port), rules)
}

/// The chain [`LEASE`] of a gate that can be armed.
pub(super) fn lease_chain(layout: Layout) -> Chain {
    let is_valid = rule![
        masked_wall_time(layout.slot_mask()),
        is_in(Set::Slots.name())
    ];
    regular(LEASE, vec![rule![is_valid, leave_chain()], drop_packet()])
}

/// The chain [`RENEW`] for frames with `mark`. Only the `netdev` table can check their `user`.
///
/// That table sees a frame twice. On the egress hook it adds the slots. On the ingress hook, where
/// the frame has no socket, it passes the frame to the other tables only if it has all its slots.
/// That stops AF_XDP, which bypasses the egress hook. The frame must also be untagged: the kernel
/// removes inner VLAN tags after this hook, so the other tables would read its slots elsewhere.
pub(super) fn renew_chain(table: Table, layout: Layout, mark: u32, user: u32) -> Chain {
    let add_slot = |offset, timeout| update_packet_time(Set::Slots.name(), offset, timeout);
    let slot_offsets = (0..)
        .take(1 + REFRESHED_SLOTS)
        .map(|position| NEW_SLOT_OFFSET + position * SLOT_LENGTH);
    let (is_trusted, verdict) = if table == Table::Netdev {
        let is_own = rule![meta(MetaKey::SocketUserId), equal(&user.to_ne_bytes())];
        (is_own, accept())
    } else {
        (Rule::new(), drop_packet())
    };

    let has_other_mark = rule![meta(MetaKey::Mark), not_equal(&mark.to_ne_bytes())];
    let mut rules = vec![rule![has_other_mark, leave_chain()]];

    let mut refresh = is_trusted.clone();
    for offset in slot_offsets.clone().skip(1) {
        refresh.extend(add_slot(offset, layout.refresh_timeout()));
    }
    rules.push(refresh);

    for index in Layout::timeout_indexes() {
        rules.push(rule![
            is_trusted.clone(),
            network(TIMEOUT_INDEX_OFFSET, 1),
            equal(&[index]),
            add_slot(NEW_SLOT_OFFSET, layout.timeout(index)),
            verdict.clone()
        ]);
    }

    if table == Table::Netdev {
        let has_slots: Rule = slot_offsets
            .flat_map(|offset| is_packet_time_in(Set::Slots.name(), offset))
            .collect();
        for ethertype in [ETHERTYPE_IPV4, ETHERTYPE_ARP] {
            rules.push(rule![
                is_from_loopback(),
                has_outer_ethertype(ethertype),
                has_slots.clone(),
                accept()
            ]);
        }
    }
    rules.push(drop_packet());

    regular(RENEW, rules)
}

/// The number of rules in the [`RENEW`] chain of `table` while it accepts frames.
pub(super) fn count_renew_rules(table: Table) -> usize {
    // The layout, the mark and the user only change the constants in the rules.
    renew_chain(table, Layout::default(), 0, 0).rules.len()
}

fn is_from_loopback() -> Rule {
    rule![meta(MetaKey::Iif), equal(&LOOPBACK_INDEX.to_ne_bytes())]
}

fn receive_frames() -> Rule {
    rule![is_from_loopback(), jump(RENEW)]
}

/// The chains through which frames reach the `netdev` table.
pub(super) fn loopback_chains() -> [Chain; 2] {
    [
        base(LOOPBACK_EGRESS, NETDEV_EGRESS, LAST, vec![jump(RENEW)]),
        base(LOOPBACK_INGRESS, NETDEV_INGRESS, FIRST, vec![jump(RENEW)]),
    ]
}

/// The base chains of the `arp` table, which fence requests for a VIP and all ARP from a VIP.
fn arp_base_chains() -> [Chain; 2] {
    const INPUT: u32 = 0;
    const OUTPUT: u32 = 1;
    const REQUEST: [u8; 2] = [0, 1];

    let table = Table::Arp;
    // A request from a VIP is the holder's announcement, and must update this host's cache.
    let from_client = rule![
        arp_sender(),
        is_not_in(Field::ArpSender.set(Scope::Guarded).name())
    ];
    let requests = rule![
        arp_operation(),
        equal(&REQUEST),
        from_client,
        Field::ArpTarget.fence(table)
    ];
    let output = vec![
        Field::OutputDevice.fence(table),
        Field::ArpSender.fence(table),
    ];

    [
        base("input", INPUT, FIRST, vec![requests, receive_frames()]),
        base("output", OUTPUT, LAST, output),
    ]
}

/// The base chains of the `inet` table that have rules.
///
/// The chains for [`Tagging::On`] include all those for [`Tagging::Off`].
pub(super) fn inet_base_chains(
    features: KernelFeatures,
    usage: &Usage,
    tagging: Tagging,
) -> Vec<Chain> {
    const PREROUTING: u32 = 0;
    const INPUT: u32 = 1;
    const FORWARD: u32 = 2;
    const OUTPUT: u32 = 3;
    const POSTROUTING: u32 = 4;

    // A bridge must still pass the frames for the zone's holder.
    let to_idle_zone = rule![
        meta(MetaKey::PacketType),
        equal(&[PACKET_HOST]),
        Field::Destination(Family::V6).fence_zone(Table::Inet, MetaKey::Iifname)
    ];
    let mut prerouting = vec![Field::InputDevice.fence(Table::Inet), to_idle_zone];
    prerouting.extend(check_destination(tagging));
    prerouting.push(receive_frames());

    let mut chains = vec![
        base("prerouting", PREROUTING, FIRST, prerouting),
        base("input", INPUT, BEFORE_IPVS, input_rules(usage, tagging)),
        base(
            "output",
            OUTPUT,
            FIRST,
            output_rules(features, usage, tagging),
        ),
        base("local_clients", OUTPUT, BEFORE_LOCAL_IPVS, fence_services()),
        base("postrouting", POSTROUTING, LAST, postrouting_rules(tagging)),
    ];

    if tagging == Tagging::On {
        let verify = || vec![verify_destination()];

        // A QoS rule in a mangle chain may have overwritten the tag.
        let mut retag = verify();
        retag.extend(Family::ALL.map(retag_destination));

        chains.extend([
            base("before_dnat", PREROUTING, BEFORE_DNAT, retag),
            base("prerouting_end", PREROUTING, LAST, verify()),
            base(
                "forward",
                FORWARD,
                FIRST,
                Family::ALL.map(tag_source).into(),
            ),
            base("output_end", OUTPUT, LAST, verify()),
        ]);
    }

    omit_unused_rules(&mut chains, Table::Inet, usage);
    chains.retain(|chain| !chain.rules.is_empty());
    for rule in chains.iter_mut().flat_map(|chain| &mut chain.rules) {
        usage.inline_sole_vips(rule);
    }

    chains
}

/// Requires the lease for a held destination, and tags an idle one. These rules end their chain.
fn check_destination(tagging: Tagging) -> Vec<Rule> {
    let mut rules = Vec::new();
    for family in Family::ALL {
        let destination = Field::Destination(family);
        let is_vip = destination.is(Table::Inet, Scope::Guarded);
        match tagging {
            Tagging::Off => {
                rules.extend([
                    accept_for_localnode(Table::Inet, family),
                    rule![is_vip, goto(LEASE)],
                ]);
            }
            Tagging::On => rules.push(rule![is_vip, goto(destination.chain_name())]),
        }
    }

    rules
}

/// The rules for packets that are about to reach a socket or IPVS.
fn input_rules(usage: &Usage, tagging: Tagging) -> Vec<Rule> {
    match tagging {
        Tagging::Off => direct_input_rules(),
        Tagging::On => tagging_input_rules(usage),
    }
}

/// The `input` rules while every VIP is held.
fn direct_input_rules() -> Vec<Rule> {
    let table = Table::Inet;
    let mut rules = Vec::new();

    for family in Family::ALL {
        let destination = Field::Destination(family);
        rules.push(rule![
            destination.load(table),
            is_in(Set::NoAccept(family).name()),
            destination.is(table, Scope::Guarded),
            jump(delivery_chain_name(family))
        ]);
    }

    rules.extend(fence_services());
    rules.extend(check_destination(Tagging::Off));

    rules
}

/// The `input` rules while at least one configured VIP is not held.
fn tagging_input_rules(usage: &Usage) -> Vec<Rule> {
    let table = Table::Inet;
    let mut rules = Vec::new();

    if !usage.is_empty(Set::NdTargets(Scope::Guarded)) {
        rules.push(rule![
            is_family(table, Family::V6),
            has_icmpv6_type(ND_SOLICITATION),
            jump(ND_TARGET)
        ]);
    }

    for family in Family::ALL {
        rules.push(rule![
            Field::Destination(family).is(table, Scope::Guarded),
            jump(delivery_chain_name(family))
        ]);
    }

    rules.extend(fence_services());
    // IPVS forwards from this hook.
    rules.extend(Family::ALL.map(tag_source));

    rules
}

/// The rules for packets that this host has just sent.
fn output_rules(features: KernelFeatures, usage: &Usage, tagging: Tagging) -> Vec<Rule> {
    let mut rules = Vec::new();

    // A packet that is already tagged has been redirected by IPVS. With a running daemon that is a
    // synchronized connection of the holder. Otherwise it may be a stale service.
    if tagging == Tagging::On {
        rules.push(rule![has_tag(DESTINATION_TAG), jump(LEASE)]);
        rules.push(rule![has_tag(DESTINATION_TAG), set_tag(NO_TAG), accept()]);
    }

    let source = Field::Source(Family::V6);
    let is_from_idle_zone = source.is_in_idle_zone(Table::Inet, MetaKey::Oifname);
    rules.push(rule![is_from_idle_zone, accept_own_reset(features)]);
    rules.push(source.fence_zone(Table::Inet, MetaKey::Oifname));

    rules.push(fence_announcements());
    if let Some(ports) = &usage.mesh_ports {
        rules.extend(Family::ALL.map(|family| rule![is_from_mesh(family, ports), jump(TAG_MESH)]));
    }
    rules.extend(check_destination(tagging));

    rules
}

/// The rules for all packets that leave this host, after source NAT.
fn postrouting_rules(tagging: Tagging) -> Vec<Rule> {
    let table = Table::Inet;
    let mut rules = vec![Field::OutputDevice.fence(table)];

    if tagging == Tagging::On {
        rules.push(rule![has_tag(SOURCE_TAG), jump(VERIFY_SOURCE)]);
    }
    rules.push(rule![is_tagged_exactly(MESH_TAG), jump(VERIFY_MESH)]);

    for family in Family::ALL {
        let source = Field::Source(family);
        match tagging {
            Tagging::Off => rules.extend([
                accept_from_localnode(table, family),
                rule![source.is(table, Scope::Guarded), goto(LEASE)],
            ]),
            Tagging::On => rules.push(source.fence(table)),
        }
    }

    rules
}

/// Requires the lease for the IPVS services that the rules for VIPs do not cover: those for a
/// firewall mark, which accept any destination, and those that belong to no VIP group. Other
/// traffic to their addresses passes.
fn fence_services() -> Vec<Rule> {
    let mut rules = vec![rule![
        meta(MetaKey::Mark),
        is_in(Set::ServiceMarks.name()),
        jump(LEASE)
    ]];

    for family in Family::ALL {
        let key = || {
            rule![
                Field::Destination(family).load(Table::Inet),
                append_meta(family, MetaKey::L4Proto)
            ]
        };
        rules.push(rule![
            key(),
            append_port(family, Port::Destination),
            is_in(Set::Services(family).name()),
            jump(LEASE)
        ]);
        rules.push(rule![
            key(),
            is_in(Set::WildcardServices(family).name()),
            jump(LEASE)
        ]);
    }

    rules
}

/// The chain [`EGRESS`], which fences the frames that local packet sockets send.
pub(super) fn egress_chain(features: KernelFeatures) -> Chain {
    let table = Table::Netdev;

    let mut rules = Vec::new();
    if features.route_match {
        // A packet with a route has passed the inet table.
        rules.push(rule![has_meta(MetaKey::Rtclassid), leave_chain()]);
    }
    rules.push(Field::OutputDevice.fence(table));

    // Frames of guests and of other namespaces have no local socket.
    let senders = [
        Field::ArpSender,
        Field::Source(Family::V4),
        Field::Source(Family::V6),
    ];
    let local = senders.map(|field| field.fence(table)).into_iter().chain([
        Field::Source(Family::V6).fence_zone(table, MetaKey::Oifname),
        fence_announcements(),
    ]);
    rules.extend(local.map(|fence| rule![has_meta(MetaKey::SocketUserId), fence]));

    base(EGRESS, NETDEV_EGRESS, LAST, rules)
}

/// A chain without rules on the egress hook, with which the kernel's features are tested.
pub(super) fn feature_test_chain() -> Chain {
    base("feature_test", NETDEV_EGRESS, LAST, Vec::new())
}

/// The chain [`FLOW_INGRESS`], which runs before the flowtables of its devices.
///
/// A flowtable translates and forwards a packet without the hooks of the `inet` table. This chain
/// therefore checks and tags the destination, and [`FLOW_EGRESS`] verifies the tag.
///
/// Sources are tagged the other way round: a packet that arrives from another address than a VIP
/// must not leave from one. The holder's traffic then needs no tag, whichever path it takes.
pub(super) fn flow_ingress_chain() -> Chain {
    let table = Table::Netdev;

    let mut rules = Vec::new();
    for family in Family::ALL {
        rules.push(rule![
            is_family(table, family),
            Field::InputDevice.fence(table)
        ]);

        let source = Field::Source(family);
        rules.push(rule![
            source.load(table),
            is_not_in(source.set(Scope::Guarded).name()),
            is_tagged_exactly(NO_TAG),
            set_tag(FLOW_TAG)
        ]);

        let destination = Field::Destination(family);
        rules.push(rule![
            destination.is(table, Scope::Guarded),
            goto(destination.chain_name())
        ]);
    }

    base(FLOW_INGRESS, NETDEV_INGRESS, FIRST, rules)
}

/// The chain [`FLOW_EGRESS`], which sees the packets that a flowtable has translated.
pub(super) fn flow_egress_chain() -> Chain {
    let mut rules = vec![
        Field::OutputDevice.fence(Table::Netdev),
        verify_destination(),
        rule![is_tagged_exactly(FLOW_TAG), goto(VERIFY_FLOW)],
    ];
    for source in Family::ALL.map(Field::Source) {
        let is_held = source.is(Table::Netdev, Scope::Held);
        rules.push(rule![is_held, goto(source.chain_name())]);
    }

    base(FLOW_EGRESS, NETDEV_EGRESS, LAST, rules)
}

/// The chain that requires the lease if a packet with the [`FLOW_TAG`] now comes from a VIP.
fn verify_flow_chain() -> Chain {
    let mut rules = vec![set_tag(NO_TAG)];
    rules.extend(Family::ALL.map(|family| Field::Source(family).fence(Table::Netdev)));
    regular(VERIFY_FLOW, rules)
}

/// Sends a packet for a VIP to the chain that tags it again if that VIP is idle.
fn retag_destination(family: Family) -> Rule {
    rule![
        Field::Destination(family).is(Table::Inet, Scope::Guarded),
        goto(retag_chain_name(family))
    ]
}

/// Sends a packet from a VIP to the chain that tags its source.
fn tag_source(family: Family) -> Rule {
    rule![
        Field::Source(family).is(Table::Inet, Scope::Guarded),
        jump(tag_source_chain_name(family))
    ]
}

/// Sends a packet with a destination tag to the chain that drops it if it was translated.
fn verify_destination() -> Rule {
    rule![has_tag(DESTINATION_TAG), jump(VERIFY_DESTINATION)]
}

fn retag_chain_name(family: Family) -> &'static str {
    by_family(family, "retag4", "retag6")
}

fn delivery_chain_name(family: Family) -> &'static str {
    by_family(family, "deliver4", "deliver6")
}

fn tag_source_chain_name(family: Family) -> &'static str {
    by_family(family, "tag_source4", "tag_source6")
}

/// Matches packets with a tag that numbers no VIP.
fn is_tagged_exactly(tag: u32) -> Rule {
    rule![meta(MetaKey::Priority), equal(&tag.to_ne_bytes())]
}

/// Matches packets with a tag of this `kind`, for any VIP.
fn has_tag(kind: u32) -> Rule {
    rule![
        meta(MetaKey::Priority),
        and_xor(TAG_KIND, 0),
        equal(&kind.to_ne_bytes())
    ]
}

/// Replaces the packet's tag.
fn set_tag(tag: u32) -> Rule {
    rule![constant(&tag.to_ne_bytes()), store_meta(MetaKey::Priority)]
}

/// Turns a destination tag into the source tag of the same VIP, or the reverse. The sets only hold
/// destination tags.
fn toggle_tag_kind() -> Rule {
    rule![
        meta(MetaKey::Priority),
        and_xor(u32::MAX, DESTINATION_TAG ^ SOURCE_TAG),
        store_meta(MetaKey::Priority)
    ]
}

/// The chain for packets to a VIP, before any translation. It requires the lease if the VIP is
/// held, and otherwise tags the packet.
fn destination_chain(table: Table, family: Family) -> Chain {
    let destination = Field::Destination(family);

    let rules = vec![
        accept_for_localnode(table, family),
        rule![destination.is(table, Scope::Held), goto(LEASE)],
        destination.tag(table, family),
    ];

    regular(destination.chain_name(), rules)
}

/// As [`destination_chain`], without a second check of the lease.
fn retag_chain(family: Family) -> Chain {
    let destination = Field::Destination(family);
    let rules = vec![
        rule![destination.is(Table::Inet, Scope::Held), leave_chain()],
        goto(destination.chain_name()),
    ];

    regular(retag_chain_name(family), rules)
}

/// The chain that drops a packet with a destination tag if this host has translated its idle VIP.
/// Otherwise it returns, because the remaining rules of the base chain still apply.
fn verify_destination_chain(table: Table) -> Chain {
    let mut rules = Vec::new();
    for family in Family::ALL {
        let is_unchanged = Field::Destination(family).is_unchanged(table, family);
        rules.push(rule![is_unchanged, set_tag(NO_TAG), leave_chain()]);
    }
    rules.push(drop_packet());

    regular(VERIFY_DESTINATION, rules)
}

/// The chain that keeps local sockets and IPVS from receiving the packets of a VIP without the
/// lease, or with `accept = false`.
fn delivery_chain(family: Family) -> Chain {
    let destination = Field::Destination(family);
    let mut rules = vec![
        accept_for_localnode(Table::Inet, family),
        destination.drop_unless_held(Table::Inet),
        jump(LEASE),
    ];

    // Accept_Mode false still permits neighbour discovery (RFC 9568 section 6.1).
    if family == Family::V6 {
        for kind in [ND_SOLICITATION, ND_ADVERTISEMENT] {
            rules.push(rule![has_icmpv6_type(kind), leave_chain()]);
        }
    }
    rules.push(rule![
        destination.load(Table::Inet),
        is_in(Set::NoAccept(family).name()),
        drop_packet()
    ]);

    regular(delivery_chain_name(family), rules)
}

/// The chain that tags a packet with its source VIP, if that is idle.
fn tag_source_chain(family: Family) -> Chain {
    let source = Field::Source(family);
    let rules = vec![
        rule![source.is(Table::Inet, Scope::Held), leave_chain()],
        rule![source.tag(Table::Inet, family), toggle_tag_kind()],
    ];

    regular(tag_source_chain_name(family), rules)
}

/// The chain that verifies a source tag after source NAT.
///
/// An unchanged source is accepted: the host only forwards the holder's traffic, which the
/// following rules of `postrouting` would drop. A changed source only loses its tag. Those rules
/// then require the lease if the new source is a VIP.
fn verify_source_chain() -> Chain {
    // `Set::Tags` only holds destination tags, so the tag is converted before the lookup.
    let mut rules = vec![toggle_tag_kind()];
    for family in Family::ALL {
        let is_unchanged = Field::Source(family).is_unchanged(Table::Inet, family);
        rules.push(rule![is_unchanged, set_tag(NO_TAG), accept()]);
    }
    rules.push(set_tag(NO_TAG));

    regular(VERIFY_SOURCE, rules)
}

/// Matches the packets that this node's mesh sockets send.
///
/// Comparing the port with `ports` first saves other UDP packets the lookup.
fn is_from_mesh(family: Family, ports: &RangeInclusive<u16>) -> Rule {
    let has_mesh_port = rule![
        source_port(),
        at_least(&ports.start().to_be_bytes()),
        at_most(&ports.end().to_be_bytes())
    ];
    let endpoint = rule![ip_source(family), append_source_port(family)];

    rule![
        has_protocol(UDP),
        has_mesh_port,
        is_family(Table::Inet, family),
        endpoint,
        is_in(Set::Mesh(family).name())
    ]
}

/// Keeps source NAT to a VIP from putting the mesh behind the gate.
///
/// The first translated packet is dropped, which discards its NAT mapping. All later ones bypass
/// connection tracking. They do not bypass it from the start, because a stateful output firewall
/// may reject untracked packets.
fn mesh_chains(features: KernelFeatures) -> [Chain; 2] {
    if !features.notrack {
        return [
            regular(TAG_MESH, Vec::new()),
            regular(VERIFY_MESH, Vec::new()),
        ];
    }

    // `MeshUntracked` is a one-bit flag: it is empty or has one element. `L4Proto` only serves as
    // a constant key, because every mesh packet is UDP.
    let key = || meta(MetaKey::L4Proto);
    let flag = Set::MeshUntracked.name();
    let tag = vec![
        rule![key(), is_in(flag), notrack(), leave_chain()],
        set_tag(MESH_TAG),
    ];

    let mut verify = vec![set_tag(NO_TAG)];
    for family in Family::ALL {
        let translated = Field::Source(family).is(Table::Inet, Scope::Guarded);
        verify.push(rule![translated, key(), update(flag), drop_packet()]);
    }

    [regular(TAG_MESH, tag), regular(VERIFY_MESH, verify)]
}

fn advert_chain_name(family: Family) -> &'static str {
    by_family(family, "advert4", "advert6")
}

/// Fences the packets that claim a VIP in their payload, whatever their source address.
fn fence_announcements() -> Rule {
    // One comparison excludes TCP and UDP. AH has the lowest number of the protocols in question.
    rule![meta(MetaKey::L4Proto), at_least(&[AH]), jump(ANNOUNCEMENTS)]
}

/// The rules of the chain [`ANNOUNCEMENTS`].
fn announcement_rules(table: Table) -> Vec<Rule> {
    use Family::{V4, V6};
    vec![
        rule![
            is_family(table, V4),
            has_protocol(VRRP),
            jump(advert_chain_name(V4))
        ],
        rule![is_family(table, V4), has_protocol(AH), jump(ADVERT_AH)],
        rule![
            is_family(table, V6),
            has_protocol(VRRP),
            jump(advert_chain_name(V6))
        ],
        rule![
            is_family(table, V6),
            has_icmpv6_type(ND_ADVERTISEMENT),
            jump(ND_TARGET)
        ],
    ]
}

/// The chains behind [`fence_announcements`].
fn announcement_chains(table: Table) -> [Chain; 5] {
    /// The header's length field counts 32-bit words, less two.
    const AH_WORDS: u8 = 4;

    let mut ah_rules = vec![
        rule![
            transport(AH_NEXT_PROTOCOL_OFFSET, 1),
            not_equal(&[VRRP]),
            leave_chain()
        ],
        rule![
            transport(AH_WORDS_OFFSET, 1),
            not_equal(&[AH_WORDS]),
            leave_chain()
        ],
    ];
    ah_rules.extend(fence_advert(AH_LENGTH, Family::V4));

    let nd_target = transport(ND_TARGET_OFFSET, ND_TARGET_LENGTH);

    [
        regular(ANNOUNCEMENTS, announcement_rules(table)),
        regular(advert_chain_name(Family::V4), fence_advert(0, Family::V4)),
        regular(advert_chain_name(Family::V6), fence_advert(0, Family::V6)),
        regular(ADVERT_AH, ah_rules),
        regular(ND_TARGET, fence_payload(&nd_target, Set::NdTargets)),
    ]
}

/// Fences an advertisement that starts `offset` bytes after the IP header. Priority 0 passes: it
/// releases the VIP.
fn fence_advert(offset: u32, family: Family) -> Vec<Rule> {
    let vrid = transport(offset + VRID_OFFSET, 1);
    let priority = transport(offset + PRIORITY_OFFSET, 1);

    let mut rules = vec![rule![priority, equal(&[0]), leave_chain()]];
    rules.extend(fence_payload(&vrid, |scope| Set::Vrids(scope, family)));
    rules
}

/// Requires the lease if `key` is guarded. Every rule loads the key, so a fragment without it
/// passes.
fn fence_payload(key: &Rule, set: impl Fn(Scope) -> Set) -> Vec<Rule> {
    let guarded = set(Scope::Guarded).name();
    let held = set(Scope::Held).name();

    // A MASTER's own packets need only the first lookup.
    vec![
        rule![key.clone(), is_in(held), goto(LEASE)],
        rule![key.clone(), is_in(guarded), drop_packet()],
    ]
}
