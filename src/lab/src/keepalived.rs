//! Configures and starts keepalived on a host.

use super::guest::Guest;
use super::host::{Host, Process, find_program};
use super::topology::{RouterAddresses, router_addresses};
use super::variant::{Auth, VrrpVariant};
use super::{ADVERT_SECONDS, LAN_NIC, VRID};
use anyhow::{Context, Result};
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

/// Returns the path of the installed keepalived.
///
/// # Errors
/// keepalived is not installed.
pub fn program() -> Result<PathBuf> {
    find_program("keepalived")
        .context("keepalived is not installed; on Debian, run `apt install keepalived`")
}

/// Starts keepalived with one instance for the VIP.
///
/// # Errors
/// The configuration cannot be written, or keepalived cannot be started.
pub fn start(host: &Host, program: &Path, variant: VrrpVariant, priority: u8) -> Result<Process> {
    start_with_interval(
        host,
        program,
        variant,
        priority,
        &ADVERT_SECONDS.to_string(),
    )
}

/// Like [`start`], with `interval` as the value of `advert_int`.
///
/// # Errors
/// As [`start`].
pub fn start_with_interval(
    host: &Host,
    program: &Path,
    variant: VrrpVariant,
    priority: u8,
    interval: &str,
) -> Result<Process> {
    let mut lines = String::new();
    if variant.unicast {
        let RouterAddresses { peer, directors } = router_addresses(variant.ipv6);
        let peers: String = directors
            .iter()
            .map(|peer| format!("        {peer}\n"))
            .collect();
        lines += &format!("    unicast_src_ip {peer}\n    unicast_peer {{\n{peers}    }}\n");
    }
    write_config(host, variant, priority, interval, "", &lines)?;
    run_vrrp_only(host, program)
}

/// Writes a host's `keepalived.conf`, with `blocks` before the instance and `options` inside it.
///
/// # Errors
/// The file cannot be written.
pub fn write_config(
    host: &Host,
    variant: VrrpVariant,
    priority: u8,
    interval: &str,
    blocks: &str,
    options: &str,
) -> Result<()> {
    let (version, vip, prefix) = (variant.version, variant.vip(), variant.prefix_len());
    let mut lines = options.to_owned();
    let kind = match variant.auth {
        Auth::None => None,
        Auth::Pass => Some("PASS"),
        Auth::Ah => Some("AH"),
    };
    if let Some(kind) = kind {
        lines += &format!(
            "    authentication {{\n        auth_type {kind}\n        auth_pass {}\n    }}\n",
            VrrpVariant::PASSWORD
        );
    }
    if variant.vmac {
        lines += "    use_vmac\n";
    }
    let configuration = format!(
        "global_defs {{
    router_id {name}
    vrrp_version {version}
}}
{blocks}vrrp_instance web {{
    state BACKUP
    interface {LAN_NIC}
    virtual_router_id {VRID}
    priority {priority}
    advert_int {interval}
{lines}    virtual_ipaddress {{
        {vip}/{prefix}
    }}
}}
",
        name = host.name(),
    );
    let file = config_path(host);
    fs::write(&file, configuration).with_context(|| file.display().to_string())
}

/// The path of a host's `keepalived.conf`.
#[must_use]
pub fn config_path(host: &Host) -> PathBuf {
    host.dir().join("keepalived.conf")
}

/// Starts only keepalived's VRRP subsystem, with the host's `keepalived.conf`.
///
/// # Errors
/// It cannot be started.
pub fn run_vrrp_only(host: &Host, program: &Path) -> Result<Process> {
    run(host, program, &["-P"])
}

/// Starts all of keepalived's subsystems, with the host's `keepalived.conf`.
///
/// # Errors
/// It cannot be started.
pub fn run_with_lvs(host: &Host, program: &Path) -> Result<Process> {
    run(host, program, &[])
}

/// Like [`run_vrrp_only`], in a virtual machine that replaces the host.
///
/// # Errors
/// As [`Guest::boot`].
pub fn run_in_guest(host: &Host, program: &Path) -> Result<Guest> {
    Guest::boot(host, program, &list_arguments(host, &["-P"]))
}

fn run(host: &Host, program: &Path, options: &[&str]) -> Result<Process> {
    host.start("keepalived", program, &list_arguments(host, options), &[])
}

fn list_arguments(host: &Host, options: &[&str]) -> Vec<OsString> {
    let pid_file = |name: &str| host.dir().join("run").join(name).into_os_string();
    let args: [OsString; 11] = [
        // Without a syslog daemon every log line goes to the console, which stalls keepalived.
        "--no-syslog".into(),
        "-n".into(),
        "-l".into(),
        "-f".into(),
        config_path(host).into_os_string(),
        "-p".into(),
        pid_file("keepalived.pid"),
        "-r".into(),
        pid_file("vrrp.pid"),
        "-c".into(),
        pid_file("checkers.pid"),
    ];
    args.into_iter()
        .chain(options.iter().map(OsString::from))
        .collect()
}
