//! Readiness, watchdog and status notifications for systemd; see sd_notify(3). Sending blocks if
//! systemd does not read.

use sd_notify::NotifyState;
use std::io;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

/// How often the watchdog is fed within its timeout.
///
/// A restart in place interrupts the feeding, so most of the timeout must remain at any moment.
const FEEDS_PER_WATCHDOG_TIMEOUT: u32 = 10;

/// Reports that the unit has started, and clears the message of an earlier failure.
pub fn report_ready() -> io::Result<()> {
    sd_notify::notify(&[NotifyState::Ready, NotifyState::Status("")])
}

pub fn report_stopping() -> io::Result<()> {
    sd_notify::notify(&[NotifyState::Stopping])
}

/// Shows the first two lines of `error` in `systemctl status`.
///
/// The second line of a configuration error contains its location.
pub fn report_failure(error: &str) -> io::Result<()> {
    let lines: Vec<_> = error.lines().take(2).map(str::trim).collect();
    let summary = lines.join(" ");
    sd_notify::notify(&[NotifyState::Status(&summary)])
}

/// Feeds the unit's watchdog, if it has one, while the supervisor's main thread makes progress.
pub async fn feed_watchdog() {
    let Some(timeout) = sd_notify::watchdog_enabled() else {
        return;
    };

    loop {
        let result = spawn_blocking(|| sd_notify::notify(&[NotifyState::Watchdog])).await;
        if let Ok(Err(error)) = result {
            tracing::error!(%error, "cannot feed the watchdog of systemd");
        }

        sleep(timeout / FEEDS_PER_WATCHDOG_TIMEOUT).await;
    }
}
