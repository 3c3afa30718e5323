//! `hamesh demo`: failover of a small cluster on this machine.
//!
//! The demo creates three directors, a witness, two clients and, if keepalived is installed, a keepalived peer, all in
//! its own namespaces. It forms the cluster with the normal commands, injects faults and measures them on the wire.

mod fleet;
mod steps;
mod table;

use crate::keepalived;
use crate::topology::{PRIORITIES, Topology};
use crate::variant::VrrpVariant;
use crate::workdir::fresh_dir;
use crate::{cluster, sandbox};
use anyhow::{Context, Result};
use clap::ValueEnum;
use fleet::Fleet;
use std::fs;
use std::process::ExitCode;
use std::time::Duration;
use steps::Console;

/// The options of `hamesh demo`.
#[derive(clap::Args, Debug)]
pub struct Options {
    /// Run the same faults against this program instead of hamesh, for comparison
    #[arg(long)]
    versus: Option<Versus>,
    /// Keep configurations, data and logs even if the demo succeeds
    #[arg(long)]
    keep: bool,
}

/// The programs that hamesh can be compared with.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Versus {
    /// The keepalived that is installed.
    Keepalived,
}

/// Runs the demo. It must be called before the process has started a second thread.
///
/// The exit code is 1 when two hamesh nodes ever owned the VIP at once, or a fault had no recovery.
///
/// # Errors
/// The test network cannot be created, or the cluster cannot be formed.
pub fn run(options: &Options) -> Result<ExitCode> {
    if let Some(code) = sandbox::enter()? {
        return Ok(code);
    }
    let dir = fresh_dir("demo")?;
    let passed = run_in(options, &dir).with_context(|| format!("logs are kept in {}", dir.display()))?;
    if passed && !options.keep {
        fs::remove_dir_all(&dir).with_context(|| dir.display().to_string())?;
    } else {
        println!("Logs are kept in {}", dir.display());
    }
    Ok(if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn run_in(options: &Options, dir: &std::path::Path) -> Result<bool> {
    let keepalived = keepalived::program();
    let console = Console::new();
    console.print("a LAN 10.77.0.0/24, a mesh network 10.78.0.0/24, hosts lb1 lb2 lb3 witness client1 client2");
    let topology = Topology::new(dir, 1)?;
    let fleet = match options.versus {
        Some(Versus::Keepalived) => {
            let program = keepalived?;
            console.print(&format!("{} on lb1, lb2 and lb3, priorities {PRIORITIES:?}", program.display()));
            Fleet::keepalived(&topology, program)?
        }
        None => {
            let program = std::env::current_exe().context("locating the current executable")?;
            let toml = cluster::cluster_toml(VrrpVariant::V3, &PRIORITIES);
            let formed = cluster::Cluster::form(&topology, &program, &toml, |command| console.print(command));
            Fleet::hamesh(formed.context("forming the cluster")?, keepalived.ok())
        }
    };
    console.print("waiting for the VIP 10.77.0.100 to become reachable");
    topology.wait_stable_service(Duration::from_millis(700), Duration::from_secs(20))?;
    let report = console.run_steps(&topology, fleet);
    println!("\n{}", table::render(&report.rows));
    println!("{}", report.verdict);
    Ok(report.passed)
}
