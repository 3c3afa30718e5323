//! The notification keywords of instances and sync groups.

use crate::diagnostic::{Diagnostic, ParseContext};
use crate::keepalived::globals::Globals;
use crate::keepalived::keywords::KeywordSet;
use crate::keepalived::lexer::Statement;
use crate::keepalived::value;
use crate::schema::{InstanceNotify, NotifyTrigger};
use std::collections::btree_map::Entry;

pub(super) const KEYWORDS: KeywordSet = KeywordSet(
    "notify notify_master notify_backup notify_fault notify_stop notify_deleted \
     notify_priority_changes smtp_alert
     notify_master_rx_lower_pri",
);

/// Parses a line with one of [`KEYWORDS`] into `notify`.
///
/// If a trigger has several scripts, the first is used.
pub(super) fn parse_line(
    line: &Statement,
    globals: &Globals,
    notify: &mut InstanceNotify,
    cx: &ParseContext,
) {
    let mut add_script = |trigger| {
        let Some(script) = globals.scripts.parse_notify(line, cx) else {
            return;
        };
        match notify.scripts.entry(trigger) {
            Entry::Vacant(entry) => {
                entry.insert(script);
            }
            Entry::Occupied(_) => value::warn_duplicate(line, line.keyword(), cx),
        }
    };

    match line.keyword() {
        "notify_priority_changes" => notify.priority_changes = value::flag(line, cx),
        "smtp_alert" => notify.mail = value::flag(line, cx),
        "notify_deleted" if line.arguments.is_empty() => {
            let warning = Diagnostic::warning(
                line.span(),
                "`notify_deleted` has no effect without a script",
            );
            cx.report(warning.help("an instance that a reload removes is reported as FAULT"));
        }
        "notify_deleted" => add_script(NotifyTrigger::Deleted),
        "notify_master" => add_script(NotifyTrigger::Master),
        "notify_backup" => add_script(NotifyTrigger::Backup),
        "notify_fault" => add_script(NotifyTrigger::Fault),
        "notify_stop" => add_script(NotifyTrigger::Stop),
        "notify_master_rx_lower_pri" => add_script(NotifyTrigger::MasterRxLowerPri),
        // Only `notify` remains.
        _ => add_script(NotifyTrigger::Any),
    }
}
