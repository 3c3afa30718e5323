//! The handle through which the daemon runs its Raft node.

use crate::adapter::{
    LogNotifier, LogStore, OpenRaft, Proposal, StateMachine, TypeConfig, to_openraft,
};
use crate::config::openraft_config;
use crate::election::Election;
use crate::error::{
    BootstrapError, MembershipChangeError, ProposeError, ServeError, StartError, Stopped,
    TakeoverError, change_error, fatal_cause, write_error,
};
use crate::log_guard::LogGuard;
use crate::observer::LogObserver;
use crate::rpc::{self, ClientFactory, MAX_COMMAND, RaftTransport, Unreachable};
use crate::status::{RaftStatus, ReplicationStatus, StatusWatches};
use crate::store::{Store, wait_for_flush};
use futures_util::future::BoxFuture;
use hamesh_state::ClusterView;
use hamesh_state::Timing;
use hamesh_state::codec::{FormatLevel, LOG};
use hamesh_state::command::{ClusterEpoch, Command, Leadership, NodeId, Outcome};
use hamesh_state::disk::DiskHealth;
use hamesh_state::entry::{Snapshot, Vote};
use hamesh_state::log_status::LogFault;
use hamesh_state::membership::Membership;
use openraft::error::RaftError;
use openraft::impls::ProgressResponder;
use openraft::raft::{ClientWriteResponse, ClientWriteResult};
use openraft::{ChangeMembers, EmptyNode, Precondition};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// How long to wait for openraft to shut down before closing the store anyway.
///
/// openraft cannot shut down while it waits for a failed disk. Closing the store ends that wait.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// The leader in the first snapshot of a takeover. No member has this ID.
///
/// openraft installs a snapshot only as a follower, so it must not name the node itself.
const NO_LEADER: NodeId = NodeId(0);

/// A proposal that was committed and applied on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The log index.
    pub index: u64,
    /// The result of the command.
    pub outcome: Outcome,
}

impl Applied {
    fn from_response(response: ClientWriteResponse<TypeConfig>) -> Self {
        Self {
            index: response.log_id.index,
            outcome: response.data,
        }
    }
}

/// The fate of the nodes that lose their vote in a membership change.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FormerVoters {
    BecomeLearners,
    Leave,
}

/// A cloneable handle to the local Raft node.
#[derive(Clone)]
pub struct Raft {
    me: NodeId,
    inner: OpenRaft,
    notifier: Arc<LogNotifier>,
    watches: StatusWatches,
    election: Arc<Election>,
    clients: ClientFactory,
    /// Passes calls of [`Self::wake`] to Raft's runtime.
    wake_calls: Arc<Notify>,
    /// The tasks of [`spawn_timers`], which are aborted when the last handle is dropped.
    _timers: Arc<JoinSet<()>>,
    guard: LogGuard,
    store: Store,
    runtime: Handle,
}

