//! A migrated host keeps keepalived's signals, dumps and log lines.

use super::fixture::{Fixture, case};
use super::migration::{KEEPALIVED_CONF, ensure_unit};
use super::setup::ensure_exit;
use crate::harness::TestCase;
use crate::testbed::ensure_contains;
use anyhow::{Context, Result, ensure};
use hamesh_lab::container::Container;
use hamesh_lab::wait::wait_for;
use serde_json::Value;

const PASSWORD: &str = "s3cr3t";
/// Only `web` has a peer, and only `web` can fail.
const INSTANCES: &str = "
vrrp_script healthy {
    script /bin/true
    interval 600
}
vrrp_script unhealthy {
    script /bin/false
    interval 600
    weight -1
}
track_file fault {
    file /run/fault
}
vrrp_instance web {
    interface eth0
    virtual_router_id 52
    priority 150
    garp_master_delay 7
    authentication {
        auth_type PASS
        auth_pass s3cr3t
    }
    virtual_ipaddress {
        10.77.0.101/24 brd 10.77.0.255 label eth0:web
        10.77.0.103
    }
    virtual_ipaddress_excluded {
        10.78.0.105/24 scope link
    }
    track_file {
        fault weight 0
    }
    track_script {
        healthy
        unhealthy
    }
}
vrrp_instance db {
    interface eth0
    virtual_router_id 53
    use_vmac
    virtual_ipaddress {
        10.77.0.102/24
    }
}
";
/// A keepalived that takes `web` over.
const PEER: &str = "
vrrp_instance web {
    interface eth0
    virtual_router_id 52
    priority 255
    authentication {
        auth_type PASS
        auth_pass s3cr3t
    }
    virtual_ipaddress {
        10.77.0.101/24
        10.77.0.103
    }
}
";

/// The beginnings of the lines of the data file that the exporters read, besides the addresses.
const DATA_FIELDS: [&str; 9] = [
    " VRRP Instance = ",
    "   State = ",
    "   Wantstate = ",
    "   Interface = ",
    "   Gratuitous ARP delay = ",
    "   Virtual Router ID = ",
    "   Virtual IP",
    " VRRP Script = ",
    "   Status = ",
];
/// The keys of an instance's `data` in the JSON file that the exporters read, besides the time of
/// the last transition.
const JSON_FIELDS: [&str; 8] = [
    "iname",
    "ifp_ifname",
    "garp_delay",
    "vrid",
    "state",
    "wantstate",
    "vips",
    "evips",
];

pub fn cases() -> Vec<TestCase> {
    let cases = [
        case("dumps_and_log_match_those_of_keepalived", dumps_match),
        case("stand_in_survives_signals_and_names_its_end", signals_work),
        case("dumps_are_never_stale_or_misplaced", dumps_stay_true),
    ];
    cases.map(|case| case.needs(&["keepalived"])).into()
}

/// Returns a host on which keepalived runs with `global_defs`, and is MASTER for both instances.
fn start_keepalived(lab: &Fixture, global_defs: &str) -> Result<Container> {
    let [node] = lab.install(["lb1"])?;
    let conf = format!("global_defs {{\nscript_user root\n{global_defs}\n}}{INSTANCES}");
    node.write(KEEPALIVED_CONF, conf)?;
    node.bash("echo 0 >/run/fault; systemctl start keepalived")?;
    Ok(node)
}

/// Sends the signal that keepalived calls `signal`, and returns the `file` that it writes.
fn request_dump(node: &Container, signal: &str, file: &str) -> Result<String> {
    node.bash(&format!("rm -f {file}; {}", send_signal(signal)))?;
    wait_for(file, || {
        // keepalived's own files can be seen half written.
        let text = node.read(file)?;
        ensure!(!text.is_empty() && text == node.read(file)?, "{text}");
        Ok(text)
    })
}

fn send_signal(name: &str) -> String {
    format!("kill -$(keepalived --signum {name}) $(cat /run/keepalived.pid)")
}

/// The fields of the three dumps that the exporters read, without those that depend on the time.
#[derive(Debug, PartialEq)]
struct Dumps {
    data: Vec<String>,
    statistics: Vec<String>,
    json: Vec<Value>,
}

