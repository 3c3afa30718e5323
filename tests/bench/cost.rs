//! Measures the CPU time and the memory that hamesh needs for each kind of work, and compares them with keepalived and
//! with hamesh's targets.
//!
//! A row is one experiment, and yields several figures. It fails if the work was not done, but not if it misses a
//! target.

mod figure;
mod idle;
mod packets;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use figure::Figure;
use hamesh_lab::workdir::with_fresh_dir;
use std::path::Path;
use std::time::{Duration, Instant};

#[derive(clap::Args, Debug)]
pub struct Options {
    /// The rows to measure [default: all]
    rows: Vec<Row>,
    /// Duration of each steady-state measurement
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
}

impl Options {
    fn window(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Row {
    /// CPU time per UDP packet on a MASTER
    Packets,
    /// Wake-ups, CPU and memory of an idle holder
    Idle,
}

impl Row {
    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    fn measure(self, dir: &Path, options: &Options) -> Result<Vec<Figure>> {
        match self {
            Self::Packets => packets::measure(dir, options.window()),
            Self::Idle => idle::measure(dir, options.window()),
        }
    }
}

pub fn run(options: &Options) -> Result<()> {
    let rows = if options.rows.is_empty() { Row::value_variants() } else { &options.rows };
    let (mut figures, mut failed) = (Vec::new(), Vec::new());
    for row in rows {
        println!("== {}", row.name());
        let start = Instant::now();
        match with_fresh_dir(&row.name(), |dir| row.measure(dir, options)).with_context(|| row.name()) {
            Ok(measured) => figures.extend(measured),
            Err(error) => {
                println!("error: {error:#}");
                failed.push(row.name());
            }
        }
        println!("({:.0?})\n", start.elapsed());
    }
    println!("{}", figure::terminal_table(&figures));
    ensure!(failed.is_empty(), "these rows ended with an error: {}", failed.join(", "));
    Ok(())
}
