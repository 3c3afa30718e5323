//! The tests that need nothing but the files.

use hamesh_config::finding::{Code, Finding, introduced};
use hamesh_config::{Config, Diagnostic, InstanceConfig, TrackTarget, diff};
use hamesh_model::private_text::has_mark;
use std::collections::BTreeSet;

/// The warning about a misspelt keyword can follow one about its effect on the enclosing block.
const MAX_QUOTED_WARNINGS: usize = 3;

/// Lists the parser's warnings as findings.
pub(super) fn find_misread(config: &Config) -> Vec<Finding> {
    let warnings = config.warnings.iter();
    warnings
        .map(|it| describe_occurrence(it, it.repetitions()))
        .collect()
}

/// The results of [`find_misread`] that `new` introduces.
fn find_newly_misread(old: &Config, new: &Config) -> Vec<Finding> {
    let mut known = Vec::new();
    for warning in &old.warnings {
        let last = if counts_places(warning) {
            warning.repetitions()
        } else {
            0
        };
        known.extend((0..=last).map(|index| describe_occurrence(warning, index)));
    }
    introduced(&known, find_misread(new))
}

/// Whether `warning` is new at each further place. The others are not, because real files repeat an
/// obsolete keyword for each server.
fn counts_places(warning: &Diagnostic) -> bool {
    warning.code() != Code::OtherWarning
}

/// `index` distinguishes the places that a merged `warning` stands for.
fn describe_occurrence(warning: &Diagnostic, index: usize) -> Finding {
    let subject = if counts_places(warning) {
        format!("{index} {}", warning.subject())
    } else {
        warning.message.clone()
    };
    Finding::new(warning.code(), subject, warning.summary())
}

/// Describes the first warnings of ignored text in `new` that `old` has nowhere.
fn find_newly_ignored(old: &Config, new: &Config) -> Option<String> {
    let running = old.warnings.iter().flat_map(Diagnostic::list_ignored);
    let known: BTreeSet<_> = running.map(|warning| &warning.message).collect();

    let ignored = new.warnings.iter().flat_map(Diagnostic::list_ignored);
    let lines: Vec<_> = ignored
        .filter(|warning| !known.contains(&warning.message))
        .take(MAX_QUOTED_WARNINGS)
        .map(|warning| warning.clone().complete().summary())
        .collect();
    (!lines.is_empty()).then(|| lines.join("\n"))
}

/// Returns the signs that `new` comes from a partly written or misread file.
pub fn find_misreadings(old: &Config, new: &Config) -> Vec<Finding> {
    let mut findings = Vec::from_iter(explain_incomplete(old, new).map(|message| {
        // A change is compared with nothing else, so the finding needs no subject.
        Finding::new(Code::IncompleteFile, "", message)
    }));

    let misread = find_newly_misread(old, new);
    let cause = match misread.iter().find(|it| it.code == Code::UnreadableAddress) {
        Some(unreadable) => Some(unreadable.message.clone()),
        None => find_newly_ignored(old, new),
    };
    if let Some(cause) = cause
        && let Some(removed) = find_removed(old, new)
    {
        let message = format!("{removed} would be removed, probably by a typing error:\n{cause}");
        findings.push(Finding::new(Code::AccidentalRemoval, "", message));
    }

    findings.extend(misread);
    findings
}

fn explain_incomplete(old: &Config, new: &Config) -> Option<String> {
    if let Some(path) = diff::emptied_file(old, new) {
        return Some(format!(
            "{} is empty or missing and may be truncated; put a comment line in it if this is \
             intended",
            path.display()
        ));
    }
    if let Some(warning) = diff::truncation(old, new) {
        return Some(format!(
            "the file may be truncated; correct this problem and reload again:\n{}",
            warning.summary()
        ));
    }

    let message = if !new.instances.is_empty() {
        return None;
    } else if !old.instances.is_empty() {
        "the new configuration has no VIP group; to give up all VIPs, drain or stop this node"
    } else if new.services.is_empty() && !old.services.is_empty() {
        "the new configuration has no VIP group and no service; to remove all services, stop this \
         node"
    } else {
        return None;
    };
    Some(message.to_owned())
}

/// Names an address, a service or a real server that `old` has and `new` lacks.
fn find_removed(old: &Config, new: &Config) -> Option<String> {
    let list_addresses = |config: &Config| {
        let local = config.instances.values().filter(|it| it.priority.is_some());
        let nets = local.flat_map(InstanceConfig::all_addresses);
        let mut addresses: BTreeSet<_> = nets.map(|net| net.addr()).collect();

        let statics = config.statics.addresses.values().flatten();
        addresses.extend(statics.map(|it| it.address));
        addresses
    };
    if let Some(address) = list_addresses(old).difference(&list_addresses(new)).next() {
        return Some(address.to_string());
    }

    let list_servers = |config: &Config| {
        let mut servers = BTreeSet::new();
        for service in config.services.values() {
            let real = service.servers.iter().map(|server| server.address);
            let addresses = real.chain(service.sorry_server.map(|(address, _)| address));
            let keys = || service.listen.iter().copied();
            servers.extend(keys().map(|key| (key, None)));
            servers.extend(addresses.flat_map(|it| keys().map(move |key| (key, Some(it)))));
        }
        servers
    };
    match list_servers(old).difference(&list_servers(new)).next()? {
        (key, None) => Some(format!("the service {key}")),
        (_, Some(server)) => Some(format!("the server {server}")),
    }
}

/// Finds the settings that are valid, but cannot be intended.
pub(super) fn find_mistakes(config: &Config) -> Vec<Finding> {
    let mut findings = find_checks_of_own_address(config);

    let names = config.instances.keys().chain(config.sync_groups.keys());
    let names = names
        .chain(config.services.keys())
        .chain(config.scripts.keys());
    for name in names.chain(config.bfd.keys()).filter(|name| has_mark(name)) {
        let message = format!(
            "the name {} has a bracket that hamesh uses to mark secrets, so anonymous clients of \
             the API cannot read it",
            name.escape_default()
        );
        findings.push(Finding::new(Code::ReservedCharacter, name, message).advice("Rename it"));
    }
    findings
}

/// Such a check fails on all directors once none holds the address, so none takes it again.
fn find_checks_of_own_address(config: &Config) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (name, instance) in &config.instances {
        for track in instance
            .track
            .iter()
            .filter(|track| track.weight == 0 && !track.reverse)
        {
            let TrackTarget::Check(check) = &track.target else {
                continue;
            };

            let address = check.address.ip().to_canonical();
            let group = config.instances_of(config.group_of(name));
            let mut own = group
                .iter()
                .flat_map(|it| config.instances[it].all_addresses());
            if own.any(|net| net.addr() == address) {
                let message = format!(
                    "vip.{name} tracks a check of its own address {address}, so after a failure \
                     all directors stay in FAULT"
                );
                let finding = Finding::new(Code::CheckOfOwnAddress, address, message);
                findings.push(finding.advice("Check 127.0.0.1 or the host's own address instead"));
            }
        }
    }
    findings
}

#[cfg(test)]
mod tests;
