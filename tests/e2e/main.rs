//! End-to-end tests: the hamesh binary, real peers and the real kernel, in network namespaces and virtual machines.
//! `tests/README.md` explains how to run and add them.

mod faults;
mod harness;

use anyhow::Result;
use std::process::ExitCode;

fn main() -> Result<ExitCode> {
    let areas = [faults::cases()];
    harness::run(areas.into_iter().flatten().collect())
}
