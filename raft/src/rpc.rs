//! Raft RPCs: the wire format, validation, the server side and the client side.

use crate::adapter::{OpenRaft, TypeConfig, from_openraft, to_openraft};
use crate::codec::{FormatLevel, LEVELS, WIRE};
use crate::command::NodeId;
use crate::entry::{EntryPayload, LogEntry, LogId, Snapshot, Vote};
use crate::error::ServeError;
use crate::membership::Membership;
use crate::state::State;
use crate::ticker::Ticker;
use futures_util::future::BoxFuture;
use openraft::alias::{SnapshotOf, VoteOf};
use openraft::error::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{EmptyNode, OptionalSend, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The maximum encoded size of a command, in bytes. Enough to grant 2,400 groups with names of maximum length.
pub const MAX_COMMAND: usize = 192 << 10;

/// The maximum size of a request or response, in bytes. Enough for a snapshot or 300 commands of maximum size.
pub const MAX_MESSAGE: usize = 64 << 20;

/// The timeout for an append that carries entries, in heartbeat intervals. With one interval, a follower with a slow
/// disk would receive the same entries forever. With four, the next heartbeat still arrives within the leader lease.
const APPEND_TIMEOUT_HEARTBEATS: u32 = 4;

/// Carries Raft RPCs to other nodes.
pub trait RaftTransport: Send + Sync + 'static {
    /// Delivers `request` to [`crate::Raft::serve`] on node `to` and returns the response.
    fn call(&self, to: NodeId, request: Vec<u8>, timeout: Duration)
    -> BoxFuture<'static, Result<Vec<u8>, Unreachable>>;

    /// Returns the level at which requests to node `to` are encoded.
    fn format_level(&self, to: NodeId) -> FormatLevel;
}

/// The cause of a failed RPC. Raft retries after a backoff, which [`crate::Raft::reset_backoff`] cancels.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct Unreachable(pub String);

#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    Append { leader: Vote, previous: Option<LogId>, entries: Vec<LogEntry>, committed: Option<LogId> },
    Vote { candidate: Vote, last: Option<LogId>, transfer: bool },
    PreVote { candidate: Vote, last: Option<LogId>, transfer: bool },
    Snapshot { leader: Vote, snapshot: Snapshot },
    Transfer { leader: Vote, to: NodeId, last: Option<LogId> },
}

#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    Append(AppendResult),
    Vote { vote: Vote, granted: bool, last: Option<LogId> },
    Snapshot { vote: Vote },
    Transfer(TransferResult),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppendResult {
    Success,
    Partial(Option<LogId>),
    Conflict,
    HigherVote(Vote),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransferResult {
    Done,
    VoteChanged { expected: Vote, actual: Vote },
    NotFlushed { expected: Option<LogId>, actual: Option<LogId> },
}

impl Request {
    /// The node that the request claims to come from.
    fn sender(&self) -> NodeId {
        match self {
            Self::Append { leader: vote, .. }
            | Self::Vote { candidate: vote, .. }
            | Self::PreVote { candidate: vote, .. }
            | Self::Snapshot { leader: vote, .. }
            | Self::Transfer { leader: vote, .. } => vote.leadership.node,
        }
    }

    /// The format level that a node must support to store the request's entries or snapshot.
    fn required_level(&self) -> Option<FormatLevel> {
        match self {
            Self::Append { entries, .. } => entries.iter().filter_map(LogEntry::raised_level).max(),
            Self::Snapshot { snapshot, .. } => Some(snapshot.state.format_level()),
            Self::Vote { .. } | Self::PreVote { .. } | Self::Transfer { .. } => None,
        }
    }

    /// Describes the first violated precondition of openraft, which would otherwise panic or misbehave.
    fn find_violation(&self) -> Option<&'static str> {
        match self {
            Self::Append { leader, previous, entries, .. } => {
                let mut next_index = previous.map_or(0, |id| id.index.saturating_add(1));
                let mut last_leadership = previous.map(|id| id.leadership);
                for entry in entries {
                    if entry.index != next_index {
                        return Some("entries are not consecutive");
                    }
                    if last_leadership.is_some_and(|last| entry.leadership < last)
                        || entry.leadership > leader.leadership
                    {
                        return Some("entry has an out-of-order leadership");
                    }
                    if let EntryPayload::Membership(membership) = &entry.payload
                        && !(has_valid_voter_sets(membership)
                            && (membership.leadership, membership.index) == (entry.leadership, entry.index))
                    {
                        return Some("membership is invalid or does not match its entry");
                    }
                    next_index = next_index.saturating_add(1);
                    last_leadership = Some(entry.leadership);
                }
                (!leader.committed).then_some("append from an unelected node")
            }
            Self::Snapshot { leader, snapshot } => {
                let invalid_id = snapshot.last.is_none_or(|last| last.leadership > leader.leadership);
                let invalid = !leader.committed || invalid_id || !has_valid_voter_sets(&snapshot.membership);
                invalid.then_some("snapshot has an invalid leader, log ID or membership")
            }
            Self::Transfer { leader, .. } => (!leader.committed).then_some("transfer from an unelected node"),
            Self::Vote { candidate, .. } | Self::PreVote { candidate, .. } => {
                candidate.committed.then_some("requested vote is already committed")
            }
        }
    }
}

