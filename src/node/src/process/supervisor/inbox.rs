//! Receives the reports of the daemon's lease thread.
//!
//! Both the supervisor's main loop and its notification thread need the latest reports before they
//! act, so either can call [`Inbox::read`]. Each report is then queued for the main loop, and lease
//! events are also sent to the notification thread.

use crate::host::privsep::{Report, ReportReader, StreamState};
use hamesh_kernel::thread::lock;
use hamesh_model::event::LeaseEvent;
use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::sync::{Mutex, mpsc};
use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio::sync::Notify;

/// The connection to the lease thread, and the reports that have been read from it.
pub struct Inbox {
    source: Mutex<Source>,
    /// Forwards lease events to the notification thread.
    leases: mpsc::Sender<LeaseEvent>,
    /// Wakes the main loop when a report has been queued.
    arrived: Notify,
}

#[derive(Default)]
struct Source {
    /// `None` while no daemon is connected.
    reader: Option<ReportReader>,
    /// The reports that the main loop has not taken yet.
    unread: VecDeque<Report>,
}

impl Inbox {
    /// Creates an inbox without a connection. It sends each lease event to `leases`
    /// when reading it.
    pub fn new(leases: mpsc::Sender<LeaseEvent>) -> Self {
        Self {
            source: Mutex::default(),
            leases,
            arrived: Notify::new(),
        }
    }

    /// Reads from `stream` until the daemon closes it.
    pub async fn follow(&self, stream: UnixStream) -> io::Result<()> {
        let socket = stream.as_fd().try_clone_to_owned()?;
        lock(&self.source).reader = Some(ReportReader::new(socket.into()));

        stream
            .async_io(Interest::READABLE, || match self.read() {
                // Makes `async_io` wait for more data and call again.
                StreamState::Open => Err(ErrorKind::WouldBlock.into()),
                StreamState::Closed => Ok(()),
            })
            .await
    }

    /// Reads everything that the lease thread has sent up to now.
    pub fn read(&self) -> StreamState {
        let Source { reader, unread } = &mut *lock(&self.source);
        let Some(reader) = reader else {
            return StreamState::Closed;
        };

        reader.read(|report| {
            if let Report::Lease(event) = &report {
                self.leases.send(event.clone()).ok();
            }
            unread.push_back(report);
            self.arrived.notify_one();
        })
    }

    /// Returns the reports that have been sent since the last call.
    pub fn take(&self) -> VecDeque<Report> {
        self.read();
        std::mem::take(&mut lock(&self.source).unread)
    }

    /// Waits until [`Self::take`] may have a report.
    pub async fn wait(&self) {
        self.arrived.notified().await;
    }

    /// Closes the connection to a daemon that is gone, and reports all its leases as released.
    ///
    /// The notification thread then discards the MASTER notifications that are still queued.
    pub fn disconnect(&self) {
        self.read();
        lock(&self.source).reader = None;
        self.leases.send(LeaseEvent::ReleasedAll).ok();
    }
}
