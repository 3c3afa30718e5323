//! Finds scripts that control keepalived, and advises a replacement.
//!
//! Many check scripts stop keepalived to give up the VIPs. Under hamesh that has no effect, so a
//! failed node would keep them. Stopping hamesh instead would cost the cluster a vote, and `exit 1`
//! only lowers the priority of a weighted script and means nothing in a notify script. The
//! replacement therefore writes to a tracked file of weight 0. That causes FAULT from any kind of
//! script, lasts until it is undone, and works under both daemons.
//!
//! The scripts are read, never run. The search is a heuristic, so a script can silence it with
//! [`IGNORE_MARK`]. It only gives advice, so the daemon and the supervisor skip it; see
//! [`crate::load_with_script_scan`].
//!
//! `shell` and `literals` split a script into commands, `variables` expands them, and `operation`
//! recognises those that act on keepalived. `scan` applies these steps to each script that a
//! command line runs. This module turns the results into warnings.

mod literals;
mod operation;
mod scan;
mod shell;
mod variables;

use super::lexer::Statement;
use crate::diagnostic::{Diagnostic, ParseContext, Span};
use crate::raw::RawConfig;
use crate::redact::enclosing_lines;
use crate::schema::{Track, TrackTarget};
use crate::source::SourceFile;
use operation::Operation;
use scan::{Call, Findings, Position, Scanner};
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
    /// Whether the command line, or a script that was read for it, mentions [`FAULT_FILE`].
    uses_fault_file: bool,
}

impl<'a> ScannedLine<'a> {
    /// Scans `argv`, the command that `line` configures.
    fn scan(line: &'a Statement, argv: &[String], scanner: &mut Scanner<'_>) -> Self {
        let command_line = Arc::new(SourceFile {
            // Only the directory matters. Relative script names are resolved from the root, which
            // is the working directory of a system service.
            path: "/command-line".into(),
            text: quote_command_line(argv),
        });

        let Findings { mut calls, files } = scanner.scan(&command_line);
        if runs_at_shutdown(line) {
            // The VIPs are being released anyway.
            calls.retain(|call| call.operation != Operation::Stop);
        }

        let uses_fault_file = files
            .iter()
            .chain([&command_line])
            .any(|file| file.text.contains(FAULT_FILE));

        Self {
            line,
            command_line,
            calls,
            uses_fault_file,
        }
    }

    /// Whether the line's scripts use [`FAULT_FILE`], or will once their calls are replaced.
    fn needs_fault_file(&self) -> bool {
        let changes_state = |call: &Call| {
            matches!(
                call.operation,
                Operation::Stop | Operation::Start | Operation::Restart | Operation::Computed
            )
        };
        self.uses_fault_file || self.calls.iter().any(changes_state)
    }

    /// Whether `call` is in the configuration itself, and not in a script file.
    fn contains_inline(&self, call: &Call) -> bool {
        Arc::ptr_eq(&call.file, &self.command_line)
    }
}

/// Warns about the `scripts` that control keepalived.
///
/// Each entry is a line of the configuration, and the program and arguments that it runs.
pub(super) fn report(
    mut scripts: Vec<(Statement, Vec<String>)>,
    config: &RawConfig,
    cx: &ParseContext,
) {
    scripts.retain(|(line, argv)| line.keyword() != "script" || is_tracked(argv, config));
    // Each file is scanned only for the first line that runs it. Shutdown scripts go last, because
    // they may stop keepalived without a warning.
    scripts.sort_by_key(|(line, _)| runs_at_shutdown(line));

    let mut scanner = Scanner::new(cx);
    let mut lines = Vec::new();
    for (line, argv) in &scripts {
        lines.push(ScannedLine::scan(line, argv, &mut scanner));
    }

    let uncovered_instance = find_instance_without_fault_file(config);
    let advisor = Advisor {
        needs_fault_file: lines.iter().any(ScannedLine::needs_fault_file),
        is_fault_file_tracked: uncovered_instance.is_none(),
    };
    for scanned in &lines {
        for call in &scanned.calls {
            if let Some(warning) = advisor.warning(call, scanned) {
                cx.report(warning.blocking_migration());
            }
        }
    }

    if let Some(name) = uncovered_instance
        && let Some(scanned) = lines.iter().find(|scanned| scanned.uses_fault_file)
    {
        let message = format!(
            "the script uses {FAULT_FILE}, but `vrrp_instance {name}` does not track it \
             with weight 0"
        );
        let warning = Diagnostic::warning(scanned.line.span(), message);
        cx.report(warning.help(tracking_instructions()).blocking_migration());
    }
}

