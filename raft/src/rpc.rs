//! Raft RPCs: the wire format, validation, the server side and the client side.
//!
//! [`Request`] and [`Response`] are this crate's own wire types. [`serve`] validates a request,
//! and passes it to openraft. openraft sends its requests through one [`Client`] per peer,
//! which [`ClientFactory`] creates.

use crate::adapter::{OpenRaft, TypeConfig, from_openraft, to_openraft};
use crate::config::SNAPSHOT_TIMEOUT;
use crate::election::Election;
use crate::error::ServeError;
use crate::log_guard::LogGuard;
use futures_util::future::{BoxFuture, ready};
use futures_util::stream::{BoxStream, FuturesUnordered, StreamExt};
use hamesh_state::LogStatus;
use hamesh_state::codec::{FormatLevel, LEVELS, WIRE};
use hamesh_state::command::{Leadership, NodeId};
use hamesh_state::entry::{EntryPayload, LogEntry, LogId, Snapshot, Vote};
use hamesh_state::membership::Membership;
use hamesh_state::state::State;
use openraft::alias::{LogIdOf, SnapshotOf, VoteOf};
use openraft::error::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendError, SnapshotResponse, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{EmptyNode, OptionalSend, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The maximum encoded size of a command, in bytes. Enough to grant 2,400 groups with names of
/// maximum length.
pub const MAX_COMMAND: usize = 192 << 10;

// A batch of releases grows to less than three times its size when the leader names next holders.
const _: () = assert!(MAX_COMMAND >= 3 * hamesh_state::batch::MAX_BATCH_BYTES);

/// The maximum size of a request or response, in bytes. Enough for a snapshot or 300 commands of
/// maximum size.
pub const MAX_MESSAGE: usize = 64 << 20;

/// The timeout for an append or a heartbeat, in heartbeat intervals.
///
/// The follower waits for its disk during one of them. With four, the next heartbeat still arrives
/// within the leader lease.
const APPEND_TIMEOUT_HEARTBEATS: u32 = 4;

/// After a slow response, [`Client::max_entries`] grows by one part in this many.
const SLOW_GROWTH_DIVISOR: usize = 8;

/// Carries Raft RPCs to other nodes.
pub trait RaftTransport: Send + Sync + 'static {
    /// Delivers `request` to [`crate::Raft::serve`] on node `to` and returns the response.
    fn call(
        &self,
        to: NodeId,
        request: Vec<u8>,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, Unreachable>>;

    /// Returns the level at which requests to node `to` are encoded.
    fn format_level(&self, to: NodeId) -> FormatLevel;
}

/// The cause of a failed RPC. Raft retries after a backoff, which [`crate::Raft::reset_backoff`]
/// cancels.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct Unreachable(pub String);

/// A Raft request in its wire format. `last` is always the last entry of the sender's log.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Replicates the `entries` that follow `previous`. Without entries it is a heartbeat.
    Append {
        leader: Vote,
        previous: Option<LogId>,
        entries: Vec<LogEntry>,
        committed: Option<LogId>,
        /// An entry that the recipient has confirmed to this leader.
        acknowledged: Option<LogId>,
        /// Whether the leader is idle, so that its next heartbeat comes late.
        is_idle: bool,
    },
    /// Requests a vote.
    Vote {
        candidate: Vote,
        last: Option<LogId>,
        /// Whether the previous leader has handed over to the candidate.
        transfer: bool,
    },
    /// Queries whether the recipient would grant a vote, without changing its state.
    PreVote {
        candidate: Vote,
        last: Option<LogId>,
    },
    /// Replaces the state of a follower that is too far behind.
    Snapshot { leader: Vote, snapshot: Snapshot },
    /// Hands the leadership over to the voter `to`.
    Transfer {
        leader: Vote,
        to: NodeId,
        last: Option<LogId>,
    },
    /// Ends the recipient's idle state, because `sender` needs a leader.
    Wake { sender: NodeId },
    /// Requests the recipient's applied state, with which `sender` replaces an unusable log.
    Fetch { sender: NodeId },
}

