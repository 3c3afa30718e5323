//! Readiness notification for systemd; see sd_notify(3).

use crate::failover::Failover;
use hamesh_raft::ClusterView;
use hamesh_raft::command::{NodeId, Role};
use sd_notify::NotifyState;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// The first node to boot has no quorum, and must neither fail its unit nor block the units ordered after it.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Reports readiness once this node participates in the cluster, or after [`QUORUM_TIMEOUT`].
pub async fn report(node: NodeId, incarnation: u64, view: watch::Receiver<ClusterView>, failover: Failover) {
    let participating = async {
        while !is_participating(node, incarnation, &view, &failover).await {
            sleep(POLL_INTERVAL).await;
        }
    };
    if timeout(QUORUM_TIMEOUT, participating).await.is_err() {
        tracing::warn!("started without a quorum; see `hamesh status`");
    }
    // NOTIFY_SOCKET stays set, because a restart in place can happen before this point.
    if let Err(error) = sd_notify::notify(&[NotifyState::Ready]) {
        tracing::error!(%error, "cannot report readiness to systemd; check NOTIFY_SOCKET");
    }
}

async fn is_participating(
    node: NodeId,
    incarnation: u64,
    view: &watch::Receiver<ClusterView>,
    failover: &Failover,
) -> bool {
    let state = view.borrow().state.clone();
    let Some(member) = state.members.get(&node).filter(|member| member.incarnation == incarnation) else {
        return false;
    };
    let status = failover.status().await;
    match member.role {
        Role::Director => status.director.lease_remaining.is_some_and(|lease| !lease.is_zero()),
        Role::Witness => state.sessions.values().all(|session| status.lease_peers.contains(&session.node)),
    }
}
