//! End-to-end tests: the hamesh binary, real peers and the real kernel, in network namespaces and virtual machines.
//! `tests/README.md` explains how to run and add them.

mod harness;

use anyhow::Result;
use std::process::ExitCode;

fn main() -> Result<ExitCode> {
    let areas: [Vec<harness::TestCase>; _] = [];
    harness::run(areas.into_iter().flatten().collect())
}
