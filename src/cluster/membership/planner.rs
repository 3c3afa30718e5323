//! Decides which members vote and which of them leads. Performs no I/O and reads no clock.

use hamesh_fencing::clock::LeaseInstant;
use hamesh_raft::command::{NodeId, Role};
use hamesh_raft::{ClusterView, voters};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A follower is reachable if it has responded to the leader within this time.
pub const REACHABLE_WINDOW: Duration = Duration::from_secs(1);
/// A follower counts as caught up while it lacks at most this many log entries.
const MAX_LAG: u64 = 100;
/// A voter that is unavailable for this long is replaced, if another node is ready.
const REPLACE_AFTER: Duration = Duration::from_secs(30);
/// After a demotion, the remaining voters keep their votes for this long, because the node is expected back.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(15);
/// An action must stay necessary for this long. This lets elections and failovers finish first, and paces retries.
const ACTION_DELAY: Duration = Duration::from_millis(250);
/// The minimum time before a leader yields to a better placed voter.
const MIN_LEADERSHIP: Duration = Duration::from_secs(5);
/// The minimum time before a leader yields because its lease port is blocked. No VIP can fail over meanwhile.
const MIN_BLOCKED_LEADERSHIP: Duration = Duration::from_secs(1);
/// The time limit of each stage of a [`VoteHandover`].
const STAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a stopping sole voter waits for another director to connect. This delays the last stop of a cluster.
const SUCCESSOR_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a successor may take to replace its session before it is assumed to be stopping too.
const SUCCESSOR_SESSION_TIMEOUT: Duration = Duration::from_millis(500);

/// The cluster as seen from one node. The replication fields are empty unless that node is the leader.
#[derive(Clone, Debug)]
pub struct ClusterSnapshot {
    /// The local node.
    pub node: NodeId,
    /// The replicated state and the Raft membership.
    pub view: ClusterView,
    /// Whether the local node is the Raft leader.
    pub is_leader: bool,
    /// The index of the leader's last log entry.
    pub last_log_index: u64,
    /// The followers that responded within [`REACHABLE_WINDOW`], each with its last replicated log index.
    pub reachable: BTreeMap<NodeId, u64>,
    /// The followers that responded to one of the last few heartbeats.
    pub responsive: BTreeSet<NodeId>,
    /// The other members that are connected on the mesh port, in either direction.
    pub mesh_peers: BTreeSet<NodeId>,
    /// The other members that are connected on the lease port.
    pub lease_peers: BTreeSet<NodeId>,
}

/// A Raft operation for the leader. Membership changes are relative to the snapshot's effective membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Start replicating to a new member.
    AddLearner(NodeId),
    /// Stop replicating to a removed or rejoining member.
    RemoveLearner(NodeId),
    /// Replace the set of voters.
    ChangeVoters(BTreeSet<NodeId>),
    /// Make this voter the leader.
    TransferLeadership(NodeId),
}

/// Whether the rejoining `node` is out of the Raft membership, according to the leader's `view`.
///
/// An entry that the leader appends from then on, and commits, allows the node to discard its log.
pub fn is_demoted(view: &ClusterView, node: NodeId) -> bool {
    let is_rejoining = view.state.members.get(&node).is_some_and(|member| member.rejoining);
    is_rejoining && !view.membership.has_member(node) && !view.effective.has_member(node)
}

impl ClusterSnapshot {
    /// The transfer that a leader makes before it exits, so that the cluster does not wait for an election.
    pub fn resignation(&self) -> Option<Action> {
        let voters = self.view.membership.voters();
        let successor = self.responsive.iter().chain(self.reachable.keys()).find(|node| voters.contains(node))?;
        self.is_leader.then_some(Action::TransferLeadership(*successor))
    }

    /// Whether `node` is a running director that could be the only voter in place of the local node.
    fn is_eligible_successor(&self, node: NodeId) -> bool {
        self.successor_among(&[node].into()).is_some()
    }

    fn successor_among(&self, nodes: &BTreeSet<NodeId>) -> Option<NodeId> {
        voters::sole_voter_successor(&self.view.state, nodes, &BTreeSet::new(), self.node)
    }

    fn other_members(&self) -> impl Iterator<Item = NodeId> {
        self.view.state.members.keys().copied().filter(|node| *node != self.node)
    }

    fn is_caught_up(&self, node: NodeId) -> bool {
        self.reachable.get(&node).is_some_and(|matched| matched + MAX_LAG >= self.last_log_index)
    }

    fn rejoining(&self) -> BTreeSet<NodeId> {
        self.other_members().filter(|node| self.view.state.members[node].rejoining).collect()
    }

