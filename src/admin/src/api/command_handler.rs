//! Executes admin commands and waits for their effect.
//!
//! Most commands validate their arguments, propose a change to the Raft log, and then wait until
//! the local state shows the result. Reloads and restarts are passed to the daemon instead.

mod client_checks;
mod credentials;
mod error;
mod in_service;
mod last_server;
mod members;
mod restarts;
mod returns;
mod servers;
mod tie_breaker;
mod vips;

pub use error::AdminError;

use super::command::{AdminCommand, CommandResponse};
use super::error::NotFound;
use crate::rollout::Rollout;
use crate::status::collector::StatusCollector;
use crate::status::quorum_wait::{ensure_not_deposed, ensure_quorum, wait_for_quorum};
use crate::status::recovery;
use hamesh_config::Config;
use hamesh_config::diff::Changes;
use hamesh_config::finding::Finding;
use hamesh_model::resource_status::longest_stop;
use hamesh_node::cluster::admission::Admission;
use hamesh_node::cluster::durability::store_on_directors;
use hamesh_node::cluster::handle::ClusterHandle;
use hamesh_node::cluster::membership::relocation::Relocations;
use hamesh_node::cluster::proposer::{ProposalError, Proposer};
use hamesh_raft::RaftStatus;
use hamesh_state::ClusterView;
use hamesh_state::command::{Command, NodeId, Role};
use std::collections::BTreeSet;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

/// How long a proposal may take to be committed.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(10);
/// The most that slow disks add to [`QUORUM_TIMEOUT`]. The CLI waits 30 s for a response.
const MAX_DISK_ALLOWANCE: Duration = Duration::from_secs(10);
/// How long a committed command may take to have its effect, in addition to two lease durations.
/// This allows for a leadership transfer, which can be deferred for five seconds.
const BASE_COMPLETION_TIMEOUT: Duration = Duration::from_secs(8);

/// Requests a reload from the daemon.
pub struct ReloadRequest {
    /// Whether to accept a predicted fault or outage.
    pub force: bool,
    pub reply: oneshot::Sender<Result<ReloadOutcome, Box<dyn Error + Send + Sync>>>,
}

/// The result of a reload whose files are valid.
pub struct ReloadOutcome {
    pub effect: ReloadEffect,
    /// The findings that the running configuration lacks.
    pub warnings: Vec<Finding>,
}

/// What a reload has done.
pub enum ReloadEffect {
    /// The files are in effect.
    Applied(Changes),
    /// Nothing has changed yet, because the settings that the text lists need a restart in place.
    NeedsRestart(String),
}

/// Requests a restart in place from the daemon, which replies once it has accepted or rejected it.
pub struct RestartRequest {
    pub purpose: RestartPurpose,
    pub reply: oneshot::Sender<Result<(), String>>,
}

/// The command that needs a restart.
pub enum RestartPurpose {
    /// Switch to the binary and the configuration on disk.
    Upgrade,
    /// The same, to complete a reload. A refusal also counts as a rejected reload.
    Reload,
    /// Continue the cluster as its only voter, without the members that `excluded` names.
    Recover { excluded: BTreeSet<String> },
}

/// Executes [`AdminCommand`]s, with handles to the parts of the daemon that they act on.
pub struct CommandHandler {
    pub config: watch::Receiver<Arc<Config>>,
    pub cluster: ClusterHandle,
    pub proposer: Proposer,
    pub admission: Admission,
    pub relocations: Relocations,
    pub collector: Arc<StatusCollector>,
    /// Pauses the trackers while it is false.
    pub in_service: watch::Sender<bool>,
    pub reloads: mpsc::Sender<ReloadRequest>,
    pub restarts: mpsc::Sender<RestartRequest>,
    pub rollout: Arc<Rollout>,
}

impl CommandHandler {
    /// Executes `command`, and returns the response for the client.
    pub async fn execute(&self, command: AdminCommand) -> Result<CommandResponse, AdminError> {
        if command.needs_director() && self.admission.identity.record.role == Role::Witness {
            return Err(AdminError::Witness);
        }

        let uses_log = command.needs_quorum() || command.needs_director();
        if command.needs_quorum() {
            wait_for_quorum(&self.collector).await?;
        } else if uses_log {
            ensure_not_deposed(&self.collector).await?;
        }

        let is_lasting = command.makes_lasting_change();
        let mut response = match self.dispatch(command).await {
            Err(AdminError::Proposal(error)) => return Err(self.explain_failure(error).await),
            result => result?,
        };
        if is_lasting {
            response.output += &self.store_change().await;
        }
        if uses_log {
            self.ensure_log_continues().await?;
        }

        Ok(response)
    }

    /// Fails if the peer has taken over during a command, as it may while the disk stalls.
    pub(super) async fn ensure_log_continues(&self) -> Result<(), AdminError> {
        let result = ensure_not_deposed(&self.collector).await;
        result.map_err(AdminError::Deposed)
    }

    /// Adds the cause and the next step to `error`, if the quorum has ended during the command.
    async fn explain_failure(&self, error: ProposalError) -> AdminError {
        if matches!(error, ProposalError::Refused(_)) {
            return error.into();
        }

        match ensure_quorum(&self.collector).await {
            Ok(()) => error.into(),
            Err(cause) => AdminError::QuorumLost(error, cause),
        }
    }

