//! The request and response of the join protocol.

use crate::pki::authority::{ExportedKey, JoinSecret};
use crate::pki::identity::Peer;
use crate::transport::lease_address;
use hamesh_state::address::{DialAddress, MeshAddress};
use hamesh_state::codec::{FormatLevel, LevelRange};
use hamesh_state::command::{
    ClusterEpoch, ClusterId, InvitationId, LogOrigin, NodeId, Role, WallTime,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

/// The maximum difference between the clocks of the joining node and the director. Invitations
/// expire by wall clock.
pub const MAX_CLOCK_SKEW: Duration = Duration::from_secs(30);

/// The purpose of a [`JoinRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinStep {
    /// Read a director's cluster.toml, without using up the invitation.
    FetchConfig,
    /// Become a member.
    Admit,
    /// Find out whether the join would leave two directors without a tie-breaker. This does not use
    /// up the invitation.
    Preview,
}

/// A request from a joining node.
#[derive(Clone, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The invitation ID from the token.
    pub invitation: InvitationId,
    /// The secret from the token.
    pub secret: JoinSecret,
    /// The certificate signing request (PKCS #10, DER).
    pub csr: Vec<u8>,
    /// `[node] name`.
    pub name: String,
    /// `[node] role`.
    pub role: Role,
    /// `[node] rack`.
    pub rack: String,
    /// `[node] listen` and `advertise`.
    pub address: MeshAddress,
    /// Whether the joiner also accepts a dial-back on its lease port.
    pub dial_back_lease_port: bool,
    /// The joiner's clock.
    pub wall: WallTime,
    /// The requested operation.
    pub step: JoinStep,
    /// The format levels that the joiner supports.
    pub levels: LevelRange,
}

impl JoinRequest {
    /// The addresses at which the director must reach a joiner whose mesh port is at `mesh`.
    pub(super) fn dial_back_addresses(&self, mesh: SocketAddr) -> Vec<SocketAddr> {
        let mut addresses = vec![mesh];
        if self.dial_back_lease_port {
            addresses.push(lease_address(mesh));
        }
        addresses
    }
}

/// A member's response to a [`JoinRequest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum JoinResponse {
    /// The node is now a member.
    Admitted(Box<Admitted>),
    /// The request was refused.
    Refused(JoinRefusal),
    /// The member's cluster.toml. Untrusted unless it matches [`super::JoinToken::config_hash`].
    Config(FileCopy),
    /// The answer to [`JoinStep::Preview`].
    Preview {
        /// Whether the cluster would consist of two directors, and have no tie-breaker.
        is_bare_pair: bool,
    },
}

/// The identity and cluster details for a new member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admitted {
    /// The assigned node ID.
    pub node: NodeId,
    /// The node certificate, in DER format.
    pub certificate: Vec<u8>,
    /// The CA certificate, in DER format.
    pub ca: Vec<u8>,
    /// The CA's key, for a director.
    pub ca_key: Option<ExportedKey>,
    /// The cluster ID.
    pub cluster: ClusterId,
    /// The display name of the cluster.
    pub cluster_name: String,
    /// The cluster's Raft log.
    pub log_origin: LogOrigin,
    /// The current epoch.
    pub epoch: ClusterEpoch,
    /// All members, including the new one.
    pub members: BTreeMap<NodeId, Peer>,
    /// Whether a tie-breaker is chosen. It applies only while the members are two directors.
    pub has_tie_breaker: bool,
    /// Whether the node has taken the place of a member with the same name.
    pub is_replacement: bool,
}

/// The reason for refusing a join.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum JoinRefusal {
    #[error(
        "the cluster does not recognise the token, which may have been revoked, or ended by a \
         takeover or a recovery: create one with `hamesh token` on a director"
    )]
    UnknownInvitation,
    #[error(
        "the token expired {} ago: create a new one with `hamesh token` on a director",
        format_seconds(*ago)
    )]
    Expired { ago: Duration },
    #[error("the token was already used by {by}: create another with `hamesh token`")]
    Used { by: String },
    #[error(
        "the token is for a {invited}, but this node is a {requested}: change `role` in [node], \
         or use `hamesh token --role {requested}`"
    )]
    WrongRole { invited: Role, requested: Role },
    #[error(
        "the name {name} belongs to the member at {address}, which is running: stop it to replace \
         it, or choose another name with --node-name or `name` in [node]"
    )]
    NameInUse { name: String, address: MeshAddress },
    #[error(
        "the name {name} belongs to a {role}: run `hamesh node remove {name}` first, or choose \
         another name with --node-name or `name` in [node]"
    )]
    NameOfOtherRole { name: String, role: Role },
    #[error(
        "the address {address} belongs to {name}: choose another with --address or `listen` in \
         [node], or remove that node first"
    )]
    AddressInUse { address: DialAddress, name: String },
    #[error(
        "this node's clock is {} {} the cluster's (limit {MAX_CLOCK_SKEW:?}): synchronise it, for \
         example with NTP",
        format_seconds(*skew),
        if *ahead { "ahead of" } else { "behind" }
    )]
    ClockSkew { skew: Duration, ahead: bool },
    #[error(
        "the cluster cannot reach this node at {address}: {reason}; check the address, and allow \
         the mesh's UDP ports (by default 7112 and 7113) in all firewalls. Behind NAT, forward \
         them and set `advertise` in [node]"
    )]
    JoinerUnreachable { address: SocketAddr, reason: String },
    #[error(
        "the cluster cannot resolve {address}: {reason}; check `advertise` in [node], and DNS on \
         the members"
    )]
    Unresolved {
        address: DialAddress,
        reason: String,
    },
    #[error("the cluster cannot admit nodes now: {reason}; try again later")]
    NotReady { reason: String },
    #[error("invalid join request: {reason}")]
    BadRequest { reason: String },
    #[error(
        "the cluster uses format level {level}, but this binary supports {supported}: install the \
         version of hamesh that the members run"
    )]
    UnsupportedLevel {
        level: FormatLevel,
        supported: LevelRange,
    },
}

impl JoinRefusal {
    pub(super) fn not_ready(reason: impl ToString) -> Self {
        let reason = reason.to_string();
        Self::NotReady { reason }
    }

    pub(super) fn bad_request(reason: impl ToString) -> Self {
        let reason = reason.to_string();
        Self::BadRequest { reason }
    }
}

fn format_seconds(duration: Duration) -> humantime::FormattedDuration {
    humantime::format_duration(Duration::from_secs(duration.as_secs()))
}

/// A file that a member sends to a joining node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileCopy {
    /// The contents.
    pub text: String,
    /// The permission bits that the copy must not exceed.
    pub mode: u32,
}
