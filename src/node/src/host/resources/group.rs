//! Decides which command runs next for the resources of one instance.
//!
//! A group runs one command at a time. It first stops, in reverse order, the resources that must
//! not run. It then starts the others in order, and checks them periodically.
//!
//! The response to the consecutive failures of a resource escalates:
//!
//! 1. It is started again. That is harmless if the check was wrong, and takes back a cloud address.
//! 2. It is stopped and started, together with the resources after it.
//! 3. The node yields the VIP. It keeps trying for as long as no other director takes over.

use super::status::{GroupStatus, ResourceFailure, ResourceState, ResourceStatus};
use derive_more::Display;
use hamesh_config::ResourceConfig;
use hamesh_fencing::clock::LeaseInstant;
use std::ops::RangeInclusive;
use std::time::Duration;

/// The number of consecutive failures from which a resource is stopped before it is started.
const FAILURES_BEFORE_RESTART: u32 = 2;
/// The number of consecutive failures at which the node yields the VIP.
pub const FAILURES_BEFORE_YIELD: u32 = 3;
/// The pause after a failed start or stop, which doubles with each failure.
const RETRY_DELAY: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(30);
/// How long a node that has yielded the VIP takes it only as a last resort. The time doubles with
/// each attempt, because a failed attempt is an outage.
const HOLD_OFF: RangeInclusive<Duration> = Duration::from_secs(60)..=Duration::from_secs(600);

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

/// A command of an agent.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq)]
#[display(rename_all = "lowercase")]
pub(super) enum Operation {
    Start,
    Check,
    /// A check of a resource whose state is unknown. A stopped resource is not a failure here.
    #[display("check")]
    Probe,
    Stop,
}

/// The result of an [`Operation`]. The strings describe the exit status and the output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Success,
    /// A check has found that the resource does not run.
    NotRunning(String),
    /// A check could not reach the system that has the answer.
    Inconclusive(String),
    Failure(String),
}

/// A request of a [`Group`] to its caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Run the command, and then call [`Group::finish`].
    Run(Box<Invocation>),
    /// Kill the running command, and discard its result.
    Cancel,
}

/// One run of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Invocation {
    pub resource: ResourceConfig,
    pub operation: Operation,
    /// The token of this node's latest lease for the VIP, if it has held one.
    pub token: Option<u64>,
}

/// A resource with the definition that its commands use.
#[derive(Debug)]
struct Resource {
    config: ResourceConfig,
    state: ResourceState,
    /// Whether the resource has been seen running since it last stopped.
    has_run: bool,
    /// When the next start or check is due on the holder.
    due: LeaseInstant,
    /// Set while the resource waits for another attempt to stop it.
    stop_retry: Option<StopRetry>,
    /// The failed starts and checks since the last successful check.
    failures: u32,
    error: Option<String>,
}

#[derive(Clone, Copy, Debug)]
struct StopRetry {
    at: LeaseInstant,
    failures: u32,
}

impl Resource {
    fn new(config: ResourceConfig) -> Self {
        Self {
            config,
            state: ResourceState::Unknown,
            has_run: false,
            due: LeaseInstant::default(),
            stop_retry: None,
            failures: 0,
            error: None,
        }
    }

    /// Whether `config` has the same name and agent. A reload then restarts nothing, even if it
    /// changes `interval` or `timeout`.
    fn is_same_as(&self, config: &ResourceConfig) -> bool {
        self.config.name == config.name && self.config.agent == config.agent
    }

    fn mark_started(&mut self, now: LeaseInstant) {
        self.state = ResourceState::Started;
        self.has_run = true;
        self.due = now + self.config.interval;
    }

    fn is_stop_due(&self, now: LeaseInstant) -> bool {
        self.state != ResourceState::Stopped
            && self.stop_retry.is_none_or(|retry| now.reached(retry.at))
    }

    fn retry_stop_later(&mut self, now: LeaseInstant) {
        let failures = self.stop_retry.map_or(1, |retry| retry.failures + 1);
        self.stop_retry = Some(StopRetry {
            at: now + backoff(&RETRY_DELAY, failures),
            failures,
        });
    }
}

