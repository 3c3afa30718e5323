//! Measures failovers on the node that takes over: from the previous holder's last packet to the
//! entry into MASTER.
//!
//! A holder that resigns sends a packet right after it has stopped serving, so the measurement is
//! the outage. A holder that falls silent may have served for a while after its last advertisement,
//! so the measurement is an upper bound.

use super::status::FailoverDurations;
use hamesh_fencing::clock::LeaseInstant;

/// The start of the failover measurement for one instance: the previous holder's last packet.
#[derive(Clone, Copy, Default)]
pub(super) enum FailoverTimer {
    /// There is nothing to measure: no other member has been MASTER since this node or an external
    /// router last was.
    #[default]
    Idle,
    /// Another member last advertised as MASTER at this time.
    Advertised(LeaseInstant),
    /// Another member reported at this time that it had stopped serving.
    Resigned(LeaseInstant),
}

impl FailoverTimer {
    /// Notes a priority-0 advertisement or a `TransferReady`. A holder sends both, and the first
    /// one counts.
    pub(super) fn on_resigned(&mut self, at: LeaseInstant) {
        if !matches!(self, Self::Resigned(_)) {
            *self = Self::Resigned(at);
        }
    }

    /// Records the duration of the failover, and resets the timer. Call this on entering MASTER.
    pub(super) fn finish(&mut self, now: LeaseInstant, durations: &mut FailoverDurations) {
        match std::mem::take(self) {
            Self::Idle => {}
            Self::Advertised(at) => durations.silent.record(now.since(at)),
            Self::Resigned(at) => durations.resigned.record(now.since(at)),
        }
    }
}
