//! Reduces `keepalived.conf` to the statements that guard mode needs.
//!
//! In guard mode, keepalived runs the whole configuration, and hamesh only fences and announces the
//! VIPs. All other statements are dropped before they are interpreted, so they may use features
//! that hamesh does not support.

use super::keywords::KeywordSet;
use super::lexer::{Statement, Word, with_keyword};
use super::{timing, vrrp};
use crate::diagnostic::{Diagnostic, ParseContext};
use crate::raw::RawInstance;
use std::collections::BTreeSet;

/// The keywords of `global_defs` that guard mode reads, besides those for timing.
const GLOBAL_KEYWORDS: KeywordSet = KeywordSet(
    "vrrp_strict vrrp_mcast_group4 vrrp_mcast_group6 vrrp_version v3_checksum_as_v2
     vrrp_check_unicast_src vmac_prefix",
);
/// The keywords of `vrrp_instance` that guard mode reads, besides those for timing and transport.
const INSTANCE_KEYWORDS: KeywordSet = KeywordSet(
    "strict_mode dont_track_primary use_vmac use_vmac_addr state interface virtual_router_id
     priority advert_int version vrrp_version authentication virtual_ipaddress
     virtual_ipaddress_excluded preempt nopreempt v3_checksum_as_v2 no_virtual_ipaddress
     use_ipvlan",
);

/// Removes the statements and address options that affect neither leases nor announcements.
pub(super) fn retain_relevant(statements: &mut Vec<Statement>) {
    statements.retain_mut(|statement| {
        let relevant: &[KeywordSet] = match statement.keyword() {
            "global_defs" => &[GLOBAL_KEYWORDS, timing::GLOBAL_KEYWORDS],
            "vrrp_instance" => &[
                INSTANCE_KEYWORDS,
                timing::INSTANCE_KEYWORDS,
                vrrp::TRANSPORT_KEYWORDS,
            ],
            "vrrp_sync_group" => &[KeywordSet("group")],
            keyword => return matches!(keyword, "garp_group" | "net_namespace"),
        };

        if let Some(block) = &mut statement.block {
            retain_lines(block, relevant);
        }

        true
    });
}

/// Keeps the lines of `block` that have a `relevant` keyword, and trims the options of its VIPs.
fn retain_lines(block: &mut Vec<Statement>, relevant: &[KeywordSet]) {
    block.retain(|line| relevant.iter().any(|set| set.contains(line.keyword())));

    for line in block {
        if line.keyword().starts_with("virtual_ipaddress")
            && let Some(addresses) = &mut line.block
        {
            for address in addresses {
                retain_interface_options(&mut address.arguments);
            }
        }
    }
}

/// Removes all options of an address except `dev NAME`, `no_track` and `use_vmac`.
fn retain_interface_options(options: &mut Vec<Word>) {
    let mut follows_dev = false;
    options.retain(|word| {
        let keep = follows_dev || matches!(word.value.as_str(), "dev" | "no_track" | "use_vmac");
        follows_dev = !follows_dev && word.value == "dev";
        keep
    });
}

/// Rejects `use_ipvlan`, and `use_vmac` with a custom MAC address.
///
/// keepalived creates a different interface for these than hamesh would, so the guard would fence
/// the wrong interface or announce the wrong MAC address.
pub(super) fn reject_hidden_vips(statements: &[Statement], cx: &ParseContext) {
    for line in with_keyword(statements, "vrrp_instance").flat_map(Statement::children) {
        let feature = match line.keyword() {
            "use_ipvlan" => "`use_ipvlan`",
            "use_vmac" if line.arguments.iter().any(|word| word.value.contains(':')) => {
                "a custom virtual MAC address"
            }
            _ => continue,
        };

        let message = format!("guard mode does not support {feature}");
        cx.report(Diagnostic::error(line.span(), message).help("remove it"));
    }
}

/// Rejects addresses with their own virtual MAC interface, which the guard does not monitor.
pub(super) fn reject_address_vmacs(instances: &[RawInstance], cx: &ParseContext) {
    for instance in instances {
        for address in instance.all_addresses() {
            let ip = address.value.addr();
            let options = instance.address_options.get(&ip);
            if options.is_some_and(|options| options.parent.is_some()) {
                let message =
                    format!("guard mode does not support a separate virtual MAC for `{ip}`");
                let help =
                    "remove `use_vmac` from the address, or `use_vmac_addr` from its instance";
                cx.report(Diagnostic::error(&address.span, message).help(help));
            }
        }
    }
}

/// Rejects a VRID that two instances use on one interface. The gate records only the interface and
/// the VRID of keepalived's advertisements, so it could not show which of them is MASTER.
pub(super) fn reject_shared_vrids(instances: &[RawInstance], cx: &ParseContext) {
    let mut routers = BTreeSet::new();
    for instance in instances {
        let (Some(interface), Some(vrid)) = (&instance.interface, &instance.vrid) else {
            continue;
        };

        let is_first = routers.insert((&interface.value, instance.family(), vrid.value));
        if !is_first {
            let message = format!(
                "guard mode does not support VRID {} twice on `{}`",
                vrid.value, interface.value
            );
            cx.report(Diagnostic::error(&vrid.span, message).help("use another VRID"));
        }
    }
}
