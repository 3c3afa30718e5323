//! Voter selection: an odd number of running members up to five, spread across racks.
//!
//! The quorum is dynamic, as with corosync's `last_man_standing`. The voters shrink when a stop
//! would otherwise end the quorum, or when a node stays away, and grow when nodes return. An even
//! number of voters needs a larger quorum without tolerating more failures, so it occurs only
//! during a change.

use crate::command::{NodeId, Role};
use crate::state::State;
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of voters. Further members are learners, which replicate without voting.
pub const MAX_VOTERS: usize = 5;

/// The smallest number of voters that keeps a quorum when one of them fails.
pub const MIN_REDUNDANT_VOTERS: usize = 3;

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
    let members: BTreeSet<NodeId> = state.members.keys().copied().collect();
    let member_voters = voters & &members;
    let mut kept = &member_voters - &nodes.failed;

    // A stopped voter leaves the quorum one failure from its end, which a spare can prevent. It
    // could also make another rack critical, which nodes in three racks can prevent.
    let mut candidates = &nodes.ready & &members;
    let racks: BTreeSet<_> = candidates
        .iter()
        .map(|node| &state.members[node].rack)
        .collect();
    let has_spare = !candidates.is_subset(voters);
    let is_single_stop = voters.difference(&candidates).count() == 1;
    if (has_spare && is_single_stop) || racks.len() >= MIN_REDUNDANT_VOTERS {
        kept.retain(|node| *node == leader || !state.members[node].stopping);
    }

    // A voter that is briefly away keeps its vote, and would count towards any better set.
    let is_complete = kept == *voters && !voters.len().is_multiple_of(2);
    let is_all_ready = voters.is_subset(&nodes.ready);
    if is_complete && !is_all_ready && voters.len() >= MIN_REDUNDANT_VOTERS {
        return None;
    }

    // Among several voters, one that is not ready stays only as the leader or to complete three.
    if voters.len() > 1 {
        candidates.extend(kept.get(&leader));
        let lacking = MIN_REDUNDANT_VOTERS.saturating_sub(candidates.len());
        candidates.extend((&kept - &candidates).into_iter().take(lacking));
    }

    let next = if candidates.len() >= MIN_REDUNDANT_VOTERS {
        select(state, voters, &candidates, leader)
    } else {
        // Do not shrink to one voter during a short outage: three voters tolerate a failure again
        // as soon as the missing one is back.
        let missing = &member_voters - &kept;
        if member_voters.len() >= MIN_REDUNDANT_VOTERS && !missing.is_subset(&nodes.absent) {
            return None;
        }
        select_sole_voter(state, voters, nodes, leader)?
    };

    (next != *voters).then_some(next)
}

