//! The timing of a takeover, which a rehearsal repeats.

use std::time::Duration;

/// The time between two probes while the peer does not answer. No second has more than five.
pub const PROBE_INTERVAL: Duration = Duration::from_millis(205);
/// The time between two probes that only show the operator whether the tie-breaker answers.
pub const IDLE_PROBE_INTERVAL: Duration = Duration::from_millis(1125);
/// The voter makes promises for this long after the last confirmation of its mandate.
pub const MANDATE_DURATION: Duration = Duration::from_millis(500);
/// The assumed maximum time that a probe and its answer take on the LAN.
pub const MAX_ROUND_TRIP: Duration = Duration::from_millis(100);

const _: () = {
    // A probe is answered before the next one is sent.
    assert!(MAX_ROUND_TRIP.as_millis() < PROBE_INTERVAL.as_millis());
    // One lost probe does not interrupt the wait for a takeover.
    assert!(2 * PROBE_INTERVAL.as_millis() < MANDATE_DURATION.as_millis());
};

/// The time in which the mandate and the last lease of a silent peer end.
pub(super) fn wait_duration(promise: Duration) -> Duration {
    MANDATE_DURATION + promise + MAX_ROUND_TRIP
}
