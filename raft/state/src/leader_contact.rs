//! A follower's record of its leader. Performs no I/O and reads no clock.
//!
//! An idle leader sends few heartbeats (see [`crate::followers`]), so its death would go unnoticed
//! for over a second. A follower that needs the leader therefore *wakes*: it requests a heartbeat,
//! and shortens the leader's lease. A leader that responds keeps its role.

use crate::command::NodeId;
use crate::membership::Membership;
use crate::timing::{Timing, idle_heartbeat_interval};
use std::time::Instant;

/// The last append that a follower has received from a leader that was not outdated.
#[derive(Clone, Copy, Debug)]
pub struct LeaderContact {
    node: NodeId,
    received_at: Instant,
    /// Whether the append announced that the leader is idle.
    is_idle: bool,
    /// When this follower first needed the idle leader after that append.
    woken_at: Option<Instant>,
}

impl LeaderContact {
    /// Records an append from `node`, which may announce that the leader is idle.
    pub fn new(now: Instant, node: NodeId, is_idle: bool) -> Self {
        Self {
            node,
            received_at: now,
            is_idle,
            woken_at: None,
        }
    }

    /// The leader.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Records that the leader is needed now.
    ///
    /// Returns true if the caller must send a wake request to all voters. The leader among them
    /// responds with heartbeats, and the others must be ready to vote if it does not.
    pub fn wake(&mut self, now: Instant) -> bool {
        if !self.is_idle || self.woken_at.is_some() {
            return false;
        }

        self.woken_at = Some(now);
        true
    }

    /// When the leader's lease ends, and the election timeout starts.
    pub fn lease_end(&self, timing: &Timing, membership: &Membership) -> Instant {
        let active_end = self.received_at + timing.election_max;
        if !self.is_idle {
            return active_end;
        }

        let idle_end = active_end + idle_heartbeat_interval(membership);
        match self.woken_at {
            Some(woken_at) => (woken_at + timing.election_min).clamp(active_end, idle_end),
            None => idle_end,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    const TIMING: Timing = Timing {
        heartbeat: Duration::from_millis(50),
        election_min: Duration::from_millis(150),
        election_max: Duration::from_millis(300),
    };

    /// The length of the lease in milliseconds, if the follower wakes at `wake_times`.
    fn lease(is_idle: bool, wake_times: &[u64]) -> u128 {
        let start = Instant::now();
        let mut contact = LeaderContact::new(start, NodeId(1), is_idle);
        for (index, millis) in wake_times.iter().enumerate() {
            let needs_request = contact.wake(start + Duration::from_millis(*millis));
            assert_eq!(needs_request, is_idle && index == 0);
        }

        let membership = Membership {
            voter_sets: vec![[1, 2, 3].map(NodeId).into()],
            ..Membership::default()
        };
        (contact.lease_end(&TIMING, &membership) - start).as_millis()
    }

    #[test]
    fn lease_of_idle_leader_outlasts_its_next_heartbeat() {
        assert_eq!(lease(false, &[]), 300);
        assert_eq!(lease(true, &[]), 1100);
    }

    #[test]
    fn waking_leaves_the_leader_time_to_respond_and_never_extends_its_lease() {
        assert_eq!(lease(true, &[400, 500]), 550);
        assert_eq!(lease(true, &[10]), 300);
        assert_eq!(lease(true, &[1050]), 1100);
        assert_eq!(lease(false, &[290]), 300);
    }
}
