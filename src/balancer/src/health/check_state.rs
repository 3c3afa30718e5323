//! Turns a check's results into a state and a weight, using the `rise`, `fall`, `loss`
//! and `slow` settings.

use super::target::{CheckReport, CheckResult};
use hamesh_config::{Check, CheckMethod, LossPolicy, SlowPolicy, TimerRules};
use hamesh_gossip::observation::{Observation, ObservedWeight, TargetState, WeightAdjustment};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

const FULL_WEIGHT_PERCENT: u8 = 100;
/// A shorter attempt does not delay the next one, so that attempts stay in their batches.
const NEGLIGIBLE_DURATION: Duration = Duration::from_millis(20);
/// The number of results for which a failure counts as recent. An overloaded server passes a few
/// attempts in a row by chance, but rarely this many.
const RECENT_RESULTS: u8 = 16;

/// The local state of one target. Times are relative to the start of the monitor.
#[derive(Clone, Debug)]
pub(super) struct CheckState {
    check: Arc<Check>,
    /// The state according to `rise` and `fall` alone. [`Self::state`] also considers loss.
    streak_state: Option<TargetState>,
    /// The number of consecutive results that differ from `streak_state`.
    streak: u8,
    /// The number of consecutive failures, modulo `fall`.
    retries: u8,
    /// Whether a failure counts at once while there is no `streak_state`.
    skips_first_retries: bool,
    /// When the running attempt started, or `None` between attempts.
    attempt_started: Option<Duration>,
    next_attempt: Duration,
    last_error: Option<Box<str>>,
    down_reason: Option<Box<str>>,
    /// The weight adjustment that the latest success reported.
    adjustment: WeightAdjustment,
    response_time: Option<Duration>,
    /// Whether the weight is reduced because of slow responses.
    is_slow: bool,
    /// The number of consecutive successes whose speed differs from `is_slow`.
    slow_streak: u8,
    /// Recent results, with the latest in the lowest bit. A set bit is a failure.
    history: u128,
    /// The number of results in `history`, saturating. Skipped attempts do not count.
    result_count: u8,
    /// The number of consecutive attempts that could not run, saturating.
    skipped: u8,
    /// The peers' result at the latest attempt that could run, or at the latest adoption.
    peer_result: Option<Observation>,
    /// Whether the latest failure was a timeout or an unreachable server. Successes do not reset
    /// this, so that a returning path reports no failed reply before its `rise`.
    lacks_answer: bool,
    /// The number of consecutive attempts that found the server unreachable, saturating.
    unreachable: u8,
    /// The time in which the target has been up, and all attempts have passed.
    passing: Option<Range<Duration>>,
    retest: Option<Retest>,
}

/// The attempts since [`CheckState::start_retest`].
#[derive(Clone, Copy, Debug)]
struct Retest {
    /// Whether the running attempt began earlier, and so does not count.
    is_attempt_outdated: bool,
    failures: u8,
}

/// How well a director's own attempts show that a server works.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stability {
    /// The check is not up, or cannot run.
    Unproven,
    Up,
    /// All attempts have passed for so long that the check is up on every working path.
    Steady,
}

/// The number of failures among the last `window` results.
struct Loss {
    failures: u32,
    window: u8,
}

impl CheckState {
    pub(super) fn new(check: Arc<Check>, first_attempt: Duration) -> Self {
        Self {
            check,
            streak_state: None,
            streak: 0,
            retries: 0,
            skips_first_retries: false,
            attempt_started: None,
            next_attempt: first_attempt,
            last_error: None,
            down_reason: None,
            adjustment: WeightAdjustment::Configured,
            response_time: None,
            is_slow: false,
            slow_streak: 0,
            history: 0,
            result_count: 0,
            skipped: 0,
            peer_result: None,
            lacks_answer: false,
            unreachable: 0,
            passing: None,
            retest: None,
        }
    }

    pub(super) fn set_skips_first_retries(&mut self, skips: bool) {
        self.skips_first_retries = skips;
    }

