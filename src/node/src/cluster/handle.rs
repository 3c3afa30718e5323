//! The handle through which the components of the daemon reach the cluster.

use hamesh_gossip::Gossip;
use hamesh_mesh::transport::{HandshakeRefusal, Mesh};
use hamesh_raft::Raft;
use hamesh_state::LogStatus;
use hamesh_state::command::{ClusterEpoch, NodeId, Role};
use hamesh_state::log_choice::LogSummary;
use hamesh_state::state::State;
use std::sync::Arc;
use tokio::sync::Mutex;

/// This node's place in the cluster, and its connections to the other members. Clones are cheap.
#[derive(Clone)]
pub struct ClusterHandle {
    /// This node.
    pub node: NodeId,
    /// The start counter of this process.
    pub incarnation: u64,
    /// Provides the replicated state and the leader.
    pub raft: Raft,
    /// Carries the [requests](super::rpc) between members.
    pub mesh: Mesh,
    /// Provides the latest facts of each member.
    pub gossip: Gossip,
    /// Held while the leader plans and performs a change of the Raft membership.
    pub membership_lock: Arc<Mutex<()>>,
}

impl ClusterHandle {
    /// Returns the replicated state, as far as this node has applied the log.
    pub fn state(&self) -> Arc<State> {
        self.raft.view().borrow().state.clone()
    }

    /// Whether [`Self::state`] would survive a crash, so that a change in it may be confirmed.
    pub fn is_state_stored(&self) -> bool {
        self.raft.view().borrow().log_status != LogStatus::Unstored
    }

    /// Returns the latest epoch of the directors that have another log.
    pub fn other_epoch(&self) -> Option<ClusterEpoch> {
        let epochs = other_logs(&self.mesh).into_iter().map(|log| log.epoch);
        epochs.reduce(ClusterEpoch::later)
    }
}

/// Returns the logs of the directors that refuse this node because it has another log.
pub fn other_logs(mesh: &Mesh) -> Vec<LogSummary> {
    let mut logs = Vec::new();
    for refusal in mesh.refused_by().borrow().values() {
        if let HandshakeRefusal::OtherLog { expected, .. } = refusal.reason
            && refusal.role == Role::Director
        {
            logs.push(expected);
        }
    }
    logs
}
