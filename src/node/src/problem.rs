//! Conditions that currently need an operator's attention.
//!
//! `admin::status` detects them. The history records them, and exchanges them with the peers.

use derive_more::Display;
use hamesh_model::text::{single_line, summarize_names};
use serde::{Deserialize, Serialize};
use std::fmt;
use utoipa::ToSchema;

/// How much attention an event or a problem needs.
#[derive(
    Clone, Copy, Debug, Display, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema,
)]
#[serde(rename_all = "lowercase")]
#[display(rename_all = "lowercase")]
pub enum Severity {
    /// Service and redundancy are unaffected.
    Info,
    /// Something has failed, or one more failure would cause an outage.
    Warning,
    /// Clients are not served, or two hosts may serve one VIP.
    Critical,
}

/// A condition that lasts until it is fixed. `Display` gives one line with all fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Problem {
    /// Identifies the type of problem, such as `no_standby`.
    pub code: String,
    /// Distinguishes the conditions that share `code`, if other nodes act on the difference.
    #[serde(default)]
    pub subcode: Option<String>,
    /// How much attention the problem needs.
    pub severity: Severity,
    /// The node that has the problem, or null if it concerns the cluster.
    pub node: Option<String>,
    /// The affected VIPs. Empty if the problem is not specific to some VIPs.
    pub vips: Vec<String>,
    /// Whether the problem puts `vips` into FAULT on `node`.
    pub fault: bool,
    /// The members to which `node` has no connection, if that is the problem.
    #[serde(default)]
    pub peers: Vec<String>,
    /// Whether another listed problem explains this one. It then ends with that problem.
    #[serde(default)]
    pub consequence: bool,
    /// The condition, such as `process haproxy is down`.
    pub message: String,
    /// The next step for the operator.
    pub advice: Option<String>,
}

impl Problem {
    /// The code of a tracker that causes FAULT or lowers a priority.
    pub const TRACKER_DOWN: &str = "tracker_down";
    /// The code of a change to addresses, the gate or IPVS that has failed.
    pub const KERNEL_ERROR: &str = "kernel_error";
    /// The code of a director that cannot serve a service whose servers pass on another one.
    pub const PATH_DEGRADED: &str = "path_degraded";
    /// The message of [`Self::PATH_DEGRADED`].
    pub const PATH_DEGRADED_MESSAGE: &str = "cannot use real servers that other directors can use";
    /// The code of a resource that keeps failing on a director.
    pub const RESOURCE_FAILED: &str = "resource_failed";
    /// The code of a node that cannot install the current revision.
    pub const CONFIG_BEHIND: &str = "config_behind";
    /// The code of a router outside the cluster that is MASTER of a VIP without a holder.
    pub const EXTERNAL_MASTER: &str = "external_master";
    /// The code of a router outside the cluster that is MASTER of a VIP with a holder.
    pub const FOREIGN_MASTER: &str = "foreign_master";
    /// The code of a member that is connected on the mesh port, but not on the lease port.
    pub const LEASE_PORT_BLOCKED: &str = "lease_port_blocked";
    /// The code of a member to which the node has no mesh connection.
    pub const NODE_UNREACHABLE: &str = "node_unreachable";
    /// The code of an operator's change that has lost against a concurrent one.
    pub const CHANGE_LOST: &str = "change_lost";
    /// The code of a node that is drained, or whose keepalived.service is stopped.
    pub const OUT_OF_SERVICE: &str = "out_of_service";

    /// Whether the problem lists `vip`.
    pub fn concerns(&self, vip: &str) -> bool {
        self.vips.iter().any(|name| name == vip)
    }

    /// Whether `node` reaches no quorum on the lease port. The problems that name the members to
    /// which that port is blocked have the same code.
    pub fn prevents_renewal(&self) -> bool {
        self.code == Self::LEASE_PORT_BLOCKED && self.peers.is_empty()
    }

    /// Whether `node` can hold `vips`, but may not serve their clients. That usually lowers its
    /// priority.
    pub fn lowers_priority(&self) -> bool {
        let codes = [
            Self::TRACKER_DOWN,
            Self::PATH_DEGRADED,
            Self::RESOURCE_FAILED,
        ];
        !self.fault && codes.contains(&&*self.code)
    }

    /// The message, preceded by the node and the VIPs.
    pub fn description(&self) -> String {
        let mut text = String::new();
        if let Some(node) = &self.node {
            text += &format!("{node}: ");
        }
        if !self.vips.is_empty() {
            text += &format!("vip.{}: ", summarize_names(&self.vips));
        }
        if self.fault {
            text += "FAULT, ";
        }

        text + &self.message
    }

    /// Attributes a received problem to its sender, and makes its texts safe to print.
    pub(crate) fn received_from(self, node: &str) -> Self {
        Self {
            code: single_line(&self.code),
            subcode: self.subcode.as_deref().map(single_line),
            node: Some(node.to_owned()),
            vips: self.vips.iter().map(|vip| single_line(vip)).collect(),
            peers: self.peers.iter().map(|peer| single_line(peer)).collect(),
            message: single_line(&self.message),
            advice: self.advice.as_deref().map(single_line),
            ..self
        }
    }
}

#[cfg(test)]
impl Problem {
    pub(crate) fn example() -> Self {
        Self {
            code: Self::TRACKER_DOWN.to_owned(),
            subcode: None,
            severity: Severity::Warning,
            node: None,
            vips: Vec::new(),
            fault: false,
            peers: Vec::new(),
            consequence: false,
            message: "script check is down".to_owned(),
            advice: None,
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.description())?;
        if let Some(advice) = &self.advice {
            write!(f, ". {advice}")?;
        }

        Ok(())
    }
}
