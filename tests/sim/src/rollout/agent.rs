//! Runs one node's real [`Reconciler`] and [`TrialTimer`], in place of the I/O code in
//! `src/admin/src/rollout`.
//!
//! A poll performs at most one operation, so the process can be paused or killed between any two.

use crate::clocks::Time;
use crate::cluster_file::ClusterFile;
use crate::event::ExecutorEvent;
use crate::executor::Executor;
use crate::world::World;
use hamesh_director::KnownRevision;
use hamesh_director::rollout::message::TrialReport;
use hamesh_director::rollout::progress::Progress;
use hamesh_director::rollout::reconciler::{Job, NodeState, Operation, Purpose, Reconciler, Task};
use hamesh_director::rollout::trial::{Condition, Reports, TrialOutcome, TrialTimer};
use hamesh_model::digest::digest_of;
use hamesh_state::command::{Command, NodeId};
use hamesh_state::state::Revision;
use std::time::Duration;

/// The contents of a node's data directory.
#[derive(Default)]
pub struct Store {
    pub progress: Progress,
    texts: Vec<String>,
}

/// The state of one process.
pub struct Agent {
    pub incarnation: u64,
    pub reconciler: Reconciler,
    /// The file in effect. During a reload, the host's configuration is ahead of it.
    pub running: ClusterFile,
    pub job: Option<Job>,
    id: NodeId,
    is_reloading: bool,
    /// The last value that the director has received.
    published: Option<KnownRevision>,
    /// The pending revision, and when this process first saw it.
    trial: Option<(u64, Time)>,
    timer: TrialTimer,
}

impl Agent {
    pub fn new(world: &World, id: NodeId, isolation_timeout: Duration) -> Self {
        let host = &world.node(id).host;
        Self {
            incarnation: host.incarnation,
            reconciler: Reconciler::new(isolation_timeout),
            running: host.stored_file,
            job: None,
            id,
            is_reloading: false,
            published: None,
            trial: None,
            timer: TrialTimer::default(),
        }
    }

    /// Returns `None` on a witness.
    pub fn report(&self, world: &World) -> Option<TrialReport> {
        let node = world.node(self.id);
        let status = node
            .executor()?
            .director()
            .status(node.host.clocks.read(world.env.now));
        Some(TrialReport::new(self.reconciler.attempt(), &status))
    }

    /// Returns the revision whose text the node needs, if any.
    pub fn start_task(
        &mut self,
        world: &mut World,
        store: &Store,
        reachable: &[NodeId],
    ) -> Option<Revision> {
        let (node, env) = world.node_and_env(self.id);
        let (raft, progress, running) = (node.raft()?, store.progress, self.running.text());
        let replaced = progress.undo.and_then(|undo| {
            store
                .texts
                .iter()
                .find(|text| digest_of(text) == undo.replaced)
        });
        let state = NodeState {
            revisions: &raft.state.revisions,
            progress,
            running: &running,
            replaced: replaced.map(String::as_str),
            is_registered: raft.state.members[&self.id].incarnation == self.incarnation,
            has_quorum: raft
                .effective()
                .is_quorum(&reachable.iter().copied().collect()),
        };
        let task = self.reconciler.next_task(env.now, &state);
        let known = self.reconciler.known_revision();
        if self.published.as_ref() != Some(known) {
            self.published = Some(known.clone());
            env.notify(self.id, ExecutorEvent::Revision(known.clone()));
        }

        match task? {
            Task::Fetch(revision) => return Some(revision),
            Task::Run(job) => {
                env.trace(self.id, || format!("starts {job:?}"));
                env.count(match job.purpose {
                    Purpose::Try => "rollout: pending revision tried",
                    Purpose::Adopt => "rollout: confirmed revision adopted",
                    Purpose::Restore { .. } if state.has_quorum => "rollout: revision undone",
                    Purpose::Restore { .. } => "rollout: revision undone without a quorum",
                });
                self.job = Some(job);
            }
        }
        None
    }

    /// Performs the next operation of the job. `files` has every file that the operator has
    /// written.
    pub fn continue_job(&mut self, world: &mut World, store: &mut Store, files: &[ClusterFile]) {
        if self.is_reloading && !self.finish_reload(world) {
            return;
        }
        let Some(mut job) = self.job.take() else {
            return;
        };
        let Some(operation) = job.next_operation() else {
            let result = self.reconciler.finish(job);
            return world
                .env
                .trace(self.id, || format!("ends its job: {result:?}"));
        };
        let (node, env) = world.node_and_env(self.id);
        env.trace(self.id, || format!("performs {operation:?}"));
        let find = |text: String| {
            *files
                .iter()
                .find(|file| file.text() == text)
                .expect("the operator wrote the text")
        };
        match operation {
            _ if env.fault_occurs(15) => {
                env.record(self.id, "rollout: operation failed");
                job.fail("injected failure".to_owned());
            }
            Operation::CheckWritable => {}
            Operation::Reload(text) => {
                node.host.load_file(find(text));
                env.notify(self.id, ExecutorEvent::Reload);
                self.is_reloading = true;
            }
            Operation::WriteFile(text) => node.host.stored_file = find(text),
            Operation::Save(progress, texts) => {
                store.progress = progress;
                store.texts.extend(texts);
            }
        }
        self.job = Some(job);
        if env.fault_occurs(15) {
            env.record(self.id, "rollout: killed between operations");
            let downtime = env.lease_percent(1..200);
            world.kill(self.id, downtime);
        }
    }

    /// Returns false while the director is still reloading.
    fn finish_reload(&mut self, world: &mut World) -> bool {
        let (node, _) = world.node_and_env(self.id);
        if node.executor().is_some_and(Executor::is_reloading) {
            return false;
        }
        if node
            .executor()
            .is_none_or(|executor| executor.has_loaded(node.host.config()))
        {
            self.running = node.host.loaded_file();
        } else if let Some(job) = &mut self.job {
            job.fail("the director rejected the reload".to_owned());
            node.host.load_file(self.running);
            // A reload that a pause has delayed may still take effect, and this one undoes it.
            world.env.notify(self.id, ExecutorEvent::Reload);
        }
        self.is_reloading = false;
        true
    }

    /// Ends a trial on the leader. `reports` is `None` on other nodes.
    pub fn supervise(&mut self, world: &mut World, reports: Option<&Reports>) {
        let (node, env) = world.node_and_env(self.id);
        let Some((revision, trial)) = node.raft().and_then(|raft| raft.state.revisions.pending())
        else {
            return;
        };
        let known = self.trial.filter(|(number, _)| *number == revision.number);
        if known.is_none() {
            self.timer = TrialTimer::default();
        }
        let (revision, start) = *self
            .trial
            .insert(known.unwrap_or((revision.number, env.now)));
        let Some(condition) = reports.map(|reports| Condition::assess(revision, trial, reports))
        else {
            return self.timer.interrupt();
        };
        let Some(outcome) = self.timer.observe(trial, env.now - start, condition) else {
            return;
        };
        let failure = if let TrialOutcome::RollBack(reason) = outcome {
            Some(reason)
        } else {
            None
        };
        node.propose(env, Command::EndTrial { revision, failure });
    }
}
