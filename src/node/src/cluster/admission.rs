//! Creates join tokens, and gives the join protocol access to the replicated state.

use super::certificate::{CertificateError, Certificates};
use super::handle::ClusterHandle;
use super::proposer::Proposer;
use super::quorum::Participants;
use super::rpc::RpcError;
use super::token_defect::{CurrentPins, DirectorPins, TokenDefect};
use futures_util::future::BoxFuture;
use hamesh_config::Config;
use hamesh_kernel::files::PRIVATE_MODE;
use hamesh_mesh::join::{FileCopy, JoinToken, Registrar};
use hamesh_mesh::pki::authority::{Authority, KeyHash};
use hamesh_mesh::pki::identity::Identity;
use hamesh_mesh::transport::{CertifiedPeer, ConnectError, HandlerError};
use hamesh_mesh::wall_now;
use hamesh_model::digest::sha256;
use hamesh_state::command::{
    Command, InvitationId, NewMember, NodeId, Outcome, Role, TokenPins, WallTime,
};
use hamesh_state::state::State;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// The time limit for committing a join, and again for applying it on this node.
pub(super) const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of directors that a token lists. Each adds about 50 characters, and 10 more
/// for each further link.
const MAX_TOKEN_DIRECTORS: usize = 3;

/// Admits new nodes: creates their tokens, and serves their join requests as the [`Registrar`].
#[derive(Clone)]
pub struct Admission {
    pub identity: Arc<Identity>,
    pub config: watch::Receiver<Arc<Config>>,
    pub cluster: ClusterHandle,
    pub proposer: Proposer,
    pub certificates: Certificates,
}

impl Admission {
    /// Creates a token with which `count` nodes can join in `role`, and the command that makes it
    /// valid. This node must be a director.
    pub fn prepare_invitation(
        &self,
        role: Role,
        ttl: Duration,
        count: u32,
    ) -> Result<(JoinToken, Command), CertificateError> {
        let expires_at = wall_now() + ttl;
        let token = self.generate_token(role, expires_at)?;

        let command = Command::Invite {
            id: token.invitation,
            secret_hash: token.secret_hash(),
            role,
            expires_at,
            count,
            pins: Some(self.pins_of(&token)?),
        };
        Ok((token, command))
    }

    /// The token lists the addresses and keys of some directors for the new node to contact.
    fn generate_token(
        &self,
        role: Role,
        expires_at: WallTime,
    ) -> Result<JoinToken, CertificateError> {
        let record = &self.identity.record;
        let (addresses, keys) = self.list_directors();

        let mut token = JoinToken::generate(role, record.cluster, addresses, keys)?;
        if role == Role::Director {
            let authority = self.certificates.authority()?;
            token.secret = authority.director_secret(token.invitation, expires_at, token.secret);
        }

        token.lease_ttl = Some(self.config.borrow().lease.ttl);

        // The hash lets the joining node verify the `cluster.toml` that it receives, which can
        // name scripts that run as root.
        token.config_hash = self.config_hash();

        Ok(token)
    }

    /// Returns the values that `token`, which this node has just created, depends on.
    fn pins_of(&self, token: &JoinToken) -> Result<TokenPins, CertificateError> {
        let ca_hash = match token.role {
            Role::Director => Some(self.ca_hash()?),
            Role::Witness => None,
        };

        Ok(TokenPins {
            addresses: token.addresses.clone(),
            director_keys: token.director_keys.clone(),
            config_hash: token.config_hash,
            ca_hash,
        })
    }

    /// Returns the values to compare the pins of a token with, or why no token is known to work.
    pub fn current_pins(&self) -> Result<CurrentPins, TokenDefect> {
        let ca_hash = self
            .ca_hash()
            .map_err(|error| TokenDefect::NoAuthority(error.to_string()))?;

        let mut directors = Vec::new();
        for (node, member) in &self.state().members {
            if member.role != Role::Director {
                continue;
            }

            let links = member.address.links().iter();
            directors.push(DirectorPins {
                key: member.key,
                addresses: links
                    .map(|link| self.cluster.mesh.address_of(link))
                    .collect(),
                is_running: self.is_running(*node),
            });
        }

        Ok(CurrentPins {
            directors,
            config_hash: self.config_hash(),
            ca_hash,
        })
    }

