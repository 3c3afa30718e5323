//! The systemd drop-ins that make `keepalived.service` control hamesh.
//!
//! [`crate::cli`] has the commands that they run.

use super::dump_files::DumpFiles;
use super::files;
use super::systemd::{self, KEEPALIVED};
use anyhow::{Context, Result};
use hamesh_node::host::keepalived::STAND_IN_DROP_IN;
use std::path::Path;
use std::{fs, io};

/// Has the ID of the unit's main process.
pub const PID_FILE: &str = "/run/keepalived.pid";
const HAMESH_DROP_IN: &str = "/etc/systemd/system/hamesh.service.d/keepalived.conf";
const HAMESH_SETTINGS: &str = "\
# Starts keepalived.service again after hamesh has been stopped. See the drop-in of that unit.
[Service]
ExecStartPost=-+/usr/bin/hamesh stand-in resume
";

/// Whether `keepalived.service` controls hamesh instead of running keepalived.
pub fn is_installed() -> bool {
    Path::new(STAND_IN_DROP_IN).exists()
}

/// Installs the drop-ins, and starts the unit. keepalived must not be running.
pub fn install() -> Result<()> {
    files::write(STAND_IN_DROP_IN.as_ref(), include_str!("stand_in.conf"))?;
    files::write(HAMESH_DROP_IN.as_ref(), HAMESH_SETTINGS)?;
    systemd::reload_units()?;

    // A stop of the machine takes the node out of service, so the unit must start at boot.
    KEEPALIVED.set_enabled(true)?;
    KEEPALIVED.start()
}

/// Removes the drop-ins and the dumps, and leaves the unit stopped and disabled. A node that is in
/// service stays so.
pub fn remove() -> Result<()> {
    if !is_installed() {
        return Ok(());
    }

    let dumps = DumpFiles::of_stand_in(KEEPALIVED.main_pid());

    // Without the drop-in, the next boot would otherwise start keepalived itself.
    KEEPALIVED.set_enabled(false)?;
    for path in [HAMESH_DROP_IN, STAND_IN_DROP_IN] {
        match fs::remove_file(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => result.with_context(|| format!("cannot remove {path}"))?,
        }
    }

    // After the reload, the stop no longer runs the command that takes the node out of service.
    systemd::reload_units()?;
    KEEPALIVED.stop()?;

    remove_runtime_files(&dumps);
    Ok(())
}

/// Removes the files that would mislead monitoring once the unit's main process has ended.
pub fn remove_runtime_files(dumps: &DumpFiles) {
    fs::remove_file(PID_FILE).ok();
    if let Err(error) = dumps.remove_all() {
        eprintln!("warning: {error:#}");
    }
}
