//! The supervisor's part of a restart in place.
//!
//! The supervisor executes the binary on disk, and so keeps its process ID. The old daemon goes on
//! renewing its lease until the new one has loaded its configuration. It is then killed, and the
//! new daemon resumes the lease.

use super::state::State;
use crate::daemon::format_check;
use crate::daemon::restart::RESTARTED_VARIABLE;
use hamesh_config::Config;
use hamesh_fencing::record::LeaseRecord;
use hamesh_kernel::clock::lease_now;
use hamesh_kernel::record_file::RecordFile;
use hamesh_node::host::privsep::{FailedCheck, as_owner_of, bundle};

use hamesh_kernel::thread::lock;
use hamesh_kernel::{inherit, netns};
use hamesh_model::event::{Event, EventKind, Subject};
use hamesh_state::codec::FormatLevel;
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, kill_process, kill_process_group, waitid,
};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;
use std::{env, fs, io, process};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// Limits `hamesh config check`. A binary that needs longer could not start before the lease ends.
const CONFIG_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Tests whether the binary on disk accepts the configuration and the format `level`.
///
/// Runs its `hamesh config check`, and returns `None` if that succeeds. Fails if the command cannot
/// be run, or if the next supervisor would not find the network namespace.
pub async fn check(state: &State, level: FormatLevel) -> io::Result<Option<FailedCheck>> {
    if let Some(name) = &state.config().net_namespace
        && !netns::is_current(name)
    {
        return Err(io::Error::other(format!(
            "the network namespace `{name}` has been deleted or replaced; \
             use `systemctl restart hamesh`"
        )));
    }

    let mut command = tokio::process::Command::new(binary());
    command
        .args(["config", "check"])
        .arg(&state.node_file)
        .env(format_check::VARIABLE, level.to_string())
        .stdin(Stdio::null())
        .kill_on_drop(true);

    let output = match timeout(CONFIG_CHECK_TIMEOUT, command.output()).await {
        Ok(Ok(output)) => output,
        Ok(Err(error)) => {
            let message = format!("cannot run {}: {error}", binary().display());
            return Err(io::Error::other(message));
        }
        Err(_) => {
            let message = format!("`hamesh config check` timed out after {CONFIG_CHECK_TIMEOUT:?}");
            return Err(io::Error::other(message));
        }
    };
    if output.status.success() {
        return Ok(None);
    }

    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    if output.status.code() == Some(format_check::REFUSAL_EXIT_CODE.into()) {
        // The binary is another version, and only its output names the levels that it supports.
        let message = stderr.trim_start_matches("hamesh: ").to_owned();
        return Ok(Some(FailedCheck::FormatRefused(message)));
    }

    let status = output.status.to_string();
    Ok(Some(FailedCheck::Other { status, stderr }))
}

/// Executes the binary on disk with the original arguments. Returns only on failure.
///
/// `daemon_id` is the running daemon, which becomes the next supervisor's [`Predecessor`].
/// The sockets of `state` travel in its standard input.
pub fn exec(daemon_id: u32, state: &State) -> io::Error {
    let mut command = Command::new(binary());
    command
        .args(env::args_os().skip(1))
        .env(RESTARTED_VARIABLE, daemon_id.to_string());
    for variable in inherit::VARIABLES {
        command.env_remove(variable);
    }

    // Every child gets a standard input of its own. A script that starts at this moment would
    // inherit any other descriptor that survives the exec.
    match bundle_sockets(state) {
        Ok(sockets) => command.stdin(sockets).exec(),
        Err(error) => error,
    }
}

fn bundle_sockets(state: &State) -> io::Result<OwnedFd> {
    let mut descriptors = state.ports.copy_descriptors()?;
    if let Some(socket) = &state.gate_socket {
        descriptors.push(socket.copy_descriptor()?);
    }
    bundle(&descriptors)
}

/// Returns the path of the binary on disk.
///
/// This is `argv[0]`, because `/proc/self/exe` still refers to the old file after an upgrade.
pub fn binary() -> PathBuf {
    env::args_os()
        .next()
        .map_or_else(|| "hamesh".into(), PathBuf::from)
}

/// The daemon that the previous supervisor started before a restart in place.
///
/// Empty after an ordinary start, and once that daemon has been killed.
#[derive(Default)]
pub struct Predecessor(Mutex<Option<Pid>>);

impl Predecessor {
    /// Finds the old daemon through [`RESTARTED_VARIABLE`].
    ///
    /// Also kills the previous supervisor's scripts, whose timeouts are no longer enforced. Call
    /// this before starting any script.
    pub fn find() -> Self {
        let Ok(daemon) = env::var(RESTARTED_VARIABLE) else {
            return Self::default();
        };

        // As PID 1 of a container, this process also adopts unrelated orphans.
        if process::id() != 1 {
            kill_scripts(&daemon);
        }

        Self(Mutex::new(parse_pid(&daemon).filter(|id| is_child(*id))))
    }

    /// Kills the old daemon, if there is one, and waits until it has released its sockets and
    /// locks.
    pub async fn end(&self, state: &State) {
        let Some(daemon) = lock(&self.0).take() else {
            return;
        };

        kill_process(daemon, Signal::KILL).ok();

        // If the new daemon does not resume the lease, the monitor must demote its VIPs.
        let config = state.config();
        let read = |directory: &Path| RecordFile::in_directory(directory).read();
        if let Ok(Ok(Some(record))) = as_owner_of(&config.admin.runtime_dir(), read) {
            lock(&state.monitor).adopt(master_events(&config, &record), lease_now() + record.ttl);
            state.inbox.wake_main_loop();
        }

        spawn_blocking(move || waitid(WaitId::Pid(daemon), WaitIdOptions::EXITED))
            .await
            .ok();
    }
}

/// Whether `id` is a child of this process. The test neither blocks nor reaps the child.
fn is_child(id: Pid) -> bool {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    waitid(WaitId::Pid(id), options).is_ok()
}

/// Kills and reaps all children of this process, except the one with the ID `daemon`.
fn kill_scripts(daemon: &str) {
    let children = list_children();
    let scripts = children
        .split_whitespace()
        .filter(|id| *id != daemon)
        .filter_map(parse_pid);

    for script in scripts {
        // Each script is the leader of its own process group.
        kill_process_group(script, Signal::KILL).ok();
        spawn_blocking(move || waitid(WaitId::Pid(script), WaitIdOptions::EXITED));
    }
}

/// Returns the IDs of the children of all threads, separated by spaces.
fn list_children() -> String {
    let Ok(tasks) = fs::read_dir("/proc/self/task") else {
        return String::new();
    };

    tasks
        .flatten()
        .filter_map(|task| fs::read_to_string(task.path().join("children")).ok())
        .collect()
}

fn parse_pid(id: &str) -> Option<Pid> {
    Pid::from_raw(id.parse().ok()?)
}

/// Returns a MASTER event for each instance and sync group that `record` holds a lease for.
fn master_events(config: &Config, record: &LeaseRecord) -> Vec<Event> {
    let mut events = Vec::new();
    for (group, token) in &record.grants {
        let event = |subject, priority| Event {
            subject,
            kind: EventKind::Master,
            priority,
            token: Some(token.0),
        };

        for name in config.instances_of(group) {
            if let Some(instance) = config.instances.get(&name)
                && let Some(priority) = instance.priority
            {
                events.push(event(Subject::Instance(name), priority));
            }
        }
        if config.sync_groups.contains_key(group) {
            // The priority of a sync group is always 0.
            events.push(event(Subject::SyncGroup(group.clone()), 0));
        }
    }

    events
}
