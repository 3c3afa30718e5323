//! End-to-end tests: the hamesh binary, real peers and the real kernel, in network namespaces and
//! virtual machines. `tests/README.md` explains how to run and add them.

mod faults;
mod harness;
mod health;
mod host;
mod host_checks;
mod interop;
mod members;
mod notify;
mod observe;
mod package;
mod recipe;
mod routed;
mod testbed;
mod track;
mod vm;
mod vrrp;

use anyhow::Result;
use hamesh_lab::guest;
use std::env;
use std::process::ExitCode;

fn main() -> Result<ExitCode> {
    if let [_, command, host] = &env::args().collect::<Vec<_>>()[..]
        && command == guest::SERVER_ARGUMENT
    {
        return guest::run_servers(host).map(|()| ExitCode::SUCCESS);
    }
    if hamesh_lab::vm::is_guest() {
        return vm::guest_main().map(|()| ExitCode::SUCCESS);
    }
    let areas = [
        faults::cases(),
        interop::cases(),
        health::cases(),
        host::cases(),
        members::cases(),
        notify::cases(),
        observe::cases(),
        package::cases(),
        routed::cases(),
        track::cases(),
        vm::cases(),
    ];
    harness::run(areas.into_iter().flatten().collect())
}
