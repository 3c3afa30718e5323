//! Checks that a VIP is served within two leases plus 1 s of a fault, or a pair of faults, that is
//! never repaired.

use super::observe::*;
use super::recovery::{RECOVERY_TIMEOUT, end_faults, wait_until_stable};
use crate::event::ExecutorEvent;
use crate::persistent_fault::PersistentFault::{self, *};
use crate::persistent_fault::{HANDOVER_REASONS, LOG_FAULTS, NODE_FAULTS};
use crate::world::World;
use hamesh_fencing::pace::tolerated_gap;
use hamesh_fencing::placement::LanReachability;
use hamesh_state::cause::{FenceCause, ReleaseCause};
use hamesh_state::command::{Command, GroupName, NodeId};
use hamesh_vrrp::LegacyPeers;
use std::collections::BTreeMap;
use std::time::Duration;

/// Longer than any schedule.
const FOREVER: Duration = Duration::from_hours(1);
/// The leader ignores LAN reports about a new holder for this long.
const WARM_UP: Duration = Duration::from_secs(2);
/// A better candidate waits for this long before a handover is due.
const PREEMPTION_DELAY: Duration = Duration::from_secs(1);
/// The time that a leader may take to give up its leadership after its lease port is blocked.
const LEADER_TRANSFER_DELAY: Duration = Duration::from_millis(1500);
/// How often the operator and the LAN reports are simulated.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const PRIORITY: u8 = 100;

/// Runs a whole schedule: forms a healthy cluster, injects the faults and checks the result.
pub fn run(world: &mut World) {
    let new_standby = world.env.one_in(8);
    if new_standby {
        world.env.baseline.legacy_peers = LegacyPeers::Any;
        world.env.baseline.advert_interval = Duration::from_secs(1);
    }
    end_faults(world);
    for node in world.env.directors.clone() {
        world.reload(node, |settings| {
            settings
                .instances
                .iter_mut()
                .for_each(|instance| (instance.priority, instance.preempt) = (PRIORITY, true));
        });
    }
    wait_until_stable(world, RECOVERY_TIMEOUT + world.env.baseline.legacy_wait());
    let warm_up = WARM_UP.max(longest_ttl(world)) + world.env.millis(0..1000);
    world.run_for(warm_up);
    let Some(target) = random_target(world) else {
        return;
    };
    if new_standby {
        check_new_standby(world, &target);
    } else {
        world.checks.releases.clear();
        check_fault_pair(world, &target);
        check_causes(world, target.holder);
    }
}

/// Each release since the first fault has a cause that matches the injected faults.
fn check_causes(World { env, checks, .. }: &mut World, first_holder: NodeId) {
    for release in &checks.releases {
        // A standby can be fenced for lagging before its next renewal is due.
        let is_lost_standby = release.holder != first_holder
            && release.cause == ReleaseCause::Fenced(FenceCause::Lagging)
            && env.persistent_faults.has(release.holder, &NODE_FAULTS);
        if !is_lost_standby && !env.persistent_faults.explain(release.holder, release.cause) {
            let faults = &env.persistent_faults;
            return env.fail(format!("true causes: {release:?} after {faults:?}"));
        }
        env.count("persistent: cause matches the faults");
    }
}

