//! Executes admin commands and waits for their effect.
//!
//! Most commands validate their arguments, propose a change to the Raft log, and then wait until
//! the local state shows the result. Reloads and restarts are passed to the daemon instead.

mod last_server;
mod servers;
mod tie_breaker;

pub(super) use servers::find_service;

use super::command::{AdminCommand, CommandResponse};
use super::error::NotFound;
use crate::admin::rollout::Rollout;
use crate::admin::status::collector::StatusCollector;
use crate::admin::status::maintenance::{Risk, check_drain, check_peer_has_stopped, check_removal};
use crate::admin::status::quorum_wait::{
    NoQuorum, ensure_not_deposed, ensure_quorum, wait_for_quorum,
};
use crate::admin::status::recovery::{self, Obstacle};
use crate::admin::status::report::Status;
use crate::cluster::admission::Admission;
use crate::cluster::ca_rotation::{self, CaRotationError};
use crate::cluster::certificate::{CertificateError, KeyRotationError};
use crate::cluster::durability::store_on_directors;
use crate::cluster::handle::ClusterHandle;
use crate::cluster::membership::relocation::{RelocationError, Relocations};
use crate::cluster::proposer::{ProposalError, Proposer};
use crate::cluster::rpc::RpcError;
use crate::failover::TieBreakerError;
use crate::host::resources::{longest_stop, prepare_move, query_phase};
use crate::problem::ProblemCode;
use axum::http::StatusCode;
use hamesh_config::{Config, UnusableServer, VipMode};
use hamesh_mesh::join::secret::name_digest;
use hamesh_mesh::wall_now;
use hamesh_model::InstanceName;
use hamesh_model::ipvs::MAX_WEIGHT;
use hamesh_model::resource::{MoveStep, Phase};
use hamesh_model::text::{quote_operand, summarize_names};
use hamesh_raft::RaftStatus;
use hamesh_state::ClusterView;
use hamesh_state::codec::LEVELS;
use hamesh_state::codec::REVOCATION_LEVEL;
use hamesh_state::command::{Command, GroupName, InvitationId, NodeId, Role, public_name};
use hamesh_state::pool::PoolFull;
use hamesh_state::state::State;
use hamesh_state::voters::MIN_REDUNDANT_VOTERS;
use std::collections::BTreeSet;
use std::error::Error;
use std::mem;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout};

/// How long a proposal may take to be committed.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(10);
/// The most that slow disks add to [`QUORUM_TIMEOUT`]. The CLI waits 30 s for a response.
const MAX_DISK_ALLOWANCE: Duration = Duration::from_secs(10);
/// How long a committed command may take to have its effect, in addition to two lease durations.
/// This allows for a leadership transfer, which can be deferred for five seconds.
const BASE_COMPLETION_TIMEOUT: Duration = Duration::from_secs(8);
/// How often a director that leaves service is checked for VIPs that it still serves.
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How often the target of a move is queried until its resources run.
const START_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The longest lifetime of a join token.
const MAX_TOKEN_TTL_HOURS: u64 = 365 * 24;

/// Requests a reload from the daemon.
pub struct ReloadRequest {
    /// Whether a group that this node serves may enter FAULT.
    pub force: bool,
    pub reply: oneshot::Sender<Result<ReloadOutcome, Box<dyn Error + Send + Sync>>>,
}

