//! Disks that lose their contents, and epochs that another log has overtaken.

use crate::log::Disk;
use crate::world::World;
use hamesh_state::LogFault;
use hamesh_state::command::{ClusterEpoch, Command, FencingToken, NodeId};
use std::collections::BTreeSet;

/// Takes a snapshot of the victim's disk, and reverts the machine to it later. The next start
/// detects that.
pub fn revert_disk(world: &mut World, victim: NodeId) {
    let snapshot = world.host(victim).disk.clone();
    let age = world.env.lease_percent(1..200);
    world.defer(age, move |world| {
        if !others_have_quorum(world, victim) {
            return;
        }
        world.env.record(victim, "rejoin: disk reverted");
        let downtime = world.env.lease_percent(1..50);
        world.cut_power(victim, downtime);
        world.host(victim).disk = Disk {
            fault: Some(LogFault::Reverted),
            ..snapshot
        };
    });
}

/// Whether the victim can be demoted, whichever membership prevails. Otherwise only a forced
/// recovery would help.
fn others_have_quorum(world: &World, victim: NodeId) -> bool {
    let intact = BTreeSet::from_iter(
        world.ids_where(|node| node.id() != victim && node.host.disk.fault.is_none()),
    );
    world.nodes.iter().all(|node| {
        node.host
            .disk
            .memberships()
            .all(|membership| membership.is_quorum(&intact))
    }) && world
        .nodes
        .iter()
        .filter_map(|node| node.raft())
        .all(|raft| raft.effective().is_quorum(&intact))
}

/// Raises the tokens, as a majority does when it meets a node that was recovered by mistake.
pub fn overrule_recovery(world: &mut World, _: NodeId) {
    let Some(cluster) = &world.checks.committed.cluster else {
        return;
    };
    // The recovery has just happened, on a node that knows no later epoch than the first.
    let foreign = ClusterEpoch::FIRST.next(0, world.env.now);
    if !foreign.supersedes(cluster.epoch) {
        return;
    }

    let foreign_token = FencingToken(foreign.first_token);
    let epoch = foreign.next(foreign_token.0, world.env.now);
    world.env.count("rejoin: recovery overruled");
    world.submit(Command::AdvanceEpoch {
        epoch,
        foreign_token,
    });
}
