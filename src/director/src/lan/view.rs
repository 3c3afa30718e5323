//! The facts about the LANs that the [tie-breaker](hamesh_fencing::tie_breaker) needs.
//!
//! The tie-breaker only applies to a cluster of two directors. "The peer" is the other director.

use super::peers::Peers;
use crate::instance::Instance;
use crate::instances::Instances;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_model::address::Mac;
use hamesh_state::address::Family;
use std::net::IpAddr;

/// A director's connection to one LAN.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LanPort {
    /// The name of the interface.
    pub interface: String,
    /// The MAC address of the interface.
    pub mac: Mac,
    /// The source address of probes.
    pub source: IpAddr,
}

/// A read-only view of a director. Most queries take time linear in the number of instances.
#[derive(Clone, Copy)]
pub struct LanView<'a> {
    pub(crate) instances: &'a Instances,
    pub(crate) peers: &'a Peers,
}

impl<'a> LanView<'a> {
    /// Returns the port through which `host` can be probed, if it is on the LAN of a VRRP instance.
    ///
    /// A link-local host is assumed to be on the first IPv6 LAN.
    pub fn port_to(self, host: IpAddr) -> Option<LanPort> {
        let has_host = |instance: &&Instance| {
            let config = instance.config();
            let is_on_link =
                config.is_beside_vips(host) || instance.attachment().link.is_in_subnet(host);
            config.family == Family::of(host) && is_on_link
        };
        self.vrrp_instances().filter(has_host).find_map(port_of)
    }

    /// Returns the port of `interface`, if a VRRP instance runs on it.
    pub fn port_named(self, interface: &str) -> Option<LanPort> {
        self.vrrp_instances()
            .filter(|instance| instance.config().interface == interface)
            .find_map(port_of)
    }

    /// Whether `mac` is the source address of this director's own probes.
    pub fn is_own_mac(self, mac: Mac) -> bool {
        self.vrrp_instances()
            .any(|instance| instance.attachment().link.mac == Some(mac))
    }

    /// Whether `mac` belongs to the peer, to this machine, or to one of its guests.
    pub fn is_director_mac(self, mac: Mac) -> bool {
        let has_mac = |instance| self.peers.director_macs(instance).any(|known| known == mac);
        self.peers.is_local_mac(mac) || self.vrrp_instances().any(has_mac)
    }

    /// The time of the peer's last advertisement. While its address is unknown, any router may be
    /// the peer.
    pub fn peer_advertised_at(self) -> Option<LeaseInstant> {
        self.vrrp_instances()
            .filter_map(|instance| self.last_peer_advert(instance))
            .reduce(LeaseInstant::later)
    }

    /// The time of the last advertisement for `instance` that may have come from the peer.
    fn last_peer_advert(self, instance: &Instance) -> Option<LeaseInstant> {
        let is_peer_address_known = self
            .peers
            .others(instance)
            .any(|(_, peer)| peer.address.is_some());
        if is_peer_address_known {
            instance.last_member_advert()
        } else {
            instance.last_remote_advert()
        }
    }

    fn vrrp_instances(self) -> impl Iterator<Item = &'a Instance> {
        self.instances
            .iter()
            .filter(|instance| instance.config().uses_vrrp())
    }
}

/// The instance's primary interface, if that has a MAC address and a source for probes.
fn port_of(instance: &Instance) -> Option<LanPort> {
    let attachment = instance.attachment();
    Some(LanPort {
        interface: instance.config().interface.clone(),
        mac: attachment.link.mac?,
        source: attachment.probe_address?,
    })
}
