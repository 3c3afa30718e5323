//! Expands the variables of a script, as far as their values are known from its text.
//!
//! A value also records whether it contains keepalived's process IDs. That identifies `kill $pid`
//! as a command on keepalived after `pid=$(pidof keepalived)`.

use super::operation::{
    Classification, Operation, classify, file_name, is_pid_file, selects_daemon,
};
use super::shell::{Command, Pipeline, Word};
use regex::{Captures, Regex};
use std::collections::BTreeMap;
use std::sync::LazyLock;

/// A longer value is treated as unknown, which limits the growth of a variable that is
/// assigned to itself.
const MAX_VALUE_LEN: usize = 4096;

/// Words that can precede the program of a command.
const RESERVED_WORDS: [&str; 10] = [
    "if", "then", "elif", "else", "while", "until", "do", "!", "{", "time",
];
/// The known wrappers, each with its options that take a value, and its number of operands.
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
    let name = "[A-Za-z0-9_]+";
    let bare = format!(r"\$(?P<bare>{name})");
    // `:-`, `:=`, `-` or `=`, and then the default value.
    let default = r":?[-=](?P<default>[^}]*)";
    // An f-string has no `$` before the brace.
    let braced = format!(r"\$?\{{(?P<braced>{name})(?:{default})?\}}");

    Regex::new(&format!("{bare}|{braced}")).expect("the pattern is valid")
});

/// An argument after the expansion of known variables.
#[derive(Clone, Default)]
pub(super) struct Value {
    pub text: String,
    /// Whether the value contains keepalived's process IDs.
    has_pids: bool,
}

impl Value {
    /// A value that contains no process IDs.
    fn plain(text: String) -> Self {
        Self {
            text,
            has_pids: false,
        }
    }

    /// Whether the text contains no unknown variable and no command substitution.
    fn is_fully_expanded(&self) -> bool {
        !self.text.contains(['$', '`'])
    }
}

/// One element of a command after the expansion of known variables.
pub(super) struct Argument<'a> {
    pub value: Value,
    /// The word in the script that the value came from. One word can yield several arguments.
    pub word: &'a Word,
}

/// A command after the expansion of known variables.
pub(super) struct Invocation<'a> {
    /// The program and its arguments.
    pub argv: Vec<Argument<'a>>,
    /// The names of the [`WRAPPERS`] that run the program, outermost first.
    pub wrappers: Vec<&'static str>,
}

impl Invocation<'_> {
    /// Returns the program, or an empty string if the command only assigns or redirects.
    pub fn program(&self) -> &str {
        self.argv.first().map_or("", |program| &program.value.text)
    }

    pub fn arguments(&self) -> Vec<&str> {
        self.argv
            .iter()
            .skip(1)
            .map(|argument| argument.value.text.as_str())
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
                let takes_value = wrapper.value_options.contains(option);
                skipped += if takes_value { 2 } else { 1 };
            }

            // `arguments` excludes the wrapper itself, which is removed too.
            let length = self.argv.len().min(1 + skipped + wrapper.operands);
            self.argv.drain(..length);
            self.wrappers.push(wrapper.name);
        }
    }
}

/// The part of a pipeline that acts on keepalived.
#[derive(Clone, Copy)]
pub(super) struct PipelineMatch {
    /// The index of the first command that involves keepalived.
    pub start: usize,
    /// The effect of the pipeline from that command onwards.
    pub effect: Classification,
}

/// The latest value that the text assigns to each variable, regardless of control flow.
#[derive(Clone, Default)]
pub(super) struct Variables(BTreeMap<String, Value>);

impl Variables {
    pub fn set(&mut self, name: String, text: String) {
        self.0.insert(name, Value::plain(text));
    }

    /// Adds the variables of a script that this one sources.
    pub fn extend(&mut self, sourced: &Self) {
        self.0.extend(sourced.0.clone());
    }

    /// Records the variables that `command` assigns, with `NAME=VALUE` or `for NAME in VALUE ...`.
    pub fn assign(&mut self, command: &Command, invocation: &Invocation<'_>) {
        match invocation.program() {
            "for" => self.assign_loop_variable(invocation),
            "" | "export" | "local" | "readonly" | "declare" => {
                for word in &command.words {
                    if is_assignment(&word.text) {
                        self.assign_word(word);
                    }
                }
            }
            _ => {}
        }
    }

    /// Gives the variable of a `for` loop all its values at once.
    fn assign_loop_variable(&mut self, invocation: &Invocation<'_>) {
        let [_for, name, _in, items @ ..] = invocation.argv.as_slice() else {
            return;
        };

        let texts: Vec<_> = items.iter().map(|item| item.value.text.as_str()).collect();
        let value = Value {
            text: texts.join(" "),
            has_pids: items.iter().any(|item| item.value.has_pids),
        };
        self.0.insert(name.value.text.clone(), value);
    }

