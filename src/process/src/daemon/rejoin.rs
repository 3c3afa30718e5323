//! Reacts to refusals by the other members, and takes a node with an unusable log back into the
//! cluster.
//!
//! A member refuses a connection if, for example, this node is a clone, runs from an old copy of
//! its disk, or has the log of another epoch. [`hamesh_node::cluster::refusals`] turns the
//! refusals into a [`Reaction`]. This module stores it in the data directory and restarts the
//! daemon, so that the next process puts it into effect.
//!
//! [`RefusalHandler::check_start`] runs before Raft starts. [`RefusalHandler::watch`] and
//! [`RefusalHandler::enter`] then run side by side, and begin again after each takeover.

use super::data_dir::DataDir;
use super::exit::{Exit, ReplacementLog};
use anyhow::{Result, bail};
use hamesh_config::NodeConfig;
use hamesh_kernel::thread::lock;
use hamesh_mesh::pki::identity::{Identity, Peer, write_record};
use hamesh_mesh::transport::{HandshakeRefusal, LocalLog, Mesh, PeerConnectivity, PeerRefusal};
use hamesh_mesh::wall_now;
use hamesh_node::cluster::history::{EventCode, History, NewEvent, Severity};
use hamesh_node::cluster::power_fencing::record::RecordFiles;
use hamesh_node::cluster::power_fencing::task::PowerHandle;
use hamesh_node::cluster::proposer::{ProposalError, Proposer};
use hamesh_node::cluster::refusals::{LocalNode, Reaction, RefusalJudge, judge_refused};
use hamesh_node::cluster::registration::{
    PROPOSAL_TIMEOUT, advance_epoch, register, register_key, request_demotion,
};
use hamesh_node::failover::Failover;
use hamesh_raft::{Raft, Store};
use hamesh_state::LogFault;
use hamesh_state::command::{ClusterEpoch, Command, NodeId};
use hamesh_state::entry::Snapshot;
use hamesh_state::log_choice::{LogSummary, QuorumGrace, count_supporters};
use hamesh_state::membership::{Membership, VoterSummary};
use hamesh_state::rejoin::{Rejoin, Step, UnusableLog, fault_after_following};
use hamesh_state::state::State;
use std::collections::BTreeMap;
use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until};

/// How long a node with a new address searches for a clone at its previous one.
const CLONE_SEARCH_DURATION: Duration = Duration::from_secs(2);
/// How long the start of Raft waits for a member that is down.
///
/// This is short enough for a crashed holder to resume a lease of the default length.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_millis(250);
/// The time within which every running member tries to connect to an unreachable node.
///
/// It is shorter than VRRP's default master down interval.
pub(super) const DIAL_WAIT: Duration = Duration::from_secs(2);
/// How long a node tries to rejoin before it logs an error. It normally needs about a second.
const REJOIN_WARNING_DELAY: Duration = Duration::from_secs(5);
/// The pause after each attempt to overrule another epoch.
const OVERRULE_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The pause after no connected member has had a recent enough snapshot.
const FETCH_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The time for which one command of a merge is retried, before the states are compared again.
const MERGE_TIMEOUT: Duration = Duration::from_secs(1);

/// The inputs of a reaction that are known only while Raft runs.
#[derive(Clone, Copy, Default)]
struct Situation {
    /// See [`QuorumGrace`].
    had_quorum_recently: bool,
    /// Whether the cluster has a tie-breaker, which may have let a removed director serve in an
    /// epoch of its own.
    has_tie_breaker: bool,
}

/// Judges the members' refusals of this process, and stores the consequences.
#[derive(Clone)]
pub(super) struct RefusalHandler {
    pub identity: Arc<Identity>,
    pub incarnation: u64,
    pub data_dir: DataDir,
    pub store: Store,
    pub mesh: Mesh,
    pub power_files: RecordFiles,
    /// Held while `node.toml` is written.
    pub record_lock: Arc<Mutex<()>>,
    /// The process opens no session before this time.
    pub registers_at: Instant,
}

impl RefusalHandler {
    /// Sets the log that the node presents in handshakes.
    pub(super) fn publish_log(&self, state: &State, membership: &Membership, supporters: u16) {
        let followed = self.identity.record.followed_log().updated(state);
        let status = self.store.status();

        self.mesh.set_log(LocalLog {
            summary: LogSummary {
                supporters,
                ..LogSummary::new(followed, status)
            },
            fault: status.fault(),
            voters: self.summarize_voters(membership),
            last_node: state.last_node(),
        });
    }

