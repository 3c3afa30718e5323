//! The checks of `hamesh doctor`.
//!
//! The cluster checks repeat the daemon's conclusions and advice, and add the tests that are too
//! costly for it. The host checks need only the configuration, so they also run while the daemon is
//! stopped. No check changes a setting or runs a script. The fence agent is run to read the power
//! state.

mod assessment;
mod clients;
mod finding;
mod firewall;
mod firewall_tool;
mod host;
mod kernel;
mod network;
mod power;
mod quorum;
mod routing;
mod scripts;
mod sysctls;
mod vrrp;

pub use assessment::add_assessment;
pub use finding::{Check, Finding, Findings, Outcome};

use finding::SEE_STATUS;
use hamesh_admin::status::report::{Health, Status};
use hamesh_admin::status::survey::Survey;
use hamesh_config::Config;
use hamesh_kernel::netns;
use hamesh_state::command::Role;
use std::cmp::Reverse;

/// The host checks that must run in the daemon's network namespace.
const NAMESPACE_CHECKS: [Check; 5] = [
    Check::Interfaces,
    Check::Kernel,
    Check::Sysctls,
    Check::Fencing,
    Check::Keepalived,
];

/// Checks the cluster, as seen by the daemon that reported `status`.
///
/// `survey` makes the daemon collect a new report from every member. It is called several times.
pub fn check_cluster(status: &Status, survey: impl Fn() -> Result<Survey, String>) -> Findings {
    let mut findings = Findings::from([(Check::Health, vec![check_health(status)])]);
    findings.insert(Check::Quorum, quorum::check(&status.cluster));
    findings.insert(Check::Network, network::check_paths(status));

    match survey() {
        Ok(first) => {
            findings.insert(Check::Clocks, network::check_clocks(&status.node, &first));
            findings.insert(Check::Clients, clients::check(&status.node, &first));
            findings.insert(Check::Vrrp, vrrp::check(status, &first, survey));
        }
        Err(error) => findings.extend(skip(&[Check::Clocks, Check::Clients, Check::Vrrp], &error)),
    }

    findings
}

/// Reports the checks of [`check_cluster`] as skipped.
pub fn skip_cluster(reason: &str) -> Findings {
    skip(
        &[
            Check::Health,
            Check::Quorum,
            Check::Network,
            Check::Clocks,
            Check::Clients,
            Check::Vrrp,
        ],
        reason,
    )
}

/// Checks this host. `status` is that of its daemon, if the daemon responds.
pub fn check_host(config: &Config, status: Option<&Status>) -> Findings {
    let disk = host::check_disk(&config.node.data_dir, status);
    let mut findings = Findings::from([(Check::Disk, vec![disk])]);
    if config.node.role == Role::Witness {
        findings.insert(Check::Interfaces, host::check_interfaces(config));
        return findings;
    }

    findings.insert(Check::Scripts, scripts::check(config, status));
    findings.insert(Check::Routing, routing::check(config));

    match netns::enter(config.net_namespace.as_deref()) {
        Ok(()) => findings.extend([
            (Check::Interfaces, host::check_interfaces(config)),
            (Check::Kernel, kernel::check(config, status)),
            (Check::Sysctls, sysctls::check(config)),
            (Check::Fencing, host::check_fencing(config)),
            (Check::Keepalived, host::check_keepalived(config)),
        ]),
        Err(error) => findings.extend(skip(&NAMESPACE_CHECKS, &error.to_string())),
    }

    if let Some(settings) = &config.power_fencing {
        findings.insert(Check::Power, vec![power::check(settings, status)]);
    }

    findings
}

/// Reports the checks of [`check_host`] as skipped.
pub fn skip_host(reason: &str) -> Findings {
    let mut findings = skip(
        &[Check::Routing, Check::Power, Check::Scripts, Check::Disk],
        reason,
    );
    findings.extend(skip(&NAMESPACE_CHECKS, reason));
    findings
}

/// Reports each of `checks` as skipped for `reason`.
fn skip(checks: &[Check], reason: &str) -> Findings {
    checks
        .iter()
        .map(|check| (*check, vec![Finding::skipped(reason)]))
        .collect()
}

/// Reports the cluster's health, with its most serious problem.
fn check_health(status: &Status) -> Finding {
    // The first of the most severe ones, because causes precede their consequences.
    let worst = status.problems.iter().min_by_key(|it| Reverse(it.severity));
    let message = format!(
        "{}: {}",
        status.health,
        worst.map(ToString::to_string).unwrap_or_default()
    );

    match status.health {
        Health::Ok => Finding::ok("the daemon reports no problem"),
        Health::Degraded => Finding::warning(message, SEE_STATUS),
        Health::Critical => Finding::failed(message, SEE_STATUS),
    }
}
