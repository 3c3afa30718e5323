//! The errors of [`crate::Raft`], and their conversion from openraft's errors.

use crate::adapter::TypeConfig;
use hamesh_state::codec::{DecodeError, FormatLevel, LEVELS};
use hamesh_state::command::NodeId;
use hamesh_state::disk::DiskFault;
use openraft::error::{
    ChangeMembershipError, ClientWriteError, Fatal, ForwardReason, ForwardToLeader, RaftError,
};
use thiserror::Error;

/// An error from [`crate::Raft::start`].
#[derive(Debug, Error)]
pub enum StartError {
    /// The [`hamesh_state::Timing`] is inconsistent.
    #[error("invalid Raft timing: {0}")]
    Timing(String),
    /// openraft rejected the contents of the store.
    #[error("cannot start Raft: {0}")]
    Raft(String),
}

/// The local Raft node was shut down or has failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("Raft has stopped on this node: {0}")]
pub struct Stopped(pub String);

/// An error from [`crate::Raft::bootstrap`].
#[derive(Debug, Error)]
pub enum BootstrapError {
    /// This node already has a log or a vote.
    #[error("this node is already part of a cluster")]
    AlreadyBootstrapped,
    /// Raft has stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// An error from [`crate::Raft::take_over`].
#[derive(Debug, Error)]
pub enum TakeoverError {
    /// The log is empty.
    #[error("the log names no cluster")]
    NoCluster,
    /// The epoch does not begin after the last entry of the log.
    #[error("the log has already passed the new epoch")]
    StaleEpoch,
    /// Raft has stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// A failed proposal.
///
/// The command may still take effect after `LeadershipLost` and `Stopped`, but not otherwise.
#[derive(Debug, Error)]
pub enum ProposeError {
    /// This node is not the leader, or the required leadership has ended. Contains the current
    /// leader, if known.
    #[error("the node is not the leader")]
    NotLeader(Option<NodeId>),
    /// This node is the leader, but no quorum has responded recently.
    #[error("no quorum is reachable")]
    NoQuorum,
    /// The leadership ended after the command was appended.
    #[error("the leader changed; the command may still take effect")]
    LeadershipLost,
    /// The encoded command exceeds [`crate::MAX_COMMAND`].
    #[error("a command of {0} bytes is too long")]
    TooLong(usize),
    /// The command does not exist at the cluster's format level. Contains that level.
    #[error(
        "the command is not available at format level {0}; \
         upgrade all nodes and run `hamesh upgrade --finalize`"
    )]
    NeedsNewerFormat(FormatLevel),
    /// Raft has stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// A failed change of voters or learners.
#[derive(Debug, Error)]
pub enum MembershipChangeError {
    /// Proposing the change failed.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// The membership differs from the expected one, or another change is still uncommitted.
    #[error("another membership change is in progress or has just finished")]
    Conflict,
    /// The change is not allowed, for example because it leaves no voter or promotes a node that is
    /// not a learner.
    #[error("invalid membership change: {0}")]
    Invalid(&'static str),
}

/// An error from [`crate::Raft::serve`].
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum ServeError {
    #[error("cannot decode the Raft request: {0}")]
    Malformed(DecodeError),
    #[error("invalid Raft request: {reason}")]
    Refused { from: NodeId, reason: &'static str },
    #[error(
        "the cluster uses format level {0}, but this node supports {LEVELS}; upgrade hamesh there"
    )]
    UnsupportedLevel(FormatLevel),
    #[error("the disk of the node does not work: {0}")]
    Disk(DiskFault),
    #[error("the node is still flushing its vote or earlier entries")]
    Flushing,
    #[error("the node is rejoining the cluster")]
    Rejoining,
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// Converts openraft's error for a proposal.
pub(crate) fn write_error(error: ClientWriteError<TypeConfig>) -> ProposeError {
    match error {
        ClientWriteError::ForwardToLeader(ForwardToLeader {
            reason: ForwardReason::LeaseExpired,
            ..
        }) => ProposeError::NoQuorum,
        ClientWriteError::ForwardToLeader(to) => ProposeError::NotLeader(to.leader_id.map(NodeId)),
        ClientWriteError::LogEntryDiscarded(_) => ProposeError::LeadershipLost,
        // Only membership changes produce these, and `change_error` handles them.
        ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_) => {
            ProposeError::LeadershipLost
        }
    }
}

/// Converts openraft's error for a membership change.
pub(crate) fn change_error(
    error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>,
) -> MembershipChangeError {
    match error {
        RaftError::Fatal(fatal) => MembershipChangeError::Propose(Stopped::from(fatal).into()),
        RaftError::APIError(ClientWriteError::PreconditionFailed(_)) => {
            MembershipChangeError::Conflict
        }
        RaftError::APIError(ClientWriteError::ChangeMembershipError(refused)) => match refused {
            ChangeMembershipError::InProgress(_)
            | ChangeMembershipError::UncommittedLeaderLog(_) => MembershipChangeError::Conflict,
            ChangeMembershipError::EmptyMembership(_) => {
                MembershipChangeError::Invalid("it leaves no voter")
            }
            ChangeMembershipError::LearnerNotFound(_) => {
                MembershipChangeError::Invalid("a new voter is not a learner")
            }
            ChangeMembershipError::UnsupportedMembershipTransition(_)
            | ChangeMembershipError::NodeMetadataChanged(_)
            | ChangeMembershipError::UnprovenReadWriteIntersection(_)
            | ChangeMembershipError::WriteVoterWithoutReceiveLogs(_)
            | ChangeMembershipError::UserDefined(_) => {
                MembershipChangeError::Invalid("it is not supported")
            }
        },
        RaftError::APIError(
            other @ (ClientWriteError::ForwardToLeader(_) | ClientWriteError::LogEntryDiscarded(_)),
        ) => MembershipChangeError::Propose(write_error(other)),
    }
}

/// The text of a fatal error, without the log position and the Rust type name that openraft puts
/// before its cause.
pub(crate) fn fatal_cause(error: &impl ToString) -> String {
    let text = error.to_string();
    match text.split_once("::Error: ") {
        Some((_, cause)) => cause.to_owned(),
        None => text,
    }
}

impl From<Fatal<TypeConfig>> for Stopped {
    fn from(fatal: Fatal<TypeConfig>) -> Self {
        Self(fatal_cause(&fatal))
    }
}

impl From<Fatal<TypeConfig>> for ServeError {
    fn from(fatal: Fatal<TypeConfig>) -> Self {
        Self::Stopped(fatal.into())
    }
}

impl From<RaftError<TypeConfig>> for ServeError {
    fn from(error: RaftError<TypeConfig>) -> Self {
        Self::Stopped(Stopped(fatal_cause(&error)))
    }
}