// Futures that involve openraft are boxed. An `async fn` would be compiled again in every crate
// that awaits it.
impl Raft {
    /// Starts the node from the contents of `store`, and reports them to `observer` before
    /// returning.
    ///
    /// With an empty store, the node waits for [`Self::bootstrap`] or for a leader to contact it.
    pub fn start(
        me: NodeId,
        store: Store,
        timing: Timing,
        transport: Arc<dyn RaftTransport>,
        observer: Arc<dyn LogObserver>,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async move {
            if !timing.is_ordered() {
                return Err(StartError::Timing(format!(
                    "the timeouts must increase: {timing:?}"
                )));
            }

            let config =
                openraft_config(&timing).map_err(|error| StartError::Timing(error.to_string()))?;

            let notifier = Arc::new(LogNotifier::new(observer, store.status()));
            let machine = StateMachine::restore(store.clone(), notifier.clone());
            let log = LogStore {
                store: store.clone(),
                notifier: notifier.clone(),
            };

            let election = Arc::new(Election::new(me, timing, store.clone(), notifier.views()));
            let clients = ClientFactory {
                transport,
                election: election.clone(),
            };
            let inner = OpenRaft::new(me.0, Arc::new(config), clients.clone(), log, machine)
                .await
                .map_err(|fatal| StartError::Raft(fatal_cause(&fatal)))?;

            let watches = StatusWatches::spawn(&inner, election.clone());
            let wake_calls = Arc::new(Notify::new());
            let timers = spawn_timers(&inner, clients.clone(), wake_calls.clone());
            let runtime = Handle::current();
            let guard = LogGuard::new(store.clone(), notifier.clone());

            Ok(Self {
                me,
                inner,
                notifier,
                watches,
                election,
                clients,
                wake_calls,
                _timers: Arc::new(timers),
                guard,
                store,
                runtime,
            })
        })
    }

    /// Returns the ID of this node.
    pub fn me(&self) -> NodeId {
        self.me
    }

    /// Creates a Raft group with this node as its only voter. Fails unless the store is empty.
    pub fn bootstrap(&self) -> BoxFuture<'_, Result<(), BootstrapError>> {
        Box::pin(async {
            let members = BTreeMap::from([(self.me.0, EmptyNode::new())]);
            self.inner
                .initialize(members)
                .await
                .map_err(|error| match error {
                    RaftError::APIError(_) => BootstrapError::AlreadyBootstrapped,
                    RaftError::Fatal(fatal) => BootstrapError::Stopped(fatal.into()),
                })
        })
    }

    /// Shuts the node down and closes the store, without transferring leadership.
    pub fn stop(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.shut_down_openraft().await;
            self.store.close().await;
        })
    }

    async fn shut_down_openraft(&self) {
        if let Ok(Err(error)) = timeout(SHUTDOWN_TIMEOUT, self.inner.shutdown()).await {
            tracing::error!(%error, "Raft shutdown failed");
        }
    }
}

/// Proposals.
impl Raft {
    /// Proposes `command` and waits until it is applied on this node, which must be the leader.
    ///
    /// Without a quorum, or while the log of a takeover is not stored, this can wait indefinitely,
    /// so callers need a timeout. A cancelled proposal may still commit.
    pub async fn propose(&self, command: Command) -> Result<Applied, ProposeError> {
        self.write(command, None).await
    }

    /// Like [`Self::propose`], but fails with [`ProposeError::NotLeader`] if `leadership` has
    /// ended.
    pub async fn propose_under(
        &self,
        leadership: Leadership,
        command: Command,
    ) -> Result<Applied, ProposeError> {
        self.write(command, Some(leadership)).await
    }

    /// Proposes `command`. If `leadership` is given, the proposal is only valid under it.
    fn write(
        &self,
        command: Command,
        leadership: Option<Leadership>,
    ) -> BoxFuture<'_, Result<Applied, ProposeError>> {
        Box::pin(async move {
            let command = self.at_cluster_level(&command)?;
            self.prepare_write()?;
            let origin = self.store.log_origin();

            let (responder, response) =
                ProgressResponder::<TypeConfig, ClientWriteResult<TypeConfig>>::complete_only();
            let mut request = self
                .inner
                .write(Proposal(Arc::new(command)))
                .responder(responder);
            if let Some(leadership) = leadership {
                request = request.with_leader(to_openraft::leader_id(leadership));
            }
            request.await.map_err(Stopped::from)?;

            let response = response
                .await
                .map_err(|_| Stopped("shut down during a proposal".into()))?;
            let written = response.map_err(write_error)?;

            // A takeover commits in memory, and its log may lack the last entries of the old one.
            self.store.wait_until_stored().await;
            if self.store.log_origin() != origin {
                return Err(ProposeError::LeadershipLost);
            }

            Ok(Applied::from_response(written))
        })
    }

    /// Waits until this node has applied the entry at `index`, and would apply it again at its next
    /// start, even without a leader.
    ///
    /// This can wait indefinitely, so callers need a timeout.
    ///
    /// # Errors
    /// The log is unusable, the disk has failed, or the store is closed.
    pub async fn store_commit_index(&self, index: u64) -> io::Result<()> {
        if let Some(fault) = self.store.status().fault() {
            return Err(io::Error::other(fault.to_string()));
        }
        if let Some(fault) = self.disk_health().fault {
            return Err(io::Error::other(fault));
        }

        // openraft passes the commit index to the store before it applies the entries.
        self.view()
            .wait_for(|view| view.applied >= index)
            .await
            .map(drop)
            .map_err(io::Error::other)?;
        wait_for_flush(|done| self.store.flush(done)).await
    }

    /// Returns `command` with the fields reset that the cluster's format level lacks, so that older
    /// and newer builds apply the same command.
    fn at_cluster_level(&self, command: &Command) -> Result<Command, ProposeError> {
        let level = self.view().borrow().state.format_level();
        let bytes = LOG.encode(level, command);
        if bytes.len() > MAX_COMMAND {
            return Err(ProposeError::TooLong(bytes.len()));
        }

        LOG.decode(&bytes, MAX_COMMAND)
            .map_err(|_| ProposeError::NeedsNewerFormat(level))
    }

    /// Wakes an idle leader. Fails if this node is a leader that has lost its quorum.
    ///
    /// An entry appended then could be committed much later, when its proposer no
    /// longer expects it.
    fn prepare_write(&self) -> Result<(), ProposeError> {
        self.election.wake();

        if self.election.has_lost_quorum() {
            Err(ProposeError::NoQuorum)
        } else {
            Ok(())
        }
    }
}

