//! Expands the variables of a script as far as they are known, and traces keepalived's process IDs
//! through them.

use super::operation::{Match, Operation, classify, file_name, is_pid_file, selects_daemon};
use super::shell::{Command, Pipeline, Word};
use regex::{Captures, Regex};
use std::collections::BTreeMap;
use std::sync::LazyLock;

/// Limits the growth of a variable that is assigned to itself.
const MAX_VALUE_LEN: usize = 4096;

/// Words that can precede the program of a command.
const RESERVED_WORDS: [&str; 10] = [
    "if", "then", "elif", "else", "while", "until", "do", "!", "{", "time",
];
const WRAPPERS: [Wrapper; 14] = [
    Wrapper::new("sudo", &["-u", "-g"], 0),
    Wrapper::new("doas", &["-u"], 0),
    Wrapper::new("env", &["-u"], 0),
    Wrapper::new("exec", &[], 0),
    Wrapper::new("eval", &[], 0),
    Wrapper::new("nohup", &[], 0),
    Wrapper::new("setsid", &[], 0),
    Wrapper::new("systemd-run", &["-u", "--unit", "-p"], 0),
    Wrapper::new("busybox", &[], 0),
    Wrapper::new("nice", &["-n"], 0),
    Wrapper::new("xargs", &["-I", "-n", "-P"], 0),
    Wrapper::new("timeout", &["-s", "-k"], 1),
    Wrapper::new("flock", &["-w"], 1),
    Wrapper::new("ssh", &["-p", "-i", "-o", "-l", "-F"], 1),
];

/// A program that runs another one.
struct Wrapper {
    name: &'static str,
    /// The options that take a value.
    value_options: &'static [&'static str],
    /// The number of operands before the program.
    operands: usize,
}

impl Wrapper {
    const fn new(
        name: &'static str,
        value_options: &'static [&'static str],
        operands: usize,
    ) -> Self {
        Self {
            name,
            value_options,
            operands,
        }
    }
}

/// `$NAME`, `${NAME}`, `${NAME:-DEFAULT}`, and `{NAME}` in a Python f-string.
static VARIABLE: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"\$([A-Za-z0-9_]+)|\$?\{([A-Za-z0-9_]+)(?::?[-=]([^}]*))?\}")
        .expect("the pattern is valid")
});

/// An argument after the expansion of known variables.
#[derive(Clone, Default)]
pub(super) struct Value {
    pub text: String,
    /// It contains keepalived's process IDs.
    has_pids: bool,
}

/// A command after the expansion of known variables.
pub(super) struct Invocation<'a> {
    /// The program and its arguments, each with the word that it came from.
    pub argv: Vec<(Value, &'a Word)>,
    pub wrappers: Vec<&'static str>,
}

impl Invocation<'_> {
    pub fn program(&self) -> &str {
        self.argv.first().map_or("", |(value, _)| &value.text)
    }

    pub fn arguments(&self) -> Vec<&str> {
        self.argv
            .iter()
            .skip(1)
            .map(|(value, _)| value.text.as_str())
            .collect()
    }

    /// Removes the leading wrappers and their arguments from `argv`, and records their names.
    fn strip_wrappers(&mut self) {
        while let Some(wrapper) = WRAPPERS
            .iter()
            .find(|wrapper| wrapper.name == file_name(self.program()))
        {
            let arguments = self.arguments();
            let mut skipped = 0;
            while let Some(option) = arguments.get(skipped)
                && (option.starts_with('-') || is_assignment(option))
            {
                skipped += 1 + usize::from(wrapper.value_options.contains(option));
            }

            let length = self.argv.len().min(1 + skipped + wrapper.operands);
            self.argv.drain(..length);
            self.wrappers.push(wrapper.name);
        }
    }
}

/// The latest value that the text assigns to each variable, regardless of control flow.
#[derive(Clone, Default)]
pub(super) struct Variables(BTreeMap<String, Value>);

impl Variables {
    pub fn set(&mut self, name: String, text: String) {
        self.0.insert(
            name,
            Value {
                text,
                has_pids: false,
            },
        );
    }

    pub fn extend(&mut self, other: &Self) {
        self.0.extend(other.0.clone());
    }

    /// Records `NAME=VALUE` and `for NAME in VALUE ...`.
    pub fn assign(&mut self, command: &Command, invocation: &Invocation<'_>) {
        if let ("for", [_, (name, _), _, values @ ..]) =
            (invocation.program(), invocation.argv.as_slice())
        {
            let text = values
                .iter()
                .map(|(value, _)| value.text.as_str())
                .collect::<Vec<_>>()
                .join(" ");
            let has_pids = values.iter().any(|(value, _)| value.has_pids);
            self.0.insert(name.text.clone(), Value { text, has_pids });
        } else if matches!(
            invocation.program(),
            "" | "export" | "local" | "readonly" | "declare"
        ) {
            for word in &command.words {
                if is_assignment(&word.text) {
                    self.assign_word(word);
                }
            }
        }
    }

