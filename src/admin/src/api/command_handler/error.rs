//! The errors of admin commands, and their HTTP status codes.

use crate::api::error::NotFound;
use crate::status::maintenance::Risk;
use crate::status::quorum_wait::NoQuorum;
use crate::status::recovery::Obstacle;
use crate::tie_breaker_choice::TieBreakerError;
use axum::http::StatusCode;
use hamesh_config::UnusableServer;
use hamesh_model::ipvs::MAX_WEIGHT;
use hamesh_node::cluster::ca_rotation::CaRotationError;
use hamesh_node::cluster::certificate::{CertificateError, KeyRotationError};
use hamesh_node::cluster::membership::relocation::RelocationError;
use hamesh_node::cluster::proposer::ProposalError;
use hamesh_state::command::{GroupName, InvitationId};
use hamesh_state::pool::PoolFull;
use std::error::Error;
use std::net::SocketAddr;
use std::time::Duration;

/// The longest lifetime of a join token.
pub(super) const MAX_TOKEN_TTL_HOURS: u64 = 365 * 24;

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
        "{0} would be left without a usable server, so its clients would be refused. To do it \
         anyway, use --force"
    )]
    NoUsableServer(String),
    #[error(
        "the scheduler dh of {0} would refuse the clients of a server that drains, which can be \
         all clients. Use `hamesh service disable`, which ends its connections. To drain it \
         anyway, add --force"
    )]
    NoFallback(String),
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
    #[error(
        "it is not safe to take {node} out of service: {risk}. To accept the risk, add --force"
    )]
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
    #[error(
        "the move is complete, but clients may not be served: {failures}. Nothing was moved back. \
         {advice}"
    )]
    ClientCheckFailed { failures: String, advice: String },
    #[error("timed out moving {vip}: {reason}. See `hamesh status`")]
    MoveTimedOut { vip: GroupName, reason: String },
    #[error("{node} is marked as drained, but {reason}. See `hamesh status`")]
    DrainTimedOut { node: String, reason: String },
    #[error("{0} was removed, but the leader has not updated the voters yet. See `hamesh status`")]
    RemovalTimedOut(String),
}

impl AdminError {
    /// Whether the command has had its full effect, although it fails.
    pub(in crate::api) fn is_applied(&self) -> bool {
        matches!(self, Self::ClientCheckFailed { .. })
    }

    /// The HTTP status code of the error response.
    pub(in crate::api) fn status(&self) -> StatusCode {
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
            | Self::NoUsableServer(_)
            | Self::NoFallback(_)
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
            Self::Stopping
            | Self::StopFailed { .. }
            | Self::MoveFailed { .. }
            | Self::ClientCheckFailed { .. } => StatusCode::INTERNAL_SERVER_ERROR,
            Self::Relocation(_)
            | Self::MoveTimedOut { .. }
            | Self::DrainTimedOut { .. }
            | Self::ReleaseTimedOut
            | Self::RemovalTimedOut(_) => StatusCode::GATEWAY_TIMEOUT,
        }
    }
}
