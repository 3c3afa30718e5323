//! Script command lines and their users. hamesh runs scripts without a shell.

use super::lexer::{Statement, Word, decode_escape};
use crate::config::diagnostic::{Diagnostic, ParseContext};
use crate::config::schema::ScriptCommand;

const SHELL_METACHARACTERS: [char; 9] = ['|', '&', ';', '<', '>', '$', '`', '*', '('];

/// Parses `"COMMAND [ARGUMENT ...]" [USER [GROUP]]`, the syntax of notify scripts.
pub(super) fn parse_with_user(
    line: &Statement,
    default_user: Option<&str>,
    cx: &ParseContext,
) -> Option<ScriptCommand> {
    let argv = split_first_argument(line, cx)?;
    let user = user_spec(&line.arguments[1..]).or_else(|| default_user.map(str::to_owned));
    if user.is_none() {
        let warning = Diagnostic::warning(line.span(), format!("`{}` runs as the daemon's user", line.keyword()));
        cx.report(warning.help("the user keepalived_script does not exist; set `script_user`"));
    }
    Some(ScriptCommand { argv, user })
}

/// Parses `"COMMAND [ARGUMENT ...]"`, the syntax of `script` and `misc_path`.
pub(super) fn parse_argv(line: &Statement, cx: &ParseContext) -> Option<Vec<String>> {
    if let Some(extra) = line.arguments.get(1) {
        let message = format!("`{}` is not passed to the script, as in keepalived", extra.value);
        cx.report(Diagnostic::warning(&extra.span, message).help("quote the command together with its arguments"));
    }
    split_first_argument(line, cx)
}

/// Parses a `script_user` or `user` line.
pub(super) fn parse_user(line: &Statement, cx: &ParseContext) -> Option<String> {
    user_spec(&line.arguments).or_else(|| cx.fail(line.span(), format!("`{}` needs a user name", line.keyword())))
}

/// Converts `USER [GROUP]` to `USER[:GROUP]`.
pub(super) fn user_spec(words: &[Word]) -> Option<String> {
    match words {
        [] => None,
        [user] => Some(user.value.clone()),
        [user, group, ..] => Some(format!("{}:{}", user.value, group.value)),
    }
}

fn split_first_argument(line: &Statement, cx: &ParseContext) -> Option<Vec<String>> {
    let command = line.arguments.first();
    let argv = command.map_or(Some(Vec::new()), |command| split(command, cx))?;
    if argv.is_empty() {
        return cx.fail(&command.unwrap_or(&line.head).span, format!("`{}` needs a command", line.keyword()));
    }
    Some(argv)
}

/// Splits a command into arguments. As in keepalived, escapes are decoded a second time, after the lexer's pass.
fn split(command: &Word, cx: &ParseContext) -> Option<Vec<String>> {
    let (mut argv, mut word, mut quote) = (Vec::new(), None::<String>, None);
    let text: Vec<char> = command.value.chars().collect();
    let mut index = 0;
    while let Some(&c) = text.get(index) {
        index += 1;
        match (quote, c) {
            (_, '\\') => {
                let (decoded, length) = decode_escape(|offset| text.get(index + offset).copied());
                word.get_or_insert_default().extend(decoded);
                index += length;
            }
            (Some(open), c) if c == open => quote = None,
            (None, '\'' | '"') => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            (None, c) if c.is_whitespace() => argv.extend(word.take()),
            // Inside a word these characters are literal, for example in a URL.
            (None, c) if SHELL_METACHARACTERS.contains(&c) && word.is_none() => {
                let error =
                    Diagnostic::error(&command.span, format!("`{c}` needs a shell, but scripts run without one"));
                return cx.reject(error.help("move the command into a script file, or use /bin/sh -c '...'"));
            }
            (_, c) => word.get_or_insert_default().push(c),
        }
    }
    if quote.is_some() {
        return cx.fail(&command.span, "unclosed quote in the command");
    }
    argv.extend(word);
    Some(argv)
}
