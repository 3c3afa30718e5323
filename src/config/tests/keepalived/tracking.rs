//! Scripts and interfaces that are tracked, and what follows for the priority.

use super::*;

const SCRIPT: &str = "vrrp_script chk {
    script \"/usr/bin/test -e '/run/a b'\"
    interval 2
    weight -20
    fall 3
}
";

fn tracking(script: &str, instance: &str) -> String {
    let vip = "interface eth0\nvirtual_router_id 51\nvirtual_ipaddress { 10.0.0.100 }";
    format!("{script}vrrp_instance VI_1 {{\n{vip}\n{instance}\n}}\n")
}

#[test]
fn scripts_and_interfaces_are_tracked_as_keepalived_does() {
    use crate::config::{TrackScript, Track, TrackTarget};
    let text = tracking(
        &format!("global_defs {{\n enable_script_security\n script_user nobody\n}}\n{SCRIPT}"),
        "track_script {\nchk\n}\ntrack_interface {\neth0 weight 5\neth1\neth2 weight 30 reverse\n}",
    );
    let node = NODE.replace("cluster = \"cluster.toml\"", "keepalived_config = \"k.conf\"");
    let config = load_files(&[("hamesh.toml", &node), ("k.conf", &text)]);
    let script = TrackScript {
        command: ["/usr/bin/test", "-e", "/run/a b"].map(str::to_owned).to_vec(),
        user: Some("nobody".to_owned()),
        interval: Duration::from_secs(2),
        timeout: Duration::from_secs(2),
        rise: 1,
        fall: 3,
        init_fail: false,
    };
    assert_eq!(config.scripts, BTreeMap::from([("chk".to_owned(), script)]));
    let track = |what, weight, reverse| Track { target: what, weight, reverse };
    let expected = [
        track(TrackTarget::Script("chk".to_owned()), -20, false),
        track(TrackTarget::Interface("eth1".to_owned()), 0, false),
        track(TrackTarget::Interface("eth2".to_owned()), 30, true),
    ];
    assert_eq!(config.instances["VI_1"].track, expected);
}

#[test]
fn what_is_wrong_with_tracking() {
    let cases = [
        (SCRIPT, "track_script {\nchek\n}", "there is no `vrrp_script chek` / did you mean `chk`?"),
        (SCRIPT, "track_script {\nchk weight 300\n}", "`weight` must be between -253 and 253"),
        (SCRIPT, "track_script {\nchk wieght 3\n}", "unknown keyword `wieght` / did you mean `weight`?"),
        ("vrrp_script x {\n}\n", "", "`vrrp_script x` needs `script`"),
        ("vrrp_script x {\nscript \"a | b\"\n}\n", "", "`|` needs a shell, and scripts are run without one"),
        ("vrrp_script x {\nscript \"/x\"\ninterval 0.001\n}\n", "", "`interval` is below 10 ms"),
    ];
    for (script, instance, fault) in cases {
        let found = diagnostics(&[("k.conf", &tracking(script, instance))]);
        assert!(found.contains(fault), "{instance} with {script}: {found}");
    }
    let found = diagnostics(&[("k.conf", &tracking("vrrp_script x {\nscript \"a | b\"\n}\n", "track_script {\nx\n}"))]);
    assert!(!found.contains("there is no"), "one that is wrong is there: {found}");
}

#[test]
fn what_stands_below_its_instance_counts_and_that_is_said() {
    let instance = format!("{INSTANCE}track_script {{\ns\n}}\n}}\n");
    let script = "vrrp_script s {\nscript \"/bin/sh -c \\\"echo \\\\\\\"a b\\\\\\\"\\\"\"\nuser root\n}\n";
    let warned = |text: &str| {
        let config = read(text);
        assert_eq!(config.instances["VI_1"].track.len(), 1);
        assert_eq!(config.scripts["s"].command, ["/bin/sh", "-c", "echo \"a b\""], "unescaped twice, as by keepalived");
        config.warnings.iter().any(|warning| warning.message.starts_with("`s` counts here. keepalived went without it"))
    };
    assert!(warned(&format!("{instance}{script}")));
    assert!(!warned(&format!("{script}{instance}")));
}

#[test]
fn a_weight_of_its_own_keeps_the_direction_of_the_script() {
    let script = "vrrp_script s {\nscript /bin/true\nuser root\nweight 20 reverse\n}\n";
    for (line, weight, reverse) in
        [("s", 20, true), ("s weight 30", 30, true), ("s weight 30 noreverse", 30, false), ("s weight 0", 0, true)]
    {
        let config = read(&format!("{script}{INSTANCE}track_script {{\n{line}\n}}\n}}\n"));
        let [track] = &config.instances["VI_1"].track[..] else { panic!("{line}") };
        assert_eq!((track.weight, track.reverse), (weight, reverse), "{line}");
    }
}

#[test]
fn an_owner_tracks_what_means_fault_and_nothing_else() {
    let files = "track_file f {\nfile /f\n}\ntrack_file g {\nfile /g\nweight 2\n}\n";
    let lists = "priority 255\ntrack_interface {\neth1\neth2 weight 5\n}\ntrack_file {\nf\ng\n}\n";
    let config = read(&format!("{files}{INSTANCE}{lists}}}\n"));
    let shown: Vec<_> =
        config.instances["VI_1"].track.iter().map(|track| format!("{:?} {}", track.target, track.weight)).collect();
    assert_eq!(shown, ["Interface(\"eth1\") 0", "File(\"/f\") 0"]);
    assert!(config.warnings.iter().any(|said| said.message.starts_with("what is tracked changes no priority of 255")));
}
