//! `garp_group`: interfaces whose announcements have one pace, one after the other, for the sake of the switch behind them.

use super::super::group;
use super::syntax::Statement;
use super::timing::time;
use super::{argument, block, located, unknown};
use crate::config::diagnostic::{Diagnostic, Spanned, ParseContext};
use hamesh_raft::command::Family;
use std::time::Duration;

/// One of them.
pub(super) struct Group {
    garp: Option<Duration>,
    gna: Option<Duration>,
    interfaces: Vec<Spanned<String>>,
}

/// Reads `garp_group { ... }`.
pub(super) fn read(statement: &Statement, log: &ParseContext) -> Group {
    const KNOWN: [&str; 4] = ["garp_interval", "gna_interval", "interface", "interfaces"];
    let mut group = Group { garp: None, gna: None, interfaces: Vec::new() };
    for line in block(statement, log) {
        match line.keyword.text.as_str() {
            "garp_interval" => group.garp = time(line, log),
            "gna_interval" => group.gna = time(line, log),
            "interface" => group.interfaces.extend(argument(line, log)),
            "interfaces" => group.interfaces.extend(block(line, log).iter().flat_map(located)),
            _ => unknown(&line.keyword, &KNOWN, log),
        }
    }
    let place = &statement.keyword.place;
    if group.garp.is_none() && group.gna.is_none() {
        log.report(Diagnostic::error(place, "`garp_group` needs `garp_interval` or `gna_interval`"));
    }
    if group.interfaces.is_empty() {
        log.report(Diagnostic::error(place, "`garp_group` has no interfaces"));
    }
    group
}

/// Gives what is on these interfaces their pace, in place of that of `global_defs`.
pub(super) fn apply(groups: &[Group], drafts: &mut [group::RawInstance], log: &ParseContext) {
    let all: Vec<&Spanned<String>> = groups.iter().flat_map(|group| &group.interfaces).collect();
    for (number, interface) in all.iter().enumerate() {
        if let Some(first) = all[..number].iter().find(|first| first.value == interface.value) {
            let error = Diagnostic::error(&interface.span, format!("`{}` is in two of them", interface.value));
            log.report(error.related(&first.span, "here already"));
        }
    }
    for interface in all.iter().filter(|one| !drafts.iter().any(|draft| is_on(draft, one))) {
        let message =
            format!("no instance is on `{}`: VIPs there have the pace of their instance's own", interface.value);
        log.report(Diagnostic::warning(&interface.span, message));
    }
    for draft in drafts {
        let is_its = |group: &&Group| group.interfaces.iter().any(|interface| is_on(draft, interface));
        let Some(group) = groups.iter().find(is_its) else { continue };
        let interval = if draft.family() == Family::V6 { group.gna } else { group.garp };
        draft.timing.garp.interval = interval.unwrap_or_default();
        let names: Vec<_> = group.interfaces.iter().map(|interface| interface.value.as_str()).collect();
        draft.garp_group = interval.filter(|interval| !interval.is_zero() && names.len() > 1).map(|_| names.join("+"));
    }
}

fn is_on(draft: &group::RawInstance, interface: &Spanned<String>) -> bool {
    draft.interface.as_ref().is_some_and(|own| own.value == interface.value)
}
