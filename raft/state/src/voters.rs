//! Voter selection: the largest odd number of running members up to five, spread across racks.
//!
//! The quorum is dynamic, as with corosync's `last_man_standing`. The voters shrink when a stop
//! would otherwise end the quorum, or when a node stays away, and grow when nodes return. An even
//! number of voters needs a larger quorum without tolerating more failures, so it occurs only
//! during a change.

use crate::command::{NodeId, Role};
use crate::state::{Member, State};
use std::collections::BTreeSet;

/// The maximum number of voters. Further members are learners, which replicate without voting.
pub const MAX_VOTERS: usize = 5;

/// The smallest number of voters that keeps a quorum when one of them fails.
pub const MIN_REDUNDANT_VOTERS: usize = 3;

/// The number of learners that are promoted together, which keeps the number of voters odd.
const GROWTH_STEP: usize = 2;

/// The leader's knowledge of the members.
#[derive(Clone, Debug, Default)]
pub struct Availability {
    /// The nodes that have caught up, are reachable on both ports and are not stopping. It can
    /// include the leader.
    pub ready: BTreeSet<NodeId>,
    /// The nodes that have been unavailable for long enough to be replaced.
    pub failed: BTreeSet<NodeId>,
    /// The failed nodes that have been away long enough to lose their vote without a replacement.
    pub absent: BTreeSet<NodeId>,
}

/// Returns the set of voters that should replace `voters`, or `None` if no change is due. The new
/// set need not include the `leader`.
pub fn next(
    state: &State,
    voters: &BTreeSet<NodeId>,
    nodes: &Availability,
    leader: NodeId,
) -> Option<BTreeSet<NodeId>> {
    let member_voters: BTreeSet<NodeId> = voters
        .iter()
        .copied()
        .filter(|node| state.members.contains_key(node))
        .collect();
    let kept = &member_voters - &nodes.failed;
    let filled = fill(state, kept, round_up_to_odd(voters.len()), nodes, leader);

    let next = if filled.len() < MIN_REDUNDANT_VOTERS {
        // Do not shrink to one voter during a short outage: three voters tolerate a failure again
        // as soon as the missing one is back.
        let missing = &member_voters - &filled;
        let awaits_voter =
            member_voters.len() >= MIN_REDUNDANT_VOTERS && !missing.is_subset(&nodes.absent);
        if awaits_voter {
            return None;
        }
        improve_sole_voter(state, voters, nodes, leader)?
    } else if filled == *voters {
        grow(state, voters, nodes).or_else(|| rebalance(state, voters, nodes, leader))?
    } else {
        filled
    };

    (next != *voters).then_some(next)
}

/// Returns voters that keep a quorum after the stopping nodes have gone.
///
/// Returns `None` if no running director remains.
pub fn without_stopping(
    state: &State,
    voters: &BTreeSet<NodeId>,
    nodes: &Availability,
    leader: NodeId,
) -> Option<BTreeSet<NodeId>> {
    let kept = voters & &nodes.ready;
    let count = round_up_to_odd(voters.len().max(MIN_REDUNDANT_VOTERS));
    let filled = fill(state, kept, count, nodes, leader);

    if filled.len() >= MIN_REDUNDANT_VOTERS {
        Some(filled)
    } else {
        select_sole_voter(state, voters, nodes, leader)
    }
}

/// Returns all three members, if the only voter is one of two directors and their witness is
/// `running`.
///
/// That voter restores these voters when it stops, so that any two members can start. The change
/// commits without the other director, because the voter and the witness are a majority.
pub fn restored_with_witness(
    state: &State,
    voters: &BTreeSet<NodeId>,
    running: &BTreeSet<NodeId>,
) -> Option<BTreeSet<NodeId>> {
    let members: BTreeSet<NodeId> = state.members.keys().copied().collect();
    let has_rejoining = state.members.values().any(|member| member.rejoining);
    if members.len() != MIN_REDUNDANT_VOTERS || voters.len() != 1 || has_rejoining {
        return None;
    }

    let learners = &members - voters;
    let has_director = learners
        .iter()
        .any(|node| state.has_role(*node, Role::Director));
    let has_witness = learners
        .intersection(running)
        .any(|node| state.has_role(*node, Role::Witness));
    (has_director && has_witness).then_some(members)
}

