//! The reasons for refusing a command.

use crate::command::{FencingToken, GroupName, Role};
use std::net::IpAddr;

/// A precondition of a command does not hold, so the state is unchanged. Nodes and their sessions
/// appear by node name.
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
    #[error("the node is not a member")]
    UnknownMember,
    #[error(
        "incarnation {incarnation} of {name} is not newer than the registered {registered}: \
         its disk is an old copy"
    )]
    StaleIncarnation {
        name: String,
        incarnation: u64,
        registered: u64,
    },
    #[error("the cluster's tokens are already higher")]
    StaleEpoch,
    #[error("{0} has restarted or opened a newer session")]
    StaleSessionRequest(String),
    #[error("{0} is a witness and cannot hold leases")]
    NotDirector(String),
    #[error("the lease duration must be positive and no longer than the promise")]
    InvalidLeaseTiming,
    #[error("the lease of an open session cannot become longer")]
    LeaseNotShorter,
    #[error("the session has ended")]
    SessionEnded,
    #[error("the lease of {0} is being revoked")]
    SessionFenced(String),
    #[error("the session of {0} is not fenced")]
    SessionNotFenced(String),
    #[error("the leadership that verified the expiry has ended")]
    LeadershipChanged,
    #[error("{0} has no holder and no candidates")]
    UnknownGroup(GroupName),
    #[error("{0} is not a candidate for {1}")]
    NotCandidate(String, GroupName),
    #[error("{0} is drained")]
    Drained(String),
    /// An anycast director has lowered its priority to 0, which it does when its path to the real
    /// servers is degraded, and a fit director announces the VIP.
    #[error("{0} cannot reach real servers that other directors reach")]
    Yielding(String),
    #[error("{0} belongs to vip.{1}, which is held")]
    AddressHeld(IpAddr, GroupName),
    #[error("{0} is held by {1}")]
    GroupHeld(GroupName, String),
    #[error("the list of grants is empty")]
    NoGrants,
    #[error("{0} is being transferred to another node")]
    TransferInProgress(GroupName),
    #[error("{0} has been granted or amended in the meantime")]
    StaleAmendment(GroupName),
    #[error("no group of {0} has an eligible successor")]
    NoSuccessor(String),
    #[error("token {0} is not current")]
    StaleToken(FencingToken),
    #[error("the configuration of {1} on {0} differs from the holder's")]
    DefinitionMismatch(String, GroupName),
    #[error("{0} still has a lease: stop hamesh on that node, or wait for the lease to expire")]
    SessionOpen(String),
    #[error(
        "revision {0} is still pending; \
         wait, or run `hamesh config confirm` or `hamesh config rollback`"
    )]
    RevisionPending(u64),
    #[error(
        "revision {0} was created in the meantime; review the differences and apply the file again"
    )]
    RevisionConflict(u64),
    #[error("revision {0} is not pending; see `hamesh config history`")]
    RevisionNotPending(u64),
    #[error("{0} is the only member")]
    LastMember(String),
}
