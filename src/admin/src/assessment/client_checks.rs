//! Tries the client checks that a new configuration adds.

use super::preflight::run_check;
use futures_util::future::join_all;
use hamesh_config::finding::{Code, Finding};
use hamesh_config::{Config, Disk, FileSource, TrackCheck};
use hamesh_kernel::address::is_local;
use hamesh_node::checks::clients::find_obstacle;
use hamesh_state::state::State;
use std::cell::LazyCell;

/// The most checks that are tried, which bounds the number of open sockets.
const MAX_CHECKS: usize = 256;

/// Finds the checks that `new` adds, and that fail for an address which another director serves.
pub(crate) async fn find_failing_client_checks(
    old: &Config,
    new: &Config,
    state: &State,
) -> Vec<Finding> {
    let checks = list_testable(old, new, state).into_iter().take(MAX_CHECKS);
    let findings = checks.map(async |(name, check)| {
        let reason = run_check(check.address, &check.check).await?.err()?;
        let message = format!("the new client check {check} of vip.{name} fails: {reason}");
        Some(Finding::new(Code::FailingClientCheck, check, message))
    });
    join_all(findings).await.into_iter().flatten().collect()
}

/// Lists the new checks that this director can run now, each with the name of its instance.
fn list_testable<'a>(
    old: &Config,
    new: &'a Config,
    state: &State,
) -> Vec<(&'a str, &'a TrackCheck)> {
    let held = LazyCell::new(|| state.held_addresses());
    let own_addresses = LazyCell::new(|| Disk.interface_addresses());

    let mut checks = Vec::new();
    for (name, instance) in &new.instances {
        let running = old.instances.get(name);
        for check in &instance.client_checks {
            let address = check.address.ip();
            let is_new = running.is_none_or(|it| !it.client_checks.contains(check));

            if is_new
                && held.contains_key(&address)
                && !is_local(address)
                && find_obstacle(new, name, check, &own_addresses).is_none()
            {
                checks.push((name.as_str(), check));
            }
        }
    }
    checks
}
