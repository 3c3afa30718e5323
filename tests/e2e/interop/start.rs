//! A start notifies the same states as under keepalived, for each kind of tracker.

use super::files::start_alone;
use crate::harness::TestCase;
use crate::testbed::{LB1, ensure_contains, ip, network};
use anyhow::{Result, ensure};
use hamesh_lab::host::Host;
use hamesh_lab::keepalived;
use hamesh_lab::wait::wait_for;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs;
use std::path::Path;

const SERVES: &[&str] = &["BACKUP", "MASTER"];
const FAILS: &[&str] = &["FAULT"];

/// The kind of a tracker, its options, and the states that its instance enters.
const TRACKERS: &[(&str, &str, &[&str])] = &[
    ("script", "script /bin/true", SERVES),
    ("script", "script /bin/false", FAILS),
    ("script", "script /bin/true\ninit_fail\nrise 3", SERVES),
    ("script", "script \"/bin/sleep 0.5\"\ninit_fail", SERVES),
    ("script", "script /bin/false\ninit_fail", FAILS),
    ("script", "script /bin/true\ninit_fail\nweight -10", SERVES),
    ("script", "script /bin/false\nweight -10", SERVES),
    ("file", "file /run/zero\nweight 0", SERVES),
    ("file", "file /run/one\nweight 0", FAILS),
    ("interface", "up0", SERVES),
    ("interface", "down0", FAILS),
    ("bfd", "neighbor_ip 10.77.0.99", FAILS),
    // keepalived finds no process outside the initial network namespace.
    ("process", "process absent", FAILS),
];

pub fn cases() -> Vec<TestCase> {
    let case = TestCase::new("interop::start_notifies_as_keepalived_does", compare_starts);
    vec![case.full().needs(&["ip", "keepalived"]).needs_root()]
}

fn write_config() -> Result<String> {
    let mut text = "global_defs {\nscript_user root\n}\n".to_owned();
    for (index, (kind, options, _)) in TRACKERS.iter().enumerate() {
        let name = format!("t{index}");
        let block = match *kind {
            "script" => Some("vrrp_script"),
            "file" => Some("track_file"),
            "bfd" => Some("bfd_instance"),
            "process" => Some("vrrp_track_process"),
            _ => None,
        };
        if let Some(block) = block {
            writeln!(text, "{block} {name} {{\n{options}\n}}")?;
        }

        let tracked = if block.is_some() { &name } else { *options };
        let number = 100 + index;
        writeln!(
            text,
            "vrrp_instance {name} {{
                interface eth0
                virtual_router_id {number}
                virtual_ipaddress {{\n10.77.0.{number}/24\n}}
                virtual_routes {{\n10.9.{number}.0/24 dev eth0\n}}
                track_{kind} {{\n{tracked}\n}}
                notify \"/bin/sh -c 'echo $1 $2 >>/run/calls'\"
            }}"
        )?;
    }
    Ok(text)
}

fn prepare(host: &Host) -> Result<()> {
    host.bash("echo 0 >/run/zero; echo 1 >/run/one")?;
    ip(host, "link add up0 up type veth peer name up1")?;
    ip(host, "link set up1 up")?;
    ip(host, "link add down0 type veth peer name down1").map(drop)
}

/// Waits until `host` has notified the states of [`TRACKERS`], and no others.
fn wait_states(host: &Host) -> Result<()> {
    wait_for(&format!("the notifications of {}", host.name()), || {
        let calls = host.bash("cat /run/calls")?;
        let mut states = BTreeMap::<_, Vec<_>>::new();
        for (name, state) in calls.lines().filter_map(|line| line.split_once(' ')) {
            states.entry(name).or_default().push(state);
        }

        for (index, (_, options, expected)) in TRACKERS.iter().enumerate() {
            let actual = states.remove(format!("t{index}").as_str());
            ensure!(actual.as_deref() == Some(expected), "{options}: {actual:?}");
        }
        Ok(())
    })?;

    let routes = host.bash("ip -details route show 10.9.100.0/24")?;
    ensure_contains(&routes, &["scope global"])
}

fn compare_starts(dir: &Path) -> Result<()> {
    let topology = network(dir)?;
    let config = write_config()?;

    prepare(&topology.peer)?;
    fs::write(keepalived::config_path(&topology.peer), &config)?;
    let reference = keepalived::run_with_lvs(&topology.peer, &keepalived::program()?)?;
    wait_states(&topology.peer)?;
    drop(reference);
    ip(&topology.peer, "link set eth0 down")?;

    prepare(&topology.directors[LB1].host)?;
    let cluster = start_alone(&topology, &config)?;
    wait_states(cluster.host(LB1))
}
