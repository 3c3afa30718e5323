//! Lease durations and the matching Raft timers.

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
    /// For a director that loses a lease repeatedly: the maximum hold-down time, and how long its
    /// lease stays longer after the last stall. Zero disables both.
    pub damping: Duration,
}

/// The named profiles, fastest first.
pub const LEASE_PROFILES: [(&str, LeaseProfile); 4] = [
    ("fast", profile(125, 25, 30, 100, 200)), // a stall of 90 ms closes the gate
    ("default", profile(1000, 200, 50, 150, 300)),
    ("vm", profile(2000, 400, 100, 300, 600)), // outlasts the pause of a live migration
    ("wan", profile(3000, 600, 250, 600, 1200)),
];

/// The maximum lease duration. After a crash, VIPs are unreachable until the lease expires.
pub const MAX_LEASE_TTL: Duration = Duration::from_secs(60);

const DEFAULT_DAMPING: Duration = Duration::from_secs(30);

impl Default for LeaseProfile {
    fn default() -> Self {
        LEASE_PROFILES[1].1
    }
}

impl LeaseProfile {
    /// Builds a profile for a custom lease duration.
    ///
    /// Uses the slowest named Raft timing that fits two elections and a renewal into one lease. If
    /// none fits, the fastest is used, which works because renewals need no leader.
    ///
    /// # Errors
    /// Returns the minimum duration if `ttl` is below it.
    pub fn with_ttl(ttl: Duration) -> Result<Self, Duration> {
        let fastest = LEASE_PROFILES[0].1;
        if ttl < fastest.ttl {
            return Err(fastest.ttl);
        }

        let renew = ttl / 5;
        let fits = |raft: &RaftTiming| 2 * raft.election_max + renew <= ttl;
        let raft = LEASE_PROFILES
            .iter()
            .rev()
            .map(|(_, profile)| profile.raft)
            .find(fits)
            .unwrap_or(fastest.raft);

        Ok(Self {
            ttl,
            renew,
            raft,
            damping: DEFAULT_DAMPING,
        })
    }
}

/// All arguments are in milliseconds.
const fn profile(
    ttl: u64,
    renew: u64,
    heartbeat: u64,
    election_min: u64,
    election_max: u64,
) -> LeaseProfile {
    LeaseProfile {
        ttl: Duration::from_millis(ttl),
        renew: Duration::from_millis(renew),
        raft: RaftTiming {
            heartbeat: Duration::from_millis(heartbeat),
            election_min: Duration::from_millis(election_min),
            election_max: Duration::from_millis(election_max),
        },
        damping: DEFAULT_DAMPING,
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
