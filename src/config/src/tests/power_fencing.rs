//! The `[power_fencing]` section.

use super::*;

fn node(keys: &str) -> String {
    format!("{NODE}[power_fencing]\npeer = 'lb2'\nagent = 'fence_ipmilan'\n{keys}")
}

#[test]
fn options_and_secrets_become_the_input_of_the_agent() {
    let node = node("options = { ip = '10.0.1.12' }\nsecret_files = { password = 'bmc' }");
    let config = load_files(&[
        ("hamesh.toml", &node),
        ("cluster.toml", WEB),
        ("bmc", "hunter2\n"),
    ]);
    assert!(!format!("{config:?}").contains("hunter2"));
    let command = config.power_fencing.unwrap().off.command;
    assert_eq!(command.argv, ["fence_ipmilan"]);
    assert_eq!(
        command.input,
        "ip=10.0.1.12\npassword=hunter2\naction=off\n"
    );
}

#[test]
fn unsafe_and_contradictory_settings_are_rejected() {
    for (node, error) in [
        (
            node("options = { action = 'reboot' }"),
            "hamesh chooses the action",
        ),
        (
            node("options = { '--ip' = 'bmc' }"),
            "invalid agent option `--ip`",
        ),
        (
            node("options = { ip = \"bmc\\naction=on\" }"),
            "single line",
        ),
        (
            node("options = { password = 'hunter2' }"),
            "use secret_files",
        ),
        (
            node("secret_files = { password = 'missing' }"),
            "cannot read the secret",
        ),
        (node("timeout = '0s'"), "zero"),
        (
            node("").replace("lb2", "lb1"),
            "must name the other director",
        ),
        (
            node("").replace("[node]", "[node]\nrole = 'witness'"),
            "a witness",
        ),
    ] {
        let found = diagnostics(&[("hamesh.toml", &node), ("cluster.toml", WEB)]);
        assert!(found.contains(error), "{error}: {found}");
    }
}

#[test]
fn misplaced_password_is_not_printed() {
    for setting in [
        "options = 'password=k9x'",
        "options = \"ip=bmc,passwd=k9x\"",
        "options = ['password=k9x']",
        "options = { 'password' = 'k9x' }",
        "options = {ip='bmc',community='k9x'}",
        "secret_files={password='k9x'}",
    ] {
        let files = [("hamesh.toml", &*node(setting)), ("cluster.toml", WEB)];
        let (result, _) = in_temp_dir(&files, |dir| check(&dir.join("hamesh.toml"), None));

        let printed = result.unwrap_err().to_string();
        assert!(!printed.contains("k9x"), "{printed}");
    }
}
