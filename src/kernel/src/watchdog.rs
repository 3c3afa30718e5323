//! The watchdog device, a last resort against a partly hung host.
//!
//! Once opened, the device resets the machine unless it is written to within the driver's timeout
//! (60 s for softdog). See `Documentation/watchdog/watchdog-api.rst` in Linux.

use hamesh_fencing::clock::LeaseInstant;
use std::fs::File;
use std::io::{self, Write};
use std::time::Duration;

/// The minimum time between two writes: half of the shortest timeout that a driver can have.
const FEED_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum time between two writes. The margin lets a caller that wakes for other reasons do
/// without a timer.
const MAX_FEED_INTERVAL: Duration = Duration::from_millis(750);
/// Writing this before closing the device stops the timer.
const MAGIC_CLOSE: &[u8] = b"V";

/// A running watchdog. Dropping it leaves the timer running; use [`Self::disarm`] to stop it.
#[derive(Debug)]
pub struct Watchdog {
    device: File,
    last_fed: Option<LeaseInstant>,
    /// Whether the last write failed. Only the first of consecutive failures is logged.
    failing: bool,
}

impl Watchdog {
    /// Takes a device that has been opened for writing, which has started the timer.
    pub fn new(device: File) -> Self {
        Self {
            device,
            last_fed: None,
            failing: false,
        }
    }

    /// Restarts the timer, unless that was done within the last 500 ms.
    pub fn feed(&mut self, now: LeaseInstant) {
        if self
            .last_fed
            .is_some_and(|at| now.since(at) < FEED_INTERVAL)
        {
            return;
        }

        self.last_fed = Some(now);
        match self.device.write_all(b"\0") {
            Ok(()) => self.failing = false,
            Err(error) if !self.failing => {
                self.failing = true;
                tracing::error!(%error, "cannot feed the watchdog; it will reset this machine");
            }
            Err(_) => {}
        }
    }

    /// The time until [`Self::feed`] must be called.
    pub fn timeout(&self, now: LeaseInstant) -> Duration {
        match self.last_fed {
            Some(at) => MAX_FEED_INTERVAL.saturating_sub(now.since(at)),
            None => Duration::ZERO,
        }
    }

    /// Stops the timer, unless the driver was loaded with `nowayout`.
    pub fn disarm(mut self) -> io::Result<()> {
        self.device.write_all(MAGIC_CLOSE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> LeaseInstant {
        LeaseInstant::default() + Duration::from_millis(millis)
    }

    #[test]
    fn feeds_are_rate_limited_and_disarm_writes_magic_close() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("watchdog");
        let mut watchdog = Watchdog::new(File::create(&path).unwrap());
        assert_eq!(
            std::fs::read(&path).unwrap(),
            b"",
            "opening does not feed the watchdog"
        );
        (0..=200).for_each(|tick| watchdog.feed(at(10_000 + tick * 10)));
        assert_eq!(std::fs::read(&path).unwrap(), b"\0\0\0\0\0");
        assert_eq!(watchdog.timeout(at(12_050)), Duration::from_millis(700));
        watchdog.disarm().unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"\0\0\0\0\0V");
    }

    #[test]
    fn drop_does_not_disarm() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("watchdog");
        let mut watchdog = Watchdog::new(File::create(&path).unwrap());
        watchdog.feed(at(0));
        drop(watchdog);
        assert_eq!(
            std::fs::read(&path).unwrap(),
            b"\0",
            "a crash must leave the timer running"
        );
    }
}