/// The response to a [`Request`]. `Vote` also answers a pre-vote.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    Append(AppendResult),
    Vote {
        vote: Vote,
        granted: bool,
        last: Option<LogId>,
    },
    Snapshot {
        vote: Vote,
    },
    Transfer(TransferResult),
    Awake,
    Fetched(Snapshot),
}

/// A follower's response to an append.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppendResult {
    Success,
    /// The follower has confirmed the log only up to this entry.
    Partial(Option<LogId>),
    /// The follower lacks the previous entry.
    Conflict,
    /// The follower has this vote, which is higher than the sender's.
    HigherVote(Vote),
}

/// The response to a leadership transfer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransferResult {
    Done,
    /// The recipient's vote is no longer the one for the sender.
    VoteChanged {
        expected: Vote,
        actual: Vote,
    },
    /// The recipient has not flushed the sender's whole log.
    NotFlushed {
        expected: Option<LogId>,
        actual: Option<LogId>,
    },
}

impl Request {
    /// The node that the request claims to come from.
    fn sender(&self) -> NodeId {
        match self {
            Self::Append { leader: vote, .. }
            | Self::Vote {
                candidate: vote, ..
            }
            | Self::PreVote {
                candidate: vote, ..
            }
            | Self::Snapshot { leader: vote, .. }
            | Self::Transfer { leader: vote, .. } => vote.leadership.node,
            Self::Wake { sender } | Self::Fetch { sender } => *sender,
        }
    }

    /// The format level that a node must support to store the request's entries or snapshot.
    fn required_level(&self) -> Option<FormatLevel> {
        match self {
            Self::Append { entries, .. } => entries.iter().filter_map(LogEntry::raised_level).max(),
            Self::Snapshot { snapshot, .. } => Some(snapshot.state.format_level()),
            Self::Vote { .. }
            | Self::PreVote { .. }
            | Self::Transfer { .. }
            | Self::Wake { .. }
            | Self::Fetch { .. } => None,
        }
    }

    /// Describes the first precondition of openraft that the request violates. openraft would panic
    /// or misbehave on such a request.
    fn find_violation(&self) -> Option<&'static str> {
        match self {
            Self::Append {
                leader,
                previous,
                entries,
                ..
            } => find_append_violation(leader, *previous, entries),
            Self::Snapshot { leader, snapshot } => {
                let invalid_id = snapshot
                    .last
                    .is_none_or(|last| last.leadership > leader.leadership);
                let invalid =
                    !leader.committed || invalid_id || !has_valid_voter_sets(&snapshot.membership);
                invalid.then_some("snapshot has an invalid leader, log ID or membership")
            }
            Self::Transfer { leader, .. } => {
                (!leader.committed).then_some("transfer from an unelected node")
            }
            Self::Vote { candidate, .. } | Self::PreVote { candidate, .. } => candidate
                .committed
                .then_some("requested vote is already committed"),
            Self::Wake { .. } | Self::Fetch { .. } => None,
        }
    }
}

fn find_append_violation(
    leader: &Vote,
    previous: Option<LogId>,
    entries: &[LogEntry],
) -> Option<&'static str> {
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

        if let EntryPayload::Membership(membership) = &entry.payload {
            let matches_entry =
                membership.leadership == entry.leadership && membership.index == entry.index;
            if !has_valid_voter_sets(membership) || !matches_entry {
                return Some("membership is invalid or does not match its entry");
            }
        }

        next_index = next_index.saturating_add(1);
        last_leadership = Some(entry.leadership);
    }

    (!leader.committed).then_some("append from an unelected node")
}

/// Whether there is one voter set, or two during a change, and none is empty.
fn has_valid_voter_sets(membership: &Membership) -> bool {
    (1..=2).contains(&membership.voter_sets.len())
        && membership.voter_sets.iter().all(|set| !set.is_empty())
}

