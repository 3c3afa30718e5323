//! The `track_group` block: instances that enter FAULT when the interface of a static address,
//! route or rule is down.

use crate::diagnostic::{Diagnostic, ParseContext};
use crate::keepalived::keywords::{KeywordSet, report_unexpected};
use crate::keepalived::lexer::{Statement, Word, with_keyword};
use crate::keepalived::value;
use crate::raw::RawInstance;
use std::collections::{BTreeMap, BTreeSet};

/// A static address, route or rule with the option `track_group`.
pub(super) struct TrackedEntry {
    /// The name of the `track_group`.
    pub group: Word,
    /// The interface that the entry uses, if it names one.
    pub interface: Option<String>,
}

/// Removes `track_group NAME` from the words of a static entry, and returns the name.
pub(super) fn take_option(words: &mut Vec<Word>, cx: &ParseContext) -> Option<Word> {
    let index = words.iter().position(|word| word.value == "track_group")?;
    let keyword = words.remove(index);
    if index == words.len() {
        return cx.recover("the option is ignored", || {
            cx.fail(&keyword.span, "`track_group` needs a value")
        });
    }

    Some(words.remove(index))
}

/// Parses the `track_group` blocks, and makes their instances track the interfaces of `entries`. As
/// in keepalived, this replaces a weighted `track_interface` entry for the same interface.
pub(super) fn apply(
    statements: &[Statement],
    entries: Vec<TrackedEntry>,
    instances: &mut [RawInstance],
    cx: &ParseContext,
) {
    let groups = parse_groups(statements, instances, cx);

    for TrackedEntry { group, interface } in entries {
        let members = cx.recover("the option is ignored", || {
            value::lookup("track_group", &group, &groups, cx)
        });
        let Some(members) = members else { continue };

        if let Some(interface) = interface {
            for &index in members {
                instances[index].require_interface(&interface);
            }
        } else {
            let warning = Diagnostic::warning(&group.span, "this entry has no interface to track");
            cx.report(
                warning.help("hamesh restores the entry if it is removed, without a failover"),
            );
        }
    }
}

/// Returns the members of each `track_group` by its name, as indices into `instances`.
fn parse_groups(
    statements: &[Statement],
    instances: &[RawInstance],
    cx: &ParseContext,
) -> BTreeMap<String, Vec<usize>> {
    let indices: BTreeMap<_, usize> = instances
        .iter()
        .enumerate()
        .map(|(index, instance)| (instance.name.value.clone(), index))
        .collect();

    let mut groups = BTreeMap::new();
    let mut names = BTreeSet::new();
    for block in with_keyword(statements, "track_group") {
        let Some(name) = value::new_name(block, &mut names, cx) else {
            continue;
        };

        let members = parse_members(&name, block, cx);
        let members = members
            .iter()
            .filter_map(|member| value::lookup("vrrp_instance", member, &indices, cx));
        groups.insert(name.value, members.copied().collect());
    }

    groups
}

/// Returns the instance names in `track_group NAME { group { INSTANCE ... } }`.
fn parse_members(name: &Word, block: &Statement, cx: &ParseContext) -> Vec<Word> {
    let mut members = Vec::new();
    for line in block.children() {
        match line.keyword() {
            "group" => members.extend(value::names(line)),
            _ => report_unexpected(&line.head, &[KeywordSet("group")], cx),
        }
    }

    if members.is_empty() {
        cx.warn(
            &name.span,
            format!(
                "`track_group {}` has no instances and no effect",
                name.value
            ),
        );
    }

    members
}
