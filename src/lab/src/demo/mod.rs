//! `hamesh demo`: a small cluster on this machine, with load balancing, health checks and failover.
//!
//! The demo creates three directors, a witness, three web servers, two clients and, if keepalived
//! is installed, a keepalived peer, all in its own namespaces. It forms the cluster with the normal
//! commands, injects faults and measures them on the wire.

mod console;
mod fleet;
mod interactive;
mod outages;
mod port_forward;
mod steps;
mod table;
mod web_server;
mod web_service;

use crate::cluster::{Cluster, cluster_toml};
use crate::sandbox::{self, Side};
use crate::topology::{PRIORITIES, Topology};
use crate::variant::VrrpVariant;
use crate::wait::TIMEOUT;
use crate::workdir::{fresh_dir, memory_dir, save_logs};
use crate::{GROUP, VIP, keepalived};
use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use console::Console;
use fleet::Fleet;
use std::fs::File;
use std::io::{self, Read};
use std::net::TcpListener;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use web_service::WebService;

/// An interactive demo may run for hours, so its observer probes less often than the default.
const INTERACTIVE_PROBE_INTERVAL: Duration = Duration::from_millis(20);

/// The options of `hamesh demo`.
#[derive(clap::Args, Debug)]
pub struct Options {
    /// Keep the cluster running, serve its dashboards, and read commands that inject faults
    #[arg(long, conflicts_with = "versus")]
    interactive: bool,
    /// Run the same faults against this program instead of hamesh, for comparison
    #[arg(long)]
    versus: Option<Versus>,
    /// Keep configurations, data and logs in a temporary directory
    #[arg(long)]
    keep: bool,
}

/// The programs that hamesh can be compared with.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Versus {
    /// The keepalived that is installed.
    Keepalived,
}

/// Sends a request to the kernel's IPVS, to find out whether the directors can use it.
pub type DetectIpvs = fn() -> Result<(), io::ErrorKind>;

/// Runs the demo. It must be called before the process has started a second thread.
///
/// The exit code is 1 when two hamesh nodes ever owned the VIP at once, or a scripted fault had no
/// recovery.
///
/// # Errors
/// The test network cannot be created, or the cluster cannot be formed.
pub fn run(options: &Options, detect_ipvs: DetectIpvs) -> Result<ExitCode> {
    let dashboards = if options.interactive {
        PRIORITIES.len()
    } else {
        0
    };
    let listeners = match sandbox::enter_with_listeners(dashboards)? {
        Side::Outside(code) => return Ok(code),
        Side::Inside(listeners) => listeners,
    };
    let dir = if options.keep {
        fresh_dir("demo")?
    } else {
        memory_dir()?
    };
    if options.keep {
        println!(
            "Configurations, data and logs are kept in {}",
            dir.display()
        );
    }
    let console = Console::new();
    console.print("a LAN 10.77.0.0/24, a mesh network 10.78.0.0/24, hosts lb1 lb2 lb3 witness client1 client2");
    let passed = match options.versus {
        Some(Versus::Keepalived) => run_keepalived(&console, &dir),
        None if options.interactive => run_interactive(&console, &dir, detect_ipvs, listeners),
        None => run_scripted(&console, &dir, detect_ipvs),
    };
    if !options.keep && !matches!(passed, Ok(true)) {
        match save_logs(&dir, "demo") {
            Ok(copy) => println!("Logs are kept in {}", copy.display()),
            Err(error) => eprintln!("cannot keep the logs: {error:#}"),
        }
    }
    Ok(if passed? {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn run_scripted(console: &Console, dir: &Path, detect_ipvs: DetectIpvs) -> Result<bool> {
    let topology = Topology::new(dir, 1)?;
    let service = WebService::start(&topology, detect_ipvs())?;
    let mut cluster = configure_cluster(&topology, &service)?;
    form_cluster(console, &topology, &mut cluster, &service)?;
    let mut fleet = Fleet::hamesh(cluster, keepalived::program().ok());
    let report = steps::run(console, &topology, &mut fleet, Some(service));
    println!("\n{}", table::render(&report.rows));
    let install = if keepalived::program().is_ok() {
        ""
    } else {
        "install keepalived, and "
    };
    println!("For a comparison, {install}run the demo with `--versus keepalived`.\n");

    let events = fleet.cluster().map_or(Ok(()), print_events);
    println!("{}", report.conclusion);
    events.map(|()| report.passed)
}

fn run_keepalived(console: &Console, dir: &Path) -> Result<bool> {
    let program = keepalived::program()?;
    let topology = Topology::new(dir, 1)?;
    console.print(&format!(
        "{} on lb1, lb2 and lb3, priorities {PRIORITIES:?}",
        program.display()
    ));
    let mut fleet = Fleet::keepalived(&topology, program)?;
    wait_vip(console, &topology)?;
    let report = steps::run(console, &topology, &mut fleet, None);
    println!("\n{}\n{}", table::render(&report.rows), report.conclusion);
    Ok(report.passed)
}

fn run_interactive(
    console: &Console,
    dir: &Path,
    detect_ipvs: DetectIpvs,
    listeners: Vec<TcpListener>,
) -> Result<bool> {
    let start = Instant::now();
    let topology = Topology::with_vip(dir, 1, VIP.into(), INTERACTIVE_PROBE_INTERVAL)?;
    let service = WebService::start(&topology, detect_ipvs())?;
    let mut cluster = configure_cluster(&topology, &service)?;
    let token = generate_token()?;
    cluster.set_api_token(&token)?;
    form_cluster(console, &topology, &mut cluster, &service)?;
    interactive::run(console, &topology, cluster, service, listeners, &token)?;
    let overlap = topology.observer.overlap(start, Instant::now(), |_| true);
    println!("{}", steps::describe_overlap(overlap, "hamesh"));
    Ok(overlap.is_zero())
}

fn configure_cluster(topology: &Topology, service: &WebService) -> Result<Cluster> {
    let program = std::env::current_exe().context("locating the current executable")?;
    let toml = cluster_toml(VrrpVariant::V3, &PRIORITIES) + &service.toml();
    let cluster = Cluster::configure(topology, &program, &toml)?;
    Ok(if service.has_ipvs() {
        cluster
    } else {
        cluster.without_ipvs()
    })
}

fn form_cluster(
    console: &Console,
    topology: &Topology,
    cluster: &mut Cluster,
    service: &WebService,
) -> Result<()> {
    console.print(&service.describe_servers());
    cluster
        .init_and_join(&mut |command| console.print(command))
        .context("forming the cluster")?;
    wait_vip(console, topology)
}

fn wait_vip(console: &Console, topology: &Topology) -> Result<()> {
    console.print(&format!("waiting for the VIP {VIP} to become reachable"));
    topology
        .wait_stable_service(Duration::from_millis(700), TIMEOUT)
        .map(drop)
}

fn generate_token() -> Result<String> {
    let mut bytes = [0; 16];
    File::open("/dev/urandom")
        .and_then(|mut file| file.read_exact(&mut bytes))
        .context("reading /dev/urandom")?;
    Ok(format!("{:032x}", u128::from_ne_bytes(bytes)))
}

/// Prints the history of the VIP on lb1, which the faults hit most often.
fn print_events(cluster: &Cluster) -> Result<()> {
    let words = ["events", "--vip", GROUP];
    println!("{}$ hamesh {}", cluster.name(0), words.join(" "));
    let status = cluster
        .client_command(0, &words)
        .status()
        .context("starting hamesh")?;
    println!();
    ensure!(status.success(), "`hamesh events` failed: {status}");
    Ok(())
}
