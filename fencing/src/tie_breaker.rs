//! The tie-breaker: decides when one of two directors may continue without the other, by probing a
//! host on their LAN.
//!
//! A director's voter makes promises only under a *mandate*, which its peer or the tie-breaker must
//! keep confirming. Without the peer, each probe of the tie-breaker is also a broadcast [`Beacon`].
//! A director that has no mandate, or no vote, takes over once the tie-breaker has answered for
//! longer than the peer's mandate and lease can last, and the peer has been silent meanwhile. It
//! then begins a new epoch, as with [power fencing](crate::power). The argument is under
//! "Tie-breaker" in the [crate documentation](crate).

use crate::clock::LeaseInstant;
use hamesh_state::command::{ClusterEpoch, ClusterId};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The time between two probes while the peer does not answer.
pub const PROBE_INTERVAL: Duration = Duration::from_millis(125);
/// The voter makes promises for this long after the last confirmation of its mandate.
pub const MANDATE_DURATION: Duration = Duration::from_millis(500);
/// The assumed maximum time that a probe and its answer take on the LAN.
pub const MAX_ROUND_TRIP: Duration = Duration::from_millis(100);
/// The time between two pings while the peer answers.
const PING_INTERVAL: Duration = Duration::from_millis(250);
/// The peer counts as absent this long after the last ping that it has answered.
const PEER_TIMEOUT: Duration = PING_INTERVAL.saturating_add(PROBE_INTERVAL);
/// The time between two probes that only show the operator whether the tie-breaker answers.
const IDLE_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The tie-breaker and the peer are reported as silent after this long.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(3500);

/// A director's permission to serve.
///
/// It permits promises for [`MANDATE_DURATION`] after its last confirmation. For one more lease it
/// can still be confirmed again, and then it *lapses*.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mandate {
    /// The time of the last confirmation. The peer's wait for a takeover cannot have begun earlier.
    pub confirmed_at: LeaseInstant,
    /// After a takeover: the epoch that the log must reach before the mandate is used.
    pub pending_epoch: Option<ClusterEpoch>,
}

/// The state that a director broadcasts while it does not reach its peer.
///
/// If the directors receive each other's beacons, the one with the lesser beacon gives way. The
/// fields are compared in the order of their declaration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Beacon {
    /// Whether the sender has a mandate. Otherwise it is waiting to take over.
    has_mandate: bool,
    /// The low byte of the epoch's counter. The later epoch wins, as it does when the mesh returns.
    epoch: u8,
    /// Whether the sender is the only voter, and so can take over without a new log.
    is_sole_voter: bool,
    /// Whether the sender has the lower node ID, which decides if all else is equal.
    has_lower_id: bool,
}

impl Beacon {
    /// Always set in the flags byte.
    const MARKER: u8 = 0x80;
    const HAS_MANDATE: u8 = 0x04;
    const IS_SOLE_VOTER: u8 = 0x02;
    const HAS_LOWER_ID: u8 = 0x01;

    /// Encodes the beacon as four bytes of the cluster ID, the flags, and the epoch.
    pub fn encode(self, cluster: ClusterId) -> [u8; 6] {
        let [a, b, c, d, ..] = cluster.0.to_le_bytes();
        let flag = |is_set, bit| if is_set { bit } else { 0 };
        let flags = flag(self.has_mandate, Self::HAS_MANDATE)
            | flag(self.is_sole_voter, Self::IS_SOLE_VOTER)
            | flag(self.has_lower_id, Self::HAS_LOWER_ID);

        [a, b, c, d, Self::MARKER | flags, self.epoch]
    }

    /// Returns `None` unless `bytes` are a beacon of `cluster`.
    pub fn decode(bytes: [u8; 6], cluster: ClusterId) -> Option<Self> {
        let [.., flags, epoch] = bytes;
        let beacon = Self {
            has_mandate: flags & Self::HAS_MANDATE != 0,
            epoch,
            is_sole_voter: flags & Self::IS_SOLE_VOTER != 0,
            has_lower_id: flags & Self::HAS_LOWER_ID != 0,
        };

        (beacon.encode(cluster) == bytes).then_some(beacon)
    }
}

