//! Maps a VRRP instance's configuration to the interfaces that currently exist.

use super::action::{Announcement, Placement};
use super::links::Links;
use super::status::InterfaceStatus;
use hamesh_config::InstanceConfig;
use hamesh_model::address::Mac;
use hamesh_model::link::Link;
use hamesh_state::command::Family;
use std::net::IpAddr;

/// How an instance is attached to the network. The value is recomputed after each link change.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Attachment {
    /// The primary interface. Its last addresses are kept while it is missing.
    pub(super) link: Link,
    pub(super) status: InterfaceStatus,
    /// The source address of advertisements.
    pub(super) primary_address: Option<IpAddr>,
    /// The source address of probes. Hosts cannot reply to an address that is not assigned to the
    /// interface.
    pub(super) probe_address: Option<IpAddr>,
    /// Tracked secondary interfaces that are down or missing.
    pub(super) unavailable: Vec<String>,
    ports: Vec<Port>,
}

/// An interface that carries some of the VIPs.
#[derive(Clone, PartialEq, Eq)]
struct Port {
    placement: Placement,
    mac: Option<Mac>,
    forwards_ipv6: bool,
    /// The interface name in the configuration. For the instance's virtual MAC device, this is its
    /// parent.
    configured_name: String,
}

impl Port {
    fn new(config: &InstanceConfig, name: &str, device: &Link, is_vmac: bool) -> Self {
        let vips = config.addresses_on(name).map(|vip| {
            if is_vmac {
                vip
            } else {
                device.without_duplicate_route(vip)
            }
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

impl Attachment {
    pub(super) fn new(
        config: &InstanceConfig,
        guard_mode: bool,
        links: &Links,
        last_link: &Link,
    ) -> Self {
        let primary = links.usable(&config.interface);
        let link = primary.cloned().unwrap_or_else(|| Link {
            up: false,
            ..last_link.clone()
        });

        let vmac = if guard_mode {
            None
        } else {
            config.virtual_mac.as_ref()
        };
        let device = primary.and(links.usable(vmac.unwrap_or(&config.interface)));
        let primary_address = if config.uses_vrrp() {
            primary_address(config, &link)
        } else {
            None
        };
        let has_source = primary_address.is_some() || !config.uses_vrrp();

        let status = match device {
            Some(device) if has_source && ((link.up && device.up) || !config.track_primary) => {
                InterfaceStatus::Up
            }
            Some(_) => InterfaceStatus::Down,
            None => InterfaceStatus::Absent,
        };

        let mut ports = Vec::new();
        if let Some(device) = device {
            ports.push(Port {
                mac: config.virtual_mac().map(|(_, mac)| mac).or(link.mac),
                forwards_ipv6: link.forwards_ipv6,
                ..Port::new(config, &config.interface, device, vmac.is_some())
            });
        }

        let mut unavailable = Vec::new();
        let is_up = |name| links.usable(name).is_some_and(|link| link.up);
        for name in config.secondary_interfaces() {
            let parent = config
                .macvlans()
                .into_iter()
                .find(|device| device.name == name)
                .map(|device| device.parent);
            if let Some(device) = links.usable(name) {
                ports.push(Port::new(config, name, device, parent.is_some()));
            }

            // Some drivers do not propagate a carrier loss to their macvlan devices.
            let up = is_up(name) && parent.is_none_or(is_up);
            if !up && !config.is_untracked_interface(name) {
                unavailable.push(name.to_owned());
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
            unavailable,
            ports,
        }
    }

    pub(super) fn is_up(&self) -> bool {
        self.status == InterfaceStatus::Up && self.unavailable.is_empty()
    }

    pub(super) fn placements(&self) -> Vec<Placement> {
        self.ports
            .iter()
            .map(|port| port.placement.clone())
            .collect()
    }

    /// True if hosts may have cached an outdated MAC address for a VIP.
    pub(super) fn mac_differs_from(&self, previous: &Self) -> bool {
        let macs = |attachment: &Self| {
            attachment
                .ports
                .iter()
                .map(|port| port.mac)
                .collect::<Vec<_>>()
        };
        macs(self) != macs(previous)
    }

    /// One burst per interface and address family.
    pub(super) fn announcements(&self, config: &InstanceConfig, rounds: u8) -> Vec<Announcement> {
        if rounds == 0 {
            return Vec::new();
        }

        let mut bursts = Vec::new();
        for port in &self.ports {
            for family in [Family::V4, Family::V6] {
                bursts.extend(port.announcement(config, family, rounds));
            }
        }
        bursts
    }
}

/// Prefers the configured source, then this node's entry in the unicast peer list, then the
/// interface's first address.
fn primary_address(config: &InstanceConfig, link: &Link) -> Option<IpAddr> {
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
