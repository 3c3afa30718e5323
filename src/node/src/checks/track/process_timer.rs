//! Chooses when the tracked processes are counted, without I/O.
//!
//! Only a count changes the state of a tracker. The exit of a watched process just makes one due.
//! All times are offsets from the start of the tracker.

use std::time::Duration;

/// The interval after an exit, which finds a restarted process.
const QUICK_INTERVAL: Duration = Duration::from_millis(100);
/// For how long that interval applies.
const QUICK_TIME: Duration = Duration::from_secs(2);
/// The interval while a new process could change a state.
const NORMAL_INTERVAL: Duration = Duration::from_millis(500);
/// The interval while only an exit or an `exec` could.
const SLOW_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct ProcessTimer {
    /// `None` if a count is due at once.
    last_count: Option<Duration>,
    quick_until: Duration,
    /// Whether an exit may go unnoticed.
    has_watch_failed: bool,
}

impl ProcessTimer {
    /// When the next count is due. `is_settled` means that watched processes keep all trackers up.
    pub(super) fn next_count(&self, is_settled: bool) -> Duration {
        let Some(last) = self.last_count else {
            return Duration::ZERO;
        };

        if last < self.quick_until {
            last + QUICK_INTERVAL
        } else if is_settled && !self.has_watch_failed {
            last + SLOW_INTERVAL
        } else {
            last + NORMAL_INTERVAL
        }
    }

    pub(super) fn on_count(&mut self, now: Duration) {
        self.last_count = Some(now);
    }

    pub(super) fn on_exit(&mut self, now: Duration) {
        // Many exits at once cause no more counts than the quick interval allows.
        if now >= self.quick_until {
            self.request_count();
        }
        self.quick_until = now + QUICK_TIME;
    }

    pub(super) fn on_watch_failed(&mut self) {
        self.has_watch_failed = true;
    }

    pub(super) fn request_count(&mut self) {
        self.last_count = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_causes_a_count_at_once_and_quick_ones_for_a_while() {
        let mut timer = ProcessTimer::default();
        timer.on_count(Duration::ZERO);
        assert_eq!(timer.next_count(true), SLOW_INTERVAL);
        assert_eq!(timer.next_count(false), NORMAL_INTERVAL);

        let exit = Duration::from_secs(1);
        timer.on_exit(exit);
        assert!(timer.next_count(true) <= exit);
        timer.on_count(exit);
        assert_eq!(timer.next_count(true), exit + QUICK_INTERVAL);

        let end = exit + QUICK_TIME;
        timer.on_count(end);
        assert_eq!(timer.next_count(true), end + SLOW_INTERVAL);

        timer.on_watch_failed();
        assert_eq!(timer.next_count(true), end + NORMAL_INTERVAL);
    }
}
