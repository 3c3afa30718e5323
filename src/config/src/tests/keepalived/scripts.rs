//! How the scripts of a `keepalived.conf` are split, which user runs them, and which ones are
//! ignored.

use super::*;
use crate::finding::Code;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use tempfile::TempDir;

/// Every place that takes a script. `COMMAND` stands for the quoted command.
const ALL_USES: &str = "global_defs {
    startup_script COMMAND
}
vrrp_script alive {
    script COMMAND
}
vrrp_instance VI_1 {
    interface eth0
    virtual_router_id 51
    virtual_ipaddress {
        10.0.0.100
    }
    track_script {
        alive
    }
    notify_master COMMAND
}
virtual_server 10.0.0.100 80 {
    protocol TCP
    quorum_up COMMAND
    real_server 10.0.5.11 80 {
        MISC_CHECK {
            misc_path COMMAND
        }
    }
}
";

/// Loads [`ALL_USES`] after the `global_defs` in `settings`. Returns the commands that remain, and
/// the warnings.
fn load_uses(settings: &str, command: &str) -> (Vec<ScriptCommand>, String) {
    let config = load_conf(&format!(
        "global_defs {{\n{settings}\n}}\n{}",
        ALL_USES.replace("COMMAND", command)
    ));
    let (instance, service) = (
        &config.instances["VI_1"],
        config.services.values().next().unwrap(),
    );
    assert_eq!(instance.track.len(), config.scripts.len());
    let mut commands = config
        .scripts
        .values()
        .map(|script| script.command.clone())
        .collect::<Vec<_>>();
    commands.extend(config.notify.startup.clone().map(|script| script.command));
    commands.extend(
        instance
            .notify
            .scripts
            .values()
            .cloned()
            .chain(service.quorum_up.clone()),
    );
    for check in service.servers[0].checks.iter() {
        let CheckMethod::Script { command, .. } = &check.method else {
            panic!("{check:?}")
        };
        commands.push(command.clone());
    }
    (commands, warnings(&config))
}

/// One line for each place that has a warning, with the line number of the first equal one.
fn warnings(config: &Config) -> String {
    let mut lines = String::new();
    for warning in &config.warnings {
        let line = format!("{}: {}\n", warning.span.line_column().0, warning.message);
        lines += &line.repeat(warning.repetitions + 1);
    }
    lines
}

fn tracking(before: &str, after: &str) -> String {
    format!("{before}{INSTANCE}track_script {{\nalive\n}}\n}}\n{after}")
}

fn write_script(text: &str, mode: u32) -> (TempDir, String) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("alive.sh");
    fs::write(&path, text).unwrap();
    fs::set_permissions(&path, PermissionsExt::from_mode(mode)).unwrap();
    (dir, path.display().to_string())
}

#[test]
fn shell_operators_are_arguments_with_a_warning() {
    for operator in [">", "|", "&&", "2>&1"] {
        let (commands, warnings) = load_uses("", &format!("\"/bin/true {operator} /dev/null\""));
        assert_eq!(
            commands.iter().map(|c| &c.argv).collect::<Vec<_>>(),
            [&["/bin/true", operator, "/dev/null"]; 5]
        );
        assert_eq!(
            warnings
                .matches(&format!("`{operator}` is passed as an argument"))
                .count(),
            5,
            "{warnings}"
        );
    }
    for quiet in [
        r#""/bin/sh -c 'true | true > /dev/null'""#,
        r#""/bin/echo http://x/?a&b '>'""#,
    ] {
        assert_eq!(load_uses("script_user root", quiet).1, "");
    }
}

#[test]
fn script_that_cannot_be_run_is_ignored_with_a_warning() {
    let (_dir, not_executable) = write_script("#!/bin/sh\nexit 1\n", 0o644);
    let (_dir, private) = write_script("#!/bin/sh\nexit 1\n", 0o700);
    for (settings, command, cause) in [
        ("", "/etc/keepalived/absent.sh", "No such file"),
        ("", "./alive.sh", "No such file"),
        ("", "no-such-program", "not found in PATH"),
        ("", "/etc", "Permission denied"),
        ("", &not_executable, "Permission denied"),
        ("script_user daemon", &private, "Permission denied"),
        (
            "script_user no-such-user",
            "/bin/false",
            "unknown user no-such-user",
        ),
        (
            "script_user nobody no-such-group",
            "/bin/false",
            "unknown group ⟦no-such-group⟧",
        ),
        ("", "\"/bin/false 'unclosed\"", "has no complete command"),
    ] {
        let (commands, warnings) = load_uses(settings, command);
        assert_eq!(commands, [], "{command}");
        assert_eq!(
            warnings
                .lines()
                .filter(|line| line.contains(cause) && line.contains("ignored"))
                .count(),
            5,
            "{warnings}"
        );
    }
}

#[test]
fn relative_path_starts_at_the_root_directory() {
    assert_eq!(load_uses("", "bin/true").0[0].argv, ["/bin/true"]);
}

