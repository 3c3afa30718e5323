//! Writes the log to stderr from a separate thread, so that a blocked reader of stderr never delays
//! the renewal of a lease.
//!
//! The thread that logs an event formats it, and [`EventWriter`] queues it. The log thread writes
//! the queue through [`LossReporter`], which adds a line if events were dropped.

use hamesh_model::private_text::remove_marks;
use hamesh_model::text::escape_controls;
use jiff::Timestamp;
use std::env;
use std::io::{self, Write};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;
use tracing::{Dispatch, Level, Metadata};
use tracing_appender::non_blocking::{ErrorCounter, NonBlocking, NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::ParseError;
use tracing_subscriber::fmt::MakeWriter;

const FILTER_VARIABLE: &str = "HAMESH_LOG";
const FORMAT_VARIABLE: &str = "HAMESH_LOG_FORMAT";
/// The filter that applies unless [`FILTER_VARIABLE`] is set.
///
/// openraft and chitchat are silenced, because they log internal IDs and debug output. hamesh
/// reports their failures in its own messages.
const DEFAULT_FILTER: &str = "info,openraft=off,chitchat=off,quinn=warn";
/// The capacity of the queue. When it is full, further lines are dropped and counted.
const MAX_QUEUED_LINES: usize = 4096;
const FLUSH_TIMEOUT: Duration = Duration::from_millis(200);
/// Precedes each further line of a text record, such as those of a configuration error.
const CONTINUATION: &str = "\n  > ";

/// Starts the log thread, and installs the global subscriber. Dropping the guard flushes the log.
pub fn init() -> LogGuard {
    let style = Style::from_environment();
    let (queue, guard) = non_blocking(io::stderr(), style);

    // An invalid filter can only be logged once the subscriber is installed.
    let (filter, filter_error) = match filter_from_environment() {
        Ok(filter) => (filter, None),
        Err(error) => (None, Some(error)),
    };
    tracing::dispatcher::set_global_default(dispatch(style, filter, queue)).ok();

    if let Some(error) = filter_error {
        tracing::warn!(%error, "{FILTER_VARIABLE} is invalid; using the default filter");
    }
    if let Ok(value) = env::var(FORMAT_VARIABLE)
        && !["text", "json"].contains(&value.as_str())
    {
        tracing::warn!(
            value,
            "{FORMAT_VARIABLE} is neither `text` nor `json`; using text"
        );
    }

    guard
}

/// Parses [`FILTER_VARIABLE`], if it is set.
fn filter_from_environment() -> Result<Option<EnvFilter>, ParseError> {
    match env::var(FILTER_VARIABLE) {
        Ok(directives) => EnvFilter::try_new(directives).map(Some),
        Err(_) => Ok(None),
    }
}

/// Prints the error that ends the daemon, with the format and priority of a log line.
///
/// The message bypasses the queue, so this call blocks until it is written.
pub fn print_fatal_error(message: &str) {
    io::stderr()
        .write_all(&Style::from_environment().format(Level::ERROR, message))
        .ok();
}

/// The format of log lines.
#[derive(Clone, Copy, Default)]
struct Style {
    /// Whether each line is a JSON object instead of text.
    json: bool,
    /// Whether stderr leads to systemd's journal, which adds its own timestamp and takes the
    /// priority from a prefix of each line.
    journal: bool,
}

impl Style {
    fn from_environment() -> Self {
        Self {
            json: env::var(FORMAT_VARIABLE).is_ok_and(|format| format == "json"),
            journal: is_stderr_journal(),
        }
    }

    /// Formats a message that bypasses the queue.
    fn format(self, level: Level, message: &str) -> Vec<u8> {
        let text = if self.json {
            let timestamp = format!("{:.6}", Timestamp::now());
            let record = serde_json::json!({
                "timestamp": timestamp,
                "level": level.as_str(),
                "message": message,
            });
            record.to_string()
        } else {
            message.to_owned()
        };
        self.add_priority(level, (text + "\n").as_bytes())
    }

    /// For the journal, starts each line with its syslog priority (sd-daemon(3)).
    fn add_priority(self, level: Level, text: &[u8]) -> Vec<u8> {
        if !self.journal {
            return text.to_vec();
        }

        let prefix: &[u8] = match level {
            Level::ERROR => b"<3>",
            Level::WARN => b"<4>",
            Level::INFO => b"<6>",
            _ => b"<7>",
        };

        text.split_inclusive(|byte| *byte == b'\n')
            .flat_map(|line| [prefix, line])
            .collect::<Vec<_>>()
            .concat()
    }
}

/// Whether stderr is connected to the journal; see systemd.exec(5).
///
/// `JOURNAL_STREAM` is inherited even if stderr has been redirected since, so its device and inode
/// numbers must match those of stderr.
fn is_stderr_journal() -> bool {
    let Ok(stat) = rustix::fs::fstat(io::stderr()) else {
        return false;
    };

    env::var("JOURNAL_STREAM") == Ok(format!("{}:{}", stat.st_dev, stat.st_ino))
}

/// Builds the subscriber that formats events into `queue`. `filter` replaces [`DEFAULT_FILTER`].
fn dispatch(style: Style, filter: Option<EnvFilter>, queue: NonBlocking) -> Dispatch {
    // The module of a line is useful only for writing a filter.
    let builder = tracing_subscriber::fmt()
        .with_ansi(false)
        .with_target(filter.is_some());
    let filter = filter.unwrap_or_else(|| EnvFilter::new(DEFAULT_FILTER));
    let builder = builder.with_env_filter(filter).with_writer(EventWriter {
        queue,
        style,
        level: Level::INFO,
    });

    match style {
        Style { json: true, .. } => builder.json().flatten_event(true).into(),
        Style { journal: true, .. } => builder.without_time().into(),
        Style { .. } => builder.into(),
    }
}

/// Adds the journal priority to a log record, and queues it. The formatter calls `write` once per
/// record, so a full queue drops whole records.
#[derive(Clone)]
struct EventWriter {
    queue: NonBlocking,
    style: Style,
    level: Level,
}

impl MakeWriter<'_> for EventWriter {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        self.clone()
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Self {
        Self {
            level: *event.level(),
            ..self.clone()
        }
    }
}

