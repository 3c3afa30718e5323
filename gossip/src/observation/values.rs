//! Targets, and the results of their checks.

use derive_more::Display;

/// A target is written as this many hexadecimal digits.
pub(super) const TARGET_DIGITS: usize = 16;
/// The [`ObservedWeight::percent`] of a server that is not slow.
pub(super) const FULL_PERCENT: u8 = 100;

/// Identifies an address and a check. Nodes with the same configuration derive the same ID.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[display("{_0:016x}")]
pub struct TargetId(pub u64);

impl TargetId {
    /// Hashes `description` with FNV-1a. Nodes compare the result, so it must not change between
    /// versions.
    ///
    /// Colliding targets would share their observations. Among 10,000 targets the odds are 1 in 370
    /// billion.
    pub fn from_description(description: &str) -> Self {
        Self(hash(description))
    }

    /// The inverse of `to_string`.
    pub(super) fn parse(digits: &str) -> Option<Self> {
        u64::from_str_radix(digits, 16).ok().map(Self)
    }
}

/// The state of a target, after the check's rise and fall thresholds are applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TargetState {
    /// The check passes.
    Up,
    /// The check fails.
    Down,
    /// The check fails because it gets no answer from the server.
    Unreachable,
}

/// How a check result changes the configured weight of a real server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WeightAdjustment {
    /// No change.
    #[default]
    Configured,
    /// Replaces the weight.
    Absolute(u32),
    /// Is added to the weight.
    Relative(i64),
}

/// The weight that one director derives from its checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ObservedWeight {
    /// The change that the check result requests.
    pub adjustment: WeightAdjustment,
    /// Scales the adjusted weight of a slow server; 1 to 100.
    pub percent: u8,
}

/// One director's result for one target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Observation {
    /// Whether the target is up.
    pub state: TargetState,
    /// Applies only while the target is up.
    pub weight: ObservedWeight,
}

impl Default for ObservedWeight {
    fn default() -> Self {
        Self {
            adjustment: WeightAdjustment::Configured,
            percent: FULL_PERCENT,
        }
    }
}

impl From<TargetState> for Observation {
    fn from(state: TargetState) -> Self {
        Self {
            state,
            weight: ObservedWeight::default(),
        }
    }
}

/// FNV-1a with a final mix. This is part of the wire format.
pub(crate) fn hash(text: &str) -> u64 {
    const FNV_OFFSET_BASIS: u64 = 0xCBF2_9CE4_8422_2325;
    const FNV_PRIME: u64 = 0x0000_0100_0000_01B3;
    const MIX_MULTIPLIER: u64 = 0xBF58_476D_1CE4_E5B9;
    const MIX_SHIFT: u32 = 29;

    let mut hash = FNV_OFFSET_BASIS;
    for byte in text.bytes() {
        hash = (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME);
    }

    // Mix the result, because its leading bits select the bucket. FNV barely changes them for
    // texts that differ only at the end.
    (hash ^ (hash >> MIX_SHIFT)).wrapping_mul(MIX_MULTIPLIER)
}