    /// Returns the voters for the handshake, or `None` while the log is unusable or they are
    /// changing.
    fn summarize_voters(&self, membership: &Membership) -> Option<VoterSummary> {
        if self.store.status().is_usable() {
            membership.summary()
        } else {
            None
        }
    }
}

/// Watching for refusals, before and while Raft runs.
impl RefusalHandler {
    /// Gives the members time to refuse this process, and dials the node's previous address if
    /// that has changed.
    ///
    /// This must finish before Raft starts. Otherwise a clone of the only voter could grant
    /// itself leases, and so could the nodes that a forced recovery has left behind. Returns
    /// the restart that a refusal requires, if any.
    pub(super) async fn check_start(
        &self,
        node: &NodeConfig,
        members: &BTreeMap<NodeId, Peer>,
    ) -> Result<Option<Exit>> {
        let registered = members
            .get(&self.identity.record.id)
            .into_iter()
            .flat_map(|member| member.address.links());
        let vacated: Vec<_> = registered
            .filter(|link| node.address.listen().all(|listen| listen != link.listen))
            .collect();
        for link in &vacated {
            tracing::info!(
                previous = %link.advertise,
                address = %node.address,
                "address changed; probing the previous address"
            );
        }

        let limit = if vacated.is_empty() {
            FIRST_CONTACT_TIMEOUT
        } else {
            CLONE_SEARCH_DURATION
        };
        let contact = self.mesh.contact_members(&vacated, limit);
        if let Some(reaction) = self.judge_during(contact).await {
            self.mesh.close().await;
            return self.store_reaction(reaction).await.map(Some);
        }
        if !vacated.is_empty() {
            self.check_not_reported_as_clone()?;
        }
        Ok(None)
    }

    /// Judges each refusal that arrives until `contact` completes, and returns the last reaction.
    async fn judge_during(&self, contact: impl Future<Output = ()>) -> Option<Reaction> {
        let mut contact = std::pin::pin!(contact);
        let mut refusals = self.mesh.refused_by();
        let mut refused_peers = self.mesh.refused();
        let mut judge = RefusalJudge::default();
        let mut reaction = None;
        let mut is_finished = false;

        while !is_finished {
            tokio::select! {
                () = &mut contact => is_finished = true,
                Ok(()) = refusals.changed() => {}
                Ok(()) = refused_peers.changed() => {}
            }
            reaction = self
                .current_reaction(&mut judge, &refusals.borrow(), Situation::default())
                .or(reaction);
        }

        reaction
    }

    /// Fails if no member has accepted this process, and one has reported it as a duplicate.
    ///
    /// A director does not react to the report of a witness, because a witness must not be
    /// able to disable it permanently. After a change of address it may still be a clone, so
    /// this start fails.
    fn check_not_reported_as_clone(&self) -> Result<()> {
        let is_accepted = self
            .mesh
            .connectivity()
            .borrow()
            .values()
            .any(|peer| peer.outgoing.is_some());
        if is_accepted {
            return Ok(());
        }

        for refusal in self.mesh.refused_by().borrow().values() {
            if let HandshakeRefusal::Duplicate { .. } = refusal.reason {
                bail!(
                    "a witness reports that {}. Stop one of the two processes",
                    refusal.reason
                );
            }
        }

        Ok(())
    }

    /// Watches the refusals and the state of the log, and returns when one of them
    /// requires a restart.
    ///
    /// Meanwhile, keeps the log that the node presents in handshakes up to date.
    pub(super) async fn watch(
        &self,
        raft: &Raft,
        proposer: &Proposer,
        failover: &Failover,
    ) -> Result<Exit> {
        let mut views = raft.view();
        let mut connectivity = self.mesh.connectivity();
        let mut refusals = self.mesh.refused_by();
        let mut refused_peers = self.mesh.refused();
        let mut judge = RefusalJudge::default();
        let mut grace = QuorumGrace::default();
        let was_usable = views.borrow().log_status.is_usable();

        loop {
            let view = views.borrow().clone();
            if was_usable && let Some(fault) = view.log_status.fault() {
                self.save_fault(fault).await?;
                return Ok(Exit::AbandonLog);
            }

            // A refusal follows the end of its member's connection. In this order, that member
            // therefore never counts as a supporter too.
            let refused_by = refusals.borrow().clone();
            let peers = PeerConnectivity::participating_peers(&connectivity.borrow());

            let node = self.identity.record.id;
            let supporters = count_supporters(&view, node, self.incarnation, &peers);
            self.publish_log(&view.state, &view.effective, supporters);

            grace.update(Instant::now().into(), &view.state, supporters > 0);
            let situation = Situation {
                had_quorum_recently: grace.end().is_some(),
                has_tie_breaker: view.state.tie_breaker.is_some(),
            };
            match self.current_reaction(&mut judge, &refused_by, situation) {
                Some(Reaction::Overrule(rival)) => {
                    self.overrule(rival, proposer).await;
                    sleep(OVERRULE_RETRY_INTERVAL).await;
                    continue;
                }
                Some(reaction) => {
                    if let Some(fault) = self.log_fault_of(&reaction) {
                        failover.abandon_lease(reaction.followed_log());
                        raft.abandon_log(fault);
                    }
                    return self.store_reaction(reaction).await;
                }
                None => {}
            }

            let wake_at = grace.end().map_or_else(Instant::now, Instant::from);
            tokio::select! {
                Ok(()) = views.changed() => {}
                Ok(()) = connectivity.changed() => {}
                Ok(()) = refusals.changed() => {}
                Ok(()) = refused_peers.changed() => {}
                () = sleep_until(wake_at), if grace.end().is_some() => {}
            }
        }
    }