#[derive(Clone, Copy, Debug)]
struct SentBeacon {
    beacon: Beacon,
    sent_at: LeaseInstant,
}

/// The inputs that come from the rest of the node.
#[derive(Clone, Copy, Debug)]
pub struct Conditions {
    /// The current epoch.
    pub epoch: ClusterEpoch,
    /// The epoch that a takeover would begin; see [`crate::power::takeover_epoch`].
    pub next_epoch: ClusterEpoch,
    /// Whether this node's ID is lower than its peer's.
    pub has_lower_id: bool,
    /// Whether this node is a quorum by itself, in its latest membership.
    pub is_sole_voter: bool,
    /// Whether this node serves a VIP, or could after a takeover.
    pub can_serve: bool,
    /// This node's lease duration.
    pub ttl: Duration,
    /// The longest promise that either node can make; see [`crate::holder::longest_promise`].
    pub promise: Duration,
}

/// A probe of the tie-breaker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Probe {
    /// A probe that only monitors the tie-breaker, for [`Status::is_answering`].
    Idle,
    /// A probe that must be broadcast, and carry this beacon.
    Beacon(Beacon),
}

/// The packets that are due.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Round {
    /// Whether to send a ping to the peer.
    pub ping: bool,
    /// The probe to send to the tie-breaker.
    pub probe: Option<Probe>,
    /// Whether to probe a VIP. An answer must be passed to [`TieBreaker::on_peer_sign`].
    pub probe_vip: bool,
}

/// A director's state with respect to its peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The peer answers pings.
    Connected,
    /// The peer does not answer, and this director serves without it.
    Alone,
    /// The peer does not answer, and this director does not serve.
    Waiting,
    /// This director has completed the wait, and must begin this epoch.
    TakingOver(ClusterEpoch),
}

/// The state for `hamesh status`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Status {
    /// The current stage.
    pub stage: Stage,
    /// Whether the tie-breaker has answered within the last few seconds.
    pub is_answering: bool,
    /// Whether there has been a sign of the peer within the last few seconds.
    pub is_peer_active: bool,
}

/// One director's part in a pair with a tie-breaker.
#[derive(Clone, Debug)]
pub struct TieBreaker {
    conditions: Conditions,
    started_at: LeaseInstant,
    mandate: Option<Mandate>,
    /// Whether this node gives way to its peer, and so does not extend its mandate. This ends when
    /// the mandate lapses or the peer answers a ping.
    is_yielding: bool,

    /// The send time of the last ping that the peer has answered.
    confirmed_by_peer_at: Option<LeaseInstant>,
    /// The beacon of the last round, and its send time.
    beacon: Option<SentBeacon>,
    /// Since when the tie-breaker has answered this node's beacons, and the peer has been silent.
    waiting_since: Option<LeaseInstant>,
    /// When the tie-breaker last answered.
    answered_at: Option<LeaseInstant>,
    /// The time of the last evidence that the peer is running. See [`Self::on_peer_sign`].
    peer_sign_at: Option<LeaseInstant>,

    next_round: LeaseInstant,
    next_ping: LeaseInstant,
    next_idle_probe: LeaseInstant,
}

impl TieBreaker {
    /// Starts with the last [`Self::stored_mandate`] since the machine booted, if any.
    pub fn new(now: LeaseInstant, conditions: Conditions, mandate: Option<Mandate>) -> Self {
        let mut tie_breaker = Self {
            conditions,
            started_at: now,
            mandate,
            is_yielding: false,
            confirmed_by_peer_at: None,
            beacon: None,
            waiting_since: None,
            answered_at: None,
            peer_sign_at: None,
            next_round: now,
            next_ping: now,
            next_idle_probe: now,
        };

        // The log may have reached the epoch that a stored mandate is waiting for.
        tie_breaker.set_conditions(conditions);
        tie_breaker
    }

    /// Updates the conditions. Call this before each [`Self::poll`], and when the
    /// epoch has changed.
    pub fn set_conditions(&mut self, conditions: Conditions) {
        self.conditions = conditions;

        if let Some(mandate) = &mut self.mandate
            && let Some(pending) = mandate.pending_epoch
            && !pending.supersedes(conditions.epoch)
        {
            mandate.pending_epoch = None;
        }
    }