/// Whether `node` may replace `previous` as the only voter.
///
/// `node` must be a director. A drained director is about to be stopped, so it may
/// replace only a witness.
pub fn may_succeed(state: &State, node: NodeId, previous: NodeId) -> bool {
    let Some(member) = state.members.get(&node) else {
        return false;
    };

    member.role == Role::Director && (!member.drained || !state.has_role(previous, Role::Director))
}

fn round_up_to_odd(count: usize) -> usize {
    count | 1
}

/// Promotes learners until there are `count` voters, or no ready learner is left.
///
/// An even number of four or more voters is then reduced by one.
fn fill(
    state: &State,
    mut voters: BTreeSet<NodeId>,
    count: usize,
    nodes: &Availability,
    leader: NodeId,
) -> BTreeSet<NodeId> {
    while voters.len() < count
        && let Some(learner) = best_learner(state, &voters, nodes)
    {
        voters.insert(learner);
    }

    if voters.len() > MIN_REDUNDANT_VOTERS && voters.len().is_multiple_of(2) {
        // Demote a follower, preferably one that is not ready.
        let followers = voters.iter().copied().filter(|node| *node != leader);
        let demoted = followers.max_by_key(|node| (!nodes.ready.contains(node), *node));
        voters.retain(|node| Some(*node) != demoted);
    }

    voters
}

/// Promotes two learners. Returns `None` at the maximum size, without two ready learners, or while
/// a voter is unavailable, because that voter would count towards the larger set.
fn grow(
    state: &State,
    voters: &BTreeSet<NodeId>,
    nodes: &Availability,
) -> Option<BTreeSet<NodeId>> {
    if !voters.is_subset(&nodes.ready) || voters.len() + GROWTH_STEP > MAX_VOTERS {
        return None;
    }

    let mut grown = voters.clone();
    for _ in 0..GROWTH_STEP {
        grown.insert(best_learner(state, &grown, nodes)?);
    }

    Some(grown)
}

/// Returns three voters if the only one can grow to that, and otherwise the best single voter.
fn improve_sole_voter(
    state: &State,
    voters: &BTreeSet<NodeId>,
    nodes: &Availability,
    leader: NodeId,
) -> Option<BTreeSet<NodeId>> {
    if voters.len() == 1
        && let Some(grown) = grow(state, voters, nodes)
    {
        return Some(grown);
    }

    select_sole_voter(state, voters, nodes, leader)
}

/// Selects the only voter of a cluster that cannot have three.
///
/// The director that holds most groups is preferred, because the groups of the only voter survive
/// the loss of any other machine.
fn select_sole_voter(
    state: &State,
    voters: &BTreeSet<NodeId>,
    nodes: &Availability,
    leader: NodeId,
) -> Option<BTreeSet<NodeId>> {
    let is_eligible = |node: &NodeId| {
        if *node == leader {
            return state.has_role(leader, Role::Director);
        }
        state.has_live_session(*node) && may_succeed(state, *node, leader)
    };
    let rank = |node: &NodeId| SoleVoterRank {
        is_in_service: !state.members[node].drained,
        held_groups: state.count_held_groups(*node),
        is_leader: *node == leader,
    };

    let eligible = nodes.ready.iter().copied().filter(is_eligible);
    if let Some(best) = eligible.max_by_key(rank) {
        return Some([best].into());
    }

    // No director is eligible. If both of two voters stop, a leading director takes the vote, so
    // that it can start again alone. A witness takes it only in a cluster without directors.
    let has_director = state
        .members
        .keys()
        .any(|node| state.has_role(*node, Role::Director));
    let keeps_vote = (voters.len() == 2 && state.has_role(leader, Role::Director)) || !has_director;
    keeps_vote.then(|| [leader].into())
}

