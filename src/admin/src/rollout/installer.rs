//! Brings this node to the current revision.
//!
//! The sans-I/O reconciler decides on the next [`Task`], such as fetching a text or reloading it.
//! This module performs each task, and retries with a growing delay if it fails.

use super::context::Rollout;
use super::harm::Baseline;
use super::store::{Store, check_writable, write_cluster_file};
use hamesh_director::rollout::message::RunningText;
use hamesh_director::rollout::progress::Progress;
use hamesh_director::rollout::reconciler::{Job, NodeState, Operation, Purpose, Task};
use hamesh_kernel::thread::lock;
use hamesh_mesh::transport::HandlerError;
use hamesh_node::cluster::history::{EventCode, Severity};
use hamesh_node::cluster::quorum::Participants;
use hamesh_node::cluster::rpc::GetRunningText;
use hamesh_node::host::privsep::NotAllowed;
use hamesh_state::ClusterView;
use hamesh_state::state::{Revision, Revisions};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

/// How often a node that runs a pending revision checks whether it still has a quorum.
const QUORUM_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long one director has to provide the text of a revision.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay after a failed step doubles within these limits.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The retry delay from which a failure appears in the status. Earlier failures are normal, because
/// the directors need a moment to install a text before they can provide it.
const MIN_REPORTED_DELAY: Duration = Duration::from_secs(1);

/// Performs the reconciler's tasks, and waits for the replicated state to change in between.
pub async fn run(rollout: &Rollout) {
    let mut views = rollout.inputs.cluster.raft.view();
    let start = Instant::now();
    let mut retry_delay = MIN_RETRY_DELAY;

    loop {
        let view = views.borrow_and_update().clone();
        let store = rollout.store();
        let config = rollout.config();
        let revisions = &view.state.revisions;
        let progress = store.progress;
        let replaced = find_replaced_text(rollout, &store).await;

        let settled = progress.settled_revision(revisions);
        rollout.settled.store(settled, Ordering::Release);

        let node = NodeState {
            revisions,
            progress,
            running: config.cluster_text().unwrap_or_default(),
            replaced: replaced.as_deref(),
            is_registered: is_registered(rollout, &view),
            has_quorum: has_quorum(rollout, &view),
        };

        let task = lock(&rollout.reconciler).next_task(start.elapsed(), &node);
        rollout.publish_known_revision();
        // A reload must be able to free the configuration during the wait.
        drop(config);

        let Some(task) = task else {
            retry_delay = MIN_RETRY_DELAY;
            set_behind(rollout, None);
            tokio::select! {
                Ok(()) = views.changed() => {}
                () = sleep(QUORUM_POLL_INTERVAL), if progress.undo.is_some() => {}
                else => return,
            }
            continue;
        };

        let installer = Installer { rollout, revisions };
        let is_overdue = retry_delay >= MIN_REPORTED_DELAY;
        if let Err(message) = installer.run_task(task, is_overdue).await {
            set_behind(rollout, is_overdue.then_some(message));
            retry_delay = wait_before_retry(&mut views, revisions, retry_delay).await;
        }
    }
}

/// Waits for `delay`, and returns the next delay: twice as long, up to [`MAX_RETRY_DELAY`].
///
/// A change of the `revisions` ends the wait and resets the delay, so that the end of a trial takes
/// effect immediately.
async fn wait_before_retry(
    views: &mut watch::Receiver<ClusterView>,
    revisions: &Revisions,
    delay: Duration,
) -> Duration {
    let revisions_changed = async {
        views
            .wait_for(|view| view.state.revisions != *revisions)
            .await
            .is_ok()
    };

    tokio::select! {
        () = sleep(delay) => MAX_RETRY_DELAY.min(delay * 2),
        true = revisions_changed => MIN_RETRY_DELAY,
    }
}

/// Whether `view` lists this node with the incarnation of the running process.
fn is_registered(rollout: &Rollout, view: &ClusterView) -> bool {
    let cluster = &rollout.inputs.cluster;
    view.state.is_registered(cluster.node, cluster.incarnation)
}

/// Whether the members that this node can reach form a quorum.
fn has_quorum(rollout: &Rollout, view: &ClusterView) -> bool {
    let cluster = &rollout.inputs.cluster;
    let log_fault = cluster.mesh.log().fault;
    let peers = cluster.mesh.connectivity().borrow().clone();

    Participants::new(cluster.node, log_fault, view.effective.clone(), &peers).have_majority()
}

/// Sets or clears the reason why this node is behind the current revision.
fn set_behind(rollout: &Rollout, behind: Option<String>) {
    rollout
        .inputs
        .status
        .send_modify(|status| status.behind = behind);
}

/// Returns the text that a rollback restores. If this node's copy was damaged, another director may
/// have one.
async fn find_replaced_text(rollout: &Rollout, store: &Store) -> Option<String> {
    let digest = store.progress.undo?.replaced;
    match store.text(digest) {
        Some(text) => Some(text.clone()),
        None => rollout.find_text(digest).await,
    }
}

/// Performs one task against a fixed list of revisions.
struct Installer<'a> {
    rollout: &'a Rollout,
    revisions: &'a Revisions,
}

