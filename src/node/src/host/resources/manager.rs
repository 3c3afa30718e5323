//! Derives the goal of each instance's resources from the daemon's reports and the time.
//!
//! The end of a lease needs no report: the resources stop when its last known deadline passes.

use super::command::Completion;
use super::group::{Action, Goal, Group};
use hamesh_config::{Config, ResourceConfig, VipMode};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_model::InstanceName;
use hamesh_model::event::{Event, EventKind, LeaseEvent, Subject};
use hamesh_model::resource::{GetResources, PeerResources, Phase, Survey, SurveyReplies};
use hamesh_model::resource_status::{ResourceFailure, Statuses};
use std::collections::BTreeMap;

/// The token of an anycast group that is served without a lease, and so has no deadline.
const UNFENCED_TOKEN: u64 = 0;

/// The token of each lease whose resources are stopped for a move that may not follow.
pub(super) type Pauses = BTreeMap<InstanceName, u64>;

/// The resources of all local instances.
#[derive(Debug, Default)]
pub(super) struct Manager {
    groups: BTreeMap<InstanceName, Group>,
    /// For each group, the others that it [overlaps](Group::overlaps) with.
    overlapping: BTreeMap<InstanceName, Vec<InstanceName>>,
    /// The last reported goal of each instance. This includes instances without resources, because
    /// the daemon applies a reload before the supervisor does.
    reported: BTreeMap<InstanceName, Goal>,
    /// When all leases expire. `None` until the first renewal is reported.
    lease_end: Option<LeaseInstant>,
    pauses: Pauses,
    is_stopping: bool,
}

/// The inputs.
impl Manager {
    /// Puts `config` into effect. Removed resources are stopped with their old commands.
    ///
    /// `saved_token` returns the value of an instance's last [`Action::SaveToken`].
    pub fn configure(&mut self, config: &Config, saved_token: impl Fn(&str) -> Option<u64>) {
        for name in config.instances.keys() {
            let instance = config.local_instance(name);
            let has_resources = instance.is_some_and(|it| !it.resources.is_empty());
            if has_resources && !self.groups.contains_key(name) {
                let group = Group::new(saved_token(name));
                self.groups.insert(name.clone(), group);
            }
        }

        for (name, group) in &mut self.groups {
            let instance = config.local_instance(name);
            let resources = instance.map(|it| it.resources.clone());
            let is_exclusive = instance.is_none_or(|it| it.mode != VipMode::Anycast);
            group.configure(resources.unwrap_or_default(), is_exclusive);
        }

        self.overlapping.clear();
        for (name, group) in &self.groups {
            let others = self
                .groups
                .iter()
                .filter(|(other_name, other)| *other_name != name && group.overlaps(other))
                .map(|(other_name, _)| other_name.clone());
            self.overlapping.insert(name.clone(), others.collect());
        }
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

    /// Stops the resources of those `instances` that this node holds, until [`Self::resume`].
    pub fn pause(&mut self, instances: &[InstanceName]) -> Pauses {
        let mut pauses = Pauses::new();
        for name in instances {
            if let Some(Goal::Run(token)) = self.reported.get(name) {
                pauses.insert(name.clone(), *token);
            }
        }

        self.pauses.extend(pauses.clone());
        pauses
    }

    /// Ends the `pauses` that [`Self::pause`] has returned.
    pub fn resume(&mut self, pauses: &Pauses) {
        self.pauses
            .retain(|name, token| pauses.get(name) != Some(token));
    }

    /// Forgets the failures of `instances`, because an operator moves them to this node.
    pub fn clear_failures(&mut self, instances: &[InstanceName]) {
        for name in instances {
            if let Some(group) = self.groups.get_mut(name) {
                group.clear_failures();
            }
        }
    }

    /// Records the result of the running command of `instance`.
    pub fn finish(&mut self, now: LeaseInstant, instance: &str, completion: Completion) {
        if let Some(group) = self.groups.get_mut(instance) {
            group.finish(now, completion);
        }
    }

    /// Records the replies to a survey in the status of `instance`.
    pub fn on_replies(
        &mut self,
        now: LeaseInstant,
        instance: &str,
        survey: &Survey,
        replies: &SurveyReplies,
    ) {
        if let Some(group) = self.groups.get_mut(instance) {
            group.on_replies(now, survey, replies);
        }
    }

    /// Schedules the check that another director's `query` needs. See [`Self::reply`].
    pub fn on_query(&mut self, query: &GetResources) {
        if let Some(group) = self.groups.get_mut(&query.instance)
            && let Some(resource) = &query.check
        {
            group.request_check(resource);
        }
    }
}

/// The decisions and the queries. The latter are valid after [`Self::poll`].
impl Manager {
    /// Returns the actions to perform in order. Call this after each input, and at
    /// [`Self::next_deadline`].
    pub fn poll(&mut self, now: LeaseInstant) -> Vec<(InstanceName, Action)> {
        let mut actions = Vec::new();

        // The decisions of a group depend on the goals of all others.
        let goals: Vec<_> = self.groups.keys().map(|it| self.goal(now, it)).collect();
        for ((name, group), goal) in self.groups.iter_mut().zip(goals) {
            let mut own_actions = Vec::new();
            group.set_goal(now, goal, &mut own_actions);
            actions.extend(own_actions.into_iter().map(|action| (name.clone(), action)));
        }

        // A decision of one group can unblock an earlier one, so each is polled twice.
        let names: Vec<_> = self.groups.keys().cloned().collect();
        for name in names.iter().chain(&names) {
            let own_actions = self.poll_group(now, name);
            actions.extend(own_actions.into_iter().map(|action| (name.clone(), action)));
        }

        self.groups.retain(|_, group| !group.is_empty());
        actions
    }

