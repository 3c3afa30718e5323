//! Reacts to refusals by the other members, and takes a node with an unusable log back into the
//! cluster.
//!
//! Each step is stored, and completed by the next process. [`crate::cluster::refusals`] makes the
//! decisions.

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
use hamesh_state::command::NodeId;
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
/// How long the start of Raft waits for a member that is down. A crashed holder can still resume
/// the default lease.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_millis(250);
/// Members retry an unreachable node at least this often. VRRP's default master down interval is
/// longer.
pub(super) const DIAL_WAIT: Duration = Duration::from_secs(2);
/// After losing its quorum, a node follows no other log for this long. A restart of a voter takes
/// less time.
const QUORUM_GRACE: Duration = Duration::from_secs(3);
/// With a quorum, a demotion takes about a second.
const DEMOTION_WARNING_DELAY: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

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
    had_quorum_recently: bool,
    /// Only then can a removed director have served in an epoch of its own.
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
        log.voters = self.summarize(membership);
        self.mesh.set_log(log);
    }

    /// Returns the voters for the handshake. `None` while the log is unusable or being replaced, or
    /// the voters are changing.
    fn summarize(&self, membership: &Membership) -> Option<VoterSummary> {
        let is_current = membership.index >= self.store.status().votes_from();
        if is_current {
            membership.summary()
        } else {
            None
        }
    }

    /// Gives the members time to refuse this process. After a change of address, also probes the
    /// previous one.
    ///
    /// Must finish before Raft starts. A clone of the only voter could grant itself leases, and so
    /// could the nodes that a forced recovery has left behind. The error can be a
    /// [`RestartRequired`].
    pub(super) async fn check_start(
        &self,
        node: &NodeConfig,
        members: &BTreeMap<NodeId, Peer>,
    ) -> Result<()> {
        let registered = members
            .get(&self.identity.record.id)
            .into_iter()
            .flat_map(|own| own.address.links());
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
        let mut contact = std::pin::pin!(self.mesh.contact_members(&vacated, limit));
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
            verdict = self.judge(&mut judge, Situation::default()).or(verdict);
        }

        if let Some(verdict) = verdict {
            self.mesh.close().await;
            return Err(self.store_verdict(verdict).await?.into());
        }
        if !vacated.is_empty() {
            self.check_not_reported_as_clone()?;
        }
        Ok(())
    }

    /// A witness cannot disable a director. But a director that has moved, and that no member
    /// accepts, may be a clone.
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

    /// Runs until a refusal or the leader's log ends this process.
    pub(super) async fn watch(&self, raft: &Raft, proposer: &Proposer) -> Result<RestartRequired> {
        let mut views = raft.view();
        let mut connectivity = self.mesh.connectivity();
        let mut refusals = self.mesh.refused_by();
        let mut refused_peers = self.mesh.refused();
        let mut log_faults = raft.new_log_fault();
        let mut judge = RefusalJudge::default();
        let mut had_quorum = false;
        let mut grace_end = None;

        loop {
            let log_fault = *log_faults.borrow();
            if let Some(fault) = log_fault {
                self.save_status(LogStatus::Unusable(fault)).await?;
                return Ok(RestartRequired::EndingLeases);
            }

            let view = views.borrow().clone();
            let supporters = self.count_supporters(raft);
            self.publish_log(&view.state, &view.effective, supporters);

            if had_quorum && supporters == 0 {
                grace_end = Some(Instant::now() + QUORUM_GRACE);
            }
            had_quorum = supporters > 0;
            if had_quorum || grace_end.is_some_and(|end| Instant::now() >= end) {
                grace_end = None;
            }

            let situation = Situation {
                had_quorum_recently: grace_end.is_some(),
                has_tie_breaker: view.state.tie_breaker.is_some(),
            };
            match self.judge(&mut judge, situation) {
                Some(Verdict::Overrule(other)) => {
                    tracing::warn!(
                        epoch = other.counter,
                        "a director has begun another epoch; overruling it"
                    );
                    let current = self.mesh.log().summary.epoch;
                    if let Err(error) =
                        advance_epoch(proposer, current.later(other), other.first_token).await
                    {
                        tracing::debug!(%error, "cannot advance the epoch");
                    }
                    sleep(RETRY_INTERVAL).await;
                    continue;
                }
                Some(verdict) => {
                    if let Some(fault) = self.fault_of(&verdict) {
                        raft.abandon_log(fault);
                    }
                    return self.store_verdict(verdict).await;
                }
                None => {}
            }

            let wake_at = grace_end.unwrap_or_else(Instant::now);
            tokio::select! {
                Ok(()) = views.changed() => {}
                Ok(()) = connectivity.changed() => {}
                Ok(()) = refusals.changed() => {}
                Ok(()) = refused_peers.changed() => {}
                Ok(()) = log_faults.changed() => {}
                () = sleep_until(wake_at), if grace_end.is_some() => {}
            }
        }
    }

    /// See [`hamesh_mesh::transport::LogSummary::supporters`]. A process that no leader has
    /// registered has none.
    fn count_supporters(&self, raft: &Raft) -> usize {
        let node = self.identity.record.id;
        let view = raft.view().borrow().clone();
        let mut members = PeerConnectivity::participating_peers(&self.mesh.connectivity().borrow());
        members.insert(node);
        // Its mandate may have lapsed a moment ago, so only the epochs decide.
        if members.len() == 1 && view.state.active_tie_breaker().is_some() {
            return 0;
        }

        let is_registered = view
            .state
            .members
            .get(&node)
            .is_some_and(|own| own.incarnation == self.incarnation);
        if is_registered && view.effective.is_quorum(&members) {
            members.len()
        } else {
            0
        }
    }

    fn judge(&self, judge: &mut RefusalJudge, situation: Situation) -> Option<Verdict> {
        let credentials = self.identity.credentials();
        let local = LocalNode {
            id: self.identity.record.id,
            role: self.identity.record.role,
            key: &credentials.key,
            incarnation: self.incarnation,
            log: self.mesh.log().summary,
            voters: self.summarize(&self.store.latest_membership()),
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

    /// The fault that `verdict` finds in the log.
    fn fault_of(&self, verdict: &Verdict) -> Option<LogFault> {
        match verdict {
            Verdict::Follow(_) => Some(LogFault::Superseded),
            Verdict::Rejoin { .. } => {
                Some(self.store.status().fault().unwrap_or(LogFault::Reverted))
            }
            Verdict::GiveUpVote => Some(LogFault::Reverted),
            Verdict::Stop(_) | Verdict::Renumber { .. } | Verdict::Overrule(_) => None,
        }
    }

    async fn store_verdict(&self, verdict: Verdict) -> Result<RestartRequired> {
        // The status comes first. A crash must not leave a new number or origin on a log that
        // counts as usable.
        let fault = self.fault_of(&verdict);
        if let Some(fault) = fault {
            self.save_status(LogStatus::Unusable(fault)).await?;
        }

        let Self {
            identity,
            data_dir,
            store,
            ..
        } = self.clone();
        let write = move || match verdict {
            Verdict::Stop(refusal) => Err(data_dir.record_refusal(refusal)),
            Verdict::Follow(log) => {
                tracing::warn!(
                    epoch = log.epoch.counter,
                    "following a director into a newer epoch"
                );
                let record = NodeRecord {
                    log_origin: log.origin,
                    epoch: log.epoch,
                    ..identity.record.clone()
                };
                Ok(write_record(data_dir.path(), &record)?)
            }
            Verdict::Rejoin { known } | Verdict::Renumber { known } => {
                tracing::warn!(
                    known,
                    "a member has seen a start that the data directory lacks"
                );
                Ok(store.save_incarnation(known.max(store.incarnation()))?)
            }
            Verdict::GiveUpVote => {
                tracing::warn!(
                    "a director has a change of the voters that the data directory lacks"
                );
                Ok(())
            }
            Verdict::Overrule(_) => Ok(()),
        };
        spawn_blocking(write).await??;

        Ok(if fault.is_some() {
            RestartRequired::EndingLeases
        } else {
            RestartRequired::KeepingLeases
        })
    }

    async fn save_status(&self, status: LogStatus) -> Result<()> {
        let store = self.store.clone();
        Ok(spawn_blocking(move || store.save_status(status)).await??)
    }

    /// Registers this process, and then never returns. With an unusable log, returns once the node
    /// is demoted.
    pub(super) async fn enter(
        &self,
        raft: &Raft,
        proposer: &Proposer,
        power: &PowerHandle,
        node: &NodeConfig,
        history: &History,
    ) -> Result<RestartRequired> {
        let id = self.identity.record.id;
        let Some(fault) = self.store.status().fault() else {
            // A process opens no session before it is registered.
            sleep_until(self.registers_at).await;
            power.wait_until_cleared().await;
            register(raft, proposer, id, self.incarnation, node).await;
            return pending().await;
        };

        tracing::warn!(
            reason = %fault,
            "rejoining the cluster; this node neither votes nor serves meanwhile"
        );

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
