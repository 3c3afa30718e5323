//! Loads the HTTP API of a large cluster, and verifies that the load causes no election, no lost
//! lease and no lasting memory growth.
//!
//! All clients use lb1, which is the Raft leader and holds a fifth of the VIPs.

mod clients;
mod testbed;

use crate::status::Snapshot;
use anyhow::{Context, Result, ensure};
use clap::{Parser, value_parser};
use clients::{Load, Route, RouteStats};
use hamesh_lab::host::Process;
use hamesh_lab::usage::mib;
use hamesh_lab::workdir::with_fresh_dir;
use std::collections::BTreeMap;
use std::path::Path;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};
use testbed::{Size, Testbed};

#[derive(Parser, Debug)]
pub struct Options {
    #[command(flatten)]
    size: Size,
    /// Number of concurrent clients
    #[arg(long, default_value_t = 20, value_parser = value_parser!(u32).range(1..))]
    clients: u32,
    /// Number of rounds. Memory growth is measured from the first to the last
    #[arg(long, default_value_t = 4, value_parser = value_parser!(u32).range(2..))]
    rounds: u32,
    /// Duration of the load in each round
    #[arg(long, default_value = "20s")]
    load: humantime::Duration,
    /// Time without load after each round
    #[arg(long, default_value = "12s")]
    rest: humantime::Duration,
}

/// Allows for the allocator, whose free memory varies between rounds.
const MAX_GROWTH_PERCENT: u64 = 10;
const MEMORY_SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// The memory of lb1 in one round, in KiB.
struct RoundMemory {
    peak: u64,
    /// After the time without load.
    after: u64,
}

/// The highest memory use of the node that the clients use.
pub struct PeakMemory {
    pub servers: u32,
    pub clients: u32,
    pub mib: f64,
}

pub fn run(options: &Options) -> Result<()> {
    with_fresh_dir("bench-api", |dir| verify_memory(&measure(dir, options)?))
}

/// Runs the load with the default options.
pub fn measure_peak_memory(dir: &Path) -> Result<PeakMemory> {
    let options = Options::try_parse_from(["api"])?;
    let rounds = measure(dir, &options)?;
    let peak = rounds.iter().map(|round| round.peak).max();
    Ok(PeakMemory {
        servers: options.size.servers,
        clients: options.clients,
        mib: mib(peak.context("no round has run")? << 10),
    })
}

/// Starts the cluster and runs the rounds. Fails if the load disturbs the cluster, or if a route
/// never responds.
fn measure(dir: &Path, options: &Options) -> Result<Vec<RoundMemory>> {
    println!("3 nodes, {}; {} clients", options.size, options.clients);
    let launch = Instant::now();
    let testbed = Testbed::start(dir, options.size)?;
    println!("the cluster is ready after {:.0?}", launch.elapsed());

    let daemon = testbed.daemon()?;
    let before = testbed.snapshot()?;
    let start = Instant::now();
    println!(
        "\nmemory of lb1 before the load: {} MiB",
        memory_kib(daemon)? >> 10
    );
    println!("round   peak, MiB   after, MiB   CPU, % of a core");
    let mut stats = BTreeMap::new();
    let mut rounds = Vec::new();
    for round in 1..=options.rounds {
        let (round_start, cpu_before) = (Instant::now(), daemon.cpu_time());
        let load = Load {
            size: options.size,
            clients: options.clients,
            end: round_start + *options.load,
        };
        let peak = track_peak_memory(daemon, || {
            testbed.host().netns().run(|| load.run(&mut stats))
        })?;
        let cpu = (daemon.cpu_time() - cpu_before).div_duration_f64(round_start.elapsed()) * 100.0;
        sleep(*options.rest);
        let after = memory_kib(daemon)?;
        println!(
            "{round:>5}   {:>9}   {:>10}   {cpu:>16.0}",
            peak >> 10,
            after >> 10
        );
        rounds.push(RoundMemory { peak, after });
    }

    print_response_times(&mut stats);
    verify_stability(&testbed, &before, start)?;
    for (route, stats) in stats {
        ensure!(!stats.times.is_empty(), "no request to {route} succeeded");
    }
    Ok(rounds)
}

