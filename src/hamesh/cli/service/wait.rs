//! `--wait` of `service drain` and `service enable`: polls the directors that forward the service.

use super::server_args::ServerArgs;
use crate::cli::client::encode;
use crate::cli::exit::{ErrorCode, Failure};
use crate::cli::output::{PLAIN, paint, print};
use hamesh_admin::api::routes::{DirectorProgress, ServerProgress};
use hamesh_balancer::health::ServerPhase;
use hamesh_model::ipvs::Connections;
use humantime::format_duration;
use std::io::{IsTerminal, stderr};
use std::thread::sleep;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a drained server must have no connections. IPVS counts one as active only after its
/// handshake.
const HANDSHAKE_TIME: Duration = Duration::from_millis(400);
/// How long the VIP must have no holder before a drain ends. A failover keeps the connections.
const FAILOVER_TIME: Duration = Duration::from_secs(15);
/// The shortest default of `--wait`.
const DEFAULT_TIMEOUT: Duration = Duration::from_mins(10);
/// The kernel's timers of this length can be a minute late.
const EXPIRY_MARGIN: Duration = Duration::from_mins(2);
/// The remaining connections count as idle after this long without a packet.
const IDLE_TIME: Duration = Duration::from_secs(5);

#[derive(clap::Args)]
pub struct WaitOption {
    /// Wait for the effect on all directors, and fail after TIMEOUT. By default, a drain outlasts the
    /// timeout of an idle connection, and `enable` waits for 10m.
    #[arg(long, value_name = "TIMEOUT", num_args = 0..=1, require_equals = true)]
    wait: Option<Option<humantime::Duration>>,
}

/// The state of the server that ends the wait.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    Drained,
    InUse,
}

impl WaitOption {
    /// Waits until `server` has reached `goal`, if the option is given.
    pub fn run(&self, server: &ServerArgs, goal: Goal) -> Result<(), Failure> {
        let Some(timeout) = self.wait else {
            return Ok(());
        };

        let timeout = timeout.map(Duration::from);

        let client = server.daemon.client()?;
        let address = server.server.to_string();
        let path = format!(
            "/v1/services/{}/servers/{}",
            encode(&server.service),
            encode(&address)
        );

        let start = Instant::now();
        let mut wait = Wait::new(goal);
        let mut line = ProgressLine::default();
        let mut has_noted_idle = false;
        loop {
            let step = match client.get(&path) {
                Ok(progress) => wait.update(start.elapsed(), &progress),
                // The daemon may be restarting in place.
                Err(failure) if failure.code() == ErrorCode::DaemonUnreachable => {
                    Step::Pending(failure.into_message())
                }
                Err(failure) => return Err(failure),
            };

            let failure = match step {
                Step::Done(result) => {
                    drop(line);
                    print(&paint(PLAIN, format!("server {address} {result}")))?;
                    return Ok(());
                }
                Step::Failed(cause) => format!("cannot wait for {address}: {cause}"),
                Step::Pending(obstacle) if wait.has_timed_out(start.elapsed(), timeout) => {
                    let waited = Duration::from_secs(start.elapsed().as_secs());
                    let waited = timeout.unwrap_or(waited);
                    format!("timed out after {}: {obstacle}", format_duration(waited))
                }
                Step::Pending(obstacle) => {
                    // A log of a script has no progress line.
                    if wait.is_idle(start.elapsed()) && !has_noted_idle && !stderr().is_terminal() {
                        has_noted_idle = true;
                        eprintln!("waiting: {}", paint(PLAIN, &obstacle));
                    }

                    line.show(&format!(
                        "waiting ({} s): {obstacle}",
                        start.elapsed().as_secs()
                    ));
                    sleep(POLL_INTERVAL);
                    continue;
                }
                Step::Confirming => {
                    sleep(POLL_INTERVAL);
                    continue;
                }
            };

            let advice = match goal {
                Goal::Drained => "Repeat the command, or undo it with `hamesh service enable`.",
                Goal::InUse => "`hamesh service show` has the results of all directors.",
            };
            return Err(Failure::new(ErrorCode::Failed, failure).with_advice(advice));
        }
    }
}

