//! The timeouts of Raft.

use crate::membership::Membership;
use std::time::Duration;

/// The time between the heartbeats of an idle leader. It is shorter than the mesh's keep-alive
/// interval, so that the leader's connections need no further packets.
const IDLE_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(800);
/// The same for the only voter, which no follower can replace. The keep-alives between its
/// heartbeats cost half as many packets.
const SOLE_VOTER_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(4800);
/// A leader becomes idle this many leader leases after it was last needed.
const LEASES_BEFORE_IDLE: u32 = 4;

/// The time between the heartbeats of an idle leader of `membership`.
pub(crate) fn idle_heartbeat_interval(membership: &Membership) -> Duration {
    if membership.voters().len() == 1 {
        SOLE_VOTER_HEARTBEAT_INTERVAL
    } else {
        IDLE_HEARTBEAT_INTERVAL
    }
}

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
    /// How long a leader keeps the full heartbeat rate after it was last needed.
    pub fn idle_delay(&self) -> Duration {
        self.election_max * LEASES_BEFORE_IDLE
    }

    /// Whether the timeouts are in the required order.
    pub fn is_ordered(&self) -> bool {
        self.heartbeat < self.election_min && self.election_min < self.election_max
    }
}
