//! Limits sustained VRRP work to half of a core.
//!
//! The lease thread has real-time priority. Without a limit, a packet flood or a thousand instances with 10 ms
//! advertisements would starve the Raft group on which the leases depend.

use hamesh_fencing::clock::LeaseInstant;
use std::time::Duration;

/// This much work may run without a pause, which is enough to take over a thousand instances.
const MAX_BURST: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct CpuBudget {
    /// The instant by which past work will have been matched by the same amount of idle time.
    balanced_at: LeaseInstant,
}

impl CpuBudget {
    pub(super) fn charge(&mut self, started: LeaseInstant, now: LeaseInstant) {
        let elapsed = now.since(started);
        // Lease work is never paused, so limit the debt that it adds.
        self.balanced_at = (self.balanced_at.later(started) + elapsed * 2).earlier(now + MAX_BURST + elapsed);
    }

    /// How long further VRRP work must wait.
    pub(super) fn required_pause(&self, now: LeaseInstant) -> Duration {
        now.wait_time(self.balanced_at).saturating_sub(MAX_BURST)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn burst_runs_without_pause_and_sustained_work_gets_half() {
        let (start, slice) = (LeaseInstant::default() + MAX_BURST, Duration::from_millis(5));
        let (mut budget, mut now) = (CpuBudget::default(), start);
        let (mut worked, mut worked_before_pause) = (Duration::ZERO, None);
        while now.since(start) < MAX_BURST * 10 {
            let pause = budget.required_pause(now);
            if !pause.is_zero() {
                worked_before_pause.get_or_insert(worked);
            }
            budget.charge(now + pause, now + pause + slice);
            now = now + pause + slice;
            worked += slice;
        }
        assert_eq!(worked_before_pause, Some(MAX_BURST + slice));
        assert!(worked <= MAX_BURST * 11 / 2 + slice * 2, "{worked:?}");
        assert_eq!(budget.required_pause(now + MAX_BURST * 2), Duration::ZERO);
    }
}