    /// A voter also acknowledges renewals, so its lease port must be open. A node that has discarded its log votes only
    /// once it has the current membership.
    fn ready_to_vote(&self) -> BTreeSet<NodeId> {
        let has_membership =
            |node| self.reachable.get(&node).is_some_and(|matched| *matched >= self.view.effective.index);
        let is_ready =
            |node: &NodeId| self.is_caught_up(*node) && has_membership(*node) && self.lease_peers.contains(node);
        &self.other_members().filter(is_ready).collect() - &self.rejoining()
    }

    /// Prefers a witness, and then the director with the fewest leases, so that a failover rarely needs an election.
    fn better_leader(&self) -> Option<NodeId> {
        let state = &self.view.state;
        // A leader whose lease port is blocked receives no renewals, so it cannot choose a successor for any VIP.
        let own_port_blocked = self.lease_peers.is_empty();
        let cost = |node: NodeId| {
            let member = state.members.get(&node);
            let is_drained = member.is_some_and(|member| member.drained);
            let is_witness = member.is_some_and(|member| member.role == Role::Witness);
            let leases = state.groups.keys().filter(|group| state.holder_node(group) == Some(node)).count();
            (node == self.node && own_port_blocked, is_drained, !is_witness, leases)
        };
        self.other_members()
            .filter(|node| self.view.membership.is_voter(*node) && self.is_caught_up(*node))
            .filter(|node| self.responsive.contains(node) && (own_port_blocked || self.lease_peers.contains(node)))
            .min_by_key(|node| cost(*node))
            .filter(|best| cost(*best) < cost(self.node))
    }
}

/// Plans the leader's changes to the membership, one at a time.
#[derive(Clone, Debug, Default)]
pub struct Planner {
    /// The start of this leadership, or the last attempt to transfer it.
    leading_since: Option<LeaseInstant>,
    unavailable_since: BTreeMap<NodeId, LeaseInstant>,
    /// The next action and the time at which it is due.
    pending: Option<(Action, LeaseInstant)>,
    recheck_at: Option<LeaseInstant>,
    /// When the last voter that lost its log was still a voter.
    demoted_at: Option<LeaseInstant>,
}

impl Planner {
    /// Returns the action that is due. Call it when the snapshot changes, after an action, and at the next deadline.
    pub fn poll_action(&mut self, now: LeaseInstant, cluster: &ClusterSnapshot) -> Option<Action> {
        if !cluster.is_leader {
            *self = Self::default();
            return None;
        }
        let leading_since = *self.leading_since.get_or_insert(now);
        self.unavailable_since = cluster
            .other_members()
            .filter(|node| !cluster.reachable.contains_key(node) || !cluster.lease_peers.contains(node))
            .map(|node| (node, self.unavailable_since.get(&node).copied().unwrap_or(now)))
            .collect();
        if cluster.rejoining().iter().any(|node| cluster.view.effective.is_voter(*node)) {
            self.demoted_at = Some(now);
        }
        self.demoted_at.take_if(|demoted_at| now.since(*demoted_at) >= REJOIN_TIMEOUT);
        let min_leadership = if cluster.lease_peers.is_empty() { MIN_BLOCKED_LEADERSHIP } else { MIN_LEADERSHIP };
        let may_yield = now.since(leading_since) >= min_leadership;
        // No event announces that an unresponsive follower has left the reachable window.
        let all_responsive = cluster.other_members().all(|node| cluster.responsive.contains(&node));
        let is_stable = may_yield && all_responsive && self.unavailable_since.is_empty() && self.demoted_at.is_none();
        self.recheck_at = (!is_stable).then(|| now + REACHABLE_WINDOW / 2);

        let previous = self.pending.take();
        let action = self.choose_action(now, cluster, may_yield)?;
        let due = previous.filter(|(pending, _)| *pending == action).map_or(now + ACTION_DELAY, |(_, due)| due);
        if !now.reached(due) {
            self.pending = Some((action, due));
            return None;
        }
        if matches!(action, Action::TransferLeadership(_)) {
            self.leading_since = Some(now);
        }
        Some(action)
    }

    /// When to call [`Self::poll_action`] if nothing changes. A stable cluster has no deadline.
    pub fn next_deadline(&self) -> Option<LeaseInstant> {
        self.pending.as_ref().map(|(_, due)| *due).or(self.recheck_at)
    }

