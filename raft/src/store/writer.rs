//! The thread that writes the store to disk.
//!
//! It commits the queued writes in one transaction and then calls their callbacks, both in queue
//! order. If that fails, it reopens the database and repeats the transaction until it succeeds. To
//! Raft, a failed disk is thus a slow one.

use super::database::{CommitUpdate, FlushCallback, Write, commit};
use super::error::StoreError;
use super::file::Medium;
use hamesh_state::command::Leadership;
use hamesh_state::disk::DiskMonitor;
use hamesh_state::mutex::lock;
use redb::Database;
use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tracing::{debug, error, info};

/// The maximum number of queue items that are added to a transaction at once. This bounds the
/// latency of the first one.
const MAX_BATCH: usize = 256;
/// The longest time that a commit index waits for a flush. A node that boots without a quorum acts
/// on the entries up to the stored one.
const MAX_COMMIT_INDEX_DELAY: Duration = Duration::from_secs(10);
/// The time between two attempts of a failed transaction.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Calls `queue_write` with a callback, and waits until the write is durable.
pub(crate) async fn wait_for_flush(queue_write: impl FnOnce(FlushCallback)) -> io::Result<()> {
    let (sender, flushed) = oneshot::channel();
    queue_write(Box::new(move |result| drop(sender.send(result))));

    flushed
        .await
        .map_err(|_| io::Error::other("the Raft store thread has exited"))?
        .map_err(io::Error::other)
}

/// The state of the queued writes.
#[derive(Debug, Default)]
pub(super) struct Progress {
    pub disk: DiskMonitor,
    /// The first index of each append that is not durable yet, in queue order.
    pub unflushed_appends: VecDeque<u64>,
    /// The leadership of the vote on the disk.
    pub flushed_vote: Option<Leadership>,
    /// When this process last finished flushing a vote.
    pub voted_at: Option<Instant>,
}

impl Progress {
    /// Notes that `write` has become durable.
    fn record_flush(&mut self, write: &Write) {
        if write.first_index().is_some() {
            self.unflushed_appends.pop_front();
        }

        if let Write::Vote(vote, _) = write {
            self.flushed_vote = Some(vote.leadership);
            self.voted_at = Some(Instant::now());
        } else if let Write::Clear(vote) = write {
            self.flushed_vote = Some(vote.leadership);
        }
    }
}

/// The handle to the writer thread. Dropping it closes the store.
#[derive(Debug)]
pub(super) struct Writer {
    path: PathBuf,
    /// The channel to the thread. The writes of one item go into the same transaction.
    sender: Sender<Vec<Write>>,
    progress: Arc<Mutex<Progress>>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Writer {
    /// Spawns the thread. `database` must be open on `medium`, and be as `progress` describes it.
    pub(super) fn start(
        medium: impl Medium,
        database: Database,
        path: PathBuf,
        progress: Progress,
    ) -> Result<Self, StoreError> {
        let (sender, writes) = channel();
        let progress = Arc::new(Mutex::new(progress));

        let worker = Worker {
            database: Some(database),
            medium: Box::new(medium),
            path: path.clone(),
            progress: progress.clone(),
            batch: Vec::new(),
            committed: None,
        };
        let thread = std::thread::Builder::new()
            .name("raft-store".into())
            .spawn(move || worker.run(&writes))
            .map_err(|error| StoreError::io(&path, error))?;

        Ok(Self {
            path,
            sender,
            progress,
            thread: Mutex::new(Some(thread)),
        })
    }

    /// Queues `writes` for one transaction, so that a crash keeps either all of them or none.
    pub(super) fn queue(&self, writes: Vec<Write>) {
        for index in writes.iter().filter_map(Write::first_index) {
            self.progress().unflushed_appends.push_back(index);
        }

        if let Err(unsent) = self.sender.send(writes) {
            for write in unsent.0 {
                write.report(Err(StoreError::Closed {
                    path: self.path.clone(),
                }));
            }
        }
    }

    pub(super) fn progress(&self) -> MutexGuard<'_, Progress> {
        lock(&self.progress)
    }

    /// Flushes the queued writes, and waits for the thread to exit.
    pub(super) async fn close(&self) {
        if let Err(error) = wait_for_flush(|done| self.queue(vec![Write::Close(done)])).await {
            // Either the store was already closed, or the writer thread has logged the failure.
            debug!(%error, "cannot close the Raft store");
        }

        self.join();
    }

