//! The connections between the lease thread and the rest of the node.

use crate::config::Config;
use crate::mesh::pki::identity::Identity;
use crate::mesh::transport::Mesh;
use crate::notify::NotifyHandle;
use hamesh_fencing::grantor::Grantor;
use hamesh_fencing::voter::Voter;
use hamesh_gossip::Gossip;
use hamesh_raft::Raft;
use hamesh_raft::command::{Command, Leadership, NodeId};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use tokio::sync::{mpsc, watch};

/// The handles that the lease thread needs once Raft is running.
pub struct ClusterHandles {
    /// This node.
    pub node: NodeId,
    /// Identifies this start of the node.
    pub incarnation: u64,
    /// The credentials for the lease port.
    pub identity: Arc<Identity>,
    /// Shared with the Raft log, so that a promise and a Fence entry are strictly ordered.
    pub voter: Arc<Mutex<Voter>>,
    /// Shared with the proposer, which uses it to choose successors.
    pub grantor: Arc<Mutex<Grantor>>,
    /// Provides the replicated state and the leadership.
    pub raft: Raft,
    /// Provides the connectivity of the Raft port.
    pub mesh: Mesh,
    /// Carries link states and probe targets.
    pub gossip: Gossip,
    /// The configuration in effect.
    pub config: watch::Receiver<Arc<Config>>,
    /// Set while the node serves without a lease and must not communicate with the cluster.
    pub mesh_suspended: Arc<AtomicBool>,
    /// Receives commands for the leader. A command with a leadership may only be proposed under that leadership.
    pub proposals: mpsc::UnboundedSender<(Option<Leadership>, Command)>,
    /// Receives the state changes of instances and sync groups.
    pub notify: NotifyHandle,
}
