//! The request and response bodies of `POST /v1/commands`.

use hamesh_raft::command::{GroupName, RealServerOverride, Role};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::time::Duration;

/// An operator's command. All except `Reload` go through the Raft log, so they work on any node and need a quorum.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AdminCommand {
    /// Creates a join token for one node. `ttl` must be more than zero and at most a year.
    CreateToken { role: Role, ttl: Duration },
    /// Reloads this node's configuration.
    Reload,
    /// Pins a VIP group to a node, until that node loses the group.
    MoveVip { vip: GroupName, to: String },
    /// Places a VIP group by priority again.
    UnpinVip { vip: GroupName },
    /// Moves VIPs and leadership away from a node.
    DrainNode { node: String },
    /// Returns a drained node to service.
    UndrainNode { node: String },
    /// Removes a stopped node permanently.
    RemoveNode { node: String },
    /// Overrides the configuration of a real server. `None` clears the override.
    OverrideServer { service: String, server: SocketAddr, setting: Option<RealServerOverride> },
}

/// Sent once the command has taken effect. A failure is an HTTP error status with a plain text body.
#[derive(Debug, Serialize, Deserialize)]
pub struct CommandResponse {
    /// The join token for [`AdminCommand::CreateToken`], and otherwise a message for the operator.
    pub output: String,
}
