//! The reasons for refusing a command.

use crate::command::{FencingToken, GroupName, NodeId, Role, SessionId};
use std::net::IpAddr;

/// A precondition of a command does not hold, so the state is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum CommandError {
    #[error("cluster {0} already exists")]
    ClusterExists(String),
    #[error("an invitation with this ID already exists")]
    DuplicateInvitation,
    #[error("unknown invitation")]
    UnknownInvitation,
    #[error("the invitation was already used")]
    InvitationUsed,
    #[error("the invitation has expired")]
    InvitationExpired,
    #[error("the invitation is for a {invited}, not a {requested}")]
    WrongRole { invited: Role, requested: Role },
    #[error("the name {0} is in use")]
    NameInUse(String),
    #[error("{0} is not a member")]
    UnknownMember(NodeId),
    #[error(
        "incarnation {incarnation} of {name} is not newer than the registered {registered}: its disk is an old copy"
    )]
    StaleIncarnation { name: String, incarnation: u64, registered: u64 },
    #[error("{0} has restarted or opened a newer session")]
    StaleSessionRequest(String),
    #[error("{0} is a witness and cannot hold leases")]
    NotDirector(String),
    #[error("the lease duration must be positive and no longer than the promise")]
    InvalidLeaseTiming,
    #[error("session {0} has ended")]
    SessionEnded(SessionId),
    #[error("session {0} is fenced")]
    SessionFenced(SessionId),
    #[error("session {0} is not fenced")]
    SessionNotFenced(SessionId),
    #[error("the leadership that verified the expiry has ended")]
    LeadershipChanged,
    #[error("{0} has no holder and no candidates")]
    UnknownGroup(GroupName),
    #[error("session {0} is not a candidate for {1}")]
    SessionNotCandidate(SessionId, GroupName),
    #[error("{0} is not a candidate for {1}")]
    NodeNotCandidate(String, GroupName),
    #[error("{0} is drained")]
    Drained(String),
    #[error("{0} belongs to vip.{1}, which is held")]
    AddressHeld(IpAddr, GroupName),
    #[error("{0} is held by session {1}")]
    GroupHeld(GroupName, SessionId),
    #[error("the list of grants is empty")]
    NoGrants,
    #[error("{0} is being transferred to another session")]
    TransferInProgress(GroupName),
    #[error("{0} has been granted or amended in the meantime")]
    StaleAmendment(GroupName),
    #[error("no group of session {0} has an eligible successor")]
    NoSuccessor(SessionId),
    #[error("token {0} is not current")]
    StaleToken(FencingToken),
    #[error("the configuration of {1} on {0} differs from the holder's")]
    DefinitionMismatch(String, GroupName),
    #[error("{0} still has session {1}: stop hamesh on that node, or wait for its lease to expire")]
    SessionOpen(String, SessionId),
    #[error("{0} is the only member")]
    LastMember(String),
}
