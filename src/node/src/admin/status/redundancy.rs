//! Finds the nodes whose failure would take a VIP down.

use super::problem_kind::{
    DISK_FAILED, ON_DIRECTOR, POWER_FENCING_NOT_READY, TIE_BREAKER_NOT_READY,
};
use super::report::Guarantee;
use super::snapshot::Snapshot;
use crate::cluster::history::Problem;
use hamesh_state::command::NodeId;
use std::collections::BTreeSet;

/// The effect of each node's failure on the other nodes, which is the same for all VIPs.
pub(super) struct Redundancy {
    /// The members that the local node considers to be running.
    running: BTreeSet<NodeId>,
    /// The failures after which a node could still renew its lease.
    can_renew: BTreeSet<Failure>,
    /// The failures after which a node could be granted a lease, and renew it.
    can_take_over: BTreeSet<Failure>,
}

/// The failure of one node, from the view of another.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Failure {
    failed: NodeId,
    survivor: NodeId,
}

impl Redundancy {
    /// `problems` are those of all reachable nodes.
    pub(super) fn new(snapshot: &Snapshot, problems: &[Problem]) -> Self {
        let mut redundancy = Self {
            running: snapshot.reachable.clone(),
            can_renew: BTreeSet::new(),
            can_take_over: BTreeSet::new(),
        };

        for &survivor in snapshot.state.members.keys() {
            let connected = connected_members(snapshot, survivor, problems);
            for &failed in snapshot.state.members.keys() {
                if failed != survivor {
                    let failure = Failure { failed, survivor };
                    redundancy.evaluate(snapshot, failure, &connected, problems);
                }
            }
        }

        redundancy
    }

    /// Records what the survivor can do after `failure`. It reaches the members in `connected`.
    fn evaluate(
        &mut self,
        snapshot: &Snapshot,
        failure: Failure,
        connected: &BTreeSet<NodeId>,
        problems: &[Problem],
    ) {
        let mut remaining = connected.clone();
        remaining.remove(&failure.failed);
        let continues_alone = continues_alone(snapshot, failure.failed, problems);

        // A renewal needs no disk, so a lagging voter counts for it.
        if continues_alone.unwrap_or_else(|| snapshot.is_quorum(&remaining)) {
            self.can_renew.insert(failure);
        }
        let usable = &remaining - &snapshot.lagging;
        if continues_alone.unwrap_or_else(|| snapshot.is_quorum(&usable)) {
            self.can_take_over.insert(failure);
        }
    }

    /// Returns the running members after whose failure no other could obtain a lease.
    pub(super) fn single_points_of_quorum(&self) -> BTreeSet<NodeId> {
        let is_survived = |failed| {
            let continues = |&survivor| self.can_take_over.contains(&Failure { failed, survivor });
            self.running.iter().any(continues)
        };
        let nodes = self.running.iter().copied();
        nodes.filter(|node| !is_survived(*node)).collect()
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
            let keeps = |&survivor| self.can_renew.contains(&Failure { failed, survivor });
            let takes_over = |&survivor| self.can_take_over.contains(&Failure { failed, survivor });
            holders.iter().any(keeps) || standbys.iter().any(takes_over)
        };
        let nodes = self.running.iter().chain(holders).copied();
        nodes.filter(|node| !is_survived(*node)).collect()
    }
}

/// Returns the racks outside which the voters are no quorum.
pub(super) fn find_critical_racks(snapshot: &Snapshot) -> Vec<String> {
    let members = &snapshot.state.members;
    let racks: BTreeSet<_> = members.values().map(|member| &member.rack).collect();

    // A cluster in one rack is not meant to survive the loss of that rack, and the survivor of a
    // pair needs no other voter.
    if racks.len() <= 1 || snapshot.guarantee() != Guarantee::Quorum {
        return Vec::new();
    }

    let mut critical = Vec::new();
    for rack in racks {
        let outside = members
            .iter()
            .filter(|(_, member)| member.rack != *rack)
            .map(|(node, _)| *node);
        if !snapshot.is_quorum(&outside.collect()) {
            critical.push(rack.clone());
        }
    }
    critical
}

