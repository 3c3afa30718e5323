//! A histogram of durations with fixed buckets.

use std::time::Duration;

/// The inclusive upper bounds of the buckets, in milliseconds. They are denser around the usual
/// lease durations.
const BOUNDS_MS: [u64; 15] = [
    1, 2, 5, 10, 25, 50, 100, 250, 500, 1000, 1500, 2000, 3000, 5000, 10_000,
];

/// Counts durations without allocating.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Histogram {
    /// The number of durations in each bucket. The last bucket is for those above all bounds.
    counts: [u64; BOUNDS_MS.len() + 1],
    sum: Duration,
}

impl Histogram {
    /// Adds one duration.
    pub fn record(&mut self, duration: Duration) {
        let bucket = BOUNDS_MS.partition_point(|bound| Duration::from_millis(*bound) < duration);
        self.counts[bucket] += 1;
        self.sum = self.sum.saturating_add(duration);
    }

    /// Returns each finite bound in ascending order, with the number of durations up to it.
    pub fn cumulative_counts(&self) -> impl Iterator<Item = (Duration, u64)> {
        BOUNDS_MS
            .into_iter()
            .zip(self.counts)
            .scan(0, |total, (bound, count)| {
                *total += count;
                Some((Duration::from_millis(bound), *total))
            })
    }

    /// The number of durations.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// The sum of all durations.
    pub fn sum(&self) -> Duration {
        self.sum
    }
}
