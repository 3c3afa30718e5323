//! Connects the agents of all nodes. A request takes no time, and fails if either direction is cut.

use super::agent::{Agent, Store};
use crate::cluster_file::{Change, ClusterFile};
use crate::settings::INSTANCES;
use crate::world::World;
use hamesh_director::rollout::message::RunningText;
use hamesh_director::rollout::reconciler::Purpose;
use hamesh_director::rollout::trial::Reports;
use hamesh_model::digest::digest_of;
use hamesh_state::command::{Command, NewRevision, NodeId, Trial};
use hamesh_state::state::{Revision, RevisionStatus};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub struct Rollouts {
    /// Every file that the operator has written, by serial.
    files: Vec<ClusterFile>,
    /// Only running processes have an entry.
    agents: BTreeMap<NodeId, Agent>,
    stores: BTreeMap<NodeId, Store>,
    /// The revisions that a node has undone. For a confirmed revision, the only reason is a lost
    /// quorum.
    undone: BTreeSet<u64>,
    isolation_timeout: Duration,
    /// This director takes no part in trials, as if it had been off, and installs nothing.
    pub refusing: Option<NodeId>,
}

impl Rollouts {
    pub fn new(world: &mut World) -> Self {
        Self {
            files: vec![ClusterFile::default()],
            agents: BTreeMap::new(),
            stores: world
                .ids()
                .into_iter()
                .map(|id| (id, Store::default()))
                .collect(),
            undone: BTreeSet::new(),
            // Shorter than the default, because a schedule lasts only seconds.
            isolation_timeout: world.env.lease_percent(50..200),
            refusing: None,
        }
    }

    /// Runs the cluster for a moment, and then lets each node act once.
    pub fn step(&mut self, world: &mut World) {
        world.run_for(POLL_INTERVAL);
        for id in world.ids() {
            let node = world.node(id);
            if node.process.is_none() {
                self.agents.remove(&id);
            } else if self
                .agents
                .get(&id)
                .is_none_or(|agent| agent.incarnation != node.host.incarnation)
            {
                self.agents
                    .insert(id, Agent::new(world, id, self.isolation_timeout));
            }
        }
        for id in world.ids() {
            if responds(world, id) {
                self.supervise(world, id);
                self.install(world, id);
            }
        }
        if let Some((number, _)) = self.confirmed(world).filter(|(_, file)| file.is_bad()) {
            world.env.fail(format!(
                "rollback: revision {number} is confirmed, although it leaves a VIP unserved"
            ));
        }
    }

    /// Acts as `hamesh config apply` on a random director, and returns the number that the revision
    /// would get.
    pub fn apply(&mut self, world: &mut World, change: Change, trial: Trial) -> Option<u64> {
        let author = world.env.pick(&world.env.directors.clone());
        let revisions = world
            .node(author)
            .raft()
            .filter(|_| responds(world, author))?
            .state
            .revisions
            .clone();
        if revisions.pending().is_some() {
            return None;
        }
        let file = ClusterFile {
            serial: self.files.len(),
            instance: world.random_instance(),
            change,
        };
        world.env.trace(author, || format!("applies {file:?}"));
        self.files.push(file);
        let mut directors = reachable_directors(world, author);
        directors.retain(|director| Some(*director) != self.refusing);
        for (_, agent) in self
            .agents
            .iter_mut()
            .filter(|(id, _)| directors.contains(id))
        {
            agent.reconciler.stage(file.text());
        }
        let (previous, digest, time) = (
            revisions.last_number(),
            digest_of(&file.text()),
            world.env.now,
        );
        let trial = Trial { directors, ..trial };
        let new = NewRevision {
            previous,
            local: None,
            digest,
            author: String::new(),
            time,
            trial,
        };
        world.submit_at(author, Command::StartTrial(Box::new(new)));
        Some(previous + 1)
    }

    /// Returns why the nodes have not all arrived at the last confirmed revision.
    pub fn find_problem(&self, world: &World) -> Option<String> {
        if let Some((revision, _)) = world.checks.committed.revisions.pending() {
            return Some(format!("revision {} is pending", revision.number));
        }
        let (number, file) = self.confirmed(world).unwrap_or_default();
        world.nodes.iter().find_map(|node| {
            let (id, stored) = (node.id(), node.host.stored_file);
            let running = self.agents.get(&id).filter(|agent| agent.job.is_none()).map(|agent| agent.running);
            let progress = self.stores[&id].progress;
            (running != Some(file) || stored != file || progress.installed != number || progress.undo.is_some()).then(
                || {
                    format!(
                        "{id} runs {running:?} and stores {stored:?} with {progress:?}, instead of revision {number}"
                    )
                },
            )
        })
    }