fn check_fault_pair(world: &mut World, target @ Target { group, holder, .. }: &Target) {
    let all = [
        &LOG_FAULTS[..],
        &NODE_FAULTS,
        &HANDOVER_REASONS,
        &[Restarted],
    ]
    .concat();
    let first_owners: BTreeMap<GroupName, NodeId> = world
        .groups
        .iter()
        .filter_map(|group| Some((group.clone(), owner(world, group)?)))
        .collect();
    let first = if world.env.rng.bool() {
        &LOG_FAULTS[..]
    } else {
        &all
    };
    inject_one_of(world, first, target);
    if !world.env.one_in(8) {
        let gap = if world.env.rng.bool() {
            world.env.millis(0..50)
        } else {
            world.env.lease_percent(0..300)
        };
        advance(world, gap, target);
        inject_one_of(world, &all, target);
    }
    let faults = world.env.persistent_faults.clone();
    let mut bound = failover_bound(longest_ttl(world) + extra_close_delay(world));
    if faults.includes(&[PriorityLowered, BetterCandidate]) {
        bound += PREEMPTION_DELAY;
    }
    if faults.includes(&[LeasePortCannotSend, LeasePortCannotReceive]) {
        bound += LEADER_TRANSFER_DELAY;
    }
    // To a leader that has just restarted, every holder is new.
    if faults.includes(&[Restarted]) && faults.includes(&[LanDropsFrames]) {
        bound = bound.max(WARM_UP + TAKEOVER_TIME * 2);
    }
    // The leader confirms the LAN reports, waits for the holder to apply the transfer, and fences it.
    if faults.has(*holder, &LOG_FAULTS) && faults.has(*holder, &[LanDropsFrames]) {
        let ttl = longest_ttl(world);
        let fenced_after = tolerated_gap(ttl) + ttl / 2;
        bound = bound.max(fenced_after + ttl + extra_close_delay(world) + TAKEOVER_TIME);
    }
    advance(world, bound, target);
    let is_served =
        |world: &World| owner(world, group).is_some_and(|owner| faults.may_serve(owner));
    // A planned move may be in progress at this instant.
    watch(world, transfer_bound(world), is_served);
    let owner = owner(world, group);
    if !is_served(world) {
        return world.env.fail(format!(
            "bounded failover: {group} is on {owner:?} {bound:?} after {faults:?}"
        ));
    }
    // The leader may grant the group of a failed node to a holder whose log fault it cannot have
    // noticed yet. Only a Fence frees that group again, and it ends the holder's other grants too.
    let is_from_failed_node = |group: &GroupName| {
        first_owners
            .get(group)
            .is_some_and(|node| node != holder && faults.has(*node, &NODE_FAULTS))
    };
    let lost_new_grant = world
        .checks
        .releases
        .iter()
        .any(|release| release.holder == *holder && is_from_failed_node(&release.group));
    let had_unusable_grant = faults.has(*holder, &LOG_FAULTS) && lost_new_grant;
    let must_stay =
        faults.may_serve(*holder) && !faults.includes(&[Restarted]) && !had_unusable_grant;
    if must_stay && owner != Some(*holder) {
        return world.env.fail(format!(
            "no needless failover: {group} left {holder} after {faults:?}"
        ));
    }
    world.env.count(if faults.count() == 2 {
        "persistent: pair of faults"
    } else {
        "persistent: single fault"
    });
    if faults.has(*holder, &LOG_FAULTS) && owner == Some(*holder) {
        world.env.count("persistent: holder without the log stays");
    } else if faults.has(*holder, &LOG_FAULTS) {
        world
            .env
            .count("persistent: holder without the log is replaced");
    }
}

/// The holder crashes just after the only standby has restarted or left FAULT.
fn check_new_standby(
    world: &mut World,
    target @ Target {
        group,
        holder,
        standby,
        interface,
    }: &Target,
) {
    if !has_quorum_without(world, *holder) {
        return;
    }
    for node in world.peers_of(*holder) {
        world.change_links(node, |kernel| kernel.set_up(interface, false));
    }
    advance(world, TAKEOVER_TIME, target);
    // The only voter would lose all knowledge of the holder's renewals.
    let restarts = world.env.rng.bool() && has_quorum_without(world, *standby);
    if restarts {
        inject(world, Restarted, *standby, target);
    }
    world.change_links(*standby, |kernel| kernel.set_up(interface, true));
    let gap = world.env.millis(0..300);
    advance(world, gap, target);

    // In a pair, the vote may have followed another group to the holder meanwhile.
    if !has_quorum_without(world, *holder) {
        return;
    }
    inject(world, Killed, *holder, target);
    let (ttl, elections) = (
        longest_ttl(world) + extra_close_delay(world),
        two_elections(world),
    );
    // A restarted voter counts the lease from when it has replayed its log, which may need a
    // leader.
    let bound = TAKEOVER_TIME
        + if restarts {
            ttl + elections
        } else {
            ttl.max(elections)
        };
    let goal = format!("the new standby {standby} to take {group}");
    expect_within(world, bound, &goal, |world| {
        owner(world, group) == Some(*standby)
    });
    world.env.count("persistent: crash with a new standby");
}

