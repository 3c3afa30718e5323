//! Injects a random sequence of faults, most of them at a holder or the leader.

mod clock;
mod cluster;
mod forgery;
mod host;
mod network;
mod pair;
mod process;
mod rejoin;
mod reload;

pub use clock::step_wall_clock;
pub use host::set_fault;
pub use network::{force_lan_reports, uplinks};
pub use reload::MODES;

use crate::clocks::Time;
use crate::world::World;
use clock::*;
use cluster::*;
use forgery::*;
use hamesh_fencing::placement::LanReachability;
use hamesh_state::command::NodeId;
use host::*;
use network::*;
use pair::*;
use process::*;
use rejoin::*;
use reload::*;

/// Injects one fault. Faults that affect the whole cluster ignore the victim.
type Fault = fn(&mut World, NodeId);
/// Faults and their weights.
type Mix = &'static [(Fault, usize)];

#[rustfmt::skip]
const ALL: Mix = &[
    (kill, 1), (kill_between_steps, 1), (kill_after_failed_record, 1), (cut_power, 1), (stop, 1),
    (replace_namespace, 1), (switch_version, 1), (propose_new_command, 1),
    (pause, 1), (suspend, 1), (suspend_in_isolation, 1), (slew, 1), (set_wall_clock, 1),
    (partition, 2), (cut_one_way, 2), (cut_off_leader, 1), (isolate_with_late_acks, 3), (isolate, 1),
    (change_link_quality, 1), (lose_link, 1), (partition_lan, 1), (distort_lan_reports, 1),
    (cut_rack_power, 1), (isolate_rack, 1),
    (force_election, 1), (fence_healthy_holder, 1), (fence_and_kill_voters, 4), (transfer, 1), (pin, 1), (drain, 1),
    (force_voters, 2), (replace_and_restore_voter, 1), (partition_during_voter_change, 1),
    (slow_disk, 1), (stall_disk, 1), (stall_all_disks, 1), (revert_disk, 1), (overrule_recovery, 1),
    (slow_kernel, 1), (fail_call, 2), (disable_instance, 2), (recreate_link, 1), (flush_addresses, 1),
    (change_priority, 1), (move_addresses, 1), (restructure, 2),
    (advertise_as_legacy_peer, 2), (forge_packet, 1), (forge_lease_messages, 1),
];

/// Many bugs need several related faults in a row, which is rare in [`ALL`]. Most schedules
/// therefore have a theme.
#[rustfmt::skip]
const THEMES: &[Mix] = &[
    ALL, ALL, ALL, ALL, ALL,
    // Restarts, while messages of the previous process are still in flight.
    &[(kill, 2), (kill_between_steps, 2), (kill_after_failed_record, 2), (transfer, 1), (disable_instance, 1),
      (fail_call, 1), (replace_namespace, 1), (change_link_quality, 1), (force_election, 1), (stop, 1),
      (switch_version, 1), (propose_new_command, 1)],
    // Fences that some voters have not received or not flushed.
    &[(fence_and_kill_voters, 2), (fence_healthy_holder, 1), (slow_disk, 2), (kill, 1), (force_election, 1),
      (cut_off_leader, 1), (isolate_with_late_acks, 1), (change_link_quality, 1), (stall_disk, 1)],
    // Heirs with an old log, and holders that return just after their lease has lapsed.
    &[(stall_all_disks, 4), (stall_disk, 3), (isolate_with_late_acks, 4), (isolate, 2), (cut_one_way, 2), (pause, 2),
      (kill, 2), (change_link_quality, 2), (force_voters, 2), (replace_and_restore_voter, 1), (force_election, 1),
      (revert_disk, 1), (pin, 1), (transfer, 1), (move_addresses, 1), (disable_instance, 1)],
    // Voter changes during elections.
    &[(force_voters, 3), (replace_and_restore_voter, 2), (partition_during_voter_change, 2), (force_election, 2),
      (fence_healthy_holder, 1), (fence_and_kill_voters, 1), (kill, 1), (isolate_with_late_acks, 1),
      (cut_off_leader, 1), (cut_one_way, 1)],
    // Voters that have forgotten votes, entries and fences.
    &[(revert_disk, 4), (fence_healthy_holder, 1), (force_election, 2), (cut_off_leader, 2), (partition, 1),
      (isolate_with_late_acks, 1), (overrule_recovery, 1), (transfer, 1), (kill, 1)],
    // Pauses and clock changes.
    &[(pause, 2), (suspend, 1), (suspend_in_isolation, 3), (slew, 2), (set_wall_clock, 3), (fence_healthy_holder, 1),
      (isolate_with_late_acks, 1), (change_link_quality, 1)],
    // Groups that move between nodes.
    &[(pin, 1), (drain, 1), (transfer, 1), (disable_instance, 1), (fail_call, 2), (slow_kernel, 1), (move_addresses, 1),
      (change_priority, 1), (distort_lan_reports, 1), (force_election, 1), (cut_one_way, 1)],
    // Addresses that move between groups.
    &[(move_addresses, 4), (kill, 1), (kill_between_steps, 1), (change_link_quality, 1), (cut_one_way, 1),
      (cut_off_leader, 1), (disable_instance, 1), (fail_call, 1)],
    // Reloads and link changes during kernel operations.
    &[(restructure, 5), (move_addresses, 2), (change_priority, 1), (recreate_link, 2), (flush_addresses, 1),
      (slow_kernel, 2), (fail_call, 1), (disable_instance, 1), (transfer, 1), (kill_between_steps, 1), (stop, 1)],
];

