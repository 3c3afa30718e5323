//! A director's candidacy for a VIP group, with exponential backoff after failed claims.

use super::action::RETRY_INTERVAL;
use crate::clock::LeaseInstant;
use hamesh_state::cause::ReleaseCause;
use hamesh_state::command::Declaration;
use hamesh_state::state::Candidate;
use std::time::Duration;

/// The longest wait after a failed claim before the director becomes a candidate again.
const MAX_BACKOFF: Duration = Duration::from_mins(1);
/// The longest wait after a failed claim before the director preempts again. It is longer than the
/// wait to become a candidate, because each failed preemption is an outage.
pub const MAX_PREEMPTION_BACKOFF: Duration = Duration::from_mins(10);
/// Keeps the shift that doubles the backoff from overflowing. The result exceeds both limits.
const MAX_DOUBLINGS: u32 = 12;

/// This director's intent to hold one group, which the holder declares in the replicated state.
#[derive(Clone, Debug, Hash)]
pub(super) struct Candidacy {
    pub(super) candidate: Candidate,
    /// Set once the director has resigned. The entry remains to preserve the backoff.
    pub(super) resignation: Option<ReleaseCause>,
    /// When the candidacy was last declared or withdrawn.
    pub(super) proposed_at: Option<LeaseInstant>,
    /// How long the group's routes are withdrawn before it is unclaimed. Never zero.
    pub(super) withdrawal_delay: Option<Duration>,
    /// The number of consecutive failed claims.
    failures: u32,
    failed_at: Option<LeaseInstant>,
}

impl Candidacy {
    pub(super) fn new(candidate: Candidate) -> Self {
        Self {
            candidate,
            resignation: None,
            proposed_at: None,
            withdrawal_delay: None,
            failures: 0,
            failed_at: None,
        }
    }

    /// Replaces the candidate, and cancels a resignation.
    pub(super) fn update(&mut self, candidate: Candidate) {
        if self.candidate != candidate {
            self.proposed_at = None;
        }
        if self.candidate.definition != candidate.definition {
            // The old definition may have caused the failures.
            self.reset_backoff();
        }

        self.candidate = candidate;
        self.resignation = None;
    }

    pub(super) fn is_wanted(&self) -> bool {
        self.resignation.is_none()
    }

    pub(super) fn reset_backoff(&mut self) {
        self.failures = 0;
        self.failed_at = None;
    }

    pub(super) fn claim_failed(&mut self, now: LeaseInstant) {
        self.failures = self.failures.saturating_add(1);
        self.failed_at = Some(now);
    }

    /// Whether a failed claim keeps the director from becoming a candidate.
    pub(super) fn is_backing_off(&self, now: LeaseInstant) -> bool {
        self.is_within_backoff(now, MAX_BACKOFF)
    }

    /// Whether preemption is configured, and no failed claim suspends it.
    pub(super) fn may_preempt(&self, now: LeaseInstant) -> bool {
        self.candidate.preempt && !self.is_within_backoff(now, MAX_PREEMPTION_BACKOFF)
    }

    /// Whether `declared`, the candidate in the applied state, is the one to declare at `now`.
    pub(super) fn is_declared_as(&self, now: LeaseInstant, declared: &Candidate) -> bool {
        declared.definition == self.candidate.definition
            && declared.priority == self.candidate.priority
            && declared.preempt == self.may_preempt(now)
    }

    /// Whether the candidacy may be declared or withdrawn now, which is at most once per
    /// [`RETRY_INTERVAL`].
    pub(super) fn is_proposal_due(&self, now: LeaseInstant) -> bool {
        self.proposed_at
            .is_none_or(|at| now.since(at) >= RETRY_INTERVAL)
    }

    /// The candidacy for `group`, as it is to be declared at `now`.
    pub(super) fn declaration(&self, now: LeaseInstant, group: &str) -> Declaration {
        Declaration {
            group: group.to_owned(),
            definition: self.candidate.definition.clone(),
            priority: self.candidate.priority,
            preempt: self.may_preempt(now),
        }
    }

    /// The expiry times of the retry interval and of both backoffs.
    pub(super) fn timers(&self) -> impl Iterator<Item = LeaseInstant> {
        let backoffs = [MAX_BACKOFF, MAX_PREEMPTION_BACKOFF]
            .map(|limit| Some(self.failed_at? + self.backoff(limit)));
        let retry = self.proposed_at.map(|at| at + RETRY_INTERVAL);

        backoffs.into_iter().flatten().chain(retry)
    }

    fn is_within_backoff(&self, now: LeaseInstant, limit: Duration) -> bool {
        self.failed_at
            .is_some_and(|at| now.since(at) < self.backoff(limit))
    }

    /// The wait after the last failure. It starts at one second, and doubles up to `limit`.
    fn backoff(&self, limit: Duration) -> Duration {
        let doublings = self.failures.saturating_sub(1).min(MAX_DOUBLINGS);
        Duration::from_secs(1 << doublings).min(limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_state::address::Family;
    use hamesh_state::command::GroupDefinition;

    fn at(millis: u64) -> LeaseInstant {
        LeaseInstant::default() + Duration::from_millis(millis)
    }

    #[test]
    fn backoff_doubles_up_to_its_limit() {
        let definition = GroupDefinition {
            family: Family::V4,
            vrid: 1,
            addresses: Vec::new(),
            zones: Vec::new(),
        };
        let mut candidacy = Candidacy::new(Candidate {
            definition,
            priority: 100,
            preempt: false,
        });
        assert!(!candidacy.is_within_backoff(at(0), MAX_BACKOFF));
        let seconds = [
            (1, 1, 1),
            (2, 2, 2),
            (6, 32, 32),
            (7, 60, 64),
            (8, 60, 128),
            (11, 60, 600),
            (u32::MAX, 60, 600),
        ];
        for (failures, candidacy_backoff, preemption_backoff) in seconds {
            (candidacy.failures, candidacy.failed_at) = (failures, Some(at(0)));
            for (limit, backoff) in [
                (MAX_BACKOFF, candidacy_backoff),
                (MAX_PREEMPTION_BACKOFF, preemption_backoff),
            ] {
                let ends = at(backoff * 1000);
                assert!(
                    candidacy.is_within_backoff(at(backoff * 1000 - 1), limit)
                        && !candidacy.is_within_backoff(ends, limit),
                    "{failures}, {limit:?}"
                );
            }
        }
    }
}
