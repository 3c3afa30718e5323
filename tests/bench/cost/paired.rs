//! Compares the CPU time of the same work with hamesh and with keepalived.
//!
//! Short rounds alternate between the programs on one CPU, and the result is the median ratio of
//! adjacent rounds. That cancels changes of the machine's speed.

use super::figure::Figure;
use crate::statistics::{median, percentile};
use anyhow::{Context, Result};
use hamesh_lab::wait::wait_for;
use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};
use rustix::time::{ClockId, clock_gettime};
use std::thread;
use std::time::{Duration, Instant};

/// Open sockets, over which the work can be repeated.
pub trait Flow {
    /// Returns the CPU time per unit of work in nanoseconds. Fails unless all data arrives.
    fn run_round(&self) -> Result<f64>;
}

/// Measures the flows that `open` creates in both `sites`, of which the first has hamesh.
pub fn compare<S: Sync, F: Flow>(
    work: String,
    sites: &[S; 2],
    duration: Duration,
    open: impl Fn(&S) -> Result<F> + Sync,
) -> Result<Figure> {
    let rounds = run_pinned(|| alternate(sites, duration, &open))?;
    Ok(summarise(work, &rounds))
}

/// Runs `work`, and returns the CPU time that this thread has needed for it.
pub fn measure_thread(work: impl FnOnce() -> Result<()>) -> Result<Duration> {
    let start = clock_gettime(ClockId::ThreadCPUTime);
    work()?;
    Ok((clock_gettime(ClockId::ThreadCPUTime) - start).try_into()?)
}

/// Returns pairs of adjacent rounds, with hamesh first.
fn alternate<S, F: Flow>(
    sites: &[S; 2],
    duration: Duration,
    open: impl Fn(&S) -> Result<F>,
) -> Result<Vec<[f64; 2]>> {
    for site in sites {
        wait_for("the path to deliver packets", || open(site)?.run_round())?;
    }

    let end = Instant::now() + duration;
    let mut rounds = Vec::new();
    while Instant::now() < end {
        // New sockets vary the ports and the memory layout, which would otherwise favour one
        // program throughout.
        let hamesh = open(&sites[0])?;
        let keepalived = open(&sites[1])?;

        // This order gives each program the same number of first and second positions.
        let order = [&hamesh, &keepalived, &keepalived, &hamesh];
        let [first, second, third, fourth] = order.map(Flow::run_round);
        rounds.extend([[first?, second?], [fourth?, third?]]);
    }

    Ok(rounds)
}

fn summarise(work: String, rounds: &[[f64; 2]]) -> Figure {
    let ratios = || {
        rounds
            .iter()
            .map(|[hamesh, keepalived]| hamesh / keepalived)
    };
    let [low, ratio, high] = [25, 50, 75].map(|percent| percentile(ratios(), percent));
    let [hamesh, keepalived] =
        [0, 1].map(|program| median(rounds.iter().map(|round| round[program])));
    println!(
        "{work}: {hamesh:.0} ns against {keepalived:.0} ns; ratio {ratio:.3}, quartiles {low:.3} and {high:.3}, {} rounds",
        rounds.len()
    );
    Figure::new(work, hamesh, " ns")
        .keepalived(keepalived)
        .paired_ratio(ratio)
}

/// Runs `work` on a new thread that stays on one CPU.
fn run_pinned<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let pinned = || {
        let mut cpus = CpuSet::new();
        cpus.set(sched_getcpu());
        sched_setaffinity(None, &cpus)?;
        work()
    };
    thread::scope(|scope| {
        scope
            .spawn(pinned)
            .join()
            .ok()
            .context("the sender panicked")?
    })
}
