//! Time for leases.
//!
//! `std::time::Instant` is unsuitable, because NTP can slow it by 10 % and it stops during suspend.
//! A [`LeaseInstant`] combines two clocks that NTP does not adjust: `CLOCK_MONOTONIC_RAW`, and the
//! same clock plus the time in suspend.
//!
//! A holder stops serving as soon as **either** clock reaches its deadline. A voter counts time
//! only as far as **both** have advanced. Safety therefore only needs the raw clock to stay within
//! [`MAX_DRIFT_PPM`] while the machine runs.

use serde::{Deserialize, Serialize};
use std::ops::Add;
use std::time::Duration;

/// The assumed maximum rate error of `CLOCK_MONOTONIC_RAW`, in parts per million.
pub const MAX_DRIFT_PPM: u32 = 500;

/// The assumed maximum time from a lease's deadline until the kernel has closed the gate.
pub const MAX_CLOSE_DELAY: Duration = Duration::from_millis(12);

/// A reading of both lease clocks. Readings are comparable between processes, but not across
/// reboots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LeaseInstant {
    /// `raw` plus the time that the machine has spent in suspend.
    with_suspend: Duration,
    /// The reading of `CLOCK_MONOTONIC_RAW`.
    raw: Duration,
}

impl LeaseInstant {
    /// Creates an instant from the raw monotonic time with and without the time spent in suspend.
    pub const fn from_parts(with_suspend: Duration, raw: Duration) -> Self {
        Self { with_suspend, raw }
    }

    /// The raw monotonic time with and without suspend, in the order of [`Self::from_parts`].
    pub const fn to_parts(self) -> (Duration, Duration) {
        (self.with_suspend, self.raw)
    }

    /// Whether either clock has reached `deadline`. Use this to end a permission.
    pub fn reached(&self, deadline: Self) -> bool {
        self.with_suspend >= deadline.with_suspend || self.raw >= deadline.raw
    }

    /// The time until `deadline` is [`Self::reached`], or zero.
    pub fn until(&self, deadline: Self) -> Duration {
        let remaining = |end: Duration, now: Duration| end.saturating_sub(now);
        remaining(deadline.with_suspend, self.with_suspend).min(remaining(deadline.raw, self.raw))
    }

    /// The time that both clocks have advanced since `earlier`.
    ///
    /// Use this to wait until another node's permission has ended.
    pub fn since(&self, earlier: Self) -> Duration {
        let elapsed = |now: Duration, then: Duration| now.saturating_sub(then);
        elapsed(self.with_suspend, earlier.with_suspend).min(elapsed(self.raw, earlier.raw))
    }

    /// The time until both clocks have reached `deadline`, or zero.
    pub fn wait_time(&self, deadline: Self) -> Duration {
        let remaining = |end: Duration, now: Duration| end.saturating_sub(now);
        remaining(deadline.with_suspend, self.with_suspend).max(remaining(deadline.raw, self.raw))
    }

    /// The earliest time at which one of `timers` has expired on both clocks. Timers that have
    /// already expired are ignored.
    ///
    /// The result is always in the future on both clocks, even if a suspend has moved one of them
    /// past the timer.
    pub(crate) fn next_expiry(self, timers: impl IntoIterator<Item = Self>) -> Option<Self> {
        let shortest_wait = timers
            .into_iter()
            .map(|timer| self.wait_time(timer))
            .filter(|wait| !wait.is_zero())
            .min()?;

        Some(self + shortest_wait)
    }

    /// The later of two instants, chosen separately for each clock.
    pub fn later(self, other: Self) -> Self {
        Self {
            with_suspend: self.with_suspend.max(other.with_suspend),
            raw: self.raw.max(other.raw),
        }
    }

    /// The earlier of two instants, chosen separately for each clock.
    pub fn earlier(self, other: Self) -> Self {
        Self {
            with_suspend: self.with_suspend.min(other.with_suspend),
            raw: self.raw.min(other.raw),
        }
    }