    /// The time before which the voter may acknowledge renewals.
    pub fn promises_until(&self) -> Option<LeaseInstant> {
        let mandate = self
            .mandate
            .filter(|mandate| mandate.pending_epoch.is_none())?;
        Some(mandate.confirmed_at + MANDATE_DURATION)
    }

    /// The mandate to store for the next process.
    ///
    /// `None` if the peer gave the last confirmation, because the next process can ping it instead.
    pub fn stored_mandate(&self) -> Option<Mandate> {
        self.mandate
            .filter(|mandate| Some(mandate.confirmed_at) != self.confirmed_by_peer_at)
    }

    /// The current state.
    pub fn status(&self, now: LeaseInstant) -> Status {
        let mandate = self
            .serving_mandate()
            .filter(|mandate| !self.has_lapsed(now, *mandate));
        let stage = match mandate {
            Some(Mandate {
                pending_epoch: Some(epoch),
                ..
            }) => Stage::TakingOver(epoch),
            _ if self.is_connected(now) => Stage::Connected,
            Some(_) => Stage::Alone,
            None => Stage::Waiting,
        };

        let is_recent = |time| now.since(time) < SILENCE_TIMEOUT;
        Status {
            stage,
            is_answering: is_recent(self.answered_at.unwrap_or(self.started_at)),
            is_peer_active: self.peer_sign_at.is_some_and(is_recent),
        }
    }

    /// When [`Self::poll`] is due.
    pub fn next_deadline(&self) -> LeaseInstant {
        self.next_round
    }

    /// Returns the packets to send now. A ping's send time is `now`.
    pub fn poll(&mut self, now: LeaseInstant) -> Round {
        if !now.reached(self.next_round) {
            return Round::default();
        }

        self.next_round = now + PROBE_INTERVAL;
        self.expire(now);

        let is_connected = self.is_connected(now);
        let ping = !is_connected || now.reached(self.next_ping);
        if ping {
            self.next_ping = now + PING_INTERVAL;
        }

        let beacon = if is_connected {
            None
        } else {
            self.own_beacon()
        };
        self.beacon = beacon.map(|beacon| SentBeacon {
            beacon,
            sent_at: now,
        });
        let is_waiting = beacon.is_some_and(|beacon| !beacon.has_mandate);
        if !is_waiting {
            self.waiting_since = None;
        }

        let probe = match beacon {
            Some(beacon) => Some(Probe::Beacon(beacon)),
            None if now.reached(self.next_idle_probe) => Some(Probe::Idle),
            None => None,
        };
        if probe.is_some() {
            self.next_idle_probe = now + IDLE_PROBE_INTERVAL;
        }

        Round {
            ping,
            probe,
            probe_vip: is_waiting,
        }
    }

    /// Handles a ping from the peer, and returns whether to answer it.
    ///
    /// An answer confirms the peer's mandate.
    pub fn on_ping(&mut self, now: LeaseInstant) -> bool {
        self.on_peer_sign(now);
        self.expire(now);

        // A takeover cannot simply be cancelled, because the next process may still find it in the
        // stored mandate. The ping stays unanswered until that mandate has lapsed.
        let is_taking_over = self.is_taking_over();
        self.is_yielding |= is_taking_over;
        !is_taking_over
    }

    /// Handles the answer to the ping that this process sent at `sent_at`.
    pub fn on_pong(&mut self, now: LeaseInstant, sent_at: LeaseInstant) {
        self.on_peer_sign(now);
        self.expire(now);
        if self.is_taking_over() {
            return;
        }

        let confirmed_at = self
            .confirmed_by_peer_at
            .map_or(sent_at, |previous| previous.later(sent_at));
        self.confirmed_by_peer_at = Some(confirmed_at);
        self.is_yielding = false;

        self.mandate.get_or_insert(Mandate {
            confirmed_at,
            pending_epoch: None,
        });
        self.extend_mandate(confirmed_at);
    }

    /// Records that the peer was running at `time`, which restarts the wait for a takeover.
    ///
    /// Call this for any other message from the peer, its VRRP advertisement, or its answer
    /// for a VIP.
    pub fn on_peer_sign(&mut self, time: LeaseInstant) {
        let latest = self
            .peer_sign_at
            .map_or(time, |previous| previous.later(time));
        self.peer_sign_at = Some(latest);
        self.waiting_since = self.waiting_since.map(|since| since.later(time));
    }

