//! Decides when the grantor needs a tick, and whether that tick scans all groups.

use crate::clock::LeaseInstant;
use std::hash::{Hash, Hasher};
use std::time::Duration;

/// After a scan, the grantor does not wake for another one for this long.
const MIN_SCAN_INTERVAL: Duration = Duration::from_millis(50);
/// Lengthens that interval when there are many groups, to limit the CPU time of scans.
const SCAN_INTERVAL_PER_GROUP: Duration = Duration::from_micros(400);

#[derive(Clone, Debug, Default)]
pub(super) struct Schedule {
    tick_at: Option<LeaseInstant>,
    scan_at: Option<LeaseInstant>,
    throttled_until: LeaseInstant,
}

impl Schedule {
    pub(super) fn deadline(&self) -> Option<LeaseInstant> {
        let scan_at = self.scan_at.map(|at| at.later(self.throttled_until));
        self.tick_at
            .into_iter()
            .chain(scan_at)
            .reduce(LeaseInstant::earlier)
    }

    /// Never postpones an earlier request, so a stream of other events cannot starve the tick.
    pub(super) fn request_tick(&mut self, at: Option<LeaseInstant>) {
        self.tick_at = self
            .tick_at
            .into_iter()
            .chain(at)
            .reduce(LeaseInstant::earlier);
    }

    pub(super) fn ticked(&mut self) {
        self.tick_at = None;
    }

    pub(super) fn request_scan(&mut self, now: LeaseInstant) {
        self.scan_at = Some(now);
    }

    pub(super) fn is_scan_due(&self, now: LeaseInstant) -> bool {
        self.scan_at.is_some_and(|at| now.reached(at))
    }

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

/// The schedule only skips work that has no effect, so the model checker must not distinguish
/// states by it.
impl Hash for Schedule {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}
