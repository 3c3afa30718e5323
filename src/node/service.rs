//! What a node does with the messages of others: Raft's to Raft, gossip to gossip, requests to the leader or the lane.

use super::core::{Core, lock};
use super::director::Silence;
use super::requests::{Reply, Request};
use crate::mesh::join::{self, ClusterInfo, Invitation, Leader, Registrar, InvitationUser};
use crate::mesh::pki::authority::{Authority, KeyHash, sha256};
use crate::mesh::transport::MessageKind;
use crate::mesh::pki::identity::Peer;
use crate::mesh::wall_now;
use crate::mesh::transport::MeshHandler;
use futures_util::future::BoxFuture;
use hamesh_raft::codec;
use hamesh_raft::command::{NewMember, Command, InvitationId, NodeId, Outcome, Role, WallTime};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// How long a join may wait for a quorum.
const JOIN_PATIENCE: Duration = Duration::from_secs(5);

/// The mesh's ear. It exists before the node does, and answers nothing until then.
pub(crate) struct Ear {
    core: OnceLock<Arc<Core>>,
    silence: Silence,
}

/// Why one that serves without a lease answers nobody.
pub(crate) const SILENT: &str = "this node serves without a lease until it hears the others";

impl Ear {
    pub(crate) fn new(silence: Silence) -> Self {
        Self { core: OnceLock::new(), silence }
    }

    /// From now on the node answers.
    pub(crate) fn open(&self, core: Arc<Core>) {
        // Set once, by the one task that starts the node.
        self.core.set(core).ok();
    }
}

impl MeshHandler for Ear {
    fn handle_call(&self, from: NodeId, kind: MessageKind, body: Vec<u8>) -> BoxFuture<'static, Result<Vec<u8>, crate::mesh::transport::HandlerError>> {
        let Some(core) = self.core.get().cloned() else {
            return Box::pin(async { Err("this node is starting".into()) });
        };
        let silence = self.silence.clone();
        if silence.is_kept() {
            return Box::pin(async { Err(SILENT.into()) });
        }
        match kind {
            MessageKind::Raft => {
                Box::pin(async move {
                    let answer = core.raft.serve(from, body).await.map_err(|error| error.to_string());
                    // A vote that was long on its way to the disk is not given any more.
                    if silence.is_kept() { Err(SILENT.into()) } else { Ok(answer?) }
                })
            }
            MessageKind::Request => Box::pin(async move {
                let request = codec::decode::<Request>(&body, Request::LIMIT).map_err(|error| error.to_string())?;
                Ok(codec::encode(&core.serve(from, request).await))
            }),
            MessageKind::Gossip => Box::pin(async move { Err(format!("nobody answers {kind:?}").into()) }),
        }
    }

    fn handle_message(&self, from: NodeId, kind: MessageKind, body: Vec<u8>) {
        match kind {
            MessageKind::Gossip => {
                if let Some(core) = self.core.get() {
                    core.gossip.receive(from, body);
                }
            }
            MessageKind::Raft | MessageKind::Request => {}
        }
    }

    fn handle_join(&self, _from: SocketAddr, body: Vec<u8>) -> BoxFuture<'static, Vec<u8>> {
        let core = self.core.get().cloned();
        Box::pin(async move {
            match core {
                Some(core) => join::handle_request(&body, core.as_ref()).await,
                None => join::not_ready("this node is starting"),
            }
        })
    }
}

impl Core {
    /// The configuration that this node's join tokens pin. A witness pins none, because the file can name root scripts.
    pub(crate) fn token_config_hash(&self) -> Option<[u8; 32]> {
        let role = self.state().members.get(&self.me).map_or(self.identity.record.role, |member| member.role);
        let text = self.cluster().cluster_toml;
        (role == Role::Director && !text.is_empty()).then(|| sha256(text.as_bytes()))
    }

