//! The contents of the lease record.

use hamesh_raft::command::{FencingToken, GateId, GroupName, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

/// The session and the grants that the next process may resume.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LeaseRecord {
    /// The session.
    pub sid: SessionId,
    /// The session's lease duration.
    pub ttl: Duration,
    /// The session's promise duration.
    pub promise: Duration,
    /// The session can only be resumed with this gate.
    pub gate: GateId,
    /// The grants that may be resumed.
    pub grants: BTreeSet<(GroupName, FencingToken)>,
    /// The applied log index at the time of writing. An older state may list addresses that were since given up.
    pub applied: u64,
}
