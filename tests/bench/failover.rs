//! Measures the outage of one VIP after the MASTER of two directors stops or crashes, with hamesh
//! and with keepalived.

use crate::lan::with_profile;
use anyhow::{Context, Result};
use hamesh_lab::cluster::{Cluster, cluster_toml};
use hamesh_lab::host::Process;
use hamesh_lab::keepalived;
use hamesh_lab::topology::Topology;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::workdir::fresh_dir;
use nix::sys::signal::Signal;
use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

#[derive(clap::Args, Debug)]
pub struct Options {
    /// Stops and crashes per program and setting
    #[arg(long, default_value_t = 10)]
    runs: u32,
}

/// The VIP is stable once it has had one owner for this long.
const STABLE_TIME: Duration = Duration::from_millis(700);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Longer than the slowest expected failover.
const OBSERVATION_TIME: Duration = Duration::from_secs(6);

/// The configuration of both programs.
struct Setting {
    /// The advertisement interval in seconds, as written in keepalived.conf.
    interval: &'static str,
    /// hamesh's lease profile.
    profile: &'static str,
    priorities: [u8; 2],
}

const SETTINGS: [Setting; 5] = [
    Setting {
        interval: "1",
        profile: "default",
        priorities: [150, 100],
    },
    Setting {
        interval: "1",
        profile: "default",
        priorities: [254, 253],
    },
    Setting {
        interval: "1",
        profile: "dedicated",
        priorities: [254, 253],
    },
    Setting {
        interval: "0.1",
        profile: "fast",
        priorities: [150, 100],
    },
    Setting {
        interval: "0.1",
        profile: "fast",
        priorities: [254, 253],
    },
];

#[derive(Clone, Copy, Debug)]
enum Shutdown {
    /// SIGTERM.
    Planned,
    /// The cables are unplugged and the processes are killed.
    Crash,
}

/// Two directors that run the same program.
trait Pair {
    fn stop_master(&mut self, shutdown: Shutdown) -> Result<()>;
    fn restart_master(&mut self) -> Result<()>;
}

impl Pair for Cluster {
    fn stop_master(&mut self, shutdown: Shutdown) -> Result<()> {
        match shutdown {
            Shutdown::Planned => self.stop(0),
            Shutdown::Crash => self.kill(0),
        }
    }

    fn restart_master(&mut self) -> Result<()> {
        self.start(0, &[])?;
        self.wait_connected(0)
    }
}

struct KeepalivedPair<'a> {
    topology: &'a Topology,
    program: &'a Path,
    setting: &'a Setting,
    processes: [Option<Process>; 2],
}

impl KeepalivedPair<'_> {
    fn start(&mut self, number: usize) -> Result<()> {
        let (host, priority) = (
            &self.topology.directors[number].host,
            self.setting.priorities[number],
        );
        let process = keepalived::start_with_interval(
            host,
            self.program,
            VrrpVariant::V3,
            priority,
            self.setting.interval,
        )?;
        self.processes[number] = Some(process);
        Ok(())
    }
}

impl Pair for KeepalivedPair<'_> {
    fn stop_master(&mut self, shutdown: Shutdown) -> Result<()> {
        let mut process = self.processes[0]
            .take()
            .context("keepalived is not running")?;
        match shutdown {
            Shutdown::Planned => {
                process.signal(Signal::SIGTERM)?;
                process
                    .wait(SETTLE_TIMEOUT)?
                    .context("keepalived did not exit after SIGTERM")?;
            }
            Shutdown::Crash => process.kill()?,
        }
        Ok(())
    }

    fn restart_master(&mut self) -> Result<()> {
        let (host, nic) = (&self.topology.directors[0].host, hamesh_lab::LAN_NIC);
        // A crashed machine reboots without the VIP.
        host.remove_address(nic, hamesh_lab::VIP)?;
        self.start(0)
    }
}

