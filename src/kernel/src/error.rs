//! The error type of netlink and sysctl operations.

use std::{fmt, io};

/// A failed operation and its cause, displayed as `add 10.0.0.1/24 to eth0: No such device`.
#[derive(Debug, thiserror::Error)]
#[error("{operation}: {source}")]
pub struct KernelError {
    operation: String,
    source: io::Error,
}

impl KernelError {
    pub(super) fn new(operation: impl fmt::Display, source: impl Into<io::Error>) -> Self {
        Self {
            operation: operation.to_string(),
            source: source.into(),
        }
    }

    /// The kind of the underlying I/O error.
    pub fn kind(&self) -> io::ErrorKind {
        self.source.kind()
    }

    pub(super) fn errno(&self) -> Option<i32> {
        self.source.raw_os_error()
    }

    /// Treats the error as success if its errno is one of `codes`.
    pub(super) fn ignore(self, codes: &[i32]) -> Result<(), Self> {
        if self.errno().is_some_and(|code| codes.contains(&code)) {
            Ok(())
        } else {
            Err(self)
        }
    }
}
