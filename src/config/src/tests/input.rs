//! Files as editors, mail and web pages deliver them, and input past the limits.

use crate::{CheckReport, ConfigErrors, Diagnostic, check};
use std::fs;

const CLUSTER: &str =
    "[vip.web]\ninterface = \"eth0\"\nvrid = 51\naddresses = [\"203.0.113.10/24\"]\n";
const KEEPALIVED: &str = "vrrp_instance web {\n  interface eth0\n  virtual_router_id 51\n  \
    virtual_ipaddress {\n    203.0.113.10/24\n  }\n}\n";

fn check_file(name: &str, contents: impl AsRef<[u8]>) -> Result<CheckReport, ConfigErrors> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(name);
    fs::write(&path, contents).unwrap();
    check(&path, None)
}

/// The errors or the faults for which `config check` fails.
fn refusal(name: &str, contents: impl AsRef<[u8]>) -> String {
    match check_file(name, contents) {
        Err(errors) => errors.summary(),
        Ok(report) => {
            let faults = report.config.warnings.iter().filter(|it| it.is_fault());
            faults.map(Diagnostic::summary).collect()
        }
    }
}

/// Replaces each `~` with the Latin-1 byte for `ä`.
fn latin_1(text: &str) -> Vec<u8> {
    let bytes = text.bytes();
    bytes.map(|it| if it == b'~' { 0xe4 } else { it }).collect()
}

#[track_caller]
fn assert_contains(text: &str, expected: &str) {
    assert!(text.contains(expected), "{expected:?} is not in {text:?}");
}

#[test]
fn files_of_windows_editors_are_read_like_clean_ones() {
    for (name, text) in [("cluster.toml", CLUSTER), ("keepalived.conf", KEEPALIVED)] {
        let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let utf_16: Vec<_> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();

        for bytes in [text.into_bytes(), utf_16] {
            let report = check_file(name, bytes).unwrap();
            assert_eq!(report.config.warnings, []);
            assert!(report.vrrp_gap.is_some(), "{name} has no instance");
        }
    }

    let invalid = format!("\u{feff}{}", CLUSTER.replace("51", "999"));
    assert_contains(&refusal("cluster", invalid), "vrid");
}

#[test]
fn undecodable_bytes_are_refused_in_passwords_commands_and_paths() {
    for (line, key) in [
        (
            "authentication {\nauth_type PASS\nauth_pass geh~im\n}",
            "auth_pass",
        ),
        ("notify \"/bin/echo B~ro\"", "notify"),
        ("include b~ro.conf", "include"),
    ] {
        let text = KEEPALIVED.replace("  interface eth0", &format!("{line}\ninterface eth0"));
        let refusal = refusal("keepalived.conf", latin_1(&text));
        assert_contains(&refusal, &format!("{key} has bytes that are not UTF-8"));
    }

    let text = format!("{CLUSTER}notify.any = {{ command = [\"/bin/echo\", \"B~ro\"] }}\n");
    assert_contains(&refusal("cluster.toml", latin_1(&text)), "not UTF-8");
}

#[test]
fn undecodable_bytes_are_harmless_elsewhere() {
    let text = format!("# B~ro\nglobal_defs {{\nrouter_id B~ro\n}}\n{KEEPALIVED}");
    let report = check_file("keepalived.conf", latin_1(&text)).unwrap();
    assert_eq!(report.config.warnings, []);

    let report = check_file("cluster.toml", latin_1(&format!("# B~ro\n{CLUSTER}")));
    assert_eq!(report.unwrap().config.warnings, []);
}

#[test]
fn file_that_is_not_understood_is_refused() {
    let fenced = format!("```toml\n{CLUSTER}```\n");
    assert_contains(&refusal("cluster.toml", &fenced), "cluster.toml:1:");
    assert_contains(
        &refusal("cluster.txt", &fenced),
        "no block of a keepalived.conf",
    );

    let quoted = format!("> {}", KEEPALIVED.replace('\n', "\n> "));
    assert_contains(&refusal("keepalived.conf", quoted), "no block");

    let old_mac = format!("! comment\n{KEEPALIVED}").replace('\n', "\r");
    let path = "keepalived.conf";
    assert_ne!(refusal(path, old_mac), "");
}

