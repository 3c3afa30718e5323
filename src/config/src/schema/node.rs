//! Settings that belong to a single node.

use hamesh_model::address::Vip;
use hamesh_model::route::Routing;
use hamesh_state::address::MeshAddress;
use hamesh_state::command::Role;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

/// The rack of a node without `node.rack`.
pub const DEFAULT_RACK: &str = "default";
pub(crate) const DEFAULT_DATA_DIR: &str = "/var/lib/hamesh";

/// The `[node]` section.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeConfig {
    /// A DNS label that is unique in the cluster. It appears in the node's certificate.
    pub name: String,
    /// The failure domain. Voters are spread across racks.
    pub rack: String,
    /// Director or witness.
    pub role: Role,
    /// The addresses on which the node listens for other nodes and that it advertises to them (the
    /// keys `listen` and `advertise`).
    pub address: MeshAddress,
    /// The interface of the VIP groups that have `interface = "auto"`.
    pub interface: Option<String>,
    /// The directory for keys, the Raft log and other persistent state.
    pub data_dir: PathBuf,
    /// A watchdog device that resets the machine if the lease thread stalls.
    pub watchdog: Option<PathBuf>,
}

impl NodeConfig {
    /// Returns a director with default settings.
    pub fn new(name: &str, listen: SocketAddr) -> Self {
        Self {
            name: name.into(),
            rack: DEFAULT_RACK.into(),
            role: Role::Director,
            address: listen.into(),
            interface: None,
            data_dir: DEFAULT_DATA_DIR.into(),
            watchdog: None,
        }
    }
}

/// Settings that a node applies at startup and that never fail over.
///
/// This is `[static.NODE]`, or keepalived's `static_*` blocks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StaticConfig {
    /// Addresses, by interface name. Removed at shutdown.
    pub addresses: BTreeMap<String, Vec<Vip>>,
    /// Routes and rules. Removed at shutdown.
    pub routing: Routing,
    /// Tracked files to initialise before tracking starts.
    pub files: BTreeMap<PathBuf, FileInit>,
}

impl StaticConfig {
    /// Returns true if nothing is configured.
    pub fn is_empty(&self) -> bool {
        self.addresses.is_empty() && self.routing.is_empty() && self.files.is_empty()
    }

    /// Adds all entries of `other`.
    pub(crate) fn extend(&mut self, other: Self) {
        for (interface, addresses) in other.addresses {
            self.addresses
                .entry(interface)
                .or_default()
                .extend(addresses);
        }

        self.routing.routes.extend(other.routing.routes);
        self.routing.rules.extend(other.routing.rules);
        self.files.extend(other.files);
    }
}

/// The initial contents of a tracked file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileInit {
    /// The number to write.
    pub initial_value: i32,
    /// Whether to replace an existing file.
    pub overwrite: bool,
}
