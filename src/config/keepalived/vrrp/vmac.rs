//! The `use_vmac` keyword, and keepalived's default names for virtual MAC interfaces.

use crate::config::diagnostic::{Diagnostic, ParseContext};
use crate::config::keepalived::globals::Globals;
use crate::config::keepalived::lexer::{Statement, Word};
use crate::config::raw::RawInstance;
use crate::config::syntax::is_interface_name;
use hamesh_raft::command::Family;
use std::collections::{BTreeMap, BTreeSet};

/// Parses `use_vmac [[name] NAME] [MAC] [netlink_notify_msg] [group GROUP]`, with the options in
/// any order. Returns the interface name, or an empty name that [`assign_names`] replaces.
pub(super) fn parse(line: &Statement, cx: &ParseContext) -> Word {
    let mut name = None;
    let mut words = line.arguments.iter();
    while let Some(word) = words.next() {
        match word.value.as_str() {
            "netlink_notify_msg" => cx.warn(&word.span, "`netlink_notify_msg` has no effect"),
            "group" if words.next().is_some() => {
                cx.warn(&word.span, "the interface `group` has no effect")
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
            "name" => name = words.next().or(Some(word)),
            _ => name = Some(word),
        }
    }
    name.cloned().unwrap_or_else(|| line.spanned(String::new()))
}

/// Names the virtual MAC interfaces of instances and addresses that have no explicit name.
pub(super) fn assign_names(instances: &mut [RawInstance], globals: &Globals, cx: &ParseContext) {
    let prefix = globals.vmac_prefix.as_deref().unwrap_or("vrrp");
    let address_prefix = globals.vmac_addr_prefix.as_deref().unwrap_or(prefix);
    let mut used = BTreeSet::new();
    for Word { value: name, span } in instances
        .iter_mut()
        .filter_map(|instance| instance.virtual_mac.as_mut())
    {
        if !(name.is_empty() || is_interface_name(name) && used.insert(name.clone())) {
            cx.warn(
                span,
                format!("the interface name `{name}` is invalid or in use; the default is used, as in keepalived"),
            );
            name.clear();
        }
    }
    for instance in instances {
        let family = instance.family();
        let Some(vrid) = instance.vrid.as_ref().map(|vrid| vrid.value) else {
            continue;
        };
        if let Some(name) = instance
            .virtual_mac
            .as_mut()
            .filter(|name| name.value.is_empty())
        {
            name.value = allocate_name(prefix, vrid, family, &mut used);
        }
        // Addresses with the same parent interface and family share an interface.
        let mut names = BTreeMap::new();
        for address in instance
            .addresses
            .iter()
            .chain(&instance.excluded)
            .map(|address| address.value.addr())
        {
            let Some(options) = instance.address_options.get_mut(&address) else {
                continue;
            };
            if let (None, Some(parent)) = (&options.device, &options.parent) {
                let family = Family::of(address);
                let allocate = || allocate_name(address_prefix, vrid, family, &mut used);
                options.device = Some(
                    names
                        .entry((parent.clone(), family))
                        .or_insert_with(allocate)
                        .clone(),
                );
            }
        }
    }
}

/// Takes the first unused name of `vrrp.VRID`, `vrrp6.VRID` (IPv6 only), `vrrp1.VRID`, `vrrp2.VRID`
/// and so on.
fn allocate_name(prefix: &str, vrid: u8, family: Family, used: &mut BTreeSet<String>) -> String {
    let numbers = (family == Family::V6)
        .then_some(6)
        .into_iter()
        .chain((1..=u8::MAX).filter(|number| *number != 6));
    let numbered = numbers.map(|number| format!("{prefix}{number}.{vrid}"));
    let mut candidates = std::iter::once(format!("{prefix}.{vrid}")).chain(numbered);
    candidates
        .find(|name| used.insert(name.clone()))
        .unwrap_or_default()
}