/// Injects a random fault that leaves a quorum and the standby. Most faults hit the holder.
fn inject_one_of(world: &mut World, faults: &[PersistentFault], target: &Target) {
    let Some(membership) = world
        .node(target.standby)
        .raft()
        .map(|raft| raft.effective())
    else {
        return;
    };
    let current = &world.env.persistent_faults;
    let mut choices = Vec::new();
    for node in world.peers_of(target.standby) {
        let others = membership
            .voters()
            .into_iter()
            .filter(|voter| *voter != node && current.can_vote(*voter))
            .collect();
        let is_possible = |fault: &&PersistentFault| {
            if HANDOVER_REASONS.contains(fault) {
                return node == target.holder;
            }
            let cannot_start = **fault == Restarted && current.has(node, &[DiskFails, DiskHangs]);
            membership.is_quorum(&others) && !cannot_start
        };
        let weight = if node == target.holder {
            world.nodes.len()
        } else {
            1
        };
        choices.extend(
            faults
                .iter()
                .filter(is_possible)
                .flat_map(|fault| vec![(*fault, node); weight]),
        );
    }
    if let Some((fault, node)) = world.env.rng.choice(choices) {
        inject(world, fault, node, target);
    }
}

fn inject(world: &mut World, fault: PersistentFault, victim: NodeId, target: &Target) {
    world
        .env
        .trace(victim, || format!("persistent fault {fault:?}"));
    world
        .env
        .persistent_faults
        .add(fault, victim, world.env.now);
    match fault {
        Killed => world.kill(victim, FOREVER),
        Restarted => world.kill(victim, Duration::ZERO),
        Frozen => world.host(victim).paused_until = FOREVER,
        Stopped => world.env.notify(victim, ExecutorEvent::Stop),
        LinkDown => world.change_links(victim, |kernel| kernel.set_up(target.interface, false)),
        PriorityLowered => set_priority(world, victim, &target.group, PRIORITY - 1),
        BetterCandidate => set_priority(world, target.standby, &target.group, PRIORITY + 1),
        // The models of the network and the disk apply these.
        DiskFails
        | DiskHangs
        | RaftPortBlocked
        | RaftPortCannotSend
        | LeasePortCannotSend
        | LeasePortCannotReceive
        | Isolated
        | CannotReceive => {}
        // `advance` applies these.
        LanDropsFrames | Moved | Drained => {}
    }
}

fn set_priority(world: &mut World, node: NodeId, group: &str, priority: u8) {
    world.reload(node, |settings| {
        settings
            .instances_of(group)
            .into_iter()
            .for_each(|index| settings.instances[index].priority = priority);
    });
}

fn advance(world: &mut World, duration: Duration, target: &Target) {
    let end = world.env.now + duration;
    while !world.has_failed() && world.env.now < end {
        report_lan(world, &target.group);
        repeat_commands(world, target);
        world.run_until(end.min(world.env.now + POLL_INTERVAL));
    }
}

/// Reports LAN failures at once, because the bound excludes their detection.
fn report_lan(World { env, checks, .. }: &mut World, group: &GroupName) {
    let is_cut = |node| env.persistent_faults.has(node, &[LanDropsFrames]);
    let holder_is_cut = checks.committed.holder_node(group).is_some_and(is_cut);
    let others = if holder_is_cut {
        LanReachability::Majority
    } else {
        LanReachability::Holder
    };
    let reports = env.directors.iter().map(|id| {
        (
            *id,
            if is_cut(*id) {
                LanReachability::Isolated
            } else {
                others
            },
        )
    });
    env.forced_lan_reports = Some([(group.clone(), reports.collect())].into());
}

/// The admin API retries a command until it is applied.
fn repeat_commands(
    world: &mut World,
    Target {
        group,
        holder,
        standby,
        ..
    }: &Target,
) {
    if world.env.persistent_faults.includes(&[Moved])
        && !world.checks.committed.is_pinned(group, *standby)
    {
        world.submit_at(
            *standby,
            Command::Pin {
                group: group.clone(),
                node: Some(*standby),
            },
        );
    }
    if world.env.persistent_faults.includes(&[Drained])
        && !world.checks.committed.members[holder].drained
    {
        world.submit_at(
            *standby,
            Command::Drain {
                node: *holder,
                drained: true,
            },
        );
    }
}
