//! Extracts the strings that a Python or Perl script may run as commands.
//!
//! Neither language is really parsed. The script is split into tokens, and the string literals are
//! grouped by statement. Strings that are only printed or logged are left out.

use regex::{Captures, Match, Regex};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::LazyLock;

/// Functions that print or log their arguments. Only the part of a name before the first `_` is
/// compared, so `log` also covers `log_error`.
const MESSAGE_FUNCTIONS: [&str; 14] = [
    "print", "printf", "say", "warn", "warning", "die", "raise", "write", "log", "logger",
    "logging", "syslog", "debug", "help",
];

/// Functions that run a command, even within the arguments of a message.
const COMMAND_FUNCTIONS: [&str; 8] = [
    "system",
    "run",
    "call",
    "check_call",
    "check_output",
    "getoutput",
    "popen",
    "Popen",
];

/// Matches a comment, a string, a word, or punctuation that delimits statements.
///
/// Only a string sets a capture group, which holds the text between its quotes.
static TOKEN: LazyLock<Regex> = LazyLock::new(|| {
    let comments = [
        r#"(?s:""".*?""")"#,       // Python docstring
        r"(?s:'''.*?''')",         // Python docstring in single quotes
        r"(?s:\n=[a-z].*?\n=cut)", // Perl POD
        r"#.*",                    // `#` comment
    ];
    let strings = [
        r#""((?:\\.|[^"\\\n])*)""#, // Double quotes
        r"'((?:\\.|[^'\\\n])*)'",   // Single quotes
        r"`([^`\n]*)`",             // Backticks
        r"q[qx]?\(([^)\n]*)\)",     // Perl's q(), qq() and qx()
        r"q[qx]?\{([^}\n]*)\}",     // Perl's q{}, qq{} and qx{}
    ];
    let word = r"[A-Za-z0-9_]+";
    let punctuation = r"[()\[\]=;\n]";

    let alternatives = [comments.as_slice(), &strings, &[word, punctuation]].concat();
    Regex::new(&alternatives.join("|")).expect("the pattern is valid")
});

/// A string literal, or a variable that was assigned one.
#[derive(Clone)]
pub(super) struct Literal {
    pub text: String,
    /// Byte offsets of the token.
    pub range: Range<usize>,
    /// Byte offsets between the quotes. `None` for a variable.
    pub contents: Option<Range<usize>>,
}

/// The strings of a script.
#[derive(Default)]
pub(super) struct Strings {
    /// The literals of each statement, in the order of the script.
    pub statements: Vec<Vec<Literal>>,
    /// The last string that was assigned to each variable.
    pub variables: BTreeMap<String, String>,
}

/// Returns the strings of `script`, except for those in comments and messages.
pub(super) fn parse(script: &str) -> Strings {
    let mut parser = Parser {
        script,
        strings: Strings::default(),
        statement: Statement::default(),
        last_word: "",
    };
    for token in TOKEN.captures_iter(script) {
        parser.push_token(&token);
    }

    let mut strings = parser.strings;
    strings.statements.push(parser.statement.literals);
    strings
}

struct Parser<'a> {
    script: &'a str,
    strings: Strings,
    statement: Statement<'a>,
    /// The most recent word, which is the name of a variable if `=` follows.
    last_word: &'a str,
}

/// The statement that is being read.
#[derive(Default)]
struct Statement<'a> {
    literals: Vec<Literal>,
    /// The number of open parentheses and brackets.
    depth: usize,
    /// Whether the following strings are arguments of one of the [`MESSAGE_FUNCTIONS`].
    is_message: bool,
    /// The variable that the statement assigns to.
    target: Option<&'a str>,
}

impl<'a> Parser<'a> {
    fn push_token(&mut self, captures: &Captures<'a>) {
        let token = captures.get_match();
        let statement = &mut self.statement;

        if let Some(contents) = string_contents(captures) {
            if !statement.is_message {
                statement.literals.push(Literal {
                    text: contents.as_str().to_owned(),
                    range: token.range(),
                    contents: Some(contents.range()),
                });
            }
            return;
        }

        match token.as_str() {
            "(" | "[" => statement.depth += 1,
            ")" | "]" => statement.depth = statement.depth.saturating_sub(1),
            "=" if statement.depth == 0 => statement.target = Some(self.last_word),
            // A statement continues on the next line while a bracket is open.
            "\n" if statement.depth > 0 => {}
            "\n" | ";" => self.end_statement(),
            // Comments, docstrings and a nested `=` also arrive here. They keep their punctuation,
            // so they match no identifier. They do replace `last_word`, which only hides an
            // assignment that has a comment between the name and the `=`.
            word => self.push_word(word, token.range()),
        }
    }

    /// Handles the name of a function or a variable.
    fn push_word(&mut self, word: &'a str, range: Range<usize>) {
        self.last_word = word;
        let statement = &mut self.statement;

        // In `log = run(...)`, `log` is a variable and does not start a message.
        let following = self.script[range.end..].trim_start_matches(' ');
        let is_assigned = statement.depth == 0 && following.starts_with('=');
        if COMMAND_FUNCTIONS.contains(&word) {
            statement.is_message = false;
        } else if !is_assigned && is_message_function(word) {
            statement.is_message = true;
        }

        if statement.is_message || is_assigned {
            return;
        }
        if let Some(text) = self.strings.variables.get(word) {
            statement.literals.push(Literal {
                text: text.clone(),
                range,
                contents: None,
            });
        }
    }

    /// Stores the current statement, and the variable if the statement assigns a single string.
    fn end_statement(&mut self) {
        let Statement {
            literals, target, ..
        } = std::mem::take(&mut self.statement);

        if let Some(name) = target
            && let [value] = literals.as_slice()
        {
            self.strings
                .variables
                .insert(name.to_owned(), value.text.clone());
        }
        self.strings.statements.push(literals);
    }
}

/// Returns the text between the quotes, if the match of [`TOKEN`] is a string.
fn string_contents<'a>(captures: &Captures<'a>) -> Option<Match<'a>> {
    captures.iter().skip(1).flatten().next()
}

fn is_message_function(name: &str) -> bool {
    let name = name.to_lowercase();
    let stem = name.split('_').next().unwrap_or_default();
    MESSAGE_FUNCTIONS.contains(&stem)
}
