//! What holders, voters and the leader say to each other on the lease plane.

use hamesh_raft::command::{GroupName, SessionId, FencingToken};
use hamesh_raft::membership::Membership;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// One datagram. Every one may be lost, doubled, late or out of order.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Message {
    /// Holder to voter: promise me. Each transmission has a number of its own, with its own `t0` (H6).
    Renew(Renew),
    /// Voter to holder: promised.
    Ack(Ack),
    /// Leader or standby to voter: what do you know of this session?
    SessionQuery(SessionQuery),
    /// Voter to leader or standby: this.
    SessionReport(SessionReport),
    /// Holder to heir: my gate is shut for all that comes to you under this token.
    TransferReady(FencingToken),
    /// Holder to voters: proposals that have stayed unapplied. The leader proposes them for the holder (V14).
    Relay(Vec<RelayedProposal>),
}

/// A proposal about one grant, in a form that fits a datagram.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RelayedProposal {
    /// The granted group.
    pub group: GroupName,
    /// The sender's token for the group.
    pub token: FencingToken,
    /// The proposed change.
    pub change: GrantChange,
}

/// A change that can cause a handover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum GrantChange {
    /// The gate is closed for the group, and the grant has been removed from the may-act record.
    Release {
        /// The sender's own session, if it only needs a newer token.
        to: Option<SessionId>,
    },
    /// The holder's effective VRRP priority has changed to this value.
    Priority(u8),
}

/// A request for promises.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Renew {
    /// For which session.
    pub sid: SessionId,
    /// Of this transmission.
    pub seq: u64,
    /// Random, of the process: an ack for another process's Renew counts for nothing (H1).
    pub process: u64,
    /// The log index up to which the holder has acted on its grants (V3).
    pub acted_index: u64,
}

/// A promise: this voter lets no successor be granted before Lg has passed on its clocks.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Ack {
    /// Echoed.
    pub sid: SessionId,
    /// Echoed.
    pub seq: u64,
    /// Echoed.
    pub process: u64,
    /// The voters in force by this voter's log (V5); its learners are left out.
    pub membership: Membership,
}

/// A question about a session.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SessionQuery {
    /// Which.
    pub sid: SessionId,
    /// Of the asking leadership; echoed.
    pub round: u64,
}

/// What a voter knows of a session.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SessionReport {
    /// Which.
    pub sid: SessionId,
    /// Echoed.
    pub round: u64,
    /// What it knows.
    pub activity: SessionActivity,
}

/// A voter's knowledge of one session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SessionActivity {
    /// Since the last promise, or since the voter could first have given one, whichever is later.
    pub idle_time: Duration,
    /// Since the last promise, if there was one.
    pub renewal_age: Option<Duration>,
    /// The greatest `acted` of its Renews.
    pub acted_index: u64,
    /// The Fence is applied and flushed here: `silent` can only grow from now on (H6).
    pub durably_fenced: bool,
}