    /// Makes a pair's directors store a committed change. Returns a note for each director that has
    /// not, because it could serve alone without the change.
    pub(super) async fn store_change(&self) -> String {
        let unconfirmed = store_on_directors(&self.cluster).await;
        let state = self.cluster.state();

        let notes = unconfirmed.into_iter().map(|node| {
            let name = state.node_name(node);
            format!("\nNote: {name} has not confirmed the change, and may start without it")
        });
        notes.collect()
    }

    async fn dispatch(&self, command: AdminCommand) -> Result<CommandResponse, AdminError> {
        let output = match command {
            AdminCommand::CreateToken { role, ttl, count } => {
                let count = count.map_or(1, |count| count.get().into());
                self.create_token(role, ttl, count).await
            }
            AdminCommand::RevokeToken { id } => self.revoke_token(&id).await,
            AdminCommand::RotateCertificate => self.rotate_certificate().await,
            AdminCommand::RotateCa => self.rotate_ca().await,
            AdminCommand::Reload | AdminCommand::ForceReload => {
                let force = matches!(command, AdminCommand::ForceReload);
                return self.reload(force).await;
            }
            AdminCommand::Upgrade => {
                self.restart(RestartPurpose::Upgrade).await?;
                return Ok(CommandResponse::before_restart("restarting in place"));
            }
            AdminCommand::FinalizeUpgrade => self.finalize_upgrade().await,
            AdminCommand::Recover { force, exclude } => return self.recover(force, exclude).await,
            AdminCommand::ExportState => {
                let view = self.cluster.raft.view().borrow().clone();
                Ok(recovery::export_state(view.applied, &view.state))
            }
            AdminCommand::MoveVip { vip, to } => self.move_vip(vip, &to).await,
            AdminCommand::UnpinVip { vip } => self.unpin_vip(&vip).await,
            AdminCommand::DrainNode { node, force } => self.drain_node(node, force).await,
            AdminCommand::UndrainNode { node } => self.undrain_node(&node).await,
            AdminCommand::RemoveNode { node, force } => self.remove_node(node, force).await,
            AdminCommand::ConnectNode { address } => self.connect_node(address).await,
            AdminCommand::SetTieBreaker { address, force } => {
                self.set_tie_breaker(address, force).await
            }
            AdminCommand::RemoveTieBreaker { force } => {
                self.replace_tie_breaker(None, force).await?;
                Ok("the cluster has no tie-breaker".to_owned())
            }
            AdminCommand::OverrideServer {
                service,
                server,
                setting,
                force,
            } => self.override_server(&service, server, setting, force).await,
            AdminCommand::AddServer { service, server } => self.add_server(&service, server).await,
            AdminCommand::RemoveServer {
                service,
                server,
                force,
            } => self.remove_server(&service, server, force).await,
            AdminCommand::ReplaceServers {
                service,
                servers,
                force,
            } => self.replace_servers(&service, &servers, force).await,
            AdminCommand::ResetServers { service, force } => {
                self.reset_servers(&service, force).await
            }
            AdminCommand::SetInService {
                in_service: true, ..
            } => Ok(self.enter_service()),
            AdminCommand::SetInService {
                in_service: false, ..
            } => self.leave_service().await,
        };

        output.map(CommandResponse::completed)
    }
}

/// Steps that the commands share.
impl CommandHandler {
    /// Waits until `condition` holds for the local Raft state. Returns false on a timeout.
    async fn wait_until(&self, condition: impl Fn(&ClusterView, &RaftStatus) -> bool) -> bool {
        let mut views = self.cluster.raft.view();
        let mut statuses = self.cluster.raft.status();
        let satisfied = async {
            loop {
                // A borrow blocks Raft, so the condition is evaluated on copies.
                let view = views.borrow_and_update().clone();
                let status = statuses.borrow_and_update().clone();
                if condition(&view, &status) {
                    return true;
                }

                tokio::select! {
                    Ok(()) = views.changed() => {}
                    Ok(()) = statuses.changed() => {}
                    else => return false,
                }
            }
        };

        timeout(self.completion_timeout(), satisfied)
            .await
            .unwrap_or(false)
    }

    /// How long a committed command may take to have its effect.
    fn completion_timeout(&self) -> Duration {
        let state = self.cluster.state();
        let leases = state.sessions.values().map(|session| session.ttl);
        let longest_lease = leases.max().unwrap_or_default();

        let longest_stop = longest_stop(&self.collector.resources.borrow());

        // Replacing a holder that cannot follow the log takes up to two lease durations.
        BASE_COMPLETION_TIMEOUT + longest_lease * 2 + longest_stop
    }

    async fn propose(&self, command: Command) -> Result<(), ProposalError> {
        let allowance = self.proposer.election_disk_time().min(MAX_DISK_ALLOWANCE);
        self.proposer
            .propose(command, QUORUM_TIMEOUT + allowance)
            .await
            .map(drop)
    }

    fn find_node(&self, name: &str) -> Result<NodeId, AdminError> {
        let state = self.cluster.state();
        let names = state.members.values().map(|member| &member.name);
        state
            .member_named(name)
            .ok_or_else(|| NotFound::new("node", name, names).into())
    }
}
