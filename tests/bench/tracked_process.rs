//! A process that a director tracks, like HAProxy in the README.

use anyhow::Result;
use hamesh_lab::host::{Host, Process};
use std::os::unix::fs::symlink;
use std::path::PathBuf;

/// All hosts share one PID namespace, so each tracks a program with a path of its own.
fn program(host: &Host) -> PathBuf {
    host.dir().join("proxy")
}

pub fn start(host: &Host) -> Result<Process> {
    let program = program(host);
    if !program.exists() {
        symlink("/bin/sleep", &program)?;
    }
    host.start("proxy", &program, &["infinity".into()], &[])
}

/// The line for the section of a group in the `cluster.toml` of `host`.
pub fn track_toml(host: &Host) -> String {
    format!(
        "track = [{{ process = \"{}\" }}]\n",
        program(host).display()
    )
}