fn print_response_times(stats: &mut BTreeMap<Route, RouteStats>) {
    println!(
        "\n{:26} {:>9} {:>7} {:>8} {:>11} {:>8} {:>8}",
        "route", "requests", "failed", "KiB", "median, ms", "p99", "max"
    );
    for (
        route,
        RouteStats {
            times,
            bytes,
            errors,
        },
    ) in stats.iter_mut()
    {
        times.sort_unstable();
        let [median, p99, max] = [50, 99, 100].map(|percent| {
            times
                .get(times.len().saturating_sub(1) * percent / 100)
                .map_or(0, Duration::as_millis)
        });
        let (requests, failed) = (times.len() + errors.len(), errors.len());
        let kib = (*bytes / times.len().max(1) as u64) >> 10;
        println!(
            "{:26} {requests:>9} {failed:>7} {kib:>8} {median:>11} {p99:>8} {max:>8}",
            route.to_string()
        );
    }
    for (route, stats) in stats {
        if let Some(error) = stats.errors.first() {
            println!("first failure of {route}: {error}");
        }
    }
}

/// Terms and fencing tokens only increase, so a comparison of the ends of the run detects every
/// change in between.
fn verify_stability(testbed: &Testbed, before: &Snapshot, start: Instant) -> Result<()> {
    let after = testbed.snapshot()?;
    let elections = after.cluster.term - before.cluster.term;
    let vips = || before.vips.iter().zip(&after.vips);
    let lost_leases = vips()
        .filter(|(before, after)| before.token != after.token)
        .count();
    let transfers = vips()
        .filter(|(before, after)| before.holder != after.holder)
        .count();
    println!(
        "\nelections: {elections} (term {} to {})",
        before.cluster.term, after.cluster.term
    );
    println!("lost leases: {lost_leases}");
    println!("VIP transfers: {transfers}");
    let observer = testbed.observer();
    println!(
        "longest time without an ARP reply for the first VIP: {:.0?}",
        observer.longest_gap(start, Instant::now())
    );
    ensure!(elections == 0, "the load caused an election");
    ensure!(
        lost_leases == 0 && transfers == 0,
        "the load caused a lost lease"
    );
    ensure!(
        observer.owned_since("lb1", start),
        "lb1 did not answer for the first VIP throughout the load"
    );
    Ok(())
}

/// The first round fills caches and starts threads, so it is the baseline.
fn verify_memory(rounds: &[RoundMemory]) -> Result<()> {
    let first = rounds.first().context("no round has run")?.after;
    let last = rounds.last().context("no round has run")?.after;
    println!(
        "memory growth from the first round to the last: {:+.1} %",
        (last as f64 / first as f64 - 1.0) * 100.0
    );
    ensure!(
        last * 100 <= first * (100 + MAX_GROWTH_PERCENT),
        "the memory grew by more than {MAX_GROWTH_PERCENT} %"
    );
    Ok(())
}

/// Runs `work`, and returns the highest [`memory_kib`] of a node during that time.
fn track_peak_memory(daemon: &Process, work: impl FnOnce() -> Result<()> + Send) -> Result<u64> {
    thread::scope(|scope| {
        let worker = scope.spawn(work);
        let mut peak = 0;
        while !worker.is_finished() {
            peak = peak.max(memory_kib(daemon)?);
            sleep(MEMORY_SAMPLE_INTERVAL);
        }
        worker
            .join()
            .ok()
            .context("the load generator panicked")?
            .map(|()| peak)
    })
}

fn memory_kib(daemon: &Process) -> Result<u64> {
    Ok(daemon.memory()?.total() >> 10)
}
