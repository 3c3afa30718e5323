//! Lets a cluster recover from random faults, and then measures its response to single events.

use super::observe::*;
use super::recovery::{RECOVERY_TIMEOUT, end_faults, wait_until_stable};
use crate::disk::DiskFault;
use crate::environment::{NO_NODE, links_between};
use crate::event::ExecutorEvent;
use crate::faults::{step_wall_clock, uplinks};
use crate::kernel::Kernel;
use crate::networks::{LinkLoss, NETWORK_COUNT};
use crate::persistent_fault::PersistentFault;
use crate::settings::INTERFACES;
use crate::world::World;
use hamesh_director::membership::planner::SHUTDOWN_WINDOW;
use hamesh_state::cause::{Fault, ReleaseCause};
use hamesh_state::command::{Command, FencingToken, NodeId};
use hamesh_state::state::Succession;
use std::collections::BTreeSet;
use std::time::Duration;

/// A trial returns `None` if the cluster does not meet its preconditions.
type Trial = fn(&mut World) -> Option<()>;

/// The number of trials per schedule, before the final crash.
const TRIALS_PER_SCHEDULE: usize = 6;
/// The time for a few messages and the steps that follow them.
const EXCHANGE_TIME: Duration = Duration::from_millis(6);
/// The longest outage that the holder can repair without the cluster.
const LOCAL_REPAIR_TIME: Duration = Duration::from_millis(5);
/// The time for one flush on a slow disk.
const SLOW_FLUSH_TIME: Duration = Duration::from_secs(1);

pub fn run(world: &mut World) {
    end_faults(world);
    world.run_until(
        world
            .nodes
            .iter()
            .map(|node| node.host.paused_until)
            .max()
            .unwrap_or_default(),
    );
    world.checks.healed_at = Some(world.env.now);
    wait_until_stable(world, RECOVERY_TIMEOUT + world.env.baseline.legacy_wait());
    let mut trials: [Trial; _] = [
        lose_leader,
        lose_standby,
        lose_each_network,
        lose_quorum,
        lose_rack,
        restart_holder,
        disrupt_holder,
        block_holder_input,
        move_group,
        move_to_broken_node,
        move_to_cut_off_node,
        step_holder_clock,
        flush_holder_addresses,
        reload_holder,
        recreate_holder_link,
        cancel_stalled_claim,
    ];
    world.env.rng.shuffle(&mut trials);
    for trial in &trials[..TRIALS_PER_SCHEDULE] {
        world.checks.releases.clear();
        if !world.has_failed() && trial(world).is_some() {
            world.env.mesh_cuts.clear();
            wait_until_stable(world, RECOVERY_TIMEOUT);
        }
    }

    // The cluster is not repaired after any of these.
    let mut last_trials: [Trial; _] = [
        stop_all_but_one,
        crash_holder,
        lose_holder_without_disks,
        crash_holder_during_move,
    ];
    world.env.rng.shuffle(&mut last_trials);
    for trial in last_trials {
        if world.has_failed() || trial(world).is_some() {
            return;
        }
    }
}

fn expect_no_disruption(world: &mut World, duration: Duration, cause: &str) {
    let disruptions = watch(world, duration, |_| false);
    if !disruptions.outages.is_empty() || !disruptions.moved.is_empty() {
        world.env.fail(format!(
            "no needless failover: {cause} caused {disruptions:?}"
        ));
    }
}

fn expect_local_repair(world: &mut World, cause: &str) {
    let disruptions = watch(world, Duration::from_secs(1), |_| false);
    if disruptions
        .outages
        .values()
        .any(|outage| *outage > LOCAL_REPAIR_TIME)
        || !disruptions.moved.is_empty()
    {
        world.env.fail(format!(
            "no needless failover: {cause} caused {disruptions:?}"
        ));
    }
}

fn expect_failover(world: &mut World, group: &str, from: NodeId, bound: Duration) {
    expect_within(
        world,
        bound,
        &format!("{group} to fail over from {from}"),
        |world| {
            world
                .nodes
                .iter()
                .any(|node| node.id() != from && node.host.serves(world.env.now, group))
        },
    );
}

/// All releases of `group` by `holder` during this trial have the `expected` cause.
fn expect_cause(world: &mut World, group: &str, holder: NodeId, expected: ReleaseCause) {
    for release in &world.checks.releases {
        if release.group == group && release.holder == holder && release.cause != expected {
            world
                .env
                .fail(format!("true causes: {release:?} instead of {expected:?}"));
        }
    }
}

