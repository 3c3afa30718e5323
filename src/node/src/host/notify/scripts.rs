//! Runs notify scripts, and the `startup` and `shutdown` scripts.
//!
//! A notify script blocks its queue until it exits or reaches its time limit. It then continues in
//! the *background*, while the next script of the queue starts.

use super::leases::LeaseTracker;
use super::notifier::{QueueId, ScriptRun};
use crate::host::privsep::{self, ScriptFailure, ScriptFailures};
use futures_util::future::join;
use hamesh_config::{LifecycleScript, ScriptRules};
use hamesh_kernel::process::{self, Job, Output};
use hamesh_model::event::Subject;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};

/// Passes the fencing token to a script, so that a shared resource can reject a late request from a
/// former MASTER.
const TOKEN_VARIABLE: &str = "HAMESH_TOKEN";
/// During shutdown, a script is killed after this time, so that the STOP scripts queued behind it
/// can run.
pub(super) const STOP_GRACE: Duration = Duration::from_secs(1);
/// The longest wait for background scripts at shutdown. It leaves time to kill them after
/// [`STOP_GRACE`].
const BACKGROUND_TIMEOUT: Duration = STOP_GRACE.saturating_mul(2);
/// Limits concurrent scripts for services and real servers. Scripts for VIPs are not limited.
const MAX_SERVICE_SCRIPTS: usize = 32;
/// Limits the scripts that keep running after their timeout.
const MAX_OVERDUE_SCRIPTS: u16 = 32;
/// How long a script of a `keepalived.conf` blocks its queue. keepalived does not wait at all, but
/// this short wait keeps quick scripts in order.
const CONCURRENT_SCRIPT_HEAD_START: Duration = Duration::from_millis(100);
/// Limits the scripts of a `keepalived.conf` that run at once. Thousands of instances can change
/// state together.
const MAX_CONCURRENT_SCRIPTS: u16 = 4096;

/// The running notify scripts.
pub(super) struct ScriptRunner {
    leases: LeaseTracker,
    failures: watch::Sender<ScriptFailures>,
    /// One task per blocked queue. Each returns its queue when the next script may start.
    tasks: JoinSet<QueueId>,
    /// Set by [`Self::begin_stop`].
    stopping: watch::Sender<bool>,
    /// Enforces [`MAX_SERVICE_SCRIPTS`].
    service_slots: Arc<Semaphore>,
    /// Enforces [`MAX_OVERDUE_SCRIPTS`].
    overdue_slots: Arc<Semaphore>,
    /// Enforces [`MAX_CONCURRENT_SCRIPTS`].
    concurrent_slots: Arc<Semaphore>,
}

impl ScriptRunner {
    pub fn new(leases: LeaseTracker, failures: watch::Sender<ScriptFailures>) -> Self {
        Self {
            leases,
            failures,
            tasks: JoinSet::new(),
            stopping: watch::Sender::new(false),
            service_slots: Arc::new(Semaphore::new(MAX_SERVICE_SCRIPTS)),
            overdue_slots: Arc::new(Semaphore::new(MAX_OVERDUE_SCRIPTS.into())),
            concurrent_slots: Arc::new(Semaphore::new(MAX_CONCURRENT_SCRIPTS.into())),
        }
    }

    /// Starts a script. After `time_limit` it stops blocking its queue but keeps running, because
    /// killing it could leave its work half done. A script of a `keepalived.conf` stops blocking
    /// its queue almost at once.
    pub fn start(&mut self, queue: QueueId, run: ScriptRun, time_limit: Duration) {
        let rules = run.command.rules;
        let (time_limit, background_slots) = match rules {
            ScriptRules::Native => (time_limit, self.overdue_slots.clone()),
            ScriptRules::Keepalived { .. } => {
                (CONCURRENT_SCRIPT_HEAD_START, self.concurrent_slots.clone())
            }
        };
        let service_slots = self.service_slots.clone();
        let script = run_script(
            queue.clone(),
            run,
            self.leases.clone(),
            self.failures.clone(),
            self.stopping.subscribe(),
        );

        self.tasks.spawn(async move {
            let _slot = match &queue {
                QueueId::Service { .. } => service_slots.acquire().await.ok(),
                QueueId::Vip(_) => None,
            };

            let mut running = tokio::spawn(script);
            if timeout(time_limit, &mut running).await.is_err() {
                move_to_background(running, background_slots, &queue, rules);
            }

            queue
        });
    }

