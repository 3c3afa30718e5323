//! A restart in place: the process replaces itself by the program that is on disk now, and that goes on with the session.
//!
//! Nothing is handed over and nothing is shut. What a restart needs is what a crash leaves (the gate, the may-act record,
//! the addresses), and the same resume takes it up. It is an exec and no end of the process, so that no supervisor's pause
//! is taken from the lease, and the old process keeps renewing it until the last moment.

use super::core::Core;
use super::reload;
use super::signals::Ends;
use crate::admin;
use crate::config;
use crate::mesh::transport::lease_address;
use hamesh_raft::codec;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, waitid};
use std::env::args_os;
use std::ffi::OsString;
use std::io::Error;
use std::net::UdpSocket;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, process, thread};
use tokio::runtime::Runtime;
use tokio::time::timeout;

/// What the next program is told by.
const IN_PLACE: &str = "HAMESH_RESTARTED_IN_PLACE";
/// A program that takes longer to look at its configuration would not be back within a lease either.
const REHEARSAL: Duration = Duration::from_secs(5);

/// What is killed has ended soon, unless it hangs in the kernel.
const REAPING: Duration = Duration::from_millis(100);

/// What the running program writes, for the next one that looks at the configuration.
const LAYOUT: &str = "HAMESH_LAYOUT";

/// As the shell found it: not `/proc/self/exe`, which is the old one when an upgrade has replaced the file.
fn program() -> OsString {
    args_os().next().unwrap_or_else(|| "hamesh".into())
}

/// Lets the program that would take over look at the configuration: one that does not start would cost the lease.
///
/// # Errors
/// It cannot be run, or what it says of the configuration.
pub(super) async fn rehearse(file: &Path) -> Result<(), String> {
    let mut check = tokio::process::Command::new(program());
    check.args(["config", "check"]).arg(file).env(LAYOUT, codec::VERSION.to_string()).kill_on_drop(true);
    let checked = timeout(REHEARSAL, check.output()).await.map_err(|_| format!("not checked within {REHEARSAL:?}"))?;
    let checked = checked.map_err(|error| format!("{} cannot be run: {error}", program().display()))?;
    if checked.status.success() {
        return Ok(());
    }
    Err(format!("{}: {}", checked.status, String::from_utf8_lossy(&checked.stderr).trim()))
}

/// Whether a signal may restart this node in place, with the configuration that is on disk now.
pub(super) async fn may_replace(core: &Core) -> Result<(), String> {
    rehearse(&core.file).await?;
    let fresh = config::load(&core.file).map_err(|errors| errors.to_string())?;
    let running = core.config();
    let other = reload::another_node(&running, &fresh);
    if !other.is_empty() {
        return Err(format!("{} has changed: stop hamesh, and start it", other.join(", ")));
    }
    // Those that this run has, it gives up.
    let ports = |listen| [listen, lease_address(listen)];
    for mut address in ports(fresh.node.listen) {
        if ports(running.node.listen).iter().any(|own| own.port() == address.port()) {
            address.set_port(0);
        }
        UdpSocket::bind(address).map_err(|error| format!("node.listen cannot be {}: {error}", fresh.node.listen))?;
    }
    let doors = admin::can_serve(&running.admin, &fresh.admin);
    doors.and_then(|()| core.bfd.prepare(&fresh.bfd).map_err(anyhow::Error::from)).map_err(|error| format!("{error:#}"))?;
    match reload::changed_while_held(core, &fresh) {
        Some(what) => Err(format!("{what} has changed: reload first, or hand over by `systemctl restart hamesh`")),
        None => Ok(()),
    }
}

/// Whether a running hamesh asks for its successor.
///
/// # Errors
/// This program cannot be that: it does not read what the running one writes.
pub fn is_rehearsal() -> Result<bool, String> {
    match std::env::var(LAYOUT) {
        Ok(layout) if layout != codec::VERSION.to_string() => Err(format!(
            "the running hamesh writes layout {layout} and this one reads {}: the versions are incompatible. See Upgrading in deploy/docs/operations.md",
            codec::VERSION
        )),
        asked => Ok(asked.is_ok()),
    }
}

/// A node that is to be replaced: its lane renews the lease for as long as this is there.
#[derive(Debug)]
pub struct Running {
    #[expect(dead_code, reason = "held for its tasks: without them the lane would end")]
    runtime: Runtime,
    ends: Ends,
}

impl Running {
    pub(super) fn of(runtime: Runtime, ends: Ends) -> Self {
        Self { runtime, ends }
    }

    /// Runs the same command again in this process. Returns only if that fails.
    pub fn replace(self) -> Error {
        if let Err(error) = self.ends.leave() {
            return error;
        }
        process::Command::new(program()).args(args_os().skip(1)).env(IN_PLACE, "1").exec()
    }
}

/// Kills the scripts that the run before has left, with what they have started: nobody knows of them any more, who would end them in
/// time or take their exit status. To be called before anything else is started.
pub(super) fn end_children() {
    // A container's first process has everybody's children.
    if !is_restarted_in_place() || process::id() == 1 {
        return;
    }
    let tasks = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let children = tasks.filter_map(|task| fs::read_to_string(task.path().join("children")).ok()).collect::<String>();
    let mut left: Vec<Pid> = children.split_whitespace().filter_map(|pid| Pid::from_raw(pid.parse().ok()?)).collect();
    for pid in &left {
        // Each leads a group of its own.
        kill_process_group(*pid, Signal::KILL).ok();
    }
    let end = Instant::now() + REAPING;
    while !left.is_empty() && Instant::now() < end {
        left.retain(|pid| matches!(waitid(WaitId::Pid(*pid), WaitIdOptions::EXITED | WaitIdOptions::NOHANG), Ok(None)));
        thread::sleep(Duration::from_millis(1));
    }
}

/// Whether this process was another run before.
pub(super) fn is_restarted_in_place() -> bool {
    std::env::var_os(IN_PLACE).is_some()
}