fn pin(group: &str, node: NodeId) -> Command {
    Command::Pin {
        group: group.to_owned(),
        node: Some(node),
    }
}

fn lose_leader(world: &mut World) -> Option<()> {
    let leader = world.leader().filter(|_| tolerates_voter_loss(world))?;
    world.env.record(leader, "trial: leader lost");
    if world.holders().contains(&leader) {
        // Killing it would move its groups, so it only loses the leadership.
        let rivals = world.ids_where(|node| node.id() != leader && is_voter(world, node.id()));
        let rival = world.env.pick(&rivals);
        world.set_election_timer(rival, Duration::ZERO);
    } else {
        let downtime = world.env.millis(50..600);
        world.kill(leader, downtime);
    }
    let duration = longest_ttl(world).max(two_elections(world)) + Duration::from_millis(400);
    expect_no_disruption(world, duration, "losing the leader");
    Some(())
}

fn lose_standby(world: &mut World) -> Option<()> {
    let standbys = world.ids_where(|node| {
        !node.is_leader()
            && !node.host.has_open_gate(world.env.now)
            && has_quorum_without(world, node.id())
    });
    let standby = world.env.rng.choice(standbys)?;
    world.env.record(standby, "trial: standby lost");
    let downtime = failover_bound(longest_ttl(world));
    world.kill(standby, downtime);
    expect_no_disruption(world, downtime, "losing a standby");
    Some(())
}

/// Each loss outlasts a lease, and the next one begins without a pause.
fn lose_each_network(world: &mut World) -> Option<()> {
    world.env.record(NO_NODE, "trial: each network lost");
    let duration = longest_ttl(world) * 5 / 4;
    for network in 0..NETWORK_COUNT {
        world.env.lose_link(
            LinkLoss {
                network,
                node: None,
            },
            duration,
        );
        expect_no_disruption(world, duration, "losing a network");
        world.env.networks.losses.clear();
    }
    Some(())
}

/// Checks the rule "previous holder first", over which an heir takes precedence. A single voter
/// would keep its lease.
fn lose_quorum(world: &mut World) -> Option<()> {
    let Target { group, holder, .. } =
        random_target(world).filter(|_| tolerates_voter_loss(world))?;
    // A director that is still reconnecting after an earlier trial may not know the holder.
    let has_lease = |id: &NodeId| {
        world
            .node(*id)
            .lease_status(world.env.now)
            .is_some_and(|it| it.remaining.is_some())
    };
    if !world.env.directors.iter().all(has_lease) {
        return None;
    }
    world.env.record(holder, "trial: quorum lost");
    let duration = longest_ttl(world) + world.env.millis(50..3000);
    for node in world.ids() {
        world
            .env
            .cut_mesh(links_between(node, world.peers_of(node)), duration);
    }
    world.run_for(duration);

    // The heir may have been named by an entry that was pending at the loss.
    let state = world.checks.committed.clone();
    let heir = state
        .heir(&group)
        .map(|heir| state.sessions[&heir.sid].node);

    let goal = format!("{group} to be served after a loss of the quorum");
    expect_within(world, RECOVERY_TIMEOUT, &goal, |world| {
        owner(world, &group).is_some()
    });
    if let Some(other) =
        owner(world, &group).filter(|owner| ![Some(holder), heir].contains(&Some(*owner)))
    {
        world.env.fail(format!(
            "no needless failover: {group} went from {holder} to {other} when the quorum returned"
        ));
    }
    Some(())
}

/// The new process needs a heartbeat before it can rearm. The trial therefore excludes the leader
/// itself, and holders whose lease is short compared with the leader's heartbeat interval.
fn restart_holder(world: &mut World) -> Option<()> {
    let leader = world.leader()?;
    let heartbeat = world.node(leader).host.settings().profile.raft.heartbeat;
    let holder = owners(world)
        .into_iter()
        .flatten()
        .find(|id| *id != leader && heartbeat * 4 <= world.node(*id).ttl())?;
    world.env.record(holder, "trial: holder restarted");
    let ttl = world.node(holder).ttl();
    // The gate was armed with its usual margin, up to a renewal interval ago, on a timer that may
    // run 8 % fast.
    let armed_for = (ttl * 89 / 100).saturating_sub(Duration::from_millis(20)) * 92 / 100;
    let slack = armed_for.saturating_sub(ttl / 5 + heartbeat + EXCHANGE_TIME);
    let downtime = slack.min(ttl / 4).mul_f64(world.env.rng.f64());
    world.kill(holder, downtime);
    expect_no_disruption(world, ttl * 2, "restarting the holder");
    Some(())
}