/// Whether this build could start Raft from `snapshot`.
fn is_storable(snapshot: &Snapshot) -> bool {
    snapshot.last.is_some()
        && has_valid_voter_sets(&snapshot.membership)
        && snapshot.state.format_level() <= LEVELS.newest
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
    election: &Election,
    guard: &LogGuard,
    from: NodeId,
    request: &[u8],
) -> Result<Vec<u8>, ServeError> {
    let (request, level) = WIRE
        .decode_request::<Request>(request, MAX_MESSAGE)
        .map_err(ServeError::Malformed)?;
    validate_request(&request, from)?;

    admit_request(&request, election, guard)?;

    // Refusing makes the leader treat this node as unreachable, so requests do not pile up behind
    // the failed disk.
    if let Some(fault) = election.store.disk_health().fault {
        return Err(ServeError::Disk(fault));
    }

    let response = dispatch_request(raft, election, guard, request).await?;
    Ok(WIRE.encode(level, &response))
}

/// Fails if `request` has a false sender, is inconsistent, or needs a newer build.
fn validate_request(request: &Request, from: NodeId) -> Result<(), ServeError> {
    if request.sender() != from {
        return Err(ServeError::Refused {
            from,
            reason: "the request names another node as its sender",
        });
    }

    if let Some(reason) = request.find_violation() {
        return Err(ServeError::Refused { from, reason });
    }

    // The entries that follow may have fields that this build would lose.
    if let Some(level) = request.required_level()
        && level > LEVELS.newest
    {
        return Err(ServeError::UnsupportedLevel(level));
    }

    Ok(())
}

/// Fails if the status of this node's log forbids serving `request`. An append that passes also
/// restarts the election timer.
fn admit_request(
    request: &Request,
    election: &Election,
    guard: &LogGuard,
) -> Result<(), ServeError> {
    match request {
        Request::Append {
            leader,
            previous,
            entries,
            acknowledged,
            is_idle,
            ..
        } => {
            guard.check_replication(*leader, *acknowledged, log_ids(*previous, entries))?;
            election.append_received(leader.leadership, *is_idle);
            Ok(())
        }
        Request::Snapshot { leader, snapshot } => {
            guard.check_replication(*leader, None, snapshot.last.into_iter())
        }
        Request::Vote { .. } | Request::PreVote { .. } | Request::Transfer { .. } => {
            guard.check_usable()
        }
        Request::Wake { .. } | Request::Fetch { .. } => Ok(()),
    }
}

async fn dispatch_request(
    raft: &OpenRaft,
    election: &Election,
    guard: &LogGuard,
    request: Request,
) -> Result<Response, ServeError> {
    let response = match request {
        Request::Append {
            leader,
            previous,
            entries,
            committed,
            ..
        } => {
            let result = serve_append(raft, election, leader, previous, entries, committed).await?;
            Response::Append(result)
        }
        Request::Vote {
            candidate,
            last,
            transfer,
        } => {
            let request = vote_request(election, candidate, last, transfer);
            vote_response(&raft.vote(request).await?)
        }
        Request::PreVote { candidate, last } => {
            // The sender's election timer has expired. Its next attempt succeeds if the leader does
            // not respond to this node either.
            election.wake();
            Response::Vote {
                vote: election.store.vote().unwrap_or(candidate),
                granted: election.grants_pre_vote(last),
                last: election.store.log_bounds().last,
            }
        }
        Request::Wake { .. } => {
            election.wake();
            Response::Awake
        }
        Request::Fetch { .. } => Response::Fetched(guard.share_snapshot()?),
        Request::Snapshot { leader, snapshot } => {
            let snapshot = to_openraft::snapshot(&snapshot);
            let response = raft
                .install_full_snapshot(to_openraft::vote(leader), snapshot)
                .await?;
            Response::Snapshot {
                vote: from_openraft::vote(&response.vote),
            }
        }
        Request::Transfer { leader, to, last } => {
            Response::Transfer(serve_transfer(raft, leader, to, last).await?)
        }
    };

    Ok(response)
}

