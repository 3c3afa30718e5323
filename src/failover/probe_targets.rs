//! Finds hosts for the reachability monitors to probe, and shares them by gossip. Runs outside the
//! lease thread.

use super::error::FailoverError;
use crate::config::Config;
use crate::director::{LanId, PeerLinkState};
use crate::kernel::link;
use crate::kernel::neighbour::NeighbourTables;
use crate::model::InstanceName;
use crate::model::address::Mac;
use crate::vrrp::reachability::ProbeTargets;
use hamesh_gossip::Gossip;
use hamesh_raft::command::{Family, NodeId, Role};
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

/// The gossip key of a director's [`SharedHosts`].
const HOSTS_KEY: &str = "lan-hosts";
/// The gossip key of a node's own addresses.
const ADDRESSES_KEY: &str = "addresses";
const MIN_SCAN_INTERVAL: Duration = Duration::from_millis(200);
const IDLE_SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// The most addresses in one shared list.
const MAX_SHARED: usize = 16;
/// The most hosts to probe on one LAN.
const MAX_TARGETS: usize = 48;

/// Hosts by LAN. Interface names can differ between nodes, so a LAN is identified by one of its
/// instances.
type SharedHosts = BTreeMap<InstanceName, Vec<IpAddr>>;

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
            if !std::mem::replace(&mut failing, result.is_err())
                && let Err(error) = result
            {
                tracing::warn!(%error, "cannot list LAN hosts to probe; retrying");
            }
            sleep(MIN_SCAN_INTERVAL).await;
            timeout(IDLE_SCAN_INTERVAL, requests.notified()).await.ok();
        }
    }

    async fn scan(&mut self) -> Result<BTreeMap<LanId, ProbeTargets>, FailoverError> {
        let config = self.config.borrow().clone();
        let own = spawn_blocking(own_addresses)
            .await
            .map_err(io::Error::from)
            .flatten();
        let (vips, own) = (
            config.vips(),
            own.map_err(FailoverError::io("list the host's addresses"))?,
        );
        let addresses = interleave(
            &[own.iter().map(|own| own.address).collect()],
            MAX_SHARED,
            |own| !vips.contains(own),
        );
        self.gossip
            .set_fact(ADDRESSES_KEY, serde_json::json!(addresses).to_string());
        if config.node.role == Role::Witness {
            return Ok(BTreeMap::new());
        }
        let tables =
            NeighbourTables::read(&link::connect().map_err(FailoverError::netlink)?.0).await?;
        self.uplinks
            .retain(|port| tables.devices.contains_key(port));

        // Unreachable nodes are included: the last list from a holder that has lost the mesh is
        // still useful.
        let mut peers = self.gossip.facts().borrow().clone();
        peers.remove(&self.node);
        let values = |key: &str| -> Vec<&Arc<str>> {
            peers
                .values()
                .filter_map(|peer| peer.values.get(key))
                .collect()
        };
        let peer_hosts: Vec<SharedHosts> = values(HOSTS_KEY)
            .into_iter()
            .filter_map(|json| parse(json))
            .collect();
        let peer_addresses: Vec<Vec<IpAddr>> = values(ADDRESSES_KEY)
            .into_iter()
            .filter_map(|json| parse(json))
            .collect();

        let mut instances_by_lan: BTreeMap<LanId, Vec<&InstanceName>> = BTreeMap::new();
        for (name, instance) in config
            .instances
            .iter()
            .filter(|(_, instance)| instance.priority.is_some())
        {
            instances_by_lan
                .entry((instance.interface.clone(), instance.family))
                .or_default()
                .push(name);
        }
        let (mut shared, mut targets) = (SharedHosts::new(), BTreeMap::new());
        for ((interface, family), instances) in instances_by_lan {
            let device = tables
                .devices
                .iter()
                .find(|(_, device)| device.name == interface);
            let Some((&index, _)) =
                device.filter(|(_, device)| device.uses_arp && device.mac.is_some())
            else {
                continue;
            };
            let keys = Vec::from_iter(
                instances
                    .iter()
                    .map(|name| format!("{}{name}", PeerLinkState::KEY_PREFIX)),
            );
            let states = peers
                .values()
                .filter_map(|peer| keys.iter().find_map(|key| peer.values.get(key)));
            let director_macs = states
                .filter_map(|json| parse::<PeerLinkState>(json)?.mac)
                .collect();
            let local_macs = local_macs(&tables, index, &director_macs, &mut self.uplinks);
            let usable = |host: &IpAddr| {
                Family::of(*host) == family
                    && !vips.contains(host)
                    && own.iter().all(|own| own.address != *host)
            };
            let gateways = tables
                .gateways
                .iter()
                .filter(|(device, _)| *device == interface)
                .map(|(_, gateway)| *gateway);
            let neighbours = neighbours(&tables, index, &(&local_macs | &director_macs));
            let known = interleave(&[gateways.collect(), neighbours], MAX_SHARED, usable);
            shared.extend(
                instances
                    .first()
                    .map(|&instance| (instance.clone(), known.clone())),
            );

            let same_lan = |name: &InstanceName| {
                config
                    .instances
                    .get(name)
                    .is_some_and(|other| other.interface == interface && other.family == family)
            };
            let on_link = |host: &IpAddr| {
                own.iter()
                    .any(|own| own.interface == interface && own.subnet.contains(host))
            };
            let mut lists = vec![known];
            lists.extend(
                peer_hosts
                    .iter()
                    .flatten()
                    .filter(|(name, _)| same_lan(name))
                    .map(|(_, list)| list.clone()),
            );
            lists.push(
                peer_addresses
                    .iter()
                    .flatten()
                    .copied()
                    .filter(on_link)
                    .collect(),
            );
            let hosts = interleave(&lists, MAX_TARGETS, usable);
            targets.insert((interface, family), ProbeTargets { hosts, local_macs });
        }
        self.gossip
            .set_fact(HOSTS_KEY, serde_json::json!(shared).to_string());
        Ok(targets)
    }
}

