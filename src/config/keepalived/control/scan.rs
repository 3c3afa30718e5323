//! Follows a command line through the scripts that it runs, and collects the commands that act on keepalived.

use super::literals::{self, Literal};
use super::operation::{Match, Operation, classify, file_name, is_daemon, is_pid_file, selects_daemon};
use super::shell::{self, Command, Pipeline, Word};
use crate::config::diagnostic::ParseContext;
use crate::config::source::SourceFile;
use regex::{Captures, Regex};
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};

/// The rest of a longer script is not read.
const MAX_SCRIPT_LEN: usize = 256 << 10;
/// Limits the nesting of scripts and `sh -c`.
const MAX_DEPTH: usize = 8;
/// Limits the growth of a variable that is assigned to itself.
const MAX_VALUE_LEN: usize = 4096;

/// Words that can precede the program of a command.
const RESERVED_WORDS: [&str; 10] = ["if", "then", "elif", "else", "while", "until", "do", "!", "{", "time"];
const SHELLS: [&str; 7] = ["sh", "bash", "dash", "ash", "ksh", "zsh", "su"];
/// Programs that run another one: the name, the options that take a value, and the number of leading operands.
const WRAPPERS: [(&str, &[&str], usize); 13] = [
    ("sudo", &["-u", "-g"], 0),
    ("doas", &["-u"], 0),
    ("env", &["-u"], 0),
    ("exec", &[], 0),
    ("eval", &[], 0),
    ("nohup", &[], 0),
    ("setsid", &[], 0),
    ("busybox", &[], 0),
    ("nice", &["-n"], 0),
    ("xargs", &["-I", "-n", "-P"], 0),
    ("timeout", &["-s", "-k"], 1),
    ("flock", &["-w"], 1),
    ("ssh", &["-p", "-i", "-o", "-l", "-F"], 1),
];

/// `$NAME`, `${NAME}`, `${NAME:-DEFAULT}`, and `{NAME}` in a Python f-string.
static VARIABLE: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"\$([A-Za-z0-9_]+)|\$?\{([A-Za-z0-9_]+)(?::?[-=]([^}]*))?\}").expect("the pattern is valid")
});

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

/// An argument after the expansion of known variables.
#[derive(Clone, Default)]
struct Value {
    text: String,
    /// It contains keepalived's process IDs.
    has_pids: bool,
}

/// A command after the expansion of known variables.
struct Invocation<'a> {
    /// The program and its arguments, each with the word that it came from.
    argv: Vec<(Value, &'a Word)>,
    wrappers: Vec<&'static str>,
}

impl Invocation<'_> {
    fn program(&self) -> &str {
        self.argv.first().map_or("", |(value, _)| &value.text)
    }

    fn arguments(&self) -> Vec<&str> {
        self.argv.iter().skip(1).map(|(value, _)| value.text.as_str()).collect()
    }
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
    /// The scripts that were scanned, by path and by the positions of the arguments that name keepalived. The value
    /// holds the variables that the script leaves to a caller that sources it.
    visited: BTreeMap<(PathBuf, Vec<usize>), BTreeMap<String, Value>>,
    variables: BTreeMap<String, Value>,
    calls: Vec<Call>,
    /// The script files that were read.
    pub files: Vec<Arc<SourceFile>>,
}

impl<'a> Scanner<'a> {
    pub fn new(cx: &'a ParseContext) -> Self {
        Self { cx, visited: BTreeMap::new(), variables: BTreeMap::new(), calls: Vec::new(), files: Vec::new() }
    }

    /// Returns the calls in `command_line`, a program with quoted arguments, and in the scripts not yet scanned.
    pub fn scan(&mut self, command_line: &Arc<SourceFile>) -> Vec<Call> {
        self.variables.clear();
        let scope = Scope { file: command_line, position: Position::Program, is_captured: false, depth: 0 };
        self.scan_shell(0..command_line.text.len(), scope);
        std::mem::take(&mut self.calls)
    }

    fn scan_shell(&mut self, range: Range<usize>, scope: Scope<'_>) {
        if scope.depth <= MAX_DEPTH {
            shell::parse(&scope.file.text, range).iter().for_each(|pipeline| self.scan_pipeline(pipeline, scope));
        }
    }