/// The entries that an append shows to be in the leader's log.
fn log_ids(previous: Option<LogId>, entries: &[LogEntry]) -> impl Iterator<Item = LogId> {
    previous
        .into_iter()
        .chain(entries.iter().map(LogEntry::log_id))
}

/// Passes an append to openraft, and responds in time even if the disk is slow.
///
/// openraft responds only when the last entry of the request is flushed. If that takes longer than
/// a heartbeat interval, this confirms the part of the request that is already durable. The leader
/// can then commit that part, and sends the rest again.
async fn serve_append(
    raft: &OpenRaft,
    election: &Election,
    leader: Vote,
    previous: Option<LogId>,
    entries: Vec<LogEntry>,
    committed: Option<LogId>,
) -> Result<AppendResult, ServeError> {
    let ids: Vec<_> = log_ids(previous, &entries).collect();
    let rpc = AppendEntriesRequest {
        vote: to_openraft::vote(leader),
        prev_log_id: previous.map(to_openraft::log_id),
        entries: entries.into_iter().map(to_openraft::entry).collect(),
        leader_commit: committed.map(to_openraft::log_id),
    };

    let flush_timeout = election.timing.heartbeat;
    let Ok(response) = tokio::time::timeout(flush_timeout, raft.append_entries(rpc)).await else {
        return durable_part(election, leader.leadership, &ids).ok_or(ServeError::Flushing);
    };

    Ok(match response? {
        // A follower always accepts the whole request.
        Ok(_) => AppendResult::Success,
        // Its hint would only shorten the leader's search of a log with few entries.
        Err(AppendError::Conflict { .. }) => AppendResult::Conflict,
        Err(AppendError::HigherVote(vote)) => AppendResult::HigherVote(from_openraft::vote(&vote)),
    })
}

/// The response that confirms the durable part of an append. `None` if there is no such part.
///
/// `ids` are the append's previous entry and its new entries.
fn durable_part(election: &Election, leader: Leadership, ids: &[LogId]) -> Option<AppendResult> {
    let count = election.store.count_durable(leader, ids)?;
    if count == ids.len() {
        return Some(AppendResult::Success);
    }

    let last_durable = *ids[..count].last()?;
    Some(AppendResult::Partial(Some(last_durable)))
}

async fn serve_transfer(
    raft: &OpenRaft,
    leader: Vote,
    to: NodeId,
    last: Option<LogId>,
) -> Result<TransferResult, ServeError> {
    let request = TransferLeaderRequest::new(
        to_openraft::vote(leader),
        to.0,
        last.map(to_openraft::log_id),
    );
    let response = raft.handle_transfer_leader(request).await?;

    Ok(match response {
        Ok(()) => TransferResult::Done,
        Err(TransferLeaderError::VoteChanged { expected, actual }) => TransferResult::VoteChanged {
            expected: from_openraft::vote(&expected),
            actual: from_openraft::vote(&actual),
        },
        Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
            TransferResult::NotFlushed {
                expected: expected.as_ref().map(from_openraft::log_id),
                actual: actual.as_ref().map(from_openraft::log_id),
            }
        }
    })
}

