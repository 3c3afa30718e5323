//! Partitions of the mesh and the LAN.

use crate::environment::{Links, NORMAL_DELAY_RATE, links_between};
use crate::networks::{LinkLoss, NETWORK_COUNT};
use crate::world::World;
use hamesh_fencing::placement::LanReachability::{self, Holder, Isolated, Majority};
use hamesh_state::command::{GroupName, NodeId};

/// Cuts mesh links for a random time.
pub fn cut(world: &mut World, links: Links) {
    let duration = world.env.lease_percent(5..500);
    world.env.cut_mesh(links, duration);
}

/// Assigns each node to a random side, and returns the links between the sides.
fn random_partition(world: &mut World, sides: u8) -> Links {
    let nodes: Vec<_> = world
        .ids()
        .into_iter()
        .map(|id| (id, world.env.rng.u8(..sides)))
        .collect();
    let mut links = Links::new();
    for (from, side) in &nodes {
        links.extend(
            nodes
                .iter()
                .filter(|(_, other)| other != side)
                .map(|(to, _)| (*from, *to)),
        );
    }
    links
}

pub fn partition(world: &mut World, _: NodeId) {
    world.env.count("network: partition");
    let links = random_partition(world, 3);
    cut(world, links);
}

/// The links between `rack` and all other nodes.
pub fn uplinks(world: &World, rack: &[NodeId]) -> Links {
    let others = world.ids_where(|node| !rack.contains(&node.id()));
    rack.iter()
        .flat_map(|id| links_between(*id, others.clone()))
        .collect()
}

pub fn isolate_rack(world: &mut World, victim: NodeId) {
    world.env.count("network: rack isolated");
    let links = uplinks(world, &world.rack_of(victim));
    cut(world, links);
}

/// Disables one network, often for the victim only. A second loss soon afterwards may cut some
/// pairs of nodes off.
pub fn lose_link(world: &mut World, victim: NodeId) {
    let env = &mut world.env;
    env.count(if env.networks.losses.is_empty() {
        "network: link lost"
    } else {
        "network: second link lost"
    });
    let loss = LinkLoss {
        network: env.rng.usize(..NETWORK_COUNT),
        node: env.rng.bool().then_some(victim),
    };
    let duration = env.lease_percent(5..500);
    env.lose_link(loss, duration);
    if env.one_in(3) {
        let (delay, next) = (env.lease_percent(1..100), world.random_node());
        world.defer(delay, move |world| lose_link(world, next));
    }
}

pub fn partition_lan(world: &mut World, _: NodeId) {
    world.env.count("lan: partition");
    let (links, duration) = (random_partition(world, 2), world.env.lease_percent(5..300));
    world.env.cut_lan(links, duration);
}

pub fn cut_one_way(world: &mut World, victim: NodeId) {
    world.env.count("network: one-way cut");
    let (outbound, all_peers) = (world.env.rng.bool(), world.env.rng.bool());
    let peers = world
        .peers_of(victim)
        .into_iter()
        .filter(|_| all_peers || world.env.rng.bool());
    let links = peers
        .map(|peer| {
            if outbound {
                (victim, peer)
            } else {
                (peer, victim)
            }
        })
        .collect();
    cut(world, links);
}

pub fn cut_off_leader(world: &mut World, victim: NodeId) {
    if let Some(leader) = world.leader() {
        world.env.count("network: link to the leader cut");
        cut(world, links_between(victim, [leader]));
    }
}

pub fn isolate(world: &mut World, victim: NodeId) {
    world.env.count("network: node isolated");
    world.env.delay_rate = NORMAL_DELAY_RATE;
    cut(world, links_between(victim, world.peers_of(victim)));
}

/// The victim's last acks arrive after it has been isolated.
pub fn isolate_with_late_acks(world: &mut World, victim: NodeId) {
    world.env.delay_rate = 700;
    let delay = world.env.lease_percent(2..40);
    world.defer(delay, move |world| isolate(world, victim));
}

pub fn change_link_quality(World { env, .. }: &mut World, _: NodeId) {
    env.loss_rate = env.pick(&[0, 10, 50, 300]);
    env.delay_rate = env.pick(&[0, NORMAL_DELAY_RATE, 100, 400]);
}

pub fn distort_lan_reports(world: &mut World, _: NodeId) {
    world.env.count("lan: false reachability reports");
    let (group, report) = (
        world.random_group(),
        world.env.pick(&[Holder, Holder, Majority, Isolated]),
    );
    force_lan_reports(world, group, report);
}

pub fn force_lan_reports(world: &mut World, group: GroupName, report: LanReachability) {
    let reports = world.ids().into_iter().map(|id| (id, report)).collect();
    world
        .env
        .forced_lan_reports
        .get_or_insert_default()
        .insert(group, reports);
}
