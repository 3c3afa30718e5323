//! Durable storage for the Raft log, the vote, the snapshot and the node's incarnation.
//!
//! Snapshots keep the log small, so the whole file is loaded at startup. This also detects
//! corruption early. Reads are then served from memory, while one thread writes the changes to disk
//! in order.

mod database;
mod deferral;
mod error;
mod file;
mod writer;

pub use error::StoreError;
pub(crate) use writer::wait_for_flush;

use database::{Contents, FlushCallback, Write};
use deferral::Deferral;
use file::{Medium, StoreFile};
use hamesh_state::codec::FormatLevel;
use hamesh_state::command::{ClusterEpoch, Leadership, LogOrigin, NodeId};
use hamesh_state::disk::DiskHealth;
use hamesh_state::entry::{EntryPayload, LogEntry, LogId, Snapshot, Vote};
use hamesh_state::log_status::{FollowerLog, LogFault, LogStatus};
use hamesh_state::membership::Membership;
use hamesh_state::mutex::lock;
use hamesh_state::state::State;
use std::ops::{Bound, RangeBounds};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Instant, SystemTime};
use writer::{Progress, Writer};

/// The name of the file in the data directory.
pub const FILE: &str = "raft.redb";

/// A cloneable handle to the store.
#[derive(Clone, Debug)]
pub struct Store {
    inner: Arc<Inner>,
    written_at: Option<SystemTime>,
}

#[derive(Debug)]
struct Inner {
    path: PathBuf,
    contents: Mutex<Contents>,
    writer: Writer,
    deferral: Arc<Deferral>,
}

/// The two ends of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogBounds {
    /// The last entry that was removed in favour of a snapshot.
    pub(crate) purged: Option<LogId>,
    /// The last entry, purged or not.
    pub(crate) last: Option<LogId>,
}

impl Store {
    /// Opens or creates the store in `dir`. Blocks while it verifies and loads the whole file.
    pub fn open(dir: &Path) -> Result<Self, StoreError> {
        let path = dir.join(FILE);
        let written_at = path.metadata().and_then(|file| file.modified()).ok();

        Self::load(StoreFile::lock(dir, &path)?, path, written_at)
    }

    /// Moves the file in `dir` to `new_path`, so that [`Self::open`] creates an empty one. The
    /// store must not be open.
    pub fn set_aside(dir: &Path, new_path: &Path) -> Result<(), StoreError> {
        file::set_aside(&dir.join(FILE), new_path)
    }

    fn load(
        medium: impl Medium,
        path: PathBuf,
        written_at: Option<SystemTime>,
    ) -> Result<Self, StoreError> {
        let database = medium.open()?;
        let contents = database::load(&database, &path)?;

        let progress = Progress {
            flushed_vote: contents.vote.map(|vote| vote.leadership),
            ..Progress::default()
        };
        let writer = Writer::start(medium, database, path.clone(), progress)?;

        Ok(Self {
            inner: Arc::new(Inner {
                path,
                contents: Mutex::new(contents),
                writer,
                deferral: Arc::default(),
            }),
            written_at,
        })
    }

    /// Flushes the queued writes, closes the file and releases its lock.
    pub async fn close(&self) {
        self.inner.writer.close().await;
    }
}

/// Rewrites or reads the whole log.
impl Store {
    /// Atomically replaces the log with `state` at log index `index`, and blocks until that is
    /// durable. Raft must not be running.
    ///
    /// `voter` gets the only vote, and the other members of `state` become learners.
    ///
    /// # Errors
    /// A failed write is not repeated, and closes the store.
    pub fn replace(&self, state: State, index: u64, voter: NodeId) -> Result<(), StoreError> {
        let snapshot = self.first_snapshot(state, index, voter, voter);
        let leadership = snapshot.membership.leadership;

        self.write_and_wait(|contents, done| {
            let mut writes = replace_contents(contents, snapshot, leadership, ignore_result());

            // An incarnation of 0 would indicate a lost log.
            contents.incarnation = contents.incarnation.max(1);
            writes.push(Write::Incarnation(contents.incarnation, done));
            writes
        })
    }

