//! Parses the command lines of scripts as keepalived does.
//!
//! [`Scripts`] splits a command into arguments, selects the user who runs it, and checks the
//! program on this host. A script that keepalived would ignore is ignored here too, with a warning.

use super::lexer::{Statement, Word, decode_escape, with_keyword};
use crate::diagnostic::{Diagnostic, ParseContext, Span};
use crate::finding::Code;
use crate::schema::{ScriptCommand, ScriptRules};
use hamesh_trust::program::ProgramError;
use std::cell::RefCell;
use std::path::{Path, PathBuf};

/// The default user of scripts, if it exists.
const DEFAULT_USER: &str = "keepalived_script";
/// An argument that starts with one of these characters was probably meant for a shell.
const SHELL_METACHARACTERS: [char; 9] = ['|', '&', ';', '<', '>', '$', '`', '*', '('];
/// The kernel reads this many bytes of a `#!` line (execve(2)).
const INTERPRETER_LINE_LEN: usize = 256;

/// Parses the script lines of one file.
#[derive(Default)]
pub(super) struct Scripts {
    /// Whether the file has `enable_script_security`.
    security: bool,
    /// Whether the file has `set_supplementary_groups`.
    sets_groups: bool,
    /// The default user at the end of the file.
    user: Option<String>,
    /// The lines that precede a change of the default user, with the default that applies to them.
    earlier_users: Vec<LineUser>,
    /// The script lines that were parsed successfully, each with its final command line.
    accepted: RefCell<Vec<(Statement, Vec<String>)>>,
}

/// The default user at one script line.
struct LineUser {
    line: Span,
    /// `None` stands for root.
    user: Option<String>,
}

impl Scripts {
    /// Reads `script_user`, `enable_script_security` and `set_supplementary_groups`.
    pub fn new(statements: &[Statement], cx: &ParseContext) -> Self {
        let is_set = |keyword| {
            let mut lines = with_keyword(statements, "global_defs").flat_map(Statement::children);
            lines.any(|line| line.keyword() == keyword)
        };
        let user = cx
            .files
            .user_exists(DEFAULT_USER)
            .then(|| DEFAULT_USER.to_owned());
        let mut scripts = Self {
            security: is_set("enable_script_security"),
            sets_groups: is_set("set_supplementary_groups"),
            user,
            ..Self::default()
        };

        let mut is_default_used = false;
        scripts.record_default_users(statements, &mut is_default_used, cx);
        scripts
            .earlier_users
            .retain(|earlier| earlier.user != scripts.user);
        scripts
    }

    /// Walks `statements` in file order, and records the default user at each script line.
    ///
    /// keepalived assigns users while it reads the file, so `script_user` and
    /// `enable_script_security` affect only the lines below them. `is_default_used` becomes true at
    /// the first script that names no user.
    fn record_default_users(
        &mut self,
        statements: &[Statement],
        is_default_used: &mut bool,
        cx: &ParseContext,
    ) {
        for line in statements {
            match line.keyword() {
                "script_user" => self.user = parse_user(line, cx).or(self.user.take()),
                // This disables the fallback to root, unless a script above already relies on it.
                "enable_script_security" if !*is_default_used => {
                    self.user.get_or_insert(DEFAULT_USER.to_owned());
                }
                keyword if takes_user(keyword) => {
                    self.earlier_users.push(LineUser {
                        line: line.span().clone(),
                        user: self.user.clone(),
                    });

                    let names_user = line.arguments.len() > 1
                        || statements.iter().any(|sibling| sibling.keyword() == "user");
                    *is_default_used |= !names_user && !keyword.ends_with("_fifo");
                }
                _ => self.record_default_users(line.children(), is_default_used, cx),
            }
        }
    }

    /// The user of a script or FIFO on `line` that names none. `None` is the daemon's user.
    pub fn default_user(&self, line: &Statement) -> Option<String> {
        let earlier = self
            .earlier_users
            .iter()
            .find(|earlier| earlier.line == *line.span());

        match earlier {
            Some(earlier) => earlier.user.clone(),
            None => self.user.clone(),
        }
    }

    /// The lines that were accepted so far, with their arguments.
    pub fn accepted(&self) -> Vec<(Statement, Vec<String>)> {
        self.accepted.borrow().clone()
    }

