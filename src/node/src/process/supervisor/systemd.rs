//! Readiness, watchdog and status notifications for systemd, and its descriptor store; see
//! sd_notify(3). Sending blocks if systemd does not read.

use crate::host::privsep::send_with_descriptor;
use rustix::net::SendFlags;
use sd_notify::NotifyState;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixDatagram;
use std::{env, io};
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

/// Makes systemd keep a copy of `descriptor` while the unit runs or restarts, and pass it to each
/// new supervisor.
pub fn store_descriptor(name: &str, descriptor: BorrowedFd<'_>) -> io::Result<()> {
    let Some(socket) = connect()? else {
        return Ok(());
    };

    // Without `FDPOLL=0`, systemd closes a socket that has a pending error, such as an overflow.
    let message = format!("FDSTORE=1\nFDNAME={name}\nFDPOLL=0\n");
    send_with_descriptor(
        socket.as_fd(),
        message.as_bytes(),
        descriptor,
        SendFlags::empty(),
    )
}

/// Makes systemd close the descriptors that it has stored under `name`.
pub fn remove_descriptor(name: &str) -> io::Result<()> {
    let message = format!("FDSTOREREMOVE=1\nFDNAME={name}");
    sd_notify::notify(&[NotifyState::Custom(&message)])
}

/// Connects to systemd. Returns `None` if systemd has not started this process.
fn connect() -> io::Result<Option<UnixDatagram>> {
    let Some(path) = env::var_os("NOTIFY_SOCKET") else {
        return Ok(None);
    };

    let socket = UnixDatagram::unbound()?;
    socket.connect(path)?;
    Ok(Some(socket))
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
