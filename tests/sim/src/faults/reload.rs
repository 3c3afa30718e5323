//! Configuration changes. Nodes reload at different times or not at all, so their configurations
//! disagree.

use crate::settings::Settings;
use crate::world::World;
use hamesh_config::VipMode;
use hamesh_state::command::NodeId;

pub fn change_priority(world: &mut World, victim: NodeId) {
    world.env.count("reload: priority edited");
    let (instance, priority) = (world.random_instance(), world.env.rng.u8(1..=255));
    world.reload(victim, |settings| {
        let instance = &mut settings.instances[instance];
        (instance.priority, instance.preempt) = (priority, true);
    });
}

/// Moves addresses between two instances, usually at the holder, and often again before the first
/// change is committed.
pub fn move_addresses(world: &mut World, victim: NodeId) {
    let instance = world.random_instance();
    let holder = world
        .checks
        .committed
        .holder_node(world.env.baseline.group_of(instance));
    let victim = holder.filter(|_| !world.env.one_in(4)).unwrap_or(victim);
    let edit = move |world: &mut World| {
        let count = world.env.rng.u8(0..3);
        roll_out(world, victim, move |settings| {
            settings.instances[instance].moved_addresses = count;
        });
    };
    edit(world);
    for _ in 0..world.env.rng.u8(0..3) {
        let delay = world.env.lease_percent(1..60);
        world.defer(delay, edit);
    }
}

/// Toggles the sync group, the standalone service, or an instance's existence, address range,
/// virtual MAC, service or tracker.
pub fn restructure(world: &mut World, victim: NodeId) {
    let options: [fn(&mut Settings, usize) -> &mut bool; 7] = [
        |settings, _| &mut settings.has_sync_group,
        |settings, _| &mut settings.has_standalone_service,
        |settings, index| &mut settings.instances[index].deleted,
        |settings, index| &mut settings.instances[index].renumbered,
        |settings, index| &mut settings.instances[index].has_virtual_mac,
        |settings, index| &mut settings.instances[index].has_service,
        |settings, index| &mut settings.instances[index].has_tracker,
    ];
    let (option, instance) = (world.env.pick(&options), world.random_instance());
    let value = !*option(&mut world.host(victim).settings().clone(), instance);
    roll_out(world, victim, move |settings| {
        *option(settings, instance) = value;
    });
    if world.env.one_in(3) {
        let delay = world.env.lease_percent(0..60);
        world.defer(delay, move |world| {
            roll_out(world, victim, move |settings| {
                *option(settings, instance) = !value;
            });
        });
    }
}

pub const MODES: [VipMode; 3] = [VipMode::Vrrp, VipMode::Routed, VipMode::Anycast];

pub fn change_mode(world: &mut World, victim: NodeId) {
    world.env.count("reload: mode changed");
    let (instance, mode) = (world.random_instance(), world.env.pick(&MODES));
    roll_out(world, victim, move |settings| {
        settings.instances[instance].mode = mode;
    });
}

/// Reloads `first` now, and in half of the cases the other nodes soon afterwards.
fn roll_out(world: &mut World, first: NodeId, edit: impl Fn(&mut Settings) + Copy + 'static) {
    world.reload(first, edit);
    if world.env.rng.bool() {
        for peer in world.peers_of(first) {
            let delay = world.env.lease_percent(0..50);
            world.defer(delay, move |world| world.reload(peer, edit));
        }
    }
}
