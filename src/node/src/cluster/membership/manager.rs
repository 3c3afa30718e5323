//! Runs the membership planner against Raft.
//!
//! The [`Planner`] decides which members vote and which one leads, without I/O. This module gives
//! it a [`ClusterSnapshot`] after every change, and performs the [`Action`] that it returns. It
//! also hands over this node's vote and leadership when the node stops.

use crate::cluster::handle::ClusterHandle;
use crate::cluster::proposer::Proposer;
use hamesh_director::membership::departure::{Departure, DepartureStep, successor_deadline};
use hamesh_director::membership::planner::{Action, ClusterSnapshot, Planner, REACHABLE_WINDOW};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_kernel::clock::lease_now;
use hamesh_mesh::transport::PeerConnectivity;
use hamesh_raft::{Raft, RaftStatus, ReplicationStatus};
use hamesh_state::ClusterView;
use hamesh_state::command::{Command, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, watch};
use tokio::time::error::Elapsed;
use tokio::time::{sleep, timeout};

/// The time limit for a change of the voters or learners.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit for requesting a leadership transfer, and again for its completion.
const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_millis(500);
/// The minimum time between two planning steps. It batches bursts of log entries,
/// and paces retries.
const MIN_STEP_INTERVAL: Duration = Duration::from_millis(20);

/// Watches the state of Raft and of the connections, and changes Raft's membership.
#[derive(Clone)]
pub struct MembershipManager {
    node: NodeId,
    raft: Raft,
    membership_lock: Arc<Mutex<()>>,
    view: watch::Receiver<ClusterView>,
    status: watch::Receiver<RaftStatus>,
    replication: watch::Receiver<ReplicationStatus>,
    connectivity: watch::Receiver<BTreeMap<NodeId, PeerConnectivity>>,
    /// The members that are connected on the lease port.
    lease_peers: watch::Receiver<BTreeSet<NodeId>>,
}

impl MembershipManager {
    pub fn new(cluster: &ClusterHandle, lease_peers: watch::Receiver<BTreeSet<NodeId>>) -> Self {
        Self {
            node: cluster.node,
            raft: cluster.raft.clone(),
            membership_lock: cluster.membership_lock.clone(),
            view: cluster.raft.view(),
            status: cluster.raft.status(),
            replication: cluster.raft.replication(),
            connectivity: cluster.mesh.connectivity(),
            lease_peers,
        }
    }

    /// Adjusts learners, voters and leadership whenever this node is the leader.
    pub async fn run(mut self) -> ! {
        let mut planner = Planner::default();
        loop {
            let guard = self.membership_lock.clone().lock_owned().await;
            let cluster = self.snapshot();
            let action = planner.poll_action(lease_now(), &cluster);
            if let Some(action) = &action {
                self.execute(action, &cluster).await;
            }
            drop(guard);

            if action.is_none() {
                self.wait_for_change(planner.next_deadline()).await;
            }
            sleep(MIN_STEP_INTERVAL).await;
        }
    }

    /// If this node is the only voter, waits briefly for another director to become ready.
    pub async fn wait_for_successor(&mut self) {
        let stop_requested = lease_now();
        while let Some(deadline) = successor_deadline(stop_requested, lease_now(), &self.snapshot())
        {
            self.wait_for_change(Some(deadline)).await;
        }
    }

    /// Announces the stop of this node, and waits until the quorum no longer depends on it.
    ///
    /// [`Self::run`] must keep running meanwhile, because it performs the changes if
    /// this node leads.
    pub async fn depart(&mut self, proposer: &Proposer) {
        let mut departure = Departure::new(lease_now());
        loop {
            let cluster = self.snapshot();
            match departure.next_step(lease_now(), &cluster) {
                DepartureStep::Announce => self.announce_stop(proposer, &cluster),
                DepartureStep::Wait(deadline) => self.wait_for_change(Some(deadline)).await,
                DepartureStep::Done => {
                    warn_if_quorum_ends(&cluster);
                    return;
                }
            }
        }
    }

    /// Proposes [`Command::AnnounceStop`] once, in the background.
    ///
    /// The command carries the incarnation from the replicated state instead of this process's. It
    /// therefore also works for a process that stops before it has registered.
    fn announce_stop(&self, proposer: &Proposer, cluster: &ClusterSnapshot) {
        let Some(member) = cluster.view.state.members.get(&self.node) else {
            return;
        };

        let command = Command::AnnounceStop {
            node: self.node,
            incarnation: member.incarnation,
        };
        let proposer = proposer.clone();
        let retry_for = Duration::ZERO;
        tokio::spawn(async move {
            if let Err(error) = proposer.propose(command, retry_for).await {
                proposer.log_failure("announce the stop", &error);
            }
        });
    }

