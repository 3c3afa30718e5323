//! Decides which command runs next for the resources of one instance.
//!
//! As in a Pacemaker group, each resource depends on those before it. A group runs one command at a
//! time. It first stops, in reverse order, the resources that must not run, and gets no further
//! than a failed stop. The holder then starts the others in order. Holder and standby check all of
//! them periodically.

use super::barrier::StartBarrier;
use super::command::{Completion, ErrorClass, Invocation, Operation};
use super::resource::{Consequence, Resource, YIELDING_PRIORITY};
use hamesh_config::ResourceConfig;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_model::resource::{CheckResult, Phase, Survey, SurveyReplies};
use hamesh_model::resource_status::{GroupStatus, ResourceFailure, ResourceProblem, ResourceState};
use std::cmp::Reverse;
use std::time::Duration;

/// The state in which the resources of a group should be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Goal {
    /// It is not known yet whether this node holds the VIP, so no command may run.
    Undecided,
    /// This node holds the VIP under this fencing token.
    Run(u64),
    /// This node is handing over the lease with this token, and waits for the resources to stop.
    HandOver(u64),
    /// This node does not hold the VIP.
    Stop,
}

impl Goal {
    /// Whether the resources should run.
    pub fn is_run(self) -> bool {
        matches!(self, Self::Run(_))
    }
}

/// A request of a [`Group`] to its caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Run the command, and then call [`Group::finish`].
    Run(Box<Invocation>),
    /// Kill the running command, and discard its result.
    Cancel,
    /// Replace the token that units and the next supervisor read.
    SaveToken(Option<u64>),
}

/// The place of a resource in its group.
#[derive(Clone, Copy, Debug)]
enum Place {
    Listed(usize),
    Leftover(usize),
}

/// A command for one resource.
#[derive(Clone, Copy, Debug)]
struct Step {
    place: Place,
    operation: Operation,
}

/// The resources of one instance.
#[derive(Debug)]
pub(super) struct Group {
    goal: Goal,
    /// The token of the last lease, until the resources have stopped after it.
    token: Option<u64>,
    /// False for an anycast VIP, whose resources run on several directors.
    is_exclusive: bool,
    configured: Vec<ResourceConfig>,
    /// The resources in effect. They follow `configured` once the changed ones have stopped.
    listed: Vec<Resource>,
    /// The removed resources that have failed to stop. They delay no other.
    leftovers: Vec<Resource>,
    /// The old definitions of changed resources that failed to stop. They are reported until the
    /// next reload, and not retried.
    abandoned: Vec<ResourceFailure>,
    running: Option<Step>,
    /// The first of the listed resources that restart although they work. A failed stop ends this.
    restart_from: Option<usize>,
    /// The first listed resource that another group of this node is about to stop for a repair.
    shared_repair: Option<usize>,
    /// The stop timeouts of the groups that share a resource with this one.
    shared_stop_limit: Duration,
    /// Exists while this node holds an exclusive VIP.
    barrier: Option<StartBarrier>,
}

/// The inputs.
impl Group {
    /// Creates a group without resources. `token` is that of the last [`Action::SaveToken`].
    pub fn new(token: Option<u64>) -> Self {
        Self {
            goal: Goal::Undecided,
            token,
            is_exclusive: true,
            configured: Vec::new(),
            listed: Vec::new(),
            leftovers: Vec::new(),
            abandoned: Vec::new(),
            running: None,
            restart_from: None,
            shared_repair: None,
            shared_stop_limit: Duration::ZERO,
            barrier: None,
        }
    }

