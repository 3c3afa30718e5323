//! The rules within each VIP group and between them.

use super::RawInstance;
use crate::config::diagnostic::{Diagnostic, Spanned, ParseContext, Span};
use crate::config::duration;
use crate::config::notify::{NotifyConfig, mailed_to_nobody};
use crate::vrrp::Version;
use crate::vrrp::advert::MAX_ADDRESSES;
use hamesh_raft::command::Family;
use std::net::{IpAddr, SocketAddr};

/// The longest name of an interface (IFNAMSIZ less the closing zero).
const INTERFACE_NAME: usize = 15;

/// Checks all of them. `listen` is where this node's mesh listens.
pub(in crate::config) fn check(drafts: &[RawInstance], listen: Option<&Spanned<SocketAddr>>, log: &ParseContext) {
    for (i, draft) in drafts.iter().enumerate() {
        let earlier = &drafts[..i];
        check_name(draft, earlier, log);
        check_interface(draft, earlier, log);
        check_virtual_macs(draft, drafts, earlier, log);
        check_interval(draft, log);
        check_family(draft, log);
        check_unicast(draft, log);
        check_multicast(draft, log);
        check_addresses(draft, earlier, listen, log);
        if let (Some(after), Some(sync)) = (&draft.unfenced_after, &draft.sync_group) {
            let message =
                format!("`{}` is in `{sync}`, and only a group by itself can go by VRRP alone", draft.name.value);
            log.report(
                Diagnostic::error(&after.span, message).help("remove `quorum_loss`, or take it out of the sync group"),
            );
        }
    }
    check_rate(drafts, log);
}

/// More adverts in a second than a director sends in the half of a core that it gives to them: 10,000 take it a third of one.
const MOST_ADVERTS: u128 = 15_000;

/// Of many groups with short intervals adverts are late, and then leases.
fn check_rate(drafts: &[RawInstance], log: &ParseContext) {
    let interval = |draft: &&RawInstance| draft.interval.value;
    let drafts = drafts.iter().filter(|draft| draft.priority.is_some());
    let rate: u128 = drafts.clone().map(|draft| 1_000_000_000 / interval(&draft).as_nanos().max(1)).sum();
    let Some(shortest) = drafts.min_by_key(interval).filter(|_| rate > MOST_ADVERTS) else { return };
    let message = format!("these groups send {rate} adverts a second, more than a director has time for");
    let help = format!("stay below {MOST_ADVERTS}: with longer intervals, or fewer groups");
    log.report(Diagnostic::warning(&shortest.interval.span, message).help(help));
}

/// What a name may be.
pub(in crate::config) const NAME_HELP: &str = "use up to 64 letters, digits, `-`, `_` and `.`";

/// Whether a VIP group, or a sync group, can be called so.
pub(in crate::config) fn is_group_name(name: &str) -> bool {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    !name.is_empty() && name.len() <= 64 && name.chars().all(allowed)
}

fn check_name(draft: &RawInstance, earlier: &[RawInstance], log: &ParseContext) {
    let Spanned { value: name, span: place } = &draft.name;
    if !is_group_name(name) {
        let error = Diagnostic::error(place, format!("`{name}` cannot be the name of a VIP group"));
        log.report(error.help(NAME_HELP));
    }
    if let Some(twin) = earlier.iter().find(|other| other.name.value == *name) {
        let error = Diagnostic::error(place, format!("there are two VIP groups `{name}`"));
        log.report(error.related(&twin.name.span, "the other one"));
    }
}

fn check_interface(draft: &RawInstance, earlier: &[RawInstance], log: &ParseContext) {
    let Some(interface) = &draft.interface else { return };
    let Spanned { value: name, span: place } = interface;
    if !is_interface_name(name) {
        log.report(Diagnostic::error(place, format!("`{name}` cannot be the name of an interface")));
    }
    let Some(vrid) = &draft.vrid else { return };
    let same = |other: &&RawInstance| {
        other.interface.as_ref().is_some_and(|i| i.value == *name)
            && other.vrid.as_ref().is_some_and(|v| v.value == vrid.value)
            && other.family() == draft.family()
    };
    if let Some(other) = earlier.iter().find(same)
        && let Some(theirs) = &other.vrid
    {
        let message = format!("virtual router {} is on `{name}` twice", vrid.value);
        let first = format!("first used by `{}`", other.name.value);
        log.report(Diagnostic::error(&vrid.span, message).related(&theirs.span, first));
    }
}

/// A device that is to be made for a virtual MAC.
#[derive(Clone, PartialEq, Eq)]
struct Made<'a> {
    name: String,
    parent: &'a str,
    /// Whose MAC it has.
    router: (Family, u8),
    group: &'a str,
}

