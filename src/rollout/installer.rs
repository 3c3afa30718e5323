//! Performs the steps that bring this node to the current revision. Each step can be repeated after a crash.

use super::context::Rollout;
use super::message::{Attempt, Request, RunningText};
use super::progress::{Contact, Progress, Step, Undo};
use super::store::{Store, check_writable, write_cluster_file};
use crate::config::sections::digest_of;
use crate::history::Severity;
use crate::kernel::thread::lock;
use crate::mesh::transport::HandlerError;
use hamesh_raft::state::{Revision, Revisions};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

/// A node that has no quorum for this long undoes a pending revision by itself.
const ISOLATION_TIMEOUT: Duration = Duration::from_secs(20);
const QUORUM_POLL_INTERVAL: Duration = Duration::from_secs(1);
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay after a failed step doubles within these limits.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Quicker retries are normal, because the directors need a moment to install a text before they can provide it.
const MIN_REPORTED_DELAY: Duration = Duration::from_secs(1);

pub async fn run(rollout: &Rollout) {
    let mut views = rollout.inputs.raft.view();
    let (mut isolated_since, mut retry_delay) = (None, MIN_RETRY_DELAY);
    loop {
        let view = views.borrow_and_update().clone();
        let (progress, revisions) = (rollout.store().progress, &view.state.revisions);
        let reachable = view.state.members.keys().copied().filter(|node| rollout.inputs.proposer.is_running(*node));
        let is_isolated = progress.undo.is_some() && !view.effective.is_quorum(&reachable.collect());
        isolated_since = is_isolated.then(|| isolated_since.unwrap_or_else(Instant::now));
        let registered = view.state.members.get(&rollout.inputs.node).map(|member| member.incarnation);
        let contact = match isolated_since {
            Some(since) if since.elapsed() >= ISOLATION_TIMEOUT => Contact::Isolated,
            _ if registered == Some(rollout.inputs.incarnation) => Contact::Current,
            _ => Contact::Starting,
        };
        let attempted = lock(&rollout.attempt).as_ref().map(|attempt| attempt.revision);
        let installer = Installer { rollout, revisions };
        let (result, operation, number) = match progress.next_step(revisions, contact, attempted) {
            Some(Step::Try(revision)) => (installer.try_pending(revision).await, "install", revision.number),
            Some(Step::Adopt(revision)) => (installer.adopt(revision).await, "install", revision.number),
            Some(Step::Restore(undo)) => (installer.restore(undo, contact).await, "undo", undo.revision),
            None => {
                retry_delay = MIN_RETRY_DELAY;
                rollout.inputs.status.send_modify(|status| status.behind = None);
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
            rollout.inputs.status.send_modify(|status| status.behind = behind);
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

struct Installer<'a> {
    rollout: &'a Rollout,
    revisions: &'a Revisions,
}

impl Installer<'_> {
    /// A rejected text is not retried. The leader receives the error and rolls the revision back.
    async fn try_pending(&self, revision: &Revision) -> Result<(), HandlerError> {
        let text = self.obtain_text(revision).await?.ok_or("it has been superseded")?;
        let running = self.rollout.running_text();
        let progress = self.rollout.store().progress.before_trial(self.revisions, revision.number, digest_of(&running));
        let install = async {
            self.save(progress, &[&running, &text]).await?;
            self.install(revision, &text).await
        };
        let error = install.await.err().map(|error| error.to_string());
        *lock(&self.rollout.attempt) = Some(Attempt { revision: revision.number, error });
        Ok(())
    }

    async fn adopt(&self, revision: &Revision) -> Result<(), HandlerError> {
        let attempt = lock(&self.rollout.attempt).clone();
        let is_installed = attempt.is_some_and(|tried| tried.revision == revision.number && tried.error.is_none());
        let text = if is_installed { None } else { self.obtain_text(revision).await? };
        if let Some(text) = &text {
            self.install(revision, text).await?;
        }
        self.save(Progress { installed: revision.number, undo: None }, &Vec::from_iter(text.as_deref())).await
    }

    async fn restore(&self, undo: Undo, contact: Contact) -> Result<(), HandlerError> {
        let (store, number) = (self.rollout.store(), undo.revision);
        let text = store.text(undo.replaced).ok_or("the previous text is missing from the data directory")?;
        let cause = if contact == Contact::Isolated { "it lost the quorum" } else { "the revision was rolled back" };
        *lock(&self.rollout.attempt) = Some(Attempt { revision: number, error: Some(cause.to_owned()) });
        // Each half is useful alone: the reload if the disk is full, and the file if the change needs a restart.
        let reloaded = self.rollout.inputs.reload.apply(text.clone()).await;
        self.write_file(text).await?;
        let changes = reloaded?;
        self.save(Progress { undo: None, ..store.progress }, &[]).await?;
        tracing::warn!(revision = number, cause, changes, "configuration restored");
        self.record("config_restored", format!("undid revision {number}, because {cause}: {changes}"));
        Ok(())
    }

    /// The file is written last, so that a rejected text never reaches it.
    async fn install(&self, revision: &Revision, text: &str) -> Result<(), HandlerError> {
        if self.rollout.is_director(self.rollout.inputs.node) && text != self.rollout.running_text() {
            check_writable(&self.rollout.config())?;
        }
        let changes = self.rollout.inputs.reload.apply(text.to_owned()).await?;
        self.write_file(text).await?;
        tracing::info!(revision = revision.number, changes, "configuration installed");
        self.record("config_installed", format!("installed revision {}: {changes}", revision.number));
        Ok(())
    }

    /// Returns a text that a director has just announced or is running. A stored text would let a witness revive an
    /// old configuration. Returns `None` if the directors have installed the revision and then replaced it locally.
    async fn obtain_text(&self, revision: &Revision) -> Result<Option<String>, HandlerError> {
        let is_wanted = |text: &String| digest_of(text) == revision.digest;
        let staged = lock(&self.rollout.staged).take_if(|text| is_wanted(text));
        if let Some(text) = staged.or_else(|| Some(self.rollout.running_text()).filter(is_wanted)) {
            return Ok(Some(text));
        }
        let mut is_superseded = false;
        for director in self.rollout.reachable_directors() {
            let reply = self.rollout.call(director, &Request::Running(revision.digest), FETCH_TIMEOUT).await;
            let Ok(RunningText { text, installed }) = reply else { continue };
            if let Some(text) = text.filter(is_wanted) {
                return Ok(Some(text));
            }
            is_superseded |= installed >= revision.number;
        }
        if is_superseded { Ok(None) } else { Err("no reachable director runs it".into()) }
    }

    async fn write_file(&self, text: &str) -> Result<(), HandlerError> {
        let (config, text, revisions) = (self.rollout.config(), text.to_owned(), self.revisions.clone());
        Ok(spawn_blocking(move || write_cluster_file(&config, &text, &revisions)).await??)
    }

    async fn save(&self, progress: Progress, texts: &[&str]) -> Result<(), HandlerError> {
        let (mut store, config) = (Store::clone(&self.rollout.store()), self.rollout.config());
        store.progress = progress;
        texts.iter().for_each(|text| store.insert(text));
        store.prune(self.revisions);
        let store = spawn_blocking(move || store.save(&config.node.data_dir).map(|()| store)).await??;
        self.rollout.store.send_replace(Arc::new(store));
        Ok(())
    }

    fn record(&self, code: &str, message: String) {
        self.rollout.record(code, Severity::Info, self.rollout.inputs.history.node_name(), message);
    }
}
