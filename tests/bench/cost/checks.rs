//! The CPU time per TCP check on one director, and its memory.

use super::figure::{Figure, Target, thousands};
use super::{Options, Row, guest};
use crate::check_rate::{CheckKind, Network};
use crate::ipvs;
use crate::program::Program;
use anyhow::{Result, ensure};
use hamesh_lab::vm::{self, Vm};
use std::path::Path;

const CPU_TARGET: Target = Target::Ratio(0.9);
const MEMORY_TARGET: Target = Target::Value(48.0);
/// Checks per second under emulation.
const GUEST_RATE: u32 = 1_000;

pub fn measure(dir: &Path, options: &Options) -> Result<Vec<Figure>> {
    let rate = if vm::is_guest() {
        GUEST_RATE
    } else {
        options.check_rate
    };
    let network = Network::new(dir, options.window())?;
    let hamesh = Cost::measure(&network, Program::Hamesh, rate)?;
    let figure = |work: &str, value, unit| {
        Figure::new(
            format!("{} TCP checks/s: {work}{}", thousands(rate), ipvs::remark()),
            value,
            unit,
        )
    };
    let cpu = figure("CPU per check", hamesh.micros_per_check, " µs");
    let memory = figure("memory", hamesh.memory, " MiB").target(MEMORY_TARGET);
    // keepalived's checker exits at once on a kernel without IPVS.
    if !ipvs::is_available() {
        // This clock counts instructions, so the result does not depend on the emulator's speed.
        let vm = Vm {
            virtual_time: true,
            ..Vm::default()
        };
        return Ok([vec![cpu, memory], guest::measure(vm, Row::Checks, options)?].concat());
    }
    let keepalived = Cost::measure(&network, Program::Keepalived, rate)?;
    let cpu = cpu
        .keepalived(keepalived.micros_per_check)
        .target(CPU_TARGET);
    Ok(if vm::is_guest() {
        vec![cpu]
    } else {
        vec![cpu, memory.keepalived(keepalived.memory)]
    })
}

struct Cost {
    micros_per_check: f64,
    /// In MiB.
    memory: f64,
}

impl Cost {
    fn measure(network: &Network, program: Program, rate: u32) -> Result<Self> {
        let busy = network.measure(program, CheckKind::Tcp, rate)?;
        ensure!(
            busy.sustains(rate),
            "{program} does not sustain {rate} checks per second"
        );
        let idle = network.measure(program, CheckKind::None, 1)?;
        Ok(Self {
            micros_per_check: busy.micros_per_check(idle),
            memory: busy.memory,
        })
    }
}
