//! Recognises the commands that act on the keepalived daemon.

use std::path::Path;

/// Programs that take a verb and the name of a service or container, in either order.
const SERVICE_MANAGERS: [&str; 12] = [
    "systemctl",
    "service",
    "invoke-rc.d",
    "rc-service",
    "initctl",
    "supervisorctl",
    "monit",
    "sv",
    "snap",
    "docker",
    "docker-compose",
    "podman",
];
const PID_FILES: [&str; 4] = [
    "keepalived.pid",
    "vrrp.pid",
    "keepalived_vrrp.pid",
    "keepalived-vrrp.pid",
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

/// The effect of a command on keepalived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    Stop,
    Start,
    Restart,
    Reload,
    /// Makes it write its state to a file.
    Dump,
    /// Finds its process, or tests whether it runs.
    Test,
    /// Any of the above, chosen by a variable.
    Computed,
}

/// A command that acts on keepalived.
#[derive(Clone, Copy)]
pub(super) struct Match {
    pub operation: Operation,
    /// False if the command has a further effect or meaning, which a replacement of the whole
    /// command would lose.
    pub is_replaceable: bool,
}

/// Classifies a command. `has_pids` is true if its arguments or its input contain keepalived's
/// process IDs.
pub(super) fn classify(program: &str, arguments: &[&str], has_pids: bool) -> Option<Match> {
    let operands: Vec<_> = operands(arguments).collect();
    // The author has already adapted the command.
    if operands
        .iter()
        .any(|operand| matches!(*operand, "hamesh" | "hamesh.service"))
    {
        return None;
    }

    let names_daemon = operands.iter().any(|operand| matches_daemon(operand));
    let has_pid_file = arguments.iter().any(|argument| is_pid_file(argument));
    let found = |operation, is_replaceable| {
        Some(Match {
            operation,
            is_replaceable,
        })
    };

    match file_name(program) {
        name if SERVICE_MANAGERS.contains(&name) => {
            classify_service_command(name, &operands, arguments)
        }
        "keepalived" if is_service_manager(program) => {
            found(parse_verb(operands.first()?, arguments)?, true)
        }
        "keepalived" if program == "keepalived" || program.ends_with("bin/keepalived") => {
            let is_query = arguments.iter().any(|argument| {
                QUERY_OPTIONS
                    .iter()
                    .any(|option| argument.starts_with(option))
            });
            let is_sentence = arguments
                .first()
                .is_some_and(|argument| !argument.starts_with('-'));
            if is_query || is_sentence {
                return None;
            }

            found(Operation::Start, true)
        }
        "kill" if has_pids => found(parse_signal(arguments), true),
        "killall" | "pkill" | "killproc" if has_pid_file || names_daemon => {
            found(parse_signal(arguments), operands.len() <= 1)
        }
        "start-stop-daemon"
            if has_pid_file || arguments.iter().any(|argument| is_daemon(argument)) =>
        {
            let starts = arguments
                .iter()
                .any(|argument| matches!(*argument, "--start" | "-S"));
            let operation = if starts {
                Operation::Start
            } else {
                parse_signal(arguments)
            };
            found(operation, true)
        }
        "pidof" | "pgrep" | "ps" if names_daemon => found(Operation::Test, operands.len() == 1),
        "ps" if has_pids => found(Operation::Test, true),
        "cat" | "head" | "pgrep" | "test" | "[" | "[[" if has_pid_file => {
            found(Operation::Test, false)
        }
        _ => None,
    }
}

/// Classifies a command of `manager`, one of the [`SERVICE_MANAGERS`].
fn classify_service_command(manager: &str, operands: &[&str], arguments: &[&str]) -> Option<Match> {
    let is_container = manager.starts_with("docker") || manager == "podman";
    let is_target =
        |operand: &&str| is_daemon(operand) || is_container && operand.contains("keepalived");
    if !operands.iter().any(is_target) {
        return None;
    }

    // A literal verb takes precedence over a variable.
    let (verb_index, operation) = operands
        .iter()
        .enumerate()
        .filter_map(|(index, verb)| Some((index, parse_verb(verb, arguments)?)))
        .min_by_key(|(_, operation)| *operation == Operation::Computed)?;

    let runs_inside = is_container
        && operands[..verb_index]
            .iter()
            .any(|operand| matches!(*operand, "exec" | "run"));
    let is_local = !runs_inside && !arguments.contains(&"-H");

    Some(Match {
        operation,
        is_replaceable: operands.len() == 2 && is_local,
    })
}

/// Guesses the effect of a shell function from its name and arguments, as in
/// `stop_service keepalived`.
pub(super) fn classify_function(name: &str, arguments: &[&str]) -> Option<Operation> {
    if !arguments.iter().any(|argument| is_daemon(argument)) {
        return None;
    }

    let words = name.split(['_', '-']).chain(arguments.iter().copied());
    words
        .filter_map(|word| parse_verb(word, arguments))
        .find(|operation| *operation != Operation::Computed)
}

