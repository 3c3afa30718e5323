//! Decides which members vote and which of them leads. Performs no I/O and reads no clock.
//!
//! The leader calls [`Planner::poll_action`] with a [`ClusterSnapshot`]. The planner picks at most
//! one [`Action`], and returns it once it has stayed necessary for a short delay. The rules for
//! which nodes should vote are in [`voters`]. This module supplies them with the availability of
//! each node, and orders the steps.
//!
//! A *rejoining* member has lost its log. It is removed from the Raft membership (*demoted*), and
//! then added again as a learner.

use hamesh_fencing::clock::LeaseInstant;
use hamesh_state::ClusterView;
use hamesh_state::command::{NodeId, Role};
use hamesh_state::voters::{self, Availability, MIN_REDUNDANT_VOTERS};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A follower is reachable if it has responded to the leader within this time.
pub const REACHABLE_WINDOW: Duration = Duration::from_secs(1);
/// How often an unstable cluster is examined without an event: twice per [`REACHABLE_WINDOW`].
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A follower counts as caught up while it lacks at most this many log entries.
const MAX_LAG: u64 = 100;
/// The shortest absence after which a voter is replaced, if another node is ready. A restart in
/// place takes less time.
const MIN_REPLACEMENT_DELAY: Duration = Duration::from_secs(5);
/// The absence must also last this many leases, so that a tolerated pause changes no voter, and
/// the failover of the voter's groups comes first.
const REPLACEMENT_DELAY_LEASES: u32 = 2;
/// One of three voters loses its vote after being unavailable for this long, even without a
/// replacement. A reboot takes less time.
const ABSENCE_TIMEOUT: Duration = Duration::from_mins(10);
/// After the demotion of a rejoining voter, the set of voters does not shrink further for this
/// long, because that node is expected back.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(15);
/// An action must stay necessary for this long. This lets elections and failovers finish first, and
/// paces retries.
const ACTION_DELAY: Duration = Duration::from_millis(250);
/// Replaces [`ACTION_DELAY`] while a node waits to stop, or while there are two voters, of which
/// the failure of either would end the quorum.
const URGENT_ACTION_DELAY: Duration = Duration::from_millis(20);
/// How long a stop waits before it shrinks three voters to one. If the last director announces its
/// stop meanwhile, all three keep their votes, and any two can start the cluster.
pub const SHUTDOWN_WINDOW: Duration = Duration::from_secs(5);
/// The minimum time before a leader yields to a better placed voter.
const MIN_LEADERSHIP: Duration = Duration::from_secs(5);
/// The minimum time before a leader yields because its lease port is blocked. It is short, because
/// no VIP can fail over meanwhile.
const MIN_BLOCKED_LEADERSHIP: Duration = Duration::from_secs(1);

/// The cluster as seen from one node. Only the leader's snapshot has replication progress.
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
    /// The last replicated log index of each follower that responded within [`REACHABLE_WINDOW`].
    pub reachable: BTreeMap<NodeId, u64>,
    /// The followers that responded to one of the last few heartbeats.
    pub responsive: BTreeSet<NodeId>,
    /// The other members that are connected on the mesh port, in both directions.
    pub mesh_peers: BTreeSet<NodeId>,
    /// The other members that are connected on the lease port.
    pub lease_peers: BTreeSet<NodeId>,
}

/// A Raft operation for the leader. Membership changes are relative to the effective membership
/// in the snapshot.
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
    let is_rejoining = view
        .state
        .members
        .get(&node)
        .is_some_and(|member| member.rejoining);
    is_rejoining && !view.membership.has_member(node) && !view.effective.has_member(node)
}

impl ClusterSnapshot {
    /// Returns the leadership transfer to make before the local node exits, if it is the leader.
    /// The transfer saves the cluster from waiting for an election.
    pub fn resignation(&self) -> Option<Action> {
        let voters = self.view.membership.voters();
        let successor = self
            .responsive
            .iter()
            .chain(self.reachable.keys())
            .find(|node| voters.contains(node))?;

        self.is_leader
            .then_some(Action::TransferLeadership(*successor))
    }

    /// The members that can take part in a quorum with the local node now, including that node.
    pub(super) fn connected(&self) -> BTreeSet<NodeId> {
        let mut connected = &(&self.mesh_peers & &self.lease_peers) - &self.rejoining();
        connected.insert(self.node);
        connected
    }

