//! Finds the nodes and racks whose failure would take a VIP down.

use super::report::Guarantee;
use super::snapshot::Snapshot;
use hamesh_node::problem::{Condition, Problem, ProblemCode};
use hamesh_state::command::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// The effect of each node's failure on the other nodes, which is the same for all VIPs.
pub(super) struct Redundancy {
    /// The members that the local node considers to be running.
    running: BTreeSet<NodeId>,
    /// By the member that fails.
    survivors: BTreeMap<NodeId, Survivors>,
}

impl Redundancy {
    /// `problems` are those of all reachable nodes.
    pub(super) fn new(snapshot: &Snapshot, problems: &[Problem]) -> Self {
        let connections = Connections::new(snapshot, problems);
        let survivors = snapshot.state.members.keys().map(|&failed| {
            let continues_alone = continues_alone(snapshot, failed, problems);
            (
                failed,
                connections.survivors(&[failed].into(), continues_alone),
            )
        });

        Self {
            running: snapshot.reachable.clone(),
            survivors: survivors.collect(),
        }
    }

    /// As [`Self::new`], if each untested tie-breaker passed its test. `None` if there is none.
    pub(super) fn if_tested(snapshot: &Snapshot, problems: &[Problem]) -> Option<Self> {
        let is_untested = |problem: &Problem| problem.is(Condition::TieBreakerUntested);
        if !problems.iter().any(is_untested) {
            return None;
        }

        let mut others = problems.to_vec();
        others.retain(|problem| !is_untested(problem));
        Some(Self::new(snapshot, &others))
    }

    /// Returns the running members after whose failure no other could obtain a lease.
    pub(super) fn single_points_of_quorum(&self) -> BTreeSet<NodeId> {
        let is_survived = |failed| self.survivors.get(failed).is_some_and(|it| it.has_quorum);
        self.running
            .iter()
            .filter(|node| !is_survived(*node))
            .copied()
            .collect()
    }

    /// Whether the cluster has several members, and the failure of one would end its quorum.
    pub(super) fn lacks_failover(&self) -> bool {
        self.survivors.len() > 1 && !self.single_points_of_quorum().is_empty()
    }

    /// Returns the single points of failure of a VIP. Only an anycast VIP has several `holders`.
    pub(super) fn single_points_of_failure(
        &self,
        holders: &[NodeId],
        standbys: &[NodeId],
    ) -> BTreeSet<NodeId> {
        if holders.is_empty() {
            return BTreeSet::new();
        }

        let is_survived = |failed| {
            let survivors = self.survivors.get(&failed);
            survivors.is_some_and(|survivors| survivors.can_serve(holders, standbys))
        };
        let nodes = self.running.iter().chain(holders).copied();
        nodes.filter(|node| !is_survived(*node)).collect()
    }
}

/// The members that could serve after one failure.
#[derive(Default)]
pub(super) struct Survivors {
    /// The members that could still renew their leases.
    can_renew: BTreeSet<NodeId>,
    /// The members that could be granted a lease, and renew it.
    can_take_over: BTreeSet<NodeId>,
    /// Whether one of the latter is running.
    pub(super) has_quorum: bool,
}

impl Survivors {
    /// The survivors of the loss of a `rack`. `problems` are those of all reachable nodes.
    pub(super) fn of_rack(
        snapshot: &Snapshot,
        rack: &BTreeSet<NodeId>,
        problems: &[Problem],
    ) -> Self {
        let continues_alone = match snapshot.guarantee() {
            Guarantee::TieBreaker => rack
                .first()
                .and_then(|failed| continues_alone(snapshot, *failed, problems)),
            // A fence device fails with its rack.
            Guarantee::PowerFencing | Guarantee::Quorum => None,
        };
        Connections::new(snapshot, problems).survivors(rack, continues_alone)
    }

    /// Whether a VIP with these `holders` and `standbys` would be served.
    pub(super) fn can_serve(&self, holders: &[NodeId], standbys: &[NodeId]) -> bool {
        holders.iter().any(|node| self.can_renew.contains(node))
            || standbys
                .iter()
                .any(|node| self.can_take_over.contains(node))
    }
}

/// The [`connected_members`] of each member.
struct Connections<'a> {
    snapshot: &'a Snapshot,
    connected: BTreeMap<NodeId, BTreeSet<NodeId>>,
}

impl<'a> Connections<'a> {
    fn new(snapshot: &'a Snapshot, problems: &[Problem]) -> Self {
        let members = snapshot.state.members.keys();
        let connected = members.map(|&node| (node, connected_members(snapshot, node, problems)));
        Self {
            snapshot,
            connected: connected.collect(),
        }
    }