/// That of the group, and those of its addresses that are elsewhere; several may be on one.
fn made(draft: &RawInstance) -> Vec<(Made<'_>, &Span)> {
    let (Some(vrid), Some(interface)) = (&draft.vrid, &draft.interface) else { return Vec::new() };
    let device = |name, parent, family| Made { name, parent, router: (family, vrid.value), group: &draft.name.value };
    let own = draft.virtual_mac.iter();
    let own = own.filter_map(|given| Some((device(draft.vmac_name()?, &interface.value, draft.family()?), &given.span)));
    let elsewhere = draft.all_addresses().filter_map(|Spanned { value: (ip, _), span: place }| {
        let parent = draft.address_options.get(ip)?.parent.as_ref()?;
        Some((device(draft.device_of(*ip)?.clone(), parent, Family::of(*ip)), place))
    });
    own.chain(elsewhere).collect()
}

fn check_virtual_macs(draft: &RawInstance, all: &[RawInstance], earlier: &[RawInstance], log: &ParseContext) {
    if let (None, Some(place)) = (&draft.virtual_mac, &draft.vmac_xmit_base) {
        log.report(Diagnostic::warning(place, "without a virtual MAC adverts come from the interface anyway"));
    }
    let ours = made(draft);
    for (i, (device, place)) in ours.iter().enumerate() {
        let Made { name, parent, router, .. } = device;
        let fault = |message| Diagnostic::error(place, message);
        if !is_interface_name(name) {
            log.report(fault(format!("`{name}` cannot be the name of an interface")));
        }
        let help = "give it another name: `virtual_mac = \"NAME\"`, or `dev NAME@INTERFACE`";
        let before = earlier.iter().flat_map(made).chain(ours[..i].iter().cloned());
        for (other, there) in before.filter(|(other, _)| other != device) {
            let whose = format!("the other is that of `{}`", other.group);
            if other.name == *name {
                log.report(fault(format!("two virtual MACs are called `{name}`")).related(there, whose).help(help));
            } else if (other.parent, other.router) == (*parent, *router) {
                log.report(
                    fault(format!("the MAC of virtual router {} is on `{parent}` twice", router.1)).related(there, whose),
                );
            }
        }
        if let Some(there) = all.iter().find_map(|other| found(other, name)) {
            log.report(fault(format!("`{name}` is an interface already")).related(there, "here").help(help));
        }
    }
}

/// Where a group has something on an interface of this name that is not made for it.
fn found<'a>(draft: &'a RawInstance, name: &str) -> Option<&'a Span> {
    let is_it = |interface: &&Spanned<String>| interface.value == name;
    let elsewhere = || {
        let on_it = |address: &&Spanned<(IpAddr, u8)>| {
            let is_made = draft.address_options.get(&address.value.0).is_some_and(|placing| placing.parent.is_some());
            !is_made && draft.device_of(address.value.0).is_some_and(|device| device == name)
        };
        draft.all_addresses().find(on_it).map(|address| &address.span)
    };
    draft.interface.as_ref().filter(is_it).map(|interface| &interface.span).or_else(elsewhere)
}

pub(in crate::config) fn is_interface_name(name: &str) -> bool {
    let forbidden = |c: char| c == '/' || c == ':' || c.is_whitespace() || c.is_control();
    !(name.is_empty() || name.len() > INTERFACE_NAME || name == "." || name == ".." || name.contains(forbidden))
}

fn check_interval(draft: &RawInstance, log: &ParseContext) {
    let Spanned { value: interval, span: place } = &draft.interval;
    let (allowed, fits) = match draft.version {
        Version::V2 => (
            "VRRP version 2 takes whole seconds from 1s to 255s",
            interval.subsec_nanos() == 0 && (1..=255).contains(&interval.as_secs()),
        ),
        Version::V3 => (
            "VRRP version 3 takes 10ms to 40.95s in steps of 10ms",
            interval.as_nanos().is_multiple_of(10_000_000) && (10..=40_950).contains(&interval.as_millis()),
        ),
    };
    if !fits {
        let message = format!("an advertisement interval of {} cannot be sent", duration::show(*interval));
        log.report(Diagnostic::error(place, message).help(allowed));
    }
}

/// A group is one virtual router, and that has one family (RFC 9568 section 1.2).
fn check_family(draft: &RawInstance, log: &ParseContext) {
    if draft.family() == Some(Family::V6) && draft.version == Version::V2 {
        let place = draft.addresses.first().map_or(&draft.name.span, |first| &first.span);
        let error = Diagnostic::error(place, "VRRP version 2 has no IPv6");
        log.report(error.help("version 3 has: set it for this group"));
    }
    let [first, others @ ..] = &draft.addresses[..] else { return };
    let of = Family::of(first.value.0);
    for Spanned { value: (ip, _), span: place } in others.iter().filter(|other| Family::of(other.value.0) != of) {
        let error = Diagnostic::error(place, format!("`{ip}` is of another family than the group's first address"));
        let help = "make a group of its own for each family; both may have the same vrid";
        log.report(error.related(&first.span, "the first").help(help));
    }
    if of == Family::V4 {
        return;
    }
    let is_link_local = |(ip, _): (IpAddr, u8)| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    let late = others.iter().find(|other| is_link_local(other.value)).filter(|_| !is_link_local(first.value));
    if let Some(late) = late {
        let message = format!("the link-local address `{}` is not the group's first address", late.value.0);
        let warning = Diagnostic::warning(&late.span, message);
        log.report(warning.help("RFC 9568 section 5.2.9 wants it first, in the same place on every router"));
    }
}

