//! Voter selection: the largest odd number of members up to five, spread across racks.
//!
//! A failed voter stays until a replacement is ready. A removed member always loses its vote. An even number of voters
//! needs a larger quorum without tolerating more failures, so it occurs only while a sole voter transfers its vote.

use crate::command::{NodeId, Role};
use crate::state::{Member, State};
use std::collections::BTreeSet;

/// Further members are learners.
pub const MAX_VOTERS: usize = 5;

/// Returns the voters after the next change, or `None` if no change is due.
///
/// `ready` nodes have caught up and are reachable on both ports. `failed` nodes have been unreachable for a long time.
/// The `leader` remains a voter.
pub fn next(
    state: &State,
    voters: &BTreeSet<NodeId>,
    ready: &BTreeSet<NodeId>,
    failed: &BTreeSet<NodeId>,
    leader: NodeId,
) -> Option<BTreeSet<NodeId>> {
    let is_drained = state.members.get(&leader).is_some_and(|member| member.drained);
    let next_leader =
        sole_voter_successor(state, ready, failed, leader).filter(|_| is_drained || is_witness(state, leader));
    let mut kept: BTreeSet<NodeId> = voters.iter().copied().filter(|node| state.members.contains_key(node)).collect();
    if kept.len().is_multiple_of(2) {
        if let Some(successor) = best_learner(state, &kept, ready, failed) {
            kept.insert(successor);
        } else if required_leader(state, voters).is_some_and(|director| director != leader)
            || (kept == *voters && next_leader.is_some_and(|next_leader| kept.contains(&next_leader)))
        {
            // Wait for the leadership transfer. The next leader then demotes this one.
            return None;
        } else if let Some(demoted) =
            kept.iter().copied().filter(|node| *node != leader).max_by_key(|node| (!ready.contains(node), *node))
        {
            kept.remove(&demoted);
        }
    }
    if kept != *voters {
        return Some(kept);
    }
    if let Some(lost) = voters.intersection(failed).next() {
        let mut kept = voters.clone();
        kept.remove(lost);
        if let Some(successor) = best_learner(state, &kept, ready, failed) {
            kept.insert(successor);
            return Some(kept);
        }
    }
    let mut grown = voters.clone();
    while grown.len() < voters.len() + 2
        && let Some(learner) = best_learner(state, &grown, ready, failed)
    {
        grown.insert(learner);
    }
    if grown.len() == voters.len() + 2 && grown.len() <= MAX_VOTERS {
        return Some(grown);
    }
    if voters.len() == 1
        && let Some(next_leader) = next_leader
    {
        return Some(BTreeSet::from([leader, next_leader]));
    }
    rebalance(state, voters, ready, failed, leader)
}

/// The director that must lead because only it and a witness remain of `voters`.
///
/// Two voters are reduced to the leader. If that were the witness, losing either machine would take the VIPs down.
pub fn required_leader(state: &State, voters: &BTreeSet<NodeId>) -> Option<NodeId> {
    let remaining = voters.iter().copied().filter(|node| state.members.contains_key(node));
    let (witnesses, directors): (Vec<_>, Vec<_>) = remaining.partition(|node| is_witness(state, *node));
    match (witnesses.as_slice(), directors.as_slice()) {
        ([_], [director]) => Some(*director),
        _ => None,
    }
}

fn is_witness(state: &State, node: NodeId) -> bool {
    state.members.get(&node).is_some_and(|member| member.role == Role::Witness)
}

/// Chooses the node that takes over from `leader` as the only voter: a ready director with an unfenced session.
///
/// A drained director qualifies only if the leader is a witness.
pub fn sole_voter_successor(
    state: &State,
    ready: &BTreeSet<NodeId>,
    failed: &BTreeSet<NodeId>,
    leader: NodeId,
) -> Option<NodeId> {
    let is_eligible = |node: &NodeId| {
        let has_session = state.sessions.values().any(|session| session.node == *node && session.fenced.is_none());
        let may_lead =
            |member: &Member| member.role == Role::Director && (!member.drained || is_witness(state, leader));
        has_session && state.members.get(node).is_some_and(may_lead)
    };
    ready.difference(failed).copied().find(|node| *node != leader && is_eligible(node))
}

