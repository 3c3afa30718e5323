//! Runs the probe of a check and enforces its timeout.

use super::error::ProbeError;
use super::{dns, http, local, ping, smtp, socket, udp};
use crate::checks::health::target::{CheckReport, CheckResult};
use hamesh_config::{Check, Probe};
use hamesh_gossip::observation::WeightAdjustment;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// The steps of a script probe that each get the full timeout: lookup, execution and termination.
const SCRIPT_STEPS: u32 = 3;

/// Probes `address` once, and returns the result with the response time.
pub async fn run(address: SocketAddr, check: &Check) -> CheckReport {
    let start = Instant::now();
    let Check {
        probe,
        connect: options,
        timeout: time_limit,
        ..
    } = check;

    // The larger futures are boxed, so that they do not determine the size of every TCP probe.
    let future = async {
        match probe {
            Probe::Tcp => socket::test_tcp(address, options).await?,
            Probe::Http(http) => Box::pin(http::get(address, options, http)).await?,
            Probe::Udp { payload, reply } => {
                let exchange = udp::exchange(address, options, payload.as_deref(), reply.as_ref());
                Box::pin(exchange).await?;
            }
            Probe::Dns { name, record } => {
                Box::pin(dns::query(address, options, name, *record)).await?;
            }
            Probe::Smtp { helo } => Box::pin(smtp::greet(address, options, helo)).await?,
            Probe::Ping => Box::pin(ping::echo(address.ip(), options)).await?,
            Probe::Script { command, dynamic } => {
                return Box::pin(local::script(command, *time_limit, *dynamic)).await;
            }
            Probe::File {
                path,
                weight,
                reverse,
            } => return Box::pin(local::file(path, *weight, *reverse)).await,
            Probe::Process(name) => Box::pin(local::process(name)).await?,
            Probe::Bfd(_) => return Err(ProbeError::skipped("BFD results come from the session")),
        }
        Ok(WeightAdjustment::Configured)
    };

    // A script probe enforces the timeout itself, separately for each of its steps.
    let outer_limit = if matches!(probe, Probe::Script { .. }) {
        *time_limit * SCRIPT_STEPS
    } else {
        *time_limit
    };

    // Moving the future into `timeout` would double the size of each of thousands of tasks.
    let future = pin!(future);
    let result = match timeout(outer_limit, future).await {
        Ok(Ok(adjustment)) => CheckResult::Up(adjustment),
        Ok(Err(ProbeError::Failed(reason))) => CheckResult::Down(reason),
        Ok(Err(ProbeError::Skipped(reason))) => CheckResult::Skipped(reason),
        // A UDP probe that expects no reply succeeds if no ICMP error arrives before the timeout.
        // That wait must not count as a slow response.
        Err(_) if matches!(probe, Probe::Udp { reply: None, .. }) => {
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
