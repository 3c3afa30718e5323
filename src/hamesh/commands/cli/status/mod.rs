//! `hamesh status`.

mod render;

pub use render::{guarantee_line, problem_list};

use super::client::Client;
use super::exit::{ErrorCode, Failure};
use super::options::QueryOptions;
use super::output::{self, BAD, paint};
use crate::admin::status::report::{Health, Status};
use crate::cluster::history::Severity;
use std::io::{IsTerminal, stdout};
use std::process::ExitCode;
use std::thread::sleep;
use std::time::{Duration, Instant};
use terminal_size::{Height, Width, terminal_size};

/// A daemon that takes longer to respond is probably frozen.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
const WAIT_INTERVAL: Duration = Duration::from_millis(200);
/// The number of obstacles that a timeout of `--wait` reports.
const MAX_OBSTACLES: usize = 5;
const CLEAR_SCREEN: &str = "\x1b[H\x1b[J";

#[derive(clap::Args)]
pub struct StatusArgs {
    #[command(flatten)]
    query: QueryOptions,
    /// Also exit with 1 if the cluster is degraded.
    #[arg(long)]
    check: bool,
    /// First wait until the daemon responds and all VIPs are served, or with --check until the
    /// cluster is healthy.
    #[arg(long, value_name = "TIMEOUT", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "60s")]
    wait: Option<humantime::Duration>,
    /// Print the status again whenever it changes, until interrupted.
    #[arg(long, conflicts_with_all = ["check", "wait"])]
    watch: bool,
    /// List all VIPs, services and problems, instead of the 20 most urgent of each.
    #[arg(long)]
    all: bool,
}

impl StatusArgs {
    pub fn run(&self) -> Result<ExitCode, Failure> {
        let client = self.query.daemon.client()?.with_timeout(RESPONSE_TIMEOUT);
        if self.watch {
            return self.watch(&client);
        }
        if let Some(timeout) = self.wait {
            self.wait(&client, timeout.into())?;
        }

        let status = self.fetch(&client)?;
        output::print(&self.format(&status)?)?;
        Ok(self
            .error_code(&status)
            .map_or(ExitCode::SUCCESS, ExitCode::from))
    }

    fn fetch(&self, client: &Client) -> Result<Status, Failure> {
        let summary = client.summary()?;
        // The list of all real servers can take much longer than the summary, which has shown that
        // the daemon runs.
        if self.query.json && !summary.services.is_empty() {
            self.query.daemon.client()?.status()
        } else {
            Ok(summary)
        }
    }

    fn format(&self, status: &Status) -> Result<String, Failure> {
        Ok(match (self.query.json, self.watch) {
            (true, true) => serde_json::to_string(status)?,
            (true, false) => serde_json::to_string_pretty(status)?,
            (false, _) => render::render(status, self.all),
        })
    }

    fn error_code(&self, status: &Status) -> Option<ErrorCode> {
        match status.health {
            _ if !status.cluster.quorum => Some(ErrorCode::NoQuorum),
            Health::Critical => Some(ErrorCode::Failed),
            Health::Degraded => self.check.then_some(ErrorCode::Failed),
            Health::Ok => None,
        }
    }

    fn wait(&self, client: &Client, timeout: Duration) -> Result<(), Failure> {
        let start = Instant::now();
        loop {
            let Err(failure) = client
                .summary()
                .and_then(|status| self.check_ready(&status))
            else {
                return Ok(());
            };

            if failure.code() == ErrorCode::NotPermitted {
                return Err(failure);
            }
            if start.elapsed() >= timeout {
                let code = failure.code();
                let timeout = humantime::format_duration(timeout);
                let message = format!("timed out after {timeout}: {}", failure.into_message());
                return Err(Failure::new(code, message));
            }

            sleep(WAIT_INTERVAL);
        }
    }

    /// Fails with the problems that keep the exit code from being 0.
    fn check_ready(&self, status: &Status) -> Result<(), Failure> {
        let Some(code) = self.error_code(status) else {
            return Ok(());
        };

        let obstacles = status
            .problems
            .iter()
            .filter(|problem| problem.severity > Severity::Info)
            .take(MAX_OBSTACLES);
        let list: String = obstacles.map(|problem| format!("\n  {problem}")).collect();
        Err(Failure::new(
            code,
            format!("the cluster is {}{list}", status.health),
        ))
    }

    /// Keeps running while the daemon is unreachable, so that it also shows a restart.
    fn watch(&self, client: &Client) -> Result<ExitCode, Failure> {
        let redraws = stdout().is_terminal() && !self.query.json;
        let mut previous = String::new();
        loop {
            let mut frame = match self.fetch(client) {
                Ok(status) => self.format(&status)?,
                Err(failure) if failure.code() == ErrorCode::NotPermitted => return Err(failure),
                Err(failure) if self.query.json => {
                    serde_json::json!({ "error": failure.into_message() }).to_string()
                }
                Err(failure) => paint(BAD, failure.into_message()),
            };
            if redraws && let Some((Width(columns), Height(rows))) = terminal_size() {
                frame = crop(&frame, columns.into(), rows.into());
            }

            if frame != previous {
                if redraws {
                    // `NO_COLOR` must not remove this sequence.
                    print!("{CLEAR_SCREEN}");
                }
                let separator = if redraws || self.query.json { "" } else { "\n" };
                if !output::print(&format!("{frame}{separator}"))? {
                    return Ok(ExitCode::SUCCESS);
                }
                previous = frame;
            }

            sleep(WATCH_INTERVAL);
        }
    }
}

/// Keeps the lines that fit a terminal, so that the first line does not scroll away. The cursor
/// needs the last row.
fn crop(frame: &str, columns: usize, rows: usize) -> String {
    let mut used = 0;
    let mut lines = Vec::new();
    for line in frame.lines() {
        let width = anstream::adapter::strip_str(line)
            .to_string()
            .chars()
            .count();
        used += width.div_ceil(columns.max(1)).max(1);
        if used >= rows {
            break;
        }
        lines.push(line);
    }

    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cropping_counts_wrapped_lines_but_not_styles() {
        let frame = format!("{}\n\n12345678\nlast", paint(BAD, "1234"));
        assert_eq!(crop(&frame, 4, 6), frame);
        assert_eq!(crop(&frame, 4, 5), frame.strip_suffix("\nlast").unwrap());
    }
}
