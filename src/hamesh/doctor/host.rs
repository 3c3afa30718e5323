//! Checks the host's interfaces and disk, and looks for other software that interferes with hamesh.

use super::finding::{Finding, Outcome, abbreviate, or_ok};
use super::firewall;
use crate::setup::runtime::block_on;
use crate::setup::stand_in;
use crate::setup::systemd::KEEPALIVED;
use hamesh_admin::status::catalogue::{ASSIGN_ADDRESS, MAKE_ROOM};
use hamesh_admin::status::host_check;
use hamesh_admin::status::report::Status;
use hamesh_config::Config;
use hamesh_gate::Gate;
use hamesh_kernel::address::find_unassigned;
use hamesh_kernel::files::read_limited;
use hamesh_node::host::keepalived::Keepalived;
use hamesh_node::problem::ProblemCode;
use hamesh_process::daemon::listen_address;
use hamesh_state::address::MeshAddress;
use hamesh_state::disk::DiskSpace;
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use nix::sys::statvfs::FsFlags;
use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, UdpSocket};
use std::path::Path;

const MIB: u64 = 1 << 20;
/// Less free space is a failure. The Raft log reserves 8 MiB, and more as it grows.
const MIN_FREE_BYTES: u64 = 16 * MIB;

/// Checks the node's listen addresses. The assessment adds the interfaces that its VIPs require.
pub fn check_interfaces(config: &Config) -> Vec<Finding> {
    let mesh_address = find_mesh_address(config).unwrap_or_else(|_| config.node.address.clone());
    let findings = check_listen_addresses(&mesh_address);

    let required = config.required_interfaces().into_iter();
    let interfaces: BTreeSet<_> = required.map(|(_, interface)| interface).collect();
    let listen: Vec<_> = mesh_address
        .listen()
        .map(|address| address.ip().to_string())
        .collect();
    let checked = abbreviate(listen.iter().map(String::as_str).chain(interfaces));
    or_ok(findings, format!("up: {checked}"))
}

/// Returns the addresses on which the daemon listens, or would listen after a start.
fn find_mesh_address(config: &Config) -> anyhow::Result<MeshAddress> {
    block_on(listen_address::find_current(config))?
}

/// Returns a failure for each listen address that cannot be bound, or is on no interface.
fn check_listen_addresses(mesh_address: &MeshAddress) -> Vec<Finding> {
    let mut findings = Vec::new();
    let addresses = || mesh_address.listen().map(|address| address.ip());
    // A successful bind is not enough, because `ip_nonlocal_bind` allows any address.
    let unassigned = find_unassigned(addresses()).unwrap_or_default();

    for listen in addresses() {
        let cause = match UdpSocket::bind((listen, 0)) {
            Err(error) => error.to_string(),
            Ok(_) if unassigned.contains(&listen) => "no interface has this address".to_owned(),
            Ok(_) => continue,
        };

        findings.push(Finding::failed(
            format!("cannot listen on {listen}: {cause}"),
            ASSIGN_ADDRESS,
        ));
    }

    findings
}

/// Checks the file system of `data_dir`. A disk problem in the daemon's `status` takes precedence.
pub fn check_disk(data_dir: &Path, status: Option<&Status>) -> Finding {
    match status.and_then(reported_disk_problem) {
        Some(finding) => finding,
        None => check_file_system(data_dir),
    }
}

/// Returns the daemon's report of a failed or slow local disk. Only the daemon measures writes.
fn reported_disk_problem(status: &Status) -> Option<Finding> {
    let outcomes = [
        (ProblemCode::DiskFailed, Outcome::Failed),
        (ProblemCode::DiskSlow, Outcome::Warning),
    ];
    for (code, outcome) in outcomes {
        for problem in &status.problems {
            if problem.code == code && problem.node.as_ref() == Some(&status.node) {
                return Some(Finding::of_problem(outcome, problem));
            }
        }
    }

    None
}

