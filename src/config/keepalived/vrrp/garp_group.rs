//! The `garp_group` block: interfaces on one switch that share a rate limit for gratuitous ARP and unsolicited
//! neighbour advertisements.

use crate::config::diagnostic::{Diagnostic, ParseContext};
use crate::config::keepalived::keywords::{KeywordSet, report_unexpected};
use crate::config::keepalived::lexer::{Statement, Word, with_keyword};
use crate::config::keepalived::{timing, value};
use crate::config::raw::RawInstance;
use hamesh_raft::command::Family;
use std::collections::BTreeMap;
use std::time::Duration;

const KEYWORDS: KeywordSet = KeywordSet("garp_interval gna_interval interface interfaces");

#[derive(Default)]
struct GarpGroup {
    garp_interval: Option<Duration>,
    gna_interval: Option<Duration>,
    interfaces: Vec<Word>,
}

/// Parses the `garp_group` blocks. For instances on their interfaces, their intervals replace those of `global_defs`.
pub(super) fn apply(statements: &[Statement], instances: &mut [RawInstance], cx: &ParseContext) {
    let groups: Vec<_> = with_keyword(statements, "garp_group").map(|block| parse(block, cx)).collect();
    let mut seen = BTreeMap::new();
    for Word { value: name, span } in groups.iter().flat_map(|group| &group.interfaces) {
        if let Some(previous) = seen.insert(name, span) {
            let error = Diagnostic::error(span, format!("`{name}` is already in a `garp_group`"));
            cx.report(error.related(previous, "previously listed here"));
        }
        if !instances.iter().any(|instance| runs_on(instance, name)) {
            cx.warn(span, format!("no instance runs on `{name}`; VIPs on it use the interval of their instance"));
        }
    }
    for group in &groups {
        let names: Vec<_> = group.interfaces.iter().map(|interface| interface.value.as_str()).collect();
        for instance in instances.iter_mut().filter(|instance| names.iter().any(|name| runs_on(instance, name))) {
            let interval = if instance.family() == Family::V6 { group.gna_interval } else { group.garp_interval };
            let interval = interval.unwrap_or_default();
            instance.timing.garp.interval = interval;
            instance.garp_group = (!interval.is_zero() && names.len() > 1).then(|| names.join("+"));
        }
    }
}

fn parse(block: &Statement, cx: &ParseContext) -> GarpGroup {
    let mut group = GarpGroup::default();
    for line in block.require_block(cx) {
        match line.keyword() {
            "garp_interval" => group.garp_interval = timing::delay(line, cx),
            "gna_interval" => group.gna_interval = timing::delay(line, cx),
            "interface" => group.interfaces.extend(value::argument(line, cx)),
            "interfaces" => group.interfaces.extend(value::names(line, cx)),
            _ => report_unexpected(&line.head, &[KEYWORDS], cx),
        }
    }
    if group.garp_interval.is_none() && group.gna_interval.is_none() {
        cx.error(block.span(), "`garp_group` needs `garp_interval` or `gna_interval`");
    }
    if group.interfaces.is_empty() {
        cx.error(block.span(), "`garp_group` has no interfaces");
    }
    group
}

fn runs_on(instance: &RawInstance, name: &str) -> bool {
    instance.interface.as_ref().is_some_and(|interface| interface.value == name)
}