    /// Waits until a queue may start its next script. Returns `None` if no queue is blocked.
    pub async fn next_finished(&mut self) -> Option<QueueId> {
        loop {
            match self.tasks.join_next().await? {
                Ok(queue) => return Some(queue),
                Err(error) => tracing::error!(%error, "notify script task failed"),
            }
        }
    }

    /// Forgets the failed script of `subject`, which has changed its state.
    pub fn clear_failure(&self, subject: &Subject) {
        self.failures
            .send_if_modified(|failures| failures.remove(subject).is_some());
    }

    /// Forgets all failed scripts.
    pub fn clear_failures(&self) {
        self.failures.send_replace(ScriptFailures::new());
    }

    /// Limits all running and future scripts to [`STOP_GRACE`].
    pub fn begin_stop(&self) {
        self.stopping.send_replace(true);
    }

    /// Waits briefly for the scripts that no longer block their queue.
    pub async fn wait_for_background(&self) {
        // Each background script holds a slot, so all slots are free once the last has ended.
        let overdue = self.overdue_slots.acquire_many(MAX_OVERDUE_SCRIPTS.into());
        let concurrent = self
            .concurrent_slots
            .acquire_many(MAX_CONCURRENT_SCRIPTS.into());

        timeout(BACKGROUND_TIMEOUT, join(overdue, concurrent))
            .await
            .ok();
    }
}

/// Lets a script continue without blocking its queue, or kills it if no slot is free.
fn move_to_background(
    running: JoinHandle<()>,
    slots: Arc<Semaphore>,
    queue: &QueueId,
    rules: ScriptRules,
) {
    let Ok(slot) = slots.try_acquire_owned() else {
        tracing::error!(
            subject = %queue,
            "notify script killed: too many scripts are still running"
        );
        running.abort();
        return;
    };

    if rules == ScriptRules::Native {
        tracing::warn!(subject = %queue, "notify script timed out; it continues in the background");
    }

    tokio::spawn(async move {
        running.await.ok();
        drop(slot);
    });
}

/// Runs a script unless its lease has ended, and logs the result. Once `stopping` is set, the
/// script is killed after [`STOP_GRACE`].
async fn run_script(
    queue: QueueId,
    run: ScriptRun,
    leases: LeaseTracker,
    failures: watch::Sender<ScriptFailures>,
    mut stopping: watch::Receiver<bool>,
) {
    let ScriptRun {
        command,
        token,
        lease,
    } = &run;
    let variables: Vec<_> = token
        .iter()
        .map(|token| (TOKEN_VARIABLE, token.to_string()))
        .collect();

    let grace_expired = async {
        stopping.wait_for(|stopping| *stopping).await.ok();
        sleep(STOP_GRACE).await;
    };
    let script = async {
        let permitted = || leases.permits(lease.as_ref());
        match process::start_if(command, &variables, Duration::MAX, permitted).await? {
            Some(running) => running.wait(Duration::MAX).await.map(Some),
            None => Ok(None),
        }
    };
    let result = tokio::select! {
        result = script => result,
        () = grace_expired => {
            tracing::error!(subject = %queue, %command, "notify script killed at shutdown");
            return;
        }
    };

    let report_failure = |cause: String, is_ignored_by_keepalived| {
        // Only the scripts of a MASTER need a lease.
        let Some(lease) = lease else { return };
        let failure = ScriptFailure {
            program: command.argv.first().cloned().unwrap_or_default(),
            cause,
            is_ignored_by_keepalived,
        };
        failures.send_modify(|failures| {
            failures.insert(lease.subject.clone(), failure);
        });
    };

    match result {
        Ok(None) => {
            tracing::warn!(
                subject = %queue,
                %command,
                token,
                "notify script skipped: its lease has ended"
            );
        }
        Ok(Some(status)) if status.success() => {
            tracing::debug!(subject = %queue, %command, "notify script finished");
        }
        Ok(Some(status)) => {
            tracing::warn!(subject = %queue, %command, %status, "notify script failed");
            report_failure(status.to_string(), command.rules != ScriptRules::Native);
        }
        Err(error) => {
            tracing::error!(subject = %queue, %command, %error, "cannot run notify script");
            report_failure(error.to_string(), false);
        }
    }
}

/// Runs the `startup` or `shutdown` script, if configured. A failure is only logged.
pub async fn run_lifecycle_script(phase: &str, script: Option<&LifecycleScript>) {
    let Some(LifecycleScript { command, timeout }) = script else {
        return;
    };

    tracing::info!(phase, %command, "running lifecycle script");
    let job = Job::new(command.clone(), *timeout, Output::Discard);
    if let Err(error) = privsep::run_script(job).await.into_result() {
        tracing::error!(phase, %error, "lifecycle script failed");
    }
}
