//! Measures CPU, memory, advertisement jitter and failover time of two directors with many virtual routers, with hamesh
//! and with keepalived.
//!
//! The LANs are veth pairs, so that the lab's user-space switch is not a bottleneck.

mod capture;
mod network;

use crate::routers::Routers;
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::Cluster;
use hamesh_lab::host::Process;
use hamesh_lab::workdir::fresh_dir;
use network::Network;
use nix::sys::signal::Signal;
use rustix::process::{Resource, getrlimit, setrlimit};
use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

#[derive(clap::Args, Debug)]
pub struct Options {
    /// Numbers of virtual routers, each with four addresses
    #[arg(long, value_delimiter = ',', default_values_t = [250, 1000])]
    routers: Vec<u16>,
    /// Advertisement intervals in milliseconds
    #[arg(long, value_delimiter = ',', default_values_t = [1000, 100, 10])]
    intervals: Vec<u16>,
    /// Duration of each steady-state measurement
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// hamesh's lease profile [default: `fast` for intervals of 100 to 999 ms, otherwise `default`]
    #[arg(long)]
    profile: Option<String>,
}

const VIPS_PER_ROUTER: u8 = 4;
/// Limits the wait for one director to own all addresses.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(180);
/// The pause between two phases.
const PHASE_PAUSE: Duration = Duration::from_secs(5);

/// Two directors that run the same program. The first has the higher priority.
trait Pair {
    fn processes(&self) -> Result<[&Process; 2]>;
    fn kill_master(&mut self) -> Result<()>;
    fn restart_master(&mut self) -> Result<()>;
}

impl Pair for Cluster {
    fn processes(&self) -> Result<[&Process; 2]> {
        Ok([self.process(0)?, self.process(1)?])
    }

    fn kill_master(&mut self) -> Result<()> {
        self.kill(0)
    }

    fn restart_master(&mut self) -> Result<()> {
        self.start(0, &[])
    }
}

struct KeepalivedPair<'a> {
    network: &'a Network,
    size: Routers,
    processes: [Option<Process>; 2],
}

impl KeepalivedPair<'_> {
    fn start(&mut self, number: usize) -> Result<()> {
        self.processes[number] = Some(self.network.keepalived(number, self.size)?);
        Ok(())
    }
}

impl Pair for KeepalivedPair<'_> {
    fn processes(&self) -> Result<[&Process; 2]> {
        let [Some(first), Some(second)] = &self.processes else { anyhow::bail!("keepalived is not running") };
        Ok([first, second])
    }

    fn kill_master(&mut self) -> Result<()> {
        let mut process = self.processes[0].take().context("keepalived is not running")?;
        process.kill()?;
        self.network.remove_vips(0)
    }

    fn restart_master(&mut self) -> Result<()> {
        self.start(0)
    }
}

/// The results of one program at one size.
struct Measurement {
    /// MASTER and BACKUP, as fractions of one core.
    cpu: [f64; 2],
    /// MASTER and BACKUP, in MiB.
    memory: [f64; 2],
    /// The gap between advertisements, in intervals: median, p99, maximum.
    spacing: [f64; 3],
    /// Advertisements that the BACKUP sent in the steady state.
    backup_adverts: u64,
    /// From killing the MASTER until the BACKUP has announced every address.
    failover: String,
    /// The number and the duration of owner changes after the first director restarts.
    failback: String,
}

enum Outcome {
    Settled(Measurement),
    /// The first director never had all addresses.
    Unsettled {
        vips: usize,
    },
}