fn disrupt_holder(world: &mut World) -> Option<()> {
    let Target { group, holder, .. } =
        random_target(world).filter(|target| has_quorum_without(world, target.holder))?;
    // With mixed profiles, an election takes as long as the slowest profile allows.
    let bound = failover_bound(longest_ttl(world));
    let (end, peers) = (world.env.now + bound, world.peers_of(holder));
    match world.env.rng.u8(0..3) {
        0 => {
            world.env.record(holder, "trial: holder isolated");
            world.env.cut_mesh(links_between(holder, peers), bound);
        }
        1 => {
            world.env.record(holder, "trial: holder cannot send");
            world.env.cut_mesh(
                peers.into_iter().map(|peer| (holder, peer)).collect(),
                bound,
            );
        }
        _ => {
            world.env.record(holder, "trial: holder paused");
            world.host(holder).paused_until = end;
        }
    }
    expect_failover(world, &group, holder, bound);
    world.run_until(end);
    Some(())
}

/// Checks the rule "final deadline". A voter is excluded, because without pre-vote it would keep
/// forcing elections.
fn block_holder_input(world: &mut World) -> Option<()> {
    let Target { group, holder, .. } =
        random_target(world).filter(|target| !is_voter(world, target.holder))?;
    world.env.record(holder, "trial: holder cannot receive");
    let bound = failover_bound(ttl_of(world, holder));
    world.env.cut_mesh(
        world
            .peers_of(holder)
            .into_iter()
            .map(|peer| (peer, holder))
            .collect(),
        bound,
    );
    expect_failover(world, &group, holder, bound);
    Some(())
}

/// A planned move takes milliseconds, and both nodes announce it for every instance of the group.
fn move_group(world: &mut World) -> Option<()> {
    let Target {
        group,
        holder,
        standby,
        ..
    } = random_target(world)?;
    let instances = world.env.baseline.instances_of(&group);
    world.env.record(
        standby,
        if instances.len() > 1 {
            "trial: sync group moved"
        } else {
            "trial: group moved"
        },
    );
    let (start, has_moved) = (world.env.now, |world: &World| {
        owner(world, &group) == Some(standby)
    });
    world.submit(pin(&group, standby));
    let mut outage = watch(world, Duration::from_secs(3), has_moved)
        .outages
        .remove(&group);
    // A change of leader can discard the command. The daemon's proposer then repeats it too.
    if !world.checks.committed.is_pinned(&group, standby) && !has_moved(world) {
        world.submit(pin(&group, standby));
        outage = outage.max(
            watch(world, Duration::from_secs(3), has_moved)
                .outages
                .remove(&group),
        );
    }
    if !has_moved(world) {
        world
            .env
            .fail(format!("fast transfer: {group} did not move to {standby}"));
    }
    if let Some(outage) = outage.filter(|outage| *outage > transfer_bound(world)) {
        world.env.fail(format!(
            "fast transfer: moving {group} caused an outage of {outage:?}"
        ));
    }
    for instance in instances {
        let last = world.env.observed.lan[instance];
        for (sender, kind, packet) in [
            (holder, "priority 0", last.priority_zero),
            (standby, "advertisement", last.advertisement),
            (standby, "gratuitous ARP", last.gratuitous_arp),
        ] {
            if packet.is_none_or(|(node, sent_at)| node != sender || sent_at < start) {
                world.env.fail(format!(
                    "fast transfer: {sender} sent no {kind} when {group} moved"
                ));
            }
        }
    }
    Some(())
}

/// Checks the rule "claim backoff".
fn move_to_broken_node(world: &mut World) -> Option<()> {
    let Target { group, standby, .. } = random_target(world)?;
    world.env.record(standby, "trial: claims fail");
    world.host(standby).faults.cannot_add_addresses = true;
    world.submit(pin(&group, standby));
    world.run_for(Duration::from_millis(400));
    expect_failover(world, &group, standby, Duration::from_secs(1));
    expect_cause(world, &group, standby, ReleaseCause::ClaimFailed);
    world.host(standby).faults.cannot_add_addresses = false;
    Some(())
}

