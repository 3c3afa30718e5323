//! The log of a cluster under faults and planned maintenance, read as an operator reads it.

use crate::harness::TestCase;
use crate::testbed::{LB1, LB2, LB3, Testbed, base_config, ensure_contains, network};
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::WITNESS;
use hamesh_lab::frame::FrameFilter;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::wait_for;
use regex::Regex;
use serde_json::Value;
use std::fs;
use std::path::Path;

const NODES: [usize; 4] = [WITNESS, LB3, LB2, LB1];
/// Node and session IDs, structs, enum variants with a value, lists of strings, and Rust paths.
const INTERNAL_SYNTAX: &str =
    r#"\b[ns]\d+\b|\b[A-Z]\w* \{|\b[A-Z][a-z]\w*\(|\["|=None\b|[a-z]{3}::\w"#;
/// The first three depend on the privileges and the directory of the test. The others are timeouts,
/// which depend on the machine's speed.
const HOST_WARNINGS: [&str; 6] = [
    "is not on tmpfs",
    "real-time scheduling",
    "cannot lock",
    "started without a quorum",
    "error=timed out",
    "error=no quorum",
];

pub fn cases() -> Vec<TestCase> {
    vec![
        TestCase::new(
            "observe::faults_are_logged_without_ids_or_debug_output",
            faults_are_logged_plainly,
        )
        .full(),
        TestCase::new(
            "observe::rolling_upgrade_logs_no_warning",
            rolling_upgrade_logs_no_warning,
        )
        .full(),
    ]
}

fn read_log(bed: &Testbed, node: usize) -> Result<String> {
    Ok(fs::read_to_string(bed.cluster.log(node))?)
}

fn wait_logged(bed: &Testbed, node: usize, phrase: &str) -> Result<()> {
    wait_for("a log line", || {
        ensure_contains(&read_log(bed, node)?, &[phrase])
    })
}

fn ensure_plain(text: &str) -> Result<()> {
    let internal = Regex::new(INTERNAL_SYNTAX)?;
    let lines = text
        .lines()
        .filter(|line| internal.is_match(line))
        .collect::<Vec<_>>();
    ensure!(
        lines.is_empty(),
        "IDs or debug output:\n{}",
        lines.join("\n")
    );
    Ok(())
}

fn faults_are_logged_plainly(dir: &Path) -> Result<()> {
    let config = base_config(VrrpVariant::V3)
        + "notify.master = { command = ['/bin/sh', '-c', 'exit 3'] }\n";
    let mut bed = Testbed::form(network(dir)?, &config)?;
    wait_logged(
        &bed,
        LB1,
        "notify script failed subject=vip.web command=/bin/sh -c exit 3",
    )?;
    let mut errors = vec![
        bed.reload(LB2, "[vip.web]\nvird = 1\n")
            .err()
            .context("the reload succeeded")?,
    ];
    bed.reload(LB2, &config)?;

    bed.cluster.freeze(LB1)?;
    bed.topology.wait_owner("lb2")?;
    bed.cluster.thaw(LB1)?;
    bed.topology.wait_owner("lb1")?;
    bed.cluster
        .command(LB3, &["vip", "move", "web", "--to", "lb2"])?;
    bed.host(LB2).set_link_up(hamesh_lab::LAN_NIC, false)?;
    bed.topology.wait_owner("lb1")?;

    // lb3 keeps running while it is removed.
    let (mesh, isolated) = (&bed.topology.mesh, [bed.topology.mesh_port(LB3)]);
    let partition = mesh.cut(
        &isolated,
        &bed.topology.mesh_ports_except(LB3),
        FrameFilter::Any,
    );
    errors.push(
        bed.cluster
            .command(LB3, &["node", "drain", "lb2"])
            .err()
            .context("an isolated node drained lb2")?,
    );
    wait_for("the removal of lb3", || {
        bed.cluster
            .command(LB1, &["node", "remove", "lb3", "--force"])
    })?;
    drop(partition);
    wait_logged(
        &bed,
        LB1,
        &format!(
            "a removed node; stop hamesh there address={}",
            bed.topology.mesh_address(LB3)
        ),
    )?;

    errors
        .iter()
        .try_for_each(|error| ensure_plain(&format!("{error:#}")))?;
    for node in [WITNESS, LB2, LB1] {
        ensure_plain(&bed.cluster.status(node)?.warnings.join("\n"))?;
        bed.cluster.stop(node)?;
        ensure_plain(&read_log(&bed, node)?)?;
    }

    // A removed node stops by itself.
    wait_logged(&bed, LB3, "revoked")?;
    ensure_plain(&read_log(&bed, LB3)?)?;

    let raft_log = bed.cluster.command(LB1, &["log"])?;
    ensure_contains(
        &raft_log,
        &[
            r#"{"Expire":"#,
            "granted web to lb2 with token",
            r#"{"Remove":"#,
        ],
    )
}

fn rolling_upgrade_logs_no_warning(dir: &Path) -> Result<()> {
    let config = base_config(VrrpVariant::V3).replace(r#"profile = "wan""#, r#"ttl = "10s""#);
    let mut bed = Testbed::form(network(dir)?, &config)?;
    let offsets = NODES.map(|node| read_log(&bed, node).map(|log| log.len()));
    for node in NODES {
        bed.cluster.restart(node)?;
        bed.cluster.wait_all_connected()?;
    }
    let mut warnings = Vec::new();
    for (node, offset) in NODES.into_iter().zip(offsets) {
        let log = read_log(&bed, node)?.split_off(offset?);
        ensure_contains(&log, &["restarting in place"])?;
        let lines = log
            .lines()
            .filter(|line| !HOST_WARNINGS.iter().any(|warning| line.contains(warning)));
        let lines = lines.filter(|line| line.contains(" WARN ") || line.contains(" ERROR "));
        warnings.extend(lines.map(|line| format!("{}: {line}", bed.cluster.name(node))));
    }
    ensure!(warnings.is_empty(), "{}", warnings.join("\n"));

    // The first member has no member list from a join.
    bed.cluster.stop(LB1)?;
    let offset = read_log(&bed, LB1)?.len();
    bed.cluster
        .start(LB1, &[("HAMESH_LOG_FORMAT", "json".to_owned())])?;
    bed.topology.wait_owner("lb1")?;
    bed.cluster.stop(LB1)?;
    let log = read_log(&bed, LB1)?.split_off(offset);
    let lines = log
        .lines()
        .map(serde_json::from_str)
        .collect::<Result<Vec<Value>, _>>()
        .context("parsing the log")?;
    let is_claim = |line: &Value| line["message"] == "group claimed" && line["group"] == "web";
    ensure!(lines.iter().any(is_claim), "no claim in:\n{log}");
    for node in NODES {
        ensure!(
            !read_log(&bed, node)?.contains("not a member"),
            "{} refused a member",
            bed.cluster.name(node)
        );
    }
    Ok(())
}
