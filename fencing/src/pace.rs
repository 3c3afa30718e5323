//! How often a session renews, and how long its silence is normal. All are fractions of its lease.
//!
//! A *standby* is a session without a grant, whose gate has nothing to keep open. It renews only
//! once per lease. These durations affect liveness, and no safety rule relies on them.

use std::time::Duration;

/// The number of renewal intervals in a lease of the configured length.
pub const RENEWALS_PER_LEASE: u32 = 5;

/// The rate at which a session is expected to renew.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Pace {
    /// Once per renewal interval.
    Full,
    /// Once per lease, a renewal interval before its end.
    Standby,
}

impl Pace {
    /// The time that this pace adds between two renewals of a lease of `ttl`.
    ///
    /// Every limit on the session's silence grows by as much, so that it survives the same stall at
    /// either pace.
    pub(crate) fn extra_time(self, ttl: Duration) -> Duration {
        match self {
            Self::Full => Duration::ZERO,
            Self::Standby => ttl - renew_interval(ttl) * 2,
        }
    }
}

/// The age of its last renewal at which a holder counts as silent, so that Raft should wake.
///
/// The rest of the lease is enough to elect a leader, if the holder was the leader too.
pub(crate) fn silence_limit(ttl: Duration) -> Duration {
    renew_interval(ttl) * 3 / 2
}

/// The age of its last renewal at which a session at `pace` receives no more grants.
pub(crate) fn stale_limit(ttl: Duration, pace: Pace) -> Duration {
    renew_interval(ttl) * 2 + pace.extra_time(ttl)
}

fn renew_interval(ttl: Duration) -> Duration {
    ttl / RENEWALS_PER_LEASE
}