/// The result of a reload whose files are valid.
pub enum ReloadOutcome {
    /// The files are in effect. The text summarises the changes.
    Applied(String),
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

/// Why an admin command failed. The message is shown to the operator.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    #[error(transparent)]
    NotFound(#[from] NotFound),
    #[error(
        "token lifetime {} is out of range; use more than 0s and at most {MAX_TOKEN_TTL_HOURS}h",
        humantime::format_duration(*.0)
    )]
    TtlOutOfRange(Duration),
    #[error("weight {0} is out of range; use 0 to {MAX_WEIGHT}")]
    WeightOutOfRange(u32),
    #[error("cannot add {0}: {1}")]
    UnusableServer(SocketAddr, UnusableServer),
    #[error("{0} is listed twice")]
    RepeatedServer(SocketAddr),
    #[error(transparent)]
    PoolFull(#[from] PoolFull),
    #[error("this node is a witness. Run the command on a director")]
    Witness,
    #[error("cannot approve a server: this node has lost its CA key. Run `hamesh ca rotate`")]
    NoCaKey,
    #[error(
        "the servers of a keepalived.conf cannot be changed at run time. Edit the file and \
         reload, or switch to cluster.toml with `hamesh config merge`"
    )]
    FixedPool,
    #[error(
        "the servers of this service follow the DNS name {0}. Change its records, or remove it \
         from cluster.toml"
    )]
    PoolFollowsDns(String),
    #[error("{0} has been removed, and is draining. To return it, use `hamesh service add`")]
    ServerRemoved(SocketAddr),
    #[error(
        "{server} is the last usable server of {service}, so its clients would be refused. Enable \
         or add another server first. To accept the outage, add --force"
    )]
    LastServer { service: String, server: SocketAddr },
    #[error(
        "{server} is the last usable server of {service}. To give it weight 0 anyway, use \
         `hamesh service weight --force`"
    )]
    LastServerAdded { service: String, server: SocketAddr },
    #[error(
        "this and a simultaneous command would leave {service} without a usable server, so the \
         change of {server} was undone. See `hamesh service show`"
    )]
    LastServerRestored { service: String, server: SocketAddr },
    #[error(
        "no quorum has confirmed the change: {0}. It may still take effect, and is safe to repeat"
    )]
    PoolChangeUnconfirmed(ProposalError),
    #[error("this node is out of service, but has not released its VIPs yet. See `hamesh status`")]
    ReleaseTimedOut,
    #[error("cannot create a join token: {0}")]
    Token(CertificateError),
    #[error(transparent)]
    KeyRotation(#[from] KeyRotationError),
    #[error(transparent)]
    CaRotation(#[from] CaRotationError),
    #[error(
        "cannot revoke join token {id}: {node} has joined with it. To exclude that node, \
         use `hamesh node remove`"
    )]
    TokenUsed { id: InvitationId, node: String },
    #[error(transparent)]
    Proposal(#[from] ProposalError),
    #[error("reload rejected: {0}")]
    ReloadRejected(Box<dyn Error + Send + Sync>),
    #[error("restart rejected: {0}. The daemon keeps running with its previous configuration")]
    RestartRejected(String),
    #[error("the daemon is stopping or restarting")]
    Stopping,
    #[error(transparent)]
    NoQuorum(#[from] NoQuorum),
    #[error("{0}. The change may still take effect, but {1}")]
    QuorumLost(ProposalError, NoQuorum),
    #[error("the peer has taken over. The change may still take effect, but {0}")]
    Deposed(NoQuorum),
    #[error("it is not safe to take {node} out of service: {risk}. To accept that, add --force")]
    Unsafe { node: String, risk: Risk },
    #[error(
        "vip.{0} is an anycast VIP, so it cannot be moved or pinned: every healthy director \
         announces it. To take a director out of service, run `hamesh node drain NODE`"
    )]
    NotMovable(String),
    #[error(
        "cannot move {0}: keepalived or another router outside the cluster is its MASTER. Stop \
         keepalived on the host that `hamesh status` names, and repeat the command"
    )]
    ExternalMaster(GroupName),
    #[error(
        "{cause}. A drain cannot move a VIP to keepalived. If keepalived is the standby, leave \
         {node} undrained and stop hamesh there"
    )]
    NoMemberSuccessor { node: String, cause: Box<Self> },
    #[error("recovery refused: {0}")]
    Recovery(#[from] Obstacle),
    #[error(transparent)]
    TieBreaker(#[from] TieBreakerError),
    #[error(
        "{0} is unreachable, and would keep following the previous choice. Reconnect it. If it is \
         off and will be connected when it starts, add --force"
    )]
    PeerUnreachable(String),
    #[error(transparent)]
    Relocation(#[from] RelocationError),
    #[error(
        "nothing was moved, because the resources on {holder} did not stop: {reason}. {holder} \
         restarts those that it has stopped. To move its VIPs anyway, stop hamesh there; \
         the resources may then run twice"
    )]
    StopFailed { holder: String, reason: String },
    #[error("{0} is already being moved, so nothing was changed. Try again when that has ended")]
    MoveInProgress(GroupName),
    #[error("nothing was moved, because {node} cannot start {reason}. Install it there")]
    ResourceMissing { node: String, reason: String },
    #[error("the move of {vip} to {node} has failed: {reason}. See `hamesh status`")]
    MoveFailed {
        vip: GroupName,
        node: String,
        reason: String,
    },
    #[error("timed out moving {vip}: {reason}. See `hamesh status`")]
    MoveTimedOut { vip: GroupName, reason: String },
    #[error("{node} is marked as drained, but {reason}. See `hamesh status`")]
    DrainTimedOut { node: String, reason: String },
    #[error("{0} was removed, but the leader has not updated the voters yet. See `hamesh status`")]
    RemovalTimedOut(String),
}

