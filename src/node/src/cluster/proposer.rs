//! Delivers commands to the Raft leader, and authorises them there.
//!
//! [`Proposer::propose`] sends a command to the leader, and follows redirects. A voting director
//! that receives a command but is not the leader forwards it. The leader checks in
//! [`Proposer::propose_as_leader`] that the sender may issue the command, and then commits it.

use super::authorisation::is_authorised;
use super::formats::{check_raise, supported_levels};
use super::handle::ClusterHandle;
use super::rpc::{self, Forward, ProposalReply, Propose, RpcError};
use super::third_member::{describe_absence, find_affected_peer, require_both_votes};
use hamesh_director::membership::planner::is_demoted;
use hamesh_fencing::grantor::Grantor;
use hamesh_kernel::thread::lock;
use hamesh_mesh::transport::PeerConnectivity;
use hamesh_raft::{Applied, ProposeError};
use hamesh_state::codec::{LEVELS, WIRE};
use hamesh_state::command::{
    Command, GroupName, Handover, Leadership, NodeId, Outcome, Role, SessionId,
};
use hamesh_state::state::State;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// The time limit for one attempt, because a leader that has lost its quorum may never reply.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of local disk write times that are added to [`ATTEMPT_TIMEOUT`].
///
/// A commit can wait for a pending write and then for its own. The third is a margin, because the
/// voters' disks may be slower than the local one.
const WRITES_PER_COMMIT: u32 = 3;
/// The number of successive disk writes between the last commit of one leader and the first commit
/// of the next: two pending writes, three of votes, and the new leader's first entry.
const WRITES_PER_ELECTION: u32 = 6;
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// The time limit for a command of the lease holder. It is short, so that the next attempt reaches
/// a new leader soon.
const HOLDER_PROPOSAL_TIMEOUT: Duration = Duration::from_millis(500);
/// The time limit for a command of the grantor. It can be long enough for a slow disk, because a
/// lost leadership fails the proposal immediately.
const GRANTOR_PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The shortest time between two lines in the default log about the failures of one purpose.
const FAILURE_LOG_INTERVAL: Duration = Duration::from_mins(1);

/// A command from the lease thread.
#[derive(serde::Serialize)]
pub struct QueuedProposal {
    /// For a command of the grantor, the leadership under which it is valid. `None` for a command
    /// of the holder, which is sent to any leader.
    pub leadership: Option<Leadership>,
    pub command: Command,
}

