//! Controls services with `systemctl`.

use anyhow::{Context, Result, anyhow, ensure};
use hamesh_state::command::Role;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Stdio};

/// Exists if systemd is the init system; see sd_booted(3).
const BOOTED_MARKER: &str = "/run/systemd/system";
/// The packaged drop-in that removes the daemon's privileges.
const WITNESS_DROP_IN: &str = "/usr/share/hamesh/witness.conf";
const DROP_IN_DIRECTORY: &str = "/etc/systemd/system/hamesh.service.d";
const LOG_LINES: &str = "10";

/// A systemd service.
#[derive(Clone, Copy, Debug, derive_more::Display)]
pub struct Unit<'a>(pub &'a str);

pub const HAMESH: Unit<'static> = Unit("hamesh.service");
pub const KEEPALIVED: Unit<'static> = Unit("keepalived.service");

impl Unit<'_> {
    /// Whether systemd runs on this host and could start the unit.
    pub fn is_installed(self) -> bool {
        Path::new(BOOTED_MARKER).exists()
            && self
                .property("LoadState")
                .is_ok_and(|state| state == "loaded")
    }

    /// Whether the unit starts at boot.
    pub fn is_enabled(self) -> bool {
        self.property("UnitFileState")
            .is_ok_and(|state| state == "enabled")
    }

    /// Returns the ID of the unit's main process, if it runs.
    pub fn main_pid(self) -> Option<u32> {
        let pid = self.property("MainPID").ok()?.parse().ok()?;
        (pid != 0).then_some(pid)
    }

    /// Whether the unit neither runs nor is about to.
    pub fn is_stopped(self) -> bool {
        self.property("ActiveState")
            .is_ok_and(|state| state == "inactive" || state == "failed")
    }

    /// Whether systemd is starting, stopping or reloading the unit on request.
    pub fn has_job(self) -> bool {
        self.property("Job").is_ok_and(|job| !job.is_empty())
    }

    /// Prevents any start of the unit.
    pub fn mask(self) -> Result<()> {
        systemctl(&["mask", self.0]).map(drop)
    }

    /// Requests a start of the unit, without waiting for it.
    pub fn start_later(self) -> Result<()> {
        systemctl(&["start", "--no-block", self.0]).map(drop)
    }

    /// Sets whether the unit starts at boot.
    pub fn set_enabled(self, enabled: bool) -> Result<()> {
        let verb = if enabled { "enable" } else { "disable" };
        systemctl(&[verb, self.0]).map(drop)
    }

    /// Starts the unit, and waits until it has started. The error includes the end of its log.
    pub fn start(self) -> Result<()> {
        systemctl(&["start", self.0])
            .map(drop)
            .map_err(|_| anyhow!("{self} failed to start:\n{}", self.recent_log()))
    }

    /// Stops the unit, and waits until it has stopped.
    pub fn stop(self) -> Result<()> {
        systemctl(&["stop", self.0]).map(drop)
    }

    /// Returns the last lines of the unit's journal, or the reason why they are unavailable.
    pub fn recent_log(self) -> String {
        let arguments = [
            "--unit",
            self.0,
            "--lines",
            LOG_LINES,
            "--output",
            "cat",
            "--no-pager",
        ];
        run("journalctl", &arguments).unwrap_or_else(|error| format!("{error:#}"))
    }

    fn property(self, name: &str) -> Result<String> {
        systemctl(&["show", "--value", "--property", name, self.0])
    }
}

/// Makes [`HAMESH`] run unprivileged on a witness, and with its default privileges on a director.
///
/// Without the package there is no drop-in, and the unit stays as it is.
pub fn apply_role(role: Role) -> Result<()> {
    let link = Path::new(DROP_IN_DIRECTORY).join("witness.conf");
    let is_unprivileged = role == Role::Witness && Path::new(WITNESS_DROP_IN).exists();
    let is_linked = link.exists();

    let changed = if is_unprivileged && !is_linked {
        fs::create_dir_all(DROP_IN_DIRECTORY).and_then(|()| symlink(WITNESS_DROP_IN, &link))
    } else if role == Role::Director && is_linked {
        fs::remove_file(&link)
    } else {
        return Ok(());
    };
    changed.with_context(|| format!("cannot change {}", link.display()))?;

    reload_units()
}

/// Whether the host is shutting down or rebooting.
pub fn is_shutting_down() -> bool {
    systemctl(&["show", "--value", "--property", "SystemState"])
        .is_ok_and(|state| state == "stopping")
}

/// Makes systemd read the unit files again.
pub fn reload_units() -> Result<()> {
    systemctl(&["daemon-reload"]).map(drop)
}

fn systemctl(arguments: &[&str]) -> Result<String> {
    run("systemctl", arguments)
}

/// Runs `program`, and returns its trimmed output. Fails with its error output unless it succeeds.
pub fn run(program: &str, arguments: &[&str]) -> Result<String> {
    // Both services have native units. Synchronising keepalived's SysV links has no effect under
    // systemd, but can fail.
    let output = Command::new(program)
        .args(arguments)
        .env("SYSTEMCTL_SKIP_SYSV", "1")
        .stdin(Stdio::null())
        .output();
    let output = output.with_context(|| format!("cannot run {program}"))?;

    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "`{program} {}` failed: {}",
        arguments.join(" "),
        stderr.trim()
    );

    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