impl Installer<'_> {
    /// Performs `task`, and returns a message for the operator if it fails.
    ///
    /// `is_overdue` is true once the retry delay has reached [`MIN_REPORTED_DELAY`]. After that, a
    /// failed fetch lets the director proceed with its own file.
    async fn run_task(&self, task: Task, is_overdue: bool) -> Result<(), String> {
        match task {
            Task::Fetch(revision) => {
                let number = revision.number;
                let result = self.fetch(&revision).await;
                if result.is_err() && is_overdue {
                    lock(&self.rollout.reconciler).give_up_waiting(number);
                    self.rollout.publish_known_revision();
                }

                result.map_err(|error| describe_failure("install", number, &error))
            }
            Task::Run(job) => {
                let number = job.revision;
                let verb = match job.purpose {
                    Purpose::Try | Purpose::Adopt => "install",
                    Purpose::Restore { .. } => "undo",
                };

                let result = self.run_job(job).await;
                result.map_err(|error| describe_failure(verb, number, &error))
            }
        }
    }

    /// Queries the directors until one has the text of `revision`, and passes their replies
    /// to the reconciler.
    async fn fetch(&self, revision: &Revision) -> Result<(), String> {
        let mut replies = Vec::<RunningText>::new();
        for director in self.rollout.reachable_directors() {
            if replies.iter().any(|reply| reply.text.is_some()) {
                break;
            }

            let request = GetRunningText(revision.digest);
            if let Ok(reply) = self.rollout.call(director, request, FETCH_TIMEOUT).await {
                replies.push(reply);
            }
        }

        lock(&self.rollout.reconciler).receive(revision, replies)
    }

    /// Performs the operations of `job` in order, and reports the result to the reconciler.
    async fn run_job(&self, mut job: Job) -> Result<(), String> {
        // Between the reload of a text and its write, an operator's reload would load the old file.
        let _exclusive = self.rollout.inputs.reload.exclusive().lock().await;

        if job.purpose == Purpose::Try {
            *lock(&self.rollout.baseline) = Some(Baseline::take(&self.rollout.inputs));
        }

        let mut changes = None;
        while let Some(operation) = job.next_operation() {
            match self.perform(operation).await {
                Ok(summary) => changes = changes.or(summary),
                Err(error) => job.fail(explain(&error, job.revision)),
            }
        }

        if let Some(changes) = changes
            && !job.has_failed()
        {
            self.report_success(&job, &changes);
        }

        lock(&self.rollout.reconciler).finish(job)
    }

    /// Logs the `changes` that `job` has made, and records them in the history.
    fn report_success(&self, job: &Job, changes: &str) {
        let revision = job.revision;
        match job.purpose {
            Purpose::Restore { is_isolated } => {
                tracing::warn!(revision, is_isolated, changes, "configuration restored");
                if is_isolated {
                    let message =
                        format!("undid revision {revision}, because it lost the quorum: {changes}");
                    self.record(EventCode::ConfigRestored, message);
                } else {
                    let message = format!("undid revision {revision}: {changes}");
                    self.rollout.record_step(EventCode::ConfigRestored, message);
                }
            }
            Purpose::Try | Purpose::Adopt => {
                tracing::info!(revision, changes, "configuration installed");
                let message = format!("installed revision {revision}: {changes}");
                self.rollout
                    .record_step(EventCode::ConfigInstalled, message);
            }
        }
    }

    fn record(&self, code: EventCode, message: String) {
        let node = self.rollout.inputs.history.node_name();
        self.rollout.record(code, Severity::Info, node, message);
    }

    /// Performs one operation. Returns a summary of the changes if it was a reload.
    async fn perform(&self, operation: Operation) -> Result<Option<String>, HandlerError> {
        match operation {
            Operation::CheckWritable => {
                // A witness does not replace `cluster.toml`; see `write_cluster_file`.
                if self.rollout.is_director(self.rollout.inputs.cluster.node) {
                    check_writable(&self.rollout.config()).await?;
                }
            }
            Operation::Reload(text) => {
                return self.rollout.inputs.reload.apply(text).await.map(Some);
            }
            Operation::WriteFile(text) => self.write_file(&text).await?,
            Operation::Save(progress, texts) => self.save(progress, &texts).await?,
        }

        Ok(None)
    }

    async fn write_file(&self, text: &str) -> Result<(), HandlerError> {
        let config = self.rollout.config();
        let text = text.to_owned();
        let revisions = self.revisions.clone();

        Ok(spawn_blocking(move || write_cluster_file(&config, &text, &revisions)).await??)
    }

    /// Writes `progress` and `texts` to the store. Other tasks see them once they are on disk.
    async fn save(&self, progress: Progress, texts: &[String]) -> Result<(), HandlerError> {
        let mut store = Store::clone(&self.rollout.store());
        let config = self.rollout.config();

        store.progress = progress;
        for text in texts {
            store.insert(text);
        }
        store.prune(self.revisions);

        let store =
            spawn_blocking(move || store.save(&config.node.data_dir).map(|()| store)).await??;
        self.rollout.store.send_replace(Arc::new(store));
        Ok(())
    }
}

/// Returns the message of `error`, and the commands that resolve a refusal of `revision`.
fn explain(error: &HandlerError, revision: u64) -> String {
    if !error.is::<NotAllowed>() {
        return error.to_string();
    }

    format!(
        "{error}. Run `hamesh config show {revision} > new.toml` there, read the file, and run \
         `hamesh config allow new.toml`"
    )
}

fn describe_failure(verb: &str, revision: u64, error: &str) -> String {
    format!("cannot {verb} configuration revision {revision}: {error}")
}
