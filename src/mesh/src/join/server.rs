//! The director's side of the join protocol.
//!
//! A request is validated before it is proposed. The replicated state checks it again, so
//! concurrent requests cannot exceed the count of an invitation. A request with the same invitation
//! and key is treated as a retry.
//!
//! A compromised witness could forge invitations while it is the Raft leader. A director is
//! therefore admitted only with a secret that has a MAC from the CA key, which witnesses lack.

use super::message::{
    Admitted, FileCopy, JoinRefusal, JoinRequest, JoinResponse, JoinStep, MAX_CLOCK_SKEW,
};
use crate::pki::authority::{Authority, KeyHash, request_key_hash};
use crate::pki::identity::peers;
use crate::transport::frame::JOIN_REQUEST_LIMIT;
use crate::transport::resolver::resolve;
use crate::transport::{ConnectError, HandlerError};
use futures_util::future::BoxFuture;
use hamesh_model::digest::sha256;
use hamesh_state::codec::{FIRST_LEVEL, HANDSHAKE, LEVELS};
use hamesh_state::command::{InvitationId, NewMember, NodeId, Role, WallTime};
use hamesh_state::state::{Member, State};
use std::net::SocketAddr;
use std::sync::Arc;
use subtle::ConstantTimeEq;

/// The maximum length of a node name, in bytes.
const MAX_NAME_LEN: usize = 63;

/// Gives the join protocol access to the replicated state, the CA and the mesh.
pub trait Registrar: Send + Sync {
    /// Returns the applied state.
    fn state(&self) -> Arc<State>;
    /// Whether the member `node` is this node, or is connected to it.
    fn is_running(&self, node: NodeId) -> bool;
    /// Describes the lack of a quorum, with the next step. `None` if this node has a quorum.
    fn explain_lost_quorum(&self) -> Option<String>;
    /// Reads the wall clock.
    fn now(&self) -> WallTime;
    /// See [`crate::transport::Mesh::dial_back`].
    fn dial_back(
        &self,
        link: usize,
        address: SocketAddr,
        key: KeyHash,
    ) -> BoxFuture<'_, Result<(), ConnectError>>;
    /// Commits and applies the join, and returns the node ID. A retry with the same invitation and
    /// key returns the same ID.
    fn propose(
        &self,
        invitation: InvitationId,
        member: NewMember,
        at: WallTime,
    ) -> BoxFuture<'_, Result<NodeId, HandlerError>>;
    /// Returns the CA, or the reason why this node cannot admit others.
    fn authority(&self) -> Result<Arc<Authority>, HandlerError>;
    /// Returns cluster.toml, which is empty if this node has none.
    fn cluster_file(&self) -> BoxFuture<'_, FileCopy>;
}

/// Handles an encoded [`JoinRequest`] and returns the encoded [`JoinResponse`].
pub async fn handle_request(body: &[u8], registrar: &dyn Registrar) -> Vec<u8> {
    let response = match HANDSHAKE.decode::<JoinRequest>(body, JOIN_REQUEST_LIMIT) {
        Ok(request) => admit(&request, registrar).await,
        Err(error) => JoinResponse::Refused(JoinRefusal::bad_request(error)),
    };
    HANDSHAKE.encode(FIRST_LEVEL, &response)
}

/// Returns the encoded response of a member that cannot handle joins yet.
pub fn not_ready(reason: &str) -> Vec<u8> {
    let refusal = JoinRefusal::not_ready(reason);
    HANDSHAKE.encode(FIRST_LEVEL, &JoinResponse::Refused(refusal))
}

/// Handles a decoded request.
pub async fn admit(request: &JoinRequest, registrar: &dyn Registrar) -> JoinResponse {
    respond(request, registrar)
        .await
        .unwrap_or_else(JoinResponse::Refused)
}

/// Performs the requested step.
async fn respond(
    request: &JoinRequest,
    registrar: &dyn Registrar,
) -> Result<JoinResponse, JoinRefusal> {
    match request.step {
        JoinStep::FetchConfig => {
            validate_request(request, registrar)?;
            Ok(JoinResponse::Config(registrar.cluster_file().await))
        }
        JoinStep::Preview => {
            validate_request(request, registrar)?;
            let is_bare_pair = would_form_bare_pair(request, &registrar.state());
            Ok(JoinResponse::Preview { is_bare_pair })
        }
        JoinStep::Admit => {
            let result = add_member(request, registrar).await;
            log_admission(request, &result);
            Ok(JoinResponse::Admitted(Box::new(result?)))
        }
    }
}

