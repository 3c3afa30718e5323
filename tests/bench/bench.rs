//! Benchmarks: `cargo bench --bench bench -- NAME`. They report measurements, and fail only on an
//! error or a violated invariant.

mod api;
mod availability;
mod check_rate;
mod cost;
mod failover;
mod firewall;
mod gate;
mod growth;
mod ipvs;
mod ipvs_table;
mod lan;
mod pacemaker;
mod program;
mod report;
mod routed;
mod routers;
mod scale;
mod servers;
mod services;
mod single_node;
mod sizes;
mod soak;
mod statistics;
mod status;
mod tracked_process;

use anyhow::Result;
use clap::{CommandFactory, Parser, Subcommand};
use hamesh_lab::vm::{self, Vm};
use hamesh_lab::workdir::with_fresh_dir;
use hamesh_lab::{gate_fixture, guest, sandbox};
use rustix::process::{Resource, getrlimit, setrlimit};
use std::path::Path;
use std::process::ExitCode;

/// The binary under test.
const HAMESH: &str = env!("CARGO_BIN_EXE_hamesh");

/// Measures the latency and resource use of hamesh.
#[derive(Parser, Debug)]
#[command(bin_name = "cargo bench --bench bench --")]
struct Options {
    #[command(subcommand)]
    benchmark: Option<Benchmark>,
    /// Appended by `cargo bench`, and ignored
    #[arg(long = "bench", global = true, hide = true)]
    _bench: bool,
}

#[derive(Subcommand, Debug)]
enum Benchmark {
    /// Outage and time with two owners in faults and operator mistakes, compared with keepalived
    Availability(availability::Options),
    /// CPU and memory use against their targets, compared with keepalived
    Cost(cost::Options),
    /// Verifies that memory, descriptors and disk use stay flat during failovers, reloads and
    /// scrapes
    Soak(soak::Options),
    /// When the kernel closes the gate of a frozen process, and the cost of a lease renewal
    Gate(gate::Options),
    /// Time of nft and iptables-nft commands on a holder, compared with a host without hamesh
    Firewall(firewall::Options),
    /// Outage after the MASTER stops or crashes, compared with keepalived
    Failover(failover::Options),
    /// Power loss, frozen daemons and idle cost on three nodes, compared with Pacemaker
    Pacemaker,
    /// Outage of routed and anycast VIPs after each fault and planned change, with FRR and BIRD
    Routed(routed::Options),
    /// Idle CPU, packets, memory and failover of a cluster that grows to 3, 9 and 17 nodes
    Growth,
    /// CPU, memory, advertisement jitter and failover time with many virtual routers, compared with
    /// keepalived
    Scale(scale::Options),
    /// Response times, memory and cluster stability while many clients use the HTTP API of a large
    /// cluster
    Api(api::Options),
    /// Time of each command and API route at three sizes of the configuration, with and without
    /// warnings
    Sizes,
    /// Time to load, change and remove a large IPVS table, compared with keepalived (in a VM)
    IpvsTable,
    /// Highest health check rate that hamesh and keepalived both sustain, and CPU time per check
    /// (in a VM)
    CheckRate,
    /// Internal: the process that `gate` freezes
    #[command(hide = true, name = gate_fixture::CHILD_ARGUMENT)]
    GateProcess { vip: std::net::IpAddr },
    /// Internal: the servers in a guest of `availability`
    #[command(hide = true, name = guest::SERVER_ARGUMENT)]
    GuestServers { host: String },
}

fn main() -> Result<ExitCode> {
    raise_file_limit()?;
    match Options::parse().benchmark {
        Some(Benchmark::Availability(options)) => {
            return run_in_sandbox(|| availability::run(&options));
        }
        Some(Benchmark::Cost(options)) if vm::is_guest() => cost::run_in_guest(&options)?,
        Some(Benchmark::Cost(options)) => return run_in_sandbox(|| cost::run(&options)),
        Some(Benchmark::Soak(options)) => return run_in_sandbox(|| soak::run(&options)),
        Some(Benchmark::Gate(options)) => return run_in_sandbox(|| gate::run(&options)),
        Some(Benchmark::Firewall(options)) => return run_in_sandbox(|| firewall::run(&options)),
        Some(Benchmark::Failover(options)) => return run_in_sandbox(|| failover::run(&options)),
        Some(Benchmark::Pacemaker) => return run_in_sandbox(pacemaker::run),
        Some(Benchmark::Routed(options)) => return run_in_sandbox(|| routed::run(&options)),
        Some(Benchmark::Growth) => return run_in_sandbox(growth::run),
        Some(Benchmark::Scale(options)) => return run_in_sandbox(|| scale::run(&options)),
        Some(Benchmark::Api(options)) => return run_in_sandbox(|| api::run(&options)),
        Some(Benchmark::Sizes) => return run_in_sandbox(sizes::run),
        Some(Benchmark::IpvsTable) => run_in_vm("ipvs-table", ipvs_table::run)?,
        Some(Benchmark::CheckRate) => run_in_vm("check-rate", check_rate::run)?,
        Some(Benchmark::GateProcess { .. }) => gate_fixture::run_child()?,
        Some(Benchmark::GuestServers { host }) => guest::run_servers(&host)?,
        None => Options::command().print_help()?,
    }
    Ok(ExitCode::SUCCESS)
}

/// keepalived and the real servers inherit this limit, and need a descriptor for each running
/// check.
fn raise_file_limit() -> Result<()> {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    Ok(setrlimit(Resource::Nofile, limit)?)
}

fn run_in_sandbox(run: impl FnOnce() -> Result<()>) -> Result<ExitCode> {
    if let Some(code) = sandbox::enter()? {
        return Ok(code);
    }

    report::print_conditions()?;
    run()?;
    Ok(ExitCode::SUCCESS)
}

fn run_in_vm(name: &str, run: fn(&Path) -> Result<()>) -> Result<()> {
    if vm::is_guest() {
        with_fresh_dir(name, run)
    } else {
        report::print_conditions()?;
        Vm::default().run_current_exe(&[name])
    }
}