/// The decision to leave the VIP to another director.
#[derive(Debug)]
struct Yield {
    cause: ResourceFailure,
    /// The end of the hold-off. `None` while this node still holds the VIP.
    until: Option<LeaseInstant>,
}

/// The command that runs now.
#[derive(Clone, Copy, Debug)]
struct Running {
    index: usize,
    operation: Operation,
}

/// The resources of one instance.
#[derive(Debug)]
pub(super) struct Group {
    goal: Goal,
    token: Option<u64>,
    /// The resources in effect. They follow `configured` once the changed ones have stopped.
    /// Removed resources that have failed to stop remain at the end.
    resources: Vec<Resource>,
    configured: Vec<ResourceConfig>,
    running: Option<Running>,
    /// The first of the resources that must stop although the goal is to run.
    restart_from: Option<usize>,
    yielding: Option<Yield>,
    /// How often the node has lost the VIP by yielding, since the cause last passed a check.
    yield_count: u32,
}

/// The inputs.
impl Group {
    pub fn new(configured: Vec<ResourceConfig>) -> Self {
        Self {
            goal: Goal::Undecided,
            token: None,
            resources: configured.iter().cloned().map(Resource::new).collect(),
            configured,
            running: None,
            restart_from: None,
            yielding: None,
            yield_count: 0,
        }
    }

    /// Follows a reload. That also ends a hold-off, because the operator may have repaired the
    /// cause.
    pub fn reconfigure(&mut self, configured: Vec<ResourceConfig>) {
        self.configured = configured;
        self.yielding.take_if(|yielding| yielding.until.is_some());
        self.yield_count = 0;
    }

    /// Changes the goal. Returns [`Action::Cancel`] if the running command serves the old one.
    pub fn set_goal(&mut self, now: LeaseInstant, goal: Goal) -> Option<Action> {
        let previous = std::mem::replace(&mut self.goal, goal);
        let was_running = previous.is_run();
        let is_running = goal.is_run();
        if goal == previous || !(was_running || is_running) {
            return None;
        }

        for resource in &mut self.resources {
            resource.due = now;
            resource.stop_retry = None;
            resource.failures = 0;
        }

        if let Goal::Run(token) = goal {
            // A resource that still runs under an older token has to receive the new one.
            let is_new_lease = self.token.is_some_and(|old| old != token);
            self.restart_from = is_new_lease.then_some(0);
            self.token = Some(token);
        } else {
            self.begin_hold_off(now);
        }

        if was_running { self.cancel() } else { None }
    }

    fn begin_hold_off(&mut self, now: LeaseInstant) {
        if let Some(yielding) = &mut self.yielding
            && yielding.until.is_none()
        {
            self.yield_count += 1;
            yielding.until = Some(now + backoff(&HOLD_OFF, self.yield_count));
        }
    }

    /// Cancels the running command, unless it is a stop.
    fn cancel(&mut self) -> Option<Action> {
        let Running { index, operation } = self
            .running
            .take_if(|running| running.operation != Operation::Stop)?;
        if operation == Operation::Start {
            self.resources[index].state = ResourceState::Failed;
        }

        Some(Action::Cancel)
    }

    /// Records the outcome of the running command.
    pub fn finish(&mut self, now: LeaseInstant, outcome: Outcome) {
        let Some(Running { index, operation }) = self.running.take() else {
            return;
        };
        let is_holder = self.goal.is_run();
        let resource = &mut self.resources[index];

        match (operation, outcome) {
            (Operation::Stop, Outcome::Success) | (Operation::Probe, Outcome::NotRunning(_)) => {
                resource.state = ResourceState::Stopped;
                resource.has_run = false;
                resource.stop_retry = None;
                if resource.failures == 0 {
                    resource.error = None;
                }
            }
            (Operation::Start, Outcome::Success) => resource.mark_started(now),
            (Operation::Check | Operation::Probe, Outcome::Success) => self.pass_check(now, index),
            // A move would not help, and the resource probably still works.
            (Operation::Check, Outcome::Inconclusive(cause)) => {
                resource.error = Some(format!("check is inconclusive: {cause}"));
                resource.due = now + resource.config.interval;
            }
            (
                _,
                Outcome::NotRunning(cause) | Outcome::Inconclusive(cause) | Outcome::Failure(cause),
            ) => {
                resource.error = Some(format!("{operation} failed: {cause}"));
                match operation {
                    // A standby never stops a resource that it has not seen running.
                    Operation::Probe if !is_holder => resource.retry_stop_later(now),
                    Operation::Stop => {
                        resource.state = ResourceState::Failed;
                        resource.retry_stop_later(now);
                    }
                    Operation::Start | Operation::Check | Operation::Probe => {
                        self.escalate(now, index, operation);
                    }
                }
            }
        }
    }

