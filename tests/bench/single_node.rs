//! keepalived, or a one-node hamesh cluster, with the host's keepalived.conf.

use crate::program::Program;
use crate::{HAMESH, ipvs};
use anyhow::Result;
use hamesh_lab::host::{Host, Process};
use hamesh_lab::keepalived;
use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::time::Duration;

/// Limits one operation of either program under emulation.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(400);
pub const EXIT_TIMEOUT: Duration = Duration::from_mins(2);

/// On a kernel without IPVS, hamesh runs with `--no-ipvs`, and keepalived exits.
pub fn start(program: Program, host: &Host) -> Result<Process> {
    if program == Program::Keepalived {
        return keepalived::run_with_lvs(host, &keepalived::program()?);
    }
    let mut args = vec![
        "run".into(),
        "--config".into(),
        host.dir().join("hamesh.toml").into_os_string(),
    ];
    args.extend((!ipvs::is_available()).then(|| "--no-ipvs".into()));
    host.start("hamesh", Path::new(HAMESH), &args, &[])
}

/// Writes the configuration and runs `hamesh init`.
pub fn init(host: &Host) -> Result<()> {
    let dir = host.dir().display();
    let config = host.dir().join("hamesh.toml");
    fs::write(host.dir().join("cluster.toml"), "")?;
    let text = format!(
        "[node]\nname = \"lb1\"\nlisten = \"10.5.0.1:7112\"\ndata_dir = \"{dir}/data\"\ncluster = \"{dir}/cluster.toml\"\n\
         keepalived_config = \"{dir}/keepalived.conf\"\n[admin]\nsocket = \"{dir}/run/hamesh.sock\"\n"
    );
    fs::write(&config, text)?;
    let args: [OsString; 4] = [
        "init".into(),
        "--force".into(),
        "--config".into(),
        config.into_os_string(),
    ];
    host.output(Path::new(HAMESH), &args, STEP_TIMEOUT)?;
    Ok(())
}
