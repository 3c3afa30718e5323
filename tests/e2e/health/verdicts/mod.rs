//! hamesh and keepalived check the servers of `table.toml`, as one pool of one `keepalived.conf`.

use super::servers;
use crate::harness::{TestCase, hamesh};
use crate::testbed::ensure_contains;
use anyhow::{Context, Result, ensure};
use hamesh_balancer::health::{ServerState, ServiceStatus};
use hamesh_lab::host::{Host, Process};
use hamesh_lab::keepalived;
use hamesh_lab::wait::{TIMEOUT, wait_for};
use nix::sys::signal::Signal;
use regex::Regex;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::Path;

const FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/health/verdicts");
const MANUAL: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/deploy/docs/reference/keepalived.md"
);

/// The rows by name. A row's position, from 1, is the port of its real server.
type Table = BTreeMap<String, Row>;

/// `table.toml` describes the fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Row {
    verdict: ServerState,
    port: Option<u16>,
    check: String,
    #[serde(default)]
    reason: String,
    keepalived: Option<Difference>,
}

#[derive(Deserialize)]
struct Difference {
    verdict: ServerState,
    manual: String,
}

pub fn cases() -> Vec<TestCase> {
    vec![
        TestCase::new(
            "health::servers_are_classified_as_under_keepalived",
            servers_are_classified_as_under_keepalived,
        )
        .full()
        .needs(servers::PROGRAMS)
        .needs(&["cc"])
        .needs_root(),
    ]
}

