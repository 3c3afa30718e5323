//! Delivers VRRP packets and ARP probes between the directors.

use crate::environment::{Environment, NO_NODE, node_number};
use crate::event::{ExecutorEvent, Packet};
use crate::settings::INTERFACES;
use hamesh_director::{LanId, LanScan, NeighbourPacket};
use hamesh_model::address::Mac;
use hamesh_state::address::Family;
use hamesh_state::command::NodeId;
use std::net::{IpAddr, Ipv4Addr};

/// A node has the same address on every LAN.
pub fn address_of(node: NodeId) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, node_number(node))
}

pub fn mac_of(node: NodeId) -> Mac {
    [2, 0, 0, 0, 0, node_number(node)]
}

pub fn multicast(env: &mut Environment, from: NodeId, packet: &Packet) {
    for to in env.directors.clone() {
        if to == from || env.is_lan_cut(from, to) {
            continue;
        }
        if env.fault_occurs(env.loss_rate) {
            env.count("lan: advertisement lost");
        } else {
            env.notify(to, ExecutorEvent::Packet(Box::new(packet.clone())));
        }
    }
}

/// Finds one other host on each LAN, which has the address of [`NO_NODE`].
pub fn scan() -> LanScan {
    let mut scan = LanScan::default();
    for interface in INTERFACES {
        let lan = LanId {
            interface: interface.into(),
            family: Family::V4,
        };
        scan.targets.entry(lan).or_default().hosts = vec![address_of(NO_NODE).into()];
    }
    scan
}

/// Returns the reply to an ARP request. A host always replies unless the LAN is cut.
pub fn probe(
    env: &Environment,
    from: NodeId,
    interface: String,
    address: IpAddr,
) -> Option<NeighbourPacket> {
    let to = *env
        .directors
        .iter()
        .chain(&[NO_NODE])
        .find(|node| address_of(**node) == address)?;
    let reply = NeighbourPacket {
        interface,
        address,
        mac: mac_of(to),
        reply_to: Some(address_of(from).into()),
        request_for: None,
        tag: None,
        arrived_after: Default::default(),
    };
    (!env.is_lan_cut(from, to) && !env.is_lan_cut(to, from)).then_some(reply)
}
