//! Derives liveness from the transport's connections, so that it needs no heartbeats.
//!
//! Each node publishes its [`Neighbours`] as a fact. A node is alive if a chain of neighbours leads
//! to it from the local node, which is also the path that its facts take. The last list of a dead
//! node has no effect, because no such chain leads to it.

use crate::transport::Connections;
use hamesh_state::command::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// A peer remains a neighbour for this many rounds after its connection is lost.
///
/// A reconnect within that time reassigns no health checks. In particular, a node that was paused
/// and has lost all connections does not declare all others dead.
const GRACE_ROUNDS: u32 = 3;

/// The peers that are connected, or were until a moment ago.
#[derive(Debug)]
pub(crate) struct Neighbours {
    round: Duration,
    peers: BTreeMap<NodeId, Neighbour>,
}

#[derive(Debug)]
struct Neighbour {
    incarnation: u64,
    /// `None` while the peer is connected.
    grace: Option<Grace>,
}

/// The rest of a grace period. It is counted in rounds, so that a local pause uses up only one.
#[derive(Debug)]
struct Grace {
    rounds_left: u32,
    round_ends: Instant,
}

impl Neighbours {
    pub(crate) fn new(round: Duration) -> Self {
        Self {
            round,
            peers: BTreeMap::new(),
        }
    }

    /// Adds the `connected` peers, and removes the others once their grace period has ended.
    pub(crate) fn update(&mut self, now: Instant, connected: &Connections) {
        for (&node, &incarnation) in connected {
            let neighbour = Neighbour {
                incarnation,
                grace: None,
            };
            self.peers.insert(node, neighbour);
        }

        self.peers.retain(|node, neighbour| {
            if connected.contains_key(node) {
                return true;
            }

            let grace = neighbour.grace.get_or_insert(Grace {
                rounds_left: GRACE_ROUNDS,
                round_ends: now + self.round,
            });
            if now >= grace.round_ends {
                grace.rounds_left -= 1;
                grace.round_ends = now + self.round;
            }
            grace.rounds_left > 0
        });
    }

    /// The time at which [`Self::update`] is due, even if no connection changes.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.peers
            .values()
            .filter_map(|neighbour| Some(neighbour.grace.as_ref()?.round_ends))
            .min()
    }

    /// Returns the incarnation of each neighbour.
    pub(crate) fn incarnations(&self) -> Connections {
        self.peers
            .iter()
            .map(|(node, neighbour)| (*node, neighbour.incarnation))
            .collect()
    }
}

/// The peers that have just connected. A peer becomes a neighbour only after an exchange.
/// Otherwise its outdated facts would be used until then.
#[derive(Debug)]
pub(crate) struct Newcomers {
    /// A peer becomes a neighbour after this long even if the exchange has failed.
    timeout: Duration,
    deadlines: BTreeMap<NodeId, Instant>,
}

impl Newcomers {
    pub(crate) fn new(round: Duration) -> Self {
        Self {
            timeout: round * GRACE_ROUNDS,
            deadlines: BTreeMap::new(),
        }
    }

    /// Returns the `connected` peers that are among the `neighbours`, or may now become one.
    /// `refreshed` are the peers whose facts have arrived since the last call.
    pub(crate) fn admit(
        &mut self,
        now: Instant,
        connected: &Connections,
        neighbours: &Connections,
        refreshed: &BTreeSet<NodeId>,
    ) -> Connections {
        let previous = std::mem::take(&mut self.deadlines);

        let mut admitted = Connections::new();
        for (&node, &incarnation) in connected {
            let deadline = previous.get(&node).copied().unwrap_or(now + self.timeout);
            if neighbours.contains_key(&node) || refreshed.contains(&node) || now >= deadline {
                admitted.insert(node, incarnation);
            } else {
                self.deadlines.insert(node, deadline);
            }
        }

        admitted
    }

    /// The time at which [`Self::admit`] is due, even if nothing changes.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.deadlines.values().copied().min()
    }
}

