//! The reasons for refusing a command.

use crate::command::{FencingToken, GroupName, Outcome, Role};
use crate::pool::PoolFull;
use std::net::IpAddr;

pub(super) type Result<T = Outcome> = std::result::Result<T, CommandError>;

/// Applies every item of a batch. Fails only if all items fail, with the error of the last one.
pub(super) fn apply_each<T>(items: &[T], mut apply: impl FnMut(&T) -> Result) -> Result {
    let mut result = Err(CommandError::EmptyBatch);
    for item in items {
        let item_result = apply(item);
        result = result.or(item_result);
    }

    result
}

/// A precondition of a command does not hold, so the state is unchanged. Nodes and their sessions
/// appear by node name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum CommandError {
    #[error("cluster {name} already exists")]
    ClusterExists { name: String },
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
    #[error("this process of {0} is registered already")]
    AlreadyRegistered(String),
    #[error("the key has been revoked")]
    RevokedKey,
    #[error("the cluster's tokens are already higher")]
    StaleEpoch,
    #[error("{node} has restarted or opened a newer session")]
    StaleSessionRequest { node: String },
    #[error("{node} is a witness and cannot hold leases")]
    NotDirector { node: String },
    #[error("the lease duration must be positive and no longer than the promise")]
    InvalidLeaseTiming,
    #[error("the session has ended")]
    SessionEnded,
    #[error("the lease of {node} is being revoked")]
    SessionFenced { node: String },
    #[error("the session of {node} is not fenced")]
    SessionNotFenced { node: String },
    #[error("the leadership that verified the expiry has ended")]
    LeadershipChanged,
    #[error("{0} has no holder and no candidates")]
    UnknownGroup(GroupName),
    #[error("{node} is not a candidate for {group}")]
    NotCandidate { node: String, group: GroupName },
    #[error("{node} is drained")]
    Drained { node: String },
    /// An anycast director has lowered its priority to 0, which it does when its path to the real
    /// servers is degraded, and a fit director announces the VIP.
    #[error("{node} cannot reach real servers that other directors reach")]
    Yielding { node: String },
    #[error("{address} belongs to vip.{group}, which is held")]
    AddressHeld { address: IpAddr, group: GroupName },
    #[error("{group} is held by {holder}")]
    GroupHeld { group: GroupName, holder: String },
    #[error("the list of groups is empty")]
    EmptyBatch,
    #[error("{0} has a successor on another node")]
    SuccessorExists(GroupName),
    #[error("{0} has been granted or amended in the meantime")]
    StaleAmendment(GroupName),
    #[error("no group of {node} has an eligible successor")]
    NoSuccessor { node: String },
    #[error("token {0} is not current")]
    StaleToken(FencingToken),
    #[error("the configuration of {group} on {node} differs from the holder's")]
    DefinitionMismatch { node: String, group: GroupName },
    #[error("{node} still has a lease: stop hamesh on that node, or wait for the lease to expire")]
    SessionOpen { node: String },
    #[error(
        "revision {0} is still pending; \
         wait, or run `hamesh config confirm` or `hamesh config rollback`"
    )]
    RevisionPending(u64),
    #[error(
        "revision {latest} was created in the meantime; \
         review the differences and apply the file again"
    )]
    RevisionConflict { latest: u64 },
    #[error("revision {0} is not pending; see `hamesh config history`")]
    RevisionNotPending(u64),
    #[error("{node} is the only member")]
    LastMember { node: String },
    #[error(transparent)]
    PoolFull(#[from] PoolFull),
}
