//! Maps a VRRP instance's configuration to the interfaces that currently exist.

use super::action::{Announcement, Placement};
use super::links::Links;
use super::status::InterfaceStatus;
use hamesh_config::InstanceConfig;
use hamesh_model::address::Mac;
use hamesh_model::link::Link;
use hamesh_state::address::Family;
use std::net::IpAddr;

/// How an instance is attached to the network. The value is recomputed after each link change.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Attachment {
    /// The primary interface. Its last addresses are kept while it is missing.
    pub(super) link: Link,
    /// Whether the primary interface, and the virtual MAC device if there is one, can be used.
    pub(super) status: InterfaceStatus,
    /// The source address of advertisements.
    pub(super) primary_address: Option<IpAddr>,
    /// The source address of probes. Hosts cannot reply to an address that is not assigned to the
    /// interface.
    pub(super) probe_address: Option<IpAddr>,
    /// Tracked secondary interfaces that are down or missing.
    pub(super) unavailable: Vec<String>,
    /// The usable interfaces that have VIPs.
    ports: Vec<Port>,
}

impl Attachment {
    /// Computes the attachment from the current `links`. `last_link` is the previous state of the
    /// primary interface, and is used while that interface is missing.
    pub(super) fn new(config: &InstanceConfig, links: &Links, last_link: &Link) -> Self {
        let primary = links.usable(&config.interface);
        let link = primary.cloned().unwrap_or_else(|| Link {
            up: false,
            ..last_link.clone()
        });

        // The VIPs go on the virtual MAC device, which is useless without its parent.
        let vmac = config.virtual_mac.as_ref();
        let device = match vmac {
            Some(name) if primary.is_some() => links.usable(name),
            Some(_) | None => primary,
        };

        let primary_address = if config.uses_vrrp() {
            advert_source(config, &link)
        } else {
            None
        };
        let status = interface_status(config, &link, device, primary_address);

        let mut ports = Vec::new();
        if let Some(device) = device {
            ports.push(Port {
                mac: config.virtual_mac().map(|(_, mac)| mac).or(link.mac),
                forwards_ipv6: link.forwards_ipv6,
                ..Port::new(config, &config.interface, device, vmac.and(primary))
            });
        }

        for name in config.secondary_interfaces() {
            if let Some(device) = links.usable(name) {
                let parent = config.macvlan_parent(name).and_then(|it| links.usable(it));
                ports.push(Port::new(config, name, device, parent));
            }
        }
        ports.retain(|port| !port.placement.vips.is_empty());

        let assigned = primary_address.filter(|address| link.own_addresses.contains(address));
        let probe_address = assigned
            .or(link.primary_address(config.family))
            .or(primary_address);

        Self {
            link,
            status,
            primary_address,
            probe_address,
            unavailable: unavailable_interfaces(config, links),
            ports,
        }
    }

    /// Whether all interfaces that the instance tracks can be used.
    pub(super) fn is_up(&self) -> bool {
        self.status == InterfaceStatus::Up && self.unavailable.is_empty()
    }

    pub(super) fn placements(&self) -> Vec<Placement> {
        self.ports
            .iter()
            .map(|port| port.placement.clone())
            .collect()
    }

    /// Whether the MAC addresses have changed, so that hosts may have cached an outdated one.
    pub(super) fn mac_differs_from(&self, previous: &Self) -> bool {
        !self.macs().eq(previous.macs())
    }

    fn macs(&self) -> impl Iterator<Item = Option<Mac>> {
        self.ports.iter().map(|port| port.mac)
    }

    /// Builds one burst of announcements for each interface and address family.
    pub(super) fn announcements(&self, config: &InstanceConfig, rounds: u8) -> Vec<Announcement> {
        if rounds == 0 {
            return Vec::new();
        }

        let mut bursts = Vec::new();
        for port in &self.ports {
            for family in Family::ALL {
                bursts.extend(port.announcement(config, family, rounds));
            }
        }
        bursts
    }
}

