//! Decides when to start an exchange, and with which peers.
//!
//! After a change, every connected peer is *pending* until its digest shows that it has all facts
//! that this node has. Lost messages and changes that need several messages are therefore handled
//! alike. The schedule has no deadline while no peer is pending.

use crate::transport::{Connections, PeerProgress};
use hamesh_state::command::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::{Duration, Instant};

/// The number of pending peers that are contacted in one round.
const FANOUT: usize = 3;
/// The delay between the attempts with one peer doubles up to this many rounds. On a slow link, an
/// earlier attempt would duplicate a reply that is still in transit.
const MAX_RETRY_ROUNDS: u32 = 4;

/// The exchanges that this node has yet to start.
#[derive(Debug)]
pub(crate) struct Schedule {
    round: Duration,
    connected: Connections,
    /// The peers that have connected since the last [`Self::poll`]. [`FANOUT`] does not apply.
    newly_connected: BTreeSet<NodeId>,
    pending: BTreeMap<NodeId, Attempts>,
    /// Whether a fact has changed since the last round.
    has_change: bool,
    /// The earliest start of a round that spreads a change.
    next_spread: Instant,
    /// The earliest start of any other round.
    next_retry: Instant,
    rng: fastrand::Rng,
}

/// The exchanges with a pending peer since the last change.
#[derive(Clone, Copy, Debug)]
struct Attempts {
    count: u32,
    next_at: Instant,
}

impl Attempts {
    fn starting_at(next_at: Instant) -> Self {
        Self { count: 0, next_at }
    }
}

impl Schedule {
    pub(crate) fn new(now: Instant, round: Duration, rng: fastrand::Rng) -> Self {
        Self {
            round,
            connected: Connections::new(),
            newly_connected: BTreeSet::new(),
            pending: BTreeMap::new(),
            has_change: false,
            next_spread: now,
            next_retry: now,
            rng,
        }
    }

    /// Replaces the connected peers. The next [`Self::poll`] returns those that have connected or
    /// restarted.
    pub(crate) fn set_connections(&mut self, now: Instant, connected: &Connections) {
        for (node, incarnation) in connected {
            if self.connected.get(node) != Some(incarnation) {
                self.newly_connected.insert(*node);
                self.pending.insert(*node, Attempts::starting_at(now));
            }
        }

        self.newly_connected
            .retain(|node| connected.contains_key(node));
        self.pending.retain(|node, _| connected.contains_key(node));
        self.connected.clone_from(connected);
    }

    /// Records that a fact of any node has changed.
    pub(crate) fn on_change(&mut self, now: Instant) {
        self.has_change = true;
        for node in self.connected.keys() {
            self.pending.insert(*node, Attempts::starting_at(now));
        }
    }

    /// Records the result of an exchange that either side has started.
    pub(crate) fn on_progress(&mut self, now: Instant, peer: NodeId, progress: PeerProgress) {
        if !self.connected.contains_key(&peer) {
            return;
        }

        match progress {
            PeerProgress::UpToDate => {
                self.pending.remove(&peer);
            }
            PeerProgress::Behind => {
                let attempts = Attempts::starting_at(now + self.round);
                self.pending.entry(peer).or_insert(attempts);
            }
        }
    }

    /// Returns the peers with which to start an exchange now.
    pub(crate) fn poll(&mut self, now: Instant) -> BTreeSet<NodeId> {
        let mut peers = mem::take(&mut self.newly_connected);
        if self.deadline().is_some_and(|deadline| now >= deadline) {
            peers.extend(self.start_round(now));
        }

        for peer in &peers {
            if let Some(attempts) = self.pending.get_mut(peer) {
                let rounds = 2_u32.saturating_pow(attempts.count).min(MAX_RETRY_ROUNDS);
                attempts.next_at = now + self.round * rounds;
                attempts.count = attempts.count.saturating_add(1);
            }
        }

        peers
    }