fn servers_are_classified_as_under_keepalived(dir: &Path) -> Result<()> {
    let table: Table = toml::from_str(&fs::read_to_string(format!("{FILES}/table.toml"))?)?;
    ensure_differences_are_listed(&table)?;

    let pool = Host::new("pool", dir)?;
    let director = Host::new("director", dir)?;
    let _servers = servers::start(&pool, &director)?;
    director.bash(&format!(
        "bash '{FILES}/prepare-director' '{}/run'",
        pool.dir().display()
    ))?;
    write_config(&director, &table)?;

    // The log is read before hamesh is killed, which interrupts its requests.
    let daemon = start_hamesh(&director)?;
    let under_hamesh = wait_for("hamesh's verdicts", || compare_hamesh(&director, &table));
    let python_log = ensure_no_traceback(&pool);
    drop(daemon);

    let daemon = start_keepalived(&director)?;
    let under_keepalived = wait_for("keepalived's verdicts", || {
        compare_keepalived(&director, &daemon, &table)
    });

    let errors: Vec<String> = [under_hamesh, python_log, under_keepalived]
        .into_iter()
        .filter_map(Result::err)
        .map(|error| format!("{error:#}"))
        .collect();
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

fn ensure_differences_are_listed(table: &Table) -> Result<()> {
    let manual = fs::read_to_string(MANUAL)?;
    let section = manual
        .split("\n## ")
        .find(|section| section.starts_with("Differences\n"))
        .context("the manual has no list of differences")?;

    for difference in table.values().filter_map(|row| row.keepalived.as_ref()) {
        ensure_contains(section, &[&difference.manual])?;
    }
    Ok(())
}

fn ensure_no_traceback(pool: &Host) -> Result<()> {
    let log = fs::read_to_string(pool.dir().join("http.server.log"))?;
    let count = log.matches("Traceback").count();
    ensure!(
        count == 0,
        "hamesh caused {count} tracebacks in http.server"
    );
    ensure_contains(&log, &["\" 200 ", "\" 503 "])
}

/// Writes the file that the `virtual_server` of `keepalived.conf` includes.
fn write_config(director: &Host, table: &Table) -> Result<()> {
    let mut text = String::new();
    for ((name, row), number) in table.iter().zip(1_u16..) {
        // Without retries, the first attempt replaces the initial state.
        let options = match row.port {
            Some(port) => format!("{{ retry 0; connect_port {port};"),
            None => "{".to_owned(),
        };
        let check = row.check.replacen('{', &options, 1);
        text += &format!(
            "# {name}\nreal_server {} {number} {{ {check} }}\n",
            servers::ADDRESS
        );
    }

    let text = text
        .replace('{', "{\n")
        .replace('}', "\n}")
        .replace(';', "\n");
    Ok(fs::write(director.dir().join("run/pool.conf"), text)?)
}

fn start_hamesh(director: &Host) -> Result<Process> {
    director.output(hamesh(), &hamesh_arguments("init"), TIMEOUT)?;
    director.start("hamesh", hamesh(), &hamesh_arguments("run --no-ipvs"), &[])
}

fn hamesh_arguments(command: &str) -> Vec<OsString> {
    let words = command.split(' ').chain(["--config", "/run/hamesh.toml"]);
    words.map(OsString::from).collect()
}

/// Fails with all rows for which hamesh has another verdict or reason.
fn compare_hamesh(director: &Host, table: &Table) -> Result<()> {
    let output = director.output(hamesh(), &hamesh_arguments("service list --json"), TIMEOUT)?;
    let [service]: [ServiceStatus; 1] = serde_json::from_str(&output)?;

    let mut mismatches = String::new();
    for ((name, row), number) in table.iter().zip(1_u16..) {
        let server = service
            .servers
            .iter()
            .find(|server| server.address.port() == number)
            .with_context(|| format!("{name} is not in the pool"))?;
        let reason = server.reason.as_deref().unwrap_or_default();
        if server.state != row.verdict || !reason.contains(&row.reason) {
            mismatches += &format!(
                "\n  {name}: {} {reason:?}, expected {} {:?}",
                server.state, row.verdict, row.reason
            );
        }
    }

    ensure!(mismatches.is_empty(), "{mismatches}");
    Ok(())
}

fn start_keepalived(director: &Host) -> Result<Process> {
    let arguments = ["--no-syslog", "-nlf", "/run/keepalived.conf"].map(OsString::from);
    let environment = [
        ("LD_PRELOAD", "/run/preload.so".to_owned()),
        // The host's policy may exclude some of the algorithms under test.
        ("OPENSSL_CONF", "/dev/null".to_owned()),
        ("TMPDIR", "/run".to_owned()),
    ];
    let daemon = director.start(
        "keepalived",
        &keepalived::program()?,
        &arguments,
        &environment,
    )?;

    wait_for("keepalived to start", || {
        let log = fs::read_to_string(director.dir().join("keepalived.log"))?;
        ensure_contains(&log, &["Startup complete", "Activating healthchecker"])
    })?;
    Ok(daemon)
}

/// Fails with all rows for which keepalived has another verdict.
fn compare_keepalived(director: &Host, daemon: &Process, table: &Table) -> Result<()> {
    let dump = director.dir().join("run/keepalived_check.data");
    daemon.signal(Signal::SIGUSR1)?;
    let states = wait_for("keepalived's dump", || {
        let states = parse_dump(&fs::read_to_string(&dump)?)?;
        ensure!(states.len() == table.len(), "only {} checks", states.len());
        Ok(states)
    })?;
    fs::remove_file(dump)?;

    let mut mismatches = String::new();
    for ((name, row), state) in table.iter().zip(states.into_values()) {
        let expected = row.keepalived.as_ref().map_or(row.verdict, |it| it.verdict);
        if state != expected {
            mismatches += &format!("\n  {name}: {state}, expected {expected}");
        }
    }

    ensure!(mismatches.is_empty(), "{mismatches}");
    Ok(())
}

/// Returns the state of each real server by port. It is unknown until an attempt has ended.
fn parse_dump(dump: &str) -> Result<BTreeMap<u16, ServerState>> {
    let pattern = Regex::new(r" -> .*:([0-9]+)\n.*\n +Up = (yes|no)\n +Has run = (yes|no)")?;

    let mut states = BTreeMap::new();
    for captures in pattern.captures_iter(dump) {
        let (_, [port, is_up, has_run]) = captures.extract();
        let state = match (has_run, is_up) {
            ("no", _) => ServerState::Unknown,
            (_, "yes") => ServerState::Up,
            _ => ServerState::Down,
        };
        states.insert(port.parse()?, state);
    }
    Ok(states)
}
