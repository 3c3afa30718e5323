//! Measures the CPU time and the memory that hamesh needs for each kind of work, and compares them
//! with keepalived and with hamesh's targets.
//!
//! A row is one experiment, and yields several figures. It fails if the work was not done, but not
//! if it misses a target.

mod active_pair;
mod change;
mod checks;
mod clients;
mod effects;
mod figure;
mod guest;
mod idle;
mod line;
mod packets;
mod paired;
mod pool;
mod publish;
mod routers;
mod sharing;
mod table;
mod traffic;

use crate::report;
use anyhow::{Result, ensure};
use clap::{ValueEnum, value_parser};
use figure::Figure;
use hamesh_lab::workdir::with_fresh_dir;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

#[derive(clap::Args, Debug)]
pub struct Options {
    /// The rows to measure [default: all]
    rows: Vec<Row>,
    /// Write the results of these rows into the table in `tests/bench/README.md`
    #[arg(long)]
    publish: bool,
    /// Duration of each steady-state measurement; `effects`, `clients` and `change` have fixed durations
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u64).range(1..))]
    seconds: u64,
    /// On a kernel without IPVS, skip the comparisons in the virtual machine
    #[arg(long)]
    no_vm: bool,
    /// `checks`: checks per second
    #[arg(long, default_value_t = 5_000, value_parser = value_parser!(u32).range(1..=50_000))]
    check_rate: u32,
    /// `table`: number of reloads
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u32).range(2..))]
    reloads: u32,
    /// `routers`: number of virtual routers
    #[arg(long, default_value_t = 1_000, value_parser = value_parser!(u16).range(1..=1_000))]
    routers: u16,
    /// `sharing`: cluster sizes
    #[arg(long, value_delimiter = ',', default_values_t = [3, 9], value_parser = value_parser!(u8).range(2..100))]
    directors: Vec<u8>,
    /// `sharing`: number of real servers
    #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u32).range(200..=100_000))]
    shared_servers: u32,
    /// `sharing`: time between two checks of a server by one director
    #[arg(long, default_value = "10s")]
    check_interval: humantime::Duration,
    /// `sharing`: lease profile. With shorter timers, 24 daemons can overload a machine with two
    /// cores
    #[arg(long, default_value = "wan")]
    profile: String,
}

impl Options {
    fn window(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Row {
    /// CPU time per UDP packet on a MASTER
    Packets,
    /// CPU time per HTTP request through HAProxy and through IPVS
    Traffic,
    /// Wake-ups, CPU and memory of an idle holder
    Idle,
    /// Address events, broadcasts and disk writes of an idle pair, during 10 minutes
    Effects,
    /// CPU time per TCP check, and memory
    Checks,
    /// Memory with 37,205 real servers, after the start and after many reloads
    Table,
    /// Peak memory with 37,205 real servers and 20 API clients
    Clients,
    /// CPU time when one server changes its state, among 100 and among 37,205
    Change,
    /// Time until an added server is in use on every director
    Pool,
    /// CPU, advertisement spacing and failback time with many virtual routers
    Routers,
    /// Time until stable, CPU, memory and the time to remove a failed server, with many daemons
    /// that share their checks
    Sharing,
}

impl Row {
    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    fn measure(self, options: &Options) -> Result<Vec<Figure>> {
        with_fresh_dir(&self.name(), |dir| match self {
            Self::Packets => packets::measure(dir, options.window()),
            Self::Traffic => traffic::measure(dir, options),
            Self::Idle => idle::measure(dir, options.window()),
            Self::Effects => effects::measure(dir),
            Self::Checks => checks::measure(dir, options),
            Self::Table => table::measure(dir, options),
            Self::Clients => clients::measure(dir),
            Self::Change => change::measure(dir),
            Self::Pool => pool::measure(dir),
            Self::Routers => routers::measure(dir, options),
            Self::Sharing => sharing::measure(dir, options),
        })
    }
}

/// Continues after a row has failed, and prints and publishes the others.
pub fn run(options: &Options) -> Result<()> {
    let rows = if options.rows.is_empty() {
        Row::value_variants()
    } else {
        &options.rows
    };
    let (mut measured, mut failed) = (BTreeMap::new(), Vec::new());
    for &row in rows {
        println!("== {}", row.name());
        let start = Instant::now();
        match row.measure(options) {
            Ok(figures) => measured.extend([(row, figures)]),
            Err(error) => {
                println!("error: {error:#}");
                failed.push(row.name());
            }
        }
        println!("({:.0?})\n", start.elapsed());
    }
    println!(
        "{}",
        report::terminal_table(
            figure::HEADER,
            measured.values().flatten().map(Figure::cells)
        )
    );
    if options.publish && !measured.is_empty() {
        publish::publish(measured)?;
    }
    ensure!(
        failed.is_empty(),
        "these rows ended with an error: {}",
        failed.join(", ")
    );
    Ok(())
}

/// The part of [`run`] that needs the kernel of the virtual machine.
pub fn run_in_guest(options: &Options) -> Result<()> {
    options
        .rows
        .iter()
        .try_for_each(|row| guest::print_figures(&row.measure(options)?))
}
