//! Lease durations and the matching Raft timers.

use hamesh_fencing::pace::RENEWALS_PER_LEASE;
use std::time::Duration;

pub use hamesh_state::Timing as RaftTiming;

/// The `[lease]` section.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseProfile {
    /// The lease duration.
    pub ttl: Duration,
    /// The interval between renewals, a fifth of `ttl`.
    pub renew: Duration,
    /// Raft's timers.
    pub raft: RaftTiming,
    /// The damping of a director that loses its lease repeatedly. This is both the longest
    /// hold-down time, and the time for which the director keeps a longer lease after its last
    /// stall. Zero disables damping.
    pub damping: Duration,
}

/// The named profiles, fastest first.
pub const LEASE_PROFILES: [(&str, LeaseProfile); 4] = [
    ("fast", FAST),
    ("default", DEFAULT),
    ("vm", VM),
    ("wan", WAN),
];

/// The shortest lease. A stall of 90 ms already closes the gate.
const FAST: LeaseProfile = LeaseProfile {
    ttl: Duration::from_millis(125),
    renew: Duration::from_millis(25),
    raft: RaftTiming {
        heartbeat: Duration::from_millis(30),
        election_min: Duration::from_millis(100),
        election_max: Duration::from_millis(200),
    },
    damping: DEFAULT_DAMPING,
};

/// The profile that applies without a `[lease]` section.
const DEFAULT: LeaseProfile = LeaseProfile {
    ttl: Duration::from_millis(1000),
    renew: Duration::from_millis(200),
    raft: RaftTiming {
        heartbeat: Duration::from_millis(50),
        election_min: Duration::from_millis(150),
        election_max: Duration::from_millis(300),
    },
    damping: DEFAULT_DAMPING,
};

/// A lease that outlasts the pause of a live migration.
const VM: LeaseProfile = LeaseProfile {
    ttl: Duration::from_millis(2000),
    renew: Duration::from_millis(400),
    raft: RaftTiming {
        heartbeat: Duration::from_millis(100),
        election_min: Duration::from_millis(300),
        election_max: Duration::from_millis(600),
    },
    damping: DEFAULT_DAMPING,
};

/// Timers for links with a long round-trip time.
const WAN: LeaseProfile = LeaseProfile {
    ttl: Duration::from_millis(3000),
    renew: Duration::from_millis(600),
    raft: RaftTiming {
        heartbeat: Duration::from_millis(250),
        election_min: Duration::from_millis(600),
        election_max: Duration::from_millis(1200),
    },
    damping: DEFAULT_DAMPING,
};

/// The maximum lease duration. After a crash, VIPs are unreachable until the lease expires.
pub const MAX_LEASE_TTL: Duration = Duration::from_secs(60);

/// The longest lease that follows from VRRP timers.
const MAX_DERIVED_TTL: Duration = Duration::from_secs(8);
/// The ratio of keepalived's default master down interval to the default lease. It keeps the
/// slowest failover, of two leases and 1 s, within that interval.
const LEASES_PER_MASTER_DOWN: u32 = 3;

const DEFAULT_DAMPING: Duration = Duration::from_secs(30);

impl Default for LeaseProfile {
    fn default() -> Self {
        DEFAULT
    }
}

impl LeaseProfile {
    /// Returns the lease of a cluster that is founded from a `keepalived.conf` with this master down
    /// interval: a third of the interval, in whole milliseconds, from the default lease up to 8 s.
    pub fn for_master_down(interval: Duration) -> Self {
        let ttl = (interval / LEASES_PER_MASTER_DOWN).clamp(DEFAULT.ttl, MAX_DERIVED_TTL);
        let ttl = Duration::new(ttl.as_secs(), ttl.subsec_millis() * 1_000_000);
        Self::with_ttl(ttl).unwrap_or(DEFAULT)
    }

    /// Builds a profile for a custom lease duration.
    ///
    /// Uses the slowest named Raft timing that fits two elections and a renewal into one lease. If
    /// none fits, the fastest is used, which works because renewals need no leader.
    ///
    /// # Errors
    /// Returns the minimum duration if `ttl` is below it.
    pub fn with_ttl(ttl: Duration) -> Result<Self, Duration> {
        if ttl < FAST.ttl {
            return Err(FAST.ttl);
        }

        let renew = ttl / RENEWALS_PER_LEASE;
        let fits = |raft: &RaftTiming| 2 * raft.election_max + renew <= ttl;
        let raft = LEASE_PROFILES
            .iter()
            .rev()
            .map(|(_, profile)| profile.raft)
            .find(fits)
            .unwrap_or(FAST.raft);

        Ok(Self {
            ttl,
            renew,
            raft,
            damping: DEFAULT_DAMPING,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn custom_ttl_uses_slowest_raft_timing_that_fits() {
        for (ttl, profile_index) in [
            (125, 0),
            (300, 0),
            (500, 0),
            (749, 0),
            (750, 1),
            (1000, 1),
            (1500, 2),
            (2000, 2),
            (3000, 3),
            (9000, 3),
        ] {
            let profile = LeaseProfile::with_ttl(ttl * MS).unwrap();
            assert_eq!(
                profile.raft, LEASE_PROFILES[profile_index].1.raft,
                "{ttl} ms"
            );
            assert_eq!(profile.renew, ttl * MS / 5);
        }
    }

    #[test]
    fn only_slow_timers_lengthen_the_lease_up_to_the_limit() {
        for (master_down, ttl) in [(4000, 1333), (6000, 2000), (24_000, 8000), (765_000, 8000)] {
            let lease = LeaseProfile::for_master_down(master_down * MS);
            assert_eq!(lease.ttl, ttl * MS, "{master_down} ms");
        }
        for master_down in [0, 300, 3000] {
            assert_eq!(LeaseProfile::for_master_down(master_down * MS), DEFAULT);
        }
    }

    #[test]
    fn ttl_below_minimum_is_rejected() {
        assert_eq!(LeaseProfile::with_ttl(124 * MS), Err(125 * MS));
    }

    #[test]
    fn named_profiles_tolerate_lost_renewals_and_heartbeats() {
        for (name, profile) in LEASE_PROFILES {
            assert_eq!(profile.renew * 5, profile.ttl, "{name}");
            assert!(
                profile.raft.heartbeat * 2 < profile.raft.election_min,
                "{name}"
            );
        }
    }
}
