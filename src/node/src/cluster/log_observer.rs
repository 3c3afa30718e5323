//! Reports changes of the Raft log to the lease voter.

use hamesh_fencing::voter::{Event, Voter};
use hamesh_kernel::clock::lease_now;
use hamesh_kernel::thread::lock;
use hamesh_raft::LogObserver;
use hamesh_state::ClusterView;
use hamesh_state::entry::{EntryPayload, LogEntry};
use std::sync::{Arc, Mutex};

/// Passes each change of the Raft log to the [`Voter`].
///
/// The calls are synchronous, so that the voter knows of a `Fence` command before Raft
/// acknowledges its entry.
pub struct VoterObserver(pub Arc<Mutex<Voter>>);

impl VoterObserver {
    fn notify(&self, event: Event<'_>) {
        // The clock must be read under the lock; see "atomic promise" in `fencing/src/safety.md`.
        let mut voter = lock(&self.0);
        voter.handle(lease_now(), event);
    }
}

impl LogObserver for VoterObserver {
    fn appended(&self, entries: &[LogEntry]) {
        for entry in entries {
            match &entry.payload {
                EntryPayload::Command(command) => {
                    tracing::trace!(index = entry.index, ?command, "log entry appended");
                    self.notify(Event::Appended(entry.index, command));
                }
                EntryPayload::Membership(membership) => {
                    self.notify(Event::MembershipAppended(membership.clone()));
                }
                EntryPayload::Blank => {}
            }
        }
    }

    fn truncated(&self, from: u64) {
        self.notify(Event::Truncated(from));
    }

    fn flushed(&self, index: u64) {
        tracing::trace!(index, "log entry flushed");
        self.notify(Event::Flushed(index));
    }

    fn applied(&self, view: &ClusterView) {
        tracing::trace!(index = view.applied, "log entry applied");
        self.notify(Event::LogStatus(view.log_status));
        self.notify(Event::Applied(view.applied, &view.state, &view.membership));
    }
}
