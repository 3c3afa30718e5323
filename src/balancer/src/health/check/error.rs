//! Distinguishes a failed server from an attempt that could not run.

use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::time::Duration;

/// The reason why an attempt did not succeed. The text appears in the status output.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum CheckError {
    /// The server or the network path failed.
    #[error("{0}")]
    Failed(String),
    /// A local problem prevented the attempt.
    #[error("{0}")]
    Skipped(String),
}

impl CheckError {
    pub(super) fn failed(reason: impl Display) -> Self {
        Self::Failed(reason.to_string())
    }

    pub(super) fn timed_out(limit: Duration) -> Self {
        Self::Failed(format!("no response within {limit:?}"))
    }

    pub(super) fn skipped(cause: impl Display) -> Self {
        Self::Skipped(format!("check skipped: {cause}"))
    }
}

/// Common network errors are displayed without their errno.
impl From<io::Error> for CheckError {
    fn from(error: io::Error) -> Self {
        use ErrorKind::{ConnectionRefused, ConnectionReset, HostUnreachable, NetworkUnreachable};
        let common = matches!(
            error.kind(),
            ConnectionRefused | ConnectionReset | HostUnreachable | NetworkUnreachable
        );
        if common {
            Self::failed(error.kind())
        } else {
            Self::failed(error)
        }
    }
}
