//! The commands of a resource, and their results.

use derive_more::Display;
use hamesh_config::ResourceConfig;
use std::time::Duration;

/// The time limit if neither the operator, the unit nor the agent has a finite one. It is enough
/// for a call to a cloud API.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// A command of an agent.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq)]
#[display(rename_all = "lowercase")]
pub(super) enum Operation {
    Start,
    /// A check of a resource that should be running.
    Check,
    /// A check of a resource that may be stopped. The log uses Pacemaker's name for it.
    #[display("probe")]
    Inspect,
    Stop,
}

impl Operation {
    /// Whether it runs the agent's check command.
    pub fn is_check(self) -> bool {
        matches!(self, Self::Check | Self::Inspect)
    }
}

/// One run of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Invocation {
    pub resource: ResourceConfig,
    pub operation: Operation,
    /// The token under which the resources run on this node.
    pub token: Option<u64>,
    /// `None` until a command has returned one.
    pub description: Option<Description>,
}

/// The result of an [`Invocation`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Completion {
    pub outcome: Outcome,
    pub description: Option<Description>,
}

/// How a command has ended. The strings describe the exit status and the output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Success,
    /// A check has found that the resource does not run.
    NotRunning(String),
    /// A check has found that the resource is starting or stopping. A unit is also checked when its
    /// start or stop has timed out.
    Changing(String),
    /// A check could not reach the system that has the answer.
    Inconclusive(String),
    /// The command has failed. After a check, the state of the resource is then unknown.
    Error(ErrorClass, String),
}

/// Whether a retry on the same node can succeed. The terms are Pacemaker's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ErrorClass {
    Soft,
    /// A program, a permission or a valid parameter is missing.
    Hard,
}

/// The properties that a unit or an OCF agent reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Description {
    pub start_timeout: Option<Duration>,
    pub check_timeout: Option<Duration>,
    pub stop_timeout: Option<Duration>,
    /// Whether systemd starts the unit at boot.
    pub is_enabled: bool,
    /// How often systemd has restarted the unit by itself.
    pub restart_count: u32,
    /// Whether systemd has a job that starts or stops the unit.
    pub has_job: bool,
    /// Whether that job is running under a finite timeout of systemd, which the unit can extend
    /// with `EXTEND_TIMEOUT_USEC`; see systemd.service(5).
    pub has_timed_job: bool,
}

/// The time limit of `operation`: that of the operator, or else that in the `description`.
pub(super) fn time_limit(
    resource: &ResourceConfig,
    description: Option<Description>,
    operation: Operation,
) -> Duration {
    let description = description.unwrap_or_default();
    let described = match operation {
        Operation::Start => description.start_timeout,
        Operation::Check | Operation::Inspect => description.check_timeout,
        Operation::Stop => description.stop_timeout,
    };

    resource.timeout.or(described).unwrap_or(DEFAULT_TIMEOUT)
}
