//! Descriptors that this process has inherited from its service manager.
#![allow(
    unsafe_code,
    reason = "an inherited descriptor is only a number; no crate wraps SO_NETNS_COOKIE"
)]

use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixDatagram;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{env, io, process};

/// The environment variables that describe the descriptors; see sd_listen_fds(3).
///
/// Remove them before an `exec` that keeps the process ID, because the descriptors are closed.
pub const VARIABLES: [&str; 4] = [
    "LISTEN_PID",
    "LISTEN_PIDFDID",
    "LISTEN_FDS",
    "LISTEN_FDNAMES",
];
/// `SD_LISTEN_FDS_START`.
const FIRST_DESCRIPTOR: RawFd = 3;

/// Takes the descriptors that systemd has passed, and makes `exec` close them. A second call
/// returns none.
pub fn take_descriptors() -> Vec<OwnedFd> {
    static IS_TAKEN: AtomicBool = AtomicBool::new(false);

    let was_taken = IS_TAKEN.swap(true, Ordering::Relaxed);
    if was_taken || read_number("LISTEN_PID") != Some(process::id()) {
        return Vec::new();
    }

    let count = read_number("LISTEN_FDS").unwrap_or(0);
    (FIRST_DESCRIPTOR..)
        .take(count as usize)
        .map_while(take_descriptor)
        .collect()
}

fn read_number(variable: &str) -> Option<u32> {
    env::var(variable).ok()?.parse().ok()
}

/// Returns `None` unless `number` is open and has been inherited.
fn take_descriptor(number: RawFd) -> Option<OwnedFd> {
    // SAFETY: `F_GETFD` accesses no memory, and fails for a number that is not open.
    let flags = unsafe { libc::fcntl(number, libc::F_GETFD) };
    if flags < 0 || flags & libc::FD_CLOEXEC != 0 {
        return None;
    }

    // SAFETY: the descriptor is open. It has no other owner, because this process opens all its own
    // descriptors with `FD_CLOEXEC`, and takes the inherited ones only once.
    let descriptor = unsafe { OwnedFd::from_raw_fd(number) };
    rustix::io::fcntl_setfd(&descriptor, rustix::io::FdFlags::CLOEXEC).ok()?;
    Some(descriptor)
}

/// Whether `socket` belongs to the network namespace of the calling thread. Fails before
/// Linux 5.14.
pub fn is_in_current_namespace(socket: BorrowedFd<'_>) -> io::Result<bool> {
    let local = UnixDatagram::unbound()?;
    Ok(namespace_cookie(socket)? == namespace_cookie(local.as_fd())?)
}

/// The number that identifies the network namespace of `socket` until the next boot.
fn namespace_cookie(socket: BorrowedFd<'_>) -> io::Result<u64> {
    let mut cookie = 0_u64;
    let mut length: libc::socklen_t = u64::BITS / 8;

    // SAFETY: the kernel writes at most `length` bytes, which is the size of `cookie`.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_NETNS_COOKIE,
            (&raw mut cookie).cast(),
            &raw mut length,
        )
    };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }

    Ok(cookie)
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::sched::{CloneFlags, unshare};

    #[test]
    fn descriptor_that_this_process_opened_is_not_taken() {
        let socket = UnixDatagram::unbound().unwrap();
        assert!(take_descriptor(socket.as_raw_fd()).is_none());
        assert!(take_descriptor(RawFd::MAX).is_none());
    }

    #[test]
    #[ignore = "needs network namespaces"]
    fn socket_of_another_namespace_is_recognised() {
        let socket = UnixDatagram::unbound().unwrap();
        assert!(is_in_current_namespace(socket.as_fd()).unwrap());

        let check = move || {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            is_in_current_namespace(socket.as_fd()).unwrap()
        };
        assert!(!std::thread::spawn(check).join().unwrap());
    }
}
