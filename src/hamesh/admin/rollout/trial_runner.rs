//! Ends each trial. Every node keeps the time, and the current leader decides.

use super::context::Rollout;
use hamesh_director::rollout::trial::{TrialTimer, Verdict};
use hamesh_state::command::Trial;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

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

/// Returns when `revision` is no longer pending.
async fn supervise(rollout: &Rollout, revision: u64, trial: &Trial) {
    let start = Instant::now();
    let mut timer = TrialTimer::default();

    while rollout
        .state()
        .revisions
        .pending()
        .is_some_and(|(pending, _)| pending.number == revision)
    {
        let is_leader = rollout
            .inputs
            .cluster
            .raft
            .status()
            .borrow()
            .leading
            .is_some();
        if is_leader {
            let condition = rollout.assess(revision, trial).await;
            if let Some(verdict) = timer.observe(trial, start.elapsed(), condition) {
                enforce_verdict(rollout, revision, verdict).await;
            }
        } else {
            timer.interrupt();
        }

        sleep(POLL_INTERVAL).await;
    }
}

async fn enforce_verdict(rollout: &Rollout, revision: u64, verdict: Verdict) {
    let failure = match verdict {
        Verdict::Confirm => None,
        Verdict::RollBack(reason) => Some(reason),
    };

    tracing::info!(revision, failure, "ending the trial of a configuration");
    if let Err(error) = rollout.end_trial(revision, failure).await {
        tracing::debug!(revision, %error, "cannot end the trial");
    }
}