fn log_admission(request: &JoinRequest, result: &Result<Admitted, JoinRefusal>) {
    let JoinRequest {
        name,
        role,
        address,
        ..
    } = request;

    match result {
        Ok(_) => tracing::info!(node = %name, %role, %address, "node joined"),
        // Debug level, because unauthenticated clients could otherwise flood the log.
        Err(JoinRefusal::UnknownInvitation) => {
            tracing::debug!(%address, "join refused: unknown token");
        }
        Err(refusal) => tracing::warn!(name = request.name, %address, %refusal, "join refused"),
    }
}

/// Whether admitting the node would leave a cluster of two directors without a tie-breaker.
fn would_form_bare_pair(request: &JoinRequest, state: &State) -> bool {
    // A member with the same name is replaced.
    let others = state
        .members
        .values()
        .filter(|member| member.name != request.name);
    let mut roles: Vec<_> = others.map(|member| member.role).collect();
    roles.push(request.role);

    roles == [Role::Director; 2] && !state.has_tie_breaker()
}

/// Checks the invitation, and then the name and addresses of the requesting node. Returns the hash
/// of that node's key.
fn validate_request(
    request: &JoinRequest,
    registrar: &dyn Registrar,
) -> Result<KeyHash, JoinRefusal> {
    let state = registrar.state();
    let authority = require_authority(registrar)?;

    // Check the secret first, so that other refusals reveal nothing to uninvited clients.
    let Some(invitation) = state.invitations.get(&request.invitation) else {
        return Err(JoinRefusal::UnknownInvitation);
    };
    // Comparing hashes leaks no timing information about the secret.
    if invitation.secret_hash != sha256(&request.secret) {
        return Err(JoinRefusal::UnknownInvitation);
    }

    let key = request_key_hash(&request.csr).map_err(JoinRefusal::bad_request)?;

    // See `client::was_removed`.
    if request.step == JoinStep::Preview && state.removed_keys().contains(&key) {
        return Err(JoinRefusal::bad_request(
            "the key is that of a former member",
        ));
    }

    let now = registrar.now();
    let is_retry = state.admitted_with(invitation, key).is_some();
    if !is_retry && invitation.remaining() == 0 {
        let by = format_names(&state, &invitation.used_by);
        return Err(JoinRefusal::Used { by });
    }

    // Retries expire too, because a forged state could present any request as a retry.
    if now >= invitation.expires_at {
        return Err(JoinRefusal::Expired {
            ago: now - invitation.expires_at,
        });
    }

    if request.role != invitation.role {
        return Err(JoinRefusal::WrongRole {
            invited: invitation.role,
            requested: request.role,
        });
    }

    // A witness that leads can forge an invitation, but cannot compute the secret's MAC.
    let director_secret =
        authority.director_secret(request.invitation, invitation.expires_at, request.secret);
    if request.role == Role::Director && !bool::from(request.secret.ct_eq(&director_secret)) {
        return Err(JoinRefusal::UnknownInvitation);
    }

    if !request
        .levels
        .contains(state.format_level().max(LEVELS.oldest))
    {
        return Err(JoinRefusal::UnsupportedLevel {
            level: state.format_level(),
            supported: request.levels,
        });
    }

    if !is_retry {
        // Without a quorum, the session of a failed member never ends.
        let namesake = state.member_named(&request.name);
        if namesake.is_some_and(|node| state.has_session(node) && !registrar.is_running(node))
            && let Some(reason) = registrar.explain_lost_quorum()
        {
            return Err(JoinRefusal::NotReady { reason });
        }

        // A reinstalled machine may take the name and addresses of a stopped member.
        let replaced = state
            .replaceable_member(&request.name, request.role)
            .filter(|node| !registrar.is_running(*node));
        let others = remaining_members(&state, replaced);
        check_name(request, &others)?;
        check_addresses(request, &others)?;
    }

    Ok(key)
}

/// Returns all members except the one that the joining node replaces.
fn remaining_members(state: &State, replaced: Option<NodeId>) -> Vec<&Member> {
    state
        .members
        .iter()
        .filter(|(node, _)| Some(**node) != replaced)
        .map(|(_, member)| member)
        .collect()
}

/// Checks that the requested name is valid, and that none of `others` has it.
fn check_name(request: &JoinRequest, others: &[&Member]) -> Result<(), JoinRefusal> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if !(1..=MAX_NAME_LEN).contains(&request.name.len()) || !request.name.chars().all(is_allowed) {
        return Err(JoinRefusal::bad_request(
            "a node name has 1 to 63 letters, digits, `-`, `_` or `.`",
        ));
    }

    if let Some(member) = others.iter().find(|member| member.name == request.name) {
        let name = request.name.clone();
        return Err(if member.role == request.role {
            JoinRefusal::NameInUse {
                name,
                address: member.address.clone(),
            }
        } else {
            JoinRefusal::NameOfOtherRole {
                name,
                role: member.role,
            }
        });
    }

    Ok(())
}

