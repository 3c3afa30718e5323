//! Checks that a routing daemon runs to export the routed and anycast VIPs. hamesh has no view of
//! that daemon's configuration or sessions.

use super::finding::{Finding, abbreviate};
use hamesh_config::{Config, InstanceConfig};
use hamesh_kernel::process::find_processes;
use std::{fs, io};

/// For each supported routing suite: the process that reads the kernel's addresses, and
/// the suite's name.
const DAEMONS: [(&str, &str); 2] = [("zebra", "FRR"), ("bird", "BIRD")];

/// Checks for a routing daemon, and that each routed VIP has a tracker. Returns no finding if this
/// node announces no host routes.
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

    let daemon_finding = match find_daemon() {
        Ok(Some(suite)) => Finding::ok(format!("{suite} runs")),
        Ok(None) => {
            let names = abbreviate(vips.iter().map(|(name, _)| name));
            Finding::warning(
                format!("neither FRR nor BIRD runs, so routers may not learn {names}"),
                "Start a routing daemon that exports the VIP addresses on `lo`",
            )
        }
        Err(error) => Finding::skipped(format!("cannot list the processes: {error}")),
    };
    let mut findings = vec![daemon_finding];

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

/// Returns the name of the first routing suite that runs on this host.
fn find_daemon() -> io::Result<Option<&'static str>> {
    // Fail if the mount option `hidepid` hides the processes of other users.
    fs::metadata("/proc/1/cmdline")?;

    for (process, suite) in DAEMONS {
        if !find_processes(process, None)?.is_empty() {
            return Ok(Some(suite));
        }
    }

    Ok(None)
}
