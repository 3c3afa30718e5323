//! Reacts to refusals by the other members, and takes a node with an unusable log back into the
//! cluster.
//!
//! A member refuses a connection if, for example, this node is a clone, runs from an old copy of
//! its disk, or has the log of another epoch. [`crate::cluster::refusals`] turns the refusals into
//! a [`Verdict`]. This module stores the verdict in the data directory and restarts the daemon, so
//! that the next process puts it into effect.
//!
//! [`RefusalHandler::check_start`] runs before Raft starts. [`RefusalHandler::watch`] and
//! [`RefusalHandler::enter`] then run side by side for the life of the process.

use super::data_dir::DataDir;
use crate::cluster::history::{EventKind, History, NewEvent, Severity};
use crate::cluster::power_fencing::task::PowerHandle;
use crate::cluster::proposer::{ProposalError, Proposer};
use crate::cluster::refusals::{LocalNode, RefusalJudge, Verdict, judge_refused};
use crate::cluster::registration::{advance_epoch, register, request_demotion};
use anyhow::{Result, bail};
use hamesh_config::NodeConfig;
use hamesh_mesh::pki::identity::{Identity, NodeRecord, Peer, write_record};
use hamesh_mesh::transport::{HandshakeRefusal, LocalLog, Mesh, PeerConnectivity};
use hamesh_mesh::wall_now;
use hamesh_raft::{Raft, Store};
use hamesh_state::command::{ClusterEpoch, NodeId};
use hamesh_state::membership::{Membership, VoterSummary};
use hamesh_state::state::State;
use hamesh_state::{LogFault, LogStatus};
use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until};

/// How long a node with a new address probes its previous one.
const PROBE_DURATION: Duration = Duration::from_secs(2);
/// How long the start of Raft waits for a member that is down.
///
/// This is short enough for a crashed holder to resume a lease of the default length.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_millis(250);
/// The time within which every running member tries to connect to an unreachable node.
///
/// It is shorter than VRRP's default master down interval.
pub(super) const DIAL_WAIT: Duration = Duration::from_secs(2);
/// How long a node that has lost its quorum refuses to follow another log.
///
/// This outlasts the restart of a voter.
const QUORUM_GRACE: Duration = Duration::from_secs(3);
/// How long a rejoining node waits for its demotion before it logs that a quorum is missing.
///
/// With a quorum, a demotion takes about a second.
const DEMOTION_WARNING_DELAY: Duration = Duration::from_secs(5);
/// The pause after each attempt to overrule another epoch.
const OVERRULE_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The process has stored a change that only the next one can put into effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the daemon must restart")]
pub(super) enum RestartRequired {
    /// The log stays in use, so the next process resumes the leases.
    KeepingLeases,
    /// The log is unusable, and so are the leases that it has granted.
    EndingLeases,
}

/// The inputs of a verdict that are known only while Raft runs.
#[derive(Clone, Copy, Default)]
struct Situation {
    /// Whether the node has lost its quorum within the last [`QUORUM_GRACE`].
    had_quorum_recently: bool,
    /// Whether the cluster has a tie-breaker, which may have let a removed director serve in an
    /// epoch of its own.
    has_tie_breaker: bool,
}

/// Tracks the [`QUORUM_GRACE`] period that follows each loss of the quorum.
#[derive(Default)]
struct QuorumGrace {
    had_quorum: bool,
    /// The end of the period, while it lasts.
    end: Option<Instant>,
}

impl QuorumGrace {
    fn update(&mut self, has_quorum: bool) {
        if self.had_quorum && !has_quorum {
            self.end = Some(Instant::now() + QUORUM_GRACE);
        }
        self.had_quorum = has_quorum;

        if has_quorum || self.end.is_some_and(|end| Instant::now() >= end) {
            self.end = None;
        }
    }
}