    fn choose_action(&self, now: LeaseInstant, cluster: &ClusterSnapshot, may_yield: bool) -> Option<Action> {
        let ClusterView { state, effective, .. } = &cluster.view;
        let replicas = effective.members();
        let rejoining = cluster.rejoining();
        if let Some(joined) = state.members.keys().find(|node| !replicas.contains(node) && !rejoining.contains(node)) {
            return Some(Action::AddLearner(*joined));
        }
        if let [_, target] = effective.voter_sets.as_slice() {
            // Completes a change that an earlier leader started.
            return Some(Action::ChangeVoters(target.clone()));
        }
        let current = effective.voters();
        if !current.is_disjoint(&rejoining) {
            return state.may_change_voters().then(|| Action::ChangeVoters(&current - &rejoining));
        }
        // The removal also makes the leader forget which entries the node had.
        if let Some(demoted) = effective.learners.intersection(&rejoining).next() {
            return Some(Action::RemoveLearner(*demoted));
        }

        let awaits_return = self.demoted_at.is_some();
        let failed = self.unavailable_since.iter().filter(|(_, since)| now.since(**since) >= REPLACE_AFTER);
        let failed = failed.map(|(node, _)| *node).collect();
        if state.may_change_voters()
            && let Some(next) = voters::next(state, &current, &cluster.ready_to_vote(), &failed, cluster.node)
            && (next.len() >= current.len() || !awaits_return)
        {
            return Some(Action::ChangeVoters(next));
        }
        if let Some(director) = voters::required_leader(state, &current).filter(|_| !awaits_return) {
            let can_transfer = director != cluster.node && cluster.is_caught_up(director);
            return can_transfer.then_some(Action::TransferLeadership(director));
        }
        if let Some(removed) = effective.learners.iter().find(|node| !state.members.contains_key(node)) {
            return Some(Action::RemoveLearner(*removed));
        }
        cluster.better_leader().filter(|_| may_yield).map(Action::TransferLeadership)
    }
}

/// Moves the only vote away from a stopping node, because all leases would otherwise end with it.
///
/// The successor first becomes a second voter and then the leader. Its [`Planner`] then removes the first voter.
/// If both nodes stop together, the last leader keeps the vote, so that it can start again alone.
#[derive(Clone, Debug)]
pub struct VoteHandover {
    stop_requested: LeaseInstant,
    stage: Stage,
    stage_deadline: Option<LeaseInstant>,
    successor_lost_at: Option<LeaseInstant>,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    AddVoter,
    AwaitVoter,
    Resign { successor: NodeId },
}

/// The next step of a [`VoteHandover`]. The caller finishes it before requesting another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HandoverStep {
    /// Run a Raft operation.
    Execute(Action),
    /// Wait until this time, or until the snapshot changes.
    Wait(LeaseInstant),
    /// The handover has finished, has timed out or is unnecessary.
    Done,
}

impl VoteHandover {
    /// The wait for a successor counts from `stop_requested`.
    pub fn new(stop_requested: LeaseInstant) -> Self {
        Self { stop_requested, stage: Stage::AddVoter, stage_deadline: None, successor_lost_at: None }
    }

    /// Returns a deadline while the local node is the only voter and a successor may still become ready.
    pub fn successor_deadline(&self, now: LeaseInstant, cluster: &ClusterSnapshot) -> Option<LeaseInstant> {
        let is_sole_voter = cluster.view.effective.voters() == [cluster.node].into();
        if !is_sole_voter || cluster.successor_among(&cluster.ready_to_vote()).is_some() {
            return None;
        }
        let members = cluster.view.state.members.iter();
        let timeout = members
            .filter(|(node, member)| **node != cluster.node && member.role == Role::Director && !member.drained)
            .map(|(node, _)| if cluster.mesh_peers.contains(node) { STAGE_TIMEOUT } else { SUCCESSOR_CONNECT_TIMEOUT })
            .max()?;
        Some(self.stop_requested + timeout).filter(|deadline| !now.reached(*deadline))
    }

    /// Advances the handover. The local [`Planner`] must have stopped, because it would undo the first step.
    pub fn next_step(&mut self, now: LeaseInstant, cluster: &ClusterSnapshot) -> HandoverStep {
        let voters = cluster.view.effective.voters();
        let other_voter = voters.iter().copied().find(|node| *node != cluster.node);
        match (self.stage, other_voter) {
            (Stage::Resign { successor }, _) => self.resign(now, cluster, successor),
            _ if !voters.contains(&cluster.node) || voters.len() > 2 => HandoverStep::Done,
            (Stage::AddVoter, None) => self.add_voter(now, cluster),
            (Stage::AwaitVoter, None) => HandoverStep::Done,
            (Stage::AddVoter | Stage::AwaitVoter, Some(successor)) => {
                self.stage = Stage::Resign { successor };
                self.stage_deadline = None;
                self.resign(now, cluster, successor)
            }
        }
    }