/// RPCs, and faults of the log.
impl Raft {
    /// Handles an RPC that the authenticated node `from` sent with [`RaftTransport::call`].
    pub fn serve(
        &self,
        from: NodeId,
        request: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<u8>, ServeError>> {
        Box::pin(async move {
            rpc::serve(&self.inner, &self.election, &self.guard, from, &request).await
        })
    }

    /// Ends the idle state of the Raft group, because it will probably need a leader soon.
    ///
    /// The leader returns to the full heartbeat rate for a while, or is replaced within an election
    /// timeout if it does not respond. Never blocks, and may be called from any thread.
    pub fn wake(&self) {
        self.wake_calls.notify_one();
    }

    /// Retries RPCs to `node` immediately. Call this when the connection to it is restored.
    pub fn reset_backoff(&self, node: NodeId) {
        let raft = self.inner.clone();
        // This fails only if Raft has stopped, and then there is nothing to retry.
        self.runtime
            .spawn(async move { raft.trigger().reset_backoff([node.0]).await.is_ok() });
    }

    /// Stops voting, campaigning and accepting entries, and marks the log as unusable. Does not
    /// wait for the disk.
    ///
    /// A follower also does this by itself if the leader's requests reveal a fault.
    /// [`Self::view`] shows the result.
    pub fn abandon_log(&self, fault: LogFault) {
        self.guard.abandon_log(fault);
    }
}

/// The two ways to a new log.
impl Raft {
    /// Continues the latest state of the log in `epoch`, in a new log with this node as the only
    /// voter. Does not wait for the disk, and makes an unusable log usable.
    ///
    /// The new log is [unstored](hamesh_state::LogStatus::Unstored) until [`Self::store_new_log`]
    /// returns. The caller must first disconnect from all members, and make sure that no other node
    /// still serves.
    pub fn take_over(&self, epoch: ClusterEpoch) -> BoxFuture<'_, Result<(), TakeoverError>> {
        Box::pin(async move {
            self.store.defer_flushes();
            self.guard.publish_status();

            // openraft rejects the snapshot if this node has meanwhile begun an election.
            while self.store.log_origin() != Some(epoch.log_origin()) {
                self.install_first_snapshot(epoch).await?;
            }
            self.guard.publish_status();

            let repeat_pre_vote = false;
            let election = self.inner.trigger().elect(repeat_pre_vote).await;
            Ok(election.map_err(Stopped::from)?)
        })
    }

    /// Installs the first snapshot of `epoch`, as if a leader had sent it.
    async fn install_first_snapshot(&self, epoch: ClusterEpoch) -> Result<(), TakeoverError> {
        let (last_index, state) = self.store.latest_state();
        if epoch.first_token <= last_index {
            return Err(TakeoverError::StaleEpoch);
        }
        let state = state.continued(epoch).ok_or(TakeoverError::NoCluster)?;

        let snapshot = self
            .store
            .first_snapshot(state, epoch.first_token, self.me, NO_LEADER);
        let vote = Vote {
            leadership: snapshot.membership.leadership,
            committed: true,
        };
        self.inner
            .install_full_snapshot(to_openraft::vote(vote), to_openraft::snapshot(&snapshot))
            .await
            .map_err(Stopped::from)?;
        Ok(())
    }

