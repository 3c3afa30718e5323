//! Resources: the services and cloud addresses that run on the holder of a VIP.

use super::notify::ScriptCommand;
use std::collections::BTreeMap;
use std::time::Duration;

/// The directory below which OCF agents are installed.
pub const OCF_ROOT: &str = "/usr/lib/ocf";
/// Selects the output of a unit's check.
const UNIT_PROPERTIES: &str = "--property=LoadState,ActiveState,Job,UnitFileState,NRestarts,\
                               TimeoutStartUSec,TimeoutStopUSec,TimeoutUSec";

/// An entry in an instance's `resources` list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResourceConfig {
    /// Identifies the resource in the status. It is unique within the instance.
    pub name: String,
    /// How the resource is started, checked and stopped.
    pub agent: Agent,
    /// The time between two checks.
    pub interval: Duration,
    /// The time limit of each command. By default, the unit or the agent supplies it.
    pub timeout: Option<Duration>,
}

impl ResourceConfig {
    /// Whether both entries, of different instances, control the same thing on a host.
    pub fn is_same_as(&self, other: &Self) -> bool {
        self.agent == other.agent && (self.agent.names_its_object() || self.name == other.name)
    }
}

/// The commands that control a resource. Each exits with 0 on success.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Agent {
    /// The convention that the commands follow.
    pub kind: AgentKind,
    /// Starts the resource, and succeeds if it runs already.
    pub start: ScriptCommand,
    /// Succeeds if the resource runs on this node. For a unit, it prints the state instead.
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
#[derive(Clone, derive_more::Debug, PartialEq, Eq)]
#[debug("ocf:{provider}:{name}")]
pub struct OcfAgent {
    /// The directory of the agent, such as `heartbeat`.
    pub provider: String,
    /// The file name of the agent, such as `awseip`.
    pub name: String,
    /// The instance parameters. They may contain secrets, so `Debug` omits them.
    pub parameters: BTreeMap<String, String>,
}

impl Agent {
    /// The agent for the systemd unit `name`.
    pub fn unit(name: &str) -> Self {
        let systemctl = |verb| ScriptCommand::new(["systemctl", verb, "--", name]);
        Self {
            kind: AgentKind::Unit(name.to_owned()),
            start: systemctl("start"),
            check: ScriptCommand::new(["systemctl", "show", UNIT_PROPERTIES, "--", name]),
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

    /// Whether the definition identifies the object that it controls. Otherwise the commands may
    /// derive that from the name of the resource or of its instance.
    pub fn names_its_object(&self) -> bool {
        match &self.kind {
            AgentKind::Unit(_) => true,
            AgentKind::Ocf(ocf) => !ocf.parameters.is_empty(),
            AgentKind::Commands => false,
        }
    }

    /// Returns `start`, `check` and `stop`.
    pub fn commands(&self) -> [&ScriptCommand; 3] {
        [&self.start, &self.check, &self.stop]
    }
}