/// The result of one poll.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// The text continues "server ADDRESS".
    Done(&'static str),
    /// The goal is reached, but must last.
    Confirming,
    Pending(String),
    Failed(String),
}

/// Decides from successive polls whether the wait is over, without I/O.
struct Wait {
    goal: Goal,
    /// The connections of the latest poll that could count them.
    remaining: Option<String>,
    /// Since when the same directors have had no connections.
    clear: Option<(Duration, Vec<String>)>,
    /// The server's packets at the latest poll, and since when it has had that number.
    packets: (u64, Duration),
    /// See [`DirectorProgress::idle_timeout_secs`]. Zero while it is unknown.
    idle_timeout: Duration,
}

impl Wait {
    fn new(goal: Goal) -> Self {
        Self {
            goal,
            remaining: None,
            clear: None,
            packets: (0, Duration::ZERO),
            idle_timeout: Duration::ZERO,
        }
    }

    /// Whether the drained server has connections, but none of them has had a packet lately.
    fn is_idle(&self, now: Duration) -> bool {
        let (_, since) = self.packets;
        self.remaining.is_some() && !self.idle_timeout.is_zero() && now - since >= IDLE_TIME
    }

    /// Whether the wait fails at `now`. Without a `timeout`, idle connections get time to expire,
    /// also if their clients have vanished during the drain.
    fn has_timed_out(&self, now: Duration, timeout: Option<Duration>) -> bool {
        if let Some(timeout) = timeout {
            return now >= timeout;
        }

        let limit = DEFAULT_TIMEOUT.max(self.idle_timeout + EXPIRY_MARGIN);
        let (_, last_packet) = self.packets;
        let start = if self.is_idle(now) {
            last_packet
        } else {
            Duration::ZERO
        };
        now >= start + limit
    }

    fn record_traffic(&mut self, now: Duration, directors: &[DirectorProgress]) {
        let packets = directors.iter().map(|director| director.packets).sum();
        if packets != self.packets.0 {
            self.packets = (packets, now);
        }

        for director in directors {
            let timeout = Duration::from_secs(director.idle_timeout_secs);
            self.idle_timeout = self.idle_timeout.max(timeout);
        }
    }

    fn update(&mut self, now: Duration, progress: &ServerProgress) -> Step {
        if progress.external_master {
            return Step::Failed("a router outside the cluster serves the VIP".to_owned());
        }

        match (self.goal, progress.drained) {
            (Goal::Drained, true) => self.update_drain(now, &progress.directors),
            (Goal::Drained, false) => Step::Failed("another command has enabled it".to_owned()),
            (Goal::InUse, false) => assess_return(&progress.directors),
            (Goal::InUse, true) if progress.disabled => Step::Done("is disabled, and not in use"),
            (Goal::InUse, true) => Step::Failed("another command has drained it".to_owned()),
        }
    }

    fn update_drain(&mut self, now: Duration, directors: &[DirectorProgress]) -> Step {
        let clear = self.clear.take();

        // A failed server can leave the table too, but has no connections to lose.
        let has_expired = |director: &DirectorProgress| {
            director.phase.is_some() && director.connections.is_none() && director.error.is_none()
        };
        if let Some(remaining) = &self.remaining
            && directors.iter().any(has_expired)
        {
            let cause =
                format!("`drain_timeout` or `disable` has ended the drain while {remaining}");
            return Step::Failed(cause);
        }

        if directors.iter().any(|director| director.phase.is_some()) {
            self.remaining = join(directors.iter().filter_map(describe_connections));
        }
        self.record_traffic(now, directors);

        let obstacles = directors.iter().filter_map(find_drain_obstacle);
        if let Some(mut obstacles) = join(obstacles) {
            if self.is_idle(now) {
                let timeout = format_duration(self.idle_timeout);
                obstacles +=
                    &format!(". All are idle, and expire within {timeout} of their last packet");
            }
            return Step::Pending(obstacles);
        }

        let names: Vec<_> = directors.iter().map(|it| it.node.clone()).collect();
        let since = clear
            .filter(|(_, earlier)| *earlier == names)
            .map_or(now, |(since, _)| since);
        self.clear = Some((since, names));

        match directors {
            [] if now - since < FAILOVER_TIME => Step::Pending(NO_DIRECTOR.to_owned()),
            _ if now - since < HANDSHAKE_TIME => Step::Confirming,
            _ => Step::Done("has no connections left"),
        }
    }
}

