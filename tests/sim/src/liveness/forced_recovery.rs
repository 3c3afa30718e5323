//! Loses all nodes but one director in the middle of random faults, and runs `hamesh recover` on
//! that director.

use super::observe::owners;
use super::recovery::{RECOVERY_TIMEOUT, end_faults};
use crate::log::{Disk, replay};
use crate::persistent_fault::PersistentFault::Killed;
use crate::persistent_fault::PersistentFaults;
use crate::world::World;
use hamesh_fencing::holder::longest_promise;
use hamesh_state::command::NodeId;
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
    let known = &world.node(survivor).host.disk.snapshot.state;
    world.run_for(longest_promise(
        known,
        world.env.longest_ttl(),
        false,
        world.env.close_delay,
    ));
    world.run_until(world.node(survivor).host.paused_until);

    let now = world.env.now;
    begin_epoch(&mut world.host(survivor).disk, survivor, now);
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

/// Replaces the log as the real store does.
fn begin_epoch(disk: &mut Disk, survivor: NodeId, now: Duration) {
    let state = replay(&disk.snapshot.state, disk.snapshot.index, &disk.log);
    let epoch = state.cluster.as_ref().expect("the cluster exists").epoch;
    let epoch = epoch.next(
        state
            .token_at(disk.snapshot.index + disk.log.len() as u64)
            .0,
        now,
    );
    let state = state
        .recovered(survivor, &BTreeSet::new(), epoch)
        .expect("no node leaves the cluster");
    *disk = Disk::with_new_log(state, epoch.first_token, survivor, disk.vote.term);
}
