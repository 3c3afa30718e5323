//! The state of a node's resources, as the supervisor reports it to the daemon.

use crate::InstanceName;
use crate::resource::Survey;
use crate::text::quote_operand;
use derive_more::Display;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;
use utoipa::ToSchema;

/// The status of each local instance that has resources.
pub type Statuses = BTreeMap<InstanceName, GroupStatus>;

/// The longest time that the resources of any instance may take to stop.
pub fn longest_stop(statuses: &Statuses) -> Duration {
    let limits = statuses.values().map(|status| status.stop_limit);
    limits.max().unwrap_or_default()
}

/// The resources of one instance on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupStatus {
    /// In the order in which they start.
    pub resources: Vec<ResourceStatus>,
    /// The conditions that `hamesh status` shows.
    pub problems: Vec<ResourceProblem>,
    /// The highest priority for the lease, if this node should hold it only as a last resort.
    pub priority_limit: Option<u8>,
    /// The token of a lease that is being handed over, once all stops have succeeded or one has
    /// failed.
    pub stopped_token: Option<u64>,
    /// The sum of the stop timeouts.
    pub stop_limit: Duration,
    /// Whether the stops are making progress, and may take longer than `stop_limit`.
    pub may_extend_stop: bool,
    /// The surveys whose replies are outstanding. A new daemon therefore repeats them.
    pub surveys: Vec<Survey>,
}

impl GroupStatus {
    /// The last failure of a resource that keeps failing.
    pub fn repeated_failure(&self) -> Option<&ResourceFailure> {
        let mut problems = self.problems.iter();
        problems.find_map(ResourceProblem::repeated_failure)
    }
}

/// A resource on the local node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ResourceStatus {
    /// The configured name, or else that of the unit, the agent or the `start` program.
    pub name: String,
    /// The result of the last command.
    pub state: ResourceState,
    /// The error of the last check, or else the last failure that has not expired.
    pub error: Option<String>,
    /// The failures on this node as the holder, until they expire or are cleared.
    pub failures: u32,
}

/// Whether a resource runs on the local node.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[display(rename_all = "lowercase")]
pub enum ResourceState {
    /// No check has had a result yet.
    Unknown,
    /// It does not run.
    Stopped,
    /// It runs.
    Started,
    /// A command has failed or was cancelled, so it may run in part.
    Failed,
    /// It is left to another VIP group of this node that uses it.
    Shared,
}

/// A condition of an instance's resources that an operator should know about.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ResourceProblem {
    #[error("{0}")]
    CheckError(ResourceFailure),
    #[error("{failure}. {}", describe_count(*count))]
    RecentFailure {
        failure: ResourceFailure,
        count: u32,
    },
    #[error("{0}. It has failed repeatedly, so other directors are preferred")]
    Yielding(ResourceFailure),
    #[error("{0}. It has failed repeatedly, and is down")]
    Down(ResourceFailure),
    #[error("{0}. It may still run here, although this node is not the holder")]
    NotStopped(ResourceFailure),
    #[error("{0}. It may still run here as it was defined before the last reload")]
    Abandoned(ResourceFailure),
    #[error("resource {0} is still stopping here, although this node is not the holder")]
    Stopping(String),
    #[error("systemd is still starting resource {0}, which has extended its timeout")]
    ExtendedStart(String),
    #[error("systemd is still stopping resource {0}, which has extended its timeout")]
    ExtendedStop(String),
    #[error("its resources do not start until they have stopped on {0}")]
    Waiting(String),
    #[error("its resources may run twice, because they have not stopped on {0} in time")]
    Duplicated(String),
    #[error("the unit {0} is enabled, so it starts at boot even on a standby")]
    UnitEnabled(String),
}

fn describe_count(count: u32) -> String {
    match count {
        0 | 1 => "That has happened recently".to_owned(),
        _ => format!("It has recently failed {count} times"),
    }
}

impl ResourceProblem {
    /// The last failure, if the problem is that a resource keeps failing.
    pub fn repeated_failure(&self) -> Option<&ResourceFailure> {
        let (Self::Yielding(failure) | Self::Down(failure)) = self else {
            return None;
        };
        Some(failure)
    }

    /// Identifies the problem while its details change.
    pub fn summary(&self) -> String {
        match self {
            Self::CheckError(failure) => format!("cannot check resource {}", failure.resource),
            Self::RecentFailure { failure, .. } => {
                format!("resource {} has failed recently", failure.resource)
            }
            Self::Yielding(failure) | Self::Down(failure) => {
                format!("resource {} keeps failing", failure.resource)
            }
            Self::NotStopped(failure) | Self::Abandoned(failure) => {
                format!("cannot stop resource {}", failure.resource)
            }
            Self::Stopping(_)
            | Self::ExtendedStart(_)
            | Self::ExtendedStop(_)
            | Self::Waiting(_)
            | Self::Duplicated(_)
            | Self::UnitEnabled(_) => self.to_string(),
        }
    }

    /// The next step for the operator.
    pub fn advice(&self) -> String {
        match self {
            Self::CheckError(_) | Self::Down(_) => {
                "hamesh keeps retrying. See `journalctl -u hamesh` there".to_owned()
            }
            Self::RecentFailure { .. } | Self::Yielding(_) => {
                "See `journalctl -u hamesh` there. `hamesh reload` clears the failures".to_owned()
            }
            Self::NotStopped(_) => "Stop it by hand, or power that node off".to_owned(),
            Self::Abandoned(_) => "Stop it by hand, and then run `hamesh reload` there".to_owned(),
            Self::Stopping(_) => "See `journalctl -u hamesh` there".to_owned(),
            Self::ExtendedStart(_) | Self::ExtendedStop(_) => {
                "hamesh waits for it. See `systemctl list-jobs` there".to_owned()
            }
            Self::Waiting(nodes) => format!("See `journalctl -u hamesh` on {nodes}"),
            Self::Duplicated(nodes) => format!(
                "Stop them on {nodes}. If hamesh does not run there, then run `hamesh reload` on \
                 the holder"
            ),
            Self::UnitEnabled(unit) => {
                format!("Run `systemctl disable {}` there", quote_operand(unit))
            }
        }
    }
}

/// The failure of a command.
#[derive(Clone, Debug, Display, PartialEq, Eq, Serialize, Deserialize)]
#[display("resource {resource}: {error}")]
pub struct ResourceFailure {
    /// The name of the resource.
    pub resource: String,
    /// The command and its result.
    pub error: String,
}