    fn pass_check(&mut self, now: LeaseInstant, index: usize) {
        let resource = &mut self.resources[index];
        resource.mark_started(now);
        resource.failures = 0;
        resource.error = None;

        let has_recovered = |yielding: &mut Yield| yielding.cause.resource == resource.config.name;
        self.yielding.take_if(has_recovered);

        let is_healthy = |resource: &Resource| {
            resource.state == ResourceState::Started && resource.failures == 0
        };
        let mut configured = self.resources.iter().take(self.configured.len());
        if configured.all(is_healthy) {
            self.yield_count = 0;
        }
    }

    /// Selects the response to a failed start or check on the holder.
    fn escalate(&mut self, now: LeaseInstant, index: usize, operation: Operation) {
        let resource = &mut self.resources[index];
        resource.state = ResourceState::Failed;
        resource.failures = resource.failures.saturating_add(1);
        resource.due = match operation {
            Operation::Start => now + backoff(&RETRY_DELAY, resource.failures),
            Operation::Check | Operation::Probe | Operation::Stop => now,
        };

        if resource.failures >= FAILURES_BEFORE_RESTART {
            self.restart_from = Some(index);
        }
        if resource.failures >= FAILURES_BEFORE_YIELD {
            let cause = ResourceFailure {
                resource: resource.config.name.clone(),
                error: resource.error.clone().unwrap_or_default(),
            };
            self.yielding = Some(Yield { cause, until: None });
        }
    }
}

/// The decisions.
impl Group {
    /// Returns the command to run now, if there is one.
    pub fn poll(&mut self, now: LeaseInstant) -> Option<Action> {
        let is_over = |yielding: &mut Yield| yielding.until.is_some_and(|until| now.reached(until));
        self.yielding.take_if(is_over);

        if self.running.is_some() || self.goal == Goal::Undecided {
            return None;
        }

        let mut next = self.next_stop(now);
        if next.is_none() {
            self.finish_stops();
            next = self.next_stop(now).or_else(|| self.next_on_holder(now));
        }

        self.running = next;
        let Running { index, operation } = next?;
        Some(Action::Run(Box::new(Invocation {
            resource: self.resources[index].config.clone(),
            operation,
            token: self.token,
        })))
    }

    /// The number of resources, from the first, that a reload has left unchanged.
    fn unchanged_count(&self) -> usize {
        let pairs = self.resources.iter().zip(&self.configured);
        pairs
            .take_while(|(resource, config)| resource.is_same_as(config))
            .count()
    }

    /// Selects the last resource that must not run, and is not known to be stopped.
    fn next_stop(&self, now: LeaseInstant) -> Option<Running> {
        let kept = match self.goal {
            Goal::Run(_) => self
                .unchanged_count()
                .min(self.restart_from.unwrap_or(usize::MAX)),
            Goal::Undecided | Goal::HandOver(_) | Goal::Stop => 0,
        };

        let mut others = self.resources.iter().enumerate().skip(kept);
        let is_holder = self.goal.is_run();
        let (index, resource) = others.rfind(|(index, resource)| {
            // The holder probes a resource that stays configured before it starts it.
            let awaits_probe = is_holder
                && resource.state == ResourceState::Unknown
                && *index < self.unchanged_count();
            resource.is_stop_due(now) && !awaits_probe
        })?;

        let operation = if resource.state == ResourceState::Unknown && !is_holder {
            Operation::Probe
        } else {
            Operation::Stop
        };
        Some(Running { index, operation })
    }

