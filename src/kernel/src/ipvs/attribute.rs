//! Encodes and decodes netlink attributes. Integers use native byte order, except in the `be16`
//! methods.

use netlink_packet_core::{NLA_F_NESTED, NLA_HEADER_SIZE, NLA_TYPE_MASK};
use std::collections::BTreeMap;
use std::io;

/// Each attribute is padded to a multiple of this many bytes.
const ALIGNMENT: usize = 4;

/// Builds the attributes of a request.
#[derive(Debug, Default)]
pub(super) struct Writer(Vec<u8>);

impl Writer {
    /// Appends an attribute of type `kind`, with its header and padding.
    pub(super) fn put(&mut self, kind: u16, value: &[u8]) {
        // IPVS attributes have at most a few hundred bytes.
        let length = u16::try_from(NLA_HEADER_SIZE + value.len()).unwrap_or(u16::MAX);
        self.0.extend(length.to_ne_bytes());
        self.0.extend(kind.to_ne_bytes());
        self.0.extend(value);
        self.0.resize(self.0.len().next_multiple_of(ALIGNMENT), 0);
    }

    pub(super) fn u8(&mut self, kind: u16, value: u8) {
        self.put(kind, &[value]);
    }

    pub(super) fn u16(&mut self, kind: u16, value: u16) {
        self.put(kind, &value.to_ne_bytes());
    }

    pub(super) fn be16(&mut self, kind: u16, value: u16) {
        self.put(kind, &value.to_be_bytes());
    }

    pub(super) fn u32(&mut self, kind: u16, value: u32) {
        self.put(kind, &value.to_ne_bytes());
    }

    /// Writes a NUL-terminated string.
    pub(super) fn text(&mut self, kind: u16, value: &str) {
        self.put(kind, &[value.as_bytes(), &[0]].concat());
    }

    /// Appends an attribute that contains the attributes produced by `write`.
    pub(super) fn nested(mut self, kind: u16, write: impl FnOnce(&mut Self)) -> Self {
        let mut inner = Self::default();
        write(&mut inner);
        self.put(kind | NLA_F_NESTED, &inner.0);
        self
    }

    pub(super) fn finish(self) -> Vec<u8> {
        self.0
    }
}

/// The attributes of a reply. The getters fail if an attribute is missing or too short.
#[derive(Debug)]
pub(super) struct Attributes<'a>(BTreeMap<u16, &'a [u8]>);

impl<'a> Attributes<'a> {
    /// Indexes the attributes in `bytes` by type. Fails if one is truncated.
    pub(super) fn parse(mut bytes: &'a [u8]) -> io::Result<Self> {
        let mut attributes = BTreeMap::new();
        while let Some((header, rest)) = bytes.split_first_chunk::<NLA_HEADER_SIZE>() {
            let [length_0, length_1, kind_0, kind_1] = *header;
            let kind = u16::from_ne_bytes([kind_0, kind_1]) & NLA_TYPE_MASK;
            let length =
                usize::from(u16::from_ne_bytes([length_0, length_1])).checked_sub(NLA_HEADER_SIZE);
            let value = length
                .and_then(|length| rest.get(..length))
                .ok_or_else(|| missing(kind))?;

            attributes.insert(kind, value);
            bytes = rest
                .get(value.len().next_multiple_of(ALIGNMENT)..)
                .unwrap_or_default();
        }

        Ok(Self(attributes))
    }

    pub(super) fn get(&self, kind: u16) -> io::Result<&'a [u8]> {
        self.0.get(&kind).copied().ok_or_else(|| missing(kind))
    }

    pub(super) fn has(&self, kind: u16) -> bool {
        self.0.contains_key(&kind)
    }

    /// Reads an attribute with the getter `read`, or returns `None` if it is absent.
    pub(super) fn optional<T>(
        &self,
        kind: u16,
        read: impl FnOnce(&Self, u16) -> io::Result<T>,
    ) -> io::Result<Option<T>> {
        if self.has(kind) {
            read(self, kind).map(Some)
        } else {
            Ok(None)
        }
    }

    /// Reads the first `N` bytes of an attribute.
    pub(super) fn array<const N: usize>(&self, kind: u16) -> io::Result<[u8; N]> {
        self.get(kind)?
            .first_chunk()
            .copied()
            .ok_or_else(|| missing(kind))
    }

    pub(super) fn u8(&self, kind: u16) -> io::Result<u8> {
        Ok(u8::from_ne_bytes(self.array(kind)?))
    }

    pub(super) fn u16(&self, kind: u16) -> io::Result<u16> {
        Ok(u16::from_ne_bytes(self.array(kind)?))
    }

    pub(super) fn be16(&self, kind: u16) -> io::Result<u16> {
        Ok(u16::from_be_bytes(self.array(kind)?))
    }

    pub(super) fn u32(&self, kind: u16) -> io::Result<u32> {
        Ok(u32::from_ne_bytes(self.array(kind)?))
    }

    pub(super) fn u64(&self, kind: u16) -> io::Result<u64> {
        Ok(u64::from_ne_bytes(self.array(kind)?))
    }

    /// Reads a NUL-terminated string.
    pub(super) fn text(&self, kind: u16) -> io::Result<String> {
        let bytes = self
            .get(kind)?
            .split(|byte| *byte == 0)
            .next()
            .unwrap_or_default();
        Ok(String::from_utf8_lossy(bytes).into_owned())
    }

    pub(super) fn nested(&self, kind: u16) -> io::Result<Self> {
        Self::parse(self.get(kind)?)
    }
}

fn missing(kind: u16) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("netlink attribute {kind} is missing or truncated"),
    )
}