/// Judges the members' refusals of this process, and stores the consequences.
#[derive(Clone)]
pub(super) struct RefusalHandler {
    pub identity: Arc<Identity>,
    pub incarnation: u64,
    pub data_dir: DataDir,
    pub store: Store,
    pub mesh: Mesh,
    /// The process opens no session before this time.
    pub registers_at: Instant,
}

impl RefusalHandler {
    /// Sets the log that the node presents in handshakes.
    pub(super) fn publish_log(&self, state: &State, membership: &Membership, supporters: usize) {
        let record = &self.identity.record;
        let mut log = LocalLog::new(record);
        log.summary.epoch = record.current_epoch(state);
        log.summary.supporters = supporters.try_into().unwrap_or(u16::MAX);
        log.last_node = state.last_node();
        log.fault = self.store.status().fault();
        log.voters = self.summarize_voters(membership);
        self.mesh.set_log(log);
    }

    /// Returns the voters for the handshake.
    ///
    /// Returns `None` while the log is unusable or being replaced, or while the
    /// voters are changing.
    fn summarize_voters(&self, membership: &Membership) -> Option<VoterSummary> {
        let is_current = membership.index >= self.store.status().votes_from();
        if is_current {
            membership.summary()
        } else {
            None
        }
    }

    /// Counts the members that this node is connected to, including itself.
    ///
    /// Returns zero unless they form a quorum and a leader has registered this process.
    fn count_supporters(&self, raft: &Raft) -> usize {
        let node = self.identity.record.id;
        let view = raft.view().borrow().clone();
        let mut members = PeerConnectivity::participating_peers(&self.mesh.connectivity().borrow());
        members.insert(node);

        // A node that serves alone may have lost the tie-breaker a moment ago. It claims no
        // supporters, so that only the epochs decide which log prevails.
        if members.len() == 1 && view.state.active_tie_breaker().is_some() {
            return 0;
        }

        let is_registered = view.state.is_registered(node, self.incarnation);
        if is_registered && view.effective.is_quorum(&members) {
            members.len()
        } else {
            0
        }
    }
}

/// Watching for refusals, before and while Raft runs.
impl RefusalHandler {
    /// Gives the members time to refuse this process, and probes the node's previous address if
    /// that has changed.
    ///
    /// This must finish before Raft starts. Otherwise a clone of the only voter could grant
    /// itself leases, and so could the nodes that a forced recovery has left behind. The error
    /// can be a [`RestartRequired`].
    pub(super) async fn check_start(
        &self,
        node: &NodeConfig,
        members: &BTreeMap<NodeId, Peer>,
    ) -> Result<()> {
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
            PROBE_DURATION
        };
        let contact = self.mesh.contact_members(&vacated, limit);
        if let Some(verdict) = self.judge_during(contact).await {
            self.mesh.close().await;
            return Err(self.store_verdict(verdict).await?.into());
        }
        if !vacated.is_empty() {
            self.check_not_reported_as_clone()?;
        }
        Ok(())
    }

    /// Judges each refusal that arrives until `contact` completes, and returns the last verdict.
    async fn judge_during(&self, contact: impl Future<Output = ()>) -> Option<Verdict> {
        let mut contact = std::pin::pin!(contact);
        let mut refusals = self.mesh.refused_by();
        let mut refused_peers = self.mesh.refused();
        let mut judge = RefusalJudge::default();
        let mut verdict = None;
        let mut is_finished = false;

        while !is_finished {
            tokio::select! {
                () = &mut contact => is_finished = true,
                Ok(()) = refusals.changed() => {}
                Ok(()) = refused_peers.changed() => {}
            }
            verdict = self
                .current_verdict(&mut judge, Situation::default())
                .or(verdict);
        }

        verdict
    }

    /// Fails if no member has accepted this process, and one has reported it as a duplicate.
    ///
    /// A director gets no verdict from the report of a witness, because a witness must not be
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
    pub(super) async fn watch(&self, raft: &Raft, proposer: &Proposer) -> Result<RestartRequired> {
        let mut views = raft.view();
        let mut connectivity = self.mesh.connectivity();
        let mut refusals = self.mesh.refused_by();
        let mut refused_peers = self.mesh.refused();
        let mut log_faults = raft.new_log_fault();
        let mut judge = RefusalJudge::default();
        let mut grace = QuorumGrace::default();

        loop {
            let log_fault = *log_faults.borrow();
            if let Some(fault) = log_fault {
                self.save_status(LogStatus::Unusable(fault)).await?;
                return Ok(RestartRequired::EndingLeases);
            }

            let view = views.borrow().clone();
            let supporters = self.count_supporters(raft);
            self.publish_log(&view.state, &view.effective, supporters);

            grace.update(supporters > 0);
            let situation = Situation {
                had_quorum_recently: grace.end.is_some(),
                has_tie_breaker: view.state.tie_breaker.is_some(),
            };
            match self.current_verdict(&mut judge, situation) {
                Some(Verdict::Overrule(rival)) => {
                    self.overrule(rival, proposer).await;
                    sleep(OVERRULE_RETRY_INTERVAL).await;
                    continue;
                }
                Some(verdict) => {
                    if let Some(fault) = self.log_fault_of(&verdict) {
                        raft.abandon_log(fault);
                    }
                    return self.store_verdict(verdict).await;
                }
                None => {}
            }

            let wake_at = grace.end.unwrap_or_else(Instant::now);
            tokio::select! {
                Ok(()) = views.changed() => {}
                Ok(()) = connectivity.changed() => {}
                Ok(()) = refusals.changed() => {}
                Ok(()) = refused_peers.changed() => {}
                Ok(()) = log_faults.changed() => {}
                () = sleep_until(wake_at), if grace.end.is_some() => {}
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
            tracing::debug!(%error, "cannot advance the epoch");
        }
    }
}

