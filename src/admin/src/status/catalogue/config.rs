//! Problems with the configuration files, their revisions, and upgrades.

use super::occurrence::{Occurrence, Recording, Subject};
use hamesh_config::Diagnostic;
use hamesh_config::diff::LEASE_ADVICE;
use hamesh_model::text::list_first;
use hamesh_node::cluster::lost_changes::LostChange;
use hamesh_node::cluster::settings::SettingKind;
use hamesh_node::host::keepalived::IGNORED_EDIT_ADVICE;
use hamesh_node::problem::{ProblemCode, Severity};
use hamesh_state::codec::{FormatLevel, LevelRange};
use hamesh_state::command::{GroupDefinition, Zone};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;

/// The most differing settings that one message names.
const MAX_LISTED_SETTINGS: usize = 8;
/// The advice for differing settings. `hamesh config apply` does not work with a keepalived.conf.
const MAKE_EQUAL: &str = "Make the files equal, and run `hamesh reload` where you have changed one";

pub fn config_drift(setting: &str, nodes_by_value: &BTreeMap<String, Vec<String>>) -> Occurrence {
    let message = format!(
        "configuration files differ: {setting} is {}",
        format_drift(nodes_by_value)
    );
    let advice = match SettingKind::of(setting) {
        SettingKind::LeaseDuration => {
            &format!("{LEASE_ADVICE}. Until then, both directors of a pair can serve a VIP")
        }
        SettingKind::LeaseSection | SettingKind::Other => MAKE_EQUAL,
    };
    Occurrence::new(ProblemCode::ConfigDrift, message).advice(advice)
}

fn format_drift(nodes_by_value: &BTreeMap<String, Vec<String>>) -> String {
    let values: Vec<_> = nodes_by_value
        .iter()
        .map(|(value, nodes)| format!("{value} on {}", nodes.join(", ")))
        .collect();
    values.join("; ")
}

/// Each of `groups` lists the directors that have the same file.
pub fn file_drift(settings: &BTreeSet<String>, groups: &[String]) -> Occurrence {
    let message = format!(
        "cluster.toml differs in {}: one version is on {}",
        list_first(MAX_LISTED_SETTINGS, settings),
        groups.join("; another on ")
    );
    let is_lease = |name: &String| SettingKind::of(name) != SettingKind::Other;
    let advice = if settings.iter().any(is_lease) {
        LEASE_ADVICE
    } else {
        "Run `hamesh config apply` with the intended file"
    };
    Occurrence::new(ProblemCode::ConfigDrift, message).advice(advice)
}

pub fn name_mismatch(remote: &str, holder: &str, address: IpAddr) -> Occurrence {
    let message =
        format!("{holder} holds {address} under the name {remote}, so this node cannot take over");
    Occurrence::new(ProblemCode::ConfigDrift, message).advice("Use the same name on all nodes")
}

pub fn definition_mismatch(
    node: &str,
    candidate: &GroupDefinition,
    holder: &GroupDefinition,
) -> Occurrence {
    let message = format!(
        "takes over only after a failure: it has {}, and the holder has {}",
        format_definition(candidate),
        format_definition(holder)
    );
    Occurrence::new(ProblemCode::ConfigDrift, message)
        .advice(MAKE_EQUAL)
        .on_node(node)
}

/// Describes the addresses of a group. A routed group has VRID 0.
fn format_definition(definition: &GroupDefinition) -> String {
    let mut addresses: Vec<_> = definition.zones.iter().map(Zone::to_string).collect();
    for &address in &definition.addresses {
        if !definition.is_zoned(address) {
            addresses.push(address.to_string());
        }
    }

    match definition.vrid {
        0 => format!("host routes for {}", addresses.join(" ")),
        vrid => format!("VRID {vrid} with {}", addresses.join(" ")),
    }
}

pub fn reload_rejected() -> Occurrence {
    let message = "rejected its last reload, and still runs the previous configuration";
    Occurrence::new(ProblemCode::ConfigNotApplied, message)
        .advice("Run `hamesh reload` there, which prints the reason")
        .recording(Recording::Never)
}

pub fn not_reloaded(path: &Path) -> Occurrence {
    let message = format!("{} was edited but not reloaded", path.display());
    Occurrence::new(ProblemCode::ConfigNotApplied, message)
        .advice("Run `hamesh reload` there, or undo the edit")
}

pub fn lease_edited(path: &Path) -> Occurrence {
    let message = format!(
        "[lease] in {} was edited, but is not in effect",
        path.display()
    );
    Occurrence::new(ProblemCode::ConfigNotApplied, message).advice(LEASE_ADVICE)
}

pub fn edit_ignored(path: &Path) -> Occurrence {
    let message = format!(
        "{} was edited, but this node reads only cluster.toml",
        path.display()
    );
    Occurrence::new(ProblemCode::ConfigNotApplied, message).advice(IGNORED_EDIT_ADVICE)
}

pub fn config_warning(warning: &Diagnostic) -> Occurrence {
    Occurrence::new(ProblemCode::ConfigWarning, warning.summary())
}

pub fn revision_pending(number: u64) -> Occurrence {
    let message = format!("configuration revision {number} is pending and may be rolled back");
    Occurrence::new(ProblemCode::ConfigPending, message).advice("See `hamesh config history`")
}

pub fn revision_behind(error: String) -> Occurrence {
    Occurrence::new(ProblemCode::ConfigBehind, error)
        .advice("It retries until the cause is corrected")
}

pub fn change_lost(change: LostChange) -> Occurrence {
    Occurrence::new(ProblemCode::ChangeLost, change.to_string()).advice(change.advice)
}

pub fn upgrade_not_finalized(level: FormatLevel, upgraded: &[String]) -> Occurrence {
    let message = format!(
        "the cluster uses format level {level}, and a newer level is supported by {}",
        upgraded.join(", ")
    );
    Occurrence::new(ProblemCode::UpgradeIncomplete, message)
        .advice("Once all nodes run the new version, run `hamesh upgrade --finalize`")
}

pub fn format_unsupported(node: String, level: FormatLevel, supported: LevelRange) -> Occurrence {
    let message = format!(
        "{node} cannot follow the Raft log: it supports format {supported}, but the cluster uses \
         level {level}"
    );
    Occurrence::new(ProblemCode::UpgradeIncomplete, message)
        .severity(Severity::Warning)
        .advice(format!("Upgrade hamesh on {node}"))
        .about(Subject::Peer(node))
}

pub fn upgrade_refused() -> Occurrence {
    let message = "has refused an upgrade, so the installed version may not start after a reboot";
    Occurrence::new(ProblemCode::UpgradeIncomplete, message)
        .severity(Severity::Warning)
        .advice("Run `hamesh upgrade` there, which prints the reason or completes the upgrade")
        .recording(Recording::Never)
}
