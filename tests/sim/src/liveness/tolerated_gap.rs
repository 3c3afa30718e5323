//! Checks the rule "tolerated gap": a gap or a pause of up to L − 2R causes no transition. With
//! two mesh links, neither does a longer gap of the LAN alone.

use super::observe::owners;
use super::recovery::{RECOVERY_TIMEOUT, end_faults, wait_until_stable};
use super::{pair, switch_gap};
use crate::environment::{NO_NODE, links_between};
use crate::world::World;
use hamesh_fencing::pace::{tolerated_gap, tolerated_lan_gap};
use hamesh_state::command::NodeId;
use std::time::Duration;

/// The lease durations to test, in milliseconds.
pub const TTLS: [u64; 6] = [500, 1_000, 2_400, 2_400, 4_000, 8_000];
const GAPS_PER_SCHEDULE: usize = 3;
/// How long the reports of a gap could still cause a move, in addition to one lease.
const AFTERMATH: Duration = Duration::from_secs(2);

/// The effect of a gap on one node.
#[derive(Clone, Copy, Debug)]
enum Gap {
    /// The LAN forwards nothing, and the mesh has a second network.
    Lan,
    /// That second network forwards nothing.
    Mesh,
    /// The only network forwards nothing.
    Network,
    /// The daemon does not run, and packets wait for it.
    ProcessPause,
    /// The machine does not run, and packets are lost.
    MachinePause,
}

/// Runs a whole schedule: forms a healthy cluster, and interrupts it several times.
pub fn run(world: &mut World) {
    end_faults(world);
    if world.env.pair.is_some() {
        pair::wait_until_ok(world);
    }
    wait_until_stable(world, RECOVERY_TIMEOUT + world.env.baseline.legacy_wait());
    switch_gap::place_groups(world);

    world.env.forced_lan_reports = None;
    for _ in 0..GAPS_PER_SCHEDULE {
        let phase = world.env.millis(0..1_000);
        world.run_for(phase);
        if !world.has_failed() {
            check_gap(world);
        }
    }
}

fn check_gap(world: &mut World) {
    let ttl = world.env.longest_ttl();
    let percent = world.env.pick(&[50, 75, 90, 100, 100]);
    let gap = world.env.pick(&[
        Gap::Lan,
        Gap::Mesh,
        Gap::Network,
        Gap::ProcessPause,
        Gap::MachinePause,
    ]);
    let limit = match gap {
        Gap::Lan => tolerated_lan_gap(ttl, world.env.link_count),
        Gap::Mesh | Gap::Network | Gap::ProcessPause | Gap::MachinePause => tolerated_gap(ttl),
    };
    let duration = limit * percent / 100;
    let victims = match world.env.rng.u8(0..4) {
        0 => world.ids(),
        1 => vec![world.random_node()],
        _ => vec![world.env.pick(&world.holders())],
    };
    let cause = format!("{gap:?} of {victims:?} for {duration:?}");

    let holders = owners(world);
    let notifications = world.env.observed.notifications;
    for victim in victims {
        world.env.record(victim, "trial: tolerated gap");
        interrupt(world, victim, gap, duration);
    }

    world.run_for(duration);
    if has_expired_address(world) {
        world
            .env
            .fail(format!("tolerated gap: an address expired in {cause}"));
    }

    world.run_for(ttl + AFTERMATH);
    if world.env.observed.notifications != notifications || owners(world) != holders {
        world
            .env
            .fail(format!("tolerated gap: {cause} caused a transition"));
    }
}

fn interrupt(world: &mut World, victim: NodeId, gap: Gap, duration: Duration) {
    let peers = world.peers_of(victim);
    if matches!(gap, Gap::Lan | Gap::Network | Gap::MachinePause) {
        let hosts = peers.iter().copied().chain([NO_NODE]);
        world.env.cut_lan(links_between(victim, hosts), duration);
    }
    if matches!(gap, Gap::Mesh | Gap::Network | Gap::MachinePause) {
        world.env.cut_mesh(links_between(victim, peers), duration);
    }
    if matches!(gap, Gap::ProcessPause | Gap::MachinePause) {
        world.host(victim).paused_until = world.env.now + duration;
    }
}

fn has_expired_address(world: &World) -> bool {
    world.nodes.iter().any(|node| {
        let held = node.host.gate.held().iter();
        held.flat_map(|held| &held.definition.addresses)
            .any(|address| !node.host.kernel.has_valid_address(address, world.env.now))
    })
}
