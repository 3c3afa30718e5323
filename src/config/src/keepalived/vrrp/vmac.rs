//! The `use_vmac` keyword, and keepalived's default names for virtual MAC interfaces.

use crate::diagnostic::{Diagnostic, ParseContext};
use crate::keepalived::globals::Globals;
use crate::keepalived::lexer::{Statement, Word};
use crate::raw::RawInstance;
use crate::syntax::is_interface_name;
use hamesh_state::address::Family;
use std::collections::{BTreeMap, BTreeSet};

const DEFAULT_PREFIX: &str = "vrrp";
/// The number in the default name `vrrp6.VRID`, which is reserved for IPv6.
const IPV6_NUMBER: u8 = 6;

/// Parses `use_vmac [[name] NAME] [MAC] [netlink_notify_msg] [group GROUP]`, with the options in
/// any order. Returns the interface name, or an empty name that [`assign_names`] replaces.
pub(super) fn parse(line: &Statement, cx: &ParseContext) -> Word {
    let mut name = None;
    let mut words = line.arguments.iter();
    while let Some(word) = words.next() {
        match word.value.as_str() {
            "netlink_notify_msg" => cx.warn(&word.span, "`netlink_notify_msg` has no effect"),
            "group" if !words.as_slice().is_empty() => {
                words.next();
                cx.warn(&word.span, "the interface `group` has no effect");
            }
            text if text.contains(':') => {
                let message =
                    "a custom virtual MAC address is not supported; the standard one is used";
                cx.report(
                    Diagnostic::warning(&word.span, message)
                        .help("remove it on every router with this VRID"),
                );
            }
            _ if name.is_some() => cx.warn(
                &word.span,
                "`use_vmac` takes one interface name; the first is used",
            ),
            // A final `name` is itself the name.
            "name" => name = words.next().or(Some(word)),
            _ => name = Some(word),
        }
    }

    name.cloned().unwrap_or_else(|| line.spanned(String::new()))
}

/// Names the virtual MAC interfaces of instances and addresses that have no explicit name.
pub(super) fn assign_names(instances: &mut [RawInstance], globals: &Globals, cx: &ParseContext) {
    let prefix = globals.vmac_prefix.as_deref().unwrap_or(DEFAULT_PREFIX);
    let address_prefix = globals.vmac_addr_prefix.as_deref().unwrap_or(prefix);
    let mut used = reserve_explicit_names(instances, cx);

    for instance in instances {
        let family = instance.family();
        let Some(vrid) = instance.vrid.as_ref().map(|vrid| vrid.value) else {
            continue;
        };

        if let Some(name) = &mut instance.virtual_mac
            && name.value.is_empty()
        {
            name.value = allocate_name(prefix, vrid, family, &mut used);
        }
        assign_address_names(instance, address_prefix, vrid, &mut used);
    }
}

/// Returns the names given with `use_vmac`, and clears those that are invalid or repeated.
fn reserve_explicit_names(instances: &mut [RawInstance], cx: &ParseContext) -> BTreeSet<String> {
    let mut used = BTreeSet::new();
    for instance in instances {
        let Some(Word { value: name, span }) = &mut instance.virtual_mac else {
            continue;
        };
        if name.is_empty() {
            continue;
        }

        if is_interface_name(name) && !used.contains(name.as_str()) {
            used.insert(name.clone());
        } else {
            let message = format!(
                "the interface name `{name}` is invalid or in use; the default is used, \
                 as in keepalived"
            );
            cx.warn(span, message);
            name.clear();
        }
    }

    used
}

/// Names the interfaces of addresses with their own virtual MAC. Addresses with the same parent
/// interface and family share an interface.
fn assign_address_names(
    instance: &mut RawInstance,
    prefix: &str,
    vrid: u8,
    used: &mut BTreeSet<String>,
) {
    let mut names = BTreeMap::new();
    for address in instance.addresses.iter_mut().chain(&mut instance.excluded) {
        let ip = address.value.addr();
        let options = &mut address.value.options;

        if options.device.is_none()
            && let Some(parent) = &options.parent
        {
            let family = Family::of(ip);
            let name = names
                .entry((parent.clone(), family))
                .or_insert_with(|| allocate_name(prefix, vrid, family, used));
            options.device = Some(name.clone());
        }
    }
}

/// Returns the first name that is not in `used`, and adds it there.
///
/// The candidates are `vrrp.VRID`, `vrrp6.VRID` (IPv6 only), `vrrp1.VRID`, `vrrp2.VRID` and so on.
/// Returns an empty name if all are taken.
fn allocate_name(prefix: &str, vrid: u8, family: Family, used: &mut BTreeSet<String>) -> String {
    let ipv6_number = (family == Family::V6).then_some(IPV6_NUMBER);
    let other_numbers = (1..=u8::MAX).filter(|number| *number != IPV6_NUMBER);
    let numbered = ipv6_number
        .into_iter()
        .chain(other_numbers)
        .map(|number| format!("{prefix}{number}.{vrid}"));

    for name in std::iter::once(format!("{prefix}.{vrid}")).chain(numbered) {
        if !used.contains(&name) {
            used.insert(name.clone());
            return name;
        }
    }

    String::new()
}