fn has_valid_voter_sets(membership: &Membership) -> bool {
    (1..=2).contains(&membership.voter_sets.len()) && membership.voter_sets.iter().all(|set| !set.is_empty())
}

/// Returns whether `message` is a valid request or response. This is the entry point for fuzzing.
pub fn validate_message(message: &[u8]) -> bool {
    let request = WIRE.decode::<Request>(message, MAX_MESSAGE);
    let response = WIRE.decode::<Response>(message, MAX_MESSAGE);
    request.is_ok_and(|request| request.find_violation().is_none()) || response.is_ok()
}

/// Handles a request from the authenticated node `from`.
pub(crate) async fn serve(
    raft: &OpenRaft,
    ticker: &Ticker,
    from: NodeId,
    request: &[u8],
) -> Result<Vec<u8>, ServeError> {
    let (request, level) = WIRE.decode_request::<Request>(request, MAX_MESSAGE).map_err(ServeError::Malformed)?;
    if request.sender() != from {
        return Err(ServeError::Refused { from, reason: "the request names another node as its sender" });
    }
    if let Some(reason) = request.find_violation() {
        return Err(ServeError::Refused { from, reason });
    }
    // The entries that follow may have fields that this build would lose.
    if let Some(level) = request.required_level().filter(|level| *level > LEVELS.newest) {
        return Err(ServeError::UnsupportedLevel(level));
    }
    let response = match request {
        Request::Append { leader, previous, entries, committed } => {
            let rpc = AppendEntriesRequest {
                vote: to_openraft::vote(leader),
                prev_log_id: previous.map(to_openraft::log_id),
                entries: entries.into_iter().map(to_openraft::entry).collect(),
                leader_commit: committed.map(to_openraft::log_id),
            };
            let received_at = Instant::now();
            let response = raft.append_entries(rpc).await?;
            if !matches!(response, AppendEntriesResponse::HigherVote(_)) {
                ticker.pause(received_at);
            }
            Response::Append(match response {
                AppendEntriesResponse::Success => AppendResult::Success,
                AppendEntriesResponse::PartialSuccess(matched) => {
                    AppendResult::Partial(matched.as_ref().map(from_openraft::log_id))
                }
                AppendEntriesResponse::Conflict => AppendResult::Conflict,
                AppendEntriesResponse::HigherVote(vote) => AppendResult::HigherVote(from_openraft::vote(&vote)),
            })
        }
        Request::Vote { candidate, last, transfer } => {
            vote_response(&raft.vote(vote_request(candidate, last, transfer)).await?)
        }
        Request::PreVote { candidate, last, transfer } => {
            vote_response(&raft.pre_vote(vote_request(candidate, last, transfer)).await?)
        }
        Request::Snapshot { leader, snapshot } => {
            let snapshot = to_openraft::snapshot(&snapshot);
            let response = raft.install_full_snapshot(to_openraft::vote(leader), snapshot).await?;
            Response::Snapshot { vote: from_openraft::vote(&response.vote) }
        }
        Request::Transfer { leader, to, last } => {
            ticker.resume();
            let request = TransferLeaderRequest::new(to_openraft::vote(leader), to.0, last.map(to_openraft::log_id));
            Response::Transfer(match raft.handle_transfer_leader(request).await? {
                Ok(()) => TransferResult::Done,
                Err(TransferLeaderError::VoteChanged { expected, actual }) => TransferResult::VoteChanged {
                    expected: from_openraft::vote(&expected),
                    actual: from_openraft::vote(&actual),
                },
                Err(TransferLeaderError::LogNotFlushed { expected, actual }) => TransferResult::NotFlushed {
                    expected: expected.as_ref().map(from_openraft::log_id),
                    actual: actual.as_ref().map(from_openraft::log_id),
                },
            })
        }
    };
    Ok(WIRE.encode(level, &response))
}