    /// Follows the start or a reload. A reload also clears the failures.
    pub fn configure(&mut self, configured: Vec<ResourceConfig>, is_exclusive: bool) {
        self.configured = configured;
        self.is_exclusive = is_exclusive;
        self.abandoned.clear();

        let resources = self.listed.iter_mut().chain(&mut self.leftovers);
        for (resource, config) in resources.zip(&self.configured) {
            if resource.is_defined_by(config) {
                resource.config.clone_from(config);
            }
        }

        self.clear_failures();
        if let Some(barrier) = &mut self.barrier {
            barrier.clear_failures();
        }

        if self.has_no_resources() {
            self.adopt_configured();
        }
    }

    /// Forgets the failures of all resources.
    pub fn clear_failures(&mut self) {
        for resource in self.resources_mut() {
            resource.clear_failures();
        }
    }

    pub fn set_goal(&mut self, now: LeaseInstant, goal: Goal, actions: &mut Vec<Action>) {
        let previous = std::mem::replace(&mut self.goal, goal);
        if goal == previous {
            return;
        }

        // A previous supervisor may have left them running, starting or stopping.
        let was_holder = self.token.is_some() && (previous == Goal::Undecided || previous.is_run());
        if was_holder && !goal.is_run() {
            for resource in self.resources_mut().filter(|it| it.awaits_inspection()) {
                resource.state = ResourceState::Failed;
            }
        }
        if !previous.is_run() && !goal.is_run() {
            return;
        }

        self.cancel(actions);
        for resource in self.resources_mut() {
            resource.change_role(now, goal.is_run());
        }

        self.barrier = (goal.is_run() && self.is_exclusive).then(|| StartBarrier::new(now));
        if let Goal::Run(token) = goal
            && self.token != Some(token)
        {
            // A resource that still runs under an older token has to receive the new one.
            self.restart_from = self.token.map(|_| 0);
            self.token = Some(token);
            actions.push(Action::SaveToken(self.token));
        }
    }

    /// Cancels the running command, unless it is a stop.
    fn cancel(&mut self, actions: &mut Vec<Action>) {
        let Some(step) = self.running.take_if(|it| it.operation != Operation::Stop) else {
            return;
        };

        if step.operation == Operation::Start {
            self.resource_mut(step.place).state = ResourceState::Failed;
        }
        actions.push(Action::Cancel);
    }

    /// Records the result of the running command.
    pub fn finish(&mut self, now: LeaseInstant, completion: Completion) {
        let Some(Step { place, operation }) = self.running.take() else {
            return;
        };

        let Place::Listed(index) = place else {
            // A removed resource is no reason to yield the VIP, and no other depends on it.
            let is_holder = false;
            self.resource_mut(place)
                .finish(now, operation, completion, is_holder);
            return;
        };

        let is_holder = self.goal.is_run();
        match self.listed[index].finish(now, operation, completion, is_holder) {
            Consequence::None => {}
            Consequence::Restart => self.restart_from = Some(index + 1),
            Consequence::Inspect => {
                for later in self.resources_mut().skip(index + 1) {
                    if later.state == ResourceState::Stopped {
                        later.reset(now, ResourceState::Unknown);
                    }
                }
            }
        }
    }

    /// Records the replies to one of the surveys in the [status](Self::status).
    pub fn on_replies(&mut self, now: LeaseInstant, survey: &Survey, replies: &SurveyReplies) {
        let stop_limit = self.stop_limit();
        if let Some(barrier) = &mut self.barrier {
            barrier.on_replies(now, survey, replies, stop_limit);
        }
        for resource in self.resources_mut() {
            resource.on_replies(now, survey, replies);
        }
    }

    /// Checks the resource `name` before all others, for another director.
    ///
    /// A check that has failed is not repeated, because it may be calling a throttled API.
    pub fn request_check(&mut self, name: &str) {
        if let Some(index) = self.find_checked(name)
            && self.listed[index].check_error().is_none()
        {
            self.listed[index].is_check_requested = true;
            self.listed[index].due = LeaseInstant::default();
        }
    }
}

