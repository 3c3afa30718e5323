//! Writes the log from a separate thread, so that a blocked stderr never delays a lease renewal.

use std::io::{self, Write};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;
use tracing_appender::non_blocking::{ErrorCounter, NonBlocking, NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::EnvFilter;

const DEFAULT_FILTER: &str = "info,openraft=error,chitchat=warn,quinn=warn";
/// Further lines are dropped and counted.
const MAX_QUEUED_LINES: usize = 4096;
const FLUSH_TIMEOUT: Duration = Duration::from_millis(200);

pub fn init() -> LogGuard {
    let filter = EnvFilter::try_from_env("HAMESH_LOG").unwrap_or_else(|_| EnvFilter::new(DEFAULT_FILTER));
    let (writer, guard) = non_blocking(io::stderr());
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(writer).with_ansi(false).init();
    guard
}

fn non_blocking(output: impl Write + Send + 'static) -> (NonBlocking, LogGuard) {
    let dropped = Arc::new(OnceLock::new());
    let builder = NonBlockingBuilder::default().lossy(true).buffered_lines_limit(MAX_QUEUED_LINES).thread_name("log");
    let (writer, guard) = builder.finish(LossReporter { output, dropped: dropped.clone(), reported: 0 });
    dropped.get_or_init(|| writer.error_counter());
    (writer, LogGuard(Some(guard)))
}

/// Flushes the log when dropped, waiting at most [`FLUSH_TIMEOUT`].
pub struct LogGuard(Option<WorkerGuard>);

impl Drop for LogGuard {
    fn drop(&mut self) {
        // With a full queue, `WorkerGuard` prints to stdout. That can be the same blocked pipe as stderr.
        let (guard, (done, flushed)) = (self.0.take(), mpsc::channel());
        let flush = move || {
            drop(guard);
            done.send(())
        };
        std::thread::Builder::new().spawn(flush).ok();
        flushed.recv_timeout(FLUSH_TIMEOUT).ok();
    }
}

/// Adds a line to the output when log lines have been dropped.
struct LossReporter<W> {
    output: W,
    dropped: Arc<OnceLock<ErrorCounter>>,
    reported: usize,
}

impl<W: Write> Write for LossReporter<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let dropped = self.dropped.get().map_or(0, ErrorCounter::dropped_lines);
        if dropped > self.reported {
            writeln!(self.output, "log lines dropped: queue full count={}", dropped - self.reported)?;
            self.reported = dropped;
        }
        self.output.write(line)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Instant;

    #[test]
    fn blocked_output_drops_lines_and_reports_the_loss() {
        let (reader, pipe) = io::pipe().unwrap();
        let (mut log, guard) = non_blocking(pipe);
        // This line exceeds the capacity of the pipe.
        log.write_all(format!("{}\n", "x".repeat(2 << 20)).as_bytes()).unwrap();
        for number in 0..MAX_QUEUED_LINES * 2 {
            log.write_all(format!("line {number}\n").as_bytes()).unwrap();
        }
        drop((guard, log));
        let output = io::read_to_string(reader).unwrap();
        assert!(output.contains("line 0\n") && output.contains("log lines dropped"));
        assert!(output.lines().count() <= MAX_QUEUED_LINES + 3);
    }

    #[test]
    fn dropping_the_guard_flushes_queued_lines() {
        let (reader, pipe) = io::pipe().unwrap();
        let (mut log, guard) = non_blocking(pipe);
        log.write_all(b"stopping\n").unwrap();
        let start = Instant::now();
        drop(guard);
        assert!(rustix::io::ioctl_fionread(&reader).unwrap() > 0 || start.elapsed() >= FLUSH_TIMEOUT);
        assert_eq!(io::read_to_string(reader).unwrap(), "stopping\n");
    }
}
