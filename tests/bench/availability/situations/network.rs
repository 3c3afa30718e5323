//! Lost links, partitions and packet loss.

use super::super::config::{Config, LAN_ADDRESSES, Mesh};
use super::super::site::{LB1, LB2, NODES, Site, WITNESS};
use super::processes::crash;
use super::{FAULT_DURATION, SILENT_PORT_WAIT, Situation};
use anyhow::{Result, ensure};
use hamesh_lab::frame::FrameFilter;
use hamesh_lab::neighbours::NeighbourFeatures;
use hamesh_lab::switch::Port;
use hamesh_lab::{LAN_NIC, PREFIX, VIP};
use std::net::Ipv4Addr;

const LOSS_PERMILLE: u16 = 100;
/// The default of dynamic ARP inspection, in packets per second.
const ARP_LIMIT: usize = 15;
/// Added to the last byte of each address. No host of the lab has the resulting addresses.
const ADDRESS_OFFSET: u8 = 50;

pub const SITUATIONS: &[Situation] = &[
    Situation::new(
        "holder-lan-carrier",
        "the holder's LAN link loses its carrier",
        lose_lan_carrier,
    ),
    Situation::new(
        "holder-lan-silent",
        "the holder's LAN port stops forwarding",
        block_lan_port,
    ).cause_of_miss(SILENT_PORT_WAIT),
    Situation::new(
        "holder-unplugged",
        "both links of the holder lose their carrier",
        |site| unplug(site, LB1),
    ),
    Situation::new(
        "standby-unplugged",
        "both links of the standby lose their carrier",
        |site| unplug(site, LB2),
    ),
    Situation::new(
        "holder-mesh-cut",
        "the holder is cut off from the mesh",
        |site| cut_mesh(site, LB1),
    ),
    Situation::new(
        "standby-mesh-cut",
        "the standby is cut off from the mesh",
        |site| cut_mesh(site, LB2),
    ),
    Situation::new(
        "witness-mesh-cut",
        "the witness is cut off from the mesh",
        |site| cut_mesh(site, WITNESS),
    ),
    Situation::new(
        "mesh-outage",
        "the whole mesh network fails",
        fail_mesh,
    )
    .majority_unreachable(FAULT_DURATION),
    Situation::new(
        "lan-split",
        "the LAN splits, with a director and a client on each side",
        split_lan,
    ),
    Situation::new(
        "vrrp-blocked",
        "a filter drops VRRP between the directors",
        block_vrrp,
    ),
    Situation::new(
        "packet-loss",
        "10 % loss on a LAN that also carries the mesh",
        lose_packets,
    )
    .config(Config {
        mesh: Mesh::Lan,
        ..Config::DEFAULT
    }),
    Situation::new(
        "arp-limit",
        "the holder loses power behind a switch that allows 15 ARP packets a second",
        crash_behind_arp_limit,
    ),
    Situation::new(
        "arp-answered",
        "the holder's LAN port stops forwarding, and the switch answers ARP for it",
        |site| {
            answer_arp_from_table(site);
            block_lan_port(site)
        },
    ).cause_of_miss(SILENT_PORT_WAIT),
    Situation::new("vip-deleted", "another program deletes the VIP", delete_vip),
    Situation::new(
        "new-addresses",
        "all nodes lose power, and return with new addresses",
        restart_with_new_addresses,
    )
    .config(Config {
        mesh: Mesh::Lan,
        ..Config::DEFAULT
    })
    .cause_of_miss(
        "Each node first probes its previous address for 2 s, in case it is a clone of a running node.",
    ),
];

pub fn crash_behind_arp_limit(site: &mut Site) -> Result<()> {
    site.topology.lan.set_neighbour_features(NeighbourFeatures {
        limit: Some(ARP_LIMIT),
        ..NeighbourFeatures::default()
    });
    crash(site, &[LB1])
}

