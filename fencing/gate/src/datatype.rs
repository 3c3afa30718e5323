//! Describes set keys to nft. The kernel only uses their length, but nft needs the rest to print a
//! ruleset that it can parse again. The numbers are those of libnftnl's `udata.h` and nft's
//! `datatype.h` and `expression.h`.

use hamesh_state::address::Family;

/// The type of a set key, or of one part of a concatenated key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Datatype {
    Address(Family),
    Mac,
    Protocol,
    Port,
    Mark,
    Priority,
    InterfaceName,
    /// Nanoseconds since the Unix epoch.
    Time,
    /// Raw bytes of the transport header.
    Raw {
        offset: u32,
        length: u32,
    },
}

impl Datatype {
    /// The number that nft uses for this type.
    pub(super) fn id(self) -> u32 {
        match self {
            Self::Raw { .. } => 4,
            Self::Address(Family::V4) => 7,
            Self::Address(Family::V6) => 8,
            Self::Mac => 9,
            Self::Protocol => 12,
            Self::Port => 13,
            Self::Mark => 19,
            Self::Priority => 23,
            Self::InterfaceName => 41,
            Self::Time => 43,
        }
    }

    /// The length of a value in bytes.
    pub(super) fn length(self) -> u32 {
        match self {
            Self::Protocol => 1,
            Self::Port => 2,
            Self::Address(Family::V4) | Self::Mark | Self::Priority => 4,
            Self::Mac => 6,
            Self::Time => 8,
            Self::Address(Family::V6) | Self::InterfaceName => 16,
            Self::Raw { length, .. } => length,
        }
    }

    /// The byte order in which nft must interpret a value.
    fn byte_order(self) -> u32 {
        const HOST: u32 = 1;
        const NETWORK: u32 = 2;

        if matches!(
            self,
            Self::Mark | Self::Priority | Self::InterfaceName | Self::Time
        ) {
            HOST
        } else {
            NETWORK
        }
    }
}

/// The properties of a whole key that a set declaration needs.
pub(super) struct KeyLayout {
    /// The [`Datatype::id`] of each part, packed into one number.
    pub(super) type_id: u32,
    /// The length in bytes.
    pub(super) length: u32,
}

/// Computes the layout of a key. Each part of a concatenation is padded to four bytes.
pub(super) fn key_layout(key: &[Datatype]) -> KeyLayout {
    const TYPE_BITS: u32 = 6;

    if let [only] = key {
        return KeyLayout {
            type_id: only.id(),
            length: only.length(),
        };
    }

    let mut type_id = 0;
    let mut length = 0;
    for part in key {
        type_id = type_id << TYPE_BITS | part.id();
        length += part.length().next_multiple_of(4);
    }

    KeyLayout { type_id, length }
}

/// Encodes the user data from which nft learns the types of a set. Only a map has a `value`.
pub(super) fn set_user_data(key: &[Datatype], value: Option<Datatype>) -> Vec<u8> {
    const KEY_BYTE_ORDER: u8 = 0;
    const VALUE_BYTE_ORDER: u8 = 1;
    const KEY_TYPEOF: u8 = 3;

    let mut data = Vec::new();
    if let [only] = key {
        data.extend(number(KEY_BYTE_ORDER, only.byte_order()));
    }
    if let Some(value) = value {
        data.extend(number(VALUE_BYTE_ORDER, value.byte_order()));
    }
    if let Some(expression) = type_expression(key) {
        data.extend(record(KEY_TYPEOF, &expression));
    }

    data
}

/// Encodes the `typeof` expression for a key whose type nft cannot name. `None` for other keys.
///
/// nft declares such a key by an example expression, as in `typeof @th,8,8`.
fn type_expression(key: &[Datatype]) -> Option<Vec<u8>> {
    const EXPR_PAYLOAD: u32 = 7;
    const EXPR_META: u32 = 9;
    const PROTO_BASE_TRANSPORT_HDR: u32 = 3;
    const NFT_META_TIME_NS: u32 = 30;

    if let [Datatype::Raw { offset, length }] = *key {
        // No protocol, no named field, then the base, offset and length in bits.
        let values = [0, 0, PROTO_BASE_TRANSPORT_HDR, offset * 8, length * 8];
        return Some(expression(EXPR_PAYLOAD, &values));
    }

    (key == [Datatype::Time]).then(|| expression(EXPR_META, &[NFT_META_TIME_NS]))
}

/// Encodes an expression of the given `kind`. Its fields are numbered from zero.
fn expression(kind: u32, values: &[u32]) -> Vec<u8> {
    const TYPEOF_EXPR: u8 = 0;
    const TYPEOF_DATA: u8 = 1;

    let fields: Vec<_> = (0..)
        .zip(values)
        .map(|(field, value)| number(field, *value))
        .collect();
    [
        number(TYPEOF_EXPR, kind),
        record(TYPEOF_DATA, &fields.concat()),
    ]
    .concat()
}

/// A [`record`] that holds a 32-bit number in host byte order.
fn number(kind: u8, value: u32) -> Vec<u8> {
    record(kind, &value.to_ne_bytes())
}

/// One type-length-value record of user data. `value` has at most 255 bytes.
pub(super) fn record(kind: u8, value: &[u8]) -> Vec<u8> {
    let length = u8::try_from(value.len()).unwrap_or(u8::MAX);
    [&[kind, length], value].concat()
}
