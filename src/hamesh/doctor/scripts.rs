//! Checks that no tracked script is failing. No script is run.

use super::finding::{Finding, or_ok};
use hamesh_admin::status::report::Status;
use hamesh_config::Config;
use hamesh_model::private_text::PrivateText;
use hamesh_model::text::quote;

/// `status` is `None` if the daemon could not be queried.
pub fn check(config: &Config, status: Option<&Status>) -> Vec<Finding> {
    if config.all_scripts().is_empty() {
        return vec![Finding::ok("none is configured")];
    }

    let findings = match status {
        Some(status) => failing_trackers(config, status),
        None if config.scripts.is_empty() => Vec::new(),
        None => vec![Finding::skipped(
            "the results of tracked scripts need the daemon",
        )],
    };
    or_ok(
        findings,
        "all scripts are executable, and no tracked script is failing",
    )
}

/// One finding for each tracked script that the daemon reports as failing.
fn failing_trackers(config: &Config, status: &Status) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (name, script) in &config.scripts {
        let object = format!("script {name}");
        let mut trackers = status.vips.iter().flat_map(|vip| &vip.track);
        let Some(tracker) = trackers.find(|tracker| tracker.object == object && tracker.failing)
        else {
            continue;
        };

        let message = format!(
            "track_script.{name} is failing: {}",
            tracker.reason.as_deref().unwrap_or("no success yet")
        );
        let words: Vec<_> = script.command.argv.iter().map(quote).collect();
        let command = PrivateText::new(words.join(" "));
        let fix = format!("Repair the service that it tests. To see its output, run `{command}`");

        findings.push(if tracker.fault {
            Finding::failed(message, fix)
        } else {
            Finding::warning(message, fix)
        });
    }
    findings
}
