//! The notification keywords of instances and sync groups.

use crate::diagnostic::{Diagnostic, ParseContext};
use crate::keepalived::globals::Globals;
use crate::keepalived::keywords::{KeywordSet, report_unexpected};
use crate::keepalived::lexer::Statement;
use crate::keepalived::value;
use crate::schema::{InstanceNotify, NotifyTrigger};
use std::collections::btree_map::Entry;

pub(super) const KEYWORDS: KeywordSet = KeywordSet(
    "notify notify_master notify_backup notify_fault notify_stop notify_deleted \
     notify_priority_changes smtp_alert
     notify_master_rx_lower_pri",
);

/// Parses a line with one of [`KEYWORDS`] into `notify`. Reports any other keyword as unexpected.
pub(super) fn parse_line(
    line: &Statement,
    globals: &Globals,
    notify: &mut InstanceNotify,
    cx: &ParseContext,
) {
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
        keyword => match find_trigger(keyword) {
            Some(trigger) => add_script(line, trigger, globals, notify, cx),
            None => report_unexpected(&line.head, &[KEYWORDS], cx),
        },
    }
}

/// Returns the event that runs the script after `keyword`.
fn find_trigger(keyword: &str) -> Option<NotifyTrigger> {
    match keyword {
        "notify" => Some(NotifyTrigger::Any),
        "notify_master" => Some(NotifyTrigger::Master),
        "notify_backup" => Some(NotifyTrigger::Backup),
        "notify_fault" => Some(NotifyTrigger::Fault),
        "notify_stop" => Some(NotifyTrigger::Stop),
        "notify_deleted" => Some(NotifyTrigger::Deleted),
        "notify_master_rx_lower_pri" => Some(NotifyTrigger::MasterRxLowerPri),
        _ => None,
    }
}

/// Adds the script in `line`. If a trigger has several scripts, the first is used.
fn add_script(
    line: &Statement,
    trigger: NotifyTrigger,
    globals: &Globals,
    notify: &mut InstanceNotify,
    cx: &ParseContext,
) {
    let Some(script) = globals.scripts.parse_notify(line, cx) else {
        return;
    };

    match notify.scripts.entry(trigger) {
        Entry::Vacant(entry) => {
            entry.insert(script);
        }
        Entry::Occupied(_) => value::warn_duplicate(line, line.keyword(), cx),
    }
}
