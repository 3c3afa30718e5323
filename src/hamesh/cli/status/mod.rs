//! `hamesh status`: prints the state of the cluster once, or whenever it changes.
//!
//! The exit code reflects the cluster's health. `render` produces the text.

mod render;

pub use render::{guarantee_line, problem_list};

use super::client::Client;
use super::exit::{ErrorCode, Failure};
use super::options::QueryOptions;
use super::output::{self, BAD, Pipe, paint};
use hamesh_admin::status::report::{ClientState, Health, Status};
use hamesh_node::problem::{Problem, ProblemCode, Severity};
use std::io::{IsTerminal, stdout};
use std::process::ExitCode;
use std::thread::sleep;
use std::time::{Duration, Instant};
use terminal_size::{Height, Width, terminal_size};

/// The time limit for a summary. A daemon that takes longer is probably frozen.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
const WAIT_INTERVAL: Duration = Duration::from_millis(200);
/// The number of obstacles that a timeout of `--wait` reports.
const MAX_OBSTACLES: usize = 5;
/// The ANSI sequences that move the cursor to the top left corner and erase the screen.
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
    /// List all VIPs, services and problems instead of the 20 most urgent, and all addresses.
    #[arg(long)]
    all: bool,
    /// Also show priorities, votes, Raft, fencing tokens, the gate, and the problems that follow
    /// from others.
    #[arg(short, long)]
    verbose: bool,
}

impl StatusArgs {
    pub fn run(&self) -> Result<ExitCode, Failure> {
        let client = self.query.daemon.client()?.with_timeout(RESPONSE_TIMEOUT);
        if self.watch {
            return self.watch(&client);
        }
        let summary = match self.wait {
            Some(timeout) => self.wait(&client, timeout.into())?,
            None => client.summary()?,
        };

        let status = self.add_servers(summary)?;
        output::print(&self.format(&status)?)?;

        match self.error_code(&status) {
            Some(code) => Ok(code.into()),
            None => Ok(ExitCode::SUCCESS),
        }
    }

    /// Requests the real servers if the output includes them, which only JSON does.
    fn add_servers(&self, summary: Status) -> Result<Status, Failure> {
        // Listing all real servers can be slow. The summary has shown that the daemon responds, so
        // use a new client with the longer default timeout.
        if self.query.json && !summary.services.is_empty() {
            self.query.daemon.client()?.status()
        } else {
            Ok(summary)
        }
    }

    fn format(&self, status: &Status) -> Result<String, Failure> {
        if !self.query.json {
            let detail = render::Detail {
                all: self.all,
                verbose: self.verbose,
            };
            return Ok(render::render(status, detail));
        }

        // With `--watch`, each status is one line of JSON.
        if self.watch {
            Ok(serde_json::to_string(status)?)
        } else {
            Ok(serde_json::to_string_pretty(status)?)
        }
    }

    /// The exit code for `status`, or `None` for success.
    fn error_code(&self, status: &Status) -> Option<ErrorCode> {
        if !status.cluster.quorum {
            return Some(ErrorCode::NoQuorum);
        }

        match status.health {
            Health::Critical => Some(ErrorCode::Failed),
            Health::Degraded => self.check.then_some(ErrorCode::Failed),
            Health::Ok => None,
        }
    }

    /// Fails while a VIP lacks the report of its holder, or with `--check` a client check's result.
    fn check_results_are_known(&self, status: &Status) -> Result<(), Failure> {
        for vip in &status.vips {
            let name = &vip.name;
            if vip.served.is_none() {
                return Err(format!("the holder of vip.{name} has not reported").into());
            }
            if self.check && vip.clients.state == ClientState::Pending {
                return Err(format!("a client check of vip.{name} has no result yet").into());
            }
        }
        Ok(())
    }

    /// Implements `--wait`: polls until the exit code would be 0, for at most `timeout`, and returns
    /// that summary.
    fn wait(&self, client: &Client, timeout: Duration) -> Result<Status, Failure> {
        let start = Instant::now();
        loop {
            let readiness = client
                .summary()
                .and_then(|status| self.check_ready(&status).map(|()| status));
            let failure = match readiness {
                Ok(status) => return Ok(status),
                Err(failure) => failure,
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

    /// Fails with the problems that keep the exit code from being 0, or with a VIP whose state is
    /// unknown.
    fn check_ready(&self, status: &Status) -> Result<(), Failure> {
        let Some(code) = self.error_code(status) else {
            return self.check_results_are_known(status);
        };

        // A drain is only a notice, but often the cause of the others.
        let is_obstacle = |problem: &&Problem| {
            problem.severity > Severity::Info || problem.code == ProblemCode::OutOfService
        };
        let obstacles = status
            .problems
            .iter()
            .filter(is_obstacle)
            .take(MAX_OBSTACLES);
        let list: String = obstacles.map(|problem| format!("\n  {problem}")).collect();
        Err(Failure::new(
            code,
            format!("the cluster is {}{list}", status.health),
        ))
    }

    /// Implements `--watch`: prints each changed status, until the output is closed.
    ///
    /// It keeps running while the daemon is unreachable, so that it also shows a restart.
    fn watch(&self, client: &Client) -> Result<ExitCode, Failure> {
        let redraws = stdout().is_terminal() && !self.query.json;
        let mut previous = String::new();
        loop {
            let status = client
                .summary()
                .and_then(|summary| self.add_servers(summary));
            let mut frame = match status {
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
                    // This bypasses `output::print`, which strips escapes under `NO_COLOR`.
                    print!("{CLEAR_SCREEN}");
                }
                let separator = if redraws || self.query.json { "" } else { "\n" };
                let pipe = output::print(&format!("{frame}{separator}"))?;
                if pipe == Pipe::Closed {
                    return Ok(ExitCode::SUCCESS);
                }
                previous = frame;
            }

            sleep(WATCH_INTERVAL);
        }
    }
}

/// Returns the first lines of `frame` that fit a terminal, so that the top does not scroll away.
///
/// Long lines wrap and take several rows, and the last row is left for the cursor.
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
