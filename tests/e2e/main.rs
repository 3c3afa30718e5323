//! End-to-end tests: the hamesh binary, real peers and the real kernel, in network namespaces and virtual machines.
//! `tests/README.md` explains how to run and add them.

mod faults;
mod guard;
mod harness;
mod health;
mod interop;
mod members;
mod notify;
mod testbed;
mod track;
mod vrrp;

use anyhow::Result;
use std::process::ExitCode;

fn main() -> Result<ExitCode> {
    let areas = [
        guard::cases(),
        interop::cases(),
        faults::cases(),
        health::cases(),
        members::cases(),
        notify::cases(),
        track::cases(),
    ];
    harness::run(areas.into_iter().flatten().collect())
}
