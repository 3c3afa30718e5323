//! What one node knows of the cluster.

use crate::log_status::LogStatus;
use crate::membership::Membership;
use crate::state::State;
use std::sync::Arc;

/// This node's copy of the replicated state and the membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterView {
    /// The state after the entry at index `applied`.
    pub state: Arc<State>,
    /// The index of the last applied entry, or 0 if there is none.
    pub applied: u64,
    /// The last applied membership.
    pub membership: Membership,
    /// The last membership in the log, committed or not. It determines the quorums.
    pub effective: Membership,
    /// How far the node may rely on the log that this view comes from.
    pub log_status: LogStatus,
}