impl Dumps {
    /// Waits until `web` is in `state` and `db` is MASTER. With `is_minimal`, the dumps must have
    /// no further fields.
    fn in_state(node: &Container, state: &str, is_minimal: bool) -> Result<Self> {
        let data = wait_for(state, || {
            let data = request_dump(node, "DATA", "/tmp/keepalived.data")?;
            let states = data.lines().filter_map(|it| it.strip_prefix("   State = "));
            ensure!(states.take(2).eq([state, "MASTER"]), "{data}");
            Ok(data)
        })?;
        let statistics = request_dump(node, "STATS", "/tmp/keepalived.stats")?;
        let json = request_dump(node, "JSON", "/tmp/keepalived.json")?;

        let dumps = Self {
            data: select_data(&data),
            statistics: select_statistics(&statistics),
            json: select_json(&json, is_minimal)?,
        };
        if is_minimal {
            let headings = data.lines().filter(|it| it.starts_with("---")).count();
            ensure!(
                data.lines().count() == headings + dumps.data.len(),
                "{data}"
            );
            ensure!(!(data + &statistics + &json).contains(PASSWORD));
        }
        Ok(dumps)
    }
}

/// Returns the lines that the exporters read in the sections of the instances and the scripts.
fn select_data(data: &str) -> Vec<String> {
    let mut selected = Vec::new();
    let mut is_read = false;
    for line in data.lines() {
        if line.starts_with("---") {
            is_read = line.contains("VRRP Topology") || line.contains("VRRP Scripts");
        }

        let is_field = DATA_FIELDS.iter().any(|field| line.starts_with(field));
        let is_address = line.starts_with("     10.") && line.contains(" dev ");
        if is_read && (is_field || is_address) {
            selected.push(line.to_owned());
        }
    }
    selected
}

/// Returns all lines, but only whether advertisements were received and sent.
fn select_statistics(statistics: &str) -> Vec<String> {
    let mut lines: Vec<_> = statistics.lines().map(str::to_owned).collect();
    for heading in 0..lines.len() {
        if lines[heading] != "  Advertisements:" {
            continue;
        }

        for line in &mut lines[heading + 1..heading + 3] {
            if !line.ends_with(" 0") {
                line.retain(|c| !c.is_ascii_digit());
            }
        }
    }
    lines
}

fn select_json(json: &str, is_minimal: bool) -> Result<Vec<Value>> {
    let mut instances: Vec<Value> = serde_json::from_str(json)?;
    for instance in &mut instances {
        let data = instance["data"].as_object_mut().context("no data")?;
        let last_transition = data.remove("last_transition").and_then(|it| it.as_f64());
        let age = std::time::UNIX_EPOCH.elapsed()?.as_secs_f64() - last_transition.unwrap_or(0.0);
        ensure!((0.0..3600.0).contains(&age), "{json}");
        if !is_minimal {
            data.retain(|key, _| JSON_FIELDS.contains(&key.as_str()));
        }

        for counter in ["advert_rcvd", "advert_sent"] {
            let count = instance["stats"][counter].as_u64().context(counter)?;
            instance["stats"][counter] = (count > 0).into();
        }
    }
    Ok(instances)
}

/// Takes `web` on `node` through MASTER, BACKUP and FAULT, and back to MASTER.
fn dump_each_state(node: &Container, peer: &Container, is_minimal: bool) -> Result<[Dumps; 4]> {
    let master = Dumps::in_state(node, "MASTER", is_minimal)?;

    peer.bash("systemctl start keepalived")?;
    let backup = Dumps::in_state(node, "BACKUP", is_minimal)?;

    node.bash("echo 1 >/run/fault")?;
    let fault = Dumps::in_state(node, "FAULT", is_minimal)?;

    node.bash("echo 0 >/run/fault")?;
    Dumps::in_state(node, "BACKUP", is_minimal)?;
    peer.bash("systemctl stop keepalived")?;
    let returned = Dumps::in_state(node, "MASTER", is_minimal)?;
    Ok([master, backup, fault, returned])
}

/// Returns the last transitions of `web` that a log rule finds by keepalived's unit and tag.
fn logged_transitions(node: &Container) -> Result<String> {
    node.bash(
        "journalctl --sync
         journalctl -u keepalived -t Keepalived_vrrp -o json --output-fields \
             MESSAGE,PRIORITY,SYSLOG_FACILITY | grep '(web) Entering' | tail -n 5 |
             while read -r entry; do
                 grep -oE '\"(MESSAGE|PRIORITY|SYSLOG_FACILITY)\":\"[^\"]*' <<<$entry | sort
             done",
    )
}