    /// Parses `"COMMAND [ARGUMENT ...]" [USER [GROUP]]`, the syntax of notify scripts.
    ///
    /// Returns `None`, after a warning, if keepalived ignores the script.
    pub fn parse_notify(&self, line: &Statement, cx: &ParseContext) -> Option<ScriptCommand> {
        let user = user_spec(line.arguments.get(1..).unwrap_or_default());
        self.parse(line, user, cx)
    }

    /// Parses the `keyword` and `user` lines of a `vrrp_script` or `MISC_CHECK` block.
    ///
    /// Returns `None`, after a warning, if keepalived ignores the block.
    pub fn parse_check(
        &self,
        block: &Statement,
        keyword: &'static str,
        cx: &ParseContext,
    ) -> Option<ScriptCommand> {
        let Some(line) = with_keyword(block.children(), keyword).last() else {
            cx.warn(
                block.span(),
                format!(
                    "`{}` has no `{keyword}` and is ignored, as in keepalived",
                    block.keyword()
                ),
            );
            return None;
        };

        if let Some(extra) = line.arguments.get(1) {
            let message = format!(
                "`{}` is not passed to the script, as in keepalived",
                extra.value
            );
            cx.report(
                Diagnostic::warning(&extra.span, message)
                    .help("quote the command together with its arguments"),
            );
        }

        let user = with_keyword(block.children(), "user")
            .filter_map(|line| parse_user(line, cx))
            .last();
        self.parse(line, user, cx)
    }

    /// Parses the command in the first argument of `line`, and records it as accepted. `user`
    /// overrides the default user.
    fn parse(
        &self,
        line: &Statement,
        user: Option<String>,
        cx: &ParseContext,
    ) -> Option<ScriptCommand> {
        let word = line.arguments.first().unwrap_or(&line.head);
        let argv = line.arguments.first().and_then(|word| split(&word.value));
        let Some(argv) = argv.filter(|argv| !argv.is_empty()) else {
            let message = format!(
                "`{}` has no complete command and is ignored, as in keepalived",
                line.keyword()
            );
            return cx.reject(Diagnostic::warning(&word.span, message).help("check the quotes"));
        };

        let mut user = user.or_else(|| self.default_user(line));
        if self.sets_groups {
            user = user.as_deref().map(with_supplementary_groups);
        }
        let rules = ScriptRules::Keepalived {
            script_security: self.security,
        };
        let command = ScriptCommand {
            user,
            rules,
            ..ScriptCommand::new(effective_argv(argv, word, cx))
        };
        let command = check_on_host(command, line, cx)?;

        if command.user.is_none() {
            let help = match &self.user {
                Some(_) => "`script_user` applies only to the scripts below it, as in keepalived",
                None => "the user keepalived_script does not exist; set `script_user`",
            };
            let message = format!("`{}` runs as root", line.keyword());
            cx.report(Diagnostic::warning(line.span(), message).help(help));
        }

        self.accepted
            .borrow_mut()
            .push((line.clone(), command.argv.clone()));
        Some(command)
    }
}

/// Whether `keyword` configures a script or a FIFO.
fn takes_user(keyword: &str) -> bool {
    let is_notify = keyword.starts_with("notify") && keyword != "notify_priority_changes";
    is_notify
        || keyword.ends_with("_fifo")
        || keyword.ends_with("_fifo_script")
        || matches!(
            keyword,
            "script"
                | "misc_path"
                | "quorum_up"
                | "quorum_down"
                | "startup_script"
                | "shutdown_script"
        )
}

/// Parses a `script_user` or `user` line.
fn parse_user(line: &Statement, cx: &ParseContext) -> Option<String> {
    let warning = || {
        Diagnostic::warning(
            line.span(),
            format!("`{}` has no user name and is ignored", line.keyword()),
        )
    };
    user_spec(&line.arguments).or_else(|| cx.reject(warning()))
}

/// Converts any form of a user to `USER::[GROUP]`.
fn with_supplementary_groups(spec: &str) -> String {
    let (user, group) = spec.split_once(':').unwrap_or((spec, ""));
    format!("{user}::{}", group.trim_start_matches(':'))
}