/// Checks the rule "responsive grantee".
fn move_to_cut_off_node(world: &mut World) -> Option<()> {
    let Target { group, standby, .. } =
        random_target(world).filter(|target| !is_voter(world, target.standby))?;
    let leader = world.leader()?;
    world.env.record(standby, "trial: grantee cut off");
    let bound = failover_bound(ttl_of(world, standby));
    world.env.cut_mesh(links_between(standby, [leader]), bound);
    world.submit_at(leader, pin(&group, standby));
    let handover = handover_time(world);
    world.run_for(handover);
    let goal = format!("{group} to be served after its grantee was cut off");
    expect_within(world, bound - handover, &goal, |world| {
        owner(world, &group).is_some()
    });
    Some(())
}

/// Enough time for a pinned group to leave its holder.
fn handover_time(world: &World) -> Duration {
    Duration::from_millis(200) + world.env.latency * 8
}

/// A node whose link fails during a claim gives the group up without waiting for its kernel.
fn cancel_stalled_claim(world: &mut World) -> Option<()> {
    let Target {
        group,
        standby,
        interface,
        ..
    } = random_target(world)?;
    world.env.record(standby, "trial: stalled claim cancelled");
    let stalled_until = world.env.now + handover_time(world) + TAKEOVER_TIME;
    world.host(standby).faults.slow_kernel_until = stalled_until;
    world.submit(pin(&group, standby));
    world.run_for(handover_time(world));
    world.change_links(standby, |kernel| kernel.set_up(interface, false));
    expect_failover(world, &group, standby, TAKEOVER_TIME);
    world.change_links(standby, |kernel| kernel.set_up(interface, true));

    // The next trial expects a kernel that responds.
    if world.env.now < stalled_until {
        world.run_for(stalled_until - world.env.now);
    }
    Some(())
}

fn step_holder_clock(world: &mut World) -> Option<()> {
    let holder = random_target(world)?.holder;
    world.env.record(holder, "trial: wall clock stepped");
    let forward = world.env.rng.bool();
    step_wall_clock(world, holder, forward, Duration::from_hours(365 * 24));
    expect_local_repair(world, "a wall clock step");
    Some(())
}

fn flush_holder_addresses(world: &mut World) -> Option<()> {
    let holder = random_target(world)?.holder;
    world.env.record(holder, "trial: addresses flushed");
    world.change_links(holder, Kernel::flush_addresses);
    expect_local_repair(world, "flushing the addresses");
    Some(())
}

/// Removing an address does not interrupt the others, and adding it back does not move the group.
fn reload_holder(world: &mut World) -> Option<()> {
    let holder = owner(world, world.env.baseline.group_of(0))?;
    world.env.record(holder, "trial: holder reloaded");
    world.reload(holder, |settings| settings.instances[0].moved_addresses = 1);
    expect_no_disruption(world, Duration::from_millis(400), "removing an address");
    world.reload(holder, |settings| settings.instances[0].moved_addresses = 0);
    expect_local_repair(world, "adding an address");
    Some(())
}

/// The group fails over when one of its interfaces disappears, and the node is a standby again once
/// it is back.
fn recreate_holder_link(world: &mut World) -> Option<()> {
    let Target {
        group,
        holder,
        interface,
        ..
    } = random_target(world)?;
    world.env.record(holder, "trial: link re-created");
    world.host(holder).externally_changed = true;
    world.change_links(holder, |kernel| kernel.delete_device(interface));
    expect_failover(world, &group, holder, TAKEOVER_TIME);
    expect_cause(world, &group, holder, ReleaseCause::Fault(Fault::LinkDown));
    world.change_links(holder, |kernel| kernel.create_device(interface, None));
    let (bound, goal) = (
        TAKEOVER_TIME + world.env.baseline.legacy_wait(),
        format!("{holder} to leave FAULT"),
    );
    expect_within(world, bound, &goal, |world| {
        requests_lease(world, world.node(holder), &group)
    });
    Some(())
}

/// Checks the dynamic quorum. Each stop begins at a random time before or after the previous one
/// has finished.
fn stop_all_but_one(world: &mut World) -> Option<()> {
    if !world.env.selects_voters() {
        return None;
    }
    let Target {
        group,
        standby: survivor,
        ..
    } = random_target(world)?;
    world
        .env
        .record(survivor, "trial: all nodes but one stopped");
    let mut victims = world.peers_of(survivor);
    world.env.rng.shuffle(&mut victims);

    for victim in victims {
        stop_for_good(world, victim);
        let pause = world.env.millis(0..1000);
        world.run_for(pause);
    }
    let bound = RECOVERY_TIMEOUT + SHUTDOWN_WINDOW;
    expect_within(world, bound, "the stops to finish", |world| {
        world.env.running.len() == 1
    });

    // A lease that nobody renews ends during this time.
    let settling_time = failover_bound(longest_ttl(world));
    world.run_for(settling_time);
    if owner(world, &group) != Some(survivor) {
        world.env.fail(format!(
            "dynamic quorum: {survivor} does not serve {group} after the others have stopped"
        ));
    }
    Some(())
}

