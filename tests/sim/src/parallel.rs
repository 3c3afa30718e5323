//! Runs work on all CPU cores.

use std::num::NonZero;
use std::thread;

/// Runs `worker` on one thread per core, and waits for all of them.
pub fn run_on_all_cores(worker: impl Fn() + Sync) {
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, NonZero::get) {
            scope.spawn(&worker);
        }
    });
}
