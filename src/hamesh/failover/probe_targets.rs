//! Finds hosts for the reachability monitors to probe, and shares them by gossip. Runs outside the
//! lease thread.

use super::error::FailoverError;
use crate::cluster::facts::{ADDRESSES, HostsByLan, LAN_HOSTS, LINK_STATES};
use hamesh_config::Config;
use hamesh_director::LanId;
use hamesh_gossip::{Facts, Gossip};
use hamesh_kernel::link;
use hamesh_kernel::neighbour::NeighbourTables;
use hamesh_model::InstanceName;
use hamesh_model::address::Mac;
use hamesh_state::command::{Family, NodeId, Role};
use hamesh_vrrp::reachability::ProbeTargets;
use ipnet::IpNet;
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::SockaddrStorage;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

const MIN_SCAN_INTERVAL: Duration = Duration::from_millis(200);
const IDLE_SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// The most addresses in one shared list.
const MAX_SHARED: usize = 16;
/// The most hosts to probe on one LAN.
const MAX_TARGETS: usize = 48;

pub(super) struct Scanner {
    node: NodeId,
    config: watch::Receiver<Arc<Config>>,
    gossip: Gossip,
    /// See [`local_macs`].
    uplinks: BTreeSet<u32>,
}

impl Scanner {
    pub(super) fn new(node: NodeId, config: watch::Receiver<Arc<Config>>, gossip: Gossip) -> Self {
        Self {
            node,
            config,
            gossip,
            uplinks: BTreeSet::new(),
        }
    }

    /// Scans periodically, and whenever `requests` is notified.
    pub(super) async fn run(
        mut self,
        requests: Arc<Notify>,
        report: impl Fn(BTreeMap<LanId, ProbeTargets>),
    ) {
        let mut failing = false;
        loop {
            let result = self.scan().await.map(&report);
            if !failing && let Err(error) = &result {
                tracing::warn!(%error, "cannot list LAN hosts to probe; retrying");
            }
            failing = result.is_err();

            sleep(MIN_SCAN_INTERVAL).await;
            timeout(IDLE_SCAN_INTERVAL, requests.notified()).await.ok();
        }
    }

    async fn scan(&mut self) -> Result<BTreeMap<LanId, ProbeTargets>, FailoverError> {
        let config = self.config.borrow().clone();
        let vips = config.vips();
        let own = spawn_blocking(own_addresses)
            .await
            .map_err(io::Error::from)
            .flatten()
            .map_err(FailoverError::io("list the host's addresses"))?;

        let addresses = own.iter().map(|own| own.address).collect();
        let addresses = interleave(&[addresses], MAX_SHARED, |own| !vips.contains(own));
        ADDRESSES.publish(&self.gossip, &addresses);
        if config.node.role == Role::Witness {
            return Ok(BTreeMap::new());
        }

        let (links, _) = link::connect().map_err(FailoverError::netlink)?;
        let tables = NeighbourTables::read(&links).await?;
        self.uplinks
            .retain(|port| tables.devices.contains_key(port));
        let peers = PeerFacts::read(&self.gossip, self.node);

        let mut shared = HostsByLan::new();
        let mut targets = BTreeMap::new();
        for (lan, instances) in instances_by_lan(&config) {
            let (interface, family) = &lan;
            let Some(index) = find_arp_device(&tables, interface) else {
                continue;
            };

            let director_macs = peers.director_macs(&instances);
            let local_macs = local_macs(&tables, index, &director_macs, &mut self.uplinks);
            let is_usable = |host: &IpAddr| {
                let is_own = own.iter().any(|own| own.address == *host);
                Family::of(*host) == *family && !vips.contains(host) && !is_own
            };

            let neighbours = neighbours(&tables, index, &(&local_macs | &director_macs));
            let known = interleave(
                &[gateways(&tables, interface), neighbours],
                MAX_SHARED,
                is_usable,
            );
            if let Some(&instance) = instances.first() {
                shared.insert(instance.clone(), known.clone());
            }

            let mut lists = vec![known];
            lists.extend(peers.host_lists(&config, &lan));
            lists.push(peers.addresses_on(interface, &own));
            let hosts = interleave(&lists, MAX_TARGETS, is_usable);
            targets.insert(lan, ProbeTargets { hosts, local_macs });
        }

        LAN_HOSTS.publish(&self.gossip, &shared);
        Ok(targets)
    }
}

