//! The host's interfaces, its disk, and other software that interferes with hamesh.

use super::finding::{Finding, abbreviate, or_ok, quote};
use crate::admin::status::host_check;
use crate::admin::status::problem_kind::{DISK_FAILED, DISK_SLOW};
use crate::admin::status::report::Status;
use crate::commands::setup::keepalived::Keepalived;
use crate::commands::setup::systemd::KEEPALIVED;
use hamesh_config::Config;
use hamesh_gate::Gate;
use hamesh_kernel::address::find_unassigned;
use hamesh_state::command::Role;
use nix::ifaddrs::getifaddrs;
use nix::net::if_::{InterfaceFlags, if_nametoindex};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use nix::sys::statvfs::FsFlags;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, UdpSocket};
use std::path::Path;
use tokio::runtime::Builder;

const MIB: u64 = 1 << 20;
/// The Raft log reserves 8 MiB, and more as it grows.
const MIN_FREE_BYTES: u64 = 16 * MIB;
const LOW_FREE_BYTES: u64 = 128 * MIB;

pub fn check_interfaces(config: &Config) -> Vec<Finding> {
    let mut findings = check_listen_addresses(config);

    let flags: BTreeMap<_, _> = match getifaddrs() {
        Ok(entries) => entries
            .map(|entry| (entry.interface_name, entry.flags))
            .collect(),
        Err(error) => {
            return vec![Finding::skipped(format!(
                "cannot list the interfaces: {error}"
            ))];
        }
    };

    let mut users: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    if config.node.role == Role::Director {
        for (vip, interface) in config.required_interfaces() {
            users.entry(interface).or_default().push(vip);
        }
    }

    for (interface, vips) in &users {
        findings.extend(check_link(interface, flags.get(*interface).copied(), vips));
    }

    let listen: Vec<_> = config
        .node
        .address
        .listen()
        .map(|address| address.ip().to_string())
        .collect();
    let checked = abbreviate(listen.iter().map(String::as_str).chain(users.into_keys()));
    or_ok(findings, format!("up: {checked}"))
}

fn check_listen_addresses(config: &Config) -> Vec<Finding> {
    let mut findings = Vec::new();
    let addresses = || config.node.address.listen().map(|address| address.ip());
    // With `ip_nonlocal_bind`, any address can be bound.
    let unassigned = find_unassigned(addresses()).unwrap_or_default();

    for listen in addresses() {
        let cause = match UdpSocket::bind((listen, 0)) {
            Err(error) => error.to_string(),
            Ok(_) if unassigned.contains(&listen) => "no interface has this address".to_owned(),
            Ok(_) => continue,
        };

        let fix =
            "Assign the address to an interface, or correct `node.listen` and run `hamesh upgrade`";
        findings.push(Finding::failed(
            format!("cannot listen on {listen}: {cause}"),
            fix,
        ));
    }

    findings
}

/// `flags` is `None` if the list of interfaces lacks `interface`.
fn check_link(interface: &str, flags: Option<InterfaceFlags>, vips: &[&str]) -> Option<Finding> {
    let failed =
        |state, fix| Finding::failed(format!("{interface} {state} ({})", abbreviate(vips)), fix);

    match flags {
        // An alternative name is not in the list.
        None if if_nametoindex(interface).is_ok() => None,
        None => Some(failed(
            "does not exist",
            "Create it, or correct the name in the configuration",
        )),
        Some(flags) if !flags.contains(InterfaceFlags::IFF_UP) => {
            let command = format!("ip link set {} up", quote(interface));
            Some(failed("is down", "Set it up").with_command(command))
        }
        Some(flags) if !flags.contains(InterfaceFlags::IFF_RUNNING) => Some(failed(
            "has no carrier",
            "Check its cable and its switch port",
        )),
        Some(_) => None,
    }
}