/// Whether an instance or a sync group tracks the `vrrp_script` with this command. keepalived never
/// runs the others.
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

/// Returns the name of an instance that tracks [`FAULT_FILE`] neither itself nor through
/// its sync group.
fn find_instance_without_fault_file(config: &RawConfig) -> Option<&str> {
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

    let without_own_track = config
        .instances
        .iter()
        .filter(|instance| !instance.track.contains(&required));
    without_own_track
        .map(|instance| instance.name.value.as_str())
        .find(|name| !is_covered_by_group(name))
}

/// Explains how to make all instances track [`FAULT_FILE`].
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

/// A shell command that replaces a [`Call`].
struct Replacement {
    /// Contains no quotes, so that it can be inserted into a quoted string.
    command: String,
    uses_fault_file: bool,
    /// Whether the command contains a redirection, and so cannot run without a shell.
    needs_shell: bool,
}

impl Replacement {
    /// A program and its arguments.
    fn program(command: &str) -> Self {
        Self {
            command: command.to_owned(),
            uses_fault_file: false,
            needs_shell: false,
        }
    }

    /// Shell code that reads or writes [`FAULT_FILE`].
    fn with_fault_file(command: String) -> Self {
        Self {
            command,
            uses_fault_file: true,
            needs_shell: true,
        }
    }
}

/// Builds the warnings and their replacements.
struct Advisor {
    /// Some script stops or starts keepalived, or already uses [`FAULT_FILE`] instead.
    needs_fault_file: bool,
    /// Whether [`FAULT_FILE`] already puts every instance into FAULT.
    is_fault_file_tracked: bool,
}

impl Advisor {
    /// Returns the warning about `call`, one of the calls of `scanned`, unless it is silenced.
    fn warning(&self, call: &Call, scanned: &ScannedLine<'_>) -> Option<Diagnostic> {
        let is_inline = scanned.contains_inline(call);
        let origin = &scanned.line.arguments.first()?.span;
        let span = if is_inline {
            origin.clone()
        } else {
            Span::at(&call.file, call.range.clone())
        };

        let lines = enclosing_lines(&span.file.text, span.range.as_ref()?);
        if span.file.text[lines].contains(IGNORE_MARK) {
            return None;
        }

        let warning = Diagnostic::warning(&span, warning_message(call.operation))
            .help(self.help(call, scanned));
        Some(if is_inline {
            warning
        } else {
            warning.related(origin, "run from here")
        })
    }

    /// Explains how to replace `call`, and what else the replacement needs.
    fn help(&self, call: &Call, scanned: &ScannedLine<'_>) -> String {
        let Some(replacement) = self.replacement(call.operation) else {
            return "record the state in a notify script, or read it from `hamesh status --json`"
                .to_owned();
        };

        let mut help = self.describe_edit(call, scanned, &replacement.command);
        let keeps_sudo = mentions_sudo(&help);
        if replacement.uses_fault_file {
            if !self.is_fault_file_tracked {
                help += &format!("\nThen {}", tracking_instructions());
            }
            help += &format!(
                "\nThis works under keepalived too. \
                 `echo 0 > {FAULT_FILE}` returns the node to service."
            );
            if keeps_sudo {
                help += "\nThe sudo rules must permit the new command.";
            }
        }

        help
    }

    /// Explains where `command` goes. If possible, gives the complete new line.
    fn describe_edit(&self, call: &Call, scanned: &ScannedLine<'_>, command: &str) -> String {
        match (call.operation, call.position) {
            (Operation::Computed, _) => {
                format!("where the script stops keepalived, run instead:\n    {command}")
            }
            (Operation::Test, Position::Embedded) => {
                format!(
                    "remove the code that depends on the process. \
                     To test that VRRP is active, use:\n    {command}"
                )
            }
            (_, Position::Embedded) => {
                format!("in place of the part that acts on keepalived, run:\n    {command}")
            }
            _ => {
                let mut text = self.rewrite(call, &scanned.calls);
                if scanned.contains_inline(call) {
                    text = configuration_line(scanned.line, &text);
                }
                format!("replace the line with:\n    {text}")
            }
        }
    }

