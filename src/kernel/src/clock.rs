//! Reads the lease clocks from the kernel.

use hamesh_fencing::clock::LeaseInstant;
use rustix::time::{ClockId, clock_gettime};
use std::time::Duration;

/// A measurement of the suspended time is repeated if it takes longer than this, because the delay
/// distorts it.
const MAX_READ_TIME: Duration = Duration::from_micros(20);
/// The maximum number of such measurements. If all are slow, the fastest one is used.
const MAX_ATTEMPTS: usize = 16;

/// Reads both clocks. State machines take the time as a parameter instead.
pub fn lease_now() -> LeaseInstant {
    let suspended = suspended_time();
    let raw = read(ClockId::MonotonicRaw);
    LeaseInstant::from_parts(raw + suspended, raw)
}

/// Measures the time that the machine has spent in suspend since it booted.
///
/// This is `CLOCK_BOOTTIME` minus `CLOCK_MONOTONIC`. NTP slews both equally, so it does not
/// affect the difference.
fn suspended_time() -> Duration {
    let mut fastest = Measurement {
        read_time: Duration::MAX,
        suspended: Duration::ZERO,
    };
    for _ in 0..MAX_ATTEMPTS {
        let boottime = read(ClockId::Boottime);
        let monotonic = read(ClockId::Monotonic);
        let read_time = read(ClockId::Boottime).saturating_sub(boottime);

        let suspended = boottime.saturating_sub(monotonic);
        fastest = fastest.min(Measurement {
            read_time,
            suspended,
        });
        if read_time <= MAX_READ_TIME {
            break;
        }
    }

    fastest.suspended
}

/// One attempt of [`suspended_time`]. Measurements are ordered by `read_time` first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Measurement {
    /// How long it took to read the clocks, which bounds the error of `suspended`.
    read_time: Duration,
    suspended: Duration,
}

fn read(clock: ClockId) -> Duration {
    // These clocks start at boot and are never negative.
    clock_gettime(clock).try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn now_matches_kernel_clocks() {
        let clocks = || [ClockId::MonotonicRaw, ClockId::Boottime, ClockId::Monotonic].map(read);
        let [raw_before, boot_before, monotonic_before] = clocks();
        let (with_suspend, raw) = lease_now().to_parts();
        let [raw_after, boot_after, monotonic_after] = clocks();
        assert!((raw_before..=raw_after).contains(&raw));
        let suspended = boot_before.saturating_sub(monotonic_after)
            ..=boot_after.saturating_sub(monotonic_before);
        assert!(
            suspended.contains(&(with_suspend - raw)),
            "{with_suspend:?} - {raw:?} is outside {suspended:?}"
        );
    }
}
