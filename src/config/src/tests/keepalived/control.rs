//! Scripts that stop, start or test for keepalived, and the advised replacements.

use super::*;
use proptest::prelude::*;

const STOP: &str = "echo 1 > /run/vrrp-fault";
const FAULT_FILE: &str = "track_file vrrp_fault {\nfile /run/vrrp-fault\nweight 0\n}\n";

/// Returns the warnings that block a migration.
fn findings(conf: &str, scripts: Files<'_>) -> Vec<Diagnostic> {
    let files = [("/hamesh.toml", NODE), ("/k.conf", conf)]
        .into_iter()
        .chain(scripts.iter().copied());
    let config = load_with_script_scan(files.collect::<MemoryFiles>(), Path::new("/hamesh.toml"))
        .unwrap_or_else(|e| panic!("{e}"));
    config
        .warnings
        .into_iter()
        .filter(Diagnostic::blocks_migration)
        .collect()
}

#[test]
fn ordinary_load_does_not_scan_scripts() {
    let conf = tracking("/etc/check");
    let script = ("/etc/check", "pkill keepalived");
    let found = findings(&conf, &[script]);
    assert_eq!(found.len(), 1);
    assert!(found[0].summary().ends_with("see `hamesh config check`"));

    let files =
        MemoryFiles::from_iter([("/hamesh.toml", NODE), ("/k.conf", conf.as_str()), script]);
    let config = load_from(files, Path::new("/hamesh.toml")).unwrap();
    assert!(!config.warnings.iter().any(Diagnostic::blocks_migration));
}

fn tracking(command: &str) -> String {
    format!(
        "vrrp_script alive {{\nscript {command}\nweight -20\n}}\n{INSTANCE}track_script {{\nalive\n}}\n}}\n"
    )
}

fn scan(script: &str) -> Vec<Diagnostic> {
    findings(&tracking("/etc/check"), &[("/etc/check", script)])
}

/// The line that replaces the reported one, if the advice has one.
fn replacement(warning: &Diagnostic) -> Option<&str> {
    warning
        .help
        .as_ref()?
        .strip_prefix("replace the line with:\n    ")?
        .lines()
        .next()
}

/// The second word of each message of the form "the script stops ...".
fn verbs(warnings: &[Diagnostic]) -> Vec<&str> {
    warnings
        .iter()
        .map(|warning| warning.message.split(' ').nth(2).unwrap())
        .collect()
}

#[test]
fn relative_script_in_a_command_line_is_resolved_from_the_root() {
    let conf = tracking("\"/bin/sh etc/check\"");
    let scripts = [
        ("/etc/check", "systemctl stop keepalived"),
        ("etc/check", "systemctl start keepalived"),
    ];
    assert_eq!(verbs(&findings(&conf, &scripts)), ["stops"]);
}

#[test]
fn indirect_stops_are_found() {
    for line in [
        "read pid < /run/keepalived.pid; kill $pid",
        "pgrep keepalived | while read -r pid; do kill $pid; done",
        "trap 'killall keepalived' ERR",
        "systemd-run --no-block systemctl stop keepalived",
    ] {
        assert!(
            verbs(&scan(&format!("#!/bin/sh\n{line}\n"))).contains(&"stops"),
            "{line}"
        );
    }
}

