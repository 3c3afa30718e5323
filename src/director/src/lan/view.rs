//! The facts about the LANs that the [tie-breaker](hamesh_fencing::tie_breaker) needs.
//!
//! The tie-breaker only applies to a cluster of two directors. "The peer" is the other director.

use super::peers::Peers;
use crate::instance::Instance;
use crate::instances::Instances;
use crate::links::Links;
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
    pub(crate) links: &'a Links,
    pub(crate) peers: &'a Peers,
}

impl<'a> LanView<'a> {
    /// Returns the port through which `host` can be probed. The LAN of a VRRP instance takes
    /// precedence over the [one that a scan has found](crate::LanScan::tie_breaker_lans).
    ///
    /// A link-local host is assumed to be on the first IPv6 LAN.
    pub fn port_to(self, host: IpAddr) -> Option<LanPort> {
        self.vrrp_port_to(host)
            .or_else(|| self.scanned_port_to(host))
    }

    /// Whether the LAN of the tie-breaker `host` has yet to be found by a scan, or to get its
    /// sockets. A LAN that does not exist, or cannot be used, is not waited for.
    pub fn is_joining_lan_of(self, host: IpAddr) -> bool {
        let is_pending = match self.links.tie_breaker_lans.get(&host) {
            Some(interface) => self.links.is_opening(interface),
            None => !self.links.scanned_hosts.contains(&host),
        };
        is_pending && self.vrrp_port_to(host).is_none()
    }

    fn vrrp_port_to(self, host: IpAddr) -> Option<LanPort> {
        let has_host = |instance: &&Instance| {
            let config = instance.config();
            let is_on_link =
                config.is_beside_vips(host) || instance.attachment().link.is_in_subnet(host);
            config.family == Family::of(host) && is_on_link
        };
        self.vrrp_instances().filter(has_host).find_map(port_of)
    }

    fn scanned_port_to(self, host: IpAddr) -> Option<LanPort> {
        let interface = self.links.tie_breaker_lans.get(&host)?;
        let link = self.links.usable(interface)?;
        Some(LanPort {
            interface: interface.clone(),
            mac: link.mac?,
            source: link.probe_source(host)?,
        })
    }

    /// The MAC address of `interface`, if this director has sockets on it.
    pub fn mac_of(self, interface: &str) -> Option<Mac> {
        self.links.usable(interface)?.mac
    }

    /// Whether `mac` is the source address of this director's own probes.
    pub fn is_own_mac(self, mac: Mac) -> bool {
        let has_mac = |instance: &Instance| instance.attachment().link.mac == Some(mac);
        let mut scanned = self.links.tie_breaker_lans.values();
        self.vrrp_instances().any(has_mac) || scanned.any(|name| self.mac_of(name) == Some(mac))
    }

    /// Whether `mac` belongs to the peer, to this machine, or to one of its guests.
    pub fn is_director_mac(self, mac: Mac) -> bool {
        let has_mac = |instance| self.peers.director_macs(instance).any(|known| known == mac);
        self.peers.is_local_mac(mac)
            || self.peers.is_scanned_mac(mac)
            || self.vrrp_instances().any(has_mac)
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
