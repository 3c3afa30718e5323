//! Distinguishes a failed server from a probe that could not run.

use std::fmt::Display;
use std::io::{self, ErrorKind};

/// The reason why a probe did not succeed. The text appears in the status output.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProbeError {
    /// The server or the network path failed.
    #[error("{0}")]
    Failed(String),
    /// A local problem prevented the probe.
    #[error("{0}")]
    Skipped(String),
}

impl ProbeError {
    pub(super) fn failed(reason: impl Display) -> Self {
        Self::Failed(reason.to_string())
    }

    pub(super) fn skipped(cause: impl Display) -> Self {
        Self::Skipped(format!("check skipped: {cause}"))
    }
}

/// Common network errors are displayed without their errno.
impl From<io::Error> for ProbeError {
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