    /// Handles a beacon from the peer.
    pub fn on_beacon(&mut self, now: LeaseInstant, peer: Beacon) {
        self.expire(now);

        let Some(own) = self.own_beacon() else {
            self.on_peer_sign(now);
            return;
        };

        // The peer gives way to this node, so its beacon does not restart the wait.
        if peer < own && self.conditions.can_serve {
            return;
        }

        self.on_peer_sign(now);
        self.is_yielding |= own.has_mandate && !self.is_connected(now);
    }

    /// Handles an answer from the tie-breaker. It may have waited in a queue, but did not arrive
    /// before `arrived_after`.
    pub fn on_answer(&mut self, now: LeaseInstant, arrived_after: LeaseInstant) {
        self.expire(now);

        // A long gap between the answers interrupts the wait.
        let previous = self.answered_at.replace(now);
        if previous.is_none_or(|previous| now.reached(previous + MANDATE_DURATION)) {
            self.waiting_since = None;
        }

        let Some(SentBeacon { beacon, sent_at }) = self.beacon else {
            return;
        };

        let confirmed_at = sent_at.earlier(arrived_after);
        if self.serving_mandate().is_some() {
            if !self.is_yielding {
                self.extend_mandate(confirmed_at);
            }
        } else if !beacon.has_mandate {
            self.continue_wait(now, confirmed_at);
        }
    }

    /// Starts or continues the wait, and takes over once the peer's mandate and lease
    /// must have ended.
    fn continue_wait(&mut self, now: LeaseInstant, confirmed_at: LeaseInstant) {
        let since = *self.waiting_since.get_or_insert(now);
        let peer_deadline = MANDATE_DURATION + self.conditions.promise + MAX_ROUND_TRIP;
        if confirmed_at.since(since) >= peer_deadline {
            self.mandate = Some(Mandate {
                confirmed_at,
                pending_epoch: Some(self.conditions.next_epoch),
            });
            self.waiting_since = None;
        }
    }

    fn extend_mandate(&mut self, confirmed_at: LeaseInstant) {
        if let Some(mandate) = &mut self.mandate {
            mandate.confirmed_at = mandate.confirmed_at.later(confirmed_at);
        }
    }

    /// Drops the mandate if it has lapsed.
    fn expire(&mut self, now: LeaseInstant) {
        if self
            .mandate
            .is_some_and(|mandate| self.has_lapsed(now, mandate))
        {
            self.mandate = None;
            self.is_yielding = false;
        }
    }

    /// Whether the last lease under `mandate` has ended. The peer may take over from then on.
    fn has_lapsed(&self, now: LeaseInstant, mandate: Mandate) -> bool {
        now.reached(mandate.confirmed_at + MANDATE_DURATION + self.conditions.ttl)
    }

    /// The mandate, unless the node needs its peer's vote to make use of it.
    fn serving_mandate(&self) -> Option<Mandate> {
        if self.conditions.is_sole_voter || self.is_taking_over() {
            self.mandate
        } else {
            None
        }
    }

    fn is_taking_over(&self) -> bool {
        self.mandate
            .is_some_and(|mandate| mandate.pending_epoch.is_some())
    }

    fn is_connected(&self, now: LeaseInstant) -> bool {
        self.confirmed_by_peer_at
            .is_some_and(|time| !now.reached(time + PEER_TIMEOUT))
    }

    /// The beacon that describes this node. `None` if this node leaves the VIPs to its peer.
    fn own_beacon(&self) -> Option<Beacon> {
        let Conditions {
            epoch,
            is_sole_voter,
            has_lower_id,
            can_serve,
            ..
        } = self.conditions;
        let has_mandate = self.serving_mandate().is_some();
        if self.is_yielding || !(has_mandate || can_serve) {
            return None;
        }

        Some(Beacon {
            has_mandate,
            epoch: epoch.counter.to_le_bytes()[0],
            is_sole_voter,
            has_lower_id,
        })
    }
}

#[cfg(test)]
mod tests;
