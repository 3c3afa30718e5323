//! Delivers VRRP packets and ARP probes between the directors.

use crate::environment::{Environment, node_number};
use crate::event::{ExecutorEvent, Packet};
use hamesh_director::NeighbourPacket;
use hamesh_model::address::Mac;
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

/// Returns the reply to an ARP request. A director always replies unless the LAN is cut.
pub fn probe(
    env: &Environment,
    from: NodeId,
    interface: String,
    address: IpAddr,
) -> Option<NeighbourPacket> {
    let to = *env
        .directors
        .iter()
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
