//! How often a session renews, and how long its silence is normal.
//!
//! A *standby* is a session without a grant, whose gate has nothing to keep open. It renews only
//! once per lease. These durations affect only liveness.

use std::time::Duration;

/// The number of renewal intervals in a short lease.
const MIN_RENEWALS_PER_LEASE: u32 = 5;
/// A longer interval would reduce the tolerated gap without speeding up a failover.
const MAX_RENEW_INTERVAL: Duration = Duration::from_millis(200);
/// The gap that VRRP tolerates with advertisements of 1 s. Its timeout is three intervals (RFC 9568
/// section 6.1), and a gap can begin just before an advertisement.
const VRRP_GAP: Duration = Duration::from_secs(2);

/// The time between two renewals of a holder's lease of `ttl`: a fifth of it, and at most 200 ms.
pub fn renew_interval(ttl: Duration) -> Duration {
    (ttl / MIN_RENEWALS_PER_LEASE).min(MAX_RENEW_INTERVAL)
}

/// The longest network gap or pause that never ends a lease of `ttl`.
///
/// A gap can begin just before a renewal. Another interval is left to renew after it.
pub fn tolerated_gap(ttl: Duration) -> Duration {
    ttl - renew_interval(ttl) * 2
}

/// The longest gap of the LAN alone that moves no group of a holder with `links` mesh links.
///
/// A second link keeps the lease alive, so it need not limit the gap. A lease of less than a second
/// still does, because it is chosen for the speed of every failover.
pub fn tolerated_lan_gap(ttl: Duration, links: usize) -> Duration {
    if links > 1 && ttl >= Duration::from_secs(1) {
        tolerated_gap(ttl).max(VRRP_GAP)
    } else {
        tolerated_gap(ttl)
    }
}

/// The shortest lease whose [`tolerated_gap`] is `gap`.
pub fn lease_for_gap(gap: Duration) -> Duration {
    let interval = gap / (MIN_RENEWALS_PER_LEASE - 2);
    gap + interval.min(MAX_RENEW_INTERVAL) * 2
}

/// The rate at which a session is expected to renew.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Pace {
    /// Once per renewal interval.
    Full,
    /// One renewal interval before the end of the lease.
    Standby,
}

impl Pace {
    /// The time that this pace adds between two renewals of a lease of `ttl`.
    ///
    /// The session's timeout grows by the same time, so that it survives the same stall at either
    /// pace.
    pub(crate) fn extra_time(self, ttl: Duration) -> Duration {
        match self {
            Self::Full => Duration::ZERO,
            Self::Standby => ttl - renew_interval(ttl) * 2,
        }
    }
}

/// The age of its last renewal at which a session at `pace` has certainly missed the next one.
///
/// Raft wakes when a holder reaches this age. The rest of the lease is enough to elect a leader, if
/// the holder was the leader too.
pub(crate) fn silence_limit(ttl: Duration, pace: Pace) -> Duration {
    renew_interval(ttl) * 3 / 2 + pace.extra_time(ttl)
}

/// The age of its last renewal at which a session at `pace` receives no more grants. A single lost
/// renewal does not exceed it.
pub(crate) fn stale_limit(ttl: Duration, pace: Pace) -> Duration {
    (renew_interval(ttl) + pace.extra_time(ttl)) * 2
}

/// The age of its last renewal from which a holder may not complete another one within its lease.
///
/// The lease is one interval shorter if the acknowledgement of that renewal was lost. Half an
/// interval covers the time between two attempts, and between two of the leader's ticks.
pub(crate) fn last_chance_age(ttl: Duration) -> Duration {
    ttl - renew_interval(ttl) * 3 / 2
}

/// How long a director that has lost its lease waits for the previous holders, if its configured
/// lease is `ttl`.
///
/// The wait delays a failover if only this director had lost its lease, and the holder crashes
/// next. The limits keep that failover within one lease plus 0.5 s.
pub(crate) fn head_start_time(ttl: Duration) -> Duration {
    ttl.clamp(Duration::from_millis(400), Duration::from_secs(1))
}
