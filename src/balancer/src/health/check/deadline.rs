//! The time limits of an attempt that has several steps.

use super::error::CheckError;
use hamesh_config::{Check, TimerRules};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Limits a whole attempt, and each wait for the server.
#[derive(Clone, Copy)]
pub(super) struct Deadline {
    started: Instant,
    total_limit: Duration,
    step_limit: Duration,
    rules: TimerRules,
}

impl Deadline {
    pub(super) fn new(started: Instant, check: &Check) -> Self {
        let step_limit = match check.timers {
            TimerRules::Native => check.timeout,
            TimerRules::Keepalived => check.connect_timeout(),
        };

        Self {
            started,
            total_limit: check.timeout,
            step_limit,
            rules: check.timers,
        }
    }

    /// Whether the check comes from a `keepalived.conf`.
    pub(super) fn follows_keepalived(self) -> bool {
        self.rules == TimerRules::Keepalived
    }

    pub(super) fn has_passed(self) -> bool {
        self.started.elapsed() >= self.total_limit
    }

    /// The longest wait for the server.
    pub(super) fn step_limit(self) -> Duration {
        self.step_limit
    }

    /// Runs `step` within its own limit and that of the attempt.
    pub(super) async fn limit<T>(self, step: impl Future<Output = T>) -> Result<T, CheckError> {
        let step_end = Instant::now() + self.step_limit;
        let end = step_end.min(self.started + self.total_limit);
        let result = timeout_at(end, step).await;
        result.map_err(|_| CheckError::timed_out(self.step_limit))
    }
}
