//! Obtains configurations from the supervisor.
//!
//! The daemon may lack the permission to read the files. The supervisor therefore reads them, and
//! sends a snapshot that the daemon parses again.

use super::listen_address::ListenAddress;
use hamesh_config::{Config, ConfigErrors, ConfigSnapshot};
use hamesh_kernel::main_thread;
use hamesh_node::host::privsep::{
    self, Connection, NotAllowed, PrivilegedTests, ReloadStep, Reply, Request,
};
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

/// The reason why there is no [`Candidate`].
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error("{}", .0.summary())]
    Invalid(#[from] ConfigErrors),
    #[error(transparent)]
    NotAllowed(#[from] NotAllowed),
    #[error(transparent)]
    Supervisor(#[from] io::Error),
}

/// A configuration that both processes have loaded, and that is not in effect yet.
pub struct Candidate {
    pub config: Arc<Config>,
    /// The supervisor keeps its copy of the configuration for as long as this connection is open.
    connection: Connection,
}

impl Candidate {
    /// Makes the supervisor read the files again. `cluster_text` replaces the
    /// contents of `cluster.toml`.
    pub async fn load(cluster_text: Option<String>) -> Result<Self, LoadError> {
        let mut connection = privsep::connect().await?;
        let request = |reply| Request::LoadConfig {
            cluster_text,
            reply,
        };
        let snapshot = connection.call(request).await??;

        let mut config = main_thread::run(move || parse_snapshot(&snapshot)).await??;
        ListenAddress::apply(&mut config).await;
        Ok(Self { config, connection })
    }

    /// Makes the supervisor perform `step` with this configuration.
    pub async fn perform(&mut self, step: fn(Reply<()>) -> ReloadStep) -> io::Result<()> {
        self.connection.call(step).await
    }

    /// Makes the supervisor run the tracking `scripts` once, and check the new resources.
    pub async fn run_preflight(
        &mut self,
        scripts: BTreeSet<String>,
    ) -> io::Result<PrivilegedTests> {
        let step = |reply| ReloadStep::Preflight(scripts, reply);
        self.connection.call(step).await
    }
}

/// Parses `snapshot`, and replaces `node.data_dir` with a path that the unprivileged daemon can
/// reach. This call blocks.
pub fn parse_snapshot(snapshot: &ConfigSnapshot) -> Result<Arc<Config>, ConfigErrors> {
    let mut config = snapshot.load_unprivileged(privsep::reachable_path)?;
    config.node.data_dir = privsep::reachable_path(&config.node.data_dir);
    Ok(Arc::new(config))
}