/// Whether `program` belongs to the init system. Its source is not the operator's to change.
pub(super) fn is_service_manager(program: &str) -> bool {
    SERVICE_MANAGERS.contains(&file_name(program))
        || program.contains("init.d/")
        || program.contains("rc.d/")
}

/// Whether a command selects keepalived from a list of processes, as in `ps ax | grep keepalived`.
pub(super) fn selects_daemon(program: &str, arguments: &[&str]) -> bool {
    match file_name(program) {
        "grep" | "egrep" | "fgrep" => {
            let is_inverted = arguments
                .iter()
                .any(|argument| argument.starts_with('-') && argument.contains('v'));
            !is_inverted && arguments.iter().any(|argument| matches_daemon(argument))
        }
        "awk" => arguments
            .iter()
            .any(|argument| argument.split('/').skip(1).any(matches_daemon)),
        _ => false,
    }
}

pub(super) fn file_name(path: &str) -> &str {
    Path::new(path)
        .file_name()
        .and_then(|name| name.to_str())
        .unwrap_or(path)
}

pub(super) fn is_pid_file(path: &str) -> bool {
    PID_FILES.contains(&file_name(path))
}

/// Whether `name` is keepalived's program or service.
pub(super) fn is_daemon(name: &str) -> bool {
    let mut parts = file_name(name)
        .trim_start_matches("snap.")
        .trim_end_matches('*')
        .split(['.', '@']);
    parts.next() == Some("keepalived")
        && matches!(parts.next_back(), None | Some("service" | "daemon"))
}

/// Whether a pattern of `pkill` or `grep`, such as `[k]eepalived` or `keepalived -D`, selects the
/// daemon.
fn matches_daemon(pattern: &str) -> bool {
    let plain = pattern.replace(['[', ']', '^', '$', '*', '\\'], "");
    let mut names = plain
        .split('|')
        .filter_map(|alternative| alternative.split_whitespace().next());
    names.any(|name| is_daemon(name) || name.starts_with("keep") && "keepalived".starts_with(name))
}

/// The arguments that are neither options nor the values of common options.
fn operands<'a>(arguments: &[&'a str]) -> impl Iterator<Item = &'a str> {
    let mut is_value = false;
    arguments.iter().copied().filter(move |argument| {
        let is_operand = !is_value && !argument.starts_with('-');
        is_value = matches!(*argument, "-u" | "-U" | "--signal" | "--kill-who");
        is_operand && !is_signal_name(argument)
    })
}

fn is_signal_name(word: &str) -> bool {
    word.chars()
        .all(|c| c.is_ascii_uppercase() || c.is_ascii_digit())
}

fn parse_verb(verb: &str, arguments: &[&str]) -> Option<Operation> {
    let now = arguments.contains(&"--now");
    Some(match verb {
        "stop" | "force-stop" | "down" | "rm" => Operation::Stop,
        "disable" | "mask" if now => Operation::Stop,
        "kill" => parse_signal(arguments),
        "start" | "up" => Operation::Start,
        "enable" if now => Operation::Start,
        "restart" | "try-restart" | "condrestart" => Operation::Restart,
        "reload" | "force-reload" | "reload-or-restart" | "try-reload-or-restart" => {
            Operation::Reload
        }
        "status" | "is-active" | "show" | "pid" => Operation::Test,
        _ if verb.starts_with('$') => Operation::Computed,
        _ => return None,
    })
}

/// The effect of the signal in the arguments of `kill` or a similar program. The default is
/// SIGTERM.
fn parse_signal(arguments: &[&str]) -> Operation {
    let parse = |argument: &&str| {
        let name = argument
            .trim_start_matches("--signal=")
            .trim_start_matches('-')
            .to_uppercase();
        match name.trim_start_matches("SIG") {
            "0" => Some(Operation::Test),
            "1" | "HUP" => Some(Operation::Reload),
            "10" | "12" | "USR1" | "USR2" => Some(Operation::Dump),
            _ if name.contains("SIGNUM=RELOAD") => Some(Operation::Reload),
            _ if name.contains("SIGNUM=") && !name.contains("STOP") || name.contains("RTMIN") => {
                Some(Operation::Dump)
            }
            _ => None,
        }
    };

    // A bare number is a signal only after an option that takes one.
    let previous = std::iter::once(&"").chain(arguments);
    let candidates = arguments.iter().zip(previous);
    candidates
        .filter(|(argument, previous)| {
            argument.starts_with('-') || matches!(**previous, "-s" | "-n" | "--signal")
        })
        .find_map(|(argument, _)| parse(argument))
        .unwrap_or(Operation::Stop)
}
