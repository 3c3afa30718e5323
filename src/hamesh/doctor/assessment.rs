//! Adds the findings that `hamesh doctor` shares with the other commands.

use super::finding::{Check, Finding, Findings, Outcome};
use hamesh_admin::assessment::assess;
use hamesh_config::Config;
use hamesh_config::finding::{Assessor, Code, Verdict};
use hamesh_kernel::netns;

const DEFAULT_FIX: &str = "Edit the file, and run `hamesh reload`";

/// Each finding replaces the "ok" of its check.
pub fn add_assessment(config: &Config, findings: &mut Findings) {
    // The checks of the host have reported that.
    let knows_interfaces = netns::enter(config.net_namespace.as_deref()).is_ok();

    for found in assess(config, Assessor::Doctor) {
        let check = find_check(found.code);
        if check == Check::Interfaces && !knows_interfaces {
            continue;
        }

        let fix = found.advice.as_deref().unwrap_or(DEFAULT_FIX);
        let finding = if found.code == Code::ScriptNotTested {
            Finding::skipped(&found.message)
        } else if Assessor::Doctor.verdict(found.code) == Verdict::Refuse {
            Finding::failed(&found.message, fix)
        } else {
            Finding::warning(&found.message, fix)
        };

        let results = findings.entry(check).or_default();
        results.retain(|result| result.outcome != Outcome::Ok);
        results.push(Finding {
            command: found.command,
            ..finding
        });
    }
}

fn find_check(code: Code) -> Check {
    const INTERFACES: [Code; 3] = [
        Code::MissingInterface,
        Code::MissingOtherInterface,
        Code::InterfaceDown,
    ];
    const SCRIPTS: [Code; 4] = [
        Code::ScriptCannotRun,
        Code::ScriptNotTested,
        Code::InsecureScript,
        Code::UnusableResource,
    ];

    if INTERFACES.contains(&code) {
        Check::Interfaces
    } else if SCRIPTS.contains(&code) {
        Check::Scripts
    } else if code == Code::BlockedServer {
        Check::Fencing
    } else {
        Check::Configuration
    }
}
