//! openraft's log storage interface, implemented on [`Store`].

use super::notifier::LogNotifier;
use super::types::TypeConfig;
use super::{from_openraft, to_openraft};
use crate::store::{LogBounds, Store, StoreError, wait_for_flush};
use openraft::alias::{EntryOf, LogIdOf, VoteOf};
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::sync::Arc;

/// The Raft log as openraft sees it. Appends, truncations and flushes are also
/// reported to `notifier`.
#[derive(Clone)]
pub(crate) struct LogStore {
    pub(crate) store: Store,
    pub(crate) notifier: Arc<LogNotifier>,
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<EntryOf<TypeConfig>>> {
        let entries = self.store.entries(range);
        Ok(entries.into_iter().map(to_openraft::entry).collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<TypeConfig>>> {
        Ok(self.store.vote().map(to_openraft::vote))
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let LogBounds { purged, last } = self.store.log_bounds();
        Ok(LogState {
            last_purged_log_id: purged.map(to_openraft::log_id),
            last_log_id: last.map(to_openraft::log_id),
        })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<TypeConfig>) -> io::Result<()> {
        wait_for_flush(|done| self.store.save_vote(from_openraft::vote(vote), done)).await
    }

    async fn save_committed(&mut self, committed: Option<LogIdOf<TypeConfig>>) -> io::Result<()> {
        self.store
            .save_committed(committed.as_ref().map(from_openraft::log_id));
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogIdOf<TypeConfig>>> {
        Ok(self.store.committed().map(to_openraft::log_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<TypeConfig>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<_> = entries.into_iter().map(from_openraft::entry).collect();
        let Some(last) = entries.last().map(|entry| entry.index) else {
            callback.io_completed(Ok(()));
            return Ok(());
        };

        // Notify the observer first: entries can be replicated and committed as soon as they are
        // readable.
        let generation = self.notifier.appended(&entries);
        let notifier = self.notifier.clone();
        let done = move |result: Result<(), StoreError>| {
            if result.is_ok() {
                notifier.flushed(generation, last);
            }
            callback.io_completed(result.map_err(io::Error::other));
        };

        self.store.append(entries, Box::new(done))
    }

    async fn truncate_after(&mut self, kept: Option<LogIdOf<TypeConfig>>) -> io::Result<()> {
        let from = kept.map_or(0, |kept| kept.index + 1);
        let generation = self.notifier.truncated(from);
        wait_for_flush(|done| self.store.truncate(from, done)).await?;

        // Writes are flushed in order, so all remaining entries are durable now.
        if let Some(last) = from.checked_sub(1) {
            self.notifier.flushed(generation, last);
        }

        Ok(())
    }

    async fn purge(&mut self, last: LogIdOf<TypeConfig>) -> io::Result<()> {
        // Do not wait for the flush. Nothing depends on it, and a leader would send no heartbeats.
        self.store
            .purge(from_openraft::log_id(&last), Box::new(drop));
        Ok(())
    }
}
