//! The requests between members, and their replies.
//!
//! Each request is a type that implements [`Call`], which names the type of its reply. On the wire,
//! it is a variant of [`Request`], and is answered with a [`Response`].

use super::report::NodeReport;
use hamesh_balancer::health::ServerUse;
use hamesh_balancer::lvs::ServerReading;
use hamesh_director::rollout::message::{self as rollout, NodeCheck, RunningText};
use hamesh_fencing::power::Answer;
use hamesh_fencing::tie_breaker::RehearsalResult;
use hamesh_mesh::pki::ca_rotation::RotationStep;
use hamesh_mesh::pki::identity::Peer;
use hamesh_mesh::transport::{CallError, Mesh, MessageKind};
use hamesh_model::ipvs::ServiceCounters;
use hamesh_model::resource::{GetResources, PeerResources, PrepareMove};
use hamesh_state::address::MeshAddress;
use hamesh_state::codec::{DecodeError, WIRE};
use hamesh_state::command::{Command, ConfigDigest, NodeId, Outcome};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// The limit for an encoded request or response.
pub const MAX_MESSAGE_BYTES: usize = 1 << 20;

/// Sends `request` to the member `to`, and returns its reply.
pub async fn call<C: Call>(
    mesh: &Mesh,
    to: NodeId,
    request: C,
    timeout: Duration,
) -> Result<C::Reply, RpcError> {
    let body = WIRE.encode(mesh.format_level(to), &request.into_request());
    let bytes = mesh.call(to, MessageKind::Request, body, timeout).await?;

    let response: Response = WIRE.decode(&bytes, MAX_MESSAGE_BYTES)?;
    C::extract_reply(response.map_err(RpcError::Remote)?)
}

/// A request that is encoded as a variant of `Requests`, and answered with one of `Replies`.
pub trait Call<Requests = Request, Replies = Reply> {
    /// The contents of its reply.
    type Reply;

    /// Wraps the request in its variant.
    fn into_request(self) -> Requests;

    /// Unwraps `reply`. Fails if it answers another kind of request.
    fn extract_reply(reply: Replies) -> Result<Self::Reply, RpcError>;
}

/// A reply, or the text of an error that a retry may resolve.
pub type Response = Result<Reply, String>;

