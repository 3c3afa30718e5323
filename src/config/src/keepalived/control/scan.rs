//! Follows a command line through the scripts that it runs, and collects the commands that act on
//! keepalived.

use super::literals::{self, Literal, Strings};
use super::operation::{
    Operation, classify_function, file_name, is_daemon, is_pid_file, is_service_manager,
};
use super::shell::{self, Command, Pipeline, Word};
use super::variables::{Invocation, PipelineMatch, Variables};
use crate::diagnostic::ParseContext;
use crate::source::SourceFile;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

/// Only this many bytes of a script are read.
const MAX_SCRIPT_LEN: usize = 256 << 10;
/// Limits the nesting of scripts and `sh -c`.
const MAX_DEPTH: usize = 8;
/// Programs that run a shell script, or the shell command that follows `-c`.
const SHELLS: [&str; 7] = ["sh", "bash", "dash", "ash", "ksh", "zsh", "su"];

/// A command that acts on keepalived.
pub(super) struct Call {
    /// The script or command line that contains the command.
    pub file: Arc<SourceFile>,
    /// The byte offsets in `file` of the text to replace.
    pub range: Range<usize>,
    pub operation: Operation,
    pub position: Position,
}

/// The syntax that is valid in place of a [`Call`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Position {
    /// Any shell command.
    Shell,
    /// A program and its arguments, as after `sudo`.
    Program,
    /// A list of strings in Python or Perl.
    ArgumentList,
    /// No replacement is valid, because the surrounding code depends on more than the command's
    /// effect on keepalived.
    Embedded,
}

/// The place in a script that is being scanned.
#[derive(Clone, Copy)]
struct Scope<'a> {
    file: &'a Arc<SourceFile>,
    position: Position,
    /// Whether the script uses the output of the commands, as in `$(...)`.
    is_captured: bool,
    /// The number of scripts and `sh -c` arguments that enclose this place.
    depth: usize,
}

/// Identifies a scan of a script. The same file can act on keepalived with some arguments, and not
/// with others.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ScriptKey {
    /// The canonical path.
    path: PathBuf,
    /// The numbers of the arguments that name keepalived, starting at 1.
    daemon_arguments: Vec<usize>,
}

/// The result of scanning one command line.
pub(super) struct Findings {
    pub calls: Vec<Call>,
    /// The script files that were read.
    pub files: Vec<Arc<SourceFile>>,
}

/// Collects the [`Call`]s of command lines. A script is scanned once per [`ScriptKey`].
pub(super) struct Scanner<'a> {
    cx: &'a ParseContext,
    /// The scripts that were scanned, each with the variables that it defines for a caller
    /// that sources it.
    visited: BTreeMap<ScriptKey, Variables>,
    /// The variables of the script that is being scanned.
    variables: Variables,
    /// The calls that were found through the current command line.
    calls: Vec<Call>,
    /// The script files that were read for the current command line.
    files: Vec<Arc<SourceFile>>,
}

impl<'a> Scanner<'a> {
    pub fn new(cx: &'a ParseContext) -> Self {
        Self {
            cx,
            visited: BTreeMap::new(),
            variables: Variables::default(),
            calls: Vec::new(),
            files: Vec::new(),
        }
    }

    /// Returns the calls in `command_line`, a program with quoted arguments, and in the scripts
    /// that it runs. Scripts that were scanned before are skipped.
    pub fn scan(&mut self, command_line: &Arc<SourceFile>) -> Findings {
        self.variables = Variables::default();
        let scope = Scope {
            file: command_line,
            position: Position::Program,
            is_captured: false,
            depth: 0,
        };

        self.scan_shell(0..command_line.text.len(), scope);
        Findings {
            calls: std::mem::take(&mut self.calls),
            files: std::mem::take(&mut self.files),
        }
    }

    /// Scans the shell code in `range` of the current file.
    fn scan_shell(&mut self, range: Range<usize>, scope: Scope<'_>) {
        if scope.depth > MAX_DEPTH {
            return;
        }

        for pipeline in &shell::parse(&scope.file.text, range) {
            self.scan_pipeline(pipeline, scope);
        }
    }