/// Returns the longest outage of each run, sorted.
fn outages(
    topology: &Topology,
    pair: &mut dyn Pair,
    shutdown: Shutdown,
    runs: u32,
) -> Result<Vec<Duration>> {
    let mut outages = Vec::new();
    for _ in 0..runs {
        let first = topology.directors[0].host.name();
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        while topology.wait_stable_service(STABLE_TIME, SETTLE_TIMEOUT)? != first {
            anyhow::ensure!(Instant::now() < deadline, "{first} did not take the VIP");
        }
        let from = Instant::now();
        if matches!(shutdown, Shutdown::Crash) {
            plug(topology, false);
        }
        pair.stop_master(shutdown)?;
        sleep(OBSERVATION_TIME);
        outages.push(topology.observer.longest_gap(from, Instant::now()));
        plug(topology, true);
        pair.restart_master()?;
    }
    outages.sort_unstable();
    Ok(outages)
}

fn plug(topology: &Topology, plugged: bool) {
    topology.lan.set_plugged(topology.directors[0].lan, plugged);
    topology
        .mesh
        .set_plugged(topology.directors[0].mesh, plugged);
}

fn measure(topology: &Topology, pair: &mut dyn Pair, runs: u32) -> Result<[Vec<Duration>; 2]> {
    Ok([
        outages(topology, pair, Shutdown::Planned, runs)?,
        outages(topology, pair, Shutdown::Crash, runs)?,
    ])
}

pub fn run(options: &Options) -> Result<()> {
    let keepalived_path = keepalived::program()?;
    let hamesh_path = Path::new(crate::HAMESH);
    let dir = fresh_dir("failover")?;
    println!("Median and maximum outage in {} runs", options.runs);
    println!(
        "{:9} {:>8} {:>9} {:8} {:>22} {:>22} {:>18}",
        "profile", "interval", "priority", "event", "hamesh", "keepalived", "keepalived/hamesh"
    );
    let mut number = 0;
    for setting in &SETTINGS {
        let mut new_topology = |name: &str| {
            number += 1;
            let dir = dir.join(format!("{number}-{name}"));
            fs::create_dir(&dir).with_context(|| dir.display().to_string())?;
            Topology::new(&dir, 1)
        };
        let hamesh = {
            let topology = new_topology("hamesh")?;
            let toml = with_profile(
                &cluster_toml(VrrpVariant::V3, &setting.priorities),
                setting.profile,
            )
            .replace(
                "interval = \"1s\"",
                &format!("interval = \"{}ms\"", millis(setting.interval)?),
            );
            let mut cluster = Cluster::form(&topology, hamesh_path, &toml, |_| {})?;
            measure(&topology, &mut cluster, options.runs)?
        };
        let keepalived = {
            let topology = new_topology("keepalived")?;
            let program = &keepalived_path;
            let mut pair = KeepalivedPair {
                topology: &topology,
                program,
                setting,
                processes: [None, None],
            };
            pair.start(0)?;
            pair.start(1)?;
            measure(&topology, &mut pair, options.runs)?
        };
        for ((shutdown, hamesh), keepalived) in [Shutdown::Planned, Shutdown::Crash]
            .into_iter()
            .zip(hamesh)
            .zip(keepalived)
        {
            let [(hamesh, hamesh_max), (keepalived, keepalived_max)] =
                [hamesh, keepalived].map(|all| (median(&all), maximum(&all)));
            let ratio = keepalived.as_secs_f64() / hamesh.as_secs_f64().max(0.001);
            let cell = |median: Duration, worst: Duration| {
                format!("{} ms, {} ms", median.as_millis(), worst.as_millis())
            };
            println!(
                "{:9} {:>6} s {:>9} {:8} {:>22} {:>22} {ratio:>18.1}",
                setting.profile,
                setting.interval,
                format!("{}/{}", setting.priorities[0], setting.priorities[1]),
                format!("{shutdown:?}").to_lowercase(),
                cell(hamesh, hamesh_max),
                cell(keepalived, keepalived_max),
            );
        }
    }
    fs::remove_dir_all(&dir).with_context(|| dir.display().to_string())?;
    Ok(())
}

fn millis(seconds: &str) -> Result<u128> {
    Ok(Duration::try_from_secs_f64(seconds.parse()?)?.as_millis())
}

fn median(sorted: &[Duration]) -> Duration {
    sorted.get(sorted.len() / 2).copied().unwrap_or_default()
}

fn maximum(sorted: &[Duration]) -> Duration {
    sorted.last().copied().unwrap_or_default()
}