/// A failed proposal. Unless the command was refused, it may still be applied later.
#[derive(Debug, thiserror::Error)]
pub enum ProposalError {
    #[error("{0}")]
    Refused(String),
    #[error("the cluster has no leader")]
    NoLeader,
    #[error("timed out waiting for a quorum")]
    Timeout,
    #[error("{0} is not authorised to propose this command")]
    Unauthorised(String),
    #[error("{0} is still connected at its registered address")]
    StillConnected(String),
    #[error("{0} is still in the Raft membership")]
    NotDemoted(String),
    #[error("{0} must store the join of a third member, but does not follow the Raft log")]
    PeerNotReady(String),
    #[error(transparent)]
    Raft(#[from] ProposeError),
    #[error(transparent)]
    Rpc(#[from] RpcError),
}

/// Limits the log lines about the failed proposals of one purpose.
#[derive(Default)]
struct FailureLog {
    logged_at: Option<Instant>,
    /// The failures since then.
    count: u64,
}

impl FailureLog {
    /// Counts a failure. If a line is due, returns the number of failures since the last line.
    fn record(&mut self, now: Instant) -> Option<u64> {
        self.count += 1;
        if self
            .logged_at
            .is_some_and(|time| now < time + FAILURE_LOG_INTERVAL)
        {
            return None;
        }

        self.logged_at = Some(now);
        Some(std::mem::take(&mut self.count))
    }
}

/// A cloneable handle that proposes commands, whether or not this node is the leader.
#[derive(Clone)]
pub struct Proposer {
    cluster: ClusterHandle,
    grantor: Arc<Mutex<Grantor>>,
    failure_logs: Arc<Mutex<BTreeMap<&'static str, FailureLog>>>,
}

impl Proposer {
    pub fn new(cluster: ClusterHandle, grantor: Arc<Mutex<Grantor>>) -> Self {
        Self {
            cluster,
            grantor,
            failure_logs: Arc::default(),
        }
    }

    /// Logs a failed proposal that the caller repeats or can do without. The default log has one
    /// line per `purpose` and minute, because every attempt fails during an election.
    pub fn log_failure(&self, purpose: &'static str, error: &ProposalError) {
        let mut logs = lock(&self.failure_logs);
        match logs.entry(purpose).or_default().record(Instant::now()) {
            Some(failures) => tracing::info!(%purpose, failures, %error, "proposal failed"),
            None => tracing::debug!(%purpose, %error, "proposal failed"),
        }
    }

    /// Waits until the leader has applied `command`, and retries failed attempts for `retry_for`.
    pub async fn propose(
        &self,
        command: Command,
        retry_for: Duration,
    ) -> Result<Outcome, ProposalError> {
        let deadline = Instant::now() + retry_for;
        let mut last_error = ProposalError::NoLeader;
        let mut redirect = None;
        // Start at a random voter, so that repeated single attempts do not all go to the same one.
        let mut cursor = usize::from(fastrand::u8(..));

        loop {
            // If an idle leader has failed, this starts its replacement.
            self.cluster.raft.wake();

            let leader = self.known_leader();
            let target = redirect
                .take()
                .or(leader)
                .or_else(|| self.next_voter(&mut cursor));
            if let Some(target) = target {
                match self.send(target, command.clone()).await {
                    Ok(
                        ProposalReply::Refused(reason)
                        | ProposalReply::Applied(Outcome::Refused(reason)),
                    ) => {
                        return Err(ProposalError::Refused(reason));
                    }
                    Ok(ProposalReply::Applied(outcome)) => return Ok(outcome),
                    Ok(ProposalReply::NotLeader(leader)) => redirect = leader,
                    Err(error @ ProposalError::Rpc(RpcError::Call(_))) => {
                        // Another director may still reach the leader.
                        redirect = self.next_voter(&mut cursor);
                        last_error = error;
                    }
                    Err(error) => last_error = error,
                }

                if redirect == Some(target) {
                    redirect = None;
                }
            }

            if Instant::now() >= deadline {
                return Err(last_error);
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// The last known leader, unless this node's log is unusable. Such a node receives no Raft
    /// heartbeats, so its last known leader may be long gone.
    fn known_leader(&self) -> Option<NodeId> {
        let leader = self.cluster.raft.status().borrow().leader;
        if self.cluster.mesh.log().fault.is_some() {
            return None;
        }

        leader
    }

    /// Returns the next of the other voters in round-robin order, and advances `cursor`.
    ///
    /// A node with an empty or outdated log does not know the voters, and tries
    /// all connected peers.
    fn next_voter(&self, cursor: &mut usize) -> Option<NodeId> {
        let mut voters = self.cluster.raft.view().borrow().effective.voters();
        if voters.is_empty() || self.cluster.mesh.log().fault.is_some() {
            voters = PeerConnectivity::connected_peers(&self.cluster.mesh.connectivity().borrow());
        }
        voters.remove(&self.cluster.node);

        *cursor += 1;
        let index = cursor.checked_rem(voters.len())?;
        voters.iter().nth(index).copied()
    }

    /// Makes one attempt to propose `command` on `target`, which may be this node.
    async fn send(&self, target: NodeId, command: Command) -> Result<ProposalReply, ProposalError> {
        if target == self.cluster.node {
            return self.propose_as_leader(self.cluster.node, command).await;
        }

        let limit = self.attempt_timeout();
        Ok(rpc::call(&self.cluster.mesh, target, Propose(command), limit).await?)
    }

    /// How long slow disks can delay a command while the leader changes.
    pub fn election_disk_time(&self) -> Duration {
        self.write_time() * WRITES_PER_ELECTION
    }

    /// The time limit for one attempt.
    fn attempt_timeout(&self) -> Duration {
        ATTEMPT_TIMEOUT + self.write_time() * WRITES_PER_COMMIT
    }

    /// The duration of a write to the local disk, as an estimate for the voters' disks.
    ///
    /// Zero if the local disk has failed, because it then gives no estimate.
    fn write_time(&self) -> Duration {
        let disk = self.cluster.raft.disk_health();
        if disk.fault.is_some() {
            return Duration::ZERO;
        }

        disk.write_time
    }
}

/// Submitting the commands of the lease thread.
impl Proposer {
    /// Submits the lease thread's commands until the queue is closed.
    ///
    /// Failures are only logged, because that thread repeats its commands.
    pub async fn serve_queue(self, queue: mpsc::UnboundedReceiver<QueuedProposal>) {
        submit_without_duplicates(queue, |proposal| self.clone().submit(proposal)).await;
    }

    async fn submit(self, queued: QueuedProposal) {
        let QueuedProposal {
            leadership,
            command,
        } = queued;
        let result = if let Some(leadership) = leadership {
            self.log_grantor_command(&command);
            let proposal = self.cluster.raft.propose_under(leadership, command.clone());
            let outcome = async { Ok(proposal.await?.outcome) };
            timeout(GRANTOR_PROPOSAL_TIMEOUT, outcome).await
        } else {
            tracing::trace!(?command, "proposing");
            let outcome = self.propose(command.clone(), HOLDER_PROPOSAL_TIMEOUT);
            timeout(HOLDER_PROPOSAL_TIMEOUT, outcome).await
        };

        if let Err(error) = result.unwrap_or(Err(ProposalError::Timeout)) {
            tracing::debug!(?command, "command of the lease thread failed");
            let purpose = if leadership.is_some() {
                "grant or end leases"
            } else {
                "request or release leases"
            };
            self.log_failure(purpose, &error);
        }
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "other commands do not move a VIP"
    )]
    fn log_grantor_command(&self, command: &Command) {
        let state = self.cluster.state();
        let owner = |sid: &SessionId| state.session_owner(*sid);
        let list = |grants: &[(GroupName, SessionId)]| {
            let pairs: Vec<_> = grants
                .iter()
                .map(|(group, sid)| format!("{group}:{}", owner(sid)))
                .collect();
            pairs.join(",")
        };

        match command {
            Command::Fence { sid, cause } => {
                tracing::info!(node = %owner(sid), %cause, "fencing session");
            }
            Command::Expire { sid, grants, .. } => {
                tracing::info!(node = %owner(sid), successors = %list(grants), "expiring session");
            }
            Command::PrepareTransfer { sid, successors } => {
                let successors: Vec<_> = successors
                    .iter()
                    .map(|Handover { group, to, cause }| format!("{group}:{} ({cause})", owner(to)))
                    .collect();
                tracing::info!(
                    node = %owner(sid),
                    successors = %successors.join(","),
                    "preparing transfer"
                );
            }
            Command::Grant { grants } => tracing::info!(holders = %list(grants), "granting leases"),
            _ => tracing::debug!(?command, "proposing as leader"),
        }
    }
}

/// Receiving proposals, and authorising them on the leader.
impl Proposer {
    /// Handles a proposal from the member `origin`.
    ///
    /// A voting director that is not the leader forwards the proposal, because `origin` may have no
    /// connection to the leader. Any other follower only names the leader.
    pub(super) async fn propose_or_forward(
        &self,
        origin: NodeId,
        command: Command,
    ) -> Result<ProposalReply, ProposalError> {
        let reply = self.propose_as_leader(origin, command.clone()).await?;

        let view = self.cluster.raft.view().borrow().clone();
        let may_forward = view.membership.is_voter(self.cluster.node)
            && view.state.has_role(self.cluster.node, Role::Director);
        if let ProposalReply::NotLeader(Some(leader)) = reply
            && leader != origin
            && may_forward
        {
            let request = Forward { origin, command };
            let limit = self.attempt_timeout();
            return match rpc::call(&self.cluster.mesh, leader, request, limit).await {
                Err(error @ RpcError::Remote(_)) => Err(error.into()),
                // The leader did not answer, so let `origin` try to reach it.
                Err(_) => Ok(reply),
                Ok(forwarded) => Ok(forwarded),
            };
        }

        Ok(reply)
    }

    /// Authorises `command`, names the successors for the leases that it releases, and commits it.
    pub(super) async fn propose_as_leader(
        &self,
        origin: NodeId,
        command: Command,
    ) -> Result<ProposalReply, ProposalError> {
        tracing::trace!(%origin, ?command, "proposal received");
        let status = self.cluster.raft.status().borrow().clone();
        let Some(leadership) = status.leading else {
            return Ok(ProposalReply::NotLeader(
                status.leader.filter(|leader| *leader != self.cluster.node),
            ));
        };

        let view = self.cluster.raft.view().borrow().clone();
        let state = view.state.clone();
        if !is_authorised(&view, self.cluster.node, origin, &command) {
            let error = ProposalError::Unauthorised(state.node_name(origin));
            // Any other sender retries, because this node may not have applied its join or its
            // grant yet.
            return if state.has_role(origin, Role::Witness) {
                Ok(ProposalReply::Refused(error.to_string()))
            } else {
                Err(error)
            };
        }
        if self.evicts_connected_member(&state, &command) {
            return Err(ProposalError::StillConnected(state.node_name(origin)));
        }
        if let Some(reason) = self.find_refusal(&state, origin, &command) {
            return Ok(ProposalReply::Refused(reason));
        }

        let _both_votes = match find_affected_peer(&state, self.cluster.node, &command) {
            Some(peer) => {
                let votes = require_both_votes(&self.cluster, peer).await;
                Some(votes.ok_or_else(|| ProposalError::PeerNotReady(state.node_name(peer)))?)
            }
            None => None,
        };

        let command = lock(&self.grantor).assign_next_holders(command);
        let proposal = self.cluster.raft.propose_under(leadership, command);
        let Ok(result) = timeout(self.attempt_timeout(), proposal).await else {
            return Err(ProposalError::Timeout);
        };

        match result {
            // A rejoining node replaces its log when it receives this outcome. That is safe only if
            // the node had left the Raft membership before the entry was proposed.
            Ok(Applied {
                outcome: Outcome::Rejoining(..),
                ..
            }) if !is_demoted(&view, origin) => {
                Err(ProposalError::NotDemoted(state.node_name(origin)))
            }
            Ok(applied) => Ok(ProposalReply::Applied(applied.outcome)),
            Err(ProposeError::NotLeader(leader)) => Ok(ProposalReply::NotLeader(leader)),
            Err(error @ ProposeError::NeedsNewerFormat(_)) => {
                Ok(ProposalReply::Refused(error.to_string()))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the reason to refuse `command`, if it conflicts with the members that are running.
    fn find_refusal(&self, state: &State, origin: NodeId, command: &Command) -> Option<String> {
        // A stopping follower may remove itself, although it is running. The state still refuses
        // that while the node has a session.
        let is_leaving = origin != self.cluster.node
            && matches!(*command, Command::Remove { node } if node == origin);
        if let Command::Remove { node } = *command
            && let Some(member) = state.members.get(&node)
            && self.is_running(node)
            && !is_leaving
        {
            return Some(format!(
                "{} is running; drain and stop it before removing it",
                member.name
            ));
        }

        if let Command::Join { member, .. } = command
            && let Some(previous) = state.member_named(&member.name)
            && state.members[&previous].key != member.key
            && self.is_running(previous)
        {
            return Some(format!("{} is still running", member.name));
        }

        if let Some(peer) = find_affected_peer(state, self.cluster.node, command)
            && !self.is_running(peer)
        {
            return Some(describe_absence(&state.node_name(peer)));
        }

        if let Command::RaiseFormatLevel(level) = *command {
            let supported = supported_levels(
                self.cluster.node,
                &self.cluster.mesh.connectivity().borrow(),
            );
            if let Err(error) = check_raise(state, &supported, level) {
                return Some(error.to_string());
            }
        }

        None
    }

    /// Whether `command` would change the address of a member that is still running
    /// as another process.
    ///
    /// This detects a clone of a member. The leader must check it, because a voter that cannot
    /// reach the original may accept the clone and forward its registration.
    fn evicts_connected_member(&self, state: &State, command: &Command) -> bool {
        let (Command::Register {
            node,
            incarnation,
            address,
            ..
        }
        | Command::Rejoin {
            node,
            incarnation,
            address,
        }) = command
        else {
            return false;
        };
        let Some(running) = self.running_incarnation(*node) else {
            return false;
        };
        let Some(member) = state.members.get(node) else {
            return false;
        };

        running != *incarnation && member.address != *address
    }

    /// The incarnation of `node`, if it is this node or this node has a connection to it.
    fn running_incarnation(&self, node: NodeId) -> Option<u64> {
        if node == self.cluster.node {
            return Some(self.cluster.incarnation);
        }

        let connectivity = self.cluster.mesh.connectivity();
        let connection = connectivity.borrow().get(&node)?.outgoing?;
        Some(connection.incarnation)
    }

    /// Whether `node` is this node or is connected to it.
    pub fn is_running(&self, node: NodeId) -> bool {
        node == self.cluster.node
            || self
                .cluster
                .mesh
                .connectivity()
                .borrow()
                .get(&node)
                .is_some_and(|peer| peer.is_up())
    }
}

/// Spawns `submit` for each proposal in `queue`, unless an equal proposal is still in flight.
///
/// The lease thread repeats its commands. With a slow disk, the repetitions for hundreds of groups
/// would slow it further.
async fn submit_without_duplicates<F: Future<Output = ()> + Send + 'static>(
    mut queue: mpsc::UnboundedReceiver<QueuedProposal>,
    submit: impl Fn(QueuedProposal) -> F,
) {
    let mut in_flight = BTreeSet::new();
    let mut tasks = JoinSet::new();

    while let Some(proposal) = queue.recv().await {
        while let Some(Ok(finished)) = tasks.try_join_next() {
            in_flight.remove(&finished);
        }

        let key = WIRE.encode(LEVELS.newest, &proposal);
        let is_new = in_flight.insert(key.clone());
        if is_new {
            let submission = submit(proposal);
            tasks.spawn(async move {
                submission.await;
                key
            });
        }
    }

    tasks.detach_all();
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_state::cause::FenceCause;
    use tokio::sync::oneshot;

    #[test]
    fn repeated_failures_are_counted_in_the_next_log_line() {
        let start = Instant::now();
        let mut log = FailureLog::default();

        assert_eq!(log.record(start), Some(1));
        assert_eq!(log.record(start + RETRY_INTERVAL), None);
        assert_eq!(log.record(start + FAILURE_LOG_INTERVAL), Some(2));
    }

    #[tokio::test]
    async fn duplicate_proposal_is_dropped_until_the_first_completes() {
        let (queue, proposals) = mpsc::unbounded_channel();
        let (started, mut submissions) = mpsc::unbounded_channel();
        tokio::spawn(submit_without_duplicates(proposals, move |_| {
            let (complete_on_drop, completed) = oneshot::channel::<()>();
            started.send(complete_on_drop).unwrap();
            async { drop(completed.await) }
        }));
        let mut submit = async |term: Option<u64>, sid| {
            let leadership = term.map(|term| Leadership {
                term,
                node: NodeId(1),
            });
            queue
                .send(QueuedProposal {
                    leadership,
                    command: Command::Fence {
                        sid: SessionId(sid),
                        cause: FenceCause::Idle,
                    },
                })
                .unwrap();
            tokio::task::yield_now().await;
            submissions.try_recv().ok()
        };
        let first = submit(Some(1), 4).await;
        assert!(first.is_some() && submit(Some(1), 4).await.is_none());
        for (term, sid) in [(Some(1), 5), (Some(2), 4), (None, 4)] {
            assert!(submit(term, sid).await.is_some());
        }
        drop(first);
        assert!(submit(Some(1), 4).await.is_some());
    }
}
