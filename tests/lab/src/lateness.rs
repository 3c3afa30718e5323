//! Scheduling delays of the observer and the clients. The demo prints them to explain inflated measurements.

use std::time::{Duration, Instant};

/// Whatever came too late: when, and by how much.
#[derive(Debug, Default)]
pub(super) struct Lateness(Vec<(Instant, Duration)>);

impl Lateness {
    /// What was due happens `now`. Up to a `tick` late is in time.
    pub(super) fn note(&mut self, due: Instant, now: Instant, tick: Duration) {
        let late = now.saturating_duration_since(due);
        if late > tick {
            self.0.push((now, late));
        }
    }

    /// The worst in `[from, to]`.
    pub(super) fn worst(&self, from: Instant, to: Instant) -> Duration {
        let inside = self.0.iter().filter(|(at, _)| *at >= from && *at <= to);
        inside.map(|(_, late)| *late).max().unwrap_or_default()
    }
}
