//! Exit codes, and the error type of all commands.

use super::output::{PLAIN, paint};
use hamesh_process::daemon::format_check::REFUSAL_EXIT_CODE;
use hamesh_process::daemon::logging::print_fatal_error;
use hamesh_process::daemon::{DaemonError, TRANSIENT_EXIT_CODE};
use std::fmt::Display;
use std::process::ExitCode;

/// The exit code of a failed command.
///
/// These values are a stable interface. 2 is missing because clap uses it for usage errors.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum ErrorCode {
    /// Any failure without a more specific code.
    Failed = TRANSIENT_EXIT_CODE,
    /// The options contradict each other or this host. clap uses the same code.
    Usage = 2,
    /// The daemon does not run, or does not respond.
    DaemonUnreachable = 3,
    /// The command needs a quorum, which this node does not have.
    NoQuorum = 4,
    /// The user lacks a permission.
    NotPermitted = 5,
    /// A named object, such as a VIP or a node, does not exist.
    NotFound = 6,
    /// The command was refused, or the cluster has refused this node.
    Refused = REFUSAL_EXIT_CODE,
    /// The daemon cannot start until an operator intervenes (`EX_CONFIG` of sysexits.h).
    ///
    /// The systemd unit does not restart the daemon after this code or `Refused`.
    Unusable = 78,
}

impl From<ErrorCode> for ExitCode {
    fn from(code: ErrorCode) -> Self {
        Self::from(code as u8)
    }
}

/// A failed command: the message to print, and the code to exit with.
///
/// Any displayable error converts into one with [`ErrorCode::Failed`].
pub struct Failure {
    code: ErrorCode,
    message: String,
    /// Whether the message ends the daemon's log, and is therefore printed like a log line.
    from_daemon: bool,
}

impl Failure {
    pub fn new(code: ErrorCode, message: impl Display) -> Self {
        Self {
            code,
            message: format!("{message:#}"),
            from_daemon: false,
        }
    }

    pub fn refused(message: impl Display) -> Self {
        Self::new(ErrorCode::Refused, message)
    }

    /// Converts the error with which the daemon or its supervisor has stopped.
    pub fn from_daemon(error: DaemonError) -> Self {
        let code = match error {
            DaemonError::Refused(_) => ErrorCode::Refused,
            DaemonError::Unusable(_) => ErrorCode::Unusable,
            DaemonError::Transient(_) => ErrorCode::Failed,
        };
        Self {
            from_daemon: true,
            ..Self::new(code, error)
        }
    }

    /// Appends the next step as a line of its own.
    pub fn with_advice(self, advice: &str) -> Self {
        Self {
            message: format!("{}\n{advice}", self.message),
            ..self
        }
    }

    pub fn code(&self) -> ErrorCode {
        self.code
    }

    pub fn message(&self) -> &str {
        &self.message
    }

    pub fn into_message(self) -> String {
        self.message
    }

    /// Prints the message, and returns the exit code.
    pub fn report(self) -> ExitCode {
        self.print();
        self.code.into()
    }

    /// Prints the message. It can quote an untrusted daemon, so it loses its control characters.
    pub fn print(&self) {
        let message = paint(PLAIN, format!("hamesh: {}", self.message));
        if self.from_daemon {
            print_fatal_error(&message);
        } else {
            eprintln!("{message}");
        }
    }
}

impl<E: Display> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::new(ErrorCode::Failed, error)
    }
}
