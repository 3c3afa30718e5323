//! The timeouts of Raft.

use std::time::Duration;

/// Raft timeouts, in whole milliseconds. Requires `heartbeat` < `election_min` < `election_max`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The heartbeat interval. Must be well above the round-trip time between voters.
    pub heartbeat: Duration,
    /// The lower bound of the random election timeout, which starts when the leader lease ends.
    pub election_min: Duration,
    /// The upper bound of the election timeout. Also the leader lease: a follower grants no votes
    /// for this long after a message from the leader.
    pub election_max: Duration,
}

impl Timing {
    /// Whether the timeouts are in the required order.
    pub fn is_ordered(&self) -> bool {
        self.heartbeat < self.election_min && self.election_min < self.election_max
    }
}
