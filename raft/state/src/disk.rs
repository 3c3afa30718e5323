//! The health of the disk that holds the store. Performs no I/O and reads no clock.

use std::time::{Duration, Instant};

/// The interval between test writes, which reveal a bad disk before a failover depends on it. Each
/// wears a flash card, but a hung disk must be reported within a minute.
pub const DISK_TEST_INTERVAL: Duration = Duration::from_secs(45);
/// Replaces [`DISK_TEST_INTERVAL`] while a problem awaits its confirmation or its repair.
const RETEST_INTERVAL: Duration = Duration::from_secs(10);
/// A disk is slow if its writes take this long. A failover needs two writes in a row, so they delay
/// it by almost half a second.
const SLOW_WRITE: Duration = Duration::from_millis(200);
/// A single write shows a slow disk once it has been pending for this long.
const STALLED_WRITE: Duration = Duration::from_secs(2);
/// A write that has been pending for this long counts as a failure.
pub const HUNG_WRITE: Duration = Duration::from_secs(10);
/// A file system with this many bytes available is never nearly full.
const AMPLE_SPACE: u64 = 256 << 20;
/// On a small file system, the size divided by this number is enough instead.
const AMPLE_SPACE_DIVISOR: u64 = 20;

/// Why a node cannot write its store. It takes no part in Raft meanwhile.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DiskFault {
    /// The last write failed with this error, and is being retried.
    #[error("{0}")]
    Failed(String),
    /// A write has not returned.
    #[error("a write has been pending for more than {HUNG_WRITE:?}")]
    Hung,
}

/// The capacity of a file system, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// The free space that an unprivileged process can use.
    pub available: u64,
    /// The total size.
    pub size: u64,
}

impl DiskSpace {
    /// Whether an operator should free some space.
    pub fn is_nearly_full(self) -> bool {
        self.available < AMPLE_SPACE.min(self.size / AMPLE_SPACE_DIVISOR)
    }
}

/// The state of a disk at one instant.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiskHealth {
    /// The duration of a durable write, which consists of two flushes. A single outlier is ignored.
    pub write_time: Duration,
    /// Why the store cannot be written. `None` while writes succeed.
    pub fault: Option<DiskFault>,
    /// The capacity at the last disk test. `None` if the file system does not report it.
    pub space: Option<DiskSpace>,
    /// Why the last disk test could not create a file in the store's directory. The store
    /// itself is already open, and may still work.
    pub directory_error: Option<String>,
}

impl DiskHealth {
    /// Whether writes noticeably delay a failover.
    pub fn is_slow(&self) -> bool {
        self.write_time >= SLOW_WRITE
    }
}

/// Derives [`DiskHealth`] from the writes of one thread.
#[derive(Clone, Debug, Default)]
pub struct DiskMonitor {
    /// The start of the pending write.
    writing_since: Option<Instant>,
    /// The durations of the last two writes, the older one first.
    last_write_times: [Duration; 2],
    /// The error of the last write, if it failed.
    error: Option<String>,
    space: Option<DiskSpace>,
    directory_error: Option<String>,
}

impl DiskMonitor {
    /// Records the start of a write.
    pub fn write_started(&mut self, now: Instant) {
        self.writing_since = Some(now);
    }

    /// Records the end of the pending write, with its error if it has failed.
    pub fn write_ended(&mut self, now: Instant, error: Option<String>) {
        if let Some(started) = self.writing_since.take() {
            self.last_write_times = [self.last_write_times[1], now - started];
        }
        self.error = error;
    }

    /// Records the capacity of the file system.
    pub fn set_space(&mut self, space: Option<DiskSpace>) {
        self.space = space;
    }

    /// Records the result of creating a file in the store's directory.
    pub fn set_directory_error(&mut self, error: Option<String>) {
        self.directory_error = error;
    }

    /// The time from one test to the next.
    pub fn test_interval(&self) -> Duration {
        let [_, last_write_time] = self.last_write_times;
        let is_suspect = last_write_time >= SLOW_WRITE
            || self.error.is_some()
            || self.directory_error.is_some()
            || self.space.is_some_and(DiskSpace::is_nearly_full);

        if is_suspect {
            RETEST_INTERVAL
        } else {
            DISK_TEST_INTERVAL
        }
    }

    /// Returns the state at `now`.
    pub fn health(&self, now: Instant) -> DiskHealth {
        let pending = self
            .writing_since
            .map_or(Duration::ZERO, |started| now - started);

        // The faster of the last two writes counts, so that one outlier has no effect.
        let [earlier, later] = self.last_write_times;
        let mut write_time = earlier.min(later);
        if pending >= STALLED_WRITE {
            write_time = write_time.max(pending);
        }

        let fault = match &self.error {
            Some(error) => Some(DiskFault::Failed(error.clone())),
            None => (pending >= HUNG_WRITE).then_some(DiskFault::Hung),
        };

        DiskHealth {
            write_time,
            fault,
            space: self.space,
            directory_error: self.directory_error.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_is_slow_after_two_slow_writes_in_a_row() {
        let (mut monitor, now) = (DiskMonitor::default(), Instant::now());
        let is_slow = [5, 900, 5, 200, 200, 5].map(|milliseconds| {
            monitor.write_started(now);
            monitor.write_ended(now + Duration::from_millis(milliseconds), None);
            monitor.health(now).is_slow()
        });
        assert_eq!(is_slow, [false, false, false, false, true, false]);
    }

    #[test]
    fn pending_write_is_first_slow_and_then_hung() {
        let (mut monitor, now) = (DiskMonitor::default(), Instant::now());
        monitor.write_started(now);
        assert!(!monitor.health(now + SLOW_WRITE).is_slow());
        let stalled = monitor.health(now + STALLED_WRITE);
        assert!(stalled.is_slow() && stalled.fault.is_none());
        assert_eq!(
            monitor.health(now + HUNG_WRITE).fault,
            Some(DiskFault::Hung)
        );

        monitor.write_ended(now + HUNG_WRITE, None);
        assert_eq!(monitor.health(now + HUNG_WRITE), DiskHealth::default());
    }

    #[test]
    fn nearly_full_needs_a_small_share_and_a_small_amount() {
        let is_nearly_full = |available: u64, size: u64| {
            DiskSpace {
                available: available << 20,
                size: size << 20,
            }
            .is_nearly_full()
        };
        assert!(is_nearly_full(1, 24) && is_nearly_full(200, 20_000));
        assert!(
            !is_nearly_full(15, 24) && !is_nearly_full(1_000, 1_000_000) && !is_nearly_full(0, 0)
        );
    }

    #[test]
    fn hung_disk_is_reported_within_a_minute_and_a_suspect_one_is_tested_sooner() {
        let (mut monitor, now) = (DiskMonitor::default(), Instant::now());
        assert!(monitor.test_interval() + HUNG_WRITE < Duration::from_mins(1));

        let intervals = [Duration::ZERO, SLOW_WRITE, Duration::ZERO].map(|write_time| {
            monitor.write_started(now);
            monitor.write_ended(now + write_time, None);
            monitor.test_interval()
        });
        let expected = [DISK_TEST_INTERVAL, RETEST_INTERVAL, DISK_TEST_INTERVAL];
        assert_eq!(intervals, expected);

        monitor.set_directory_error(Some("read-only file system".to_owned()));
        assert_eq!(monitor.test_interval(), RETEST_INTERVAL);
    }
}