/// Converts `USER [[:]GROUP]` to the syntax of [`hamesh_trust::program::find_user`].
pub(super) fn user_spec(words: &[Word]) -> Option<String> {
    match words {
        [] => None,
        [user] => Some(user.value.clone()),
        [user, group, ..] => Some(format!("{}:{}", user.value, group.value)),
    }
}

/// Splits a command into arguments.
///
/// The lexer has already decoded escapes once. As in keepalived, they are decoded again here.
///
/// Returns `None` if a quote is not closed.
fn split(command: &str) -> Option<Vec<String>> {
    let mut argv = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;

    let text: Vec<char> = command.chars().collect();
    let mut index = 0;
    while let Some(&c) = text.get(index) {
        index += 1;
        match (quote, c) {
            (_, '\\') => {
                let escape = decode_escape(|offset| text.get(index + offset).copied());
                word.get_or_insert_default().extend(escape.decoded);
                index += escape.length;
            }
            (Some(open), c) if c == open => quote = None,
            (None, '\'' | '"') => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            (None, c) if c.is_whitespace() => argv.extend(word.take()),
            (_, c) => word.get_or_insert_default().push(c),
        }
    }
    argv.extend(word);

    quote.is_none().then_some(argv)
}

/// Returns a command that has the same effect as `argv` has under keepalived.
///
/// keepalived executes a command directly. It uses a shell only for a command that starts with a
/// redirection, such as `</dev/tcp/127.0.0.1/80`.
fn effective_argv(mut argv: Vec<String>, word: &Word, cx: &ParseContext) -> Vec<String> {
    let is_redirection = argv[0]
        .strip_prefix('<')
        .is_some_and(|path| path.trim_start().starts_with('/'));
    if is_redirection {
        return wrap_in_shell(&argv, word, cx);
    }

    warn_about_shell_operators(&argv[1..], word, cx);

    // keepalived runs in the root directory.
    if argv[0].contains('/') && !argv[0].starts_with('/') {
        argv[0].insert(0, '/');
    }
    argv
}

/// Warns about the first of `arguments` that only a shell would interpret, such as `|` or `2>&1`.
fn warn_about_shell_operators(arguments: &[String], word: &Word, cx: &ParseContext) {
    let operator = arguments
        .iter()
        .find(|argument| is_shell_operator(argument, &word.value));
    if let Some(operator) = operator {
        let message = format!(
            "`{operator}` is passed as an argument, as in keepalived: no shell reads the command"
        );
        let help = "move the command into a script file, or use /bin/sh -c '...'";
        cx.report(Diagnostic::warning(&word.span, message).help(help));
    }
}

/// Whether a shell would treat `argument`, a part of `command`, as an operator.
///
/// Only a whole, unquoted word counts, so that `sh -c 'a | b'` and URLs cause no warning.
fn is_shell_operator(argument: &str, command: &str) -> bool {
    let without_descriptor = argument.trim_start_matches(['1', '2']);
    without_descriptor.starts_with(SHELL_METACHARACTERS)
        && command.split_whitespace().any(|word| word == argument)
}

/// Returns the shell command that runs the redirection `</PATH` in `argv`.
fn wrap_in_shell(argv: &[String], word: &Word, cx: &ParseContext) -> Vec<String> {
    let needs_bash = argv[0].contains("/dev/tcp/") || argv[0].contains("/dev/udp/");
    if needs_bash && !cx.files.canonical(Path::new("/bin/sh")).ends_with("bash") {
        let message =
            "hamesh runs this check with bash; keepalived uses /bin/sh, where it always fails";
        cx.warn(&word.span, message);
    }

    let shell = if needs_bash { "/bin/bash" } else { "/bin/sh" };
    let arguments: String = argv[1..]
        .iter()
        .map(|argument| format!(" '{argument}'"))
        .collect();
    vec![
        shell.to_owned(),
        "-c".to_owned(),
        format!("{}{arguments}", argv[0]),
    ]
}

