//! Reports the daemon's readiness to the supervisor.

use hamesh_node::failover::Failover;
use hamesh_node::host::privsep::{self, Request};
use hamesh_state::ClusterView;
use hamesh_state::command::{NodeId, Role};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// The longest wait for a quorum before the daemon reports readiness without one.
///
/// The first node to boot has no quorum, and must neither fail its unit nor block the units that
/// are ordered after it.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Reports readiness once this node participates in the cluster, or after [`QUORUM_TIMEOUT`].
pub async fn report_ready(
    node: NodeId,
    incarnation: u64,
    view: watch::Receiver<ClusterView>,
    failover: Failover,
) {
    let participating = async {
        while !is_participating(node, incarnation, &view, &failover).await {
            sleep(POLL_INTERVAL).await;
        }
    };
    if timeout(QUORUM_TIMEOUT, participating).await.is_err() {
        tracing::warn!("started without a quorum; see `hamesh status`");
    }

    if let Err(error) = privsep::call(Request::Ready).await {
        tracing::error!(%error, "cannot report readiness; check NOTIFY_SOCKET");
    }
}

/// Whether this process is registered in the cluster, and performs its role.
///
/// A director must hold a lease. A witness must be connected to the lease port of every node that
/// has a session.
async fn is_participating(
    node: NodeId,
    incarnation: u64,
    view: &watch::Receiver<ClusterView>,
    failover: &Failover,
) -> bool {
    let state = view.borrow().state.clone();
    let Some(member) = state.members.get(&node) else {
        return false;
    };
    if member.incarnation != incarnation {
        return false;
    }

    let status = failover.status().await;
    match member.role {
        Role::Director => status
            .director
            .lease_remaining
            .is_some_and(|lease| !lease.is_zero()),
        Role::Witness => state
            .sessions
            .values()
            .all(|session| status.lease_peers.contains(&session.node)),
    }
}