    fn scan_pipeline(&mut self, pipeline: &Pipeline, scope: Scope<'_>) {
        let invocations = self.variables.expand_pipeline(pipeline);

        if let Some(found) = self.variables.classify_pipeline(pipeline, &invocations) {
            if found.effect.operation == Operation::Test {
                self.variables.assign_pids(&invocations);
            }

            self.calls.push(Call {
                file: scope.file.clone(),
                range: replaced_range(pipeline, &invocations, found.start),
                operation: found.effect.operation,
                position: replacement_position(&invocations, found, scope),
            });
            return;
        }

        for (command, invocation) in pipeline.iter().zip(&invocations) {
            self.scan_command(command, invocation, scope);
        }
    }

    /// Scans the substitutions, functions and scripts that `command` runs.
    fn scan_command(&mut self, command: &Command, invocation: &Invocation<'_>, scope: Scope<'_>) {
        let inline = inline_script(invocation);
        let captured = Scope {
            is_captured: true,
            ..scope
        };
        for word in &command.words {
            if inline.is_some_and(|inline| inline.range == word.range) {
                continue;
            }
            for pipeline in &word.substitutions {
                self.scan_pipeline(pipeline, captured);
            }
        }

        self.variables.assign(command, invocation);

        if let Some(operation) = classify_function(invocation.program(), &invocation.arguments())
            && defines_function(&scope.file.text, invocation.program())
        {
            let program = invocation.argv[0].word;
            self.calls.push(Call {
                file: scope.file.clone(),
                range: program.range.start..command.end,
                operation,
                position: Position::Embedded,
            });
        }

        match inline {
            // A replacement would have no effect on a remote host.
            Some(word) if invocation.wrappers.contains(&"ssh") => {
                self.scan_inline(word, Position::Embedded, scope);
            }
            Some(word) => self.scan_inline(word, Position::Shell, scope),
            None => self.scan_called_script(invocation, scope),
        }
    }

    /// Scans the argument of `sh -c` where it stands, so that the offsets refer to the file.
    fn scan_inline(&mut self, word: &Word, position: Position, scope: Scope<'_>) {
        let range = unquoted_range(word, &scope.file.text);
        let scope = Scope {
            position,
            depth: scope.depth + 1,
            ..scope
        };
        self.scan_shell(range, scope);
    }

    /// Scans the script that `invocation` runs or sources, unless it has been scanned before.
    fn scan_called_script(&mut self, invocation: &Invocation<'_>, scope: Scope<'_>) {
        let Some(script) = CalledScript::of(invocation) else {
            return;
        };
        let Some(path) = self.find_script(&script, scope.file) else {
            return;
        };

        let key = ScriptKey {
            path: self.cx.files.canonical(&path),
            daemon_arguments: script.daemon_arguments.clone(),
        };
        if let Some(defined) = self.visited.get(&key) {
            if script.is_sourced {
                self.variables.extend(defined);
            }
            return;
        }

        // Marking the script before the scan keeps a script that calls itself from recursing.
        self.visited.insert(key.clone(), Variables::default());
        let Some(file) = self.cx.read_script(&path, MAX_SCRIPT_LEN) else {
            return;
        };
        self.files.push(file.clone());

        let caller_variables = self.variables.clone();
        self.scan_file(&file, &script, scope.depth + 1);

        self.visited.insert(key, self.variables.clone());
        if !script.is_sourced {
            self.variables = caller_variables;
        }
    }

    /// Scans `file`, the contents of `script`, in the language of its interpreter.
    fn scan_file(&mut self, file: &Arc<SourceFile>, script: &CalledScript<'_>, depth: usize) {
        for number in &script.daemon_arguments {
            self.variables
                .set(number.to_string(), "keepalived".to_owned());
        }

        let scope = Scope {
            file,
            position: Position::Shell,
            is_captured: false,
            depth,
        };
        let interpreter = script.interpreter.or_else(|| interpreter_line(&file.text));
        if interpreter.is_some_and(is_python_or_perl) {
            self.scan_literals(scope);
        } else {
            self.scan_shell(0..file.text.len(), scope);
        }
    }

