//! Restart in place (`hamesh upgrade`, SIGUSR2): the daemon executes the binary on disk and keeps its VIPs.
//!
//! The gate, the lease record and the addresses stay as they are, and the new process resumes them through crash
//! recovery. With an exec, no time is lost to a service manager's restart delay.

use super::reload::Reloader;
use super::signals::ExitSignals;
use super::{format_check, recovery};
use crate::api::command_handler::RestartRequest;
use crate::api::server::{ListenError, check_listeners};
use crate::bfd::BfdError;
use crate::config::diff::{self, DisruptiveChange};
use crate::config::{self, ConfigErrors};
use crate::director::{InstanceChange, lease_definition};
use crate::history::Severity;
use crate::kernel::netns;
use crate::mesh::pki::identity::IdentityError;
use crate::mesh::transport::{bind_links, lease_address};
use hamesh_raft::codec::FormatLevel;
use hamesh_raft::command::GroupName;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, waitid};
use std::net::IpAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::{Duration, Instant};
use std::{env, fs, io, process, thread};
use tokio::sync::mpsc;
use tokio::time::timeout;

/// Set for the new process.
const RESTARTED_VARIABLE: &str = "HAMESH_RESTARTED_IN_PLACE";
/// A binary that needs longer to check its configuration would not start within a lease either.
const CONFIG_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// A killed script can be stuck in the kernel.
const REAP_TIMEOUT: Duration = Duration::from_millis(100);

