//! Faults of a host's disk, kernel, interfaces and trackers.

use crate::disk::DiskFault;
use crate::event::ExecutorEvent;
use crate::host::Call;
use crate::kernel::Kernel;
use crate::settings::INSTANCES;
use crate::world::World;
use hamesh_state::command::NodeId;

pub fn slow_disk(world: &mut World, victim: NodeId) {
    world.host(victim).faults.slow_disk_until = world.env.now + world.env.lease_percent(10..400);
}

/// The voter goes on acknowledging renewals, and flushes its backlog later.
pub fn stall_disk(world: &mut World, victim: NodeId) {
    let fault = world.env.pick(&[DiskFault::Fails, DiskFault::Hangs]);
    world.env.record(victim, "raft: disk stalled");
    world.host(victim).faults.disk = Some(fault);
    let duration = world.env.lease_percent(10..400);
    world.defer(duration, move |world| world.host(victim).faults.disk = None);
}

/// Nothing is committed meanwhile, so only an heir can replace a holder.
pub fn stall_all_disks(world: &mut World, victim: NodeId) {
    world.env.record(victim, "raft: all disks stalled");
    let duration = world.env.lease_percent(150..500);
    for node in world.ids() {
        world.host(node).faults.disk = Some(DiskFault::Hangs);
        world.defer(duration, move |world| world.host(node).faults.disk = None);
    }
}

/// Stalls IPVS and netlink on every node, and usually causes a failover meanwhile.
pub fn slow_kernel(world: &mut World, victim: NodeId) {
    for node in &mut world.nodes {
        node.host.faults.slow_kernel_until = world.env.now + world.env.lease_percent(1..150);
    }
    if !world.env.one_in(4) {
        disable_instance(world, victim);
    }
}

/// Causes a failover in which the victim's release or the successor's claim fails.
pub fn fail_call(world: &mut World, victim: NodeId) {
    let call = world.env.pick(&[
        Call::WriteRecord,
        Call::CloseGroup,
        Call::AddAddresses,
        Call::OpenGroup,
    ]);
    let affected = if matches!(call, Call::AddAddresses | Call::OpenGroup) {
        world.ids()
    } else {
        vec![victim]
    };
    for id in affected {
        world.host(id).faults.failing_calls = vec![call];
    }
    disable_instance(world, victim);
}

/// Puts one instance into FAULT for a while, through its tracker or its link.
pub fn disable_instance(world: &mut World, victim: NodeId) {
    let instance = world.random_instance();
    // A short flap ends before the release that it causes.
    let duration = if world.env.one_in(6) {
        world.env.micros(100..2_000)
    } else {
        world.env.lease_percent(1..300)
    };
    set_fault(world, victim, instance, true);
    world.defer(duration, move |world| {
        set_fault(world, victim, instance, false);
    });
}

/// Begins or ends a FAULT of `instance`, by its tracker if it has one, and otherwise by its link.
pub fn set_fault(world: &mut World, victim: NodeId, instance: usize, is_faulty: bool) {
    if !world.host(victim).settings().instances[instance].has_tracker {
        let interface = world.env.baseline.interface_of(instance);
        let event = if is_faulty { "link: down" } else { "link: up" };
        world.env.record(victim, event);
        return world.change_links(victim, |kernel| kernel.set_up(interface, !is_faulty));
    }

    let trackers = &mut world.host(victim).faults.failed_trackers;
    if is_faulty {
        trackers.insert(INSTANCES[instance]);
        world.env.record(victim, "link: tracker failed");
    } else {
        trackers.remove(INSTANCES[instance]);
    }
    world.env.notify(victim, ExecutorEvent::TrackersChanged);
}

/// Deletes a virtual MAC device, or deletes an interface and creates it again with a new index.
pub fn recreate_link(world: &mut World, victim: NodeId) {
    world.host(victim).externally_changed = true;
    let device = world
        .host(victim)
        .kernel
        .virtual_mac_devices()
        .next()
        .cloned();
    if let Some(device) = device.filter(|_| world.env.rng.bool()) {
        world.env.record(victim, "link: virtual MAC device deleted");
        return world.change_links(victim, |kernel| kernel.delete_device(&device));
    }
    let instance = world.random_instance();
    let interface = world.env.baseline.interface_of(instance);
    world.env.record(victim, "link: deleted");
    world.change_links(victim, |kernel| kernel.delete_device(interface));
    // After a short delay, the link monitor sees only the new index.
    let delay = if world.env.rng.bool() {
        world.env.micros(0..500)
    } else {
        world.env.lease_percent(1..200)
    };
    world.defer(delay, move |world| {
        world.env.record(victim, "link: re-created");
        world.change_links(victim, |kernel| kernel.create_device(interface, None));
    });
}

pub fn flush_addresses(world: &mut World, victim: NodeId) {
    world.env.record(victim, "link: addresses flushed");
    world.host(victim).externally_changed = true;
    world.change_links(victim, Kernel::flush_addresses);
}
