//! Makes a committed change known to a director of a pair that later starts without a leader.
//!
//! A starting node applies its log only up to its stored commit index, which lags behind so that
//! failovers need no flush for it. Before an operator receives the confirmation of a change, the
//! directors therefore store that index. The voter of a pair commits alone, so this also waits
//! until its peer has the entry.

use super::handle::ClusterHandle;
use super::rpc::{self, GetMembers, StoreCommitIndex};
use futures_util::future::join_all;
use hamesh_mesh::transport::HandlerError;
use hamesh_state::command::NodeId;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::timeout;

/// How long a director may take to store an entry and then its commit index. That is enough for a
/// disk that needs a second per flush.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the leader may take to report its last applied entry.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);

/// Makes both directors of a pair store the changes that are committed now. Returns those that have
/// not confirmed that. In a larger cluster, no node serves without a leader.
pub async fn store_on_directors(cluster: &ClusterHandle) -> BTreeSet<NodeId> {
    let state = cluster.state();
    if !state.is_pair() {
        return BTreeSet::new();
    }

    let index = find_commit_index(cluster).await;
    let members = state.members.keys().copied();
    let requests = members.map(|node| async move {
        let stored = timeout(STORE_TIMEOUT, store_on(cluster, node, index)).await;
        (!matches!(stored, Ok(Ok(())))).then_some(node)
    });
    join_all(requests).await.into_iter().flatten().collect()
}

/// Stores a commit index of at least `index` on this node.
pub(super) async fn store_locally(cluster: &ClusterHandle, index: u64) -> Result<(), HandlerError> {
    Ok(timeout(STORE_TIMEOUT, cluster.raft.store_commit_index(index)).await??)
}

async fn store_on(cluster: &ClusterHandle, node: NodeId, index: u64) -> Result<(), HandlerError> {
    if node == cluster.node {
        return store_locally(cluster, index).await;
    }

    // The rotation of a key interrupts the connections for a moment.
    cluster
        .mesh
        .connectivity()
        .wait_for(|peers| peers.get(&node).is_none_or(|peer| !peer.is_connecting()))
        .await
        .map(drop)?;

    Ok(rpc::call(&cluster.mesh, node, StoreCommitIndex(index), STORE_TIMEOUT).await?)
}

/// A proposal returns once the leader has applied it, which this node may not have done yet.
async fn find_commit_index(cluster: &ClusterHandle) -> u64 {
    let local = cluster.raft.view().borrow().applied;
    let leader = cluster.raft.status().borrow().leader;
    let Some(leader) = leader.filter(|leader| *leader != cluster.node) else {
        return local;
    };

    let reply = rpc::call(&cluster.mesh, leader, GetMembers, LEADER_TIMEOUT).await;
    reply.map_or(local, |members| members.applied.max(local))
}