    /// The survivors of the `failed` members. In a pair, [`continues_alone`] overrides the voters.
    fn survivors(&self, failed: &BTreeSet<NodeId>, continues_alone: Option<bool>) -> Survivors {
        let snapshot = self.snapshot;

        let mut survivors = Survivors::default();
        for (&node, connected) in &self.connected {
            if failed.contains(&node) {
                continue;
            }

            // A renewal needs no disk, so a lagging voter counts for it.
            let remaining = connected - failed;
            if continues_alone.unwrap_or_else(|| snapshot.is_quorum(&remaining)) {
                survivors.can_renew.insert(node);
            }

            let usable = &remaining - &snapshot.lagging;
            if continues_alone.unwrap_or_else(|| snapshot.is_quorum(&usable)) {
                survivors.can_take_over.insert(node);
                survivors.has_quorum |= snapshot.reachable.contains(&node);
            }
        }

        survivors
    }
}

/// Returns `node`, and the running members to which it is connected on both ports.
fn connected_members(snapshot: &Snapshot, node: NodeId, problems: &[Problem]) -> BTreeSet<NodeId> {
    let state = &snapshot.state;
    // A member that is rejoining takes no part in a quorum.
    let mut connected = &snapshot.reachable & &snapshot.participants.nodes;

    for problem in problems {
        if ![ProblemCode::NodeUnreachable, ProblemCode::LeasePortBlocked].contains(&problem.code) {
            continue;
        }

        let owner = problem
            .node
            .as_ref()
            .and_then(|name| state.member_named(name));
        for peer in problem
            .peers
            .iter()
            .filter_map(|name| state.member_named(name))
        {
            if owner == Some(node) {
                connected.remove(&peer);
            } else if peer == node {
                connected.retain(|member| Some(*member) != owner);
            }
        }
    }

    connected.insert(node);
    connected
}