    /// Whether all directors have undone a revision for lack of a quorum, just as it was confirmed.
    /// According to the manual, the operator applies it again.
    pub fn has_lost_confirmed_text(&self, world: &World) -> bool {
        self.confirmed(world).is_some_and(|(number, file)| {
            self.undone.contains(&number)
                && world
                    .env
                    .directors
                    .iter()
                    .all(|id| world.node(*id).host.loaded_file() != file)
        })
    }

    /// The number and the file of the last confirmed revision.
    fn confirmed(&self, world: &World) -> Option<(u64, ClusterFile)> {
        let revisions = &world.checks.committed.revisions;
        let revision = revisions
            .iter()
            .rfind(|revision| revision.status == RevisionStatus::Confirmed)?;
        let file = self
            .files
            .iter()
            .rfind(|file| digest_of(&file.text()) == revision.digest)?;
        Some((revision.number, *file))
    }

    fn supervise(&mut self, world: &mut World, id: NodeId) {
        let leader = world
            .node(id)
            .raft()
            .filter(|raft| raft.leading().is_some());
        let reports = leader
            .and_then(|raft| raft.state.revisions.pending())
            .map(|(_, trial)| {
                let report = |director| {
                    self.agents
                        .get(&director)
                        .filter(|_| connects(world, id, director))?
                        .report(world)
                };
                let mut reports = Reports::default();
                for &director in &world.env.directors {
                    if trial.directors.contains(&director) {
                        reports
                            .directors
                            .insert(director.to_string(), report(director));
                    } else {
                        reports.others.extend(report(director));
                    }
                }
                self.add_faults(&mut reports);
                reports
            });
        if let Some(agent) = self.agents.get_mut(&id) {
            agent.supervise(world, reports.as_ref());
        }
    }

    /// Reports each director that runs a bad revision as in FAULT.
    ///
    /// Unlike the daemon, this omits the FAULT if no director outside the trial could serve.
    /// The omission tests that a revision also fails its trial when a VIP loses its holder.
    fn add_faults(&self, reports: &mut Reports) {
        if reports.others.is_empty() {
            return;
        }

        for (id, agent) in &self.agents {
            if agent.running.is_bad()
                && let Some(Some(report)) = reports.directors.get_mut(&id.to_string())
            {
                let instance = INSTANCES[agent.running.instance].to_owned();
                report.faults.insert(instance, "no interface".to_owned());
            }
        }
    }

    fn install(&mut self, world: &mut World, id: NodeId) {
        let (Some(agent), Some(store)) = (self.agents.get_mut(&id), self.stores.get_mut(&id))
        else {
            return;
        };
        if let Some(job) = &mut agent.job {
            if self.refusing == Some(id) {
                job.fail("a script is not allowed".to_owned());
            }
            return agent.continue_job(world, store, &self.files);
        }
        let reachable = world.ids_where(|node| connects(world, id, node.id()));
        let missing = agent.start_task(world, store, &reachable);
        if let Some(job) = agent
            .job
            .as_ref()
            .filter(|job| matches!(job.purpose, Purpose::Restore { .. }))
        {
            self.undone.insert(job.revision);
        }
        if let Some(revision) = missing {
            self.fetch(world, id, &revision);
        }
    }

    fn fetch(&mut self, world: &mut World, id: NodeId, revision: &Revision) {
        let replies = reachable_directors(world, id)
            .into_iter()
            .filter_map(|director| {
                let running = self.agents.get(&director)?.running.text();
                Some(RunningText::new(
                    self.stores[&director].progress,
                    &running,
                    revision.digest,
                ))
            });
        let replies = replies.collect();
        let Some(agent) = self.agents.get_mut(&id) else {
            return;
        };
        match agent.reconciler.receive(revision, replies) {
            Ok(()) => world.env.record(id, "rollout: text fetched"),
            Err(_) => agent.reconciler.give_up_waiting(revision.number),
        }
    }
}

fn responds(world: &World, id: NodeId) -> bool {
    let node = world.node(id);
    node.process.is_some() && world.env.now >= node.host.paused_until
}

fn connects(world: &World, from: NodeId, to: NodeId) -> bool {
    from == to
        || (responds(world, to)
            && !world.env.is_mesh_cut(from, to)
            && !world.env.is_mesh_cut(to, from))
}

fn reachable_directors(world: &World, from: NodeId) -> Vec<NodeId> {
    world
        .env
        .directors
        .iter()
        .copied()
        .filter(|director| connects(world, from, *director))
        .collect()
}
