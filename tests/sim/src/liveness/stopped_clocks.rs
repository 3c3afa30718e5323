//! Pauses a holder together with its clocks, as a hypervisor does. The checks are those of "Stopped
//! clocks" in `fencing/src/safety.md`.

use super::observe::{owner, random_target};
use super::pair;
use super::recovery::{RECOVERY_TIMEOUT, end_faults, wait_until_stable};
use crate::clocks::Time;
use crate::disk::DiskFault;
use crate::environment::{NO_NODE, links_between};
use crate::event::{Event, ExecutorEvent};
use crate::world::World;
use hamesh_state::cause::ReleaseCause;
use hamesh_state::command::NodeId;
use std::time::Duration;

/// The lease durations to test, in milliseconds.
pub const TTLS: [u64; 4] = [1_000, 2_400, 2_400, 4_000];
const PAUSES_PER_SCHEDULE: usize = 2;

/// The longest time for which a resumed holder serves beside its successor.
const OVERLAP_BOUND: Duration = Duration::from_millis(300);
/// The longest time from the end of that overlap until the group is announced.
const ANNOUNCEMENT_BOUND: Duration = Duration::from_secs(1);
/// Gossip drops a silent node after this long, and has it back this long after it has resumed.
const GOSSIP_DELAY: Duration = Duration::from_secs(1);
/// How long the disk of a resumed node hangs, if it does.
const DISK_STALL: Duration = Duration::from_secs(1);
/// Outlasts all waits of the resets.
const AFTERMATH: Duration = Duration::from_secs(6);

/// Runs a whole schedule: forms a healthy cluster, and pauses a holder several times.
pub fn run(world: &mut World) {
    end_faults(world);
    for _ in 0..PAUSES_PER_SCHEDULE {
        if world.env.pair.is_some() {
            pair::wait_until_ok(world);
        }
        wait_until_stable(world, RECOVERY_TIMEOUT + world.env.baseline.legacy_wait());

        let phase = world.env.millis(2_000..3_000);
        world.run_for(phase);
        if !world.has_failed()
            && let Some(target) = random_target(world)
        {
            check_pause(world, target.holder, &target.group);
        }
    }
}

fn check_pause(world: &mut World, victim: NodeId, group: &str) {
    let releases = world.checks.releases.len();
    let reports = world.host(victim).stopped_clock_reports;
    let resets = world.host(victim).client_resets;
    let takes_all_back = takes_all_groups_back(world, victim);

    pause(world, victim);
    let has_stalled_disk = world.env.one_in(3);
    if has_stalled_disk {
        stall_disk(world, victim);
    }

    if let Some(closed_at) = watch_overlap(world, victim, group) {
        let event = "trial: holder resumed beside its successor";
        world.env.record(victim, event);
        check_announcement(world, group, closed_at);

        // A node that stalls between a Fence and its Expire has no proof within its lease.
        if !has_stalled_disk && world.host(victim).stopped_clock_reports == reports {
            let violation = format!("true causes: {victim} has not reported its stopped clocks");
            world.env.fail(violation);
        }
    }
    world.run_for(AFTERMATH);

    let mut causes = world.checks.releases[releases..].iter().map(|it| it.cause);
    if causes.any(|cause| matches!(cause, ReleaseCause::ExternalMaster { .. })) {
        let violation = format!("no needless failover: a holder has yielded to {victim}");
        world.env.fail(violation);
    }
    if takes_all_back && world.host(victim).client_resets != resets {
        let violation = format!("kept connections: {victim} has reset its clients");
        world.env.fail(violation);
    }
}

/// Whether `node` preempts every other director in each group that it serves.
fn takes_all_groups_back(world: &World, node: NodeId) -> bool {
    let mut groups = world.groups.iter();
    groups.all(|group| owner(world, group) != Some(node) || outranks_all(world, node, group))
}

