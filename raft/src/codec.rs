//! The encoding of network messages and disk records: a version byte, then bincode with variable-length integers.
//!
//! bincode identifies fields and variants by position. Builds with the same [`VERSION`] must interoperate, so:
//! - Never change the fields of an encoded struct. Add enum variants only at the end.
//! - Older builds reject a new variant as malformed. A request can be retried on another node, but every voter must
//!   decode every [`Command`](crate::command::Command). Propose a new command only once all members support it.
//! - Any other change, including a change to the effect of a command, needs a new version. Different versions reject
//!   each other's messages and files, so that upgrade requires stopping the whole cluster.

use bincode::{DefaultOptions, ErrorKind, Options};
use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;

/// The only format version that this build reads and writes.
pub const VERSION: u8 = 6;

/// An error from [`decode`].
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum DecodeError {
    #[error("empty input")]
    Empty,
    #[error("unsupported format version {found}, expected {VERSION}")]
    Version { found: u8 },
    #[error("input of {length} bytes, or a length prefix in it, exceeds the limit of {limit}")]
    TooLong { length: usize, limit: usize },
    #[error("malformed: {0}")]
    Malformed(Box<ErrorKind>),
}

/// Encodes `value`.
///
/// # Panics
/// If the `Serialize` implementation of `T` fails or produces a sequence of unknown length.
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Vec<u8> {
    let mut bytes = vec![VERSION];
    DefaultOptions::new().serialize_into(&mut bytes, value).expect("the type is serializable with bincode");
    bytes
}

/// Decodes exactly one `T` from at most `limit` bytes.
///
/// The input may be untrusted: a forged length prefix does not cause a large allocation.
pub fn decode<T: DeserializeOwned>(bytes: &[u8], limit: usize) -> Result<T, DecodeError> {
    let (&found, body) = bytes.split_first().ok_or(DecodeError::Empty)?;
    if found != VERSION {
        return Err(DecodeError::Version { found });
    }
    let length = bytes.len();
    if length > limit {
        return Err(DecodeError::TooLong { length, limit });
    }
    let options = DefaultOptions::new().with_limit(body.len() as u64).reject_trailing_bytes();
    options.deserialize(body).map_err(|error| {
        let is_too_long = matches!(*error, ErrorKind::SizeLimit);
        if is_too_long { DecodeError::TooLong { length, limit } } else { DecodeError::Malformed(error) }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Command, Family, GateId, GroupDefinition, SessionId};
    use proptest::prelude::*;

    type Nested = (String, Vec<(u64, Option<Vec<u8>>)>);

    fn sample() -> Command {
        Command::DeclareCandidacy {
            sid: SessionId(7),
            group: "web".into(),
            definition: GroupDefinition { family: Family::V4, vrid: 51, addresses: vec![[203, 0, 113, 10].into()] },
            priority: 200,
            preempt: true,
        }
    }

    #[test]
    fn values_round_trip() {
        let bytes = encode(&sample());
        assert_eq!(bytes[0], VERSION);
        assert_eq!(decode::<Command>(&bytes, bytes.len()).unwrap(), sample());
        let widest = GateId(u128::MAX);
        assert_eq!(decode::<GateId>(&encode(&widest), 64).unwrap(), widest);
    }

    #[test]
    fn version_mismatch_is_reported() {
        let mut bytes = encode(&sample());
        bytes[0] = 9;
        assert!(matches!(decode::<Command>(&bytes, 1024), Err(DecodeError::Version { found: 9 })));
        assert!(matches!(decode::<Command>(&[], 1024), Err(DecodeError::Empty)));
    }

    #[test]
    fn trailing_or_missing_byte_is_rejected() {
        let mut bytes = encode(&sample());
        bytes.push(0);
        let error = decode::<Command>(&bytes, 1024).unwrap_err();
        assert!(error.to_string().contains("remaining"), "{error}");
        bytes.truncate(bytes.len() - 2);
        assert!(decode::<Command>(&bytes, 1024).is_err());
    }

    #[test]
    fn huge_length_prefix_is_rejected_without_allocating() {
        let mut bytes = vec![VERSION, 253]; // 253: eight bytes of length follow
        bytes.extend((1u64 << 40).to_le_bytes());
        for error in [decode::<String>(&bytes, 1024).unwrap_err(), decode::<Vec<u8>>(&bytes, 1024).unwrap_err()] {
            assert!(matches!(error, DecodeError::TooLong { .. } | DecodeError::Malformed(_)), "{error}");
        }
    }

    #[test]
    fn input_over_limit_is_rejected() {
        let bytes = encode(&"x".repeat(100));
        let error = decode::<String>(&bytes, 50).unwrap_err();
        assert!(matches!(error, DecodeError::TooLong { length: 102, limit: 50 }), "{error}");
    }

    proptest! {
        #[test]
        fn arbitrary_input_does_not_panic(mut bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            if let Some(first) = bytes.first_mut() {
                *first = VERSION;
            }
            if let Ok(value) = decode::<Nested>(&bytes, 1024) {
                prop_assert_eq!(decode::<Nested>(&encode(&value), 1024).unwrap(), value);
            }
        }
    }
}