/// Builds the request for openraft, so that the leader lease of [`Election`] replaces openraft's
/// own, which is far too long.
fn vote_request(
    election: &Election,
    candidate: Vote,
    last: Option<LogId>,
    transfer: bool,
) -> VoteRequest<TypeConfig> {
    let mut request = VoteRequest::new(to_openraft::vote(candidate), last.map(to_openraft::log_id));

    // openraft ignores its lease for a transfer from the leader that this node follows.
    if transfer || !election.has_leader() {
        request.leadership_transfer_from = election.store.vote().map(to_openraft::vote);
    }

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

/// The last entry that a follower has confirmed, or the reason for its refusal.
type AppendResponse = openraft::raft::AppendResult<TypeConfig>;

/// Creates the [`Client`] for each peer, for openraft and for pre-votes.
#[derive(Clone)]
pub(crate) struct ClientFactory {
    pub(crate) transport: Arc<dyn RaftTransport>,
    pub(crate) election: Arc<Election>,
}

impl ClientFactory {
    fn client(&self, to: NodeId) -> Client {
        Client {
            to,
            transport: self.transport.clone(),
            election: self.election.clone(),
            max_entries: usize::MAX,
        }
    }

    /// Sends a wake request to the other voters, in the background.
    ///
    /// A lost request is not repeated. If no heartbeat follows, the pre-vote has the same effect.
    pub(crate) fn request_wake(&self) {
        let sender = self.election.me;
        let timeout = self.election.timing.election_max;

        for voter in self.election.other_voters() {
            let request = WIRE.encode(
                self.transport.format_level(voter),
                &Request::Wake { sender },
            );
            tokio::spawn(self.transport.call(voter, request, timeout));
        }
    }

    /// Requests the applied state of the member `from`.
    pub(crate) async fn fetch_snapshot(&self, from: NodeId) -> Result<Snapshot, Unreachable> {
        let sender = self.election.me;
        let client = self.client(from);
        let request = Request::Fetch { sender };
        let response = client
            .call(RPCTypes::InstallSnapshot, request, SNAPSHOT_TIMEOUT)
            .await
            .map_err(|error| Unreachable(error.to_string()))?;

        match response {
            Response::Fetched(snapshot) if is_storable(&snapshot) => Ok(snapshot),
            Response::Fetched(_)
            | Response::Append(_)
            | Response::Vote { .. }
            | Response::Snapshot { .. }
            | Response::Transfer(_)
            | Response::Awake => Err(Unreachable(format!("{from} has sent no valid snapshot"))),
        }
    }

    /// Yields those of `voters` that would elect this node, as their responses arrive.
    pub(crate) fn request_pre_votes(&self, voters: BTreeSet<NodeId>) -> BoxStream<'static, NodeId> {
        let Election {
            me, store, timing, ..
        } = &*self.election;
        let term = store.vote().map_or(0, |vote| vote.leadership.term) + 1;
        let candidate = Vote {
            leadership: Leadership { term, node: *me },
            committed: false,
        };
        let request = Request::PreVote {
            candidate,
            last: store.log_bounds().last,
        };
        let timeout = timing.election_min;

        let calls = voters.into_iter().map(|voter| {
            let client = self.client(voter);
            let request = request.clone();
            async move {
                let response = client.request_vote(request, timeout).await.ok()?;
                response.vote_granted.then_some(voter)
            }
        });
        calls
            .collect::<FuturesUnordered<_>>()
            .filter_map(ready)
            .boxed()
    }
}

impl RaftNetworkFactory<TypeConfig> for ClientFactory {
    type Network = Client;

    async fn new_client(&mut self, target: u64, _: &EmptyNode) -> Client {
        // The node may have been removed and added again, with an empty log.
        self.election.forget_acknowledged(NodeId(target));
        self.client(NodeId(target))
    }
}

/// Sends RPCs to one node.
pub(crate) struct Client {
    to: NodeId,
    transport: Arc<dyn RaftTransport>,
    election: Arc<Election>,
    /// The maximum number of entries per append.
    ///
    /// It halves after a failure, doubles after a response within one heartbeat interval, and grows
    /// slowly otherwise. With a fixed size, a slow link could time out on every retry.
    max_entries: usize,
}