    /// Whether the target is up or down on this director.
    ///
    /// Returns `None` until the first success, `fall` consecutive failures, or excessive loss.
    pub(super) fn state(&self) -> Option<TargetState> {
        if self.excessive_loss().is_some() {
            Some(TargetState::Down)
        } else {
            self.streak_state
        }
    }

    /// Returns the recent loss if it exceeds the check's limit.
    fn excessive_loss(&self) -> Option<Loss> {
        let LossPolicy {
            window,
            max_failures,
        } = self.check.loss?;

        let failures = self.count_failures(window);
        let is_excessive = self.result_count >= window && failures > u32::from(max_failures);
        is_excessive.then_some(Loss { failures, window })
    }

    /// The number of failures among the last `window` results.
    fn count_failures(&self, window: u8) -> u32 {
        let window_mask = !(u128::MAX << window);
        (self.history & window_mask).count_ones()
    }

    /// Whether one of the last [`RECENT_RESULTS`] is a failure.
    pub(super) fn has_failed_recently(&self) -> bool {
        self.count_failures(RECENT_RESULTS) > 0
    }

    /// Whether attempts were started, but none could run.
    pub(super) fn was_always_skipped(&self) -> bool {
        self.result_count == 0 && self.last_error.is_some()
    }

    /// Whether the first attempt has yet to start, and no retest waits for it.
    pub(super) fn is_untried(&self) -> bool {
        self.attempt_started.is_none()
            && self.result_count == 0
            && self.last_error.is_none()
            && self.retest.is_none()
    }

    /// Whether the last `fall` attempts could not run. The state is then not this director's result.
    pub(super) fn is_blocked(&self) -> bool {
        self.skipped >= self.check.fall
    }

    /// Records the peers' result, with which [`Self::follow_peers`] compares later ones.
    pub(super) fn set_peer_result(&mut self, result: Option<Observation>) {
        self.peer_result = result;
    }

    /// Gives a blocked check the peers' `result`, if that has changed or the check has none itself.
    /// Later attempts continue from it.
    ///
    /// A result that differed while the attempts could run describes the peers, and not the server.
    pub(super) fn follow_peers(&mut self, result: Observation) {
        let previous = self.peer_result.replace(result);
        let has_changed = previous.is_some_and(|previous| previous != result);
        if self.state().is_some() && !has_changed {
            return;
        }

        let Observation { state, weight } = result;
        self.streak_state = Some(state);
        self.streak = 0;
        self.history = 0;
        self.down_reason = None;
        self.lacks_answer = false;
        self.adjustment = weight.adjustment;
        self.is_slow = weight.percent < FULL_WEIGHT_PERCENT;
    }

    /// The error from the latest attempt.
    pub(super) fn last_error(&self) -> Option<&str> {
        self.last_error.as_deref()
    }

    /// The error that took the target down. Unlike [`Self::last_error`] it is stable, which avoids
    /// gossip updates.
    pub(super) fn down_reason(&self) -> Option<&str> {
        if self.state() != Some(TargetState::Down) {
            return None;
        }
        self.down_reason.as_deref()
    }

    /// The adjustment from the latest success, and the reduction for slow responses.
    pub(super) fn weight(&self) -> ObservedWeight {
        let percent = match self.check.slow {
            Some(slow) if self.is_slow => slow.weight_percent,
            Some(_) | None => FULL_WEIGHT_PERCENT,
        };

        ObservedWeight {
            adjustment: self.adjustment,
            percent,
        }
    }

    /// The result as other directors receive it. A target that is down has no weight.
    pub(super) fn observation(&self) -> Option<Observation> {
        if self.is_blocked() {
            return None;
        }
        self.last_observation()
    }

    /// Like [`Self::observation`], but also while the check is blocked.
    pub(super) fn last_observation(&self) -> Option<Observation> {
        let state = self.state()?;
        if state != TargetState::Up && self.lacks_answer {
            return Some(TargetState::Unreachable.into());
        }
        if state != TargetState::Up {
            return Some(state.into());
        }

        Some(Observation {
            state,
            weight: self.weight(),
        })
    }

