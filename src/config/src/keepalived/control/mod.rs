//! Finds scripts that control keepalived, and advises a replacement.
//!
//! Many check scripts stop keepalived to give up the VIPs. Under hamesh that has no effect, so a
//! failed node would keep them. Stopping hamesh instead would cost the cluster a vote, and `exit 1`
//! only lowers the priority of a weighted script and means nothing in a notify script. The
//! replacement therefore writes to a tracked file of weight 0. That causes FAULT from any kind of
//! script, lasts until it is undone, and works under both daemons.
//!
//! The scripts are read, never run. The search is a heuristic, so a script can silence it with
//! [`IGNORE_MARK`].

mod literals;
mod operation;
mod scan;
mod shell;
mod variables;

use super::lexer::Statement;
use crate::diagnostic::{Diagnostic, ParseContext, Span};
use crate::raw::RawConfig;
use crate::schema::{Track, TrackTarget};
use crate::source::SourceFile;
use operation::Operation;
use scan::{Call, Position, Scanner};
use std::ops::Range;
use std::sync::Arc;

/// Contains 1 while the node must not hold VIPs, and 0 otherwise.
const FAULT_FILE: &str = "/run/vrrp-fault";
/// Silences the warnings about the line whose comment contains it.
const IGNORE_MARK: &str = "hamesh: ignore";

/// A line of the configuration, and the calls that were found through it.
struct ScannedLine<'a> {
    line: &'a Statement,
    /// The line's arguments, joined.
    command_line: Arc<SourceFile>,
    calls: Vec<Call>,
}

/// Warns about the `scripts` that control keepalived. Each is a line of the configuration with its
/// arguments.
pub(super) fn report(
    mut scripts: Vec<(Statement, Vec<String>)>,
    config: &RawConfig,
    cx: &ParseContext,
) {
    scripts.retain(|(line, argv)| line.keyword() != "script" || is_tracked(argv, config));
    // A script file is scanned only once, and that must not be on behalf of a line that may stop
    // keepalived.
    scripts.sort_by_key(|(line, _)| runs_at_shutdown(line));

    let mut scanner = Scanner::new(cx);
    let mut found = Vec::new();
    let mut fault_file_user = None;
    for (line, argv) in &scripts {
        let command_line = Arc::new(SourceFile {
            path: "/".into(),
            text: join(argv),
        });
        let mut calls = scanner.scan(&command_line);
        calls.retain(|call| !(runs_at_shutdown(line) && call.operation == Operation::Stop));

        let files = std::mem::take(&mut scanner.files);
        let uses_fault_file = files
            .iter()
            .chain([&command_line])
            .any(|file| file.text.contains(FAULT_FILE));
        if uses_fault_file && fault_file_user.is_none() {
            fault_file_user = Some(line);
        }

        found.push(ScannedLine {
            line,
            command_line,
            calls,
        });
    }

    let changes_state = |call: &Call| {
        matches!(
            call.operation,
            Operation::Stop | Operation::Start | Operation::Restart | Operation::Computed
        )
    };
    let advisor = Advisor {
        uses_fault_file: fault_file_user.is_some()
            || found
                .iter()
                .flat_map(|scanned| &scanned.calls)
                .any(changes_state),
        is_fault_file_tracked: untracking_instance(config).is_none(),
    };

    for scanned in &found {
        for call in &scanned.calls {
            if let Some(warning) = advisor.warning(call, scanned) {
                cx.report(warning.blocking_migration());
            }
        }
    }

    if let Some((line, name)) = fault_file_user.zip(untracking_instance(config)) {
        let message = format!(
            "the script uses {FAULT_FILE}, but `vrrp_instance {name}` does not track it \
             with weight 0"
        );
        cx.report(
            Diagnostic::warning(line.span(), message)
                .help(tracking_instructions())
                .blocking_migration(),
        );
    }
}

/// keepalived never runs a `vrrp_script` that nothing tracks.
fn is_tracked(argv: &[String], config: &RawConfig) -> bool {
    let instances = config.instances.iter().flat_map(|instance| &instance.track);
    let groups = config.sync_groups.iter().flat_map(|group| &group.track);

    instances.chain(groups).any(|track| {
        let TrackTarget::Script(name) = &track.target else {
            return false;
        };
        config
            .scripts
            .get(name)
            .is_some_and(|script| script.command.argv == argv)
    })
}

