//! Switches a host from keepalived to hamesh and back.
//!
//! The two daemons never run together, and this host serves nothing in between. The VIPs stay up
//! because the daemon that stops sends priority 0, so another router takes over after Skew_Time,
//! which is below 1 s with VRRPv2 or 1 s advertisements. That router must already be BACKUP, so
//! each direction ends with a wait for the new daemon.

use super::files::{self, NODE_FILE, NodeFile, VipSource};
use super::host::{DEFAULT_PORT, Detected};
use super::readiness::election_time;
use super::stand_in;
use super::systemd::{HAMESH, KEEPALIVED};
use anyhow::{Context, Result};
use hamesh_config::{Config, NodeConfig};
use hamesh_node::failover;
use hamesh_node::host::keepalived::Keepalived;
use hamesh_process::daemon::data_dir::DataDir;
use nix::sys::signal::{SigSet, Signal};
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::{fs, io, thread};

/// The [`Record`]'s file. Root acts on it, so it is not in the daemon's directory.
const RECORD_FILE: &str = "/etc/hamesh/migration.toml";
/// The subdirectory of the data directory that receives the node's files in a rollback.
const ARCHIVE_NAME: &str = "rolled-back";

/// Stands in for the node's address in a configuration that is loaded for its other values.
pub const PLACEHOLDER_ADDRESS: SocketAddr =
    SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), DEFAULT_PORT);

/// The state that a rollback restores. It is kept until the rollback is complete.
#[derive(Serialize, Deserialize)]
pub struct Record {
    /// Whether keepalived started at boot.
    pub keepalived_enabled: bool,
    /// The text of `hamesh.toml`, if the migration generated it.
    pub node_file: Option<String>,
}

impl Record {
    /// Reads the record, or returns `None` if there is none.
    pub fn read() -> Result<Option<Self>> {
        let text = match fs::read_to_string(RECORD_FILE) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            text => text?,
        };

        let record =
            toml::from_str(&text).with_context(|| format!("cannot parse {RECORD_FILE}"))?;
        Ok(Some(record))
    }

    pub fn write(&self) -> Result<()> {
        files::write(Path::new(RECORD_FILE), &toml::to_string(self)?)
    }
}

pub fn vip_source(keepalived: &Keepalived) -> VipSource<'_> {
    VipSource::Keepalived {
        path: &keepalived.config_file,
        id: keepalived.config_id.as_deref(),
    }
}

/// Loads keepalived's file for a node with placeholder settings.
pub fn load_keepalived_conf(keepalived: &Keepalived) -> Result<Config> {
    let placeholder = Detected {
        name: "node".into(),
        listen: PLACEHOLDER_ADDRESS,
        second_link: None,
        interface: String::new(),
        rack: None,
    };
    Ok(NodeFile::draft(&placeholder, vip_source(keepalived))?.config)
}

/// Blocks the signals that would terminate this command.
///
/// Ctrl-C, or the loss of an SSH session to a VIP, could otherwise leave the host
/// without either daemon.
pub fn defer_interruptions() -> nix::Result<()> {
    SigSet::from_iter([Signal::SIGINT, Signal::SIGHUP, Signal::SIGTERM]).thread_block()
}

/// Stops keepalived and starts hamesh. Until [`commit`], a reboot returns the host to keepalived.
pub fn switch_to_hamesh(keepalived: &Keepalived, config: &Config) -> Result<()> {
    KEEPALIVED.stop()?;
    if keepalived.keeps_vips {
        // hamesh removes the VIPs at its start. Without priority 0, another router needs a timeout
        // to take over.
        thread::sleep(election_time(config));
    }

    HAMESH.start()
}

/// Makes hamesh start at boot, and puts it behind keepalived's unit.
pub fn commit() -> Result<()> {
    stand_in::install()?;
    HAMESH.set_enabled(true)
}

/// The result of [`switch_to_keepalived`].
pub struct Departure {
    /// Whether the cluster confirmed the removal of this node.
    pub was_removed: bool,
    /// The directory that has the node's former keys and Raft log.
    pub archive: PathBuf,
}

/// Stops hamesh, removes the node from its cluster, and starts keepalived. It can be repeated after
/// an error.
///
/// The removal precedes keepalived's first advertisement, because members yield to a member's
/// address only at the second.
pub fn switch_to_keepalived(node: &NodeConfig, record: &Record) -> Result<Departure> {
    HAMESH.set_enabled(false)?;
    stand_in::remove()?;
    KEEPALIVED.set_enabled(record.keepalived_enabled)?;

    let was_removed = stop_and_leave(&node.data_dir)?;
    let ipvs = hamesh_config::load(Path::new(NODE_FILE)).map(|config| config.ipvs);
    failover::remove_gate(Some(&node.data_dir), &ipvs.unwrap_or_default())
        .context("cannot remove the gate, which would block keepalived")?;
    DataDir::enter(&node.data_dir, |data_dir| data_dir.archive(ARCHIVE_NAME))?;

    KEEPALIVED.start()?;

    // Remove the generated `hamesh.toml`, unless the operator has edited it.
    if record.node_file.is_some() && fs::read_to_string(NODE_FILE).ok() == record.node_file {
        fs::remove_file(NODE_FILE).with_context(|| format!("cannot remove {NODE_FILE}"))?;
    }
    fs::remove_file(RECORD_FILE).with_context(|| format!("cannot remove {RECORD_FILE}"))?;

    Ok(Departure {
        was_removed,
        archive: node.data_dir.join(ARCHIVE_NAME),
    })
}

/// Stops hamesh, which removes its node from the cluster. Returns whether that has succeeded.
fn stop_and_leave(data_dir: &Path) -> Result<bool> {
    DataDir::enter(data_dir, DataDir::request_leave)?;
    let stopped = HAMESH.stop();

    let was_removed = DataDir::enter(data_dir, DataDir::finish_leave);
    stopped.and(was_removed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::files::VipSource;
    use crate::setup::host::Detected;
    use hamesh_config::{Loader, MemoryFiles};
    use std::time::Duration;

    const KEEPALIVED_CONF: &str = "
        vrrp_instance web {
            interface eth0
            virtual_router_id 51
            advert_int 2
            @lb1 priority 150
            virtual_ipaddress {
                10.0.0.100/24
            }
        }";

    fn config() -> Config {
        let node = Detected {
            name: "a".into(),
            listen: "10.0.0.11:7112".parse().unwrap(),
            second_link: None,
            interface: "eth0".into(),
            rack: None,
        };
        let path = "/etc/my \"keepalived\".conf";
        let node_file = files::node_toml(
            &node,
            VipSource::Keepalived {
                path: Path::new(path),
                id: Some("lb1"),
            },
        );
        let files =
            MemoryFiles::from_iter([(NODE_FILE, node_file.as_str()), (path, KEEPALIVED_CONF)]);
        Loader::new(Path::new(NODE_FILE))
            .files(files)
            .load()
            .unwrap()
    }

    #[test]
    fn generated_file_selects_the_lines_of_the_config_id() {
        assert_eq!(config().instances["web"].priority, Some(150));
        assert_eq!(election_time(&config()), Duration::from_secs(8));
    }
}
