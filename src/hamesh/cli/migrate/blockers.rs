//! Everything in the configuration or on the host that prevents a migration.

use crate::cli::exit::Failure;
use crate::setup::check_trial::CheckTrial;
use crate::setup::systemd::{HAMESH, KEEPALIVED, Unit};
use hamesh_config::Config;
use hamesh_config::finding::{Decision, Finding};
use hamesh_gate::{Gate, GateError};
use hamesh_kernel::ipvs::Ipvs;
use hamesh_mesh::transport::lease_address;
use hamesh_node::host::keepalived::Keepalived;
use std::io;
use std::net::{SocketAddr, UdpSocket};

const MIGRATE_BY_HAND: &str = "See \"Migrating by hand\" in the manual";

/// One reason not to migrate this host.
#[derive(Debug, thiserror::Error)]
enum Blocker {
    #[error("{0}")]
    Error(Finding),
    #[error("{0}. Or add --force")]
    Risk(Finding),
    #[error(
        "keepalived runs with --vrrp, but hamesh would also run the virtual servers. Remove them"
    )]
    UnusedServices,
    #[error(
        "keepalived runs with --check, but hamesh would also run the VRRP instances. Remove them"
    )]
    UnusedInstances,
    #[error("keepalived runs with --namespace. Use `net_namespace` in its file instead")]
    NamespaceOption,
    #[error("this host has no systemd unit {0}. {MIGRATE_BY_HAND}")]
    MissingUnit(Unit<'static>),
    #[error("the running keepalived was not started by {KEEPALIVED}. {MIGRATE_BY_HAND}")]
    UnmanagedKeepalived,
    #[error("{}", GateError::NoNfTables)]
    NoNfTables,
    #[error(
        "the file has virtual servers, but the kernel's IPVS is not loaded. Run `modprobe ip_vs`"
    )]
    NoIpvs,
    #[error("cannot listen on {0}/udp: {1}. Use another --address")]
    UnusablePort(SocketAddr, io::Error),
    #[error(
        "hamesh would drop {0} of the real servers that keepalived uses, as shown above. Correct \
         them or their checks, or add --force"
    )]
    DroppedServers(usize),
}

/// Fails with a list of all blockers. `decision` already takes `force` into account.
pub fn ensure_none(
    keepalived: &Keepalived,
    config: &Config,
    decision: Decision,
    trial: &CheckTrial,
    force: bool,
) -> Result<(), Failure> {
    let mut blockers = Vec::new();
    blockers.extend(decision.errors.into_iter().map(Blocker::Error));
    blockers.extend(decision.risks.into_iter().map(Blocker::Risk));
    blockers.extend(check_options(keepalived, config));
    blockers.extend(check_units(keepalived));
    blockers.extend(check_kernel(config));
    blockers.extend(check_ports(config));
    if !force && !trial.dropped.is_empty() {
        blockers.push(Blocker::DroppedServers(trial.dropped.len()));
    }

    if blockers.is_empty() {
        return Ok(());
    }
    let lines: Vec<_> = blockers.iter().map(Blocker::to_string).collect();
    Err(Failure::refused(format!(
        "cannot migrate this host, and nothing was changed:\n  {}",
        lines.join("\n  ")
    )))
}

/// Finds the options with which `keepalived` does something else than `config` describes.
fn check_options(keepalived: &Keepalived, config: &Config) -> Vec<Blocker> {
    let mut blockers = Vec::new();
    if keepalived.vrrp_only && !config.services.is_empty() {
        blockers.push(Blocker::UnusedServices);
    }
    if keepalived.checkers_only && !config.instances.is_empty() {
        blockers.push(Blocker::UnusedInstances);
    }
    if keepalived.namespace.is_some() {
        blockers.push(Blocker::NamespaceOption);
    }
    blockers
}

/// The migration stops and starts both daemons through systemd.
fn check_units(keepalived: &Keepalived) -> Option<Blocker> {
    for unit in [HAMESH, KEEPALIVED] {
        if !unit.is_installed() {
            return Some(Blocker::MissingUnit(unit));
        }
    }

    let is_unmanaged = keepalived.pid.is_some() && keepalived.pid != KEEPALIVED.main_pid();
    is_unmanaged.then_some(Blocker::UnmanagedKeepalived)
}

fn check_kernel(config: &Config) -> Vec<Blocker> {
    let mut blockers = Vec::new();
    if matches!(Gate::is_supported(), Ok(false)) {
        blockers.push(Blocker::NoNfTables);
    }
    if !config.services.is_empty()
        && Ipvs::open().is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
    {
        blockers.push(Blocker::NoIpvs);
    }
    blockers
}

/// Finds the mesh and lease ports that cannot be bound.
fn check_ports(config: &Config) -> Vec<Blocker> {
    // A running hamesh has bound the ports itself.
    if HAMESH.main_pid().is_some() {
        return Vec::new();
    }

    let mut blockers = Vec::new();
    let mesh_addresses = config.node.address.listen();
    for address in mesh_addresses.flat_map(|mesh| [mesh, lease_address(mesh)]) {
        if let Err(error) = UdpSocket::bind(address) {
            blockers.push(Blocker::UnusablePort(address, error));
        }
    }
    blockers
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::migration::load_keepalived_conf;
    use std::{assert_matches, fs};

    const ONLY_VRRP: &str = "
        vrrp_instance web {
            interface eth0
            virtual_router_id 51
            virtual_ipaddress {
                10.0.0.100/24
            }
        }";

    #[test]
    fn option_blocks_migration_only_if_it_hides_part_of_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let mut keepalived = Keepalived {
            config_file: dir.path().join("keepalived.conf"),
            vrrp_only: true,
            ..Keepalived::default()
        };
        fs::write(&keepalived.config_file, ONLY_VRRP).unwrap();
        let config = load_keepalived_conf(&keepalived).unwrap();
        assert_matches!(check_options(&keepalived, &config)[..], []);

        keepalived.vrrp_only = false;
        keepalived.checkers_only = true;
        assert_matches!(
            check_options(&keepalived, &config)[..],
            [Blocker::UnusedInstances]
        );
    }
}
