//! Dispatches the messages that arrive over the mesh.

use super::admission::Admission;
use super::ca_rotation;
use super::certificate::Certificates;
use super::power_fencing::task::PowerHandle;
use super::proposer::Proposer;
use super::report::Reporter;
use super::rpc::{MAX_MESSAGE_BYTES, MemberList, Reply, Request, RpcClient, RpcError};
use crate::mesh::transport::{HandlerError, MeshHandler, MessageKind};
use crate::mesh::{join, peers};
use crate::model::ipvs::ServiceCounters;
use futures_util::future::BoxFuture;
use hamesh_gossip::Gossip;
use hamesh_raft::Raft;
use hamesh_raft::codec::WIRE;
use hamesh_raft::command::NodeId;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use tokio::sync::{mpsc, oneshot};

/// Rejects all requests until [`Self::enable`] is called. The handlers need the mesh, which needs this server first.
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
    pub history: mpsc::Sender<HistoryRequest>,
    pub read_counters: CounterReader,
    /// Set once the components that the report describes have started.
    pub reporter: Arc<OnceLock<Reporter>>,
    /// Set once the node can reload its configuration.
    pub rollout: Arc<OnceLock<RolloutHandler>>,
}

/// Answers the body of a [`Request::Rollout`] from a member.
pub type RolloutHandler =
    Box<dyn Fn(NodeId, Vec<u8>) -> BoxFuture<'static, Result<Vec<u8>, HandlerError>> + Send + Sync>;

/// Answers [`Request::Counters`]. Its duration grows with the number of real servers.
pub type CounterReader = Arc<dyn Fn(&str) -> Option<ServiceCounters> + Send + Sync>;

/// A [`Request::History`], which another thread answers so that it cannot delay Raft.
pub struct HistoryRequest {
    pub from: NodeId,
    pub body: Vec<u8>,
    pub reply: oneshot::Sender<serde_json::Result<Vec<u8>>>,
}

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
            handlers.rpc.ensure_not_suspended()?;
            match kind {
                MessageKind::Raft => {
                    let reply = handlers.raft.serve(from, body).await;
                    // The suspension may have started while a vote was being written to disk.
                    handlers.rpc.ensure_not_suspended()?;
                    Ok(reply?)
                }
                MessageKind::Request => {
                    let (request, level) = WIRE.decode_request(&body, MAX_MESSAGE_BYTES)?;
                    let reply = handlers.handle_request(from, request).await;
                    Ok(WIRE.encode(level, &reply.unwrap_or_else(|error| Reply::Failed(error.to_string()))))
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
            Request::Forwarded { origin, command } => self.proposer.propose_as_leader(origin, command).await?,
            Request::RotateCa(_) if !self.rpc.mesh.is_director(from) => {
                Reply::Failed(format!("{} is not a director", view.state.node_name(from)))
            }
            Request::RotateCa(request) => {
                Reply::CaRotated(ca_rotation::handle_step(&self.certificates, request).await?)
            }
            Request::Members => Reply::Members(MemberList { applied: view.applied, members: peers(&view.state) }),
            Request::Certificate(request) => Reply::Certificate(self.certificates.sign(from, &request)?.to_vec()),
            Request::Report => Reply::Report(self.reporter.get().ok_or(RpcError::Starting)?().await),
            Request::Rollout(body) => Reply::Rollout(self.rollout.get().ok_or(RpcError::Starting)?(from, body).await?),
            Request::Heartbeat => {
                Reply::Heartbeat(self.power.answer_heartbeat().await.ok_or("the node is taking over")?)
            }
            Request::History(body) => {
                let (reply, response) = oneshot::channel();
                self.history
                    .try_send(HistoryRequest { from, body, reply })
                    .map_err(|_| "the history thread is busy")?;
                Reply::History(response.await??)
            }
            Request::Counters(service) => {
                let read = self.read_counters.clone();
                Reply::Counters(tokio::task::spawn_blocking(move || read(&service)).await?)
            }
        })
    }
}