    fn join(&self) {
        let Some(thread) = lock(&self.thread).take() else {
            return;
        };
        // A callback on the writer thread may have dropped the last handle to the store.
        if thread.thread().id() == std::thread::current().id() {
            return;
        }

        if thread.join().is_err() {
            error!(path = %self.path.display(), "Raft store thread panicked");
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.queue(vec![Write::Close(Box::new(drop))]);
        self.join();
    }
}

/// The state of the thread.
struct Worker {
    /// The open database, or `None` after a failed write. It is declared first, so that it is
    /// closed before `medium` releases its lock.
    database: Option<Database>,
    medium: Box<dyn Medium>,
    path: PathBuf,
    progress: Arc<Mutex<Progress>>,
    /// The writes of the next transaction.
    batch: Vec<Write>,
    /// The commit index, if it has changed since the last transaction.
    committed: Option<CommitUpdate>,
}

impl Worker {
    /// Commits batches until the store is closed.
    ///
    /// Once per [`DiskMonitor::test_interval`] it commits even an empty batch, to test the disk.
    fn run(mut self, writes: &Receiver<Vec<Write>>) {
        self.test_file_system();
        let mut test_at = self.next_test();

        loop {
            self.receive(writes, test_at);
            let is_test_due = Instant::now() >= test_at;
            if !is_test_due && !self.batch.iter().any(Write::needs_flush) {
                if self.committed.is_some() {
                    test_at = test_at.min(Instant::now() + MAX_COMMIT_INDEX_DELAY);
                }
                continue;
            }

            let result = self.flush();
            // A failure during the start is reported instead of retried.
            if self.is_closing() || (self.is_starting() && result.is_err()) {
                self.close(&result);
                return;
            }

            if result.is_err() {
                self.test_file_system();
                test_at = Instant::now() + RETRY_INTERVAL;
                continue;
            }

            if is_test_due {
                self.test_file_system();
                test_at = self.next_test();
            } else {
                test_at = test_at.min(self.next_test());
            }
            self.report_flushed();
        }
    }

    fn next_test(&self) -> Instant {
        Instant::now() + lock(&self.progress).disk.test_interval()
    }

    /// Adds queued writes to the batch.
    ///
    /// Normally this waits until `deadline` only for the first write. After a failure it keeps
    /// collecting until `deadline`, which is the time of the next retry.
    fn receive(&mut self, writes: &Receiver<Vec<Write>>, deadline: Instant) {
        let has_failed = self.has_failed();
        let mut received = 0;
        while received < MAX_BATCH || has_failed {
            let waits = received == 0 || has_failed;
            let timeout = if waits {
                deadline.saturating_duration_since(Instant::now())
            } else {
                Duration::ZERO
            };

            match writes.recv_timeout(timeout) {
                Ok(item) => self.extend_batch(item),
                Err(RecvTimeoutError::Timeout) => return,
                Err(RecvTimeoutError::Disconnected) => {
                    self.batch.push(Write::Close(Box::new(drop)));
                }
            }
            if self.is_closing() {
                return;
            }

            received += 1;
        }
    }

    fn extend_batch(&mut self, writes: Vec<Write>) {
        for write in writes {
            if let Write::Committed(log_id) = write {
                self.committed = Some(CommitUpdate(log_id));
            } else {
                self.batch.push(write);
            }
        }
    }

    /// Whether the last transaction has failed.
    fn has_failed(&self) -> bool {
        self.database.is_none()
    }

    /// Whether the batch stores the incarnation. A node that cannot record its start, or begin its
    /// new log, must not run.
    fn is_starting(&self) -> bool {
        self.batch
            .iter()
            .any(|write| matches!(write, Write::Incarnation(..)))
    }

    /// Whether the batch has a `Close`. [`Self::receive`] adds no write after one.
    fn is_closing(&self) -> bool {
        matches!(self.batch.last(), Some(Write::Close(_)))
    }

    /// Commits the batch, which may be empty, and records the health of the disk.
    fn flush(&mut self) -> Result<(), StoreError> {
        let had_failed = self.has_failed();
        lock(&self.progress).disk.write_started(Instant::now());
        let result = self.commit_batch();
        let failure = result.as_ref().err().map(ToString::to_string);
        lock(&self.progress)
            .disk
            .write_ended(Instant::now(), failure);

        match &result {
            Ok(()) if had_failed => info!("Raft store works again"),
            Err(error) if !had_failed => error!(%error, "Raft store failed; retrying"),
            Ok(()) | Err(_) => {}
        }

        result
    }

    /// Commits the batch, and first reopens the database if the last attempt has failed.
    ///
    /// A failed transaction may have reached the disk. Repeating it is harmless, because each write
    /// only sets or removes records. Opening rewrites and flushes the header, the only page whose
    /// state the failure left unknown.
    fn commit_batch(&mut self) -> Result<(), StoreError> {
        let database = match self.database.take() {
            Some(database) => database,
            None => self.medium.open()?,
        };

        commit(&database, &self.batch, self.committed).map_err(|error| {
            StoreError::WriteFailed {
                path: self.path.clone(),
                reason: error.to_string(),
            }
        })?;

        self.committed = None;
        self.database = Some(database);
        Ok(())
    }

    fn report_flushed(&mut self) {
        for write in self.batch.drain(..) {
            lock(&self.progress).record_flush(&write);
            write.report(Ok(()));
        }
    }

    /// Reserves space, and records the state of the file system and of the directory.
    fn test_file_system(&self) {
        let space = self.medium.reserve_space();
        let directory_error = self.medium.test_directory().err();

        let disk = &mut lock(&self.progress).disk;
        disk.set_space(space);
        disk.set_directory_error(directory_error.map(|error| error.to_string()));
    }

    /// Closes the file, and then reports `result` to all writes of the batch.
    fn close(mut self, result: &Result<(), StoreError>) {
        let batch = std::mem::take(&mut self.batch);
        drop(self); // Release the file lock before reporting `Close`.
        for write in batch {
            write.report(result.clone());
        }
    }
}
