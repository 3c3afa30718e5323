//! Carries lease changes from the lease thread to the notification thread.
//!
//! The lease thread only appends to an unbounded channel, so it never waits for the reader. It reports a release before
//! another node can learn of it, and the reader drains the channel before each decision.

use super::core::lock;
use super::number;
use super::served::Served;
use crate::model::event::Subject;
use crate::notify::leases::{LeaseTable, RequiredLease, Validity}; use crate::model::event::LeaseEvent;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_raft::command::FencingToken;
use std::sync::{Arc, Mutex, MutexGuard, mpsc};
use std::time::Duration;
use tokio::time::sleep;

/// How often an overdue lease is checked again.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// Limits the length of the channel while there are no notifications.
const DRAIN_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(crate) struct LeaseTracker {
    events: mpsc::Sender<LeaseEvent>,
    /// Locked only by the notification thread.
    reader: Arc<Mutex<Reader>>,
}

struct Reader {
    events: mpsc::Receiver<LeaseEvent>,
    table: LeaseTable,
}

impl Default for LeaseTracker {
    fn default() -> Self {
        let (sender, events) = mpsc::channel();
        Self { events: sender, reader: Arc::new(Mutex::new(Reader { events, table: LeaseTable::default() })) }
    }
}

impl LeaseTracker {
    pub(super) fn report(&self, event: LeaseEvent) {
        // Cannot fail, because `self` keeps the receiver alive.
        self.events.send(event).ok();
    }

    pub(super) fn report_acquired(&self, groups: &[&Served], token: FencingToken) {
        objects(groups).for_each(|object| self.report(LeaseEvent::Acquired(object, number(token))));
    }

    pub(super) fn report_released(&self, groups: &[&Served]) {
        objects(groups).for_each(|object| self.report(LeaseEvent::Released(object)));
    }

    /// Whether a notification that requires `lease` may be delivered now. Waits while the lease is overdue.
    pub(super) async fn permits(&self, lease: Option<&RequiredLease>) -> bool {
        let Some(lease) = lease else { return true };
        loop {
            let validity = self.drain().table.check(LeaseInstant::now(), lease);
            match validity {
                Validity::Valid => return true,
                Validity::Ended => return false,
                Validity::Overdue => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    pub(super) async fn drain_periodically(self) {
        loop {
            sleep(DRAIN_INTERVAL).await;
            drop(self.drain());
        }
    }

    fn drain(&self) -> MutexGuard<'_, Reader> {
        let mut reader = lock(&self.reader);
        while let Ok(event) = reader.events.try_recv() {
            reader.table.apply(event);
        }
        reader
    }
}

/// The VIP groups of one lease, and their sync group.
fn objects(groups: &[&Served]) -> impl Iterator<Item = Subject> {
    let sync = groups.first().and_then(|group| group.config.sync_group.clone());
    groups.iter().map(|group| Subject::Instance(group.name.clone())).chain(sync.map(Subject::SyncGroup))
}
