//! Readiness notification for systemd; see sd_notify(3).

use super::core::{Core, lock};
use hamesh_raft::command::Role;
use sd_notify::NotifyState;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The first node to boot has no quorum, and must neither fail its unit nor block the units ordered after it.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Reports readiness once this node participates in the cluster, or after [`QUORUM_TIMEOUT`].
pub(super) async fn report(core: Arc<Core>) {
    let participating = async {
        while !is_participating(&core) {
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

fn is_participating(core: &Core) -> bool {
    let state = core.state();
    let Some(member) = state.members.get(&core.me).filter(|member| member.incarnation == core.incarnation) else {
        return false;
    };
    let status = lock(&core.lane_status);
    match member.role {
        Role::Director => status.remaining.is_some_and(|lease| !lease.is_zero()),
        Role::Witness => state.sessions.values().all(|session| status.leased.contains(&session.node)),
    }
}
