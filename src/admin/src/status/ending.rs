//! Decides whether a problem that the diagnosis no longer reports has ended.
//!
//! The diagnosis omits a problem that a worse one explains, or whose subject is gone. Its absence
//! is therefore no evidence of a recovery.

use super::catalogue::{Occurrence, ProblemSet, Subject};
use super::clients::ClientTests;
use super::report::ClientState;
use super::snapshot::Snapshot;
use hamesh_config::InstanceConfig;
use hamesh_director::InterfaceStatus;
use hamesh_fencing::tie_breaker;
use hamesh_node::checks::track::{TrackState, TrackStatus};
use hamesh_node::problem::{ProblemCode, ProblemTrait};
use hamesh_state::command::NodeId;
use std::net::IpAddr;

/// The reason why a problem is no longer reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    /// The condition has ended.
    Resolved,
    /// The condition may last, but another problem hides it.
    Hidden,
    /// The member, VIP, tracker or tie-breaker has been removed.
    Obsolete,
}

impl Ending {
    /// Determines why `occurrence` is no longer reported, by testing its condition in `snapshot`.
    ///
    /// `current` are the problems that are still reported, and `tracks_of` returns the trackers of a VIP.
    pub(super) fn find(
        occurrence: &Occurrence,
        snapshot: &Snapshot,
        current: &ProblemSet,
        tracks_of: impl Fn(&str) -> Vec<TrackStatus>,
    ) -> Self {
        let vips = &occurrence.problem.vips;
        let is_configured = |vip: &String| snapshot.config.instances.contains_key(vip);
        if !vips.is_empty() && !vips.iter().any(is_configured) {
            return Self::Obsolete;
        }

        if !occurrence.problem.code.has(ProblemTrait::Hideable) {
            return Self::Resolved;
        }

        match (&occurrence.problem.code, &occurrence.subject) {
            (ProblemCode::NoQuorum | ProblemCode::HolderUnreachable, _) => {
                Self::resolved_if(snapshot.has_quorum())
            }
            (ProblemCode::DiskSlow, _) | (ProblemCode::DiskFailed, Subject::DataDirectory) => {
                let mut current = current.occurrences();
                Self::resolved_if(!current.any(|it| it.problem.code == ProblemCode::DiskFailed))
            }
            (ProblemCode::LeasePortBlocked, Subject::Lease) => {
                Self::resolved_if(snapshot.quorum_obstacle().is_none())
            }
            (ProblemCode::WaitingForPeer, Subject::Peer(_)) => {
                Self::resolved_if(!snapshot.waits_for_peer())
            }
            (ProblemCode::NodeUnreachable, Subject::Peer(node)) => {
                Self::of_member(snapshot, node, |node| snapshot.reachable.contains(&node))
            }
            (ProblemCode::LeasePortBlocked, Subject::Peer(node)) => {
                Self::of_member(snapshot, node, |node| {
                    snapshot.failover.lease_peers.contains(&node)
                })
            }
            (_, Subject::Link { number, node }) => {
                Self::of_member(snapshot, node, |node| {
                    let links = snapshot.links.get(&node);
                    // Links are numbered from 1.
                    let link = links.and_then(|links| links.get(number - 1));
                    link.is_some_and(|link| link.up)
                })
            }
            (_, Subject::TieBreaker(address)) => {
                Self::of_tie_breaker(snapshot, *address, |status| status.is_answering)
            }
            (_, Subject::Rehearsal(address) | Subject::FirstRehearsal(address)) => {
                Self::of_tie_breaker(snapshot, *address, |status| {
                    matches!(status.last_rehearsal, Some(Ok(_)))
                })
            }
            (_, Subject::PrimaryInterface { name, family }) => {
                Self::of_interface(snapshot, |config| {
                    config.interface == *name && config.family == *family
                })
            }
            (_, Subject::Tracker(object)) => {
                // The diagnosis reports every failing tracker, so any result is a recovery.
                let mut tracks = vips.iter().flat_map(|vip| tracks_of(vip));
                match tracks.find(|track| track.object == *object) {
                    Some(track) => Self::resolved_if(track.state != TrackState::Unknown),
                    None => Self::Obsolete,
                }
            }
            (ProblemCode::ClientCheckFailed, _) => Self::of_client_check(snapshot, vips),
            // Nothing hides the other conditions that share these codes.
            _ => Self::Resolved,
        }
    }

    /// A failed client check is resolved only when it passes, also if its VIP has moved.
    fn of_client_check(snapshot: &Snapshot, vips: &[String]) -> Self {
        let states = vips
            .iter()
            .map(|vip| ClientTests::of(snapshot, vip).state());
        match states.max() {
            _ if !snapshot.has_quorum() => Self::Hidden,
            Some(ClientState::Ok) => Self::Resolved,
            Some(ClientState::Pending | ClientState::Failing) => Self::Hidden,
            Some(ClientState::NotTested) | None => Self::Obsolete,
        }
    }

