//! The part of the file that a guard reads: keepalived serves it, all of it, so what a lease and an announcement do not
//! depend on is keepalived's alone.

use super::group::RawInstance;
use super::syntax::{Statement, Word};
use super::{timing, unicast};
use crate::config::diagnostic::{Diagnostic, Spanned, ParseContext};

/// Of `global_defs`, beside its defaults for announcements.
const GLOBAL: [&str; 8] = [
    "vrrp_strict",
    "vrrp_mcast_group4",
    "vrrp_mcast_group6",
    "vrrp_version",
    "v3_checksum_as_v2",
    "vrrp_check_unicast_src",
    "vmac_prefix",
    // What would have it elsewhere than we look: it is refused.
    "net_namespace",
];

/// Of `vrrp_instance`, beside its announcements and its unicast.
const INSTANCE: [&str; 19] = [
    "strict_mode",
    "dont_track_primary",
    "use_vmac",
    "use_vmac_addr",
    "state",
    "interface",
    "virtual_router_id",
    "priority",
    "advert_int",
    "version",
    "vrrp_version",
    "authentication",
    "virtual_ipaddress",
    "virtual_ipaddress_excluded",
    "preempt",
    "nopreempt",
    "v3_checksum_as_v2",
    // As above.
    "no_virtual_ipaddress",
    "use_ipvlan",
];

/// What of the file there is to read.
pub(super) fn part(file: Vec<Statement>) -> Vec<Statement> {
    let of = |mut statement: Statement| {
        let (known, more): (&[&str], &[&[&str]]) = match statement.keyword.text.as_str() {
            "global_defs" => (&GLOBAL, &[&timing::GLOBAL]),
            "vrrp_instance" => (&INSTANCE, &[&timing::INSTANCE, &unicast::KNOWN]),
            "garp_group" => return Some(statement),
            "vrrp_sync_group" => (&["group"], &[]),
            _ => return None,
        };
        if let Some(block) = &mut statement.block {
            block.retain(|line| {
                known.iter().chain(more.iter().copied().flatten()).any(|word| *word == line.keyword.text)
            });
            let lists = block.iter_mut().filter(|line| line.keyword.text.starts_with("virtual_ipaddress"));
            for address in lists.filter_map(|list| list.block.as_mut()).flatten() {
                address.arguments = place(std::mem::take(&mut address.arguments));
            }
        }
        Some(statement)
    };
    file.into_iter().filter_map(of).collect()
}

/// Where an address is, and whether keepalived needs that interface; what else it is given is for keepalived's eyes.
fn place(arguments: Vec<Word>) -> Vec<Word> {
    let mut kept = Vec::new();
    let mut words = arguments.into_iter();
    while let Some(word) = words.next() {
        match word.text.as_str() {
            "dev" => kept.extend([word].into_iter().chain(words.next())),
            "no_track" | "use_vmac" => kept.push(word),
            _ => {}
        }
    }
    kept
}

/// Refuses what keepalived would have elsewhere than we look: a device of its own for addresses on other interfaces.
pub(super) fn check(groups: &[RawInstance], log: &ParseContext) {
    for group in groups {
        let by_itself = |ip| group.address_options.get(&ip).is_some_and(|placing| placing.parent.is_some());
        for Spanned { value: net, span: place } in group.all_addresses().filter(|address| by_itself(address.value.addr())) { let ip = &net.addr();
            let error =
                Diagnostic::error(place, format!("a guard does not look at the virtual MAC that `{ip}` has by itself"));
            log.report(error.help("take `use_vmac` from the address, or `use_vmac_addr` from its instance"));
        }
    }
}
