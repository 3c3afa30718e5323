//! Records the results of one resource's commands, and decides which of them are failures.
//!
//! The rules on the holder are Pacemaker's, with two additions:
//!
//! - A failed resource is stopped and then started.
//! - Failures count until none has occurred for [`FAILURE_TIMEOUT`]. At [`FAILURE_THRESHOLD`], or
//!   after a hard error, the node yields the VIP.
//! - Time alone is no repair, so the failures of a node that yields expire only while the resource
//!   runs there.
//! - An error may come from a system that all directors use, such as a cloud API. The other
//!   directors therefore run their check first. If they fail too, nothing stops or moves. Their
//!   errors may have another cause, such as a stale pidfile, so the start is repeated meanwhile.

use super::barrier::{SILENCE_LIMIT, SURVEY_INTERVAL};
use super::command::{Completion, Description, ErrorClass, Operation, Outcome, time_limit};
use super::history::ErrorHistory;
use hamesh_config::{AgentKind, ResourceConfig};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_model::resource::{CheckResult, Survey, SurveyReplies};
use hamesh_model::resource_status::{
    ResourceFailure, ResourceProblem, ResourceState, ResourceStatus,
};
use std::ops::RangeInclusive;
use std::time::Duration;

/// The number of failures at which the node yields the VIP. Pacemaker's `migration-threshold`.
pub const FAILURE_THRESHOLD: u32 = 3;
/// Failures expire this long after the last one, or after [`FAILURE_THRESHOLD`] check intervals if
/// that is longer. Pacemaker's `failure-timeout`.
pub(super) const FAILURE_TIMEOUT: Duration = Duration::from_mins(10);
/// This long after its last failure, a node that has given up the VIP ranks above a holder that is
/// still failing. It exceeds [`RETRY_DELAY`], so a holder whose starts fail never reaches it.
pub(super) const SECOND_CHANCE_DELAY: Duration = Duration::from_mins(1);
/// The priority with which a node leaves the VIP to any other director.
pub(super) const YIELDING_PRIORITY: u8 = 0;
/// The priority after [`SECOND_CHANCE_DELAY`].
const SECOND_CHANCE_PRIORITY: u8 = 1;
/// The pause after a failed start or stop, which doubles with each failure.
const RETRY_DELAY: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(30);
/// The number of checks in a row with a shared error after which the start is repeated.
const ERRORS_PER_START: u32 = 2;
/// Added to the check's time limit, so that another director can report that its check timed out.
const COMPARISON_MARGIN: Duration = Duration::from_secs(5);

/// A resource with the definition that its commands use.
#[derive(Debug)]
pub(super) struct Resource {
    pub config: ResourceConfig,
    pub description: Option<Description>,
    pub state: ResourceState,
    /// Whether it has failed on the holder, and must be stopped before its next start.
    pub needs_stop: bool,
    /// When the next start or check is due.
    pub due: LeaseInstant,
    /// Set from a failed stop until a stop succeeds.
    pub failed_stop: Option<FailedStop>,
    /// Whether another director waits for the next check.
    pub is_check_requested: bool,
    /// Whether its checks cannot show that it runs, so that a start has to make sure.
    pub needs_repeated_start: bool,
    /// Whether it has been seen running since it last stopped.
    pub has_run: bool,
    /// The start or stop that is being repeated, because the unit has extended its timeout.
    pub extended: Option<Operation>,
    /// Set while the last check has had no result.
    check_error: Option<CheckError>,
    history: ErrorHistory,
    /// [`Description::restart_count`] at the last check since the start.
    restart_count: Option<u32>,
    /// When a check first found the job of systemd that has not ended yet.
    job_since: Option<LeaseInstant>,
    /// Whether it has died after its last start under this lease. The start that repairs it then
    /// does not show that it works on this node.
    has_died: bool,
    failures: Option<Failures>,
    blame: Blame,
}

#[derive(Debug)]
pub(super) struct FailedStop {
    pub retry_at: LeaseInstant,
    /// An inspection precedes each retry, because some stops fail if the resource is dead already.
    pub is_inspected: bool,
    attempts: u32,
    error: String,
}

#[derive(Debug)]
struct CheckError {
    class: ErrorClass,
    message: String,
}