pub fn answer_arp_from_table(site: &Site) {
    site.topology.lan.set_neighbour_features(NeighbourFeatures {
        answers_from_table: true,
        ..NeighbourFeatures::default()
    });
}

pub fn lose_lan_carrier(site: &mut Site) -> Result<()> {
    site.topology.lan.set_carrier(site.lan_port(LB1), false)?;
    site.keep_fault(FAULT_DURATION)?;
    site.topology.lan.set_carrier(site.lan_port(LB1), true)
}

pub fn block_lan_port(site: &mut Site) -> Result<()> {
    site.topology.lan.set_plugged(site.lan_port(LB1), false);
    site.keep_fault(FAULT_DURATION)?;
    site.topology.lan.set_plugged(site.lan_port(LB1), true);
    Ok(())
}

pub fn unplug(site: &mut Site, node: usize) -> Result<()> {
    site.set_carrier(node, false)?;
    site.keep_fault(FAULT_DURATION)?;
    site.set_carrier(node, true)
}

pub fn cut_mesh(site: &mut Site, node: usize) -> Result<()> {
    let _fault = site.topology.mesh.cut(
        &[site.mesh_port(node)],
        &site.topology.mesh_ports(),
        FrameFilter::Any,
    );
    site.keep_fault(FAULT_DURATION)
}

fn fail_mesh(site: &mut Site) -> Result<()> {
    let ports = site.topology.mesh_ports();
    let _fault = site.topology.mesh.cut(&ports, &ports, FrameFilter::Any);
    site.keep_fault(FAULT_DURATION)
}

pub fn split_lan(site: &mut Site) -> Result<()> {
    let witness = site.lan_port(WITNESS);
    split_lan_with(site, Some(witness))
}

/// The host of the tie-breaker stays reachable from both halves, like a redundant gateway.
pub fn split_lan_around_gateway(site: &mut Site) -> Result<()> {
    split_lan_with(site, None)
}

/// Separates lb1 and a client from the other hosts of the topology, and from `far_port`.
fn split_lan_with(site: &mut Site, far_port: Option<Port>) -> Result<()> {
    let client = site.topology.clients[0].1;
    let mut far_side = site.topology.lan_ports_except(LB1, &[client]);
    far_side.extend(far_port);
    let _fault = site
        .topology
        .lan
        .cut(&[site.lan_port(LB1), client], &far_side, FrameFilter::Any);
    site.keep_fault(FAULT_DURATION)
}

pub fn block_vrrp(site: &mut Site) -> Result<()> {
    let _fault = site.topology.lan.cut(
        &[site.lan_port(LB1)],
        &[site.lan_port(LB2)],
        FrameFilter::Vrrp,
    );
    site.keep_fault(FAULT_DURATION)
}

pub fn lose_packets(site: &mut Site) -> Result<()> {
    let mut ports = Vec::from(NODES.map(|node| site.lan_port(node)));
    ports.extend(site.topology.clients.iter().map(|(_, port)| *port));
    let _fault = site.topology.lan.lossy(&ports, LOSS_PERMILLE);
    site.keep_fault(FAULT_DURATION)
}

fn delete_vip(site: &mut Site) -> Result<()> {
    let was_present = site.host(LB1).remove_address(LAN_NIC, VIP)?;
    ensure!(was_present, "the VIP is not on {LAN_NIC}");
    Ok(())
}

fn restart_with_new_addresses(site: &mut Site) -> Result<()> {
    for node in NODES {
        site.power_off(node)?;
    }

    for node in NODES {
        let old = LAN_ADDRESSES[node];
        let [a, b, c, d] = old.octets();
        let new = Ipv4Addr::new(a, b, c, d + ADDRESS_OFFSET);
        site.host(node).remove_address(LAN_NIC, old)?;
        site.host(node).add_address(LAN_NIC, new, PREFIX)?;
    }
    site.keep_fault(FAULT_DURATION)?;

    for node in NODES {
        site.power_on(node)?;
    }
    Ok(())
}