    /// The [connected](Self::connected) members that are not stopping.
    pub(super) fn staying(&self) -> BTreeSet<NodeId> {
        let is_staying = |node: &NodeId| {
            self.view
                .state
                .members
                .get(node)
                .is_some_and(|member| !member.stopping)
        };
        self.connected().into_iter().filter(is_staying).collect()
    }

    fn other_members(&self) -> impl Iterator<Item = NodeId> {
        self.view
            .state
            .members
            .keys()
            .copied()
            .filter(|node| *node != self.node)
    }

    /// The other members that have lost their log and are rejoining.
    fn rejoining(&self) -> BTreeSet<NodeId> {
        self.other_members()
            .filter(|node| self.view.state.members[node].rejoining)
            .collect()
    }

    /// Whether the follower `node` is reachable, and lacks at most [`MAX_LAG`] log entries.
    fn is_caught_up(&self, node: NodeId) -> bool {
        self.reachable
            .get(&node)
            .is_some_and(|matched| matched + MAX_LAG >= self.last_log_index)
    }

    /// Whether the quorum depends on a node that is stopping.
    fn is_stop_blocked(&self) -> bool {
        self.view.effective.is_quorum(&self.connected())
            && !self.view.effective.is_quorum(&self.staying())
    }

    /// Whether `action` takes the vote from one of three members with intact logs, and gives it to
    /// no other.
    fn shrinks_three_voters(&self, action: &Action) -> bool {
        let ClusterView {
            state, effective, ..
        } = &self.view;
        let (Action::ChangeVoters(target), [current]) = (action, effective.voter_sets.as_slice())
        else {
            return false;
        };

        let is_intact = |node| {
            state
                .members
                .get(node)
                .is_some_and(|member| !member.rejoining)
        };
        current.len() == MIN_REDUNDANT_VOTERS
            && target.len() < current.len()
            && current.iter().all(is_intact)
    }

    /// The local node, and the followers that have stored its whole log.
    fn up_to_date(&self) -> BTreeSet<NodeId> {
        let followers = self.reachable.iter();
        let complete = followers.filter(|(_, matched)| **matched >= self.last_log_index);
        complete.map(|(node, _)| *node).chain([self.node]).collect()
    }

    /// Whether `action` begins a change of the voters while the log awaits its quorum.
    ///
    /// A voter with a stalled disk would not receive the change. Its acknowledgements would then name
    /// another membership than the leader's, and renew no lease. A stop cannot wait for that disk.
    fn endangers_leases(&self, action: &Action) -> bool {
        let effective = &self.view.effective;
        matches!(action, Action::ChangeVoters(_))
            && effective.voter_sets.len() == 1
            && !effective.is_quorum(&self.up_to_date())
            && !self.is_stop_blocked()
    }

    /// How long an action must stay necessary before it is taken.
    fn action_delay(&self) -> Duration {
        let is_urgent = self.is_stop_blocked() || self.view.effective.voters().len() == 2;
        if is_urgent {
            URGENT_ACTION_DELAY
        } else {
            ACTION_DELAY
        }
    }

    /// How long a voter must be unavailable before a ready node takes its vote.
    ///
    /// A needless replacement costs one membership change. It never leaves fewer than three voters.
    fn replacement_delay(&self) -> Duration {
        let sessions = self.view.state.sessions.values();
        let longest_lease = sessions.map(|session| session.ttl).max();

        let leases = longest_lease
            .unwrap_or_default()
            .saturating_mul(REPLACEMENT_DELAY_LEASES);
        leases.max(MIN_REPLACEMENT_DELAY)
    }

    /// Returns the next step towards the `target` voters.
    ///
    /// A leader never removes its own vote. If it is not in `target`, it first hands the
    /// leadership to a node that is.
    fn step_towards(&self, target: BTreeSet<NodeId>) -> Option<Action> {
        let ClusterView {
            state, effective, ..
        } = &self.view;
        let current = effective.voters();
        let change_to = |voters| {
            (state.may_change_voters() && voters != current).then_some(Action::ChangeVoters(voters))
        };

        if target.contains(&self.node) {
            return change_to(target);
        }

        // A new leader would not know how long a node has been away. The voters are therefore first
        // reduced to this node and the successor. That is skipped if `target` has several voters,
        // and the successor already votes.
        let successor = *target.iter().max_by_key(|node| current.contains(node))?;
        let interim = BTreeSet::from([self.node, successor]);
        if current == interim || (target.len() > 1 && current.contains(&successor)) {
            return Some(Action::TransferLeadership(successor));
        }

        change_to(interim)
    }

