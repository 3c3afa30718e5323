//! An I/O error that can be passed to another process.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::io;

/// Preserves the errno of an [`io::Error`], or else its message.
#[derive(Debug, Serialize, Deserialize)]
pub enum SerialError {
    /// An error of the operating system.
    Errno(i32),
    /// Any other error.
    Message(String),
}

impl From<&io::Error> for SerialError {
    fn from(error: &io::Error) -> Self {
        match error.raw_os_error() {
            Some(code) => Self::Errno(code),
            None => Self::Message(error.to_string()),
        }
    }
}

impl From<SerialError> for io::Error {
    fn from(error: SerialError) -> Self {
        match error {
            SerialError::Errno(code) => Self::from_raw_os_error(code),
            SerialError::Message(message) => Self::other(message),
        }
    }
}

/// For `#[serde(with = "serial_error")]` on an [`io::Error`].
pub fn serialize<S: Serializer>(error: &io::Error, serializer: S) -> Result<S::Ok, S::Error> {
    SerialError::from(error).serialize(serializer)
}

/// The counterpart of [`serialize`].
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<io::Error, D::Error> {
    SerialError::deserialize(deserializer).map(io::Error::from)
}