const NO_DIRECTOR: &str = "no director forwards the service";

fn find_drain_obstacle(director: &DirectorProgress) -> Option<String> {
    match director.phase {
        None => Some(describe_error(director, "cannot be queried")),
        Some(ServerPhase::Drained) if !director.has_weight => describe_connections(director),
        Some(_) => Some(format!("{} has not applied the drain", director.node)),
    }
}

fn describe_connections(director: &DirectorProgress) -> Option<String> {
    let node = &director.node;
    let Connections {
        active, persistent, ..
    } = director.connections?;

    match (active, persistent) {
        (0, 0) => None,
        (0, _) => Some(format!("{node} keeps persistent clients: {persistent}")),
        (_, 0) => Some(format!("{node} forwards active connections: {active}")),
        _ => Some(format!(
            "{node} forwards active connections: {active}, persistent clients: {persistent}"
        )),
    }
}

fn assess_return(directors: &[DirectorProgress]) -> Step {
    let obstacles = directors
        .iter()
        .filter_map(|director| match director.phase {
            None => Some(describe_error(director, "cannot be queried")),
            Some(ServerPhase::Untested | ServerPhase::Down) => {
                Some(describe_error(director, "has not accepted the server"))
            }
            Some(ServerPhase::InUse) if director.has_weight => None,
            Some(ServerPhase::Idle) => None,
            Some(ServerPhase::Drained | ServerPhase::InUse) => {
                Some(format!("{} has not applied the change", director.node))
            }
        });

    if let Some(obstacles) = join(obstacles) {
        Step::Pending(obstacles)
    } else if directors.is_empty() {
        Step::Pending(NO_DIRECTOR.to_owned())
    } else if directors.iter().any(|director| director.has_weight) {
        Step::Done("receives connections again")
    } else {
        Step::Done(
            "is healthy, but not in use: it is a backup, has weight 0, or its service lacks the quorum",
        )
    }
}

fn describe_error(director: &DirectorProgress, state: &str) -> String {
    match &director.error {
        Some(error) => format!("{} {state}: {error}", director.node),
        None => format!("{} {state}", director.node),
    }
}

fn join(parts: impl Iterator<Item = String>) -> Option<String> {
    parts.reduce(|text, part| format!("{text}; {part}"))
}

/// A line on a terminal that each update replaces. It is erased when it is dropped.
#[derive(Default)]
struct ProgressLine {
    is_shown: bool,
}

impl ProgressLine {
    const ERASE: &str = "\r\x1b[K";

