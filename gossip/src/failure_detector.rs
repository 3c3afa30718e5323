//! Declares a node dead when its heartbeat has not advanced for a fixed number of local gossip
//! rounds.
//!
//! chitchat's phi accrual detector adapts to the update rate. In a large cluster it suspects a node
//! after a quarter of a second, and each suspicion reassigns health checks. Counting rounds also
//! means that a node which was paused does not suspect all others when it resumes.

use chitchat::Heartbeat;

const MAX_MISSED_ROUNDS: u32 = 10;

/// The liveness of one node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FailureDetector {
    incarnation: u64,
    heartbeat: Heartbeat,
    missed_rounds: u32,
}

impl FailureDetector {
    /// The node starts out dead, because its first heartbeat may be an old one relayed by another
    /// node.
    pub(crate) fn new(incarnation: u64, heartbeat: Heartbeat) -> Self {
        Self {
            incarnation,
            heartbeat,
            missed_rounds: MAX_MISSED_ROUNDS,
        }
    }

    pub(crate) fn update(&mut self, incarnation: u64, heartbeat: Heartbeat, round_ended: bool) {
        if incarnation != self.incarnation {
            *self = Self::new(incarnation, heartbeat);
        } else if heartbeat > self.heartbeat {
            *self = Self {
                incarnation,
                heartbeat,
                missed_rounds: 0,
            };
        } else if round_ended {
            self.missed_rounds = self.missed_rounds.saturating_add(1);
        }
    }

    pub(crate) fn is_alive(&self) -> bool {
        self.missed_rounds < MAX_MISSED_ROUNDS
    }
}
