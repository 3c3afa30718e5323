//! `hamesh remove-gate`: removes the gate, the VIPs and the routes that a daemon has left.

use super::exit::Failure;
use super::options::ConfigOption;
use crate::setup::files::NODE_FILE;
use hamesh_kernel::netns;
use hamesh_node::failover;
use std::path::Path;

/// Also works if the configuration is invalid or missing, as when the package is removed.
pub fn run(config: &ConfigOption) -> Result<(), Failure> {
    let file = &config.path;
    let loaded = hamesh_config::load(file);
    match &loaded {
        Ok(config) => netns::enter(config.net_namespace.as_deref())?,
        // The host has never been a node, or has returned to keepalived.
        Err(_) if file == Path::new(NODE_FILE) && !file.exists() => {}
        Err(_) => eprintln!(
            "warning: cannot load {}; using the current network namespace",
            file.display()
        ),
    }

    // hamesh.toml names the data directory even if a file that it refers to is invalid.
    let settings = hamesh_config::load_node_settings(file).ok();
    let data_dir = settings.map(|(node, _)| node.data_dir);
    let ipvs = loaded.map(|config| config.ipvs).unwrap_or_default();
    failover::remove_gate(data_dir.as_deref(), &ipvs)?;

    println!("removed hamesh's VIP addresses, routes and gate; this host is no longer fenced");
    Ok(())
}
