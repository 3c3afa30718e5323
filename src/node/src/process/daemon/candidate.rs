//! Obtains configurations from the supervisor.
//!
//! The daemon may lack the permission to read the files. The supervisor therefore reads them, and
//! sends a snapshot that the daemon parses again.

use super::listen_address::ListenAddress;
use crate::host::privsep::{self, Connection, PrivilegedTests, ReloadStep, Request};
use hamesh_config::{Config, ConfigErrors, ConfigSnapshot};
use hamesh_kernel::main_thread;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

/// A configuration that both processes have loaded, and that is not in effect yet.
pub struct Candidate {
    pub config: Arc<Config>,
    /// The supervisor keeps its copy of the configuration for as long as this connection is open.
    connection: Connection,
}

impl Candidate {
    /// Makes the supervisor read the files again. `cluster_text` replaces the
    /// contents of `cluster.toml`.
    ///
    /// The outer error means that the request has failed, and the inner one that the
    /// configuration is invalid.
    pub async fn load(cluster_text: Option<String>) -> io::Result<Result<Self, ConfigErrors>> {
        let mut connection = privsep::connect().await?;
        let snapshot: ConfigSnapshot = connection
            .call(&Request::LoadConfig { cluster_text })
            .await?;
        let mut config = main_thread::run(move || parse_snapshot(&snapshot)).await?;
        if let Ok(config) = &mut config {
            ListenAddress::apply(config).await;
        }

        Ok(config.map(|config| Self { config, connection }))
    }

    /// Makes the supervisor perform `step` with this configuration.
    pub async fn perform(&mut self, step: ReloadStep) -> io::Result<()> {
        self.connection.call(&step).await
    }

    /// Makes the supervisor run the tracking `scripts` once, and check the new resources.
    pub async fn rehearse(&mut self, scripts: BTreeSet<String>) -> io::Result<PrivilegedTests> {
        self.connection.call(&ReloadStep::Rehearse(scripts)).await
    }
}

/// Parses `snapshot`, and replaces `node.data_dir` with a path that the unprivileged daemon can
/// reach. This call blocks.
pub fn parse_snapshot(snapshot: &ConfigSnapshot) -> Result<Arc<Config>, ConfigErrors> {
    let mut config = snapshot.load_unprivileged(privsep::reachable_path)?;
    config.node.data_dir = privsep::reachable_path(&config.node.data_dir);
    Ok(Arc::new(config))
}