fn outranks_all(world: &World, node: NodeId, group: &str) -> bool {
    let indexes = world.env.baseline.instances_of(group);
    let instances_on = |id| {
        let settings = world.node(id).host.settings();
        indexes.iter().map(move |index| settings.instances[*index])
    };
    let priority_on = |id| instances_on(id).map(|instance| instance.priority).min();

    let mut rivals = world.env.directors.iter().filter(|id| **id != node);
    instances_on(node).all(|instance| instance.preempt)
        && rivals.all(|rival| priority_on(*rival) < priority_on(node))
}

/// Stops the machine of `victim`, and returns when it has resumed.
fn pause(world: &mut World, victim: NodeId) {
    let duration = world.env.lease_percent(80..400);
    let event = "trial: holder paused with its clocks";
    world.env.record(victim, event);

    let start = world.env.now;
    let host = world.host(victim);
    host.clocks.stop(start..start + duration);
    host.kernel.delay_expiries(duration);
    host.paused_until = start + duration;
    host.gate.must_close_by = host.gate.must_close_by.saturating_add(duration);
    world.env.schedule(duration, Event::Resume(victim));

    // A live migration loses the frames that another pause queues.
    if world.env.rng.bool() {
        let peers = world.peers_of(victim);
        let hosts = peers.iter().copied().chain([NO_NODE]);
        world.env.cut_lan(links_between(victim, hosts), duration);
        world.env.cut_mesh(links_between(victim, peers), duration);
    }

    world.defer_repair(GOSSIP_DELAY.min(duration), move |world| {
        hide_from_gossip(world, victim, duration);
    });
    world.run_for(duration);
}

fn stall_disk(world: &mut World, node: NodeId) {
    world.host(node).faults.disk = Some(DiskFault::Hangs);
    world.defer_repair(DISK_STALL, move |world| {
        world.host(node).faults.disk = None;
    });
}

/// Removes the link states of `node` for `duration`.
fn hide_from_gossip(world: &mut World, node: NodeId, duration: Duration) {
    let mut hidden = Vec::new();
    for (instance, states) in &mut world.env.gossip.instances {
        hidden.extend(states.remove(&node).map(|state| (instance.clone(), state)));
    }
    spread_gossip(world);

    world.defer_repair(duration, move |world| {
        for (instance, state) in hidden {
            if world.env.gossip.get(&instance, node).is_none() {
                world.env.gossip.insert(&instance, node, state);
            }
        }
        spread_gossip(world);
    });
}

fn spread_gossip(world: &mut World) {
    for id in world.env.directors.clone() {
        world.env.notify(id, ExecutorEvent::GossipChanged);
    }
}

/// Runs while `victim` may have a stale lease. If it has served `group` beside another node, returns
/// when that has ended.
fn watch_overlap(world: &mut World, victim: NodeId, group: &str) -> Option<Time> {
    let end = world.env.now + OVERLAP_BOUND;
    while !has_two_owners(world, group) {
        if !world.step(end) {
            return None;
        }
    }

    let end = world.env.now + OVERLAP_BOUND;
    while has_two_owners(world, group) {
        if !world.step(end) {
            let violation = format!("single owner: {victim} still serves {group} after its pause");
            world.env.fail(violation);
            return None;
        }
    }
    Some(world.env.now)
}

fn has_two_owners(world: &World, group: &str) -> bool {
    let nodes = world.nodes.iter();
    let serving = nodes.filter(|node| node.host.serves(world.env.now, group));
    serving.count() > 1
}

/// Checks that the clients learn the serving node's MAC address after the stale gate has closed.
fn check_announcement(world: &mut World, group: &str, closed_at: Time) {
    world.run_until(closed_at + ANNOUNCEMENT_BOUND);

    for index in world.env.baseline.instances_of(group) {
        let last = world.env.observed.lan[index].gratuitous_arp;
        if last.is_none_or(|(_, time)| time < closed_at) {
            let violation = format!("bounded failover: {group} was not announced after a pause");
            world.env.fail(violation);
        }
    }
}