#[test]
fn script_with_missing_interpreter_counts_as_successful() {
    let (_dir, path) = write_script("#!/bin/sh\r\nexit 1\r\n", 0o755);
    let (commands, warnings) = load_uses("", &path);
    assert_eq!(
        commands
            .iter()
            .map(|command| &command.argv)
            .collect::<Vec<_>>(),
        [&["/bin/true"]; 5]
    );
    assert!(
        warnings.contains(r#"its interpreter "/bin/sh\r" does not exist"#),
        "{warnings}"
    );
}

#[test]
fn script_without_interpreter_line_is_kept_with_a_warning() {
    let (_dir, path) = write_script("exit 1\n", 0o755);
    let (commands, warnings) = load_uses("", &path);
    assert_eq!(
        (commands.len(), warnings.matches("has no `#!` line").count()),
        (5, 5),
        "{warnings}"
    );
}

#[test]
#[ignore = "needs root"]
fn insecure_script_runs_only_without_script_security_as_root() {
    let (_dir, path) = write_script("#!/bin/sh\n", 0o777);
    let (commands, warnings) = load_uses("script_user root", &path);
    assert_eq!(
        (
            commands.len(),
            warnings.matches("although other users can change").count()
        ),
        (5, 5),
        "{warnings}"
    );

    let (commands, warnings) = load_uses("script_user root\nenable_script_security", &path);
    assert_eq!(
        (
            commands.len(),
            warnings.matches("can be changed by other users").count()
        ),
        (0, 5),
        "{warnings}"
    );

    let conf = ALL_USES.replace("COMMAND", &path);
    let (text, _) = in_temp_dir(&[("k.conf", &conf)], |dir| {
        convert(&dir.join("k.conf"), ConvertOptions::default()).unwrap()
    });
    assert!(
        text.contains("cluster.toml refuses to run this script as root"),
        "{text}"
    );
}

#[test]
fn script_security_never_falls_back_to_root() {
    let (commands, warnings) = load_uses("enable_script_security", "/bin/false");
    if Disk.user_exists("keepalived_script") {
        assert_eq!(
            commands
                .iter()
                .map(|c| c.user.as_deref())
                .collect::<Vec<_>>(),
            [Some("keepalived_script"); 5]
        );
    } else {
        assert_eq!(
            (
                commands.len(),
                warnings.matches("unknown user keepalived_script").count()
            ),
            (0, 5),
            "{warnings}"
        );
    }
    let (commands, _) = load_uses("enable_script_security\nscript_user root", "/bin/false");
    assert_eq!(
        commands
            .iter()
            .map(|command| command.user.as_deref())
            .collect::<Vec<_>>(),
        [Some("root"); 5]
    );
}

#[test]
fn script_user_applies_only_to_later_scripts() {
    let script = |name| format!("vrrp_script {name} {{\nscript /bin/true\n}}\n");
    let config = load_conf(&tracking(
        &format!(
            "{}global_defs {{\nscript_user nobody\n}}\n{}",
            script("alive"),
            script("b")
        ),
        "",
    ));
    assert_ne!(
        config.scripts["alive"].command.user.as_deref(),
        Some("nobody")
    );
    assert_eq!(config.scripts["b"].command.user.as_deref(), Some("nobody"));
}

#[test]
fn missing_empty_and_late_definitions_are_not_tracked() {
    let late = "vrrp_script alive {\nscript /bin/false\nuser root\n}\n";
    for (text, expected) in [
        (tracking("", ""), "8: `vrrp_script alive` is not defined"),
        (
            tracking("vrrp_script alive {\ninterval 2\n}\n", ""),
            "1: `vrrp_script` has no `script` and is ignored",
        ),
        (
            tracking("", late),
            "8: `alive` is defined after its use and is not tracked",
        ),
    ] {
        let config = load_conf(&text);
        assert_eq!(
            (&config.instances["VI_1"].track[..], config.warnings.len()),
            (&[][..], 1),
            "{text}"
        );
        assert!(
            warnings(&config).starts_with(expected),
            "{}",
            warnings(&config)
        );
    }
    assert_eq!(
        load_conf(&tracking(late, "")).instances["VI_1"].track.len(),
        1
    );
}

#[test]
fn missing_script_is_a_finding_unless_it_is_for_tracking() {
    let config = load_conf(&ALL_USES.replace("COMMAND", "/etc/keepalived/absent.sh"));

    let findings = config
        .warnings
        .iter()
        .filter(|it| it.code() == Code::IgnoredScript);
    let places: usize = findings.map(|it| it.repetitions() + 1).sum();
    assert_eq!(places, 4, "{}", warnings(&config));
}

#[test]
fn conversion_keeps_a_missing_script_only_on_request() {
    let conf = ALL_USES.replace("COMMAND", "/etc/keepalived/absent.sh");
    let convert = |keeps_scripts| {
        let options = ConvertOptions {
            keeps_scripts,
            ..ConvertOptions::default()
        };
        let (text, _) = in_temp_dir(&[("k.conf", &conf)], |dir| {
            convert(&dir.join("k.conf"), options).unwrap()
        });
        text
    };

    let text = convert(false);
    assert!(!text.contains("command = "), "{text}");
    assert_eq!(text.matches("--keep-scripts").count(), 2, "{text}");
    assert!(text.contains("--keep-scripts (in 4 places)"), "{text}");

    let text = convert(true);
    assert_eq!(
        text.matches(r#"command = ["/etc/keepalived/absent.sh"]"#)
            .count(),
        5,
        "{text}"
    );
    let is_warning = |line: &str| {
        line.contains("keepalived ignores this script here, but in cluster.toml it fails")
            && line.ends_with("(in 5 places)")
    };
    assert!(text.lines().any(is_warning), "{text}");
    assert!(text.contains("run one after another"), "{text}");
}
