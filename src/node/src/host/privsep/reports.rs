//! The stream on which the lease thread reports to the supervisor.
//!
//! The thread writes to the socket itself. The supervisor can therefore see a release before any
//! other node does, and a busy host cannot make a working thread appear hung.
//!
//! Writing to the stream does not wake the supervisor. Heartbeats and renewals only postpone its
//! deadlines, so they wait until it reads the stream before its next decision. After any other
//! report, the thread wakes the supervisor through a second socket.

use super::client::request_descriptor;
use super::connection::{decode, encode, split_message};
use super::protocol::Request;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_model::event::{Event, EventKind, LeaseEvent, Subject};
use rustix::net::sockopt::set_socket_send_buffer_size_force;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, VecDeque};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// The longest time between two [`Report::Heartbeat`]s while any subject is MASTER.
pub const MASTER_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// The same at other times. With the default lease, a standby's renewals are more frequent.
const IDLE_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The thread sends a heartbeat whenever it is awake, unless the last one is more recent than this.
const MIN_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(40);
/// The size of the socket's send buffer. The kernel charges about 1 KiB for each report, and
/// thousands of instances can change state at once.
const SOCKET_BUFFER_BYTES: usize = 8 << 20;
/// How often a write is retried while the socket is full.
const BACKLOG_RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// The backlog beyond which [`Report::Event`]s are dropped. A flood of advertisements can cause any
/// number of them.
const MAX_BACKLOG_BYTES: usize = 4 << 20;
/// The supervisor discards a longer report. A valid one has little more than the name of a group.
const MAX_REPORT_BYTES: usize = 4 << 10;

/// A message from the lease thread.
#[derive(Debug, Serialize, Deserialize)]
pub enum Report {
    /// The thread was running its event loop at this time.
    Heartbeat(LeaseInstant),
    /// A lease has changed.
    Lease(LeaseEvent),
    /// An instance or sync group has changed.
    Event(Event),
}

/// Sends reports without ever blocking.
#[derive(Debug)]
pub struct ReportWriter {
    socket: UnixStream,
    /// Each byte on this socket wakes the supervisor.
    waker: UnixStream,
    /// Bytes for which the socket had no room.
    backlog: VecDeque<u8>,
    /// Whether the last write has failed. Only the first of a series of failures is logged.
    has_failed: bool,
    last_heartbeat: LeaseInstant,
    /// The end of the lease, as last reported.
    lease_end: LeaseInstant,
    /// The subjects that were last reported as MASTER.
    masters: BTreeSet<Subject>,
}

impl ReportWriter {
    /// Opens the stream to the supervisor. Blocks until any previous daemon of this
    /// node has exited.
    pub fn connect() -> io::Result<Self> {
        let (socket, waker) = request_descriptor(Request::Reports)?;
        // A witness lacks the capability, but reports little besides heartbeats.
        set_socket_send_buffer_size_force(&socket, SOCKET_BUFFER_BYTES).ok();
        Self::new(socket.into(), waker)
    }

