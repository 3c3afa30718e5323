//! Runs notify scripts, and the `startup` and `shutdown` scripts.

use super::leases::LeaseTracker;
use super::notifier::{QueueId, ScriptRun};
use crate::config::{Config, LifecycleScript, ScriptCommand};
use crate::kernel::process;
use hamesh_fencing::record::RecordFile;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Passes the fencing token to a script, so that a shared resource can reject a late request from a former MASTER.
const TOKEN_VARIABLE: &str = "HAMESH_TOKEN";
/// During shutdown, a script is killed after this time, so that the STOP scripts queued behind it can run.
pub(super) const STOP_GRACE: Duration = Duration::from_secs(1);
/// Limits concurrent scripts for services and real servers. Scripts for VIPs are not limited.
const MAX_SERVICE_SCRIPTS: usize = 32;
/// Limits the scripts that keep running after their timeout.
const MAX_OVERDUE_SCRIPTS: u16 = 32;

/// The running notify scripts.
pub(super) struct ScriptRunner {
    leases: LeaseTracker,
    tasks: JoinSet<QueueId>,
    stopping: watch::Sender<bool>,
    service_slots: Arc<Semaphore>,
    overdue_slots: Arc<Semaphore>,
}

impl ScriptRunner {
    pub fn new(leases: LeaseTracker) -> Self {
        Self {
            leases,
            tasks: JoinSet::new(),
            stopping: watch::Sender::new(false),
            service_slots: Arc::new(Semaphore::new(MAX_SERVICE_SCRIPTS)),
            overdue_slots: Arc::new(Semaphore::new(MAX_OVERDUE_SCRIPTS.into())),
        }
    }

    /// Starts a script. After `time_limit` it stops blocking its queue but keeps running, because killing it could
    /// leave its work half done.
    pub fn start(&mut self, queue: QueueId, run: ScriptRun, time_limit: Duration) {
        let (service_slots, overdue_slots) = (self.service_slots.clone(), self.overdue_slots.clone());
        let script = run_script(queue.clone(), run, self.leases.clone(), self.stopping.subscribe());
        self.tasks.spawn(async move {
            let _slot = match &queue {
                QueueId::Service(..) => service_slots.acquire().await.ok(),
                QueueId::Vip(_) => None,
            };
            let mut running = tokio::spawn(script);
            if timeout(time_limit, &mut running).await.is_err() {
                if let Ok(slot) = overdue_slots.try_acquire_owned() {
                    tracing::warn!(?queue, "notify script timed out; it continues in the background");
                    tokio::spawn(async move { drop((running.await, slot)) });
                } else {
                    tracing::error!(?queue, "notify script killed: too many scripts have timed out");
                    running.abort();
                }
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

    /// Limits all running and future scripts to [`STOP_GRACE`].
    pub fn begin_stop(&self) {
        self.stopping.send_replace(true);
    }

    /// Waits briefly for the scripts that continued after their timeout.
    pub async fn wait_for_overdue(&self) {
        timeout(STOP_GRACE * 2, self.overdue_slots.acquire_many(MAX_OVERDUE_SCRIPTS.into())).await.ok();
    }
}

async fn run_script(queue: QueueId, run: ScriptRun, leases: LeaseTracker, mut stopping: watch::Receiver<bool>) {
    let ScriptRun { command: ScriptCommand { argv, user }, token, lease } = &run;
    let variables: Vec<_> = token.iter().map(|token| (TOKEN_VARIABLE, token.to_string())).collect();
    let grace_expired = async {
        stopping.wait_for(|stopping| *stopping).await.ok();
        sleep(STOP_GRACE).await;
    };
    let script = async {
        let permitted = || leases.permits(lease.as_ref());
        match process::start_if(argv, user.as_deref(), &variables, Duration::MAX, permitted).await? {
            Some(running) => running.wait(Duration::MAX).await.map(Some),
            None => Ok(None),
        }
    };
    let result = tokio::select! {
        result = script => result,
        () = grace_expired => return tracing::error!(?queue, command = ?argv, "notify script killed at shutdown"),
    };
    match result {
        Ok(None) => tracing::warn!(?queue, command = ?argv, token, "notify script skipped: its lease has ended"),
        Ok(Some(status)) if status.success() => tracing::debug!(?queue, command = ?argv, "notify script finished"),
        Ok(Some(status)) => tracing::warn!(?queue, command = ?argv, %status, "notify script failed"),
        Err(error) => tracing::error!(?queue, command = ?argv, %error, "cannot run notify script"),
    }
}

/// Whether to run the `startup` script. A process that may resume a lease skips it, because the lease would expire.
pub fn is_cold_start(config: &Config, restarted_in_place: bool) -> bool {
    let record = config.admin.socket.parent().map(|directory| RecordFile::in_directory(directory).read());
    !restarted_in_place && !matches!(record, Some(Ok(Some(_))))
}

/// Runs the `startup` or `shutdown` script, if configured. A failure is only logged.
pub async fn run_lifecycle_script(phase: &str, script: Option<&LifecycleScript>) {
    let Some(LifecycleScript { command, timeout }) = script else { return };
    tracing::info!(phase, command = ?command.argv, "running lifecycle script");
    match process::status(&command.argv, command.user.as_deref(), *timeout).await {
        Ok(status) if status.success() => {}
        Ok(status) => tracing::error!(phase, %status, "lifecycle script failed"),
        Err(error) => tracing::error!(phase, %error, "lifecycle script failed"),
    }
}
