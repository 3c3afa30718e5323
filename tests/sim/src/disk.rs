//! The faults of a host's disk, and the store's thread, which flushes the log and tests the disk.

use crate::clocks::Time;
use crate::environment::Environment;
use crate::host::Host;
use crate::persistent_fault::PersistentFault::{DiskFails, DiskHangs};
use hamesh_state::disk::{DISK_TEST_INTERVAL, DiskHealth, DiskMonitor, DiskSpace};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

/// How often a write that has failed or hangs is examined again.
pub const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const DISK_SIZE: u64 = 1 << 30;

/// Converts virtual time for the types of `hamesh_state`, which only use differences.
pub fn instant(time: Time) -> Instant {
    *ORIGIN + time
}

/// The inverse of [`instant`].
pub fn time(instant: Instant) -> Time {
    instant - *ORIGIN
}

static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// A fault that lasts until it is removed from the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFault {
    /// Each write takes this long.
    Slow(Duration),
    /// The log has reserved its space, so writes succeed.
    Full,
    /// Writes fail, as they also do on a full copy-on-write file system.
    Fails,
    Hangs,
}

/// The fault that Raft's writes meet. The log of a takeover does not wait for the disk.
fn current_fault(env: &Environment, host: &Host) -> Option<DiskFault> {
    if host.lagging_disk.is_some() {
        return None;
    }

    device_fault(env, host)
}

/// How long a write to the device takes, unless it is stalled.
pub fn write_time(env: &mut Environment, host: &Host) -> Duration {
    if let Some(DiskFault::Slow(duration)) = device_fault(env, host) {
        duration
    } else if env.now < host.faults.slow_disk_until {
        env.count("raft: slow flush");
        env.millis(50..1_500)
    } else {
        env.micros(100..2_500)
    }
}

fn device_fault(env: &Environment, host: &Host) -> Option<DiskFault> {
    if env.persistent_faults.has(host.id, &[DiskFails]) {
        Some(DiskFault::Fails)
    } else if env.persistent_faults.has(host.id, &[DiskHangs]) {
        Some(DiskFault::Hangs)
    } else {
        host.faults.disk
    }
}

/// Whether a write that Raft began now would not complete.
pub fn is_stalled(env: &Environment, host: &Host) -> bool {
    host.lagging_disk.is_none() && is_device_stalled(env, host)
}

/// Whether a write to the device that began now would not complete.
pub fn is_device_stalled(env: &Environment, host: &Host) -> bool {
    matches!(
        device_fault(env, host),
        Some(DiskFault::Fails | DiskFault::Hangs)
    )
}

pub struct Writer {
    monitor: DiskMonitor,
    test_at: Time,
    is_writing: bool,
}

impl Writer {
    pub fn new(now: Time) -> Self {
        Self {
            monitor: DiskMonitor::default(),
            test_at: now + DISK_TEST_INTERVAL,
            is_writing: false,
        }
    }

    pub fn health(&self, now: Time) -> DiskHealth {
        self.monitor.health(instant(now))
    }

    /// Starts a write if one is needed and none is pending. Returns its duration.
    pub fn start_write(
        &mut self,
        env: &mut Environment,
        host: &Host,
        has_unflushed: bool,
    ) -> Option<Duration> {
        let is_test_due = env.now >= self.test_at;
        if self.is_writing || !(has_unflushed || is_test_due) {
            return None;
        }

        let fault = current_fault(env, host);
        if is_test_due {
            self.test_at = env.now + self.monitor.test_interval();
            let available = if fault == Some(DiskFault::Full) {
                0
            } else {
                DISK_SIZE / 2
            };
            self.monitor.set_space(Some(DiskSpace {
                available,
                size: DISK_SIZE,
            }));
        }
        self.is_writing = true;
        self.monitor.write_started(instant(env.now));
        if host.lagging_disk.is_some() {
            return Some(Duration::ZERO);
        }
        Some(write_time(env, host))
    }

    /// Returns whether the pending write is durable. If not, call this again after
    /// [`RETRY_INTERVAL`].
    pub fn finish_write(&mut self, env: &Environment, host: &Host) -> bool {
        match current_fault(env, host) {
            Some(DiskFault::Hangs) => {}
            Some(DiskFault::Fails) => self
                .monitor
                .write_ended(instant(env.now), Some("I/O error".to_owned())),
            Some(DiskFault::Slow(_) | DiskFault::Full) | None => {
                self.monitor.write_ended(instant(env.now), None);
                self.is_writing = false;
            }
        }
        !self.is_writing
    }

    /// Replaces the pending write, if there is one, by a new one.
    pub fn restart_write(&mut self) {
        if std::mem::take(&mut self.is_writing) {
            self.test_at = Time::ZERO;
        }
    }
}
