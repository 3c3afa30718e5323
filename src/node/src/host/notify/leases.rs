//! Checks that the lease behind a MASTER notification is still valid when the notification is
//! delivered.
//!
//! The lease thread reports a release before another node can learn of it, and all its
//! [`LeaseEvent`]s are read before each check.

use hamesh_fencing::clock::LeaseInstant;
use hamesh_kernel::clock::lease_now;
use hamesh_kernel::thread::lock;
use hamesh_model::event::{LeaseEvent, Subject};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, mpsc};
use std::time::Duration;
use tokio::time::sleep;

/// How often an overdue lease is checked again.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// How often events are read without a notification, so that they do not pile up in the channel.
const DRAIN_INTERVAL: Duration = Duration::from_mins(1);

/// The lease that this node must hold when a notification is delivered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequiredLease {
    pub subject: Subject,
    /// The fencing token at the time of the event. `None` matches no lease.
    pub token: Option<u64>,
}

/// Tracks this node's leases from the lease thread's reports. It is shared by the tasks of
/// the notification thread.
#[derive(Clone)]
pub struct LeaseTracker(Arc<Mutex<Reader>>);

struct Reader {
    events: mpsc::Receiver<LeaseEvent>,
    /// Moves all reports that have arrived into `events`.
    fetch: Box<dyn Fn() + Send>,
    table: LeaseTable,
}

impl LeaseTracker {
    /// Creates a tracker that reads `events`. It calls `fetch` first, which must put everything
    /// that the lease thread has reported into that channel.
    pub fn new(events: mpsc::Receiver<LeaseEvent>, fetch: impl Fn() + Send + 'static) -> Self {
        let reader = Reader {
            events,
            fetch: Box::new(fetch),
            table: LeaseTable::default(),
        };
        Self(Arc::new(Mutex::new(reader)))
    }

    /// Whether a notification that requires `lease` may be delivered now. Waits while the lease is
    /// overdue.
    pub(super) async fn permits(&self, lease: Option<&RequiredLease>) -> bool {
        let Some(lease) = lease else { return true };

        loop {
            let validity = self.drain().table.check(lease_now(), lease);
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

    /// Applies all reported events, and returns the locked state.
    fn drain(&self) -> MutexGuard<'_, Reader> {
        let mut reader = lock(&self.0);
        (reader.fetch)();
        while let Ok(event) = reader.events.try_recv() {
            reader.table.apply(event);
        }

        reader
    }
}

/// The result of [`LeaseTable::check`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Validity {
    /// Deliver the notification now.
    Valid,
    /// Discard the notification.
    Ended,
    /// The last known deadline has passed. Wait for a renewal or a release: MASTER is not reported
    /// again after a renewal, so discarding the notification now could lose it.
    Overdue,
}

/// The leases of this node, according to the events applied so far.
#[derive(Debug, Default)]
struct LeaseTable {
    /// The fencing token of each held lease.
    tokens: BTreeMap<Subject, u64>,
    /// When all leases expire, unless they are renewed.
    deadline: LeaseInstant,
}

impl LeaseTable {
    fn apply(&mut self, event: LeaseEvent) {
        match event {
            LeaseEvent::Acquired(subject, token) => {
                self.tokens.insert(subject, token);
            }
            LeaseEvent::Renewed(deadline) => self.deadline = deadline,
            LeaseEvent::HandingOver(..) => {}
            LeaseEvent::Released(subject) => {
                self.tokens.remove(&subject);
            }
            LeaseEvent::ReleasedAll => *self = Self::default(),
        }
    }

    fn check(&self, now: LeaseInstant, lease: &RequiredLease) -> Validity {
        let held = self.tokens.get(&lease.subject).copied();
        if held.is_none() || held != lease.token {
            Validity::Ended
        } else if now.reached(self.deadline) {
            Validity::Overdue
        } else {
            Validity::Valid
        }
    }
}

#[cfg(test)]
mod tests {
    use super::LeaseEvent::{Acquired, Released, ReleasedAll, Renewed};
    use super::Validity::{Ended, Overdue, Valid};
    use super::*;
    use std::time::Duration;

    #[test]
    fn lease_is_valid_only_with_its_token_and_before_its_deadline() {
        let at = |millis| LeaseInstant::default() + Duration::from_millis(millis);
        let web = || Subject::Instance("web".to_owned());
        let suspended = LeaseInstant::from_parts(Duration::from_mins(1), Duration::ZERO);
        for (events, now, expected) in [
            (vec![], at(999), Valid),
            (vec![], at(1000), Overdue),
            (vec![], suspended, Overdue),
            (vec![Renewed(at(2000))], at(1000), Valid),
            (vec![Released(web())], at(0), Ended),
            (
                vec![Released(Subject::Instance("db".to_owned()))],
                at(0),
                Valid,
            ),
            (vec![Released(web()), Acquired(web(), 37)], at(0), Ended),
            (vec![ReleasedAll, Renewed(at(2000))], at(1000), Ended),
        ] {
            let mut table = LeaseTable::default();
            for event in [Renewed(at(1000)), Acquired(web(), 33)]
                .into_iter()
                .chain(events.clone())
            {
                table.apply(event);
            }
            let lease = RequiredLease {
                subject: web(),
                token: Some(33),
            };
            assert_eq!(table.check(now, &lease), expected, "{events:?} at {now:?}");
        }
    }
}
