//! Readiness, watchdog and status notifications for systemd; see sd_notify(3).

use crate::failover::Failover;
use hamesh_raft::ClusterView;
use hamesh_raft::command::{NodeId, Role};
use sd_notify::NotifyState;
use std::fmt::Display;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

/// The first node to boot has no quorum, and must neither fail its unit nor block the units ordered after it.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Most of the timeout stays available for a restart in place, during which the watchdog is not fed.
const FEEDS_PER_WATCHDOG_TIMEOUT: u32 = 10;

/// Reports readiness once this node participates in the cluster, or after [`QUORUM_TIMEOUT`].
pub async fn report_ready(node: NodeId, incarnation: u64, view: watch::Receiver<ClusterView>, failover: Failover) {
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

/// Feeds the watchdog of the unit, if it has one, for as long as the lease thread and this runtime make progress.
///
/// systemd starts the timer at readiness, so the startup script does not count against it.
pub async fn feed_watchdog(failover: Failover) {
    let Some(timeout) = sd_notify::watchdog_enabled() else { return };
    while failover.ping().await.is_ok() {
        // The socket blocks if systemd does not read it.
        if let Ok(Err(error)) = spawn_blocking(|| sd_notify::notify(&[NotifyState::Watchdog])).await {
            tracing::error!(%error, "cannot feed the watchdog of systemd");
        }
        sleep(timeout / FEEDS_PER_WATCHDOG_TIMEOUT).await;
    }
}

/// Ends the watchdog, which would otherwise interrupt the shutdown script if systemd did not request the stop.
pub fn report_stopping() {
    // The handover does not wait for systemd.
    spawn_blocking(|| sd_notify::notify(&[NotifyState::Stopping]));
}

/// Shows the start of `error` in `systemctl status`. A configuration error has its location in the second line.
pub fn report_failure(error: &impl Display) {
    let summary = Vec::from_iter(error.to_string().lines().take(2).map(str::trim)).join(" ");
    // The error is also printed to stderr.
    sd_notify::notify(&[NotifyState::Status(&summary)]).ok();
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
