//! Tracked scripts, files, processes and interfaces, in both formats.

use super::*;

const SCRIPT: &str = "[track_script.check]\ncommand = [\"/bin/true\", \"a b\"]\n";

fn check_track(script: &str, track: &str) -> String {
    diagnostics(&[("cluster.toml", &format!("{WEB}track = [{track}]\n{script}"))])
}

#[test]
fn track_entries_are_parsed() {
    let list = r#"{ script = "check", weight = -20 }, { interface = "eth1" }, { file = "busy", reverse = true }"#;
    let text = format!(
        "{WEB}track = [{list}]\n{SCRIPT}timeout = \"500ms\"\nrise = 2\nfall = 3\nuser = \"nobody\"\n"
    );
    let (config, dir) = in_temp_dir(&[("hamesh.toml", NODE), ("cluster.toml", &text)], |dir| {
        load(&dir.join("hamesh.toml"))
    });
    let config = config.unwrap();
    let script = TrackScript {
        command: ScriptCommand {
            user: Some("nobody".to_owned()),
            ..ScriptCommand::new(["/bin/true", "a b"])
        },
        interval: Duration::from_secs(1),
        timeout: Duration::from_millis(500),
        rise: 2,
        fall: 3,
        init_fail: false,
    };
    assert_eq!(
        config.scripts,
        BTreeMap::from([("check".to_owned(), script)])
    );
    let track = |target, weight, reverse| Track {
        target,
        weight,
        reverse,
        is_role: false,
    };
    assert_eq!(
        config.instances["web"].track,
        [
            track(TrackTarget::Script("check".to_owned()), -20, false),
            track(TrackTarget::Interface("eth1".to_owned()), 0, false),
            track(TrackTarget::File(PathBuf::from(dir).join("busy")), 1, true),
        ]
    );
}

#[test]
fn invalid_track_entries_are_rejected() {
    let cases = [
        (
            SCRIPT,
            "{ script = \"chek\" }",
            "there is no section [track_script.chek] / did you mean `check`?",
        ),
        (
            SCRIPT,
            "{ script = \"check\", weight = 254 }",
            "`vip.web.track[0].weight` must be between -253 and 253",
        ),
        (
            SCRIPT,
            "{ interface = \"a\" }, { interface = \"a\" }",
            "duplicate entry in `track`",
        ),
        (
            SCRIPT,
            "{ weight = 5 }",
            "a `track` entry needs exactly one of",
        ),
        (
            SCRIPT,
            "{ script = \"check\", file = \"x\" }",
            "a `track` entry needs exactly one of",
        ),
        (
            SCRIPT,
            "{ script = \"check\", rise = 2 }",
            "unknown key `vip.web.track[0].rise`",
        ),
        (
            "",
            "{ check = { tcp = {} } }",
            "`vip.web.track[0].check` needs `port`",
        ),
        (
            "",
            "{ check = { ping = {} } }",
            "`vip.web.track[0].check` needs `address`",
        ),
        (
            "",
            "{ check = { process = { name = \"x\" } } }",
            "this check needs a network protocol",
        ),
        (
            "",
            "{ check = { tcp = {}, port = 1, slow = \"1s\" } }",
            "`slow` applies only to the checks of real servers",
        ),
        (
            "",
            "{ check = { tcp = {}, port = 1 }, interface = \"a\" }",
            "a `track` entry needs exactly one of",
        ),
        ("[track_script.x]\n", "", "`track_script.x` needs `command`"),
        (
            "[track_script.x]\ncommand = \"killall -0 haproxy\"\n",
            "",
            "`command` must be a list of words",
        ),
        (
            "[track_script.x]\ncommand = [\"./pgrep\"]\n",
            "",
            "a command must start with an absolute path",
        ),
        (
            "[track_script.x]\ncommand = [\"/x\"]\ninterval = \"1ms\"\n",
            "",
            "`interval` must be at least 10ms",
        ),
        (
            "[track_script.x]\ncommand = [\"/x\"]\nfall = 0\n",
            "",
            "`track_script.x.fall` must be between 1 and 4294967295",
        ),
    ];
    for (script, track, expected) in cases {
        let output = check_track(script, track);
        assert!(output.contains(expected), "{track} with {script}: {output}");
    }
    assert_eq!(check_track(SCRIPT, "{ script = \"check\" }"), "");
}

