//! openraft's state machine interface, implemented on [`State`].

use super::notifier::LogNotifier;
use super::types::TypeConfig;
use super::{from_openraft, to_openraft};
use crate::store::{Store, wait_for_flush};
use futures_util::{Stream, TryStreamExt};
use hamesh_state::command::Outcome;
use hamesh_state::entry::{EntryPayload, LogEntry, Snapshot};
use hamesh_state::state::State;
use openraft::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{OptionalSend, RaftSnapshotBuilder};
use std::io;
use std::sync::Arc;

pub(crate) type OpenRaft = openraft::Raft<TypeConfig, StateMachine>;

/// Applies committed entries in memory, and saves snapshots in the store.
pub(crate) struct StateMachine {
    store: Store,
    notifier: Arc<LogNotifier>,
    /// The state after the last applied entry.
    current: Snapshot,
}

/// Saves the state that was current when openraft requested a snapshot.
pub(crate) struct SnapshotBuilder {
    store: Store,
    snapshot: Snapshot,
}

impl StateMachine {
    /// Loads the last snapshot and replays the committed entries after it.
    ///
    /// The observer then receives the unapplied entries, the flushed index and the state,
    /// in that order.
    pub(crate) fn restore(store: Store, notifier: Arc<LogNotifier>) -> Self {
        let current = store
            .snapshot()
            .map(|snapshot| snapshot.as_ref().clone())
            .unwrap_or_default();
        let mut machine = Self {
            store,
            notifier,
            current,
        };

        machine.replay_committed();
        machine.report_unapplied();
        machine.publish();

        machine
    }

    fn replay_committed(&mut self) {
        let Some(committed) = self.store.committed() else {
            return;
        };

        for entry in self.store.entries(self.next_index()..=committed.index) {
            self.apply_one(&entry);
        }
    }

    /// Reports the unapplied entries to the observer, and then that the whole log is flushed.
    fn report_unapplied(&self) {
        let unapplied = self.store.entries(self.next_index()..);
        let last = unapplied.last().map(LogEntry::log_id).or(self.current.last);

        let generation = self.notifier.appended(&unapplied);
        if let Some(last) = last {
            self.notifier.flushed(generation, last.index);
        }
    }

    /// The index of the first unapplied entry.
    fn next_index(&self) -> u64 {
        self.current.last.map_or(0, |last| last.index + 1)
    }

    fn apply_one(&mut self, entry: &LogEntry) -> Outcome {
        self.current.last = Some(entry.log_id());

        match &entry.payload {
            EntryPayload::Blank => Outcome::Done,
            EntryPayload::Command(command) => {
                Arc::make_mut(&mut self.current.state).apply(entry.index, entry.leadership, command)
            }
            EntryPayload::Membership(membership) => {
                self.current.membership = membership.clone();
                Outcome::Done
            }
        }
    }

    /// Passes the current state to the observer and to the watchers of the view.
    fn publish(&self) {
        self.notifier.applied(&self.current);
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Arc<State>;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(
        &mut self,
    ) -> io::Result<(Option<LogIdOf<TypeConfig>>, StoredMembershipOf<TypeConfig>)> {
        Ok((
            self.current.last.map(to_openraft::log_id),
            to_openraft::stored_membership(&self.current.membership),
        ))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut responses = Vec::new();
        while let Some((entry, responder)) = entries.try_next().await? {
            let outcome = self.apply_one(&from_openraft::entry(entry));
            if let Some(responder) = responder {
                responses.push((responder, outcome));
            }
        }

        // Publish first, so that the view contains a proposal by the time it returns.
        self.publish();
        for (responder, outcome) in responses {
            responder.send(outcome);
        }

        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            store: self.store.clone(),
            snapshot: self.current.clone(),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<TypeConfig>,
        state: Arc<State>,
    ) -> io::Result<()> {
        let snapshot = from_openraft::snapshot(meta, state);
        wait_for_flush(|done| self.store.save_snapshot(Arc::new(snapshot.clone()), done)).await?;

        self.current = snapshot;
        if let Some(last) = self.current.last {
            tracing::info!(index = last.index, "installed snapshot from the leader");
            self.notifier.installed(last.index);
        }
        self.publish();

        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> io::Result<Option<SnapshotOf<TypeConfig, Arc<State>>>> {
        Ok(self.store.snapshot().as_deref().map(to_openraft::snapshot))
    }
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = Arc<State>;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<TypeConfig, Arc<State>>> {
        let snapshot = Arc::new(self.snapshot.clone());
        wait_for_flush(|done| self.store.save_snapshot(snapshot, done)).await?;

        Ok(to_openraft::snapshot(&self.snapshot))
    }
}
