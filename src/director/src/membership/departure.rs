//! Decides when a stopping node may exit without ending the quorum.
//!
//! The node only announces its stop, and waits. The leader's [`Planner`](super::planner::Planner)
//! changes the voters.

use super::planner::{ClusterSnapshot, SHUTDOWN_WINDOW};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_state::voters;
use std::time::Duration;

/// How long a node that the quorum depends on waits for a change of the voters. The time allows
/// for slow disks.
const HANDOVER_TIMEOUT: Duration = SHUTDOWN_WINDOW.saturating_add(Duration::from_secs(10));
/// How long any other node tries to announce its stop. The announcement only matters if another
/// node stops at the same time.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(1);
const ANNOUNCEMENT_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How long a node that the quorum depends on waits for a quorum that it loses during its departure.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a stopping sole voter waits for another director to connect. This delays the last stop
/// of a cluster.
const SUCCESSOR_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a stopping sole voter waits for a connected director to become ready to vote.
const SUCCESSOR_START_TIMEOUT: Duration = Duration::from_secs(5);

/// The last steps of a process, after it has released its VIPs.
#[derive(Clone, Debug)]
pub struct Departure {
    started_at: LeaseInstant,
    /// The earliest time of the next announcement.
    announce_at: LeaseInstant,
    quorum: QuorumContact,
}

/// The departing node's connection to a quorum.
#[derive(Clone, Copy, Debug)]
enum QuorumContact {
    /// There has been none since the departure began.
    Never,
    Connected,
    LostAt(LeaseInstant),
}

/// The next step of a [`Departure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DepartureStep {
    /// Propose [`hamesh_state::command::Command::AnnounceStop`].
    Announce,
    /// Wait until this time, or until the snapshot changes.
    Wait(LeaseInstant),
    /// Exit. The quorum survives that, or nothing more can be done for it.
    Done,
}

impl Departure {
    /// Begins a departure at `now`. It ends within 15 s.
    pub fn new(now: LeaseInstant) -> Self {
        Self {
            started_at: now,
            announce_at: now,
            quorum: QuorumContact::Never,
        }
    }

    /// Advances the departure. The local planner must keep running, because this node may be the
    /// leader.
    pub fn next_step(&mut self, now: LeaseInstant, cluster: &ClusterSnapshot) -> DepartureStep {
        let is_needed = is_needed(cluster);
        let timeout = if is_needed {
            HANDOVER_TIMEOUT
        } else {
            ANNOUNCEMENT_TIMEOUT
        };
        let deadline = self.started_at + timeout;
        if now.reached(deadline) {
            return DepartureStep::Done;
        }

        if !cluster.view.effective.is_quorum(&cluster.connected()) {
            return match self.reconnect_deadline(now) {
                Some(limit) if is_needed && !now.reached(limit) => {
                    DepartureStep::Wait(deadline.earlier(limit))
                }
                Some(_) | None => DepartureStep::Done,
            };
        }
        self.quorum = QuorumContact::Connected;

        // The log orders the announcements. If two nodes stop together, the second one to be
        // announced therefore sees the stop of the first.
        let is_announced = cluster
            .view
            .state
            .members
            .get(&cluster.node)
            .is_none_or(|member| member.stopping);
        if is_announced {
            return if is_needed {
                DepartureStep::Wait(deadline)
            } else {
                DepartureStep::Done
            };
        }

        if !now.reached(self.announce_at) {
            return DepartureStep::Wait(deadline.earlier(self.announce_at));
        }

        self.announce_at = now + ANNOUNCEMENT_RETRY_INTERVAL;
        DepartureStep::Announce
    }

    /// Notes that no quorum is connected, and returns until when it may return.
    ///
    /// A peer that has just started may reconnect once. An exit in that moment would leave it
    /// without a quorum until this node is back.
    fn reconnect_deadline(&mut self, now: LeaseInstant) -> Option<LeaseInstant> {
        let lost_at = match self.quorum {
            QuorumContact::Never => return None,
            QuorumContact::Connected => now,
            QuorumContact::LostAt(time) => time,
        };

        self.quorum = QuorumContact::LostAt(lost_at);
        Some(lost_at + RECONNECT_TIMEOUT)
    }
}

/// Whether the local node must stay for a change of the voters.
fn is_needed(cluster: &ClusterSnapshot) -> bool {
    let membership = &cluster.view.effective;
    if !membership.is_voter(cluster.node) {
        return false;
    }

    // A joint membership, or one of exactly two voters, is an intermediate step of a change. Until
    // the last step is committed, the other nodes may know only the joint membership.
    let voters = membership.voters();
    let is_changing = membership.voter_sets.len() > 1
        || membership.voter_sets != cluster.view.membership.voter_sets
        || voters.len() == 2;

    // The quorum would end with this node, but another node can take over its vote.
    let mut others = cluster.staying();
    others.remove(&cluster.node);
    let has_successor = others
        .iter()
        .any(|node| voters::may_succeed(&cluster.view.state, *node, cluster.node));
    let can_restore =
        voters::restored_with_witness(&cluster.view.state, &voters, &others).is_some();

    is_changing || can_restore || (has_successor && !membership.is_quorum(&others))
}

