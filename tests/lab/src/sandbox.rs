//! Runs the program in its own namespaces, so that it needs no root privileges and cannot affect the host's network.
//!
//! The program starts itself again as process 1 of a new PID namespace. When that process exits, the kernel kills all
//! other processes in the sandbox, which releases their network namespaces.

use anyhow::{Context, Result, bail};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::wait::{WaitStatus, wait};
use nix::unistd::{Pid, getegid, geteuid};
use std::fs;
use std::process::{Child, Command, ExitCode, ExitStatus};

/// The environment variable with the role of a process: unset outside the sandbox, then [`INIT`], then [`MAIN`].
const STAGE: &str = "HAMESH_LAB_STAGE";
const INIT: &str = "init";
const MAIN: &str = "main";

/// Returns `None` inside the sandbox. Outside, runs the program again in a new sandbox and returns its exit code.
///
/// Call this first in `main`: only a single-threaded process can create a user namespace.
///
/// # Errors
/// Namespaces are not permitted (not root, and unprivileged user namespaces are off), or the program cannot be
/// started again.
pub fn enter() -> Result<Option<ExitCode>> {
    match std::env::var(STAGE).as_deref() {
        Ok(MAIN) => Ok(None),
        Ok(INIT) => init().map(Some),
        Ok(_) | Err(_) => create_namespaces().map(Some),
    }
}

fn create_namespaces() -> Result<ExitCode> {
    let (user, group) = (geteuid(), getegid());
    let mut flags = CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWPID;
    if !user.is_root() {
        flags |= CloneFlags::CLONE_NEWUSER;
    }
    if let Err(error) = unshare(flags) {
        let reason =
            if user.is_root() { "root without CAP_SYS_ADMIN" } else { "unprivileged user namespaces are not allowed" };
        bail!("cannot create the namespaces for the test network: {reason} ({error}); run this as root on the host");
    }
    if !user.is_root() {
        fs::write("/proc/self/setgroups", "deny").context("setgroups")?;
        fs::write("/proc/self/uid_map", format!("0 {user} 1")).context("uid_map")?;
        fs::write("/proc/self/gid_map", format!("0 {group} 1")).context("gid_map")?;
    }
    Ok(exit_code(spawn_stage(INIT)?.wait().context("waiting for the sandbox")?))
}

fn spawn_stage(stage: &str) -> Result<Child> {
    let program = std::env::current_exe().context("locating the current executable")?;
    let mut command = Command::new(program);
    command.args(std::env::args_os().skip(1)).env(STAGE, stage);
    command.spawn().context("starting the program in the sandbox")
}

fn exit_code(status: ExitStatus) -> ExitCode {
    status.code().and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from)
}

/// Runs as process 1. It is killed when its parent exits, so Ctrl-C needs no handler. It reaps orphans, because a
/// daemon with a PID file refuses to start while its killed predecessor is a zombie.
fn init() -> Result<ExitCode> {
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
        .context("PR_SET_PDEATHSIG")?;
    let none = None::<&str>;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).context("making mounts private")?;
    mount(Some("proc"), "/proc", Some("proc"), MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC, none)
        .context("mounting /proc for the new PID namespace")?;
    let main = Pid::from_raw(i32::try_from(spawn_stage(MAIN)?.id())?);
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