#[test]
fn process_and_file_tracking_are_parsed() {
    let second = Duration::from_secs(1);
    let process = |words: &[&str], arguments, min_count, max_count, delays| {
        let command = words.iter().map(|word| (*word).to_owned()).collect();
        TrackTarget::Process(TrackProcess {
            command,
            arguments,
            min_count,
            max_count,
            delays,
        })
    };
    let list = "{ process = \"haproxy\", weight = -20 }, { process = [\"nginx\", \"-g\"], min_count = 2, max_count = 3, up_delay = \"1s\" }, \
                { process = [\"x\", \"y\"], arguments = \"partial\", max_count = 0 }";
    let config = load_cluster(&format!("{WEB}track = [{list}]\n"));
    let targets: Vec<_> = config.instances["web"]
        .track
        .iter()
        .map(|track| track.target.clone())
        .collect();
    let up = UpDownDelays {
        down: Duration::ZERO,
        up: second,
    };
    let expected = [
        process(
            &["haproxy"],
            ArgumentMatch::Any,
            1,
            None,
            UpDownDelays::default(),
        ),
        process(&["nginx", "-g"], ArgumentMatch::Exact, 2, Some(3), up),
        process(
            &["x", "y"],
            ArgumentMatch::Partial,
            0,
            Some(0),
            UpDownDelays::default(),
        ),
    ];
    assert_eq!(targets, expected);
    let output = check_track(
        "",
        "{ process = [], weight = 1 }, { process = \"x\", min_count = 3, max_count = 2 }",
    );
    assert!(
        output.contains("`process` needs a process name")
            && output.contains("`max_count` is less than `min_count`"),
        "{output}"
    );

    let instance = "vrrp_instance v {\ninterface eth0\nvirtual_router_id 1\nvirtual_ipaddress {\n10.0.0.1/24\n}\ntrack_process {\np\n}\n}\n";
    let parse_process = |lines: &str| {
        let text = format!("vrrp_track_process p {{\n{lines}\n}}\n{instance}");
        let config = load_conf(&text);
        let [
            Track {
                target,
                weight,
                reverse,
                is_role: false,
            },
        ] = &config.instances["v"].track[..]
        else {
            panic!("{text}")
        };
        (target.clone(), *weight, *reverse)
    };
    let any = process(
        &["haproxy"],
        ArgumentMatch::Any,
        1,
        None,
        UpDownDelays::default(),
    );
    assert_eq!(parse_process("process haproxy"), (any, 0, false));
    let both = UpDownDelays {
        down: second * 2,
        up: second / 2,
    };
    let all = process(
        &["a b", "-c", "d"],
        ArgumentMatch::Initial,
        2,
        Some(4),
        both,
    );
    let lines = "process \"a b\" -c d\nparam_match initial\nquorum 2\nquorum_max 4\nweight -9 reverse\nfork_delay 0.5\nterminate_delay 2";
    assert_eq!(parse_process(lines), (all, -9, true));
    assert_eq!(
        parse_process("process x\nparam_match\nweight 254"),
        (
            process(
                &["x"],
                ArgumentMatch::Exact,
                1,
                None,
                UpDownDelays::default()
            ),
            253,
            false
        )
    );
    let none = process(
        &["x"],
        ArgumentMatch::Any,
        0,
        Some(0),
        UpDownDelays {
            down: second,
            up: second,
        },
    );
    assert_eq!(
        parse_process("process x\nfull_command\nquorum_max 0\ndelay 1"),
        (none, 0, false)
    );
    for (lines, expected) in [
        ("quorum 1", "`vrrp_track_process p` needs `process`"),
        (
            "process x\nparam_match all",
            "expected `param_match [initial|partial]`",
        ),
        (
            "process x\ndelay soon",
            "`delay` must be a number of seconds",
        ),
        (
            "process x\nquorums 1",
            "unknown keyword `quorums`; the line is ignored / did you mean `quorum`?",
        ),
    ] {
        let output = diagnostics(&[(
            "k.conf",
            &format!("vrrp_track_process p {{\n{lines}\n}}\n{instance}"),
        )]);
        assert!(output.contains(expected), "{lines}: {output}");
    }
    let file = instance.replace("track_process {\np\n}", "track_file {\nf\n}");
    // Boundary weights: with `0 reverse` the value 0 causes FAULT, and with -254 the value 1 does.
    for (setting, weight, reverse) in [("0 reverse", 0, true), ("-254", -254, false)] {
        let text = format!("track_file f {{\nfile /run/x\nweight {setting}\n}}\n{file}");
        let config = load_conf(&text);
        let expected = Track {
            target: TrackTarget::File("/run/x".into()),
            weight,
            reverse,
            is_role: false,
        };
        assert_eq!(config.instances["v"].track, [expected]);
    }
    let output = diagnostics(&[(
        "k.conf",
        &format!("vrrp_track_process q {{\nprocess x\n}}\n{instance}"),
    )]);
    assert!(
        output.contains(
            "`vrrp_track_process p` is not defined; the line is ignored / did you mean `q`?"
        ),
        "{output}"
    );
}