#[test]
fn common_ways_to_stop_keepalived_are_replaced() {
    for line in [
        "systemctl stop keepalived",
        "/usr/bin/systemctl --no-block stop keepalived.service > /dev/null 2>&1",
        "systemctl kill -s KILL keepalived",
        "systemctl disable --now keepalived",
        "service keepalived stop",
        "/etc/init.d/keepalived stop &>/dev/null",
        "/etc/rc.d/init.d/keepalived stop",
        "rc-service keepalived stop",
        "killall keepalived",
        "killall -9 'keepalived'",
        "pkill -TERM -x keepalived",
        "pkill -u root -f /usr/sbin/keepalived",
        "pkill keep",
        "systemctl stop 'keepalived*'",
        "pkill -F /run/keepalived.pid",
        "kill $(cat /run/keepalived.pid)",
        "kill -15 \"$(< /var/run/keepalived.pid)\"",
        "kill -s TERM `pidof keepalived`",
        "kill -9 $(ps aux | grep [k]eepalived | awk '{print $2}')",
        "cat /run/keepalived.pid | xargs kill",
        "pgrep keepalived | xargs -r kill -9",
        "ps -ef | grep keepalived | grep -v grep | awk '{print $2}' | xargs kill",
        "ps ax | awk '/keepalived/ {print $1}' |\n  xargs kill",
        "start-stop-daemon --stop --pidfile /run/keepalived.pid",
        "supervisorctl stop keepalived",
        "docker stop k8s-keepalived",
        "systemctl \\\n  stop keepalived",
        "$CTL stop ${NAME}",
        "$COMMAND",
        "killall \"${OTHER:-keepalived}\"",
    ] {
        let variables =
            "NAME=keepalived CTL=$(which systemctl); export COMMAND=\"service $NAME stop\"";
        let found = scan(&format!(
            "#!/bin/sh\n{variables}\nif ! pidof nginx; then\n    {line}\nfi\n"
        ));
        assert_eq!(verbs(&found), ["stops"], "{line}");
        assert_eq!(replacement(&found[0]), Some(STOP), "{line}");
        assert_eq!(
            (
                found[0].span.file.path.to_str(),
                found[0].span.line_column().0
            ),
            (Some("/etc/check"), 4),
            "{line}"
        );
    }
}

#[test]
fn replacement_keeps_the_rest_of_the_line() {
    for (line, expected) in [
        (
            "pidof nginx || killall keepalived; exit 0",
            "pidof nginx || STOP; exit 0",
        ),
        (
            "if false; then pkill keepalived; fi # down",
            "if false; then STOP; fi # down",
        ),
        (
            "case $1 in a|keepalived) service keepalived stop;; esac",
            "case $1 in a|keepalived) STOP;; esac",
        ),
        ("fail() { systemctl stop keepalived; }", "fail() { STOP; }"),
        (
            "sudo -n systemctl stop keepalived",
            "sudo -n /bin/sh -c 'STOP'",
        ),
        (
            "bash -c \"true && killall keepalived\"",
            "bash -c \"true && STOP\"",
        ),
        ("out=$(service keepalived stop 2>&1)", "out=$(STOP)"),
        ("killall -0 keepalived || exit 1", "true || exit 1"),
        (
            "if systemctl is-active --quiet keepalived; then :; fi",
            "if true; then :; fi",
        ),
        ("ps ax | grep keepalived | grep -v grep >/dev/null", "true"),
        (
            "pidof keepalived || service keepalived start",
            "test x$(cat /run/vrrp-fault 2>/dev/null) != x1 || echo 0 > /run/vrrp-fault",
        ),
        (
            "kill -HUP $(cat /run/keepalived.pid)",
            "systemctl try-reload-or-restart keepalived hamesh",
        ),
        (
            "systemctl restart keepalived",
            "(STOP; (sleep 5; echo 0 > /run/vrrp-fault) &)",
        ),
    ] {
        let expected = expected.replace("STOP", STOP);
        assert_eq!(
            replacement(&scan(line)[0]),
            Some(expected.as_str()),
            "{line}"
        );
        let syntax_check = std::process::Command::new("/bin/sh")
            .args(["-n", "-c", &expected])
            .status();
        assert!(syntax_check.unwrap().success(), "{expected}");
        let conf = format!(
            "{FAULT_FILE}{}",
            tracking("/etc/check")
                .replace("track_script", "track_file {\nvrrp_fault\n}\ntrack_script")
        );
        assert_eq!(
            findings(&conf, &[("/etc/check", &expected)]),
            [],
            "the advice must end the refusal"
        );
    }
}

