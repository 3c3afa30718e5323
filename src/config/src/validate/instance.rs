//! Validates VRRP instances, individually and against each other.

use crate::diagnostic::{Diagnostic, ParseContext, Span, Spanned};
use crate::raw::RawInstance;
use crate::schema::{VipEntry, VipMode};
use crate::syntax::{
    MAX_GROUP_NAME_LEN, ScopedAddress, check_interface_name, is_advert_group, is_group_name_char,
};
use hamesh_model::address::is_ipv6_link_local;
use hamesh_state::address::Family;
use hamesh_vrrp::Version;
use hamesh_vrrp::advert::MAX_ADDRESSES;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

/// The total advertisement rate above which validation warns.
///
/// The lease thread sends the advertisements. It may use half a CPU, and 10,000 advertisements per
/// second take about a third of a CPU.
const MAX_ADVERTS_PER_SECOND: u128 = 15_000;
const NANOS_PER_SECOND: u128 = 1_000_000_000;
/// The intervals that the 8 bits of a version 2 advertisement hold (RFC 3768 section 5.3.7).
const V2_INTERVAL_SECONDS: RangeInclusive<u64> = 1..=255;
/// The range of the 12-bit Max Advertise Interval field of VRRPv3 (RFC 9568 section 5.2.7).
const V3_INTERVAL_CENTISECONDS: RangeInclusive<u128> = 1..=4095;
const NANOS_PER_CENTISECOND: u128 = 10_000_000;
const RENAME_MACVLAN_HELP: &str =
    "choose another name with `virtual_mac = \"NAME\"` or `dev NAME@INTERFACE`";

/// Checks all instances. `listen` holds this node's mesh addresses, which must not be VIPs.
pub fn validate(instances: &[RawInstance], listen: &[Spanned<SocketAddr>], cx: &ParseContext) {
    let mut first_uses = FirstUses::new();
    for (index, instance) in instances.iter().enumerate() {
        let earlier = &instances[..index];
        let Spanned { value: name, span } = &instance.name;

        check_group_name(&instance.name, cx);
        if let Some(other) = earlier.iter().find(|other| other.name.value == *name) {
            let error = Diagnostic::error(span, format!("duplicate VIP group `{name}`"));
            cx.report(error.related(&other.name.span, "first defined here"));
        }

        if let Some(interface) = &instance.interface {
            check_interface_name(&interface.value, &interface.span, cx);
        }

        if instance.mode == VipMode::Vrrp {
            check_vrid(instance, earlier, cx);
            check_interval(instance, cx);
            check_family(instance, cx);
            check_router_addresses(instance, cx);
            check_multicast(instance, cx);
        } else {
            check_host_routes(instance, cx);
        }

        check_addresses(instance, &mut first_uses, listen, cx);

        if let (None, Some(span)) = (&instance.virtual_mac, &instance.vmac_xmit_base) {
            cx.warn(span, "`vmac_xmit_base` has no effect without a virtual MAC");
        }
    }

    check_macvlans(instances, cx);
    check_advert_rate(instances, cx);
}

/// Returns the index of the named instance, or reports that it does not exist.
pub fn find_instance(
    name: &Spanned<String>,
    instances: &[RawInstance],
    cx: &ParseContext,
) -> Option<usize> {
    let names = instances
        .iter()
        .map(|instance| instance.name.value.as_str());
    if let Some(index) = names.clone().position(|defined| defined == name.value) {
        return Some(index);
    }

    let message = format!("there is no VIP group `{}`", name.value);
    cx.reject(Diagnostic::error(&name.span, message).did_you_mean(&name.value, names))
}

/// Checks the name of an instance or sync group.
pub fn check_group_name(Spanned { value: name, span }: &Spanned<String>, cx: &ParseContext) {
    if !(1..=MAX_GROUP_NAME_LEN).contains(&name.len()) || !name.chars().all(is_group_name_char) {
        let error = Diagnostic::error(span, format!("invalid group name `{name}`"));
        let help = format!("use up to {MAX_GROUP_NAME_LEN} letters, digits, `-`, `_` and `.`");
        cx.report(error.help(help));
    }
}