/// The decisions.
impl Group {
    /// Adds the actions that are due. `others` must include each group of this node that
    /// [overlaps](Self::overlaps) with this one.
    pub fn poll(&mut self, now: LeaseInstant, others: &[&Self], actions: &mut Vec<Action>) {
        for resource in self.resources_mut() {
            resource.expire_failures(now);
        }
        self.observe(others);
        if self.running.is_some() || self.goal == Goal::Undecided {
            return;
        }

        self.update_sharing(now, others);
        self.end_restart(now);
        if self.has_stopped_changed() {
            self.adopt_configured();
        }
        self.update_sharing(now, others);

        let is_idle = self.goal == Goal::Stop || self.configured.is_empty();
        if is_idle && self.token.is_some() && self.last_unwanted().is_none() {
            self.token = None;
            actions.push(Action::SaveToken(None));
        }

        let Some(step) = self.next_stop(now).or_else(|| self.next_due(now)) else {
            return;
        };
        let resource = self.resource(step.place);
        let is_blocking = |other: &&Self| {
            other.is_busy(&resource.config)
                || (step.operation == Operation::Stop && other.has_dependant(&resource.config))
        };
        if others.iter().any(is_blocking) {
            return;
        }

        actions.push(Action::Run(Box::new(Invocation {
            resource: resource.config.clone(),
            operation: step.operation,
            token: self.token,
            description: resource.description,
        })));
        self.running = Some(step);
    }

    /// Records how the `others` affect this group through the resources that they share with it.
    fn observe(&mut self, others: &[&Self]) {
        let is_repaired = |resource: &Resource| {
            let mut others = others.iter();
            others.any(|other| other.is_repairing(&resource.config))
        };
        self.shared_repair = self.listed.iter().position(is_repaired);

        let shares_resource = |other: &&&Self| {
            let mut own = self.configured.iter();
            own.any(|own| other.configured.iter().any(|it| it.is_same_as(own)))
        };
        let sharing = others.iter().filter(shares_resource);
        let limits = sharing.map(|other| other.own_stop_limit());
        self.shared_stop_limit = limits.fold(Duration::ZERO, Duration::saturating_add);
    }

    /// The number of resources, from the first, that a reload has left unchanged.
    fn unchanged_count(&self) -> usize {
        let pairs = self.listed.iter().zip(&self.configured);
        pairs
            .take_while(|(resource, config)| resource.is_defined_by(config))
            .count()
    }

    /// The number of resources, from the first, that may keep running.
    fn kept_count(&self) -> usize {
        if !self.goal.is_run() {
            return 0;
        }

        let is_down =
            |resource: &Resource| resource.needs_stop || resource.state == ResourceState::Stopped;
        let first_down = self.listed.iter().position(is_down);
        let limits = [first_down, self.restart_from, self.shared_repair]
            .into_iter()
            .flatten();
        limits.fold(self.unchanged_count(), usize::min)
    }

    /// The index of the last resource that must not run, and is not known to be stopped.
    fn last_unwanted(&self) -> Option<usize> {
        let may_run = |resource: &Resource| resource.is_active() || resource.awaits_inspection();
        let last = self.listed.iter().rposition(may_run)?;
        (last >= self.kept_count()).then_some(last)
    }

    /// Whether each resource that must not run has stopped, or waits behind a failed stop.
    pub fn has_finished_stops(&self) -> bool {
        let has_failed = |index: usize| self.listed[index].failed_stop.is_some();
        self.goal == Goal::Undecided || self.last_unwanted().is_none_or(has_failed)
    }

