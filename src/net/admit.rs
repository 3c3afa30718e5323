//! How a member answers a join request.
//!
//! Everything is checked before anything is proposed, and the replicated state decides again: two requests with one
//! invitation can pass the checks side by side, one of them is applied. A repeated request, with the same invitation and
//! the same key, is the same join again; its first answer was lost.

use super::authority::{Authority, KeyHash, request_key_hash, sha256};
use super::hello::Peer;
use super::join::{Admitted, MAX_CLOCK_SKEW, JOIN_REQUEST_LIMIT, JoinResponse, JoinRequest, JoinStep, JoinRefusal};
use futures_util::future::BoxFuture;
use hamesh_raft::codec;
use hamesh_raft::command::{NewMember, ClusterId, InvitationId, ClusterEpoch, NodeId, Role, WallTime};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// An invitation as the replicated state keeps it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Invitation {
    /// SHA-256 of the secret.
    pub secret_hash: [u8; 32],
    /// What it admits.
    pub role: Role,
    /// When it ends.
    pub expires_at: WallTime,
    /// Who has used it.
    pub used_by: Option<InvitationUser>,
}

/// The one use of an invitation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvitationUser {
    /// The node's name.
    pub name: String,
    /// SHA-256 of its key.
    pub key: KeyHash,
}

/// Where to ask for what only the leader can do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leader {
    /// Here.
    Local,
    /// The leader listens there.
    Remote(SocketAddr),
    /// Nobody leads.
    Unknown,
}

/// The cluster as a new member gets it.
#[derive(Clone, Debug)]
pub struct ClusterInfo {
    /// Its random id.
    pub id: ClusterId,
    /// Its name for people.
    pub name: String,
    /// Its line of history.
    pub epoch: ClusterEpoch,
    /// Its members now.
    pub members: BTreeMap<NodeId, Peer>,
    /// cluster.toml.
    pub cluster_toml: String,
}

/// What admitting needs of the node: the replicated state, the leader, the CA, the mesh.
pub trait Registrar: Send + Sync {
    /// Who leads.
    fn leader(&self) -> Leader;
    /// An invitation.
    fn invitation(&self, id: InvitationId) -> Option<Invitation>;
    /// Whose name this is.
    fn node_named(&self, name: &str) -> Option<NodeId>;
    /// The name of the node that listens there.
    fn name_at(&self, address: SocketAddr) -> Option<String>;
    /// The wall clock.
    fn now(&self) -> WallTime;
    /// Looks whether the joiner answers at its address with its key; [`super::mesh::Mesh::reach_back`].
    fn probe_joiner(&self, address: SocketAddr, key: KeyHash) -> BoxFuture<'_, Result<(), String>>;
    /// Proposes the join. The same invitation and key give the same id again.
    ///
    /// # Errors
    /// Not committed, or refused by the state, in words.
    fn propose(
        &self,
        invitation: InvitationId,
        applicant: NewMember,
        at: WallTime,
    ) -> BoxFuture<'_, Result<NodeId, String>>;
    /// The CA, on a voter.
    fn authority(&self) -> Option<Arc<Authority>>;
    /// The cluster, after the join was applied.
    fn cluster(&self) -> ClusterInfo;
}

/// Answers a join request as it came from the wire; the body of [`super::mesh::Service::join`].
pub async fn handle_request(body: &[u8], registrar: &dyn Registrar) -> Vec<u8> {
    let answer = match codec::decode::<JoinRequest>(body, JOIN_REQUEST_LIMIT) {
        Ok(request) => admit(&request, registrar).await,
        Err(error) => JoinResponse::Refused(JoinRefusal::BadRequest { why: error.to_string() }),
    };
    codec::encode(&answer)
}

/// The answer of a node that cannot look at a request yet.
pub fn not_ready(why: &str) -> Vec<u8> {
    codec::encode(&JoinResponse::Refused(JoinRefusal::NotReady { why: why.to_owned() }))
}