/// The recent failures.
#[derive(Debug)]
struct Failures {
    /// Only the failures on the holder count.
    count: u32,
    last_error: String,
    last_at: LeaseInstant,
    /// Whether the node leaves the VIP to the other directors.
    yields: bool,
    /// Whether a check has passed since the last failure.
    has_recovered: bool,
}

/// Whether the holder's last error is its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Blame {
    /// There is no error, or the other directors have it too.
    None,
    /// The other directors have been asked to run the same check, to see whether they fail too.
    Pending {
        /// When a survey first ended without any result.
        silent_since: Option<LeaseInstant>,
        /// The start of the current survey, which may be in the future.
        survey_at: LeaseInstant,
        class: ErrorClass,
    },
    /// No other director has had it recently. The error may have ended just before their checks,
    /// so only a later one is blamed on this node.
    Local,
}

/// The effect of a result on the resources that follow in the list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Consequence {
    None,
    /// systemd has restarted this resource, so they must restart too.
    Restart,
    /// This resource runs on a standby, so they may run too.
    Inspect,
}

/// The results of commands.
impl Resource {
    pub fn new(config: ResourceConfig) -> Self {
        Self {
            config,
            description: None,
            state: ResourceState::Unknown,
            needs_stop: false,
            due: LeaseInstant::default(),
            failed_stop: None,
            is_check_requested: false,
            needs_repeated_start: false,
            has_run: false,
            extended: None,
            check_error: None,
            history: ErrorHistory::default(),
            restart_count: None,
            job_since: None,
            has_died: false,
            failures: None,
            blame: Blame::None,
        }
    }

    pub fn finish(
        &mut self,
        now: LeaseInstant,
        operation: Operation,
        completion: Completion,
        is_holder: bool,
    ) -> Consequence {
        self.description = completion.description.or(self.description);
        self.is_check_requested = false;
        self.needs_repeated_start = false;
        self.extended = None;
        if operation.is_check() {
            self.history.record(now, &completion.outcome);
        }

        let is_extended =
            matches!(completion.outcome, Outcome::Changing(_)) && self.has_timed_job();

        match operation {
            // The outcome of a repeated start says no more than that of the next check.
            Operation::Start if self.state == ResourceState::Started => {
                self.due = now + self.config.interval;
            }
            Operation::Start | Operation::Stop if is_extended => self.extend(now, operation),
            Operation::Start => self.finish_start(now, completion.outcome),
            Operation::Stop => self.finish_stop(now, completion.outcome, is_holder),
            Operation::Check => return self.finish_check(now, completion.outcome),
            Operation::Inspect => {
                return self.finish_inspection(now, completion.outcome, is_holder);
            }
        }
        Consequence::None
    }

    /// Makes `operation` due again, without a failure. `systemctl` then waits for the same job.
    fn extend(&mut self, now: LeaseInstant, operation: Operation) {
        self.extended = Some(operation);
        self.state = ResourceState::Failed;
        self.due = now;
    }

    fn finish_start(&mut self, now: LeaseInstant, outcome: Outcome) {
        let Some((class, cause)) = error_of(outcome) else {
            self.mark_started(now);
            self.restart_count = None;
            if !self.has_died
                && let Some(failures) = &mut self.failures
            {
                failures.yields = false;
            }
            return;
        };

        self.has_died = false;
        self.state = ResourceState::Failed;
        let count = self.count_error(now, class, format!("start failed: {cause}"));
        self.due = now + backoff(count);
    }

    fn finish_stop(&mut self, now: LeaseInstant, outcome: Outcome, is_holder: bool) {
        // Only the start after a failed start has to wait.
        if self.state == ResourceState::Started {
            self.due = now;
        }

        let (class, cause) = match error_of(outcome) {
            // An agent that cannot work here has started nothing.
            Some((ErrorClass::Hard, _)) if !self.has_run => return self.mark_stopped(),
            Some(error) => error,
            None => {
                self.check_error = None;
                self.history = ErrorHistory::default();
                if !is_holder {
                    self.due = now + self.config.interval;
                }
                return self.mark_stopped();
            }
        };

        let error = format!("stop failed: {cause}");
        if is_holder {
            self.count_error(now, class, error.clone());
        } else {
            self.remember_failure(now, error.clone());
        }

        let attempts = self.failed_stop.as_ref().map_or(1, |it| it.attempts + 1);
        self.state = ResourceState::Failed;
        self.failed_stop = Some(FailedStop {
            retry_at: now + backoff(attempts),
            is_inspected: false,
            attempts,
            error,
        });
    }

