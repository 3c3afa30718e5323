//! Measures CPU, memory, advertisement jitter and failover time of two directors with many virtual
//! routers, with hamesh and with keepalived.

mod capture;
mod testbed;

pub use testbed::Testbed;

use crate::program::Program;
use crate::routers::Routers;
use anyhow::{Result, ensure};
use hamesh_lab::workdir::with_fresh_dir;
use std::path::Path;
use std::time::Duration;
use testbed::{SETTLE_TIMEOUT, SteadyState, Transitions};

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
    /// hamesh's lease profile
    #[arg(long, default_value = "default")]
    profile: String,
}

pub const VIPS_PER_ROUTER: u8 = 4;

pub fn run(options: &Options) -> Result<()> {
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
    for &count in &options.routers {
        for &interval in &options.intervals {
            let routers = Routers {
                count,
                addresses_each: VIPS_PER_ROUTER,
                interval: Duration::from_millis(interval.into()),
            };
            for program in [Program::Hamesh, Program::Keepalived] {
                let result = with_fresh_dir("scale", |dir| measure(dir, program, routers, options));
                errors += usize::from(result.is_err());
                let columns = result.unwrap_or_else(|error| format!("error: {error:#}"));
                println!(
                    "{count:>7} {interval:>5} ms {:10} {columns}",
                    program.to_string()
                );
            }
        }
    }
    ensure!(errors == 0, "{errors} measurements ended with an error");
    Ok(())
}

/// Returns the columns of one line.
fn measure(dir: &Path, program: Program, routers: Routers, options: &Options) -> Result<String> {
    let mut testbed = Testbed::start(dir, program, routers, &options.profile)?;
    let SteadyState {
        cpu,
        memory,
        adverts,
    } = testbed.measure_steady_state(Duration::from_secs(options.seconds))?;
    let Transitions {
        failover,
        failback,
        failback_changes,
    } = testbed.measure_transitions()?;
    let [p50, p99, max] = adverts.spacing;
    let timed_out = || format!("over {} s", SETTLE_TIMEOUT.as_secs());
    let failback = failback.map_or_else(timed_out, |time| format!("{:.1} s", time.as_secs_f64()));
    Ok(format!(
        "{:>15} {:>13} {:>22} {:>14} {:>9} {:>17}",
        format!("{:.1} / {:.1}", cpu[0] * 100.0, cpu[1] * 100.0),
        format!("{:.0} / {:.0}", memory[0], memory[1]),
        format!("{p50:.2}, {p99:.2}, {max:.2}"),
        adverts.from_backup,
        failover.map_or_else(timed_out, |time| format!("{} ms", time.as_millis())),
        format!("{failback_changes}, {failback}"),
    ))
}