    /// Atomically replaces the log with another member's `snapshot`, and stores a vote for
    /// `leadership`. Raft must not be running.
    pub(crate) async fn replace_with_snapshot(
        &self,
        snapshot: Snapshot,
        leadership: Leadership,
    ) -> std::io::Result<()> {
        wait_for_flush(|done| {
            let mut contents = self.contents();
            let writes = replace_contents(&mut contents, snapshot, leadership, done);
            self.queue_transaction(&mut contents, writes);
        })
        .await
    }

    /// Returns the snapshot with which a new log begins at `index`, and in which `voter` has the
    /// only vote. Its leadership is that of `leader`, in a term above the current one.
    pub(crate) fn first_snapshot(
        &self,
        state: State,
        index: u64,
        voter: NodeId,
        leader: NodeId,
    ) -> Snapshot {
        let term = self.vote().map_or(0, |vote| vote.leadership.term) + 1;
        let leadership = Leadership { term, node: leader };
        let members = state.members.keys().copied();

        Snapshot {
            last: Some(LogId { leadership, index }),
            membership: Membership::with_sole_voter(leadership, index, voter, members),
            state: state.into(),
        }
    }

    /// Returns the index of the last entry, and the state after it.
    ///
    /// This includes the entries that are not known to be committed, because the leader may have
    /// committed them.
    pub fn latest_state(&self) -> (u64, State) {
        let (snapshot, entries) = self.whole_log();
        let state = snapshot.replayed(entries.iter().filter_map(LogEntry::command));

        (self.last_index(), state)
    }

    /// Returns the state of the last snapshot, and all entries after it.
    pub fn whole_log(&self) -> (Arc<State>, Vec<LogEntry>) {
        // One lock, because a running Raft could take a snapshot and purge the entries meanwhile.
        let contents = self.contents();
        let snapshot = contents.snapshot.clone().unwrap_or_default();
        let first = snapshot.last.map_or(0, |last| last.index + 1);
        let entries = contents.log.range(first..).map(|(_, entry)| entry.clone());

        (snapshot.state.clone(), entries.collect())
    }

    /// Returns the index of the last entry in the log or the snapshot, or 0 if there is none.
    pub fn last_index(&self) -> u64 {
        let last_in_snapshot = self.snapshot().and_then(|snapshot| snapshot.last);
        let last_in_log = self.log_bounds().last;

        let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
        index(last_in_log).max(index(last_in_snapshot))
    }

    /// Returns the state of the last snapshot and the committed entries after it, for use while
    /// Raft is not running.
    pub fn history(&self) -> (Arc<State>, Vec<LogEntry>) {
        let snapshot = self.snapshot().unwrap_or_default();
        let first = snapshot.last.map_or(0, |last| last.index + 1);
        let entries = match self.committed() {
            Some(committed) => self.entries(first..=committed.index),
            None => Vec::new(),
        };

        (snapshot.state.clone(), entries)
    }

    /// Returns the entries that follow those of [`Self::history`].
    pub fn uncommitted_entries(&self) -> Vec<LogEntry> {
        let last_in_snapshot = self.snapshot().and_then(|snapshot| snapshot.last);
        let known = last_in_snapshot.into_iter().chain(self.committed());
        let first = known.map(|id| id.index + 1).max().unwrap_or(0);

        self.entries(first..)
    }

    /// Returns the last membership in the log, committed or not.
    pub fn latest_membership(&self) -> Membership {
        let contents = self.contents();
        let in_snapshot = contents
            .snapshot
            .as_ref()
            .map(|snapshot| &snapshot.membership);
        let in_log = contents
            .log
            .values()
            .rev()
            .find_map(|entry| match &entry.payload {
                EntryPayload::Membership(membership) => Some(membership),
                EntryPayload::Blank | EntryPayload::Command(_) => None,
            });

        in_snapshot
            .into_iter()
            .chain(in_log)
            .max_by_key(|membership| membership.index)
            .cloned()
            .unwrap_or_default()
    }
}

/// The status of the log and of the disk.
impl Store {
    /// Returns the format level of the file, including queued writes. Only a build that supports it
    /// can open the file.
    pub fn format_level(&self) -> FormatLevel {
        self.contents().level
    }

    /// Returns when the file was last written before it was opened, or `None` if it is new.
    ///
    /// The disk test writes regularly, so the previous process ended within a minute of this time.
    pub fn previous_write_time(&self) -> Option<SystemTime> {
        self.written_at
    }

