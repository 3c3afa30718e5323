//! The status, events and commands for routed and anycast VIPs. No router is needed to observe
//! them.

use super::shell::{command_line, ensure_result, run, wait_result};
use crate::harness::{TestCase, hamesh};
use crate::testbed::{DIRECTORS, LB1, LB2, LB3, ensure_contains, ip, network};
use anyhow::{Result, ensure};
use hamesh_lab::cluster::{Cluster, WITNESS};
use hamesh_lab::metrics::metrics_page;
use hamesh_lab::wait::wait_for;
use serde_json::{Value, json};
use std::fs;
use std::path::Path;

/// A director enters FAULT for `web` while the file `uplink` in its directory contains 1.
pub(super) const CONFIG: &str = r#"[lease]
profile = "wan"
damping = "0s"

[vip.db]
mode = "routed"
addresses = ["203.0.113.20/32"]
priority = { lb1 = 200, lb2 = 150, lb3 = 100 }

[vip.web]
mode = "anycast"
addresses = ["203.0.113.10/32"]
track = [{ file = "uplink", weight = 0 }]
"#;

pub fn cases() -> Vec<TestCase> {
    vec![
        TestCase::new(
            "observe::host_routes_are_shown_with_their_announcers",
            announcers_are_shown,
        )
        .needs(&["ip"]),
        TestCase::new(
            "observe::host_routes_are_applied_checked_and_recovered",
            applied_checked_and_recovered,
        )
        .full(),
    ]
}

/// Waits until `node` lists exactly the VIPs `db` and `web`, announced by these directors.
fn wait_announcers(cluster: &Cluster, node: usize, db: &str, web: &[&str]) -> Result<()> {
    let expected = json!([
        ["db", "routed", db, [db], null],
        ["web", "anycast", null, web, null]
    ]);
    wait_for(&format!("{expected} on {}", cluster.name(node)), || {
        let status: Value = serde_json::from_str(&cluster.status_text(node, &["--json"])?)?;
        let fields = |vip: &Value| {
            json!(["name", "mode", "holder", "announced_by", "vrid"].map(|field| &vip[field]))
        };
        let actual = status["vips"]
            .as_array()
            .into_iter()
            .flatten()
            .map(fields)
            .collect::<Value>();
        ensure!(actual == expected, "the status is {status:#}");
        Ok(())
    })
}

