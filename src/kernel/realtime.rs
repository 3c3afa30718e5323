#![allow(unsafe_code, reason = "sched_setscheduler has no safe wrapper in the crates we use")]
//! Real-time scheduling and memory locking for time-critical threads.

use rustix::mm::{MlockAllFlags, mlockall};
use rustix::process::{Resource, getrlimit};

/// Above ordinary tasks, and below the kernel's real-time threads.
pub const LEASE_THREAD_PRIORITY: i32 = 20;
/// Just below the lease thread, whose address and route changes this thread performs.
pub const NETLINK_THREAD_PRIORITY: i32 = 19;

/// Switches the calling thread to `SCHED_FIFO` and locks the process's memory. Failures are only logged.
pub fn enable(priority: i32) {
    let parameters = libc::sched_param { sched_priority: priority };
    // SAFETY: the pointer is to a live, initialised struct; pid 0 is the calling thread.
    let result =
        unsafe { libc::sched_setscheduler(0, libc::SCHED_FIFO | libc::SCHED_RESET_ON_FORK, &raw const parameters) };
    if result != 0 {
        let error = std::io::Error::last_os_error();
        tracing::warn!(%error, "cannot enable real-time scheduling; grant CAP_SYS_NICE or raise LimitRTPRIO");
    }
    // Under a limit, locking would make later allocations fail.
    if getrlimit(Resource::Memlock).current.is_none()
        && let Err(error) = mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT)
    {
        tracing::warn!(%error, "cannot lock memory");
    }
}
