//! The `garp_group` block: interfaces on one switch that share a rate limit for gratuitous ARP and
//! unsolicited neighbour advertisements.

use crate::diagnostic::ParseContext;
use crate::keepalived::keywords::{KeywordSet, report_unexpected};
use crate::keepalived::lexer::{Statement, Word, with_keyword};
use crate::keepalived::{timing, value};
use crate::raw::RawInstance;
use hamesh_state::address::Family;
use std::collections::BTreeSet;
use std::time::Duration;

const KEYWORDS: KeywordSet = KeywordSet("garp_interval gna_interval interface interfaces");

#[derive(Default)]
struct GarpGroup {
    /// The minimum time between two gratuitous ARP messages (IPv4).
    garp_interval: Option<Duration>,
    /// The minimum time between two unsolicited neighbour advertisements (IPv6).
    gna_interval: Option<Duration>,
    interfaces: Vec<Word>,
}

/// Parses the `garp_group` blocks, and applies each to the instances on its interfaces.
///
/// The intervals of a group replace those of `global_defs`.
pub(super) fn apply(statements: &[Statement], instances: &mut [RawInstance], cx: &ParseContext) {
    let mut groups: Vec<_> = with_keyword(statements, "garp_group")
        .filter_map(|block| parse(block, cx))
        .collect();
    remove_repeated_interfaces(&mut groups, instances, cx);

    for group in &groups {
        apply_interval(group, instances);
    }
}

/// Keeps the first mention of each interface, and warns about interfaces without an instance.
fn remove_repeated_interfaces(
    groups: &mut [GarpGroup],
    instances: &[RawInstance],
    cx: &ParseContext,
) {
    let mut seen = BTreeSet::new();
    for group in groups {
        for interface in std::mem::take(&mut group.interfaces) {
            let Word { value: name, span } = &interface;
            let is_new = seen.insert(name.clone());
            if !is_new {
                let message = format!(
                    "`{name}` is already in a `garp_group`; the first is used, as in keepalived"
                );
                cx.warn(span, message);
                continue;
            }

            if !instances.iter().any(|instance| runs_on(instance, name)) {
                let message = format!(
                    "no instance runs on `{name}`; VIPs on it use the interval of their instance"
                );
                cx.warn(span, message);
            }
            group.interfaces.push(interface);
        }
    }
}

/// Sets the interval of each instance that runs on an interface of `group`.
///
/// If the limit spans several interfaces, the instances also get a common group name, such as
/// `eth0+eth1`, so that they share it.
fn apply_interval(group: &GarpGroup, instances: &mut [RawInstance]) {
    let names: Vec<_> = group
        .interfaces
        .iter()
        .map(|interface| interface.value.as_str())
        .collect();

    for instance in instances {
        if !names.iter().any(|name| runs_on(instance, name)) {
            continue;
        }

        let interval = match instance.family() {
            Family::V4 => group.garp_interval,
            Family::V6 => group.gna_interval,
        };
        let interval = interval.unwrap_or_default();
        let is_shared = !interval.is_zero() && names.len() > 1;
        instance.timing.garp.interval = interval;
        instance.garp_group = is_shared.then(|| names.join("+"));
    }
}

/// Parses one block. Returns `None`, after a warning, if it has no interval or no interface.
fn parse(block: &Statement, cx: &ParseContext) -> Option<GarpGroup> {
    let mut group = GarpGroup::default();
    for line in block.children() {
        match line.keyword() {
            "garp_interval" => group.garp_interval = timing::delay(line, cx),
            "gna_interval" => group.gna_interval = timing::delay(line, cx),
            "interface" => group.interfaces.extend(value::argument(line, cx)),
            "interfaces" => group.interfaces.extend(value::names(line)),
            _ => report_unexpected(&line.head, &[KEYWORDS], cx),
        }
    }

    if group.garp_interval.is_none() && group.gna_interval.is_none() {
        let message = "`garp_group` needs `garp_interval` or `gna_interval`";
        return cx.recover(value::BLOCK_IGNORED, || cx.fail(block.span(), message));
    }
    value::require(group.interfaces.first(), "interfaces", block, cx)?;

    Some(group)
}

/// Whether `name` is the primary interface of `instance`.
fn runs_on(instance: &RawInstance, name: &str) -> bool {
    instance
        .interface
        .as_ref()
        .is_some_and(|interface| interface.value == name)
}