/// The director with the highest rank receives the only vote. Fields are compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SoleVoterRank {
    is_in_service: bool,
    held_groups: usize,
    is_leader: bool,
}

/// Swaps a voter in the fullest rack for a learner, if that evens out the racks, or replaces a
/// director with a witness without making them less even. Witnesses are the preferred leaders
/// because they hold no VIPs.
fn rebalance(
    state: &State,
    voters: &BTreeSet<NodeId>,
    nodes: &Availability,
    leader: NodeId,
) -> Option<BTreeSet<NodeId>> {
    let rack_voters = |member: &Member| voters_in_rack(state, voters, &member.rack);
    let promoted = best_learner(state, voters, nodes)?;
    let new = state.members.get(&promoted)?;

    let (demoted, old) = voters
        .iter()
        .filter(|node| **node != leader)
        .filter_map(|node| Some((node, state.members.get(node)?)))
        .max_by_key(|(_, member)| DemotionRank {
            voters_in_rack: rack_voters(member),
            is_director: member.role != Role::Witness,
            shares_rack_with_promoted: member.rack == new.rack,
        })?;

    // With a difference of one voter, the two racks would only trade their counts.
    let improves_spread = rack_voters(old) >= rack_voters(new) + 2;
    let keeps_spread = rack_voters(old) > rack_voters(new) || old.rack == new.rack;
    let adds_witness = new.role == Role::Witness && old.role != Role::Witness;
    let is_better = improves_spread || (adds_witness && keeps_spread);
    if !is_better {
        return None;
    }

    let mut next = voters.clone();
    next.remove(demoted);
    next.insert(promoted);
    Some(next)
}

/// The voter with the highest rank is demoted. Fields are compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct DemotionRank {
    voters_in_rack: usize,
    is_director: bool,
    shares_rack_with_promoted: bool,
}

/// Explains to the operator why the remaining members are learners.
pub fn learner_reason(state: &State, voters: &BTreeSet<NodeId>) -> String {
    match voters.len() {
        MAX_VOTERS.. => format!("the cluster has the maximum of {MAX_VOTERS} voters"),
        voting if voting + GROWTH_STEP <= state.members.len() => {
            "learners are promoted in pairs, once they and all voters \
             have caught up and are reachable"
                .to_owned()
        }
        voting => format!(
            "the number of voters must be odd: {voting} of {}",
            state.members.len()
        ),
    }
}

fn voters_in_rack(state: &State, voters: &BTreeSet<NodeId>, rack: &str) -> usize {
    voters
        .iter()
        .filter_map(|node| state.members.get(node))
        .filter(|member| member.rack == rack)
        .count()
}

/// Returns the ready learner whose rack has the fewest voters.
///
/// Ties go to a witness, and then to the lowest ID.
fn best_learner(state: &State, voters: &BTreeSet<NodeId>, nodes: &Availability) -> Option<NodeId> {
    nodes
        .ready
        .difference(voters)
        .filter_map(|node| Some((*node, state.members.get(node)?)))
        .min_by_key(|(node, member)| PromotionRank {
            voters_in_rack: voters_in_rack(state, voters, &member.rack),
            is_director: member.role != Role::Witness,
            node: *node,
        })
        .map(|(node, _)| node)
}

