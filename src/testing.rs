//! Helpers shared by the unit tests.

use crate::config::{self, ClusterConfig, NodeConfig};
use proptest::test_runner::{Config, FileFailurePersistence};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Limits the wait for an event that must happen.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// Polls `condition` until it is true. Panics after [`TIMEOUT`].
pub(crate) async fn wait_until(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let start = Instant::now();
    while !condition().await {
        assert!(
            start.elapsed() < TIMEOUT,
            "timed out waiting until {description}"
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Keeps the seeds of failed cases below `tests/`.
pub(crate) fn proptest_config() -> Config {
    let seeds = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/proptest-regressions.txt"
    );
    Config::with_failure_persistence(FileFailurePersistence::Direct(seeds))
}

/// Parses the text of a `cluster.toml` for the director `lb1`.
pub(crate) fn resolve_config(cluster: &str) -> Arc<config::Config> {
    let node = NodeConfig::new("lb1", ([10, 0, 0, 1], 7112).into());
    Arc::new(
        ClusterConfig::from_toml(cluster)
            .unwrap()
            .resolve(&node)
            .unwrap(),
    )
}