#[derive(Debug, thiserror::Error)]
pub enum RestartError {
    #[error("cannot run {0}: {1}")]
    Spawn(PathBuf, io::Error),
    #[error("`hamesh config check` timed out after {CONFIG_CHECK_TIMEOUT:?}")]
    CheckTimedOut,
    #[error("`hamesh config check` failed ({status}): {stderr}")]
    CheckFailed { status: ExitStatus, stderr: String },
    #[error("{}", .0.summary())]
    Invalid(#[from] ConfigErrors),
    #[error(transparent)]
    Disruptive(#[from] DisruptiveChange),
    #[error("the network namespace `{0}` has been deleted or replaced; use `systemctl restart hamesh`")]
    NamespaceReplaced(String),
    #[error("cannot bind node.listen {0}: {1}")]
    Bind(IpAddr, io::Error),
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error(transparent)]
    Bfd(#[from] BfdError),
    #[error(transparent)]
    Marker(#[from] IdentityError),
    #[error("lease.ttl has changed while this node holds VIPs; use `systemctl restart hamesh`")]
    LeaseTtlChanged,
    #[error("vip.{0} has changed while this node holds it; reload first, or use `systemctl restart hamesh`")]
    HeldInstanceChanged(GroupName),
    #[error("vip.{0} is waiting for an address that another group still holds; retry later")]
    AddressPending(GroupName),
}

impl RestartError {
    /// Omits the output of `hamesh config check`, which quotes the configuration and may contain a password.
    fn summary(&self) -> String {
        if let Self::CheckFailed { status, stderr } = self {
            let hidden = || format!("`hamesh config check` failed ({status}); run it to see the errors");
            return format_check::refusal_in(stderr).map_or_else(hidden, str::to_owned);
        }
        self.to_string()
    }
}

/// Returns once a restart has been requested, by `signal` or over the API, and can proceed.
pub(super) async fn wait_for_request(
    signal: &mut tokio::signal::unix::Signal,
    requests: &mut mpsc::Receiver<RestartRequest>,
    reloader: &Reloader,
) {
    loop {
        let request = tokio::select! {
            Some(request) = requests.recv() => Some(request),
            _ = signal.recv() => None,
        };
        let result = validate(reloader).await.and_then(|()| match request {
            Some(RestartRequest { recover: true, .. }) => {
                Ok(recovery::request(&reloader.config.borrow().node.data_dir)?)
            }
            Some(_) | None => Ok(()),
        });
        if let Err(error) = &result {
            tracing::error!(%error, "restart rejected; the daemon keeps running");
            reloader.record("restart_rejected", Severity::Warning, format!("rejected a restart: {}", error.summary()));
        }
        let is_accepted = result.is_ok();
        if let Some(request) = request {
            request.reply.send(result.map_err(|error| error.summary())).ok();
        }
        if is_accepted {
            return;
        }
    }
}

/// Checks that the binary and the configuration on disk would start and resume this node's leases.
async fn validate(reloader: &Reloader) -> Result<(), RestartError> {
    validate_upgrade(&reloader.file, reloader.raft.stored_format_level()).await?;
    let new = config::load(&reloader.file)?;
    let old = reloader.config.borrow().clone();
    match diff::disruptive_change(&old, &new) {
        None | Some(DisruptiveChange::Restart(_) | DisruptiveChange::LeaseTtl) => {}
        Some(change) => return Err(change.into()),
    }
    if let Some(name) = new.net_namespace.as_ref().filter(|name| !netns::is_current(name)) {
        return Err(RestartError::NamespaceReplaced(name.clone()));
    }
    let current_ports =
        Vec::from_iter(old.node.address.listen().flat_map(|mesh| [mesh.port(), lease_address(mesh).port()]));
    for endpoint in [|mesh| mesh, lease_address] {
        let mut addresses = Vec::from_iter(new.node.address.listen().map(endpoint));
        // This process has these ports, so only the IP address can be tested.
        addresses
            .iter_mut()
            .filter(|address| current_ports.contains(&address.port()))
            .for_each(|address| address.set_port(0));
        bind_links(&addresses).map_err(|(address, error)| RestartError::Bind(address.ip(), error))?;
    }
    check_listeners(&old.admin, &new.admin)?;
    reloader.bfd.prepare(&new.bfd)?;

    // A session is resumed as a whole, so one changed instance would end all of its leases.
    let state = reloader.raft.view().borrow().state.clone();
    for name in reloader.held_instances(&old).await {
        if old.lease.ttl != new.lease.ttl {
            return Err(RestartError::LeaseTtlChanged);
        }
        let change = new.local_instance(&name).map(|instance| InstanceChange::between(&old.instances[&name], instance));
        if !matches!(change, Some(InstanceChange::Unchanged | InstanceChange::InPlace))
            || diff::sync_group_changed(&old, &new, &name)
        {
            return Err(RestartError::HeldInstanceChanged(name));
        }
        let group = new.group_of(&name);
        if state.holder(group).is_some_and(|grant| Some(&grant.definition) != lease_definition(&new, group).as_ref()) {
            return Err(RestartError::AddressPending(name));
        }
    }
    Ok(())
}

/// Runs `hamesh config check` with the binary on disk.
async fn validate_upgrade(config_file: &Path, level: FormatLevel) -> Result<(), RestartError> {
    let mut command = tokio::process::Command::new(binary());
    command.args(["config", "check"]).arg(config_file).env(format_check::VARIABLE, level.to_string());
    let output = timeout(CONFIG_CHECK_TIMEOUT, command.kill_on_drop(true).output())
        .await
        .map_err(|_| RestartError::CheckTimedOut)?
        .map_err(|error| RestartError::Spawn(binary(), error))?;
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    if output.status.success() { Ok(()) } else { Err(RestartError::CheckFailed { status: output.status, stderr }) }
}

/// Executes the original command line again. Returns only on failure.
pub(super) fn exec(signals: ExitSignals) -> io::Error {
    if let Err(error) = signals.block_for_exec() {
        return error;
    }
    process::Command::new(binary()).args(env::args_os().skip(1)).env(RESTARTED_VARIABLE, "1").exec()
}

pub(super) fn is_restarted_in_place() -> bool {
    env::var_os(RESTARTED_VARIABLE).is_some()
}

/// Kills and reaps scripts from before the exec, whose timeouts are no longer enforced. Call it before starting any.
pub(super) fn kill_inherited_children() {
    // As PID 1 of a container, this process also adopts unrelated orphans.
    if !is_restarted_in_place() || process::id() == 1 {
        return;
    }
    let tasks = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let children: String = tasks.filter_map(|task| fs::read_to_string(task.path().join("children")).ok()).collect();
    let mut pids: Vec<Pid> = children.split_whitespace().filter_map(|pid| Pid::from_raw(pid.parse().ok()?)).collect();
    for pid in &pids {
        // Each script is the leader of its own process group.
        kill_process_group(*pid, Signal::KILL).ok();
    }
    let deadline = Instant::now() + REAP_TIMEOUT;
    while !pids.is_empty() && Instant::now() < deadline {
        pids.retain(|pid| matches!(waitid(WaitId::Pid(*pid), WaitIdOptions::EXITED | WaitIdOptions::NOHANG), Ok(None)));
        thread::sleep(Duration::from_millis(1));
    }
}

/// Uses `argv[0]`, because `/proc/self/exe` still refers to the old file after an upgrade.
fn binary() -> PathBuf {
    env::args_os().next().map_or_else(|| "hamesh".into(), PathBuf::from)
}
