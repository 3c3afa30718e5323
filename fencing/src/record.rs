//! The lease record, which lets a restarted process resume the session of the previous one.
//!
//! A grant is added before it is claimed, and removed before its Release is sent. The whole record
//! is removed before `OpenSession` and `CloseSession`. It therefore never lists a grant that a
//! pending proposal gives up.

use crate::clock::LeaseInstant;
use hamesh_state::command::{FencingToken, GateId, GroupName, SessionId};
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
    /// The gate that enforces the session's lease. The session cannot be resumed with another one.
    pub gate: GateId,
    /// The grants that may be resumed.
    pub grants: BTreeSet<(GroupName, FencingToken)>,
    /// The applied log index at the time of writing. The next process must not act on an older
    /// state, which may list addresses that were since given up.
    pub applied: u64,
    /// The session ends at this time, unless the next process has renewed it (rule "final lapse").
    /// An outdated value is safe.
    ///
    /// It changes with each renewal, so the record's file stores it apart from the encoded fields.
    #[serde(skip)]
    pub deadline: LeaseInstant,
}