fn stop_for_good(world: &mut World, node: NodeId) {
    world
        .env
        .persistent_faults
        .add(PersistentFault::Stopped, node, world.env.now);
    world.env.notify(node, ExecutorEvent::Stop);
}

fn crash_holder(world: &mut World) -> Option<()> {
    // A leader expires no session within one promise of its own start or of a voter change.
    let starts = world
        .nodes
        .iter()
        .filter_map(|node| Some(node.process.as_ref()?.started_at));
    let last_change = starts.fold(world.env.observed.voters_changed_at, Duration::max);
    world.run_until(
        last_change
            + world
                .checks
                .committed
                .sessions
                .values()
                .map(|session| session.promise)
                .max()?,
    );

    // The bound must also hold if the holder was an idle leader.
    let leader = world.node(world.leader()?);
    let idle_delay = leader.host.settings().profile.raft.idle_delay();
    let quiet_time = idle_delay.mul_f64(world.env.rng.f64() * 3.0);
    world.run_until(world.env.now + quiet_time);

    let holder = world
        .env
        .pick(&owners(world))
        .filter(|_| tolerates_voter_loss(world))?;
    let mut groups = world.groups.clone();
    groups.retain(|group| {
        owner(world, group) == Some(holder) && !standbys(world, group, holder).is_empty()
    });
    world.env.record(holder, "trial: holder crashed");
    world.cut_power(holder, RECOVERY_TIMEOUT);
    let bound = (ttl_of(world, holder) + extra_close_delay(world)).max(two_elections(world))
        + TAKEOVER_TIME;
    let goal = format!("{groups:?} to fail over after the crash of {holder}");
    expect_within(world, bound, &goal, |world| {
        groups.iter().all(|group| owner(world, group).is_some())
    });
    Some(())
}

/// With nodes in three racks, the planner must have chosen voters that survive the loss of any.
fn lose_rack(world: &mut World) -> Option<()> {
    let racks: BTreeSet<_> = world
        .ids()
        .into_iter()
        .map(|id| world.rack_of(id))
        .collect();
    if racks.len() < 3 {
        return None;
    }
    world.env.planner_selects_voters = true;
    let bound = failover_bound(longest_ttl(world));
    world.run_for(bound);

    let rack = world.env.rng.choice(racks)?;
    let mut groups = world.groups.clone();
    groups.retain(|group| {
        let candidates = standbys(world, group, NO_NODE);
        candidates.iter().any(|id| !rack.contains(id))
    });

    world.env.record(rack[0], "trial: rack lost");
    if world.env.rng.bool() {
        world
            .env
            .cut_mesh(uplinks(world, &rack), bound + EXCHANGE_TIME);
    } else {
        for id in &rack {
            world.cut_power(*id, bound + EXCHANGE_TIME);
        }
    }

    world.run_for(bound);
    for group in groups {
        if owner(world, &group).is_none_or(|owner| rack.contains(&owner)) {
            world.env.fail(format!(
                "bounded failover: {group} is down without the rack of {rack:?}"
            ));
        }
    }
    Some(())
}

/// The heir takes over without a commit or a leader, and keeps its token when the disks recover.
fn lose_holder_without_disks(world: &mut World) -> Option<()> {
    let Target { group, holder, .. } =
        random_target(world).filter(|_| tolerates_voter_loss(world))?;
    let (heir, token) = wait_for_heir(world, &group, holder)?;

    let stalled = if world.env.rng.bool() {
        world.ids()
    } else {
        vec![heir]
    };
    let slow = DiskFault::Slow(SLOW_FLUSH_TIME);
    let fault = world.env.pick(&[slow, DiskFault::Fails, DiskFault::Hangs]);
    for node in &stalled {
        world.host(*node).faults.disk = Some(fault);
    }

    let bound = remove_holder(world, holder);
    let goal = format!("the heir {heir} to take {group} while the disks of {stalled:?} stall");
    expect_within(world, bound, &goal, |world| {
        owner(world, &group) == Some(heir)
    });

    let is_interrupted = |world: &World| owner(world, &group) != Some(heir);
    let stall = failover_bound(longest_ttl(world));
    watch(world, stall, is_interrupted);

    // The others commit the promotion, perhaps under a new leader, long before the heir stores it.
    for node in world.peers_of(heir) {
        world.host(node).faults.disk = None;
    }
    let rivals = world
        .ids_where(|node| node.id() != heir && node.raft().is_some() && is_voter(world, node.id()));
    if world.env.rng.bool()
        && let Some(rival) = world.env.rng.choice(rivals)
    {
        world.set_election_timer(rival, Duration::ZERO);
    }
    watch(world, stall + SLOW_FLUSH_TIME, is_interrupted);
    world.host(heir).faults.disk = None;

    let is_promoted = |world: &World| {
        let granted = world.checks.committed.holder(&group);
        granted.is_some_and(|grant| grant.token == token)
    };
    watch(world, RECOVERY_TIMEOUT, |world| {
        is_interrupted(world) || is_promoted(world)
    });
    if is_interrupted(world) || !is_promoted(world) {
        world.env.fail(format!(
            "no needless failover: {heir} did not keep {group} under {token}"
        ));
    }
    Some(())
}