/// Reaching a verdict, and storing it.
impl RefusalHandler {
    /// Returns the verdict on the current refusals, both those by the peers and those by this node.
    fn current_verdict(&self, judge: &mut RefusalJudge, situation: Situation) -> Option<Verdict> {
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

        let verdict = judge.judge(local, &self.mesh.refused_by().borrow());
        let refused = self.mesh.refused().borrow().clone();
        let verdict = verdict.or_else(|| judge_refused(local, &refused));
        if verdict.is_none() && situation.has_tie_breaker {
            return judge.judge_removed(local, &refused, wall_now());
        }
        verdict
    }

    /// Returns the reason why `verdict` makes the log unusable, or `None` if the log stays in use.
    fn log_fault_of(&self, verdict: &Verdict) -> Option<LogFault> {
        match verdict {
            Verdict::Follow(_) => Some(LogFault::Superseded),
            Verdict::Rejoin { .. } => {
                Some(self.store.status().fault().unwrap_or(LogFault::Reverted))
            }
            Verdict::GiveUpVote => Some(LogFault::Reverted),
            Verdict::Stop(_) | Verdict::Renumber { .. } | Verdict::Overrule(_) => None,
        }
    }

    /// Writes the consequences of `verdict` to the data directory, and returns how to restart.
    ///
    /// Fails with the refusal if the verdict is to stop permanently.
    async fn store_verdict(&self, verdict: Verdict) -> Result<RestartRequired> {
        // The status comes first. A crash must not leave a new incarnation or log origin on a log
        // that still counts as usable.
        let fault = self.log_fault_of(&verdict);
        if let Some(fault) = fault {
            self.save_status(LogStatus::Unusable(fault)).await?;
        }

        let handler = self.clone();
        spawn_blocking(move || handler.write_verdict(verdict)).await??;

        Ok(if fault.is_some() {
            RestartRequired::EndingLeases
        } else {
            RestartRequired::KeepingLeases
        })
    }