/// Routers have the family of their group and addresses of their own.
fn check_unicast(draft: &RawInstance, log: &ParseContext) {
    let of = draft.family();
    let foreign = |ip: IpAddr| of.is_some_and(|of| Family::of(ip) != of);
    let virtual_one = |ip: IpAddr| draft.all_addresses().any(|vip| vip.value.0 == ip);
    let peers =
        draft.unicast.iter().flat_map(|unicast| unicast.value.peers.iter().map(|peer| (peer.address, &unicast.span)));
    for (ip, place) in peers.chain(draft.source.iter().map(|source| (source.value, &source.span))) {
        if foreign(ip) {
            log.report(Diagnostic::error(place, format!("`{ip}` is of another family than the group's addresses")));
        } else if virtual_one(ip) {
            let error = Diagnostic::error(place, format!("`{ip}` is an address of the group itself"));
            log.report(error.help("name the routers' own addresses"));
        }
    }
}

/// What goes to it does not leave the LAN: over IPv6 its scope says so, over IPv4 nothing does that could be checked.
fn check_multicast(draft: &RawInstance, log: &ParseContext) {
    let Some(Spanned { value: group, span: place }) = &draft.multicast else { return };
    let stays = match group {
        IpAddr::V4(group) => group.is_multicast(),
        IpAddr::V6(group) => group.is_multicast() && group.octets()[1] & 0x0f == 2,
    };
    if draft.family().is_some_and(|family| family != Family::of(*group)) {
        let message = format!("`{group}` is of another family than the group's addresses");
        log.report(Diagnostic::error(place, message));
    } else if !stays {
        let error = Diagnostic::error(place, format!("`{group}` is no multicast group of a LAN"));
        log.report(error.help("for example 224.0.0.77, or over IPv6 ff02::77"));
    }
    if draft.unicast.is_some() {
        log.report(Diagnostic::warning(place, "adverts go by unicast: the multicast group has no effect"));
    }
}

fn check_addresses(draft: &RawInstance, earlier: &[RawInstance], listen: Option<&Spanned<SocketAddr>>, log: &ParseContext) {
    for (i, Spanned { value: (ip, _), span: place }) in draft.all_addresses().enumerate() {
        let is_twin = |other: &&Spanned<(IpAddr, u8)>| other.value.0 == *ip;
        if draft.address_options.get(ip).is_some_and(|placing| placing.untracked) && draft.device_of(*ip).is_none() {
            let warning = Diagnostic::warning(place, format!("`no_track` of `{ip}` changes nothing"));
            log.report(warning.help(
                "what others remove is put back; it says that the group goes on without the interface after `dev`",
            ));
        }
        if let Some(twin) = draft.all_addresses().take(i).find(is_twin) {
            let error = Diagnostic::error(place, format!("`{ip}` is listed twice"));
            let help = "take it out on every router of the VRID: they compare their lists";
            log.report(error.related(&twin.span, "here already").help(help));
            continue;
        }
        let found = earlier.iter().find_map(|group| Some((group, group.all_addresses().find(is_twin)?)));
        if let Some((group, twin)) = found {
            let error = Diagnostic::error(place, format!("`{ip}` is in two VIP groups"));
            let help = if matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()) {
                "one lease decides who has an address: give each LAN a link-local one of its own, such as fe80::1:1 and fe80::1:2"
            } else {
                "one lease decides who has an address: leave it in one of them"
            };
            log.report(error.related(&twin.span, format!("`{}` has it already", group.name.value)).help(help));
        }
        // The gate would shut the mesh out of this node, so no lease would ever open it again.
        if let Some(listen) = listen.filter(|listen| listen.value.ip() == *ip) {
            let error = Diagnostic::error(place, format!("`{ip}` is where this node's mesh listens"));
            let help = "let the mesh listen on an address that stays with the node";
            log.report(error.related(&listen.span, "the mesh").help(help));
        }
    }
    if let Some(beyond) = draft.addresses.get(MAX_ADDRESSES) {
        log.report(Diagnostic::error(&beyond.span, format!("an advert holds at most {MAX_ADDRESSES} addresses")));
    }
}

/// A group whose states are to be mailed, and nobody to mail them to.
pub(in crate::config) fn check_mail(drafts: &[RawInstance], notify: &NotifyConfig, log: &ParseContext) {
    for draft in drafts.iter().filter(|draft| draft.notify.mail && notify.mail.is_none()) {
        log.report(mailed_to_nobody(&draft.name));
    }
}
