//! Checks that an OK status means that the next failure is survived.
//!
//! The faults may hit any number of nodes, so the cluster can lose its ability to fail over while
//! the VIP is still served. The status uses the daemon's conclusions on disks and followers. Its
//! other inputs come from the model.

use super::observe::*;
use super::recovery::{RECOVERY_TIMEOUT, end_faults, wait_until_stable};
use crate::disk::DiskFault;
use crate::node::Node;
use crate::persistent_fault::PersistentFault::{RaftPortBlocked, RaftPortCannotSend};
use crate::world::World;
use hamesh_state::command::NodeId;
use hamesh_state::disk::DiskSpace;
use std::time::Duration;

/// The status must show every fault that began this long ago.
const DETECTION_TIME: Duration = Duration::from_secs(30);
/// An election and a failover, each of which may have to wait for a pending write.
const WRITES_PER_FAILOVER: u32 = 8;

/// Runs a whole schedule: forms a healthy cluster, injects faults, reads the status and crashes the
/// holder.
pub fn run(world: &mut World) {
    end_faults(world);
    wait_until_stable(world, RECOVERY_TIMEOUT + world.env.baseline.legacy_wait());
    let is_everywhere = world.env.one_in(4);
    let victims = if is_everywhere {
        world.ids()
    } else {
        vec![world.random_node(), world.random_node()]
    };
    for victim in victims {
        inject(world, victim);
    }

    let is_repaired = world.env.one_in(4);
    if is_repaired {
        let duration = world.env.millis(0..15_000);
        world.run_for(duration);
        world.env.persistent_faults = Default::default();
        for node in &mut world.nodes {
            node.host.faults.disk = None;
        }
    }
    world.run_for(DETECTION_TIME);

    match find_problem(world) {
        Some(problem) if is_repaired => world
            .env
            .fail(format!("honest status: {problem} after the repair")),
        Some(_) => world.env.count("status: fault reported"),
        None => drop(crash_holder(world)),
    }
}

fn inject(world: &mut World, victim: NodeId) {
    if world.env.one_in(10) {
        let fault = world.env.pick(&[RaftPortBlocked, RaftPortCannotSend]);
        return world
            .env
            .persistent_faults
            .add(fault, victim, world.env.now);
    }
    // The first duration is too short to be reported.
    let write_times = [world.env.millis(5..190), world.env.millis(190..3_000)];
    let [unnoticed, slow] = write_times.map(DiskFault::Slow);
    let fault = world.env.pick(&[
        unnoticed,
        unnoticed,
        slow,
        DiskFault::Full,
        DiskFault::Fails,
        DiskFault::Hangs,
    ]);
    world.env.trace(victim, || format!("disk fault {fault:?}"));
    world.host(victim).faults.disk = Some(fault);
}

fn find_problem(world: &World) -> Option<&'static str> {
    let now = world.env.now;
    let replicas = || {
        world
            .nodes
            .iter()
            .filter_map(|node| Some(&node.process.as_ref()?.replica))
    };
    let disks = || replicas().map(|replica| replica.disk_health(now));
    if disks().any(|disk| disk.fault.is_some()) {
        Some("a disk has failed")
    } else if disks().any(|disk| disk.is_slow()) {
        Some("a disk is slow")
    } else if disks().any(|disk| disk.space.is_some_and(DiskSpace::is_nearly_full)) {
        Some("a disk is nearly full")
    } else if replicas().any(|replica| !replica.lagging_followers(now).is_empty()) {
        Some("a member lags")
    } else if !world.nodes.iter().any(Node::is_leader) {
        Some("there is no leader")
    } else {
        None
    }
}

/// Does nothing in a cluster that reports too few voters or no standby.
fn crash_holder(world: &mut World) -> Option<()> {
    let Target { group, holder, .. } =
        random_target(world).filter(|_| tolerates_voter_loss(world))?;
    let write_times = world.nodes.iter().map(|node| match node.host.faults.disk {
        Some(DiskFault::Slow(duration)) => duration,
        Some(DiskFault::Full | DiskFault::Fails | DiskFault::Hangs) | None => Duration::ZERO,
    });
    let disk_delay = write_times.max()? * WRITES_PER_FAILOVER;
    let bound = failover_bound(longest_ttl(world) + extra_close_delay(world))
        + two_elections(world)
        + disk_delay;

    world.env.record(holder, "status: holder crashed while OK");
    world.cut_power(holder, bound * 2);
    let goal = format!("{group} to fail over from {holder}, although the status was OK");
    expect_within(world, bound, &goal, |world| {
        owner(world, &group).is_some_and(|owner| owner != holder)
    });
    Some(())
}
