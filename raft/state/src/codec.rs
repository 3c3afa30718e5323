//! The encoding of network messages and disk records: a version byte, then bincode with
//! variable-length integers.
//!
//! Each [`Format`] has its own versions. A version is named after the *format level* that
//! introduced it, so a level selects one version of every format. Two nodes communicate at the
//! highest level that both support. Files are written at the level of the cluster, which only
//! [`RaiseFormatLevel`](crate::command::Command::RaiseFormatLevel) changes.
//!
//! bincode identifies fields and variants by position. Every addition to an encoded type therefore
//! needs a new level and a [`Since`] attribute. `tests/formats/README.md` has the procedure.
//!
//! Data that never reaches another build has no version byte; see [`encode_unversioned`].
//!
//! Only this module uses bincode, and its interface has none of bincode's types, so that the
//! encoding can be replaced.

use bincode::{DefaultOptions, ErrorKind, Options};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::cell::Cell;
use std::fmt;
use thiserror::Error;

/// Selects one version of each [`Format`].
pub type FormatLevel = u8;

/// The level of a cluster that has never raised it.
pub const FIRST_LEVEL: FormatLevel = 1;

/// From this level on, a forced recovery suspends the tie-breaker instead of removing it.
pub const SUSPENSION_LEVEL: FormatLevel = 2;

/// The level of [`Revoke`](crate::command::Command::Revoke), which a join by secret depends on.
pub const REVOCATION_LEVEL: FormatLevel = 2;

/// From this level on, the tie-breaker may be on a LAN where VRRP does not run.
pub const TIE_BREAKER_LAN_LEVEL: FormatLevel = 3;

/// The first level at which a real server can have several overrides.
pub const SEVERAL_OVERRIDES_LEVEL: FormatLevel = 3;

/// The levels at which this build can communicate with other members.
pub const LEVELS: LevelRange = LevelRange {
    oldest: 2,
    newest: 3,
};

/// The levels of the data directories and backups that this build opens.
pub const STORED_LEVELS: LevelRange = LevelRange {
    oldest: FIRST_LEVEL,
    newest: LEVELS.newest,
};

/// Messages between members: Raft RPCs, requests and lease datagrams.
pub const WIRE: Format = Format {
    name: "wire",
    versions: &[2, 3],
};
/// The Raft log and its snapshot, and the state in a backup.
pub const LOG: Format = Format {
    name: "log",
    versions: &[1, 2, 3],
};
/// The lease record, and the other files in `/run` that pass from one process to the next.
pub const RECORD: Format = Format {
    name: "lease record",
    versions: &[1],
};
/// Messages that precede the choice of a level: the handshake, join tokens and the join protocol.
/// It never changes.
pub const HANDSHAKE: Format = Format {
    name: "handshake",
    versions: &[FIRST_LEVEL],
};

/// The format levels that a build supports. Both ends are inclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LevelRange {
    /// The lowest level.
    pub oldest: FormatLevel,
    /// The highest level.
    pub newest: FormatLevel,
}

impl LevelRange {
    /// Whether `level` is supported.
    pub fn contains(self, level: FormatLevel) -> bool {
        (self.oldest..=self.newest).contains(&level)
    }

    /// Returns the highest level in both ranges.
    pub fn highest_common(self, other: Self) -> Option<FormatLevel> {
        let level = self.newest.min(other.newest);
        (self.contains(level) && other.contains(level)).then_some(level)
    }
}

/// Writes `level 1` or `levels 1 to 2`.
impl fmt::Display for LevelRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { oldest, newest } = self;
        if oldest == newest {
            write!(f, "level {oldest}")
        } else {
            write!(f, "levels {oldest} to {newest}")
        }
    }
}

/// An error from [`encode_unversioned`].
#[derive(Debug, Error)]
#[error("{0}")]
pub struct EncodeError(String);

/// An error from [`Format::decode`] or [`decode_unversioned`].
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum DecodeError {
    #[error("empty input")]
    Empty,
    #[error(
        "unsupported {} format version {found}, expected one of {:?}",
        format.name,
        format.versions
    )]
    Version { format: Format, found: u8 },
    #[error("input of {length} bytes, or a length prefix in it, exceeds the limit of {limit}")]
    TooLong { length: usize, limit: usize },
    #[error("malformed: {0}")]
    Malformed(String),
}

/// A set of encoded types that is versioned as a whole.
#[derive(Clone, Copy, Debug)]
pub struct Format {
    /// The name of the format in error messages.
    pub name: &'static str,
    /// The versions that this build reads, in ascending order. Never empty.
    pub versions: &'static [u8],
}

impl Format {
    /// Returns the version that `level` selects, or the oldest version if `level` predates it.
    pub fn version_at(self, level: FormatLevel) -> u8 {
        self.versions
            .iter()
            .copied()
            .rfind(|version| *version <= level)
            .unwrap_or(self.versions[0])
    }

