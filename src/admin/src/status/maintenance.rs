//! Decides whether a node can be drained or removed without putting the service at risk.

use crate::status::report::{ClusterStatus, NodeStatus, QuorumObstacle, Status, VipStatus};
use crate::status::snapshot::Snapshot;
use hamesh_config::VipMode;
use hamesh_model::text::summarize_names;
use hamesh_node::problem::Problem;
use hamesh_state::command::{NodeId, Role};

/// A small cluster has a single voter, which hands its vote to another director when it is drained.
/// There are this many voters during that handover.
const VOTERS_DURING_HANDOVER: usize = 2;

/// What the cluster would lose without the node.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Risk {
    #[error(
        "the cluster would lose its quorum if it were powered off without a clean stop. \
         Bring back or undrain {} first",
        .unavailable.join(", ")
    )]
    Quorum { unavailable: Vec<String> },
    #[error("it is the only voter, and no other director is ready to take the vote")]
    OnlyVote,
    #[error("no standby can take over vip.{}", summarize_names(.0))]
    NoSuccessor(Vec<String>),
    #[error(
        "no other director has the role that vip.{} follows. Switch that role first, for example \
         with `patronictl switchover`",
        summarize_names(.0)
    )]
    OnlyRole(Vec<String>),
    #[error("no other director announces vip.{}", summarize_names(.0))]
    LastAnnouncer(Vec<String>),
    #[error("vip.{} would be left without a standby", summarize_names(.0))]
    LastStandby(Vec<String>),
    #[error(
        "it is not known to have stopped. Unless it is off, or hamesh is stopped there, it can \
         take over by itself and become a second owner"
    )]
    PeerMayServe,
}

/// Checks that the node `name` can be stopped once it is drained.
///
/// The nodes that are already drained are assumed to stop too.
pub fn check_drain(status: &Status, name: &str) -> Result<(), Risk> {
    check_votes(status, name)?;

    let lacks_target =
        |vip: &VipStatus| vip.holder.as_deref() == Some(name) && vip.standbys.is_empty();
    require_none(status, Risk::OnlyRole, |vip| {
        lacks_target(vip) && !vip.other_role.is_empty()
    })?;
    require_none(status, Risk::NoSuccessor, lacks_target)?;

    require_none(status, Risk::LastAnnouncer, |vip| {
        is_last_announcer(status, vip, name)
    })?;

    require_none(status, Risk::LastStandby, |vip| {
        // With two directors, no drain can leave a standby, so a refusal would prevent nothing.
        if vip.directors.len() == 2 {
            return false;
        }

        // The only standby of a drained holder becomes the holder.
        let mut nodes = vip
            .holders()
            .iter()
            .chain(&vip.standbys)
            .chain(&vip.other_role);
        vip.holders().len() <= 1 && vip.spare_nodes() == 1 && nodes.any(|node| node == name)
    })
}

/// Checks that the cluster keeps its quorum without the node `name`.
fn check_votes(status: &Status, name: &str) -> Result<(), Risk> {
    let voters: Vec<_> = status.nodes.iter().filter(|node| node.voter).collect();
    if !voters
        .iter()
        .any(|voter| voter.name == name && is_running(voter))
    {
        return Ok(());
    }

    let is_available = |node: &NodeStatus| is_available_without(node, name);
    if voters.len() <= VOTERS_DURING_HANDOVER {
        let has_successor = status
            .nodes
            .iter()
            .any(|node| node.role == Role::Director && is_available(node));
        return if has_successor {
            Ok(())
        } else {
            Err(Risk::OnlyVote)
        };
    }

    let stopping = voters
        .iter()
        .filter(|voter| is_running(voter) && !is_available(voter))
        .count();
    if stopping > status.cluster.failure_margin.unwrap_or(0) {
        let unavailable = voters
            .iter()
            .filter(|voter| voter.name != name && !is_available(voter))
            .map(|voter| voter.name.clone())
            .collect();
        return Err(Risk::Quorum { unavailable });
    }

    Ok(())
}

