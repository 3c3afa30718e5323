//! Runs one attempt of a check and enforces its timeout.

use super::deadline::Deadline;
use super::error::CheckError;
use super::{dns, http, local, ping, smtp, socket, udp};
use crate::HostAccess;
use crate::health::target::{CheckReport, CheckResult, PathEvidence};
use hamesh_config::{Check, CheckMethod};
use hamesh_gossip::observation::WeightAdjustment;
use hamesh_model::text::single_line;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// The steps of a script check that each get the full timeout: lookup, execution and termination.
const SCRIPT_STEPS: u32 = 3;

/// The way in which an attempt has succeeded.
enum Success {
    /// The server has accepted the connection, or sent the expected reply.
    Reply,
    /// A UDP check that requires no reply has received no ICMP error.
    Silence,
    /// A script, file or process check has passed.
    Local(WeightAdjustment),
}

/// Checks `address` once, and returns the result with the response time.
pub async fn run(host: impl HostAccess, address: SocketAddr, check: &Check) -> CheckReport {
    let started = Instant::now();

    // The other futures are boxed, so that they do not determine the size of every TCP check.
    let outcome = if check.method == CheckMethod::Tcp {
        let connected = socket::test_tcp(address, check).await;
        connected.map(|()| Success::Reply)
    } else {
        Box::pin(attempt(host, address, check, started)).await
    };

    // The wait for an ICMP error must not count as a slow response.
    let elapsed = if matches!(outcome, Ok(Success::Silence)) {
        Duration::ZERO
    } else {
        started.elapsed()
    };
    let passed = CheckResult::Up(WeightAdjustment::Configured);
    // A reason can quote the server, for example the names in its certificate.
    let down = |reason: String| CheckResult::Down(single_line(&reason));
    let (result, path) = match outcome {
        Ok(Success::Reply) => (passed, PathEvidence::Reached),
        Ok(Success::Silence) => (passed, PathEvidence::None),
        Ok(Success::Local(adjustment)) => (CheckResult::Up(adjustment), PathEvidence::None),
        Err(CheckError::Failed(reason)) => (down(reason), PathEvidence::None),
        Err(CheckError::Unhealthy(reason)) => (down(reason), PathEvidence::Reached),
        Err(CheckError::Unreachable(reason)) => (down(reason), PathEvidence::Unreachable),
        Err(CheckError::Skipped(reason)) => (CheckResult::Skipped(reason), PathEvidence::None),
    };

    CheckReport {
        result,
        elapsed,
        path,
    }
}

/// Runs the method of `check` within its time limits.
async fn attempt(
    host: impl HostAccess,
    address: SocketAddr,
    check: &Check,
    started: Instant,
) -> Result<Success, CheckError> {
    let deadline = Deadline::new(started, check);
    let options = &check.connect;

    match &check.method {
        CheckMethod::Tcp => socket::test_tcp(address, check).await?,
        CheckMethod::Http(http) => {
            let stream = socket::connect_tcp(address, check).await?;
            let exchange = Box::pin(http::get(stream, address, http, deadline));
            exchange.await.map_err(CheckError::after_connect)?;
        }
        CheckMethod::Smtp { helo } => {
            let stream = socket::connect_tcp(address, check).await?;
            let exchange = smtp::greet(stream, helo, deadline);
            exchange.await.map_err(CheckError::after_connect)?;
        }
        CheckMethod::Udp { payload, reply } => {
            let exchange = udp::exchange(address, options, payload.as_deref(), reply.as_ref());
            match deadline.limit(exchange).await {
                Err(_) if reply.is_none() => return Ok(Success::Silence),
                result => result.map_err(CheckError::into_unreachable)??,
            }
        }
        CheckMethod::Dns { name, record } => {
            let query = dns::query(address, options, name, *record);
            let response = deadline.limit(query).await;
            response.map_err(CheckError::into_unreachable)??;
        }
        CheckMethod::Ping => {
            let echo = deadline.limit(ping::echo(address.ip(), options)).await;
            echo.map_err(CheckError::into_unreachable)??;
        }
        CheckMethod::Script { command, dynamic } => {
            let script = local::script(host, command, check.timeout, *dynamic);
            return match timeout(check.timeout * SCRIPT_STEPS, script).await {
                Ok(result) => result.map(Success::Local),
                Err(_) => Err(CheckError::timed_out(check.timeout)),
            };
        }
        CheckMethod::File {
            path,
            weight,
            reverse,
        } => {
            let read = local::file(host, path, *weight, *reverse);
            return deadline.limit(read).await?.map(Success::Local);
        }
        CheckMethod::Process(name) => {
            deadline.limit(local::process(host, name)).await??;
            return Ok(Success::Local(WeightAdjustment::Configured));
        }
        CheckMethod::Bfd(_) => {
            return Err(CheckError::skipped("BFD results come from the session"));
        }
    }

    Ok(Success::Reply)
}
