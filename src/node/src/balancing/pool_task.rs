//! The thread that looks up DNS names, and proposes the changes to the pools that need no operator.

mod drains;
mod names;
mod unused_lists;

use crate::cluster::facts::{LOOKUPS, LookupResults};
use crate::cluster::handle::ClusterHandle;
use crate::cluster::proposer::Proposer;
use hamesh_config::Config;
use hamesh_kernel::thread;
use hamesh_mesh::pki::identity::Identity;
use hamesh_state::command::{Command, NodeId};
use hamesh_state::pool::PoolChange;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

/// The pause after a failed lookup or proposal.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The shortest time between two publications of the results of the lookups.
const PUBLICATION_INTERVAL: Duration = Duration::from_millis(100);

/// The problems of this director's lookups, by service and name.
pub type LookupProblems = BTreeMap<(String, String), LookupProblem>;

/// A problem with one DNS name on this director.
#[derive(Clone, Debug)]
pub enum LookupProblem {
    /// The last lookup has failed for this reason.
    Failed(String),
    /// The answers keep differing from the replicated list.
    Differs {
        /// The director whose answers are in effect.
        proposer: NodeId,
        /// The servers that only one of the two has, or whose settings differ.
        servers: Vec<SocketAddr>,
    },
}

/// Returns the servers that the service with the given name uses, or may have to use.
type NeededServers = dyn Fn(&str) -> BTreeSet<SocketAddr> + Send + Sync;

/// The connections of the thread to the rest of the daemon.
pub struct PoolInputs {
    /// The current configuration. The thread exits when the sender is dropped.
    pub config: watch::Receiver<Arc<Config>>,
    pub cluster: ClusterHandle,
    pub proposer: Proposer,
    /// Has the CA key, from which the approvals derive.
    pub identity: Arc<Identity>,
    /// Queries the health checks.
    pub needed_servers: Box<NeededServers>,
}

/// Starts the thread as soon as this director has a service. Call this on a runtime.
///
/// The thread sets no timer without DNS names and draining servers.
pub fn start(inputs: PoolInputs) -> watch::Receiver<LookupProblems> {
    let mut configs = inputs.config.clone();
    // The pool of a removed service can still have drains to end.
    let has_pools = !inputs.cluster.state().pools.is_empty();

    let (problems, receiver) = watch::channel(LookupProblems::new());
    let task = PoolTask {
        inputs,
        results: watch::Sender::default(),
        problems,
    };

    tokio::spawn(async move {
        let needed = configs.wait_for(|config| has_pools || !config.services.is_empty());
        if needed.await.is_err() {
            return;
        }

        if let Err(error) = thread::spawn("pools", move || task.run()) {
            tracing::error!(%error, "cannot start the pools thread");
        }
    });
    receiver
}

struct PoolTask {
    inputs: PoolInputs,
    /// The value of [`LOOKUPS`].
    results: watch::Sender<LookupResults>,
    problems: watch::Sender<LookupProblems>,
}

impl PoolTask {
    /// Runs until the daemon stops.
    async fn run(self) {
        tokio::select! {
            () = self.follow_names() => {}
            () = self.finish_drains() => {}
            () = self.publish_results() => {}
        }
    }

    /// Gossips the changes of [`Self::results`]. The fact has all names, so it is not encoded again
    /// for each of them.
    async fn publish_results(&self) {
        let mut results = self.results.subscribe();
        results.mark_changed();

        while results.changed().await.is_ok() {
            LOOKUPS.publish(&self.inputs.cluster.gossip, &results.borrow_and_update());
            sleep(PUBLICATION_INTERVAL).await;
        }
    }

    /// Proposes `change` once. The callers repeat a change that the state still lacks.
    async fn propose(&self, service: &str, change: PoolChange) {
        let command = Command::ChangePool {
            service: service.to_owned(),
            change,
        };

        let result = self
            .inputs
            .proposer
            .propose(command, PROPOSAL_TIMEOUT)
            .await;
        if let Err(error) = result {
            self.inputs
                .proposer
                .log_failure("change a server pool", &error);
        }
    }
}

/// The key of `name` in the fact [`LOOKUPS`].
fn fact_key(service: &str, name: &str) -> String {
    format!("{name} {service}")
}
