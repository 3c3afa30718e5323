//! The timing of a takeover, which a rehearsal repeats.

use std::time::Duration;

/// The time between two probes while the peer does not answer. No second has more than five.
pub const PROBE_INTERVAL: Duration = Duration::from_millis(205);
/// The voter makes promises for this long after the last confirmation of its mandate.
pub const MANDATE_DURATION: Duration = Duration::from_millis(500);
/// The assumed maximum time that a probe and its answer take on the LAN.
pub const MAX_ROUND_TRIP: Duration = Duration::from_millis(100);

/// The time in which the mandate and the last lease of a silent peer end.
pub(super) fn wait_duration(promise: Duration) -> Duration {
    MANDATE_DURATION + promise + MAX_ROUND_TRIP
}