    /// Makes one attempt to move the log to an epoch that supersedes `rival`.
    async fn overrule(&self, rival: ClusterEpoch, proposer: &Proposer) {
        tracing::warn!(
            epoch = rival.counter,
            "a director has begun another epoch; overruling it"
        );

        let latest = self.mesh.log().summary.epoch.later(rival);
        if let Err(error) = advance_epoch(proposer, latest, rival.first_token).await {
            proposer.log_failure("advance the epoch", &error);
        }
    }
}

/// Choosing a reaction, and storing it.
impl RefusalHandler {
    /// Returns the reaction to the refusals by the peers, `refused_by`, and to the current ones by
    /// this node.
    fn current_reaction(
        &self,
        judge: &mut RefusalJudge,
        refused_by: &BTreeMap<NodeId, PeerRefusal>,
        situation: Situation,
    ) -> Option<Reaction> {
        let credentials = self.identity.credentials();
        let local = LocalNode {
            id: self.identity.record.id,
            role: self.identity.record.role,
            key: &credentials.key,
            incarnation: self.incarnation,
            log: self.mesh.log().summary,
            voters: self.summarize_voters(&self.store.latest_membership()),
            had_quorum_recently: situation.had_quorum_recently,
        };

        let reaction = judge.judge(local, refused_by);
        let refused = self.mesh.refused().borrow().clone();
        let reaction = reaction.or_else(|| judge_refused(local, &refused));
        if reaction.is_none() && situation.has_tie_breaker {
            return judge.judge_removed(local, &refused, wall_now());
        }
        reaction
    }

    /// Returns the reason why `reaction` makes the log unusable, or `None` if the log stays in use.
    fn log_fault_of(&self, reaction: &Reaction) -> Option<LogFault> {
        let known = self.store.status().fault();
        match reaction {
            Reaction::Follow(_) => Some(fault_after_following(known)),
            Reaction::Rejoin { .. } => known.or(Some(LogFault::Reverted)),
            Reaction::GiveUpVote => Some(LogFault::Reverted),
            Reaction::Stop(_) | Reaction::Renumber { .. } | Reaction::Overrule(_) => None,
        }
    }

    /// Writes the consequences of `reaction` to the data directory, and returns how to restart.
    ///
    /// Fails with the refusal if the reaction is to stop permanently.
    async fn store_reaction(&self, reaction: Reaction) -> Result<Exit> {
        // The status comes first. A crash must not leave a new incarnation or log origin on a log
        // that still counts as usable.
        let fault = self.log_fault_of(&reaction);
        if let Some(fault) = fault {
            self.save_fault(fault).await?;
        }

        let handler = self.clone();
        spawn_blocking(move || handler.write_reaction(reaction)).await??;

        Ok(if fault.is_some() {
            Exit::AbandonLog
        } else {
            Exit::RestartDaemon
        })
    }