    /// Returns a shell command that has the effect of `operation` under both daemons,
    /// if one exists.
    fn replacement(&self, operation: Operation) -> Option<Replacement> {
        Some(match operation {
            Operation::Stop | Operation::Computed => {
                Replacement::with_fault_file(format!("echo 1 > {FAULT_FILE}"))
            }
            Operation::Start => Replacement::with_fault_file(format!("echo 0 > {FAULT_FILE}")),
            // The pause lets another node take over. It runs in the background to outlast the
            // script's timeout.
            Operation::Restart => Replacement::with_fault_file(format!(
                "(echo 1 > {FAULT_FILE}; (sleep 5; echo 0 > {FAULT_FILE}) &)"
            )),
            Operation::Reload => {
                Replacement::program("systemctl try-reload-or-restart keepalived hamesh")
            }
            // keepalived creates the file with mode 0600, and a script that cannot read it must not
            // report a failure.
            Operation::Test if self.needs_fault_file => {
                Replacement::with_fault_file(format!("test x$(cat {FAULT_FILE} 2>/dev/null) != x1"))
            }
            // The daemon that runs the script is running.
            Operation::Test => Replacement::program("true"),
            Operation::Dump => return None,
        })
    }

    /// Returns the lines that contain `call`, after the replacement of all `calls` in them.
    fn rewrite(&self, call: &Call, calls: &[Call]) -> String {
        let text = &call.file.text;
        let lines = enclosing_lines(text, &call.range);
        let mut output = String::new();
        let mut offset = lines.start;

        for replaced in calls {
            let is_within = Arc::ptr_eq(&replaced.file, &call.file)
                && replaced.range.start >= offset
                && replaced.range.end <= lines.end;
            if !is_within {
                continue;
            }

            let preceding = &text[lines.start..replaced.range.start];
            if let Some(code) = self.replacement_code(replaced, preceding) {
                output += &text[offset..replaced.range.start];
                output += &code;
                offset = replaced.range.end;
            }
        }

        (output + &text[offset..lines.end]).trim().to_owned()
    }

    /// Returns the replacement for `call` in the syntax of its position, if there is one.
    ///
    /// `preceding` is the text before the call on its line, which determines the usable quotes.
    fn replacement_code(&self, call: &Call, preceding: &str) -> Option<String> {
        let Replacement {
            command,
            needs_shell,
            ..
        } = self.replacement(call.operation)?;

        match call.position {
            Position::Embedded => None,
            Position::Program if needs_shell => {
                let is_in_single_quotes = !preceding.matches('\'').count().is_multiple_of(2);
                let quote = if is_in_single_quotes { '"' } else { '\'' };
                Some(format!("/bin/sh -c {quote}{command}{quote}"))
            }
            Position::Program | Position::Shell => Some(command),
            Position::ArgumentList => Some(format!(r#""/bin/sh", "-c", "{command}""#)),
        }
    }
}

/// Whether a result of [`Advisor::describe_edit`] contains `sudo`. No [`Replacement`] does, so it
/// can only come from the part of the operator's line that is kept.
fn mentions_sudo(edit: &str) -> bool {
    edit.contains("sudo ")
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

/// Quotes `argv` in a way that both keepalived and a shell split into the same words.
fn quote_command_line(argv: &[String]) -> String {
    let words: Vec<_> = argv.iter().map(|word| quote_word(word)).collect();
    words.join(" ")
}

fn quote_word(word: &str) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "/.,:=@%+-_".contains(c);
    let text = word.replace('\\', r"\\");

    if !text.is_empty() && text.chars().all(is_plain) {
        text
    } else if text.contains('\'') {
        format!("\"{}\"", text.replace('"', "\\\""))
    } else {
        format!("'{text}'")
    }
}

/// Returns `line` with `command` as its first argument.
fn configuration_line(line: &Statement, command: &str) -> String {
    let other_arguments: String = line
        .arguments
        .iter()
        .skip(1)
        .map(|word| format!(" {}", word.value))
        .collect();
    let escaped = command.replace('\\', r"\\").replace('"', "\\\"");

    format!("{} \"{escaped}\"{other_arguments}", line.keyword())
}