    /// The members that could be voters now.
    ///
    /// A voter also acknowledges renewals, so it must be connected on the lease port. It must have
    /// caught up, and must have the current membership entry in case it has discarded its log.
    pub(super) fn ready_to_vote(&self) -> BTreeSet<NodeId> {
        let has_membership = |node| {
            self.reachable
                .get(&node)
                .is_some_and(|matched| *matched >= self.view.effective.index)
        };
        let is_ready = |node: &NodeId| {
            *node == self.node || (self.is_caught_up(*node) && has_membership(*node))
        };

        self.staying()
            .into_iter()
            .filter(is_ready)
            .filter(|node| !self.may_be_cut_off(*node))
            .collect()
    }

    /// Whether the learner `node` shows the first signs of a lost connection.
    ///
    /// Promoting such a node could end the quorum. The risk is only taken if a stop is about to end
    /// the quorum anyway, so this is always false in that case.
    fn may_be_cut_off(&self, node: NodeId) -> bool {
        let ClusterView {
            state, effective, ..
        } = &self.view;
        if node == self.node || effective.is_voter(node) || self.is_stop_blocked() {
            return false;
        }

        // A sole vote moves to the node that holds the groups. It must not move to a node that has
        // not yet received its grants.
        let matched = self.reachable.get(&node).copied().unwrap_or(0);
        let held = state
            .groups
            .keys()
            .filter(|group| state.holder_node(group) == Some(node));
        let lacks_grant = held
            .filter_map(|group| state.holder(group))
            .any(|grant| grant.since > matched);
        lacks_grant || !self.responsive.contains(&node)
    }

    /// Returns a voter that is better suited to lead than the local node, if there is one.
    ///
    /// A witness is preferred, and then the director with the fewest leases. A failover then rarely
    /// needs an election.
    fn better_leader(&self) -> Option<NodeId> {
        let candidates = self.other_members().filter(|node| self.may_lead(*node));
        let best = candidates.min_by_key(|node| self.leadership_cost(*node))?;

        let is_better = self.leadership_cost(best) < self.leadership_cost(self.node);
        is_better.then_some(best)
    }

    /// Returns a witness that could lead and is not stopping, whether or not it is drained.
    fn available_witness(&self) -> Option<NodeId> {
        self.other_members().find(|node| {
            let member = &self.view.state.members[node];
            member.role == Role::Witness && !member.stopping && self.may_lead(*node)
        })
    }

    /// Whether `node` holds a group, and is connected to the local node on neither port.
    fn is_disconnected_holder(&self, node: NodeId) -> bool {
        !self.mesh_peers.contains(&node)
            && !self.lease_peers.contains(&node)
            && self.view.state.count_held_groups(node) > 0
    }

    /// Whether the follower `node` is a voter that could take over the leadership now.
    fn may_lead(&self, node: NodeId) -> bool {
        // A leader whose own lease port is blocked cannot judge the lease ports of others.
        let has_lease_port = self.is_lease_port_blocked() || self.lease_peers.contains(&node);

        self.view.membership.is_voter(node)
            && self.is_caught_up(node)
            && self.responsive.contains(&node)
            && has_lease_port
    }

    fn leadership_cost(&self, node: NodeId) -> LeadershipCost {
        let state = &self.view.state;
        let member = state.members.get(&node);

        LeadershipCost {
            is_port_blocked: node == self.node && self.is_lease_port_blocked(),
            is_stopping: member.is_some_and(|member| member.stopping),
            is_drained: member.is_some_and(|member| member.drained),
            is_director: member.is_none_or(|member| member.role != Role::Witness),
            held_groups: state.count_held_groups(node),
        }
    }

    /// Whether no member is connected to the local lease port.
    ///
    /// Such a leader receives no renewals, so it cannot choose a successor for any VIP.
    fn is_lease_port_blocked(&self) -> bool {
        self.lease_peers.is_empty()
    }
}

/// The drawbacks of a node as the leader. The fields are compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct LeadershipCost {
    is_port_blocked: bool,
    is_stopping: bool,
    is_drained: bool,
    is_director: bool,
    held_groups: usize,
}

/// Plans the leader's changes to the membership, one at a time.
#[derive(Clone, Debug, Default)]
pub struct Planner {
    /// The start of this leadership, or the last attempt to transfer it.
    leading_since: Option<LeaseInstant>,
    /// Since when each member has been unreachable, by Raft or on the lease port.
    unavailable_since: BTreeMap<NodeId, LeaseInstant>,
    /// The next action, while it waits for its delay.
    pending: Option<PendingAction>,
    /// When to plan again although nothing has changed. `None` if the cluster is stable.
    recheck_at: Option<LeaseInstant>,
    /// When a rejoining member was last seen as a voter. Cleared after [`REJOIN_TIMEOUT`].
    demoted_at: Option<LeaseInstant>,
    /// Since when the quorum has depended on a stopping node. The [`SHUTDOWN_WINDOW`] counts from
    /// then, so that neither a retry nor another choice of the voter prolongs it.
    stop_blocked_since: Option<LeaseInstant>,
}