    fn ca_hash(&self) -> Result<[u8; 32], CertificateError> {
        Ok(sha256(self.certificates.authority()?.certificate()))
    }

    fn config_hash(&self) -> Option<[u8; 32]> {
        let text = self.cluster_toml();
        (!text.is_empty()).then(|| sha256(text.as_bytes()))
    }

    /// Returns the text of this node's `cluster.toml`, which is empty if it has none.
    fn cluster_toml(&self) -> String {
        let config = self.config.borrow();
        config.cluster_text().unwrap_or_default().to_owned()
    }

    /// Returns the addresses and the keys of up to [`MAX_TOKEN_DIRECTORS`] directors.
    fn list_directors(&self) -> (Vec<SocketAddr>, Vec<KeyHash>) {
        // This node is listed first, because it is known to be running. The loop does not list it
        // again, because `certified` covers only peers.
        let config = self.config.borrow().clone();
        let mesh = &self.cluster.mesh;
        let links = config.node.address.links();
        let mut addresses: Vec<_> = links.iter().map(|link| mesh.address_of(link)).collect();
        let mut keys = vec![self.identity.credentials().key.hash()];

        for (node, member) in &self.state().members {
            // The key comes from the member's certificate. A witness could forge a key in
            // the replicated state, and so make the joining node send the token's secret
            // to the witness.
            if let Some(CertifiedPeer {
                role: Role::Director,
                key,
            }) = mesh.certified(*node)
                && keys.len() < MAX_TOKEN_DIRECTORS
            {
                let links = member.address.links();
                addresses.extend(links.iter().map(|link| mesh.address_of(link)));
                keys.push(key);
            }
        }

        (addresses, keys)
    }
}

impl Registrar for Admission {
    fn state(&self) -> Arc<State> {
        self.cluster.state()
    }

    fn is_running(&self, node: NodeId) -> bool {
        self.proposer.is_running(node)
    }

    fn explain_lost_quorum(&self) -> Option<String> {
        let ClusterHandle {
            node, raft, mesh, ..
        } = &self.cluster;
        let membership = raft.view().borrow().effective.clone();
        let log_fault = mesh.log().fault;
        let peers = mesh.connectivity().borrow().clone();
        if Participants::new(*node, log_fault, membership, &peers).have_majority() {
            return None;
        }

        let name = &self.identity.record.name;
        Some(format!(
            "{name} has no quorum. If that lasts, start the members that `hamesh status` lists as \
             unreachable there. If they are gone for good, run `hamesh recover` on {name}"
        ))
    }

    fn now(&self) -> WallTime {
        wall_now()
    }

    fn dial_back(
        &self,
        link: usize,
        address: SocketAddr,
        key: KeyHash,
    ) -> BoxFuture<'_, Result<(), ConnectError>> {
        Box::pin(self.cluster.mesh.dial_back(link, address, key))
    }

    fn propose(
        &self,
        invitation: InvitationId,
        member: NewMember,
        at: WallTime,
    ) -> BoxFuture<'_, Result<NodeId, HandlerError>> {
        Box::pin(async move {
            let command = Command::Join {
                invitation,
                member,
                at,
            };
            let outcome = self.proposer.propose(command, QUORUM_TIMEOUT).await?;
            let Outcome::Joined(node) = outcome else {
                return Err(RpcError::UnexpectedMessage.into());
            };

            let mut view = self.cluster.raft.view();
            let applied = view.wait_for(|view| view.state.members.contains_key(&node));
            timeout(QUORUM_TIMEOUT, applied).await??;
            Ok(node)
        })
    }

    fn authority(&self) -> Result<Arc<Authority>, HandlerError> {
        Ok(self.certificates.authority()?)
    }

    fn cluster_file(&self) -> BoxFuture<'_, FileCopy> {
        let copy = FileCopy {
            text: self.cluster_toml(),
            mode: PRIVATE_MODE,
        };
        Box::pin(std::future::ready(copy))
    }
}
