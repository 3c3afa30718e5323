//! A deterministic simulator and a model checker for the lease protocol. See README.md.

pub mod model;
pub mod simulator;

mod checks;
mod clocks;
mod faults;
mod hands;
mod kernel;
mod lan;
mod liveness;
mod log;
mod net;
mod node;
mod program;
mod queue;
mod raft;
mod voters;
mod world;

use std::num::NonZero;
use std::thread;

/// Runs `worker` on one thread per core, and waits for all of them.
fn run_on_all_cores(worker: impl Fn() + Sync) {
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, NonZero::get) {
            scope.spawn(&worker);
        }
    });
}
