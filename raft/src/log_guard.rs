//! Enforces the [`LogStatus`] on a running node.

use crate::adapter::LogNotifier;
use crate::error::ServeError;
use crate::store::Store;
use hamesh_state::entry::{LogId, Vote};
use hamesh_state::log_status::{LogFault, LogStatus};
use std::sync::Arc;
use tokio::sync::watch;

/// Decides which Raft requests this node may serve.
///
/// A node with an unusable log serves none. A node that is still catching up takes no
/// part in elections.
#[derive(Clone)]
pub(crate) struct LogGuard {
    store: Store,
    notifier: Arc<LogNotifier>,
    new_fault: watch::Sender<Option<LogFault>>,
}

impl LogGuard {
    pub(crate) fn new(store: Store, notifier: Arc<LogNotifier>) -> Self {
        Self {
            store,
            notifier,
            new_fault: watch::Sender::new(None),
        }
    }

    /// Watches for a fault that is found while the node runs.
    pub(crate) fn new_fault(&self) -> watch::Receiver<Option<LogFault>> {
        self.new_fault.subscribe()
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
        if !matches!(self.store.status(), LogStatus::Usable { .. }) {
            return Err(ServeError::Rejoining);
        }

        let log = self.store.follower_log();
        if let Some(fault) = log.find_fault(leader, acknowledged, leader_entries) {
            self.abandon_log(fault);
            return Err(ServeError::Rejoining);
        }

        Ok(())
    }

    /// Fails if the node must neither vote nor become the leader.
    pub(crate) fn check_vote(&self) -> Result<(), ServeError> {
        if self.store.may_vote() {
            Ok(())
        } else {
            Err(ServeError::Rejoining)
        }
    }

    /// Marks the log as unusable, and informs the observer and the watchers of [`Self::new_fault`].
    pub(crate) fn abandon_log(&self, fault: LogFault) {
        self.store.mark_unusable(fault);
        self.notifier.votes_from(self.store.status().votes_from());
        self.new_fault.send_replace(Some(fault));
    }
}