/// Checks that `data_dir` is on a writable, persistent file system with enough free space.
fn check_file_system(data_dir: &Path) -> Finding {
    let name = data_dir.display();
    let disk = match statfs(data_dir) {
        Ok(disk) => disk,
        Err(nix::Error::ENOENT) => {
            return Finding::failed(
                format!("{name} does not exist"),
                "Run `hamesh init` or `hamesh join`",
            );
        }
        Err(error) => return Finding::skipped(format!("cannot inspect {name}: {error}")),
    };

    let block_size = u64::try_from(disk.block_size()).unwrap_or(0);
    let free = disk.blocks_available().saturating_mul(block_size);
    let capacity = DiskSpace {
        available: free,
        size: disk.blocks().saturating_mul(block_size),
    };
    let space = format!("{name} has {} MiB free", free / MIB);
    // A file system without a fixed number of inodes reports a total of 0.
    let lacks_inodes = disk.files() > 0 && disk.files_free() == 0;

    if disk.flags().contains(FsFlags::ST_RDONLY) {
        let fix = "Look for disk errors with `dmesg`, mount the file system for writing, \
                   and restart hamesh";
        Finding::failed(format!("{name} is on a read-only file system"), fix)
    } else if free < MIN_FREE_BYTES {
        Finding::failed(space, MAKE_ROOM)
    } else if lacks_inodes {
        Finding::failed(
            format!("{name} has no free inodes"),
            "Delete unused files on its file system",
        )
    } else if capacity.is_nearly_full() {
        Finding::warning(space, MAKE_ROOM)
    } else if disk.filesystem_type() == TMPFS_MAGIC {
        let fix = "Stop hamesh, move the directory to a disk, and set `node.data_dir`";
        Finding::warning(
            format!("{name} is on a tmpfs, so a reboot erases this node's keys and votes"),
            fix,
        )
    } else {
        Finding::ok(space)
    }
}

/// Looks for host settings that bypass the gate. The daemon repeats this in the background.
pub fn check_fencing(config: &Config) -> Vec<Finding> {
    if !matches!(Gate::is_supported(), Ok(true)) {
        return vec![Finding::skipped(
            "cannot read the nftables rules, which needs root and nf_tables",
        )];
    }

    let mut found = BTreeSet::new();
    let result =
        block_on(host_check::check(config, &mut found)).unwrap_or_else(|error| Err(error.into()));

    let mut findings: Vec<_> = found
        .iter()
        .map(|finding| Finding::warning(finding.to_string(), finding.advice()))
        .collect();
    if let Err(error) = result {
        findings.push(Finding::skipped(error));
    }
    findings.extend(firewall::check(config));

    or_ok(findings, "no host setting bypasses the gate")
}

/// Checks that keepalived does not compete with hamesh.
pub fn check_keepalived(config: &Config) -> Vec<Finding> {
    // With the mount option `hidepid`, a user sees only its own processes.
    if let Err(error) = fs::metadata("/proc/1/cmdline") {
        return vec![Finding::skipped(format!(
            "cannot list the processes of other users: {error}"
        ))];
    }

    let running = Keepalived::running_in_this_namespace();
    or_ok(
        find_competition(config, &running),
        "does not compete with hamesh",
    )
}

/// Reports each `running` keepalived that speaks VRRP, or else one that would take VIPs at boot.
fn find_competition(config: &Config, running: &[Keepalived]) -> Vec<Finding> {
    let vips = config.vips();
    let with_stop_command =
        |finding: Finding| finding.with_command("systemctl disable --now keepalived");
    let fix = "Stop and disable keepalived, or remove these VIPs from its file";

    let mut findings = Vec::new();
    for keepalived in running {
        if keepalived.checkers_only {
            continue;
        }

        let process = format!("keepalived (PID {})", keepalived.pid.unwrap_or_default());
        let finding = match shared_vips(&keepalived.config_file, &vips) {
            Some(shared) => Finding::failed(format!("{process} also manages {shared}"), fix),
            None => Finding::warning(
                format!("{process} runs beside hamesh"),
                "Make sure that they share no VIP, VRID or virtual service, or stop keepalived",
            ),
        };
        findings.push(with_stop_command(finding));
    }

    if running.is_empty()
        && !stand_in::is_installed()
        && KEEPALIVED.is_installed()
        && KEEPALIVED.is_enabled()
        && let Ok(stopped) = Keepalived::find()
        && let Some(shared) = shared_vips(&stopped.config_file, &vips)
    {
        let message = format!("keepalived starts at the next boot, and manages {shared}");
        findings.push(with_stop_command(Finding::warning(message, fix)));
    }

    findings
}

/// Lists the `vips` that a keepalived.conf mentions, if it is readable and mentions any.
fn shared_vips(file: &Path, vips: &BTreeSet<IpAddr>) -> Option<String> {
    let text = read_limited(file).ok()?;
    let shared = host_check::mentioned_vips(&text, vips);

    if shared.is_empty() {
        None
    } else {
        Some(abbreviate(shared))
    }
}
