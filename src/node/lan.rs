//! What directors tell each other, by gossip, of their places on the LANs.

use crate::model::address::Mac;
use hamesh_fencing::grantor::LanReachability;
use hamesh_raft::command::{GroupName, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The prefix of the gossip keys, before the group's name.
pub(crate) const FACT: &str = "lan/";

/// One director's place on one group's LAN.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Place {
    pub(crate) interface: String,
    pub(crate) up: bool,
    /// Where its adverts come from.
    pub(crate) address: Option<IpAddr>,
    /// Where it is asked, if its interface has not got that address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) asked: Option<IpAddr>,
    #[serde(default)]
    pub(crate) mac: Option<Mac>,
    pub(crate) hears: LanReachability,
    /// The lease that the group moves with, where that is not its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) lease: Option<GroupName>,
}

/// A director on the LAN of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Member {
    pub(crate) node: NodeId,
    /// Where its adverts come from.
    pub(crate) address: IpAddr,
    /// Where it answers ARP or neighbour discovery.
    pub(crate) asked: IpAddr,
    pub(crate) mac: Option<Mac>,
    /// Whether it is running and could take the group.
    pub(crate) up: bool,
}

/// Every director's place, by group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Neighbours {
    pub(crate) places: BTreeMap<GroupName, BTreeMap<NodeId, Place>>,
}

impl Neighbours {
    /// From the facts of every living node.
    pub(crate) fn from_facts<'a>(facts: impl Iterator<Item = (NodeId, &'a BTreeMap<String, String>)>) -> Self {
        let mut places: BTreeMap<GroupName, BTreeMap<NodeId, Place>> = BTreeMap::new();
        for (node, values) in facts {
            for (key, value) in values {
                // A place that does not parse comes from another version; it says nothing to us.
                if let Some(group) = key.strip_prefix(FACT)
                    && let Ok(place) = serde_json::from_str::<Place>(value)
                {
                    places.entry(group.to_owned()).or_default().insert(node, place);
                }
            }
        }
        Self { places }
    }

    /// With the addresses that were known `before`: gossip forgets a node that dies or has just restarted, and its adverts
    /// must not be taken for a stranger's meanwhile.
    pub(crate) fn remembering(mut self, before: &Self) -> Self {
        for (group, old) in &before.places {
            let places = self.places.entry(group.clone()).or_default();
            for (node, place) in old {
                let silent = || Place { up: false, hears: LanReachability::Isolated, ..place.clone() };
                let known = places.entry(*node).or_insert_with(silent);
                if known.address.is_none() {
                    (known.address, known.asked) = (place.address, place.asked);
                }
                known.mac = known.mac.or(place.mac);
            }
        }
        self
    }

    /// Without those that are no members any more: whoever has such an address now is a stranger.
    pub(crate) fn without(mut self, is_gone: impl Fn(NodeId) -> bool) -> Self {
        self.places.values_mut().for_each(|places| places.retain(|node, _| !is_gone(*node)));
        self
    }

    /// In the grantor's words, by lease. A director whose link is down hears nobody, and one that hears less on one LAN of
    /// several hears so much.
    pub(crate) fn hearing(&self) -> BTreeMap<GroupName, BTreeMap<NodeId, LanReachability>> {
        let mut leases: BTreeMap<GroupName, BTreeMap<NodeId, LanReachability>> = BTreeMap::new();
        for (group, places) in &self.places {
            for (node, place) in places {
                let hearing = if place.up { place.hears } else { LanReachability::Isolated };
                let nodes = leases.entry(place.lease.as_ref().unwrap_or(group).clone()).or_default();
                nodes.entry(*node).and_modify(|known| *known = hearing.min(*known)).or_insert(hearing);
            }
        }
        leases
    }

    /// The MACs of the other nodes on the LAN of `group`.
    pub(crate) fn macs(&self, group: &str, me: NodeId) -> impl Iterator<Item = Mac> {
        let places = self.places.get(group).into_iter().flatten();
        places.filter(move |(node, _)| **node != me).filter_map(|(_, place)| place.mac)
    }

    /// Who is on the LAN of `group`.
    pub(crate) fn members(&self, group: &str) -> Vec<Member> {
        let places = self.places.get(group).into_iter().flatten();
        let member = |(node, place): (&NodeId, &Place)| {
            let address = place.address?;
            Some(Member { node: *node, address, asked: place.asked.unwrap_or(address), mac: place.mac, up: place.up })
        };
        places.filter_map(member).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LB1: NodeId = NodeId(1);

    fn of_lb1(neighbours: &Neighbours) -> Option<IpAddr> {
        neighbours.members("web").iter().find(|member| member.node == LB1).map(|member| member.address)
    }

    fn neighbours(address: Option<IpAddr>) -> Neighbours {
        let (hears, mac) = (LanReachability::Holder, None);
        let place = Place { interface: "eth0".to_owned(), up: true, address, asked: None, mac, hears, lease: None };
        Neighbours { places: BTreeMap::from([("web".to_owned(), BTreeMap::from([(LB1, place)]))]) }
    }

    #[test]
    fn a_node_that_gossip_has_forgotten_keeps_its_address() {
        let address = IpAddr::from([10, 0, 0, 1]);
        let known = neighbours(Some(address));
        let gone = Neighbours::default().remembering(&known);
        assert_eq!(of_lb1(&gone), Some(address));
        assert_eq!(gone.hearing()["web"][&LB1], LanReachability::Isolated);
        let restarted = neighbours(None).remembering(&gone);
        assert_eq!(of_lb1(&restarted), Some(address));
        let moved = neighbours(Some(IpAddr::from([10, 0, 0, 9]))).remembering(&restarted);
        assert_eq!(of_lb1(&moved), Some(IpAddr::from([10, 0, 0, 9])));
    }

    #[test]
    fn of_several_lans_under_one_lease_the_worst_counts() {
        let place = |hears, up| Place {
            interface: "eth0".to_owned(),
            up,
            address: None,
            asked: None,
            mac: None,
            hears,
            lease: Some("edge".to_owned()),
        };
        let of = |one, two| {
            let places =
                [("in".to_owned(), BTreeMap::from([(LB1, one)])), ("out".to_owned(), BTreeMap::from([(LB1, two)]))];
            Neighbours { places: BTreeMap::from(places) }.hearing()["edge"][&LB1]
        };
        assert_eq!(of(place(LanReachability::Holder, true), place(LanReachability::Holder, true)), LanReachability::Holder);
        assert_eq!(of(place(LanReachability::Majority, true), place(LanReachability::Holder, true)), LanReachability::Majority);
        assert_eq!(of(place(LanReachability::Holder, true), place(LanReachability::Majority, true)), LanReachability::Majority);
        assert_eq!(of(place(LanReachability::Majority, true), place(LanReachability::Holder, false)), LanReachability::Isolated);
    }
}
