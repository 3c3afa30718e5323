//! The memory of a director with the large table of `ipvs-table`, after its start and after many
//! reloads.

use super::figure::{Figure, Target, thousands};
use super::{Options, Row, guest};
use crate::ipvs;
use crate::ipvs_table::{Director, SERVERS, Weights, expected_table};
use crate::program::Program;
use anyhow::{Context, Result, ensure};
use hamesh_lab::host::Process;
use hamesh_lab::vm::{self, Vm};
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

const MEMORY_TARGET: Target = Target::Value(72.0);
/// "No growth", with an allowance for the allocator's free memory.
const GROWTH_TARGET: Target = Target::Value(1.0);
/// A reload takes several seconds under emulation.
const GUEST_RELOADS: u32 = 3;

/// In MiB.
struct Memory {
    after_start: f64,
    after_first_reload: f64,
    after_last_reload: f64,
}

pub fn measure(dir: &Path, options: &Options) -> Result<Vec<Figure>> {
    let reloads = if vm::is_guest() {
        GUEST_RELOADS
    } else {
        options.reloads
    };
    let run = |program: Program| {
        measure_program(dir, program, reloads, options.window())
            .with_context(|| format!("measuring {program}"))
    };
    let hamesh = run(Program::Hamesh)?;
    let keepalived = ipvs::is_available()
        .then(|| run(Program::Keepalived))
        .transpose()?;
    let figure = |work: &str, value: fn(&Memory) -> f64| {
        let work = format!("{} servers: {work}{}", thousands(SERVERS), ipvs::remark());
        keepalived.iter().map(value).fold(
            Figure::new(work, value(&hamesh), " MiB"),
            Figure::keepalived,
        )
    };
    let mut figures = vec![
        figure("memory after the start", |memory| memory.after_start).target(MEMORY_TARGET),
        figure(&format!("memory after {reloads} reloads"), |memory| {
            memory.after_last_reload
        })
        .target(MEMORY_TARGET),
    ];
    if !vm::is_guest() {
        let growth = |memory: &Memory| memory.after_last_reload - memory.after_first_reload;
        figures.push(
            figure(&format!("growth from reload 1 to {reloads}"), growth).target(GROWTH_TARGET),
        );
    }
    if keepalived.is_none() {
        figures.extend(guest::measure(Vm::default(), Row::Table, options)?);
    }
    Ok(figures)
}

/// Each reload changes the weight of one server. The memory is read `settle_time` after each step
/// has taken effect.
fn measure_program(
    dir: &Path,
    program: Program,
    reloads: u32,
    settle_time: Duration,
) -> Result<Memory> {
    let sample = |process: &Process, step: &str| {
        sleep(settle_time);
        let memory = process.memory()?;
        println!("{program} after {step}: {memory}");
        anyhow::Ok(memory.total_mib())
    };
    let weights = |reload| Weights {
        all: 1,
        one: 1 + reload,
    };
    let mut director = Director::new(program, dir, weights(0))?;
    let process = director.start()?;
    director.wait_table(&expected_table(weights(0)), &process)?;
    let after_start = sample(&process, "the start")?;
    let mut reload = |number| {
        director.reload(weights(number), &process)?;
        director
            .wait_weight(&expected_table(weights(number)), &process)
            .map(drop)
    };
    reload(1)?;
    let after_first_reload = sample(&process, "one reload")?;
    (2..=reloads).try_for_each(reload)?;
    let after_last_reload = sample(&process, &format!("{reloads} reloads"))?;
    ensure!(
        director.has_table(&expected_table(weights(reloads)))?,
        "the table is wrong after the last reload"
    );
    Ok(Memory {
        after_start,
        after_first_reload,
        after_last_reload,
    })
}