    /// Encodes `value` in the version that `level` selects. Fields that this version lacks are left
    /// out.
    ///
    /// # Panics
    /// If the `Serialize` implementation of `T` fails or produces a sequence of unknown length.
    pub fn encode<T: Serialize + ?Sized>(self, level: FormatLevel, value: &T) -> Vec<u8> {
        let version = self.version_at(level);
        let mut bytes = vec![version];
        with_version(version, || {
            DefaultOptions::new().serialize_into(&mut bytes, value)
        })
        .expect("the type is serializable with bincode");

        bytes
    }

    /// Decodes exactly one `T` of any supported version from at most `limit` bytes.
    ///
    /// The input may be untrusted: a forged length prefix does not cause a large allocation.
    pub fn decode<T: DeserializeOwned>(self, bytes: &[u8], limit: usize) -> Result<T, DecodeError> {
        let (value, _) = self.decode_request(bytes, limit)?;
        Ok(value)
    }

    /// Like [`Self::decode`], but also returns the level at which the sender can read a reply.
    pub fn decode_request<T: DeserializeOwned>(
        self,
        bytes: &[u8],
        limit: usize,
    ) -> Result<(T, FormatLevel), DecodeError> {
        let (&version, body) = bytes.split_first().ok_or(DecodeError::Empty)?;
        if !self.versions.contains(&version) {
            return Err(DecodeError::Version {
                format: self,
                found: version,
            });
        }

        let length = bytes.len();
        if length > limit {
            return Err(DecodeError::TooLong { length, limit });
        }

        let options = DefaultOptions::new()
            .with_limit(body.len() as u64)
            .reject_trailing_bytes();
        let value = with_version(version, || options.deserialize(body)).map_err(|error| {
            let is_too_long = matches!(*error, ErrorKind::SizeLimit);
            if is_too_long {
                DecodeError::TooLong { length, limit }
            } else {
                DecodeError::Malformed(error.to_string())
            }
        })?;

        Ok((value, version))
    }
}

/// Encodes `value` for a process of the same build, such as the supervisor of this daemon.
///
/// # Errors
/// The `Serialize` implementation of `T` failed, for example on a path that is not UTF-8.
pub fn encode_unversioned<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>, EncodeError> {
    bincode::serialize(value).map_err(|error| EncodeError(error.to_string()))
}

/// Decodes the result of [`encode_unversioned`]. Bytes after the value are ignored.
///
/// The input may be untrusted: a forged length prefix does not cause a large allocation.
pub fn decode_unversioned<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, DecodeError> {
    bincode::deserialize(bytes).map_err(|error| DecodeError::Malformed(error.to_string()))
}

/// A version that is at least as high as the level of every field.
const ALL_FIELDS: u8 = u8::MAX;

thread_local! {
    /// The version that is being encoded or decoded, or [`ALL_FIELDS`].
    ///
    /// It is a thread-local because serde cannot pass an argument to the function of a field.
    static VERSION: Cell<u8> = const { Cell::new(ALL_FIELDS) };
}

/// Runs `operation`, during which [`Since`] applies the layout of `version`.
///
/// Outside such a call, all fields are present.
pub fn with_version<T>(version: u8, operation: impl FnOnce() -> T) -> T {
    let outer = VERSION.replace(version);
    let result = operation();
    VERSION.set(outer);
    result
}

/// Marks a part of an encoded type that was added at format level `LEVEL`.
///
/// - A field with `#[serde(with = "Since::<2>")]` is absent from older versions, and is read from
///   them as its default.
/// - A new variant goes at the end of its enum. With
///   `#[serde(deserialize_with = "Since::<2>::require")]` on its first field, it is invalid in
///   older versions.
#[derive(Debug)]
pub struct Since<const LEVEL: FormatLevel>;

impl<const LEVEL: FormatLevel> Since<LEVEL> {
    /// Writes `value`, or nothing in an older version.
    pub fn serialize<T: Serialize, S: Serializer>(
        value: &T,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        if VERSION.get() >= LEVEL {
            value.serialize(serializer)
        } else {
            serializer.serialize_unit()
        }
    }