    /// The start of the next round.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let first_due = self.pending.values().map(|peer| peer.next_at).min()?;
        let earliest = if self.has_change {
            self.next_spread
        } else {
            self.next_retry
        };
        Some(first_due.max(earliest))
    }

    /// Selects up to [`FANOUT`] of the peers that are due, at random among those with the fewest
    /// attempts.
    fn start_round(&mut self, now: Instant) -> Vec<NodeId> {
        self.next_retry = now + self.round;
        if self.has_change {
            self.has_change = false;
            // After a quiet period this is `now`, so a second change is also sent at once.
            self.next_spread = now.max(self.next_spread + self.round);
        }

        let mut due: Vec<_> = self
            .pending
            .iter()
            .filter(|(_, attempts)| now >= attempts.next_at)
            .collect();
        self.rng.shuffle(&mut due);
        due.sort_by_key(|(_, attempts)| attempts.count);
        due.iter().take(FANOUT).map(|(node, _)| **node).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUND: Duration = Duration::from_millis(200);
    const PEER: NodeId = NodeId(1);

    /// Returns a schedule whose `count` peers have long been up to date, and the current time.
    fn idle(count: u64) -> (Schedule, Instant) {
        let start = Instant::now();
        let mut schedule = Schedule::new(start, ROUND, fastrand::Rng::with_seed(1));
        let connected = (1..=count).map(|id| (NodeId(id), 1)).collect();
        schedule.set_connections(start, &connected);
        for peer in schedule.poll(start) {
            schedule.on_progress(start, peer, PeerProgress::UpToDate);
        }

        assert_eq!(schedule.deadline(), None);
        (schedule, start + ROUND * 100)
    }

    #[test]
    fn change_is_offered_to_each_peer_before_any_retry() {
        let (mut schedule, start) = idle(24);
        schedule.on_change(start);

        let mut contacted = BTreeSet::new();
        for round in 0..8 {
            let now = start + ROUND * round;
            assert_eq!(schedule.deadline(), Some(now));
            let peers = schedule.poll(now);
            assert_eq!(peers.len(), FANOUT);
            contacted.extend(peers);
        }
        assert_eq!(contacted.len(), 24);
    }

    #[test]
    fn peer_is_retried_with_backoff_until_it_is_up_to_date() {
        let (mut schedule, start) = idle(1);
        schedule.on_change(start);

        for round in [0, 1, 3, 7, 11] {
            let now = start + ROUND * round;
            assert_eq!(schedule.deadline(), Some(now));
            assert_eq!(schedule.poll(now), [PEER].into());
            schedule.on_progress(now, PEER, PeerProgress::Behind);
        }

        schedule.on_progress(start + ROUND * 12, PEER, PeerProgress::UpToDate);
        assert_eq!(schedule.deadline(), None);
    }

    #[test]
    fn peer_that_is_behind_becomes_pending() {
        let (mut schedule, now) = idle(2);
        schedule.on_progress(now, PEER, PeerProgress::Behind);
        assert_eq!(schedule.poll(now + ROUND), [PEER].into());
    }

    #[test]
    fn retry_does_not_delay_next_change() {
        let (mut schedule, start) = idle(1);
        schedule.on_change(start);
        schedule.poll(start);

        let now = start + ROUND;
        assert_eq!(schedule.poll(now), [PEER].into());
        schedule.on_change(now);
        assert_eq!(schedule.poll(now), [PEER].into());
    }

    #[test]
    fn continuous_changes_are_spread_once_per_round() {
        let (mut schedule, start) = idle(23);
        let mut exchanges = 0;
        for step in 0..100 {
            let now = start + ROUND * step / 10;
            schedule.on_change(now);
            exchanges += schedule.poll(now).len();
        }
        assert_eq!(exchanges, (10 + 1) * FANOUT);
    }

    #[test]
    fn restarted_peer_is_contacted_between_rounds() {
        let (mut schedule, now) = idle(1);
        schedule.on_change(now);
        schedule.poll(now);

        schedule.set_connections(now, &[(PEER, 1)].into());
        assert_eq!(schedule.poll(now), [].into());
        schedule.set_connections(now, &[(PEER, 2)].into());
        assert_eq!(schedule.poll(now), [PEER].into());
    }

    #[test]
    fn disconnected_peer_is_not_contacted() {
        let (mut schedule, now) = idle(1);
        schedule.on_change(now);
        schedule.set_connections(now, &Connections::new());
        schedule.on_progress(now, PEER, PeerProgress::Behind);
        assert_eq!(schedule.deadline(), None);
    }
}
