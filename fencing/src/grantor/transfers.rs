//! Paces planned transfers, so that a large failback is fast and no group is down for long.
//!
//! A group is down from the closing of the holder's gate until the successor has claimed it.
//! Closing is much faster than claiming, so transfers start only as fast as successors finish them.
//! Two batches overlap: one is committed and closed while the successor claims the other.
//!
//! ```text
//! batch 1   | commit, close | claim          |
//! batch 2   | commit, close |                | claim          |
//! batch 3                                    | commit, close || claim          |
//! ```

use crate::clock::LeaseInstant;
use hamesh_state::command::{FencingToken, GroupName, NodeId, SessionId};
use hamesh_state::state::State;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The groups of a batch share their log entries and gate transactions. They are down together, so
/// a large batch lengthens their outage. Every node makes several passes over all groups for each
/// batch, so small batches prolong a large failback.
const MAX_BATCH_SIZE: usize = 128;
const MAX_RUNNING_TRANSFERS: usize = 2 * MAX_BATCH_SIZE;
/// A transfer stops counting as running after this long. Its claim may have failed, or the report
/// may be lost.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(500);

/// The transfers that are due, and those that are running.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct TransferQueue {
    waiting: BTreeSet<GroupName>,
    running: BTreeMap<GroupName, Transfer>,
    /// The highest token whose claims each node has reported as complete.
    claimed: BTreeMap<NodeId, FencingToken>,
}

#[derive(Clone, Copy, Debug, Hash)]
struct Transfer {
    to: SessionId,
    timeout_at: LeaseInstant,
}

impl TransferQueue {
    pub(super) fn push(&mut self, group: GroupName) {
        self.waiting.insert(group);
    }

    /// Removes the next batch from the queue, if there is room to start all of it.
    pub(super) fn pop_batch(&mut self) -> Option<Vec<GroupName>> {
        let size = self.waiting.len().min(MAX_BATCH_SIZE);
        if size == 0 || self.running.len() + size > MAX_RUNNING_TRANSFERS {
            return None;
        }

        let groups = std::iter::from_fn(|| self.waiting.pop_first());
        Some(groups.take(size).collect())
    }

    /// Records that the transfer of `group` to the session `to` is being proposed.
    pub(super) fn start(&mut self, now: LeaseInstant, group: GroupName, to: SessionId) {
        let timeout_at = now + TRANSFER_TIMEOUT;
        self.running.insert(group, Transfer { to, timeout_at });
    }

    /// Records a [`crate::message::Message::Claimed`]. It also stands for the lower tokens, whose
    /// reports may be lost.
    pub(super) fn on_claimed(&mut self, from: NodeId, token: FencingToken) {
        let highest = self.claimed.entry(from).or_insert(token);
        *highest = token.max(*highest);
    }

    /// Forgets the transfers that are complete or have timed out.
    pub(super) fn remove_finished(&mut self, now: LeaseInstant, state: &State) {
        let is_claimed = |group: &str, to: SessionId| {
            let session = state.sessions.get(&to);
            let claimed = session.and_then(|session| self.claimed.get(&session.node));
            let mut grants = state.holder(group).into_iter().chain(state.transfer(group));
            grants.any(|grant| grant.sid == to && Some(&grant.token) <= claimed)
        };

        self.running.retain(|group, transfer| {
            !now.reached(transfer.timeout_at) && !is_claimed(group, transfer.to)
        });
    }

    /// When a timeout may make room for a waiting transfer.
    pub(super) fn deadline(&self) -> Option<LeaseInstant> {
        if self.waiting.is_empty() {
            return None;
        }

        let timeouts = self.running.values().map(|transfer| transfer.timeout_at);
        timeouts.reduce(LeaseInstant::earlier)
    }
}