    fn scan_pipeline(&mut self, pipeline: &Pipeline, scope: Scope<'_>) {
        let invocations: Vec<_> = pipeline.iter().map(|command| self.expand_command(command)).collect();
        if let Some((index, Match { operation, is_replaceable })) = self.classify_pipeline(pipeline, &invocations) {
            let invocation = &invocations[index];
            // In `ps | grep | sudo xargs kill`, a replacement from `ps` onwards would lose the privileges.
            let is_replaceable =
                is_replaceable && !invocations[index + 1..].iter().any(|later| later.wrappers.contains(&"sudo"));
            // The output of a test matters to whatever reads it.
            let is_read = scope.is_captured && operation == Operation::Test;
            let position = match (scope.position, invocation.wrappers.as_slice()) {
                (_, wrappers) if !is_replaceable || is_read || wrappers.contains(&"ssh") => Position::Embedded,
                (Position::Shell, [_, ..]) => Position::Program,
                (position, _) => position,
            };
            let first = invocation.argv.first().map(|(_, word)| *word).or(pipeline[index].inputs.first());
            let start = first.map_or(pipeline[index].end, |word| word.range.start);
            let range = start..pipeline.iter().map(|command| command.end).fold(start, usize::max);
            return self.calls.push(Call { file: scope.file.clone(), range, operation, position });
        }
        for (command, invocation) in pipeline.iter().zip(&invocations) {
            let inline = inline_script(invocation);
            for word in command.words.iter().filter(|word| inline.is_none_or(|inline| inline.range != word.range)) {
                let captured = Scope { is_captured: true, ..scope };
                word.substitutions.iter().for_each(|pipeline| self.scan_pipeline(pipeline, captured));
            }
            self.assign_variables(command, invocation);
            match inline {
                Some(word) => self.scan_inline(word, invocation.wrappers.contains(&"ssh"), scope),
                None => self.scan_called_script(invocation, scope),
            }
        }
    }