    /// Returns the path of `script`, if it exists.
    ///
    /// A relative or computed path, such as `$(dirname $0)/lib.sh`, is assumed to be beside the
    /// `caller`. Leading components are dropped from it until a file is found.
    fn find_script(&self, script: &CalledScript<'_>, caller: &SourceFile) -> Option<PathBuf> {
        let name = script.name;
        if script.interpreter.is_none() && !name.contains('/') {
            return self.find_executable(name);
        }

        let is_relative = !name.starts_with('/') || name.contains('$');
        let mut tails = vec![name];
        if is_relative {
            tails.extend(name.match_indices('/').map(|(index, _)| &name[index + 1..]));
        }

        let mut candidates = tails
            .into_iter()
            .map(|tail| caller.resolve(tail.trim_start_matches("./")));
        let path = candidates.find(|path| self.cx.files.kind(path).is_some())?;

        // Only a script that is started directly must be executable.
        match script.interpreter {
            Some(_) => Some(path),
            None => self.find_executable(&path.to_string_lossy()),
        }
    }

    fn find_executable(&self, name: &str) -> Option<PathBuf> {
        let protect_root = false;
        self.cx.files.find_program(name, None, protect_root).ok()
    }

    /// Scans a Python or Perl script. Each string is scanned as a command. If that finds nothing in
    /// a statement, its strings are scanned together.
    fn scan_literals(&mut self, scope: Scope<'_>) {
        let Strings {
            statements,
            variables,
        } = literals::parse(&scope.file.text);
        for (name, text) in variables {
            self.variables.set(name, text);
        }

        for statement in statements {
            let known_calls = self.calls.len();
            for literal in &statement {
                self.scan_literal(literal, scope);
            }

            if self.calls.len() == known_calls {
                self.scan_joined_literals(&statement, scope);
            }
        }
    }

    /// Scans one string as a command, or records it if it is the path of a PID file.
    fn scan_literal(&mut self, literal: &Literal, scope: Scope<'_>) {
        let Some(range) = literal.contents.clone() else {
            return;
        };

        let text = &literal.text;
        if is_pid_file(text) && !text.contains(' ') {
            self.calls.push(Call {
                file: scope.file.clone(),
                range,
                operation: Operation::Test,
                position: Position::Embedded,
            });
            return;
        }

        // The word `keepalived` alone is more likely an argument than a command to start it.
        let is_bare_name = is_daemon(text) && !text.contains(' ');
        if !is_bare_name {
            let scope = Scope {
                position: Position::Program,
                is_captured: true,
                ..scope
            };
            self.scan_shell(range, scope);
        }
    }

    /// Scans the strings of a statement as one command, as in `run(["pkill", "keepalived"])`.
    fn scan_joined_literals(&mut self, statement: &[Literal], scope: Scope<'_>) {
        let [first, .., last] = statement else {
            return;
        };

        // `%s` is a placeholder of a format string, and not part of the command.
        let words: Vec<_> = statement
            .iter()
            .map(|literal| literal.text.replace("%s", ""))
            .collect();
        let joined = Arc::new(SourceFile {
            path: scope.file.path.clone(),
            text: words.join(" "),
        });

        let known_calls = self.calls.len();
        let joined_scope = Scope {
            file: &joined,
            is_captured: true,
            ..scope
        };
        self.scan_shell(0..joined.text.len(), joined_scope);

        // The new calls refer to the joined text, but warnings must point at the script.
        let is_list =
            scope.file.text[first.range.end..].starts_with(',') && !first.text.contains(' ');
        for call in &mut self.calls[known_calls..] {
            if !Arc::ptr_eq(&call.file, &joined) {
                continue;
            }

            let is_whole_list =
                is_list && call.position == Position::Shell && call.range.start == 0;
            call.position = if is_whole_list {
                Position::ArgumentList
            } else {
                Position::Embedded
            };
            call.file = scope.file.clone();
            call.range = first.range.start..last.range.end;
        }
    }
}

/// A program that may be a script, as a command names it.
struct CalledScript<'a> {
    /// The name or path, which may contain unknown variables.
    name: &'a str,
    /// The program that the script is passed to, such as `bash` or `source`.
    interpreter: Option<&'a str>,
    /// Whether the script's variables remain visible to its caller.
    is_sourced: bool,
    /// See [`ScriptKey::daemon_arguments`].
    daemon_arguments: Vec<usize>,
}

