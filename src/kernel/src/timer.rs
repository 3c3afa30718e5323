//! A timer that wakes its thread once per expiry.
//!
//! tokio's timer wheel also wakes the thread to move a timer to a finer level. A sleep of more than
//! 64 ms therefore costs two wake-ups, and one of more than 4 s costs three. The loops that run
//! while the node is idle use timerfd(2) instead.

use super::socket::register_descriptor;
use rustix::io::Errno;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use std::future::poll_fn;
use std::io;
use std::os::fd::OwnedFd;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::unix::AsyncFd;

/// A reusable timer on `CLOCK_BOOTTIME`, which counts the time in suspend. It belongs to the tokio
/// runtime of its first sleep.
#[derive(Debug, Default)]
pub struct Timer {
    /// `None` until a sleep has created it.
    descriptor: Option<AsyncFd<OwnedFd>>,
}

impl Timer {
    /// Waits for `duration`. Cancel safe.
    ///
    /// Falls back to tokio's timer after an error, such as a lack of file descriptors.
    pub async fn sleep(&mut self, duration: Duration) {
        if self.try_sleep(duration).await.is_err() {
            tokio::time::sleep(duration).await;
        }
    }

    async fn try_sleep(&mut self, duration: Duration) -> io::Result<()> {
        self.start(duration)?;
        poll_fn(|cx| self.poll_expiry(cx)).await
    }

    /// Makes the timer expire after `duration`, and no earlier.
    pub fn start(&mut self, duration: Duration) -> io::Result<()> {
        let descriptor = match &mut self.descriptor {
            Some(descriptor) => descriptor,
            unset => unset.insert(create_descriptor()?),
        };

        // Zero would disarm the timer.
        let duration = duration.max(Duration::from_nanos(1));
        let setting = Itimerspec {
            it_interval: Timespec::default(),
            it_value: duration.try_into().map_err(io::Error::other)?,
        };
        // This also discards the expiry of a cancelled sleep.
        timerfd_settime(descriptor.get_ref(), TimerfdTimerFlags::empty(), &setting)?;
        Ok(())
    }

    /// Is ready once for each [`Self::start`], when its time has passed.
    pub fn poll_expiry(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(descriptor) = &self.descriptor else {
            return Poll::Pending;
        };

        loop {
            // The timer expires only once, so the next sleep need not find it empty first.
            ready!(descriptor.poll_read_ready(cx))?.clear_ready();

            match rustix::io::read(descriptor.get_ref(), &mut [0; size_of::<u64>()]) {
                Ok(_) => return Poll::Ready(Ok(())),
                Err(Errno::AGAIN) => {}
                Err(error) => return Poll::Ready(Err(error.into())),
            }
        }
    }
}

fn create_descriptor() -> io::Result<AsyncFd<OwnedFd>> {
    let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
    register_descriptor(timerfd_create(TimerfdClockId::Boottime, flags)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use hamesh_testing::TIMEOUT;
    use std::time::Instant;
    use tokio::time::timeout;

    const DURATION: Duration = Duration::from_millis(20);

    #[tokio::test]
    async fn zero_duration_expires() {
        let mut timer = Timer::default();
        let sleep = timer.try_sleep(Duration::ZERO);
        timeout(TIMEOUT, sleep).await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn expiry_of_a_cancelled_sleep_does_not_end_the_next() {
        let mut timer = Timer::default();
        assert!(timer.sleep(DURATION).now_or_never().is_none());
        tokio::time::sleep(DURATION * 2).await;

        let start = Instant::now();
        timer.try_sleep(DURATION).await.unwrap();
        assert!(start.elapsed() >= DURATION);
    }
}
