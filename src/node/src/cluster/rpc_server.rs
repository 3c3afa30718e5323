//! Dispatches the messages that arrive over the mesh.

use super::admission::Admission;
use super::ca_rotation;
use super::certificate::Certificates;
use super::delegate::Delegates;
use super::durability;
use super::handle::ClusterHandle;
use super::membership::relocation::Relocations;
use super::power_fencing::task::PowerHandle;
use super::proposer::Proposer;
use super::rpc::{
    Forward, MAX_MESSAGE_BYTES, MemberList, Propose, Relocate, Reply, Request, Response, RpcError,
    SignCertificate, StoreCommitIndex,
};
use futures_util::future::BoxFuture;
use hamesh_mesh::transport::{Connection, HandlerError, MeshHandler, MessageKind};
use hamesh_mesh::{join, peers};
use hamesh_state::codec::WIRE;
use hamesh_state::command::NodeId;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

/// The mesh's handler for Raft messages, gossip, join requests and [requests](Request).
///
/// It rejects all of them until [`Self::enable`] is called. The server must exist before the mesh,
/// but its handlers can only be created with the mesh.
#[derive(Default)]
pub struct RpcServer(OnceLock<Arc<RpcHandlers>>);

/// The components that answer requests.
pub struct RpcHandlers {
    pub cluster: ClusterHandle,
    pub proposer: Proposer,
    pub certificates: Certificates,
    pub admission: Admission,
    pub power: PowerHandle,
    pub relocations: Relocations,
    pub delegates: Arc<Delegates>,
}

impl RpcServer {
    /// Starts answering with `handlers`. Only the first call has an effect.
    pub fn enable(&self, handlers: RpcHandlers) {
        self.0.get_or_init(|| Arc::new(handlers));
    }
}

impl MeshHandler for RpcServer {
    fn handle_call(
        &self,
        from: NodeId,
        kind: MessageKind,
        body: Vec<u8>,
    ) -> BoxFuture<'static, Result<Vec<u8>, HandlerError>> {
        let handlers = self.0.get().cloned();
        Box::pin(async move {
            let handlers = handlers.ok_or(RpcError::Starting)?;
            match kind {
                MessageKind::Raft => Ok(handlers.cluster.raft.serve(from, body).await?),
                MessageKind::Request => {
                    let (request, level) = WIRE.decode_request(&body, MAX_MESSAGE_BYTES)?;
                    let reply = handlers.handle_request(from, request).await;
                    let response: Response = reply.map_err(|error| error.to_string());
                    Ok(WIRE.encode(level, &response))
                }
                MessageKind::Gossip => Err(RpcError::UnexpectedMessage.into()),
            }
        })
    }

    fn handle_message(&self, from: NodeId, kind: MessageKind, body: Vec<u8>) {
        if let (MessageKind::Gossip, Some(handlers)) = (kind, self.0.get()) {
            handlers.cluster.gossip.receive(from, body);
        }
    }

    fn handle_join(&self, _from: SocketAddr, body: Vec<u8>) -> BoxFuture<'static, Vec<u8>> {
        let handlers = self.0.get().cloned();
        Box::pin(async move {
            match handlers {
                Some(handlers) => join::handle_request(&body, &handlers.admission).await,
                None => join::not_ready(&RpcError::Starting.to_string()),
            }
        })
    }

    fn handle_applicant(&self, connection: Connection) -> BoxFuture<'static, ()> {
        let handlers = self.0.get().cloned();
        Box::pin(async move {
            if let Some(handlers) = handlers {
                join::secret::serve(&connection, &handlers.admission).await;
            }
        })
    }
}

impl RpcHandlers {
    /// Checks that the member `from` may send `request`, and passes it to its handler.
    async fn handle_request(&self, from: NodeId, request: Request) -> Result<Reply, HandlerError> {
        let view = self.cluster.raft.view().borrow().clone();
        let delegates = &self.delegates;

        Ok(match request {
            Request::Propose(Propose(command)) => {
                Reply::Propose(self.proposer.propose_or_forward(from, command).await?)
            }

            // The origin of a forwarded command is unverified. A release in the name of a director
            // that still serves would give the VIP two owners.
            Request::Forward(_)
            | Request::RotateCa(_)
            | Request::Rehearse(_)
            | Request::Resources(_)
            | Request::Move(_)
            | Request::Store(_)
                if !self.cluster.mesh.is_director(from) =>
            {
                return Err(format!("{} is not a director", view.state.node_name(from)).into());
            }
            Request::Forward(_) if !view.membership.is_voter(from) => {
                return Err(format!("{} is not a voter", view.state.node_name(from)).into());
            }

            Request::Forward(Forward { origin, command }) => {
                Reply::Forward(self.proposer.propose_as_leader(origin, command).await?)
            }
            Request::RotateCa(request) => {
                Reply::RotateCa(ca_rotation::handle_step(&self.certificates, request).await?)
            }
            Request::Certificate(SignCertificate(request)) => {
                Reply::Certificate(self.certificates.sign(from, &request)?.to_vec())
            }
            Request::Members(_) => Reply::Members(MemberList {
                applied: view.applied,
                members: peers(&view.state),
            }),
            Request::Relocate(Relocate(address)) => {
                self.relocations.insert(from, address);
                Reply::Relocate(())
            }
            Request::Relocations(_) => Reply::Relocations(self.relocations.list()),
            Request::Heartbeat(_) => {
                let answer = self.power.answer_heartbeat().await;
                Reply::Heartbeat(answer.ok_or("the node is taking over")?)
            }
            Request::Store(StoreCommitIndex(index)) => {
                Reply::Store(durability::store_locally(&self.cluster, index).await?)
            }

            Request::History(request) => {
                Reply::History(delegates.history.call(from, request).await?)
            }
            Request::Counters(request) => {
                Reply::Counters(delegates.counters.call(from, request).await?)
            }
            Request::Server(request) => Reply::Server(delegates.server.call(from, request).await?),
            Request::Report(request) => Reply::Report(delegates.report.call(from, request).await?),
            Request::Rehearse(request) => {
                Reply::Rehearse(delegates.rehearsal.call(from, request).await?)
            }
            Request::Resources(request) => {
                Reply::Resources(delegates.resources.call(from, request).await?)
            }
            Request::Move(request) => Reply::Move(delegates.moves.call(from, request).await?),
            // The rollout checks the sender's role itself.
            Request::Rollout(request) => {
                Reply::Rollout(delegates.rollout.call(from, request).await?)
            }
        })
    }
}
