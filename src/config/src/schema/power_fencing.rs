//! The settings of power fencing, by which one of two directors switches the other off.
//!
//! A *fence agent* is the program that controls the power. It reads its options
//! from standard input.

use super::track::TrackScript;
use std::fmt;
use std::time::Duration;

/// The `[power_fencing]` section of `hamesh.toml`.
#[derive(Clone, PartialEq, Eq)]
pub struct PowerFencingConfig {
    /// The name of the node whose power the agent controls.
    pub peer: String,
    /// How much longer than a lease the peer must be unreachable before the agent runs.
    pub delay: Duration,
    /// The command that switches the peer off: the agent, with its options and
    /// `action=off` as input.
    pub off: TrackScript,
    /// The command that queries the power state: the agent, with its options and
    /// `action=status` as input.
    pub status: TrackScript,
    /// The values from `secret_files`, which must be removed from the agent's output.
    pub secrets: Vec<String>,
}

/// Shows only the peer, because the commands contain secrets.
impl fmt::Debug for PowerFencingConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PowerFencingConfig")
            .field("peer", &self.peer)
            .finish_non_exhaustive()
    }
}