fn vote_request(candidate: Vote, last: Option<LogId>, transfer: bool) -> VoteRequest<TypeConfig> {
    let mut request = VoteRequest::new(to_openraft::vote(candidate), last.map(to_openraft::log_id));
    request.leadership_transfer = transfer;
    request
}

fn vote_response(response: &VoteResponse<TypeConfig>) -> Response {
    Response::Vote {
        vote: from_openraft::vote(&response.vote),
        granted: response.vote_granted,
        last: response.last_log_id.as_ref().map(from_openraft::log_id),
    }
}

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

pub(crate) struct ClientFactory {
    pub(crate) me: NodeId,
    pub(crate) transport: Arc<dyn RaftTransport>,
}

/// Sends RPCs to one node.
pub(crate) struct Client {
    me: NodeId,
    to: NodeId,
    transport: Arc<dyn RaftTransport>,
    /// The batch size limit. It halves after a failure, doubles after a response within one heartbeat interval, and
    /// grows slowly otherwise. With a fixed size, a slow link could time out on every retry.
    max_entries: usize,
}

impl RaftNetworkFactory<TypeConfig> for ClientFactory {
    type Network = Client;

    async fn new_client(&mut self, target: u64, _: &EmptyNode) -> Client {
        Client { me: self.me, to: NodeId(target), transport: self.transport.clone(), max_entries: usize::MAX }
    }
}

impl Client {
    async fn call(&self, kind: RPCTypes, request: Request, timeout: Duration) -> RpcResult<Response> {
        let bytes = WIRE.encode(self.transport.format_level(self.to), &request);
        // Do not rely on the transport to enforce the timeout.
        let result = tokio::time::timeout(timeout, self.transport.call(self.to, bytes, timeout)).await;
        let timed_out = Timeout { action: kind, id: self.me.0, target: self.to.0, timeout };
        let bytes = result.map_err(|_| timed_out)?.map_err(|error| openraft::error::Unreachable::new(&error))?;
        WIRE.decode(&bytes, MAX_MESSAGE).map_err(|error| {
            let message = format!("cannot decode the response from {}: {error}", self.to);
            RPCError::Network(NetworkError::from_string(message))
        })
    }

    fn unexpected_response(&self) -> RPCError<TypeConfig> {
        RPCError::Network(NetworkError::from_string(format!("unexpected response from {}", self.to)))
    }

    async fn request_vote(&self, request: Request, timeout: Duration) -> RpcResult<VoteResponse<TypeConfig>> {
        let Response::Vote { vote, granted, last } = self.call(RPCTypes::Vote, request, timeout).await? else {
            return Err(self.unexpected_response());
        };
        Ok(VoteResponse::new(to_openraft::vote(vote), last.map(to_openraft::log_id), granted))
    }
}

impl RaftNetworkV2<TypeConfig> for Client {
    type SnapshotData = Arc<State>;

