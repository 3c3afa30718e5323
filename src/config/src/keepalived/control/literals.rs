//! Extracts the strings that a Python or Perl script may run as commands.

use regex::Regex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::LazyLock;

/// The first words of the names of functions whose arguments are messages.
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

static TOKEN: LazyLock<Regex> = LazyLock::new(|| {
    let documentation = r#"(?s:""".*?"""|'''.*?'''|\n=[a-z].*?\n=cut)|#.*"#;
    let string = concat!(
        r#""((?:\\.|[^"\\\n])*)"|'((?:\\.|[^'\\\n])*)'|"#,
        r"`([^`\n]*)`|q[qx]?\(([^)\n]*)\)|q[qx]?\{([^}\n]*)\}",
    );

    Regex::new(&format!(
        r"{documentation}|{string}|[A-Za-z0-9_]+|[()\[\]=;\n]"
    ))
    .expect("the pattern is valid")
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

/// Returns the literals of each statement, and the values of the variables. Comments and messages
/// are omitted.
pub(super) fn parse(script: &str) -> (Vec<Vec<Literal>>, BTreeMap<String, String>) {
    let mut statements = Vec::new();
    let mut variables = BTreeMap::<String, String>::new();

    let mut literals = Vec::<Literal>::new();
    let mut depth = 0_usize;
    let mut is_message = false;
    let mut name = "";
    let mut assigned = None;

    for captures in TOKEN.captures_iter(script) {
        let token = captures.get_match();
        let range = token.range();
        let contents = captures.iter().skip(1).flatten().next();

        match (token.as_str(), contents) {
            (_, Some(_)) if is_message => {}
            (_, Some(contents)) => {
                literals.push(Literal {
                    text: contents.as_str().to_owned(),
                    range,
                    contents: Some(contents.range()),
                });
            }
            ("(" | "[", _) => depth += 1,
            (")" | "]", _) => depth = depth.saturating_sub(1),
            ("=", _) if depth == 0 => assigned = Some(name),
            ("\n", _) if depth > 0 => {}
            ("\n" | ";", _) => {
                if let (Some(name), [value]) = (assigned, literals.as_slice()) {
                    variables.insert(name.to_owned(), value.text.clone());
                }

                statements.push(std::mem::take(&mut literals));
                assigned = None;
                depth = 0;
                is_message = false;
            }
            (word, _) => {
                name = word;

                // The name of a variable that receives a result, such as `log`, does not make a
                // message.
                let is_target =
                    script[range.end..].trim_start_matches(' ').starts_with('=') && depth == 0;
                if COMMAND_FUNCTIONS.contains(&word) {
                    is_message = false;
                } else if !is_target && is_message_function(word) {
                    is_message = true;
                }

                if !is_message
                    && !is_target
                    && let Some(text) = variables.get(word)
                {
                    literals.push(Literal {
                        text: text.clone(),
                        range,
                        contents: None,
                    });
                }
            }
        }
    }

    statements.push(literals);
    (statements, variables)
}

fn is_message_function(name: &str) -> bool {
    let name = name.to_lowercase();
    let stem = name.split('_').next().unwrap_or_default();
    MESSAGE_FUNCTIONS.contains(&stem)
}