    /// Waits until the log of [`Self::take_over`] is on disk, and then makes it intact.
    /// May be cancelled and called again.
    pub async fn store_new_log(&self) {
        self.store.catch_up().await;
        self.guard.publish_status();
    }

    /// Requests the applied state of the member `from`, for [`Self::replace_log`].
    pub fn fetch_snapshot(&self, from: NodeId) -> BoxFuture<'_, Result<Snapshot, Unreachable>> {
        Box::pin(self.clients.fetch_snapshot(from))
    }

    /// Shuts Raft down, and atomically replaces the log with `snapshot`. Waits until that is
    /// durable.
    ///
    /// `snapshot` must include an entry of `leadership` that follows this node's removal from the
    /// membership. The stored vote keeps out earlier leaders, for which it may still be a voter.
    pub fn replace_log(
        &self,
        snapshot: Snapshot,
        leadership: Leadership,
    ) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            self.shut_down_openraft().await;

            let latest = snapshot
                .last
                .map_or(leadership, |last| last.leadership.max(leadership));
            self.store.replace_with_snapshot(snapshot, latest).await
        })
    }
}

/// Changes of the membership and of the leader.
impl Raft {
    /// Adds `node` as a learner. Waits for the commit, but not for the learner to catch up.
    pub fn add_learner(
        &self,
        node: NodeId,
    ) -> BoxFuture<'_, Result<Applied, MembershipChangeError>> {
        Box::pin(async move {
            self.prepare_write()?;

            let wait_for_catch_up = false;
            let written = self
                .inner
                .add_learner(node.0, EmptyNode::new(), wait_for_catch_up)
                .await
                .map_err(change_error)?;

            Ok(Applied::from_response(written))
        })
    }

    /// Replaces the voters through joint consensus and waits for the commit. Former voters become
    /// learners.
    ///
    /// The change continues if the future is dropped. If the leader fails midway, the membership
    /// remains joint, and the next leader completes the change by calling this with the second
    /// voter set.
    ///
    /// # Errors
    /// Fails unless `expected` is the last membership in the log and contains all of `voters`.
    pub async fn change_voters(
        &self,
        voters: BTreeSet<NodeId>,
        expected: &Membership,
    ) -> Result<Applied, MembershipChangeError> {
        let members =
            ChangeMembers::ReplaceAllVoters(voters.into_iter().map(|node| node.0).collect());
        self.change_membership(members, FormerVoters::BecomeLearners, expected)
            .await
    }

    /// Removes the learner `node`, if `expected` is the last membership in the log. Its ID must not
    /// be reused.
    pub async fn remove_learner(
        &self,
        node: NodeId,
        expected: &Membership,
    ) -> Result<Applied, MembershipChangeError> {
        if expected.is_voter(node) {
            return Err(MembershipChangeError::Invalid("the node is a voter"));
        }

        let members = ChangeMembers::RemoveNodes(BTreeSet::from([node.0]));
        self.change_membership(members, FormerVoters::Leave, expected)
            .await
    }

    /// Changes the membership, provided that `expected` is still the last one in the log.
    fn change_membership(
        &self,
        members: ChangeMembers<u64, EmptyNode>,
        former_voters: FormerVoters,
        expected: &Membership,
    ) -> BoxFuture<'static, Result<Applied, MembershipChangeError>> {
        if let Err(error) = self.prepare_write() {
            return Box::pin(std::future::ready(Err(error.into())));
        }

        let last_membership_log_id = to_openraft::membership_log_id(expected);
        let unchanged = Precondition::LastMembershipLogId {
            last_membership_log_id,
        };

        let retain = former_voters == FormerVoters::BecomeLearners;
        let raft = self.inner.clone();
        // Spawned so that cancelling the caller cannot leave the membership joint.
        let change = self.runtime.spawn(async move {
            raft.change_membership_if(members, retain, [unchanged])
                .await
        });

        Box::pin(async move {
            let result = change.await.map_err(|_| {
                let stopped = Stopped("the runtime is shutting down".into());
                MembershipChangeError::Propose(stopped.into())
            })?;
            let written = result.map_err(change_error)?;

            Ok(Applied::from_response(written))
        })
    }

    /// Starts a leadership transfer to the voter `to`. Has no effect unless this node is the
    /// leader.
    ///
    /// Proposals fail until the transfer completes or times out. [`Self::status`] shows the result.
    pub fn transfer_leadership(&self, to: NodeId) -> BoxFuture<'_, Result<(), Stopped>> {
        self.election.wake();
        Box::pin(async move { Ok(self.inner.trigger().transfer_leader(to.0).await?) })
    }
}