    /// The duration of the latest successful attempt.
    pub(super) fn response_time(&self) -> Option<Duration> {
        self.response_time
    }

    /// When the next attempt is due, or `None` while one is running.
    pub(super) fn next_attempt(&self) -> Option<Duration> {
        self.attempt_started.is_none().then_some(self.next_attempt)
    }

    /// Reacts to a peer's report of a failure by making the next attempt due now.
    ///
    /// Does nothing if this director has already seen a failure.
    pub(super) fn suspect_failure(&mut self, now: Duration) {
        if self.state() == Some(TargetState::Up) && self.streak == 0 {
            self.next_attempt = self.next_attempt.min(now);
        }
    }

    /// Requires a result from attempts that start after this call, and makes the first one due at
    /// `first_attempt` or earlier.
    pub(super) fn start_retest(&mut self, first_attempt: Duration) {
        self.next_attempt = self.next_attempt.min(first_attempt);
        self.retest = Some(Retest {
            is_attempt_outdated: self.attempt_started.is_some(),
            failures: 0,
        });
    }

    /// Whether a retest runs. It ends when an attempt passes and the target is up, when `fall`
    /// attempts have failed and the target is down, or when an attempt cannot run.
    pub(super) fn is_retesting(&self) -> bool {
        self.retest.is_some()
    }

    /// Counts the attempt that has just been applied towards the retest.
    fn update_retest(&mut self, now: Duration) {
        let state = self.state();
        let has_failed = self.count_failures(1) > 0;
        let Some(retest) = &mut self.retest else {
            return;
        };

        if retest.is_attempt_outdated {
            retest.is_attempt_outdated = false;
            self.next_attempt = now;
            return;
        }

        let has_ended = if self.skipped > 0 {
            true
        } else if has_failed {
            retest.failures = retest.failures.saturating_add(1);
            retest.failures >= self.check.fall && state == Some(TargetState::Down)
        } else {
            state == Some(TargetState::Up)
        };
        if has_ended {
            self.retest = None;
        }
    }

    /// Whether the last `fall` attempts have failed in the network path.
    pub(super) fn is_unreachable(&self) -> bool {
        self.unreachable >= self.check.fall
    }

    pub(super) fn stability(&self) -> Stability {
        if self.state() != Some(TargetState::Up) || self.is_blocked() {
            return Stability::Unproven;
        }

        // A peer notices a recovery within one cycle. The further interval allows for gossip.
        let required = self.check.longest_cycle() + self.check.interval;
        match &self.passing {
            Some(time) if time.end - time.start >= required => Stability::Steady,
            Some(_) | None => Stability::Up,
        }
    }

    /// Counts only later attempts towards [`Stability::Steady`].
    pub(super) fn restart_stability(&mut self, now: Duration) {
        if let Some(time) = &mut self.passing {
            *time = now..now;
        }
    }

    /// Counts only later attempts towards [`Self::is_unreachable`].
    pub(super) fn forget_unreachable(&mut self) {
        self.unreachable = 0;
    }

    pub(super) fn start_attempt(&mut self, now: Duration) {
        self.attempt_started = Some(now);
    }

    /// Records a result. Returns whether anything has changed for its users, apart from the
    /// [`Stability`] and [`Self::has_failed_recently`].
    pub(super) fn record(&mut self, now: Duration, report: CheckReport) -> bool {
        let outputs = |check: &Self| {
            (
                check.observation(),
                check.down_reason().is_some(),
                check.weight(),
                check.is_unreachable(),
                check.is_blocked(),
                check.was_always_skipped(),
                check.is_retesting(),
            )
        };

        let previous = outputs(self);
        self.apply_report(now, report);
        self.update_retest(now);
        outputs(self) != previous
    }

