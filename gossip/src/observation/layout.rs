//! Divides the targets of a configuration into buckets.

use super::values::{TargetId, hash};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

pub(super) const STATE_PREFIX: &str = "seen/";
pub(super) const WEIGHT_PREFIX: &str = "weight/";
pub(super) const REASON_PREFIX: &str = "why/";
/// The number of leading bits of a [`TargetId`] that select its bucket.
const BUCKET_BITS: u32 = 6;

/// The targets whose results a director can publish, by bucket.
///
/// It depends only on the set of targets, and not on their order or their services.
#[derive(Debug, Default)]
pub struct Layout(BTreeMap<Bucket, BucketLayout>);

impl Layout {
    /// The number of buckets that have a target.
    pub fn bucket_count(&self) -> usize {
        self.0.len()
    }

    pub(super) fn get(&self, bucket: Bucket) -> Option<&BucketLayout> {
        self.0.get(&bucket)
    }

    pub(super) fn buckets(&self) -> impl Iterator<Item = (Bucket, &BucketLayout)> {
        self.0.iter().map(|(bucket, layout)| (*bucket, layout))
    }
}

impl FromIterator<TargetId> for Layout {
    fn from_iter<I: IntoIterator<Item = TargetId>>(targets: I) -> Self {
        let sorted = Vec::from_iter(BTreeSet::from_iter(targets));

        let mut buckets = BTreeMap::new();
        for targets in sorted.chunk_by(|a, b| Bucket::of(*a) == Bucket::of(*b)) {
            let layout = BucketLayout {
                digest: hash(&format_targets(targets)),
                targets: targets.into(),
            };
            buckets.insert(Bucket::of(targets[0]), layout);
        }

        Self(buckets)
    }
}

/// The configured targets of one bucket.
#[derive(Debug)]
pub(super) struct BucketLayout {
    /// The hash of `targets`.
    pub(super) digest: u64,
    /// In ascending order.
    pub(super) targets: Arc<[TargetId]>,
}

/// The targets that share a fact, identified by the leading bits of their [`TargetId`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Bucket(u64);

impl Bucket {
    pub(super) fn of(target: TargetId) -> Self {
        Self(target.0 >> (u64::BITS - BUCKET_BITS))
    }

    /// The inverse of [`Self::key`].
    pub(super) fn from_key(prefix: &str, key: &str) -> Option<Self> {
        let bucket = Self(u64::from_str_radix(key.strip_prefix(prefix)?, 16).ok()?);
        (bucket.0 < 1 << BUCKET_BITS && bucket.key(prefix) == key).then_some(bucket)
    }

    pub(super) fn key(self, prefix: &str) -> String {
        format!("{prefix}{:02x}", self.0)
    }

    pub(super) fn targets(self) -> RangeInclusive<TargetId> {
        let first = self.0 << (u64::BITS - BUCKET_BITS);
        TargetId(first)..=TargetId(first | (u64::MAX >> BUCKET_BITS))
    }
}

/// Joins `targets` without a separator.
pub(super) fn format_targets(targets: &[TargetId]) -> String {
    targets.iter().map(TargetId::to_string).collect()
}