    fn assign_word(&mut self, word: &Word) {
        let Value { text, has_pids } = self.expand(word);
        let Some((name, text)) = text.split_once('=') else {
            return;
        };

        // `$(which systemctl)` stands for the program.
        let program = text
            .strip_prefix("$(which ")
            .or_else(|| text.strip_prefix("`which "));
        let text = program
            .map_or(text, |program| program.trim_end_matches([')', '`']))
            .to_owned();

        self.0.insert(name.to_owned(), Value { text, has_pids });
    }

    /// Records the variables of each `read` in a pipeline that yields keepalived's process IDs.
    pub fn assign_pids(&mut self, invocations: &[Invocation<'_>]) {
        let names = invocations
            .iter()
            .filter(|invocation| invocation.program() == "read")
            .flat_map(Invocation::arguments)
            .filter(|argument| !argument.starts_with('-'));

        for name in names {
            let value = Value {
                text: format!("${name}"),
                has_pids: true,
            };
            self.0.insert(name.to_owned(), value);
        }
    }

    /// Expands the words of `command`, and removes those that precede the program.
    pub fn expand_command<'c>(&self, command: &'c Command) -> Invocation<'c> {
        let is_prefix = |word: &&Word| {
            RESERVED_WORDS.contains(&word.text.as_str()) || is_assignment(&word.text)
        };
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
                for field in value.text.split_whitespace() {
                    let field = Value {
                        text: field.to_owned(),
                        has_pids: false,
                    };
                    argv.push((field, word));
                }
            } else {
                argv.push((value, word));
            }
        }

        let mut invocation = Invocation {
            argv,
            wrappers: Vec::new(),
        };
        invocation.strip_wrappers();
        invocation
    }

    fn expand(&self, word: &Word) -> Value {
        let mut has_pids = word.substitutions.iter().any(|pipeline| {
            let invocations: Vec<_> = pipeline
                .iter()
                .map(|command| self.expand_command(command))
                .collect();
            self.classify_pipeline(pipeline, &invocations)
                .is_some_and(|(_, effect)| effect.operation == Operation::Test)
        });

        let text = VARIABLE.replace_all(&word.text, |captures: &Captures<'_>| {
            let name = captures
                .get(1)
                .or(captures.get(2))
                .map_or("", |name| name.as_str());
            let value = self
                .0
                .get(name)
                .filter(|value| value.text.len() <= MAX_VALUE_LEN);
            has_pids |= value.is_some_and(|value| value.has_pids);

            let default = captures
                .get(3)
                .map_or(&captures[0], |default| default.as_str());
            value.map_or(default, |value| &value.text).to_owned()
        });

        Value {
            text: text.into_owned(),
            has_pids,
        }
    }

    /// Returns the index of the first command that involves keepalived, and the effect of the
    /// pipeline from there on.
    pub fn classify_pipeline(
        &self,
        pipeline: &Pipeline,
        invocations: &[Invocation<'_>],
    ) -> Option<(usize, Match)> {
        let mut found: Option<(usize, Match)> = None;
        for (index, (command, invocation)) in pipeline.iter().zip(invocations).enumerate() {
            let program = invocation.program();
            let arguments = invocation.arguments();

            let reads_pid_file = command
                .inputs
                .iter()
                .any(|input| is_pid_file(&self.expand(input).text));
            let is_piped =
                (found.is_some() || reads_pid_file) && invocation.wrappers.contains(&"xargs");
            let has_pids = is_piped || invocation.argv.iter().any(|(value, _)| value.has_pids);
            let lists_processes = matches!(
                file_name(invocations[0].program()),
                "ps" | "systemctl" | "docker"
            );

            let test = |is_replaceable| Match {
                operation: Operation::Test,
                is_replaceable,
            };
            found = match (found, classify(program, &arguments, has_pids)) {
                (Some((first, _)), Some(effect)) => Some((first, effect)),
                (None, Some(effect)) => Some((index, effect)),
                (None, None) if reads_pid_file => Some((index, test(false))),
                (None, None) if lists_processes && selects_daemon(program, &arguments) => {
                    Some((0, test(true)))
                }
                // `grep -v grep` only corrects the list. Any other filter changes the meaning of
                // the exit status.
                (Some((first, effect)), None)
                    if effect.operation == Operation::Test && arguments != ["-v", "grep"] =>
                {
                    Some((first, test(false)))
                }
                (found, None) => found,
            };
        }

        found
    }
}

fn is_assignment(word: &str) -> bool {
    let is_name = |name: &str| {
        !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
    };
    word.split_once('=').is_some_and(|(name, _)| is_name(name))
}
