//! Begins the epochs that power fencing or the tie-breaker requests for a director of a pair.
//!
//! A takeover happens in the running daemon, and never waits for the disk:
//!
//! 1. The node queries the peer's resources. It then presents the new log in its handshakes, which
//!    disconnects the peer.
//! 2. Raft continues the latest state in that log, in memory. The node opens a session, receives
//!    its grants and serves, as in any failover.
//! 3. Once the node has claimed its VIPs and the log is on disk, it confirms commands again, and
//!    the peer may follow it.

use super::cluster_setup::Cluster;
use anyhow::{Context, Result};
use hamesh_config::Config;
use hamesh_fencing::pair::{EpochChange, Takeover, TakeoverCause, may_end_deferral};
use hamesh_mesh::transport::LocalLog;
use hamesh_node::cluster::history::{EventCode, History, NewEvent, Severity};
use hamesh_node::cluster::registration::PROPOSAL_TIMEOUT;
use hamesh_node::failover::Failover;
use hamesh_state::LogStatus;
use hamesh_state::command::NodeId;
use hamesh_state::log_choice::LogSummary;
use std::future::pending;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Carries out each [`EpochChange`].
pub(super) struct EpochChanges<'a> {
    pub cluster: &'a Cluster,
    pub failover: &'a Failover,
    pub history: &'a History,
    /// When every gate that an earlier process of this node has armed is closed.
    pub old_leases_end: Instant,
}

impl EpochChanges<'_> {
    /// Returns when a takeover is due. Meanwhile, stores the log of the previous takeover, and
    /// advances the epoch when that is requested.
    pub(super) async fn wait_for_takeover(&self) -> Takeover {
        tokio::select! {
            takeover = self.wait_until_due() => takeover,
            never = self.store_new_log() => never,
            never = self.advance_on_request() => never,
        }
    }

    /// Begins the new log in memory.
    pub(super) async fn take_over(&self, takeover: Takeover, config: &Config) -> Result<()> {
        let handle = &self.cluster.handle;
        let peer = &self.cluster.deposed_peer;
        peer.query(handle, config, takeover.cause).await;
        let event = self.log_takeover(takeover);

        let record = self.cluster.identity.record.in_new_log(takeover.epoch);
        handle.mesh.set_log(LocalLog {
            summary: LogSummary::new(record.followed_log(), LogStatus::Unstored),
            fault: None,
            voters: None,
            ..handle.mesh.log()
        });

        let result = handle.raft.take_over(takeover.epoch).await;
        result.context("cannot take over from the peer")?;
        self.history.record(event);
        Ok(())
    }

    async fn wait_until_due(&self) -> Takeover {
        let (takeover, delay) = self
            .wait_for_request(|change| {
                let EpochChange::TakeOver(takeover) = change else {
                    return None;
                };
                let old_leases = self.old_leases_end.duration_since(Instant::now());
                let delay = takeover.delay(&self.cluster.handle.state(), old_leases)?;
                Some((takeover, delay))
            })
            .await;

        if !delay.is_zero() {
            sleep(delay).await;
        }
        takeover
    }

    /// Waits until an unstored log is on disk, and then names it in `node.toml`.
    async fn store_new_log(&self) -> ! {
        let handle = &self.cluster.handle;
        if handle.is_state_stored() {
            pending::<!>().await;
        }

        self.wait_until_settled().await;
        handle.raft.store_new_log().await;
        tracing::info!("stored the log of the takeover");

        // The file only matters if the log is lost, so a failed write is not repeated.
        let refusals = self.cluster.refusals.clone();
        let state = handle.state();
        let written = spawn_blocking(move || refusals.record_own_log(&state)).await;
        if let Ok(Err(error)) = written {
            tracing::warn!(%error, "cannot record the new epoch");
        }

        pending().await
    }

    /// Waits until the director needs no more entries of the present log in order to serve.
    async fn wait_until_settled(&self) {
        let started = Instant::now();
        loop {
            let status = self.failover.current_status().await;
            let settled_log = status.and_then(|status| status.director.settled_log);
            if may_end_deferral(&self.cluster.handle.state(), settled_log, started.elapsed()) {
                return;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Proposes each [`EpochChange::Advance`].
    async fn advance_on_request(&self) -> ! {
        loop {
            let command = self
                .wait_for_request(|change| match change {
                    EpochChange::Advance(advance) => Some(advance.command()),
                    EpochChange::TakeOver(_) => None,
                })
                .await;

            let proposer = &self.cluster.proposer;
            match proposer.propose(command, PROPOSAL_TIMEOUT).await {
                Ok(_) => tracing::info!("advanced the epoch, because neither director was serving"),
                Err(error) => proposer.log_failure("advance the epoch", &error),
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Waits until either mechanism requests a change for which `select` returns a value.
    async fn wait_for_request<T>(&self, select: impl Fn(EpochChange) -> Option<T>) -> T {
        let mut power = self.cluster.power.subscribe();
        let mut tie_breaker = self.failover.epoch_change();

        loop {
            let requests = [power.borrow().epoch_change, *tie_breaker.borrow()];
            if let Some(value) = requests.into_iter().flatten().find_map(&select) {
                return value;
            }

            tokio::select! {
                Ok(()) = power.changed() => {}
                Ok(()) = tie_breaker.changed() => {}
                else => return pending().await,
            }
        }
    }

    /// Logs `takeover`, and returns its event.
    fn log_takeover(&self, takeover: Takeover) -> NewEvent {
        let node = self.cluster.handle.node;
        let state = self.cluster.handle.state();
        let peer = state.peer_of(node).unwrap_or(node);
        let (code, reason) = match takeover.cause {
            _ if self.has_unusable_log(peer) => (EventCode::PeerLogUnusable, "cannot use its log"),
            TakeoverCause::PeerOff => (EventCode::PeerFenced, "the fence agent reports as off"),
            TakeoverCause::PeerSilent => (
                EventCode::PeerSilent,
                "was silent while the tie-breaker answered",
            ),
            TakeoverCause::LogStalled => {
                (EventCode::LogStalled, "served no VIP while the log stalled")
            }
        };

        let peer = state.node_name(peer);
        let epoch = takeover.epoch.counter;
        tracing::warn!(peer, epoch, cause = %code, "took over from the peer");

        let message = format!("took over from {peer}, which {reason}");
        let name = state.node_name(node);
        // Each VIP has an event of its own, which already names the silence of the peer.
        let is_internal = code == EventCode::PeerSilent;

        let event = NewEvent::new(code, Severity::Warning, &name, message);
        if is_internal { event.internal() } else { event }
    }

    /// Whether `peer` is connected, and has reported a fault of its log.
    fn has_unusable_log(&self, peer: NodeId) -> bool {
        let connectivity = self.cluster.handle.mesh.connectivity();
        let connection = connectivity
            .borrow()
            .get(&peer)
            .and_then(|peer| peer.outgoing);
        connection.is_some_and(|connection| connection.log_fault.is_some())
    }
}
