//! `hamesh doctor --report`: collects the facts for a bug report in one JSON file.
//!
//! The file is meant for a public issue. It passes the filter of the anonymous API, and has only
//! the public values of the configuration.

use super::client::Client;
use super::exit::Failure;
use super::status::RESPONSE_TIMEOUT;
use crate::setup::files;
use crate::setup::systemd::run;
use hamesh_admin::api::routes::EventList;
use hamesh_admin::status::report::Status;
use hamesh_config::{Disk, convert_loaded, locate_cluster_file, read_public_settings};
use hamesh_gate::TABLE_NAME;
use hamesh_model::private_text::{Syntax, hide_private_text};
use hamesh_node::cluster::history::{Event, read_stored_events, sort_by_time};
use hamesh_process::daemon::data_dir::DataDir;
use jiff::Timestamp;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;

const MAX_EVENTS: usize = 1000;
const GATE_FAMILIES: [&str; 3] = ["inet", "arp", "netdev"];
/// The errors of a configuration can quote it.
const NOT_LOADED: &str = "the configuration does not load; see the findings";

#[derive(Serialize)]
struct Report<'a, F> {
    created: Timestamp,
    versions: Versions,
    findings: &'a [F],
    status: Section<Status>,
    events: Section<Vec<Arc<Event>>>,
    node_file: Section<toml::Table>,
    cluster_file: Section<toml::Table>,
    gate: BTreeMap<&'static str, Section<Vec<String>>>,
    addresses: Section<Vec<String>>,
}

/// The status has the versions of the daemons.
#[derive(Serialize)]
struct Versions {
    hamesh: &'static str,
    /// An untagged package names its commit.
    package: Section<Vec<String>>,
    kernel: Section<Vec<String>>,
    system: Section<Vec<String>>,
}

/// A part of the report, or the reason why it is missing.
#[derive(Serialize)]
#[serde(untagged)]
enum Section<T> {
    Present(T),
    Missing { unavailable: String },
}

impl<T, E: Into<Failure>> From<Result<T, E>> for Section<T> {
    fn from(result: Result<T, E>) -> Self {
        match result {
            Ok(value) => Self::Present(value),
            Err(error) => Self::Missing {
                unavailable: error.into().into_message(),
            },
        }
    }
}

/// Writes the report about the node of `node_file` to `path`. The calling thread must be in the
/// daemon's network namespace.
pub fn write(path: &Path, node_file: &Path, findings: &[impl Serialize]) -> Result<(), Failure> {
    let list_table = |family| run_program("nft", &["list", "table", family, TABLE_NAME]);
    let (status, events) = match hamesh_config::load_node_settings(node_file) {
        Ok((node, admin)) => {
            let client = Client::new(admin.socket).with_timeout(RESPONSE_TIMEOUT);
            (client.status(), read_events(&client, &node.data_dir))
        }
        Err(_) => (Err(NOT_LOADED.into()), Err(NOT_LOADED.into())),
    };

    let report = Report {
        created: Timestamp::now(),
        versions: Versions {
            hamesh: env!("CARGO_PKG_VERSION"),
            package: match run_program("dpkg-query", &["--show", "hamesh"]) {
                Section::Missing { .. } => run_program("rpm", &["--query", "hamesh"]),
                present @ Section::Present(_) => present,
            },
            kernel: run_program("uname", &["-srvm"]),
            system: run_program("grep", &["^PRETTY_NAME=", "/etc/os-release"]),
        },
        findings,
        status: status.into(),
        events: events.into(),
        node_file: read_settings(node_file).into(),
        cluster_file: read_cluster_settings(node_file).into(),
        gate: GATE_FAMILIES.map(|it| (it, list_table(it))).into(),
        addresses: run_program("ip", &["address"]),
    };

    let json = serde_json::to_string_pretty(&report)?;
    fs::write(path, hide_private_text(&json, Syntax::Json))
        .map_err(|error| format!("cannot write {}: {error}", path.display()).into())
}

/// Returns the newest events of the daemon, or else those in its data directory.
fn read_events(client: &Client, data_dir: &Path) -> Result<Vec<Arc<Event>>, Failure> {
    let mut events = match client.get("/v1/events?verbose=true") {
        Ok(EventList { events }) => events,
        Err(_) => {
            DataDir::enter(data_dir, |dir| read_stored_events(dir.path())).map_err(|error| {
                format!("cannot read the history in {}: {error}", data_dir.display())
            })?
        }
    };

    sort_by_time(&mut events, Timestamp::now());
    Ok(events.split_off(events.len().saturating_sub(MAX_EVENTS)))
}

/// A `keepalived.conf` is converted to TOML, because any of its words can be a secret.
fn read_cluster_settings(node_file: &Path) -> Result<toml::Table, Failure> {
    if let Ok(Some(path)) = locate_cluster_file(Disk, node_file) {
        return read_settings(&path);
    }

    let config = hamesh_config::load(node_file).or(Err(NOT_LOADED))?;
    let settings = read_public_settings(&convert_loaded(&config));
    settings.ok_or_else(|| "the configuration cannot be converted to TOML".into())
}

fn read_settings(path: &Path) -> Result<toml::Table, Failure> {
    let settings = read_public_settings(&files::read(path)?);
    settings.ok_or_else(|| format!("{} is not valid TOML", path.display()).into())
}

/// Returns the lines that `program` prints.
fn run_program(program: &str, arguments: &[&str]) -> Section<Vec<String>> {
    let output = run(program, arguments);
    let lines = output.map(|text| text.lines().map(|line| line.replace('\t', "  ")).collect());
    lines.into()
}