#[test]
fn interface_delays_are_parsed_and_bounded() {
    let text = format!(
        "{WEB}[interface.eth0]\ndown_delay = \"500ms\"\n[interface.eth1]\ndown_delay = \"0s\"\nup_delay = \"3s\"\n"
    );
    let config = load_cluster(&text);
    let half = Duration::from_millis(500);
    assert_eq!(
        config.interface_delays["eth0"],
        UpDownDelays {
            down: half,
            up: half
        }
    );
    assert_eq!(
        config.interface_delays["eth1"],
        UpDownDelays {
            down: Duration::ZERO,
            up: Duration::from_secs(3)
        }
    );
    let text = format!("{WEB}virtual_mac = true\n[interface.eth0]\ndown_delay = \"500ms\"\n");
    let all = load_cluster(&text).link_delays();
    let device = UpDownDelays {
        down: half,
        up: Duration::ZERO,
    };
    assert_eq!(
        (all.len(), all["vrrp.51"]),
        (2, device),
        "the macvlan inherits the down delay"
    );
    let output = diagnostics(&[(
        "cluster.toml",
        &format!("{WEB}[interface.eth0]\ndown_delay = \"256s\"\n"),
    )]);
    assert!(
        output.contains("`down_delay` is longer than 255s"),
        "{output}"
    );
    for (line, expected) in [
        (
            "eth0 256",
            "k.conf:2:6: warning: an interface delay must be between 0 and 255 seconds",
        ),
        ("eth0 1 2 3", "k.conf:2:10: warning: unexpected `3`"),
        (
            "eth0",
            "k.conf:2:1: warning: expected `INTERFACE DOWN_DELAY [UP_DELAY]`",
        ),
    ] {
        let output = diagnostics(&[(
            "k.conf",
            &format!("interface_up_down_delays {{\n{line}\n}}\n"),
        )]);
        assert!(output.contains(expected), "{line}: {output}");
    }
}

#[test]
fn one_mistake_in_a_tracker_gives_one_error() {
    for (entry, section, expected) in [
        ("script = 'killall -0 haproxy'", "", "takes a name"),
        ("script = ['killall', 'haproxy']", "", "a string"),
        (
            "script = 'a'",
            "[track_script.a]\ncommand = 'killall haproxy'",
            "a list",
        ),
        ("bfd = 'a'", "[bfd.a]\nneighbour = 'router'", "an address"),
    ] {
        let text = format!("{WEB}track = [{{ {entry} }}]\n{section}");
        let errors = ClusterConfig::from_toml(&text).err().unwrap();
        assert_eq!(errors.iter().count(), 1, "{errors}");
        assert!(errors.to_string().contains(expected), "{errors}");
    }
}