    async fn serve(&self, from: NodeId, request: Request) -> Reply {
        match request {
            Request::Propose(command) => self.carry(from, command).await,
            // Whoever votes may lead, and would then be believed without this.
            Request::Carried(of, command) if self.raft.view().borrow().membership.is_voter(from) => {
                self.lead(of, command).await
            }
            Request::Carried(..) => Reply::Failed("only a voter speaks for another member".to_owned()),
            Request::AuthorityKey => self.give_authority(from),
            Request::Members => {
                let view = self.raft.view().borrow().clone();
                Reply::Members(view.applied, peers(&view.state))
            }
            Request::Certificate(csr) => self.certify(from, &csr),
        }
    }

    /// The CA's key goes to voters only, and only inside the mesh.
    fn give_authority(&self, to: NodeId) -> Reply {
        if !self.raft.view().borrow().membership.is_voter(to) {
            return Reply::Failed(format!("{to} does not vote"));
        }
        match lock(&self.authority).as_ref() {
            Some(authority) => Reply::AuthorityKey(authority.key_pem()),
            None => Reply::Failed("this node does not have the CA's key".to_owned()),
        }
    }
}

impl Registrar for Core {
    fn leader(&self) -> Leader {
        let standing = self.raft.status().borrow().clone();
        match standing.leader {
            _ if standing.leading.is_some() => Leader::Local,
            Some(leader) if leader != self.me => match self.state().members.get(&leader) {
                Some(member) => Leader::Remote(member.address),
                None => Leader::Unknown,
            },
            Some(_) | None => Leader::Unknown,
        }
    }

    fn invitation(&self, id: InvitationId) -> Option<Invitation> {
        let state = self.state();
        let invitation = state.invitations.get(&id)?;
        let by = |node| match state.members.get(&node) {
            Some(member) => InvitationUser { name: member.name.clone(), key: member.key },
            None => InvitationUser { name: "a node that was removed".to_owned(), key: [0; 32] },
        };
        Some(Invitation {
            secret_hash: invitation.secret_hash,
            role: invitation.role,
            expires_at: invitation.expires_at,
            used_by: invitation.used_by.map(by),
        })
    }

    fn node_named(&self, name: &str) -> Option<NodeId> {
        self.state().member_named(name)
    }

    fn name_at(&self, address: SocketAddr) -> Option<String> {
        self.state().members.values().find(|member| member.address == address).map(|member| member.name.clone())
    }

    fn now(&self) -> WallTime {
        wall_now()
    }

    fn probe_joiner(&self, address: SocketAddr, key: KeyHash) -> BoxFuture<'_, Result<(), crate::mesh::transport::ConnectError>> {
        Box::pin(self.mesh.probe_joiner(address, key))
    }

    fn propose(
        &self,
        invitation: InvitationId,
        applicant: NewMember,
        at: WallTime,
    ) -> BoxFuture<'_, Result<NodeId, crate::mesh::transport::HandlerError>> {
        Box::pin(async move {
            match self.propose(Command::Join { invitation, member: applicant, at }, JOIN_PATIENCE).await? {
                Outcome::Joined(node) => Ok(node),
                Outcome::Refused(why) => Err(why.into()),
                Outcome::Done | Outcome::Opened(_) => Err("the state answered something else".into()),
            }
        })
    }

    fn authority(&self) -> Option<Arc<Authority>> {
        lock(&self.authority).clone()
    }

    fn cluster(&self) -> ClusterInfo {
        let state = self.state();
        let record = &self.identity.record;
        ClusterInfo {
            id: record.cluster,
            name: record.cluster_name.clone(),
            epoch: record.epoch,
            members: peers(&state),
            cluster_toml: self.config().cluster_file.as_ref().and_then(|file| file.text.clone()).unwrap_or_default(),
        }
    }
}

/// Every member as the mesh knows it.
pub(crate) fn peers(state: &hamesh_raft::state::State) -> BTreeMap<NodeId, Peer> {
    let peer = |member: &hamesh_raft::state::Member| Peer {
        address: member.address,
        key: member.key,
        incarnation: member.incarnation,
    };
    state.members.iter().map(|(node, member)| (*node, peer(member))).collect()
}