impl AdminError {
    /// The HTTP status code of the error response.
    pub(super) fn status(&self) -> StatusCode {
        match self {
            Self::NoMemberSuccessor { cause, .. } => cause.status(),
            Self::NotFound(_) => StatusCode::NOT_FOUND,
            Self::TtlOutOfRange(_)
            | Self::WeightOutOfRange(_)
            | Self::UnusableServer(..)
            | Self::RepeatedServer(_)
            | Self::PoolFull(_)
            | Self::ReloadRejected(_)
            | Self::RestartRejected(_) => StatusCode::UNPROCESSABLE_ENTITY,
            Self::Proposal(ProposalError::Refused(_))
            | Self::TokenUsed { .. }
            | Self::Unsafe { .. }
            | Self::NotMovable(_)
            | Self::ExternalMaster(_)
            | Self::MoveInProgress(_)
            | Self::ResourceMissing { .. }
            | Self::Witness
            | Self::NoCaKey
            | Self::FixedPool
            | Self::PoolFollowsDns(_)
            | Self::ServerRemoved(_)
            | Self::LastServer { .. }
            | Self::LastServerAdded { .. }
            | Self::LastServerRestored { .. }
            | Self::Recovery(_)
            | Self::TieBreaker(_)
            | Self::PeerUnreachable(_)
            | Self::Token(_)
            | Self::KeyRotation(KeyRotationError::Certificate(_))
            | Self::CaRotation(_) => StatusCode::CONFLICT,
            Self::Proposal(_)
            | Self::NoQuorum(_)
            | Self::QuorumLost(..)
            | Self::Deposed(_)
            | Self::PoolChangeUnconfirmed(_)
            | Self::KeyRotation(_) => StatusCode::SERVICE_UNAVAILABLE,
            Self::Stopping | Self::StopFailed { .. } | Self::MoveFailed { .. } => {
                StatusCode::INTERNAL_SERVER_ERROR
            }
            Self::Relocation(_)
            | Self::MoveTimedOut { .. }
            | Self::DrainTimedOut { .. }
            | Self::ReleaseTimedOut
            | Self::RemovalTimedOut(_) => StatusCode::GATEWAY_TIMEOUT,
        }
    }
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
        notes.collect::<Vec<_>>().concat()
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
            AdminCommand::ReplaceServers { service, servers } => {
                self.replace_servers(&service, &servers).await
            }
            AdminCommand::ResetServers { service } => self.reset_servers(&service).await,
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

/// Join tokens and certificates.
impl CommandHandler {
    /// Creates a join token that admits `count` nodes, and returns its encoded form.
    async fn create_token(
        &self,
        role: Role,
        ttl: Duration,
        count: u32,
    ) -> Result<String, AdminError> {
        if ttl.is_zero() || ttl > Duration::from_hours(MAX_TOKEN_TTL_HOURS) {
            return Err(AdminError::TtlOutOfRange(ttl));
        }

        let (token, command) = self
            .admission
            .prepare_invitation(role, ttl, count)
            .map_err(AdminError::Token)?;
        let id = token.invitation;
        self.propose(command).await?;

        // A joining node contacts this node first, so the invitation must have been applied here.
        self.wait_until(|view, _| view.state.invitations.contains_key(&id))
            .await;

        Ok(token.encode())
    }

