//! Runs one attempt of a check and enforces its timeout.

use super::deadline::Deadline;
use super::error::CheckError;
use super::udp::{LateErrors, Response};
use super::{dns, http, local, ping, smtp, socket, udp};
use crate::HostAccess;
use crate::health::target::{CheckReport, CheckResult};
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
    /// The server has sent the expected reply, or a script, file or process check has passed.
    Passed(WeightAdjustment),
    /// A UDP check that requires no reply has received no ICMP error.
    Silence,
}

/// Checks `address` once, and returns the result with the response time.
pub async fn run(host: impl HostAccess, address: SocketAddr, check: &Check) -> CheckReport {
    run_next(host, address, check, &mut LateErrors::default()).await
}

/// Like [`run`], for a check that repeats. `late` must come from its previous attempt.
pub async fn run_next(
    host: impl HostAccess,
    address: SocketAddr,
    check: &Check,
    late: &mut LateErrors,
) -> CheckReport {
    let started = Instant::now();

    // The other futures are boxed, so that they do not determine the size of every TCP check.
    let outcome = if check.method == CheckMethod::Tcp {
        let connected = socket::test_tcp(address, check).await;
        connected.map(|()| Success::Passed(WeightAdjustment::Configured))
    } else {
        Box::pin(attempt(host, address, check, started, late)).await
    };

    // The wait for an ICMP error must not count as a slow response.
    let elapsed = if matches!(outcome, Ok(Success::Silence)) {
        Duration::ZERO
    } else {
        started.elapsed()
    };
    let is_unreachable = matches!(outcome, Err(CheckError::Unreachable(_)));
    let result = match outcome {
        Ok(Success::Passed(adjustment)) => CheckResult::Up(adjustment),
        Ok(Success::Silence) => CheckResult::Up(WeightAdjustment::Configured),
        // A reason can quote the server, for example the names in its certificate.
        Err(CheckError::Failed(reason) | CheckError::Unreachable(reason)) => {
            CheckResult::Down(single_line(&reason))
        }
        Err(CheckError::Skipped(reason)) => CheckResult::Skipped(reason),
    };

    CheckReport {
        result,
        elapsed,
        is_unreachable,
    }
}

/// Runs the method of `check` within its time limits.
async fn attempt(
    host: impl HostAccess,
    address: SocketAddr,
    check: &Check,
    started: Instant,
    late: &mut LateErrors,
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
        CheckMethod::Udp {
            payload,
            reply: Some(reply),
        } => {
            let exchange = udp::expect_reply(address, options, payload.as_deref(), reply);
            let response = deadline.limit(exchange).await;
            response.map_err(CheckError::into_unreachable)??;
        }
        CheckMethod::Udp {
            payload,
            reply: None,
        } => {
            let exchange =
                udp::expect_no_error(address, options, payload.as_deref(), deadline, late);
            if let Response::Silence = exchange.await? {
                return Ok(Success::Silence);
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
                Ok(result) => result.map(Success::Passed),
                Err(_) => Err(CheckError::timed_out(check.timeout)),
            };
        }
        CheckMethod::File {
            path,
            weight,
            reverse,
        } => {
            let read = local::file(host, path, *weight, *reverse);
            return deadline.limit(read).await?.map(Success::Passed);
        }
        CheckMethod::Process(name) => deadline.limit(local::process(host, name)).await??,
        CheckMethod::Bfd(_) => {
            return Err(CheckError::skipped("BFD results come from the session"));
        }
    }

    Ok(Success::Passed(WeightAdjustment::Configured))
}
