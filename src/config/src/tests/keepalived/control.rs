//! Scripts that would not work after a migration.

use super::*;

fn files(conf: &str, script: &str) -> MemoryFiles {
    MemoryFiles::from_iter([
        ("/hamesh.toml", NODE),
        ("/k.conf", conf),
        ("/etc/check", script),
    ])
}

/// Returns the warnings that block a migration, if the instance tracks `command`.
fn findings(command: &str, script: &str) -> Vec<Diagnostic> {
    findings_in(&tracking(command), script)
}

fn findings_in(conf: &str, script: &str) -> Vec<Diagnostic> {
    let mut warnings = scan(conf, script);
    warnings.retain(|it| it.code() == finding::Code::UnportableScript);
    warnings
}

fn scan(conf: &str, script: &str) -> Vec<Diagnostic> {
    let loader = Loader::new(Path::new("/hamesh.toml")).files(files(conf, script));
    loader.scan_scripts().load().unwrap().warnings
}

fn tracking(command: &str) -> String {
    format!(
        "vrrp_script alive {{\nscript {command}\n}}\n{INSTANCE}track_script {{\nalive\n}}\n}}\n"
    )
}

#[test]
fn ordinary_load_does_not_scan_scripts() {
    let script = "/usr/sbin/keepalived";
    assert_eq!(findings("/etc/check", script).len(), 1);

    let files = files(&tracking("/etc/check"), script);
    let config = Loader::new(Path::new("/hamesh.toml"))
        .files(files)
        .load()
        .unwrap();
    assert!(
        !config
            .warnings
            .iter()
            .any(|it| it.code() != finding::Code::OtherWarning)
    );
}

#[test]
fn request_of_a_dump_is_reported_but_blocks_nothing() {
    for line in [
        "kill -USR1 $(cat /run/keepalived.pid)",
        "killall -s $(keepalived --signum=JSON) keepalived",
    ] {
        let warnings = scan(&tracking("/etc/check"), line);
        let is_dump = |warning: &Diagnostic| warning.message.contains("state dump");
        assert!(warnings.iter().any(is_dump), "{line}");
        assert_eq!(findings("/etc/check", line), [], "{line}");
    }
}

#[test]
fn running_the_program_is_reported_with_its_line() {
    for line in [
        "keepalived -D",
        "pidof keepalived || /usr/sbin/keepalived",
        "if false; then sudo -n keepalived; fi",
    ] {
        let found = findings("\"/bin/sh etc/check\"", &format!("#!/bin/sh\n{line}\n"));
        assert_eq!(found.len(), 1, "{line}");
        assert!(found[0].message.contains("runs keepalived"), "{line}");
        assert_eq!(found[0].span.file.path, Path::new("/etc/check"));
        assert_eq!(found[0].span.line_column().0, 2);
    }
}

#[test]
fn inline_command_is_reported_in_the_configuration() {
    let found = findings("\"/bin/sh -c 'pidof nginx || keepalived'\"", "");
    assert_eq!(found[0].span.file.path, Path::new("/k.conf"));
}

#[test]
fn commands_that_the_unit_handles_are_not_reported() {
    for line in [
        "systemctl stop keepalived",
        "sudo service keepalived restart",
        "/etc/init.d/keepalived stop",
        "killall keepalived",
        "kill -HUP $(cat /run/keepalived.pid)",
        "pidof keepalived",
        "keepalived --config-test",
        "logger -t keepalived nginx is down",
        "# keepalived -D",
        "keepalived -D # hamesh: ignore",
    ] {
        assert_eq!(findings("/etc/check", line), [], "{line}");
    }
}

#[test]
fn change_of_the_ipvs_table_is_reported_if_there_are_virtual_servers() {
    let with_notify = |command: &str| {
        format!(
            "virtual_server 192.0.2.10 80 {{\nreal_server 192.0.2.20 80 {{\n\
             notify_down \"{command}\"\n}}\n}}\n"
        )
    };
    let inline = with_notify("/sbin/ipvsadm -a -t 192.0.2.10:80 -r 192.0.2.21");
    assert_eq!(findings_in(&inline, "").len(), 1);

    for (line, is_reported) in [
        ("ipvsadm -e -t $VIP:80 -r $1 -g -w 0", true),
        ("test -f x && sudo ${IPVSADM} --delete-server -f 7", true),
        ("run(['/usr/sbin/ipvsadm', '-C'])", true),
        ("ipvsadm-restore </etc/rules", true),
        ("[ $# -eq 3 ] && $IPVSADM_BIN -d -t $V:80 -r $S", true),
        ("$(which ipvsadm) $operation -t $V:80", true),
        ("ipvsadm \\\n  -a -t $V:80 -r $S", true),
        ("IPVSADM=/sbin/ipvsadm # or ipvsadm -C", false),
        ("ipvsadm -Ln | grep -e $1", false),
        ("ipvsadm --list --daemon", false),
        ("ipvsadm -A -f 9 # hamesh: ignore", false),
    ] {
        let found = findings_in(&with_notify("/etc/check"), line);
        assert_eq!(found.len(), usize::from(is_reported), "{line}");
        assert_eq!(findings("/etc/check", line), [], "{line}");
    }
}
