//! Distinguishes a failed server from an attempt that could not run.

use std::fmt::Display;
use std::io;
use std::time::Duration;

/// The reason why an attempt did not succeed. The text appears in the status output.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum CheckError {
    /// The server has answered, but did not pass the check. Also any failure of a local check.
    #[error("{0}")]
    Failed(String),
    /// A connection or a datagram timed out, or a route, a firewall or an ICMP error rejected the packets.
    #[error("{0}")]
    Unreachable(String),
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

    /// Attributes the timeout of a datagram to the network path.
    pub(super) fn into_unreachable(self) -> Self {
        Self::Unreachable(self.to_string())
    }

    /// Attributes an error on an established connection to the server.
    pub(super) fn after_connect(self) -> Self {
        match self {
            Self::Unreachable(reason) => Self::Failed(reason),
            Self::Failed(_) | Self::Skipped(_) => self,
        }
    }

    pub(super) fn skipped(cause: impl Display) -> Self {
        Self::Skipped(format!("check skipped: {cause}"))
    }
}

/// Classifies the error of a socket. Common errors are displayed without their errno.
impl From<io::Error> for CheckError {
    fn from(error: io::Error) -> Self {
        use libc::{EACCES, EADDRINUSE, EADDRNOTAVAIL, EHOSTDOWN, EINVAL, EPERM, ETIMEDOUT};

        match error.raw_os_error() {
            Some(libc::ECONNREFUSED | libc::ECONNRESET) => Self::failed(error.kind()),
            Some(libc::EHOSTUNREACH | libc::ENETUNREACH) => {
                Self::Unreachable(error.kind().to_string())
            }
            // A blackhole route causes EINVAL, and this host's firewall EPERM.
            Some(EACCES | EHOSTDOWN | EINVAL | EPERM | ETIMEDOUT) => {
                Self::Unreachable(error.to_string())
            }
            Some(EADDRINUSE | EADDRNOTAVAIL) => Self::skipped(error),
            _ if is_exhaustion(&error) => Self::skipped(error),
            _ => Self::failed(error),
        }
    }
}

/// Whether this host has run out of descriptors, memory, neighbour entries or epoll watches.
pub(super) fn is_exhaustion(error: &io::Error) -> bool {
    use libc::{EMFILE, ENFILE, ENOBUFS, ENOMEM, ENOSPC};
    matches!(
        error.raw_os_error(),
        Some(EMFILE | ENFILE | ENOBUFS | ENOMEM | ENOSPC)
    )
}