/// The learner with the lowest rank is promoted. Fields are compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PromotionRank {
    voters_in_rack: usize,
    is_director: bool,
    node: NodeId,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Role::{Director, Witness};
    use crate::command::{
        ClusterEpoch, ClusterId, Command, Declaration, Family, GateId, GroupDefinition,
        InvitationId, Leadership, NewMember, Outcome, SessionId,
    };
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
                apply(Command::Bootstrap {
                    cluster: ClusterId(1),
                    name: "c".to_owned(),
                    epoch,
                    first_member: member,
                });
                continue;
            }
            let (id, expires_at) = (InvitationId(n as u64), Duration::from_secs(9));
            apply(Command::Invite {
                id,
                secret_hash: [0; 32],
                role: *role,
                expires_at,
                count: 1,
            });
            apply(Command::Join {
                invitation: id,
                member,
                at: Duration::ZERO,
            });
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
            gate,
            fenced: None,
        };
        state.sessions.insert(SessionId(node), session);
    }

    fn hold(state: &mut State, group: &str, node: u64) {
        let sid = SessionId(node);
        let addresses = vec![[10, 0, 1, group.as_bytes()[0]].into()];
        let definition = GroupDefinition {
            family: Family::V4,
            vrid: 1,
            addresses,
            zones: Vec::new(),
        };
        let declare = Command::DeclareCandidacy {
            sid,
            declarations: vec![Declaration {
                group: group.into(),
                definition,
                priority: 100,
                preempt: true,
            }],
        };
        for command in [
            declare,
            Command::Grant {
                grants: vec![(group.into(), sid)],
            },
        ] {
            assert_eq!(
                state.apply(50, Leadership::default(), &command),
                Outcome::Done
            );
        }
    }

    /// A cluster in one rack, whose directors all have a session.
    fn running(roles: &[Role]) -> State {
        let mut state = state(&roles.iter().map(|role| ("a", *role)).collect::<Vec<_>>());
        for (node, role) in (1..).zip(roles) {
            if *role == Director {
                open_session(&mut state, node);
            }
        }
        state
    }

    fn apply(state: &mut State, command: &Command) {
        assert_eq!(
            state.apply(99, Leadership::default(), command),
            Outcome::Done
        );
    }

    fn remove(state: &mut State, node: u64) {
        state.sessions.remove(&SessionId(node));
        apply(state, &Command::Remove { node: NodeId(node) });
    }

    fn ready(ids: &[u64]) -> Availability {
        Availability {
            ready: set(ids),
            ..Availability::default()
        }
    }

    fn next(
        state: &State,
        voters: &[u64],
        nodes: &Availability,
        leader: u64,
    ) -> Option<BTreeSet<NodeId>> {
        super::next(state, &set(voters), nodes, NodeId(leader))
    }

    #[test]
    fn removal_leaves_the_only_vote_with_the_director() {
        let mut state = running(&[Director, Director, Witness]);
        remove(&mut state, 2);
        assert_eq!(
            next(&state, &[1, 2, 3], &ready(&[1, 3]), 3),
            Some(set(&[1]))
        );
        assert_eq!(next(&state, &[1, 2, 3], &ready(&[3]), 3), None);
        assert_eq!(next(&state, &[1], &ready(&[1, 3]), 1), None);
    }

    #[test]
    fn witness_passes_the_only_vote_even_to_a_drained_director() {
        for drained in [false, true] {
            let mut state = running(&[Witness, Director]);
            apply(
                &mut state,
                &Command::Drain {
                    node: NodeId(2),
                    drained,
                },
            );
            assert_eq!(next(&state, &[1], &ready(&[1, 2]), 1), Some(set(&[2])));
            assert_eq!(next(&state, &[1, 2], &ready(&[1, 2]), 2), Some(set(&[2])));
            assert_eq!(next(&state, &[2], &ready(&[1, 2]), 2), None);
        }
    }

    #[test]
    fn two_nodes_have_one_voter_and_three_have_three() {
        let state = running(&[Director; 5]);
        assert_eq!(next(&state, &[1], &ready(&[1, 2]), 1), None);
        assert_eq!(
            next(&state, &[1], &ready(&[1, 2, 3]), 1),
            Some(set(&[1, 2, 3]))
        );
        assert_eq!(next(&state, &[1, 2, 3], &ready(&[1, 2, 3, 4]), 1), None);
        assert_eq!(
            next(&state, &[1, 2, 3], &ready(&[1, 2, 3, 4, 5]), 1),
            Some(set(&[1, 2, 3, 4, 5]))
        );
    }

    #[test]
    fn voters_do_not_grow_while_one_is_unavailable() {
        assert_eq!(
            next(
                &running(&[Director; 5]),
                &[1, 2, 3],
                &ready(&[2, 3, 4, 5]),
                2
            ),
            None
        );
    }

    #[test]
    fn learners_are_ranked_by_rack_then_role_then_id() {
        let state = state(&[
            ("a", Director),
            ("a", Director),
            ("b", Director),
            ("b", Witness),
            ("a", Witness),
        ]);
        assert_eq!(
            next(&state, &[1], &ready(&[1, 2, 3, 4, 5]), 1),
            Some(set(&[1, 4, 5]))
        );
    }

    #[test]
    fn new_rack_takes_vote_from_fullest_rack() {
        let state = state(&[
            ("a", Director),
            ("a", Director),
            ("b", Director),
            ("c", Witness),
        ]);
        let all = ready(&[1, 2, 3, 4]);
        assert_eq!(next(&state, &[1, 2, 3], &all, 1), Some(set(&[1, 3, 4])));
        assert_eq!(
            next(&state, &[1, 2, 3], &all, 2),
            Some(set(&[2, 3, 4])),
            "the leader remains a voter"
        );
        assert_eq!(
            next(&state, &[1, 2, 3], &ready(&[1, 2, 3]), 1),
            None,
            "node 4 is not ready"
        );
        assert_eq!(
            next(&state, &[1, 3, 4], &all, 1),
            None,
            "the result is stable"
        );
    }

    #[test]
    fn new_witness_replaces_voting_director() {
        let next = |nodes: &[_], voters, leader| {
            next(&state(nodes), voters, &ready(&[1, 2, 3, 4]), leader)
        };
        let separate_racks = [
            ("a", Director),
            ("b", Director),
            ("c", Director),
            ("d", Witness),
        ];
        assert_eq!(
            next(&separate_racks, &[1, 2, 3], 3),
            Some(set(&[1, 3, 4])),
            "the leader remains a voter"
        );
        assert_eq!(
            next(&separate_racks, &[1, 3, 4], 4),
            None,
            "the result is stable"
        );
        let one_rack = [
            ("a", Director),
            ("a", Director),
            ("a", Director),
            ("a", Witness),
        ];
        assert_eq!(next(&one_rack, &[1, 2, 3], 1), Some(set(&[1, 2, 4])));
        assert_eq!(next(&one_rack, &[1, 2, 4], 4), None, "the result is stable");
        let shared_rack = [
            ("a", Director),
            ("b", Director),
            ("c", Director),
            ("a", Witness),
        ];
        assert_eq!(
            next(&shared_rack, &[1, 2, 3], 1),
            None,
            "rack a would have two voters"
        );
        assert_eq!(
            next(&shared_rack, &[1, 2, 3], 2),
            Some(set(&[2, 3, 4])),
            "a swap within rack a is allowed"
        );
    }

    #[test]
    fn voter_count_stays_odd_after_removal() {
        let mut state = running(&[Director; 4]);
        remove(&mut state, 2);
        assert_eq!(
            next(&state, &[1, 2, 3], &ready(&[1, 3, 4]), 3),
            Some(set(&[1, 3, 4]))
        );
        assert_eq!(
            next(&state, &[1, 2, 3], &ready(&[1, 3]), 3),
            Some(set(&[3])),
            "two voters are no better than one"
        );
    }

    #[test]
    fn unready_voter_is_demoted_first() {
        let mut state = running(&[Director; 5]);
        remove(&mut state, 5);
        assert_eq!(
            next(&state, &[1, 2, 3, 4, 5], &ready(&[2, 3, 4]), 3),
            Some(set(&[2, 3, 4]))
        );
    }

    #[test]
    fn only_vote_follows_the_director_with_most_groups() {
        let mut state = running(&[Director; 2]);
        hold(&mut state, "api", 2);
        assert_eq!(next(&state, &[1], &ready(&[1, 2]), 1), Some(set(&[2])));
        assert_eq!(next(&state, &[1], &ready(&[1]), 1), None);

        hold(&mut state, "web", 1);
        for voter in [1, 2] {
            assert_eq!(
                next(&state, &[voter], &ready(&[1, 2]), voter),
                None,
                "a tie moves nothing"
            );
        }
    }

    #[test]
    fn drained_sole_voter_passes_its_vote_on() {
        let mut state = running(&[Director; 2]);
        hold(&mut state, "web", 1);
        apply(
            &mut state,
            &Command::Drain {
                node: NodeId(1),
                drained: true,
            },
        );
        assert_eq!(next(&state, &[1], &ready(&[1, 2]), 1), Some(set(&[2])));

        let mut without_session = state.clone();
        without_session.sessions.remove(&SessionId(2));
        assert_eq!(next(&without_session, &[1], &ready(&[1, 2]), 1), None);

        apply(
            &mut state,
            &Command::Drain {
                node: NodeId(2),
                drained: true,
            },
        );
        assert_eq!(
            next(&state, &[1, 2], &ready(&[1, 2]), 1),
            Some(set(&[1])),
            "both are drained"
        );
    }

    #[test]
    fn failed_voter_of_three_stays_until_it_is_replaced_or_absent() {
        let mut state = running(&[Director; 4]);
        hold(&mut state, "web", 3);
        let failed = |ids| Availability {
            failed: set(&[1]),
            ..ready(ids)
        };
        assert_eq!(next(&state, &[1, 2, 3], &failed(&[2, 3]), 2), None);
        assert_eq!(
            next(&state, &[1, 2, 3], &failed(&[2, 3, 4]), 2),
            Some(set(&[2, 3, 4]))
        );

        let absent = Availability {
            absent: set(&[1]),
            ..failed(&[2, 3])
        };
        assert_eq!(next(&state, &[1, 2, 3], &absent, 2), Some(set(&[3])));
    }

    #[test]
    fn five_voters_with_a_failed_one_become_three() {
        let nodes = Availability {
            failed: set(&[1]),
            ..ready(&[2, 3, 4, 5])
        };
        assert_eq!(
            next(&running(&[Director; 5]), &[1, 2, 3, 4, 5], &nodes, 5),
            Some(set(&[2, 3, 5]))
        );
    }

    #[test]
    fn three_voters_are_restored_only_for_two_directors_and_a_running_witness() {
        let restored = |state: &State, ids| restored_with_witness(state, &set(&[1]), &set(ids));
        let mut trio = running(&[Director, Director, Witness]);
        assert_eq!(restored(&trio, &[3]), Some(set(&[1, 2, 3])));
        assert_eq!(restored(&trio, &[2]), None);
        assert_eq!(restored(&running(&[Director, Witness]), &[2]), None);
        assert_eq!(
            restored(&running(&[Director, Witness, Witness]), &[2]),
            None
        );

        trio.members.get_mut(&NodeId(2)).unwrap().rejoining = true;
        assert_eq!(restored(&trio, &[3]), None);
    }

    #[test]
    fn stop_leaves_three_voters_or_one_director() {
        let state = running(&[Director, Director, Witness, Director, Director]);
        let remaining = |voters, ids, leader| {
            without_stopping(&state, &set(voters), &ready(ids), NodeId(leader))
        };
        assert_eq!(remaining(&[1, 2, 3], &[3, 4, 5], 3), Some(set(&[3, 4, 5])));
        assert_eq!(remaining(&[1, 2, 3], &[3, 4], 3), Some(set(&[4])));
        assert_eq!(remaining(&[1, 2, 3], &[1], 2), Some(set(&[1])));
        assert_eq!(
            remaining(&[1, 2, 3], &[3], 3),
            None,
            "any director that returns has a quorum with the witness"
        );
        assert_eq!(
            remaining(&[1, 2], &[], 2),
            Some(set(&[2])),
            "the leader can start again alone"
        );
    }
}
