//! Performs the operations that bring this node to the current revision.

use super::context::Rollout;
use super::harm::Baseline;
use super::message::{Request, RunningText};
use super::progress::Progress;
use super::reconciler::{Job, NodeState, Operation, Purpose, Task};
use super::store::{Store, check_writable, write_cluster_file};
use crate::history::Severity;
use crate::kernel::thread::lock;
use crate::mesh::transport::HandlerError;
use hamesh_raft::state::{Revision, Revisions};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

const QUORUM_POLL_INTERVAL: Duration = Duration::from_secs(1);
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay after a failed step doubles within these limits.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Quicker retries are normal, because the directors need a moment to install a text before they
/// can provide it.
const MIN_REPORTED_DELAY: Duration = Duration::from_secs(1);

pub async fn run(rollout: &Rollout) {
    let mut views = rollout.inputs.raft.view();
    let (start, mut retry_delay) = (Instant::now(), MIN_RETRY_DELAY);
    loop {
        let view = views.borrow_and_update().clone();
        let (store, config, revisions) = (rollout.store(), rollout.config(), &view.state.revisions);
        let progress = store.progress;
        let replaced = find_replaced_text(rollout, &store).await;
        let reachable = view
            .state
            .members
            .keys()
            .copied()
            .filter(|node| rollout.inputs.proposer.is_running(*node));
        let registered = view
            .state
            .members
            .get(&rollout.inputs.node)
            .map(|member| member.incarnation);
        let node = NodeState {
            revisions,
            progress,
            running: config.cluster_text().unwrap_or_default(),
            replaced: replaced.as_deref(),
            is_registered: registered == Some(rollout.inputs.incarnation),
            has_quorum: view.effective.is_quorum(&reachable.collect()),
        };
        let task = lock(&rollout.reconciler).next_task(start.elapsed(), &node);
        rollout.publish_known_revision();
        // A reload must be able to free the configuration during the wait.
        drop(config);
        let installer = Installer { rollout, revisions };
        let (operation, number, result) = match task {
            Some(Task::Fetch(revision)) => {
                let result = installer.fetch(&revision).await;
                if result.is_err() && retry_delay >= MIN_REPORTED_DELAY {
                    lock(&rollout.reconciler).give_up_waiting(revision.number);
                    rollout.publish_known_revision();
                }
                ("install", revision.number, result)
            }
            Some(Task::Run(job)) => {
                let operation = if matches!(job.purpose, Purpose::Restore(_)) {
                    "undo"
                } else {
                    "install"
                };
                (operation, job.revision, installer.run(job).await)
            }
            None => {
                retry_delay = MIN_RETRY_DELAY;
                rollout
                    .inputs
                    .status
                    .send_modify(|status| status.behind = None);
                tokio::select! {
                    Ok(()) = views.changed() => {}
                    () = sleep(QUORUM_POLL_INTERVAL), if progress.undo.is_some() => {}
                    else => return,
                }
                continue;
            }
        };
        if let Err(error) = result {
            let message = format!("cannot {operation} configuration revision {number}: {error}");
            let behind = (retry_delay >= MIN_REPORTED_DELAY).then_some(message);
            rollout
                .inputs
                .status
                .send_modify(|status| status.behind = behind);
            // The end of a trial must not wait for the delay.
            tokio::select! {
                () = sleep(retry_delay) => retry_delay = MAX_RETRY_DELAY.min(retry_delay * 2),
                true = async { views.wait_for(|view| view.state.revisions != *revisions).await.is_ok() } => {
                    retry_delay = MIN_RETRY_DELAY;
                }
            }
        }
    }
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

struct Installer<'a> {
    rollout: &'a Rollout,
    revisions: &'a Revisions,
}

impl Installer<'_> {
    async fn fetch(&self, revision: &Revision) -> Result<(), String> {
        let mut replies = Vec::<RunningText>::new();
        for director in self.rollout.reachable_directors() {
            if replies.iter().all(|reply| reply.text.is_none()) {
                let request = Request::Running(revision.digest);
                replies.extend(
                    self.rollout
                        .call::<RunningText>(director, &request, FETCH_TIMEOUT)
                        .await
                        .ok(),
                );
            }
        }
        lock(&self.rollout.reconciler).receive(revision, replies)
    }

    async fn run(&self, mut job: Job) -> Result<(), String> {
        if job.purpose == Purpose::Try {
            *lock(&self.rollout.baseline) = Some(Baseline::take(&self.rollout.inputs));
        }

        let mut changes = None;
        while let Some(operation) = job.next_operation() {
            match self.perform(operation).await {
                Ok(summary) => changes = changes.or(summary),
                Err(error) => job.fail(error.to_string()),
            }
        }
        if let Some(changes) = changes.filter(|_| !job.has_failed()) {
            let revision = job.revision;
            if let Purpose::Restore(cause) = job.purpose {
                tracing::warn!(revision, cause, changes, "configuration restored");
                self.record(
                    "config_restored",
                    format!("undid revision {revision}, because {cause}: {changes}"),
                );
            } else {
                tracing::info!(revision, changes, "configuration installed");
                self.record(
                    "config_installed",
                    format!("installed revision {revision}: {changes}"),
                );
            }
        }
        lock(&self.rollout.reconciler).finish(job)
    }

    /// Returns the summary of a reload.
    async fn perform(&self, operation: Operation) -> Result<Option<String>, HandlerError> {
        match operation {
            Operation::CheckWritable if !self.rollout.is_director(self.rollout.inputs.node) => {}
            Operation::CheckWritable => check_writable(&self.rollout.config()).await?,
            Operation::Reload(text) => {
                return self.rollout.inputs.reload.apply(text).await.map(Some);
            }
            Operation::WriteFile(text) => self.write_file(&text).await?,
            Operation::Save(progress, texts) => self.save(progress, &texts).await?,
        }
        Ok(None)
    }

    async fn write_file(&self, text: &str) -> Result<(), HandlerError> {
        let (config, text, revisions) = (
            self.rollout.config(),
            text.to_owned(),
            self.revisions.clone(),
        );
        Ok(spawn_blocking(move || write_cluster_file(&config, &text, &revisions)).await??)
    }

    async fn save(&self, progress: Progress, texts: &[String]) -> Result<(), HandlerError> {
        let (mut store, config) = (Store::clone(&self.rollout.store()), self.rollout.config());
        store.progress = progress;
        texts.iter().for_each(|text| store.insert(text));
        store.prune(self.revisions);
        let store =
            spawn_blocking(move || store.save(&config.node.data_dir).map(|()| store)).await??;
        self.rollout.store.send_replace(Arc::new(store));
        Ok(())
    }

    fn record(&self, code: &str, message: String) {
        self.rollout.record(
            code,
            Severity::Info,
            self.rollout.inputs.history.node_name(),
            message,
        );
    }
}