    /// Performs the blocking part of [`Self::store_reaction`].
    fn write_reaction(&self, reaction: Reaction) -> Result<()> {
        match reaction {
            Reaction::Stop(refusal) => return Err(self.data_dir.record_refusal(refusal)),
            Reaction::Follow(log) => {
                tracing::warn!(
                    epoch = log.epoch.counter,
                    "following a director into a newer epoch"
                );
                if let Some(record) = self.power_files.load()? {
                    self.power_files
                        .store_current(Some(record.after_following()))?;
                }

                let _guard = lock(&self.record_lock);
                let record = self.identity.record.following(log.followed());
                write_record(self.data_dir.path(), &record)?;
            }
            Reaction::Rejoin { known } | Reaction::Renumber { known } => {
                tracing::warn!(
                    known,
                    "a member has seen a start that the data directory lacks"
                );
                self.store
                    .save_incarnation(known.max(self.store.incarnation()))?;
            }
            Reaction::GiveUpVote => {
                tracing::warn!(
                    "a director has a change of the voters that the data directory lacks"
                );
            }
            Reaction::Overrule(_) => {}
        }

        Ok(())
    }

    /// Names the log of `state` in `node.toml`, unless a reaction has made it unusable meanwhile.
    /// Blocks on the disk.
    pub(super) fn record_own_log(&self, state: &State) -> Result<()> {
        let _guard = lock(&self.record_lock);
        if !self.store.status().is_usable() {
            return Ok(());
        }

        let record = &self.identity.record;
        let record = record.following(record.followed_log().updated(state));
        Ok(write_record(self.data_dir.path(), &record)?)
    }

    async fn save_fault(&self, fault: LogFault) -> Result<()> {
        let store = self.store.clone();
        Ok(spawn_blocking(move || store.save_fault(fault)).await??)
    }
}

/// Registration and rejoining.
impl RefusalHandler {
    /// Takes this process into the cluster.
    ///
    /// With a usable log, registers the process and never returns. With an unusable log, returns
    /// the one that replaces it.
    pub(super) async fn enter(
        &self,
        raft: &Raft,
        proposer: &Proposer,
        power: &PowerHandle,
        node: &NodeConfig,
        history: &History,
    ) -> ReplacementLog {
        if let Some(fault) = self.store.status().fault() {
            return self.rejoin(fault, raft, proposer, node, history).await;
        }

        // A process opens no session before it is registered.
        sleep_until(self.registers_at).await;
        power.wait_until_cleared().await;

        let id = self.identity.record.id;
        register(raft, proposer, id, self.incarnation, node).await;
        register_key(raft, proposer, id, self.identity.credentials().key.hash()).await;
        pending().await
    }

    /// Returns the replacement for this node's log, which has `fault`.
    ///
    /// The old log stays on disk meanwhile, as the basis for a takeover or a forced recovery.
    async fn rejoin(
        &self,
        fault: LogFault,
        raft: &Raft,
        proposer: &Proposer,
        node: &NodeConfig,
        history: &History,
    ) -> ReplacementLog {
        tracing::warn!(
            reason = %fault,
            "rejoining the cluster; this node neither votes nor serves meanwhile"
        );

        let warning = async {
            sleep(REJOIN_WARNING_DELAY).await;
            tracing::error!(
                "cannot rejoin yet; that needs a quorum and a working disk. See `hamesh status`"
            );
            pending().await
        };
        let replacement = tokio::select! {
            replacement = self.obtain_log(fault, raft, proposer, node) => replacement,
            never = warning => never,
        };

        let message = format!("replaced its log to rejoin the cluster, because {fault}");
        let event = NewEvent::new(
            EventCode::NodeRejoined,
            Severity::Warning,
            &node.name,
            message,
        );

        // Every takeover ends with a superseded log. The other faults concern the operator.
        if fault == LogFault::Superseded {
            history.record(event.internal());
        } else {
            history.record(event);
        }
        replacement
    }

    /// Performs the steps of a [`Rejoin`].
    async fn obtain_log(
        &self,
        fault: LogFault,
        raft: &Raft,
        proposer: &Proposer,
        node: &NodeConfig,
    ) -> ReplacementLog {
        let record = &self.identity.record;
        let (last_index, state) = self.store.latest_state();
        let log = UnusableLog {
            fault,
            epoch: record.current_epoch(&state),
            state,
            last_index,
            membership: self.store.latest_membership(),
        };
        let mut rejoin = Rejoin::new(record.id, record.role, log);

        loop {
            let snapshot = self.fetch_snapshot(raft, rejoin.required_index()).await;
            match rejoin.next_step(&snapshot.state, wall_now()) {
                Step::SetFault(fault) => raft.abandon_log(fault),
                Step::RaiseTokens(command) => {
                    match proposer.propose(command, PROPOSAL_TIMEOUT).await {
                        Ok(_) | Err(ProposalError::Refused(_)) => rejoin.on_tokens_raised(),
                        Err(error) => proposer.log_failure("advance the epoch", &error),
                    }
                }
                Step::RequestDemotion => {
                    let demotion =
                        request_demotion(proposer, record.id, self.incarnation, &node.address);
                    rejoin.on_demoted(demotion.await);
                    self.test_disk(fault).await;
                }
                Step::Merge(commands) => merge(proposer, commands).await,
                Step::ReplaceLog(leadership) => {
                    return ReplacementLog {
                        snapshot,
                        leadership,
                    };
                }
            }
        }
    }