fn announcers_are_shown(dir: &Path) -> Result<()> {
    let topology = network(dir)?;
    let mut cluster = Cluster::configure(&topology, hamesh(), CONFIG)?;
    let ([lb1, lb2, lb3], witness) = (
        DIRECTORS.map(|node| &topology.directors[node].host),
        &topology.witness,
    );
    let witness_config = fs::read_to_string(cluster.config_file(WITNESS))?;
    let without_cluster_file = witness_config
        .lines()
        .filter(|line| !line.starts_with("cluster ="));
    fs::write(
        cluster.config_file(WITNESS),
        without_cluster_file.collect::<Vec<_>>().join("\n"),
    )?;
    cluster.init_and_join(&mut |_| {})?;

    for (node, host) in [(LB2, lb2), (WITNESS, witness)] {
        wait_announcers(&cluster, node, "lb1", &["lb1", "lb2", "lb3"])?;
        wait_result(
            host,
            "status",
            0,
            &["(routed)", "(anycast)", "ok      lb1, lb2, lb3"],
        )?;
        wait_result(
            host,
            "explain 203.0.113.10",
            0,
            &["Mode:       anycast", "Announcers: lb1, lb2, lb3"],
        )?;
        wait_result(
            host,
            "events --vip web",
            0,
            &[
                "lb1 announces web",
                "lb2 announces web",
                "lb3 announces web",
            ],
        )?;
    }
    for command in [
        "vip move web --to lb2",
        "vip unpin web",
        "vip move web@lb2 --to lb2",
    ] {
        ensure_result(lb2, command, 7, &["anycast", "hamesh node drain"])?;
    }
    let metrics = metrics_page(lb2)?;
    ensure_contains(
        &metrics,
        &[
            "announcers{vip=\"web\"} 3",
            "standbys{vip=\"web\"} 2",
            "held{vip=\"web\"} 1",
        ],
    )?;
    ensure!(
        !metrics.contains("web@") && !metrics.contains("adverts_sent_total{"),
        "{metrics}"
    );

    ensure_result(lb2, "node drain lb1", 0, &[])?;
    ensure!(
        !ip(lb1, "address show dev lo")?.contains("203.0.113.10"),
        "the drain ended before the withdrawal"
    );
    wait_announcers(&cluster, WITNESS, "lb2", &["lb2", "lb3"])?;
    let drained = [
        "lb1 withdrew web: an operator drained lb1",
        "db route moved from lb1 to lb2: an operator drained",
    ];
    wait_result(witness, "events", 0, &drained)?;
    ensure_result(lb2, "node undrain lb1", 0, &[])?;
    wait_announcers(&cluster, LB2, "lb1", &["lb1", "lb2", "lb3"])?;

    for host in [lb1, lb3] {
        fs::write(host.dir().join("uplink"), "1")?;
    }
    wait_result(
        lb2,
        "events",
        0,
        &[
            "lb1 withdrew web: lb1 entered FAULT",
            "lb3 withdrew web: lb3 entered FAULT",
        ],
    )?;
    wait_result(
        lb2,
        "status --verbose",
        0,
        &["degraded  lb2", "only one director announces it"],
    )?;
    wait_result(
        lb2,
        "node drain lb2",
        7,
        &["no other director announces vip.web"],
    )?;
    let events = cluster.command(LB3, &["events", "--vip", "web", "--json"])?;
    ensure!(
        !events.contains(r#""critical""#),
        "a withdrawal counts as an outage:\n{events}"
    );

    cluster.kill(LB2)?;
    wait_result(
        witness,
        "status --verbose",
        1,
        &["CRITICAL", "no director announces it"],
    )?;
    wait_result(
        witness,
        "events --json",
        0,
        &[
            "vip_lost",
            "withdrew web: no renewal from lb2 reached a quorum",
        ],
    )?;
    wait_announcers(&cluster, LB1, "lb1", &[])
}

fn applied_checked_and_recovered(dir: &Path) -> Result<()> {
    let topology = network(dir)?;
    let mut cluster = Cluster::form(&topology, hamesh(), CONFIG, |_| {})?;
    let lb2 = &topology.directors[LB2].host;
    wait_announcers(&cluster, LB2, "lb1", &["lb1", "lb2", "lb3"])?;
    wait_result(lb2, "status --check", 0, &[])?;

    let doctor = || run(lb2, &command_line(lb2, "doctor")).map(|(_, output)| output);
    ensure_contains(
        &doctor()?,
        &[
            "no VRRP VIP has",
            "neither FRR nor BIRD runs",
            "nothing is tracked for db,",
        ],
    )?;
    fs::copy("/bin/sleep", dir.join("bird"))?;
    let _bird = lb2.start("bird", &dir.join("bird"), &["600".into()], &[])?;
    wait_for("the routing daemon", || {
        ensure_contains(&doctor()?, &["BIRD runs\n"])
    })?;

    let file = lb2.dir().join("new.toml");
    fs::write(
        &file,
        format!("{CONFIG}priority = {{ lb1 = 100, lb2 = 100 }}\n"),
    )?;
    ensure_result(
        lb2,
        &format!("config apply {}", file.display()),
        0,
        &["lb3 would withdraw vip.web", "confirmed"],
    )?;
    wait_announcers(&cluster, LB2, "lb1", &["lb1", "lb2"])?;

    [LB1, LB3, WITNESS]
        .into_iter()
        .try_for_each(|node| cluster.kill(node))?;
    wait_result(lb2, "events --json", 0, &["announcement_interrupted"])?;
    let phrases = [
        "cannot detect whether another node still announces vip.db, web",
        "vip.web is on lb2",
    ];
    ensure_result(lb2, "recover --yes", 0, &phrases)?;
    wait_announcers(&cluster, LB2, "lb2", &["lb2"])
}
