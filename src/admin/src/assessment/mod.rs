//! The tests of a configuration, behind every command that asks whether one will work.
//!
//! Each test returns [`Finding`]s. The table in [`hamesh_config::finding`] states what a command
//! does with them, and so which tests it runs. A test that cannot be completed finds nothing.
//!
//! | Function | Tests |
//! |---|---|
//! | [`assess`] | One configuration: its `text`, its `services`, the `host` and the `scripts` |
//! | [`assess_change`] | What a new configuration introduces, and whether a file is incomplete |
//! | [`Dependencies::predict`] | Whether an instance would enter FAULT |
//! | [`Director::predict_outages`] | The effect of a change on the traffic of a running director |

mod client_checks;
mod external_routers;
mod faults;
mod host;
pub(crate) mod last_server;
pub(crate) mod outages;
mod preflight;
mod priorities;
mod script_security;
mod scripts;
mod services;
#[cfg(test)]
mod tests;
mod text;
mod trackers;

pub use faults::{Dependencies, Prediction};
pub use outages::{Director, Outages};
pub use preflight::{Outcome, PREFLIGHT_TIMEOUT};
pub use priorities::find_abandoned_groups;
pub use scripts::Programs;
pub use text::find_misreadings;

use hamesh_config::finding::{Assessor, Code, Finding, introduced};
use hamesh_config::{CheckReport, Config};
use hamesh_state::command::Role;

/// Runs the tests of `assessor` on the configuration of this host. This blocks.
pub fn assess(config: &Config, assessor: Assessor) -> Vec<Finding> {
    let mut findings = text::find_misread(config);
    findings.extend(assess_settings(config, assessor));

    if config.node.role == Role::Director {
        if assessor.tests_any(&[Code::ScriptCannotRun, Code::ScriptNotTested]) {
            findings.extend(Programs::of(config).find_unrunnable());
        }
        if assessor.tests(Code::InsecureScript) {
            findings.extend(script_security::find_insecure(config));
        }
    }

    findings.retain(|finding| assessor.tests(finding.code));
    findings
}

/// Like [`assess`] for `hamesh config check`. Only a `hamesh.toml` is compared with this host,
/// because another file may be meant for another one.
pub fn assess_file(report: &CheckReport) -> Vec<Finding> {
    let config = &report.config;
    if report.is_node_file {
        return assess(config, Assessor::Check);
    }

    let mut findings = text::find_misread(config);
    findings.extend(text::find_mistakes(config));
    findings.extend(host::check_gate_size(report.gate_devices));
    findings.extend(report.blocked_servers.iter().map(host::describe_blocked));
    findings.extend(host::find_ocf_flaws(config));
    findings
}

/// Returns the findings of `assessor` that `new` introduces. This blocks.
///
/// The scripts are left to [`Programs`], because only root can test all of them.
pub fn assess_change(old: &Config, new: &Config, assessor: Assessor) -> Vec<Finding> {
    let mut findings = find_misreadings(old, new);

    let current = assess_settings(new, assessor);
    if !current.is_empty() {
        findings.extend(introduced(&assess_settings(old, assessor), current));
    }

    findings.retain(|finding| assessor.tests(finding.code));
    findings
}

/// The tests that need neither the file's text nor root.
fn assess_settings(config: &Config, assessor: Assessor) -> Vec<Finding> {
    type Test = fn(&Config) -> Vec<Finding>;
    /// Each test, with the codes that it can find.
    const DIRECTOR_TESTS: [(&[Code], Test); 8] = [
        (&[Code::UncheckedService], services::find_unchecked),
        (&[Code::TooManyDevices], host::find_too_many_devices),
        (
            &[
                Code::MissingInterface,
                Code::MissingOtherInterface,
                Code::InterfaceDown,
            ],
            host::find_unusable_interfaces,
        ),
        (&[Code::TrackedCable], host::find_tracked_cables),
        (
            &[Code::UnusableResource, Code::RiskyResource],
            host::find_resource_flaws,
        ),
        (&[Code::UnreadableMailPassword], host::check_mail_password),
        (&[Code::BlockedServer], host::find_blocked),
        (&[Code::ShortPrefix], host::find_short_prefixes),
    ];

    let mut findings = text::find_mistakes(config);
    for (codes, test) in DIRECTOR_TESTS {
        if config.node.role == Role::Director && assessor.tests_any(codes) {
            findings.extend(test(config));
        }
    }
    findings
}
