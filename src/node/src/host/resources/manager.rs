//! Derives the goal of each instance's resources from the daemon's reports and the time.
//!
//! The end of a lease needs no report: the resources stop when its last known deadline passes.

use super::group::{Action, Goal, Group, Outcome};
use super::status::Statuses;
use hamesh_config::Config;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_model::InstanceName;
use hamesh_model::event::{Event, EventKind, LeaseEvent, Subject};
use std::collections::BTreeMap;

/// The token of an anycast group that is served without a lease, and so has no deadline.
const UNFENCED_TOKEN: u64 = 0;

/// The resources of all local instances.
#[derive(Debug, Default)]
pub(super) struct Manager {
    groups: BTreeMap<InstanceName, Group>,
    /// The last reported goal of each instance. This includes instances without resources, because
    /// the daemon applies a reload before the supervisor does.
    reported: BTreeMap<InstanceName, Goal>,
    /// When all leases expire. `None` until the first renewal is reported.
    lease_end: Option<LeaseInstant>,
    is_stopping: bool,
}

impl Manager {
    /// Puts `config` into effect. Removed resources are stopped with their old commands.
    pub fn configure(&mut self, config: &Config) {
        let resources_of = |name: &str| match config.local_instance(name) {
            Some(instance) => instance.resources.clone(),
            None => Vec::new(),
        };

        for (name, group) in &mut self.groups {
            group.reconfigure(resources_of(name));
        }
        for name in config.instances.keys() {
            let resources = resources_of(name);
            if !resources.is_empty() && !self.groups.contains_key(name) {
                self.groups.insert(name.clone(), Group::new(resources));
            }
        }
    }

    /// Whether any instance has resources.
    pub fn is_in_use(&self) -> bool {
        !self.groups.is_empty()
    }

    pub fn on_lease_event(&mut self, event: &LeaseEvent) {
        match event {
            LeaseEvent::Acquired(subject, token) => self.report(subject, Goal::Run(*token)),
            LeaseEvent::HandingOver(subject, token) => self.report(subject, Goal::HandOver(*token)),
            LeaseEvent::Released(subject) => self.report(subject, Goal::Stop),
            LeaseEvent::Renewed(deadline) => self.lease_end = Some(*deadline),
            // A release of each group follows, except for those that are served without a lease.
            LeaseEvent::ReleasedAll => self.lease_end = Some(LeaseInstant::default()),
        }
    }

    fn report(&mut self, subject: &Subject, goal: Goal) {
        if let Subject::Instance(name) = subject {
            self.reported.insert(name.clone(), goal);
        }
    }

    /// Stops the resources of an instance whose first state is not MASTER: it has resumed no lease.
    pub fn on_event(&mut self, event: &Event) {
        let is_standby = event.kind.is_transition() && event.kind != EventKind::Master;
        if is_standby && let Subject::Instance(name) = &event.subject {
            self.reported.entry(name.clone()).or_insert(Goal::Stop);
        }
    }

    /// Stops the resources of the instances that a dead daemon has served.
    pub fn on_demotion(&mut self, event: &Event) {
        self.report(&event.subject, Goal::Stop);
    }

    /// Stops all resources permanently, because the node stops.
    pub fn stop(&mut self) {
        self.is_stopping = true;
    }

    /// Records the outcome of the running command of `instance`.
    pub fn finish(&mut self, now: LeaseInstant, instance: &str, outcome: Outcome) {
        if let Some(group) = self.groups.get_mut(instance) {
            group.finish(now, outcome);
        }
    }

    /// Returns the actions to perform in order. Call this after each input, and at
    /// [`Self::next_deadline`].
    pub fn poll(&mut self, now: LeaseInstant) -> Vec<(InstanceName, Action)> {
        let goals: Vec<_> = self
            .groups
            .keys()
            .map(|name| self.goal(now, name))
            .collect();

        let mut actions = Vec::new();
        for ((name, group), goal) in self.groups.iter_mut().zip(goals) {
            let cancellation = group.set_goal(now, goal);
            let command = group.poll(now);
            for action in cancellation.into_iter().chain(command) {
                actions.push((name.clone(), action));
            }
        }

        self.groups.retain(|_, group| !group.is_empty());
        actions
    }

    fn goal(&self, now: LeaseInstant, instance: &str) -> Goal {
        let reported = self.reported.get(instance).copied();
        match (reported.unwrap_or(Goal::Undecided), self.lease_end) {
            (Goal::Run(token), _) if self.is_stopping => Goal::HandOver(token),
            (goal @ Goal::Run(UNFENCED_TOKEN), _) => goal,
            // A resumed lease can be reported before its first renewal.
            (Goal::Run(_), None) => Goal::Undecided,
            (Goal::Run(_), Some(end)) if now.reached(end) => Goal::Stop,
            (goal, _) => goal,
        }
    }

    pub fn next_deadline(&self, now: LeaseInstant) -> Option<LeaseInstant> {
        let is_running = |name: &InstanceName| self.goal(now, name).is_run();
        let lease_end = self
            .lease_end
            .filter(|end| !now.reached(*end) && self.groups.keys().any(is_running));

        let deadlines = self.groups.values().filter_map(Group::next_deadline);
        deadlines.chain(lease_end).reduce(LeaseInstant::earlier)
    }

    /// Whether [`Group::has_finished_stops`] holds for all groups. Valid after [`Self::poll`].
    pub fn has_finished_stops(&self) -> bool {
        self.groups.values().all(Group::has_finished_stops)
    }

    pub fn statuses(&self) -> Statuses {
        let groups = self.groups.iter();
        groups
            .map(|(name, group)| (name.clone(), group.status()))
            .collect()
    }
}
