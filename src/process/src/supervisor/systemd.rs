//! Readiness, watchdog and status notifications for systemd, and its descriptor store; see
//! sd_notify(3). Sending blocks if systemd does not read.

use hamesh_node::host::privsep::send_with_descriptor;
use rustix::net::SendFlags;
use std::ffi::OsStr;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::time::Duration;
use std::{env, io};
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

/// The watchdog is fed at least this often within its timeout.
///
/// A restart in place interrupts the feeding, so most of the timeout must remain at any moment.
const MIN_FEEDS_PER_TIMEOUT: u32 = 6;
/// It is fed up to this often if the supervisor is awake anyway.
const MAX_FEEDS_PER_TIMEOUT: u32 = 12;
/// systemd's `DefaultTimeoutStopSec`, which suffices for everything but the resources.
const DEFAULT_STOP_TIMEOUT: Duration = Duration::from_secs(90);

/// Reports to systemd that the unit has started, and clears the message of an earlier failure.
pub fn report_ready() -> io::Result<()> {
    notify("READY=1\nSTATUS=\n")
}

/// Reports that the unit is stopping, and extends its stop timeout by the `stop_limit` of the
/// resources.
pub fn report_stopping(stop_limit: Duration) -> io::Result<()> {
    if stop_limit.is_zero() {
        return notify("STOPPING=1\n");
    }

    let timeout = stop_limit.saturating_add(DEFAULT_STOP_TIMEOUT);
    let micros = timeout.as_micros();
    notify(&format!("STOPPING=1\nEXTEND_TIMEOUT_USEC={micros}\n"))
}

/// Shows the first two lines of `error` in `systemctl status`.
///
/// The second line of a configuration error contains its location.
pub fn report_failure(error: &str) -> io::Result<()> {
    let lines: Vec<_> = error.lines().take(2).map(str::trim).collect();
    // The text comes from the daemon, and systemd also starts a new assignment after `\r`.
    let summary = lines.join(" ").replace(char::is_control, " ");
    notify(&format!("STATUS={summary}\n"))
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
    notify(&format!("FDSTOREREMOVE=1\nFDNAME={name}\n"))
}

/// Sends `message`. `sd_notify::notify` would use the name of an abstract socket as a path.
fn notify(message: &str) -> io::Result<()> {
    if let Some(socket) = connect()? {
        socket.send(message.as_bytes())?;
    }
    Ok(())
}

/// Connects to systemd. Returns `None` if systemd has not started this process.
fn connect() -> io::Result<Option<UnixDatagram>> {
    let name = env::var_os("NOTIFY_SOCKET");
    name.as_deref().map(connect_to).transpose()
}

/// Connects to a path, or to an abstract socket if `name` begins with `@`.
fn connect_to(name: &OsStr) -> io::Result<UnixDatagram> {
    let address = match name.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(name)?,
    };

    let socket = UnixDatagram::unbound()?;
    socket.connect_addr(&address)?;
    Ok(socket)
}

/// Feeds the unit's watchdog, if it has one, while the supervisor's main thread makes progress.
///
/// `awake` signals the moments at which feeding costs no wake-up.
pub async fn feed_watchdog(awake: Arc<Notify>) {
    let Some(watchdog_timeout) = sd_notify::watchdog_enabled() else {
        return;
    };

    loop {
        if let Err(error) = send_feed().await {
            tracing::error!(%error, "cannot feed the watchdog of systemd");
        }

        let earliest = Instant::now() + watchdog_timeout / MAX_FEEDS_PER_TIMEOUT;
        let opportunity = async {
            while Instant::now() < earliest {
                awake.notified().await;
            }
        };
        timeout(watchdog_timeout / MIN_FEEDS_PER_TIMEOUT, opportunity)
            .await
            .ok();
    }
}

/// Feeds the watchdog once. Uses another thread only if systemd's queue is full.
async fn send_feed() -> io::Result<()> {
    const MESSAGE: &[u8] = b"WATCHDOG=1\n";

    let Some(socket) = connect()? else {
        return Ok(());
    };
    if rustix::net::send(&socket, MESSAGE, SendFlags::DONTWAIT).is_err() {
        spawn_blocking(move || socket.send(MESSAGE)).await??;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_with_at_sign_reaches_abstract_socket() {
        let name = format!("hamesh-test-{}", fastrand::u64(..));
        let address = SocketAddr::from_abstract_name(&name).unwrap();
        let manager = UnixDatagram::bind_addr(&address).unwrap();

        let socket = connect_to(format!("@{name}").as_ref()).unwrap();
        socket.send(b"READY=1").unwrap();

        let mut message = [0; 16];
        let length = manager.recv(&mut message).unwrap();
        assert_eq!(&message[..length], b"READY=1");
    }
}
