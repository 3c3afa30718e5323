//! Detects a stall of the check thread from another thread.
//!
//! The check thread can block, for example on a full notification queue. Gossip then continues, so
//! the peers would use this director's last results indefinitely. The watchdog runs on the same
//! thread as gossip. If that thread stalls instead, the peers consider the whole node dead.

use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// How often the check thread calls [`Watchdog::arm`] while it has services.
pub(super) const ARM_INTERVAL: Duration = Duration::from_secs(5);
/// The thread is stalled after three missed calls.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(16);

/// The watched thread's handle to the watchdog task, which ends when this is dropped.
pub(super) struct Watchdog {
    is_armed: watch::Sender<bool>,
}

impl Watchdog {
    /// Starts a disarmed watchdog on the caller's runtime.
    ///
    /// It calls `report` with `true` once it has been armed for `limit`, and with `false` when it
    /// is next armed or disarmed.
    pub(super) fn start(limit: Duration, report: impl Fn(bool) + Send + 'static) -> Self {
        let (is_armed, receiver) = watch::channel(false);
        tokio::spawn(run(receiver, limit, report));
        Self { is_armed }
    }

    /// Starts or restarts the timeout.
    pub(super) fn arm(&self) {
        self.is_armed.send_replace(true);
    }

    pub(super) fn disarm(&self) {
        self.is_armed.send_replace(false);
    }
}

async fn run(mut is_armed: watch::Receiver<bool>, limit: Duration, report: impl Fn(bool)) {
    let mut is_stalled = false;
    loop {
        let has_timeout = *is_armed.borrow_and_update() && !is_stalled;
        let change = if has_timeout {
            timeout(limit, is_armed.changed()).await
        } else {
            Ok(is_armed.changed().await)
        };

        let has_expired = match change {
            Ok(Ok(())) => false,
            Ok(Err(_dropped)) => return,
            Err(_elapsed) => true,
        };
        if has_expired != is_stalled {
            is_stalled = has_expired;
            report(is_stalled);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::mpsc;
    use tokio::time::sleep;

    #[tokio::test]
    async fn stall_and_recovery_are_reported_once_and_only_while_armed() {
        let limit = Duration::from_millis(5);
        let (sender, mut reports) = mpsc::unbounded_channel();
        let watchdog = Watchdog::start(limit, move |is_stalled| sender.send(is_stalled).unwrap());

        watchdog.arm();
        assert_eq!(reports.recv().await, Some(true));
        sleep(10 * limit).await;

        watchdog.arm();
        assert_eq!(reports.recv().await, Some(false));
        assert_eq!(reports.recv().await, Some(true));

        watchdog.disarm();
        assert_eq!(reports.recv().await, Some(false));
        sleep(10 * limit).await;

        drop(watchdog);
        assert_eq!(reports.recv().await, None);
    }
}
