//! The state of the resources, as the supervisor reports it to the daemon.

use derive_more::Display;
use hamesh_model::InstanceName;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// The status of each local instance that has resources.
pub type Statuses = BTreeMap<InstanceName, GroupStatus>;

/// The resources of one instance on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupStatus {
    /// In the order in which they start.
    pub resources: Vec<ResourceStatus>,
    /// The repeated failure because of which this node leaves the VIP to other directors.
    pub yields_for: Option<ResourceFailure>,
    /// The token of a lease that is being handed over, once every `stop` has succeeded or failed.
    pub stopped_token: Option<u64>,
}

/// A resource on the local node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ResourceStatus {
    /// The configured name, or else that of the unit, the agent or the `start` program.
    pub name: String,
    /// The result of the last command.
    pub state: ResourceState,
    /// The last failure, until a check or a stop has succeeded.
    pub error: Option<String>,
}

/// Whether a resource runs on the local node.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[display(rename_all = "lowercase")]
pub enum ResourceState {
    /// It has not been checked since hamesh started.
    Unknown,
    /// It does not run.
    Stopped,
    /// It runs.
    Started,
    /// A command has failed or was cancelled, so it may run in part.
    Failed,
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
