//! The thread that writes the store to disk.
//!
//! It commits the queued writes in one transaction and then calls their callbacks, both in queue order. After a failed
//! flush the contents of the file are unknown, so all later writes fail too.

use super::database::{FlushCallback, Write, commit};
use super::error::StoreError;
use redb::Database;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Mutex, PoisonError};
use std::thread::JoinHandle;
use tokio::sync::oneshot;
use tracing::{debug, error};

/// The maximum number of writes per transaction. This bounds the latency of the first one.
const MAX_BATCH: usize = 256;

/// Calls `queue_write` with a callback, and waits until the write is durable.
pub(crate) async fn wait_for_flush(queue_write: impl FnOnce(FlushCallback)) -> io::Result<()> {
    let (sender, flushed) = oneshot::channel();
    queue_write(Box::new(move |result| drop(sender.send(result))));
    flushed.await.map_err(|_| io::Error::other("the Raft store thread has exited"))?.map_err(io::Error::other)
}

#[derive(Debug)]
pub(super) struct Writer {
    path: PathBuf,
    queue: Sender<Write>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Writer {
    pub(super) fn start(database: Database, path: PathBuf) -> Result<Self, StoreError> {
        let (queue, writes) = channel();
        let file = path.clone();
        let thread = std::thread::Builder::new()
            .name("raft-store".into())
            .spawn(move || run(database, &file, &writes))
            .map_err(|error| StoreError::io(&path, error))?;
        Ok(Self { path, queue, thread: Mutex::new(Some(thread)) })
    }

    pub(super) fn queue(&self, write: Write) {
        if let Err(unsent) = self.queue.send(write) {
            unsent.0.report(Err(StoreError::Closed { path: self.path.clone() }));
        }
    }

    pub(super) async fn close(&self) {
        if let Err(error) = wait_for_flush(|done| self.queue(Write::Close(done))).await {
            // Either the store was already closed, or the writer thread has logged the failure.
            debug!(%error, "cannot close the Raft store");
        }
        self.join();
    }

    fn join(&self) {
        let thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(thread) = thread
            && thread.thread().id() != std::thread::current().id()
            && thread.join().is_err()
        {
            error!(path = %self.path.display(), "Raft store thread panicked");
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.queue(Write::Close(Box::new(|_| ())));
        self.join();
    }
}

fn run(database: Database, path: &Path, writes: &Receiver<Write>) {
    let mut result: Result<(), StoreError> = Ok(());
    // The commit index is saved with the next write that needs a flush.
    let mut committed = None;
    while let Ok(first) = writes.recv() {
        let mut batch: Vec<Write> = std::iter::once(first).chain(writes.try_iter().take(MAX_BATCH - 1)).collect();
        let close = batch.iter().position(|write| matches!(write, Write::Close(_)));
        let after_close = close.map(|close| batch.split_off(close + 1)).unwrap_or_default();
        for write in &batch {
            if let Write::Committed(log_id) = write {
                committed = Some(*log_id);
            }
        }
        if result.is_ok() && batch.iter().any(|write| !matches!(write, Write::Committed(_))) {
            result = commit(&database, &batch, &mut committed)
                .map_err(|error| StoreError::WriteFailed { path: path.to_owned(), reason: error.to_string() })
                .inspect_err(|error| error!(%error, "Raft store failed"));
        }
        if close.is_some() {
            drop(database); // Release the file lock before reporting `Close`.
            batch.into_iter().for_each(|write| write.report(result.clone()));
            after_close.into_iter().for_each(|write| write.report(Err(StoreError::Closed { path: path.to_owned() })));
            return;
        }
        batch.into_iter().for_each(|write| write.report(result.clone()));
    }
}
