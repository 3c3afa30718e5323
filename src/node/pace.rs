//! How much of its core the lane's work for the LAN takes.
//!
//! Under real-time priority nothing else runs on a core while there is something to do, and hosts on the LAN, or a thousand
//! virtual routers with adverts every 10 ms, can see to it that there always is. The leases rest on a Raft group that runs below it.

use hamesh_fencing::clock::LeaseInstant;
use std::time::Duration;

/// So much work may come together, as a takeover of a thousand virtual routers is. Beyond it, each turn is followed by as long a rest.
const BURST: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct Pace {
    /// Until then the work of the past has had its half.
    due: LeaseInstant,
}

impl Pace {
    /// What was begun at `begun` is done.
    pub(super) fn worked(&mut self, begun: LeaseInstant, now: LeaseInstant) {
        let took = now.since(begun);
        // Some work does not wait, and is no reason for a longer rest.
        self.due = (self.due.later(begun) + took * 2).earlier(now + BURST + took);
    }

    /// How long more work has to wait.
    pub(super) fn pause(&self, now: LeaseInstant) -> Duration {
        now.wait_time(self.due).saturating_sub(BURST)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_has_no_pause_and_steady_work_half_of_the_time() {
        let (mut pace, mut now, turn) = (Pace::default(), LeaseInstant::default() + BURST, Duration::from_millis(5));
        let (mut worked, mut first) = (Duration::ZERO, None);
        let begun = now;
        while now.since(begun) < BURST * 10 {
            let pause = pace.pause(now);
            if !pause.is_zero() {
                first.get_or_insert(worked);
            }
            now = now + pause;
            pace.worked(now, now + turn);
            now = now + turn;
            worked += turn;
        }
        assert_eq!(first, Some(BURST + turn));
        assert!(worked <= BURST * 11 / 2 + turn * 2, "{worked:?}");
        assert_eq!(pace.pause(now + BURST * 2), Duration::ZERO);
    }
}
