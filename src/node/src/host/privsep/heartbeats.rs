//! The heartbeats of the daemon's tokio runtime, which runs Raft and the mesh.
//!
//! Heartbeats wait in a pipe, and wake neither process. The supervisor reads them whenever it is
//! awake, so the number of unread heartbeats also shows whether the supervisor makes progress.

use super::client::request_descriptor;
use super::connection::{decode, encode, split_message};
use super::protocol::Request;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_kernel::clock::lease_now;
use hamesh_kernel::timer::Timer;
use rustix::io::{ioctl_fionbio, ioctl_fionread};
use std::io::{self, ErrorKind, PipeReader, PipeWriter, Read, Write};
use std::os::fd::OwnedFd;
use std::sync::OnceLock;
use std::time::Duration;

/// The time between two heartbeats.
const INTERVAL: Duration = Duration::from_secs(1);
/// The supervisor counts as unresponsive if more heartbeats than this are unread.
const MAX_UNREAD: usize = 3;
/// Each heartbeat is padded to this size, so that heartbeats can be counted. A pipe never splits
/// a write that is this small.
const HEARTBEAT_BYTES: usize = 64;
/// The most that the supervisor reads at once, which is more than the pipe holds.
const MAX_READ_BYTES: u64 = 1 << 20;

/// The daemon's end of the pipe. Set by [`connect_heartbeats`].
static WRITER: OnceLock<HeartbeatWriter> = OnceLock::new();

/// Obtains the pipe from the supervisor, which blocks. The returned future sends heartbeats until
/// the supervisor closes the pipe.
pub fn connect_heartbeats() -> io::Result<impl Future<Output = ()>> {
    let (descriptor, _) = request_descriptor(Request::Heartbeats)?;
    let writer = WRITER.get_or_init(|| HeartbeatWriter(descriptor.into()));

    Ok(async move {
        let mut timer = Timer::default();
        while writer.send(lease_now()).is_ok() {
            timer.sleep(INTERVAL).await;
        }
    })
}

/// False while the supervisor has not read a heartbeat that is 3 s old.
pub fn is_supervisor_responsive() -> bool {
    WRITER.get().is_none_or(HeartbeatWriter::is_being_read)
}

struct HeartbeatWriter(PipeWriter);

impl HeartbeatWriter {
    /// Writes a heartbeat, or drops it if the pipe is full.
    fn send(&self, now: LeaseInstant) -> io::Result<()> {
        let mut heartbeat = encode(&now)?;
        heartbeat.resize(HEARTBEAT_BYTES, 0);

        match (&self.0).write_all(&heartbeat) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(()),
            result => result,
        }
    }

    fn is_being_read(&self) -> bool {
        let unread_bytes = ioctl_fionread(&self.0).unwrap_or(0);
        unread_bytes <= (MAX_UNREAD * HEARTBEAT_BYTES) as u64
    }
}

/// The supervisor's end of the pipe.
#[derive(Debug)]
pub struct HeartbeatReader(PipeReader);

impl HeartbeatReader {
    /// Creates a non-blocking pipe. Returns the reader, and the end for the daemon.
    pub fn new() -> io::Result<(Self, OwnedFd)> {
        let (reader, writer) = io::pipe()?;
        ioctl_fionbio(&reader, true)?;
        ioctl_fionbio(&writer, true)?;
        Ok((Self(reader), writer.into()))
    }

    /// Reads all heartbeats that have arrived, and returns the time at which the last was sent.
    pub fn read(&mut self) -> Option<LeaseInstant> {
        let mut bytes = Vec::new();
        // This normally ends with `WouldBlock`.
        (&self.0).take(MAX_READ_BYTES).read_to_end(&mut bytes).ok();

        let (body, _) = split_message(bytes.last_chunk::<HEARTBEAT_BYTES>()?)?;
        decode(body).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connect() -> (HeartbeatWriter, HeartbeatReader) {
        let (reader, descriptor) = HeartbeatReader::new().unwrap();
        (HeartbeatWriter(descriptor.into()), reader)
    }

    #[test]
    fn reader_returns_the_last_heartbeat_once() {
        let (writer, mut reader) = connect();
        let latest = LeaseInstant::from_parts(Duration::MAX, Duration::MAX);
        writer.send(LeaseInstant::default()).unwrap();
        writer.send(latest).unwrap();

        assert_eq!(reader.read(), Some(latest));
        assert_eq!(reader.read(), None);
    }

    #[test]
    fn supervisor_is_unresponsive_until_it_reads_again() {
        let (writer, mut reader) = connect();
        for _ in 0..MAX_UNREAD {
            writer.send(LeaseInstant::default()).unwrap();
        }
        assert!(writer.is_being_read());

        // More than the pipe can hold.
        for _ in 0..100_000 {
            writer.send(LeaseInstant::default()).unwrap();
            assert!(!writer.is_being_read());
        }

        assert!(reader.read().is_some());
        assert!(writer.is_being_read());
    }
}
