//! Runs one attempt of a check and enforces its timeout.

use super::error::CheckError;
use super::{dns, http, local, ping, smtp, socket, udp};
use crate::HostAccess;
use crate::health::target::{CheckReport, CheckResult};
use hamesh_config::{Check, CheckMethod};
use hamesh_gossip::observation::WeightAdjustment;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// The steps of a script check that each get the full timeout: lookup, execution and termination.
const SCRIPT_STEPS: u32 = 3;

/// Checks `address` once, and returns the result with the response time.
pub async fn run(host: impl HostAccess, address: SocketAddr, check: &Check) -> CheckReport {
    let start = Instant::now();
    let Check {
        method,
        connect: options,
        timeout: time_limit,
        ..
    } = check;

    // The larger futures are boxed, so that they do not determine the size of every TCP check.
    let future = async {
        match method {
            CheckMethod::Tcp => socket::test_tcp(address, options).await?,
            CheckMethod::Http(http) => Box::pin(http::get(address, options, http)).await?,
            CheckMethod::Udp { payload, reply } => {
                let exchange = udp::exchange(address, options, payload.as_deref(), reply.as_ref());
                Box::pin(exchange).await?;
            }
            CheckMethod::Dns { name, record } => {
                Box::pin(dns::query(address, options, name, *record)).await?;
            }
            CheckMethod::Smtp { helo } => Box::pin(smtp::greet(address, options, helo)).await?,
            CheckMethod::Ping => Box::pin(ping::echo(address.ip(), options)).await?,
            CheckMethod::Script { command, dynamic } => {
                return Box::pin(local::script(host, command, *time_limit, *dynamic)).await;
            }
            CheckMethod::File {
                path,
                weight,
                reverse,
            } => return Box::pin(local::file(host, path, *weight, *reverse)).await,
            CheckMethod::Process(name) => Box::pin(local::process(host, name)).await?,
            CheckMethod::Bfd(_) => {
                return Err(CheckError::skipped("BFD results come from the session"));
            }
        }
        Ok(WeightAdjustment::Configured)
    };

    // A script check enforces the timeout itself, separately for each of its steps.
    let outer_limit = if matches!(method, CheckMethod::Script { .. }) {
        *time_limit * SCRIPT_STEPS
    } else {
        *time_limit
    };

    // Moving the future into `timeout` would double the size of each of thousands of tasks.
    let future = pin!(future);
    let result = match timeout(outer_limit, future).await {
        Ok(Ok(adjustment)) => CheckResult::Up(adjustment),
        Ok(Err(CheckError::Failed(reason))) => CheckResult::Down(reason),
        Ok(Err(CheckError::Skipped(reason))) => CheckResult::Skipped(reason),
        // A UDP check that expects no reply succeeds if no ICMP error arrives before the timeout.
        // That wait must not count as a slow response.
        Err(_) if matches!(method, CheckMethod::Udp { reply: None, .. }) => {
            return CheckReport {
                result: CheckResult::Up(WeightAdjustment::Configured),
                elapsed: Duration::ZERO,
            };
        }
        Err(_) => CheckResult::Down(format!("no response within {time_limit:?}")),
    };

    CheckReport {
        result,
        elapsed: start.elapsed(),
    }
}