/// An action that is taken at `due`, provided that it stays necessary until then.
#[derive(Clone, Debug)]
struct PendingAction {
    action: Action,
    due: LeaseInstant,
}

impl Planner {
    /// Returns the action that is due. Call it when the snapshot changes, after an action, and at
    /// the next deadline.
    pub fn poll_action(&mut self, now: LeaseInstant, cluster: &ClusterSnapshot) -> Option<Action> {
        if !cluster.is_leader {
            *self = Self::default();
            return None;
        }

        let leading_since = *self.leading_since.get_or_insert(now);
        self.track_unavailable(now, cluster);
        self.track_demotion(now, cluster);
        self.stop_blocked_since = cluster
            .is_stop_blocked()
            .then(|| self.stop_blocked_since.unwrap_or(now));

        let min_leadership = if cluster.is_lease_port_blocked() {
            MIN_BLOCKED_LEADERSHIP
        } else {
            MIN_LEADERSHIP
        };
        let may_yield = now.since(leading_since) >= min_leadership;

        self.schedule_recheck(now, cluster, may_yield);

        let previous = self.pending.take();
        let action = self.choose_action(now, cluster, may_yield)?;

        let due = match previous {
            Some(pending) if pending.action == action => pending.due,
            _ => now + self.delay_of(&action, now, cluster),
        };
        if !now.reached(due) {
            self.pending = Some(PendingAction { action, due });
            return None;
        }

        if cluster.endangers_leases(&action) {
            let due = now + cluster.action_delay();
            self.pending = Some(PendingAction { action, due });
            return None;
        }

        if matches!(action, Action::TransferLeadership(_)) {
            self.leading_since = Some(now);
        }
        Some(action)
    }

    /// When to call [`Self::poll_action`] if nothing changes. A stable cluster has no deadline.
    pub fn next_deadline(&self) -> Option<LeaseInstant> {
        self.pending
            .as_ref()
            .map(|pending| pending.due)
            .or(self.recheck_at)
    }

    /// How long `action`, which has just become necessary, must wait.
    fn delay_of(&self, action: &Action, now: LeaseInstant, cluster: &ClusterSnapshot) -> Duration {
        let delay = cluster.action_delay();
        match self.stop_blocked_since {
            Some(since) if cluster.shrinks_three_voters(action) => {
                delay.max(now.until(since + SHUTDOWN_WINDOW))
            }
            Some(_) | None => delay,
        }
    }

    /// Keeps the planner polling while the mere passing of time can change its decision.
    fn schedule_recheck(&mut self, now: LeaseInstant, cluster: &ClusterSnapshot, may_yield: bool) {
        // No event announces that an unresponsive follower has left the reachable window.
        let all_responsive = cluster
            .other_members()
            .all(|node| cluster.responsive.contains(&node));
        let is_stable = may_yield
            && all_responsive
            && self.unavailable_since.is_empty()
            && self.demoted_at.is_none();

        self.recheck_at = if is_stable {
            None
        } else {
            Some(now + RECHECK_INTERVAL)
        };
    }

    fn track_unavailable(&mut self, now: LeaseInstant, cluster: &ClusterSnapshot) {
        let is_unavailable = |node: &NodeId| {
            !cluster.reachable.contains_key(node) || !cluster.lease_peers.contains(node)
        };
        let since = |node| self.unavailable_since.get(&node).copied().unwrap_or(now);

        self.unavailable_since = cluster
            .other_members()
            .filter(is_unavailable)
            .map(|node| (node, since(node)))
            .collect();
    }

    fn track_demotion(&mut self, now: LeaseInstant, cluster: &ClusterSnapshot) {
        let is_voter = |node: &NodeId| cluster.view.effective.is_voter(*node);
        if cluster.rejoining().iter().any(is_voter) {
            self.demoted_at = Some(now);
        }

        if let Some(demoted_at) = self.demoted_at
            && now.since(demoted_at) >= REJOIN_TIMEOUT
        {
            self.demoted_at = None;
        }
    }