/// The number of voters among nodes with these `racks`, of which there is one item per node.
///
/// Five voters tolerate two failed nodes. Three are better only if they alone can keep a quorum
/// after the loss of any rack.
pub fn ideal_count<'a>(racks: impl IntoIterator<Item = &'a str>) -> usize {
    let mut sizes = BTreeMap::<_, usize>::new();
    for rack in racks {
        *sizes.entry(rack).or_default() += 1;
    }

    // No rack may have more than a minority of the voters.
    let survives_rack_loss = |count: &usize| {
        let seats = sizes.values().map(|size| (count / 2).min(*size));
        seats.sum::<usize>() >= *count
    };
    let is_possible = |count: &usize| sizes.values().sum::<usize>() >= *count;

    let counts = || [MAX_VOTERS, MIN_REDUNDANT_VOTERS].into_iter();
    counts()
        .find(survives_rack_loss)
        .or_else(|| counts().find(is_possible))
        .unwrap_or(1)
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
    if nodes.ready.len() >= MIN_REDUNDANT_VOTERS {
        Some(select(state, voters, &nodes.ready, leader))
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

/// Selects [`ideal_count`] voters among the `candidates`, as evenly across their racks as possible.
fn select(
    state: &State,
    current: &BTreeSet<NodeId>,
    candidates: &BTreeSet<NodeId>,
    leader: NodeId,
) -> BTreeSet<NodeId> {
    let mut racks = BTreeMap::<&str, Vec<VoterRank>>::new();
    for (&node, member) in &state.members {
        if candidates.contains(&node) {
            racks.entry(&member.rack).or_default().push(VoterRank {
                is_follower: node != leader,
                is_director: member.role != Role::Witness,
                is_learner: !current.contains(&node),
                node,
            });
        }
    }

    // The best node of each rack precedes the second of any rack, and so on.
    let mut order = Vec::new();
    for mut ranks in racks.into_values() {
        ranks.sort();
        order.extend(ranks.into_iter().enumerate());
    }
    order.sort();

    let nodes = order.iter().map(|(_, rank)| rank.node);
    let count = ideal_count(nodes.clone().map(|node| &*state.members[&node].rack));
    nodes.take(count).collect()
}

/// The nodes with the lowest ranks vote. Fields are compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct VoterRank {
    is_follower: bool,
    /// Witnesses are the preferred leaders, because they hold no VIPs.
    is_director: bool,
    is_learner: bool,
    node: NodeId,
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

/// Explains to the operator why the remaining members are learners.
pub fn learner_reason(state: &State, voters: &BTreeSet<NodeId>) -> String {
    let members = state.members.len();
    let ideal = ideal_count(state.members.values().map(|member| &*member.rack));

    match voters.len() {
        MAX_VOTERS.. => format!("the cluster has the maximum of {MAX_VOTERS} voters"),
        voting if voting < ideal => "learners are promoted in pairs, once they and all voters \
             have caught up and are reachable"
            .to_owned(),
        _ if members >= MAX_VOTERS => {
            format!("one rack would have the majority of {MAX_VOTERS} voters")
        }
        voting => format!("the number of voters must be odd: {voting} of {members}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::address::Family;
    use crate::command::Role::{Director, Witness};
    use crate::command::{
        ClusterEpoch, ClusterId, Command, Declaration, GateId, GroupDefinition, InvitationId,
        Leadership, NewMember, Outcome, SessionId,
    };
    use crate::state::Session;
    use std::iter::repeat_n;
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
                    tie_breaker: None,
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
                pins: None,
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
            next(&state, &[1], &ready(&[1, 2, 3, 5]), 1),
            Some(set(&[1, 3, 5]))
        );
        assert_eq!(
            next(&state, &[1], &ready(&[1, 2, 3, 4]), 1),
            Some(set(&[1, 2, 4]))
        );
    }

    /// Whether a majority of `voters` is outside each rack.
    fn survives_any_rack(state: &State, voters: &BTreeSet<NodeId>) -> bool {
        let racks = || voters.iter().map(|node| &state.members[node].rack);
        racks().all(|lost| racks().filter(|rack| *rack != lost).count() > voters.len() / 2)
    }

    /// Whether `count` more of `nodes` can complete `chosen` to a surviving set. Tries all subsets.
    fn can_survive(state: &State, chosen: &[u64], nodes: &[u64], count: usize) -> bool {
        if count == 0 {
            return survives_any_rack(state, &set(chosen));
        }
        (0..nodes.len()).any(|index| {
            let chosen = [chosen, &[nodes[index]]].concat();
            can_survive(state, &chosen, &nodes[index + 1..], count - 1)
        })
    }

    /// Every layout of up to `nodes` nodes in `racks`, by their numbers of directors and witnesses.
    /// No rack is larger than its predecessor, or than `max_size`.
    fn layouts(
        racks: &[&'static str],
        nodes: usize,
        max_size: usize,
    ) -> Vec<Vec<(&'static str, Role)>> {
        let mut all = vec![Vec::new()];
        let Some((&rack, others)) = racks.split_first() else {
            return all;
        };

        for size in 1..=nodes.min(max_size) {
            for witnesses in 0..=size {
                for mut layout in layouts(others, nodes - size, size) {
                    layout.extend(repeat_n((rack, Director), size - witnesses));
                    layout.extend(repeat_n((rack, Witness), witnesses));
                    all.push(layout);
                }
            }
        }
        all
    }

    /// Checks the voters that follow `voters` if only the nodes in `running` are available.
    fn check_choice(
        state: &State,
        voters: &BTreeSet<NodeId>,
        running: &[u64],
        leader: NodeId,
    ) -> BTreeSet<NodeId> {
        let nodes = Availability {
            failed: voters - &set(running),
            ..ready(running)
        };
        let chosen = super::next(state, voters, &nodes, leader).unwrap_or(voters.clone());
        assert_eq!(super::next(state, &chosen, &nodes, leader), None);
        assert!(chosen.contains(&leader) && chosen.is_subset(&nodes.ready));

        let surviving = [5, 3]
            .into_iter()
            .find(|count| can_survive(state, &[], running, *count));
        let largest = if running.len() >= 5 { 5 } else { 3 };
        assert_eq!(
            (chosen.len(), survives_any_rack(state, &chosen)),
            (surviving.unwrap_or(largest), surviving.is_some()),
            "{voters:?} became {chosen:?} among {running:?} of {:?}",
            state.members
        );
        chosen
    }

    #[test]
    fn voters_survive_any_rack_in_every_layout_that_allows_it() {
        let mut random = fastrand::Rng::with_seed(1);
        for mut layout in layouts(&["a", "b", "c", "d"], 9, 9) {
            if layout.len() < 3 {
                continue;
            }
            random.shuffle(&mut layout);
            let mut state = state(&layout);
            let mut running: Vec<_> = (1..=layout.len() as u64).collect();

            let mut voters = set(&[1]);
            for joined in 3..=running.len() {
                let leader = *random.choice(&voters).unwrap();
                voters = check_choice(&state, &voters, &running[..joined], leader);
            }

            // One node after another fails, returns and is removed.
            random.shuffle(&mut running);
            while let [remaining @ .., lost] = &running[..]
                && remaining.len() >= 3
            {
                let leader = random.choice(&voters & &set(remaining)).unwrap();
                voters = check_choice(&state, &voters, remaining, leader);
                voters = check_choice(&state, &voters, &running, leader);

                state.members.remove(&NodeId(*lost));
                voters = check_choice(&state, &voters, remaining, leader);
                running.pop();
            }
        }
    }

    #[test]
    fn spare_replaces_a_stopped_voter_at_once_unless_another_stops_too() {
        let stop = |state: &mut State, node| {
            state.members.get_mut(&NodeId(node)).unwrap().stopping = true;
        };

        let mut four = running(&[Director; 4]);
        assert_eq!(next(&four, &[1, 2, 3], &ready(&[1, 2, 4]), 1), None);
        stop(&mut four, 3);
        assert_eq!(next(&four, &[1, 2, 3], &ready(&[1, 2]), 1), None);
        assert_eq!(
            next(&four, &[1, 2, 3], &ready(&[1, 2, 4]), 1),
            Some(set(&[1, 2, 4]))
        );

        let mut six = running(&[Director; 6]);
        let voters = [1, 2, 3, 4, 5];
        stop(&mut six, 5);
        assert_eq!(
            next(&six, &voters, &ready(&[1, 2, 3, 4, 6]), 1),
            Some(set(&[1, 2, 3, 4, 6]))
        );
        stop(&mut six, 4);
        assert_eq!(next(&six, &voters, &ready(&[1, 2, 3, 6]), 1), None);
    }

    #[test]
    fn without_a_spare_a_stopped_voter_is_replaced_at_once_only_if_three_racks_remain() {
        let mut state = state(&["a", "a", "b", "b", "c"].map(|rack| (rack, Director)));
        let voters = [1, 2, 3, 4, 5];
        assert_eq!(next(&state, &voters, &ready(&[1, 2, 3, 5]), 1), None);

        state.members.get_mut(&NodeId(4)).unwrap().stopping = true;
        assert_eq!(
            next(&state, &voters, &ready(&[1, 2, 3, 5]), 1),
            Some(set(&[1, 3, 5]))
        );
        assert_eq!(next(&state, &voters, &ready(&[1, 2, 3]), 1), None);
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
