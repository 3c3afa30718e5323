//! Notifications about changes to the local log and the applied state.

use hamesh_state::{ClusterView, LogEntry};

/// Receives changes to the local log and state, one at a time and in order.
///
/// Raft blocks during each call. Implementations must return quickly and must not call back into
/// Raft.
pub trait LogObserver: Send + Sync + 'static {
    /// `entries` were appended, and are not yet flushed, replicated or applied.
    ///
    /// At startup, this reports all unapplied entries of the log.
    fn appended(&self, entries: &[LogEntry]);
    /// The uncommitted entries at index `from` and above were removed.
    fn truncated(&self, from: u64);
    /// The log up to `index` is durable, as entries or as a snapshot. Entries may be applied before
    /// they are flushed.
    fn flushed(&self, index: u64);
    /// The state or the status of the log changed, or the state was restored at startup. This is
    /// called before the proposer receives its result.
    ///
    /// A snapshot can advance [`ClusterView::applied`] past entries that were never reported as
    /// appended, and past appended entries that were never committed.
    fn applied(&self, view: &ClusterView);
}