fn runs_at_shutdown(line: &Statement) -> bool {
    matches!(line.keyword(), "notify_stop" | "shutdown_script")
}

/// Returns an instance that [`FAULT_FILE`] does not put into FAULT.
fn untracking_instance(config: &RawConfig) -> Option<&str> {
    let required = Track {
        target: TrackTarget::File(FAULT_FILE.into()),
        weight: 0,
        reverse: false,
    };
    let is_covered_by_group = |name: &str| {
        let mut groups = config
            .sync_groups
            .iter()
            .filter(|group| group.track.contains(&required));
        groups.any(|group| group.instances.iter().any(|member| member.value == name))
    };

    let untracking = config
        .instances
        .iter()
        .filter(|instance| !instance.track.contains(&required));
    untracking
        .map(|instance| instance.name.value.as_str())
        .find(|name| !is_covered_by_group(name))
}

fn tracking_instructions() -> String {
    format!(
        "add this block to keepalived.conf, above the instances:
    track_file vrrp_fault {{
        file {FAULT_FILE}
        weight 0
        init_file 0 overwrite
    }}
and this one inside each `vrrp_instance`:
    track_file {{
        vrrp_fault
    }}"
    )
}

/// Builds the warnings and their replacements.
struct Advisor {
    /// Some script stops or starts keepalived, or already uses [`FAULT_FILE`] instead.
    uses_fault_file: bool,
    is_fault_file_tracked: bool,
}

impl Advisor {
    /// Returns the warning about `call`, one of the calls of `scanned`, unless it is silenced.
    fn warning(&self, call: &Call, scanned: &ScannedLine<'_>) -> Option<Diagnostic> {
        let is_inline = Arc::ptr_eq(&call.file, &scanned.command_line);
        let origin = &scanned.line.arguments.first()?.span;
        let span = if is_inline {
            origin.clone()
        } else {
            Span::at(&call.file, call.range.clone())
        };

        let lines = whole_lines(&span.file.text, span.range.as_ref()?);
        if span.file.text[lines].contains(IGNORE_MARK) {
            return None;
        }

        let warning = Diagnostic::warning(&span, warning_message(call.operation))
            .help(self.help(call, scanned, is_inline));
        Some(if is_inline {
            warning
        } else {
            warning.related(origin, "run from here")
        })
    }

    /// Explains how to replace `call`. `is_inline` is true if it is in the configuration itself.
    fn help(&self, call: &Call, scanned: &ScannedLine<'_>, is_inline: bool) -> String {
        let command = self.replacement(call.operation);
        let mut help = match (&command, call.operation, call.position) {
            (None, ..) => {
                "record the state in a notify script, or read it from `hamesh status --json`"
                    .to_owned()
            }
            (Some(command), Operation::Computed, _) => {
                format!("where the script stops keepalived, run instead:\n    {command}")
            }
            (Some(command), Operation::Test, Position::Embedded) => {
                format!(
                    "remove the code that depends on the process. \
                     To test that VRRP is active, use:\n    {command}"
                )
            }
            (Some(command), _, Position::Embedded) => {
                format!("in place of the part that acts on keepalived, run:\n    {command}")
            }
            (Some(_), ..) => {
                let mut text = self.rewrite(call, &scanned.calls);
                if is_inline {
                    text = configuration_line(scanned.line, &text);
                }
                format!("replace the line with:\n    {text}")
            }
        };

        if command.is_some_and(|command| command.contains(FAULT_FILE)) {
            if !self.is_fault_file_tracked {
                help += &format!("\nThen {}", tracking_instructions());
            }
            help += &format!(
                "\nThis works under keepalived too. \
                 `echo 0 > {FAULT_FILE}` returns the node to service."
            );
            if help.contains("sudo ") {
                help += "\nThe sudo rules must permit the new command.";
            }
        }

        help
    }