/// Rejects a VRID that an `earlier` instance uses on the same interface and in the same family,
/// unless the addresses of a packet show which of the two it is for.
fn check_vrid(instance: &RawInstance, earlier: &[RawInstance], cx: &ParseContext) {
    let Some(Spanned { value: name, .. }) = &instance.interface else {
        return;
    };
    let Some(vrid) = &instance.vrid else {
        return;
    };

    for other in earlier {
        if let (Some(other_interface), Some(other_vrid)) = (&other.interface, &other.vrid)
            && other_vrid.value == vrid.value
            && other_interface.value == *name
            && other.family() == instance.family()
            && may_receive_same_packets(instance, other)
        {
            let error = Diagnostic::error(
                &vrid.span,
                format!("VRID {} is used twice on `{name}`", vrid.value),
            );
            let label = format!("first used by `{}`", other.name.value);
            let help = "use another VRID, or give the two groups different unicast peers";
            cx.report(error.related(&other_vrid.span, label).help(help));
            return;
        }
    }
}

/// Whether an advertisement could be addressed to both instances.
fn may_receive_same_packets(one: &RawInstance, other: &RawInstance) -> bool {
    let (peers, other_peers) = match (&one.unicast, &other.unicast) {
        (Some(one), Some(other)) => (&one.value.peers, &other.value.peers),
        (None, None) => return multicast_group(one) == multicast_group(other),
        (Some(_), None) | (None, Some(_)) => return false,
    };
    // A list may include a node's own address, which only that node can rule out. The lists are
    // therefore compared only on the nodes that run both instances.
    if one.priority.is_none() || other.priority.is_none() {
        return false;
    }

    let source = one.source.as_ref().map(|source| source.value);
    let other_source = other.source.as_ref().map(|source| source.value);
    if source.is_some() && other_source.is_some() && source != other_source {
        return false;
    }

    let mut senders = peers.iter().map(|peer| peer.address);
    senders.any(|sender| {
        Some(sender) != source.or(other_source)
            && other_peers.iter().any(|peer| peer.address == sender)
    })
}

fn multicast_group(instance: &RawInstance) -> IpAddr {
    match &instance.multicast {
        Some(group) => group.value,
        None => hamesh_vrrp::multicast_group(instance.family()),
    }
}

/// Checks that the advertisement interval fits the packet format of the VRRP version.
fn check_interval(instance: &RawInstance, cx: &ParseContext) {
    let Spanned {
        value: interval,
        span,
    } = &instance.interval;
    let is_valid = match instance.version {
        Version::V2 => {
            interval.subsec_nanos() == 0 && V2_INTERVAL_SECONDS.contains(&interval.as_secs())
        }
        Version::V3 => {
            let nanos = interval.as_nanos();
            nanos.is_multiple_of(NANOS_PER_CENTISECOND)
                && V3_INTERVAL_CENTISECONDS.contains(&(nanos / NANOS_PER_CENTISECOND))
        }
    };

    if !is_valid {
        let help = match instance.version {
            Version::V2 => "VRRP version 2 takes whole seconds from 1s to 255s",
            Version::V3 => "VRRP version 3 takes 10ms to 40.95s in steps of 10ms",
        };
        cx.report(
            Diagnostic::error(span, format!("invalid advertisement interval {interval:?}"))
                .help(help),
        );
    }
}

/// Checks that the addresses are of one family (RFC 9568 section 1.2), and that the VRRP version
/// supports it. Warns if an IPv6 link-local address is not listed first.
fn check_family(instance: &RawInstance, cx: &ParseContext) {
    let family = instance.family();
    if family == Family::V6 && instance.version == Version::V2 {
        let span = instance
            .addresses
            .first()
            .map_or(&instance.name.span, |first| &first.span);
        cx.report(
            Diagnostic::error(span, "VRRP version 2 does not support IPv6").help("use version 3"),
        );
    }

    let [first, others @ ..] = &instance.addresses[..] else {
        return;
    };

    for other in others {
        if Family::of(other.value.addr()) == family {
            continue;
        }

        let error = family_mismatch(other.value.addr(), &other.span)
            .related(&first.span, "sets the family");
        cx.report(error.help("use a separate group for each family; both may have the same vrid"));
    }

    if family == Family::V6
        && !is_ipv6_link_local(first.value.addr())
        && let Some(link_local) = others
            .iter()
            .find(|other| is_ipv6_link_local(other.value.addr()))
    {
        let message = format!(
            "the link-local address `{}` is not the group's first address",
            link_local.value.addr()
        );
        let help = "list it first on every router (RFC 9568 section 5.2.9)";
        cx.report(Diagnostic::warning(&link_local.span, message).help(help));
    }
}

