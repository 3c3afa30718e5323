//! The supervisor's part of a restart in place.
//!
//! The supervisor executes the binary on disk, and so keeps its process ID. The old daemon goes on
//! renewing its lease until the new one has loaded its configuration. It is then killed, and the
//! new daemon resumes the lease.

use super::state::State;
use crate::config::Config;
use crate::daemon::format_check;
use crate::daemon::restart::RESTARTED_VARIABLE;
use crate::kernel::netns;
use crate::kernel::thread::lock;
use crate::model::event::{Event, EventKind, Subject};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::record::{LeaseRecord, RecordFile};
use hamesh_raft::codec::FormatLevel;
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
    if let Some(name) = state
        .config()
        .net_namespace
        .as_ref()
        .filter(|name| !netns::is_current(name))
    {
        return Err(io::Error::other(format!(
            "the network namespace `{name}` has been deleted or replaced; use `systemctl restart hamesh`"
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
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Ok((!output.status.success()).then(|| (output.status.to_string(), stderr)))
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
        let tasks = fs::read_dir("/proc/self/task")
            .into_iter()
            .flatten()
            .flatten();
        let children: String = tasks
            .filter_map(|task| fs::read_to_string(task.path().join("children")).ok())
            .collect();
        let parse = |id: &str| Pid::from_raw(id.parse().ok()?);
        // As PID 1 of a container, this process also adopts unrelated orphans.
        for script in children
            .split_whitespace()
            .filter(|id| *id != daemon && process::id() != 1)
            .filter_map(parse)
        {
            // Each script is the leader of its own process group.
            kill_process_group(script, Signal::KILL).ok();
            spawn_blocking(move || waitid(WaitId::Pid(script), WaitIdOptions::EXITED));
        }
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        Self(Mutex::new(parse(&daemon).filter(|daemon| {
            waitid(WaitId::Pid(*daemon), options).is_ok()
        })))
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
            lock(&state.monitor).adopt(
                master_events(&config, &record),
                LeaseInstant::now() + record.ttl,
            );
        }
        spawn_blocking(move || waitid(WaitId::Pid(daemon), WaitIdOptions::EXITED))
            .await
            .ok();
    }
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
            let priority = config
                .instances
                .get(&name)
                .and_then(|instance| instance.priority);
            events.extend(priority.map(|priority| event(Subject::Instance(name), priority)));
        }
        if config.sync_groups.contains_key(group) {
            events.push(event(Subject::SyncGroup(group.clone()), 0));
        }
    }
    events
}