#[test]
fn command_with_further_meaning_is_reported_without_a_whole_line() {
    for (script, expected) in [
        ("systemctl stop nginx keepalived", &["stops"][..]),
        ("for s in nginx keepalived; do killall $s; done", &["stops"]),
        (
            "stop_service() { systemctl stop $1; }\nstop_service nginx\nstop_service keepalived",
            &["stops"],
        ),
        (
            "function run { \"$@\"; }\nrun systemctl restart keepalived",
            &["restarts"],
        ),
        ("service keepalived $1", &["controls"]),
        ("/etc/init.d/keepalived \"$action\"", &["controls"]),
        ("ssh -p 22 peer 'systemctl stop keepalived'", &["stops"]),
        (
            "[ $(ps -C keepalived --no-header | wc -l) -eq 0 ]",
            &["tests"],
        ),
        ("[ -z \"$(pidof keepalived)\" ]", &["tests"]),
        ("[ ! -f /run/keepalived.pid ]", &["tests"]),
        ("kill -USR1 $(cat /run/keepalived.pid)", &["requests"]),
    ] {
        let found = scan(script);
        assert_eq!(
            (verbs(&found), replacement(&found[0])),
            (expected.to_vec(), None),
            "{script}"
        );
    }
    let found = scan("F=/run/keepalived.pid\nPID=`cat $F`\nkill -9 $PID");
    assert_eq!(
        (verbs(&found), replacement(&found[1])),
        (vec!["tests", "stops"], Some(STOP))
    );
}

#[test]
fn mentions_of_keepalived_are_not_reported() {
    for script in [
        "# systemctl stop keepalived\ntrue # ; killall keepalived",
        "echo \"nginx is down; systemctl stop keepalived\" >> /var/log/keepalived.log",
        "sudo logger -t keepalived killall keepalived",
        "cat <<-'EOF' | mail root\n\tsystemctl stop keepalived\n\tEOF",
        "systemctl stop nginx; killall -0 haproxy; kill $(cat /run/nginx.pid)",
        "systemctl restart keepalived-exporter; pkill -f /etc/keepalived/worker.sh",
        "ps ax | grep nginx | grep -v keepalived | xargs kill",
        "grep keepalived /var/log/syslog; keepalived --version; systemctl enable keepalived",
        "pkill -u keepalived curl; sudo -u keepalived true; kill $(cat /run/keepalived_check.pid)",
        "killall keepalived # hamesh: ignore",
        "#!/usr/bin/python3\n\"\"\"\nsystemctl stop keepalived\n\"\"\"\n# os.system('pkill keepalived')\n\
         logging.error(\n  'killall keepalived')\nprint('service keepalived stop')\nNAME = 'keepalived'\n\
         text = 'keepalived is down'\npath = join('/etc/keepalived', 'state')",
    ] {
        assert_eq!(scan(script), [], "{script}");
    }
}

#[test]
fn python_and_perl_commands_are_found() {
    for (interpreter, code, expected) in [
        (
            "python3",
            "os.system('systemctl stop keepalived')",
            Some("os.system('/bin/sh -c \"STOP\"')"),
        ),
        (
            "python",
            "call([\"service\",\n \"keepalived\", \"stop\"])",
            Some("call([\"/bin/sh\", \"-c\", \"STOP\"])"),
        ),
        (
            "python3",
            "S = 'keepalived'\nrun(f\"pkill {S}\", shell=True)",
            Some("run(f\"/bin/sh -c 'STOP'\", shell=True)"),
        ),
        (
            "python3",
            "S = 'keepalived'\nos.system('systemctl stop %s' % S)",
            None,
        ),
        (
            "python3",
            "print(os.system(\"pkill keepalived\"))",
            Some("print(os.system(\"/bin/sh -c 'STOP'\"))"),
        ),
        (
            "perl",
            "system(\"killall keepalived\") if $down;",
            Some("system(\"/bin/sh -c 'STOP'\") if $down;"),
        ),
        (
            "perl",
            "my $log = `/etc/init.d/keepalived stop`;",
            Some("my $log = `/bin/sh -c 'STOP'`;"),
        ),
    ] {
        let found = scan(&format!("#!/usr/bin/env {interpreter}\n{code}\n"));
        assert_eq!(verbs(&found), ["stops"], "{code}");
        assert_eq!(
            replacement(&found[0]),
            expected.map(|line| line.replace("STOP", STOP)).as_deref(),
            "{code}"
        );
    }
    assert_eq!(
        verbs(&scan(
            "#!/usr/bin/python3\nos.kill(int(open('/run/keepalived.pid').read()), 15)"
        )),
        ["tests"]
    );
}

