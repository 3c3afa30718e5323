//! Decides from its status whether a node that has just started is ready.

use hamesh_admin::status::report::{Status, VipState, VipStatus};
use hamesh_config::{Config, InstanceConfig, VipMode};
use hamesh_node::checks::track::TrackState;
use hamesh_state::voters::ideal_count;
use hamesh_vrrp::router::StateKind;
use std::time::Duration;

/// How an instance in FAULT affects readiness.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Faults {
    /// A FAULT caused by a tracker is accepted, because the tracked service may be installed later.
    Allowed,
    /// No FAULT is accepted: the node must be able to hold every VIP.
    Forbidden,
}

/// Returns the time after which a VRRP daemon that has just started has run its scripts and
/// finished its elections.
pub fn election_time(config: &Config) -> Duration {
    let scripts = config.scripts.values().map(|script| script.interval);
    let election = |instance: &InstanceConfig| {
        // One more interval covers Skew_Time.
        instance.timing.startup_delay
            + instance.interval * (u32::from(instance.timing.down_timer_adverts) + 1)
    };
    let elections = config.instances.values().map(election);

    scripts.max().unwrap_or_default() + elections.max().unwrap_or_default()
}

/// Returns the first reason why the node is not ready.
///
/// A ready node has a quorum that includes all nodes that can vote, and holds or can take over each
/// of its VIPs.
pub fn obstacle(status: &Status, faults: Faults) -> Option<String> {
    if let Some(obstacle) = cluster_obstacle(status) {
        return Some(obstacle);
    }

    status.vips.iter().find_map(|vip| {
        let obstacle = vip_obstacle(vip, status, faults)?;
        Some(format!("vip.{} {obstacle}", vip.name))
    })
}

/// Returns the first problem with the quorum or the voters.
fn cluster_obstacle(status: &Status) -> Option<String> {
    let nodes = &status.nodes;
    if !status.cluster.quorum || !nodes.iter().any(|node| node.name == status.node) {
        let reasons: String = nodes
            .iter()
            .filter(|node| !node.reachable)
            .filter_map(|node| {
                let reason = node.reason.as_ref()?;
                Some(format!("; {}: {reason}", node.name))
            })
            .collect();
        return Some(format!("it has no quorum{reasons}"));
    }

    if let Some(voter) = nodes
        .iter()
        .find(|node| node.voter && node.reachable && !node.lease_port_reachable)
    {
        return Some(format!(
            "the lease port is blocked between this node and {}",
            voter.name
        ));
    }

    let voters = nodes.iter().filter(|node| node.voter).count();
    let reachable = nodes.iter().filter(|node| node.lease_port_reachable);
    if voters < ideal_count(reachable.map(|node| &*node.rack)) {
        return Some("the new voters have not been promoted".to_owned());
    }
    None
}

/// Whether a peer refuses the local node as a non-member. For a moment after a join, that is
/// normal.
pub fn is_removed(status: &Status) -> bool {
    status.nodes.iter().any(|peer| peer.denies_membership)
}

/// Returns why this node neither holds `vip` nor can take it over, as a phrase that follows
/// the VIP's name.
fn vip_obstacle(vip: &VipStatus, status: &Status, faults: Faults) -> Option<&'static str> {
    let VipState::Running(state) = vip.state else {
        return None;
    };
    if vip
        .track
        .iter()
        .any(|track| track.state == TrackState::Unknown)
    {
        return Some("has a tracker without a result");
    }

    let has_tracker_fault = vip.track.iter().any(|track| track.fault);
    let local = &status.node;
    let is_drained = status
        .nodes
        .iter()
        .any(|node| node.name == *local && node.drained);
    let is_standby = vip.holder.as_ref().is_some_and(|holder| holder != local)
        && vip
            .candidates
            .iter()
            .any(|candidate| candidate.node == *local);

    match state {
        StateKind::Master => None,
        StateKind::Fault if faults == Faults::Allowed && has_tracker_fault => None,
        StateKind::Fault => Some("is in FAULT"),
        _ if vip.mode == VipMode::Anycast => {
            (!is_drained).then_some("is not announced by this node")
        }
        StateKind::Backup if is_standby || vip.external_master.is_some() => None,
        StateKind::Backup | StateKind::Claiming if is_standby => {
            Some("receives no advertisements from its holder")
        }
        StateKind::Init | StateKind::Backup | StateKind::Claiming => {
            Some("has no holder, or this node is not its standby")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_node::checks::track::TrackStatus;
    use hamesh_testing::status::{anycast_trio, healthy_trio};

    fn obstacle_after(faults: Faults, change: impl FnOnce(&mut Status)) -> String {
        let mut status: Status = healthy_trio();
        change(&mut status);
        obstacle(&status, faults).unwrap_or_default()
    }

    #[test]
    fn node_waits_for_quorum_lease_port_and_promotion() {
        let after = |change: fn(&mut Status)| obstacle_after(Faults::Allowed, change);
        assert_eq!(after(|_| {}), "");
        assert_eq!(
            after(|status| status.cluster.quorum = false),
            "it has no quorum"
        );
        assert!(
            after(|status| status.nodes[1].lease_port_reachable = false).contains("lease port")
        );
        assert!(
            after(|status| status.nodes[1..]
                .iter_mut()
                .for_each(|node| node.voter = false))
            .contains("promoted")
        );
        let pair = |status: &mut Status| {
            status.nodes.pop();
            status.nodes[0].voter = false;
        };
        assert_eq!(after(pair), "", "a pair has one voter");
    }

    #[test]
    fn backup_is_ready_as_a_candidate_or_behind_an_external_master() {
        let after = |change: fn(&mut VipStatus)| {
            obstacle_after(Faults::Forbidden, |status| change(&mut status.vips[0]))
        };
        assert!(after(|vip| vip.candidates.clear()).contains("no holder"));
        assert!(after(|vip| vip.holder = None).contains("no holder"));
        assert_eq!(
            after(|vip| (vip.holder, vip.external_master) = (None, "10.0.0.12".parse().ok())),
            ""
        );
        assert!(
            after(|vip| vip.state = VipState::Running(StateKind::Claiming))
                .contains("no advertisements")
        );
    }

    #[test]
    fn anycast_director_is_ready_once_it_announces_or_if_it_is_drained() {
        assert_eq!(
            obstacle(&anycast_trio(&["lb1", "lb2"]), Faults::Forbidden),
            None
        );
        let mut status: Status = anycast_trio(&["lb2"]);
        assert_eq!(
            obstacle(&status, Faults::Forbidden).unwrap(),
            "vip.web is not announced by this node"
        );
        status.nodes[0].drained = true;
        assert_eq!(obstacle(&status, Faults::Forbidden), None);
    }

    #[test]
    fn only_a_failed_tracker_is_an_allowed_fault() {
        let fault = |faults, state, fault| {
            obstacle_after(faults, |status| {
                let object = "process haproxy".to_owned();
                status.vips[0].state = VipState::Running(StateKind::Fault);
                status.vips[0].track = vec![TrackStatus {
                    object,
                    state,
                    priority_delta: 0,
                    fault,
                    failing: fault,
                    reason: None,
                }];
            })
        };
        assert_eq!(fault(Faults::Allowed, TrackState::Down, true), "");
        assert_eq!(
            fault(Faults::Forbidden, TrackState::Down, true),
            "vip.web is in FAULT"
        );
        assert_eq!(
            fault(Faults::Allowed, TrackState::Up, false),
            "vip.web is in FAULT"
        );
        assert!(fault(Faults::Allowed, TrackState::Unknown, false).contains("without a result"));
    }
}
