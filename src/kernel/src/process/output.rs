//! Captures the end of a script's output.

use std::io::{self, PipeWriter};
use std::os::fd::OwnedFd;
use std::pin::pin;
use tokio::net::unix::pipe::Receiver;

/// The number of bytes that a message quotes from the end of the output.
pub(super) const SUMMARY_BYTES: usize = 300;
/// The size of a read. It equals the default capacity of a pipe, so one read takes everything that
/// a script wrote before it exited.
const READ_BYTES: usize = 64 << 10;

/// Reads a pipe without ever blocking its writers, and keeps the last bytes.
pub(super) struct OutputTail {
    pipe: Receiver,
    tail: Vec<u8>,
    /// The size limit for `tail`.
    capacity: usize,
    /// Whether earlier output has been dropped from `tail`.
    is_truncated: bool,
}

impl OutputTail {
    /// Creates a pipe, and returns its write end for the script together with the reader, which
    /// keeps `capacity` bytes.
    pub(super) fn new(capacity: usize) -> io::Result<(PipeWriter, Self)> {
        let (reader, writer) = io::pipe()?;
        // A script that runs as another user must be able to open `/dev/stderr`.
        rustix::fs::fchmod(&writer, 0o622.into())?;
        let pipe = Receiver::from_owned_fd(OwnedFd::from(reader))?;

        let tail = Self {
            pipe,
            tail: Vec::new(),
            capacity,
            is_truncated: false,
        };
        Ok((writer, tail))
    }

    /// Reads the pipe until the future `exit` completes, and returns its result.
    ///
    /// End of file does not show when the script exits, because its children can inherit the pipe.
    pub(super) async fn read_until<T>(&mut self, exit: impl Future<Output = T>) -> T {
        let mut exit = pin!(exit);
        tokio::select! {
            result = &mut exit => result,
            () = self.read_to_end() => exit.await,
        }
    }

    /// Returns the output, after `…` if its start was dropped. The pipe stays open for background
    /// processes, which would otherwise get SIGPIPE.
    pub(super) fn finish(mut self) -> String {
        // tokio may not have noticed yet that the pipe is readable.
        self.read_with(|pipe, buffer| {
            let spare = rustix::buffer::spare_capacity(buffer);
            Ok(rustix::io::read(pipe, spare)?)
        })
        .ok();

        let mut text = String::from_utf8_lossy(&self.tail).into_owned();
        if self.is_truncated {
            text.insert_str(0, "… ");
        }

        tokio::spawn(async move { self.read_to_end().await });
        text
    }

    /// Reads until all writers have closed the pipe, or a read fails.
    async fn read_to_end(&mut self) {
        while self.pipe.readable().await.is_ok() {
            match self.read_with(|pipe, buffer| pipe.try_read_buf(buffer)) {
                // A script that writes without end must not starve the other tasks.
                Ok(1..) => tokio::task::yield_now().await,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Ok(0) | Err(_) => return,
            }
        }
    }

    /// Calls `read` once, and appends the data to the tail. Returns the number of bytes read.
    fn read_with(
        &mut self,
        read: impl FnOnce(&Receiver, &mut Vec<u8>) -> io::Result<usize>,
    ) -> io::Result<usize> {
        let mut buffer = Vec::with_capacity(READ_BYTES);
        let count = read(&self.pipe, &mut buffer)?;

        let keep = &buffer[count.saturating_sub(self.capacity)..];
        self.is_truncated |= self.tail.len() + count > self.capacity;
        let excess = (self.tail.len() + keep.len()).saturating_sub(self.capacity);
        self.tail.drain(..excess);
        self.tail.extend(keep);

        Ok(count)
    }
}

/// Joins the words of `text` with single spaces.
pub(super) fn to_line(text: &str) -> String {
    let text = text.replace(char::is_control, " ");
    let words: Vec<_> = text.split_whitespace().collect();
    words.join(" ")
}
