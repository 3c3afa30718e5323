//! Draws the conclusions of the status from a snapshot and the problems of all nodes.

use super::catalogue::TakeoverObstacle;
use super::connection::{self, End};
use super::report::{NodeState, QuorumObstacle};
use super::snapshot::Snapshot;
use hamesh_config::VipMode;
use hamesh_director::InstanceStatus;
use hamesh_fencing::placement::LanReachability;
use hamesh_kernel::clock::lease_now;
use hamesh_mesh::transport::FailureCause;
use hamesh_node::problem::{Problem, ProblemTrait, Severity};
use hamesh_state::command::{NodeId, Role};
use hamesh_vrrp::router::{State as RouterState, StateKind};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

/// A router counts as advertising for this many advertisement intervals after its last packet.
const ADVERT_TIMEOUT_INTERVALS: u32 = 3;

/// Returns the first of `problems` that explains why the local node has no quorum, or else why
/// that quorum could end with the next failure.
pub(super) fn find_quorum_problem<'a>(
    snapshot: &Snapshot,
    problems: &'a [Problem],
) -> Option<&'a Problem> {
    let mut problems = problems.iter();
    if snapshot.quorum_obstacle().is_none() {
        return problems.find(|problem| problem.code.has(ProblemTrait::WeakensQuorum));
    }

    let local = &snapshot.config.node.name;
    problems.find(|problem| {
        problem.node.as_ref() == Some(local) && problem.code.has(ProblemTrait::BlocksQuorum)
    })
}

pub(super) fn node_state(snapshot: &Snapshot, node: NodeId, problems: &[Problem]) -> NodeState {
    let name = snapshot.state.node_name(node);
    let mut own_problems = problems
        .iter()
        .filter(|problem| problem.node.as_ref() == Some(&name));

    // A node that reaches too few lease ports probably has the blocked port itself.
    let lacks_lease_port = if snapshot.quorum_obstacle() == Some(QuorumObstacle::LeasePortBlocked) {
        node == snapshot.local
    } else {
        snapshot.peers_without_lease_port().contains(&node)
    };

    if !snapshot.reachable.contains(&node) {
        NodeState::Unreachable
    } else if own_problems.clone().any(Problem::is_failure) {
        NodeState::Fault
    } else if lacks_lease_port {
        NodeState::NoLeasePort
    } else if snapshot.lagging.contains(&node) {
        NodeState::Lagging
    } else if snapshot.state.is_drained(node) {
        NodeState::Drained
    } else if own_problems.any(|problem| problem.severity > Severity::Info && !problem.consequence)
    {
        NodeState::Degraded
    } else {
        NodeState::Up
    }
}

/// Names the directors that have a priority for `vip`, or whose configuration is unknown.
pub(super) fn list_directors(snapshot: &Snapshot, vip: &str) -> Vec<String> {
    let links = snapshot.peer_links();
    let members = snapshot.state.members.iter();
    let directors = members.filter(|(node, member)| {
        member.role == Role::Director
            && (links.get(vip, **node).is_some() || !snapshot.reachable.contains(node))
    });
    directors.map(|(_, member)| member.name.clone()).collect()
}

/// Returns the member whose firewall keeps the local node from reaching `node`.
pub(super) fn find_firewall(snapshot: &Snapshot, node: NodeId) -> Option<NodeId> {
    match connection::locate_firewall(&snapshot.last_error(node)?.cause)? {
        End::Local => Some(snapshot.local),
        End::Remote => Some(node),
    }
}

/// Whether a node without a quorum has evidence that no node serves `vip`.
pub(super) fn is_evidently_down(snapshot: &Snapshot, vip: &str) -> bool {
    let Some(instance) = snapshot.failover.director.instances.get(vip) else {
        return false;
    };

    // The other modes send no advertisements, and a router in INIT or FAULT receives none.
    snapshot.mode_of(vip) == VipMode::Vrrp
        && instance.vrrp.state.kind() == StateKind::Claiming
        && !is_advertised(snapshot, vip, instance)
        && (is_silence_conclusive(snapshot, vip) || is_omitted_by_peer(snapshot, vip))
}

/// Whether the peer of a pair serves alone, and the advertisements for `vip` are missing while its
/// others arrive on the same interface. Its beacons do not show which VIPs it has.
pub(super) fn is_omitted_by_peer(snapshot: &Snapshot, vip: &str) -> bool {
    let Some(TakeoverObstacle::PeerServing { .. }) = snapshot.takeover_obstacle() else {
        return false;
    };
    let Some(instance) = snapshot.failover.director.instances.get(vip) else {
        return false;
    };
    let Some(interface) = vrrp_interface(snapshot, vip) else {
        return false;
    };

    // A router leaves BACKUP when its MASTER has timed out, and receives nothing in FAULT.
    instance.vrrp.state.kind() == StateKind::Claiming
        && !has_recent_advert(snapshot, vip, instance)
        && advertised_interfaces(snapshot).contains(interface)
}

