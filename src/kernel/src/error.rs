//! The error type of netlink and sysctl operations.

use std::{fmt, io};

/// A failed operation and its cause, displayed as `add 10.0.0.1/24 to eth0: No such device`.
#[derive(Debug, thiserror::Error)]
#[error("{operation}: {cause}")]
pub struct KernelError {
    operation: String,
    cause: io::Error,
}

impl KernelError {
    pub(super) fn new(operation: impl fmt::Display, cause: impl Into<io::Error>) -> Self {
        Self {
            operation: operation.to_string(),
            cause: cause.into(),
        }
    }

    /// The kind of the underlying I/O error.
    pub fn kind(&self) -> io::ErrorKind {
        self.cause.kind()
    }

    pub(super) fn errno(&self) -> Option<i32> {
        self.cause.raw_os_error()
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::error::Error;

    #[test]
    fn chain_of_causes_has_the_cause_once() {
        let error = KernelError::new(
            "add 10.0.0.1/24 to eth0",
            io::Error::other("No such device"),
        );
        assert_eq!(error.to_string(), "add 10.0.0.1/24 to eth0: No such device");
        assert!(error.source().is_none());
    }
}