    fn apply_report(&mut self, now: Duration, report: CheckReport) {
        let old_state = self.state();
        let passing_since = self.passing.take().map_or(now, |time| time.start);
        self.unreachable = if report.is_unreachable {
            self.unreachable.saturating_add(1)
        } else {
            0
        };

        let observed = match self.apply_slow_policy(report.result, report.elapsed) {
            CheckResult::Up(adjustment) => {
                self.last_error = None;
                self.adjustment = adjustment;
                self.response_time = Some(report.elapsed);
                TargetState::Up
            }
            CheckResult::Down(error) => {
                self.last_error = Some(error.into());
                TargetState::Down
            }
            CheckResult::Skipped(error) => {
                self.last_error = Some(error.into());
                self.schedule_next(now, self.check.interval);
                self.skipped = self.skipped.saturating_add(1);
                return;
            }
        };
        self.skipped = 0;
        self.record_loss(observed);
        self.record_streak(observed);
        if observed == TargetState::Down {
            self.lacks_answer = report.is_unreachable || report.elapsed >= self.check.timeout;
        } else if self.state() == Some(TargetState::Up) {
            self.passing = Some(passing_since..now);
        }

        self.retries = match observed {
            TargetState::Up => 0,
            TargetState::Down | TargetState::Unreachable => (self.retries + 1) % self.check.fall,
        };
        self.schedule_next(now, self.next_period(report.elapsed));

        if old_state != self.state() || self.down_reason.is_none() {
            self.down_reason.clone_from(&self.last_error);
        }
    }

    /// Records the speed of a success. A slow success becomes a failure if `weight_percent` is 0.
    fn apply_slow_policy(&mut self, result: CheckResult, elapsed: Duration) -> CheckResult {
        if !matches!(result, CheckResult::Up(_)) {
            return result;
        }

        let exceeded = self.check.slow.filter(|slow| elapsed > slow.threshold);
        if let Some(SlowPolicy {
            threshold,
            weight_percent: 0,
        }) = exceeded
        {
            let elapsed = elapsed.as_millis();
            let limit = threshold.as_millis();
            return CheckResult::Down(format!("response took {elapsed}ms, limit is {limit}ms"));
        }

        self.record_speed(exceeded.is_some());
        result
    }

    /// Marks the target as slow after `fall` slow successes, and as fast after `rise` fast ones.
    fn record_speed(&mut self, is_slow: bool) {
        if is_slow == self.is_slow {
            self.slow_streak = 0;
        } else {
            self.slow_streak += 1;
        }

        let required = if is_slow {
            self.check.fall
        } else {
            self.check.rise
        };
        if self.slow_streak >= required {
            self.is_slow = is_slow;
            self.slow_streak = 0;
        }
    }

    /// Adds a result to `history`, and sets the error if a success cannot outweigh the recent loss.
    fn record_loss(&mut self, observed: TargetState) {
        self.history = self.history << 1 | u128::from(observed == TargetState::Down);
        self.result_count = self.result_count.saturating_add(1);

        if let Some(Loss { failures, window }) = self.excessive_loss()
            && observed == TargetState::Up
        {
            self.last_error =
                Some(format!("{failures} of the last {window} attempts failed").into());
        }
    }

    /// Changes the state after `rise` or `fall` consecutive results that differ from it.
    fn record_streak(&mut self, observed: TargetState) {
        if self.streak_state == Some(observed) {
            self.streak = 0;
        } else {
            self.streak += 1;
        }

        let required = if self.skips_first_retries && self.streak_state.is_none() {
            1
        } else if observed == TargetState::Down {
            self.check.fall
        } else if self.streak_state.is_none() {
            // The first success counts at once.
            1
        } else {
            self.check.rise
        };
        if self.streak >= required {
            self.streak_state = Some(observed);
            self.streak = 0;
        }
    }