    async fn append_entries(
        &mut self,
        mut rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<AppendEntriesResponse<TypeConfig>> {
        let from_start = rpc.prev_log_id.is_none();
        let is_complete = rpc.entries.len() <= self.max_entries;
        rpc.entries.truncate(self.max_entries);
        let (sent, last) = (rpc.entries.len(), rpc.entries.last().map(|entry| entry.log_id));
        let request = Request::Append {
            leader: from_openraft::vote(&rpc.vote),
            previous: rpc.prev_log_id.as_ref().map(from_openraft::log_id),
            entries: rpc.entries.into_iter().map(from_openraft::entry).collect(),
            committed: rpc.leader_commit.as_ref().map(from_openraft::log_id),
        };
        let timeout = option.hard_ttl() * if sent > 0 { APPEND_TIMEOUT_HEARTBEATS } else { 1 };
        let started = Instant::now();
        let response = self.call(RPCTypes::AppendEntries, request, timeout).await;
        if sent > 0 {
            self.max_entries = match &response {
                // A partial batch is no evidence for a higher limit.
                Ok(_) if sent < self.max_entries => self.max_entries,
                Ok(_) if started.elapsed() < option.hard_ttl() => self.max_entries.saturating_mul(2),
                Ok(_) => self.max_entries.saturating_add(self.max_entries / 8 + 1),
                Err(_) => (sent / 2).max(1),
            };
        }
        let Response::Append(appended) = response? else {
            return Err(self.unexpected_response());
        };
        Ok(match appended {
            AppendResult::Success if !is_complete => AppendEntriesResponse::PartialSuccess(last),
            AppendResult::Success => AppendEntriesResponse::Success,
            AppendResult::Partial(matched) => AppendEntriesResponse::PartialSuccess(matched.map(to_openraft::log_id)),
            // A conflict at the start of the log is impossible, and would make openraft panic.
            AppendResult::Conflict if from_start => return Err(self.unexpected_response()),
            AppendResult::Conflict => AppendEntriesResponse::Conflict,
            AppendResult::HigherVote(vote) => AppendEntriesResponse::HigherVote(to_openraft::vote(vote)),
        })
    }

    async fn vote(&mut self, rpc: VoteRequest<TypeConfig>, option: RPCOption) -> RpcResult<VoteResponse<TypeConfig>> {
        let (candidate, last) = (from_openraft::vote(&rpc.vote), rpc.last_log_id.as_ref().map(from_openraft::log_id));
        let request = Request::Vote { candidate, last, transfer: rpc.leadership_transfer };
        self.request_vote(request, option.hard_ttl()).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let (candidate, last) = (from_openraft::vote(&rpc.vote), rpc.last_log_id.as_ref().map(from_openraft::log_id));
        let request = Request::PreVote { candidate, last, transfer: rpc.leadership_transfer };
        self.request_vote(request, option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<TypeConfig>,
        snapshot: SnapshotOf<TypeConfig, Arc<State>>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let snapshot = from_openraft::snapshot(&snapshot.meta, snapshot.snapshot);
        let request = Request::Snapshot { leader: from_openraft::vote(&vote), snapshot };
        let response = tokio::select! {
            response = self.call(RPCTypes::InstallSnapshot, request, option.hard_ttl()) => response?,
            closed = cancel => return Err(closed.into()),
        };
        let Response::Snapshot { vote } = response else {
            return Err(self.unexpected_response().into());
        };
        Ok(SnapshotResponse::new(to_openraft::vote(vote)))
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        let request = Request::Transfer {
            leader: from_openraft::vote(rpc.from_leader()),
            to: NodeId(*rpc.to_node_id()),
            last: rpc.last_log_id().map(from_openraft::log_id),
        };
        let response = self.call(RPCTypes::TransferLeader, request, option.hard_ttl()).await?;
        let Response::Transfer(transferred) = response else { return Err(self.unexpected_response()) };
        Ok(match transferred {
            TransferResult::Done => Ok(()),
            TransferResult::VoteChanged { expected, actual } => Err(TransferLeaderError::VoteChanged {
                expected: to_openraft::vote(expected),
                actual: to_openraft::vote(actual),
            }),
            TransferResult::NotFlushed { expected, actual } => Err(TransferLeaderError::LogNotFlushed {
                expected: expected.map(to_openraft::log_id),
                actual: actual.map(to_openraft::log_id),
            }),
        })
    }
}
