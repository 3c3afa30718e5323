//! Receives the lease thread's reports, for both the supervisor's main loop and its notification
//! thread.

use crate::host::privsep::{Report, ReportReader};
use hamesh_kernel::thread::lock;
use hamesh_model::event::LeaseEvent;
use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::sync::{Mutex, mpsc};
use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio::sync::Notify;

pub struct Inbox {
    source: Mutex<Source>,
    leases: mpsc::Sender<LeaseEvent>,
    arrived: Notify,
}

#[derive(Default)]
struct Source {
    reader: Option<ReportReader>,
    unread: VecDeque<Report>,
}

impl Inbox {
    /// Lease events are also sent to `leases`, as soon as they are read.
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
            .async_io(Interest::READABLE, || {
                let is_open = self.read();
                if is_open {
                    Err(ErrorKind::WouldBlock.into())
                } else {
                    Ok(())
                }
            })
            .await
    }

    /// Reads everything that the lease thread has sent up to now. Returns whether more can follow.
    pub fn read(&self) -> bool {
        let Source { reader, unread } = &mut *lock(&self.source);
        let Some(reader) = reader else {
            return false;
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

    /// Ends the leases of a daemon that is gone, so that its queued MASTER notifications are
    /// discarded.
    pub fn disconnect(&self) {
        self.read();
        lock(&self.source).reader = None;
        self.leases.send(LeaseEvent::ReleasedAll).ok();
    }
}
