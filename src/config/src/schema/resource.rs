//! Resources: the services and cloud addresses that run on the holder of a VIP.

use super::notify::ScriptCommand;
use std::collections::BTreeMap;
use std::time::Duration;

/// The directory below which OCF agents are installed.
pub const OCF_ROOT: &str = "/usr/lib/ocf";

/// An entry in an instance's `resources` list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResourceConfig {
    /// Identifies the resource in the status. It is unique within the instance.
    pub name: String,
    /// How the resource is started, checked and stopped.
    pub agent: Agent,
    /// The time between two checks on the holder.
    pub interval: Duration,
    /// The time limit of each command.
    pub timeout: Duration,
}

/// The commands that control a resource. Each exits with 0 on success.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Agent {
    /// The convention that the commands follow.
    pub kind: AgentKind,
    /// Starts the resource, and succeeds if it runs already.
    pub start: ScriptCommand,
    /// Succeeds if the resource runs on this node.
    pub check: ScriptCommand,
    /// Stops the resource, and succeeds if it does not run.
    pub stop: ScriptCommand,
}

/// The three ways to configure a resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AgentKind {
    /// The systemd unit with this name.
    Unit(String),
    /// Three commands of the operator.
    Commands,
    /// An agent that follows the OCF Resource Agent API 1.1.
    Ocf(OcfAgent),
}

/// An OCF agent and its parameters.
#[derive(Clone, PartialEq, Eq)]
pub struct OcfAgent {
    /// The directory of the agent, such as `heartbeat`.
    pub provider: String,
    /// The file name of the agent, such as `awseip`.
    pub name: String,
    /// The instance parameters. They may contain secrets.
    pub parameters: BTreeMap<String, String>,
}

/// Omits the parameters, which may contain secrets.
impl std::fmt::Debug for OcfAgent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ocf:{}:{}", self.provider, self.name)
    }
}

impl Agent {
    /// The agent for the systemd unit `name`.
    pub fn unit(name: &str) -> Self {
        let systemctl = |verb| ScriptCommand::new(["systemctl", verb, "--", name]);
        Self {
            kind: AgentKind::Unit(name.to_owned()),
            start: systemctl("start"),
            check: systemctl("is-active"),
            stop: systemctl("stop"),
        }
    }

    /// The agent that calls the program of `ocf`.
    pub fn ocf(ocf: OcfAgent) -> Self {
        let path = format!("{OCF_ROOT}/resource.d/{}/{}", ocf.provider, ocf.name);
        let action = |name| ScriptCommand::new([path.as_str(), name]);
        Self {
            start: action("start"),
            check: action("monitor"),
            stop: action("stop"),
            kind: AgentKind::Ocf(ocf),
        }
    }

    /// Returns `start`, `check` and `stop`.
    pub fn commands(&self) -> [&ScriptCommand; 3] {
        [&self.start, &self.check, &self.stop]
    }
}
