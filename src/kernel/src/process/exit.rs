//! Waits for the exit of a process that need not be a child; see pidfd_open(2).

use crate::socket::register_descriptor;
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use std::io;

/// Returns once the process `pid` has exited, or at once if there is none. Needs no privileges.
pub async fn wait_for_exit(pid: u32) -> io::Result<()> {
    let pid = Pid::from_raw(pid.cast_signed()).ok_or(Errno::INVAL)?;
    let descriptor = match pidfd_open(pid, PidfdFlags::empty()) {
        Err(Errno::SRCH) => return Ok(()),
        result => register_descriptor(result?)?,
    };

    descriptor.readable().await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use std::pin::pin;
    use std::process::Command;

    #[tokio::test]
    async fn wait_ends_with_the_process() {
        let mut child = Command::new("sleep").arg("600").spawn().unwrap();
        let mut exit = pin!(wait_for_exit(child.id()));
        let early = exit.as_mut().now_or_never();

        child.kill().unwrap();
        assert!(early.is_none());
        exit.await.unwrap();

        child.wait().unwrap();
        wait_for_exit(child.id()).await.unwrap();
    }
}