/// Checks the user, the program and its interpreter, as keepalived does when it loads the file.
///
/// Returns `None` if keepalived ignores the script.
fn check_on_host(
    mut command: ScriptCommand,
    line: &Statement,
    cx: &ParseContext,
) -> Option<ScriptCommand> {
    let span = &line.arguments[0].span;
    let interpreter = find_program(&command, span, cx).map(|path| read_interpreter(&path, cx));

    let problem = match &interpreter {
        Ok(Interpreter::Usable) => return Some(command),
        Ok(Interpreter::Unnamed) => {
            let message =
                "the script has no `#!` line: hamesh runs it with /bin/sh and acts on a failure";
            let help = "Debian's keepalived never runs such a script and counts it as \
                        successful; add `#!/bin/sh`";
            cx.report(Diagnostic::warning(span, message).help(help));
            return Some(command);
        }
        Ok(Interpreter::Missing(path)) => format!("its interpreter {path:?} does not exist"),
        Err(error @ (ProgramError::UnknownUser(_) | ProgramError::UnknownGroup(_))) => {
            format!("{error}{}", explain_unknown_user(&command, line))
        }
        Err(error) => error.to_string(),
    };

    if cx.keeps_unusable_scripts {
        let message =
            format!("keepalived ignores this script here, but in cluster.toml it fails: {problem}");
        cx.warn(span, message);
        return Some(command);
    }

    // Sites name tracking scripts that exist only on some of their hosts.
    let code = (line.keyword() != "script").then_some(Code::IgnoredScript);
    if interpreter.is_err() {
        let mut message = format!("the script is ignored, as in keepalived: {problem}");
        if cx.is_converting {
            message += &format!("; `{command}` is left out, unless you pass --keep-scripts");
        }
        cx.report(Diagnostic::warning(span, message).with_code(code));
        return None;
    }

    // Only the interpreter is missing. keepalived keeps such a script, which therefore still adds
    // a positive weight.
    let message =
        format!("the script does not run and counts as successful, as in keepalived: {problem}");
    cx.report(Diagnostic::warning(span, message).with_code(code));
    command.argv = vec!["/bin/true".to_owned()];
    Some(command)
}

/// Locates the program. Warns if other users can change it and the rules allow that.
fn find_program(
    command: &ScriptCommand,
    span: &Span,
    cx: &ParseContext,
) -> Result<PathBuf, ProgramError> {
    let name = &command.argv[0];
    let user = command.user.as_deref();
    let find = |protect_root| cx.files.find_program(name, user, protect_root);

    // Try with `protect_root` first, to learn which part of the path is insecure.
    let insecure_part = match find(true) {
        Err(ProgramError::InsecurePath(part)) if !command.rules.protects_root() => part,
        result => return result,
    };
    let path = find(false)?;

    let part = insecure_part.display();
    let message = if cx.is_converting {
        format!(
            "cluster.toml refuses to run this script as root while other users can change {part}"
        )
    } else {
        format!("this script runs as root, although other users can change {part}")
    };
    let help = "make it owned and writable only by root, and set `enable_script_security`";
    cx.report(Diagnostic::warning(span, message).help(help));

    Ok(path)
}

/// Returns a hint to append to the error about an unknown user or group, or an empty string.
fn explain_unknown_user(command: &ScriptCommand, line: &Statement) -> &'static str {
    if command.user.as_deref() == Some(DEFAULT_USER) {
        "; with `enable_script_security`, create it or set `script_user`"
    } else if command.user == user_spec(&line.arguments[1..]) {
        "; if this is an argument, quote it together with the command"
    } else {
        ""
    }
}

/// The result of reading the `#!` line of a program.
enum Interpreter {
    /// The interpreter exists, or the program is a binary or unreadable.
    Usable,
    /// The program is a text file without a `#!` line.
    Unnamed,
    /// The named interpreter does not exist. DOS line endings are the usual cause.
    Missing(String),
}

fn read_interpreter(program: &Path, cx: &ParseContext) -> Interpreter {
    let Some(file) = cx.read_script(program, INTERPRETER_LINE_LEN) else {
        return Interpreter::Usable;
    };
    let Some(line) = file.text.strip_prefix("#!") else {
        return Interpreter::Unnamed;
    };

    let path = line
        .trim_start_matches([' ', '\t'])
        .split([' ', '\t', '\n'])
        .next()
        .unwrap_or_default();
    let absolute = Path::new("/").join(path);

    match cx
        .files
        .find_program(&absolute.to_string_lossy(), None, false)
    {
        Ok(_) => Interpreter::Usable,
        Err(_) => Interpreter::Missing(path.to_owned()),
    }
}
