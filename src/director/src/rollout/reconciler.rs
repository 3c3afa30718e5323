//! Turns the steps that bring one node to the current revision into operations, without I/O.
//!
//! The caller takes work from [`Reconciler::next_task`], performs it, and reports the result.
//! A [`Task`] either fetches the text of a revision from the directors, or runs a [`Job`].
//!
//! The process may crash between any two operations. The next process then repeats the whole step.

use super::message::{Attempt, RunningText};
use super::progress::{Contact, Progress, Step, Undo};
use crate::KnownRevision;
use hamesh_config::sections::vip_names;
use hamesh_model::digest::digest_of;
use hamesh_state::state::{Revision, Revisions};
use std::collections::VecDeque;
use std::time::Duration;

/// The inputs from which a node decides its next step.
#[derive(Debug)]
pub struct NodeState<'a> {
    /// The revisions in the node's copy of the replicated state.
    pub revisions: &'a Revisions,
    /// The node's progress, as last saved.
    pub progress: Progress,
    /// The text in effect.
    pub running: &'a str,
    /// The stored text that `progress.undo` refers to.
    pub replaced: Option<&'a str>,
    /// Whether the replicated state shows the registration of this process, and so is up to date.
    pub is_registered: bool,
    /// Whether the node is connected to a quorum.
    pub has_quorum: bool,
}

/// The next work of a node.
#[derive(Debug)]
pub enum Task {
    /// Request the revision's text from the reachable directors. Pass their replies
    /// on to [`Reconciler::receive`].
    Fetch(Revision),
    /// Perform the job's operations, and pass it to [`Reconciler::finish`].
    Run(Job),
}

/// A change of the node that can fail.
#[derive(Debug, PartialEq, Eq)]
pub enum Operation {
    /// Check that `cluster.toml` can be replaced.
    CheckWritable,
    /// Put the text into effect.
    Reload(String),
    /// Replace `cluster.toml`.
    WriteFile(String),
    /// Store the progress and add the texts, atomically.
    Save(Progress, Vec<String>),
}

/// The effect of a [`Job`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Installs a pending revision.
    Try,
    /// Installs a confirmed revision.
    Adopt,
    /// Undoes a revision.
    Restore {
        /// Whether this node has lost the quorum. Otherwise the cluster has rolled the revision back.
        is_isolated: bool,
    },
}

/// The operations of one step. It ends at the first failure.
#[derive(Debug)]
pub struct Job {
    /// The number of the revision.
    pub revision: u64,
    /// The effect on that revision.
    pub purpose: Purpose,
    operations: VecDeque<Operation>,
    error: Option<String>,
}

impl Job {
    fn new(
        revision: u64,
        purpose: Purpose,
        operations: impl IntoIterator<Item = Operation>,
    ) -> Self {
        Self {
            revision,
            purpose,
            operations: operations.into_iter().collect(),
            error: None,
        }
    }

    /// Returns the next operation to perform, or `None` once the job has ended. The previous
    /// operation must be complete.
    pub fn next_operation(&mut self) -> Option<Operation> {
        self.operations.pop_front()
    }

    /// Reports that the previous operation has failed, which cancels the remaining ones. Only a
    /// restore still writes its file.
    pub fn fail(&mut self, error: String) {
        self.error.get_or_insert(error);

        // Each half of a restore is useful alone. The reload helps if the disk is full, and the
        // file helps if the old text only applies after a restart.
        let is_restore = matches!(self.purpose, Purpose::Restore { .. });
        self.operations
            .retain(|operation| is_restore && matches!(operation, Operation::WriteFile(_)));
    }

    /// Whether an operation has failed.
    pub fn has_failed(&self) -> bool {
        self.error.is_some()
    }
}

/// Decides the next [`Task`] of one node.
///
/// It holds only state that a restart may discard. Times are measured from any fixed instant.
#[derive(Debug)]
pub struct Reconciler {
    isolation_timeout: Duration,
    /// Since when the node has been without a quorum while it has a revision to undo.
    isolated_since: Option<Duration>,
    /// The last pending revision that this process has tried or given up.
    attempt: Option<Attempt>,
    /// The text that a director has most recently announced.
    staged: Option<String>,
    /// The text that a director was running at the last fetch.
    fetched: Option<String>,
    /// A confirmed revision whose text is gone, because the directors have installed it and then
    /// replaced it with local edits. This node skips it.
    superseded: Option<u64>,
    known: KnownRevision,
}

