//! The instances of `hamesh-witness@.service`, with which one host is the witness of several
//! clusters.

use super::files::{NODE_FILE, NodeFile};
use super::host::{DEFAULT_PORT, Detected};
use anyhow::{Context, Result};
use hamesh_config::Loader;
use hamesh_mesh::pki::identity::Identity;
use hamesh_mesh::transport::{bind_links, lease_address};
use hamesh_process::daemon::data_dir::DataDir;
use hamesh_state::command::ClusterId;
use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::str::FromStr;

/// systemd permits 31 characters in the name of the instance's user, `hamesh-witness-NAME`.
const MAX_NAME_LENGTH: usize = 16;
/// The number of characters of the cluster ID that form a generated name.
const GENERATED_NAME_LENGTH: usize = 8;
/// The number of port pairs to try for a new instance. Each instance has two consecutive ports.
const MAX_INSTANCES: u16 = 500;

/// A witness with its own unit, user, files and ports. The name consists of letters, digits, `-`
/// and `_`.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub struct WitnessInstance(String);

impl FromStr for WitnessInstance {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
        if name.is_empty() || name.len() > MAX_NAME_LENGTH || !name.chars().all(is_allowed) {
            return Err("expected 1 to 16 letters, digits, `-` or `_`");
        }
        Ok(Self(name.to_owned()))
    }
}

impl WitnessInstance {
    /// Returns the instance that is a member of `cluster`. If there is none, but the host's main
    /// node belongs to another cluster, returns a new one that is named after the cluster's ID.
    pub fn for_cluster(cluster: ClusterId) -> Option<Self> {
        for instance in Self::list() {
            if cluster_of(&instance.file()) == Some(cluster) {
                return Some(instance);
            }
        }

        let main_cluster = cluster_of(Path::new(NODE_FILE))?;
        if main_cluster == cluster {
            return None;
        }

        Some(Self(
            cluster
                .to_string()
                .chars()
                .take(GENERATED_NAME_LENGTH)
                .collect(),
        ))
    }

    /// The instances that have a configuration file on this host.
    fn list() -> Vec<Self> {
        let directory = Path::new(NODE_FILE).with_file_name("");
        let Ok(entries) = fs::read_dir(directory) else {
            return Vec::new();
        };
        entries
            .flatten()
            .filter_map(|entry| Self::from_file_name(entry.file_name().to_str()?))
            .collect()
    }

    /// The inverse of [`Self::file`].
    fn from_file_name(file_name: &str) -> Option<Self> {
        let name = file_name.strip_circumfix("witness-", ".toml")?;
        name.parse().ok()
    }

    /// The name of its systemd unit.
    pub fn unit(&self) -> String {
        format!("hamesh-witness@{self}.service")
    }

    /// Its node configuration, as named in the unit.
    pub fn file(&self) -> PathBuf {
        Path::new(NODE_FILE).with_file_name(format!("witness-{self}.toml"))
    }

    /// Generates the configuration, without writing it. A listen address with the default port gets
    /// free ports instead.
    pub fn draft(&self, node: &Detected) -> Result<NodeFile> {
        let listen = if node.listen.port() == DEFAULT_PORT {
            find_free_ports(node.listen.ip())?
        } else {
            node.listen
        };

        let name = toml::Value::from(node.name.as_str());
        let text = format!(
            "# The settings of {unit}.\n\
             [node]\nname = {name}\nrole = \"witness\"\nlisten = \"{listen}\"\n\
             data_dir = \"/var/lib/hamesh-witness-{self}\"\n\n\
             [admin]\nsocket = \"/run/hamesh-witness-{self}/hamesh.sock\"\nlisten = false\n",
            unit = self.unit(),
        );

        NodeFile::from_text(self.file(), text)
    }
}

/// The cluster of the node that `file` configures, or `None` if it has not joined one.
fn cluster_of(file: &Path) -> Option<ClusterId> {
    let config = Loader::new(file).allow_missing_cluster_file().load().ok()?;
    let identity = DataDir::enter(&config.node.data_dir, |data_dir| {
        anyhow::Ok(Identity::load(data_dir.path())?)
    });
    Some(identity.ok()?.record.cluster)
}

/// Finds a mesh address on `ip` whose mesh and lease ports are both free.
///
/// The default ports are left to the main node. Ports in the configuration of a stopped node
/// count as taken.
fn find_free_ports(ip: IpAddr) -> Result<SocketAddr> {
    let mut files: Vec<_> = WitnessInstance::list()
        .iter()
        .map(WitnessInstance::file)
        .collect();
    files.push(NODE_FILE.into());

    let mut configured = BTreeSet::new();
    for file in files {
        let Ok(config) = Loader::new(&file).allow_missing_cluster_file().load() else {
            continue;
        };
        for mesh in config.node.address.listen() {
            configured.extend([mesh.port(), lease_address(mesh).port()]);
        }
    }

    let is_free = |address: SocketAddr| {
        !configured.contains(&address.port()) && bind_links(&[address]).is_ok()
    };
    let mut candidates =
        (1..=MAX_INSTANCES).map(|number| SocketAddr::new(ip, DEFAULT_PORT + 2 * number));
    let free = candidates.find(|mesh| is_free(*mesh) && is_free(lease_address(*mesh)));
    free.with_context(|| {
        format!(
            "no two UDP ports above {DEFAULT_PORT} are free on {ip}. Choose them with --address"
        )
    })
}
