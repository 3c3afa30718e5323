//! Runs quinn on tokio, with timers that wake the thread only when they expire.
//!
//! Every packet starts a retransmission timer, which its acknowledgement replaces with a later one.
//! tokio postpones a timer lazily, so the thread would still wake at the original deadline. It also
//! wakes the thread twice for a distant deadline, such as that of a keep-alive.

use hamesh_kernel::timer::Timer;
use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime};
use std::io;
use std::net::UdpSocket;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio::time::{Sleep, sleep_until};

/// tokio wakes the thread only once for a deadline that is nearer than this.
const NEAR_DEADLINE: Duration = Duration::from_millis(64);
/// A younger connection gets no timer of the kernel, so that failed handshakes use no descriptors.
const MIN_AGE: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct QuicRuntime;

impl Runtime for QuicRuntime {
    fn new_timer(&self, deadline: Instant) -> Pin<Box<dyn AsyncTimer>> {
        Box::pin(QuicTimer {
            created: Instant::now(),
            near: Some(Box::pin(sleep_until(deadline.into()))),
            distant: Timer::default(),
        })
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        TokioRuntime.spawn(future);
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}

/// The timer of one connection.
#[derive(Debug)]
struct QuicTimer {
    created: Instant,
    /// Needs no system call. It also serves if the kernel's timer cannot be started.
    near: Option<Pin<Box<Sleep>>>,
    distant: Timer,
}

impl AsyncTimer for QuicTimer {
    /// Dropping the old `Sleep` removes it from the timer wheel. quinn polls a timer after each
    /// reset.
    fn reset(mut self: Pin<&mut Self>, deadline: Instant) {
        let now = Instant::now();
        let remaining = deadline.saturating_duration_since(now);
        let is_distant = remaining >= NEAR_DEADLINE && now - self.created >= MIN_AGE;

        self.near = if is_distant && self.distant.start(remaining).is_ok() {
            None
        } else {
            Some(Box::pin(sleep_until(deadline.into())))
        };
    }

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        match &mut self.near {
            Some(sleep) => Future::poll(sleep.as_mut(), cx),
            None => self.distant.poll_expiry(cx).map(drop),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_testing::TIMEOUT;
    use std::future::poll_fn;
    use tokio::time::timeout;

    #[tokio::test]
    async fn timer_expires_at_its_last_deadline_of_either_kind() {
        let mut timer = Box::pin(QuicTimer {
            created: Instant::now() - MIN_AGE,
            near: None,
            distant: Timer::default(),
        });
        let near = NEAR_DEADLINE / 4;
        let distant = NEAR_DEADLINE * 2;

        for (replaced, last) in [(near, distant), (distant, near), (distant, distant * 2)] {
            let start = Instant::now();
            timer.as_mut().reset(start + replaced);
            timer.as_mut().reset(start + last);

            let expiry = poll_fn(|cx| timer.as_mut().poll(cx));
            timeout(TIMEOUT, expiry).await.unwrap();
            assert!(start.elapsed() >= last);
        }
    }
}
