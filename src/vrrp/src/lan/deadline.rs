//! Deadlines for periodic work that may run early, so that it shares a wake-up with other work.

use hamesh_fencing::clock::LeaseInstant;
use std::time::Duration;

/// Periodic work may run early by one part in this many of its period.
const SLACK_DIVISOR: u32 = 4;

/// The span of time in which some work must run.
///
/// The caller sets its timer to [`Self::latest`], and checks [`Self::is_due`] whenever it is awake.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Deadline {
    earliest: LeaseInstant,
    latest: LeaseInstant,
}

impl Deadline {
    /// A deadline for work that must not run before `at`.
    pub fn exact(at: LeaseInstant) -> Self {
        Self {
            earliest: at,
            latest: at,
        }
    }

    /// A deadline one `period` after `start`, for work that may run a quarter of `period` early.
    pub fn with_slack(start: LeaseInstant, period: Duration) -> Self {
        Self {
            earliest: start + (period - period / SLACK_DIVISOR),
            latest: start + period,
        }
    }

    /// Whether the work may run now.
    pub fn is_due(self, now: LeaseInstant) -> bool {
        now.reached(self.earliest)
    }

    /// When the caller must wake up to run the work.
    pub fn latest(self) -> LeaseInstant {
        self.latest
    }
}