impl Reconciler {
    /// Creates a reconciler that undoes a pending revision by itself once the node has had no
    /// quorum for `isolation_timeout`.
    pub fn new(isolation_timeout: Duration) -> Self {
        Self {
            isolation_timeout,
            isolated_since: None,
            attempt: None,
            staged: None,
            fetched: None,
            superseded: None,
            known: KnownRevision::default(),
        }
    }

    /// The newest revision that the node has dealt with. The director needs it in order not to
    /// request a VIP that a newer revision may have removed.
    pub fn known_revision(&self) -> &KnownRevision {
        &self.known
    }

    /// Lets the director use its own file, because no director provides the text of `revision`.
    pub fn give_up_waiting(&mut self, revision: u64) {
        self.raise_known_revision(revision);
    }

    /// The last pending revision that this process has tried or given up.
    pub fn attempt(&self) -> Option<Attempt> {
        self.attempt.clone()
    }

    /// Keeps the text of a revision that is about to be proposed. It must come from a director.
    pub fn stage(&mut self, text: String) {
        self.staged = Some(text);
    }

    /// Returns the next task, or `None` if there is nothing to do. The previous task
    /// must be complete.
    pub fn next_task(&mut self, now: Duration, node: &NodeState<'_>) -> Option<Task> {
        let contact = self.update_contact(now, node);
        let attempted = self.attempt.as_ref().map(|attempt| attempt.revision);
        let step = node.progress.next_step(node.revisions, contact, attempted);
        self.update_known(node, contact, step.as_ref());

        let (revision, job) = match step? {
            Step::Try(revision) => (revision, self.try_pending(node, revision)),
            Step::Adopt(revision) => (revision, self.adopt(node, revision)),
            Step::Restore(undo) => return Some(Task::Run(self.restore(node, undo, contact))),
        };

        match job {
            Some(job) => Some(Task::Run(job)),
            None => Some(Task::Fetch(revision.clone())),
        }
    }

    /// Completes a [`Task::Fetch`]. The replies must come from directors.
    ///
    /// # Errors
    /// The text is unavailable. The caller should wait before it continues.
    pub fn receive(
        &mut self,
        revision: &Revision,
        replies: Vec<RunningText>,
    ) -> Result<(), String> {
        let is_installed_on_director = replies
            .iter()
            .any(|reply| reply.installed >= revision.number);
        self.fetched = replies
            .into_iter()
            .find_map(|reply| reply.text.filter(|text| has_text(revision, text)));
        if self.fetched.is_some() {
            return Ok(());
        }

        self.known.is_missing = false;
        let is_superseded = is_installed_on_director && revision.trial().is_none();
        if !is_superseded {
            return Err("no reachable director runs it".to_owned());
        }

        self.superseded = Some(revision.number);
        Ok(())
    }

    /// Completes a [`Task::Run`].
    ///
    /// # Errors
    /// The job has failed and will be repeated. The caller should wait before it continues.
    pub fn finish(&mut self, job: Job) -> Result<(), String> {
        let Job {
            revision,
            purpose,
            error,
            ..
        } = job;

        // A rejected pending revision is not retried. The leader receives the error and rolls the
        // revision back.
        if purpose == Purpose::Try {
            self.attempt = Some(Attempt { revision, error });
            return Ok(());
        }

        error.map_or(Ok(()), Err)
    }

    /// Classifies the node's contact with the cluster, and tracks how long it has been isolated.
    fn update_contact(&mut self, now: Duration, node: &NodeState<'_>) -> Contact {
        let is_isolated = node.progress.undo.is_some() && !node.has_quorum;
        if is_isolated {
            self.isolated_since.get_or_insert(now);
        } else {
            self.isolated_since = None;
        }

        match self.isolated_since {
            Some(since) if now >= since + self.isolation_timeout => Contact::Isolated,
            _ if node.is_registered => Contact::Current,
            _ => Contact::Starting,
        }
    }

