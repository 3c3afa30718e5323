//! Recognises the commands that act on the keepalived daemon.
//!
//! [`classify`] examines one command, whose variables have already been expanded.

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
/// The names of keepalived's PID files.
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
    /// Makes keepalived write its state to a file.
    Dump,
    /// Finds keepalived's process, or tests whether it runs.
    Test,
    /// Any of the above, chosen by a variable.
    Computed,
}

/// A command that acts on keepalived.
#[derive(Clone, Copy)]
pub(super) struct Classification {
    pub operation: Operation,
    /// False if the command has a further effect or meaning, which a replacement of the whole
    /// command would lose.
    pub is_replaceable: bool,
}

impl Classification {
    /// A command that can be replaced as a whole.
    pub fn replaceable(operation: Operation) -> Self {
        Self {
            operation,
            is_replaceable: true,
        }
    }

    /// A command that does more than `operation`, so that the operator must adapt it.
    pub fn irreplaceable(operation: Operation) -> Self {
        Self {
            operation,
            is_replaceable: false,
        }
    }
}

/// Returns the effect of a command on keepalived, or `None` if it has none.
///
/// `has_pids` is true if the arguments or the input contain keepalived's process IDs.
pub(super) fn classify(
    program: &str,
    arguments: &[&str],
    has_pids: bool,
) -> Option<Classification> {
    let operands = operands(arguments);

    // A command that names hamesh has already been adapted.
    if operands.contains(&"hamesh") || operands.contains(&"hamesh.service") {
        return None;
    }

    let names_daemon = operands.iter().any(|operand| matches_daemon(operand));
    let has_pid_file = arguments.iter().any(|argument| is_pid_file(argument));

    match file_name(program) {
        name if SERVICE_MANAGERS.contains(&name) => {
            classify_service_command(name, &operands, arguments)
        }
        // An init script, such as /etc/init.d/keepalived.
        "keepalived" if is_service_manager(program) => {
            parse_verb(operands.first()?, arguments).map(Classification::replaceable)
        }
        "keepalived" if program == "keepalived" || program.ends_with("bin/keepalived") => {
            starts_daemon(arguments).then_some(Classification::replaceable(Operation::Start))
        }
        "kill" if has_pids => Some(Classification::replaceable(parse_signal(arguments))),
        "killall" | "pkill" | "killproc" if has_pid_file || names_daemon => Some(Classification {
            operation: parse_signal(arguments),
            is_replaceable: operands.len() <= 1,
        }),
        "start-stop-daemon" if has_pid_file || any_is_daemon(arguments) => {
            let operation = if arguments.contains(&"--start") || arguments.contains(&"-S") {
                Operation::Start
            } else {
                parse_signal(arguments)
            };
            Some(Classification::replaceable(operation))
        }
        "pidof" | "pgrep" | "ps" if names_daemon => Some(Classification {
            operation: Operation::Test,
            is_replaceable: operands.len() == 1,
        }),
        "ps" if has_pids => Some(Classification::replaceable(Operation::Test)),
        "cat" | "head" | "pgrep" | "test" | "[" | "[[" if has_pid_file => {
            Some(Classification::irreplaceable(Operation::Test))
        }
        _ => None,
    }
}

/// Whether the `keepalived` program starts the daemon with these arguments.
fn starts_daemon(arguments: &[&str]) -> bool {
    let is_query = |argument: &&str| {
        QUERY_OPTIONS
            .iter()
            .any(|option| argument.starts_with(option))
    };

    // keepalived takes only options, so "keepalived is down" is a message and not a command.
    let is_message = arguments
        .first()
        .is_some_and(|argument| !argument.starts_with('-'));
    !is_message && !arguments.iter().any(is_query)
}

/// Classifies a command of `manager`, one of the [`SERVICE_MANAGERS`].
fn classify_service_command(
    manager: &str,
    operands: &[&str],
    arguments: &[&str],
) -> Option<Classification> {
    let is_container = manager.starts_with("docker") || manager == "podman";
    let is_target =
        |operand: &&str| is_daemon(operand) || (is_container && operand.contains("keepalived"));
    if !operands.iter().any(is_target) {
        return None;
    }

    // A literal verb takes precedence over a variable.
    let (verb_index, operation) = operands
        .iter()
        .enumerate()
        .filter_map(|(index, verb)| Some((index, parse_verb(verb, arguments)?)))
        .min_by_key(|(_, operation)| *operation == Operation::Computed)?;

    // `docker exec` and `systemctl -H` act on another system, where the replacement has no effect.
    let runs_inside = is_container
        && operands[..verb_index]
            .iter()
            .any(|operand| matches!(*operand, "exec" | "run"));
    let is_local = !runs_inside && !arguments.contains(&"-H");

    let has_only_verb_and_target = operands.len() == 2;
    Some(Classification {
        operation,
        is_replaceable: has_only_verb_and_target && is_local,
    })
}