    /// Returns the last value of [`Self::save_incarnation`], or 0 before the first start.
    pub fn incarnation(&self) -> u64 {
        self.contents().incarnation
    }

    /// Stores the highest known incarnation of this node, and blocks until it is durable.
    pub fn save_incarnation(&self, incarnation: u64) -> Result<(), StoreError> {
        self.write_and_wait(|contents, done| {
            contents.incarnation = incarnation;
            vec![Write::Incarnation(incarnation, done)]
        })
    }

    /// Identifies the log that the stored entries belong to. `None` if the store is empty.
    pub fn log_origin(&self) -> Option<LogOrigin> {
        let contents = self.contents();
        if let Some(snapshot) = &contents.snapshot
            && let Some(cluster) = &snapshot.state.cluster
        {
            return Some(cluster.log_origin);
        }

        // This is the log of the first epoch, because those of later ones begin with a snapshot.
        (!contents.log.is_empty()).then(|| ClusterEpoch::FIRST.log_origin())
    }

    /// Returns how far the node may rely on the log, including queued writes.
    pub fn status(&self) -> LogStatus {
        match self.contents().fault {
            Some(fault) => LogStatus::Unusable(fault),
            None if self.inner.deferral.is_active() => LogStatus::Unstored,
            None => LogStatus::Intact,
        }
    }

    /// Marks the log as unusable, and blocks until that is durable. While Raft runs, call
    /// [`crate::Raft::abandon_log`] first.
    pub fn save_fault(&self, fault: LogFault) -> Result<(), StoreError> {
        self.write_and_wait(|contents, done| {
            contents.fault = Some(fault);
            vec![Write::Fault(Some(fault), done)]
        })
    }

    /// Marks the log as unusable with immediate effect. The write is only queued.
    pub(crate) fn mark_unusable(&self, fault: LogFault) {
        let mut contents = self.contents();
        contents.fault = Some(fault);
        self.queue(&mut contents, Write::Fault(Some(fault), ignore_result()));
    }

    /// Reports writes as complete without waiting for the disk; see [`deferral`].
    pub(crate) fn defer_flushes(&self) {
        self.inner.deferral.begin();
    }

    /// Ends the effect of [`Self::defer_flushes`] once the disk has all writes, and waits for that.
    pub(crate) async fn catch_up(&self) {
        self.inner.deferral.end().await;
    }

    /// Waits until every write that has been reported as complete is on disk.
    pub(crate) async fn wait_until_stored(&self) {
        self.inner.deferral.wait_until_inactive().await;
    }

    /// Returns the current state of the disk.
    pub fn disk_health(&self) -> DiskHealth {
        self.inner.writer.progress().disk.health(Instant::now())
    }

    /// Whether writes complete: the disk has neither failed nor hung, or they do not wait for it.
    pub(crate) fn can_write(&self) -> bool {
        self.disk_health().fault.is_none() || self.inner.deferral.is_active()
    }

    /// When this process last flushed a vote, or the current time while it is flushing one.
    pub(crate) fn voted_at(&self) -> Option<Instant> {
        let contents = self.contents();
        let progress = self.inner.writer.progress();
        let is_flushed = contents.vote.map(|vote| vote.leadership) == progress.flushed_vote;

        if is_flushed {
            progress.voted_at
        } else {
            Some(Instant::now())
        }
    }

    /// Returns how many of `ids`, counted from the first, are durable in this log.
    ///
    /// Returns `None` unless the current vote is for `leader` and is durable too.
    pub(crate) fn count_durable(&self, leader: Leadership, ids: &[LogId]) -> Option<usize> {
        let contents = self.contents();
        let progress = self.inner.writer.progress();
        if contents.vote?.leadership != leader || progress.flushed_vote != Some(leader) {
            return None;
        }

        let first_unflushed = progress.unflushed_appends.iter().min();
        let is_durable = |id: &&LogId| {
            // The last purged entry has left `log`, but its ID is still known.
            let stored = contents
                .log
                .get(&id.index)
                .map(LogEntry::log_id)
                .or(contents.purged);
            stored == Some(**id) && first_unflushed.is_none_or(|first| id.index < *first)
        };

        Some(ids.iter().take_while(is_durable).count())
    }
}

