//! The command line behind `tests/run sim` and `tests/run model`.

use clap::{Args, Parser, value_parser};
use hamesh_fencing::clock::MAX_DRIFT_PPM;
use hamesh_sim::{model, simulator};
use std::process::ExitCode;
use std::time::Instant;

/// Check the director and the lease protocol by simulation or exhaustive search
#[derive(Parser)]
enum Command {
    /// Run random fault schedules
    Sim(SimOptions),
    /// Search every state of a small cluster
    Model {
        /// Search larger state spaces
        #[arg(long)]
        long: bool,
        /// Abandon a state space after N states
        #[arg(long, value_name = "N", default_value_t = model::MAX_STATES)]
        max_states: usize,
    },
}

#[derive(Args)]
struct SimOptions {
    /// Run N schedules
    #[arg(long, value_name = "N", group = "length", default_value_t = 8000)]
    runs: u64,
    /// Run for N minutes
    #[arg(long, value_name = "N", group = "length")]
    minutes: Option<u64>,
    /// Replay one schedule and print its trace
    #[arg(long, value_name = "N", group = "length")]
    seed: Option<u64>,
    /// The first seed
    #[arg(
        long,
        value_name = "SEED",
        conflicts_with = "seed",
        default_value_t = 1
    )]
    from: u64,
    /// The maximum clock drift
    #[arg(long, value_name = "PPM", default_value_t = MAX_DRIFT_PPM)]
    #[arg(value_parser = value_parser!(u32).range(..1_000_000))]
    drift: u32,
    /// Stop at the first violation
    #[arg(long)]
    fail_fast: bool,
}

fn main() -> ExitCode {
    let result = match Command::parse() {
        Command::Sim(options) => simulate(options),
        Command::Model { long, max_states } => model::check(long, max_states),
    };
    if let Err(error) = result {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn simulate(
    SimOptions {
        runs,
        minutes,
        seed,
        from,
        drift,
        fail_fast,
    }: SimOptions,
) -> Result<(), String> {
    if !simulator::is_deterministic(seed.unwrap_or(from), drift) {
        return Err("the simulation is not deterministic".to_owned());
    }
    if let Some(seed) = seed {
        return simulator::replay(seed, drift);
    }
    let end = if minutes.is_some() {
        u64::MAX
    } else {
        from.saturating_add(runs)
    };
    let start = Instant::now();
    let report = simulator::explore(from..end, drift, |report| {
        (fail_fast && !report.violations.is_empty())
            || minutes.is_some_and(|minutes| start.elapsed().as_secs() / 60 >= minutes)
    });
    println!("{report}");
    if !report.violations.is_empty() {
        Err("a property was violated".to_owned())
    } else if !report.missing_events().is_empty() {
        Err("some required events never occurred; run more schedules".to_owned())
    } else {
        Ok(())
    }
}
