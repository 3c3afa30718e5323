//! Exit codes, and the error type of all commands.

use crate::process::daemon::DaemonError;
use crate::process::daemon::logging::print_fatal_error;
use std::fmt::Display;
use std::process::ExitCode;

/// These values are a stable interface. clap exits with 2 on a usage error.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ErrorCode {
    Failed = 1,
    DaemonUnreachable = 3,
    NoQuorum = 4,
    NotPermitted = 5,
    NotFound = 6,
    Refused = 7,
    /// `EX_CONFIG` of sysexits.h. The systemd unit does not restart the daemon after this code or
    /// `Refused`.
    Unusable = 78,
}

impl From<ErrorCode> for ExitCode {
    fn from(code: ErrorCode) -> Self {
        Self::from(code as u8)
    }
}

pub struct Failure {
    code: ErrorCode,
    message: String,
    /// The message is the last line of the daemon's log.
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

    pub fn into_message(self) -> String {
        self.message
    }

    pub fn report(self) -> ExitCode {
        let message = format!("hamesh: {}", self.message);
        if self.from_daemon {
            print_fatal_error(&message);
        } else {
            eprintln!("{message}");
        }
        self.code.into()
    }
}

impl<E: Display> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::new(ErrorCode::Failed, error)
    }
}
