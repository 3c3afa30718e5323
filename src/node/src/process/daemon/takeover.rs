//! Lets a director of a pair continue without its peer, on the evidence of a fence agent or of the
//! tie-breaker.
//!
//! As in a [forced recovery](super::recovery), the running daemon writes a marker, and the next
//! process begins the new log.

use super::cluster_setup::Cluster;
use super::data_dir::{DataDir, Evidence, Marker};
use super::recovery::LastState;
use crate::cluster::history::{EventKind, History, NewEvent, Severity};
use crate::cluster::power_fencing::record as power_record;
use crate::failover::Failover;
use anyhow::{Context, Result};
use hamesh_fencing::power::{Record as PowerRecord, Stage, takeover_epoch};
use hamesh_mesh::pki::identity::{NodeRecord, write_record};
use hamesh_mesh::wall_now;
use hamesh_raft::Store;
use hamesh_state::command::{ClusterEpoch, Command, FencingToken, NodeId};
use hamesh_state::state::State;
use std::future::pending;
use std::io;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Carries out each takeover that the tie-breaker allows.
///
/// If this node is the only voter, it keeps its log and moves it to the new epoch.
/// Otherwise the takeover needs a new log. The function then writes the marker and returns,
/// so that the daemon restarts.
pub(super) async fn follow_tie_breaker(
    cluster: &Cluster,
    failover: &Failover,
    data_dir: &DataDir,
    history: &History,
) {
    let mut takeover = failover.takeover();
    loop {
        let Ok(Some(epoch)) = takeover.wait_for(Option::is_some).await.map(|epoch| *epoch) else {
            return pending().await;
        };

        let view = cluster.handle.raft.view().borrow().clone();
        let is_only_voter = view.effective.is_quorum(&[cluster.handle.node].into());
        if is_only_voter && cluster.handle.mesh.log().fault.is_none() {
            advance_epoch(cluster, &view.state, epoch, history).await;
        } else {
            match write_marker(data_dir.clone()).await {
                Ok(()) => return,
                Err(error) => {
                    tracing::error!(%error, "cannot store the decision to take over; retrying");
                }
            }
        }

        sleep(RETRY_INTERVAL).await;
    }
}

/// Makes one attempt to move the current log to `epoch`, and records the takeover if it succeeds.
async fn advance_epoch(cluster: &Cluster, state: &State, epoch: ClusterEpoch, history: &History) {
    let command = Command::AdvanceEpoch {
        epoch,
        // With this token, the command is refused once the log has reached `epoch`.
        foreign_token: FencingToken(epoch.first_token - 1),
    };

    match cluster.proposer.propose(command, PROPOSAL_TIMEOUT).await {
        Ok(_) => {
            let event = log_takeover(state, cluster.handle.node, Evidence::TieBreaker, epoch);
            history.record(event);
        }
        Err(error) => tracing::debug!(%error, "cannot advance the epoch; retrying"),
    }
}

async fn write_marker(data_dir: DataDir) -> io::Result<()> {
    spawn_blocking(move || data_dir.request_takeover()).await?
}

/// Completes a takeover that the previous process has decided on, and updates `record`. Returns the
/// event, or `None` if the takeover is outdated.
pub(super) fn complete(
    data_dir: &DataDir,
    store: &Store,
    record: &mut NodeRecord,
    last: &LastState,
    evidence: Evidence,
) -> Result<Option<NewEvent>> {
    let state = &last.state;

    if let Evidence::PowerOff(power) = evidence
        && power.stage != Stage::PeerOff
    {
        // This machine has rebooted since it powered off its peer, which may have taken over
        // meanwhile. An interrupted attempt may have replaced the log, so `node.toml` is updated
        // to match it.
        if let Some(cluster) = &state.cluster {
            record.log_origin = cluster.log_origin;
            record.epoch = cluster.epoch;
            write_record(data_dir.path(), record)?;
        }
        power_record::store(data_dir.path(), Some(power))?;
        return Ok(None);
    }

    // If the log was lost after the decision, the state has no tie-breaker. A log that continued
    // this state would grant leases without consulting one.
    if matches!(evidence, Evidence::TieBreaker) && state.active_tie_breaker().is_none() {
        data_dir.remove_durably(Marker::Takeover)?;
        return Ok(None);
    }

    let peer = state.peer_of(record.id).unwrap_or(record.id);
    let epoch = takeover_epoch(
        record.current_epoch(state),
        last.last_token(),
        wall_now(),
        record.id,
        peer,
    );
    let continued = state
        .continued(epoch)
        .context("the state names no cluster")?;

    store.replace(continued, epoch.first_token, record.id)?;
    *record = record.in_new_log(epoch);
    write_record(data_dir.path(), record)?;

    match evidence {
        Evidence::PowerOff(power) => {
            let cleared = PowerRecord {
                stage: Stage::Cleared,
                ..power
            };
            power_record::store(data_dir.path(), Some(cleared))?;
        }
        Evidence::TieBreaker => data_dir.remove_durably(Marker::Takeover)?,
    }

    Ok(Some(log_takeover(state, record.id, evidence, epoch)))
}

/// Logs a takeover by `node`, and returns its event.
fn log_takeover(state: &State, node: NodeId, evidence: Evidence, epoch: ClusterEpoch) -> NewEvent {
    let peer = state.node_name(state.peer_of(node).unwrap_or(node));
    let (code, reason) = match evidence {
        Evidence::PowerOff(_) => ("peer_fenced", "the fence agent reports as off"),
        Evidence::TieBreaker => ("peer_silent", "was silent while the tie-breaker answered"),
    };

    tracing::warn!(
        peer,
        epoch = epoch.counter,
        cause = code,
        "took over from the peer"
    );

    let message = format!(
        "took over from {peer}, which {reason} (epoch {})",
        epoch.counter
    );
    NewEvent::new(
        EventKind::Node,
        code,
        Severity::Warning,
        &state.node_name(node),
        message,
    )
}
