//! Distinguishes a broken path to a real server from a server that has failed for all directors.
//!
//! Published results cannot do that. When a server fails or recovers, the directors notice at
//! different times, and disagree meanwhile. A failure therefore counts against a director's path
//! only after three attempts, in this order:
//!
//! ```text
//! director   check fails -- request -->                          check fails: confirmed
//! peer                                 check succeeds -- reply -->
//! ```
//!
//! Requests and replies are gossip facts. Each request has a new number, so the order does not
//! depend on clocks or on the delay of the gossip. Times are relative to the start of the monitor.

use hamesh_gossip::Facts;
use hamesh_gossip::observation::TargetId;
use hamesh_state::command::NodeId;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

/// The gossip key of a director's requests: a list of `TARGET:NUMBER`.
const REQUESTS_KEY: &str = "cross-check";
/// The most requests that a director has open, so that their list fits into one gossip message.
/// Further targets wait until earlier requests have ended.
const MAX_REQUESTS: usize = 256;

/// The gossip key of a director's replies to `requester`: the requests whose targets it reached.
fn replies_key(requester: NodeId) -> String {
    format!("cross-check/{}", requester.0)
}

/// The cross-checks that this director has requested, and those that its peers have.
#[derive(Debug, Default)]
pub(super) struct CrossChecks {
    /// The number of the latest request from this director.
    last_number: u64,
    /// This director's open requests.
    sent: BTreeMap<TargetId, SentRequest>,
    /// The open requests of the peers.
    received: BTreeMap<RequestKey, ReceivedRequest>,
    /// The targets whose failure is confirmed to be a fault of this director's path.
    confirmed: BTreeSet<TargetId>,
    /// The gossip facts as of the last [`Self::take_changes`].
    published: BTreeMap<String, String>,
}

/// Identifies a received request. The field order keeps the requests for one target adjacent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RequestKey {
    target: TargetId,
    requester: NodeId,
}

#[derive(Debug)]
struct SentRequest {
    number: u64,
    /// When the first reply arrived.
    replied_at: Option<Duration>,
}

#[derive(Debug)]
struct ReceivedRequest {
    number: u64,
    arrived_at: Duration,
    /// Whether an attempt that started after `arrived_at` has succeeded. If so, a reply is
    /// published.
    is_reached: bool,
}

impl CrossChecks {
    /// Whether `target` has failed here both before and after another director reached it.
    pub(super) fn is_confirmed(&self, target: TargetId) -> bool {
        self.confirmed.contains(&target)
    }

    /// Discards the confirmation of a target that is no longer down here.
    pub(super) fn forget(&mut self, target: TargetId) {
        self.confirmed.remove(&target);
    }

    /// Discards the confirmations of the targets that a reload has removed.
    pub(super) fn retain(&mut self, exists: impl Fn(TargetId) -> bool) {
        self.confirmed.retain(|target| exists(*target));
    }

    /// Requests a cross-check of the unconfirmed `targets`, and withdraws all other requests.
    pub(super) fn request(&mut self, targets: &BTreeSet<TargetId>) {
        self.sent.retain(|target, _| targets.contains(target));

        for target in targets.difference(&self.confirmed) {
            if self.sent.len() == MAX_REQUESTS {
                break;
            }

            if let Entry::Vacant(entry) = self.sent.entry(*target) {
                self.last_number += 1;
                entry.insert(SentRequest {
                    number: self.last_number,
                    replied_at: None,
                });
            }
        }
    }

    /// Reads the requests and replies of all `peers` of `node`. Returns the targets that need a new
    /// attempt.
    pub(super) fn receive(
        &mut self,
        now: Duration,
        node: NodeId,
        peers: &BTreeMap<NodeId, Arc<Facts>>,
    ) -> Vec<TargetId> {
        let mut to_check = Vec::new();
        self.receive_requests(now, peers, &mut to_check);
        self.receive_replies(now, node, peers, &mut to_check);
        to_check
    }

    /// Replaces the open requests of the `peers`, and adds the targets of new ones to `to_check`.
    fn receive_requests(
        &mut self,
        now: Duration,
        peers: &BTreeMap<NodeId, Arc<Facts>>,
        to_check: &mut Vec<TargetId>,
    ) {
        let mut previous = std::mem::take(&mut self.received);
        for (peer, facts) in peers {
            for (target, number) in parse_list(facts, REQUESTS_KEY) {
                let key = RequestKey {
                    target,
                    requester: *peer,
                };
                let request = match previous.remove(&key) {
                    Some(known) if known.number == number => known,
                    Some(_) | None => {
                        to_check.push(target);
                        ReceivedRequest {
                            number,
                            arrived_at: now,
                            is_reached: false,
                        }
                    }
                };
                self.received.insert(key, request);
            }
        }
    }

    /// Records the first reply to each open request of `node`, and adds its target to `to_check`.
    fn receive_replies(
        &mut self,
        now: Duration,
        node: NodeId,
        peers: &BTreeMap<NodeId, Arc<Facts>>,
        to_check: &mut Vec<TargetId>,
    ) {
        let key = replies_key(node);
        for (target, number) in peers.values().flat_map(|facts| parse_list(facts, &key)) {
            if let Some(request) = self.sent.get_mut(&target)
                && request.number == number
                && request.replied_at.is_none()
            {
                request.replied_at = Some(now);
                to_check.push(target);
            }
        }
    }

    /// Whether a request or a reply for `target` has arrived after `time`.
    pub(super) fn has_message_after(&self, target: TargetId, time: Duration) -> bool {
        let requests = self.received.range(all_peers(target));
        let mut arrivals = requests
            .map(|(_, request)| request.arrived_at)
            .chain(self.replied_at(target));
        arrivals.any(|arrival| arrival > time)
    }