/// Whether the node `name` announces the anycast `vip`, and no other announcer stays in service.
fn is_last_announcer(status: &Status, vip: &VipStatus, name: &str) -> bool {
    let announcers = &vip.announced_by;
    if vip.mode != VipMode::Anycast || !announcers.iter().any(|node| node == name) {
        return false;
    }

    // A drained director is listed as an announcer while it withdraws, but does not count as one.
    !status
        .nodes
        .iter()
        .any(|node| announcers.contains(&node.name) && is_available_without(node, name))
}

/// Whether `node` is connected on both ports and follows the Raft log.
fn is_running(node: &NodeStatus) -> bool {
    node.reachable && node.lease_port_reachable && !node.lagging
}

/// Whether `node` stays in service when the node `name` and all drained nodes stop.
fn is_available_without(node: &NodeStatus, name: &str) -> bool {
    node.name != name && is_in_service(node)
}

fn is_in_service(node: &NodeStatus) -> bool {
    is_running(node) && !node.drained
}

/// The names of the nodes that could take over no VIP, whatever their configuration.
pub fn nodes_out_of_service(status: &Status) -> Vec<String> {
    let nodes = status.nodes.iter().filter(|node| !is_in_service(node));
    nodes.map(|node| node.name.clone()).collect()
}

/// Checks that the cluster can do without the stopped node `name` permanently.
///
/// A stopped node is neither a standby nor part of the quorum, so its removal takes nothing away.
/// But a VIP that no other director serves may be waiting for its return.
pub fn check_removal(status: &Status, name: &str) -> Result<(), Risk> {
    let is_expected_back = |node: &NodeStatus| node.role == Role::Director && !node.drained;
    if !status
        .nodes
        .iter()
        .any(|node| node.name == name && is_expected_back(node))
    {
        return Ok(());
    }

    require_none(status, Risk::NoSuccessor, |vip| {
        vip.served == Some(false) && vip.spare_nodes() == 0 && vip.faults.is_empty()
    })
}

/// Checks that the unreachable `node` is no director that could take over by itself. Once it is
/// removed, the local node no longer gives way to it.
pub fn check_peer_has_stopped(snapshot: &Snapshot, node: NodeId) -> Result<(), Risk> {
    let has_stopped = snapshot
        .state
        .members
        .get(&node)
        .is_none_or(|it| it.stopping);
    // Without the mesh, a new start does not reach the log.
    let has_returned = snapshot
        .failover
        .tie_breaker
        .is_some_and(|it| it.has_peer_beacon);

    if snapshot.pair_state().is_some() && (!has_stopped || has_returned) {
        return Err(Risk::PeerMayServe);
    }
    Ok(())
}

/// Returns the reason why this node has no quorum. An election is no reason, because it ends by
/// itself.
pub(super) fn find_lost_quorum(cluster: ClusterStatus) -> Option<Problem> {
    match cluster.quorum_obstacle? {
        QuorumObstacle::NoLeader | QuorumObstacle::LeasePortBlocked => None,
        QuorumObstacle::Rejoining
        | QuorumObstacle::WaitingForPeer
        | QuorumObstacle::VotersMissing => cluster.quorum_problem,
    }
}