/// Returns `node`, and the running members to which it is connected on both ports.
fn connected_members(snapshot: &Snapshot, node: NodeId, problems: &[Problem]) -> BTreeSet<NodeId> {
    let state = &snapshot.state;
    let mut connected = snapshot.reachable.clone();

    for problem in problems {
        let code = problem.code.as_str();
        if ![Problem::NODE_UNREACHABLE, Problem::LEASE_PORT_BLOCKED].contains(&code) {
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
    let has_problem = |code: &str| {
        problems
            .iter()
            .any(|problem| problem.code == code && problem.node.as_ref() == Some(&name))
    };

    let is_running = snapshot.reachable.contains(&survivor);
    match snapshot.guarantee() {
        Guarantee::Quorum => None,
        Guarantee::TieBreaker if problems.iter().any(is_tie_breaker_on_director) => Some(false),
        Guarantee::TieBreaker if !is_running || has_problem(TIE_BREAKER_NOT_READY) => Some(false),
        // A takeover would serve from memory, but its log could never be stored.
        Guarantee::TieBreaker | Guarantee::PowerFencing if has_problem(DISK_FAILED) => None,
        Guarantee::TieBreaker => Some(true),
        Guarantee::PowerFencing => {
            (is_running && !has_problem(POWER_FENCING_NOT_READY)).then_some(true)
        }
    }
}

/// Only the director that hosts the tie-breaker can report that, but the other one would lose it.
fn is_tie_breaker_on_director(problem: &Problem) -> bool {
    problem.code == TIE_BREAKER_NOT_READY && problem.subcode.as_deref() == Some(ON_DIRECTOR)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::status::fixtures::{LB1, LB2, LB3, TestCluster};
    use crate::admin::status::problem_kind::{ProblemKind, ProblemSet};
    use hamesh_fencing::tie_breaker::Defect;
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
    fn pair_with_a_tie_breaker_survives_a_failure_only_while_the_survivor_reaches_it() {
        let quorum_points = |snapshot: &Snapshot, problems: &[Problem]| {
            Redundancy::new(snapshot, problems).single_points_of_quorum()
        };
        let mut snapshot = TestCluster::tie_breaker_pair().snapshot();
        assert_eq!(quorum_points(&snapshot, &[]), [].into());

        let mut report = ProblemSet::default();
        report.add(ProblemKind::TieBreakerUntested([10, 0, 0, 1].into()));
        let problems: Vec<_> = report.problems(Some("lb2")).collect();
        assert_eq!(quorum_points(&snapshot, &problems), [LB1].into());

        snapshot.reachable.remove(&LB2);
        assert_eq!(quorum_points(&snapshot, &[]), [LB1].into());
    }

    #[test]
    fn director_that_hosts_the_tie_breaker_is_critical() {
        let mut report = ProblemSet::default();
        report.add(ProblemKind::TieBreakerDefect {
            address: [10, 0, 0, 1].into(),
            defect: Defect::OnDirector,
        });
        let problems: Vec<_> = report.problems(Some("lb1")).collect();

        let redundancy = Redundancy::new(&TestCluster::tie_breaker_pair().snapshot(), &problems);
        assert!(redundancy.single_points_of_quorum().contains(&LB1));
    }

    #[test]
    fn rack_with_a_majority_is_critical_unless_it_is_the_only_one() {
        let mut snapshot = TestCluster::with_holder(LB1).snapshot();
        assert!(find_critical_racks(&snapshot).is_empty());

        let members = &mut Arc::make_mut(&mut snapshot.state).members;
        for (node, rack) in [(LB1, "a"), (LB2, "a"), (LB3, "b")] {
            members.get_mut(&node).unwrap().rack = rack.to_owned();
        }
        assert_eq!(find_critical_racks(&snapshot), ["a"]);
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
        report.add(ProblemKind::DataDirUnwritable("denied".to_owned()));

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
        report.add(ProblemKind::LeasePortBlocked {
            nodes: vec!["lb3".to_owned()],
            port: 7113,
        });
        let problems: Vec<_> = report.problems(Some("lb2")).collect();

        let redundancy = Redundancy::new(&TestCluster::with_holder(LB1).snapshot(), &problems);
        assert_eq!(
            redundancy.single_points_of_failure(&[LB1], &[LB2, LB3]),
            [LB1].into()
        );
    }
}
