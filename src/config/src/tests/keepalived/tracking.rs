//! Tracked scripts, interfaces and files, and their weights.

use super::*;

const SCRIPT: &str = "vrrp_script chk {
    script \"/usr/bin/test -e '/run/a b'\"
    interval 2
    weight -20
    fall 3
}
";

fn config_text(script: &str, instance: &str) -> String {
    let vip = "interface eth0\nvirtual_router_id 51\nvirtual_ipaddress { 10.0.0.100 }";
    format!("{script}vrrp_instance VI_1 {{\n{vip}\n{instance}\n}}\n")
}

#[test]
fn tracked_scripts_and_interfaces_have_keepalived_defaults() {
    let text = config_text(
        &format!("global_defs {{\n enable_script_security\n script_user nobody\n}}\n{SCRIPT}"),
        "track_script {\nchk\n}\ntrack_interface {\neth0 weight 5\neth1\neth2 weight 30 reverse\n}",
    );
    let config = load_conf(&text);
    let script = TrackScript {
        command: ScriptCommand {
            input: String::new(),
            argv: ["/usr/bin/test", "-e", "/run/a b"]
                .map(str::to_owned)
                .to_vec(),
            user: Some("nobody".to_owned()),
            rules: ScriptRules::Keepalived {
                script_security: true,
            },
        },
        interval: Duration::from_secs(2),
        timeout: Duration::from_secs(2),
        rise: 1,
        fall: 3,
        init_fail: false,
    };
    assert_eq!(config.scripts, BTreeMap::from([("chk".to_owned(), script)]));
    let track = |target, weight, reverse| Track {
        target,
        weight,
        reverse,
        is_role: false,
    };
    let expected = [
        track(TrackTarget::Script("chk".to_owned()), -20, false),
        track(TrackTarget::Interface("eth1".to_owned()), 0, false),
        track(TrackTarget::Interface("eth2".to_owned()), 30, true),
    ];
    assert_eq!(config.instances["VI_1"].track, expected);
}

#[test]
fn invalid_tracking_is_reported() {
    let cases = [
        (
            SCRIPT,
            "track_script {\nchek\n}",
            "`vrrp_script chek` is not defined; the line is ignored / did you mean `chk`?",
        ),
        (
            SCRIPT,
            "track_script {\nchk weight 300\n}",
            "`weight` must be between -254 and 254",
        ),
        (
            SCRIPT,
            "track_script {\nchk wieght 3\n}",
            "unknown keyword `wieght`; the line is ignored / did you mean `weight`?",
        ),
        (
            "vrrp_script x {\nscript \"/x\"\ninterval 0.001\n}\n",
            "",
            "`interval` must be at least 10ms",
        ),
    ];
    for (script, instance, expected) in cases {
        let report = diagnostics(&[("k.conf", &config_text(script, instance))]);
        assert!(
            report.contains(expected),
            "{instance} with {script}: {report}"
        );
    }
}

#[test]
fn command_is_unescaped_twice() {
    let config = load_conf(&config_text(
        r#"vrrp_script s { script "/bin/sh -c \"echo \\\"a b\\\"\"" }
"#,
        "",
    ));
    assert_eq!(
        config.scripts["s"].command.argv,
        ["/bin/sh", "-c", "echo \"a b\""]
    );
}

#[test]
fn overriding_a_weight_keeps_reverse() {
    let script = "vrrp_script s {\nscript /bin/true\nuser root\nweight 20 reverse\n}\n";
    for (line, weight, reverse) in [
        ("s", 20, true),
        ("s weight 30", 30, true),
        ("s weight 30 noreverse", 30, false),
        ("s weight 0", 0, true),
    ] {
        let config = load_conf(&format!(
            "{script}{INSTANCE}track_script {{\n{line}\n}}\n}}\n"
        ));
        let [track] = &config.instances["VI_1"].track[..] else {
            panic!("{line}")
        };
        assert_eq!((track.weight, track.reverse), (weight, reverse), "{line}");
    }
}

#[test]
fn address_owner_keeps_only_unweighted_tracks() {
    let files = "track_file f {\nfile /f\n}\ntrack_file g {\nfile /g\nweight 2\n}\n";
    let lists = "priority 255\ntrack_interface {\neth1\neth2 weight 5\n}\ntrack_file {\nf\ng\n}\n";
    let config = load_conf(&format!("{files}{INSTANCE}{lists}}}\n"));
    let tracks: Vec<_> = config.instances["VI_1"]
        .track
        .iter()
        .map(|track| format!("{:?} {}", track.target, track.weight))
        .collect();
    assert_eq!(tracks, ["Interface(\"eth1\") 0", "File(\"/f\") 0"]);
    assert!(config.warnings.iter().any(|warning| {
        warning
            .message
            .starts_with("tracking weights have no effect with priority 255")
    }));
}