/// Swaps a voter in the fullest rack for a learner, if that evens out the racks, or replaces a director with a witness
/// without making them less even. Witnesses are the preferred leaders because they hold no VIPs.
fn rebalance(
    state: &State,
    voters: &BTreeSet<NodeId>,
    ready: &BTreeSet<NodeId>,
    failed: &BTreeSet<NodeId>,
    leader: NodeId,
) -> Option<BTreeSet<NodeId>> {
    let count = |member: &Member| voters_in_rack(state, voters, &member.rack);
    let promoted = best_learner(state, voters, ready, failed)?;
    let new = state.members.get(&promoted)?;
    let (demoted, old) = voters
        .iter()
        .filter(|node| **node != leader)
        .filter_map(|node| Some((node, state.members.get(node)?)))
        .max_by_key(|(_, member)| (count(member), member.role != Role::Witness, member.rack == new.rack))?;
    let improves_spread = count(old) >= count(new) + 2;
    let keeps_spread = count(old) > count(new) || old.rack == new.rack;
    let adds_witness = new.role == Role::Witness && old.role != Role::Witness;
    (improves_spread || (adds_witness && keeps_spread))
        .then(|| voters.iter().filter(|node| *node != demoted).chain([&promoted]).copied().collect())
}

/// Explains to the operator why the remaining members are learners.
pub fn learner_reason(state: &State, voters: &BTreeSet<NodeId>) -> String {
    match voters.len() {
        MAX_VOTERS.. => format!("the cluster has the maximum of {MAX_VOTERS} voters"),
        voting if voting + 2 <= state.members.len() => {
            "learners are promoted in pairs, once both have caught up and their lease ports are reachable".to_owned()
        }
        voting => format!("the number of voters must be odd: {voting} of {}", state.members.len()),
    }
}

fn voters_in_rack(state: &State, voters: &BTreeSet<NodeId>, rack: &str) -> usize {
    voters.iter().filter_map(|node| state.members.get(node)).filter(|member| member.rack == rack).count()
}

