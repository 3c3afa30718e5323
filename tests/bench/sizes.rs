//! The time of each command and API route at a usual size, and at 10 and 100 times that.
//!
//! Each size runs twice: with a clean keepalived.conf, and with a warning for each real server.

use crate::program::Program;
use crate::report::terminal_table;
use crate::servers::{self, Servers};
use crate::single_node::{self, STEP_TIMEOUT};
use crate::{HAMESH, statistics};
use anyhow::{Result, ensure};
use hamesh_lab::host::Host;
use hamesh_lab::keepalived;
use hamesh_lab::metrics::http_get;
use hamesh_lab::wait::wait_for;
use hamesh_lab::workdir::with_fresh_dir;
use std::ffi::OsString;
use std::fmt::Write;
use std::fs;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::thread::sleep;
use std::time::Instant;

const FACTORS: [u32; 3] = [1, 10, 100];
/// The usual size. Each instance has one service.
const INSTANCES: u32 = 2;
const SERVERS_PER_SERVICE: u32 = 50;
const SAMPLES: usize = 5;
/// The pause after a sample, in units of its time. The API delays requests that use more than a
/// quarter of a CPU.
const PAUSE_FACTOR: u32 = 4;

/// `FILE` is the keepalived.conf, and `NODE` is hamesh.toml. A leading `/` marks a route.
const OPERATIONS: &[&str] = &[
    "config check FILE",
    "config convert FILE",
    "status --config NODE",
    "status --json --config NODE",
    "explain vi0 --config NODE",
    "events --config NODE",
    "service list --config NODE",
    "service show SERVICE --config NODE",
    "service enable SERVICE 10.32.0.1:80 --wait --config NODE",
    "vip unpin vi0 --config NODE",
    "token list --config NODE",
    "reload --config NODE",
    "backup BACKUP --config NODE",
    "/healthz",
    "/readyz",
    "/metrics",
    "/v1/status",
    "/v1/status?servers=false",
    "/v1/services/SERVICE",
    "/v1/services/SERVICE/traffic",
    "/v1/services/SERVICE/servers/10.32.0.1:80",
    "/v1/vips/vi0",
    "/v1/vips/vi0/master",
    "/v1/routers",
    "/v1/survey",
    "/v1/events",
    "/v1/config/members",
    "/v1/config/revisions",
];

pub fn run() -> Result<()> {
    let mut clean = Vec::new();
    let mut warned = Vec::new();
    for factor in FACTORS {
        clean.push(with_fresh_dir("sizes", |dir| measure(dir, factor, ""))?);
        warned.push(with_fresh_dir("sizes", |dir| {
            measure(dir, factor, "colour blue")
        })?);
    }

    let rows = OPERATIONS.iter().enumerate().map(|(index, operation)| {
        let times = |size: usize| format!("{:.1} / {:.1}", clean[size][index], warned[size][index]);
        [
            operation.replace(" --config NODE", ""),
            times(0),
            times(1),
            times(2),
            format!("{:.1}", clean[2][index] / clean[1][index]),
            format!("{:.1}", warned[2][index] / clean[2][index]),
        ]
    });

    println!("Milliseconds without / with a warning for each server; the median of {SAMPLES} runs");
    let header = [
        "OPERATION",
        "100 SERVERS",
        "1,000",
        "10,000",
        "LAST STEP",
        "WARNINGS",
    ];
    println!("{}", terminal_table(header, rows));
    Ok(())
}

/// Returns the milliseconds of each of the [`OPERATIONS`]. Each real server gets `server_line`.
fn measure(dir: &Path, factor: u32, server_line: &str) -> Result<Vec<f64>> {
    let host = Host::new("lb1", dir)?;
    let _servers = Servers::connect(dir, [&host], "eth0")?;
    let config = keepalived_conf(INSTANCES * factor, server_line)?;
    fs::write(keepalived::config_path(&host), config)?;

    single_node::init(&host)?;
    let _daemon = single_node::start(Program::Hamesh, &host)?;
    wait_for("all VIPs", || get(&host, "/readyz"))?;
    wait_for("the first VIP", || get(&host, "/v1/vips/vi0/master"))?;

    let status: serde_json::Value = serde_json::from_str(&get(&host, "/v1/status?servers=false")?)?;
    let services = status["services"].as_array().into_iter().flatten();
    let mut first = services.filter(|service| service["vip"] == "vi0");
    let service = first.next().and_then(|service| service["name"].as_str());
    ensure!(service.is_some(), "vi0 has no service");

    let mut medians = Vec::new();
    for operation in OPERATIONS {
        let mut samples = Vec::new();
        for _ in 0..SAMPLES {
            let start = Instant::now();
            perform(&host, operation, service.unwrap_or_default())?;
            let elapsed = start.elapsed();
            samples.push(elapsed.as_secs_f64() * 1000.0);
            sleep(elapsed * PAUSE_FACTOR);
        }
        medians.push(statistics::median(samples));
    }
    Ok(medians)
}

fn perform(host: &Host, operation: &str, service: &str) -> Result<String> {
    if operation.starts_with('/') {
        return get(
            host,
            &operation.replace("SERVICE", &service.replace('/', "%2F")),
        );
    }

    let arguments = operation.split(' ').map(|word| match word {
        "FILE" => keepalived::config_path(host).into(),
        "NODE" => host.dir().join("hamesh.toml").into(),
        "BACKUP" => host.dir().join("backup.json").into(),
        "SERVICE" => service.into(),
        _ => OsString::from(word),
    });
    host.output(
        Path::new(HAMESH),
        &arguments.collect::<Vec<_>>(),
        STEP_TIMEOUT,
    )
}

fn get(host: &Host, path: &str) -> Result<String> {
    let mut stream = UnixStream::connect(host.dir().join("run/hamesh.sock"))?;
    stream.set_read_timeout(Some(STEP_TIMEOUT))?;
    http_get(&mut stream, path)
}

/// The servers have no checks, whose load would distort the times.
fn keepalived_conf(instances: u32, server_line: &str) -> Result<String> {
    let mut text = String::new();
    for index in 0..instances {
        let vrid = index + 1;
        let vip = format!("10.6.0.{vrid}");
        writeln!(
            text,
            "vrrp_instance vi{index} {{\n interface eth0\n virtual_router_id {vrid}\n \
             virtual_ipaddress {{\n  {vip}/32\n }}\n}}\n\
             virtual_server {vip} 80 {{\n lvs_sched rr\n lvs_method DR\n protocol TCP"
        )?;

        for number in 0..SERVERS_PER_SERVICE {
            let ip = *servers::address(index * SERVERS_PER_SERVICE + number).ip();
            writeln!(
                text,
                " real_server {ip} 80 {{\n  weight 1\n  {server_line}\n }}"
            )?;
        }
        text += "}\n";
    }
    Ok(text)
}
