//! What a rollout needs from the rest of the daemon, and the status that it reports back.

use futures_util::future::BoxFuture;
use hamesh_config::Config;
use hamesh_mesh::transport::HandlerError;
use hamesh_model::resource_status::Statuses;
use hamesh_node::balancing::HealthChecker;
use hamesh_node::checks::track::TrackHandle;
use hamesh_node::cluster::handle::ClusterHandle;
use hamesh_node::cluster::history::History;
use hamesh_node::cluster::proposer::Proposer;
use hamesh_node::failover::Failover;
use hamesh_node::host::privsep::{EditedFile, PrivilegedTests};
use std::sync::Arc;
use tokio::sync::{Mutex, watch};

/// Loads this node's configuration with `text` in place of its `cluster.toml`, and changes no file.
pub trait Reload: Send + Sync {
    /// Validates the configuration as a reload would, and tests its new scripts and resources.
    fn check(&self, text: String) -> BoxFuture<'_, Result<Checked, HandlerError>>;
    /// The lock that each of the operator's reloads takes.
    fn exclusive(&self) -> &Mutex<()>;
    /// Puts the configuration into effect, and returns a summary of the changes. The caller holds
    /// [`Self::exclusive`].
    fn apply(&self, text: String) -> BoxFuture<'_, Result<String, HandlerError>>;
}

/// A valid configuration that is not in effect.
pub struct Checked {
    pub config: Arc<Config>,
    /// The results for the tracking scripts and resources that it adds or changes.
    pub tests: PrivilegedTests,
}

/// The connections of a rollout to the rest of the daemon.
pub struct RolloutInputs {
    pub cluster: ClusterHandle,
    pub config: watch::Receiver<Arc<Config>>,
    pub proposer: Proposer,
    pub failover: Failover,
    pub trackers: TrackHandle,
    /// `None` on a witness.
    pub health: Option<HealthChecker>,
    pub resources: watch::Receiver<Statuses>,
    pub history: History,
    pub reload: Arc<dyn Reload>,
    /// Whether the last reload failed.
    pub reload_rejected: watch::Receiver<bool>,
    /// Publishes the differences that the rollout tasks find, for the node's status.
    pub status: watch::Sender<LocalStatus>,
}

/// How this node's configuration differs from the intended one.
#[derive(Clone, Debug, Default)]
pub struct LocalStatus {
    /// A configuration file whose last change is not in effect.
    pub edited_file: Option<EditedFile>,
    /// Why the node is behind the current revision: the error of the step that it keeps retrying.
    pub behind: Option<String>,
}
