//! Styled standard output.
//!
//! Styles apply only on a terminal, and follow `NO_COLOR` and `CLICOLOR_FORCE`.

use anstyle::{AnsiColor, Style};
use hamesh_admin::status::report::Health;
use hamesh_model::private_text::remove_marks;
use hamesh_node::cluster::history::Severity;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use std::io::{self, ErrorKind, Write};
use std::sync::atomic::{AtomicBool, Ordering};

pub const PLAIN: Style = Style::new();
pub const HEADING: Style = Style::new().bold();
pub const DIM: Style = Style::new().dimmed();
pub const GOOD: Style = AnsiColor::Green.on_default();
pub const WARNING: Style = AnsiColor::Yellow.on_default();
pub const BAD: Style = AnsiColor::Red.on_default().bold();

/// Whether [`print()`] writes to standard error.
static IS_DIVERTED: AtomicBool = AtomicBool::new(false);

pub fn health_style(health: Health) -> Style {
    match health {
        Health::Ok => GOOD,
        Health::Degraded => WARNING,
        Health::Critical => BAD,
    }
}

pub fn severity_style(severity: Severity) -> Style {
    match severity {
        Severity::Info => PLAIN,
        Severity::Warning => WARNING,
        Severity::Critical => BAD,
    }
}

/// Wraps `text` in the escape sequences of `style`.
///
/// Control characters other than newlines become spaces, because `text` can contain the output of a
/// script on another node.
pub fn paint(style: Style, text: impl ToString) -> String {
    let text = remove_marks(&text.to_string()).replace(|c: char| c.is_control() && c != '\n', " ");
    format!("{style}{text}{style:#}")
}

/// Formats `time` in the local time zone, as in `2026-03-01 14:30:05`.
pub fn format_local_time(time: Timestamp) -> String {
    let time = TimeZone::system().to_datetime(time);
    time.strftime("%F %T").to_string()
}

/// The state of standard output after a [`print()`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Pipe {
    Open,
    /// A reader such as `head` has closed the pipe, which is not an error.
    Closed,
}

/// Prints `text` and a newline.
pub fn print(text: &str) -> io::Result<Pipe> {
    let line = format!("{text}\n");
    let written = if IS_DIVERTED.load(Ordering::Relaxed) {
        anstream::stderr().write_all(line.as_bytes())
    } else {
        anstream::stdout().write_all(line.as_bytes())
    };

    match written {
        Ok(()) => Ok(Pipe::Open),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(Pipe::Closed),
        Err(error) => Err(error),
    }
}

/// Runs `work`, and sends its [`print()`]s to standard error. That leaves standard output to JSON.
pub fn divert_to_stderr<T>(work: impl FnOnce() -> T) -> T {
    IS_DIVERTED.store(true, Ordering::Relaxed);
    let result = work();
    IS_DIVERTED.store(false, Ordering::Relaxed);
    result
}