    /// Skips the stop of each resource that one of the `others` uses, and takes back the resources
    /// that this group needs again or that no other group uses any longer.
    fn update_sharing(&mut self, now: LeaseInstant, others: &[&Self]) {
        let is_used = |resource: &Resource| others.iter().any(|it| it.uses(&resource.config));
        let is_holder = self.goal.is_run();

        let kept = self.kept_count();
        for (index, resource) in self.resources_mut().enumerate() {
            if resource.state == ResourceState::Shared && (index < kept || !is_used(resource)) {
                resource.reset(now, ResourceState::Unknown);
            } else if !is_holder && !resource.is_active() && is_used(resource) {
                resource.reset(now, ResourceState::Shared);
            }
        }

        // A resource is given up only in its turn, because those after it still depend on it.
        while let Some(index) = self.last_unwanted() {
            let resource = &mut self.listed[index];
            let is_repair = is_holder && resource.needs_stop;
            if is_repair || !is_used(resource) {
                break;
            }
            resource.reset(now, ResourceState::Shared);
        }
    }

    /// Ends a restart whose stops are over. If a resource has failed to stop but may now keep
    /// running, as after an abandoned move, an inspection decides its state.
    fn end_restart(&mut self, now: LeaseInstant) {
        if self.has_finished_stops() {
            self.restart_from = None;
        }

        let kept = self.kept_count();
        for resource in &mut self.listed[..kept] {
            if resource.failed_stop.is_some() {
                resource.reset(now, ResourceState::Unknown);
            }
        }
    }

    /// Whether the resources in effect can be replaced by the configured ones.
    ///
    /// The failed stop of a changed or removed resource is no obstacle, because the change may be
    /// the operator's remedy for it.
    fn has_stopped_changed(&self) -> bool {
        let unchanged = self.unchanged_count();
        if unchanged == self.listed.len() && unchanged == self.configured.len() {
            return false;
        }

        let Some(index) = self.last_unwanted().filter(|index| *index >= unchanged) else {
            return true;
        };
        let resource = &self.listed[index];
        let is_configured = self.configured.iter().any(|it| resource.is_defined_by(it));
        resource.failed_stop.is_some() && !is_configured
    }

    /// Puts the configured resources into effect.
    fn adopt_configured(&mut self) {
        let unchanged = self.unchanged_count();
        let mut replaced = self.listed.split_off(unchanged);
        replaced.append(&mut self.leftovers);
        let added = self.configured[unchanged..].iter().cloned();
        self.listed.extend(added.map(Resource::new));

        // A late stop of a changed resource could stop its successor, and so is not retried.
        let is_configured = |name: &str| self.configured.iter().any(|config| config.name == name);
        replaced.retain(|it| it.is_active() && it.has_run);
        let changed = replaced.extract_if(.., |it| is_configured(&it.config.name));
        self.abandoned
            .extend(changed.filter_map(|it| it.stop_failure()));

        self.leftovers = replaced;
    }

    /// Selects the last resource that must not run, unless it waits for a retry.
    fn next_stop(&mut self, now: LeaseInstant) -> Option<Step> {
        let last_leftover = self.leftovers.iter().rposition(Resource::is_active);
        self.leftovers
            .truncate(last_leftover.map_or(0, |index| index + 1));

        let candidates = [
            self.last_unwanted().map(Place::Listed),
            last_leftover.map(Place::Leftover),
        ];
        let place = candidates.into_iter().flatten().find(|place| {
            let failed_stop = self.resource(*place).failed_stop.as_ref();
            failed_stop.is_none_or(|stop| now.reached(stop.retry_at))
        })?;

        let resource = self.resource(place);
        let precedes_retry = resource
            .failed_stop
            .as_ref()
            .is_some_and(|it| !it.is_inspected);
        let operation = if resource.is_active() && !precedes_retry {
            Operation::Stop
        } else {
            Operation::Inspect
        };
        Some(Step { place, operation })
    }

    /// Selects the start or check that has been due for longest.
    fn next_due(&self, now: LeaseInstant) -> Option<Step> {
        let steps = (0..self.unchanged_count()).filter_map(|index| {
            let operation = match self.check_operation(index) {
                Some(Operation::Check) if self.may_repeat_start(now, index) => Operation::Start,
                Some(check) => check,
                None if self.may_start(now, index) => Operation::Start,
                None => return None,
            };
            let place = Place::Listed(index);
            Some(Step { place, operation })
        });

        let due = |step: &Step| self.resource(step.place).due;
        steps
            .filter(|step| now.reached(due(step)))
            .min_by_key(|step| Reverse(now.since(due(step))))
    }

