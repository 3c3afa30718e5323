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

/// A process that has not found the tie-breaker's LAN after this long stops waiting for it.
const LAN_SETUP_TIMEOUT: Duration = Duration::from_secs(30);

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
#[derive(Clone, Copy, Debug)]
pub(super) struct ForeignBeacons {
    /// Since when beacons arrive. Until they do, this is the end of the [`LAN_SETUP_TIMEOUT`].
    listening_since: LeaseInstant,
    /// The end of this node's last veto.
    veto_until: Option<LeaseInstant>,
    /// The arrival time of the last beacon with a mandate.
    mandate_at: Option<LeaseInstant>,
    reunion: Option<Reunion>,
}

/// The connection of a pair in which both mandates had lapsed.
#[derive(Clone, Copy, Debug)]
struct Reunion {
    at: LeaseInstant,
    /// Whether the node listens again from `at`, however long it has listened before.
    restarts_listening: bool,
    /// Whether another director had a mandate by the [end](ForeignBeacons::listen_until) of that.
    has_found_mandate: bool,
}

impl ForeignBeacons {
    pub(super) fn new(now: LeaseInstant) -> Self {
        Self {
            listening_since: now + LAN_SETUP_TIMEOUT,
            veto_until: None,
            mandate_at: None,
            reunion: None,
        }
    }

    pub(super) fn start_listening(&mut self, now: LeaseInstant) {
        self.listening_since = self.listening_since.earlier(now);
    }

    pub(super) fn record(&mut self, now: LeaseInstant, beacon: Beacon, is_connected: bool) {
        // The MAC address of an absent peer may be unknown, so the sender could be the peer.
        if is_connected {
            self.veto_until = Some(now + VETO_DURATION);
        }
        if !beacon.has_mandate {
            return;
        }

        self.mandate_at = Some(now);
        if let Some(reunion) = self.reunion
            && !now.reached(self.listen_until(reunion))
        {
            self.reunion = Some(Reunion {
                has_found_mandate: true,
                ..reunion
            });
        }
    }

    /// Notes that the pair has connected without a mandate. `wait` outlasts one.
    pub(super) fn on_reunion(&mut self, now: LeaseInstant, wait: Duration) {
        self.reunion = Some(Reunion {
            at: now,
            // Listening prolongs an outage, so it is repeated only beside a former director.
            restarts_listening: self.veto_until.is_some(),
            has_found_mandate: self.mandate_at.is_some_and(|time| now.since(time) < wait),
        });
    }

    pub(super) fn needs_veto(self, now: LeaseInstant) -> bool {
        self.veto_until.is_some_and(|end| !now.reached(end))
    }

    /// Whether a former director may still serve under a mandate from before the reunion.
    pub(super) fn may_still_serve(self, now: LeaseInstant, wait: Duration) -> bool {
        let Some(reunion) = self.reunion else {
            return false;
        };

        if reunion.has_found_mandate {
            // The veto needs both the peer and the LAN.
            let veto_from = reunion.at.later(self.listening_since);
            !now.reached(veto_from + MAX_ANSWER_GAP + wait)
        } else {
            !now.reached(self.listen_until(reunion))
        }
    }

    /// Until this time, the beacon of a former director may have yet to arrive.
    fn listen_until(self, reunion: Reunion) -> LeaseInstant {
        let start = if reunion.restarts_listening {
            reunion.at.later(self.listening_since)
        } else {
            self.listening_since
        };
        start + MAX_ANSWER_GAP
    }
}