/// The gossip values of the other nodes.
///
/// Unreachable nodes are included: the last list from a holder that has lost the mesh is still
/// useful.
struct PeerFacts(Vec<Arc<Facts>>);

impl PeerFacts {
    fn read(gossip: &Gossip, local: NodeId) -> Self {
        let mut peers = gossip.facts().borrow().clone();
        peers.remove(&local);
        Self(peers.into_values().map(|peer| peer.values).collect())
    }

    /// The MACs of the other directors on the LAN of `instances`.
    fn director_macs(&self, instances: &[&InstanceName]) -> BTreeSet<Mac> {
        let mut macs = BTreeSet::new();
        for facts in &self.0 {
            let link = instances
                .iter()
                .find_map(|name| LINK_STATES.read(facts, name));
            macs.extend(link.and_then(|link| link.mac));
        }
        macs
    }

    /// The lists of hosts that the other directors know on a LAN.
    fn host_lists(&self, config: &Config, (interface, family): &LanId) -> Vec<Vec<IpAddr>> {
        let shared = self.0.iter().filter_map(|facts| LAN_HOSTS.read(facts));

        let mut lists = Vec::new();
        for (name, list) in shared.flatten() {
            if let Some(instance) = config.instances.get(name)
                && instance.interface == *interface
                && instance.family == *family
            {
                lists.push(list.clone());
            }
        }
        lists
    }

    /// The addresses of the other nodes that are in a subnet of `interface`.
    fn addresses_on(&self, interface: &str, own: &[OwnAddress]) -> Vec<IpAddr> {
        let is_on_link = |host: &IpAddr| {
            own.iter()
                .any(|own| own.interface == interface && own.subnet.contains(host))
        };
        let lists = self.0.iter().filter_map(|facts| ADDRESSES.read(facts));
        lists.flatten().copied().filter(is_on_link).collect()
    }
}

/// The instances that this node can hold.
fn instances_by_lan(config: &Config) -> BTreeMap<LanId, Vec<&InstanceName>> {
    let mut lans: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (name, instance) in &config.instances {
        if instance.priority.is_some() {
            let lan = (instance.interface.clone(), instance.family);
            lans.entry(lan).or_default().push(name);
        }
    }
    lans
}

/// Returns the index of `interface`, unless it is missing or cannot send probes.
fn find_arp_device(tables: &NeighbourTables, interface: &str) -> Option<u32> {
    let (index, device) = tables
        .devices
        .iter()
        .find(|(_, device)| device.name == interface)?;
    (device.uses_arp && device.mac.is_some()).then_some(*index)
}

fn gateways(tables: &NeighbourTables, interface: &str) -> Vec<IpAddr> {
    tables
        .gateways
        .iter()
        .filter(|(device, _)| device == interface)
        .map(|(_, gateway)| *gateway)
        .collect()
}

/// Takes distinct addresses from each list in turn, so that a list of dead hosts cannot displace
/// the others.
fn interleave(
    lists: &[Vec<IpAddr>],
    limit: usize,
    usable: impl Fn(&IpAddr) -> bool,
) -> Vec<IpAddr> {
    let longest = lists.iter().map(Vec::len).max().unwrap_or(0);
    let hosts = (0..longest).flat_map(|position| {
        lists
            .iter()
            .filter_map(move |list| list.get(position).copied())
    });

    let mut selected = Vec::new();
    for host in hosts {
        if selected.len() == limit {
            break;
        }
        if !selected.contains(&host) && usable(&host) {
            selected.push(host);
        }
    }
    selected
}

