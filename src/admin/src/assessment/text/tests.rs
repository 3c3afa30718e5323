use super::*;
use crate::assessment::assess;
use hamesh_config::finding::Assessor;
use hamesh_config::{ConfigErrors, Loader, MemoryFiles};
use hamesh_testing::resolve_config;
use regex::Regex;
use std::fs;
use std::path::{Path, PathBuf};

const INSTANCE: &str = "vrrp_instance web {\ninterface lo\nvirtual_router_id 1\n\
    virtual_ipaddress {\n10.7.0.1/24\n10.7.0.2/24\n}\n}\n\
    virtual_server 10.7.0.1 80 {\nlvs_method DR\nreal_server 10.7.0.8 80 {\n}\n\
    real_server 10.7.0.9 80 {\n}\n}\n";

fn load(conf: &str) -> Result<Config, ConfigErrors> {
    let node = "[node]\nname = 'lb1'\nlisten = '192.0.2.1:7112'\nkeepalived_config = 'k'";
    let files = MemoryFiles::from_iter([("hamesh.toml", node), ("k", conf)]);
    Loader::new(Path::new("hamesh.toml")).files(files).load()
}

fn find_codes(old: &str, new: &str) -> Vec<Code> {
    let findings = find_misreadings(&load(old).unwrap(), &load(new).unwrap());
    findings.iter().map(|finding| finding.code).collect()
}

#[test]
fn removal_with_ignored_text_is_a_typing_error() {
    for (text, mistyped) in [
        ("virtual_ipaddress", "virtual_ipadress"),
        ("vrrp_instance", "vrrp_intance"),
        ("real_server 10.7.0.9", "real_sever 10.7.0.9"),
        ("10.7.0.1/24\n10.7.0.2/24", "10.7.0.1/24 10.7.0.2/24"),
        ("10.7.0.1/24\n10.7.0.2/24", "$VIP=\n$VIP"),
        ("10.7.0.2/24", "$UNDEFINED"),
        ("real_server 10.7.0.9", "}\nreal_server 10.7.0.9"),
    ] {
        let codes = find_codes(INSTANCE, &INSTANCE.replace(text, mistyped));
        assert!(
            codes.contains(&Code::AccidentalRemoval),
            "{mistyped}: {codes:?}"
        );
    }
}

#[test]
fn warning_that_the_running_file_has_anywhere_is_not_new() {
    let obsolete = INSTANCE.replace("10.7.0.8 80 {", "10.7.0.8 80 {\nnat_mask 255.0.0.0");
    assert_eq!(find_codes(INSTANCE, &obsolete), [Code::OtherWarning]);

    let replaced = obsolete.replace("10.7.0.9 80 {", "10.7.0.7 80 {\nnat_mask 255.0.0.0");
    assert_eq!(find_codes(&obsolete, &replaced), []);
}

#[test]
fn removal_with_another_warning_is_intended() {
    let old = INSTANCE.replace("lvs_method DR", "lvs_method DR\nquorum 2");
    let new = old.replace("real_server 10.7.0.9 80 {\n}\n", "");
    assert_eq!(find_codes(&old, &new), [Code::OtherWarning]);
}

#[test]
fn unlisted_warning_is_a_typing_error_too() {
    let unknown: Vec<_> = (0..150).map(|it| format!("keyword{it}\n")).collect();
    let old = unknown.concat() + INSTANCE;

    let mistyped = old.replace("10.7.0.1/24\n", "10.7.0.1/24 ");
    assert!(find_codes(&old, &mistyped).contains(&Code::AccidentalRemoval));
    assert_eq!(find_codes(&old, &old.replace("10.7.0.2/24", "")), []);
}

#[test]
fn only_a_broken_instance_or_virtual_server_degrades_the_status() {
    for (text, mistyped, is_degraded) in [
        ("vrrp_instance", "vrrp_intance", true),
        ("vrrp_instance", "vrrp instance", true),
        ("virtual_server", "virtaul_server", true),
        ("real_server 10.7.0.9", "realserver 10.7.0.9", true),
        ("virtual_ipaddress", "virtual_ipadress", true),
        ("10.7.0.8 80 {", "10.7.0.8 80 {\nTCP_CHEK {\n}", true),
        (
            "vrrp_instance",
            "global_defs {\nnotify_email {\n}\n}\nvrrp_instance",
            false,
        ),
        (
            "vrrp_instance",
            "smtp_server 192.0.2.9\nvrrp_instance",
            false,
        ),
        ("lvs_method DR", "lvs_method DR\ndelay_lop 5", false),
    ] {
        let config = load(&INSTANCE.replace(text, mistyped)).unwrap();
        let findings = assess(&config, Assessor::Status);
        let is_broken = findings.iter().any(|it| it.code == Code::BrokenBlock);
        assert_eq!(is_broken, is_degraded, "{mistyped}");
    }
}