    fn new(socket: UnixStream, waker: UnixStream) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        waker.set_nonblocking(true)?;
        Ok(Self {
            socket,
            waker,
            backlog: VecDeque::new(),
            has_failed: false,
            last_heartbeat: LeaseInstant::default(),
            lease_end: LeaseInstant::default(),
            masters: BTreeSet::new(),
        })
    }

    fn send(&mut self, report: &Report) {
        if matches!(report, Report::Event(_)) && self.backlog.len() > MAX_BACKLOG_BYTES {
            tracing::error!("notification dropped: the supervisor does not respond");
            return;
        }

        let must_wake = self.is_urgent(report) || !self.backlog.is_empty();
        self.record(report);
        match encode(report) {
            Ok(bytes) => self.backlog.extend(bytes),
            Err(error) => tracing::error!(%error, "cannot encode a report to the supervisor"),
        }
        self.flush();

        if must_wake {
            self.wake_supervisor();
        }
    }

    /// Retries queued reports, and sends a heartbeat. Call it whenever the thread wakes, and at the
    /// latest after [`Self::timeout`].
    pub fn poll(&mut self, now: LeaseInstant) -> ReportSender<'_> {
        if !self.backlog.is_empty() {
            self.flush();
            self.wake_supervisor();
        }

        if self.backlog.is_empty() && now.reached(self.last_heartbeat + MIN_HEARTBEAT_INTERVAL) {
            self.send(&Report::Heartbeat(now));
        }

        ReportSender(self)
    }

    /// The time until [`Self::poll`] must be called.
    pub fn timeout(&self, now: LeaseInstant) -> Duration {
        if !self.backlog.is_empty() {
            BACKLOG_RETRY_INTERVAL
        } else if self.masters.is_empty() {
            now.until(self.last_heartbeat + IDLE_HEARTBEAT_INTERVAL)
        } else {
            now.until(self.last_heartbeat + MASTER_HEARTBEAT_INTERVAL)
        }
    }

    /// Whether the supervisor may have to act on `report` before its next deadline.
    fn is_urgent(&self, report: &Report) -> bool {
        match report {
            Report::Heartbeat(_) => false,
            Report::Lease(LeaseEvent::Renewed(lease_end)) => !lease_end.reached(self.lease_end),
            Report::Lease(_) | Report::Event(_) => true,
        }
    }

    /// Tracks the state that the supervisor derives from the reports.
    fn record(&mut self, report: &Report) {
        match report {
            Report::Heartbeat(now) => self.last_heartbeat = *now,
            Report::Lease(LeaseEvent::Renewed(lease_end)) => self.lease_end = *lease_end,
            Report::Event(event) if event.kind == EventKind::Master => {
                self.masters.insert(event.subject.clone());
            }
            Report::Event(event) if event.kind.is_transition() => {
                self.masters.remove(&event.subject);
            }
            Report::Lease(_) | Report::Event(_) => {}
        }
    }

    /// Writes as much of the backlog as the socket accepts.
    fn flush(&mut self) {
        while !self.backlog.is_empty() {
            match self.socket.write(self.backlog.as_slices().0) {
                Ok(count) => {
                    self.backlog.drain(..count);
                    self.has_failed = false;
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(error) => {
                    // Normally the supervisor is restarting in place, and this process is about to
                    // be replaced.
                    if !self.has_failed {
                        tracing::info!(%error, "the supervisor no longer receives reports");
                    }
                    self.has_failed = true;
                    self.backlog.clear();
                }
            }
        }
    }

    fn wake_supervisor(&mut self) {
        // If the socket is full, its unread bytes wake the supervisor.
        self.waker.write_all(&[0]).ok();
    }
}

/// Sends the reports of one pass of the event loop. Only [`ReportWriter::poll`] creates one, because
/// a new MASTER needs a recent heartbeat.
pub struct ReportSender<'a>(&'a mut ReportWriter);

impl ReportSender<'_> {
    /// Writes a report, or queues it if the supervisor is behind.
    pub fn send(&mut self, report: &Report) {
        self.0.send(report);
    }
}

/// Receives reports without ever blocking.
#[derive(Debug)]
pub struct ReportReader {
    socket: UnixStream,
    /// The start of a report that has not arrived completely.
    partial: Vec<u8>,
}

impl ReportReader {
    /// Creates the stream. Returns the reader, and the end for the daemon.
    pub fn new() -> io::Result<(Self, OwnedFd)> {
        let (socket, daemon_end) = UnixStream::pair()?;
        socket.set_nonblocking(true)?;

        let reader = Self {
            socket,
            partial: Vec::new(),
        };
        Ok((reader, daemon_end.into()))
    }