    /// Waits for one write, because the node cannot take over while it stores the replacement.
    async fn test_disk(&self, fault: LogFault) {
        let fault = self.store.status().fault().unwrap_or(fault);
        if let Err(error) = self.save_fault(fault).await {
            tracing::debug!(%error, "cannot test the disk");
        }
    }

    /// Fetches the state of a connected member that has applied the entry at `index`.
    async fn fetch_snapshot(&self, raft: &Raft, index: u64) -> Snapshot {
        let is_recent = |snapshot: &Snapshot| snapshot.last.is_some_and(|last| last.index >= index);

        loop {
            let peers = PeerConnectivity::participating_peers(&self.mesh.connectivity().borrow());
            for peer in peers {
                match raft.fetch_snapshot(peer).await {
                    Ok(snapshot) if is_recent(&snapshot) => return snapshot,
                    Ok(_) => {}
                    Err(error) => tracing::debug!(%peer, %error, "cannot fetch a snapshot"),
                }
            }
            sleep(FETCH_RETRY_INTERVAL).await;
        }
    }
}

/// Makes one attempt to add the changes of this node's log to the cluster's.
async fn merge(proposer: &Proposer, commands: Vec<Command>) {
    tracing::info!(
        count = commands.len(),
        "merging changes that the cluster lacks"
    );

    for command in commands {
        if let Err(error) = proposer.propose(command, MERGE_TIMEOUT).await {
            tracing::warn!(%error, "cannot merge a change; retrying");
            sleep(MERGE_TIMEOUT).await;
            break;
        }
    }
    sleep(FETCH_RETRY_INTERVAL).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_mesh::pki::identity::RECORD_FILE;
    use hamesh_mesh::transport::ConnectionTiming;
    use hamesh_node::cluster::rpc_server::RpcServer;
    use hamesh_state::LogStatus;
    use hamesh_testing::resolve_config;
    use std::fs;
    use std::path::Path;

    fn new_handler(path: &Path) -> RefusalHandler {
        let mut config = Arc::unwrap_or_clone(resolve_config(""));
        config.node.data_dir = path.to_owned();
        config.admin.socket = path.join("hamesh.sock");

        let identity = Arc::new(Identity::bootstrap(path, "lb1", "pair").unwrap());
        let address = ([127, 0, 0, 1], 0).into();
        let server = Arc::new(RpcServer::default());
        let mesh = Mesh::bind(
            &address,
            identity.clone(),
            1,
            ConnectionTiming::MESH,
            server,
        );

        RefusalHandler {
            identity,
            incarnation: 1,
            data_dir: DataDir::new(path),
            store: Store::open(path).unwrap(),
            mesh: mesh.unwrap(),
            power_files: RecordFiles::new(&config),
            record_lock: Arc::default(),
            registers_at: Instant::now(),
        }
    }

    fn later_log(handler: &RefusalHandler) -> LogSummary {
        let record = &handler.identity.record;
        let later = record.in_new_log(record.epoch.next(0, wall_now()));
        LogSummary::new(later.followed_log(), LogStatus::Intact)
    }

    #[tokio::test]
    async fn log_is_unusable_before_the_record_names_another() {
        let directory = tempfile::tempdir().unwrap();
        let handler = new_handler(directory.path());

        // The failure of this write stands for a crash.
        let record = directory.path().join(RECORD_FILE);
        fs::remove_file(&record).unwrap();
        fs::create_dir(&record).unwrap();

        let reaction = Reaction::Follow(later_log(&handler));
        assert!(handler.store_reaction(reaction).await.is_err());
        assert_eq!(handler.store.status().fault(), Some(LogFault::Superseded));
    }

    #[tokio::test]
    async fn late_record_of_a_takeover_keeps_the_followed_log() {
        let directory = tempfile::tempdir().unwrap();
        let handler = new_handler(directory.path());
        let later = later_log(&handler);

        handler
            .store_reaction(Reaction::Follow(later))
            .await
            .unwrap();
        handler.record_own_log(&State::default()).unwrap();

        let record = Identity::load(directory.path()).unwrap().record;
        assert_eq!(record.followed_log().origin, later.origin);
    }
}
