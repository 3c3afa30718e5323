//! Runs the program in its own namespaces, so that it needs no root privileges and cannot affect
//! the host's network.
//!
//! The program starts itself again as process 1 of a new PID namespace. When that process exits,
//! the kernel kills all other processes in the sandbox, which releases their network namespaces.

use super::sys;
use anyhow::{Context, Result};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::wait::{WaitStatus, wait};
use nix::unistd::{Pid, getegid, geteuid};
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::thread::{CapabilitySet, capabilities};
use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::os::fd::AsRawFd;
use std::process::{Command, ExitCode, ExitStatus};

/// The environment variable with the role of a process: unset outside the sandbox, then `init`,
/// then `main`. Remove it to start a program that creates a sandbox of its own.
pub const STAGE: &str = "HAMESH_LAB_STAGE";
const INIT: &str = "init";
const MAIN: &str = "main";
/// The environment variable with the file descriptors of the listeners from outside, separated by
/// spaces.
const LISTENERS: &str = "HAMESH_LAB_LISTENERS";

/// Returns `None` inside the sandbox. Outside, runs the program again in a new sandbox and returns
/// its exit code.
///
/// Call this first in `main`: only a single-threaded process can create a user namespace.
///
/// # Errors
/// Namespaces are not permitted (no capabilities, and user namespaces are off), or the
/// program cannot be started again.
pub fn enter() -> Result<Option<ExitCode>> {
    Ok(match enter_with_listeners(0)? {
        Side::Outside(code) => Some(code),
        Side::Inside(_) => None,
    })
}

/// The result of [`enter_with_listeners`].
#[derive(Debug)]
pub enum Side {
    /// The sandboxed program has ended with this code.
    Outside(ExitCode),
    /// This is the sandboxed program. The sockets listen on the loopback address outside the
    /// sandbox.
    Inside(Vec<TcpListener>),
}

/// Like [`enter`], but first binds `count` free ports of 127.0.0.1 and passes the sockets into the
/// sandbox.
///
/// # Errors
/// As [`enter`], or a port cannot be bound.
pub fn enter_with_listeners(count: usize) -> Result<Side> {
    match std::env::var(STAGE).as_deref() {
        Ok(MAIN) => {
            let descriptors = std::env::var(LISTENERS).unwrap_or_default();
            let inherit = |number: &str| Ok(sys::inherit_listener(number.parse()?)?);
            descriptors
                .split_whitespace()
                .take(count)
                .map(inherit)
                .collect::<Result<_>>()
                .map(Side::Inside)
        }
        Ok(INIT) => init().map(Side::Outside),
        Ok(_) | Err(_) => {
            let listeners: Vec<TcpListener> = (0..count)
                .map(|_| bind_inheritable())
                .collect::<Result<_>>()?;
            create_namespaces(&listeners).map(Side::Outside)
        }
    }
}

fn bind_inheritable() -> Result<TcpListener> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).context("listening on 127.0.0.1")?;
    fcntl_setfd(&listener, FdFlags::empty()).context("clearing FD_CLOEXEC")?;
    Ok(listener)
}

fn create_namespaces(listeners: &[TcpListener]) -> Result<ExitCode> {
    // The executable's path loses its mount point when the last process leaves the mount namespace.
    let mut init = stage_command(INIT)?;

    let (user, group) = (geteuid(), getegid());
    let flags = CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWPID;
    let needed = CapabilitySet::SYS_ADMIN | CapabilitySet::NET_ADMIN | CapabilitySet::NET_RAW;

    if user.is_root() && capabilities(None)?.effective.contains(needed) {
        unshare(flags).with_context(|| refusal("create namespaces"))?;
    } else {
        unshare(flags | CloneFlags::CLONE_NEWUSER)
            .with_context(|| refusal("create a user namespace"))?;
        for (file, text) in [
            ("/proc/self/setgroups", "deny".to_owned()),
            ("/proc/self/uid_map", format!("0 {user} 1")),
            ("/proc/self/gid_map", format!("0 {group} 1")),
        ] {
            fs::write(file, text).with_context(|| refusal(&format!("write {file}")))?;
        }
    }
    let descriptors = listeners
        .iter()
        .map(|listener| listener.as_raw_fd().to_string())
        .collect::<Vec<_>>();
    let status = init.env(LISTENERS, descriptors.join(" ")).status();
    Ok(exit_code(status.context("starting the sandbox")?))
}

fn refusal(operation: &str) -> String {
    format!(
        "cannot {operation} for the test network. On a host, run this as root; start a Docker or \
         Podman container with --privileged. The kernel's error"
    )
}

fn stage_command(stage: &str) -> Result<Command> {
    let mut command =
        Command::new(std::env::current_exe().context("locating the current executable")?);
    command.args(std::env::args_os().skip(1)).env(STAGE, stage);
    Ok(command)
}

fn exit_code(status: ExitStatus) -> ExitCode {
    status
        .code()
        .and_then(|code| u8::try_from(code).ok())
        .map_or(ExitCode::FAILURE, ExitCode::from)
}

/// Runs as process 1. It is killed when its parent exits, so Ctrl-C needs no handler. It reaps
/// orphans, because a daemon with a PID file refuses to start while its killed predecessor is a
/// zombie.
fn init() -> Result<ExitCode> {
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
        .context("PR_SET_PDEATHSIG")?;
    let none = None::<&str>;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)
        .with_context(|| refusal("make the mounts private"))?;
    mount(
        Some("proc"),
        "/proc",
        Some("proc"),
        MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC,
        none,
    )
    .with_context(|| refusal("mount /proc"))?;
    let main = stage_command(MAIN)?
        .spawn()
        .context("starting the program in the sandbox")?;
    let main = Pid::from_raw(i32::try_from(main.id())?);
    loop {
        let exited = wait().context("waiting for the sandboxed program")?;
        if exited.pid() != Some(main) {
            continue; // an orphan
        }
        return Ok(if let WaitStatus::Exited(_, status) = exited {
            u8::try_from(status).map_or(ExitCode::FAILURE, ExitCode::from)
        } else {
            ExitCode::FAILURE
        });
    }
}