/// Guesses the effect of a shell function from its name and arguments, as in
/// `stop_service keepalived`.
pub(super) fn classify_function(name: &str, arguments: &[&str]) -> Option<Operation> {
    if !any_is_daemon(arguments) {
        return None;
    }

    let words = name.split(['_', '-']).chain(arguments.iter().copied());
    words
        .filter_map(|word| parse_verb(word, arguments))
        .find(|operation| *operation != Operation::Computed)
}

/// Whether `program` is one of the [`SERVICE_MANAGERS`] or an init script.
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

/// Returns the last component of `path`, or all of it if it has none.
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

fn any_is_daemon(names: &[&str]) -> bool {
    names.iter().any(|name| is_daemon(name))
}

/// Whether a pattern of `pkill` or `grep`, such as `[k]eepalived` or `keepalived -D`, selects the
/// daemon.
fn matches_daemon(pattern: &str) -> bool {
    let plain = pattern.replace(['[', ']', '^', '$', '*', '\\'], "");
    let mut names = plain
        .split('|')
        .filter_map(|alternative| alternative.split_whitespace().next());

    let is_abbreviation = |name: &str| name.starts_with("keep") && "keepalived".starts_with(name);
    names.any(|name| is_daemon(name) || is_abbreviation(name))
}

/// Returns the arguments that are neither options, nor the values of common options, nor signals.
fn operands<'a>(arguments: &[&'a str]) -> Vec<&'a str> {
    let mut operands = Vec::new();
    let mut is_option_value = false;

    for &argument in arguments {
        if !is_option_value && !argument.starts_with('-') && !is_signal_name(argument) {
            operands.push(argument);
        }
        is_option_value = matches!(argument, "-u" | "-U" | "--signal" | "--kill-who");
    }

    operands
}

/// Whether `word` looks like `TERM`, `USR1` or a number.
fn is_signal_name(word: &str) -> bool {
    word.chars()
        .all(|c| c.is_ascii_uppercase() || c.is_ascii_digit())
}

/// Returns the effect of a service manager's `verb`, or `None` if the word is not a known verb.
fn parse_verb(verb: &str, arguments: &[&str]) -> Option<Operation> {
    let has_now_option = arguments.contains(&"--now");
    Some(match verb {
        "stop" | "force-stop" | "down" | "rm" => Operation::Stop,
        "disable" | "mask" if has_now_option => Operation::Stop,
        "kill" => parse_signal(arguments),
        "start" | "up" => Operation::Start,
        "enable" if has_now_option => Operation::Start,
        "restart" | "try-restart" | "condrestart" => Operation::Restart,
        "reload" | "force-reload" | "reload-or-restart" | "try-reload-or-restart" => {
            Operation::Reload
        }
        "status" | "is-active" | "show" | "pid" => Operation::Test,
        _ if verb.starts_with('$') => Operation::Computed,
        _ => return None,
    })
}

/// Returns the effect of the signal in the arguments of `kill` or a similar program.
///
/// The default signal, and any other that is not listed in [`signal_effect`], stops keepalived.
fn parse_signal(arguments: &[&str]) -> Operation {
    let mut previous = "";
    for &argument in arguments {
        // A bare name or number is a signal only after an option that takes one.
        let may_be_signal =
            argument.starts_with('-') || matches!(previous, "-s" | "-n" | "--signal");
        if may_be_signal && let Some(operation) = signal_effect(argument) {
            return operation;
        }
        previous = argument;
    }

    Operation::Stop
}

/// Returns the effect of an argument such as `-HUP`, if it is a signal that keepalived survives.
fn signal_effect(argument: &str) -> Option<Operation> {
    let name = argument
        .trim_start_matches("--signal=")
        .trim_start_matches('-')
        .to_uppercase();

    match name.trim_start_matches("SIG") {
        "0" => Some(Operation::Test),
        "1" | "HUP" => Some(Operation::Reload),
        "10" | "12" | "USR1" | "USR2" => Some(Operation::Dump),
        // `$(keepalived --signum=NAME)` prints the number of the signal with that function.
        _ if name.contains("SIGNUM=RELOAD") => Some(Operation::Reload),
        _ if name.contains("SIGNUM=") && !name.contains("STOP") => Some(Operation::Dump),
        _ if name.contains("RTMIN") => Some(Operation::Dump),
        _ => None,
    }
}