    /// Passes every report that has arrived to `deliver`. Logs the number of those that are too
    /// long or malformed.
    pub fn read(&mut self, mut deliver: impl FnMut(Report)) {
        // This normally ends with `WouldBlock`. The limit exceeds what the socket can hold.
        let mut available = (&self.socket).take(2 * SOCKET_BUFFER_BYTES as u64);
        available.read_to_end(&mut self.partial).ok();

        let mut discarded: usize = 0;
        let mut rest = self.partial.as_slice();
        while let Some((body, tail)) = split_message(rest) {
            if body.len() <= MAX_REPORT_BYTES
                && let Ok(report) = decode(body)
            {
                deliver(report);
            } else {
                discarded += 1;
            }
            rest = tail;
        }

        if rest.len() > MAX_REPORT_BYTES {
            rest = &[];
            discarded += 1;
        }
        self.partial = rest.to_vec();

        if discarded > 0 {
            tracing::error!(count = discarded, "invalid reports of the daemon discarded");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Both ends of a stream.
    struct Stream {
        writer: ReportWriter,
        reader: ReportReader,
        wakeups: UnixStream,
    }

    impl Stream {
        fn new() -> Self {
            let (reader, socket) = ReportReader::new().unwrap();
            let (waker, wakeups) = UnixStream::pair().unwrap();
            wakeups.set_nonblocking(true).unwrap();
            Self {
                writer: ReportWriter::new(socket.into(), waker).unwrap(),
                reader,
                wakeups,
            }
        }

        /// Whether the supervisor has been woken since the last call.
        fn take_wakeup(&mut self) -> bool {
            let mut bytes = Vec::new();
            self.wakeups.read_to_end(&mut bytes).ok();
            !bytes.is_empty()
        }
    }

    fn at(millis: u64) -> LeaseInstant {
        LeaseInstant::default() + Duration::from_millis(millis)
    }

    fn web() -> Subject {
        Subject::Instance("web".to_owned())
    }

    fn event(kind: EventKind) -> Report {
        Report::Event(Event {
            subject: web(),
            kind,
            priority: 100,
            token: Some(7),
        })
    }

    fn renewal(millis: u64) -> Report {
        Report::Lease(LeaseEvent::Renewed(at(millis)))
    }

    #[test]
    fn only_heartbeats_and_extensions_let_the_supervisor_sleep() {
        let mut stream = Stream::new();
        for (report, is_urgent) in [
            (Report::Heartbeat(at(100)), false),
            (renewal(1000), false),
            (renewal(1200), false),
            (renewal(1100), true),
            (Report::Lease(LeaseEvent::Released(web())), true),
            (event(EventKind::Backup), true),
        ] {
            stream.writer.send(&report);
            assert_eq!(stream.take_wakeup(), is_urgent, "{report:?}");

            let mut count = 0;
            stream.reader.read(|_| count += 1);
            assert_eq!(count, 1, "{report:?}");
        }
    }

    /// Returns the lines that `work` logs at the default level.
    fn capture_log(work: impl FnOnce()) -> String {
        let file = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt()
            .with_ansi(false)
            .with_writer(file.reopen().unwrap());
        tracing::subscriber::with_default(subscriber.finish(), work);
        std::fs::read_to_string(file.path()).unwrap()
    }

    #[test]
    fn invalid_reports_are_logged_and_the_next_is_delivered() {
        let mut stream = Stream::new();
        let long_name = Subject::Instance("x".repeat(MAX_REPORT_BYTES));
        stream
            .writer
            .send(&Report::Lease(LeaseEvent::Released(long_name)));
        stream.writer.backlog.extend(encode(&u32::MAX).unwrap());
        stream.writer.send(&renewal(1000));

        let mut count = 0;
        let log = capture_log(|| stream.reader.read(|_| count += 1));
        assert_eq!(count, 1);
        assert!(log.contains("discarded count=2"), "{log}");
    }

    #[test]
    fn heartbeats_need_no_timer_beside_the_renewals() {
        for (kind, interval, limit) in [
            (EventKind::Master, 200, MASTER_HEARTBEAT_INTERVAL),
            (EventKind::Backup, 800, IDLE_HEARTBEAT_INTERVAL),
        ] {
            let mut writer = Stream::new().writer;
            writer.send(&event(EventKind::Master));
            writer.send(&event(kind));
            writer.send(&event(EventKind::MasterPriority));
            writer.poll(at(interval));
            assert_eq!(writer.timeout(at(interval)), limit);

            // Another input may precede a renewal by any time.
            for lead in 0..interval {
                let renewal = (lead + 2) * interval;
                writer.poll(at(renewal - lead));
                writer.poll(at(renewal));
                assert!(writer.timeout(at(renewal)) > Duration::from_millis(interval));
            }
        }
    }

    #[test]
    fn reports_beyond_the_socket_buffer_arrive_later_and_in_order() {
        let mut stream = Stream::new();
        for token in 0..50_000 {
            let report = Report::Lease(LeaseEvent::Acquired(web(), token));
            stream.writer.send(&report);
        }
        let now = at(1000);
        assert_eq!(
            stream.writer.timeout(now),
            BACKLOG_RETRY_INTERVAL,
            "the socket took all reports"
        );

        let mut tokens = Vec::new();
        while tokens.len() < 50_000 {
            stream.writer.poll(now);
            assert!(stream.take_wakeup());
            stream.reader.read(|report| {
                if let Report::Lease(LeaseEvent::Acquired(_, token)) = report {
                    tokens.push(token);
                }
            });
        }
        assert_eq!(tokens, (0..50_000).collect::<Vec<_>>());

        stream.writer.poll(now);
        assert_eq!(stream.writer.timeout(now), IDLE_HEARTBEAT_INTERVAL);
    }
}