    /// Revokes the secret or the join token whose ID is `text`, unless that has been used up.
    async fn revoke_token(&self, text: &str) -> Result<String, AdminError> {
        if let Some(secret) = self.admission.load_secret().await
            && secret.id() == text
        {
            self.revoke(secret.digest()).await?;
            return Ok(format!("the secret {text} was revoked on all directors"));
        }

        let state = self.cluster.state();
        let Some((&id, invitation)) = state
            .invitations
            .iter()
            .find(|(id, _)| id.to_string() == text)
        else {
            let open = state.open_invitations(wall_now()).map(|(id, _)| id);
            return Err(NotFound::new("join token", text, open).into());
        };

        if invitation.remaining() == 0
            && let Some(&node) = invitation.used_by.last()
        {
            return Err(AdminError::TokenUsed {
                id,
                node: state.node_name(node),
            });
        }

        self.revoke_invitation(id).await?;
        Ok(format!("join token {id} was revoked"))
    }

    /// Excludes a secret or a name from joins by secret.
    async fn revoke(&self, digest: [u8; 32]) -> Result<(), ProposalError> {
        self.propose(Command::Revoke(digest)).await?;
        self.wait_until(|view, _| view.state.is_revoked(&digest))
            .await;
        Ok(())
    }

    async fn revoke_invitation(&self, id: InvitationId) -> Result<(), ProposalError> {
        self.propose(Command::RevokeInvitation { id }).await?;
        self.wait_until(|view, _| !view.state.invitations.contains_key(&id))
            .await;
        Ok(())
    }

    async fn rotate_certificate(&self) -> Result<String, AdminError> {
        // The rotation itself interrupts all connections for a moment.
        let mut absent = Vec::new();
        for (node, member) in &self.cluster.state().members {
            if !self.proposer.is_running(*node) {
                absent.push(member.name.clone());
            }
        }

        self.admission
            .certificates
            .rotate_key(&self.proposer)
            .await?;

        let name = &self.admission.identity.record.name;
        let output = format!("{name} has a new key and a new certificate");

        if absent.is_empty() {
            return Ok(output);
        }

        let absent = summarize_names(&absent);
        Ok(format!(
            "{output}. These nodes accept the old key until they have reconnected: {absent}"
        ))
    }

    async fn rotate_ca(&self) -> Result<String, AdminError> {
        ca_rotation::rotate(&self.admission.certificates, &self.proposer).await?;

        // The secrets of director tokens have a MAC from the old CA key.
        let open: Vec<_> = self
            .cluster
            .state()
            .open_invitations(wall_now())
            .map(|(id, _)| *id)
            .collect();
        for id in &open {
            self.revoke_invitation(*id).await?;
        }

        Ok(format!(
            "all nodes have certificates from a new CA and refuse the old one; \
             join tokens revoked: {}",
            open.len()
        ))
    }
}

/// Reloads, restarts and upgrades.
impl CommandHandler {
    /// Puts this node's files into effect, with a restart in place if they need one. See
    /// [`ReloadRequest::force`].
    pub async fn reload(&self, force: bool) -> Result<CommandResponse, AdminError> {
        let (reply, response) = oneshot::channel();
        self.reloads
            .send(ReloadRequest { force, reply })
            .await
            .map_err(|_| AdminError::Stopping)?;

        let outcome = response
            .await
            .map_err(|_| AdminError::Stopping)?
            .map_err(AdminError::ReloadRejected)?;

        match outcome {
            ReloadOutcome::Applied(changes) => {
                Ok(CommandResponse::completed(format!("reloaded: {changes}")))
            }
            ReloadOutcome::NeedsRestart(settings) => {
                self.restart(RestartPurpose::Reload).await?;
                let output = format!("restarting in place to change {settings}");
                Ok(CommandResponse::before_restart(&output))
            }
        }
    }

    async fn restart(&self, purpose: RestartPurpose) -> Result<(), AdminError> {
        let (reply, response) = oneshot::channel();
        let request = RestartRequest { purpose, reply };
        self.restarts
            .send(request)
            .await
            .map_err(|_| AdminError::Stopping)?;

        response
            .await
            .map_err(|_| AdminError::Stopping)?
            .map_err(AdminError::RestartRejected)
    }

    /// Restarts this director as the only voter, without the members that `excluded` names.
    async fn recover(
        &self,
        force: bool,
        excluded: BTreeSet<String>,
    ) -> Result<CommandResponse, AdminError> {
        recovery::check(&self.collector, force).await?;
        self.restart(RestartPurpose::Recover { excluded }).await?;
        Ok(CommandResponse::before_restart(
            "restarting as the only voter",
        ))
    }

