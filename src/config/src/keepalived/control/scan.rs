//! Follows a command line through the scripts that it runs, and collects the commands that act on
//! keepalived.

use super::literals::{self, Literal};
use super::operation::{
    Match, Operation, classify_function, file_name, is_daemon, is_pid_file, is_service_manager,
};
use super::shell::{self, Command, Pipeline, Word};
use super::variables::{Invocation, Variables};
use crate::diagnostic::ParseContext;
use crate::source::SourceFile;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

/// The rest of a longer script is not read.
const MAX_SCRIPT_LEN: usize = 256 << 10;
/// Limits the nesting of scripts and `sh -c`.
const MAX_DEPTH: usize = 8;
const SHELLS: [&str; 7] = ["sh", "bash", "dash", "ash", "ksh", "zsh", "su"];

/// A command that acts on keepalived.
pub(super) struct Call {
    pub file: Arc<SourceFile>,
    /// Byte offsets of the text that a replacement takes the place of.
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
    /// None, because the surrounding code depends on more than the command's effect.
    Embedded,
}

/// The place in a script that is being scanned.
#[derive(Clone, Copy)]
struct Scope<'a> {
    file: &'a Arc<SourceFile>,
    position: Position,
    /// The output of the commands is used.
    is_captured: bool,
    depth: usize,
}