fn family_mismatch(ip: IpAddr, span: &Span) -> Diagnostic {
    Diagnostic::error(
        span,
        format!("`{ip}` has a different address family than the group"),
    )
}

/// Checks the unicast peers and the source address.
fn check_router_addresses(instance: &RawInstance, cx: &ParseContext) {
    let peers = instance.unicast.iter().flat_map(|unicast| {
        unicast
            .value
            .peers
            .iter()
            .map(|peer| (peer.address, &unicast.span))
    });
    let source = instance
        .source
        .iter()
        .map(|source| (source.value, &source.span));

    for (ip, span) in peers.chain(source) {
        if Family::of(ip) != instance.family() {
            cx.report(family_mismatch(ip, span));
        } else if instance.find_address(ip).is_some() {
            let error = Diagnostic::error(span, format!("`{ip}` is a VIP of this group"));
            cx.report(error.help("use the routers' own addresses"));
        }
    }
}

/// Checks a custom multicast group for advertisements.
fn check_multicast(instance: &RawInstance, cx: &ParseContext) {
    let Some(Spanned { value: group, span }) = &instance.multicast else {
        return;
    };

    if Family::of(*group) != instance.family() {
        cx.report(family_mismatch(*group, span));
    } else if !is_advert_group(*group) {
        let error = Diagnostic::error(
            span,
            format!("`{group}` is not a link-local multicast group"),
        );
        cx.report(error.help("for example 224.0.0.77 or ff02::77"));
    }

    if instance.unicast.is_some() {
        cx.warn(span, "the multicast group has no effect with unicast peers");
    }
}

/// Validates the settings of a routed or anycast instance, and reports errors to `cx`.
fn check_host_routes(instance: &RawInstance, cx: &ParseContext) {
    let Spanned { value: name, span } = &instance.name;
    let mode = instance.mode;
    if instance.addresses.is_empty() {
        cx.error(span, format!("`{name}` has no addresses to announce"));
    }

    for address in &instance.addresses {
        check_host_route(instance, address, cx);
    }

    if mode == VipMode::Anycast
        && let Some(sync_group) = &instance.sync_group
    {
        let error = Diagnostic::error(
            span,
            "an anycast group does not fail over, so it cannot be in a sync group",
        );
        cx.report(error.help(format!("remove `{name}` from `{sync_group}`")));
    }
}

/// Checks that `address` can be announced as a host route.
fn check_host_route(instance: &RawInstance, address: &Spanned<VipEntry>, cx: &ParseContext) {
    let mode = instance.mode;
    let span = &address.span;
    let ip = address.value.addr();
    let host = IpNet::from(ip);
    let options = &address.value.options;

    if is_ipv6_link_local(ip) {
        cx.error(
            span,
            format!("the link-local address `{ip}` cannot be routed"),
        );
    } else if address.value.net != host {
        let message = format!("mode = \"{mode}\" announces only host routes");
        cx.report(Diagnostic::error(span, message).help(format!("write \"{host}\"")));
    } else if options.device.is_some() || options.attributes.peer.is_some() {
        let message = format!("`dev` and `peer` do not apply with mode = \"{mode}\"");
        let help = "`interface` selects the device for all addresses";
        cx.report(Diagnostic::error(span, message).help(help));
    }
}

/// The first instance that has each address, and its entry there.
type FirstUses<'a> = BTreeMap<ScopedAddress<'a>, (&'a RawInstance, &'a Spanned<VipEntry>)>;

