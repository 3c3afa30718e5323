//! Decides when the grantor needs a tick, and whether that tick scans all groups.
//!
//! A plain tick checks the sessions. A *scan* also examines every group, which is expensive, so the
//! grantor does not wake for scans too often.

use crate::clock::{LeaseInstant, earliest};
use std::hash::{Hash, Hasher};
use std::time::Duration;

/// The minimum time after a scan before the grantor wakes for another one.
const MIN_SCAN_INTERVAL: Duration = Duration::from_millis(50);
/// Lengthens that interval when there are many groups, to limit the CPU time of scans.
const SCAN_INTERVAL_PER_GROUP: Duration = Duration::from_micros(400);

/// The grantor's pending ticks and scans.
#[derive(Clone, Debug, Default)]
pub(super) struct Schedule {
    /// When the next tick is needed, regardless of scans.
    tick_at: Option<LeaseInstant>,
    /// From when a tick must include a scan.
    scan_at: Option<LeaseInstant>,
    /// A due scan does not cause a tick before this time. It still runs if a tick occurs anyway.
    throttled_until: LeaseInstant,
}

impl Schedule {
    /// When the grantor needs its next tick.
    pub(super) fn deadline(&self) -> Option<LeaseInstant> {
        let scan_at = self.scan_at.map(|at| at.later(self.throttled_until));
        earliest([self.tick_at, scan_at])
    }

    /// Requests a tick at the time `at`, if there is one.
    ///
    /// An earlier request is never postponed, so a stream of other events cannot starve the tick.
    pub(super) fn request_tick(&mut self, at: Option<LeaseInstant>) {
        self.tick_at = earliest([self.tick_at, at]);
    }

    /// Records a tick, which satisfies all requests for one.
    pub(super) fn ticked(&mut self) {
        self.tick_at = None;
    }

    /// Makes the next tick include a scan.
    pub(super) fn request_scan(&mut self, now: LeaseInstant) {
        self.scan_at = Some(now);
    }

    pub(super) fn is_scan_due(&self, now: LeaseInstant) -> bool {
        self.scan_at.is_some_and(|at| now.reached(at))
    }

    /// Records a scan of this many `groups`, and schedules the next one.
    pub(super) fn scanned(
        &mut self,
        now: LeaseInstant,
        groups: usize,
        next_scan: Option<LeaseInstant>,
    ) {
        let interval = SCAN_INTERVAL_PER_GROUP * u32::try_from(groups).unwrap_or(u32::MAX);
        self.throttled_until = now + interval.max(MIN_SCAN_INTERVAL);
        self.scan_at = next_scan;
    }
}

/// Hashes nothing. The schedule only skips work that has no effect, so the model checker must not
/// distinguish states by it.
impl Hash for Schedule {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}
