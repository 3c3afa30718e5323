//! Dispatches the messages that arrive over the mesh.

use super::admission::Admission;
use super::ca_rotation;
use super::certificate::Certificates;
use super::delegate::Delegate;
use super::membership::relocation::Relocations;
use super::power_fencing::task::PowerHandle;
use super::proposer::Proposer;
use super::report::NodeReport;
use super::rpc::{MAX_MESSAGE_BYTES, MemberList, Reply, Request, RpcClient, RpcError};
use futures_util::future::BoxFuture;
use hamesh_gossip::Gossip;
use hamesh_mesh::transport::{HandlerError, MeshHandler, MessageKind};
use hamesh_mesh::{join, peers};
use hamesh_model::ipvs::ServiceCounters;
use hamesh_raft::Raft;
use hamesh_state::codec::WIRE;
use hamesh_state::command::NodeId;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

/// Rejects all requests until [`Self::enable`] is called. The handlers need the mesh, which needs
/// this server first.
#[derive(Default)]
pub struct RpcServer(OnceLock<Arc<RpcHandlers>>);

pub struct RpcHandlers {
    pub raft: Raft,
    pub rpc: RpcClient,
    pub gossip: Gossip,
    pub proposer: Proposer,
    pub certificates: Certificates,
    pub admission: Admission,
    pub power: PowerHandle,
    pub relocations: Relocations,
    pub read_counters: CounterReader,
    pub delegates: Arc<Delegates>,
}

/// The handlers that run on other threads.
#[derive(Default)]
pub struct Delegates {
    /// Answers [`Request::History`].
    pub history: Delegate<Vec<u8>, Vec<u8>>,
    /// Answers [`Request::Report`].
    pub report: Delegate<(), NodeReport>,
    /// Answers [`Request::Rollout`].
    pub rollout: Delegate<Vec<u8>, Vec<u8>>,
}

/// Answers [`Request::Counters`]. Its duration grows with the number of real servers.
pub type CounterReader = Arc<dyn Fn(&str) -> Option<ServiceCounters> + Send + Sync>;

impl RpcServer {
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
                MessageKind::Raft => Ok(handlers.raft.serve(from, body).await?),
                MessageKind::Request => {
                    let (request, level) = WIRE.decode_request(&body, MAX_MESSAGE_BYTES)?;
                    let reply = handlers.handle_request(from, request).await;
                    let reply = reply.unwrap_or_else(|error| Reply::Failed(error.to_string()));
                    Ok(WIRE.encode(level, &reply))
                }
                MessageKind::Gossip => Err(RpcError::UnexpectedMessage.into()),
            }
        })
    }

    fn handle_message(&self, from: NodeId, kind: MessageKind, body: Vec<u8>) {
        if let (MessageKind::Gossip, Some(handlers)) = (kind, self.0.get()) {
            handlers.gossip.receive(from, body);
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
}

impl RpcHandlers {
    async fn handle_request(&self, from: NodeId, request: Request) -> Result<Reply, HandlerError> {
        let view = self.raft.view().borrow().clone();
        Ok(match request {
            // Any voter can become the leader, so it is already trusted to act for other members.
            Request::Forwarded { .. } if !view.membership.is_voter(from) => {
                Reply::Failed(format!("{} is not a voter", view.state.node_name(from)))
            }
            Request::Propose(command) => self.proposer.propose_or_forward(from, command).await?,
            Request::Forwarded { origin, command } => {
                self.proposer.propose_as_leader(origin, command).await?
            }
            Request::RotateCa(_) if !self.rpc.mesh.is_director(from) => {
                Reply::Failed(format!("{} is not a director", view.state.node_name(from)))
            }
            Request::RotateCa(request) => {
                Reply::CaRotated(ca_rotation::handle_step(&self.certificates, request).await?)
            }
            Request::Members => Reply::Members(MemberList {
                applied: view.applied,
                members: peers(&view.state),
            }),
            Request::Certificate(request) => {
                Reply::Certificate(self.certificates.sign(from, &request)?.to_vec())
            }
            Request::Report => Reply::Report(self.delegates.report.call(from, ()).await?),
            Request::Rollout(body) => {
                Reply::Rollout(self.delegates.rollout.call(from, body).await?)
            }
            Request::History(body) => {
                Reply::History(self.delegates.history.call(from, body).await?)
            }
            Request::Heartbeat => {
                let answer = self.power.answer_heartbeat().await;
                Reply::Heartbeat(answer.ok_or("the node is taking over")?)
            }
            Request::Relocate(address) => {
                self.relocations.insert(from, address);
                Reply::Relocations(self.relocations.list())
            }
            Request::Relocations => Reply::Relocations(self.relocations.list()),
            Request::Counters(service) => {
                let read = self.read_counters.clone();
                Reply::Counters(tokio::task::spawn_blocking(move || read(&service)).await?)
            }
        })
    }
}