    /// Raises the cluster's format level to the newest that this version supports.
    async fn finalize_upgrade(&self) -> Result<String, AdminError> {
        let level = LEVELS.newest;
        if self.cluster.state().format_level() >= level && self.cluster.is_state_stored() {
            return Ok(format!("the cluster already uses format level {level}"));
        }

        self.propose(Command::RaiseFormatLevel(level)).await?;
        self.wait_until(|view, _| view.state.format_level() >= level)
            .await;

        Ok(format!(
            "the cluster now uses format level {level}; older versions can no longer run in it"
        ))
    }
}

/// VIPs.
impl CommandHandler {
    /// Pins the group of `vip` to the node `to`, and waits until that node holds it and runs its
    /// resources.
    async fn move_vip(&self, vip: GroupName, to: &str) -> Result<String, AdminError> {
        let node = self.find_node(to)?;
        let group = self.find_group(&vip)?;
        let instances = self.instances_with_resources(|moving| *moving == group);

        // The leader explains why it refuses a pin, but has no record of external routers.
        if self.cluster.state().check_pin(&group, node).is_ok() {
            self.prepare_resources(&group, node, &instances).await?;
        } else if is_left_to_external_master(&self.collector.collect().await, &group) {
            return Err(AdminError::ExternalMaster(vip));
        }

        self.propose(Command::Pin {
            group: group.clone(),
            node: Some(node),
        })
        .await?;

        self.wait_for_holder(&group, node).await?;
        for instance in &instances {
            self.wait_for_resources(&group, node, instance).await?;
        }

        let companions = if group == vip {
            String::new()
        } else {
            format!(", with the rest of sync group {group}")
        };
        Ok(format!(
            "{vip} is on {to}{companions}. Priorities and weighted trackers do not move it until \
             `hamesh vip unpin {}`",
            quote_operand(&vip)
        ))
    }

    /// Readies the resources of the `instances` in `group` for a move to `target`. They keep
    /// running if the move is refused.
    async fn prepare_resources(
        &self,
        group: &GroupName,
        target: NodeId,
        instances: &[InstanceName],
    ) -> Result<(), AdminError> {
        self.ensure_not_moving(group).await?;

        let state = self.cluster.state();
        let checked = prepare_move(&self.cluster, target, MoveStep::CheckInstalled, instances);
        match checked.await {
            Ok(()) => {}
            Err(RpcError::Remote(reason)) => {
                let node = state.node_name(target);
                return Err(AdminError::ResourceMissing { node, reason });
            }
            Err(error) => return Err(self.move_failed(group, target, error.to_string())),
        }

        if let Some(holder) = state.holder_node(group).filter(|holder| *holder != target) {
            self.stop_resources(holder, instances).await?;
        }

        let cleared = prepare_move(&self.cluster, target, MoveStep::ClearFailures, instances);
        cleared
            .await
            .map_err(|error| self.move_failed(group, target, error.to_string()))
    }

    /// Fails while the resources of `group` stop for a move. The log does not show that move yet,
    /// so it would override a later command.
    async fn ensure_not_moving(&self, group: &GroupName) -> Result<(), AdminError> {
        let Some(holder) = self.cluster.state().holder_node(group) else {
            return Ok(());
        };

        for instance in self.instances_with_resources(|moving| moving == group) {
            if query_phase(&self.cluster, holder, &instance, &[]).await == Phase::HandingOver {
                return Err(AdminError::MoveInProgress(group.clone()));
            }
        }
        Ok(())
    }

    /// Waits until `node`, to which `group` has just been pinned, holds it and is not handing it on.
    async fn wait_for_holder(&self, group: &GroupName, node: NodeId) -> Result<(), AdminError> {
        let is_pinned = |view: &ClusterView, _: &RaftStatus| view.state.is_pinned(group, node);
        let has_ended = |view: &ClusterView, _: &RaftStatus| {
            !view.state.is_pinned(group, node) || is_settled_on(&view.state, group, node)
        };
        let is_in_time = self.wait_until(is_pinned).await && self.wait_until(has_ended).await;

        self.ensure_pinned(group, node)?;
        if is_in_time {
            return Ok(());
        }

        let state = self.cluster.state();
        let reason = match state.check_pin(group, node) {
            Ok(()) => format!("{} did not take over", state.node_name(node)),
            Err(error) => error.to_string(),
        };
        let vip = group.clone();
        Err(AdminError::MoveTimedOut { vip, reason })
    }

