//! Two directors with many virtual routers, as in `scale`: CPU time, advertisement spacing and
//! failback time.

use super::Options;
use super::figure::{Figure, Target, thousands};
use crate::program::Program;
use crate::routers::Routers;
use crate::scale::{self, Testbed};
use crate::statistics::median;
use anyhow::{Context, Result, ensure};
use std::path::Path;
use std::time::Duration;

const CPU_TARGET: Target = Target::Ratio(1.0);
const SPACING_TARGET: Target = Target::Value(1.05);
const FALSE_MASTER_TARGET: Target = Target::Value(0.0);
const FAILBACK_TARGET: Target = Target::Value(2.0);
/// The figure is the median of this many runs.
const FAILBACK_RUNS: usize = 3;
/// CPU times are comparable only if both programs send about the configured number of
/// advertisements.
const MAX_SPACING_FOR_CPU: f64 = 1.1;

pub fn measure(dir: &Path, options: &Options) -> Result<Vec<Figure>> {
    let label = format!("{} routers", thousands(options.routers.into()));

    let mut figures = measure_cpu(&dir.join("cpu"), options, &label)?;
    figures.push(measure_failback(&dir.join("failback"), options, &label)?);
    figures.extend(measure_overload(&dir.join("overload"), options, &label)?);
    Ok(figures)
}

fn measure_cpu(dir: &Path, options: &Options, label: &str) -> Result<Vec<Figure>> {
    let interval = Duration::from_millis(100);
    let [hamesh, keepalived] = run_both(dir, options, interval, "fast", |testbed| {
        let steady = testbed.measure_steady_state(options.window())?;
        let spacing = steady.adverts.spacing[0];
        ensure!(
            spacing <= MAX_SPACING_FOR_CPU,
            "the advertisements were {spacing:.2} intervals apart"
        );
        Ok(steady.cpu)
    })?;

    let cpu = |node: usize, state: &str| {
        let name = format!("{label} at 100 ms: CPU of the {state}");
        Figure::new(name, hamesh[node] * 100.0, " %")
            .keepalived(keepalived[node] * 100.0)
            .target(CPU_TARGET)
    };
    Ok(vec![cpu(0, "MASTER"), cpu(1, "BACKUP")])
}

fn measure_failback(dir: &Path, options: &Options, label: &str) -> Result<Figure> {
    let interval = Duration::from_millis(100);
    let [hamesh, keepalived] = run_both(dir, options, interval, "default", |testbed| {
        let mut seconds = Vec::new();
        for _ in 0..FAILBACK_RUNS {
            let failback = testbed.measure_transitions()?.failback;
            seconds.push(failback.context("the failback timed out")?.as_secs_f64());
        }

        println!("failbacks in seconds: {seconds:.2?}");
        Ok(median(seconds))
    })?;

    let name = format!("{label} at 100 ms: planned failback with the default lease");
    Ok(Figure::new(name, hamesh, " s")
        .keepalived(keepalived)
        .target(FAILBACK_TARGET))
}

fn measure_overload(dir: &Path, options: &Options, label: &str) -> Result<[Figure; 2]> {
    let interval = Duration::from_millis(10);
    let [hamesh, keepalived] = run_both(dir, options, interval, "default", |testbed| {
        Ok(testbed.measure_steady_state(options.window())?.adverts)
    })?;

    Ok([
        Figure::new(
            format!("{label} at 10 ms: median spacing"),
            hamesh.spacing[0],
            " intervals",
        )
        .keepalived(keepalived.spacing[0])
        .target(SPACING_TARGET),
        Figure::new(
            format!("{label} at 10 ms: advertisements of a false MASTER"),
            hamesh.from_backup as f64,
            "",
        )
        .keepalived(keepalived.from_backup as f64)
        .target(FALSE_MASTER_TARGET),
    ])
}

/// Returns the results of `work` for hamesh with the lease `profile`, and for keepalived.
fn run_both<T>(
    dir: &Path,
    options: &Options,
    interval: Duration,
    profile: &str,
    work: impl Fn(&mut Testbed) -> Result<T>,
) -> Result<[T; 2]> {
    let routers = Routers {
        count: options.routers,
        addresses_each: scale::VIPS_PER_ROUTER,
        interval,
    };
    let run = |program: Program| {
        println!("{program} at {interval:?}");
        let dir = dir.join(program.to_string());
        let result = Testbed::start(&dir, program, routers, profile)
            .and_then(|mut testbed| work(&mut testbed));
        result.with_context(|| format!("{program} at {interval:?}"))
    };
    Ok([run(Program::Hamesh)?, run(Program::Keepalived)?])
}