    fn finish_check(&mut self, now: LeaseInstant, outcome: Outcome) -> Consequence {
        self.due = now + self.config.interval;
        let time_limit = self.time_limit(Operation::Check);
        let is_own_error =
            self.blame == Blame::Local && self.history.is_persistent(now, time_limit);

        match outcome {
            Outcome::Success => return self.pass_check(now),
            Outcome::Changing(cause) => self.wait_for_job(now, &cause),
            Outcome::NotRunning(cause) => self.fail_check(now, ErrorClass::Soft, &cause),
            Outcome::Error(class, cause) if is_own_error => {
                self.fail_check(now, class, &cause);
            }
            Outcome::Error(class, cause) => {
                self.set_check_error(class, &cause);
                self.compare_error(now, class);
            }
            Outcome::Inconclusive(cause) => self.set_inconclusive(&cause),
        }
        Consequence::None
    }

    fn pass_check(&mut self, now: LeaseInstant) -> Consequence {
        self.mark_started(now);
        if let Some(failures) = &mut self.failures {
            failures.has_recovered = true;
        }

        // With `Restart=always`, a unit in a crash loop is active at almost every check.
        let has_crashed = self.update_restart_count();
        if !has_crashed {
            return Consequence::None;
        }

        let error = "it has exited, and systemd has restarted it".to_owned();
        self.count_failure(now, error);
        self.yield_if_due(ErrorClass::Soft);
        self.has_died = true;
        Consequence::Restart
    }

    /// Allows a job such as `systemctl restart` the time for a stop and a start, and their
    /// extensions. A unit has crashed if it has no job, or if systemd restarts it by itself.
    fn wait_for_job(&mut self, now: LeaseInstant, cause: &str) {
        let has_job = self.description.is_some_and(|it| it.has_job);
        let has_crashed = self.update_restart_count();
        let since = *self.job_since.get_or_insert(now);
        let deadline = since + self.time_limit(Operation::Stop) + self.time_limit(Operation::Start);
        let is_overdue = now.reached(deadline) && !self.has_timed_job();

        if !has_job || has_crashed || is_overdue {
            self.fail_check(now, ErrorClass::Soft, cause);
        }
    }

    /// Returns whether systemd has restarted the unit by itself since the previous check.
    fn update_restart_count(&mut self) -> bool {
        let count = self.description.unwrap_or_default().restart_count;
        let previous = self.restart_count.replace(count);
        previous.is_some_and(|previous| count > previous)
    }

    fn fail_check(&mut self, now: LeaseInstant, class: ErrorClass, cause: &str) {
        self.count_failure(now, format!("check failed: {cause}"));
        self.yield_if_due(class);

        self.state = ResourceState::Failed;
        self.has_died = true;
        self.needs_stop = true;
        self.due = now;
        self.check_error = None;
        self.blame = Blame::None;
    }

    fn finish_inspection(
        &mut self,
        now: LeaseInstant,
        outcome: Outcome,
        is_holder: bool,
    ) -> Consequence {
        if let Some(failed_stop) = &mut self.failed_stop {
            failed_stop.is_inspected = true;
            if matches!(outcome, Outcome::NotRunning(_)) {
                self.mark_stopped();
            }
            return Consequence::None;
        }

        self.due = now + self.config.interval;
        self.check_error = None;

        match outcome {
            Outcome::Success | Outcome::Changing(_) if !is_holder => {
                if self.state == ResourceState::Stopped {
                    let error = "it was found running on this standby".to_owned();
                    self.remember_failure(now, error);
                }
                self.mark_started(now);
                return Consequence::Inspect;
            }
            Outcome::Success => self.mark_started(now),
            Outcome::Changing(_) => {}
            Outcome::NotRunning(_) => self.mark_stopped(),
            Outcome::Error(class, cause) => self.set_check_error(class, &cause),
            Outcome::Inconclusive(cause) => self.set_inconclusive(&cause),
        }

        // The holder needs no certainty, because a start succeeds if the resource runs already.
        if is_holder && self.state == ResourceState::Unknown {
            self.state = ResourceState::Failed;
        }
        if is_holder && self.state != ResourceState::Started {
            self.due = now;
        }
        Consequence::None
    }

