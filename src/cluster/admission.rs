//! Creates join tokens, and gives the join protocol access to the replicated state.

use super::certificate::Certificates;
use super::proposer::Proposer;
use super::rpc::RpcError;
use crate::config::Config;
use crate::mesh::join::{JoinToken, Leader, Registrar};
use crate::mesh::pki::authority::{Authority, AuthorityError, KeyHash, sha256};
use crate::mesh::pki::identity::Identity;
use crate::mesh::transport::{ConnectError, HandlerError, Mesh};
use crate::mesh::wall_now;
use futures_util::future::BoxFuture;
use hamesh_raft::Raft;
use hamesh_raft::command::{Command, InvitationId, NewMember, NodeId, Outcome, Role, WallTime};
use hamesh_raft::state::State;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_TOKEN_ADDRESSES: usize = 5;

#[derive(Clone)]
pub struct Admission {
    pub identity: Arc<Identity>,
    pub config: watch::Receiver<Arc<Config>>,
    pub raft: Raft,
    pub mesh: Mesh,
    pub proposer: Proposer,
    pub certificates: Certificates,
}

impl Admission {
    /// The token becomes valid once its [`Command::Invite`] is committed.
    pub fn generate_token(&self, role: Role) -> Result<JoinToken, AuthorityError> {
        let (state, record) = (self.state(), &self.identity.record);
        // This node is listed first, because it is known to be running.
        let mut addresses = vec![self.config.borrow().node.listen];
        addresses.extend(state.members.iter().filter(|(id, _)| **id != record.id).map(|(_, member)| member.address));
        addresses.truncate(MAX_TOKEN_ADDRESSES);
        // A witness must not vouch for a configuration, because the file can name scripts that run as root.
        let is_director = state.members.get(&record.id).map_or(record.role, |member| member.role) == Role::Director;
        let text = self.cluster_toml();
        let config_hash = (is_director && !text.is_empty()).then(|| sha256(text.as_bytes()));
        Ok(JoinToken { config_hash, ..JoinToken::generate(role, addresses, self.identity.pin()?)? })
    }
}

impl Registrar for Admission {
    fn leader(&self) -> Leader {
        let state = self.state();
        let status = self.raft.status().borrow().clone();
        if status.leading.is_some() {
            return Leader::Local;
        }
        let leader = status.leader.filter(|id| *id != self.identity.record.id).and_then(|id| state.members.get(&id));
        leader.map_or(Leader::Unknown, |member| Leader::Remote(member.address))
    }

    fn state(&self) -> Arc<State> {
        self.raft.view().borrow().state.clone()
    }

    fn now(&self) -> WallTime {
        wall_now()
    }

    fn probe_joiner(&self, address: SocketAddr, key: KeyHash) -> BoxFuture<'_, Result<(), ConnectError>> {
        Box::pin(self.mesh.probe_joiner(address, key))
    }

    fn propose(
        &self,
        invitation: InvitationId,
        member: NewMember,
        at: WallTime,
    ) -> BoxFuture<'_, Result<NodeId, HandlerError>> {
        Box::pin(async move {
            let outcome = self.proposer.propose(Command::Join { invitation, member, at }, QUORUM_TIMEOUT).await?;
            if let Outcome::Joined(node) = outcome { Ok(node) } else { Err(RpcError::UnexpectedMessage.into()) }
        })
    }

    fn authority(&self) -> Option<Arc<Authority>> {
        self.certificates.authority().ok()
    }

    fn cluster_toml(&self) -> String {
        self.config.borrow().cluster_file.as_ref().and_then(|file| file.text.clone()).unwrap_or_default()
    }
}