    /// Rounds down to a whole number of `step`s after `origin` on the raw clock. Both clocks move
    /// by the same amount.
    pub fn round_down(self, origin: Self, step: Duration) -> Self {
        let elapsed = self.raw.saturating_sub(origin.raw);
        let excess = elapsed
            .as_nanos()
            .checked_rem(step.as_nanos())
            .unwrap_or_default();
        let excess = Duration::from_nanos(u64::try_from(excess).unwrap_or_default());

        Self {
            with_suspend: self.with_suspend.saturating_sub(excess),
            raw: self.raw - excess,
        }
    }
}

impl Add<Duration> for LeaseInstant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self {
            with_suspend: self.with_suspend + duration,
            raw: self.raw + duration,
        }
    }
}

/// The earliest of the `timers` that are set, chosen separately for each clock.
pub fn earliest(timers: impl IntoIterator<Item = Option<LeaseInstant>>) -> Option<LeaseInstant> {
    timers.into_iter().flatten().reduce(LeaseInstant::earlier)
}

/// How long a voter must wait until a lease of `ttl` has certainly ended, if the gate closes up to
/// `close_delay` late.
///
/// The result is `(ttl / (1 - drift) + close_delay) * (1 + drift)`, rounded up to a microsecond.
pub fn promise_duration(ttl: Duration, close_delay: Duration) -> Duration {
    let million = 1_000_000u128;
    let drift = u128::from(MAX_DRIFT_PPM);

    let longest_lease = (ttl.as_nanos() * million).div_ceil(million - drift);
    let nanos = ((longest_lease + close_delay.as_nanos()) * (million + drift)).div_ceil(million);

    Duration::from_micros(u64::try_from(nanos.div_ceil(1000)).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn suspend_counts_towards_deadlines_but_not_towards_waits() {
        let start = LeaseInstant::from_parts(10 * SECOND, 10 * SECOND);
        let resumed = LeaseInstant::from_parts(20 * SECOND, 10 * SECOND);
        assert!(resumed.reached(start + SECOND));
        assert_eq!(resumed.since(start), Duration::ZERO);
        assert_eq!(resumed.until(start + SECOND), Duration::ZERO);
        assert_eq!(
            resumed.next_expiry([start, start + SECOND]),
            Some(resumed + SECOND)
        );
        assert_eq!(resumed.wait_time(start + SECOND), SECOND);
        let later = LeaseInstant::from_parts(21 * SECOND, 11 * SECOND);
        assert_eq!(
            (later.wait_time(start + SECOND), later.since(start)),
            (Duration::ZERO, SECOND)
        );
    }

    #[test]
    fn rounding_moves_both_clocks_equally() {
        let step = Duration::from_millis(10);
        let ms = Duration::from_millis;
        let zero = LeaseInstant::default();
        assert_eq!(
            LeaseInstant::from_parts(ms(1_111), ms(1_009)).round_down(zero, step),
            LeaseInstant::from_parts(ms(1_102), ms(1_000))
        );
        assert_eq!(
            LeaseInstant::from_parts(ms(25), ms(20)).round_down(zero, step),
            LeaseInstant::from_parts(ms(25), ms(20))
        );
        assert_eq!(
            LeaseInstant::from_parts(ms(30), ms(28))
                .round_down(LeaseInstant::from_parts(ms(9), ms(3)), step),
            LeaseInstant::from_parts(ms(25), ms(23))
        );
        assert_eq!(
            LeaseInstant::from_parts(ms(25), ms(23)).round_down(zero, Duration::ZERO),
            LeaseInstant::from_parts(ms(25), ms(23))
        );
    }

    #[test]
    fn promise_outlasts_lease_by_drift_and_close_delay() {
        assert_eq!(
            promise_duration(SECOND, MAX_CLOSE_DELAY),
            Duration::from_micros(1_013_007)
        );
        assert!(
            promise_duration(Duration::from_millis(300), MAX_CLOSE_DELAY)
                > Duration::from_millis(312)
        );
    }
}
