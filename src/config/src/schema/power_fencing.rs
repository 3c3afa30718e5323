//! The fence agent of a cluster of two directors.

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
    /// The agent with its options and `action=off` as input.
    pub off: TrackScript,
    /// The agent with its options and `action=status` as input.
    pub status: TrackScript,
    /// The values from `secret_files`, which must be removed from the agent's output.
    pub secrets: Vec<String>,
}

impl fmt::Debug for PowerFencingConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PowerFencingConfig")
            .field("peer", &self.peer)
            .finish_non_exhaustive()
    }
}