    fn mark_started(&mut self, now: LeaseInstant) {
        self.state = ResourceState::Started;
        self.has_run = true;
        self.job_since = None;
        self.due = now + self.config.interval;
        self.check_error = None;
        self.blame = Blame::None;
    }

    fn mark_stopped(&mut self) {
        self.state = ResourceState::Stopped;
        self.has_run = false;
        self.needs_stop = false;
        self.failed_stop = None;
    }

    fn set_check_error(&mut self, class: ErrorClass, cause: &str) {
        self.check_error = Some(CheckError {
            class,
            message: format!("check failed: {cause}"),
        });
    }

    fn set_inconclusive(&mut self, cause: &str) {
        self.check_error = Some(CheckError {
            class: ErrorClass::Soft,
            message: format!("check is inconclusive: {cause}"),
        });
    }

    /// Replaces the state by one that no command has determined: `Unknown` or `Shared`.
    pub fn reset(&mut self, now: LeaseInstant, state: ResourceState) {
        self.state = state;
        self.extended = None;
        self.due = now;
        self.needs_stop = false;
        self.failed_stop = None;
        self.is_check_requested = false;
        self.check_error = None;
        self.blame = Blame::None;
    }

    /// Follows a change between holder and standby.
    pub fn change_role(&mut self, now: LeaseInstant, is_holder: bool) {
        self.is_check_requested = false;
        self.needs_repeated_start = false;
        self.extended = None;
        self.has_died = false;
        self.blame = Blame::None;
        if is_holder {
            self.due = now;
        } else {
            self.failed_stop = None;
            self.due = now + self.config.interval;
        }
    }
}

/// The failure count.
impl Resource {
    /// Keeps `error` in the status, without counting it.
    fn remember_failure(&mut self, now: LeaseInstant, error: String) -> &mut Failures {
        let previous = self.failures.take();

        self.failures.insert(Failures {
            count: previous.as_ref().map_or(0, |failures| failures.count),
            yields: previous.is_some_and(|failures| failures.yields),
            last_error: error,
            last_at: now,
            has_recovered: false,
        })
    }

    /// Returns the new count.
    fn count_failure(&mut self, now: LeaseInstant, error: String) -> u32 {
        let failures = self.remember_failure(now, error);
        failures.count = failures.count.saturating_add(1);
        failures.count
    }

    /// Counts a failed start or stop, and returns the new count. Only a local error moves the VIP.
    fn count_error(&mut self, now: LeaseInstant, class: ErrorClass, error: String) -> u32 {
        let count = self.count_failure(now, error);
        if self.blame == Blame::Local {
            self.yield_if_due(class);
        }

        self.compare_error(now, class);
        count
    }

    /// Call this after a failure that is this node's own.
    fn yield_if_due(&mut self, class: ErrorClass) {
        if let Some(failures) = &mut self.failures {
            failures.yields |= failures.count >= FAILURE_THRESHOLD || class == ErrorClass::Hard;
        }
    }

    pub fn expire_failures(&mut self, now: LeaseInstant) {
        if self.failures_expire_at().is_some_and(|at| now.reached(at)) {
            self.failures = None;
        }
    }

    fn failures_expire_at(&self) -> Option<LeaseInstant> {
        let failures = self.failures.as_ref()?;
        if failures.yields && self.state != ResourceState::Started {
            return None;
        }

        let intervals = self.config.interval.saturating_mul(FAILURE_THRESHOLD);
        Some(failures.last_at + FAILURE_TIMEOUT.max(intervals))
    }

    /// Forgets the failures, and retries at once, because the operator may have repaired the cause.
    pub fn clear_failures(&mut self) {
        self.failures = None;
        if self.state != ResourceState::Started {
            self.due = LeaseInstant::default();
        }
        if let Some(failed_stop) = &mut self.failed_stop {
            failed_stop.retry_at = LeaseInstant::default();
        }
    }

