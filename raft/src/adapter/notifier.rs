//! Reports log and state changes to the [`LogObserver`] and publishes the [`ClusterView`].

use crate::observer::LogObserver;
use hamesh_state::entry::{EntryPayload, LogEntry, LogId, Snapshot};
use hamesh_state::membership::Membership;
use hamesh_state::mutex::lock;
use hamesh_state::{ClusterView, LogStatus};
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::watch;

/// Reports changes to the observer, one at a time.
///
/// The log, the disk writer and the state machine run on different threads, so every call to the
/// observer is made under the lock of `inner`.
pub(crate) struct LogNotifier {
    observer: Arc<dyn LogObserver>,
    views: watch::Sender<ClusterView>,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    /// The number of truncations so far. See [`LogGeneration`].
    generation: u64,
    /// The memberships that are appended but not applied, in log order. The last one is in effect.
    unapplied_memberships: Vec<Membership>,
    /// The last applied entry.
    last_applied: Option<LogId>,
    /// The last published view.
    view: ClusterView,
}

/// The number of truncations before a write was queued. It reveals whether the flush of that
/// write is outdated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogGeneration(u64);

impl LogNotifier {
    pub(crate) fn new(observer: Arc<dyn LogObserver>, log_status: LogStatus) -> Self {
        let view = ClusterView {
            log_status,
            ..ClusterView::default()
        };

        Self {
            observer,
            views: watch::Sender::new(view.clone()),
            inner: Mutex::new(Inner {
                view,
                ..Inner::default()
            }),
        }
    }

    pub(crate) fn views(&self) -> watch::Receiver<ClusterView> {
        self.views.subscribe()
    }

    /// Reports new entries. The result must be passed to [`Self::flushed`] once they are durable.
    pub(crate) fn appended(&self, entries: &[LogEntry]) -> LogGeneration {
        let mut inner = self.inner();
        for entry in entries {
            if let EntryPayload::Membership(membership) = &entry.payload {
                inner.unapplied_memberships.push(membership.clone());
            }
        }

        if !entries.is_empty() {
            self.observer.appended(entries);
        }
        self.publish_effective(&mut inner);

        LogGeneration(inner.generation)
    }

    /// Reports the removal of the entries at index `from` and above, and starts a new generation.
    pub(crate) fn truncated(&self, from: u64) -> LogGeneration {
        let mut inner = self.inner();
        inner.generation += 1;
        inner
            .unapplied_memberships
            .retain(|membership| membership.index < from);

        self.observer.truncated(from);
        self.publish_effective(&mut inner);

        LogGeneration(inner.generation)
    }

    /// Reports a flush up to `index`, unless the log has been truncated since `generation`. In that
    /// case `index` may now refer to another entry, which is not durable yet.
    pub(crate) fn flushed(&self, generation: LogGeneration, index: u64) {
        let inner = self.inner();
        if inner.generation == generation.0 {
            self.observer.flushed(index);
        }
    }

    /// Reports a durable snapshot up to `index`. No truncation can invalidate it.
    pub(crate) fn installed(&self, index: u64) {
        let _guard = self.inner();
        self.observer.flushed(index);
    }

    /// Reports and publishes a new status of the log.
    pub(crate) fn set_log_status(&self, status: LogStatus) {
        let mut inner = self.inner();
        if inner.view.log_status == status {
            return;
        }

        inner.view.log_status = status;
        self.observer.applied(&inner.view);
        self.views.send_replace(inner.view.clone());
    }

    /// Returns the applied state as a snapshot.
    pub(crate) fn applied_snapshot(&self) -> Snapshot {
        let inner = self.inner();
        Snapshot {
            last: inner.last_applied,
            membership: inner.view.membership.clone(),
            state: inner.view.state.clone(),
        }
    }

    /// Reports and publishes a new applied state.
    pub(crate) fn applied(&self, applied: &Snapshot) {
        let mut inner = self.inner();

        // This also drops uncommitted memberships that a snapshot has replaced.
        if let Some(last) = applied.last {
            inner
                .unapplied_memberships
                .retain(|membership| membership.index > last.index);
        }

        let effective = inner.unapplied_memberships.last();
        inner.view = ClusterView {
            state: applied.state.clone(),
            applied: applied.last.map_or(0, |last| last.index),
            membership: applied.membership.clone(),
            effective: effective.unwrap_or(&applied.membership).clone(),
            log_status: inner.view.log_status,
        };
        inner.last_applied = applied.last;

        self.observer.applied(&inner.view);
        self.views.send_replace(inner.view.clone());
    }

    /// Publishes the view again if an append or a truncation has changed the effective membership.
    fn publish_effective(&self, inner: &mut Inner) {
        let effective = inner
            .unapplied_memberships
            .last()
            .unwrap_or(&inner.view.membership);
        if inner.view.effective != *effective {
            inner.view.effective = effective.clone();
            self.views.send_replace(inner.view.clone());
        }
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        // Keep reporting after a panic in the observer.
        lock(&self.inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_state::command::{Leadership, NodeId};

    #[derive(Default)]
    struct FlushRecorder(Mutex<Vec<u64>>);

    impl LogObserver for FlushRecorder {
        fn appended(&self, _: &[LogEntry]) {}
        fn truncated(&self, _: u64) {}
        fn flushed(&self, index: u64) {
            self.0.lock().unwrap().push(index);
        }
        fn applied(&self, _: &ClusterView) {}
    }

    fn blank(index: u64) -> LogEntry {
        LogEntry {
            index,
            leadership: Leadership {
                term: 1,
                node: NodeId(1),
            },
            payload: EntryPayload::Blank,
        }
    }

    #[test]
    fn flush_from_before_truncation_is_not_reported() {
        let flushes = Arc::new(FlushRecorder::default());
        let notifier = LogNotifier::new(flushes.clone(), LogStatus::Intact);
        let before = notifier.appended(&[blank(5), blank(6)]);
        let truncated = notifier.truncated(6);
        let after = notifier.appended(&[blank(6)]);
        notifier.flushed(before, 6); // refers to the truncated entry 6
        assert_eq!(*flushes.0.lock().unwrap(), Vec::<u64>::new());
        notifier.flushed(truncated, 5);
        notifier.flushed(after, 6);
        assert_eq!(*flushes.0.lock().unwrap(), [5, 6]);
    }

    #[test]
    fn truncation_reverts_effective_membership() {
        let notifier = LogNotifier::new(Arc::new(FlushRecorder::default()), LogStatus::Intact);
        let views = notifier.views();
        let voters = |index, node| Membership {
            index,
            voter_sets: vec![[NodeId(node)].into()],
            ..Membership::default()
        };
        let applied = Snapshot {
            last: Some(blank(1).log_id()),
            membership: voters(1, 1),
            ..Snapshot::default()
        };
        notifier.applied(&applied);
        for index in [2, 3] {
            notifier.appended(&[LogEntry {
                payload: EntryPayload::Membership(voters(index, index)),
                ..blank(index)
            }]);
            assert_eq!(views.borrow().effective, voters(index, index));
        }
        notifier.truncated(3);
        assert_eq!(views.borrow().effective, voters(2, 2));
        notifier.truncated(2);
        assert_eq!(views.borrow().effective, applied.membership);
        // openraft reports no truncation when a snapshot replaces a shorter log with uncommitted
        // entries.
        notifier.appended(&[LogEntry {
            payload: EntryPayload::Membership(voters(2, 2)),
            ..blank(2)
        }]);
        notifier.applied(&Snapshot {
            last: Some(blank(9).log_id()),
            ..applied.clone()
        });
        assert_eq!(views.borrow().effective, applied.membership);
    }
}