fn parse<T: serde::de::DeserializeOwned>(json: &str) -> Option<T> {
    serde_json::from_str(json).ok()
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
    let mut seen = BTreeSet::new();
    hosts
        .filter(|host| seen.insert(*host) && usable(host))
        .take(limit)
        .collect()
}

/// The neighbours of `interface` and of its virtual MAC devices, with the most likely to reply
/// first.
fn neighbours(tables: &NeighbourTables, interface: u32, excluded: &BTreeSet<Mac>) -> Vec<IpAddr> {
    let is_virtual_mac = |index| {
        let device = tables.devices.get(&index);
        device.is_some_and(|device| device.is_macvlan && device.parent == Some(interface))
    };
    let entries = tables
        .neighbours
        .iter()
        .filter(|entry| entry.device == interface || is_virtual_mac(entry.device));
    let mut entries: Vec<_> = entries
        .filter(|entry| !excluded.contains(&entry.mac))
        .collect();
    // Reachable entries sort by address, which keeps the gossiped list stable.
    entries.sort_by_key(|entry| {
        (
            (!entry.reachable).then(|| (entry.address.is_some_and(is_link_local), entry.age)),
            entry.address,
        )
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
    uplinks.extend(
        entries
            .clone()
            .filter(|entry| director_macs.contains(&entry.mac))
            .map(|entry| entry.device),
    );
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
    let ip = |address: SockaddrStorage| {
        let ipv4 = address
            .as_sockaddr_in()
            .map(|address| IpAddr::V4(address.ip()));
        ipv4.or_else(|| {
            address
                .as_sockaddr_in6()
                .map(|address| IpAddr::V6(address.ip()))
        })
    };
    let addresses = getifaddrs()?.filter_map(|entry| {
        let address = ip(entry.address?)?;
        let subnet = IpNet::with_netmask(address, ip(entry.netmask?)?).ok()?;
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

fn is_link_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if address.is_unicast_link_local())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::neighbour::{Device, NeighbourEntry};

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