    /// The highest priority for the lease, if this node yields the VIP.
    pub fn priority_limit(&self, now: LeaseInstant) -> Option<u8> {
        Some(if now.reached(self.second_chance_at()?) {
            SECOND_CHANCE_PRIORITY
        } else {
            YIELDING_PRIORITY
        })
    }

    fn second_chance_at(&self) -> Option<LeaseInstant> {
        let failures = self.failures.as_ref().filter(|it| it.yields)?;
        Some(failures.last_at + SECOND_CHANCE_DELAY)
    }
}

/// The comparison with the other directors.
impl Resource {
    fn compare_error(&mut self, now: LeaseInstant, class: ErrorClass) {
        if !self.is_comparing() {
            self.blame = Blame::Pending {
                silent_since: None,
                survey_at: now,
                class,
            };
        }
    }

    /// Whether the other directors are running their checks.
    pub fn is_comparing(&self) -> bool {
        matches!(self.blame, Blame::Pending { .. })
    }

    /// The survey to perform now.
    pub fn survey(&self, now: LeaseInstant) -> Option<Survey> {
        let started_at = self.survey_at().filter(|at| now.reached(*at))?;
        Some(Survey {
            started_at,
            check: Some(self.config.name.clone()),
            timeout: self.time_limit(Operation::Check) + COMPARISON_MARGIN,
        })
    }

    fn survey_at(&self) -> Option<LeaseInstant> {
        match self.blame {
            Blame::Pending { survey_at, .. } => Some(survey_at),
            Blame::None | Blame::Local => None,
        }
    }

    pub fn on_replies(&mut self, now: LeaseInstant, survey: &Survey, replies: &SurveyReplies) {
        let Blame::Pending {
            silent_since,
            class,
            ..
        } = self.blame
        else {
            return;
        };
        if self.survey(now).as_ref() != Some(survey) {
            return;
        }

        // A daemon may be restarting, here or there.
        let results: Vec<_> = replies
            .values()
            .flatten()
            .filter_map(|it| it.check)
            .collect();
        let since = silent_since.unwrap_or(now);
        if results.is_empty() && !replies.is_empty() && !now.reached(since + SILENCE_LIMIT) {
            self.blame = Blame::Pending {
                silent_since: Some(since),
                survey_at: now + SURVEY_INTERVAL,
                class,
            };
            return;
        }

        // A director that stops during an outage does not make the error a local one.
        if !results.is_empty() {
            self.history.is_shared = results.contains(&check_result(Some(class)))
                && !results.contains(&CheckResult::Conclusive);
        }
        if self.history.is_shared {
            self.blame = Blame::None;
            self.needs_repeated_start = self.state == ResourceState::Started
                && self
                    .history
                    .streak_length()
                    .is_multiple_of(ERRORS_PER_START);
            return;
        }

        self.blame = Blame::Local;
        match self.state {
            ResourceState::Started => self.due = now,
            // A failed stop is retried for its own reason.
            ResourceState::Failed => self.needs_stop |= self.failed_stop.is_none(),
            ResourceState::Unknown | ResourceState::Stopped | ResourceState::Shared => {}
        }
    }

    /// The result of the recent checks, for another director.
    pub fn recent_result(&self) -> CheckResult {
        check_result(self.history.last_class())
    }

    /// The class of the last check's error, if it had one.
    pub fn check_error(&self) -> Option<ErrorClass> {
        self.check_error.as_ref().map(|error| error.class)
    }
}

/// Queries.
impl Resource {
    /// Whether `config` has the same name and agent. A reload then restarts nothing, even if it
    /// changes `interval` or `timeout`.
    pub fn is_defined_by(&self, config: &ResourceConfig) -> bool {
        self.config.name == config.name && self.config.agent == config.agent
    }

    /// Whether a stop is needed to be sure that it does not run.
    pub fn is_active(&self) -> bool {
        matches!(self.state, ResourceState::Started | ResourceState::Failed)
    }

    /// Whether its state is unknown, and no check has tried to determine it yet.
    pub fn awaits_inspection(&self) -> bool {
        self.state == ResourceState::Unknown && self.check_error.is_none()
    }

    /// Whether systemd limits the unit's current job, and the operator has set no other limit.
    fn has_timed_job(&self) -> bool {
        self.config.timeout.is_none() && self.description.is_some_and(|it| it.has_timed_job)
    }