/// The entries, the vote and the snapshot, as Raft reads and writes them.
impl Store {
    /// Returns both ends of the log, including queued writes.
    pub(crate) fn log_bounds(&self) -> LogBounds {
        let contents = self.contents();
        let last = contents
            .log
            .last_key_value()
            .map(|(_, entry)| entry.log_id());

        LogBounds {
            purged: contents.purged,
            last: last.or(contents.purged),
        }
    }

    /// The positions that a leader's requests are compared with, to detect a fault in this log.
    pub(crate) fn follower_log(&self) -> FollowerLog {
        FollowerLog {
            vote: self.vote(),
            last: self.log_bounds().last,
            committed: self.committed(),
        }
    }

    /// Returns the entries in `range` that have not been purged.
    pub(crate) fn entries(&self, range: impl RangeBounds<u64>) -> Vec<LogEntry> {
        let contents = self.contents();
        // `BTreeMap::range` would panic if the end preceded the start.
        let from_start = (range.start_bound().cloned(), Bound::Unbounded);

        contents
            .log
            .range(from_start)
            .map(|(_, entry)| entry)
            .take_while(|entry| range.contains(&entry.index))
            .cloned()
            .collect()
    }

    /// Appends `entries`. They are readable immediately, and durable when `done` is called.
    ///
    /// # Errors
    /// Fails without calling `done` if the indexes are not consecutive.
    pub(crate) fn append(
        &self,
        entries: Vec<LogEntry>,
        done: FlushCallback,
    ) -> Result<(), std::io::Error> {
        let mut contents = self.contents();
        let mut next = contents.log.last_key_value().map(|(index, _)| index + 1);
        for entry in &entries {
            if next.is_some_and(|next| next != entry.index) {
                let message = format!("entry {} would leave a gap in the log", entry.index);
                return Err(std::io::Error::other(message));
            }
            next = Some(entry.index + 1);
        }

        for entry in &entries {
            contents.log.insert(entry.index, entry.clone());
        }

        let done = self.inner.deferral.track(done);
        self.queue(&mut contents, Write::Append(entries, done));
        Ok(())
    }

    /// Removes the entries at index `from` and above.
    pub(crate) fn truncate(&self, from: u64, done: FlushCallback) {
        let mut contents = self.contents();
        contents.log.split_off(&from);
        let done = self.inner.deferral.track(done);
        self.queue(&mut contents, Write::Truncate(from, done));
    }

    /// Removes the entries up to and including `last`. A snapshot must cover them.
    pub(crate) fn purge(&self, last: LogId, done: FlushCallback) {
        let mut contents = self.contents();
        contents.log = contents.log.split_off(&(last.index + 1));

        let is_newer = contents
            .purged
            .is_none_or(|purged| purged.index < last.index);
        if is_newer {
            contents.purged = Some(last);
        }

        self.queue(&mut contents, Write::Purge(last, done));
    }

    pub(crate) fn vote(&self) -> Option<Vote> {
        self.contents().vote
    }

    /// Stores `vote`. `done` is called once its leadership is durable.
    pub(crate) fn save_vote(&self, vote: Vote, done: FlushCallback) {
        let mut contents = self.contents();
        let previous = contents.vote.map(|vote| vote.leadership);
        contents.vote = Some(vote);

        let flushed = self.inner.writer.progress().flushed_vote;
        if previous != Some(vote.leadership) || flushed != previous {
            let done = self.inner.deferral.track(done);
            self.queue(&mut contents, Write::Vote(vote, done));
            return;
        }

        // Only `vote.committed` has changed, which Raft does not need to be durable. A flush of its
        // own would prolong every election.
        self.queue(&mut contents, Write::Elected(vote));
        drop(contents);
        done(Ok(()));
    }

    pub(crate) fn committed(&self) -> Option<LogId> {
        self.contents().committed
    }

    /// Saves the commit index with the next flush, within 10 s. An immediate one would delay every
    /// failover. If a crash loses it, only a leader can send it again.
    pub(crate) fn save_committed(&self, committed: Option<LogId>) {
        let mut contents = self.contents();
        contents.committed = committed;
        self.queue(&mut contents, Write::Committed(committed));
    }

    /// Calls `done` once all earlier writes are on disk, including the commit index.
    pub(crate) fn flush(&self, done: FlushCallback) {
        self.queue(&mut self.contents(), Write::Flush(done));
    }