impl<'a> CalledScript<'a> {
    /// Returns `None` if `invocation` names no script, or one that belongs to the init system.
    fn of(invocation: &'a Invocation<'_>) -> Option<Self> {
        let program = file_name(invocation.program());
        let is_sourced = matches!(invocation.program(), "." | "source");
        let has_interpreter = is_sourced || SHELLS.contains(&program) || is_python_or_perl(program);

        let mut argv = invocation
            .argv
            .iter()
            .map(|argument| argument.value.text.as_str());
        if has_interpreter {
            argv.next();
        }
        let name = argv.find(|argument| !argument.starts_with('-'))?;
        if is_service_manager(name) {
            return None;
        }

        let mut daemon_arguments = Vec::new();
        for (index, argument) in argv.enumerate() {
            if is_daemon(argument) {
                daemon_arguments.push(index + 1);
            }
        }

        Some(Self {
            name,
            interpreter: has_interpreter.then_some(program),
            is_sourced,
            daemon_arguments,
        })
    }
}

/// Returns the syntax that is valid in place of the `found` part of a pipeline.
fn replacement_position(
    invocations: &[Invocation<'_>],
    found: PipelineMatch,
    scope: Scope<'_>,
) -> Position {
    let PipelineMatch { start, effect } = found;
    let wrappers = &invocations[start].wrappers;
    if !effect.is_replaceable || effect.operation == Operation::Computed {
        return Position::Embedded;
    }

    // In `ps | grep | sudo xargs kill`, a replacement from `ps` onwards would lose the privileges.
    let has_later_sudo = invocations[start + 1..]
        .iter()
        .any(|later| later.wrappers.contains(&"sudo"));
    // The replacement of a test has the same exit status, but not the same output.
    let is_output_used = scope.is_captured && effect.operation == Operation::Test;
    if has_later_sudo || is_output_used || wrappers.contains(&"ssh") {
        return Position::Embedded;
    }

    if scope.position == Position::Shell && !wrappers.is_empty() {
        Position::Program
    } else {
        scope.position
    }
}

/// Returns the byte offsets from the program of the command at `index` to the end of `pipeline`.
fn replaced_range(
    pipeline: &Pipeline,
    invocations: &[Invocation<'_>],
    index: usize,
) -> Range<usize> {
    let command = &pipeline[index];
    let program = invocations[index].argv.first().map(|program| program.word);

    // A command such as `$(< file)` has no program.
    let first_word = program.or(command.inputs.first());
    let start = first_word.map_or(command.end, |word| word.range.start);
    let end = pipeline
        .iter()
        .map(|command| command.end)
        .fold(start, usize::max);

    start..end
}

/// Returns the `#!` line of `script`, if it has one.
fn interpreter_line(script: &str) -> Option<&str> {
    script.lines().next().filter(|line| line.starts_with("#!"))
}

/// The word that holds a script, as in `sh -c SCRIPT`, `eval SCRIPT`, `trap SCRIPT` and
/// `ssh HOST SCRIPT`.
fn inline_script<'a>(invocation: &Invocation<'a>) -> Option<&'a Word> {
    let mut words = invocation.argv.iter().map(|argument| argument.word);

    if SHELLS.contains(&file_name(invocation.program())) {
        return words
            .skip_while(|word| !is_command_option(&word.text))
            .nth(1);
    }

    if invocation.program() == "trap" {
        return words.nth(1);
    }

    let word = words.next()?;
    let is_evaluated = matches!(invocation.wrappers.last(), Some(&"eval" | &"ssh"));
    (is_evaluated && word.text.contains(' ')).then_some(word)
}

/// The byte offsets of `word` in `script`, without a pair of quotes that encloses it.
fn unquoted_range(word: &Word, script: &str) -> Range<usize> {
    match script[word.range.clone()].as_bytes() {
        [b'"', .., b'"'] | [b'\'', .., b'\''] => word.range.start + 1..word.range.end - 1,
        _ => word.range.clone(),
    }
}

/// Whether `argument` is a shell's `-c`, possibly at the end of a group such as `-ec`.
fn is_command_option(argument: &str) -> bool {
    argument.starts_with('-') && !argument.starts_with("--") && argument.ends_with('c')
}

/// Whether `script` contains `function NAME` or `NAME()` at the start of a line.
fn defines_function(script: &str, name: &str) -> bool {
    script
        .lines()
        .map(str::trim_start)
        .any(|line| match line.strip_prefix("function ") {
            Some(rest) => rest.split([' ', '(', '{']).next() == Some(name),
            None => line
                .strip_prefix(name)
                .is_some_and(|rest| rest.trim_start().starts_with("()")),
        })
}

fn is_python_or_perl(interpreter: &str) -> bool {
    interpreter.contains("python") || interpreter.contains("perl")
}