/// Returns the latest incarnation of each node that is reachable from `incarnation` of `local`.
///
/// `neighbours_of` returns the list that an incarnation of a node has published, if it is known.
pub(crate) fn find_reachable<'a>(
    local: NodeId,
    incarnation: u64,
    neighbours_of: impl Fn(NodeId, u64) -> Option<&'a Connections>,
) -> Connections {
    let mut reached = BTreeSet::from([(local, incarnation)]);
    let mut unvisited = vec![(local, incarnation)];
    while let Some((node, incarnation)) = unvisited.pop() {
        for (&peer, &incarnation) in neighbours_of(node, incarnation).into_iter().flatten() {
            if peer == local {
                continue;
            }

            let is_new = reached.insert((peer, incarnation));
            if is_new {
                unvisited.push((peer, incarnation));
            }
        }
    }

    // The set is sorted, so a later incarnation replaces an earlier one.
    let mut latest = Connections::new();
    latest.extend(reached);
    latest
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUND: Duration = Duration::from_millis(200);

    fn connections(peers: &[(u64, u64)]) -> Connections {
        peers
            .iter()
            .map(|&(node, incarnation)| (NodeId(node), incarnation))
            .collect()
    }

    /// Returns neighbours that have lost their only connection, to node 2, at `now`.
    fn disconnected(now: Instant) -> Neighbours {
        let mut neighbours = Neighbours::new(ROUND);
        neighbours.update(now, &connections(&[(2, 1)]));
        neighbours.update(now, &Connections::new());
        neighbours
    }

    /// Searches from node 1. `lists` has the neighbours of the first incarnation of nodes 1, 2, ...
    fn reachable(lists: &[&[(u64, u64)]]) -> Connections {
        let lists: BTreeMap<_, _> = (1..)
            .zip(lists)
            .map(|(node, list)| ((NodeId(node), 1), connections(list)))
            .collect();
        find_reachable(NodeId(1), 1, |node, incarnation| {
            lists.get(&(node, incarnation))
        })
    }

    #[test]
    fn lost_peer_is_removed_after_grace_period() {
        let lost_at = Instant::now();
        let mut neighbours = disconnected(lost_at);

        let mut now = lost_at;
        while let Some(deadline) = neighbours.deadline() {
            neighbours.update(now + ROUND / 2, &Connections::new());
            assert_eq!(neighbours.incarnations(), connections(&[(2, 1)]));
            now = deadline;
            neighbours.update(now, &Connections::new());
        }

        assert_eq!(neighbours.incarnations(), Connections::new());
        assert_eq!(now - lost_at, ROUND * GRACE_ROUNDS);
    }

    #[test]
    fn reconnect_ends_grace_period() {
        for incarnation in [1, 2] {
            let now = Instant::now();
            let mut neighbours = disconnected(now);
            let connected = connections(&[(2, incarnation)]);
            neighbours.update(now + ROUND, &connected);

            assert_eq!(neighbours.incarnations(), connected);
            assert_eq!(neighbours.deadline(), None);
        }
    }

    #[test]
    fn local_pause_does_not_end_grace_period() {
        let now = Instant::now();
        let mut neighbours = disconnected(now);
        neighbours.update(now + ROUND * 100, &Connections::new());
        assert_eq!(neighbours.incarnations(), connections(&[(2, 1)]));
    }

    #[test]
    fn node_is_reachable_through_others() {
        let found = reachable(&[&[(2, 1)], &[(1, 1), (3, 1)], &[(2, 1), (4, 1)]]);
        assert_eq!(found, connections(&[(1, 1), (2, 1), (3, 1), (4, 1)]));
    }

    #[test]
    fn lists_of_dead_nodes_have_no_effect() {
        let found = reachable(&[&[(2, 1)], &[(1, 1)], &[(1, 1), (4, 1)], &[(2, 1), (3, 1)]]);
        assert_eq!(found, connections(&[(1, 1), (2, 1)]));
    }

    #[test]
    fn list_of_previous_incarnation_has_no_effect() {
        let found = reachable(&[&[(2, 2)], &[(3, 1)]]);
        assert_eq!(found, connections(&[(1, 1), (2, 2)]));
    }

    #[test]
    fn later_incarnation_replaces_that_of_any_peer() {
        let found = reachable(&[&[(2, 1), (3, 1)], &[(1, 2), (3, 2)]]);
        assert_eq!(found, connections(&[(1, 1), (2, 1), (3, 2)]));
    }

    #[test]
    fn newcomer_is_admitted_after_an_exchange_or_a_timeout() {
        let round = Duration::from_millis(200);
        let start = Instant::now();
        let connected = Connections::from([(NodeId(1), 1), (NodeId(2), 1), (NodeId(3), 1)]);

        let mut newcomers = Newcomers::new(round);
        let mut neighbours = Connections::from([(NodeId(1), 1)]);
        let steps = [
            (0, None, 1),
            (1, Some(NodeId(2)), 2),
            (2, None, 2),
            (3, None, 3),
        ];
        for (rounds, refreshed, count) in steps {
            let refreshed = refreshed.into_iter().collect();
            neighbours =
                newcomers.admit(start + round * rounds, &connected, &neighbours, &refreshed);
            assert_eq!(neighbours.len(), count);
        }
        assert_eq!(newcomers.deadline(), None);
    }
}
