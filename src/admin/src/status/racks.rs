//! Finds the racks whose loss would end the quorum or take a VIP down.

use super::catalogue::{self, ProblemSet, RackRemedy};
use super::redundancy::{Redundancy, Survivors};
use super::report::{Guarantee, RackKind};
use super::snapshot::Snapshot;
use super::standing::Standings;
use hamesh_node::problem::Problem;
use hamesh_state::command::{NodeId, Role};
use hamesh_state::voters::MIN_REDUNDANT_VOTERS;
use std::collections::{BTreeMap, BTreeSet};

/// The effects of the loss of each rack.
pub(super) struct RackLosses<'a> {
    snapshot: &'a Snapshot,
    losses: BTreeMap<&'a str, RackLoss<'a>>,
}

struct RackLoss<'a> {
    nodes: BTreeSet<NodeId>,
    /// Whether the operator has named this rack, and has put the directors into several. A subnet
    /// may span racks, or share one with another subnet.
    is_declared: bool,
    survivors: Survivors,
    /// The VIPs that would go down.
    vips: BTreeSet<&'a str>,
    /// Those `vips` that would survive the failure of any one of `nodes`.
    redundant_vips: BTreeSet<&'a str>,
    /// Whether the failure of one of `nodes` would already end the quorum.
    has_single_point: bool,
}

impl<'a> RackLosses<'a> {
    /// Returns `None` if all directors share a rack, or if this node has no quorum. `problems` are
    /// those of all reachable nodes.
    pub(super) fn find(
        snapshot: &'a Snapshot,
        standings: &Standings<'_>,
        problems: &[Problem],
    ) -> Option<Self> {
        let mut racks = BTreeMap::<&str, BTreeSet<NodeId>>::new();
        let mut director_racks = BTreeSet::new();
        for (node, member) in &snapshot.state.members {
            racks.entry(&member.rack).or_default().insert(*node);
            if member.role == Role::Director {
                director_racks.insert(&*member.rack);
            }
        }
        if director_racks.len() < 2 || snapshot.quorum_obstacle().is_some() {
            return None;
        }

        let is_named = |rack: &str| RackKind::of(rack) == RackKind::Named;
        director_racks.retain(|rack| is_named(rack));
        let redundancy = Redundancy::new(snapshot, problems);
        let single_points = redundancy.single_points_of_quorum();

        let losses = racks.into_iter().map(|(rack, nodes)| {
            let loss = RackLoss {
                is_declared: is_named(rack) && director_racks.len() > 1,
                survivors: Survivors::of_rack(snapshot, &nodes, problems),
                vips: BTreeSet::new(),
                redundant_vips: BTreeSet::new(),
                has_single_point: !single_points.is_disjoint(&nodes),
                nodes,
            };
            (rack, loss)
        });
        let mut found = Self {
            snapshot,
            losses: losses.collect(),
        };

        for vip in snapshot.vip_names() {
            found.add_vip(vip, standings, &redundancy);
        }
        Some(found)
    }

    fn add_vip(&mut self, vip: &'a str, standings: &Standings<'_>, redundancy: &Redundancy) {
        let holders = self.snapshot.holders(vip);
        if holders.is_empty() {
            return;
        }

        // A standby with a failing tracker may have lost its uplink, unless the holder has one too.
        let mut successors = standings.prompt_successors(vip, &standings.standbys(vip));
        if !holders.iter().any(|node| standings.is_impaired(vip, *node)) {
            successors.retain(|node| !standings.is_impaired(vip, *node));
        }
        let single_points = redundancy.single_points_of_failure(&holders, &successors);

        for loss in self.losses.values_mut() {
            if loss.survivors.can_serve(&holders, &successors) {
                continue;
            }

            loss.vips.insert(vip);
            if single_points.is_disjoint(&loss.nodes) {
                loss.redundant_vips.insert(vip);
            }
        }
    }

    /// The racks whose loss would end the quorum, or take any VIP down.
    pub(super) fn critical_racks(&self) -> Vec<String> {
        self.racks_where(|loss| !loss.survivors.has_quorum || !loss.vips.is_empty())
    }

    /// The declared racks whose loss would take `vip` down.
    pub(super) fn critical_for(&self, vip: &str) -> Vec<String> {
        self.racks_where(|loss| loss.is_declared && loss.vips.contains(vip))
    }