    /// Transfers leadership to another voter, if this node is the leader.
    pub async fn resign(&mut self) {
        let cluster = self.snapshot();
        if let Some(action) = cluster.resignation() {
            self.execute(&action, &cluster).await;
        }
    }

    /// Collects the planner's inputs, and marks them as seen for [`Self::wait_for_change`].
    fn snapshot(&mut self) -> ClusterSnapshot {
        // Read the status first, so that the view contains all that a new leader has applied.
        let is_leader = self.status.borrow_and_update().leading.is_some();
        let view = self.view.borrow_and_update().clone();

        let ReplicationStatus {
            last_log_index,
            matched: mut reachable,
            responsive,
            ..
        } = self.replication.borrow_and_update().clone();
        reachable.retain(|node, _| self.raft.responded_within(*node, REACHABLE_WINDOW));

        let lease_peers = self.lease_peers.borrow_and_update().clone();
        let mesh_peers = PeerConnectivity::connected_peers(&self.connectivity.borrow_and_update());

        ClusterSnapshot {
            node: self.node,
            view,
            is_leader,
            last_log_index,
            reachable,
            responsive,
            mesh_peers,
            lease_peers,
        }
    }

    /// Waits until an input of [`Self::snapshot`] changes, or `deadline` is reached.
    async fn wait_for_change(&mut self, deadline: Option<LeaseInstant>) {
        let delay = deadline.map_or(Duration::MAX, |deadline| lease_now().until(deadline));
        tokio::select! {
            Ok(()) = self.view.changed() => {}
            Ok(()) = self.status.changed() => {}
            Ok(()) = self.replication.changed() => {}
            Ok(()) = self.connectivity.changed() => {}
            Ok(()) = self.lease_peers.changed() => {}
            () = sleep(delay) => {}
        }
    }

    /// Performs and logs `action`. A failure is only logged.
    async fn execute(&self, action: &Action, cluster: &ClusterSnapshot) {
        let state = &cluster.view.state;
        let name = |node: &NodeId| {
            if state.was_removed(*node) {
                "a removed node".to_owned()
            } else {
                state.node_name(*node)
            }
        };
        let (change, nodes) = match action {
            Action::AddLearner(node) => ("add-learner", name(node)),
            Action::RemoveLearner(node) => ("remove-learner", name(node)),
            Action::ChangeVoters(voters) => {
                let names: Vec<_> = voters.iter().map(name).collect();
                ("set-voters", names.join(","))
            }
            Action::TransferLeadership(node) => ("transfer-leadership", name(node)),
        };

        tracing::info!(%change, %nodes, "changing Raft membership");
        if let Err(error) = self.try_execute(action, cluster).await {
            let error = if error.is::<Elapsed>() {
                "timed out".into()
            } else {
                error
            };
            tracing::warn!(%change, %nodes, %error, "Raft membership change failed");
        }
    }

    async fn try_execute(
        &self,
        action: &Action,
        cluster: &ClusterSnapshot,
    ) -> Result<(), Box<dyn Error>> {
        let raft = &self.raft;
        let expected = &cluster.view.effective;

        match action {
            Action::AddLearner(node) => {
                timeout(CHANGE_TIMEOUT, raft.add_learner(*node)).await??;
            }
            Action::RemoveLearner(node) => {
                timeout(CHANGE_TIMEOUT, raft.remove_learner(*node, expected)).await??;
            }
            Action::ChangeVoters(voters) => {
                timeout(CHANGE_TIMEOUT, raft.change_voters(voters.clone(), expected)).await??;
            }
            Action::TransferLeadership(node) => {
                timeout(LEADERSHIP_TRANSFER_TIMEOUT, raft.transfer_leadership(*node)).await??;

                let mut status = raft.status();
                let resigned = status.wait_for(|status| status.leading.is_none());
                timeout(LEADERSHIP_TRANSFER_TIMEOUT, resigned).await??;
            }
        }

        Ok(())
    }
}

/// Logs a warning if the remaining members have no quorum without this node.
fn warn_if_quorum_ends(cluster: &ClusterSnapshot) {
    let ClusterView {
        state, effective, ..
    } = &cluster.view;
    let others: BTreeSet<NodeId> = state
        .members
        .keys()
        .copied()
        .filter(|node| *node != cluster.node)
        .collect();

    if effective.is_voter(cluster.node) && !others.is_empty() && !effective.is_quorum(&others) {
        tracing::warn!(
            "cannot transfer the only vote: no other director is ready. Start this node first \
             next time"
        );
    }
}
