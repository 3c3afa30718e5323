//! Configurations for tests.

use hamesh_config::{ClusterConfig, Config, NodeConfig};
use std::sync::Arc;

/// Parses the text of a `cluster.toml` for the director `lb1`.
pub fn resolve_config(cluster: &str) -> Arc<Config> {
    let node = NodeConfig::new("lb1", ([10, 0, 0, 1], 7112).into());
    Arc::new(
        ClusterConfig::from_toml(cluster)
            .expect("the text parses")
            .resolve(&node)
            .expect("the configuration is valid"),
    )
}
