//! Helpers shared by the unit tests.

use hamesh_config::{ClusterConfig, Config, NodeConfig};
use std::sync::Arc;

/// Parses the text of a `cluster.toml` for the director `lb1`.
pub(crate) fn resolve_config(cluster: &str) -> Arc<Config> {
    let node = NodeConfig::new("lb1", ([10, 0, 0, 1], 7112).into());
    Arc::new(
        ClusterConfig::from_toml(cluster)
            .unwrap()
            .resolve(&node)
            .unwrap(),
    )
}