pub fn check_disk(data_dir: &Path, status: Option<&Status>) -> Finding {
    // Only the daemon times its writes.
    let measured = status.and_then(|status| {
        let mut own = status
            .problems
            .iter()
            .filter(|problem| problem.node.as_ref() == Some(&status.node));
        own.find(|problem| [DISK_FAILED, DISK_SLOW].contains(&problem.code.as_str()))
    });
    if let Some(problem) = measured {
        let message = problem.message.clone();
        let fix = problem.advice.clone().unwrap_or_default();
        return if problem.code == DISK_FAILED {
            Finding::failed(message, fix)
        } else {
            Finding::warning(message, fix)
        };
    }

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

    let free = disk
        .blocks_available()
        .saturating_mul(u64::try_from(disk.block_size()).unwrap_or(0));
    let space = format!("{name} has {} MiB free", free / MIB);
    let make_room = "Free space on its file system. Only the Raft log has reserved space";

    if disk.flags().contains(FsFlags::ST_RDONLY) {
        let fix = "Look for disk errors with `dmesg`, mount the file system for writing, \
                   and restart hamesh";
        Finding::failed(format!("{name} is on a read-only file system"), fix)
    } else if free < MIN_FREE_BYTES {
        Finding::failed(space, make_room)
    } else if disk.files() > 0 && disk.files_free() == 0 {
        Finding::failed(
            format!("{name} has no free inodes"),
            "Delete unused files on its file system",
        )
    } else if free < LOW_FREE_BYTES {
        Finding::warning(space, make_room)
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

/// Runs the checks that the daemon repeats in the background.
pub fn check_fencing(config: &Config) -> Vec<Finding> {
    if !matches!(Gate::is_supported(), Ok(true)) {
        return vec![Finding::skipped(
            "cannot read the nftables rules, which needs root and nf_tables",
        )];
    }

    let mut found = BTreeSet::new();
    let runtime = Builder::new_current_thread().enable_all().build();
    let result = runtime
        .map_err(Into::into)
        .and_then(|runtime| runtime.block_on(host_check::check(config, &mut found)));

    let mut findings: Vec<_> = found
        .iter()
        .map(|finding| Finding::warning(finding.to_string(), finding.advice()))
        .collect();
    if let Err(error) = result {
        findings.push(Finding::skipped(error));
    }

    or_ok(findings, "no host setting bypasses the gate")
}

pub fn check_keepalived(config: &Config) -> Vec<Finding> {
    // With the mount option `hidepid`, a user sees only its own processes.
    if let Err(error) = fs::metadata("/proc/1/cmdline") {
        return vec![Finding::skipped(format!(
            "cannot list the processes of other users: {error}"
        ))];
    }

    let running = Keepalived::running_in_this_namespace();
    if config.node.guard {
        if !running.is_empty() {
            return vec![Finding::ok("runs under this guard")];
        }

        let stopped = Finding::failed(
            "keepalived does not run, so this guard serves no VIP",
            "Start it",
        );
        return vec![stopped.with_command("systemctl start keepalived")];
    }

    let vips = config.vips();
    let stop = |finding: Finding| finding.with_command("systemctl disable --now keepalived");
    let fix = "Stop and disable keepalived, or remove these VIPs from its file";

    let mut findings = Vec::new();
    for keepalived in &running {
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
        findings.push(stop(finding));
    }

    if running.is_empty()
        && KEEPALIVED.is_installed()
        && KEEPALIVED.is_enabled()
        && let Ok(stopped) = Keepalived::find()
        && let Some(shared) = shared_vips(&stopped.config_file, &vips)
    {
        let message = format!("keepalived starts at the next boot, and manages {shared}");
        findings.push(stop(Finding::warning(message, fix)));
    }

    or_ok(findings, "does not compete with hamesh")
}

/// Lists the `vips` that a keepalived.conf mentions, if it is readable and mentions any.
fn shared_vips(file: &Path, vips: &BTreeSet<IpAddr>) -> Option<String> {
    let text = fs::read_to_string(file).ok()?;
    let lines = text
        .lines()
        .filter_map(|line| line.split(['#', '!']).next());
    let mentioned = lines
        .flat_map(|line| line.split([' ', '\t', '/', '{', '}']))
        .filter_map(|word| word.parse().ok());

    let shared: BTreeSet<_> = mentioned
        .filter(|address: &IpAddr| vips.contains(address))
        .collect();
    (!shared.is_empty()).then(|| abbreviate(shared))
}