    /// The kind of check that the resource at `index` receives in its state, if any.
    fn check_operation(&self, index: usize) -> Option<Operation> {
        let resource = &self.listed[index];
        match (self.goal, resource.state) {
            (Goal::Run(_), ResourceState::Started) if index < self.kept_count() => {
                Some(Operation::Check)
            }
            (Goal::Run(_), ResourceState::Unknown) if resource.awaits_inspection() => {
                Some(Operation::Inspect)
            }
            (Goal::Stop, ResourceState::Unknown | ResourceState::Stopped) => {
                Some(Operation::Inspect)
            }
            _ => None,
        }
    }

    /// Whether the resource at `index` is the next one to start, and nothing delays that.
    fn may_start(&self, now: LeaseInstant, index: usize) -> bool {
        let is_started = |resource: &Resource| resource.state == ResourceState::Started;
        let resource = &self.listed[index];
        let is_next = !is_started(resource) && self.listed[..index].iter().all(is_started);

        self.goal.is_run()
            && is_next
            && index <= self.kept_count()
            && self.shared_repair != Some(index)
            && !resource.needs_stop
            && !resource.is_comparing()
            && self.is_barrier_open(now)
    }

    fn may_repeat_start(&self, now: LeaseInstant, index: usize) -> bool {
        self.listed[index].needs_repeated_start && self.is_barrier_open(now)
    }

    fn is_barrier_open(&self, now: LeaseInstant) -> bool {
        let barrier = self.barrier.as_ref();
        barrier.is_none_or(|barrier| barrier.is_open(now, self.stop_limit()))
    }

    /// When [`Self::poll`] must next be called. Valid after a poll.
    pub fn next_deadline(&self, now: LeaseInstant) -> Option<LeaseInstant> {
        let mut timers: Vec<_> = self.resources().flat_map(Resource::timers).collect();
        if let Some(barrier) = &self.barrier {
            timers.extend(barrier.timers(self.stop_limit()));
        }

        // A command that is overdue waits for an input.
        timers.retain(|timer| !now.reached(*timer));
        timers.into_iter().reduce(LeaseInstant::earlier)
    }
}

/// Access to the listed resources and the leftovers alike.
impl Group {
    fn resources(&self) -> impl Iterator<Item = &Resource> {
        self.listed.iter().chain(&self.leftovers)
    }

    fn resources_mut(&mut self) -> impl Iterator<Item = &mut Resource> {
        self.listed.iter_mut().chain(&mut self.leftovers)
    }

    fn has_no_resources(&self) -> bool {
        self.listed.is_empty() && self.leftovers.is_empty()
    }

    fn resource(&self, place: Place) -> &Resource {
        match place {
            Place::Listed(index) => &self.listed[index],
            Place::Leftover(index) => &self.leftovers[index],
        }
    }

    fn resource_mut(&mut self, place: Place) -> &mut Resource {
        match place {
            Place::Listed(index) => &mut self.listed[index],
            Place::Leftover(index) => &mut self.leftovers[index],
        }
    }
}

/// Queries.
impl Group {
    /// Whether both groups may have a resource in common before the next [`Self::configure`].
    pub fn overlaps(&self, other: &Self) -> bool {
        self.definitions()
            .any(|own| other.definitions().any(|it| it.is_same_as(own)))
    }

    pub fn configured(&self) -> &[ResourceConfig] {
        &self.configured
    }

