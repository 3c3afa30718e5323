//! The tests that need nothing but the files.

use hamesh_config::finding::{Code, Finding, introduced};
use hamesh_config::{Config, Diagnostic, TrackTarget, diff};
use hamesh_model::private_text::has_mark;
use std::collections::BTreeSet;

/// Lists the parser's warnings that are findings.
pub(super) fn find_misread(config: &Config) -> Vec<Finding> {
    let warnings = config.warnings.iter();
    warnings
        .filter_map(|it| describe_occurrence(it, it.repetitions()))
        .collect()
}

/// The results of [`find_misread`] that `new` introduces. Another place with the same text is new.
fn find_newly_misread(old: &Config, new: &Config) -> Vec<Finding> {
    let mut known = Vec::new();
    for warning in &old.warnings {
        let indices = 0..=warning.repetitions();
        known.extend(indices.map_while(|index| describe_occurrence(warning, index)));
    }
    introduced(&known, find_misread(new))
}

/// `index` distinguishes the places that a merged `warning` stands for.
fn describe_occurrence(warning: &Diagnostic, index: usize) -> Option<Finding> {
    let code = warning.code()?;
    let subject = format!("{index} {}", warning.subject());
    Some(Finding::new(code, subject, warning.summary()))
}

/// Returns the signs that `new` comes from a partly written or misread file.
pub fn find_misreadings(old: &Config, new: &Config) -> Vec<Finding> {
    let mut findings = Vec::from_iter(explain_incomplete(old, new).map(|message| {
        // A change is compared with nothing else, so the finding needs no subject.
        Finding::new(Code::IncompleteFile, "", message)
    }));

    let misread = find_newly_misread(old, new);
    if let Some(unreadable) = misread.iter().find(|it| it.code == Code::UnreadableAddress)
        && let Some(removed) = find_removed(old, new)
    {
        let cause = &unreadable.message;
        let message = format!("{removed} would be removed, probably by a typing error: {cause}");
        findings.push(Finding::new(Code::MistypedAddress, "", message));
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
        let mut addresses = config.vips();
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
        for track in instance.track.iter().filter(|track| track.weight == 0) {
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
mod tests {
    use super::*;
    use hamesh_config::{Loader, MemoryFiles};
    use hamesh_testing::resolve_config;
    use std::path::Path;

    const INSTANCE: &str = "vrrp_instance web {\ninterface lo\nvirtual_router_id 1\n\
        virtual_ipaddress {\n10.7.0.1/24\n10.7.0.2/24\n}\n}\n\
        virtual_server 10.7.0.1 80 {\nlvs_method DR\nreal_server 10.7.0.8 80 {\n}\n\
        real_server 10.7.0.9 80 {\n}\n}\n";

    fn find_codes(old: &str, new: &str) -> Vec<Code> {
        let [old, new] = [old, new].map(|conf| {
            let node = "[node]\nname = 'lb1'\nlisten = '192.0.2.1:7112'\nkeepalived_config = 'k'";
            let files = MemoryFiles::from_iter([("hamesh.toml", node), ("k", conf)]);
            let loader = Loader::new(Path::new("hamesh.toml")).files(files);
            loader.load().unwrap()
        });
        let findings = find_misreadings(&old, &new);
        findings.iter().map(|finding| finding.code).collect()
    }

    #[test]
    fn unreadable_address_is_a_typing_error_if_it_replaces_a_running_one() {
        for (address, mistyped) in [
            ("10.7.0.2/24", "10.7.0,2/24"),
            ("10.7.0.2/24", "/24"),
            ("10.7.0.2/24", "fd00::2/64"),
            ("10.7.0.2/24", "\u{a0}10.7.0.2/24"),
            ("real_server 10.7.0.9", "real_server 10.7.0..9"),
            ("virtual_server 10.7.0.1", "virtual_server 10.7.0.l"),
        ] {
            let new = INSTANCE.replace(address, mistyped);
            let codes = find_codes(INSTANCE, &new);
            assert!(codes.contains(&Code::MistypedAddress), "{mistyped}");

            let known = new.replace("10.7.0.8", "10.7.0.7");
            assert_eq!(find_codes(&new, &format!("# a line\n{known}")), []);
        }

        let added = INSTANCE.replace("10.7.0.2/24", "10.7.0.2/24\n10.7.0,3/24");
        assert_eq!(find_codes(INSTANCE, &added), [Code::UnreadableAddress]);
        assert_eq!(
            find_codes(INSTANCE, &INSTANCE.replace("10.7.0.2/24", "")),
            []
        );
    }

    #[test]
    fn letter_in_a_port_or_prefix_length_is_a_finding() {
        let prefix = INSTANCE.replace("10.7.0.2/24", "10.7.0.2/2O");
        assert_eq!(find_codes(INSTANCE, &prefix), [Code::UnreadableAddress]);

        let port = INSTANCE.replace("10.7.0.1 80", "10.7.0.1 8O");
        assert!(find_codes(INSTANCE, &port).contains(&Code::MistypedAddress));
    }

    #[test]
    fn known_typing_error_does_not_hide_an_equal_one() {
        let once = INSTANCE.replace("10.7.0.2/24", "10.7.0.2/24\n/24");
        let twice = once.replace("10.7.0.2/24", "/24");

        assert!(find_codes(&once, &twice).contains(&Code::MistypedAddress));
        assert_eq!(find_codes(&twice, &once), []);
    }

    #[test]
    fn static_address_can_be_mistyped() {
        let old = format!("{INSTANCE}static_ipaddress {{\n10.7.0.6/24 dev lo\n}}\n");
        let new = old.replace("10.7.0.6", "10.7.0.o");
        assert!(find_codes(&old, &new).contains(&Code::MistypedAddress));
    }

    #[test]
    fn second_undecodable_password_is_new_but_a_moved_one_is_not() {
        let instance = |id: u8| {
            format!(
                "vrrp_instance i{id} {{\ninterface lo\nvirtual_router_id {id}\n\
                 authentication {{\nauth_type PASS\nauth_pass \u{fffd}{id}\n}}\n\
                 virtual_ipaddress {{\n10.7.0.{id}/24\n}}\n}}\n"
            )
        };

        let both = instance(1) + &instance(2);
        assert_eq!(find_codes(&instance(1), &both), [Code::MisreadText]);
        assert_eq!(find_codes(&both, &format!("# a line\n{both}")), []);
    }

    #[test]
    fn only_an_unweighted_check_within_the_sync_group_is_a_mistake() {
        let count = |address: &str, keys: &str, sync: &str| {
            let config = resolve_config(&format!(
                "[vip.a]\ninterface = 'lo'\nvrid = 1\naddresses = ['10.7.0.1/24']\n\
                 track = [{{ check = {{ tcp = {{}}, address = '{address}', port = 80 }}{keys} }}]\n\
                 [vip.b]\ninterface = 'lo'\nvrid = 2\naddresses = ['10.7.0.2/24']\n{sync}"
            ));
            find_mistakes(&config).len()
        };

        assert_eq!(count("10.7.0.1", "", ""), 1);
        assert_eq!(count("10.7.0.1", ", weight = -10", ""), 0);
        assert_eq!(count("10.7.0.2", "", ""), 0);
        assert_eq!(count("10.7.0.2", "", "[sync.all]\nvips = ['a', 'b']"), 1);
    }
}