/// Checks that each VIP is unique, and that the VIPs fit into one advertisement.
fn check_addresses<'a>(
    instance: &'a RawInstance,
    first_uses: &mut FirstUses<'a>,
    listen: &[Spanned<SocketAddr>],
    cx: &ParseContext,
) {
    for address in instance.all_addresses() {
        let ip = address.value.addr();
        let span = &address.span;
        check_no_track(instance, address, cx);

        let scoped = ScopedAddress::new(ip, instance.interface_of(&address.value));
        let (owner, first) = *first_uses.entry(scoped).or_insert((instance, address));
        if !std::ptr::eq(owner, instance) {
            let error = Diagnostic::error(span, format!("`{ip}` is in two VIP groups"));
            let label = format!("first used by `{}`", owner.name.value);
            let help = "only one lease can cover an address: remove it from one group";
            cx.report(error.related(&first.span, label).help(help));
        } else if !std::ptr::eq(first, address) {
            let error = Diagnostic::error(span, format!("`{ip}` is listed twice"));
            let help =
                "remove the duplicate on every router, because routers compare their address lists";
            cx.report(error.related(&first.span, "first listed here").help(help));
            continue;
        }

        check_mesh_address(listen, ip, span, cx);
    }

    if instance.mode == VipMode::Vrrp
        && let Some(excess) = instance.addresses.get(MAX_ADDRESSES)
    {
        cx.error(
            &excess.span,
            format!("an advertisement holds at most {MAX_ADDRESSES} addresses"),
        );
    }
}

/// Warns about `no_track` on an address that has no separate `dev`.
fn check_no_track(instance: &RawInstance, address: &Spanned<VipEntry>, cx: &ParseContext) {
    let Spanned { value: entry, span } = address;

    if entry.options.untracked && instance.secondary_interface(entry).is_none() {
        let ip = entry.addr();
        let warning = Diagnostic::warning(span, format!("`no_track` has no effect on `{ip}`"));
        let help = "it only ignores failures of a separate `dev`; deleted VIPs are always restored";
        cx.report(warning.help(help));
    }
}

/// Finds the link-local addresses that several leases cover, and limits each to its interface.
pub fn assign_zones(instances: &mut [RawInstance]) {
    let link_local = |instance: &RawInstance| -> BTreeSet<IpAddr> {
        let addresses = instance.all_addresses().map(|address| address.value.addr());
        addresses.filter(|ip| is_ipv6_link_local(*ip)).collect()
    };

    let mut leases = BTreeMap::<IpAddr, BTreeSet<String>>::new();
    for instance in instances.iter() {
        let lease = instance.sync_group.as_ref().unwrap_or(&instance.name.value);
        for ip in link_local(instance) {
            leases.entry(ip).or_default().insert(lease.clone());
        }
    }

    for instance in instances {
        instance.zoned_addresses = link_local(instance);
        instance.zoned_addresses.retain(|ip| leases[ip].len() > 1);
    }
}

/// Rejects a VIP that is also one of this node's mesh addresses.
///
/// The closed gate would block the mesh, so the node could never get the lease that opens the gate.
fn check_mesh_address(listen: &[Spanned<SocketAddr>], ip: IpAddr, span: &Span, cx: &ParseContext) {
    let Some(listen) = listen.iter().find(|listen| listen.value.ip() == ip) else {
        return;
    };

    let message = format!("`{ip}` is both a VIP and this node's mesh address");
    let help = "set `node.listen` to an address that does not fail over";
    let error = Diagnostic::error(span, message).related(&listen.span, "the mesh address");
    cx.report(error.help(help));
}

/// A macvlan that hamesh will create. The family and VRID determine its MAC address.
#[derive(PartialEq, Eq)]
struct PlannedMacvlan<'a> {
    name: String,
    parent: &'a str,
    family: Family,
    vrid: u8,
    instance: &'a str,
}