/// Whether the other director of a pair would continue after the failure of `failed`. `None` if
/// that depends on the voters alone.
fn continues_alone(snapshot: &Snapshot, failed: NodeId, problems: &[Problem]) -> Option<bool> {
    let survivor = snapshot.state.peer_of(failed)?;
    let name = snapshot.state.node_name(survivor);
    let has_problem = |code: ProblemCode| {
        problems
            .iter()
            .any(|problem| problem.code == code && problem.node.as_ref() == Some(&name))
    };

    let is_on_director = problems
        .iter()
        .any(|it| it.is(Condition::TieBreakerOnDirector));
    let is_running = snapshot.reachable.contains(&survivor);
    match snapshot.guarantee() {
        Guarantee::Quorum => None,
        Guarantee::TieBreaker if is_on_director => Some(false),
        Guarantee::TieBreaker if !is_running || has_problem(ProblemCode::TieBreakerNotReady) => {
            Some(false)
        }
        // A takeover would serve from memory, but its log could never be stored.
        Guarantee::TieBreaker | Guarantee::PowerFencing if has_problem(ProblemCode::DiskFailed) => {
            None
        }
        Guarantee::TieBreaker => Some(true),
        Guarantee::PowerFencing => {
            (is_running && !has_problem(ProblemCode::PowerFencingNotReady)).then_some(true)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::catalogue::{self, ProblemSet};
    use crate::status::fixtures::{LB1, LB2, LB3, TestCluster};
    use hamesh_fencing::tie_breaker::Defect;
    use hamesh_state::command::Command;
    use std::sync::Arc;

    fn single_points(snapshot: &Snapshot, holders: &[NodeId], standbys: &[NodeId]) -> Vec<NodeId> {
        let nodes = Redundancy::new(snapshot, &[]).single_points_of_failure(holders, standbys);
        nodes.into_iter().collect()
    }

    #[test]
    fn only_a_holder_without_standby_is_critical_in_a_healthy_cluster() {
        let snapshot = TestCluster::with_holder(LB2).snapshot();
        assert_eq!(single_points(&snapshot, &[LB2], &[LB3]), []);
        assert_eq!(single_points(&snapshot, &[LB2], &[]), [LB2]);
        assert_eq!(single_points(&snapshot, &[LB1, LB2], &[]), []);
    }

    #[test]
    fn lost_voter_makes_both_others_critical() {
        let mut cluster = TestCluster::with_holder(LB2);
        cluster.disconnect(LB3);
        let snapshot = cluster.snapshot();
        assert_eq!(single_points(&snapshot, &[LB2], &[LB1]), [LB1, LB2]);
        assert_eq!(single_points(&snapshot, &[], &[LB1]), []);
    }

    #[test]
    fn failover_is_lacking_whenever_one_failure_ends_the_quorum() {
        let lacks_failover =
            |cluster: &TestCluster| Redundancy::new(&cluster.snapshot(), &[]).lacks_failover();

        let mut trio = TestCluster::with_holder(LB1);
        assert!(!lacks_failover(&trio));
        trio.disconnect(LB3);
        assert!(lacks_failover(&trio), "two of three voters run");
        trio.voters = [LB1].into();
        assert!(lacks_failover(&trio), "the third member has no vote");

        let mut pair = TestCluster::tie_breaker_pair();
        assert!(!lacks_failover(&pair));
        pair.apply(&Command::SetTieBreaker { address: None });
        assert!(lacks_failover(&pair), "the pair has no tie-breaker");
    }

    #[test]
    fn single_member_has_no_failover_to_lack() {
        let mut snapshot = TestCluster::with_holder(LB1).snapshot();
        let state = Arc::make_mut(&mut snapshot.state);
        state.members.retain(|node, _| *node == LB1);
        snapshot.reachable = [LB1].into();

        assert!(!Redundancy::new(&snapshot, &[]).lacks_failover());
    }

    #[test]
    fn rejoining_voter_counts_as_lost() {
        let mut snapshot = TestCluster::with_holder(LB2).snapshot();
        snapshot.participants.nodes.remove(&LB3);
        assert_eq!(single_points(&snapshot, &[LB2], &[LB1]), [LB1, LB2]);
    }

    #[test]
    fn pair_with_a_tie_breaker_survives_a_failure_only_while_the_survivor_reaches_it() {
        let quorum_points = |snapshot: &Snapshot, problems: &[Problem]| {
            Redundancy::new(snapshot, problems).single_points_of_quorum()
        };
        let mut snapshot = TestCluster::tie_breaker_pair().snapshot();
        assert_eq!(quorum_points(&snapshot, &[]), [].into());

        let mut report = ProblemSet::default();
        report.add(catalogue::tie_breaker_untested([10, 0, 0, 1].into(), false));
        let problems: Vec<_> = report.problems(Some("lb2")).collect();
        assert_eq!(quorum_points(&snapshot, &problems), [LB1].into());

        let if_tested = Redundancy::if_tested(&snapshot, &problems).unwrap();
        assert_eq!(
            if_tested.single_points_of_failure(&[LB1], &[LB2]),
            [].into()
        );

        snapshot.reachable.remove(&LB2);
        assert_eq!(quorum_points(&snapshot, &[]), [LB1].into());
    }

    #[test]
    fn director_that_hosts_the_tie_breaker_is_critical() {
        let mut report = ProblemSet::default();
        report.add(catalogue::tie_breaker_defect(
            [10, 0, 0, 1].into(),
            Defect::OnDirector,
        ));
        let problems: Vec<_> = report.problems(Some("lb1")).collect();

        let redundancy = Redundancy::new(&TestCluster::tie_breaker_pair().snapshot(), &problems);
        assert!(redundancy.single_points_of_quorum().contains(&LB1));
    }

    #[test]
    fn lagging_voter_renews_leases_but_prevents_a_failover() {
        let mut snapshot = TestCluster::with_holder(LB2).snapshot();
        snapshot.lagging.insert(LB3);
        assert_eq!(single_points(&snapshot, &[LB2], &[LB1]), [LB2]);
    }

    #[test]
    fn standby_that_cannot_create_a_file_makes_the_voter_of_a_pair_critical() {
        let snapshot = TestCluster::tie_breaker_pair().snapshot();
        let mut report = ProblemSet::default();
        report.add(catalogue::data_dir_unwritable("denied"));

        for (unwritable, expected) in [("lb1", [].into()), ("lb2", [LB1].into())] {
            let problems: Vec<_> = report.problems(Some(unwritable)).collect();
            let redundancy = Redundancy::new(&snapshot, &problems);
            assert_eq!(
                redundancy.single_points_of_failure(&[LB1], &[LB2]),
                expected
            );
        }
    }

    #[test]
    fn broken_path_between_the_standbys_makes_the_holder_critical() {
        let mut report = ProblemSet::default();
        report.add(catalogue::lease_port_blocked(vec!["lb3".to_owned()], 7113));
        let problems: Vec<_> = report.problems(Some("lb2")).collect();

        let redundancy = Redundancy::new(&TestCluster::with_holder(LB1).snapshot(), &problems);
        assert_eq!(
            redundancy.single_points_of_failure(&[LB1], &[LB2, LB3]),
            [LB1].into()
        );
    }
}