/// The theme of schedules that apply revisions: nodes that miss a part of a rollout.
#[rustfmt::skip]
const ROLLOUTS: Mix = &[
    (kill, 3), (cut_power, 1), (stop, 1), (pause, 1), (partition, 2), (isolate, 2), (cut_off_leader, 2),
    (cut_one_way, 1), (lose_link, 1), (force_election, 1), (slow_disk, 1), (fail_call, 1),
];

/// The theme of a pair that can take over. Its faults respect the assumptions of both mechanisms.
#[rustfmt::skip]
const PAIRS: Mix = &[
    (cut_power, 5), (kill, 2), (kill_between_steps, 1), (stop, 2), (pause, 3), (crash_during_change_of_log, 6),
    (isolate, 2), (cut_one_way, 1), (unplug, 2), (silence_gateway, 2), (change_link_quality, 1),
    (slow_disk, 2), (stall_disk, 3), (stall_all_disks, 1), (revert_director, 1), (boot_stale_director_first, 3),
    (drain, 1), (pin, 1), (disable_instance, 1), (fence_healthy_holder, 1), (block_by_firewall, 2), (finalize_upgrade, 1),
];

/// Runs a pair under random faults for long enough to take over and reunite several times.
pub fn run_on_pair(world: &mut World) {
    let max_gap = world.env.pick(&[1_000, 2_500, 5_000]);
    let end = world.env.now + world.env.millis(5_000..15_000);

    while world.env.now < end && !world.has_failed() {
        let victim = choose_victim(world);
        pick_fault(world, PAIRS)(world, victim);

        let gap = world.env.millis(10..max_gap);
        let delay = gap * world.env.rng.u32(0..100) / 100;
        world.defer(delay, change_setting);
        world.run_for(gap);
    }
}

/// Injects faults from now on, with enough time between them for some trials to succeed. Returns
/// the time to end them.
pub fn start_for_rollouts(world: &mut World) -> Time {
    let (start, max_gap) = (world.env.millis(250..600), world.env.pick(&[100, 250]));
    world.defer(start, move |world| inject_next(world, ROLLOUTS, max_gap));
    start + world.env.lease_percent(300..800)
}

/// Runs the cluster under random faults for a few lease durations.
pub fn run(world: &mut World) {
    let env = &mut world.env;
    let theme = env.pick(THEMES);
    let duration = env.lease_percent(150..500);
    // Some bugs need a burst of faults, and others need time between two.
    let (start, max_gap) = (env.millis(250..600), env.pick(&[15, 40, 100, 250]));
    // Preemption requires a reachable holder, and real probes take a large part of a schedule to
    // show that.
    if env.rng.bool() {
        for group in world.groups.clone() {
            force_lan_reports(world, group, LanReachability::Holder);
        }
    }
    world.defer(start, move |world| inject_next(world, theme, max_gap));
    world.run_for(start + duration);
}

/// Like [`run`], but nodes also switch their instances between VRRP, routed and anycast.
pub fn run_with_mode_changes(world: &mut World) {
    let start = world.env.lease_percent(100..300);
    world.defer(start, |world| inject_next(world, &[(change_mode, 1)], 200));
    run(world);
}

/// `max_gap` is the longest time between two faults, in percent of a lease.
fn inject_next(world: &mut World, theme: Mix, max_gap: u64) {
    let repeat = move |world: &mut World| inject_next(world, theme, max_gap);
    if world.env.now < world.scripted_until {
        return world.defer(world.scripted_until - world.env.now, repeat);
    }
    let gap = world.env.lease_percent(1..max_gap);
    world.defer(gap, repeat);
    let mix = if world.env.one_in(5) { ALL } else { theme };
    let victim = choose_victim(world);
    pick_fault(world, mix)(world, victim);
}

fn pick_fault(world: &mut World, mix: Mix) -> Fault {
    let faults: Vec<Fault> = mix
        .iter()
        .flat_map(|(fault, weight)| std::iter::repeat_n(*fault, *weight))
        .collect();
    world.env.pick(&faults)
}

fn choose_victim(world: &mut World) -> NodeId {
    let preferred = match world.env.rng.u8(0..4) {
        0 | 1 => world.holders(),
        2 => world.ids_where(|node| node.raft().is_some_and(|raft| raft.is_leader())),
        _ => Vec::new(),
    };
    world
        .env
        .rng
        .choice(preferred)
        .unwrap_or_else(|| world.random_node())
}