    /// Updates the known revision for steps that need no new text. For the other steps,
    /// [`Self::take_text`] does so once the text is available.
    fn update_known(&mut self, node: &NodeState<'_>, contact: Contact, step: Option<&Step<'_>>) {
        let number = match (contact, step) {
            (Contact::Starting, _) => node.progress.installed,
            (_, Some(Step::Restore(_))) | (Contact::Current, None) => {
                node.revisions.current().map_or(0, |current| current.number)
            }
            (_, Some(Step::Try(_) | Step::Adopt(_)) | None) => return,
        };

        self.known = KnownRevision {
            number,
            ..KnownRevision::default()
        };
    }

    fn raise_known_revision(&mut self, number: u64) {
        self.known.number = self.known.number.max(number);
    }

    /// Builds the job that installs a pending revision. Returns `None` if its text must be fetched.
    fn try_pending(&mut self, node: &NodeState<'_>, revision: &Revision) -> Option<Job> {
        let text = self.take_text(node, revision)?;

        let progress =
            node.progress
                .before_trial(node.revisions, revision.number, digest_of(node.running));
        let save = Operation::Save(progress, vec![node.running.to_owned(), text.clone()]);

        let mut operations = vec![save];
        operations.extend(install(node, &text));
        Some(Job::new(revision.number, Purpose::Try, operations))
    }

    /// Builds the job that installs a confirmed revision, or merely records it if the trial has
    /// already installed it. Returns `None` if its text must be fetched.
    fn adopt(&mut self, node: &NodeState<'_>, revision: &Revision) -> Option<Job> {
        let number = revision.number;
        let is_installed = self
            .attempt
            .as_ref()
            .is_some_and(|tried| tried.revision == number && tried.error.is_none());
        let text = if is_installed || self.superseded == Some(number) {
            None
        } else {
            Some(self.take_text(node, revision)?)
        };
        self.raise_known_revision(number);

        let progress = Progress {
            installed: number,
            digest: Some(revision.digest),
            undo: None,
        };
        let mut operations = match &text {
            Some(text) => install(node, text),
            None => Vec::new(),
        };
        operations.push(Operation::Save(progress, text.into_iter().collect()));
        Some(Job::new(number, Purpose::Adopt, operations))
    }

    /// Builds the job that returns to the text from before the trial of `undo.revision`.
    fn restore(&mut self, node: &NodeState<'_>, undo: Undo, contact: Contact) -> Job {
        let is_isolated = contact == Contact::Isolated;
        let cause = if is_isolated {
            "it lost the quorum"
        } else {
            "the revision was rolled back"
        };
        let mut job = Job::new(undo.revision, Purpose::Restore { is_isolated }, []);
        let Some(text) = node.replaced else {
            job.fail("the previous text is missing from the data directory".to_owned());
            return job;
        };

        self.attempt = Some(Attempt {
            revision: undo.revision,
            error: Some(cause.to_owned()),
        });

        let progress = Progress {
            undo: None,
            ..node.progress
        };
        job.operations.extend([
            Operation::Reload(text.to_owned()),
            Operation::WriteFile(text.to_owned()),
            Operation::Save(progress, Vec::new()),
        ]);
        job
    }

    /// Returns the text of `revision`, if a director has just announced it or is running it.
    ///
    /// Texts in the data directory are never used, because a witness could then revive
    /// an old configuration.
    fn take_text(&mut self, node: &NodeState<'_>, revision: &Revision) -> Option<String> {
        let fetched = self.fetched.take().filter(|text| has_text(revision, text));
        let staged = self.staged.take_if(|text| has_text(revision, text));
        let text = match staged.or(fetched) {
            Some(text) => text,
            None if has_text(revision, node.running) => node.running.to_owned(),
            None => return None,
        };

        self.known = KnownRevision {
            number: revision.number,
            removed: &vip_names(node.running) - &vip_names(&text),
            is_missing: text != node.running,
        };
        Some(text)
    }
}

/// Whether `text` is the content of `revision`.
fn has_text(revision: &Revision, text: &str) -> bool {
    digest_of(text) == revision.digest
}