    fn add_voter(&mut self, now: LeaseInstant, cluster: &ClusterSnapshot) -> HandoverStep {
        let Some(successor) = cluster.successor_among(&cluster.ready_to_vote()) else {
            return self.successor_deadline(now, cluster).map_or(HandoverStep::Done, HandoverStep::Wait);
        };
        let deadline = *self.stage_deadline.get_or_insert(now + STAGE_TIMEOUT);
        if !cluster.view.state.may_change_voters() && !now.reached(deadline) {
            return HandoverStep::Wait(deadline);
        }
        self.stage = Stage::AwaitVoter;
        HandoverStep::Execute(Action::ChangeVoters([cluster.node, successor].into()))
    }

    fn resign(&mut self, now: LeaseInstant, cluster: &ClusterSnapshot, successor: NodeId) -> HandoverStep {
        let deadline = *self.stage_deadline.get_or_insert(now + STAGE_TIMEOUT);
        let voters = cluster.view.effective.voters();
        let is_committed = cluster.view.membership.voters() == voters;
        if (is_committed && voters.len() == 1) || now.reached(deadline) {
            return HandoverStep::Done;
        }
        let action = if cluster.is_eligible_successor(successor) {
            self.successor_lost_at = None;
            cluster.resignation()
        } else {
            let give_up_at = *self.successor_lost_at.get_or_insert(now) + SUCCESSOR_SESSION_TIMEOUT;
            if !now.reached(give_up_at) {
                return HandoverStep::Wait(give_up_at);
            }
            Some(Action::ChangeVoters([cluster.node].into()))
        };
        action.filter(|_| cluster.is_leader && is_committed).map_or(HandoverStep::Wait(deadline), HandoverStep::Execute)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_raft::command::{GateId, SessionId};
    use hamesh_raft::state::{Session, State};
    use serde_json::json;
    use std::sync::Arc;

    fn at(millis: u64) -> LeaseInstant {
        LeaseInstant::default() + Duration::from_millis(millis)
    }

    fn nodes(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    /// A healthy cluster of directors, as seen from its leader, node 1.
    fn cluster(size: u64, voters: &[u64]) -> ClusterSnapshot {
        let mut state = State::default();
        for node in (1..=size).map(NodeId) {
            let member = json!({
                "name": node.to_string(), "role": "director", "rack": "a",
                "address": [{ "listen": "10.0.0.1:7112", "advertise": "10.0.0.1:7112" }],
                "key": vec![0; 32], "incarnation": 1, "attempt": 1, "drained": false, "rejoining": false,
            });
            let (ttl, gate) = (Duration::from_secs(1), GateId(1));
            let session =
                Session { node, incarnation: 1, attempt: 1, ttl, promise: ttl, lengthened: false, gate, fenced: None };
            state.members.insert(node, serde_json::from_value(member).unwrap());
            state.sessions.insert(SessionId(node.0), session);
        }
        let peers: BTreeSet<NodeId> = (2..=size).map(NodeId).collect();
        let mut view = ClusterView { state: Arc::new(state), ..ClusterView::default() };
        view.effective.voter_sets = vec![nodes(voters)];
        view.effective.learners = &peers - &nodes(voters);
        view.membership = view.effective.clone();
        ClusterSnapshot {
            node: NodeId(1),
            view,
            is_leader: true,
            last_log_index: 0,
            reachable: peers.iter().map(|node| (*node, 0)).collect(),
            responsive: peers.clone(),
            mesh_peers: peers.clone(),
            lease_peers: peers,
        }
    }

    /// Follows the planner's deadlines until it acts or has no deadline left.
    fn first_action(cluster: &ClusterSnapshot) -> Option<(LeaseInstant, Action)> {
        let (mut planner, mut now) = (Planner::default(), at(0));
        loop {
            if let Some(action) = planner.poll_action(now, cluster) {
                return Some((now, action));
            }
            now = planner.next_deadline()?;
            assert!(!now.reached(at(60_000)), "the planner neither acts nor becomes idle");
        }
    }

    #[test]
    fn ready_learners_are_promoted_and_a_stable_cluster_is_idle() {
        assert_eq!(first_action(&cluster(3, &[1])), Some((at(250), Action::ChangeVoters(nodes(&[1, 2, 3])))));
        assert_eq!(first_action(&cluster(3, &[1, 2, 3])), None);
    }

    fn set_rejoining(cluster: &mut ClusterSnapshot, node: u64, rejoining: bool) {
        Arc::make_mut(&mut cluster.view.state).members.get_mut(&NodeId(node)).unwrap().rejoining = rejoining;
    }

    /// Commits the planner's next action.
    fn follow(planner: &mut Planner, now: &mut LeaseInstant, cluster: &mut ClusterSnapshot) -> Action {
        let action = loop {
            match planner.poll_action(*now, cluster) {
                Some(action) => break action,
                None => *now = planner.next_deadline().unwrap(),
            }
        };
        let membership = &mut cluster.view.effective;
        match &action {
            Action::AddLearner(node) => drop(membership.learners.insert(*node)),
            Action::RemoveLearner(node) => drop(membership.learners.remove(node)),
            Action::ChangeVoters(voters) => {
                membership.learners = &membership.members() - voters;
                membership.voter_sets = vec![voters.clone()];
            }
            Action::TransferLeadership(_) => {}
        }
        cluster.view.membership = membership.clone();
        action
    }

    #[test]
    fn rejoining_voter_leaves_the_membership_and_is_promoted_after_catching_up() {
        let mut cluster = cluster(3, &[1, 2, 3]);
        let mut planner = Planner::default();
        let mut now = at(0);
        set_rejoining(&mut cluster, 3, true);

        assert_eq!(follow(&mut planner, &mut now, &mut cluster), Action::ChangeVoters(nodes(&[1, 2])));
        assert!(!is_demoted(&cluster.view, NodeId(3)));
        assert_eq!(follow(&mut planner, &mut now, &mut cluster), Action::RemoveLearner(NodeId(3)));
        assert!(is_demoted(&cluster.view, NodeId(3)));

        set_rejoining(&mut cluster, 3, false);
        assert_eq!(follow(&mut planner, &mut now, &mut cluster), Action::AddLearner(NodeId(3)));
        cluster.view.effective.index = 9;
        assert_eq!(cluster.ready_to_vote(), nodes(&[]));
        cluster.reachable.insert(NodeId(3), 9);
        assert_eq!(follow(&mut planner, &mut now, &mut cluster), Action::ChangeVoters(nodes(&[1, 2, 3])));
    }

    #[test]
    fn voters_shrink_only_if_demoted_node_does_not_return() {
        let mut cluster = cluster(3, &[1, 2, 3]);
        let mut planner = Planner::default();
        let mut now = at(0);
        set_rejoining(&mut cluster, 3, true);
        follow(&mut planner, &mut now, &mut cluster);
        follow(&mut planner, &mut now, &mut cluster);

        assert_eq!(follow(&mut planner, &mut now, &mut cluster), Action::ChangeVoters(nodes(&[1])));
        assert!(now.since(at(0)) >= REJOIN_TIMEOUT);
    }

    #[test]
    fn voter_with_blocked_lease_port_is_replaced_after_timeout() {
        let cluster = ClusterSnapshot { lease_peers: nodes(&[2, 4]), ..cluster(4, &[1, 2, 3]) };
        assert_eq!(first_action(&cluster), Some((at(30_250), Action::ChangeVoters(nodes(&[1, 2, 4])))));
    }

    #[test]
    fn leader_with_blocked_lease_port_yields_to_responsive_voter() {
        let cluster = ClusterSnapshot { lease_peers: nodes(&[]), responsive: nodes(&[3]), ..cluster(3, &[1, 2, 3]) };
        assert_eq!(first_action(&cluster), Some((at(1_250), Action::TransferLeadership(NodeId(3)))));
    }

    #[test]
    fn sole_voter_hands_over_unless_its_successor_also_stops() {
        use HandoverStep::{Done, Execute, Wait};
        let (mut handover, mut pair) = (VoteHandover::new(at(0)), cluster(2, &[1, 2]));
        assert_eq!(handover.next_step(at(0), &cluster(2, &[1])), Execute(Action::ChangeVoters(nodes(&[1, 2]))));
        assert_eq!(handover.next_step(at(0), &pair), Execute(Action::TransferLeadership(NodeId(2))));
        assert_eq!(handover.clone().next_step(at(0), &cluster(2, &[2])), Done);

        Arc::make_mut(&mut pair.view.state).sessions.clear();
        assert_eq!(handover.next_step(at(0), &pair), Wait(at(500)));
        assert_eq!(handover.next_step(at(500), &pair), Execute(Action::ChangeVoters(nodes(&[1]))));
    }
}