    fn replied_at(&self, target: TargetId) -> Option<Duration> {
        self.sent.get(&target)?.replied_at
    }

    /// Records a successful attempt that began at `started`. Returns whether it answers a request.
    pub(super) fn record_success(&mut self, target: TargetId, started: Duration) -> bool {
        let mut has_answered = false;
        for (_, request) in self.received.range_mut(all_peers(target)) {
            if !request.is_reached && request.arrived_at <= started {
                request.is_reached = true;
                has_answered = true;
            }
        }
        has_answered
    }

    /// Records a failed attempt that began at `started`. Returns whether it confirms the failure.
    pub(super) fn record_failure(&mut self, target: TargetId, started: Duration) -> bool {
        let replied_at = self.replied_at(target);
        if replied_at.is_none_or(|replied_at| started < replied_at) {
            return false;
        }

        self.sent.remove(&target);
        self.confirmed.insert(target)
    }

    /// Withdraws the request for a target that has responded here. A reply to it would predate a
    /// later failure.
    pub(super) fn cancel(&mut self, target: TargetId) {
        self.sent.remove(&target);
    }

    /// Returns the facts that have changed since the last call. `None` deletes the key.
    pub(super) fn take_changes(&mut self) -> Vec<(String, Option<String>)> {
        let mut facts = BTreeMap::<String, String>::new();
        let mut append = |key, target, number| {
            facts
                .entry(key)
                .or_default()
                .push_str(&format!("{target}:{number};"));
        };

        for (target, request) in &self.sent {
            append(REQUESTS_KEY.to_owned(), target, request.number);
        }
        for (RequestKey { target, requester }, request) in &self.received {
            if request.is_reached {
                append(replies_key(*requester), target, request.number);
            }
        }

        let keys: BTreeSet<&String> = facts.keys().chain(self.published.keys()).collect();
        let changes = keys
            .into_iter()
            .filter(|key| facts.get(*key) != self.published.get(*key))
            .map(|key| (key.clone(), facts.get(key).cloned()))
            .collect();

        self.published = facts;
        changes
    }
}

/// The keys of the received requests for `target`.
fn all_peers(target: TargetId) -> RangeInclusive<RequestKey> {
    let key = |requester| RequestKey { target, requester };
    key(NodeId(0))..=key(NodeId(u64::MAX))
}

/// Parses the `TARGET:NUMBER` entries of the fact `key`.
///
/// Malformed entries are skipped, because a later version may have written them.
fn parse_list(facts: &Facts, key: &str) -> impl Iterator<Item = (TargetId, u64)> {
    let entries = facts.get(key).into_iter().flat_map(|list| list.split(';'));
    entries.take(MAX_REQUESTS).filter_map(|entry| {
        let (target, number) = entry.split_once(':')?;
        let target = TargetId(u64::from_str_radix(target, 16).ok()?);
        Some((target, number.parse().ok()?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIRECTOR: NodeId = NodeId(1);
    const PEER: NodeId = NodeId(2);
    const TARGET: TargetId = TargetId(7);

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn facts_of(node: NodeId, checks: &mut CrossChecks) -> BTreeMap<NodeId, Arc<Facts>> {
        checks.take_changes();
        let facts = checks
            .published
            .iter()
            .map(|(key, fact)| (key.clone(), fact.as_str().into()));
        [(node, Arc::new(facts.collect()))].into()
    }

    #[test]
    fn attempt_that_began_before_a_message_does_not_count() {
        let mut director = CrossChecks::default();
        let mut peer = CrossChecks::default();
        director.request(&[TARGET].into());
        assert!(!director.record_failure(TARGET, at(1)));

        assert_eq!(
            peer.receive(at(2), PEER, &facts_of(DIRECTOR, &mut director)),
            [TARGET]
        );
        assert!(!peer.record_success(TARGET, at(1)));
        assert!(peer.has_message_after(TARGET, at(1)));
        assert!(peer.record_success(TARGET, at(3)));

        assert_eq!(
            director.receive(at(4), DIRECTOR, &facts_of(PEER, &mut peer)),
            [TARGET]
        );
        assert!(!director.record_failure(TARGET, at(3)));
        assert!(director.record_failure(TARGET, at(4)));
        assert!(director.is_confirmed(TARGET));
    }

    #[test]
    fn reply_to_an_earlier_request_is_ignored() {
        let mut director = CrossChecks::default();
        let mut peer = CrossChecks::default();
        director.request(&[TARGET].into());
        peer.receive(at(1), PEER, &facts_of(DIRECTOR, &mut director));
        peer.record_success(TARGET, at(1));

        director.cancel(TARGET);
        director.request(&[TARGET].into());
        assert_eq!(
            director.receive(at(2), DIRECTOR, &facts_of(PEER, &mut peer)),
            []
        );
        assert!(!director.record_failure(TARGET, at(3)));
    }

    #[test]
    fn many_targets_are_confirmed_in_batches() {
        let mut director = CrossChecks::default();
        let mut peer = CrossChecks::default();
        let targets: BTreeSet<_> = (0..600).map(TargetId).collect();
        for expected in [MAX_REQUESTS, 2 * MAX_REQUESTS, targets.len()] {
            director.request(&targets);
            for target in peer.receive(at(1), PEER, &facts_of(DIRECTOR, &mut director)) {
                peer.record_success(target, at(1));
            }
            for target in director.receive(at(1), DIRECTOR, &facts_of(PEER, &mut peer)) {
                director.record_failure(target, at(1));
            }
            assert_eq!(director.confirmed.len(), expected);
        }
    }
}
