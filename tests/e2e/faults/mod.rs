//! Faults injected into a cluster of three directors and a witness. Each scenario gets a new
//! cluster, and [`fixture`] checks the safety properties over its whole life.

mod admin;
mod cgroup;
mod credentials;
mod disk;
mod failbacks;
mod findings;
mod fixture;
mod flood;
mod flushes;
mod gaps;
mod hostile_witness;
mod lan_port;
mod links;
mod members;
mod network;
mod overload;
mod ownership;
mod placement;
mod process;
mod random;
mod reload;
mod requests;
pub mod resets;
mod resources;
mod rollout;
mod scripts;
mod stalled;
mod supervisor;
mod tokens;
mod upgrade;

use crate::harness::TestCase;

pub fn cases() -> Vec<TestCase> {
    let groups = [
        credentials::cases(),
        disk::cases(),
        failbacks::cases(),
        findings::cases(),
        flood::cases(),
        flushes::cases(),
        gaps::cases(),
        hostile_witness::cases(),
        lan_port::cases(),
        links::cases(),
        members::cases(),
        network::cases(),
        overload::cases(),
        ownership::cases(),
        placement::cases(),
        process::cases(),
        random::cases(),
        reload::cases(),
        requests::cases(),
        resets::cases(),
        resources::cases(),
        rollout::cases(),
        stalled::cases(),
        scripts::cases(),
        supervisor::cases(),
        upgrade::cases(),
    ];
    groups.into_iter().flatten().collect()
}