pub(super) struct Scanner<'a> {
    cx: &'a ParseContext,
    /// The scripts that were scanned, by path and by the positions of the arguments that name
    /// keepalived. The value holds the variables that the script leaves to a caller that sources
    /// it.
    visited: BTreeMap<(PathBuf, Vec<usize>), Variables>,
    variables: Variables,
    calls: Vec<Call>,
    /// The script files that were read.
    pub files: Vec<Arc<SourceFile>>,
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

    /// Returns the calls in `command_line`, a program with quoted arguments, and in the scripts not
    /// yet scanned.
    pub fn scan(&mut self, command_line: &Arc<SourceFile>) -> Vec<Call> {
        self.variables = Variables::default();
        let scope = Scope {
            file: command_line,
            position: Position::Program,
            is_captured: false,
            depth: 0,
        };

        self.scan_shell(0..command_line.text.len(), scope);
        std::mem::take(&mut self.calls)
    }

    fn scan_shell(&mut self, range: Range<usize>, scope: Scope<'_>) {
        if scope.depth > MAX_DEPTH {
            return;
        }

        for pipeline in &shell::parse(&scope.file.text, range) {
            self.scan_pipeline(pipeline, scope);
        }
    }

    fn scan_pipeline(&mut self, pipeline: &Pipeline, scope: Scope<'_>) {
        let invocations: Vec<_> = pipeline
            .iter()
            .map(|command| self.variables.expand_command(command))
            .collect();

        if let Some((index, effect)) = self.variables.classify_pipeline(pipeline, &invocations) {
            if effect.operation == Operation::Test {
                self.variables.assign_pids(&invocations);
            }
            self.record_call(pipeline, &invocations, index, effect, scope);
            return;
        }

        for (command, invocation) in pipeline.iter().zip(&invocations) {
            self.scan_command(command, invocation, scope);
        }
    }

    /// Records a pipeline that acts on keepalived from its command at `index` onwards.
    fn record_call(
        &mut self,
        pipeline: &Pipeline,
        invocations: &[Invocation<'_>],
        index: usize,
        effect: Match,
        scope: Scope<'_>,
    ) {
        let Match {
            operation,
            is_replaceable,
        } = effect;
        let invocation = &invocations[index];

        // In `ps | grep | sudo xargs kill`, a replacement from `ps` onwards would lose the
        // privileges.
        let is_replaceable = is_replaceable
            && operation != Operation::Computed
            && !invocations[index + 1..]
                .iter()
                .any(|later| later.wrappers.contains(&"sudo"));
        // The output of a test matters to whatever reads it.
        let is_read = scope.is_captured && operation == Operation::Test;
        let position = match (scope.position, invocation.wrappers.as_slice()) {
            (_, wrappers) if !is_replaceable || is_read || wrappers.contains(&"ssh") => {
                Position::Embedded
            }
            (Position::Shell, [_, ..]) => Position::Program,
            (position, _) => position,
        };

        let first = invocation
            .argv
            .first()
            .map(|(_, word)| *word)
            .or(pipeline[index].inputs.first());
        let start = first.map_or(pipeline[index].end, |word| word.range.start);
        let end = pipeline
            .iter()
            .map(|command| command.end)
            .fold(start, usize::max);

        self.calls.push(Call {
            file: scope.file.clone(),
            range: start..end,
            operation,
            position,
        });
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
            let (_, program) = &invocation.argv[0];
            self.calls.push(Call {
                file: scope.file.clone(),
                range: program.range.start..command.end,
                operation,
                position: Position::Embedded,
            });
        }

        match inline {
            Some(word) => self.scan_inline(word, invocation.wrappers.contains(&"ssh"), scope),
            None => self.scan_called_script(invocation, scope),
        }
    }

    /// Scans the argument of `sh -c` where it stands, so that the offsets refer to the file.
    fn scan_inline(&mut self, word: &Word, is_remote: bool, scope: Scope<'_>) {
        let text = &scope.file.text[word.range.clone()];
        let is_quoted = text.len() > 1
            && ['"', '\'']
                .iter()
                .any(|quote| text.starts_with(*quote) && text.ends_with(*quote));
        let margin = usize::from(is_quoted);
        let range = word.range.start + margin..word.range.end - margin;

        let position = if is_remote {
            Position::Embedded
        } else {
            Position::Shell
        };
        let scope = Scope {
            position,
            depth: scope.depth + 1,
            ..scope
        };
        self.scan_shell(range, scope);
    }

    fn scan_called_script(&mut self, invocation: &Invocation<'_>, scope: Scope<'_>) {
        let name = file_name(invocation.program());
        let is_sourced = matches!(invocation.program(), "." | "source");
        let has_interpreter = is_sourced || SHELLS.contains(&name) || is_python_or_perl(name);

        let mut argv = invocation
            .argv
            .iter()
            .map(|(value, _)| value.text.as_str())
            .skip(has_interpreter.into());
        let Some(script) = argv.find(|argument| !argument.starts_with('-')) else {
            return;
        };
        if is_service_manager(script) {
            return;
        }

        let Some(path) = self.find_script(script, has_interpreter, scope.file) else {
            return;
        };

        let positions: Vec<_> = (1..)
            .zip(argv)
            .filter(|(_, argument)| is_daemon(argument))
            .map(|(n, _)| n)
            .collect();
        let key = (self.cx.files.canonical(&path), positions.clone());
        if let Some(defined) = self.visited.get(&key) {
            if is_sourced {
                self.variables.extend(defined);
            }
            return;
        }

        self.visited.insert(key.clone(), Variables::default());
        let Some(file) = self.cx.read_script(&path, MAX_SCRIPT_LEN) else {
            return;
        };
        self.files.push(file.clone());

        let caller_variables = self.variables.clone();
        for position in &positions {
            self.variables
                .set(position.to_string(), "keepalived".to_owned());
        }

        let first_line = file
            .text
            .lines()
            .next()
            .filter(|line| line.starts_with("#!"))
            .unwrap_or_default();
        let scope = Scope {
            file: &file,
            position: Position::Shell,
            is_captured: false,
            depth: scope.depth + 1,
        };
        if is_python_or_perl(if has_interpreter { name } else { first_line }) {
            self.scan_literals(scope);
        } else {
            self.scan_shell(0..file.text.len(), scope);
        }

        self.visited.insert(key, self.variables.clone());
        if !is_sourced {
            self.variables = caller_variables;
        }
    }

    /// A relative or computed path, such as `$(dirname $0)/lib.sh`, is assumed to be beside the
    /// calling script.
    fn find_script(
        &self,
        name: &str,
        has_interpreter: bool,
        caller: &SourceFile,
    ) -> Option<PathBuf> {
        let find_program = |name: &str| self.cx.files.find_program(name, None, false).ok();
        if !has_interpreter && !name.contains('/') {
            return find_program(name);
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
        if has_interpreter {
            Some(path)
        } else {
            find_program(&path.to_string_lossy())
        }
    }

    /// Scans each string of a Python or Perl script as a command, and then the strings of each
    /// statement together.
    fn scan_literals(&mut self, scope: Scope<'_>) {
        let (statements, variables) = literals::parse(&scope.file.text);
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
        } else if !is_daemon(text) || text.contains(' ') {
            let scope = Scope {
                position: Position::Program,
                is_captured: true,
                ..scope
            };
            self.scan_shell(range, scope);
        }
    }

    /// Scans the strings of a statement as one command, if there are several.
    fn scan_joined_literals(&mut self, statement: &[Literal], scope: Scope<'_>) {
        let [first, .., last] = statement else {
            return;
        };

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

            let is_whole = is_list && call.position == Position::Shell && call.range.start == 0;
            call.position = if is_whole {
                Position::ArgumentList
            } else {
                Position::Embedded
            };
            call.file = scope.file.clone();
            call.range = first.range.start..last.range.end;
        }
    }
}

/// The word that holds a script, as in `sh -c SCRIPT`, `eval SCRIPT`, `trap SCRIPT` and
/// `ssh HOST SCRIPT`.
fn inline_script<'a>(invocation: &Invocation<'a>) -> Option<&'a Word> {
    let mut words = invocation.argv.iter().map(|(_, word)| *word);
    if SHELLS.contains(&file_name(invocation.program())) {
        words.find(|word| {
            word.text.starts_with('-') && !word.text.starts_with("--") && word.text.ends_with('c')
        })?;
        return words.next();
    }

    if invocation.program() == "trap" {
        return words.nth(1);
    }

    let word = words.next()?;
    let is_evaluated = matches!(invocation.wrappers.last(), Some(&"eval" | &"ssh"));
    (is_evaluated && word.text.contains(' ')).then_some(word)
}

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