    /// The ending of a problem with the connection to the member `name`.
    fn of_member(snapshot: &Snapshot, name: &str, is_up: impl Fn(NodeId) -> bool) -> Self {
        match snapshot.state.member_named(name) {
            Some(node) => Self::resolved_if(is_up(node)),
            None => Self::Obsolete,
        }
    }

    /// The ending of a problem with the primary interface of the instances matching `is_affected`.
    fn of_interface(snapshot: &Snapshot, is_affected: impl Fn(&InstanceConfig) -> bool) -> Self {
        for (name, instance) in &snapshot.failover.director.instances {
            if let Some(config) = snapshot.config.instances.get(name)
                && is_affected(config)
            {
                return Self::resolved_if(instance.interface == InterfaceStatus::Up);
            }
        }
        Self::Obsolete
    }

    fn of_tie_breaker(
        snapshot: &Snapshot,
        address: IpAddr,
        is_resolved: fn(tie_breaker::Status) -> bool,
    ) -> Self {
        match snapshot.failover.tie_breaker {
            Some(status) if snapshot.state.tie_breaker == Some(address) => {
                Self::resolved_if(is_resolved(status))
            }
            Some(_) | None => Self::Obsolete,
        }
    }

    fn resolved_if(has_recovered: bool) -> Self {
        if has_recovered {
            Self::Resolved
        } else {
            Self::Hidden
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::catalogue;
    use crate::status::fixtures::{LB2, LB3, TestCluster, VIP, failure};
    use hamesh_mesh::transport::FailureCause;

    fn occurrence(found: Occurrence, vips: &[&str]) -> Occurrence {
        let mut problems = ProblemSet::default();
        problems.add_for(vips.iter().copied().map(str::to_owned), found);
        problems
            .occurrences()
            .next()
            .unwrap()
            .into_parts()
            .remove(0)
    }

    fn ending(cluster: &TestCluster, found: Occurrence) -> Ending {
        Ending::find(
            &occurrence(found, &[]),
            &cluster.snapshot(),
            &ProblemSet::default(),
            |_| Vec::new(),
        )
    }

    fn unreachable(node: &str) -> Occurrence {
        catalogue::node_unreachable(node, &failure(FailureCause::TimedOut), false)
    }

    #[test]
    fn connection_problems_do_not_end_with_the_loss_of_all_peers() {
        let healthy = TestCluster::with_holder(LB2);
        let mut isolated = TestCluster::with_holder(LB2);
        isolated.disconnect(LB2);
        isolated.disconnect(LB3);

        for found in [
            catalogue::no_leader(),
            catalogue::no_adverts("lb2".to_owned()),
            catalogue::no_lease_quorum(7113),
            catalogue::lease_port_blocked(vec!["lb2".to_owned()], 7113),
            unreachable("lb2"),
        ] {
            assert_eq!(ending(&isolated, found.clone()), Ending::Hidden);
            assert_eq!(ending(&healthy, found), Ending::Resolved);
        }
    }

    #[test]
    fn removed_member_or_tie_breaker_has_not_recovered() {
        let cluster = TestCluster::with_holder(LB2);
        let tie_breaker = catalogue::tie_breaker_untested([10, 0, 0, 1].into(), false);
        assert_eq!(ending(&cluster, unreachable("lb4")), Ending::Obsolete);
        assert_eq!(ending(&cluster, tie_breaker), Ending::Obsolete);
    }

    #[test]
    fn tracker_recovers_only_with_a_new_result() {
        let script = |state| TrackStatus {
            object: "script check".to_owned(),
            state,
            priority_delta: 0,
            fault: false,
            failing: false,
            reason: None,
        };
        let snapshot = TestCluster::with_holder(LB2).snapshot();
        let ending = |vip: &str, state: Option<TrackState>| {
            let failed = occurrence(catalogue::tracker(script(TrackState::Down)), &[vip]);
            Ending::find(&failed, &snapshot, &ProblemSet::default(), |_| {
                state.into_iter().map(script).collect()
            })
        };

        assert_eq!(ending(VIP, Some(TrackState::Up)), Ending::Resolved);
        assert_eq!(ending(VIP, Some(TrackState::Unknown)), Ending::Hidden);
        assert_eq!(ending(VIP, None), Ending::Obsolete);
        assert_eq!(ending("removed", Some(TrackState::Up)), Ending::Obsolete);
    }

    #[test]
    fn disk_problem_does_not_end_while_a_worse_one_hides_it() {
        let snapshot = TestCluster::with_holder(LB2).snapshot();
        let slow = catalogue::disk_slow(std::time::Duration::from_secs(2));
        let ending = |current: &ProblemSet| Ending::find(&slow, &snapshot, current, |_| Vec::new());

        let mut current = ProblemSet::default();
        assert_eq!(ending(&current), Ending::Resolved);
        current.add(catalogue::data_dir_unwritable("permission denied"));
        assert_eq!(ending(&current), Ending::Hidden);
    }
}
