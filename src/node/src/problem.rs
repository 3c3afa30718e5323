//! Conditions that currently need an operator's attention.
//!
//! `hamesh-admin` detects them. The history records them, and exchanges them with the peers.

mod code;
mod severity;

pub use code::{ProblemCode, ProblemTrait};
pub use severity::Severity;

use derive_more::Display;
use hamesh_model::text::{single_line, summarize_names};
use serde::{Deserialize, Serialize};
use std::fmt;
use utoipa::ToSchema;

/// The defect behind [`ProblemCode::TieBreakerNotReady`].
#[derive(Clone, Debug, Display, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[display(rename_all = "snake_case")]
pub enum Subcode {
    Silent,
    OnDirector,
    Gaps,
    Slow,
    BeaconsLost,
    /// A value from a later version, which is kept and shown.
    #[serde(untagged)]
    #[display("{_0}")]
    Unknown(String),
}

/// A condition that shares its code with others, and on which other nodes act.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The node reaches no quorum on the lease port.
    NoLeaseQuorum,
    /// The tie-breaker has no known defect, but has not passed its test either.
    TieBreakerUntested,
    /// The node hosts the tie-breaker, so its peer would lose both at once.
    TieBreakerOnDirector,
}

/// A condition that lasts until it is fixed. `Display` gives one line with all fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Problem {
    /// Identifies the type of problem, such as `no_standby`.
    #[schema(value_type = String)]
    pub code: ProblemCode,
    /// Distinguishes the conditions that share `code`, if other nodes act on the difference.
    #[schema(value_type = Option<String>)]
    pub subcode: Option<Subcode>,
    /// How much attention the problem needs.
    pub severity: Severity,
    /// The node that has the problem, or null if it concerns the cluster.
    pub node: Option<String>,
    /// The affected VIPs. Empty if the problem is not specific to some VIPs.
    pub vips: Vec<String>,
    /// Whether the problem puts `vips` into FAULT on `node`.
    pub fault: bool,
    /// The members to which `node` has no connection, if that is the problem.
    pub peers: Vec<String>,
    /// Whether another listed problem explains this one. It then ends with that problem.
    pub consequence: bool,
    /// The condition, such as `process haproxy is down`.
    pub message: String,
    /// The next step for the operator.
    pub advice: Option<String>,
    /// Whether `advice` only refers to `hamesh explain`. Such problems are not sent to peers.
    #[serde(skip)]
    pub advises_explain: bool,
}

impl Problem {
    /// A problem of the cluster that concerns no particular VIP, without advice, and with the usual
    /// severity of `code`.
    pub fn new(code: ProblemCode, message: String) -> Self {
        Self {
            severity: code.usual_severity(),
            code,
            subcode: None,
            node: None,
            vips: Vec::new(),
            fault: false,
            peers: Vec::new(),
            consequence: false,
            message,
            advice: None,
            advises_explain: false,
        }
    }

    /// Whether the problem lists `vip`.
    pub fn concerns(&self, vip: &str) -> bool {
        self.vips.iter().any(|name| name == vip)
    }

    /// Whether the problem reports `condition`.
    pub fn is(&self, condition: Condition) -> bool {
        match condition {
            Condition::NoLeaseQuorum => {
                self.code == ProblemCode::LeasePortBlocked && self.peers.is_empty()
            }
            Condition::TieBreakerUntested => {
                self.code == ProblemCode::TieBreakerNotReady && self.subcode.is_none()
            }
            Condition::TieBreakerOnDirector => self.subcode == Some(Subcode::OnDirector),
        }
    }

    /// Whether a failure puts `vips` into FAULT on `node`. Another role does so too, but is healthy.
    pub fn is_failure(&self) -> bool {
        self.fault && self.code != ProblemCode::OtherRole
    }

    /// Whether `node` can hold `vips`, but may not serve their clients.
    pub fn impairs_service(&self) -> bool {
        !self.fault && self.severity > Severity::Info && self.code.has(ProblemTrait::ImpairsService)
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
        if self.is_failure() {
            text += "FAULT, ";
        }

        text + &self.message
    }

    /// Attributes a received problem to its sender, and makes its texts safe to print.
    pub(crate) fn received_from(mut self, node: &str) -> Self {
        if let ProblemCode::Unknown(code) = &mut self.code {
            *code = single_line(code);
        }
        if let Some(Subcode::Unknown(subcode)) = &mut self.subcode {
            *subcode = single_line(subcode);
        }

        Self {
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
        let message = "script check is down".to_owned();
        Self::new(ProblemCode::TrackerDown, message)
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

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn known_code_has_the_same_name_in_json_and_in_text() {
        let code: ProblemCode = serde_json::from_value(json!("ca_rotation_needed")).unwrap();
        assert_eq!(code, ProblemCode::CaRotationNeeded);
        assert_eq!(json!(code), json!("ca_rotation_needed"));
        assert_eq!(code.to_string(), "ca_rotation_needed");
    }

    #[test]
    fn unknown_code_of_a_peer_is_kept_and_shown() {
        let mut sent = json!(Problem::example());
        sent["code"] = json!("fan_failed\n");
        sent["subcode"] = json!("rear");

        let problem: Problem = serde_json::from_value(sent).unwrap();
        let problem = problem.received_from("lb2");
        assert_eq!(problem.code.to_string(), "fan_failed");
        assert_eq!(json!(problem)["code"], "fan_failed");
        assert_eq!(json!(problem)["subcode"], "rear");
    }
}