    /// Returns the most important change that the membership needs.
    ///
    /// `may_yield` is true if this node has led for long enough to hand over to a better leader.
    fn choose_action(
        &self,
        now: LeaseInstant,
        cluster: &ClusterSnapshot,
        may_yield: bool,
    ) -> Option<Action> {
        let ClusterView {
            state, effective, ..
        } = &cluster.view;
        let replicas = effective.members();
        let rejoining = cluster.rejoining();

        if let Some(joined) = state
            .members
            .keys()
            .find(|node| !replicas.contains(node) && !rejoining.contains(node))
        {
            return Some(Action::AddLearner(*joined));
        }

        if let [_, target] = effective.voter_sets.as_slice() {
            // Completes a change that an earlier leader started.
            return Some(Action::ChangeVoters(target.clone()));
        }

        let current = effective.voters();
        // A rejoining voter is demoted in two steps: it first loses its vote.
        if !current.is_disjoint(&rejoining) {
            return state
                .may_change_voters()
                .then(|| Action::ChangeVoters(&current - &rejoining));
        }

        // It is then removed, which also makes the leader forget which entries the node had.
        if let Some(demoted) = effective.learners.intersection(&rejoining).next() {
            return Some(Action::RemoveLearner(*demoted));
        }

        if let Some(target) = self.choose_voters(now, cluster) {
            return cluster.step_towards(target);
        }

        if let Some(removed) = effective
            .learners
            .iter()
            .find(|node| !state.members.contains_key(node))
        {
            return Some(Action::RemoveLearner(*removed));
        }

        if !may_yield {
            return None;
        }
        self.choose_leader(now, cluster)
            .map(Action::TransferLeadership)
    }

    /// Returns the voter that should lead instead of the local node, if there is one.
    fn choose_leader(&self, now: LeaseInstant, cluster: &ClusterSnapshot) -> Option<NodeId> {
        if let Some(better) = cluster.better_leader() {
            return Some(better);
        }

        // A disconnected holder may be renewing its lease through a witness. A witness forwards no
        // proposals, so the holder can release its groups only while that witness leads.
        let unavailable = self.unavailable_for(now, MIN_LEADERSHIP);
        let has_disconnected_holder = unavailable
            .iter()
            .any(|node| cluster.is_disconnected_holder(*node));
        if !has_disconnected_holder {
            return None;
        }

        cluster.available_witness()
    }

    /// Returns the set of voters to move towards, or `None` if the current one should stay.
    fn choose_voters(
        &self,
        now: LeaseInstant,
        cluster: &ClusterSnapshot,
    ) -> Option<BTreeSet<NodeId>> {
        let nodes = Availability {
            ready: cluster.ready_to_vote(),
            failed: self.unavailable_for(now, cluster.replacement_delay()),
            absent: self.unavailable_for(now, ABSENCE_TIMEOUT),
        };

        let state = &cluster.view.state;
        let current = cluster.view.effective.voters();
        if cluster.is_stop_blocked() {
            // A witness that has not stored the announcement may be unable to store the change.
            let mut up_to_date = nodes.ready.clone();
            up_to_date.retain(|node| cluster.reachable.get(node) >= Some(&cluster.last_log_index));

            return voters::restored_with_witness(state, &current, &up_to_date)
                .or_else(|| voters::without_stopping(state, &current, &nodes, cluster.node));
        }

        let next = voters::next(state, &current, &nodes, cluster.node)?;
        let awaits_return = self.demoted_at.is_some();
        if awaits_return && next.len() < current.len() {
            return None;
        }

        Some(next)
    }