    /// Ends a restart, and puts the configured resources into effect. A failed stop delays neither.
    fn finish_stops(&mut self) {
        self.restart_from = None;
        let mut replaced = self.resources.split_off(self.unchanged_count());

        for (index, config) in self.configured.iter().enumerate() {
            match self.resources.get_mut(index) {
                Some(resource) => resource.config.clone_from(config),
                None => self.resources.push(Resource::new(config.clone())),
            }
        }

        // A late stop of a changed resource could stop its successor, and so is not retried.
        let is_configured = |name: &str| self.configured.iter().any(|config| config.name == name);
        replaced.retain(|resource| resource.has_run && !is_configured(&resource.config.name));
        self.resources.append(&mut replaced);

        self.yielding
            .take_if(|yielding| !is_configured(&yielding.cause.resource));
    }

    /// Selects the start or check that has been due for longest.
    fn next_on_holder(&mut self, now: LeaseInstant) -> Option<Running> {
        let (index, _) = self
            .active_resources()
            .filter(|(_, resource)| now.reached(resource.due))
            .min_by_key(|(_, resource)| std::cmp::Reverse(now.since(resource.due)))?;

        let resource = &mut self.resources[index];
        resource.stop_retry = None;
        let operation = match resource.state {
            ResourceState::Unknown => Operation::Probe,
            ResourceState::Started => Operation::Check,
            ResourceState::Stopped | ResourceState::Failed => Operation::Start,
        };
        Some(Running { index, operation })
    }

    /// On the holder, the resources that run, and the first one that does not.
    fn active_resources(&self) -> impl Iterator<Item = (usize, &Resource)> {
        let is_started = |resource: &Resource| resource.state == ResourceState::Started;
        let next_to_start = self
            .resources
            .iter()
            .position(|resource| !is_started(resource));

        let is_holder = self.goal.is_run();
        let resources = self
            .resources
            .iter()
            .enumerate()
            .take(self.configured.len());
        resources.filter(move |(index, resource)| {
            is_holder && (is_started(resource) || Some(*index) == next_to_start)
        })
    }

    /// When [`Self::poll`] must next be called. Valid after a poll.
    pub fn next_deadline(&self) -> Option<LeaseInstant> {
        let mut deadlines = Vec::from_iter(self.yielding.as_ref().and_then(|it| it.until));
        if self.running.is_none() {
            deadlines.extend(self.active_resources().map(|(_, resource)| resource.due));

            let wanted = match self.goal {
                Goal::Undecided => self.resources.len(),
                Goal::Run(_) => self.configured.len(),
                Goal::HandOver(_) | Goal::Stop => 0,
            };
            let unwanted = self.resources.iter().skip(wanted);
            let retries = unwanted.filter_map(|resource| resource.stop_retry);
            deadlines.extend(retries.map(|retry| retry.at));
        }

        deadlines.into_iter().reduce(LeaseInstant::earlier)
    }

    /// Whether each resource that must not run has stopped, or has failed to stop at least once.
    /// Valid after [`Self::poll`].
    pub fn has_finished_stops(&self) -> bool {
        if self.goal == Goal::Undecided {
            return true;
        }

        let is_stopping = self.running.is_some() && !self.goal.is_run();
        let mut replaced = self.resources.iter().skip(self.unchanged_count());
        !is_stopping && replaced.all(|resource| resource.stop_retry.is_some())
    }

    /// Whether a reload has removed all resources, and they have stopped.
    pub fn is_empty(&self) -> bool {
        self.configured.is_empty() && (self.resources.is_empty() || self.goal == Goal::Undecided)
    }

    pub fn status(&self) -> GroupStatus {
        let resources = self.resources.iter().map(|resource| ResourceStatus {
            name: resource.config.name.clone(),
            state: resource.state,
            error: resource.error.clone(),
        });
        let stopped_token = match self.goal {
            Goal::HandOver(token) if self.has_finished_stops() => Some(token),
            Goal::Undecided | Goal::Run(_) | Goal::HandOver(_) | Goal::Stop => None,
        };

        GroupStatus {
            resources: resources.collect(),
            yields_for: self.yielding.as_ref().map(|it| it.cause.clone()),
            stopped_token,
        }
    }
}

/// The lower bound of `range` for the first `attempt`, doubled for each further one.
fn backoff(range: &RangeInclusive<Duration>, attempt: u32) -> Duration {
    let factor = 2_u32.saturating_pow(attempt.saturating_sub(1));
    range.start().saturating_mul(factor).min(*range.end())
}
