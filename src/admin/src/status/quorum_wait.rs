//! Decides whether a command that needs a quorum proceeds, waits or fails.

use super::collector::StatusCollector;
use super::maintenance::find_lost_quorum;
use super::report::{Guarantee, PairState};
use super::snapshot::Snapshot;
use hamesh_fencing::tie_breaker::Stage;
use hamesh_mesh::transport::PeerConnectivity;
use hamesh_state::LogStatus;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a command waits for a takeover in progress, or for the first attempt to connect.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);
/// How long any other command waits, because a voter may be restarting.
const RESTART_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Contains the cause of the missing quorum, and the next step.
#[derive(Debug, thiserror::Error)]
#[error("the command needs a quorum. {0}")]
pub struct NoQuorum(String);

/// Waits until this node reaches a majority of the voters, if that is about to happen.
///
/// The voters need not have a leader, because a proposal waits for the election.
pub(crate) async fn wait_for_quorum(collector: &StatusCollector) -> Result<(), NoQuorum> {
    let start = Instant::now();
    let mut snapshot = collector.snapshot().await;
    while start.elapsed() < longest_wait(&snapshot) {
        sleep(POLL_INTERVAL).await;
        snapshot = collector.snapshot().await;
    }

    // The only voter accepts commands even while it must not serve. One may end that state.
    if snapshot.participants.have_majority() && !snapshot.is_deposed() {
        return Ok(());
    }
    ensure_quorum(collector).await
}

/// Fails if the peer of this director has taken over. The only voter of the old log can still
/// commit a change, but that has no effect on the node that serves.
pub(crate) async fn ensure_not_deposed(collector: &StatusCollector) -> Result<(), NoQuorum> {
    if collector.snapshot().await.is_deposed() {
        return ensure_quorum(collector).await;
    }
    Ok(())
}

/// Fails if the status reports a missing quorum, for another reason than an election.
pub(crate) async fn ensure_quorum(collector: &StatusCollector) -> Result<(), NoQuorum> {
    match find_lost_quorum(collector.collect().await.cluster) {
        Some(problem) => Err(NoQuorum(problem.to_string())),
        None => Ok(()),
    }
}

/// How long after its start a command still waits in the state of `snapshot`.
fn longest_wait(snapshot: &Snapshot) -> Duration {
    // Even the only voter waits, because its takeover would roll a new revision back.
    if is_taking_over(snapshot) {
        return PROGRESS_TIMEOUT;
    }
    if snapshot.participants.have_majority() {
        return Duration::ZERO;
    }

    let mut peers = snapshot.connectivity.values();
    if peers.any(PeerConnectivity::is_connecting) {
        return PROGRESS_TIMEOUT;
    }

    // Power fencing decides on a takeover only after its failure timeout.
    match &snapshot.config.power_fencing {
        Some(settings) if snapshot.guarantee() == Guarantee::PowerFencing => {
            let failure_timeout = snapshot.config.lease.ttl + settings.delay;
            (failure_timeout + RESTART_TIMEOUT).min(PROGRESS_TIMEOUT)
        }
        Some(_) | None => RESTART_TIMEOUT,
    }
}

/// Whether this director is without its peer, and nothing is known to prevent its takeover.
fn is_taking_over(snapshot: &Snapshot) -> bool {
    let is_forbidden = snapshot
        .log_fault
        .is_some_and(|fault| !LogStatus::Unusable(fault).allows_takeover());
    if is_forbidden || snapshot.reachable.len() > 1 {
        return false;
    }

    match snapshot.failover.tie_breaker {
        // `is_peer_active` is no obstacle, because it outlasts the wait for a failed peer.
        Some(status) => {
            status.stage != Stage::Alone && status.is_answering && !status.is_peer_serving
        }
        None => {
            snapshot.pair_state() == Some(PairState::TakingOver) && snapshot.power.error.is_none()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::fixtures::{LB1, LB2, LB3, TestCluster};
    use hamesh_fencing::{power, tie_breaker};
    use hamesh_mesh::transport::FailureCause;
    use hamesh_state::LogFault;

    const WAITING: tie_breaker::Status = tie_breaker::Status {
        stage: Stage::Waiting,
        is_answering: true,
        has_failed: false,
        is_peer_active: true,
        is_peer_serving: false,
        has_peer_beacon: false,
        last_rehearsal: None,
    };

    /// lb1 has no quorum, and has failed to connect to the others.
    fn survivor(tie_breaker: Option<tie_breaker::Status>) -> Snapshot {
        let mut cluster = TestCluster::with_holder(LB2);
        cluster.tie_breaker = tie_breaker;
        cluster.fail(LB2, FailureCause::TimedOut);
        cluster.fail(LB3, FailureCause::TimedOut);
        cluster.snapshot()
    }

    #[test]
    fn election_is_left_to_the_proposal() {
        let mut cluster = TestCluster::with_holder(LB1);
        cluster.leader = None;
        assert_eq!(longest_wait(&cluster.snapshot()), Duration::ZERO);
    }

    #[test]
    fn missing_voters_are_awaited_only_until_an_attempt_has_failed() {
        let mut snapshot = survivor(None);
        assert_eq!(longest_wait(&snapshot), RESTART_TIMEOUT);

        snapshot
            .connectivity
            .insert(LB2, PeerConnectivity::default());
        assert_eq!(longest_wait(&snapshot), PROGRESS_TIMEOUT);
    }

    #[test]
    fn tie_breaker_is_awaited_unless_the_takeover_has_an_obstacle() {
        assert_eq!(longest_wait(&survivor(Some(WAITING))), PROGRESS_TIMEOUT);

        let silent = tie_breaker::Status {
            is_answering: false,
            ..WAITING
        };
        let serving = tie_breaker::Status {
            is_peer_serving: true,
            ..WAITING
        };
        for status in [silent, serving] {
            assert_eq!(longest_wait(&survivor(Some(status))), RESTART_TIMEOUT);
        }

        let mut snapshot = survivor(Some(WAITING));
        snapshot.log_fault = Some(LogFault::Lost);
        assert_eq!(longest_wait(&snapshot), PROGRESS_TIMEOUT);
        snapshot.log_fault = Some(LogFault::PairEnded);
        assert_eq!(longest_wait(&snapshot), RESTART_TIMEOUT);
    }

    #[test]
    fn fence_agent_is_awaited_unless_it_fails() {
        let mut snapshot = survivor(None);
        snapshot.power.record = Some(power::Record {
            stage: power::Stage::PoweringOff { membership: 1 },
            ..power::Record::NEW
        });
        assert_eq!(longest_wait(&snapshot), PROGRESS_TIMEOUT);

        snapshot.power.error = Some("the agent has failed".to_owned());
        assert_eq!(longest_wait(&snapshot), RESTART_TIMEOUT);
    }
}