/// Checks that the advertised addresses are usable, and that none of `others` has one of them.
fn check_addresses(request: &JoinRequest, others: &[&Member]) -> Result<(), JoinRefusal> {
    for address in request.address.advertised() {
        let is_unspecified = address
            .socket_address()
            .is_some_and(|address| address.ip().is_unspecified());
        // The highest port is excluded because the lease endpoint uses the next one.
        if is_unspecified || matches!(address.port(), 0 | u16::MAX) {
            let reason = format!("{address} is not a specific address with a port from 1 to 65534");
            return Err(JoinRefusal::bad_request(reason));
        }

        let owner = others
            .iter()
            .find(|member| member.address.advertised().any(|used| used == address));
        if let Some(member) = owner {
            return Err(JoinRefusal::AddressInUse {
                address: address.clone(),
                name: member.name.clone(),
            });
        }
    }

    Ok(())
}

/// Lists the names of `nodes` for a message.
fn format_names<'a>(state: &State, nodes: impl IntoIterator<Item = &'a NodeId>) -> String {
    let mut names = Vec::new();
    for node in nodes {
        names.push(match state.members.get(node) {
            Some(member) => member.name.as_str(),
            None => "a node that was removed",
        });
    }

    names.join(", ")
}

/// Returns the CA, or a refusal if this node cannot admit others.
fn require_authority(registrar: &dyn Registrar) -> Result<Arc<Authority>, JoinRefusal> {
    registrar.authority().map_err(JoinRefusal::not_ready)
}

/// Validates the request, commits the new member, and signs its certificate.
async fn add_member(
    request: &JoinRequest,
    registrar: &dyn Registrar,
) -> Result<Admitted, JoinRefusal> {
    let key = validate_request(request, registrar)?;

    let now = registrar.now();
    let skew = request.wall.abs_diff(now);
    if skew > MAX_CLOCK_SKEW {
        return Err(JoinRefusal::ClockSkew {
            skew,
            ahead: request.wall > now,
        });
    }

    check_reachable(request, key, registrar).await?;

    let member = NewMember {
        name: request.name.clone(),
        role: request.role,
        rack: request.rack.clone(),
        address: request.address.clone(),
        key,
    };
    let namesake = registrar.state().member_named(&request.name);
    let node = registrar
        .propose(request.invitation, member, now)
        .await
        .map_err(|error| match registrar.explain_lost_quorum() {
            Some(reason) => JoinRefusal::NotReady { reason },
            None => JoinRefusal::not_ready(error),
        })?;

    // Get the CA again: a rotation that began meanwhile would not include the new member.
    let authority = require_authority(registrar)?;
    let certificate = authority
        .sign(&request.csr, node, request.role)
        .map_err(JoinRefusal::bad_request)?;

    let state = registrar.state();
    let cluster = state
        .cluster
        .clone()
        .ok_or_else(|| JoinRefusal::not_ready("it is still being created"))?;
    Ok(Admitted {
        node,
        certificate: certificate.to_vec(),
        ca: authority.certificate().to_vec(),
        ca_key: authority.export_key(request.role),
        cluster: cluster.id,
        cluster_name: cluster.name,
        log_origin: cluster.log_origin,
        epoch: cluster.epoch,
        members: peers(&state),
        has_tie_breaker: state.has_tie_breaker(),
        is_replacement: namesake.is_some_and(|previous| previous != node),
    })
}

/// Checks that this director reaches the joining node on at least one link, which is enough for a
/// member. If all links fail, returns the error of the first.
async fn check_reachable(
    request: &JoinRequest,
    key: KeyHash,
    registrar: &dyn Registrar,
) -> Result<(), JoinRefusal> {
    let Err(refusal) = dial_back_link(request, 0, key, registrar).await else {
        return Ok(());
    };

    for link in 1..request.address.links().len() {
        if dial_back_link(request, link, key, registrar).await.is_ok() {
            return Ok(());
        }
    }

    Err(refusal)
}

/// Connects to the joining node's ports on the link with the index `link`.
async fn dial_back_link(
    request: &JoinRequest,
    link: usize,
    key: KeyHash,
    registrar: &dyn Registrar,
) -> Result<(), JoinRefusal> {
    let joiner = &request.address.links()[link];
    let unresolved = |error: std::io::Error| JoinRefusal::Unresolved {
        address: joiner.advertise.clone(),
        reason: error.to_string(),
    };
    let mesh = resolve(joiner).await.map_err(unresolved)?;

    for address in request.dial_back_addresses(mesh) {
        if let Err(error) = registrar.dial_back(link, address, key).await {
            return Err(JoinRefusal::JoinerUnreachable {
                address,
                reason: error.to_string(),
            });
        }
    }

    Ok(())
}