    /// The state that an operator's move waits for.
    pub fn phase(&self) -> Phase {
        let is_holder = self.goal.is_run();
        for resource in &self.listed {
            if let Some(problem) = resource.failure_problem(is_holder)
                && let Some(failure) = problem.repeated_failure()
            {
                return Phase::Failing(failure.to_string());
            }
        }

        let kept = &self.listed[..self.kept_count()];
        let are_started = kept.len() == self.configured.len()
            && kept.iter().all(|it| it.state == ResourceState::Started);
        match self.goal {
            Goal::Run(_) if are_started => Phase::Running,
            Goal::Run(_) => Phase::Starting,
            Goal::HandOver(_) => Phase::HandingOver,
            Goal::Undecided | Goal::Stop => Phase::Standby,
        }
    }

    /// The configured resources, and those in effect.
    fn definitions(&self) -> impl Iterator<Item = &ResourceConfig> {
        let in_effect = self.resources().map(|resource| &resource.config);
        self.configured.iter().chain(in_effect)
    }

    /// Whether this group needs `config` to run, or has yet to stop it.
    fn uses(&self, config: &ResourceConfig) -> bool {
        let is_needed = matches!(self.goal, Goal::Run(_) | Goal::Undecided)
            && self.configured.iter().any(|own| own.is_same_as(config));
        is_needed || self.has_active(config)
    }

    fn has_active(&self, config: &ResourceConfig) -> bool {
        let mut active = self.resources().filter(|it| it.is_active());
        active.any(|own| own.config.is_same_as(config))
    }

    fn is_repairing(&self, config: &ResourceConfig) -> bool {
        let mut failed = self.listed.iter().filter(|it| it.needs_stop);
        self.goal.is_run() && failed.any(|own| own.config.is_same_as(config))
    }

    /// Whether a resource after `config` may run.
    fn has_dependant(&self, config: &ResourceConfig) -> bool {
        let listed = self.listed.iter();
        let from_shared = listed.skip_while(|own| !own.config.is_same_as(config));
        from_shared.skip(1).any(Resource::is_active)
    }

    /// Whether this group is running a command for `config`.
    fn is_busy(&self, config: &ResourceConfig) -> bool {
        self.running
            .is_some_and(|step| self.resource(step.place).config.is_same_as(config))
    }

