//! The routing daemon that exports routed and anycast VIPs. hamesh has no view of its configuration
//! or its sessions.

use super::finding::{Finding, abbreviate};
use hamesh_config::{Config, InstanceConfig};
use hamesh_kernel::process::list_command_lines;
use std::{fs, io};

/// The process that reads the kernel's addresses, with the name of its routing suite.
const DAEMONS: [(&str, &str); 2] = [("zebra", "FRR"), ("bird", "BIRD")];

/// Returns no finding if this node announces no host routes.
pub fn check(config: &Config) -> Vec<Finding> {
    let is_routed =
        |instance: &InstanceConfig| !instance.uses_vrrp() && instance.priority.is_some();
    let vips: Vec<_> = config
        .instances
        .iter()
        .filter(|(_, instance)| is_routed(instance))
        .collect();
    if vips.is_empty() {
        return Vec::new();
    }

    let mut findings = vec![match find_daemon() {
        Ok(Some(suite)) => Finding::ok(format!("{suite} runs")),
        Ok(None) => Finding::warning(
            format!(
                "neither FRR nor BIRD runs, so routers may not learn {}",
                abbreviate(vips.iter().map(|vip| vip.0))
            ),
            "Start a routing daemon that exports the VIP addresses on `lo`",
        ),
        Err(error) => Finding::skipped(format!("cannot list the processes: {error}")),
    }];

    let untracked = abbreviate(
        vips.iter()
            .filter(|(_, instance)| instance.track.is_empty())
            .map(|(name, _)| name),
    );
    if !untracked.is_empty() {
        findings.push(Finding::warning(
            format!(
                "nothing is tracked for {untracked}, so this node keeps its lease \
                 while its BGP session is down"
            ),
            "Add a script that checks the BGP session to `track`",
        ));
    }

    findings
}

fn find_daemon() -> io::Result<Option<&'static str>> {
    // With the mount option `hidepid`, a user sees only its own processes.
    fs::metadata("/proc/1/cmdline")?;

    for (process, suite) in DAEMONS {
        if !list_command_lines(process)?.is_empty() {
            return Ok(Some(suite));
        }
    }

    Ok(None)
}
