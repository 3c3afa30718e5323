//! Enforces the [`LogStatus`](hamesh_state::LogStatus) on a running node.

use crate::adapter::LogNotifier;
use crate::error::ServeError;
use crate::store::Store;
use hamesh_state::LogFault;
use hamesh_state::entry::{LogId, Snapshot, Vote};
use std::sync::Arc;

/// Keeps a node with an unusable log from serving Raft requests.
#[derive(Clone)]
pub(crate) struct LogGuard {
    store: Store,
    notifier: Arc<LogNotifier>,
}

impl LogGuard {
    pub(crate) fn new(store: Store, notifier: Arc<LogNotifier>) -> Self {
        Self { store, notifier }
    }

    /// Fails if the node must take no part in Raft.
    pub(crate) fn check_usable(&self) -> Result<(), ServeError> {
        if self.store.status().is_usable() {
            Ok(())
        } else {
            Err(ServeError::Rejoining)
        }
    }

    /// Fails if the node must not accept entries, and abandons the log if the request reveals a
    /// fault in it.
    ///
    /// For the arguments, see [`hamesh_state::log_status::FollowerLog::find_fault`].
    pub(crate) fn check_replication(
        &self,
        leader: Vote,
        acknowledged: Option<LogId>,
        leader_entries: impl Iterator<Item = LogId>,
    ) -> Result<(), ServeError> {
        self.check_usable()?;

        let log = self.store.follower_log();
        if let Some(fault) = log.find_fault(leader, acknowledged, leader_entries) {
            self.abandon_log(fault);
            return Err(ServeError::Rejoining);
        }

        Ok(())
    }

    /// Returns the applied state for another member, unless the log is unusable.
    pub(crate) fn share_snapshot(&self) -> Result<Snapshot, ServeError> {
        self.check_usable()?;
        Ok(self.notifier.applied_snapshot())
    }

    /// Marks the log as unusable.
    pub(crate) fn abandon_log(&self, fault: LogFault) {
        self.store.mark_unusable(fault);
        self.publish_status();
    }

    /// Passes the status of the log to the observer, and to the watchers of the view.
    pub(crate) fn publish_status(&self) {
        self.notifier.set_log_status(self.store.status());
    }
}
