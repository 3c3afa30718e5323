//! Keeps three directors busy for a long time, and verifies that their memory, descriptors and disk
//! use stay flat.

mod samples;
mod workload;

use anyhow::{Result, ensure};
use hamesh_lab::workdir::with_fresh_dir;
use samples::{Sample, Series};
use std::path::Path;
use std::time::{Duration, Instant};
use workload::Workload;

#[derive(clap::Args, Debug)]
pub struct Options {
    /// Duration of the load
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..=1440))]
    minutes: u64,
}

/// The event history and the Raft log grow up to fixed limits. In a shorter run, they are still
/// growing after the warm-up, which is its first third.
const MIN_MINUTES_FOR_RATING: u64 = 30;
const PROGRESS_LINES: u32 = 30;

pub fn run(options: &Options) -> Result<()> {
    with_fresh_dir("soak", |dir| soak(dir, options.minutes))
}

fn soak(dir: &Path, minutes: u64) -> Result<()> {
    let duration = Duration::from_mins(minutes);
    let mut workload = Workload::start(dir)?;
    let mut series = Series::new(duration);
    println!("{}\n", workload::describe());
    samples::print_header();
    let (start, mut next_line) = (Instant::now(), Duration::ZERO);
    while start.elapsed() < duration {
        workload.step()?;
        let sample = Sample::take(workload.cluster(), start.elapsed())?;
        if start.elapsed() >= next_line {
            sample.print();
            next_line += duration / PROGRESS_LINES;
        }
        series.push(sample);
    }
    println!("\n{}\n", workload.finish()?);
    let growing = series.compare_thirds();
    if minutes < MIN_MINUTES_FOR_RATING {
        println!(
            "no rating: the event history and the Raft log need a run of {MIN_MINUTES_FOR_RATING} minutes to fill"
        );
        return Ok(());
    }
    ensure!(
        growing.is_empty(),
        "still growing after the warm-up: {}",
        growing.join(", ")
    );
    println!("memory, descriptors and disk use are flat");
    Ok(())
}