#[test]
fn misleading_character_is_named() {
    let indented = KEEPALIVED.replace("  ", "\u{a0}\u{a0}");
    assert_contains(
        &refusal("keepalived.conf", indented),
        "no-break space (U+00A0)",
    );

    for (old, new, name) in [
        ("vrid", "\u{a0}vrid", "no-break space"),
        ("\"eth0\"", "\u{201c}eth0\u{201d}", "typographic quote"),
        ("113.10", "113.\u{200b}10", "(U+200B)"),
    ] {
        assert_contains(&refusal("cluster.toml", CLUSTER.replace(old, new)), name);
    }
}

#[test]
fn equal_warnings_are_listed_once_and_others_are_counted() {
    let with_lines = |line: fn(u32) -> String| {
        let lines: String = (0..300).map(line).collect();
        let text = format!("global_defs {{\n{lines}}}\n{KEEPALIVED}");
        check_file("keepalived.conf", text).unwrap().config.warnings
    };

    let equal = with_lines(|_| "colour blue\n".to_owned());
    assert_eq!(equal.len(), 1);
    assert_contains(&equal[0].summary(), "(in 300 places)");

    let different = with_lines(|number| format!("colour{number} blue\n"));
    assert_eq!(different.len(), 101);
    assert_contains(&different[100].summary(), "200 more problems");
}

#[test]
fn input_past_a_limit_is_refused_with_the_number() {
    let braces = format!("include {}\n", "{a,b}".repeat(14));
    for (name, text, number) in [
        ("a.conf", "x".repeat(70_000), "65536 characters"),
        ("a.conf", "Jan 5 kernel: up\n".repeat(20_000), "10000 lines"),
        (
            "a.conf",
            "$E=\n$A=$${E}A\n$A\n".to_owned(),
            "1000 substitutions",
        ),
        ("a.conf", braces, "10000 paths"),
        (
            "a.toml",
            "[a]\n".to_owned() + &"#".repeat(17 << 20),
            "16 MiB",
        ),
    ] {
        assert_contains(&refusal(name, text), number);
    }
}

#[test]
fn include_finds_all_matches_among_many_other_files() {
    let dir = tempfile::tempdir().unwrap();
    let parts = dir.path().join("parts");
    fs::create_dir(&parts).unwrap();
    for number in 0..12_100 {
        let extension = if number < 100 { "conf" } else { "bak" };
        fs::write(parts.join(format!("{number}.{extension}")), "# part\n").unwrap();
    }

    let path = dir.path().join("keepalived.conf");
    fs::write(&path, "include parts/*.conf\n").unwrap();

    // The list also has the file itself and the pattern.
    assert_eq!(crate::keepalived_files(&path, None).len(), 102);
}

#[test]
fn concatenated_file_loses_no_instance_silently() {
    let second = KEEPALIVED.replace("web", "mail").replace('1', "2");

    let with_carriage_returns = format!("# mail\n{second}").replace('\n', "\r");
    let text = refusal("k.conf", format!("{KEEPALIVED}{with_carriage_returns}"));
    assert_contains(
        &text,
        "in line 8, the lines end with a carriage return only",
    );

    let text = refusal("k.conf", format!("{KEEPALIVED}\u{feff}{second}"));
    assert_contains(&text, "U+FEFF");
}

#[test]
fn invisible_character_in_a_value_or_a_node_name_is_a_warning() {
    let password = "authentication {\n auth_type PASS\n auth_pass geheim\u{a0}\n}\n  interface";
    let files = [
        ("k.conf", KEEPALIVED.replace("interface", password)),
        ("cluster.toml", CLUSTER.replace("eth0", "eth0\u{200b}")),
        (
            "cluster.toml",
            format!("{CLUSTER}priority = {{ \"lb1\u{200b}\" = 9 }}"),
        ),
    ];

    for (name, text) in files {
        let report = check_file(name, text).unwrap();
        let warnings: String = report
            .config
            .warnings
            .iter()
            .map(Diagnostic::summary)
            .collect();
        assert_contains(&warnings, "contains a");
    }
}