/// Lists the macvlans of `virtual_mac` and of `dev NAME@PARENT`, each with the place that defines
/// it. A macvlan that several addresses share is listed once per address.
fn planned_macvlans(instance: &RawInstance) -> Vec<(PlannedMacvlan<'_>, &Span)> {
    let Some(vrid) = &instance.vrid else {
        return Vec::new();
    };
    let Some(interface) = &instance.interface else {
        return Vec::new();
    };

    let plan = |name, parent, family| PlannedMacvlan {
        name,
        parent,
        family,
        vrid: vrid.value,
        instance: &instance.name.value,
    };
    let primary = instance.virtual_mac.iter().filter_map(|setting| {
        let macvlan = plan(instance.vmac_name()?, &interface.value, instance.family());
        Some((macvlan, &setting.span))
    });
    let secondary = instance.all_addresses().filter_map(|address| {
        let ip = address.value.addr();
        let parent = address.value.options.parent.as_ref()?;
        let name = instance.secondary_interface(&address.value)?.clone();
        Some((plan(name, parent, Family::of(ip)), &address.span))
    });

    primary.chain(secondary).collect()
}

/// Rejects macvlans whose name or MAC address conflicts with another interface.
fn check_macvlans(instances: &[RawInstance], cx: &ParseContext) {
    let macvlans: Vec<_> = instances.iter().flat_map(planned_macvlans).collect();
    for (index, (macvlan, span)) in macvlans.iter().enumerate() {
        let name = &macvlan.name;
        check_interface_name(name, span, cx);

        for (other, other_span) in &macvlans[..index] {
            if let Some(error) = macvlan_conflict(macvlan, other, span) {
                cx.report(error.related(other_span, format!("first used by `{}`", other.instance)));
            }
        }

        let existing = instances
            .iter()
            .find_map(|instance| find_interface_use(instance, name));
        if let Some(other_span) = existing {
            let message = format!("the interface name `{name}` is already in use");
            let error = Diagnostic::error(span, message).related(other_span, "used here");
            cx.report(error.help(RENAME_MACVLAN_HELP));
        }
    }
}

/// Returns an error at `span` if two different macvlans share a name, or a MAC address and parent.
fn macvlan_conflict(
    macvlan: &PlannedMacvlan<'_>,
    other: &PlannedMacvlan<'_>,
    span: &Span,
) -> Option<Diagnostic> {
    if macvlan == other {
        return None;
    }

    if macvlan.name == other.name {
        let message = format!("two virtual MAC interfaces are named `{}`", macvlan.name);
        return Some(Diagnostic::error(span, message).help(RENAME_MACVLAN_HELP));
    }

    let has_same_mac = macvlan.family == other.family && macvlan.vrid == other.vrid;
    if has_same_mac && macvlan.parent == other.parent {
        let message = format!(
            "the virtual MAC of VRID {} is used twice on `{}`",
            macvlan.vrid, macvlan.parent
        );
        return Some(Diagnostic::error(span, message));
    }

    None
}

/// Returns the location at which `instance` refers to `name` as an existing interface.
fn find_interface_use<'a>(instance: &'a RawInstance, name: &str) -> Option<&'a Span> {
    if let Some(interface) = &instance.interface
        && interface.value == name
    {
        return Some(&interface.span);
    }

    for address in instance.all_addresses() {
        // With a parent, `dev` names a new macvlan instead.
        if address.value.options.parent.is_none()
            && let Some(interface) = instance.secondary_interface(&address.value)
            && interface == name
        {
            return Some(&address.span);
        }
    }

    None
}

/// Warns if all instances together send more than [`MAX_ADVERTS_PER_SECOND`].
///
/// An overloaded lease thread delays advertisements, and eventually lease renewals.
fn check_advert_rate(instances: &[RawInstance], cx: &ParseContext) {
    let advertising = instances
        .iter()
        .filter(|instance| instance.priority.is_some() && instance.mode == VipMode::Vrrp);
    let intervals = advertising.map(|instance| &instance.interval);
    let rate: u128 = intervals
        .clone()
        .map(|interval| NANOS_PER_SECOND / interval.value.as_nanos().max(1))
        .sum();

    if rate > MAX_ADVERTS_PER_SECOND
        && let Some(shortest) = intervals.min_by_key(|interval| interval.value)
    {
        let message = format!("{rate} advertisements per second may overload a director");
        let help =
            format!("use longer intervals or fewer groups to stay below {MAX_ADVERTS_PER_SECOND}");
        cx.report(Diagnostic::warning(&shortest.span, message).help(help));
    }
}