/// Reads the `keepalived.conf` of each site that the end-to-end tests run.
fn read_examples() -> Vec<(PathBuf, String)> {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/e2e");

    let mut examples = Vec::new();
    for directory in ["vm/sites", "interop/differential/valid"] {
        for entry in fs::read_dir(tests.join(directory)).unwrap() {
            let path = entry.unwrap().path();
            if path.extension().is_some_and(|it| it == "conf") {
                examples.push((path.clone(), fs::read_to_string(path).unwrap()));
            }
        }
    }

    examples.sort();
    examples
}

/// Omits, doubles, replaces or swaps one character of the ASCII `word`.
fn misspell(word: &str, random: &mut fastrand::Rng) -> String {
    let mut letters: Vec<char> = word.chars().collect();
    let index = random.usize(1..letters.len());
    match random.u8(..4) {
        0 => drop(letters.remove(index)),
        1 => letters.insert(index, letters[index]),
        2 => letters[index] = random.lowercase(),
        _ => letters.swap(index - 1, index),
    }
    letters.into_iter().collect()
}

/// Everything that clients use, found independently of [`find_removed`].
fn list_served(config: &Config) -> BTreeSet<String> {
    let mut served: BTreeSet<_> = config.vips().iter().map(ToString::to_string).collect();
    for service in config.services.values() {
        for key in &service.listen {
            served.insert(key.to_string());
            served.extend(
                service
                    .servers
                    .iter()
                    .map(|it| format!("{key} {}", it.address)),
            );
        }
    }
    served
}

#[test]
fn misspelt_keyword_is_refused_or_loses_nothing() {
    let mut random = fastrand::Rng::with_seed(1);
    let keywords = Regex::new(r"(?m)(?:^|\s)([A-Za-z][A-Za-z_]+)\b").unwrap();
    let mut refusals = 0;

    for (path, text) in read_examples() {
        let old = load(&text).unwrap();
        for keyword in keywords.captures_iter(&text).filter_map(|it| it.get(1)) {
            let misspelt = misspell(keyword.as_str(), &mut random);
            let mut edited = text.clone();
            edited.replace_range(keyword.range(), &misspelt);

            let Ok(new) = load(&edited) else {
                continue;
            };
            let decision = Assessor::KeepalivedReload.decide(find_misreadings(&old, &new), false);
            if decision.refusal("--force").is_some() {
                refusals += 1;
            } else {
                let is_kept = list_served(&old).is_subset(&list_served(&new));
                assert!(is_kept, "`{misspelt}` in {}", path.display());
            }
        }
    }
    assert!(
        refusals > 50,
        "only {refusals} typing errors removed something"
    );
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
        assert!(codes.contains(&Code::AccidentalRemoval), "{mistyped}");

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
    assert!(find_codes(INSTANCE, &port).contains(&Code::AccidentalRemoval));
}

#[test]
fn known_typing_error_does_not_hide_an_equal_one() {
    let once = INSTANCE.replace("10.7.0.2/24", "10.7.0.2/24\n/24");
    let twice = once.replace("10.7.0.2/24", "/24");

    assert!(find_codes(&once, &twice).contains(&Code::AccidentalRemoval));
    assert_eq!(find_codes(&twice, &once), []);
}

#[test]
fn static_address_can_be_mistyped() {
    let old = format!("{INSTANCE}static_ipaddress {{\n10.7.0.6/24 dev lo\n}}\n");
    let new = old.replace("10.7.0.6", "10.7.0.o");
    assert!(find_codes(&old, &new).contains(&Code::AccidentalRemoval));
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
    assert_eq!(count("10.7.0.1", ", reverse = true", ""), 0);
    assert_eq!(count("10.7.0.2", "", ""), 0);
    assert_eq!(count("10.7.0.2", "", "[sync.all]\nvips = ['a', 'b']"), 1);
}
