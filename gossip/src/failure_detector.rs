//! Declares a node dead when its heartbeat stops for a fixed number of local gossip rounds.
//!
//! chitchat's phi accrual detector adapts to the update rate. In a large cluster it suspects a node
//! after a quarter of a second, and each suspicion reassigns health checks. Counting rounds also
//! means that a node which was paused does not suspect all others when it resumes.

use chitchat::Heartbeat;

/// A node is dead after this many consecutive rounds without a new heartbeat.
const MAX_MISSED_ROUNDS: u32 = 10;

/// The reason why the gossip state is examined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trigger {
    /// A fact or the set of members has changed.
    Change,
    /// The timer of the local round has fired.
    RoundEnded,
}

/// The liveness of one node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FailureDetector {
    incarnation: u64,
    /// The highest heartbeat seen from `incarnation`.
    heartbeat: Heartbeat,
    missed_rounds: u32,
}

impl FailureDetector {
    /// Creates a detector from the first heartbeat of an incarnation.
    ///
    /// The node starts out dead, because that heartbeat may be an old one relayed by another node.
    pub(crate) fn new(incarnation: u64, heartbeat: Heartbeat) -> Self {
        Self {
            incarnation,
            heartbeat,
            missed_rounds: MAX_MISSED_ROUNDS,
        }
    }

    /// Records the node's latest known heartbeat. A round in which it has not advanced is missed.
    pub(crate) fn update(&mut self, incarnation: u64, heartbeat: Heartbeat, trigger: Trigger) {
        if incarnation != self.incarnation {
            *self = Self::new(incarnation, heartbeat);
        } else if heartbeat > self.heartbeat {
            *self = Self {
                incarnation,
                heartbeat,
                missed_rounds: 0,
            };
        } else if trigger == Trigger::RoundEnded {
            self.missed_rounds = self.missed_rounds.saturating_add(1);
        }
    }

    pub(crate) fn is_alive(&self) -> bool {
        self.missed_rounds < MAX_MISSED_ROUNDS
    }
}