    /// Polls the group `name`, which is taken out meanwhile so that it can read the other groups.
    fn poll_group(&mut self, now: LeaseInstant, name: &str) -> Vec<Action> {
        let mut actions = Vec::new();
        if let Some((name, mut group)) = self.groups.remove_entry(name) {
            let overlapping = self.overlapping.get(&name).into_iter().flatten();
            let others: Vec<_> = overlapping.filter_map(|it| self.groups.get(it)).collect();
            group.poll(now, &others, &mut actions);
            self.groups.insert(name, group);
        }

        actions
    }

    fn goal(&self, now: LeaseInstant, instance: &str) -> Goal {
        let reported = self.reported.get(instance).copied();
        match (reported.unwrap_or(Goal::Undecided), self.lease_end) {
            (Goal::Run(token), _)
                if self.is_stopping || self.pauses.get(instance) == Some(&token) =>
            {
                Goal::HandOver(token)
            }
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

        let deadlines = self.groups.values().filter_map(|it| it.next_deadline(now));
        deadlines.chain(lease_end).reduce(LeaseInstant::earlier)
    }

    /// Whether any instance has resources.
    pub fn is_in_use(&self) -> bool {
        !self.groups.is_empty()
    }

    /// The configured resources of `instance`.
    pub fn configured(&self, instance: &str) -> &[ResourceConfig] {
        self.groups.get(instance).map_or(&[], Group::configured)
    }

    /// The reply to another director's `query`, or `None` while its check is outstanding.
    pub fn reply(&self, query: &GetResources) -> Option<PeerResources> {
        let Some(group) = self.groups.get(&query.instance) else {
            return Some(PeerResources {
                may_run: false,
                check: None,
                // There is nothing to start.
                phase: Phase::Running,
                may_extend_stop: false,
            });
        };

        let resource = query.check.as_deref();
        if resource.is_some_and(|name| group.is_checking(name)) {
            return None;
        }

        Some(PeerResources {
            may_run: group.may_run(self.groups.values()),
            check: resource.and_then(|name| group.check_result(name)),
            phase: group.phase(),
            may_extend_stop: self.groups.values().any(|it| it.may_extend_stop_of(group)),
        })
    }

    /// Whether [`Group::has_finished_stops`] holds for all groups.
    pub fn has_finished_stops(&self) -> bool {
        self.groups.values().all(Group::has_finished_stops)
    }

    /// Whether any resource waits for another attempt to stop it.
    pub fn has_failed_stop(&self) -> bool {
        self.groups.values().any(Group::has_failed_stop)
    }

    /// Whether the paused resources have stopped, or else the failure. `None` until that is known.
    pub fn pause_result(&self, pauses: &Pauses) -> Option<Result<(), ResourceFailure>> {
        let mut groups = pauses.keys().filter_map(|name| self.groups.get(name));
        if let Some(failure) = groups.clone().find_map(Group::stop_failure) {
            return Some(Err(failure));
        }

        groups.all(Group::has_finished_stops).then_some(Ok(()))
    }

    pub fn statuses(&self, now: LeaseInstant) -> Statuses {
        let groups = self.groups.iter();
        groups
            .map(|(name, group)| (name.clone(), group.status(now)))
            .collect()
    }
}
