//! Requests between members, and the client that sends them over the mesh.

use super::report::NodeReport;
use futures_util::future::BoxFuture;
use hamesh_fencing::power::Answer;
use hamesh_mesh::pki::ca_rotation::RotationStep;
use hamesh_mesh::pki::identity::Peer;
use hamesh_mesh::transport::{CallError, Mesh, MessageKind};
use hamesh_model::ipvs::ServiceCounters;
use hamesh_raft::{RaftTransport, Unreachable};
use hamesh_state::address::MeshAddress;
use hamesh_state::codec::{DecodeError, FormatLevel, WIRE};
use hamesh_state::command::{Command, NodeId, Outcome};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub const MAX_MESSAGE_BYTES: usize = 1 << 20;

#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Proposes a command. A recipient that is not the leader forwards it.
    Propose(Command),
    /// A step of a CA rotation. It is accepted only from a director.
    RotateCa(CaRotationRequest),
    Members,
    /// A certificate signing request (PKCS #10, DER) for the sender. Only a director can answer it.
    Certificate(Vec<u8>),
    /// A proposal that a voter forwards for a member that cannot reach the leader.
    Forwarded {
        origin: NodeId,
        command: Command,
    },
    /// A message for [`crate::cluster::history`].
    History(Vec<u8>),
    /// Requests the IPVS counters of the service with this name.
    Counters(String),
    /// Requests the recipient's view of the network.
    Report,
    /// A message about the replicated configuration, for the module `rollout`.
    Rollout(Vec<u8>),
    /// From a director that uses power fencing, to its peer.
    Heartbeat,
    /// The sender's address, which it cannot register yet.
    Relocate(MeshAddress),
    /// Requests the addresses that the recipient has received in that way.
    Relocations,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Reply {
    Applied {
        index: u64,
        outcome: Outcome,
    },
    /// Names the leader, if it is known.
    NotLeader(Option<NodeId>),
    /// A step of a CA rotation is stored. Contains a signing request (PKCS #10, DER) for the
    /// member's key.
    CaRotated(Vec<u8>),
    /// A permanent error.
    Refused(String),
    /// An error that a retry may resolve.
    Failed(String),
    Members(MemberList),
    /// In DER format.
    Certificate(Vec<u8>),
    History(Vec<u8>),
    /// `None` if the service is not programmed on the node.
    Counters(Option<ServiceCounters>),
    Report(NodeReport),
    Rollout(Vec<u8>),
    Heartbeat(Answer),
    Relocations(BTreeMap<NodeId, MeshAddress>),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CaRotationRequest {
    /// The certificate of the new CA, in DER format.
    pub ca: Vec<u8>,
    /// The members that take part. A recipient that knows another member refuses the step.
    pub members: BTreeSet<NodeId>,
    pub step: RotationStep,
}

/// The members as of a log index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberList {
    pub applied: u64,
    pub members: BTreeMap<NodeId, Peer>,
}

#[derive(Debug, thiserror::Error)]
pub enum RpcError {
    #[error("the node is still starting")]
    Starting,
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("malformed reply: {0}")]
    Decode(#[from] DecodeError),
    #[error("{0}")]
    Remote(String),
    #[error("unexpected message type")]
    UnexpectedMessage,
}

#[derive(Clone)]
pub struct RpcClient {
    pub mesh: Mesh,
}

impl RpcClient {
    /// Returns [`Reply::Failed`] as [`RpcError::Remote`].
    pub async fn request(
        &self,
        to: NodeId,
        request: &Request,
        timeout: Duration,
    ) -> Result<Reply, RpcError> {
        let body = WIRE.encode(self.mesh.format_level(to), request);
        let bytes = self
            .mesh
            .call(to, MessageKind::Request, body, timeout)
            .await?;

        let reply = WIRE.decode(&bytes, MAX_MESSAGE_BYTES)?;
        if let Reply::Failed(reason) = reply {
            Err(RpcError::Remote(reason))
        } else {
            Ok(reply)
        }
    }
}

impl RaftTransport for RpcClient {
    fn call(
        &self,
        to: NodeId,
        request: Vec<u8>,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, Unreachable>> {
        let client = self.clone();
        Box::pin(async move {
            let reply = client
                .mesh
                .call(to, MessageKind::Raft, request, timeout)
                .await;
            reply.map_err(|error| Unreachable(error.to_string()))
        })
    }

    fn format_level(&self, to: NodeId) -> FormatLevel {
        self.mesh.format_level(to)
    }
}