    /// Records a word of the form `NAME=VALUE`.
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
        let mut argv = Vec::new();
        for word in skip_prefix(&command.words) {
            let value = self.expand(word);

            // As in a shell, a variable such as `$STOP_COMMAND` can hold several arguments.
            let is_known_variable = word.text.starts_with('$') && value.is_fully_expanded();
            if is_known_variable && !value.has_pids {
                for field in value.text.split_whitespace() {
                    let value = Value::plain(field.to_owned());
                    argv.push(Argument { value, word });
                }
            } else {
                argv.push(Argument { value, word });
            }
        }

        let mut invocation = Invocation {
            argv,
            wrappers: Vec::new(),
        };
        invocation.strip_wrappers();
        invocation
    }

    /// Applies [`Self::expand_command`] to each command of `pipeline`.
    pub fn expand_pipeline<'c>(&self, pipeline: &'c Pipeline) -> Vec<Invocation<'c>> {
        pipeline
            .iter()
            .map(|command| self.expand_command(command))
            .collect()
    }

    /// Replaces the variables in `word`. An unknown one gets its default, or stays as it is.
    fn expand(&self, word: &Word) -> Value {
        let mut has_pids = word
            .substitutions
            .iter()
            .any(|pipeline| self.yields_pids(pipeline));

        let text = VARIABLE.replace_all(&word.text, |captures: &Captures<'_>| {
            let name = captures.name("bare").or(captures.name("braced"));
            if let Some(name) = name
                && let Some(value) = self.0.get(name.as_str())
                && value.text.len() <= MAX_VALUE_LEN
            {
                has_pids |= value.has_pids;
                return value.text.clone();
            }

            match captures.name("default") {
                Some(default) => default.as_str().to_owned(),
                None => captures[0].to_owned(),
            }
        });

        Value {
            text: text.into_owned(),
            has_pids,
        }
    }

    /// Whether `pipeline` looks for keepalived's process, so that its output may be process IDs.
    fn yields_pids(&self, pipeline: &Pipeline) -> bool {
        let invocations = self.expand_pipeline(pipeline);
        self.classify_pipeline(pipeline, &invocations)
            .is_some_and(|found| found.effect.operation == Operation::Test)
    }

    /// Returns the part of `pipeline` that acts on keepalived, if there is one.
    ///
    /// `invocations` are its expanded commands. A later command overrides the effect of an earlier
    /// one, so `pidof keepalived | xargs kill` is a stop and not a test.
    pub fn classify_pipeline(
        &self,
        pipeline: &Pipeline,
        invocations: &[Invocation<'_>],
    ) -> Option<PipelineMatch> {
        let first_program = file_name(invocations.first()?.program());
        let lists_processes = matches!(first_program, "ps" | "systemctl" | "docker");

        let mut found: Option<PipelineMatch> = None;
        for (index, (command, invocation)) in pipeline.iter().zip(invocations).enumerate() {
            let program = invocation.program();
            let arguments = invocation.arguments();

            let reads_pid_file = self.reads_pid_file(command);
            let has_pid_input = found.is_some() || reads_pid_file;
            let has_pids = (has_pid_input && invocation.wrappers.contains(&"xargs"))
                || invocation
                    .argv
                    .iter()
                    .any(|argument| argument.value.has_pids);

            if let Some(effect) = classify(program, &arguments, has_pids) {
                let start = found.map_or(index, |earlier| earlier.start);
                found = Some(PipelineMatch { start, effect });
            } else if let Some(earlier) = &mut found {
                // `grep -v grep` only corrects a list of processes. Any other filter changes the
                // meaning of a test's exit status.
                if earlier.effect.operation == Operation::Test && arguments != ["-v", "grep"] {
                    earlier.effect.is_replaceable = false;
                }
            } else if reads_pid_file {
                let effect = Classification::irreplaceable(Operation::Test);
                found = Some(PipelineMatch {
                    start: index,
                    effect,
                });
            } else if lists_processes && selects_daemon(program, &arguments) {
                let effect = Classification::replaceable(Operation::Test);
                found = Some(PipelineMatch { start: 0, effect });
            }
        }

        found
    }

    /// Whether the input of `command` is redirected from one of keepalived's PID files.
    fn reads_pid_file(&self, command: &Command) -> bool {
        command
            .inputs
            .iter()
            .any(|input| is_pid_file(&self.expand(input).text))
    }
}

/// Returns the words from the program onwards. A leading `function NAME`, reserved words and
/// assignments are skipped.
fn skip_prefix(words: &[Word]) -> impl Iterator<Item = &Word> {
    let words = match words {
        [keyword, _name, body @ ..] if keyword.text == "function" => body,
        _ => words,
    };

    words.iter().skip_while(|word| {
        RESERVED_WORDS.contains(&word.text.as_str()) || is_assignment(&word.text)
    })
}

/// Whether `word` has the form `NAME=VALUE`.
fn is_assignment(word: &str) -> bool {
    let is_name = |name: &str| {
        !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
    };
    word.split_once('=').is_some_and(|(name, _)| is_name(name))
}