/// Lists the operations that put `text` into effect. The file is written last, so that a text that
/// the reload rejects never reaches it.
fn install(node: &NodeState<'_>, text: &str) -> Vec<Operation> {
    let mut operations = Vec::new();
    if text != node.running {
        operations.push(Operation::CheckWritable);
    }

    operations.push(Operation::Reload(text.to_owned()));
    operations.push(Operation::WriteFile(text.to_owned()));
    operations
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_state::command::{Command, Leadership, NewRevision, Trial};
    use hamesh_state::state::State;
    use std::assert_matches;

    /// Revision 1 has the text `new`, and is confirmed.
    fn revisions() -> Revisions {
        let (mut state, digest, time, trial) = (
            State::default(),
            digest_of("new"),
            Duration::ZERO,
            Trial::default(),
        );
        let new = NewRevision {
            previous: 0,
            local: None,
            digest,
            author: String::new(),
            time,
            trial,
        };
        for command in [
            Command::StartTrial(Box::new(new)),
            Command::EndTrial {
                revision: 1,
                failure: None,
            },
        ] {
            state.apply(0, Leadership::default(), &command);
        }
        state.revisions
    }

    /// Returns the operations of a node that runs `old`, after a director has replied with its
    /// progress and text.
    fn operations_after(progress: Progress, running: &str) -> Result<Vec<Operation>, String> {
        let (revisions, mut reconciler) = (revisions(), Reconciler::new(Duration::ZERO));
        let node = NodeState {
            revisions: &revisions,
            progress: Progress::default(),
            running: "old",
            replaced: None,
            is_registered: true,
            has_quorum: true,
        };
        let Some(Task::Fetch(revision)) = reconciler.next_task(Duration::ZERO, &node) else {
            panic!("no fetch")
        };
        reconciler.receive(
            &revision,
            vec![RunningText::new(progress, running, revision.digest)],
        )?;
        let Some(Task::Run(job)) = reconciler.next_task(Duration::ZERO, &node) else {
            panic!("no job")
        };
        Ok(job.operations.into())
    }

    #[test]
    fn revision_is_skipped_only_after_a_local_edit_on_a_director() {
        let installed = Progress {
            installed: 1,
            digest: Some(digest_of("new")),
            undo: None,
        };
        assert!(
            operations_after(installed, "new")
                .unwrap()
                .contains(&Operation::Reload("new".into()))
        );
        assert_eq!(
            operations_after(installed, "edited").unwrap(),
            [Operation::Save(installed, Vec::new())]
        );
        assert!(operations_after(Progress::default(), "old").is_err());
        let on_trial = Progress {
            undo: Some(Undo {
                revision: 2,
                replaced: digest_of("new"),
            }),
            ..installed
        };
        assert!(
            operations_after(on_trial, "newer").is_err(),
            "a rollback returns the director to revision 1"
        );
    }

    #[test]
    fn removed_vip_is_known_while_the_installation_keeps_failing() {
        let (revisions, mut reconciler) = (revisions(), Reconciler::new(Duration::ZERO));
        let node = NodeState {
            revisions: &revisions,
            progress: Progress::default(),
            running: "[vip.old]",
            replaced: None,
            is_registered: true,
            has_quorum: true,
        };
        assert_matches!(
            reconciler.next_task(Duration::ZERO, &node),
            Some(Task::Fetch(_))
        );
        assert_eq!(reconciler.known_revision().number, 0);

        reconciler.stage("new".into());
        assert_matches!(
            reconciler.next_task(Duration::ZERO, &node),
            Some(Task::Run(_))
        );
        assert_matches!(
            reconciler.next_task(Duration::ZERO, &node),
            Some(Task::Fetch(_))
        );
        assert_eq!(
            *reconciler.known_revision(),
            KnownRevision {
                number: 1,
                removed: ["old".to_owned()].into(),
                is_missing: true,
            }
        );

        let revision = revisions.current().unwrap();
        assert!(reconciler.receive(revision, Vec::new()).is_err());
        assert!(
            !reconciler.known_revision().is_missing,
            "no director runs it"
        );
    }

    #[test]
    fn only_a_restore_writes_the_file_after_a_failed_reload() {
        for (purpose, is_written) in [
            (Purpose::Try, false),
            (Purpose::Adopt, false),
            (Purpose::Restore { is_isolated: false }, true),
        ] {
            let save = Operation::Save(Progress::default(), Vec::new());
            let mut job = Job::new(1, purpose, [Operation::WriteFile(String::new()), save]);
            job.fail("rejected".into());
            assert_eq!(
                job.next_operation(),
                is_written.then(|| Operation::WriteFile(String::new()))
            );
            assert_eq!(job.next_operation(), None);
        }
    }
}