    /// Reads a `T`, or returns its default in an older version.
    pub fn deserialize<'de, T: Deserialize<'de> + Default, D: Deserializer<'de>>(
        input: D,
    ) -> Result<T, D::Error> {
        if VERSION.get() >= LEVEL {
            T::deserialize(input)
        } else {
            Ok(T::default())
        }
    }

    /// Reads a `T`, or fails in an older version.
    pub fn require<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
        input: D,
    ) -> Result<T, D::Error> {
        if VERSION.get() >= LEVEL {
            T::deserialize(input)
        } else {
            Err(D::Error::custom(format_args!("needs format level {LEVEL}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::assert_matches;

    type Nested = (String, Vec<(u64, Option<Vec<u8>>)>);

    const TEST: Format = Format {
        name: "test",
        versions: &[3, 5],
    };

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Sample {
        Old {
            first: u8,
            #[serde(with = "Since::<5>")]
            added: u8,
            last: u8,
        },
        New(#[serde(deserialize_with = "Since::<5>::require")] u8),
    }

    #[test]
    fn added_field_is_absent_from_older_version() {
        let old = |added| Sample::Old {
            first: 1,
            added,
            last: 3,
        };
        assert_eq!(TEST.encode(4, &old(2)), [3, 0, 1, 3]);
        assert_eq!(TEST.encode(5, &old(2)), [5, 0, 1, 2, 3]);
        assert_eq!(TEST.decode_request(&[3, 0, 1, 3], 9).unwrap(), (old(0), 3));
        assert_eq!(
            TEST.decode_request(&[5, 0, 1, 2, 3], 9).unwrap(),
            (old(2), 5)
        );
    }

    #[test]
    fn added_variant_is_invalid_in_older_version() {
        let decode = |level| TEST.decode::<Sample>(&TEST.encode(level, &Sample::New(1)), 9);
        assert_eq!(decode(5).unwrap(), Sample::New(1));
        assert_eq!(
            decode(4).unwrap_err().to_string(),
            "malformed: needs format level 5"
        );
    }

    #[test]
    fn every_supported_level_selects_a_version() {
        for format in [WIRE, LOG, RECORD, HANDSHAKE] {
            assert!(
                format.versions.is_sorted() && format.versions[0] <= LEVELS.oldest,
                "{format:?}"
            );
            assert!(format.versions.last() <= Some(&LEVELS.newest), "{format:?}");
        }
        assert_eq!(LOG.versions[0], STORED_LEVELS.oldest);
        for level in STORED_LEVELS.oldest..=STORED_LEVELS.newest {
            assert!(
                WIRE.version_at(level) >= LOG.version_at(level),
                "Raft RPCs carry log entries"
            );
        }
    }

    #[test]
    fn highest_common_level_needs_an_overlap() {
        let range = |oldest, newest| LevelRange { oldest, newest };
        assert_eq!(range(1, 2).highest_common(range(2, 3)), Some(2));
        assert_eq!(range(1, 3).highest_common(range(1, 2)), Some(2));
        assert_eq!(range(1, 1).highest_common(range(2, 3)), None);
        assert_eq!(range(2, 3).highest_common(range(1, 1)), None);
    }

    #[test]
    fn unknown_version_is_reported() {
        for found in [2, 4, 6] {
            let error = TEST.decode::<u8>(&[found, 1], 9).unwrap_err();
            assert_eq!(
                error.to_string(),
                format!("unsupported test format version {found}, expected one of [3, 5]")
            );
        }
        assert_matches!(TEST.decode::<u8>(&[], 9), Err(DecodeError::Empty));
    }

    #[test]
    fn trailing_or_missing_byte_is_rejected() {
        let error = TEST.decode::<Sample>(&[3, 0, 1, 2, 3], 9).unwrap_err();
        assert!(error.to_string().contains("remaining"), "{error}");
        assert!(TEST.decode::<Sample>(&[5, 0, 1, 3], 9).is_err());
    }

    #[test]
    fn huge_length_prefix_is_rejected_without_allocating() {
        let mut bytes = vec![5, 253]; // 253: eight bytes of length follow
        bytes.extend((1u64 << 40).to_le_bytes());
        for error in [
            TEST.decode::<String>(&bytes, 99).unwrap_err(),
            TEST.decode::<Vec<u8>>(&bytes, 99).unwrap_err(),
        ] {
            assert_matches!(
                error,
                DecodeError::TooLong { .. } | DecodeError::Malformed(_),
                "{error}"
            );
        }
    }

    #[test]
    fn input_over_limit_is_rejected() {
        let error = TEST
            .decode::<String>(&TEST.encode(5, &"x".repeat(100)), 50)
            .unwrap_err();
        assert_matches!(
            error,
            DecodeError::TooLong {
                length: 102,
                limit: 50
            },
            "{error}"
        );
    }

    #[test]
    fn unversioned_value_keeps_all_fields() {
        let value = Sample::Old {
            first: 1,
            added: 2,
            last: 3,
        };
        let bytes = encode_unversioned(&value).unwrap();

        assert_eq!(decode_unversioned::<Sample>(&bytes).unwrap(), value);
        assert!(decode_unversioned::<Sample>(&bytes[..bytes.len() - 1]).is_err());
    }

    #[test]
    fn unversioned_huge_length_prefix_is_rejected_without_allocating() {
        let bytes = encode_unversioned(&(1u64 << 40)).unwrap();

        assert!(decode_unversioned::<String>(&bytes).is_err());
        assert!(decode_unversioned::<Vec<u8>>(&bytes).is_err());
    }

    proptest! {
        #[test]
        fn arbitrary_input_does_not_panic(body in prop::collection::vec(any::<u8>(), 0..200)) {
            if let Ok(value) = TEST.decode::<Nested>(&[vec![5], body].concat(), 1024) {
                prop_assert_eq!(TEST.decode::<Nested>(&TEST.encode(5, &value), 1024).unwrap(), value);
            }
        }
    }
}