    /// Waits until the resources of `instance` run on `node`, the new holder of `group`.
    async fn wait_for_resources(
        &self,
        group: &GroupName,
        node: NodeId,
        instance: &str,
    ) -> Result<(), AdminError> {
        let config = self.config.borrow().clone();
        let instance_config = config.instances.get(instance);
        let resources = instance_config.map_or(&[][..], |it| &it.resources);

        let mut deadline = Instant::now() + self.completion_timeout();
        while Instant::now() < deadline {
            match query_phase(&self.cluster, node, instance, resources).await {
                Phase::Running => return Ok(()),
                Phase::Failing(reason) => return Err(self.move_failed(group, node, reason)),
                // The holder limits each command by its own timeouts.
                Phase::Starting => deadline = Instant::now() + self.completion_timeout(),
                Phase::Standby | Phase::HandingOver => {}
            }

            self.ensure_pinned(group, node)?;
            sleep(START_POLL_INTERVAL).await;
        }

        Err(AdminError::MoveTimedOut {
            vip: group.clone(),
            reason: "its resources have not started".to_owned(),
        })
    }

    /// Fails if a later command, or a fault of `node`, has ended the move of `group` to it.
    fn ensure_pinned(&self, group: &GroupName, node: NodeId) -> Result<(), AdminError> {
        let state = self.cluster.state();
        let reason = match state.groups.get(group).and_then(|group| group.pinned) {
            Some(pinned) if pinned == node => return Ok(()),
            Some(other) => format!("another command moves it to {}", state.node_name(other)),
            None => "that node has given it up, or it was unpinned".to_owned(),
        };
        Err(self.move_failed(group, node, reason))
    }

    fn move_failed(&self, group: &GroupName, node: NodeId, reason: String) -> AdminError {
        AdminError::MoveFailed {
            vip: group.clone(),
            node: self.cluster.state().node_name(node),
            reason,
        }
    }

    async fn unpin_vip(&self, vip: &str) -> Result<String, AdminError> {
        let group = self.find_group(vip)?;
        self.ensure_not_moving(&group).await?;
        self.propose(Command::Pin { group, node: None }).await?;
        Ok(format!("{vip} is unpinned; priorities apply again"))
    }

    /// Returns the group whose lease moves the VIP `name`, and rejects anycast VIPs. A member of a
    /// sync group resolves to that group.
    fn find_group(&self, name: &str) -> Result<GroupName, AdminError> {
        let state = self.cluster.state();
        let config = self.config.borrow().clone();
        let vip = public_name(name);

        let is_configured_as_anycast = config
            .instances
            .get(vip)
            .is_some_and(|vip| vip.mode == VipMode::Anycast);
        if is_configured_as_anycast || state.anycast_groups(vip).next().is_some() {
            return Err(AdminError::NotMovable(vip.to_owned()));
        }

        // The state lacks a group while it has no candidate, as after a restart of all nodes.
        let group = config.group_of(name).to_owned();
        if !state.groups.contains_key(&group) && config.instances_of(&group).is_empty() {
            let names: BTreeSet<_> = state
                .groups
                .keys()
                .map(|group| public_name(group))
                .collect();
            return Err(NotFound::new("VIP group", name, names.into_iter()).into());
        }

        Ok(group)
    }
}

/// The start and the stop of `keepalived.service`.
impl CommandHandler {
    fn enter_service(&self) -> String {
        // The director discards its tracking results first, so that it misses no new one.
        self.collector.failover.set_in_service(true);
        self.in_service
            .send_if_modified(|in_service| !mem::replace(in_service, true));
        "this node is in service".to_owned()
    }

