//! Confirms or rolls back a pending revision at the end of its trial.
//!
//! Every node measures the duration of the trial, so that a new Raft leader can take over. Only the
//! current leader polls the directors and decides.

use super::context::Rollout;
use hamesh_director::rollout::trial::{TrialOutcome, TrialTimer};
use hamesh_state::command::Trial;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The pause between two assessments of a trial.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Waits for pending revisions, and supervises the trial of each.
pub async fn run(rollout: &Rollout) {
    let mut views = rollout.inputs.cluster.raft.view();
    while views
        .wait_for(|view| view.state.revisions.pending().is_some())
        .await
        .is_ok()
    {
        if let Some((revision, trial)) = rollout.state().revisions.pending() {
            supervise(rollout, revision.number, trial).await;
        }
    }
}

/// Assesses the trial whenever this node leads, until `revision` is no longer pending.
async fn supervise(rollout: &Rollout, revision: u64, trial: &Trial) {
    let start = Instant::now();
    let mut timer = TrialTimer::default();

    while is_pending(rollout, revision) {
        if is_leader(rollout) {
            let condition = rollout.assess(revision, trial).await;
            if let Some(outcome) = timer.observe(trial, start.elapsed(), condition) {
                enforce_outcome(rollout, revision, outcome).await;
            }
        } else {
            timer.interrupt();
        }

        sleep(POLL_INTERVAL).await;
    }
}

fn is_pending(rollout: &Rollout, revision: u64) -> bool {
    let state = rollout.state();
    let pending = state.revisions.pending();
    pending.is_some_and(|(pending, _)| pending.number == revision)
}

fn is_leader(rollout: &Rollout) -> bool {
    let status = rollout.inputs.cluster.raft.status();
    status.borrow().leading.is_some()
}

/// Proposes the end of the trial. If that fails, the revision stays pending and is assessed again.
async fn enforce_outcome(rollout: &Rollout, revision: u64, outcome: TrialOutcome) {
    let failure = match outcome {
        TrialOutcome::Confirm => None,
        TrialOutcome::RollBack(reason) => Some(reason),
    };

    tracing::info!(revision, failure, "ending the trial of a configuration");
    if let Err(error) = rollout.end_trial(revision, failure).await {
        tracing::debug!(revision, %error, "cannot end the trial");
    }
}
