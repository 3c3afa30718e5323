//! Asks a server whether it serves. One question is one future: it ends by its deadline whatever the server does, reads
//! no more than a bounded number of bytes, and follows nobody elsewhere.

pub mod dns;
mod http;
pub(crate) mod local;
pub mod ping;
// Scripts are run by `kernel::process`.
pub mod smtp;
mod socket;
mod tls;
mod udp;

use crate::config::{Check, Probe};
use crate::health::{CheckReport, CheckResult, WeightAdjustment};
use std::io::{Error, ErrorKind};
use std::net::SocketAddr;
use std::pin::pin;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// Why there is no good answer.
#[derive(Debug, PartialEq, Eq)]
enum ProbeError {
    /// The server's, or that of the path to it.
    Failed(String),
    /// This machine's: nothing was asked.
    Skipped(String),
}

impl From<String> for ProbeError {
    fn from(why: String) -> Self {
        Self::Failed(why)
    }
}

/// Asks `address`, in the way of the check.
pub async fn run(address: SocketAddr, check: &Check) -> CheckReport {
    let began = Instant::now();
    let Check { probe, connect: way, timeout: patience, .. } = check;
    let asked = async {
        match probe {
            Probe::Tcp => socket::connect(address, way).await.map(drop)?,
            Probe::Http(http) => http::get(address, way, http).await?,
            Probe::Udp { payload, reply } => udp::exchange(address, way, payload.as_deref(), reply.as_ref()).await?,
            Probe::Dns { name, record } => dns::ask(address, way, name, *record).await?,
            Probe::Smtp { helo } => smtp::greet(address, way, helo).await?,
            Probe::Ping => ping::echo(address.ip(), way).await?,
            Probe::Script { command, user, dynamic } => {
                return local::script(command, user.as_deref(), *patience, *dynamic).await;
            }
            Probe::File { path, weight, reverse } => return local::file(path, *weight, *reverse).await,
            Probe::Process(name) => local::process(name).await?,
            Probe::Bfd(_) => return Err(ProbeError::Skipped("a session is not asked, it tells".to_owned())),
        }
        Ok(WeightAdjustment::Configured)
    };
    // A script ends itself with all that it has started.
    let grace = if matches!(probe, Probe::Script { .. }) { 3 * *patience } else { *patience };
    // Where it lies: a future that is moved into another one has its place twice, and there are thousands of questions.
    let asked = pin!(asked);
    let said = match (timeout(grace, asked).await, probe) {
        (Ok(Ok(share)), _) => CheckResult::Up(share),
        (Ok(Err(ProbeError::Failed(why))), _) => CheckResult::Down(why),
        (Ok(Err(ProbeError::Skipped(why))), _) => CheckResult::Skipped(why),
        // Nobody said that nobody listens, and no more was asked for: this silence is no slow answer.
        (Err(_), Probe::Udp { reply: None, .. }) => {
            return CheckReport { result: CheckResult::Up(WeightAdjustment::Configured), elapsed: Duration::ZERO };
        }
        (Err(_), _) => CheckResult::Down(format!("no answer within {patience:?}")),
    };
    CheckReport { result: said, elapsed: began.elapsed() }
}

/// The words that operators know, without the number.
fn words(error: Error) -> String {
    let words = [
        (ErrorKind::ConnectionRefused, "connection refused"),
        (ErrorKind::ConnectionReset, "connection reset"),
        (ErrorKind::HostUnreachable, "host unreachable"),
        (ErrorKind::NetworkUnreachable, "network unreachable"),
    ];
    let known = words.into_iter().find(|(kind, _)| *kind == error.kind());
    known.map_or_else(|| error.to_string(), |(_, words)| words.to_owned())
}

#[cfg(test)]
mod tests;
