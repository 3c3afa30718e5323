//! The results of `hamesh doctor`. Their JSON field names and values are a stable interface.

use derive_more::Display;
use hamesh_model::text::list_first;
use hamesh_node::problem::Problem;
use serde::Serialize;
use std::collections::BTreeMap;

/// The findings of each check, in the order of the output.
pub type Findings = BTreeMap<Check, Vec<Finding>>;

/// The fix for a finding that has no more specific one.
pub const SEE_STATUS: &str = "Run `hamesh status` to list all problems";

/// The subject of a finding, in the order of the output.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
#[display(rename_all = "lowercase")]
pub enum Check {
    Configuration,
    Daemon,
    Health,
    Quorum,
    Network,
    Clocks,
    Vrrp,
    Clients,
    Routing,
    Interfaces,
    Kernel,
    Sysctls,
    Fencing,
    Power,
    Scripts,
    Disk,
    Keepalived,
}

/// The result of a finding.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
#[display(rename_all = "lowercase")]
pub enum Outcome {
    Ok,
    /// The check could not run, so nothing is known.
    Skipped,
    /// A risk, or a setting that is wrong in most setups.
    Warning,
    /// Something does not work now, or will not work at the next failover.
    Failed,
}

/// One result of a check. A check that applies to the node has at least one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    pub outcome: Outcome,
    pub message: String,
    /// The next step, for a warning or a failure.
    pub fix: Option<String>,
    /// A shell command that carries out `fix`.
    pub command: Option<String>,
}

impl Finding {
    pub fn ok(message: impl ToString) -> Self {
        Self {
            outcome: Outcome::Ok,
            message: message.to_string(),
            fix: None,
            command: None,
        }
    }

    /// A check that could not run, for `reason`.
    pub fn skipped(reason: impl ToString) -> Self {
        Self {
            outcome: Outcome::Skipped,
            ..Self::ok(reason)
        }
    }

    /// A risk, with `fix` as the next step for the operator.
    pub fn warning(message: impl ToString, fix: impl ToString) -> Self {
        Self {
            outcome: Outcome::Warning,
            fix: Some(fix.to_string()),
            ..Self::ok(message)
        }
    }

    /// A failure, with `fix` as the next step for the operator.
    pub fn failed(message: impl ToString, fix: impl ToString) -> Self {
        Self {
            outcome: Outcome::Failed,
            ..Self::warning(message, fix)
        }
    }

    /// A problem that the daemon has found, with its advice.
    pub fn of_problem(outcome: Outcome, problem: &Problem) -> Self {
        let fix = problem.advice.as_deref().unwrap_or(SEE_STATUS);
        Self {
            outcome,
            ..Self::warning(problem.description(), fix)
        }
    }

    /// Adds a shell command that carries out the fix.
    pub fn with_command(self, command: impl ToString) -> Self {
        Self {
            command: Some(command.to_string()),
            ..self
        }
    }
}

/// Returns `findings`, or a pass with `message` if there are none.
pub fn or_ok(findings: Vec<Finding>, message: impl ToString) -> Vec<Finding> {
    if findings.is_empty() {
        vec![Finding::ok(message)]
    } else {
        findings
    }
}

/// Joins the first three items, and counts the others.
pub fn abbreviate<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    const MAX_LISTED: usize = 3;
    list_first(MAX_LISTED, items)
}