    /// The members that have been unavailable for at least `duration`.
    fn unavailable_for(&self, now: LeaseInstant, duration: Duration) -> BTreeSet<NodeId> {
        self.unavailable_since
            .iter()
            .filter(|(_, since)| now.since(**since) >= duration)
            .map(|(node, _)| *node)
            .collect()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use hamesh_state::address::Family;
    use hamesh_state::command::{FencingToken, GateId, GroupDefinition, SessionId};
    use hamesh_state::state::{Grant, Group, Session, State};
    use serde_json::json;
    use std::sync::Arc;

    pub fn at(millis: u64) -> LeaseInstant {
        LeaseInstant::default() + Duration::from_millis(millis)
    }

    pub fn nodes(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    /// A healthy cluster of directors, as seen from its leader, node 1.
    pub fn cluster(size: u64, voters: &[u64]) -> ClusterSnapshot {
        let mut state = State::default();
        for node in (1..=size).map(NodeId) {
            let member = json!({
                "name": node.to_string(), "role": "director", "rack": "a",
                "address": [{ "listen": "10.0.0.1:7112", "advertise": "10.0.0.1:7112" }],
                "key": vec![0; 32], "incarnation": 1, "attempt": 1, "drained": false,
                "rejoining": false,
                "stopping": false,
            });
            let ttl = Duration::from_secs(1);
            let gate = GateId(1);
            let session = Session {
                node,
                incarnation: 1,
                attempt: 1,
                ttl,
                promise: ttl,
                gate,
                fenced: None,
            };
            state
                .members
                .insert(node, serde_json::from_value(member).unwrap());
            state.sessions.insert(SessionId(node.0), session);
        }
        let peers: BTreeSet<NodeId> = (2..=size).map(NodeId).collect();
        let mut view = ClusterView {
            state: Arc::new(state),
            ..ClusterView::default()
        };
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
        let mut planner = Planner::default();
        let mut now = at(0);
        loop {
            if let Some(action) = planner.poll_action(now, cluster) {
                return Some((now, action));
            }
            now = planner.next_deadline()?;
            assert!(
                !now.reached(at(0) + ABSENCE_TIMEOUT * 2),
                "the planner neither acts nor becomes idle"
            );
        }
    }

    #[test]
    fn ready_learners_are_promoted_and_a_stable_cluster_is_idle() {
        assert_eq!(
            first_action(&cluster(3, &[1])),
            Some((at(250), Action::ChangeVoters(nodes(&[1, 2, 3]))))
        );
        assert_eq!(first_action(&cluster(3, &[1, 2, 3])), None);
    }

    #[test]
    fn failed_voter_is_replaced_only_once_a_quorum_has_stored_the_log() {
        let mut cluster = cluster(4, &[1, 2, 3]);
        cluster.reachable.remove(&NodeId(3));
        cluster.mesh_peers.remove(&NodeId(3));
        cluster.last_log_index = 1;
        cluster.reachable.insert(NodeId(4), 1);

        let mut planner = Planner::default();
        for millis in [0, 6000, 7000, 8000] {
            assert_eq!(planner.poll_action(at(millis), &cluster), None);
        }

        cluster.reachable.insert(NodeId(2), 1);
        let replacement = Action::ChangeVoters(nodes(&[1, 2, 4]));
        assert_eq!(planner.poll_action(at(9000), &cluster), Some(replacement));
    }

    #[test]
    fn learner_that_misses_heartbeats_is_not_promoted() {
        let mut cluster = cluster(3, &[1]);
        cluster.responsive.remove(&NodeId(3));

        let mut planner = Planner::default();
        assert_eq!(planner.poll_action(at(0), &cluster), None);
        assert_eq!(planner.poll_action(at(1000), &cluster), None);
    }

    fn set_rejoining(cluster: &mut ClusterSnapshot, node: u64, rejoining: bool) {
        Arc::make_mut(&mut cluster.view.state)
            .members
            .get_mut(&NodeId(node))
            .unwrap()
            .rejoining = rejoining;
    }

    pub fn announce_stop(cluster: &mut ClusterSnapshot, node: u64) {
        let state = Arc::make_mut(&mut cluster.view.state);
        state.members.get_mut(&NodeId(node)).unwrap().stopping = true;
        state.sessions.remove(&SessionId(node));
    }

    pub fn disconnect(cluster: &mut ClusterSnapshot, node: u64) {
        cluster.reachable.remove(&NodeId(node));
        for peers in [
            &mut cluster.responsive,
            &mut cluster.mesh_peers,
            &mut cluster.lease_peers,
        ] {
            peers.remove(&NodeId(node));
        }
    }

    /// Commits the planner's next action.
    fn follow(
        planner: &mut Planner,
        now: &mut LeaseInstant,
        cluster: &mut ClusterSnapshot,
    ) -> Action {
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

        assert_eq!(
            follow(&mut planner, &mut now, &mut cluster),
            Action::ChangeVoters(nodes(&[1, 2]))
        );
        assert!(!is_demoted(&cluster.view, NodeId(3)));
        assert_eq!(
            follow(&mut planner, &mut now, &mut cluster),
            Action::RemoveLearner(NodeId(3))
        );
        assert!(is_demoted(&cluster.view, NodeId(3)));

        set_rejoining(&mut cluster, 3, false);
        assert_eq!(
            follow(&mut planner, &mut now, &mut cluster),
            Action::AddLearner(NodeId(3))
        );
        cluster.view.effective.index = 9;
        assert_eq!(cluster.ready_to_vote(), nodes(&[1]));
        cluster.reachable.insert(NodeId(3), 9);
        assert_eq!(
            follow(&mut planner, &mut now, &mut cluster),
            Action::ChangeVoters(nodes(&[1, 2, 3]))
        );
    }

    #[test]
    fn voters_shrink_only_if_demoted_node_does_not_return() {
        let mut cluster = cluster(3, &[1, 2, 3]);
        let mut planner = Planner::default();
        let mut now = at(0);
        set_rejoining(&mut cluster, 3, true);
        follow(&mut planner, &mut now, &mut cluster);
        follow(&mut planner, &mut now, &mut cluster);

        assert_eq!(
            follow(&mut planner, &mut now, &mut cluster),
            Action::ChangeVoters(nodes(&[1]))
        );
        assert!(now.since(at(0)) >= REJOIN_TIMEOUT);
    }

    #[test]
    fn voter_with_blocked_lease_port_is_replaced_after_timeout() {
        let cluster = ClusterSnapshot {
            lease_peers: nodes(&[2, 4]),
            ..cluster(4, &[1, 2, 3])
        };
        assert_eq!(
            first_action(&cluster),
            Some((at(5_250), Action::ChangeVoters(nodes(&[1, 2, 4]))))
        );
    }

    #[test]
    fn leader_with_blocked_lease_port_yields_to_responsive_voter() {
        let cluster = ClusterSnapshot {
            lease_peers: nodes(&[]),
            responsive: nodes(&[3]),
            ..cluster(3, &[1, 2, 3])
        };
        assert_eq!(
            first_action(&cluster),
            Some((at(1_250), Action::TransferLeadership(NodeId(3))))
        );
    }

    #[test]
    fn drained_witness_leads_only_for_a_disconnected_holder() {
        let mut cluster = cluster(3, &[1, 2, 3]);
        let state = Arc::make_mut(&mut cluster.view.state);
        let witness = state.members.get_mut(&NodeId(3)).unwrap();
        witness.role = Role::Witness;
        witness.drained = true;

        let grant = Grant {
            sid: SessionId(2),
            token: FencingToken(1),
            since: 1,
            required_index: 1,
            definition: GroupDefinition {
                family: Family::V4,
                vrid: 1,
                addresses: Vec::new(),
                zones: Vec::new(),
            },
        };
        let group = Group {
            holder: Some(grant),
            ..Group::default()
        };
        state.groups.insert("web".into(), Arc::new(group));
        assert_eq!(first_action(&cluster), None);

        disconnect(&mut cluster, 2);
        assert_eq!(
            first_action(&cluster),
            Some((at(5_250), Action::TransferLeadership(NodeId(3))))
        );
    }

    #[test]
    fn stopped_voter_keeps_its_vote_for_ten_minutes() {
        let mut cluster = cluster(3, &[1, 2, 3]);
        announce_stop(&mut cluster, 3);
        assert_eq!(first_action(&cluster), None);
        disconnect(&mut cluster, 3);
        assert_eq!(
            first_action(&cluster),
            Some((at(600_250), Action::ChangeVoters(nodes(&[1]))))
        );
    }

    #[test]
    fn absent_voter_is_demoted_before_the_leadership_moves() {
        let mut cluster = cluster(3, &[1, 2, 3]);
        disconnect(&mut cluster, 3);
        let state = Arc::make_mut(&mut cluster.view.state);
        state.members.get_mut(&NodeId(1)).unwrap().drained = true;
        let nodes_away = Availability {
            ready: nodes(&[1, 2]),
            failed: nodes(&[3]),
            absent: nodes(&[3]),
        };
        let target = voters::next(state, &nodes(&[1, 2, 3]), &nodes_away, NodeId(1)).unwrap();
        assert_eq!(
            cluster.step_towards(target.clone()),
            Some(Action::ChangeVoters(nodes(&[1, 2])))
        );

        cluster.view.effective.voter_sets = vec![nodes(&[1, 2])];
        assert_eq!(
            cluster.step_towards(target),
            Some(Action::TransferLeadership(NodeId(2)))
        );
    }

    #[test]
    fn stop_shrinks_three_voters_after_the_shutdown_window() {
        for (stopping, voters) in [(2, nodes(&[1])), (1, nodes(&[1, 2]))] {
            let mut cluster = cluster(3, &[1, 2, 3]);
            disconnect(&mut cluster, 3);
            announce_stop(&mut cluster, stopping);
            assert_eq!(
                first_action(&cluster),
                Some((at(5000), Action::ChangeVoters(voters)))
            );
        }
    }

    #[test]
    fn last_stop_within_the_window_keeps_three_voters() {
        let mut cluster = cluster(3, &[1, 2, 3]);
        let mut planner = Planner::default();
        disconnect(&mut cluster, 3);
        announce_stop(&mut cluster, 2);
        assert_eq!(planner.poll_action(at(0), &cluster), None);
        assert_eq!(planner.poll_action(at(4999), &cluster), None);

        announce_stop(&mut cluster, 1);
        assert_eq!(planner.poll_action(at(5000), &cluster), None);
        assert_eq!(planner.poll_action(at(20_000), &cluster), None);
    }

    #[test]
    fn failed_shrink_is_retried_without_another_window() {
        let mut cluster = cluster(3, &[1, 2, 3]);
        let mut planner = Planner::default();
        let mut now = at(0);
        disconnect(&mut cluster, 3);
        announce_stop(&mut cluster, 2);

        for due in [5000, 5020] {
            follow(&mut planner, &mut now, &mut cluster.clone());
            assert_eq!(now, at(due));
        }
    }

    #[test]
    fn other_changes_at_a_stop_do_not_wait() {
        let mut joint = cluster(3, &[1, 2, 3]);
        joint.view.effective.voter_sets.push(nodes(&[1]));
        let mut with_learners = cluster(5, &[1, 2, 3]);
        disconnect(&mut with_learners, 3);

        for mut cluster in [cluster(2, &[1]), cluster(3, &[1, 2]), joint, with_learners] {
            announce_stop(&mut cluster, 1);
            assert_eq!(first_action(&cluster).unwrap().0, at(20));
        }
    }

    /// Node 1 has the only vote and stops. Node 2 is away, and node 3 is a running witness.
    pub fn sole_voter_beside_witness() -> ClusterSnapshot {
        let mut cluster = cluster(3, &[1]);
        let state = Arc::make_mut(&mut cluster.view.state);
        state.members.get_mut(&NodeId(3)).unwrap().role = Role::Witness;
        disconnect(&mut cluster, 2);
        announce_stop(&mut cluster, 1);
        cluster
    }

    #[test]
    fn stopping_sole_voter_restores_three_voters_if_the_witness_stores_the_log() {
        let mut cluster = sole_voter_beside_witness();
        assert_eq!(
            first_action(&cluster),
            Some((at(20), Action::ChangeVoters(nodes(&[1, 2, 3]))))
        );

        cluster.last_log_index += 1;
        assert_eq!(Planner::default().choose_voters(at(0), &cluster), None);
    }

    #[test]
    fn sole_voter_hands_over_unless_its_successor_also_stops() {
        let mut pair = cluster(2, &[1]);
        let mut planner = Planner::default();
        let mut now = at(0);
        announce_stop(&mut pair, 1);
        assert_eq!(
            follow(&mut planner, &mut now, &mut pair),
            Action::ChangeVoters(nodes(&[1, 2]))
        );
        assert_eq!(
            follow(&mut planner, &mut now, &mut pair),
            Action::TransferLeadership(NodeId(2))
        );

        announce_stop(&mut pair, 2);
        assert_eq!(
            follow(&mut planner, &mut now, &mut pair),
            Action::ChangeVoters(nodes(&[1]))
        );
    }

    #[test]
    fn spare_gets_the_vote_after_five_seconds_or_two_leases() {
        for (lease_secs, due) in [(1, 5_250), (4, 8_250)] {
            let mut cluster = cluster(4, &[1, 2, 3]);
            for session in Arc::make_mut(&mut cluster.view.state).sessions.values_mut() {
                session.ttl = Duration::from_secs(lease_secs);
            }
            disconnect(&mut cluster, 3);

            assert_eq!(
                first_action(&cluster),
                Some((at(due), Action::ChangeVoters(nodes(&[1, 2, 4]))))
            );
        }
    }

    #[test]
    fn repeated_short_absences_change_no_voter() {
        let healthy = cluster(4, &[1, 2, 3]);
        let mut degraded = healthy.clone();
        disconnect(&mut degraded, 3);

        let mut planner = Planner::default();
        for second in 0..60 {
            let cluster = if second % 5 == 4 { &healthy } else { &degraded };
            assert_eq!(planner.poll_action(at(second * 1000), cluster), None);
        }
    }

    #[test]
    fn replaced_voter_returns_as_a_learner() {
        assert_eq!(first_action(&cluster(4, &[1, 2, 4])), None);
    }
}