/// An interface that carries some of the VIPs.
#[derive(Clone, PartialEq, Eq)]
struct Port {
    placement: Placement,
    /// The MAC address to announce for the VIPs.
    mac: Option<Mac>,
    /// Whether neighbour advertisements set the Router flag.
    forwards_ipv6: bool,
    /// The interface name in the configuration. For the instance's virtual MAC device, this is its
    /// parent.
    configured_name: String,
}

impl Port {
    /// Places the VIPs that are configured on the interface `name` on `device`.
    ///
    /// `device` has a `parent` if it is a macvlan that hamesh has created.
    fn new(config: &InstanceConfig, name: &str, device: &Link, parent: Option<&Link>) -> Self {
        let has_gateways = config.routing.has_gateway_on(&device.interface.name);
        let vips = config.addresses_on(name).map(|vip| match parent {
            Some(parent) => parent.behind_own_route(vip, has_gateways),
            None => device.without_duplicate_route(vip),
        });
        let placement = Placement {
            interface: device.interface.clone(),
            vips: vips.collect(),
        };

        Self {
            placement,
            mac: device.mac,
            forwards_ipv6: device.forwards_ipv6,
            configured_name: name.to_owned(),
        }
    }

    /// Builds a burst for the port's VIPs of `family`. Returns `None` if there are no such VIPs, or
    /// if the port has no MAC address.
    fn announcement(
        &self,
        config: &InstanceConfig,
        family: Family,
        rounds: u8,
    ) -> Option<Announcement> {
        // The loopback device has an all-zero address.
        let mac = self.mac.filter(|mac| *mac != [0; 6])?;

        let addresses: Vec<_> = self
            .placement
            .vips
            .iter()
            .map(|vip| vip.address)
            .filter(|address| Family::of(*address) == family)
            .collect();
        if addresses.is_empty() {
            return None;
        }

        let queue = config.garp_group.as_ref().unwrap_or(&self.configured_name);
        Some(Announcement {
            interface: self.placement.interface.name.clone(),
            mac,
            addresses,
            router: self.forwards_ipv6,
            rounds,
            interval: config.timing.garp.interval,
            queue: queue.clone(),
        })
    }
}

/// Rates `link` as the primary interface of an instance that does not run on it yet.
pub fn predict_interface_status(config: &InstanceConfig, link: &Link) -> InterfaceStatus {
    interface_status(config, link, Some(link), advert_source(config, link))
}

/// Rates the `primary` interface together with the `device` that carries its VIPs.
///
/// `source` is the source address of advertisements, which only VRRP needs.
fn interface_status(
    config: &InstanceConfig,
    primary: &Link,
    device: Option<&Link>,
    source: Option<IpAddr>,
) -> InterfaceStatus {
    let Some(device) = device else {
        return InterfaceStatus::Absent;
    };

    let has_source = source.is_some() || !config.uses_vrrp();
    let has_carrier = primary.up && device.up;
    if has_source && (has_carrier || !config.track_primary) {
        InterfaceStatus::Up
    } else {
        InterfaceStatus::Down
    }
}

/// Lists the tracked secondary interfaces that are down or missing.
fn unavailable_interfaces(config: &InstanceConfig, links: &Links) -> Vec<String> {
    let is_up = |name| links.usable(name).is_some_and(|link| link.up);

    let mut unavailable = Vec::new();
    for name in config.secondary_interfaces() {
        // Some drivers do not propagate a carrier loss to their macvlan devices.
        let up = is_up(name) && config.macvlan_parent(name).is_none_or(is_up);
        if !up && !config.is_untracked_interface(name) {
            unavailable.push(name.to_owned());
        }
    }

    unavailable
}

/// Chooses the source address of advertisements: the configured `source`, or else this node's entry
/// in the unicast peer list, or else the interface's first address.
fn advert_source(config: &InstanceConfig, link: &Link) -> Option<IpAddr> {
    if let Some(source) = config.source {
        let is_usable = !config.track_src_ip || link.own_addresses.contains(&source);
        return is_usable.then_some(source);
    }

    let mut peers = config
        .unicast
        .iter()
        .flat_map(|unicast| &unicast.peers)
        .map(|peer| peer.address);
    peers
        .find(|peer| link.own_addresses.contains(peer))
        .or(link.primary_address(config.family))
}
