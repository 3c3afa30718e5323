//! Crashes, restarts and upgrades.

use super::cluster::{kill_briefly_after, transfer};
use super::host::disable_instance;
use super::network::cut;
use crate::event::{Event, ExecutorEvent};
use crate::host::Call;
use crate::version::{Version, new_command};
use crate::world::World;
use hamesh_state::command::NodeId;
use std::time::Duration;

/// Half of the restarts are fast enough to resume the session.
fn random_downtime(World { env, .. }: &mut World) -> Duration {
    if env.rng.bool() {
        env.lease_percent(1..10)
    } else {
        env.lease_percent(10..400)
    }
}

pub fn kill(world: &mut World, victim: NodeId) {
    let downtime = random_downtime(world);
    world.kill(victim, downtime);
}

/// Kills the victim in the middle of a renewal, a release or a transfer.
pub fn kill_between_steps(world: &mut World, victim: NodeId) {
    let restart_delay = random_downtime(world) + world.env.longest_ttl() * 3 / 10;
    world.env.schedule(restart_delay, Event::Start(victim));
    world.host(victim).faults.kill_after_steps = Some(world.env.rng.u32(0..8));
    match world.env.rng.u8(0..3) {
        0 => disable_instance(world, victim),
        1 => transfer(world, victim),
        _ => {}
    }
}

/// The next process finds a record that still lists a released group, and receives nothing from the
/// leader.
pub fn kill_after_failed_record(world: &mut World, victim: NodeId) {
    world.host(victim).faults.failing_calls = vec![Call::WriteRecord];
    disable_instance(world, victim);
    let delay = world.env.lease_percent(1..30);
    kill_briefly_after(world, victim, delay);
    if let Some(leader) = world.leader() {
        cut(world, [(leader, victim)].into());
    }
}

pub fn cut_power(world: &mut World, victim: NodeId) {
    let downtime = world.env.lease_percent(20..400);
    world.cut_power(victim, downtime);
}

pub fn cut_rack_power(world: &mut World, victim: NodeId) {
    world.env.count("process: rack lost power");
    for id in world.rack_of(victim) {
        cut_power(world, id);
    }
}

pub fn stop(world: &mut World, victim: NodeId) {
    world.env.notify(victim, ExecutorEvent::Stop);
}

/// Restarts a container. Its old network namespace survives, and sometimes its lease record too.
pub fn replace_namespace(world: &mut World, victim: NodeId) {
    kill(world, victim);
    let (node, env) = world.node_and_env(victim);
    env.record(victim, "process: namespace replaced");
    node.host.record.take_if(|_| env.rng.bool());
    node.host.replace_namespace(env);
}

/// Restarts the victim with the other build, or with the same one if the other cannot read the
/// disk.
pub fn switch_version(world: &mut World, victim: NodeId) {
    let downtime = world.env.lease_percent(1..100);
    world.kill(victim, downtime);
    let (node, env) = world.node_and_env(victim);
    let other = if node.host.version == Version::Older {
        Version::Newer
    } else {
        Version::Older
    };
    let has_other_format = env.one_in(4);
    if has_other_format || !other.can_decode_entries(&node.host.disk.log) {
        return env.count("upgrade: build cannot read the disk");
    }
    env.record(victim, "upgrade: build switched");
    node.host.version = other;
}

/// A leader proposes a new command once gossip shows that all nodes support it. The gossip may be
/// stale.
pub fn propose_new_command(world: &mut World, _: NodeId) {
    let older = world.ids_where(|node| node.host.version == Version::Older);
    if let Some(leader) = world.leader().filter(|leader| !older.contains(leader))
        && (older.is_empty() || world.env.one_in(8))
    {
        world.env.count("upgrade: new command proposed");
        world.submit_at(leader, new_command());
    }
}