/// Returns the interfaces that receive advertisements from a router that may be a member.
fn advertised_interfaces(snapshot: &Snapshot) -> &BTreeSet<String> {
    snapshot.advertised_interfaces.get_or_init(|| {
        let instances = snapshot.failover.director.instances.iter();
        instances
            .filter(|(name, instance)| is_advertised_by_peer(snapshot, name, instance))
            .filter_map(|(name, _)| vrrp_interface(snapshot, name))
            .map(str::to_owned)
            .collect()
    })
}

fn vrrp_interface<'a>(snapshot: &'a Snapshot, name: &str) -> Option<&'a str> {
    let config = snapshot.config.instances.get(name)?;
    config.uses_vrrp().then_some(&config.interface)
}

fn advert_timeout(snapshot: &Snapshot, name: &str) -> Duration {
    snapshot.advert_interval(name) * ADVERT_TIMEOUT_INTERVALS
}

fn has_recent_advert(snapshot: &Snapshot, name: &str, instance: &InstanceStatus) -> bool {
    let timeout = advert_timeout(snapshot, name);
    let advertised_at = instance.vrrp.advertised_at;
    advertised_at.is_some_and(|time| lease_now().since(time) < timeout)
}

/// Whether the instance `name` is advertised, and not by a router that is known to be external.
fn is_advertised_by_peer(snapshot: &Snapshot, name: &str, instance: &InstanceStatus) -> bool {
    let is_external = find_advertiser(snapshot, name, instance).is_some()
        && find_unidentified_directors(snapshot, name).is_empty();
    has_recent_advert(snapshot, name, instance) && !is_external
}

/// Whether another router seems to be sending advertisements for the instance `name`.
pub(super) fn is_advertised(snapshot: &Snapshot, name: &str, instance: &InstanceStatus) -> bool {
    // The other modes send nothing that this node could receive.
    if snapshot.mode_of(name) != VipMode::Vrrp {
        return false;
    }

    // A router stays in BACKUP only while it receives advertisements.
    if matches!(instance.vrrp.state, RouterState::Backup { .. }) {
        return true;
    }

    // It also leaves BACKUP if it ignores the sender. Any sender counts here, because a node that
    // has restarted without a quorum takes the other members for external routers.
    find_advertiser(snapshot, name, instance).is_some()
}

/// Returns the router outside the cluster that serves `vip`.
pub(super) fn find_external_master(snapshot: &Snapshot, vip: &str) -> Option<IpAddr> {
    let instance = snapshot.failover.director.instances.get(vip)?;
    let followed = instance.vrrp.state.followed_master();
    let has_holder = !snapshot.holders(vip).is_empty();
    let is_contested = has_holder || !snapshot.state.is_drained(snapshot.local);
    if instance.gate_open || (is_contested && snapshot.has_quorum()) {
        return followed;
    }

    if !find_unidentified_directors(snapshot, vip).is_empty() {
        // The sender may be the last known holder.
        return followed.filter(|_| !has_holder);
    }

    // A router with a lower priority is not followed, but only a holder can preempt it.
    followed.or_else(|| find_advertiser(snapshot, vip, instance))
}

/// Returns a router that advertises the instance `name`, and is not known to be a member.
fn find_advertiser(snapshot: &Snapshot, name: &str, instance: &InstanceStatus) -> Option<IpAddr> {
    let timeout = advert_timeout(snapshot, name);
    let mut senders = instance.external_masters.within(lease_now(), timeout);
    senders.next().map(|(sender, _)| sender)
}

/// Returns the directors that may be advertising `vip`, and whose source addresses gossip has not
/// delivered. A node that starts without a connection to them cannot recognise their packets.
pub(super) fn find_unidentified_directors(snapshot: &Snapshot, vip: &str) -> Vec<String> {
    let holder = snapshot.state.holder_node(&snapshot.group_of(vip));

    let mut names = Vec::new();
    for (&node, member) in &snapshot.state.members {
        // Without a quorum, the replicated state may not show the current holder.
        let may_hold =
            member.role == Role::Director && (!snapshot.has_quorum() || holder == Some(node));
        if may_hold && node != snapshot.local && !snapshot.facts.contains_key(&node) {
            names.push(member.name.clone());
        }
    }
    names
}

/// Whether the lack of advertisements shows an outage. It does not if this node may be cut off.
fn is_silence_conclusive(snapshot: &Snapshot, vip: &str) -> bool {
    if let Some(tie_breaker) = snapshot.failover.tie_breaker
        && tie_breaker.is_answering
    {
        return !tie_breaker.is_peer_active;
    }

    let link = snapshot.peer_links().get(vip, snapshot.local);
    let is_holder_off_lan = link.is_some_and(|link| {
        matches!(
            link.reachability,
            LanReachability::SomeHosts | LanReachability::Majority | LanReachability::OneWay
        )
    });
    is_holder_off_lan || are_other_directors_stopped(snapshot)
}

