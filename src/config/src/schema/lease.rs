//! Lease durations and the matching Raft timers.

use hamesh_fencing::pace::lease_for_gap;
use std::time::Duration;

pub use hamesh_state::Timing as RaftTiming;

/// The `[lease]` section.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseProfile {
    /// The lease duration.
    pub ttl: Duration,
    /// Raft's timers.
    pub raft: RaftTiming,
    /// The longest hold-down of a director that loses its VIPs repeatedly. Zero disables it.
    pub damping: Duration,
}

/// The named profiles, fastest first.
pub const LEASE_PROFILES: [(&str, LeaseProfile); 4] = [
    ("fast", FAST),
    ("dedicated", DEDICATED),
    ("default", DEFAULT),
    ("wan", WAN),
];

/// The shortest lease. A stall of 90 ms already closes the gate.
const FAST: LeaseProfile = LeaseProfile {
    ttl: Duration::from_millis(125),
    raft: RaftTiming {
        heartbeat: Duration::from_millis(30),
        election_min: Duration::from_millis(100),
        election_max: Duration::from_millis(200),
    },
    damping: DEFAULT_DAMPING,
};

/// A lease for hardware that never pauses.
const DEDICATED: LeaseProfile = LeaseProfile {
    ttl: Duration::from_millis(1000),
    raft: RaftTiming {
        heartbeat: Duration::from_millis(50),
        election_min: Duration::from_millis(150),
        election_max: Duration::from_millis(300),
    },
    damping: DEFAULT_DAMPING,
};

/// The profile that applies without a `[lease]` section. It outlasts a virtual machine's pause of
/// 2 s. With a longer lease, a pair would fail over later than keepalived with its default timers.
const DEFAULT: LeaseProfile = LeaseProfile {
    ttl: Duration::from_millis(2400),
    ..DEDICATED
};

/// Timers for links with a long round-trip time.
const WAN: LeaseProfile = LeaseProfile {
    ttl: Duration::from_millis(3000),
    raft: RaftTiming {
        heartbeat: Duration::from_millis(250),
        election_min: Duration::from_millis(600),
        election_max: Duration::from_millis(1200),
    },
    damping: DEFAULT_DAMPING,
};

/// The maximum lease duration. After a crash, VIPs are unreachable until the lease expires.
pub const MAX_LEASE_TTL: Duration = Duration::from_mins(1);

/// The longest lease that follows from VRRP timers.
const MAX_DERIVED_TTL: Duration = Duration::from_secs(8);

const DEFAULT_DAMPING: Duration = Duration::from_secs(30);

impl Default for LeaseProfile {
    fn default() -> Self {
        DEFAULT
    }
}

impl LeaseProfile {
    /// Returns the lease of a cluster that is founded from a `keepalived.conf` with this
    /// [`crate::longest_vrrp_gap`]: the shortest that tolerates the gap, from 1 s to 8 s.
    ///
    /// keepalived's default timers give the default lease, and so does a file without VRRP.
    pub fn for_vrrp_gap(gap: Option<Duration>) -> Self {
        let Some(gap) = gap else {
            return DEFAULT;
        };

        let ttl = Self::shortest_ttl(gap).clamp(DEDICATED.ttl, MAX_DERIVED_TTL);
        Self::with_ttl(ttl).unwrap_or(DEFAULT)
    }

    /// The shortest valid lease duration that tolerates `gap`, in whole milliseconds.
    pub fn shortest_ttl(gap: Duration) -> Duration {
        let millis = lease_for_gap(gap).as_nanos().div_ceil(1_000_000);
        Duration::from_millis(millis.try_into().unwrap_or(u64::MAX)).max(FAST.ttl)
    }

    /// Builds a profile for a custom lease duration.
    ///
    /// Uses the slowest named Raft timing that fits two elections into four fifths of the lease.
    /// If none fits, the fastest is used, which works because renewals need no leader.
    ///
    /// # Errors
    /// Returns the minimum duration if `ttl` is below it.
    pub fn with_ttl(ttl: Duration) -> Result<Self, Duration> {
        if ttl < FAST.ttl {
            return Err(FAST.ttl);
        }

        let fits = |raft: &RaftTiming| 2 * raft.election_max <= ttl * 4 / 5;
        let raft = LEASE_PROFILES
            .iter()
            .rev()
            .map(|(_, profile)| profile.raft)
            .find(fits)
            .unwrap_or(FAST.raft);

        Ok(Self {
            ttl,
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
            (2999, 2),
            (3000, 3),
            (9000, 3),
        ] {
            let profile = LeaseProfile::with_ttl(ttl * MS).unwrap();
            assert_eq!(
                profile.raft, LEASE_PROFILES[profile_index].1.raft,
                "{ttl} ms"
            );
        }
    }

    #[test]
    fn derived_lease_follows_the_vrrp_gap_within_limits() {
        for (gap, ttl) in [
            (0, 1000),
            (400, 1000),
            (800, 1200),
            (1000, 1400),
            (4000, 4400),
            (510_000, 8000),
        ] {
            let lease = LeaseProfile::for_vrrp_gap(Some(gap * MS));
            assert_eq!(lease.ttl, ttl * MS, "{gap} ms");
        }
        for gap in [None, Some(2000 * MS)] {
            assert_eq!(LeaseProfile::for_vrrp_gap(gap), DEFAULT);
        }
    }

    /// A join token carries only the duration.
    #[test]
    fn duration_of_a_named_profile_selects_its_timers() {
        for (name, profile) in LEASE_PROFILES {
            assert_eq!(LeaseProfile::with_ttl(profile.ttl), Ok(profile), "{name}");
        }
    }

    #[test]
    fn ttl_below_minimum_is_rejected() {
        assert_eq!(LeaseProfile::with_ttl(124 * MS), Err(125 * MS));
    }

    #[test]
    fn named_profiles_tolerate_lost_heartbeats() {
        for (name, profile) in LEASE_PROFILES {
            assert!(
                profile.raft.heartbeat * 2 < profile.raft.election_min,
                "{name}"
            );
        }
    }

    /// A cluster's files name a profile or none, so an upgrade would give its nodes different
    /// leases. See tests/formats/README.md.
    #[test]
    fn released_profiles_keep_their_durations() {
        let durations = LEASE_PROFILES.map(|(name, profile)| (name, profile.ttl.as_millis()));
        let released = [
            ("fast", 125),
            ("dedicated", 1000),
            ("default", 2400),
            ("wan", 3000),
        ];
        assert_eq!(durations, released);
        assert_eq!(LeaseProfile::default().ttl, 2400 * MS);
    }
}
