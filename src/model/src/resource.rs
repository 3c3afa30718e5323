//! The queries between directors about the resources of a VIP. The daemons pass them between
//! their supervisors.

use crate::InstanceName;
use hamesh_fencing::clock::LeaseInstant;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// Requests the state of an instance's resources on another director.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetResources {
    /// The instance.
    pub instance: InstanceName,
    /// The name of a resource that the recipient checks before it replies.
    pub check: Option<String>,
}

/// The reply to [`GetResources`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerResources {
    /// Whether the director may run any of the resources, or may still start one.
    pub may_run: bool,
    /// The result of the requested check. `None` if the director does not check that resource now.
    pub check: Option<CheckResult>,
    /// How far the director is with the resources.
    pub phase: Phase,
    /// Whether the director's stops are making progress, and include a unit that may extend its
    /// timeout. The new holder then waits beyond the stop timeouts.
    pub may_extend_stop: bool,
}

/// The state of all resources of an instance on a director.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// The director does not hold the VIP, or cannot report.
    Standby,
    /// The holder starts or repairs a resource.
    Starting,
    /// All resources run on the holder.
    Running,
    /// The holder stops them for a move.
    HandingOver,
    /// A resource has failed repeatedly, with this error.
    Failing(String),
}

/// A request to the holder or the target of an operator's move, before the lease is transferred.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PrepareMove {
    /// The step.
    pub step: MoveStep,
    /// The instances that move.
    pub instances: Vec<InstanceName>,
}

/// The steps of a [`PrepareMove`], in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveStep {
    /// The target fails if it lacks a unit or an agent.
    CheckInstalled,
    /// The holder stops the resources, and replies when that is done or has failed.
    Pause,
    /// The target forgets its failures, so that it does not yield the VIP again.
    ClearFailures,
}

/// Whether the last few checks of a resource have worked on a director.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CheckResult {
    /// Each has found the resource running or stopped.
    Conclusive,
    /// One has failed or timed out.
    SoftError,
    /// One has lacked a program, a permission or a valid parameter.
    HardError,
}

/// A [`GetResources`] that the supervisor needs from all other directors.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survey {
    /// Distinguishes the survey from earlier ones.
    pub started_at: LeaseInstant,
    /// See [`GetResources::check`].
    pub check: Option<String>,
    /// The time limit for each reply.
    pub timeout: Duration,
}

/// The reply of each other director by its name, or `None` if it has sent none. Directors that have
/// been disconnected for long are omitted.
pub type SurveyReplies = BTreeMap<String, Option<PeerResources>>;