/// Returns the ready learner whose rack has the fewest voters. Ties go to a witness, then to the lowest ID.
fn best_learner(
    state: &State,
    voters: &BTreeSet<NodeId>,
    ready: &BTreeSet<NodeId>,
    failed: &BTreeSet<NodeId>,
) -> Option<NodeId> {
    let learners = ready.iter().filter(|node| !voters.contains(node) && !failed.contains(node));
    let members = learners.filter_map(|node| Some((*node, state.members.get(node)?)));
    members
        .min_by_key(|(node, member)| (voters_in_rack(state, voters, &member.rack), member.role != Role::Witness, *node))
        .map(|(node, _)| node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{ClusterEpoch, ClusterId, Command, GateId, InvitationId, Leadership, NewMember, SessionId};
    use crate::state::Session;
    use std::time::Duration;

    fn set(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    fn state(nodes: &[(&str, Role)]) -> State {
        let mut state = State::default();
        let mut index = 0;
        let mut apply = |command| {
            index += 1;
            state.apply(index, Leadership::default(), &command);
        };
        for (n, (rack, role)) in nodes.iter().enumerate() {
            let member = NewMember {
                name: format!("lb{n}"),
                role: *role,
                rack: (*rack).to_owned(),
                address: ([10, 0, 0, 1], 7112).into(),
                key: [u8::try_from(n).unwrap(); 32],
            };
            if n == 0 {
                let epoch = ClusterEpoch::FIRST;
                apply(Command::Bootstrap { cluster: ClusterId(1), name: "c".to_owned(), epoch, first_member: member });
                continue;
            }
            let (id, expires_at) = (InvitationId(n as u64), Duration::from_secs(9));
            apply(Command::Invite { id, secret_hash: [0; 32], role: *role, expires_at });
            apply(Command::Join { invitation: id, member, at: Duration::ZERO });
        }
        state
    }

    fn open_session(state: &mut State, node: u64) {
        let (ttl, gate) = (Duration::from_secs(1), GateId(1));
        let session = Session {
            node: NodeId(node),
            incarnation: 1,
            attempt: 1,
            ttl,
            promise: ttl,
            lengthened: false,
            gate,
            fenced: None,
        };
        state.sessions.insert(SessionId(node), session);
    }

    #[test]
    fn removal_leaves_the_only_vote_with_the_director() {
        let mut state = state(&[("a", Role::Director), ("b", Role::Director), ("c", Role::Witness)]);
        let voters = set(&[1, 2, 3]);
        assert_eq!(required_leader(&state, &voters), None);
        state.apply(99, Leadership::default(), &Command::Remove { node: NodeId(2) });
        assert_eq!(required_leader(&state, &voters), Some(NodeId(1)));
        let next = |voters, ready, leader| next(&state, &set(voters), &set(ready), &set(&[]), NodeId(leader));
        assert_eq!(next(&[1, 2, 3], &[1, 3], 3), None);
        assert_eq!(next(&[1, 2, 3], &[3], 3), None);
        assert_eq!(next(&[1, 2, 3], &[1, 3], 1), Some(set(&[1])));
        assert_eq!(next(&[1], &[1, 3], 1), None);
    }

    #[test]
    fn bootstrap_witness_transfers_vote_to_director() {
        for drained in [false, true] {
            let mut state = state(&[("a", Role::Witness), ("b", Role::Director)]);
            state.apply(99, Leadership::default(), &Command::Drain { node: NodeId(2), drained });
            open_session(&mut state, 2);
            let next = |voters, leader| next(&state, &set(voters), &set(&[1, 2]), &set(&[]), NodeId(leader));
            assert_eq!(next(&[1], 1), Some(set(&[1, 2])));
            assert_eq!(next(&[1, 2], 1), None);
            assert_eq!(next(&[1, 2], 2), Some(set(&[2])));
            assert_eq!(next(&[2], 2), None);
        }
    }

    #[test]
    fn two_nodes_have_one_voter_and_three_have_three() {
        let state = state(&[("a", Role::Director); 4]);
        assert_eq!(next(&state, &set(&[1]), &set(&[1, 2]), &set(&[]), NodeId(1)), None);
        assert_eq!(next(&state, &set(&[1]), &set(&[1, 2, 3]), &set(&[]), NodeId(1)), Some(set(&[1, 2, 3])));
        assert_eq!(next(&state, &set(&[1, 2, 3]), &set(&[1, 2, 3, 4]), &set(&[]), NodeId(1)), None);
    }

    #[test]
    fn learners_are_ranked_by_rack_then_role_then_id() {
        use Role::{Director, Witness};
        let state = state(&[("a", Director), ("a", Director), ("b", Director), ("b", Witness), ("a", Witness)]);
        assert_eq!(next(&state, &set(&[1]), &set(&[1, 2, 3, 4, 5]), &set(&[]), NodeId(1)), Some(set(&[1, 4, 5])));
    }

    #[test]
    fn new_rack_takes_vote_from_fullest_rack() {
        use Role::{Director, Witness};
        let state = state(&[("a", Director), ("a", Director), ("b", Director), ("c", Witness)]);
        let next = |voters, ready, leader| next(&state, &set(voters), &set(ready), &set(&[]), NodeId(leader));
        assert_eq!(next(&[1, 2, 3], &[1, 2, 3, 4], 1), Some(set(&[1, 3, 4])));
        assert_eq!(next(&[1, 2, 3], &[1, 2, 3, 4], 2), Some(set(&[2, 3, 4])), "the leader remains a voter");
        assert_eq!(next(&[1, 2, 3], &[1, 2, 3], 1), None, "node 4 is not ready");
        assert_eq!(next(&[1, 3, 4], &[1, 2, 3, 4], 1), None, "the result is stable");
    }

    #[test]
    fn new_witness_replaces_voting_director() {
        use Role::{Director, Witness};
        let next = |nodes: &[_], voters, leader| {
            let all: BTreeSet<NodeId> = state(nodes).members.into_keys().collect();
            next(&state(nodes), &set(voters), &all, &set(&[]), NodeId(leader))
        };
        let separate_racks = [("a", Director), ("b", Director), ("c", Director), ("d", Witness)];
        assert_eq!(next(&separate_racks, &[1, 2, 3], 3), Some(set(&[1, 3, 4])), "the leader remains a voter");
        assert_eq!(next(&separate_racks, &[1, 3, 4], 4), None, "the result is stable");
        let one_rack = [("a", Director), ("a", Director), ("a", Director), ("a", Witness)];
        assert_eq!(next(&one_rack, &[1, 2, 3], 1), Some(set(&[1, 2, 4])));
        assert_eq!(next(&one_rack, &[1, 2, 4], 4), None, "the result is stable");
        let shared_rack = [("a", Director), ("b", Director), ("c", Director), ("a", Witness)];
        assert_eq!(next(&shared_rack, &[1, 2, 3], 1), None, "rack a would have two voters");
        assert_eq!(next(&shared_rack, &[1, 2, 3], 2), Some(set(&[2, 3, 4])), "a swap within rack a is allowed");
    }

    #[test]
    fn voter_count_stays_odd_after_removal() {
        let mut state = state(&[("a", Role::Director); 4]);
        state.apply(99, Leadership::default(), &Command::Remove { node: NodeId(2) });
        let next = |ready| next(&state, &set(&[1, 2, 3]), &ready, &set(&[]), NodeId(3));
        assert_eq!(next(set(&[1, 3, 4])), Some(set(&[1, 3, 4])));
        assert_eq!(next(set(&[1, 3])), Some(set(&[3])), "two voters are no better than one; the leader stays");
    }

    #[test]
    fn unready_voter_is_demoted_first() {
        let mut state = state(&[("a", Role::Director); 5]);
        state.apply(99, Leadership::default(), &Command::Remove { node: NodeId(5) });
        let next = next(&state, &set(&[1, 2, 3, 4, 5]), &set(&[2, 3, 4]), &set(&[]), NodeId(3));
        assert_eq!(next, Some(set(&[2, 3, 4])));
    }

    #[test]
    fn drained_sole_voter_transfers_vote() {
        let mut state = state(&[("a", Role::Director); 2]);
        let next = |state: &State, voters, leader| next(state, &set(voters), &set(&[1, 2]), &set(&[]), NodeId(leader));
        let drain = |state: &mut State, index, drained| {
            state.apply(index, Leadership::default(), &Command::Drain { node: NodeId(1), drained });
        };
        drain(&mut state, 98, true);
        assert_eq!(next(&state, &[1], 1), None, "node 2 has no session");
        open_session(&mut state, 1);
        open_session(&mut state, 2);
        assert_eq!(next(&state, &[1], 1), Some(set(&[1, 2])));
        assert_eq!(next(&state, &[1, 2], 1), None, "node 2 must become the leader first");
        assert_eq!(next(&state, &[1, 2], 2), Some(set(&[2])));
        assert_eq!(next(&state, &[2], 2), None, "the result is stable");
        state.apply(99, Leadership::default(), &Command::Drain { node: NodeId(2), drained: true });
        assert_eq!(next(&state, &[1, 2], 1), Some(set(&[1])), "both are drained");
        drain(&mut state, 100, false);
        assert_eq!(next(&state, &[1, 2], 1), Some(set(&[1])), "undraining cancels the transfer");
    }

    #[test]
    fn failed_voter_stays_until_replaced() {
        let state = state(&[("a", Role::Director); 4]);
        assert_eq!(next(&state, &set(&[1, 2, 3]), &set(&[2, 3]), &set(&[1]), NodeId(1)), None);
        assert_eq!(next(&state, &set(&[1, 2, 3]), &set(&[2, 3, 4]), &set(&[1]), NodeId(1)), Some(set(&[2, 3, 4])));
    }
}