/// Stops `holder`, puts all its groups into FAULT, or cuts its power. Returns the time that its heir
/// may need to take over.
fn remove_holder(world: &mut World, holder: NodeId) -> Duration {
    match world.env.rng.u8(0..3) {
        0 => {
            world
                .env
                .record(holder, "trial: holder stopped while disks stall");
            stop_for_good(world, holder);
            TAKEOVER_TIME
        }
        1 => {
            world
                .env
                .record(holder, "trial: holder in FAULT while disks stall");
            world.change_links(holder, |kernel| {
                for interface in INTERFACES {
                    kernel.set_up(interface, false);
                }
            });
            TAKEOVER_TIME
        }
        _ => {
            world
                .env
                .record(holder, "trial: holder crashed while disks stall");
            world.cut_power(holder, RECOVERY_TIMEOUT * 10);
            ttl_of(world, holder) + extra_close_delay(world) + TAKEOVER_TIME
        }
    }
}

/// A move to the heir does not make the failover wait for the disks, whether the holder crashes
/// before or after the commit.
fn crash_holder_during_move(world: &mut World) -> Option<()> {
    let Target { group, holder, .. } =
        random_target(world).filter(|_| tolerates_voter_loss(world))?;
    let (heir, _) = wait_for_heir(world, &group, holder)?;

    for node in world.ids() {
        world.host(node).faults.disk = Some(DiskFault::Slow(SLOW_FLUSH_TIME));
    }
    world.submit(pin(&group, heir));

    let delay = SLOW_FLUSH_TIME * world.env.rng.u32(0..60) / 10;
    watch(world, delay, |world| {
        world.checks.committed.transfer(&group).is_some()
    });
    world
        .env
        .record(holder, "trial: holder crashed during a move");
    world.cut_power(holder, RECOVERY_TIMEOUT * 10);

    let bound = ttl_of(world, holder) + extra_close_delay(world) + TAKEOVER_TIME;
    expect_failover(world, &group, holder, bound);

    // The heir closes its gate briefly if the transfer replaces its token.
    let mut disruptions = watch(world, SLOW_FLUSH_TIME * 10, |_| false);
    if let Some(outage) = disruptions.outages.remove(&group)
        && outage > transfer_bound(world)
    {
        world.env.fail(format!(
            "no needless failover: {heir} dropped {group} for {outage:?}"
        ));
    }
    Some(())
}

/// Waits until `group` has an [`informed_heir`]. Returns `None` if the cluster is still changing.
fn wait_for_heir(world: &mut World, group: &str, holder: NodeId) -> Option<(NodeId, FencingToken)> {
    let goal = format!("the heir of {group} to apply its naming");
    expect_within(world, RECOVERY_TIMEOUT, &goal, |world| {
        informed_heir(world, group).is_some()
    });

    // A director that has just returned may still replace the heir.
    let state = world.checks.committed.clone();
    world.run_for(TAKEOVER_TIME);
    if world.checks.committed != state || owner(world, group) != Some(holder) {
        return None;
    }

    informed_heir(world, group)
}

/// The heir of `group` and its token, if that node has applied every committed entry.
fn informed_heir(world: &World, group: &str) -> Option<(NodeId, FencingToken)> {
    let state = &world.checks.committed;
    let heir = state.groups.get(group)?.successor_as(Succession::Heir)?;
    let node = state.session_node(heir.sid)?;

    let is_informed = world.node(node).raft()?.state == *state;
    is_informed.then_some((node, heir.token))
}