    /// Performs the blocking part of [`Self::store_verdict`].
    fn write_verdict(&self, verdict: Verdict) -> Result<()> {
        match verdict {
            Verdict::Stop(refusal) => return Err(self.data_dir.record_refusal(refusal)),
            Verdict::Follow(log) => {
                tracing::warn!(
                    epoch = log.epoch.counter,
                    "following a director into a newer epoch"
                );
                let record = NodeRecord {
                    log_origin: log.origin,
                    epoch: log.epoch,
                    ..self.identity.record.clone()
                };
                write_record(self.data_dir.path(), &record)?;
            }
            Verdict::Rejoin { known } | Verdict::Renumber { known } => {
                tracing::warn!(
                    known,
                    "a member has seen a start that the data directory lacks"
                );
                self.store
                    .save_incarnation(known.max(self.store.incarnation()))?;
            }
            Verdict::GiveUpVote => {
                tracing::warn!(
                    "a director has a change of the voters that the data directory lacks"
                );
            }
            Verdict::Overrule(_) => {}
        }

        Ok(())
    }

    async fn save_status(&self, status: LogStatus) -> Result<()> {
        let store = self.store.clone();
        Ok(spawn_blocking(move || store.save_status(status)).await??)
    }
}

/// Registration and rejoining.
impl RefusalHandler {
    /// Takes this process into the cluster.
    ///
    /// With a usable log, registers the process and never returns. With an unusable log, requests
    /// the node's demotion to a learner, and then returns, so that the next process begins with an
    /// empty log.
    pub(super) async fn enter(
        &self,
        raft: &Raft,
        proposer: &Proposer,
        power: &PowerHandle,
        node: &NodeConfig,
        history: &History,
    ) -> Result<RestartRequired> {
        if let Some(fault) = self.store.status().fault() {
            return self.rejoin(fault, proposer, node, history).await;
        }

        // A process opens no session before it is registered.
        sleep_until(self.registers_at).await;
        power.wait_until_cleared().await;

        let id = self.identity.record.id;
        register(raft, proposer, id, self.incarnation, node).await;
        pending().await
    }

    /// Waits until the leader has demoted this node, whose log has `fault`, and stores the result.
    async fn rejoin(
        &self,
        fault: LogFault,
        proposer: &Proposer,
        node: &NodeConfig,
        history: &History,
    ) -> Result<RestartRequired> {
        tracing::warn!(
            reason = %fault,
            "rejoining the cluster; this node neither votes nor serves meanwhile"
        );

        let id = self.identity.record.id;
        let demotion = async {
            // A sole voter may have issued tokens between the revert and its detection.
            let was_sole_voter = fault == LogFault::Reverted
                && self.store.latest_membership().voters() == [id].into();
            if fault == LogFault::Diverged || was_sole_voter {
                self.preserve_tokens(proposer).await;
            }
            request_demotion(proposer, id, self.incarnation, &node.address).await
        };
        let warning = async {
            sleep(DEMOTION_WARNING_DELAY).await;
            tracing::error!(
                "cannot rejoin without a quorum. Start the other voters, or run `hamesh recover` \
                 on a director"
            );
            pending().await
        };
        let status = tokio::select! {
            status = demotion => status,
            status = warning => status,
        };

        self.save_status(status).await?;
        let message = format!("discarded its log to rejoin the cluster, because {fault}");
        history.record(NewEvent::new(
            EventKind::Node,
            "node_rejoined",
            Severity::Warning,
            &node.name,
            message,
        ));
        Ok(RestartRequired::EndingLeases)
    }

    /// Raises the cluster's tokens above those in this node's log, which the other voters lack.
    async fn preserve_tokens(&self, proposer: &Proposer) {
        let (last_index, state) = self.store.latest_state();
        let epoch = self.identity.record.current_epoch(&state);
        loop {
            match advance_epoch(proposer, epoch, state.token_at(last_index).0).await {
                // The cluster refuses if its epoch already begins above those tokens.
                Ok(()) | Err(ProposalError::Refused(_)) => return,
                Err(error) => tracing::debug!(%error, "cannot advance the epoch; retrying"),
            }
        }
    }
}