    /// Returns the index of the first command that involves keepalived, and the effect of the pipeline from there on.
    fn classify_pipeline(&self, pipeline: &Pipeline, invocations: &[Invocation<'_>]) -> Option<(usize, Match)> {
        let mut found: Option<(usize, Match)> = None;
        for (index, (command, invocation)) in pipeline.iter().zip(invocations).enumerate() {
            let (program, arguments) = (invocation.program(), invocation.arguments());
            let reads_pid_file = command.inputs.iter().any(|input| is_pid_file(&self.expand(input).text));
            let is_piped = (found.is_some() || reads_pid_file) && invocation.wrappers.contains(&"xargs");
            let has_pids = is_piped || invocation.argv.iter().any(|(value, _)| value.has_pids);
            let lists_processes = matches!(file_name(invocations[0].program()), "ps" | "systemctl" | "docker");
            let test = |is_replaceable| Match { operation: Operation::Test, is_replaceable };
            found = match (found, classify(program, &arguments, has_pids)) {
                (Some((first, _)), Some(effect)) => Some((first, effect)),
                (None, Some(effect)) => Some((index, effect)),
                (None, None) if reads_pid_file => Some((index, test(false))),
                (None, None) if lists_processes && selects_daemon(program, &arguments) => Some((0, test(true))),
                // `grep -v grep` only corrects the list. Any other filter changes the meaning of the exit status.
                (Some((first, effect)), None) if effect.operation == Operation::Test && arguments != ["-v", "grep"] => {
                    Some((first, test(false)))
                }
                (found, None) => found,
            };
        }
        found
    }

    /// Scans the argument of `sh -c` where it stands, so that the offsets refer to the file.
    fn scan_inline(&mut self, word: &Word, is_remote: bool, scope: Scope<'_>) {
        let text = &scope.file.text[word.range.clone()];
        let is_quoted =
            text.len() > 1 && ['"', '\''].iter().any(|quote| text.starts_with(*quote) && text.ends_with(*quote));
        let margin = usize::from(is_quoted);
        let position = if is_remote { Position::Embedded } else { Position::Shell };
        let range = word.range.start + margin..word.range.end - margin;
        self.scan_shell(range, Scope { position, depth: scope.depth + 1, ..scope });
    }

    fn scan_called_script(&mut self, invocation: &Invocation<'_>, scope: Scope<'_>) {
        let name = file_name(invocation.program());
        let is_sourced = matches!(invocation.program(), "." | "source");
        let has_interpreter = is_sourced || SHELLS.contains(&name) || is_python_or_perl(name);
        let mut argv = invocation.argv.iter().map(|(value, _)| value.text.as_str()).skip(has_interpreter.into());
        let Some(script) = argv.find(|argument| !argument.starts_with('-')) else { return };
        let Some(path) = self.find_script(script, has_interpreter, scope.file) else { return };
        let positions: Vec<_> = (1..).zip(argv).filter(|(_, argument)| is_daemon(argument)).map(|(n, _)| n).collect();
        let key = (self.cx.files.canonical(&path), positions.clone());
        if let Some(defined) = self.visited.get(&key) {
            return self.variables.extend(defined.clone().into_iter().filter(|_| is_sourced));
        }
        self.visited.insert(key.clone(), BTreeMap::new());
        let Some(file) = self.cx.read_script(&path, MAX_SCRIPT_LEN) else { return };
        self.files.push(file.clone());

        let caller_variables = self.variables.clone();
        let daemon = Value { text: "keepalived".to_owned(), has_pids: false };
        self.variables.extend(positions.iter().map(|position| (position.to_string(), daemon.clone())));
        let first_line = file.text.lines().next().filter(|line| line.starts_with("#!")).unwrap_or_default();
        let scope = Scope { file: &file, position: Position::Shell, is_captured: false, depth: scope.depth + 1 };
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

    /// A relative or computed path, such as `$(dirname $0)/lib.sh`, is assumed to be beside the calling script.
    fn find_script(&self, name: &str, has_interpreter: bool, caller: &SourceFile) -> Option<PathBuf> {
        let find_program = |name: &str| self.cx.files.find_program(name, None, false).ok();
        if !has_interpreter && !name.contains('/') {
            return find_program(name);
        }
        let is_relative = !name.starts_with('/') || name.contains('$');
        let tails = name.match_indices('/').filter(|_| is_relative).map(|(index, _)| &name[index + 1..]);
        let mut candidates =
            std::iter::once(name).chain(tails).map(|tail| caller.resolve(tail.trim_start_matches("./")));
        let path = candidates.find(|path| self.cx.files.kind(path).is_some())?;
        if has_interpreter { Some(path) } else { find_program(&path.to_string_lossy()) }
    }

    /// Scans each string of a Python or Perl script as a command, and then the strings of each statement together.
    fn scan_literals(&mut self, scope: Scope<'_>) {
        let (statements, variables) = literals::parse(&scope.file.text);
        self.variables.extend(variables.into_iter().map(|(name, text)| (name, Value { text, has_pids: false })));
        for statement in statements {
            let known_calls = self.calls.len();
            for Literal { text, contents, .. } in &statement {
                let Some(range) = contents.clone() else { continue };
                if is_pid_file(text) && !text.contains(' ') {
                    let (operation, position) = (Operation::Test, Position::Embedded);
                    self.calls.push(Call { file: scope.file.clone(), range, operation, position });
                } else if !is_daemon(text) || text.contains(' ') {
                    self.scan_shell(range, Scope { position: Position::Program, is_captured: true, ..scope });
                }
            }
            if let [first, .., last] = statement.as_slice()
                && self.calls.len() == known_calls
            {
                let text = Vec::from_iter(statement.iter().map(|literal| literal.text.replace("%s", ""))).join(" ");
                let joined = Arc::new(SourceFile { path: scope.file.path.clone(), text });
                self.scan_shell(0..joined.text.len(), Scope { file: &joined, is_captured: true, ..scope });
                let is_list = scope.file.text[first.range.end..].starts_with(',') && !first.text.contains(' ');
                for call in self.calls[known_calls..].iter_mut().filter(|call| Arc::ptr_eq(&call.file, &joined)) {
                    let is_whole = is_list && call.position == Position::Shell && call.range.start == 0;
                    call.position = if is_whole { Position::ArgumentList } else { Position::Embedded };
                    (call.file, call.range) = (scope.file.clone(), first.range.start..last.range.end);
                }
            }
        }
    }

    /// Records `NAME=VALUE` and `for NAME in VALUE ...`.
    fn assign_variables(&mut self, command: &Command, invocation: &Invocation<'_>) {
        if let ("for", [_, (name, _), _, values @ ..]) = (invocation.program(), invocation.argv.as_slice()) {
            let text = Vec::from_iter(values.iter().map(|(value, _)| value.text.as_str())).join(" ");
            let has_pids = values.iter().any(|(value, _)| value.has_pids);
            self.variables.insert(name.text.clone(), Value { text, has_pids });
        } else if matches!(invocation.program(), "" | "export" | "local" | "readonly" | "declare") {
            for word in command.words.iter().filter(|word| is_assignment(&word.text)) {
                let Value { text, has_pids } = self.expand(word);
                let Some((name, text)) = text.split_once('=') else { continue };
                // `$(which systemctl)` stands for the program.
                let program = text.strip_prefix("$(which ").or_else(|| text.strip_prefix("`which "));
                let text = program.map_or(text, |program| program.trim_end_matches([')', '`'])).to_owned();
                self.variables.insert(name.to_owned(), Value { text, has_pids });
            }
        }
    }

    /// Expands the words of `command`, and removes those that precede the program.
    fn expand_command<'c>(&self, command: &'c Command) -> Invocation<'c> {
        let is_prefix = |word: &&Word| RESERVED_WORDS.contains(&word.text.as_str()) || is_assignment(&word.text);
        let mut words = command.words.as_slice();
        if let [first, _, rest @ ..] = words
            && first.text == "function"
        {
            words = rest;
        }
        let mut argv = Vec::new();
        for word in words.iter().skip_while(is_prefix) {
            let value = self.expand(word);
            if word.text.starts_with('$') && !value.text.contains(['$', '`']) && !value.has_pids {
                let fields = value.text.split_whitespace();
                argv.extend(fields.map(|field| (Value { text: field.to_owned(), has_pids: false }, word)));
            } else {
                argv.push((value, word));
            }
        }
        let mut invocation = Invocation { argv, wrappers: Vec::new() };
        while let Some((name, options, operands)) =
            WRAPPERS.iter().find(|(name, ..)| *name == file_name(invocation.program()))
        {
            let arguments = invocation.arguments();
            let mut skipped = 0;
            while let Some(option) = arguments.get(skipped).filter(|word| word.starts_with('-') || is_assignment(word))
            {
                skipped += 1 + usize::from(options.contains(option));
            }
            invocation.argv.drain(..invocation.argv.len().min(1 + skipped + operands));
            invocation.wrappers.push(name);
        }
        invocation
    }