    /// Whether a new holder must wait for this node. `groups` are all groups of this node.
    pub fn may_run<'a>(&self, groups: impl Iterator<Item = &'a Self>) -> bool {
        let may_run_own = match self.goal {
            Goal::Undecided | Goal::Run(_) => self.token.is_some(),
            Goal::HandOver(_) | Goal::Stop => self.last_unwanted().is_some(),
        };

        // A shared resource may be left to a group that is stopping it.
        let mut stopping = groups.filter(|group| !group.goal.is_run());
        let is_stopping_shared =
            stopping.any(|group| self.configured.iter().any(|own| group.has_active(own)));

        may_run_own || is_stopping_shared
    }

    /// Whether a command is working towards the stop of the resources, of which one may extend its
    /// timeout. This includes the stops after that one, which it has delayed.
    fn may_extend_stop(&self) -> bool {
        self.running.is_some()
            && !self.has_finished_stops()
            && self.listed.iter().any(Resource::may_extend_stop)
    }

    /// Whether this group may extend the stop of a resource of `group`, which may be itself.
    pub fn may_extend_stop_of(&self, group: &Self) -> bool {
        !self.goal.is_run()
            && self.may_extend_stop()
            && group.definitions().any(|config| self.has_active(config))
    }

    /// The index of the resource `name`, if it is checked in its current state.
    fn find_checked(&self, name: &str) -> Option<usize> {
        let index = self.listed.iter().position(|it| it.config.name == name)?;
        self.check_operation(index).map(|_| index)
    }

    /// Whether a check that [`Self::request_check`] has scheduled is outstanding.
    pub fn is_checking(&self, name: &str) -> bool {
        self.find_checked(name)
            .is_some_and(|index| self.listed[index].is_check_requested)
    }

    /// The result of the recent checks of the resource `name`.
    pub fn check_result(&self, name: &str) -> Option<CheckResult> {
        let resource = &self.listed[self.find_checked(name)?];
        Some(resource.recent_result())
    }

    /// The failed stop behind which the resources that must not run are waiting.
    pub fn stop_failure(&self) -> Option<ResourceFailure> {
        self.listed[self.last_unwanted()?].stop_failure()
    }

    /// Whether any resource waits for another attempt to stop it.
    pub fn has_failed_stop(&self) -> bool {
        self.resources().any(|it| it.failed_stop.is_some())
    }

    /// The sum of the stop timeouts. A shared resource also waits for those of its other groups.
    pub fn stop_limit(&self) -> Duration {
        self.own_stop_limit().saturating_add(self.shared_stop_limit)
    }

    fn own_stop_limit(&self) -> Duration {
        let resources = self.listed.iter();
        let limits = resources.map(|resource| resource.time_limit(Operation::Stop));
        limits.fold(Duration::ZERO, Duration::saturating_add)
    }

    /// Whether a reload has removed all resources, and they have stopped.
    pub fn is_empty(&self) -> bool {
        self.configured.is_empty() && (self.has_no_resources() || self.goal == Goal::Undecided)
    }

    /// The highest priority for the lease, if the resources would probably fail on this node.
    fn priority_limit(&self, now: LeaseInstant) -> Option<u8> {
        let has_check_error = |(index, resource): (usize, &Resource)| match resource.check_error() {
            Some(ErrorClass::Soft) => true,
            // The missing files may be on a file system that an earlier resource mounts.
            Some(ErrorClass::Hard) => index == 0,
            None => false,
        };

        let listed = &self.listed;
        if self.goal == Goal::Stop && listed.iter().enumerate().any(has_check_error) {
            return Some(YIELDING_PRIORITY);
        }

        listed.iter().filter_map(|it| it.priority_limit(now)).min()
    }

    fn problems(&self, now: LeaseInstant) -> Vec<ResourceProblem> {
        let abandoned = self.abandoned.iter().cloned();
        let mut problems: Vec<_> = abandoned.map(ResourceProblem::Abandoned).collect();
        for (index, resource) in self.resources().enumerate() {
            let is_listed = index < self.listed.len();
            let has_other_holder = is_listed && self.is_exclusive && self.goal == Goal::Stop;
            match resource.stop_failure() {
                Some(failure) if has_other_holder => {
                    problems.push(ResourceProblem::NotStopped(failure));
                }
                Some(_) | None => {
                    problems.extend(resource.problems(is_listed && self.goal.is_run()));
                }
            }
        }

        if self.is_exclusive
            && self.goal == Goal::Stop
            && let Some(last) = self.listed.iter().rfind(|it| it.is_active())
            && last.failed_stop.is_none()
            && last.extended.is_none()
        {
            problems.push(ResourceProblem::Stopping(last.config.name.clone()));
        }

        let barrier = self.barrier.as_ref();
        problems.extend(barrier.and_then(|barrier| barrier.problem(now, self.stop_limit())));
        problems
    }

    pub fn status(&self, now: LeaseInstant) -> GroupStatus {
        let stopped_token = match self.goal {
            Goal::HandOver(token) if self.has_finished_stops() => Some(token),
            Goal::Undecided | Goal::Run(_) | Goal::HandOver(_) | Goal::Stop => None,
        };

        let mut surveys: Vec<_> = self.resources().filter_map(|it| it.survey(now)).collect();
        surveys.extend(self.barrier.as_ref().and_then(|it| it.survey(now)));

        GroupStatus {
            resources: self.resources().map(Resource::status).collect(),
            problems: self.problems(now),
            priority_limit: self.priority_limit(now),
            stopped_token,
            stop_limit: self.stop_limit(),
            may_extend_stop: self.may_extend_stop(),
            surveys,
        }
    }
}
