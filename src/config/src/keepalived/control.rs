//! Finds scripts that do something which has no equivalent under hamesh.
//!
//! A script may start, stop, reload, signal or look for keepalived, because `keepalived.service`
//! keeps its meaning after a migration. It must not run the program itself, and its dumps have fewer
//! fields. Nor may it change the virtual servers with `ipvsadm`, because hamesh would revert that.
//!
//! The scripts are read, never run. The search is a heuristic, so a script can silence it with
//! [`IGNORE_MARK`]. It only gives advice, so the daemon and the supervisor skip it; see
//! [`crate::Loader::scan_scripts`].

use super::lexer::Statement;
use crate::diagnostic::{Diagnostic, ParseContext, Span};
use crate::source::SourceFile;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

/// Silences the warning about the line whose comment contains it.
const IGNORE_MARK: &str = "hamesh: ignore";
/// Only this many bytes of a script are read.
const MAX_SCRIPT_LEN: usize = 256 << 10;
/// The characters that separate shell commands.
const SEPARATORS: [char; 6] = [';', '|', '&', '(', '`', '{'];
/// The words that can precede the program of a command, besides options.
const PREFIXES: [&str; 10] = [
    "then", "else", "do", "sudo", "exec", "nohup", "setsid", "env", "sh", "bash",
];
/// The options with which keepalived exits without starting the daemon.
const QUERY_OPTIONS: [&str; 9] = [
    "-v",
    "-h",
    "-t",
    "-T",
    "--version",
    "--help",
    "--config-test",
    "--signum",
    "--genhash",
];
/// The names of the signals that request a dump, and the option that prints their numbers.
const DUMP_SIGNALS: [&str; 3] = ["USR1", "USR2", "--signum"];

/// The short options of ipvsadm(8) that add, edit or delete services and servers.
const TABLE_OPTIONS: [char; 8] = ['A', 'E', 'D', 'C', 'R', 'a', 'e', 'd'];
/// The beginnings of their long forms.
const LONG_TABLE_OPTIONS: [&str; 5] = ["add-", "edit-", "delete-", "clear", "restore"];

/// An operation that has another effect under hamesh.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Run,
    Dump,
    ChangeTable,
}

impl Operation {
    fn warning(self, span: &Span) -> Diagnostic {
        let (message, help) = match self {
            Self::Run => (
                "the script runs keepalived itself, which would then compete with hamesh",
                "use `systemctl start keepalived`, which works under both",
            ),
            Self::Dump => (
                "the script requests a state dump, which has fewer fields under hamesh",
                "check that it reads only states, addresses, script results or statistics",
            ),
            Self::ChangeTable => (
                "the script changes the IPVS table, and hamesh reverts changes to its services",
                "use `hamesh service drain`, or a `sorry_server` for a spare server",
            ),
        };

        let help = format!("{help}. If this is a false alarm, end the line with `# {IGNORE_MARK}`");
        let warning = Diagnostic::warning(span, message).help(help);
        match self {
            Self::Run | Self::ChangeTable => warning.blocking_migration(),
            Self::Dump => warning,
        }
    }
}

/// Warns about the `scripts` that may not work after a migration.
///
/// Each entry is a line of the configuration, and the program and arguments that it runs.
pub(super) fn report(scripts: &[(Statement, Vec<String>)], has_services: bool, cx: &ParseContext) {
    // The services of other programs are left alone.
    let find = |line: &str| {
        find_operation(line).filter(|found| has_services || *found != Operation::ChangeTable)
    };

    let mut scanned = BTreeSet::new();
    for (line, argv) in scripts {
        let command_line = argv.join(" ");
        if let Some(operation) = find(&command_line) {
            cx.report(operation.warning(line.span()));
        }

        // The script is the program, or an argument of an interpreter.
        for word in command_line.split_whitespace() {
            let path = Path::new("/").join(word);
            let is_new = scanned.insert(path.clone());
            if is_new && let Some(file) = cx.read_script(&path, MAX_SCRIPT_LEN) {
                report_file(&file, line.span(), find, cx);
            }
        }
    }
}

fn report_file(
    file: &Arc<SourceFile>,
    origin: &Span,
    find: impl Fn(&str) -> Option<Operation>,
    cx: &ParseContext,
) {
    let mut start = 0;
    for line in file.text.split_inclusive('\n') {
        if let Some(operation) = find(line) {
            let span = Span::at(file, start..start + line.trim_end().len());
            cx.report(operation.warning(&span).related(origin, "run from here"));
        }
        start += line.len();
    }
}

fn find_operation(line: &str) -> Option<Operation> {
    if line.contains(IGNORE_MARK) {
        return None;
    }

    let code = strip_comment(line);
    if changes_table(code) {
        return Some(Operation::ChangeTable);
    }
    if !code.contains("keepalived") {
        return None;
    }
    if code.contains("kill") && DUMP_SIGNALS.iter().any(|signal| code.contains(signal)) {
        return Some(Operation::Dump);
    }
    if code.split(SEPARATORS).any(starts_daemon) {
        return Some(Operation::Run);
    }
    None
}

/// A comment starts only at the beginning of a word, and so not in `$#`.
fn strip_comment(line: &str) -> &str {
    let starts_word = |index: &usize| {
        let before = line[..*index].chars().next_back();
        before.is_none_or(char::is_whitespace)
    };
    let mut marks = line.match_indices('#').map(|(index, _)| index);
    &line[..marks.find(starts_word).unwrap_or(line.len())]
}

/// Whether the shell `command` runs the program keepalived as a daemon.
fn starts_daemon(command: &str) -> bool {
    let file_name = |word: &str| word.rsplit('/').next().unwrap_or_default().to_owned();
    let is_prefix = |word: &&str| word.starts_with('-') || PREFIXES.contains(&&*file_name(word));
    let mut words = command.split_whitespace().skip_while(is_prefix);

    let Some(program) = words.next() else {
        return false;
    };
    let is_query = |word: &str| QUERY_OPTIONS.iter().any(|option| word.starts_with(option));
    file_name(program) == "keepalived" && !program.contains("init.d/") && !words.any(is_query)
}

/// Whether `code` runs ipvsadm, also through a variable with that name in it, and may change the
/// table. ipvsadm expects its operation first.
fn changes_table(code: &str) -> bool {
    let is_punctuation = |c: char| c.is_whitespace() || "\"'`,[]{})<;".contains(c);
    let mut words = code.split(is_punctuation).filter(|word| !word.is_empty());

    while let Some(word) = words.next() {
        let is_program =
            word.ends_with("ipvsadm") || word.starts_with("$ipvsadm") || word.contains("IPVSADM");
        let operation = words.clone().next().unwrap_or_default();
        // The operation may be in a variable, or on the next line.
        let may_change = operation.starts_with(['$', '\\']) || is_table_option(operation);

        if (is_program && may_change) || word.ends_with("ipvsadm-restore") {
            return true;
        }
    }
    false
}

fn is_table_option(word: &str) -> bool {
    if let Some(name) = word.strip_prefix("--") {
        return LONG_TABLE_OPTIONS.iter().any(|it| name.starts_with(it));
    }

    let letters = word.strip_prefix('-').unwrap_or_default();
    letters.starts_with(TABLE_OPTIONS)
}
