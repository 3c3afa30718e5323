//! The recent errors of a resource's checks on this node.
//!
//! A throttled API fails only some calls, so a single check shows neither that a director is free
//! of an error nor that it alone has it.

use super::command::{ErrorClass, Outcome};
use hamesh_fencing::clock::LeaseInstant;
use std::time::Duration;

/// This many successful checks in a row clear an error. More errors in a row make it persistent.
const SIGNIFICANT_RUN: u32 = 4;

/// The errors since the last [`SIGNIFICANT_RUN`] conclusive checks in a row.
#[derive(Debug, Default)]
pub(super) struct ErrorHistory {
    last_class: Option<ErrorClass>,
    /// The number of conclusive checks since the last error.
    conclusive_count: u32,
    /// The errors since the last conclusive check.
    streak: Option<Streak>,
    /// Whether the other directors had the error too, when they last replied.
    pub is_shared: bool,
}

#[derive(Clone, Copy, Debug)]
struct Streak {
    since: LeaseInstant,
    length: u32,
}

impl ErrorHistory {
    /// Records the `outcome` of a check.
    pub fn record(&mut self, now: LeaseInstant, outcome: &Outcome) {
        match outcome {
            Outcome::Error(class, _) => self.record_error(now, *class),
            Outcome::Inconclusive(_) => self.record_error(now, ErrorClass::Soft),
            Outcome::Success | Outcome::NotRunning(_) | Outcome::Changing(_) => {
                self.streak = None;
                self.conclusive_count += 1;
                if self.conclusive_count >= SIGNIFICANT_RUN {
                    *self = Self::default();
                }
            }
        }
    }

    fn record_error(&mut self, now: LeaseInstant, class: ErrorClass) {
        self.last_class = Some(class);
        self.conclusive_count = 0;

        let streak = self.streak.get_or_insert(Streak {
            since: now,
            length: 0,
        });
        streak.length = streak.length.saturating_add(1);
    }

    /// The class of the last error, if there is a recent one.
    pub fn last_class(&self) -> Option<ErrorClass> {
        self.last_class
    }

    /// The number of errors since the last conclusive check.
    pub fn streak_length(&self) -> u32 {
        self.streak.map_or(0, |streak| streak.length)
    }

    /// Whether the error has outlasted [`SIGNIFICANT_RUN`] repetitions of the check, or else its
    /// `time_limit`.
    pub fn is_persistent(&self, now: LeaseInstant, time_limit: Duration) -> bool {
        self.streak.is_some_and(|streak| {
            streak.length > SIGNIFICANT_RUN || now.reached(streak.since + time_limit)
        })
    }
}
