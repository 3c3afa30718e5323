//! The supervisor's part of a restart in place.
//!
//! The supervisor executes the binary on disk, and so keeps its process ID. The old daemon goes on
//! renewing its lease until the new one has loaded its configuration. It is then killed, and the
//! new daemon resumes the lease.

use super::state::State;
use crate::process::daemon::format_check;
use crate::process::daemon::restart::RESTARTED_VARIABLE;
use hamesh_config::Config;
use hamesh_fencing::record::LeaseRecord;
use hamesh_gate::RecordFile;
use hamesh_gate::lease_now;
use hamesh_kernel::netns;
use hamesh_kernel::thread::lock;
use hamesh_model::event::{Event, EventKind, Subject};
use hamesh_state::codec::FormatLevel;
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, kill_process, kill_process_group, waitid,
};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Mutex;
use std::time::Duration;
use std::{env, fs, io, process};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// A binary that needs longer to check its configuration would not start within a lease either.
const CONFIG_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs `hamesh config check` with the binary on disk. If it fails, returns its exit status and its
/// error output.
///
/// Fails if the next supervisor would not find the network namespace.
pub async fn check(state: &State, level: FormatLevel) -> io::Result<Option<(String, String)>> {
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
        .env(format_check::VARIABLE, level.to_string());

    let output = timeout(CONFIG_CHECK_TIMEOUT, command.kill_on_drop(true).output())
        .await
        .map_err(|_| {
            io::Error::other(format!(
                "`hamesh config check` timed out after {CONFIG_CHECK_TIMEOUT:?}"
            ))
        })?
        .map_err(|error| io::Error::other(format!("cannot run {}: {error}", binary().display())))?;
    if output.status.success() {
        return Ok(None);
    }

    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Ok(Some((output.status.to_string(), stderr)))
}

/// Executes the original command line again. Returns only on failure.
pub fn exec(daemon_id: u32) -> io::Error {
    Command::new(binary())
        .args(env::args_os().skip(1))
        .env(RESTARTED_VARIABLE, daemon_id.to_string())
        .exec()
}

/// Uses `argv[0]`, because `/proc/self/exe` still refers to the old file after an upgrade.
pub fn binary() -> PathBuf {
    env::args_os()
        .next()
        .map_or_else(|| "hamesh".into(), PathBuf::from)
}

/// The daemon from before the exec, until it has been ended.
#[derive(Default)]
pub struct Predecessor(Mutex<Option<Pid>>);

impl Predecessor {
    /// Also kills the scripts from before the exec, whose timeouts are no longer enforced. Call it
    /// before starting any.
    pub fn find() -> Self {
        let Ok(daemon) = env::var(RESTARTED_VARIABLE) else {
            return Self::default();
        };

        let children = list_children();
        // As PID 1 of a container, this process also adopts unrelated orphans.
        if process::id() != 1 {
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

        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        let is_child = |id: &Pid| waitid(WaitId::Pid(*id), options).is_ok();
        Self(Mutex::new(parse_pid(&daemon).filter(is_child)))
    }

    /// Kills the old daemon, if there is one, and waits until it has released its sockets and
    /// locks.
    pub async fn end(&self, state: &State) {
        let Some(daemon) = lock(&self.0).take() else {
            return;
        };

        kill_process(daemon, Signal::KILL).ok();

        let config = state.config();
        if let Ok(Some(record)) = RecordFile::in_directory(&config.admin.runtime_dir()).read() {
            lock(&state.monitor).adopt(master_events(&config, &record), lease_now() + record.ttl);
        }

        spawn_blocking(move || waitid(WaitId::Pid(daemon), WaitIdOptions::EXITED))
            .await
            .ok();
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
            events.push(event(Subject::SyncGroup(group.clone()), 0));
        }
    }

    events
}