/// Status.
impl Raft {
    /// Returns the format level of this node's store. It is above the cluster's while a raise is
    /// not committed.
    pub fn stored_format_level(&self) -> FormatLevel {
        self.store.format_level()
    }

    /// Watches the applied state and the membership.
    pub fn view(&self) -> watch::Receiver<ClusterView> {
        self.notifier.views()
    }

    /// Watches the leader, the term and fatal errors.
    pub fn status(&self) -> watch::Receiver<RaftStatus> {
        self.watches.status.clone()
    }

    /// Watches the progress of the followers.
    pub fn replication(&self) -> watch::Receiver<ReplicationStatus> {
        self.watches.replication.clone()
    }

    /// Whether this node is the leader, and has had contact with the follower `node` within the
    /// last `span`. An idle leader's contact lasts from one heartbeat to the next.
    pub fn responded_within(&self, node: NodeId, span: Duration) -> bool {
        let age = self
            .election
            .read_followers(|followers| followers.contact_age(Instant::now(), node));
        age.flatten().is_some_and(|age| age < span)
    }

    /// The members that have not confirmed the committed entries for several seconds. Empty unless
    /// this node leads.
    pub fn lagging_followers(&self) -> BTreeSet<NodeId> {
        let is_leader = self.watches.status.borrow().leader == Some(self.me);
        if is_leader {
            self.election.lagging_followers()
        } else {
            BTreeSet::new()
        }
    }

    /// Returns the current state of this node's disk.
    pub fn disk_health(&self) -> DiskHealth {
        self.store.disk_health()
    }

    /// Brings [`Self::disk_health`] up to date with two writes, because it ignores a single slow
    /// one. Does not return while the disk hangs or fails.
    pub async fn test_disk(&self) -> io::Result<()> {
        for _ in 0..2 {
            wait_for_flush(|done| self.store.flush(done)).await?;
        }
        Ok(())
    }

    #[cfg(test)]
    pub(crate) fn is_idle(&self) -> bool {
        self.election
            .read_followers(|followers| followers.is_idle())
            == Some(true)
    }

    #[cfg(test)]
    pub(crate) fn leader_lease_end(&self) -> Option<Instant> {
        self.election.lease_end()
    }

    #[cfg(test)]
    pub(crate) fn openraft(&self) -> &OpenRaft {
        &self.inner
    }
}

/// Spawns the heartbeat timer, the task that wakes the group, and the election timer.
fn spawn_timers(raft: &OpenRaft, clients: ClientFactory, wake_calls: Arc<Notify>) -> JoinSet<()> {
    let mut timers = JoinSet::new();

    let election = clients.election.clone();
    let leader = raft.clone();
    timers.spawn(async move { election.run_heartbeats(&leader).await });

    let waker = clients.clone();
    timers.spawn(async move {
        loop {
            tokio::select! {
                () = wake_calls.notified() => waker.election.wake(),
                () = waker.election.wake_due.notified() => waker.request_wake(),
            }
        }
    });

    let raft = raft.clone();
    timers.spawn(async move {
        let request_pre_votes = |voters| clients.request_pre_votes(voters);
        clients.election.run_timer(&raft, request_pre_votes).await;
    });

    timers
}