    fn racks_where(&self, condition: impl Fn(&RackLoss<'_>) -> bool) -> Vec<String> {
        let losses = self.losses.iter().filter(|(_, loss)| condition(loss));
        losses.map(|(rack, _)| (*rack).to_owned()).collect()
    }

    /// Adds a problem for each critical rack, unless the failure of one of its nodes has the same
    /// effect. Another problem then gives the advice.
    pub(super) fn add_problems(&self, problems: &mut ProblemSet) {
        for (rack, loss) in &self.losses {
            let problem = |remedy| catalogue::critical_rack(rack, loss.is_declared, remedy);

            if loss.survivors.has_quorum {
                for vip in &loss.redundant_vips {
                    problems.add_for([(*vip).to_owned()], problem(RackRemedy::Standby));
                }
            } else if !loss.has_single_point {
                problems.add(problem(self.quorum_remedy()));
            }
        }
    }

    fn quorum_remedy(&self) -> RackRemedy {
        if self.snapshot.guarantee() == Guarantee::PowerFencing {
            RackRemedy::WitnessForFenceDevice
        } else if self.losses.len() < MIN_REDUNDANT_VOTERS {
            RackRemedy::ThirdRack
        } else {
            RackRemedy::Repair
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::fixtures::{LB1, LB3, TestCluster, VIP};
    use hamesh_node::cluster::history::Severity;
    use hamesh_state::command::Command;
    use std::sync::Arc;

    struct Findings {
        racks: Vec<String>,
        racks_of_vip: Vec<String>,
        problems: Vec<Problem>,
    }

    fn with_racks(mut snapshot: Snapshot, racks: &[&str]) -> Snapshot {
        let members = Arc::make_mut(&mut snapshot.state).members.values_mut();
        for (member, rack) in members.zip(racks) {
            (*rack).clone_into(&mut member.rack);
        }
        snapshot
    }

    fn find(snapshot: Snapshot, racks: &[&str]) -> Option<Findings> {
        let snapshot = with_racks(snapshot, racks);
        let losses = RackLosses::find(&snapshot, &Standings::new(&snapshot, &[]), &[])?;
        let mut problems = ProblemSet::default();
        losses.add_problems(&mut problems);
        Some(Findings {
            racks: losses.critical_racks(),
            racks_of_vip: losses.critical_for(VIP),
            problems: problems.problems(None).collect(),
        })
    }

    fn trio() -> Snapshot {
        TestCluster::with_holder(LB1).snapshot()
    }

    #[test]
    fn directors_in_one_rack_get_no_verdict_even_with_a_witness_elsewhere() {
        let mut snapshot = trio();
        let members = &mut Arc::make_mut(&mut snapshot.state).members;
        members.get_mut(&LB3).unwrap().role = Role::Witness;
        assert!(find(snapshot, &["a", "a", "b"]).is_none());
    }

    #[test]
    fn three_racks_and_a_pair_with_a_tie_breaker_survive() {
        for snapshot in [trio(), TestCluster::tie_breaker_pair().snapshot()] {
            let found = find(snapshot, &["a", "b", "c"]).unwrap();
            assert!(found.racks.is_empty() && found.problems.is_empty());
        }
    }

    #[test]
    fn impaired_standbys_count_only_if_the_holder_is_impaired_too() {
        let mut report = ProblemSet::default();
        report.add_for([VIP.to_owned()], catalogue::path_degraded());
        let snapshot = with_racks(trio(), &["a", "b", "c"]);
        let critical_racks = |nodes: &[&str]| {
            let problems: Vec<_> = nodes
                .iter()
                .flat_map(|node| report.problems(Some(node)))
                .collect();
            let standings = Standings::new(&snapshot, &problems);
            RackLosses::find(&snapshot, &standings, &problems)
                .unwrap()
                .critical_racks()
        };

        assert_eq!(critical_racks(&["lb2", "lb3"]), ["a"]);
        assert!(critical_racks(&["lb1", "lb2", "lb3"]).is_empty());
    }

    #[test]
    fn majority_in_one_of_two_racks_needs_a_third() {
        let found = find(trio(), &["a", "b", "b"]).unwrap();
        assert_eq!(found.racks_of_vip, ["b"]);
        assert_eq!(found.problems[0].severity, Severity::Warning);

        let text = found.problems[0].to_string();
        assert!(text.contains("the quorum ends if rack b fails") && text.contains("third rack"));
    }

    #[test]
    fn subnets_and_missing_labels_give_only_a_notice() {
        for racks in [
            ["10.0.1.0/24", "10.0.1.0/24", "10.0.2.0/24"],
            ["a", "a", "10.0.2.0/24"],
            ["default", "default", "b"],
        ] {
            let found = find(trio(), &racks).unwrap();
            assert_eq!(found.racks, [racks[0]]);
            assert!(found.racks_of_vip.is_empty());
            assert_eq!(found.problems[0].severity, Severity::Info);
        }
    }

    #[test]
    fn rack_with_all_standbys_of_a_vip_is_critical_for_that_vip() {
        let mut cluster = TestCluster::with_holder(LB1);
        cluster.apply(&Command::Drain {
            node: LB3,
            drained: true,
        });
        cluster.voters = [LB3].into();

        let found = find(cluster.snapshot(), &["a", "a", "b"]).unwrap();
        assert_eq!(found.racks, ["a", "b"]);
        assert_eq!(found.problems.len(), 1, "lb3 alone explains the risk of b");
        assert_eq!(found.problems[0].vips, [VIP]);
        assert!(found.problems[0].message.contains("outside rack a"));
    }
}