    /// Waits until no VIP is served here. That needs no quorum.
    async fn leave_service(&self) -> Result<String, AdminError> {
        let failover = &self.collector.failover;
        self.in_service.send_replace(false);
        failover.set_in_service(false);

        let released = async {
            while failover.serves_any_vip().await {
                sleep(RELEASE_POLL_INTERVAL).await;
            }
        };
        timeout(BASE_COMPLETION_TIMEOUT, released)
            .await
            .map_err(|_| AdminError::ReleaseTimedOut)?;
        Ok("this node is out of service, and keeps its vote".to_owned())
    }
}

/// Members and the tie-breaker.
impl CommandHandler {
    /// Marks a node as drained, and waits until its VIPs and the leadership have moved away.
    async fn drain_node(&self, name: String, force: bool) -> Result<String, AdminError> {
        let node = self.find_node(&name)?;
        if !force {
            let checked = self.ensure_safe(&name, check_drain).await;
            checked.map_err(|error| self.explain_failed_drain(node, error))?;
        }

        let state = self.cluster.state();
        let moving = self.instances_with_resources(|group| can_hand_over(&state, node, group));
        self.stop_resources(node, &moving).await?;

        self.propose(Command::Drain {
            node,
            drained: true,
        })
        .await?;

        let is_drained = self
            .wait_until(|view, status| is_drain_complete(view, status, node))
            .await;
        if is_drained {
            return Ok(format!(
                "{name} is drained: it holds no VIP and is not the leader"
            ));
        }

        let held = summarize_names(&held_groups(&self.cluster.state(), node));
        let reason = if held.is_empty() {
            "it is still the leader or the only voter, because no other node is ready".to_owned()
        } else {
            format!("it still holds {held}, because no other node is eligible")
        };
        let error = AdminError::DrainTimedOut { node: name, reason };
        Err(self.explain_failed_drain(node, error))
    }

    /// Adds advice to `error` if `node` holds a VIP that only an external router could take over.
    /// Such a router sends nothing as BACKUP, so its presence is unknown.
    fn explain_failed_drain(&self, node: NodeId, error: AdminError) -> AdminError {
        let state = self.cluster.state();
        let config = self.config.borrow().clone();
        let needs_external_router = config.instances.iter().any(|(name, instance)| {
            let group = config.group_of(name).to_owned();
            instance.uses_vrrp()
                && !instance.legacy_peers.is_empty()
                && state.holder_node(&group) == Some(node)
                && !can_hand_over(&state, node, &group)
        });
        if !needs_external_router {
            return error;
        }

        AdminError::NoMemberSuccessor {
            node: state.node_name(node),
            cause: Box::new(error),
        }
    }

    async fn undrain_node(&self, name: &str) -> Result<String, AdminError> {
        let node = self.find_node(name)?;
        let was_drained = self.cluster.state().is_drained(node);

        // The local state may lag, so the command is proposed in any case.
        self.propose(Command::Drain {
            node,
            drained: false,
        })
        .await?;

        if was_drained {
            Ok(format!("{name} is back in service"))
        } else {
            Ok(format!("{name} is in service"))
        }
    }

    /// Removes a stopped node from the cluster, and waits until it has left the Raft membership.
    async fn remove_node(&self, name: String, force: bool) -> Result<String, AdminError> {
        let node = self.find_node(&name)?;

        // The leader would mistake this proposal for a stopping node's request to remove itself.
        if node == self.cluster.node {
            let reason = format!("{name} is running; drain and stop it before removing it");
            return Err(ProposalError::Refused(reason).into());
        }

        // The peer of a voter that must not serve may have taken over.
        ensure_quorum(&self.collector).await?;

        if !self.proposer.is_running(node) {
            // A node that has just failed keeps its session until its lease expires.
            self.wait_until(|view, _| !view.state.has_session(node))
                .await;
            if !force {
                if let Err(risk) = check_peer_has_stopped(&self.collector.snapshot().await, node) {
                    return Err(AdminError::Unsafe { node: name, risk });
                }
                self.ensure_safe(&name, check_removal).await?;
            }
        }

        let is_director = self.cluster.state().has_role(node, Role::Director);
        let has_takeovers = self.cluster.state().chosen_tie_breaker().is_some()
            || self.config.borrow().power_fencing.is_some();
        let could_serve_alone = is_director && has_takeovers;

        // This comes first, because it has no effect while the name belongs to a member.
        if self.cluster.state().format_level() >= REVOCATION_LEVEL {
            self.revoke(name_digest(&name)).await?;
        }

        let result = self.propose(Command::Remove { node }).await;
        // A retry is refused if the first attempt succeeded and its reply was lost.
        if self.cluster.state().members.contains_key(&node) || !self.cluster.is_state_stored() {
            result?;
        }

        let has_left = self
            .wait_until(|view, _| !view.effective.members().contains(&node))
            .await;
        if !has_left {
            return Err(AdminError::RemovalTimedOut(name));
        }

        let advice = if is_director {
            ". All unused join tokens are revoked. It still has the CA key: \
             run `hamesh ca rotate` on a director"
        } else {
            ""
        };
        let consequence = if could_serve_alone {
            ". Until then, it can take over by itself whenever it reaches no member"
        } else {
            ""
        };
        Ok(format!(
            "{name} was removed; its name and address can be reused{advice}\n\
             On {name}, stop and disable hamesh, and erase its data directory{consequence}"
        ))
    }