    fn expand(&self, word: &Word) -> Value {
        let mut has_pids = word.substitutions.iter().any(|pipeline| {
            let invocations: Vec<_> = pipeline.iter().map(|command| self.expand_command(command)).collect();
            self.classify_pipeline(pipeline, &invocations)
                .is_some_and(|(_, effect)| effect.operation == Operation::Test)
        });
        let text = VARIABLE.replace_all(&word.text, |captures: &Captures<'_>| {
            let name = captures.get(1).or(captures.get(2)).map_or("", |name| name.as_str());
            let value = self.variables.get(name).filter(|value| value.text.len() <= MAX_VALUE_LEN);
            has_pids |= value.is_some_and(|value| value.has_pids);
            let default = captures.get(3).map_or(&captures[0], |default| default.as_str());
            value.map_or(default, |value| &value.text).to_owned()
        });
        Value { text: text.into_owned(), has_pids }
    }
}

/// The word that holds a script, as in `sh -c SCRIPT`, `eval SCRIPT` and `ssh HOST SCRIPT`.
fn inline_script<'a>(invocation: &Invocation<'a>) -> Option<&'a Word> {
    let mut words = invocation.argv.iter().map(|(_, word)| *word);
    if SHELLS.contains(&file_name(invocation.program())) {
        words.find(|word| word.text.starts_with('-') && !word.text.starts_with("--") && word.text.ends_with('c'))?;
        return words.next();
    }
    words.next().filter(|word| matches!(invocation.wrappers.last(), Some(&"eval" | &"ssh")) && word.text.contains(' '))
}

fn is_assignment(word: &str) -> bool {
    let is_name = |name: &str| !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    word.split_once('=').is_some_and(|(name, _)| is_name(name))
}

fn is_python_or_perl(interpreter: &str) -> bool {
    interpreter.contains("python") || interpreter.contains("perl")
}
