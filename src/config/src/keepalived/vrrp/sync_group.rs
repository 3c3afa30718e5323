//! The `vrrp_sync_group` block: instances that fail over together.

use super::{notify, track};
use crate::diagnostic::ParseContext;
use crate::keepalived::globals::Globals;
use crate::keepalived::keywords::{KeywordSet, report_unexpected};
use crate::keepalived::lexer::{Statement, Word};
use crate::keepalived::trackers::Trackers;
use crate::keepalived::value;
use crate::raw::RawSyncGroup;

const KEYWORDS: KeywordSet = KeywordSet("group sync_group_tracking_weight global_tracking");

/// Parses `vrrp_sync_group NAME { ... }`.
pub(super) fn parse(
    name: Word,
    block: &Statement,
    globals: &Globals,
    trackers: &Trackers,
    cx: &ParseContext,
) -> RawSyncGroup {
    let mut group = RawSyncGroup {
        name,
        instances: Vec::new(),
        track: Vec::new(),
        keep_instance_weights: false,
        notify: globals.notify.instance_defaults(),
    };

    for line in block.children() {
        match line.keyword() {
            "group" if !group.instances.is_empty() => value::warn_duplicate(line, "group", cx),
            "group" => group.instances = value::names(line),
            "sync_group_tracking_weight" | "global_tracking" => {
                group.keep_instance_weights = value::flag(line, cx);
            }
            keyword @ "notify_master_rx_lower_pri" => {
                cx.error(
                    line.span(),
                    format!("`{keyword}` is valid only in `vrrp_instance`"),
                );
            }
            keyword if track::KEYWORDS.contains(keyword) => {
                track::parse_list(line, trackers, &mut group.track, cx);
            }
            keyword if notify::KEYWORDS.contains(keyword) => {
                notify::parse_line(line, globals, &mut group.notify, cx);
            }
            _ => report_unexpected(
                &line.head,
                &[KEYWORDS, track::KEYWORDS, notify::KEYWORDS],
                cx,
            ),
        }
    }

    group
}
