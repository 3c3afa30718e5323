//! Who should vote: the largest odd number up to five, grown by pairs, spread over racks.
//!
//! The number of voters never shrinks by itself: a voter that is gone is replaced when another node is ready, and until
//! then its vote is missed. One that was removed votes no more, replaced or not. An even number would tolerate no more
//! failures and need more acks: two vote only while the one hands its vote to the other.

use crate::command::{NodeId, Role};
use crate::state::State;
use std::collections::{BTreeMap, BTreeSet};

/// The most voters.
pub const MAX_VOTERS: usize = 5;

/// The next set of voters, one step from `voters`; `None` when nothing is to be done. `ready` nodes are reachable and caught
/// up, and can promise leases; `gone` ones have been unreachable for long. The `leader` goes on voting.
pub fn next(
    state: &State,
    voters: &BTreeSet<NodeId>,
    ready: &BTreeSet<NodeId>,
    gone: &BTreeSet<NodeId>,
    leader: NodeId,
) -> Option<BTreeSet<NodeId>> {
    let is_drained = state.members.get(&leader).is_some_and(|member| member.drained);
    let heir = sole_voter_successor(state, ready, gone, leader).filter(|_| is_drained || is_witness(state, leader));
    let mut kept: BTreeSet<NodeId> = voters.iter().copied().filter(|node| state.members.contains_key(node)).collect();
    if kept.len().is_multiple_of(2) {
        if let Some(successor) = best(state, &kept, ready, gone) {
            kept.insert(successor);
        } else if required_leader(state, voters).is_some_and(|director| director != leader)
            || (kept == *voters && heir.is_some_and(|heir| kept.contains(&heir)))
        {
            // It hands leadership over first, and is then the one that leaves.
            return None;
        } else if let Some(leaves) =
            kept.iter().copied().filter(|node| *node != leader).max_by_key(|node| (!ready.contains(node), *node))
        {
            kept.remove(&leaves);
        }
    }
    if kept != *voters {
        return Some(kept);
    }
    if let Some(lost) = voters.intersection(gone).next() {
        let mut kept = voters.clone();
        kept.remove(lost);
        if let Some(successor) = best(state, &kept, ready, gone) {
            kept.insert(successor);
            return Some(kept);
        }
    }
    let mut grown = voters.clone();
    while grown.len() < voters.len() + 2
        && let Some(another) = best(state, &grown, ready, gone)
    {
        grown.insert(another);
    }
    if grown.len() == voters.len() + 2 && grown.len() <= MAX_VOTERS {
        return Some(grown);
    }
    if voters.len() == 1
        && let Some(heir) = heir
    {
        return Some(BTreeSet::from([leader, heir]));
    }
    spread(state, voters, ready, gone, leader)
}

/// The director that must lead because only it and a witness remain of `voters`.
///
/// Two voters are reduced to the leader. If that were the witness, the loss of either machine would take the VIPs down.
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

/// Who could vote alone in the place of the `leader`, which does now: what only one node votes for ends with that node. It is a
/// director that serves and goes on doing so. A witness transfers its vote even to a drained director.
pub fn sole_voter_successor(state: &State, ready: &BTreeSet<NodeId>, gone: &BTreeSet<NodeId>, leader: NodeId) -> Option<NodeId> {
    let stays = |node: &NodeId| {
        let serves = state.sessions.values().any(|session| session.node == *node && session.fenced.is_none());
        serves
            && state
                .members
                .get(node)
                .is_some_and(|member| member.role == Role::Director && (!member.drained || is_witness(state, leader)))
    };
    ready.difference(gone).copied().find(|node| *node != leader && stays(node))
}

/// Racks and witnesses come later than the first nodes: a voter of the fullest rack gives its vote to a node in one that has two
/// fewer, and a director to a witness where that leaves no rack with more. A witness leads best, for it holds nothing.
fn spread(
    state: &State,
    voters: &BTreeSet<NodeId>,
    ready: &BTreeSet<NodeId>,
    gone: &BTreeSet<NodeId>,
    leader: NodeId,
) -> Option<BTreeSet<NodeId>> {
    let racks = racks(state, voters);
    let place = |node: &NodeId| {
        let member = state.members.get(node)?;
        Some((racks.get(&*member.rack).copied().unwrap_or(0), member.role == Role::Witness, &*member.rack))
    };
    let successor = best(state, voters, ready, gone)?;
    let (voters_there, witness, rack) = place(&successor)?;
    let free = voters.iter().filter(|node| **node != leader);
    let (leaves, (voters_here, votes_only, beside)) = free
        .filter_map(|node| Some((node, place(node)?)))
        .max_by_key(|(_, (voters_here, votes_only, beside))| (*voters_here, !votes_only, *beside == rack))?;
    let evens = voters_here >= voters_there + 2;
    let leads_better = witness && !votes_only && (voters_here > voters_there || rack == beside);
    (evens || leads_better).then(|| {
        let kept = voters.iter().filter(|node| *node != leaves);
        kept.chain([&successor]).copied().collect()
    })
}

