//! Lets other threads detect that the reconciler is blocked in the kernel.

use std::sync::atomic::{AtomicU64, Ordering};

/// A counter that is incremented before and after each kernel call, and is therefore odd during a
/// call.
#[derive(Default)]
pub(super) struct Progress(AtomicU64);

impl Progress {
    /// Runs a kernel call that may block.
    pub(super) fn track<T>(&self, call: impl FnOnce() -> T) -> T {
        self.0.fetch_add(1, Ordering::Relaxed);
        let result = call();
        self.0.fetch_add(1, Ordering::Relaxed);
        result
    }

    /// Records progress within a tracked call that consists of several requests.
    pub(super) fn advance(&self) {
        // Adding two keeps the counter odd.
        self.0.fetch_add(2, Ordering::Relaxed);
    }

    /// The current count, for a later call of [`Self::is_stalled_since`].
    pub(super) fn snapshot(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Whether the same request has been running since `snapshot` was taken.
    pub(super) fn is_stalled_since(&self, snapshot: u64) -> bool {
        let was_in_call = snapshot % 2 == 1;
        was_in_call && self.snapshot() == snapshot
    }
}
