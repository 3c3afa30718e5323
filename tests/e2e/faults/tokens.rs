//! Checks that fencing tokens only increase and that each belongs to one session, both in the
//! status of running nodes and in the Raft logs on disk.

use super::admin::AdminConnection;
use anyhow::{Context, Result, ensure};
use hamesh_lab::GROUP;
use hamesh_lab::cluster::Cluster;
use hamesh_lab::status::Status;
use serde::Deserialize;
use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// The grant that one status response showed.
struct Sample {
    requested: Instant,
    received: Instant,
    token: u64,
    session: u64,
    /// The responding node was MASTER under this grant.
    serving: bool,
}

/// A test that puts [`GROUP`] into a sync group must use this name, under which the log then
/// records its grants.
pub const SYNC_GROUP: &str = "edge";

/// The samples from one run of one daemon, in order. Runs are kept apart because a restarted node
/// replays its log.
struct DaemonRun {
    node: String,
    samples: Vec<Sample>,
}

/// Samples the status of every node in the background.
pub struct TokenSampler {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Vec<DaemonRun>>>,
}

impl TokenSampler {
    pub fn start(cluster: &Cluster) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let spawn = |node| {
            let (name, socket, stop) = (
                cluster.name(node).to_owned(),
                cluster.socket(node),
                Arc::clone(&stop),
            );
            thread::spawn(move || sample_node(&name, &socket, &stop))
        };
        let threads = (0..cluster.size()).map(spawn).collect();
        Self { stop, threads }
    }

    /// Stops sampling and checks the samples.
    pub fn check(self) -> Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        let mut runs = Vec::new();
        for thread in self.threads {
            runs.extend(thread.join().ok().context("a sampler thread panicked")?);
        }
        let all = || runs.iter().flat_map(|run| &run.samples);
        check_one_session_per_token(all().map(|sample| (sample.token, sample.session)))?;
        for DaemonRun { node, samples } in &runs {
            for [first, second] in samples.array_windows() {
                ensure!(
                    second.token >= first.token,
                    "{node} reported token {} after {}",
                    second.token,
                    first.token
                );
                // A node that resumes from SIGSTOP may return its old status once, but not twice.
                if first.serving && second.serving && first.token == second.token {
                    let earlier =
                        all().filter(|other| other.serving && other.received < first.requested);
                    let newest = earlier.map(|other| other.token).max().unwrap_or_default();
                    ensure!(
                        newest <= first.token,
                        "{node} served with token {} after {newest} was in use",
                        first.token
                    );
                }
            }
        }
        Ok(())
    }
}

fn sample_node(node: &str, socket: &Path, stop: &AtomicBool) -> Vec<DaemonRun> {
    let next_tick = || {
        thread::sleep(SAMPLE_INTERVAL);
        !stop.load(Ordering::Relaxed)
    };
    let mut runs = Vec::new();
    // A scenario can end within one interval, so the first sample is taken at once.
    loop {
        if let Ok(mut connection) = AdminConnection::open(socket) {
            let mut samples = Vec::new();
            while let Ok(sample) = take_sample(node, &mut connection) {
                samples.extend(sample);
                if !next_tick() {
                    break;
                }
            }
            runs.push(DaemonRun {
                node: node.to_owned(),
                samples,
            });
        }
        if !next_tick() {
            return runs;
        }
    }
}

fn take_sample(node: &str, connection: &mut AdminConnection) -> Result<Option<Sample>> {
    let requested = Instant::now();
    let status: Status = serde_json::from_str(&connection.request("GET", "/v1/status", "")?.1)?;
    Ok(status.vip().and_then(|vip| {
        let serving = vip.state == "MASTER" && vip.holder.as_deref() == Some(node);
        Some(Sample {
            requested,
            received: Instant::now(),
            token: vip.token?,
            session: vip.session?,
            serving,
        })
    }))
}

/// One line of `hamesh log --json`.
#[derive(Deserialize)]
#[serde(untagged)]
enum LogLine {
    Grant {
        group: String,
        token: u64,
        session: u64,
    },
    Entry {
        index: u64,
        payload: serde_json::Value,
    },
}

/// The Raft logs of all nodes.
pub struct RaftLogs(Vec<Vec<LogLine>>);

impl RaftLogs {
    /// Reads the logs from disk. No node may be running.
    pub fn read(cluster: &Cluster) -> Result<Self> {
        let read = |node| -> Result<Vec<LogLine>> {
            let output = cluster.command(node, &["log", "--json"])?;
            output
                .lines()
                .map(|line| serde_json::from_str(line).with_context(|| format!("parsing {line}")))
                .collect()
        };
        Ok(Self((0..cluster.size()).map(read).collect::<Result<_>>()?))
    }

    pub fn check_tokens(&self) -> Result<()> {
        let grant = |line: &LogLine| match line {
            LogLine::Grant {
                group,
                token,
                session,
            } if group == GROUP || group == SYNC_GROUP => Some((*token, *session)),
            LogLine::Grant { .. } | LogLine::Entry { .. } => None,
        };
        for log in &self.0 {
            let tokens: Vec<u64> = log
                .iter()
                .filter_map(grant)
                .map(|(token, _)| token)
                .collect();
            ensure!(
                tokens.is_sorted_by(|a, b| a < b),
                "the tokens in a log do not increase: {tokens:?}"
            );
        }
        check_one_session_per_token(self.0.iter().flatten().filter_map(grant))
    }

    /// The index of the first entry that expired a session, in any log.
    pub fn first_expiry(&self) -> Option<u64> {
        let expiry = |line: &LogLine| match line {
            LogLine::Entry { index, payload } if payload.get("Expire").is_some() => Some(*index),
            LogLine::Entry { .. } | LogLine::Grant { .. } => None,
        };
        self.0.iter().flatten().filter_map(expiry).min()
    }
}

fn check_one_session_per_token(grants: impl Iterator<Item = (u64, u64)>) -> Result<()> {
    let mut sessions = HashMap::new();
    for (token, session) in grants {
        let first = *sessions.entry(token).or_insert(session);
        ensure!(
            first == session,
            "token {token} was granted to sessions {first} and {session}"
        );
    }
    ensure!(!sessions.is_empty(), "no token was seen");
    Ok(())
}
