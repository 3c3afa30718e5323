//! The stream on which the lease thread reports to the supervisor.
//!
//! The thread writes to the socket itself. The supervisor can therefore see a release before any
//! other node does, and a busy host cannot make a working thread appear hung.

use super::client::call_blocking;
use super::connection::{decode, encode};
use super::protocol::Request;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_model::event::{Event, LeaseEvent};
use rustix::net::sockopt::set_socket_send_buffer_size_force;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// The longest time between two [`Report::Heartbeat`]s.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// A heartbeat is sent up to this much early if the thread is awake anyway.
const HEARTBEAT_SLACK: Duration = Duration::from_millis(60);
/// The size of the socket's send buffer. The kernel charges about 1 KiB for each report, and
/// thousands of instances can change state at once.
const SOCKET_BUFFER_BYTES: usize = 8 << 20;
/// How often a write is retried while the socket is full.
const BACKLOG_RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// The backlog beyond which [`Report::Event`]s are dropped. A flood of advertisements can cause any
/// number of them.
const MAX_BACKLOG_BYTES: usize = 4 << 20;

/// A message from the lease thread.
#[derive(Debug, Serialize, Deserialize)]
pub enum Report {
    /// The thread is running its event loop.
    Heartbeat,
    /// A lease has changed.
    Lease(LeaseEvent),
    /// An instance or sync group has changed.
    Event(Event),
}

/// Sends reports without ever blocking.
#[derive(Debug)]
pub struct ReportWriter {
    socket: UnixStream,
    /// Bytes for which the socket had no room.
    backlog: VecDeque<u8>,
    next_heartbeat: LeaseInstant,
}

impl ReportWriter {
    /// Opens the stream to the supervisor. Blocks until any previous daemon of this
    /// node has exited.
    pub fn connect() -> io::Result<Self> {
        let ((), socket) = call_blocking(&Request::Reports)?;
        // A witness lacks the capability, but reports little besides heartbeats.
        set_socket_send_buffer_size_force(&socket, SOCKET_BUFFER_BYTES).ok();
        Self::new(socket)
    }

    fn new(socket: UnixStream) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        Ok(Self {
            socket,
            backlog: VecDeque::new(),
            next_heartbeat: LeaseInstant::default(),
        })
    }

    /// Writes a report, or queues it if the supervisor is behind.
    pub fn send(&mut self, report: &Report) {
        if matches!(report, Report::Event(_)) && self.backlog.len() > MAX_BACKLOG_BYTES {
            tracing::error!("notification dropped: the supervisor does not respond");
            return;
        }

        self.backlog.extend(encode(report).unwrap_or_default());
        self.flush();
    }

    /// Sends the heartbeat if it is due, and retries queued reports. Call it again after
    /// [`Self::timeout`].
    pub fn poll(&mut self, now: LeaseInstant) {
        self.flush();
        if self.backlog.is_empty() && (now + HEARTBEAT_SLACK).reached(self.next_heartbeat) {
            self.next_heartbeat = now + HEARTBEAT_INTERVAL;
            self.send(&Report::Heartbeat);
        }
    }

    /// The time until [`Self::poll`] has work to do.
    pub fn timeout(&self, now: LeaseInstant) -> Duration {
        if self.backlog.is_empty() {
            now.until(self.next_heartbeat)
        } else {
            BACKLOG_RETRY_INTERVAL
        }
    }

    /// Writes as much of the backlog as the socket accepts.
    fn flush(&mut self) {
        while !self.backlog.is_empty() {
            match self.socket.write(self.backlog.as_slices().0) {
                Ok(count) => {
                    self.backlog.drain(..count);
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                // The supervisor is restarting in place, and this process is about to be replaced.
                Err(_) => self.backlog.clear(),
            }
        }
    }
}

/// Whether further reports can arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamState {
    /// The daemon is still connected.
    Open,
    /// The stream has ended or failed.
    Closed,
}

/// Receives reports without ever blocking.
#[derive(Debug)]
pub struct ReportReader {
    socket: UnixStream,
    /// The start of a report that has not arrived completely.
    partial: Vec<u8>,
}

impl ReportReader {
    /// Wraps the supervisor's end of the stream, which must be non-blocking.
    pub fn new(socket: UnixStream) -> Self {
        Self {
            socket,
            partial: Vec::new(),
        }
    }

    /// Passes every report that has arrived to `deliver`.
    pub fn read(&mut self, mut deliver: impl FnMut(Report)) -> StreamState {
        let result = self.socket.read_to_end(&mut self.partial);

        let mut rest = self.partial.as_slice();
        while let Some((body, tail)) = split_message(rest) {
            if let Ok(report) = decode(body) {
                deliver(report);
            }
            rest = tail;
        }
        self.partial = rest.to_vec();

        match result {
            Err(error) if error.kind() == ErrorKind::WouldBlock => StreamState::Open,
            Ok(_) | Err(_) => StreamState::Closed,
        }
    }
}

/// Splits `bytes` into the body of the first message and the rest, if that message is complete.
fn split_message(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_model::event::Subject;

    #[test]
    fn reports_beyond_the_socket_buffer_arrive_later_and_in_order() {
        let (sending, receiving) = UnixStream::pair().unwrap();
        receiving.set_nonblocking(true).unwrap();
        let (mut writer, mut reader) = (
            ReportWriter::new(sending).unwrap(),
            ReportReader::new(receiving),
        );
        for token in 0..50_000 {
            writer.send(&Report::Lease(LeaseEvent::Acquired(
                Subject::Instance("web".to_owned()),
                token,
            )));
        }
        let (now, mut tokens, mut has_heartbeat) = (LeaseInstant::default(), Vec::new(), false);
        assert_eq!(
            writer.timeout(now),
            BACKLOG_RETRY_INTERVAL,
            "the socket took all reports"
        );
        while !has_heartbeat {
            writer.poll(now);
            let state = reader.read(|report| match report {
                Report::Lease(LeaseEvent::Acquired(_, token)) => tokens.push(token),
                Report::Heartbeat | Report::Lease(_) | Report::Event(_) => has_heartbeat = true,
            });
            assert_eq!(state, StreamState::Open);
        }
        assert_eq!(tokens, (0..50_000).collect::<Vec<_>>());
        assert_eq!(writer.timeout(now), HEARTBEAT_INTERVAL);
        drop(writer);
        assert_eq!(reader.read(drop), StreamState::Closed);
    }
}