    /// Fails if `check` finds a risk in taking `node` out of service.
    ///
    /// Without a quorum the status is out of date, so the check is skipped.
    async fn ensure_safe(
        &self,
        node: &str,
        check: fn(&Status, &str) -> Result<(), Risk>,
    ) -> Result<(), AdminError> {
        let status = self.collector.collect().await;
        if !status.cluster.quorum {
            return Ok(());
        }

        check(&status, node).map_err(|risk| AdminError::Unsafe {
            node: node.to_owned(),
            risk,
        })
    }

    /// Connects to a member that has moved to `address`, and gives it this node's address.
    async fn connect_node(&self, address: SocketAddr) -> Result<String, AdminError> {
        let local_address = self.config.borrow().node.address.clone();
        let name = self
            .relocations
            .connect(&self.cluster.mesh, address, &local_address)
            .await?;
        Ok(format!("connected to {name} at {address}"))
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

    /// The instances that have resources, in the groups that a command is about to move.
    fn instances_with_resources(
        &self,
        is_moving: impl Fn(&GroupName) -> bool,
    ) -> Vec<InstanceName> {
        let config = self.config.borrow().clone();
        let mut instances = Vec::new();
        for (name, instance) in &config.instances {
            if !instance.resources.is_empty() && is_moving(&config.group_of(name).to_owned()) {
                instances.push(name.clone());
            }
        }
        instances
    }

    /// Stops the resources of `instances` on `holder`. The log cannot take a move back, so a failed
    /// stop must be known before it.
    async fn stop_resources(
        &self,
        holder: NodeId,
        instances: &[InstanceName],
    ) -> Result<(), AdminError> {
        let stopped = prepare_move(&self.cluster, holder, MoveStep::Pause, instances).await;
        stopped.map_err(|error| AdminError::StopFailed {
            holder: self.cluster.state().node_name(holder),
            reason: error.to_string(),
        })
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

/// Whether `node` holds no VIP, is not the leader, and can stop without ending the quorum.
fn is_drain_complete(view: &ClusterView, status: &RaftStatus, node: NodeId) -> bool {
    let voters = view.effective.voters();
    let is_needed_for_quorum = voters.len() < MIN_REDUNDANT_VOTERS && voters.contains(&node);

    held_groups(&view.state, node).is_empty()
        && status.leader != Some(node)
        && !is_needed_for_quorum
}

/// Whether no member holds `group`, and a router outside the cluster is MASTER for one of its VIPs.
fn is_left_to_external_master(status: &Status, group: &str) -> bool {
    let mut vacant = status
        .vips
        .iter()
        .filter(|vip| vip.holder.is_none() && vip.sync.as_ref().unwrap_or(&vip.name) == group);

    // A witness receives no advertisements, but has the problems of the directors.
    vacant.any(|vip| {
        let mut problems = status.problems.iter();
        problems.any(|it| it.code == ProblemCode::ExternalMaster && it.concerns(&vip.name))
    })
}

/// Whether `node` holds `group`, and no transfer of it has begun.
fn is_settled_on(state: &State, group: &GroupName, node: NodeId) -> bool {
    let transfer = state.groups.get(group).and_then(|group| group.transfer());
    state.holder_node(group) == Some(node) && transfer.is_none()
}

/// Whether `node` holds `group`, and another director can take it over.
fn can_hand_over(state: &State, node: NodeId, group: &GroupName) -> bool {
    let mut others = state.members.keys().filter(|other| **other != node);
    state.holder_node(group) == Some(node)
        && others.any(|other| state.check_pin(group, *other).is_ok())
}

/// The names of the groups that `node` holds, as they are shown to operators.
fn held_groups(state: &State, node: NodeId) -> Vec<String> {
    state
        .groups
        .keys()
        .filter(|group| state.holder_node(group) == Some(node))
        .map(|group| public_name(group).to_owned())
        .collect()
}