fn measure(network: &Network, size: Routers, seconds: u64, pair: &mut dyn Pair) -> Result<Outcome> {
    let started = Instant::now();
    while network.vip_count(0)? < size.addresses() {
        if started.elapsed() >= SETTLE_TIMEOUT {
            return Ok(Outcome::Unsettled { vips: network.vip_count(0)? });
        }
        sleep(PHASE_PAUSE / 5);
    }
    sleep(PHASE_PAUSE);
    let window = Duration::from_secs(seconds);
    let before = pair.processes()?.map(Process::cpu_time);
    let adverts = network.capture_adverts(window, size)?;
    let after = pair.processes()?.map(Process::cpu_time);
    let [master, backup] = pair.processes()?;
    let memory = [master.memory()?.total_mib(), backup.memory()?.total_mib()];
    let cpu = [0, 1].map(|node| after[node].saturating_sub(before[node]).as_secs_f64() / window.as_secs_f64());
    let owners = network.watch_owners()?;
    pair.kill_master()?;
    let timed_out = || format!("over {} s", SETTLE_TIMEOUT.as_secs());
    let failover = owners.wait_owns_all(1, size, SETTLE_TIMEOUT);
    let failover = failover.map_or_else(timed_out, |elapsed| format!("{} ms", elapsed.as_millis()));
    sleep(PHASE_PAUSE);
    owners.reset();
    pair.restart_master()?;
    let failback = owners.wait_owns_all(0, size, SETTLE_TIMEOUT);
    sleep(PHASE_PAUSE);
    let (changes, elapsed) = owners.changes();
    let elapsed = failback.map_or_else(timed_out, |_| format!("{:.1} s", elapsed.as_secs_f64()));
    let failback = format!("{changes}, {elapsed}");
    Ok(Outcome::Settled(Measurement {
        cpu,
        memory,
        spacing: adverts.spacing,
        backup_adverts: adverts.from_backup,
        failover,
        failback,
    }))
}

pub fn run(options: &Options) -> Result<()> {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit)?;
    let dir = fresh_dir("scale")?;
    println!("CPU and memory are MASTER / BACKUP. Gaps between advertisements are in intervals.");
    println!(
        "{:>7} {:>8} {:10} {:>15} {:>13} {:>22} {:>14} {:>9} {:>17}",
        "routers",
        "interval",
        "program",
        "% of a core",
        "MiB",
        "gap p50, p99, max",
        "BACKUP adverts",
        "failover",
        "changes, failback"
    );
    let mut errors = 0;
    for &routers in &options.routers {
        for &interval in &options.intervals {
            let size = Routers {
                count: routers,
                addresses_each: VIPS_PER_ROUTER,
                interval: Duration::from_millis(interval.into()),
            };
            for program in ["hamesh", "keepalived"] {
                let dir = dir.join(format!("{program}-{routers}-{interval}"));
                fs::create_dir(&dir).with_context(|| dir.display().to_string())?;
                let columns = match measure_program(&dir, size, options, program) {
                    Ok(Outcome::Settled(result)) => format_columns(&result),
                    Ok(Outcome::Unsettled { vips }) => {
                        format!("only {vips} of {} addresses after {SETTLE_TIMEOUT:?}", size.addresses())
                    }
                    Err(error) => {
                        errors += 1;
                        format!("error: {error:#}")
                    }
                };
                println!("{routers:>7} {interval:>5} ms {program:10} {columns}");
            }
        }
    }
    fs::remove_dir_all(&dir).with_context(|| dir.display().to_string())?;
    ensure!(errors == 0, "{errors} measurements ended with an error");
    Ok(())
}

fn measure_program(dir: &Path, size: Routers, options: &Options, program: &str) -> Result<Outcome> {
    let network = Network::new(dir)?;
    if program == "hamesh" {
        let mut cluster = network.cluster(size, options.profile.as_deref())?;
        return measure(&network, size, options.seconds, &mut cluster);
    }
    let mut pair = KeepalivedPair { network: &network, size, processes: [None, None] };
    pair.start(0)?;
    pair.start(1)?;
    let outcome = measure(&network, size, options.seconds, &mut pair);
    for mut process in pair.processes.into_iter().flatten() {
        process.signal(Signal::SIGTERM)?;
        process.wait(SETTLE_TIMEOUT)?;
    }
    outcome
}

fn format_columns(result: &Measurement) -> String {
    let Measurement { cpu: [master, backup], memory: [m1, m2], spacing: [p50, p99, max], failover, failback, .. } =
        result;
    format!(
        "{:>15} {:>13} {:>22} {:>14} {failover:>9} {failback:>17}",
        format!("{:.1} / {:.1}", master * 100.0, backup * 100.0),
        format!("{m1:.0} / {m2:.0}"),
        format!("{:.2}, {:.2}, {:.2}", p50, p99, max),
        result.backup_adverts,
    )
}
