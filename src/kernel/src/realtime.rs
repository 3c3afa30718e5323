#![allow(
    unsafe_code,
    reason = "sched_setscheduler has no safe wrapper in the crates we use"
)]
//! Real-time scheduling for time-critical threads.

use std::io;

/// The lease thread's priority: above ordinary tasks, and below the kernel's real-time threads.
pub const LEASE_THREAD_PRIORITY: i32 = 20;
/// The netlink thread's priority: just below the lease thread, for which it changes
/// addresses and routes.
pub const NETLINK_THREAD_PRIORITY: i32 = 19;

/// Switches the thread with this ID to `SCHED_FIFO`. 0 is the calling thread.
///
/// Needs `CAP_SYS_NICE`, or a sufficient `RLIMIT_RTPRIO` and the same user.
pub fn schedule(thread: i32, priority: i32) -> io::Result<()> {
    let parameters = libc::sched_param {
        sched_priority: priority,
    };
    // SAFETY: the pointer is to a live, initialised struct.
    let result = unsafe {
        libc::sched_setscheduler(
            thread,
            libc::SCHED_FIFO | libc::SCHED_RESET_ON_FORK,
            &raw const parameters,
        )
    };
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}
