//! Lets Raft continue ahead of the disk, while a takeover begins a new log.
//!
//! Raft waits for each write before it commits. A director that takes over must serve even if its
//! disk hangs, so [`Deferral`] then reports the writes as complete at once. They stay queued, and
//! reach the disk in order. Only a node that is the sole voter, and is connected to no other, may
//! do this: a crash loses entries that Raft regards as committed.

use super::database::FlushCallback;
use super::error::StoreError;
use hamesh_state::mutex::lock;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::watch;

/// Tracks the writes that Raft waits for, and decides when they count as complete.
#[derive(Default)]
pub(super) struct Deferral {
    writes: Mutex<PendingWrites>,
    /// Changed only under the lock of `writes`.
    mode: watch::Sender<Mode>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Mode {
    /// A write is complete once it is on disk.
    #[default]
    Durable,
    /// A write is complete at once.
    Deferred,
    /// As `Deferred`, until the disk has all writes.
    CatchingUp,
}

/// The writes that are not on disk yet.
#[derive(Default)]
struct PendingWrites {
    /// The callback of each write, in queue order. `None` if it has already been called.
    callbacks: BTreeMap<u64, Option<FlushCallback>>,
    next_id: u64,
}

impl Deferral {
    /// Registers a write that completes with `done`. Returns the callback to queue with it.
    pub(super) fn track(self: &Arc<Self>, done: FlushCallback) -> FlushCallback {
        let mut writes = self.writes();
        let id = writes.next_id;
        writes.next_id += 1;

        if self.is_active() {
            writes.callbacks.insert(id, None);
            drop(writes);
            done(Ok(()));
        } else {
            writes.callbacks.insert(id, Some(done));
        }

        let deferral = self.clone();
        Box::new(move |result| deferral.on_flush(id, result))
    }

    /// Completes the pending writes, and all further ones until [`Self::end`] returns.
    pub(super) fn begin(&self) {
        let mut writes = self.writes();
        self.mode.send_replace(Mode::Deferred);
        let callbacks = writes.callbacks.values_mut().filter_map(Option::take);
        let callbacks: Vec<_> = callbacks.collect();
        drop(writes);

        for done in callbacks {
            done(Ok(()));
        }
    }

    /// Waits until the disk has all writes. From then on, each write waits for the disk again.
    pub(super) async fn end(&self) {
        {
            let writes = self.writes();
            let mode = if writes.callbacks.is_empty() || !self.is_active() {
                Mode::Durable
            } else {
                Mode::CatchingUp
            };
            self.mode.send_replace(mode);
        }

        self.wait_until_inactive().await;
    }

    /// Whether a write that was reported as complete may be missing on the disk.
    pub(super) fn is_active(&self) -> bool {
        *self.mode.borrow() != Mode::Durable
    }

    pub(super) async fn wait_until_inactive(&self) {
        let mut mode = self.mode.subscribe();
        // This fails only if `self` is dropped.
        drop(mode.wait_for(|mode| *mode == Mode::Durable).await);
    }

    fn on_flush(&self, id: u64, result: Result<(), StoreError>) {
        let mut writes = self.writes();
        let done = writes.callbacks.remove(&id).flatten();
        let has_caught_up = result.is_ok() && writes.callbacks.is_empty();
        if has_caught_up && *self.mode.borrow() == Mode::CatchingUp {
            self.mode.send_replace(Mode::Durable);
        }
        drop(writes);

        if let Some(done) = done {
            done(result);
        }
    }

    fn writes(&self) -> MutexGuard<'_, PendingWrites> {
        lock(&self.writes)
    }
}

impl fmt::Debug for Deferral {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.mode.borrow().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use std::sync::mpsc;

    #[test]
    fn write_outside_a_deferral_completes_with_its_flush() {
        let (sender, results) = mpsc::channel();
        let deferral = Arc::new(Deferral::default());
        let flush = deferral.track(Box::new(move |result| sender.send(result).unwrap()));
        assert_eq!(results.try_iter().count(), 0);

        flush(Ok(()));
        assert_eq!(results.try_iter().count(), 1);
    }

    #[test]
    fn deferral_ends_once_all_writes_are_on_disk() {
        for result in [Ok(()), Err(StoreError::Closed { path: "log".into() })] {
            let deferral = Arc::new(Deferral::default());
            deferral.begin();
            let flush_first = deferral.track(Box::new(drop));
            let flush_last = deferral.track(Box::new(drop));
            assert_eq!(deferral.end().now_or_never(), None);

            flush_first(Ok(()));
            assert!(deferral.is_active());

            let has_failed = result.is_err();
            flush_last(result);
            assert_eq!(deferral.is_active(), has_failed);
        }
    }
}
