//! The faults that only concern a pair with power fencing or a tie-breaker.

use crate::changes::set_weight;
use crate::environment::{NO_NODE, links_between};
use crate::log::Disk;
use crate::world::World;
use hamesh_state::LogFault;
use hamesh_state::codec::LEVELS;
use hamesh_state::command::{Command, NodeId};

/// Makes a director crash or lose its power after one of the next steps of a takeover or a rejoin.
/// Usually causes a takeover too.
pub fn crash_during_change_of_log(world: &mut World, victim: NodeId) {
    let crashing = world.random_node();
    let steps = world.env.rng.u32(0..4);
    world.host(crashing).faults.crash_after_log_steps = Some(steps);

    if !world.env.one_in(4) {
        let downtime = world.env.millis(1_000..5_000);
        world.cut_power(victim, downtime);
    }
}

/// Cuts the victim off the mesh and the LAN.
///
/// A director notices that it may have missed beacons only if the gateway has been silent for a
/// while, so the tie-breaker assumes that no shorter fault drops them.
pub fn unplug(world: &mut World, victim: NodeId) {
    world.env.record(victim, "pair: director unplugged");
    let duration = world.env.millis(700..5_000);
    let peers = world.peers_of(victim);

    let lan = links_between(victim, peers.iter().copied().chain([NO_NODE]));
    world.env.cut_lan(lan, duration);
    world.env.cut_mesh(links_between(victim, peers), duration);
}

/// Drops the gateway's answers to the victim, or to both directors.
pub fn silence_gateway(world: &mut World, victim: NodeId) {
    let deaf = if world.env.rng.bool() {
        vec![victim]
    } else {
        world.ids()
    };

    let duration = world.env.millis(100..5_000);
    let links = deaf.into_iter().map(|node| (NO_NODE, node)).collect();
    world.env.cut_lan(links, duration);
}

/// Drops all IP traffic of the victim, or of both directors. Beacons and probes still pass.
pub fn block_by_firewall(world: &mut World, victim: NodeId) {
    world
        .env
        .record(victim, "pair: firewall drops all IP traffic");
    let blocked = if world.env.one_in(3) {
        world.ids()
    } else {
        vec![victim]
    };

    let duration = world.env.millis(500..8_000);
    for node in blocked {
        world.host(node).faults.firewall_until = world.env.now + duration;
    }
    let links = links_between(victim, world.peers_of(victim));
    world.env.cut_mesh(links, duration);
}

/// Raises the format level, which shortens the wait for a takeover.
pub fn finalize_upgrade(world: &mut World, victim: NodeId) {
    world.submit_at(victim, Command::RaiseFormatLevel(LEVELS.newest));
}

/// Has an operator change a setting on a random director.
pub fn change_setting(world: &mut World) {
    let weight = u32::try_from(world.env.new_id()).expect("a schedule has few IDs");
    world.submit(set_weight(weight));
}

/// Cuts the power of both directors, one after the other. The first one boots first, and so lacks
/// the changes in between.
pub fn boot_stale_director_first(world: &mut World, victim: NodeId) {
    let peer = world.peers_of(victim)[0];
    let alone = world.env.millis(500..4_000);
    let head_start = world.env.millis(100..6_000);
    world.cut_power(victim, alone);

    world.defer(alone * 9 / 10, change_setting);
    world.defer(alone, move |world| world.cut_power(peer, head_start));
}

/// Takes a snapshot of the victim's machine, and reverts to it later, even if it has the only vote.
/// The next start detects that.
pub fn revert_director(world: &mut World, victim: NodeId) {
    let host = world.host(victim);
    let snapshot = host.stored_disk().clone();
    let followed = host.followed_log;

    let age = world.env.millis(10..5_000);
    world.defer(age, move |world| {
        // With two unusable logs, power fencing needs a forced recovery.
        let peer = world.peers_of(victim)[0];
        let peer = &world.node(peer).host;
        let is_peer_intact = peer.stored_disk().fault.is_none();
        let own = world.node(victim).host.stored_disk().followed_log();
        if !is_peer_intact || own.origin != peer.stored_disk().followed_log().origin {
            return;
        }

        world.env.record(victim, "pair: director reverted");
        world.env.observed.changes.forget_confirmed();
        let downtime = world.env.millis(10..3_000);
        world.cut_power(victim, downtime);

        let host = world.host(victim);
        host.followed_log = followed;
        host.disk = Disk {
            fault: Some(LogFault::Reverted),
            ..snapshot
        };
    });
}