fn are_other_directors_stopped(snapshot: &Snapshot) -> bool {
    let members = snapshot.state.members.iter();
    let mut others =
        members.filter(|(node, member)| **node != snapshot.local && member.role == Role::Director);

    // A node that has just joined does not know the other members yet.
    snapshot.state.members.contains_key(&snapshot.local)
        && others.all(|(node, member)| {
            snapshot.failure_of(*node, member).cause == FailureCause::PortClosed
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::catalogue::{self, Occurrence, ProblemSet};
    use crate::status::fixtures::{LB1, LB2, LB3, TestCluster, VIP};
    use hamesh_fencing::tie_breaker::{self, Stage};

    fn problems_of(node: &str, found: Occurrence) -> Vec<Problem> {
        let mut problems = ProblemSet::default();
        problems.add(found);
        problems.problems(Some(node)).collect()
    }

    #[test]
    fn node_that_reaches_no_lease_port_has_the_blocked_port_itself() {
        let states = |cluster: &TestCluster| {
            [LB1, LB2, LB3].map(|node| node_state(&cluster.snapshot(), node, &[]).to_string())
        };
        let mut cluster = TestCluster::with_holder(LB2);

        cluster.block_lease_port(LB3);
        assert_eq!(states(&cluster), ["up", "up", "no lease port"]);
        cluster.block_lease_port(LB2);
        assert_eq!(states(&cluster), ["no lease port", "up", "up"]);
    }

    #[test]
    fn warning_degrades_only_its_node() {
        let snapshot = TestCluster::with_holder(LB2).snapshot();
        let problems = problems_of("lb2", catalogue::disk_nearly_full());

        assert_eq!(node_state(&snapshot, LB1, &problems), NodeState::Up);
        assert_eq!(node_state(&snapshot, LB2, &problems), NodeState::Degraded);
    }

    #[test]
    fn firewall_is_located_only_if_a_path_test_has_found_one() {
        for (cause, firewall) in [
            (FailureCause::TimedOut, None),
            (FailureCause::Silent, None),
            (FailureCause::NoArpReply, None),
            (FailureCause::HostDown, None),
            (FailureCause::PortClosed, None),
            (FailureCause::Dropped, Some(LB3)),
            (FailureCause::OneWay, Some(LB1)),
        ] {
            let mut cluster = TestCluster::with_holder(LB2);
            cluster.fail(LB3, cause);
            assert_eq!(find_firewall(&cluster.snapshot(), LB3), firewall);
        }
    }

    #[test]
    fn lost_quorum_is_explained_by_a_problem_of_the_local_node() {
        let mut cluster = TestCluster::with_holder(LB2);
        cluster.leader = None;
        let problems = [
            problems_of("lb1", catalogue::disk_nearly_full()),
            problems_of("lb2", catalogue::no_leader()),
            problems_of("lb1", catalogue::no_leader()),
        ]
        .concat();

        let found = find_quorum_problem(&cluster.snapshot(), &problems);
        assert_eq!(found, Some(&problems[2]));
    }

    #[test]
    fn silence_shows_an_outage_only_if_this_node_is_not_cut_off() {
        let is_conclusive = |cause: FailureCause, tie_breaker| {
            let mut cluster = TestCluster::with_holder(LB2);
            cluster.fail(LB2, cause.clone());
            cluster.fail(LB3, cause);
            cluster.tie_breaker = tie_breaker;
            is_silence_conclusive(&cluster.snapshot(), VIP)
        };
        let waiting = |is_answering, is_peer_active| {
            Some(tie_breaker::Status {
                stage: Stage::Waiting,
                is_answering,
                has_failed: !is_answering,
                is_peer_active,
                is_peer_serving: is_peer_active,
                has_peer_beacon: false,
                last_rehearsal: None,
            })
        };

        assert!(is_conclusive(FailureCause::PortClosed, None));
        assert!(!is_conclusive(FailureCause::NoArpReply, None));
        assert!(is_conclusive(FailureCause::Silent, waiting(true, false)));
        assert!(!is_conclusive(FailureCause::Silent, waiting(true, true)));
        assert!(!is_conclusive(FailureCause::Silent, waiting(false, false)));
    }

    #[test]
    fn node_that_reaches_no_host_claims_no_outage() {
        for (reachability, is_conclusive) in [
            (LanReachability::Isolated, false),
            (LanReachability::ReceivesOnly, false),
            (LanReachability::Unknown, false),
            (LanReachability::SomeHosts, true),
        ] {
            let mut cluster = TestCluster::with_holder(LB2);
            cluster.fail(LB2, FailureCause::Silent);
            cluster.fail(LB3, FailureCause::Silent);
            cluster.report_lan(LB1, reachability);
            assert_eq!(
                is_silence_conclusive(&cluster.snapshot(), VIP),
                is_conclusive
            );
        }
    }
}
