//! The two networks of the mesh. The real [`PathTable`] of each node decides where a message
//! travels.

use hamesh_state::address::{LinkAddress, MeshAddress};
use hamesh_state::command::NodeId;
use hamesh_state::paths::PathTable;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

pub const NETWORK_COUNT: usize = 2;

/// The loss of one network.
#[derive(Clone, Copy, Debug)]
pub struct LinkLoss {
    pub network: usize,
    /// The node whose cable fails, or `None` if the switch fails.
    pub node: Option<NodeId>,
}

#[derive(Default)]
pub struct Networks {
    /// By the identifier of the cut.
    pub losses: BTreeMap<u64, LinkLoss>,
    nodes: BTreeMap<NodeId, (MeshAddress, PathTable)>,
}

impl Networks {
    /// Connects each node to all networks.
    pub fn new(ids: &[NodeId]) -> Self {
        let members = (1..)
            .zip(ids)
            .map(|(host, id)| (*id, mesh_address(host)))
            .collect::<BTreeMap<_, _>>();
        let nodes = members.iter().map(|(id, address)| {
            let mut paths = PathTable::new(*id, address.listen().collect(), |address| address);
            paths.set_members(members.clone());
            (*id, (address.clone(), paths))
        });
        Self {
            losses: BTreeMap::new(),
            nodes: nodes.collect(),
        }
    }

    /// Whether a copy of a datagram reaches `to`, and QUIC there attributes it to `from`.
    pub fn connects(&self, from: NodeId, to: NodeId) -> bool {
        if self.losses.is_empty() || from == to {
            return true;
        }
        let (Some((source, sender)), Some((target, receiver))) =
            (self.nodes.get(&from), self.nodes.get(&to))
        else {
            return true;
        };
        sender
            .destinations(sender.alias(to, target))
            .into_iter()
            .flatten()
            .any(|(network, destination)| {
                let affects = |loss: &LinkLoss| {
                    loss.network == network && loss.node.is_none_or(|id| id == from || id == to)
                };
                !self.losses.values().any(affects)
                    && destination == target.links()[network].listen
                    && receiver.receive(source.links()[network].listen, Duration::ZERO)
                        == receiver.alias(from, source)
            })
    }
}

fn mesh_address(host: u8) -> MeshAddress {
    let links = (0..)
        .take(NETWORK_COUNT)
        .map(|network| SocketAddr::from(([10, 3, network, host], 7112)));
    links
        .map(LinkAddress::direct)
        .collect::<Vec<_>>()
        .try_into()
        .expect("the number of links is valid")
}