/// Returns a deadline while the local node is the only voter, and a director that could succeed it
/// may be starting.
///
/// The node keeps its VIPs meanwhile. The time limits count from `stop_requested`.
pub fn successor_deadline(
    stop_requested: LeaseInstant,
    now: LeaseInstant,
    cluster: &ClusterSnapshot,
) -> Option<LeaseInstant> {
    let state = &cluster.view.state;
    if cluster.view.effective.voters() != [cluster.node].into() {
        return None;
    }

    let ready = cluster.ready_to_vote();

    // Waits for the longest limit among the possible successors, unless one is ready already.
    let mut timeout = None;
    for (&node, member) in &state.members {
        if node == cluster.node || !voters::may_succeed(state, node, cluster.node) {
            continue;
        }
        if ready.contains(&node) && state.has_live_session(node) {
            return None;
        }

        let is_starting = cluster.mesh_peers.contains(&node) && !member.stopping;
        let limit = if is_starting {
            SUCCESSOR_START_TIMEOUT
        } else {
            SUCCESSOR_CONNECT_TIMEOUT
        };
        timeout = timeout.max(Some(limit));
    }

    let deadline = stop_requested + timeout?;
    (!now.reached(deadline)).then_some(deadline)
}

#[cfg(test)]
mod tests {
    use super::DepartureStep::{Announce, Done, Wait};
    use super::*;
    use crate::membership::planner::tests::{
        announce_stop, at, cluster, disconnect, nodes, sole_voter_beside_witness,
    };

    #[test]
    fn voter_of_a_healthy_cluster_only_announces_its_stop() {
        let mut cluster = cluster(3, &[1, 2, 3]);
        let mut departure = Departure::new(at(0));
        assert_eq!(departure.next_step(at(0), &cluster), Announce);
        assert_eq!(departure.next_step(at(0), &cluster), Wait(at(200)));
        assert_eq!(departure.next_step(at(200), &cluster), Announce);
        assert_eq!(departure.next_step(at(1000), &cluster), Done);

        announce_stop(&mut cluster, 1);
        assert_eq!(departure.next_step(at(200), &cluster), Done);
    }

    #[test]
    fn second_of_two_stopping_voters_waits_for_its_demotion() {
        let mut cluster = cluster(3, &[1, 2, 3]);
        let mut departure = Departure::new(at(0));
        announce_stop(&mut cluster, 3);
        announce_stop(&mut cluster, 1);
        assert_eq!(departure.next_step(at(0), &cluster), Wait(at(15_000)));

        cluster.view.effective.voter_sets.push(nodes(&[2]));
        assert_eq!(departure.next_step(at(0), &cluster), Wait(at(15_000)));
        cluster.view.effective.voter_sets.remove(0);
        assert_eq!(departure.next_step(at(0), &cluster), Done);
    }

    #[test]
    fn sole_voter_beside_a_witness_waits_until_three_voters_are_committed() {
        let mut cluster = sole_voter_beside_witness();
        let mut departure = Departure::new(at(0));
        assert_eq!(departure.next_step(at(0), &cluster), Wait(at(15_000)));

        cluster.view.effective.voter_sets = vec![nodes(&[1, 2, 3])];
        assert_eq!(departure.next_step(at(0), &cluster), Wait(at(15_000)));
        cluster.view.membership = cluster.view.effective.clone();
        assert_eq!(departure.next_step(at(0), &cluster), Done);
    }

    #[test]
    fn handover_survives_a_brief_loss_of_the_successor() {
        let mut connected = cluster(2, &[1, 2]);
        announce_stop(&mut connected, 1);
        let mut alone = connected.clone();
        disconnect(&mut alone, 2);

        let mut departure = Departure::new(at(0));
        assert_eq!(departure.next_step(at(0), &connected), Wait(at(15_000)));
        assert_eq!(departure.next_step(at(300), &alone), Wait(at(1300)));
        assert_eq!(departure.next_step(at(400), &connected), Wait(at(15_000)));

        assert_eq!(departure.next_step(at(2000), &alone), Wait(at(3000)));
        assert_eq!(departure.next_step(at(3000), &alone), Done);
    }

    #[test]
    fn node_without_a_quorum_or_a_successor_does_not_wait() {
        let mut cluster = cluster(3, &[1, 2, 3]);
        disconnect(&mut cluster, 3);
        let mut alone = cluster.clone();
        disconnect(&mut alone, 2);
        assert_eq!(Departure::new(at(0)).next_step(at(0), &alone), Done);

        announce_stop(&mut cluster, 1);
        announce_stop(&mut cluster, 2);
        assert_eq!(Departure::new(at(0)).next_step(at(0), &cluster), Done);
    }
}
