#![allow(
    unsafe_code,
    reason = "code between fork and exec has no safe interface"
)]
//! Ends a child process together with its parent.

use rustix::process::{Signal, getpid, getppid, set_parent_process_death_signal};
use tokio::process::Command;

/// Makes the kernel kill the command's process, but not its children, when the thread that starts
/// it exits.
pub(super) fn kill_with_parent(command: &mut Command) {
    let parent = getpid();
    let request_signal = move || {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        // The parent may have died before the request.
        if getppid() == Some(parent) {
            Ok(())
        } else {
            Err(rustix::io::Errno::SRCH.into())
        }
    };

    // SAFETY: the closure makes two system calls, and neither allocates nor takes a lock.
    unsafe { command.pre_exec(request_signal) };
}