/// Defines an enum of requests and one of replies from rows of `Variant(Request) -> Reply`, and
/// implements [`Call`] for each request.
///
/// The order of the rows is part of the wire format. An attribute on a row applies to the field of
/// both variants, which is where a new row needs [`hamesh_state::codec::Since`].
macro_rules! requests {
    (
        $(#[$requests_doc:meta])*
        pub enum $requests:ident;
        $(#[$replies_doc:meta])*
        pub enum $replies:ident;

        $($(#[$since:meta])* $variant:ident($request:ty) -> $reply:ty,)+
    ) => {
        $(#[$requests_doc])*
        #[derive(Debug, Serialize, Deserialize)]
        pub enum $requests {
            $($variant($(#[$since])* $request),)+
        }

        $(#[$replies_doc])*
        #[derive(Debug, Serialize, Deserialize)]
        pub enum $replies {
            $($variant($(#[$since])* $reply),)+
        }

        $(impl Call<$requests, $replies> for $request {
            type Reply = $reply;

            fn into_request(self) -> $requests {
                $requests::$variant(self)
            }

            fn extract_reply(reply: $replies) -> Result<Self::Reply, RpcError> {
                let $replies::$variant(reply) = reply else {
                    return Err(RpcError::UnexpectedMessage);
                };
                Ok(reply)
            }
        })+
    };
}

requests! {
    /// Any request between members.
    pub enum Request;
    /// The reply to the [`Request`] of the same name.
    pub enum Reply;

    Propose(Propose) -> ProposalReply,
    Forward(Forward) -> ProposalReply,
    RotateCa(RotateCa) -> Vec<u8>,
    Certificate(SignCertificate) -> Vec<u8>,
    Members(GetMembers) -> MemberList,
    Relocate(Relocate) -> (),
    Relocations(GetRelocations) -> BTreeMap<NodeId, MeshAddress>,
    Heartbeat(Heartbeat) -> Answer,
    History(ExchangeHistory) -> Vec<u8>,
    Counters(GetCounters) -> Option<ServiceCounters>,
    Report(GetReport) -> NodeReport,
    Rollout(RolloutRequest) -> Box<RolloutReply>,
    Rehearse(RehearseTieBreaker) -> RehearsalResult,
    Resources(GetResources) -> PeerResources,
    Move(PrepareMove) -> (),
    Store(StoreCommitIndex) -> (),
    Server(GetServer) -> ServerReport,
}

requests! {
    /// A request to a director about the replicated configuration.
    pub enum RolloutRequest;
    /// The reply to the [`RolloutRequest`] of the same name.
    pub enum RolloutReply;

    Check(CheckText) -> NodeCheck,
    Stage(StageText) -> (),
    Running(GetRunningText) -> RunningText,
    Stored(GetStoredText) -> Option<String>,
    Report(GetTrialReport) -> rollout::TrialReport,
    Export(ExportConfig) -> ExportedConfig,
}

/// Proposes a command. A voting director that is not the leader forwards it.
#[derive(Debug, Serialize, Deserialize)]
pub struct Propose(pub Command);

/// Forwards the proposal of a member that cannot reach the leader. Only a voting director may send
/// it.
#[derive(Debug, Serialize, Deserialize)]
pub struct Forward {
    /// The member that has proposed the command.
    pub origin: NodeId,
    pub command: Command,
}

/// The result of [`Propose`] or [`Forward`].
#[derive(Debug, Serialize, Deserialize)]
pub enum ProposalReply {
    /// The leader has applied the command.
    Applied(Outcome),
    /// The recipient is not the leader. It names the leader, if it knows one.
    NotLeader(Option<NodeId>),
    /// The command was refused for this reason, and a retry would not help.
    Refused(String),
}

/// Applies and stores a step of a CA rotation. Only a director may send it. The reply is a signing
/// request (PKCS #10, DER) for the recipient's key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RotateCa {
    /// The certificate of the new CA, in DER format.
    pub ca: Vec<u8>,
    /// The members that take part. A recipient that knows another member refuses the step.
    pub members: BTreeSet<NodeId>,
    pub step: RotationStep,
}

/// Sends a signing request (PKCS #10, DER) for the sender's key to a director. The reply is the
/// certificate, in DER format.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SignCertificate(pub Vec<u8>);

/// Requests the members in the recipient's state.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetMembers;

/// The members as of a log index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberList {
    /// The index of the last log entry that the list reflects.
    pub applied: u64,
    pub members: BTreeMap<NodeId, Peer>,
}

/// Announces the sender's address, which it cannot register yet.
#[derive(Debug, Serialize, Deserialize)]
pub struct Relocate(pub MeshAddress);

/// Requests the addresses that the recipient has received through [`Relocate`].
#[derive(Debug, Serialize, Deserialize)]
pub struct GetRelocations;

/// Tests whether the peer of a director that uses power fencing is running.
#[derive(Debug, Serialize, Deserialize)]
pub struct Heartbeat;

/// Tests a host as the tie-breaker of the pair. Only a director may send it.
#[derive(Debug, Serialize, Deserialize)]
pub struct RehearseTieBreaker(pub IpAddr);

/// Makes the recipient store a commit index of at least this value. The reply follows once that is
/// on its disk. Only a director may send it.
#[derive(Debug, Serialize, Deserialize)]
pub struct StoreCommitIndex(pub u64);

/// Exchanges events with the recipient's [history](super::history). The request and the reply are
/// JSON, so that an event can gain a field without a new format level.
#[derive(Debug, Serialize, Deserialize)]
pub struct ExchangeHistory(pub Vec<u8>);

/// Requests the IPVS counters of the service with this name. The reply is `None` if the service is
/// not programmed on the recipient.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetCounters(pub String);

/// Requests the recipient's use of one real server.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GetServer {
    pub service: String,
    pub server: SocketAddr,
}

/// The reply to [`GetServer`].
#[derive(Debug, Serialize, Deserialize)]
pub struct ServerReport {
    pub decision: ServerUse,
    pub kernel: ServerReading,
}

/// Requests the recipient's view of the network.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetReport;

/// Validates a `cluster.toml` without keeping it. Only a director may send it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CheckText(pub String);

/// Delivers the text of the revision that the sender will propose. Only a director may send it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StageText(pub String);

/// Requests the text of the running `cluster.toml`, if it has this digest.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GetRunningText(pub ConfigDigest);

/// Requests the text of the revision with this digest. Only a director may send it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GetStoredText(pub ConfigDigest);

/// Requests the recipient's state while a new configuration is on trial.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GetTrialReport;

/// Requests the running configuration as a `cluster.toml`. Only a director may send it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ExportConfig;

/// The reply to [`ExportConfig`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ExportedConfig {
    pub text: String,
    /// Whether `text` was converted from a `keepalived.conf`, and so describes only one node.
    pub is_converted: bool,
}

/// Why a request has no reply.
#[derive(Debug, thiserror::Error)]
pub enum RpcError {
    #[error("the node is still starting")]
    Starting,
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("malformed reply: {0}")]
    Decode(#[from] DecodeError),
    /// The recipient's handler failed with this message.
    #[error("{0}")]
    Remote(String),
    #[error("unexpected message type")]
    UnexpectedMessage,
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::assert_matches;

    #[test]
    fn reply_to_another_request_is_rejected_even_with_the_same_type() {
        let own = SignCertificate::extract_reply(Reply::Certificate(vec![1]));
        assert_eq!(own.unwrap(), [1]);

        let other = SignCertificate::extract_reply(Reply::RotateCa(vec![1]));
        assert_matches!(other, Err(RpcError::UnexpectedMessage));
    }
}
