//! The results of a director's client checks, as gossip carries them.

use hamesh_state::command::FencingToken;
use serde::{Deserialize, Serialize};

/// The results of one instance's client checks on one director.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientReport {
    /// Identifies the holder that was tested.
    pub token: FencingToken,
    /// In the order of the configuration.
    pub checks: Vec<ClientResult>,
}

/// The result of one client check on one director.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientResult {
    /// The method and the destination, such as `http 10.0.0.100:80/`.
    pub name: String,
    pub outcome: ClientOutcome,
    /// Always true, and never read. It belongs to the format levels up to 3, whose earlier builds
    /// discard a report without it, and count a failure as an outage only if it is true.
    pub has_passed: bool,
}

/// The state of a client check with the current holder.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClientOutcome {
    /// There is no result yet.
    #[default]
    Pending,
    Passing,
    /// The check fails, for this reason.
    Failing(String),
    /// The director cannot run the check, for this reason.
    Skipped(String),
}
