//! Assigns health check targets to directors by rendezvous hashing.
//!
//! Adding or removing a director reassigns only that director's targets (Thaler and Ravishankar,
//! "Using name-based mappings to increase hit rates", 1998). While nodes disagree on the set of
//! directors, a target may have more or fewer observers than requested.

use crate::observation::TargetId;
use hamesh_state::command::NodeId;

/// Whether `node` is among the `count` of the `directors` that check `target`.
///
/// `directors` need not include `node`.
pub fn is_observer(target: TargetId, node: NodeId, directors: &[NodeId], count: usize) -> bool {
    let own_rank = rank(target, node);
    let preferred = directors
        .iter()
        .filter(|director| rank(target, **director) < own_rank);

    preferred.take(count).count() < count
}

/// A pseudo-random number for `node` and `target`. The lowest ranks become the observers.
///
/// This is the finaliser of SplitMix64 (Steele, Lea and Flood, 2014), with its constants. It
/// spreads consecutive node IDs. Each step is reversible, so two nodes never have the same rank.
fn rank(target: TargetId, node: NodeId) -> u64 {
    let mut x = target.0 ^ node.0.wrapping_mul(0x9E37_79B9_7F4A_7C15);
    x = (x ^ (x >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    x ^ (x >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn observers(target: TargetId, directors: &BTreeSet<NodeId>, count: usize) -> BTreeSet<NodeId> {
        let all: Vec<_> = directors.iter().copied().collect();
        let mut observers = directors.clone();
        observers.retain(|node| is_observer(target, *node, &all, count));
        observers
    }

    fn nodes(count: u64) -> BTreeSet<NodeId> {
        (1..=count).map(NodeId).collect()
    }

    fn targets() -> impl Iterator<Item = TargetId> {
        (0..10_000u64).map(|n| TargetId::from_description(&n.to_string()))
    }

    #[test]
    fn targets_are_spread_evenly() {
        let mut shares = vec![0; 25];
        for target in targets() {
            let assigned = observers(target, &nodes(24), 3);
            assert_eq!(assigned.len(), 3);
            for node in assigned.iter() {
                shares[usize::try_from(node.0).unwrap()] += 1;
            }
        }
        // 10,000 x 3 / 24 is 1250.
        assert!(
            shares[1..].iter().all(|share| (1100..1400).contains(share)),
            "{shares:?}"
        );
    }

    #[test]
    fn removing_a_director_reassigns_only_its_targets() {
        let (all, mut fewer) = (nodes(24), nodes(24));
        fewer.remove(&NodeId(7));
        for target in targets() {
            let (before, after) = (observers(target, &all, 3), observers(target, &fewer, 3));
            let stayed = before.iter().filter(|node| after.contains(node)).count();
            assert_eq!(stayed, if before.contains(&NodeId(7)) { 2 } else { 3 });
        }
    }

    #[test]
    fn all_directors_observe_if_there_are_too_few() {
        assert_eq!(observers(TargetId(1), &nodes(2), 3), nodes(2));
    }
}
