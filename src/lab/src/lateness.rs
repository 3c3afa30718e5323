//! Scheduling delays of the observer and the clients. The demo prints them to explain inflated
//! measurements.

use std::time::{Duration, Instant};

/// The time and length of each delay.
#[derive(Debug, Default)]
pub(super) struct Lateness(Vec<(Instant, Duration)>);

impl Lateness {
    /// Records that an action scheduled for `due` runs at `now`, unless the delay is within
    /// `tolerance`.
    pub(super) fn record(&mut self, due: Instant, now: Instant, tolerance: Duration) {
        let delay = now.saturating_duration_since(due);
        if delay > tolerance {
            self.0.push((now, delay));
        }
    }

    /// The longest delay in `[from, to]`.
    pub(super) fn max_between(&self, from: Instant, to: Instant) -> Duration {
        let inside = self.0.iter().filter(|(at, _)| *at >= from && *at <= to);
        inside.map(|(_, delay)| *delay).max().unwrap_or_default()
    }
}
