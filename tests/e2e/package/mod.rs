//! The packages, and the installed Debian package under real systemd.

mod administration;
mod attacks;
mod contents;
mod dumps;
mod edit;
mod firewalls;
mod fixture;
mod maintenance;
mod migration;
mod network_managers;
mod provisioning;
mod recipes;
mod resources;
mod schemas;
mod secret;
mod setup;
mod snmp;
mod stand_in;
mod tasks;
mod unit;
mod upgrade;

use crate::harness::TestCase;
pub use fixture::cached_deb;
pub use tasks::racks;

pub fn cases() -> Vec<TestCase> {
    let modules = [
        administration::cases(),
        attacks::cases(),
        dumps::cases(),
        edit::cases(),
        contents::cases(),
        firewalls::cases(),
        maintenance::cases(),
        migration::cases(),
        network_managers::cases(),
        secret::cases(),
        provisioning::cases(),
        setup::cases(),
        recipes::cases(),
        resources::cases(),
        schemas::cases(),
        snmp::cases(),
        stand_in::cases(),
        tasks::cases(),
        unit::cases(),
        upgrade::cases(),
    ];
    modules.into_iter().flatten().collect()
}
