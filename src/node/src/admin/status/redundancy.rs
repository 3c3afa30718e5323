//! Finds the nodes whose failure would take a VIP down.

use super::problem_kind::{POWER_FENCING_FAILED, POWER_FENCING_NOT_READY, TIE_BREAKER_SILENT};
use super::report::Guarantee;
use super::snapshot::Snapshot;
use crate::cluster::history::Problem;
use hamesh_state::command::NodeId;
use std::collections::BTreeSet;

/// The effect of each node's failure on the cluster, which is the same for all VIPs.
pub(super) struct Redundancy {
    /// The nodes without which no lease could be renewed.
    needed_for_renewals: BTreeSet<NodeId>,
    /// The nodes without which no lease could move.
    needed_for_failover: BTreeSet<NodeId>,
}

impl Redundancy {
    /// `problems` are those of all reachable nodes.
    pub(super) fn new(snapshot: &Snapshot, problems: &[Problem]) -> Self {
        let mut needed_for_renewals = BTreeSet::new();
        let mut needed_for_failover = BTreeSet::new();
        for &node in &snapshot.reachable {
            let survives = continues_alone(snapshot, node, problems);
            if !survives.unwrap_or_else(|| snapshot.can_renew_without(node)) {
                needed_for_renewals.insert(node);
            }
            if !survives.unwrap_or_else(|| snapshot.can_fail_over_without(node)) {
                needed_for_failover.insert(node);
            }
        }

        Self {
            needed_for_renewals,
            needed_for_failover,
        }
    }

    /// Returns the single points of failure of a VIP that `holders` serve. Only an anycast VIP has
    /// several holders, and it needs no failover.
    pub(super) fn single_points_of_failure(
        &self,
        holders: &[NodeId],
        has_standby: bool,
    ) -> BTreeSet<NodeId> {
        let mut nodes = self.needed_for_renewals.clone();
        match *holders {
            [] => nodes.clear(),
            [holder] if !has_standby || self.needed_for_failover.contains(&holder) => {
                nodes.insert(holder);
            }
            _ => {}
        }
        nodes
    }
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
        Guarantee::TieBreaker => Some(is_running && !has_problem(TIE_BREAKER_SILENT)),
        Guarantee::PowerFencing => {
            let is_broken =
                has_problem(POWER_FENCING_FAILED) || has_problem(POWER_FENCING_NOT_READY);
            (is_running && !is_broken).then_some(true)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::status::fixtures::{LB1, LB2, LB3, TestCluster};

    fn single_points(snapshot: &Snapshot, holders: &[NodeId], has_standby: bool) -> Vec<NodeId> {
        let redundancy = Redundancy::new(snapshot, &[]);
        let nodes = redundancy.single_points_of_failure(holders, has_standby);
        nodes.into_iter().collect()
    }

    #[test]
    fn only_a_holder_without_standby_is_critical_in_a_healthy_cluster() {
        let snapshot = TestCluster::with_holder(LB2).snapshot();
        assert_eq!(single_points(&snapshot, &[LB2], true), []);
        assert_eq!(single_points(&snapshot, &[LB2], false), [LB2]);
        assert_eq!(single_points(&snapshot, &[LB1, LB2], false), []);
    }

    #[test]
    fn lost_voter_makes_both_others_critical() {
        let mut cluster = TestCluster::with_holder(LB2);
        cluster.disconnect(LB3);
        assert_eq!(single_points(&cluster.snapshot(), &[LB2], true), [LB1, LB2]);
        assert_eq!(single_points(&cluster.snapshot(), &[], true), []);
    }

    #[test]
    fn lagging_voter_renews_leases_but_prevents_a_failover() {
        let mut snapshot = TestCluster::with_holder(LB2).snapshot();
        snapshot.lagging.insert(LB3);
        assert_eq!(single_points(&snapshot, &[LB2], true), [LB2]);
    }
}
