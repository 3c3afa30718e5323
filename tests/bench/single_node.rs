//! A one-node hamesh cluster that reads the host's keepalived.conf, for the comparisons in the virtual machine.

use crate::HAMESH;
use anyhow::Result;
use hamesh_lab::host::{Host, Process};
use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::time::Duration;

/// Limits one operation of either program under emulation.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(400);
pub const EXIT_TIMEOUT: Duration = Duration::from_secs(120);

pub fn start(host: &Host) -> Result<Process> {
    let args = ["run".into(), "--config".into(), host.dir().join("hamesh.toml").into_os_string()];
    host.start("hamesh", Path::new(HAMESH), &args, &[])
}

/// Writes the configuration and runs `hamesh init`. The lease is long because the emulated machine is slow.
pub fn init(host: &Host) -> Result<()> {
    let dir = host.dir().display();
    let config = host.dir().join("hamesh.toml");
    fs::write(host.dir().join("cluster.toml"), "[lease]\nttl = \"10s\"\n")?;
    let text = format!(
        "[node]\nname = \"lb1\"\nlisten = \"10.5.0.1:7112\"\ndata_dir = \"{dir}/data\"\ncluster = \"{dir}/cluster.toml\"\n\
         keepalived_config = \"{dir}/keepalived.conf\"\n[admin]\nsocket = \"{dir}/run/hamesh.sock\"\n"
    );
    fs::write(&config, text)?;
    let args: [OsString; 3] = ["init".into(), "--config".into(), config.into_os_string()];
    host.output(Path::new(HAMESH), &args, STEP_TIMEOUT)?;
    Ok(())
}
