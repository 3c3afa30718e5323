//! Loses all nodes but one director in the middle of random faults, and runs `hamesh recover` on
//! that director.

use super::observe::owners;
use super::recovery::{RECOVERY_TIMEOUT, end_faults};
use crate::host::Host;
use crate::log::{Disk, replay};
use crate::persistent_fault::PersistentFault::Killed;
use crate::persistent_fault::PersistentFaults;
use crate::world::World;
use hamesh_fencing::holder::recovery_wait;
use hamesh_state::command::WallTime;
use std::collections::BTreeSet;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub fn run(world: &mut World) {
    let survivor = world.env.pick(&world.env.directors.clone());
    world
        .env
        .record(survivor, "recovery: forced while a lease was live");
    // Every gate stays armed until its lease ends. The survivor's log may lack any number of
    // entries.
    for id in world.ids() {
        let (node, env) = world.node_and_env(id);
        node.kill(env, "process: killed");
        env.persistent_faults.add(Killed, id, env.now);
    }
    end_faults(world);

    // The peer returns later. It must not resume its log before it has met the survivor.
    if world.env.pair.is_some() {
        world.env.coverage.add("pair: forced recovery");
        world.cut_power(world.peers_of(survivor)[0], Duration::ZERO);
    }

    let known = &world.node(survivor).host.disk.snapshot.state;
    world.run_for(recovery_wait(
        known,
        world.env.longest_ttl(),
        world.env.close_delay,
    ));
    world.run_until(world.node(survivor).host.paused_until);

    let now = world.env.now;
    let wall_time = world.env.wall_time();
    begin_epoch(world.host(survivor), wall_time);
    world.env.persistent_faults = PersistentFaults::default();
    world
        .peers_of(survivor)
        .into_iter()
        .for_each(|id| world.env.persistent_faults.add(Killed, id, now));
    let (node, env) = world.node_and_env(survivor);
    node.start(env);

    while !world.has_failed() && owners(world).iter().any(|owner| *owner != Some(survivor)) {
        if world.env.now > now + RECOVERY_TIMEOUT {
            return world.env.fail(format!(
                "bounded failover: {survivor} does not serve after a forced recovery"
            ));
        }
        world.run_for(POLL_INTERVAL);
    }
}

/// Rewrites the data directory as the daemon does.
fn begin_epoch(host: &mut Host, now: WallTime) {
    let disk = &host.disk;
    let state = replay(&disk.snapshot.state, disk.snapshot.index, &disk.log);
    let last_token = state.token_at(disk.snapshot.index + disk.log.len() as u64);
    let epoch = host.followed_log.updated(&state).epoch;
    let epoch = epoch.next(last_token.0, now);

    let state = state
        .recovered(host.id, &BTreeSet::new(), epoch)
        .expect("no node leaves the cluster");
    host.disk = Disk::with_new_log(state, epoch.first_token, host.id, disk.vote.term);
    host.followed_log = host.disk.followed_log();
    host.pair_files.recover();
}
