//! Limits sustained VRRP work to a share of one core.
//!
//! The lease thread has real-time priority. Without a limit, a packet flood or a thousand instances
//! with 10 ms advertisements would starve the Raft group on which the leases depend.

use hamesh_fencing::clock::LeaseInstant;
use std::time::Duration;

/// How far work may run ahead of its share before it is paused. This is enough to take over
/// a thousand instances.
const MAX_BURST: Duration = Duration::from_secs(1);

/// The cause of some work, which determines its share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Work {
    /// Handling packets. Its share is low, because any host on the LAN can cause this work, and
    /// reading the packets costs further time.
    ReceivedPackets,
    /// Handling timers. Only the configuration determines the amount of this work.
    Timers,
}

impl Work {
    /// The share of a core in percent.
    fn share(self) -> u32 {
        match self {
            Self::ReceivedPackets => 50,
            Self::Timers => 85,
        }
    }
}

/// Tracks how much idle time the lease thread owes for its recent work.
#[derive(Debug, Default)]
pub(super) struct CpuBudget {
    /// The instant by which past work will have been followed by enough idle time.
    balanced_at: LeaseInstant,
}

impl CpuBudget {
    /// Accounts for `work` that ran from `started` until `now`.
    pub(super) fn charge(&mut self, work: Work, started: LeaseInstant, now: LeaseInstant) {
        let elapsed = now.since(started);
        let cost = elapsed * 100 / work.share();
        let balanced_at = self.balanced_at.later(started) + cost;

        // Lease work continues during a pause and is charged too. Cap the pause at the idle time
        // for this piece of work, so that it cannot grow without bound.
        let idle_time = cost - elapsed;
        let limit = now + MAX_BURST + idle_time;
        self.balanced_at = balanced_at.earlier(limit);
    }

    /// How long further VRRP work must wait.
    pub(super) fn required_pause(&self, now: LeaseInstant) -> Duration {
        now.wait_time(self.balanced_at).saturating_sub(MAX_BURST)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLICE: Duration = Duration::from_millis(5);

    /// Works as much as the budget allows. Returns the work done before the first pause, and in
    /// total.
    fn work_for(duration: Duration, work: Work) -> (Option<Duration>, Duration) {
        let start = LeaseInstant::default() + MAX_BURST;
        let (mut budget, mut now) = (CpuBudget::default(), start);
        let (mut worked, mut worked_before_pause) = (Duration::ZERO, None);
        while now.since(start) < duration {
            let pause = budget.required_pause(now);
            if !pause.is_zero() {
                worked_before_pause.get_or_insert(worked);
            }
            budget.charge(work, now + pause, now + pause + SLICE);
            now = now + pause + SLICE;
            worked += SLICE;
        }
        assert_eq!(budget.required_pause(now + MAX_BURST * 2), Duration::ZERO);
        (worked_before_pause, worked)
    }

    #[test]
    fn burst_of_packets_runs_without_pause_and_a_flood_gets_half() {
        let (worked_before_pause, worked) = work_for(MAX_BURST * 10, Work::ReceivedPackets);
        assert_eq!(worked_before_pause, Some(MAX_BURST + SLICE));
        assert!(worked <= MAX_BURST * 11 / 2 + SLICE * 2, "{worked:?}");
    }

    #[test]
    fn timers_get_most_of_a_core_but_not_all() {
        let (_, worked) = work_for(MAX_BURST * 100, Work::Timers);
        assert!(
            (MAX_BURST * 85..MAX_BURST * 87).contains(&worked),
            "{worked:?}"
        );
    }
}