    fn show(&mut self, text: &str) {
        if !stderr().is_terminal() {
            return;
        }

        // A wrapped line could not be erased, so wrapping is off meanwhile.
        let text = text.replace(char::is_control, " ");
        eprint!("{}\x1b[?7l{text}\x1b[?7h", Self::ERASE);
        self.is_shown = true;
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        if self.is_shown {
            eprint!("{}", Self::ERASE);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::assert_matches;

    const DRAINED: Step = Step::Done("has no connections left");

    fn director(node: &str, phase: ServerPhase, active: u32, persistent: u32) -> DirectorProgress {
        DirectorProgress {
            node: node.to_owned(),
            phase: Some(phase),
            error: None,
            has_weight: phase == ServerPhase::InUse,
            connections: Some(Connections {
                active,
                inactive: 7,
                persistent,
            }),
            packets: 0,
            idle_timeout_secs: 0,
        }
    }

    fn draining(node: &str, active: u32, persistent: u32) -> DirectorProgress {
        director(node, ServerPhase::Drained, active, persistent)
    }

    impl Wait {
        fn poll(&mut self, second: u64, directors: &[DirectorProgress]) -> Step {
            let progress = ServerProgress {
                drained: self.goal == Goal::Drained,
                disabled: false,
                external_master: false,
                directors: directors.to_vec(),
            };
            self.update(Duration::from_secs(second), &progress)
        }
    }

    #[test]
    fn drain_ends_when_all_directors_have_stayed_without_clients() {
        let mut wait = Wait::new(Goal::Drained);
        for busy in [
            director("lb2", ServerPhase::InUse, 0, 0),
            draining("lb2", 1, 0),
            draining("lb2", 0, 1),
        ] {
            let step = wait.poll(0, &[draining("lb1", 0, 0), busy]);
            assert_matches!(step, Step::Pending(text) if text.starts_with("lb2 "));
        }

        let idle = [draining("lb1", 0, 0), draining("lb2", 0, 0)];
        assert_eq!(wait.poll(1, &idle), Step::Confirming);
        assert_eq!(wait.poll(2, &idle), DRAINED);
    }

    #[test]
    fn drain_continues_across_a_move() {
        let mut wait = Wait::new(Goal::Drained);
        let taking_over = DirectorProgress {
            phase: None,
            connections: None,
            ..draining("lb2", 0, 0)
        };

        wait.poll(0, &[draining("lb1", 3, 0)]);
        assert_matches!(wait.poll(1, &[]), Step::Pending(_));
        assert_matches!(wait.poll(5, &[]), Step::Pending(_));
        assert_matches!(wait.poll(6, &[taking_over]), Step::Pending(_));
        assert_eq!(wait.poll(7, &[draining("lb2", 0, 0)]), Step::Confirming);
    }

    #[test]
    fn drain_fails_with_the_last_count_when_the_server_leaves_the_table() {
        let removed = [DirectorProgress {
            connections: None,
            ..draining("lb1", 0, 0)
        }];

        let mut wait = Wait::new(Goal::Drained);
        wait.poll(0, &[draining("lb1", 3, 0)]);
        let step = wait.poll(1, &removed);
        assert_matches!(step, Step::Failed(text) if text.ends_with("connections: 3"));

        let mut repeated = Wait::new(Goal::Drained);
        repeated.poll(0, &removed);
        assert_eq!(repeated.poll(1, &removed), DRAINED);
    }

    #[test]
    fn enable_waits_for_the_check_even_if_the_server_has_a_weight() {
        let mut wait = Wait::new(Goal::InUse);
        let untested = DirectorProgress {
            has_weight: true,
            ..director("lb1", ServerPhase::Untested, 0, 0)
        };
        assert_matches!(wait.poll(0, &[untested]), Step::Pending(_));

        for phase in [ServerPhase::InUse, ServerPhase::Idle] {
            let step = wait.poll(1, &[director("lb1", phase, 0, 0)]);
            assert_matches!(step, Step::Done(_));
        }
    }

    #[test]
    fn default_time_outlasts_a_client_that_vanishes_during_the_drain() {
        let minutes = Duration::from_mins;
        let with_packets = |packets| {
            [DirectorProgress {
                packets,
                idle_timeout_secs: 900,
                ..draining("lb1", 1, 0)
            }]
        };

        let mut wait = Wait::new(Goal::Drained);
        let step = wait.poll(300, &with_packets(7));
        assert_matches!(step, Step::Pending(text) if !text.contains("idle"));
        let step = wait.poll(310, &with_packets(7));
        assert_matches!(step, Step::Pending(text) if text.contains("idle, and expire within 15m")
        );

        assert!(!wait.has_timed_out(minutes(21), None));
        assert!(wait.has_timed_out(minutes(22), None));
        assert!(wait.has_timed_out(minutes(6), Some(minutes(6))));

        // A client that keeps sending ends the wait.
        wait.poll(17 * 60, &with_packets(8));
        assert!(wait.has_timed_out(minutes(17), None));
    }
}