impl Write for EventWriter {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        let record = if self.style.json {
            text.to_vec()
        } else {
            escape_record(&String::from_utf8_lossy(text)).into_bytes()
        };

        self.queue
            .write_all(&self.style.add_priority(self.level, &record))
            .map(|()| text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Escapes the control characters of a text record, and marks its further lines. A field can then
/// neither control a terminal nor pass for a record of its own.
fn escape_record(record: &str) -> String {
    let lines: Vec<_> = remove_marks(record).lines().map(escape_controls).collect();
    lines.join(CONTINUATION) + "\n"
}

/// Starts the thread that writes to `output`, and returns its queue.
fn non_blocking(output: impl Write + Send + 'static, style: Style) -> (NonBlocking, LogGuard) {
    let dropped = Arc::new(OnceLock::new());
    let builder = NonBlockingBuilder::default()
        .lossy(true)
        .buffered_lines_limit(MAX_QUEUED_LINES)
        .thread_name("log");
    let (writer, guard) = builder.finish(LossReporter {
        output,
        style,
        dropped: dropped.clone(),
        reported: 0,
    });

    dropped.get_or_init(|| writer.error_counter());
    (writer, LogGuard(Some(guard)))
}

/// Flushes the log when dropped, waiting at most [`FLUSH_TIMEOUT`].
pub struct LogGuard(Option<WorkerGuard>);

impl Drop for LogGuard {
    fn drop(&mut self) {
        // With a full queue, `WorkerGuard` prints to stdout. That can be the same blocked pipe as
        // stderr.
        let guard = self.0.take();
        let (done, flushed) = mpsc::channel();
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
    style: Style,
    /// Counts the dropped lines. It is set afterwards, because the queue is created
    /// from this writer.
    dropped: Arc<OnceLock<ErrorCounter>>,
    /// The number of dropped lines that have already been reported.
    reported: usize,
}

impl<W: Write> Write for LossReporter<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let dropped = self.dropped.get().map_or(0, ErrorCounter::dropped_lines);
        if dropped > self.reported {
            let message = format!(
                "log lines dropped: queue full count={}",
                dropped - self.reported
            );
            self.output
                .write_all(&self.style.format(Level::WARN, &message))?;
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

    fn log_two_events(style: Style) -> String {
        let (reader, pipe) = io::pipe().unwrap();
        let (queue, guard) = non_blocking(pipe, style);
        tracing::dispatcher::with_default(&dispatch(style, None, queue), || {
            tracing::info!(vip = %"web", token = 7, "claimed");
            tracing::error!(error = %"first\nsecond", "rejected");
            tracing::error!(target: "openraft::core", "hidden");
        });
        drop(guard);
        io::read_to_string(reader).unwrap()
    }

    #[test]
    fn journal_lines_have_a_priority_and_no_timestamp() {
        let output = log_two_events(Style {
            journal: true,
            json: false,
        });
        assert_eq!(
            output,
            "<6> INFO claimed vip=web token=7\n<3>ERROR rejected error=first\n<3>  > second\n"
        );
    }

    #[test]
    fn json_has_one_object_per_line_with_typed_fields() {
        let style = Style {
            journal: false,
            json: true,
        };
        let output =
            log_two_events(style) + str::from_utf8(&style.format(Level::ERROR, "a\nb")).unwrap();
        let lines: Vec<serde_json::Value> = output
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect();
        assert_eq!(
            lines
                .iter()
                .map(|line| &line["message"])
                .collect::<Vec<_>>(),
            ["claimed", "rejected", "a\nb"]
        );
        assert_eq!(
            lines.iter().map(|line| &line["level"]).collect::<Vec<_>>(),
            ["INFO", "ERROR", "ERROR"]
        );
        assert!(lines.iter().all(|line| line["timestamp"].is_string()));
        assert_eq!(lines[0]["token"], 7);
    }

    #[test]
    fn blocked_output_drops_lines_and_reports_the_loss() {
        let (reader, pipe) = io::pipe().unwrap();
        let (mut log, guard) = non_blocking(pipe, Style::default());
        // This line exceeds the capacity of the pipe.
        log.write_all(format!("{}\n", "x".repeat(2 << 20)).as_bytes())
            .unwrap();
        for number in 0..MAX_QUEUED_LINES * 2 {
            log.write_all(format!("line {number}\n").as_bytes())
                .unwrap();
        }
        drop((guard, log));
        let output = io::read_to_string(reader).unwrap();
        assert!(output.contains("line 0\n") && output.contains("log lines dropped"));
        assert!(output.lines().count() <= MAX_QUEUED_LINES + 3);
    }

    #[test]
    fn dropping_the_guard_flushes_queued_lines() {
        let (reader, pipe) = io::pipe().unwrap();
        let (mut log, guard) = non_blocking(pipe, Style::default());
        log.write_all(b"stopping\n").unwrap();
        let start = Instant::now();
        drop(guard);
        assert!(
            rustix::io::ioctl_fionread(&reader).unwrap() > 0 || start.elapsed() >= FLUSH_TIMEOUT
        );
        assert_eq!(io::read_to_string(reader).unwrap(), "stopping\n");
    }

    #[test]
    fn control_characters_in_a_field_forge_no_record() {
        assert_eq!(
            escape_record(" WARN down service=a\x1b[2K\rb\n INFO claimed\n"),
            " WARN down service=a\\u{1b}[2K\\rb\n  >  INFO claimed\n"
        );
    }
}
