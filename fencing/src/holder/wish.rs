//! A group that a director wants, and how it stands for it after claims that have failed.

use crate::clock::LeaseInstant;
use hamesh_raft::state::Candidate;
use std::time::Duration;

/// The longest pause after claims that failed, before it stands again (V4).
const PAUSE: Duration = Duration::from_secs(60);
/// The same before it takes the group from another: what can never be claimed here would be dark every minute.
pub const MAX_PREEMPTION_BACKOFF: Duration = Duration::from_secs(600);

#[derive(Clone, Debug, Hash)]
pub(super) struct Wish {
    pub(super) candidate: Candidate,
    pub(super) wanted: bool,
    pub(super) proposed: Option<LeaseInstant>,
    /// Claims that have failed since the last one that did not, and when the latest did.
    failures: u32,
    failed: Option<LeaseInstant>,
}

impl Wish {
    pub(super) fn new(candidate: Candidate) -> Self {
        Self { candidate, wanted: true, proposed: None, failures: 0, failed: None }
    }

    /// It is wanted, as `candidate` from now on.
    pub(super) fn want(&mut self, candidate: Candidate) {
        if self.candidate != candidate {
            self.proposed = None;
        }
        if self.candidate.definition != candidate.definition {
            // It may be what was wrong.
            self.claimed();
        }
        (self.candidate, self.wanted) = (candidate, true);
    }

    pub(super) fn claimed(&mut self) {
        (self.failures, self.failed) = (0, None);
    }

    pub(super) fn claim_failed(&mut self, now: LeaseInstant) {
        (self.failures, self.failed) = (self.failures.saturating_add(1), Some(now));
    }

    /// Whether it is too soon to stand again.
    pub(super) fn rests(&self, now: LeaseInstant) -> bool {
        self.pauses(now, PAUSE)
    }

    /// Whether it may take the group from another now.
    pub(super) fn preempts(&self, now: LeaseInstant) -> bool {
        self.candidate.preempt && !self.pauses(now, MAX_PREEMPTION_BACKOFF)
    }

    /// Whether a claim has failed just now: 1 s ago, twice as long for each that failed before it, and `longest` at most.
    fn pauses(&self, now: LeaseInstant, longest: Duration) -> bool {
        let pause = Duration::from_secs(1 << self.failures.saturating_sub(1).min(12)).min(longest);
        self.failed.is_some_and(|at| now.since(at) < pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_raft::command::{GroupDefinition, Family};

    fn at(millis: u64) -> LeaseInstant {
        LeaseInstant::default() + Duration::from_millis(millis)
    }

    #[test]
    fn what_fails_again_and_again_stands_every_minute_and_takes_it_from_another_every_ten() {
        let definition = GroupDefinition { family: Family::V4, vrid: 1, addresses: Vec::new() };
        let mut wish = Wish::new(Candidate { definition, priority: 100, preempt: false });
        assert!(!wish.pauses(at(0), PAUSE));
        let seconds =
            [(1, 1, 1), (2, 2, 2), (6, 32, 32), (7, 60, 64), (8, 60, 128), (11, 60, 600), (u32::MAX, 60, 600)];
        for (failures, stands, preempts) in seconds {
            (wish.failures, wish.failed) = (failures, Some(at(0)));
            for (longest, pause) in [(PAUSE, stands), (MAX_PREEMPTION_BACKOFF, preempts)] {
                let ends = at(pause * 1000);
                assert!(
                    wish.pauses(at(pause * 1000 - 1), longest) && !wish.pauses(ends, longest),
                    "{failures}, {longest:?}"
                );
            }
        }
    }
}