    /// The time from the start of an attempt that took `elapsed` to the start of the next.
    fn next_period(&self, elapsed: Duration) -> Duration {
        let check = &*self.check;
        let follows_keepalived =
            check.timers == TimerRules::Keepalived && check.method.uses_network();

        // Two of keepalived's checkers also repeat their retries while the server is down.
        let retries_while_down = follows_keepalived
            && matches!(check.method, CheckMethod::Tcp | CheckMethod::Smtp { .. });
        let interval = if self.streak > 0 || (retries_while_down && self.retries > 0) {
            check.retry_interval
        } else {
            check.interval
        };

        if follows_keepalived && elapsed > NEGLIGIBLE_DURATION {
            elapsed + interval
        } else {
            interval
        }
    }

    /// Ends the running attempt, and schedules the next one `interval` after its start.
    ///
    /// If that time has passed, the next attempt is due now. Missed attempts are not made up.
    fn schedule_next(&mut self, now: Duration, interval: Duration) {
        self.next_attempt = self
            .attempt_started
            .take()
            .map_or(now, |started| started + interval)
            .max(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::fixtures;

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn settings() -> Check {
        let slow = Some(SlowPolicy {
            threshold: ms(800),
            weight_percent: 0,
        });
        Check {
            interval: ms(2_000),
            retry_interval: ms(500),
            slow,
            ..fixtures::check(CheckMethod::Tcp)
        }
    }

    fn check() -> CheckState {
        CheckState::new(settings().into(), ms(0))
    }

    fn success() -> CheckReport {
        CheckReport {
            result: CheckResult::Up(WeightAdjustment::Configured),
            elapsed: ms(1),
            is_unreachable: false,
        }
    }

    fn failure() -> CheckReport {
        CheckReport {
            result: CheckResult::Down("refused".to_owned()),
            elapsed: ms(1),
            is_unreachable: false,
        }
    }

    /// Records successes (`+`) and failures (`-`), and returns the state after each.
    fn play(check: &mut CheckState, results: &str) -> String {
        let mut states = String::new();
        for result in results.chars() {
            check.start_attempt(ms(0));
            check.record(ms(0), if result == '+' { success() } else { failure() });
            states.push(match check.state() {
                None => '?',
                Some(TargetState::Up) => 'u',
                Some(TargetState::Down | TargetState::Unreachable) => 'd',
            });
        }
        states
    }

    #[test]
    fn state_changes_after_consecutive_results() {
        assert_eq!(
            play(&mut check(), "+-+--+---"),
            "uuuuuuuud",
            "a success resets the count"
        );
        assert_eq!(play(&mut check(), "---+-++"), "??ddddu");
        assert_eq!(
            play(&mut check(), "--+"),
            "??u",
            "the first success is enough"
        );
    }

    #[test]
    fn attempts_follow_interval_and_never_overlap() {
        let mut check = check();
        check.start_attempt(ms(100));
        assert_eq!(check.next_attempt(), None);
        check.record(ms(900), success());
        assert_eq!(check.next_attempt(), Some(ms(2_100)));
        check.start_attempt(ms(2_100));
        check.record(ms(2_200), failure());
        assert_eq!(
            (check.next_attempt(), check.last_error()),
            (Some(ms(2_600)), Some("refused")),
            "uses the retry interval"
        );
        check.start_attempt(ms(2_600));
        assert_eq!(
            check.next_attempt(),
            None,
            "a running attempt delays the next one"
        );
        check.record(ms(9_000), success());
        assert_eq!(
            (check.next_attempt(), check.last_error()),
            (Some(ms(9_000)), None)
        );
    }

    #[test]
    fn keepalived_intervals_begin_at_the_end_of_an_attempt() {
        let settings = Check {
            retry_interval: ms(3_000),
            timers: TimerRules::Keepalived,
            ..settings()
        };
        let mut check = CheckState::new(settings.into(), ms(0));
        play(&mut check, "+");

        let mut starts = Vec::new();
        for _ in 0..6 {
            let start = check.next_attempt().unwrap();
            starts.push(start.as_secs());

            let elapsed = ms(1_000);
            check.start_attempt(start);
            check.record(
                start + elapsed,
                CheckReport {
                    elapsed,
                    ..failure()
                },
            );
        }
        assert_eq!(starts, [2, 6, 10, 13, 17, 21]);
    }

    #[test]
    fn intermittent_loss_takes_target_down() {
        let loss = Some(LossPolicy {
            window: 6,
            max_failures: 2,
        });
        let mut check = CheckState::new(Check { loss, ..settings() }.into(), ms(0));
        assert_eq!(play(&mut check, "+-+-+-"), "uuuuud", "three of six");
        assert_eq!(check.last_error(), Some("refused"));
        assert_eq!(play(&mut check, "+"), "d", "still three of the last six");
        assert_eq!(check.last_error(), Some("3 of the last 6 attempts failed"));
        assert_eq!(play(&mut check, "++"), "uu");
    }

    #[test]
    fn slow_response_counts_as_failure() {
        let mut check = check();
        for _ in 0..3 {
            check.record(
                ms(0),
                CheckReport {
                    elapsed: ms(801),
                    ..success()
                },
            );
        }
        assert_eq!(
            (check.state(), check.last_error()),
            (
                Some(TargetState::Down),
                Some("response took 801ms, limit is 800ms")
            )
        );
        check.record(
            ms(0),
            CheckReport {
                elapsed: ms(800),
                ..success()
            },
        );
        assert_eq!(check.last_error(), None);
    }

    #[test]
    fn consecutive_slow_responses_reduce_weight() {
        let slow = Some(SlowPolicy {
            threshold: ms(800),
            weight_percent: 40,
        });
        let mut check = CheckState::new(Check { slow, ..settings() }.into(), ms(0));
        let mut response_time = |millis| {
            let changed = check.record(
                ms(0),
                CheckReport {
                    elapsed: ms(millis),
                    ..success()
                },
            );
            (check.weight().percent, changed)
        };
        assert_eq!(
            [900, 900, 100].map(&mut response_time),
            [(100, true), (100, false), (100, false)],
            "up, but not yet slow"
        );
        assert_eq!(
            [900, 900, 900].map(&mut response_time),
            [(100, false), (100, false), (40, true)]
        );
        assert_eq!(
            [100, 900, 100, 100].map(&mut response_time),
            [(40, false), (40, false), (40, false), (100, true)]
        );
        assert_eq!(
            (check.state(), check.last_error()),
            (Some(TargetState::Up), None)
        );
    }

    #[test]
    fn skipped_attempts_keep_the_state_but_withdraw_the_observation() {
        let mut check = check();
        assert_eq!(play(&mut check, "+--"), "uuu");
        for count in 1..=5 {
            check.start_attempt(ms(0));
            let skipped = CheckReport {
                result: CheckResult::Skipped("no socket".to_owned()),
                elapsed: ms(0),
                is_unreachable: false,
            };
            assert_eq!(check.record(ms(0), skipped), count == 3);
            assert_eq!(check.observation().is_some(), count < 3);
        }
        assert_eq!(
            (check.state(), check.last_error()),
            (Some(TargetState::Up), Some("no socket"))
        );
        assert_eq!(
            play(&mut check, "-"),
            "d",
            "skipped attempts do not reset the count"
        );
    }

    #[test]
    fn weight_change_is_reported() {
        let mut check = check();
        let report = |adjustment| CheckReport {
            result: CheckResult::Up(adjustment),
            elapsed: ms(3),
            is_unreachable: false,
        };
        let changes = [
            WeightAdjustment::Absolute(7),
            WeightAdjustment::Absolute(7),
            WeightAdjustment::Relative(-1),
        ]
        .map(|adjustment| check.record(ms(0), report(adjustment)));
        assert_eq!(changes, [true, false, true]);
        assert_eq!(
            (check.weight().adjustment, check.response_time()),
            (WeightAdjustment::Relative(-1), Some(ms(3)))
        );
    }
}