impl Client {
    /// Sends `request` and decodes the response. `kind` only labels the error for a timeout.
    async fn call(
        &self,
        kind: RPCTypes,
        request: Request,
        timeout: Duration,
    ) -> RpcResult<Response> {
        let bytes = WIRE.encode(self.transport.format_level(self.to), &request);
        // Do not rely on the transport to enforce the timeout.
        let result =
            tokio::time::timeout(timeout, self.transport.call(self.to, bytes, timeout)).await;

        let timed_out = Timeout {
            action: kind,
            id: self.election.me.0,
            target: self.to.0,
            timeout,
        };
        let bytes = result
            .map_err(|_| timed_out)?
            .map_err(|error| openraft::error::Unreachable::new(&error))?;

        WIRE.decode(&bytes, MAX_MESSAGE).map_err(|error| {
            let message = format!("cannot decode the response from {}: {error}", self.to);
            RPCError::Network(NetworkError::from_string(message))
        })
    }

    fn unexpected_response(&self) -> RPCError<TypeConfig> {
        let message = format!("unexpected response from {}", self.to);
        RPCError::Network(NetworkError::from_string(message))
    }

    async fn request_vote(
        &self,
        request: Request,
        timeout: Duration,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let response = self.call(RPCTypes::Vote, request, timeout).await?;
        let Response::Vote {
            vote,
            granted,
            last,
        } = response
        else {
            return Err(self.unexpected_response());
        };

        Ok(VoteResponse::new(
            to_openraft::vote(vote),
            last.map(to_openraft::log_id),
            granted,
        ))
    }

    /// Sends an append with `count` entries, and adapts the batch size to the result.
    async fn send_append(
        &mut self,
        request: Request,
        count: usize,
        heartbeat: Duration,
    ) -> RpcResult<AppendResult> {
        let started = Instant::now();
        let timeout = heartbeat * APPEND_TIMEOUT_HEARTBEATS;
        let response = self.call(RPCTypes::AppendEntries, request, timeout).await;

        self.max_entries = match &response {
            _ if count == 0 => self.max_entries,
            // A batch below the limit is no evidence for a higher one.
            Ok(_) if count < self.max_entries => self.max_entries,
            Ok(_) if started.elapsed() < heartbeat => self.max_entries.saturating_mul(2),
            Ok(_) => self
                .max_entries
                .saturating_add(self.max_entries / SLOW_GROWTH_DIVISOR + 1),
            Err(_) => (count / 2).max(1),
        };

        let Response::Append(result) = response? else {
            return Err(self.unexpected_response());
        };
        Ok(result)
    }

    /// Updates the leader's record of this follower.
    fn record_response(&self, append: &SentAppend, result: &AppendResult) {
        let is_current = match result {
            AppendResult::Success => append.last >= append.committed,
            AppendResult::Partial(matched) => matched.map(to_openraft::log_id) >= append.committed,
            AppendResult::Conflict => false,
            AppendResult::HigherVote(_) => return,
        };

        self.election
            .update_followers(append.leadership, |followers| {
                followers.response_received(append.sent_at, self.to, is_current);
                if let (AppendResult::Success, Some(last)) = (result, &append.last) {
                    followers.acknowledge(self.to, from_openraft::log_id(last));
                }
            });
    }
}

/// The properties of a sent append that are needed to interpret its response.
struct SentAppend {
    leadership: Leadership,
    sent_at: Instant,
    previous: Option<LogIdOf<TypeConfig>>,
    /// The last entry that was sent, or the previous one in a heartbeat.
    last: Option<LogIdOf<TypeConfig>>,
    committed: Option<LogIdOf<TypeConfig>>,
}

impl SentAppend {
    /// Converts the follower's `result` for openraft. `None` if this append cannot have that result.
    fn convert_result(&self, result: &AppendResult) -> Option<AppendResponse> {
        match *result {
            AppendResult::Success => Some(Ok(self.last)),
            AppendResult::Partial(matched) => {
                // openraft leaves this check to the transport.
                let matched = matched.map(to_openraft::log_id);
                let was_sent = (self.previous..=self.last).contains(&matched);
                was_sent.then_some(Ok(matched))
            }
            AppendResult::Conflict => Some(Err(AppendError::Conflict {
                log_id: self.previous?,
                hint: None,
            })),
            AppendResult::HigherVote(vote) => {
                Some(Err(AppendError::HigherVote(to_openraft::vote(vote))))
            }
        }
    }
}