    /// Whether a stop may outlast its [time limit](Self::time_limit). A new supervisor has no
    /// description until its first command has ended.
    pub fn may_extend_stop(&self) -> bool {
        matches!(self.config.agent.kind, AgentKind::Unit(_))
            && self.config.timeout.is_none()
            && self.description.is_none_or(|it| it.stop_timeout.is_some())
    }

    pub fn time_limit(&self, operation: Operation) -> Duration {
        time_limit(&self.config, self.description, operation)
    }

    pub fn timers(&self) -> impl Iterator<Item = LeaseInstant> {
        let retry = self.failed_stop.as_ref().map(|stop| stop.retry_at);
        let expiry = self.failures_expire_at();
        [
            Some(self.due),
            retry,
            expiry,
            self.second_chance_at(),
            self.survey_at(),
        ]
        .into_iter()
        .flatten()
    }

    /// The error of the last stop, until a stop succeeds.
    pub fn stop_failure(&self) -> Option<ResourceFailure> {
        Some(self.failure(&self.failed_stop.as_ref()?.error))
    }

    fn failure(&self, error: &str) -> ResourceFailure {
        ResourceFailure {
            resource: self.config.name.clone(),
            error: error.to_owned(),
        }
    }

    pub fn problems(&self, is_holder: bool) -> Vec<ResourceProblem> {
        let mut problems = Vec::from_iter(self.failure_problem(is_holder));
        if let Some(error) = &self.check_error {
            problems.push(ResourceProblem::CheckError(self.failure(&error.message)));
        }
        if let Some(operation) = self.extended {
            let name = self.config.name.clone();
            problems.push(if operation == Operation::Start {
                ResourceProblem::ExtendedStart(name)
            } else {
                ResourceProblem::ExtendedStop(name)
            });
        }
        if let AgentKind::Unit(unit) = &self.config.agent.kind
            && self.description.is_some_and(|it| it.is_enabled)
        {
            problems.push(ResourceProblem::UnitEnabled(unit.clone()));
        }

        problems
    }

    pub fn failure_problem(&self, is_holder: bool) -> Option<ResourceProblem> {
        let failures = self.failures.as_ref()?;
        let failure = self.failure(&failures.last_error);
        let count = failures.count;
        let is_repeated = failures.yields || count >= FAILURE_THRESHOLD;

        Some(if is_holder && is_repeated && !failures.has_recovered {
            ResourceProblem::Down(failure)
        } else if failures.yields {
            ResourceProblem::Yielding(failure)
        } else {
            ResourceProblem::RecentFailure { failure, count }
        })
    }

    pub fn status(&self) -> ResourceStatus {
        let check_error = self.check_error.as_ref().map(|error| &error.message);
        let last_error = self.failures.as_ref().map(|it| &it.last_error);

        // An extended command has not failed, although it leaves the resource in the same state.
        let state = match self.extended {
            Some(_) => ResourceState::Unknown,
            None => self.state,
        };

        ResourceStatus {
            name: self.config.name.clone(),
            state,
            error: check_error.or(last_error).cloned(),
            failures: self.failures.as_ref().map_or(0, |it| it.count),
        }
    }
}

/// The reply to another director for a check with this `error`.
fn check_result(error: Option<ErrorClass>) -> CheckResult {
    match error {
        None => CheckResult::Conclusive,
        Some(ErrorClass::Soft) => CheckResult::SoftError,
        Some(ErrorClass::Hard) => CheckResult::HardError,
    }
}

/// The class and the cause of a failed start or stop.
fn error_of(outcome: Outcome) -> Option<(ErrorClass, String)> {
    match outcome {
        Outcome::Success => None,
        Outcome::Error(class, cause) => Some((class, cause)),
        Outcome::NotRunning(cause) | Outcome::Changing(cause) | Outcome::Inconclusive(cause) => {
            Some((ErrorClass::Soft, cause))
        }
    }
}

/// The pause after the failure with the number `attempt`, which begins at 1.
fn backoff(attempt: u32) -> Duration {
    let factor = 2_u32.saturating_pow(attempt.saturating_sub(1));
    let delay = RETRY_DELAY.start().saturating_mul(factor);
    delay.min(*RETRY_DELAY.end())
}