fn dumps_match(lab: &Fixture) -> Result<()> {
    let lb1 = start_keepalived(lab, "")?;
    let [peer] = lab.boot(["lb2"])?;
    peer.write(KEEPALIVED_CONF, PEER)?;

    let expected = dump_each_state(&lb1, &peer, false)?;
    let expected_log = logged_transitions(&lb1)?;
    ensure_contains(&expected_log, &["(web) Entering FAULT STATE"])?;

    let plan = ["failback", "run twice", "/tmp/keepalived.json"];
    ensure_exit(&lb1, "hamesh migrate", 0, &plan)?;
    lb1.bash("! ls /tmp/keepalived*")?;

    for (found, expected) in dump_each_state(&lb1, &peer, true)?.iter().zip(&expected) {
        ensure!(found == expected, "hamesh has {found:?}\nnot {expected:?}");
    }
    wait_for("the log lines", || {
        let log = logged_transitions(&lb1)?;
        ensure!(log == expected_log, "{log}\nis not\n{expected_log}");
        Ok(())
    })?;

    // This signal writes the statistics before it clears them.
    let statistics = request_dump(&lb1, "STATS_CLEAR", "/tmp/keepalived.stats")?;
    ensure_contains(&statistics, &["Became master: 2"])?;
    let json = request_dump(&lb1, "JSON", "/tmp/keepalived.json")?;
    ensure!(json.matches("\"become_master\":0").count() == 2, "{json}");

    ensure_exit(&lb1, "hamesh migrate --finish", 0, &["dumps and log lines"])?;
    lb1.bash("! ls /tmp/keepalived*").map(drop)
}

fn signals_work(lab: &Fixture) -> Result<()> {
    let lb1 = start_keepalived(lab, "")?;
    lb1.bash("hamesh migrate")?;

    // The omitted signals end or suspend keepalived too.
    let pid = lb1.read("/run/keepalived.pid")?;
    lb1.bash(
        "for signal in 1 3 5 6 10 {12..14} {16..18} {20..31} {34..64}; do
             kill -$signal $(cat /run/keepalived.pid)
             systemctl kill --signal $signal keepalived
         done",
    )?;
    Dumps::in_state(&lb1, "MASTER", true)?;
    ensure!(lb1.read("/run/keepalived.pid")? == pid);

    for (command, cause) in [
        ("kill -KILL $pid", "killed by the signal KILL"),
        ("kill $pid", "killed by the signal TERM"),
        ("systemctl stop keepalived", "systemctl stop keepalived"),
    ] {
        let events = lb1.bash("hamesh events")?;
        ensure!(!events.contains(cause), "{events}");

        lb1.bash(&format!("pid=$(cat /run/keepalived.pid); {command}"))?;
        wait_for(cause, || {
            ensure_contains(&lb1.bash("hamesh events")?, &[cause])
        })?;
        lb1.bash("systemctl start keepalived")?;
        ensure_unit(&lb1, "keepalived", "active enabled")?;
    }
    Ok(())
}

fn dumps_stay_true(lab: &Fixture) -> Result<()> {
    let lb1 = start_keepalived(lab, "umask 022")?;
    lb1.bash("chown nobody /bin/false")?;
    let refusal = ["another user can change it", "bin/false && chmod go-w"];
    ensure_exit(&lb1, "hamesh migrate", 7, &refusal)?;
    lb1.bash("hamesh migrate --force")?;

    lb1.bash(&format!(
        "echo kept >/root/victim
         setpriv --reuid nobody ln -s /root/victim /tmp/keepalived.data
         {}",
        send_signal("DATA")
    ))?;
    wait_for("the link to be replaced", || {
        let file = lb1.bash("stat -c '%F %U %a' /tmp/keepalived.data")?;
        ensure_contains(&file, &["regular file root 644"])
    })?;
    ensure!(lb1.read("/root/victim")? == "kept\n");

    // No dump outlasts a request that the daemon does not answer, or a stop of the unit.
    let freeze = format!("systemctl kill -s STOP hamesh; {}", send_signal("DATA"));
    for command in [&freeze, "systemctl stop keepalived"] {
        Dumps::in_state(&lb1, "MASTER", true)?;
        lb1.bash(command)?;
        wait_for("no dumps", || lb1.bash("! ls /tmp/keepalived*"))?;
        lb1.bash("systemctl kill -s CONT hamesh")?;
    }
    Ok(())
}