/// Fails with `risk`, built from the names of the affected VIPs, if there are any.
fn require_none(
    status: &Status,
    risk: fn(Vec<String>) -> Risk,
    is_affected: impl Fn(&VipStatus) -> bool,
) -> Result<(), Risk> {
    let names: Vec<_> = status
        .vips
        .iter()
        .filter(|vip| is_affected(vip))
        .map(|vip| vip.name.clone())
        .collect();

    if names.is_empty() {
        Ok(())
    } else {
        Err(risk(names))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_testing::status::{anycast_trio, healthy_trio};

    const LB1: usize = 0;
    const LB3: usize = 2;

    fn web() -> Vec<String> {
        vec!["web".to_owned()]
    }

    #[test]
    fn any_node_of_a_healthy_cluster_can_be_drained() {
        for name in ["lb1", "lb2", "lb3"] {
            assert_eq!(check_drain(&healthy_trio(), name), Ok(()));
        }
    }

    #[test]
    fn voter_cannot_be_drained_while_another_is_unavailable() {
        let faults: [fn(&mut NodeStatus); 4] = [
            |node| node.reachable = false,
            |node| node.lagging = true,
            |node| node.lease_port_reachable = false,
            |node| node.drained = true,
        ];
        for fault in faults {
            let mut status: Status = healthy_trio();
            fault(&mut status.nodes[LB3]);
            if !is_running(&status.nodes[LB3]) {
                status.cluster.failure_margin = Some(0);
            }
            assert_eq!(
                check_drain(&status, "lb2"),
                Err(Risk::Quorum {
                    unavailable: vec!["lb3".to_owned()]
                })
            );
            assert_eq!(check_drain(&status, "lb3"), Ok(()));
        }
    }

    #[test]
    fn only_voter_needs_another_director() {
        let mut status: Status = healthy_trio();
        status.nodes.pop();
        status.nodes[LB1].voter = false;
        assert_eq!(check_drain(&status, "lb2"), Ok(()));
        status.nodes[LB1].role = Role::Witness;
        assert_eq!(check_drain(&status, "lb2"), Err(Risk::OnlyVote));
    }

    #[test]
    fn last_standby_and_holder_without_one_cannot_be_drained() {
        let mut status: Status = healthy_trio();
        status.vips[0].standbys.pop();
        for name in ["lb1", "lb2"] {
            assert_eq!(check_drain(&status, name), Err(Risk::LastStandby(web())));
        }
        assert_eq!(check_drain(&status, "lb3"), Ok(()));

        status.vips[0].standbys.clear();
        assert_eq!(check_drain(&status, "lb2"), Err(Risk::NoSuccessor(web())));
    }

    #[test]
    fn one_of_two_directors_can_be_drained_while_the_other_can_serve() {
        let mut status: Status = healthy_trio();
        status.vips[0].directors.pop();
        status.vips[0].standbys.pop();
        for name in ["lb1", "lb2"] {
            assert_eq!(check_drain(&status, name), Ok(()));
        }

        status.vips[0].standbys.clear();
        assert_eq!(check_drain(&status, "lb2"), Err(Risk::NoSuccessor(web())));
    }

    #[test]
    fn primary_is_drained_only_after_a_switch_of_the_role() {
        let mut status: Status = healthy_trio();
        let vip = &mut status.vips[0];
        vip.other_role = std::mem::take(&mut vip.standbys);
        assert_eq!(check_drain(&status, "lb2"), Err(Risk::OnlyRole(web())));
        assert_eq!(check_drain(&status, "lb1"), Ok(()));

        status.vips[0].other_role.pop();
        assert_eq!(check_drain(&status, "lb1"), Err(Risk::LastStandby(web())));
    }

    #[test]
    fn anycast_director_is_drained_only_while_another_announces() {
        assert_eq!(check_drain(&anycast_trio(&["lb1", "lb2"]), "lb1"), Ok(()));
        assert_eq!(
            check_drain(&anycast_trio(&["lb1"]), "lb1"),
            Err(Risk::LastAnnouncer(web()))
        );
        assert_eq!(check_drain(&anycast_trio(&["lb1"]), "lb2"), Ok(()));
        let mut withdrawing: Status = anycast_trio(&["lb1", "lb3"]);
        withdrawing.nodes[LB1].voter = false;
        withdrawing.nodes[LB3].drained = true;
        assert_eq!(
            check_drain(&withdrawing, "lb1"),
            Err(Risk::LastAnnouncer(web()))
        );
    }

    #[test]
    fn stopped_director_is_removed_unless_a_vip_waits_for_it() {
        let mut status: Status = healthy_trio();
        status.vips[0].standbys.clear();
        assert_eq!(check_removal(&status, "lb3"), Ok(()));

        status.vips[0].served = Some(false);
        assert_eq!(check_removal(&status, "lb3"), Err(Risk::NoSuccessor(web())));

        status.nodes[LB3].drained = true;
        assert_eq!(check_removal(&status, "lb3"), Ok(()));
    }
}