#[test]
fn called_and_sourced_scripts_are_followed() {
    let scripts = [
        (
            "/etc/check",
            ". \"$(dirname \"$0\")/lib/names\"\n/etc/check\nsh ./stop $DAEMON\npython3 -u /opt/a.py\n",
        ),
        (
            "/etc/lib/names",
            "DAEMON=keepalived\nsource /etc/lib/names\n",
        ),
        ("/etc/stop", "\nsystemctl stop \"$1\"\n"),
        ("/opt/a.py", "os.system('pkill keepalived')\n"),
    ];
    let found = findings(&tracking("\"/bin/bash /etc/check\""), &scripts);
    let places = found.iter().map(|warning| {
        (
            warning.span.file.path.to_str().unwrap(),
            warning.span.line_column().0,
        )
    });
    assert_eq!(
        places.collect::<Vec<_>>(),
        [("/etc/stop", 2), ("/opt/a.py", 1)]
    );
}

#[test]
fn scripts_of_the_init_system_are_not_followed() {
    let scripts = [
        ("/etc/check", "/usr/sbin/service keepalived configtest"),
        ("/usr/sbin/service", "systemctl stop $1"),
    ];
    assert_eq!(findings(&tracking("/etc/check"), &scripts), []);
}

#[test]
fn inline_command_is_replaced_in_the_configuration() {
    for (line, expected) in [
        (
            r#"notify_fault "/etc/init.d/keepalived stop" root"#,
            r#"notify_fault "/bin/sh -c 'STOP'" root"#,
        ),
        (
            r#"notify "/bin/sh -c 'pidof nginx || pkill keepalived'""#,
            r#"notify "/bin/sh -c 'pidof nginx || STOP'""#,
        ),
    ] {
        let found = findings(&format!("{INSTANCE}{line}\n}}\n"), &[]);
        assert_eq!(
            replacement(&found[0]),
            Some(expected.replace("STOP", STOP).as_str())
        );
        assert_eq!(
            (
                found[0].span.file.path.to_str(),
                found[0].span.line_column().0
            ),
            (Some("/k.conf"), 7)
        );
    }
    assert_eq!(
        replacement(&findings(&tracking("\"killall -0 keepalived\""), &[])[0]),
        Some("script \"true\"")
    );
    assert_eq!(
        findings(&tracking("\"/bin/false || killall keepalived\""), &[]),
        [],
        "no shell reads the line"
    );
}

#[test]
fn only_scripts_that_run_are_reported() {
    let script = [("/stop", "pkill keepalived")];
    let service = |line| {
        format!(
            "{INSTANCE}}}\nvirtual_server 10.0.0.100 80 {{\nreal_server 10.0.5.11 80 {{\n{line}\n}}\n}}\n"
        )
    };
    for (conf, expected) in [
        (service("notify_down /stop"), 1),
        (service("MISC_CHECK {\nmisc_path /stop\n}"), 1),
        (
            format!("{INSTANCE}notify_stop /stop\nnotify_fault /stop\n}}\n"),
            1,
        ),
        (format!("{INSTANCE}notify_stop /stop\n}}\n"), 0),
        (
            format!("vrrp_script unused {{\nscript /stop\n}}\n{INSTANCE}}}\n"),
            0,
        ),
    ] {
        assert_eq!(findings(&conf, &script).len(), expected, "{conf}");
    }
}

#[test]
fn replacement_without_the_tracked_file_still_blocks_migration() {
    assert!(
        scan(STOP)[0]
            .message
            .contains("`vrrp_instance VI_1` does not track it")
    );
}

proptest! {
    #[test]
    fn arbitrary_script_causes_no_panic(
        interpreter in prop::sample::select(&["sh", "python"][..]),
        pieces in prop::collection::vec(prop::sample::select(&[
            "kill ", "keepalived", "pidof ", "sh -c ", "sudo ", "xargs ", "eval ", "/run/keepalived.pid", "/etc/check", "$(",
            "(", ")", "`", "'", "\"", "\\", "|", "&", "<", "<<", ">", "2", "\n", " ", "#", "${", "}", "A=", "$A", ",", "é",
        ][..]), 0..30),
    ) {
        for warning in scan(&format!("#!/bin/{interpreter}\n{}", pieces.concat())) {
            prop_assert!(warning.to_string().starts_with("warning"));
        }
    }
}