impl RaftNetworkV2<TypeConfig> for Client {
    type SnapshotData = Arc<State>;

    async fn append_entries(
        &mut self,
        mut rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<AppendResponse> {
        rpc.entries.truncate(self.max_entries);
        let count = rpc.entries.len();

        let leader = from_openraft::vote(&rpc.vote);
        let append = SentAppend {
            leadership: leader.leadership,
            sent_at: Instant::now(),
            previous: rpc.prev_log_id,
            last: rpc
                .entries
                .last()
                .map(|entry| entry.log_id)
                .or(rpc.prev_log_id),
            committed: rpc.leader_commit,
        };
        let mut is_idle = false;
        self.election
            .update_followers(leader.leadership, |followers| {
                followers.request_sent(append.sent_at, self.to);
                is_idle = followers.is_idle();
            });

        // Silence lets the followers elect a leader that works.
        let store = &self.election.store;
        let can_lead = store.can_write() && store.status() == LogStatus::Intact;
        if !can_lead || (count == 0 && self.election.pauses_heartbeats()) {
            let cause = Unreachable("the leader has no quorum or no stored log".to_owned());
            return Err(openraft::error::Unreachable::new(&cause).into());
        }

        let request = Request::Append {
            leader,
            acknowledged: self.election.acknowledged(leader.leadership, self.to),
            previous: rpc.prev_log_id.as_ref().map(from_openraft::log_id),
            entries: rpc.entries.into_iter().map(from_openraft::entry).collect(),
            committed: rpc.leader_commit.as_ref().map(from_openraft::log_id),
            is_idle,
        };
        let result = self.send_append(request, count, option.hard_ttl()).await?;
        let Some(response) = append.convert_result(&result) else {
            return Err(self.unexpected_response());
        };

        self.record_response(&append, &result);
        Ok(response)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let request = Request::Vote {
            candidate: from_openraft::vote(&rpc.vote),
            last: rpc.last_log_id.as_ref().map(from_openraft::log_id),
            transfer: rpc.leadership_transfer_from.is_some(),
        };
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
        let request = Request::Snapshot {
            leader: from_openraft::vote(&vote),
            snapshot,
        };

        let timeout = option.hard_ttl();
        let response = tokio::select! {
            response = self.call(RPCTypes::InstallSnapshot, request, timeout) => response?,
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

        let response = self
            .call(RPCTypes::TransferLeader, request, option.hard_ttl())
            .await?;
        let Response::Transfer(transferred) = response else {
            return Err(self.unexpected_response());
        };

        Ok(match transferred {
            TransferResult::Done => Ok(()),
            TransferResult::VoteChanged { expected, actual } => {
                Err(TransferLeaderError::VoteChanged {
                    expected: to_openraft::vote(expected),
                    actual: to_openraft::vote(actual),
                })
            }
            TransferResult::NotFlushed { expected, actual } => {
                Err(TransferLeaderError::LogNotFlushed {
                    expected: expected.map(to_openraft::log_id),
                    actual: actual.map(to_openraft::log_id),
                })
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_outside_the_sent_entries_is_rejected() {
        let leadership = Leadership::default();
        let id = |index| Some(LogId { leadership, index });
        let mut append = SentAppend {
            leadership,
            sent_at: Instant::now(),
            previous: id(4).map(to_openraft::log_id),
            last: id(6).map(to_openraft::log_id),
            committed: None,
        };

        let is_accepted = [3, 4, 6, 7].map(|index| {
            let result = AppendResult::Partial(id(index));
            append.convert_result(&result).is_some()
        });
        assert_eq!(is_accepted, [false, true, true, false]);

        assert!(append.convert_result(&AppendResult::Conflict).is_some());
        append.previous = None;
        assert!(append.convert_result(&AppendResult::Conflict).is_none());
    }
}
