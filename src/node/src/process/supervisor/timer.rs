//! The timer of the supervisor's main loop.
//!
//! tokio's timer wheel wakes the thread at least twice for a sleep of more than 64 ms, and does not
//! count the time in suspend. A timerfd wakes it once, and does.

use hamesh_kernel::socket::register_descriptor;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

pub struct Timer(AsyncFd<OwnedFd>);

impl Timer {
    /// Creates a timer on the current runtime.
    pub fn new() -> io::Result<Self> {
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let timer = timerfd_create(TimerfdClockId::Boottime, flags)?;
        register_descriptor(timer).map(Self)
    }

    /// Waits for `duration`. Cancel safe.
    pub async fn sleep(&mut self, duration: Duration) {
        if self.try_sleep(duration).await.is_err() {
            tokio::time::sleep(duration).await;
        }
    }

    async fn try_sleep(&mut self, duration: Duration) -> io::Result<()> {
        // A value of zero would disarm the timer.
        let duration = duration.max(Duration::from_nanos(1));
        let setting = Itimerspec {
            it_interval: Timespec::default(),
            it_value: duration.try_into().map_err(io::Error::other)?,
        };
        timerfd_settime(&self.0, TimerfdTimerFlags::empty(), &setting)?;

        let read_expirations = |timer: &OwnedFd| Ok(rustix::io::read(timer, &mut [0; 8])?);
        self.0
            .async_io(Interest::READABLE, read_expirations)
            .await?;
        Ok(())
    }
}