/// The neighbours of `interface` and of its virtual MAC devices, with the most likely to reply
/// first.
fn neighbours(tables: &NeighbourTables, interface: u32, excluded: &BTreeSet<Mac>) -> Vec<IpAddr> {
    let is_virtual_mac = |index| {
        let device = tables.devices.get(&index);
        device.is_some_and(|device| device.is_macvlan && device.parent == Some(interface))
    };
    let mut entries: Vec<_> = tables
        .neighbours
        .iter()
        .filter(|entry| entry.device == interface || is_virtual_mac(entry.device))
        .filter(|entry| !excluded.contains(&entry.mac))
        .collect();

    // Reachable entries sort by address, which keeps the gossiped list stable.
    entries.sort_by_key(|entry| {
        let staleness =
            (!entry.reachable).then(|| (entry.address.is_some_and(is_link_local), entry.age));
        (staleness, entry.address)
    });
    entries
        .into_iter()
        .filter_map(|entry| entry.address)
        .collect()
}

/// The MACs of this machine, and of the guests on the bridge of `interface`.
///
/// A veth or tap port leads to a guest unless another director has been seen behind it. Such ports
/// are recorded in `uplinks`, because the bridge forgets a director that is unreachable.
fn local_macs(
    tables: &NeighbourTables,
    interface: u32,
    director_macs: &BTreeSet<Mac>,
    uplinks: &mut BTreeSet<u32>,
) -> BTreeSet<Mac> {
    let bridge = tables
        .devices
        .get(&interface)
        .and_then(|device| device.parent)
        .unwrap_or(interface);
    let entries = tables.forwarding.iter().filter(|entry| {
        tables
            .devices
            .get(&entry.device)
            .is_some_and(|port| port.is_virtual_port && port.bridge == Some(bridge))
    });

    for entry in entries.clone() {
        if director_macs.contains(&entry.mac) {
            uplinks.insert(entry.device);
        }
    }

    let guests = entries
        .filter(|entry| !uplinks.contains(&entry.device))
        .map(|entry| entry.mac);
    tables
        .devices
        .values()
        .filter_map(|device| device.mac)
        .chain(guests)
        .collect()
}

struct OwnAddress {
    interface: String,
    address: IpAddr,
    subnet: IpNet,
}

/// Omits loopback and link-local addresses, which do not identify a LAN.
fn own_addresses() -> io::Result<Vec<OwnAddress>> {
    let addresses = getifaddrs()?.filter_map(|entry| {
        let address = ip_address(entry.address?)?;
        let subnet = IpNet::with_netmask(address, ip_address(entry.netmask?)?).ok()?;
        Some(OwnAddress {
            interface: entry.interface_name,
            address,
            subnet,
        })
    });

    Ok(addresses
        .filter(|own| !own.address.is_loopback() && !is_link_local(own.address))
        .collect())
}

fn ip_address(address: SockaddrStorage) -> Option<IpAddr> {
    match address.as_sockaddr_in() {
        Some(ipv4) => Some(ipv4.ip().into()),
        None => Some(address.as_sockaddr_in6()?.ip().into()),
    }
}

fn is_link_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if address.is_unicast_link_local())
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_kernel::neighbour::{Device, NeighbourEntry};

    #[test]
    fn own_devices_and_guests_are_local_but_hosts_behind_uplinks_are_not() {
        let [own, guest, client, router, director] = [1, 2, 3, 4, 5].map(|byte| [byte; 6]);
        let port = |is_virtual_port| Device {
            bridge: Some(1),
            is_virtual_port,
            ..Device::default()
        };
        let devices = [
            Device {
                mac: Some(own),
                ..Device::default()
            },
            port(true),
            port(true),
            port(false),
        ];
        let entry = |(device, mac)| NeighbourEntry {
            device,
            mac,
            ..NeighbourEntry::default()
        };
        let mut tables = NeighbourTables {
            devices: (1..).zip(devices).collect(),
            forwarding: [(2, guest), (3, client), (4, router), (3, director)]
                .map(entry)
                .into(),
            ..NeighbourTables::default()
        };
        let mut uplinks = BTreeSet::new();
        assert_eq!(
            local_macs(&tables, 1, &[director].into(), &mut uplinks),
            [own, guest].into()
        );
        tables.forwarding.pop();
        assert_eq!(
            local_macs(&tables, 1, &[director].into(), &mut uplinks),
            [own, guest].into()
        );
    }
}