/// Why a member does not vote, in words for people.
pub fn learner_reason(state: &State, voters: &BTreeSet<NodeId>) -> String {
    match voters.len() {
        MAX_VOTERS.. => format!("{MAX_VOTERS} voters are enough"),
        voting if voting + 2 <= state.members.len() => {
            "two at a time get a vote, when both are ready and reached for leases".to_owned()
        }
        voting => format!("an odd number votes: {voting} of {}", state.members.len()),
    }
}

/// How many voters each rack has.
fn racks<'a>(state: &'a State, voters: &BTreeSet<NodeId>) -> BTreeMap<&'a str, usize> {
    let mut racks = BTreeMap::new();
    for member in voters.iter().filter_map(|node| state.members.get(node)) {
        *racks.entry(&*member.rack).or_default() += 1;
    }
    racks
}

/// The ready node whose rack has the fewest voters; a witness first, then the lowest id.
fn best(state: &State, voters: &BTreeSet<NodeId>, ready: &BTreeSet<NodeId>, gone: &BTreeSet<NodeId>) -> Option<NodeId> {
    let racks = racks(state, voters);
    let free = ready.iter().filter(|node| !voters.contains(node) && !gone.contains(node));
    let members = free.filter_map(|node| Some((*node, state.members.get(node)?)));
    members
        .min_by_key(|(node, member)| {
            (racks.get(member.rack.as_str()).copied().unwrap_or(0), member.role != Role::Witness, *node)
        })
        .map(|(node, _)| node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{NewMember, ClusterId, Command, GateId, InvitationId, Leadership, ClusterEpoch, SessionId};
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
            let applicant = NewMember {
                name: format!("lb{n}"),
                role: *role,
                rack: (*rack).to_owned(),
                address: "10.0.0.1:7112".parse().unwrap(),
                key: [u8::try_from(n).unwrap(); 32],
            };
            if n == 0 {
                let lineage = ClusterEpoch { counter: 1, id: 1 };
                apply(Command::Bootstrap { cluster: ClusterId(1), name: "c".to_owned(), epoch: lineage, first_member: applicant });
                continue;
            }
            let (id, expires_at) = (InvitationId(n as u64), Duration::from_secs(9));
            apply(Command::Invite { id, secret_hash: [0; 32], role: *role, expires_at });
            apply(Command::Join { invitation: id, member: applicant, at: Duration::ZERO });
        }
        state
    }

    fn open_session(state: &mut State, node: u64) {
        let (ttl, gate) = (Duration::from_secs(1), GateId(1));
        let session = Session { node: NodeId(node), incarnation: 1, attempt: 1, ttl, promise: ttl, gate, fenced: None };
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
    fn founding_witness_transfers_its_vote_to_a_director() {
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
    fn racks_count_before_witnesses_and_witnesses_before_ids() {
        use Role::{Director, Witness};
        let state = state(&[("a", Director), ("a", Director), ("b", Director), ("b", Witness), ("a", Witness)]);
        assert_eq!(next(&state, &set(&[1]), &set(&[1, 2, 3, 4, 5]), &set(&[]), NodeId(1)), Some(set(&[1, 4, 5])));
    }

    #[test]
    fn a_rack_that_comes_later_gets_a_vote_of_the_fullest() {
        use Role::{Director, Witness};
        let state = state(&[("a", Director), ("a", Director), ("b", Director), ("c", Witness)]);
        let next = |voters, ready, leader| next(&state, &set(voters), &set(ready), &set(&[]), NodeId(leader));
        assert_eq!(next(&[1, 2, 3], &[1, 2, 3, 4], 1), Some(set(&[1, 3, 4])));
        assert_eq!(next(&[1, 2, 3], &[1, 2, 3, 4], 2), Some(set(&[2, 3, 4])), "the leader goes on voting");
        assert_eq!(next(&[1, 2, 3], &[1, 2, 3], 1), None, "who is not ready waits");
        assert_eq!(next(&[1, 3, 4], &[1, 2, 3, 4], 1), None, "that was all");
    }

    #[test]
    fn a_witness_that_comes_later_gets_the_vote_of_a_director() {
        use Role::{Director, Witness};
        let next = |nodes: &[_], voters, leader| {
            let all: BTreeSet<NodeId> = state(nodes).members.into_keys().collect();
            next(&state(nodes), &set(voters), &all, &set(&[]), NodeId(leader))
        };
        let apart = [("a", Director), ("b", Director), ("c", Director), ("d", Witness)];
        assert_eq!(next(&apart, &[1, 2, 3], 3), Some(set(&[1, 3, 4])), "the leader goes on voting");
        assert_eq!(next(&apart, &[1, 3, 4], 4), None, "that was all");
        let together = [("a", Director), ("a", Director), ("a", Director), ("a", Witness)];
        assert_eq!(next(&together, &[1, 2, 3], 1), Some(set(&[1, 2, 4])));
        assert_eq!(next(&together, &[1, 2, 4], 4), None, "that was all");
        let worse = [("a", Director), ("b", Director), ("c", Director), ("a", Witness)];
        assert_eq!(next(&worse, &[1, 2, 3], 1), None, "not where it leaves a rack with two");
        assert_eq!(next(&worse, &[1, 2, 3], 2), Some(set(&[2, 3, 4])), "but for one of its own rack");
    }

    #[test]
    fn a_removed_voter_is_replaced_or_takes_another_along() {
        let mut state = state(&[("a", Role::Director); 4]);
        state.apply(99, Leadership::default(), &Command::Remove { node: NodeId(2) });
        let next = |ready| next(&state, &set(&[1, 2, 3]), &ready, &set(&[]), NodeId(3));
        assert_eq!(next(set(&[1, 3, 4])), Some(set(&[1, 3, 4])));
        assert_eq!(next(set(&[1, 3])), Some(set(&[3])), "two voters are no better than one; the leader stays");
    }

    #[test]
    fn of_an_even_number_one_leaves_that_is_not_ready() {
        let mut state = state(&[("a", Role::Director); 5]);
        state.apply(99, Leadership::default(), &Command::Remove { node: NodeId(5) });
        let next = next(&state, &set(&[1, 2, 3, 4, 5]), &set(&[2, 3, 4]), &set(&[]), NodeId(3));
        assert_eq!(next, Some(set(&[2, 3, 4])));
    }

    #[test]
    fn the_only_voter_hands_its_vote_over_when_it_is_drained() {
        let mut state = state(&[("a", Role::Director); 2]);
        let next = |state: &State, voters, leader| next(state, &set(voters), &set(&[1, 2]), &set(&[]), NodeId(leader));
        let drain = |state: &mut State, index, drained| {
            state.apply(index, Leadership::default(), &Command::Drain { node: NodeId(1), drained });
        };
        drain(&mut state, 98, true);
        assert_eq!(next(&state, &[1], 1), None, "the other does not serve yet");
        open_session(&mut state, 1);
        open_session(&mut state, 2);
        assert_eq!(next(&state, &[1], 1), Some(set(&[1, 2])));
        assert_eq!(next(&state, &[1, 2], 1), None, "the other is to lead first");
        assert_eq!(next(&state, &[1, 2], 2), Some(set(&[2])));
        assert_eq!(next(&state, &[2], 2), None, "that was all");
        state.apply(99, Leadership::default(), &Command::Drain { node: NodeId(2), drained: true });
        assert_eq!(next(&state, &[1, 2], 1), Some(set(&[1])), "both are drained");
        drain(&mut state, 100, false);
        assert_eq!(next(&state, &[1, 2], 1), Some(set(&[1])), "it stays after all");
    }

    #[test]
    fn a_lost_voter_is_replaced_and_never_just_dropped() {
        let state = state(&[("a", Role::Director); 4]);
        assert_eq!(next(&state, &set(&[1, 2, 3]), &set(&[2, 3]), &set(&[1]), NodeId(1)), None);
        assert_eq!(next(&state, &set(&[1, 2, 3]), &set(&[2, 3, 4]), &set(&[1]), NodeId(1)), Some(set(&[2, 3, 4])));
    }
}