    pub(crate) fn snapshot(&self) -> Option<Arc<Snapshot>> {
        self.contents().snapshot.clone()
    }

    /// Stores `snapshot`, unless the stored one is newer.
    ///
    /// An older snapshot must not replace it, because the entries between the two may
    /// already be purged. The first snapshot of a takeover also ends any fault of the old log.
    pub(crate) fn save_snapshot(&self, snapshot: Arc<Snapshot>, done: FlushCallback) {
        let mut contents = self.contents();
        let index = |snapshot: &Snapshot| snapshot.last.map(|last| last.index);
        let is_outdated = contents
            .snapshot
            .as_ref()
            .is_some_and(|stored| index(stored) > index(&snapshot));

        let mut writes = Vec::new();
        if !is_outdated {
            if self.inner.deferral.is_active() && begins_log(&snapshot) {
                contents.fault = None;
                writes.push(Write::Fault(None, ignore_result()));
            }
            contents.snapshot = Some(snapshot);
        }

        // Write even an unchanged snapshot, so that `done` is not called before it is durable.
        if let Some(newest) = contents.snapshot.clone() {
            let done = self.inner.deferral.track(done);
            writes.push(Write::Snapshot(newest, done));
            self.queue_transaction(&mut contents, writes);
        }
    }
}

/// Keeps the memory and the disk in step.
impl Store {
    /// Calls `change` on the locked contents, and queues the writes that it returns as one
    /// transaction. Blocks until that is durable.
    ///
    /// `change` must put the callback that it receives into the last write.
    fn write_and_wait(
        &self,
        change: impl FnOnce(&mut Contents, FlushCallback) -> Vec<Write>,
    ) -> Result<(), StoreError> {
        let (sender, flushed) = std::sync::mpsc::sync_channel(1);
        let done: FlushCallback = Box::new(move |result| drop(sender.send(result)));

        let mut contents = self.contents();
        let writes = change(&mut contents, done);
        self.queue_transaction(&mut contents, writes);
        drop(contents);

        flushed.recv().map_err(|_| StoreError::Closed {
            path: self.inner.path.clone(),
        })?
    }

    fn queue(&self, contents: &mut Contents, write: Write) {
        self.queue_transaction(contents, vec![write]);
    }

    /// Queues `writes`, which reach the disk atomically.
    ///
    /// Takes the locked contents, so that memory and disk change in the same order.
    fn queue_transaction(&self, contents: &mut Contents, writes: Vec<Write>) {
        for level in writes.iter().filter_map(Write::required_level) {
            contents.level = contents.level.max(level);
        }

        self.inner.writer.queue(writes);
    }

    fn contents(&self) -> MutexGuard<'_, Contents> {
        // No code under this lock can panic half-way through a change.
        lock(&self.inner.contents)
    }
}

/// The callback for a write whose completion nothing waits for.
fn ignore_result() -> FlushCallback {
    Box::new(drop)
}

/// Whether no entry of its log precedes `snapshot`.
fn begins_log(snapshot: &Snapshot) -> bool {
    let origin = snapshot
        .state
        .cluster
        .as_ref()
        .map(|cluster| cluster.log_origin);
    origin.is_some() && origin == snapshot.last.map(|last| LogOrigin(last.index))
}

/// Replaces the log in `contents` with `snapshot`, and the vote with one for `leadership`. Returns
/// the writes that do the same on disk, of which the last one has the callback `done`.
fn replace_contents(
    contents: &mut Contents,
    snapshot: Snapshot,
    leadership: Leadership,
    done: FlushCallback,
) -> Vec<Write> {
    let snapshot = Arc::new(snapshot);
    let vote = Vote {
        leadership,
        committed: false,
    };
    *contents = Contents {
        purged: snapshot.last,
        vote: Some(vote),
        committed: snapshot.last,
        snapshot: Some(snapshot.clone()),
        incarnation: contents.incarnation,
        level: contents.level,
        ..Contents::default()
    };

    let mut writes = vec![Write::Clear(vote), Write::Committed(snapshot.last)];
    if let Some(last) = snapshot.last {
        writes.push(Write::Purge(last, ignore_result()));
    }
    writes.push(Write::Snapshot(snapshot, done));
    writes
}

#[cfg(test)]
pub(crate) mod tests;
