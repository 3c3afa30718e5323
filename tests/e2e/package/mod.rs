//! The packages, and the installed Debian package under real systemd.

mod contents;
mod fixture;
mod maintenance;
mod migration;
mod recipes;
mod setup;
mod unit;

use crate::harness::TestCase;

pub fn cases() -> Vec<TestCase> {
    let modules = [
        contents::cases(),
        maintenance::cases(),
        migration::cases(),
        setup::cases(),
        recipes::cases(),
        unit::cases(),
    ];
    modules.into_iter().flatten().collect()
}
