//! Receives the reports of the daemon's lease thread, and the heartbeats of its tokio runtime.
//!
//! Both the supervisor's main loop and its notification thread need the latest reports before they
//! act, so either can call [`Inbox::read`]. Each report is then queued for the main loop, and lease
//! events are also sent to the notification thread.
//!
//! Only urgent reports wake the main loop. The others stay in the socket until the next read.

use hamesh_fencing::clock::LeaseInstant;
use hamesh_kernel::thread::lock;
use hamesh_model::event::LeaseEvent;
use hamesh_node::host::privsep::{HeartbeatReader, Report, ReportReader};
use std::collections::VecDeque;
use std::io;
use std::sync::{Mutex, mpsc};
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::sync::Notify;

/// The connection to the lease thread, and the reports that have been read from it.
pub struct Inbox {
    source: Mutex<Source>,
    /// Forwards lease events to the notification thread.
    leases: mpsc::Sender<LeaseEvent>,
    /// Wakes the main loop when an urgent report has arrived.
    arrived: Notify,
}

#[derive(Default)]
struct Source {
    /// `None` while no daemon is connected.
    reader: Option<ReportReader>,
    heartbeats: Option<HeartbeatReader>,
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

    /// Makes `reader` the source of reports.
    pub fn attach_reports(&self, reader: ReportReader) {
        lock(&self.source).reader = Some(reader);
    }

    /// Makes `reader` the source of the runtime's heartbeats.
    pub fn attach_heartbeats(&self, reader: HeartbeatReader) {
        lock(&self.source).heartbeats = Some(reader);
    }

    /// Wakes the main loop whenever the daemon writes to `stream`, until the daemon closes it.
    pub async fn forward_wakeups(&self, mut stream: UnixStream) -> io::Result<()> {
        let mut bytes = [0; 512];
        while stream.read(&mut bytes).await? > 0 {
            self.wake_main_loop();
        }
        Ok(())
    }

    /// Makes [`Self::wait`] return, so that the main loop polls the monitor.
    pub fn wake_main_loop(&self) {
        self.arrived.notify_one();
    }

    /// Reads everything that the lease thread has sent up to now.
    pub fn read(&self) {
        let Source { reader, unread, .. } = &mut *lock(&self.source);
        let Some(reader) = reader else {
            return;
        };

        reader.read(|report| {
            if let Report::Lease(event) = &report {
                self.leases.send(event.clone()).ok();
            }
            unread.push_back(report);
        });
    }

    /// Returns the time of the runtime's latest heartbeat, if it has sent any since the last call.
    pub fn take_runtime_heartbeat(&self) -> Option<LeaseInstant> {
        lock(&self.source).heartbeats.as_mut()?.read()
    }

    /// Returns the reports that have been sent since the last call.
    pub fn take(&self) -> VecDeque<Report> {
        self.read();
        std::mem::take(&mut lock(&self.source).unread)
    }

    /// Waits until [`Self::take`] may have an urgent report.
    pub async fn wait(&self) {
        self.arrived.notified().await;
    }

    /// Closes the connection to a daemon that is gone, and reports all its leases as released.
    ///
    /// The notification thread then discards the MASTER notifications that are still queued.
    pub fn disconnect(&self) {
        self.read();
        let mut source = lock(&self.source);
        source.reader = None;
        source.heartbeats = None;
        self.leases.send(LeaseEvent::ReleasedAll).ok();
    }
}
