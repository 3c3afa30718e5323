//! Errors of the Raft store.

use hamesh_state::codec::{FormatLevel, STORED_LEVELS};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// An error while opening or writing the store.
#[derive(Clone, Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum StoreError {
    /// A system call failed.
    #[error("{}: {error}", path.display())]
    Io {
        path: PathBuf,
        error: Arc<std::io::Error>,
    },
    /// Another process holds the file lock.
    #[error("{} is in use by another process", path.display())]
    InUse { path: PathBuf },
    /// The record `key` is corrupt, so the node must not vote. The key `file` stands for the
    /// database structure.
    #[error("{} is corrupt at `{key}`: {reason}", path.display())]
    Corrupt {
        path: PathBuf,
        key: String,
        reason: String,
    },
    /// The file is intact, but has an unsupported format. It is left unchanged.
    #[error(
        "{} has format level {found}, but this binary supports {STORED_LEVELS}; \
         run the version of hamesh that wrote it, or \
         move the data directory away and run `hamesh join` to join as a new node",
        path.display()
    )]
    UnsupportedVersion { path: PathBuf, found: FormatLevel },
    /// A transaction failed. It may have reached the disk nevertheless.
    #[error("cannot write {}: {reason}", path.display())]
    WriteFailed { path: PathBuf, reason: String },
    /// The store was closed.
    #[error("{} is closed", path.display())]
    Closed { path: PathBuf },
}

impl StoreError {
    pub(super) fn corrupt(path: &Path, key: impl Into<String>, reason: impl ToString) -> Self {
        Self::Corrupt {
            path: path.to_owned(),
            key: key.into(),
            reason: reason.to_string(),
        }
    }

    pub(super) fn io(path: &Path, error: std::io::Error) -> Self {
        Self::Io {
            path: path.to_owned(),
            error: Arc::new(error),
        }
    }
}
