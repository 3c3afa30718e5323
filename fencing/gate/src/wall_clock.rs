//! Reads the wall clock and detects when it is stepped. It is the only absolute clock that nftables
//! rules can use.

use super::error::GateError;
use hamesh_fencing::arming::Readings;
use hamesh_kernel::clock::lease_now;
use rustix::io::Errno;
use rustix::time::{
    ClockId, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, clock_gettime,
    timerfd_create, timerfd_settime,
};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

/// Detects steps of the wall clock, with a timer that never fires and that a step cancels.
#[derive(Debug)]
pub(super) struct WallClock(OwnedFd);

impl WallClock {
    /// Starts to watch for steps.
    pub(super) fn watch() -> Result<Self, GateError> {
        let timer = timerfd_create(
            TimerfdClockId::Realtime,
            TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK,
        )
        .map_err(watch_error)?;

        let never = Itimerspec {
            it_interval: Timespec::default(),
            it_value: Timespec {
                tv_sec: i64::MAX,
                tv_nsec: 0,
            },
        };
        timerfd_settime(
            &timer,
            TimerfdTimerFlags::ABSTIME | TimerfdTimerFlags::CANCEL_ON_SET,
            &never,
        )
        .map_err(watch_error)?;

        Ok(Self(timer))
    }

    /// The time since the Unix epoch.
    pub(super) fn now() -> Duration {
        // A time before 1970 reads as zero, which keeps the gate closed.
        clock_gettime(ClockId::Realtime)
            .try_into()
            .unwrap_or_default()
    }

    /// Whether the clock has stepped since the last call.
    pub(super) fn has_stepped(&self) -> Result<bool, GateError> {
        match rustix::io::read(&self.0, &mut [0; 8]) {
            Err(Errno::CANCELED) => Ok(true),
            Ok(_) | Err(Errno::AGAIN | Errno::INTR) => Ok(false),
            Err(error) => Err(watch_error(error)),
        }
    }

    /// A descriptor that becomes readable when the clock steps.
    pub(super) fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

pub(super) fn read_clocks() -> Readings {
    let wall = WallClock::now();
    let lease = lease_now();
    Readings { wall, lease }
}

fn watch_error(errno: Errno) -> GateError {
    GateError::Io {
        operation: "watch the wall clock",
        cause: errno.into(),
    }
}
