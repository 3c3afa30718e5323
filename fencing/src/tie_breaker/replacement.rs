//! Lets the members prevail over a *former director*, which was replaced or removed during its
//! absence and still acts as one of a pair.
//!
//! The rules are under "Former directors" in the [crate documentation](crate).

use super::beacon::{Beacon, Fitness};
use super::timing::MAX_ANSWER_GAP;
use crate::clock::LeaseInstant;
use std::time::Duration;

/// A member sends the veto for this long after a beacon of a former director.
const VETO_DURATION: Duration = Duration::from_secs(1);

/// A director's evidence that it has been replaced, from the weakest to the strongest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Evidence {
    #[default]
    None,
    /// Another director has served without this one. A blocked mesh looks the same.
    OtherMandate,
    /// A cluster has sent [`Beacon::VETO`].
    Veto,
}

impl Evidence {
    /// The evidence in `beacon`, for a director that exchanges no pings.
    pub(super) fn of(beacon: Beacon, has_own_mandate: bool) -> Self {
        if beacon == Beacon::VETO {
            Self::Veto
        } else if beacon.has_mandate && !has_own_mandate {
            // Of two directors with a mandate, each would otherwise rank itself below the other.
            Self::OtherMandate
        } else {
            Self::None
        }
    }

    /// Lowers the rank of this director's own `beacon`.
    pub(super) fn demote(self, mut beacon: Beacon) -> Beacon {
        if self >= Self::OtherMandate {
            beacon.has_current_log = false;
        }
        if self == Self::Veto {
            beacon.fitness = beacon.fitness.min(Fitness::Drained);
        }
        beacon
    }

    /// The addition to the wait for a takeover. A cluster sends no veto during its own failover.
    pub(super) fn extra_wait(self, ttl: Duration) -> Duration {
        match self {
            Self::Veto => ttl * 2 + Duration::from_secs(1),
            Self::None | Self::OtherMandate => Duration::ZERO,
        }
    }
}

/// A member's knowledge of the beacons that come from no other member.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ForeignBeacons {
    /// The end of this node's veto.
    veto_until: LeaseInstant,
    /// The arrival time of the last beacon with a mandate.
    mandate_at: Option<LeaseInstant>,
    /// The pair does not serve before this time.
    suspended_until: LeaseInstant,
}

impl ForeignBeacons {
    pub(super) fn record(&mut self, now: LeaseInstant, beacon: Beacon, is_connected: bool) {
        if beacon.has_mandate {
            self.mandate_at = Some(now);
        }
        // The MAC address of an absent peer may be unknown, so the sender could be the peer.
        if is_connected {
            self.veto_until = now + VETO_DURATION;
        }
    }

    /// Notes that the pair has connected after both mandates had lapsed. `wait` outlasts a mandate.
    pub(super) fn on_reunion(&mut self, now: LeaseInstant, wait: Duration) {
        if self.mandate_at.is_some_and(|time| now.since(time) < wait) {
            self.suspended_until = now + MAX_ANSWER_GAP + wait;
        }
    }

    pub(super) fn needs_veto(self, now: LeaseInstant) -> bool {
        !now.reached(self.veto_until)
    }

    /// Whether a former director may still serve under a mandate from before the reunion.
    pub(super) fn may_still_serve(self, now: LeaseInstant) -> bool {
        !now.reached(self.suspended_until)
    }
}