    /// A shell command with the effect of `operation` under both daemons. It contains no quotes.
    fn replacement(&self, operation: Operation) -> Option<String> {
        Some(match operation {
            Operation::Stop | Operation::Computed => format!("echo 1 > {FAULT_FILE}"),
            Operation::Start => format!("echo 0 > {FAULT_FILE}"),
            // The pause lets another node take over. It runs in the background to outlast the
            // script's timeout.
            Operation::Restart => {
                format!("(echo 1 > {FAULT_FILE}; (sleep 5; echo 0 > {FAULT_FILE}) &)")
            }
            Operation::Reload => "systemctl try-reload-or-restart keepalived hamesh".to_owned(),
            // keepalived creates the file with mode 0600, and a script that cannot read it must not
            // report a failure.
            Operation::Test if self.uses_fault_file => {
                format!("test x$(cat {FAULT_FILE} 2>/dev/null) != x1")
            }
            // The daemon that runs the script is running.
            Operation::Test => "true".to_owned(),
            Operation::Dump => return None,
        })
    }

    /// Returns the lines that contain `call`, after the replacement of all `calls` in them.
    fn rewrite(&self, call: &Call, calls: &[Call]) -> String {
        let text = &call.file.text;
        let lines = whole_lines(text, &call.range);
        let mut output = String::new();
        let mut offset = lines.start;

        for other in calls {
            let is_within = Arc::ptr_eq(&other.file, &call.file)
                && other.range.start >= offset
                && other.range.end <= lines.end;
            if !is_within {
                continue;
            }
            let Some(command) = self.replacement(other.operation) else {
                continue;
            };

            let is_in_single_quotes = !text[lines.start..other.range.start]
                .matches('\'')
                .count()
                .is_multiple_of(2);
            let quote = if is_in_single_quotes { '"' } else { '\'' };
            let command = match other.position {
                Position::Embedded => continue,
                Position::Program if command.contains('>') => {
                    format!("/bin/sh -c {quote}{command}{quote}")
                }
                Position::Program | Position::Shell => command,
                Position::ArgumentList => format!(r#""/bin/sh", "-c", "{command}""#),
            };

            output += &format!("{}{command}", &text[offset..other.range.start]);
            offset = other.range.end;
        }

        (output + &text[offset..lines.end]).trim().to_owned()
    }
}

fn warning_message(operation: Operation) -> &'static str {
    match operation {
        Operation::Stop => {
            "the script stops keepalived, which does not release the VIPs under hamesh"
        }
        Operation::Restart => {
            "the script restarts keepalived, which would then compete with hamesh"
        }
        Operation::Start => "the script starts keepalived, which would then compete with hamesh",
        Operation::Reload => "the script reloads keepalived, which does not reload hamesh",
        Operation::Dump => {
            "the script requests a state dump from keepalived, which hamesh does not write"
        }
        Operation::Computed => {
            "the script controls the keepalived service, which does not control hamesh"
        }
        Operation::Test => {
            "the script tests for a keepalived process, which does not exist under hamesh"
        }
    }
}

/// Extends `range` to the start of its first line and the end of its last.
fn whole_lines(text: &str, range: &Range<usize>) -> Range<usize> {
    let start = text[..range.start]
        .rfind('\n')
        .map_or(0, |newline| newline + 1);
    let end = text[range.end..]
        .find('\n')
        .map_or(text.len(), |newline| range.end + newline);

    start..end
}

/// Quotes `argv` in a way that both keepalived and a shell split into the same words.
fn join(argv: &[String]) -> String {
    let quote = |argument: &String| {
        let is_plain = |c: char| c.is_alphanumeric() || "/.,:=@%+-_".contains(c);
        match argument.replace('\\', r"\\") {
            text if !text.is_empty() && text.chars().all(is_plain) => text,
            text if text.contains('\'') => format!("\"{}\"", text.replace('"', "\\\"")),
            text => format!("'{text}'"),
        }
    };

    argv.iter().map(quote).collect::<Vec<_>>().join(" ")
}

/// Returns `line` with `command` as its first argument.
fn configuration_line(line: &Statement, command: &str) -> String {
    let user: String = line
        .arguments
        .iter()
        .skip(1)
        .map(|word| format!(" {}", word.value))
        .collect();
    let escaped = command.replace('\\', r"\\").replace('"', "\\\"");

    format!("{} \"{escaped}\"{user}", line.keyword())
}