/// Decides on a join request, and carries it out.
pub async fn admit(request: &JoinRequest, registrar: &dyn Registrar) -> JoinResponse {
    if request.step == JoinStep::FetchConfig {
        return match check_invitation(request, registrar) {
            Ok(_) => JoinResponse::Config(registrar.cluster().cluster_toml),
            Err(refusal) => JoinResponse::Refused(refusal),
        };
    }
    match registrar.leader() {
        Leader::Local => {}
        Leader::Remote(address) => return JoinResponse::NotLeader(address),
        Leader::Unknown => return JoinResponse::Refused(JoinRefusal::NotReady { why: "it has no leader (no quorum)".into() }),
    }
    match carry_out(request, registrar).await {
        Ok(admitted) => {
            tracing::info!(node = %admitted.node, name = request.name, role = %request.role, listen = %request.listen, "joined");
            JoinResponse::Admitted(Box::new(admitted))
        }
        // Anybody can have this written, as often and as long as he likes.
        Err(refusal @ JoinRefusal::UnknownInvitation) => {
            tracing::debug!(listen = %request.listen, "join refused: not invited");
            JoinResponse::Refused(refusal)
        }
        Err(refusal) => {
            tracing::warn!(name = request.name, listen = %request.listen, %refusal, "join refused");
            JoinResponse::Refused(refusal)
        }
    }
}

/// Checks that the invitation admits the requesting node, and returns the hash of that node's key.
fn check_invitation(request: &JoinRequest, registrar: &dyn Registrar) -> Result<KeyHash, JoinRefusal> {
    // The invitation first: whoever was not invited learns nothing about the cluster.
    let invitation = registrar
        .invitation(request.invitation)
        // Comparing hashes: how long that takes says nothing about the secret.
        .filter(|invitation| invitation.secret_hash == sha256(&request.secret))
        .ok_or(JoinRefusal::UnknownInvitation)?;
    let key = request_key_hash(&request.csr).map_err(|error| JoinRefusal::BadRequest { why: error.to_string() })?;
    let now = registrar.now();
    match &invitation.used_by {
        Some(used) if used.key != key => return Err(JoinRefusal::Used { by: used.name.clone() }),
        Some(_) => {}
        None => {
            if now >= invitation.expires_at {
                return Err(JoinRefusal::Expired { ago: now - invitation.expires_at });
            }
            check_place(request, registrar)?;
        }
    }
    if request.role != invitation.role {
        return Err(JoinRefusal::WrongRole { invited: invitation.role, asked: request.role });
    }
    Ok(key)
}

async fn carry_out(request: &JoinRequest, registrar: &dyn Registrar) -> Result<Admitted, JoinRefusal> {
    let bad = |why: String| JoinRefusal::BadRequest { why };
    let key = check_invitation(request, registrar)?;
    let now = registrar.now();
    let by = request.wall.abs_diff(now);
    if by > MAX_CLOCK_SKEW {
        return Err(JoinRefusal::ClockOff { by: Duration::from_secs(by.as_secs()), ahead: request.wall > now });
    }
    let unready = |why: &str| JoinRefusal::NotReady { why: why.into() };
    let authority = registrar.authority().ok_or_else(|| unready("its leader does not have the CA key yet"))?;
    if let Err(why) = registrar.probe_joiner(request.listen, key).await {
        return Err(JoinRefusal::NoWayBack { address: request.listen, why });
    }
    let applicant = NewMember {
        name: request.name.clone(),
        role: request.role,
        rack: request.rack.clone(),
        address: request.listen,
        key,
    };
    let node = registrar.propose(request.invitation, applicant, now).await.map_err(|why| unready(&why))?;
    let certificate = authority.sign(&request.csr, node, now).map_err(|error| bad(error.to_string()))?;
    let cluster = registrar.cluster();
    Ok(Admitted {
        node,
        certificate: certificate.to_vec(),
        ca: authority.certificate().to_vec(),
        cluster: cluster.id,
        cluster_name: cluster.name,
        epoch: cluster.epoch,
        members: cluster.members,
    })
}

/// Name and address: sensible, and nobody else's.
fn check_place(request: &JoinRequest, registrar: &dyn Registrar) -> Result<(), JoinRefusal> {
    let fits = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if request.name.is_empty() || request.name.len() > 63 || !request.name.chars().all(fits) {
        return Err(JoinRefusal::BadRequest { why: "a node name has 1 to 63 letters, digits, `-`, `_` or `.`".into() });
    }
    if request.listen.ip().is_unspecified() || request.listen.port() == 0 || request.listen.port() == u16::MAX {
        let why =
            format!("`listen` is {}: others need an address and port to dial, and the port after it", request.listen);
        return Err(JoinRefusal::BadRequest { why });
    }
    if let Some(node) = registrar.node_named(&request.name) {
        return Err(JoinRefusal::NameInUse { name: request.name.clone(), node });
    }
    if let Some(name) = registrar.name_at(request.listen) {
        return Err(JoinRefusal::AddressInUse { address: request.listen, name });
    }
    Ok(())
}
