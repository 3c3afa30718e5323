//! Two directors with many virtual routers, as in `scale`: CPU time, advertisement spacing and
//! failback time.

use super::Options;
use super::figure::{Figure, Target, thousands};
use crate::program::Program;
use crate::routers::Routers;
use crate::scale::{self, Testbed};
use anyhow::{Context, Result, ensure};
use std::path::Path;
use std::time::Duration;

const CPU_TARGET: Target = Target::Ratio(1.0);
const SPACING_TARGET: Target = Target::Value(1.05);
const FALSE_MASTER_TARGET: Target = Target::Value(0.0);
const FAILBACK_TARGET: Target = Target::Value(2.0);
/// CPU times are comparable only if both programs send about the configured number of
/// advertisements.
const MAX_SPACING_FOR_CPU: f64 = 1.1;

pub fn measure(dir: &Path, options: &Options) -> Result<Vec<Figure>> {
    let [hamesh, keepalived] = run_both(dir, options, Duration::from_millis(100), |testbed| {
        let steady = testbed.measure_steady_state(options.window())?;
        let spacing = steady.adverts.spacing[0];
        ensure!(
            spacing <= MAX_SPACING_FOR_CPU,
            "the advertisements were {spacing:.2} intervals apart"
        );
        Ok((
            steady.cpu,
            testbed
                .measure_transitions()?
                .failback
                .context("the failback timed out")?,
        ))
    })?;
    let label = format!("{} routers", thousands(options.routers.into()));
    let cpu = |node: usize, state: &str| {
        let figure = Figure::new(
            format!("{label} at 100 ms: CPU of the {state}"),
            hamesh.0[node] * 100.0,
            " %",
        );
        figure
            .keepalived(keepalived.0[node] * 100.0)
            .target(CPU_TARGET)
    };
    let failback = Figure::new(
        format!("{label} at 100 ms: planned failback"),
        hamesh.1.as_secs_f64(),
        " s",
    );
    let failback = failback
        .keepalived(keepalived.1.as_secs_f64())
        .target(FAILBACK_TARGET);
    let mut figures = vec![cpu(0, "MASTER"), cpu(1, "BACKUP"), failback];

    let [hamesh, keepalived] = run_both(dir, options, Duration::from_millis(10), |testbed| {
        Ok(testbed.measure_steady_state(options.window())?.adverts)
    })?;
    figures.extend([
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
    ]);
    Ok(figures)
}

/// Returns the results of `work` for hamesh and for keepalived.
fn run_both<T>(
    dir: &Path,
    options: &Options,
    interval: Duration,
    work: impl Fn(&mut Testbed) -> Result<T>,
) -> Result<[T; 2]> {
    let routers = Routers {
        count: options.routers,
        addresses_each: scale::VIPS_PER_ROUTER,
        interval,
    };
    let run = |program: Program| {
        println!("{program} at {interval:?}");
        let dir = dir.join(format!("{program}-{}", interval.as_millis()));
        let result =
            Testbed::start(&dir, program, routers, None).and_then(|mut testbed| work(&mut testbed));
        result.with_context(|| format!("{program} at {interval:?}"))
    };
    Ok([run(Program::Hamesh)?, run(Program::Keepalived)?])
}
