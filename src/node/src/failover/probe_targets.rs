//! Finds the hosts that a director probes to test its connection to a LAN.
//!
//! The probes are scheduled by [`hamesh_vrrp::lan::reachability`]. The candidates are the
//! gateways and neighbours in this node's kernel tables, the hosts that other directors have found
//! in theirs, and the other nodes' addresses. Each node publishes its findings and its addresses by
//! gossip. A scan also finds the port of each interface, and on request tests which ports receive
//! other packets. It also finds the LAN of a tie-breaker. All of this runs outside the lease thread.

use super::error::FailoverError;
use super::tie_breaker_lan::{LanKind, find_lan};
use crate::cluster::facts::{ADDRESSES, HostsByLan, LAN_HOSTS, LINK_STATES, MACS};
use hamesh_config::{Config, Disk, FileSource, InterfaceAddress};
use hamesh_director::{LanId, LanScan, PortId, PortMap};
use hamesh_gossip::{Facts, Gossip};
use hamesh_kernel::link;
use hamesh_kernel::neighbour::{NeighbourEntry, NeighbourTables};
use hamesh_kernel::socket::sample_unicast_traffic;
use hamesh_kernel::timer::Timer;
use hamesh_model::InstanceName;
use hamesh_model::address::{Mac, is_ipv6_link_local};
use hamesh_state::address::Family;
use hamesh_state::command::{NodeId, Role};
use hamesh_vrrp::lan::reachability::ProbeTargets;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until};

/// The shortest pause after a scan, which limits the rate of requested scans.
const MIN_SCAN_INTERVAL: Duration = Duration::from_millis(200);
/// The time until the next scan, if none is requested.
const IDLE_SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// The most addresses in one list that is published by gossip.
const MAX_SHARED_ADDRESSES: usize = 16;
/// The most MAC addresses that a director publishes by gossip.
const MAX_SHARED_MACS: usize = 64;
/// The most hosts to probe on one LAN.
const MAX_TARGETS: usize = 48;
/// The most devices that the kernel stacks on each other (`MAX_NEST_DEV`).
const MAX_DEVICE_DEPTH: usize = 8;

/// The task that keeps the probe targets of all LANs up to date.
pub(super) struct Scanner {
    node: NodeId,
    config: watch::Receiver<Arc<Config>>,
    gossip: Gossip,
    /// The hosts that are, or may become, the tie-breaker.
    tie_breakers: watch::Receiver<BTreeSet<IpAddr>>,
    /// The indices of the virtual bridge ports that lead to the LAN; see [`local_macs`].
    uplinks: BTreeSet<u32>,
}

impl Scanner {
    pub(super) fn new(
        node: NodeId,
        config: watch::Receiver<Arc<Config>>,
        gossip: Gossip,
        tie_breakers: watch::Receiver<BTreeSet<IpAddr>>,
    ) -> Self {
        Self {
            node,
            config,
            gossip,
            tie_breakers,
            uplinks: BTreeSet::new(),
        }
    }

    /// Scans periodically and whenever `requests` is notified, and passes the results to `report`.
    pub(super) async fn run(mut self, requests: Arc<Notify>, report: impl Fn(LanScan)) {
        let mut timer = Timer::default();
        let mut failing = false;
        let mut is_requested = false;
        loop {
            match self.scan(is_requested).await {
                Ok(scan) => {
                    report(scan);
                    failing = false;
                }
                Err(error) => {
                    if !failing {
                        tracing::warn!(%error, "cannot list LAN hosts to probe; retrying");
                    }
                    failing = true;
                }
            }

            let earliest_scan = Instant::now() + MIN_SCAN_INTERVAL;
            is_requested = tokio::select! {
                () = requests.notified() => true,
                Ok(()) = self.tie_breakers.changed() => false,
                () = timer.sleep(IDLE_SCAN_INTERVAL) => false,
            };
            if is_requested {
                sleep_until(earliest_scan).await;
            }
        }
    }

    /// Publishes this node's addresses, and returns the facts about its LANs. A witness has none.
    async fn scan(&mut self, samples_traffic: bool) -> Result<LanScan, FailoverError> {
        let config = self.config.borrow().clone();
        let vips = config.vips();
        let own_addresses = spawn_blocking(|| Disk.interface_addresses())
            .await
            .map_err(io::Error::from)
            .map_err(FailoverError::io("list the host's addresses"))?;
        let host = LocalHost {
            config: &config,
            vips,
            addresses: own_addresses,
        };

        ADDRESSES.publish(&self.gossip, &host.shared_addresses());
        if config.node.role == Role::Witness {
            return Ok(LanScan::default());
        }

        let (links, _) = link::connect().map_err(FailoverError::netlink)?;
        let tables = NeighbourTables::read(&links).await?;
        self.uplinks
            .retain(|port| tables.devices.contains_key(port));
        let peers = PeerFacts::read(&self.gossip, self.node);
        let tie_breakers = self.tie_breakers.borrow_and_update().clone();
        let tie_breaker_lans = find_tie_breaker_lans(&host, &tie_breakers);
        let mut scan = LanScan {
            targets: self.scan_lans(&host, &tables, &peers),
            ports: PortMap(find_ports(&config, &tie_breaker_lans, &tables)),
            receiving: BTreeSet::new(),
            director_macs: self.find_director_macs(&tie_breaker_lans, &tables, &peers),
            tie_breakers,
            tie_breaker_lans,
        };
        MACS.publish(&self.gossip, &host.shared_macs(&tables));

        if samples_traffic {
            scan.receiving = find_receiving_ports(&scan, &tables).await;
        }
        Ok(scan)
    }

    /// See [`LanScan::director_macs`].
    fn find_director_macs(
        &mut self,
        lans: &BTreeMap<IpAddr, String>,
        tables: &NeighbourTables,
        peers: &PeerFacts,
    ) -> BTreeSet<Mac> {
        let remote = peers.all_macs();
        let mut macs = BTreeSet::new();
        for index in lans
            .values()
            .filter_map(|name| find_arp_device(tables, name))
        {
            macs.extend(local_macs(tables, index, &remote, &mut self.uplinks));
            macs.extend(&remote);
        }
        macs
    }

    /// Selects the hosts to probe on each LAN, and publishes those that this node found itself.
    fn scan_lans(
        &mut self,
        host: &LocalHost<'_>,
        tables: &NeighbourTables,
        peers: &PeerFacts,
    ) -> BTreeMap<LanId, ProbeTargets> {
        let mut shared = HostsByLan::new();
        let mut targets = BTreeMap::new();

        for (lan, instances) in instances_by_lan(host.config) {
            let LanId { interface, family } = &lan;
            let Some(index) = find_arp_device(tables, interface) else {
                continue;
            };
            let is_usable = |address: &IpAddr| host.can_probe(*address, *family);

            let director_macs = peers.director_macs(&instances);
            let local_macs = local_macs(tables, index, &director_macs, &mut self.uplinks);
            let excluded_macs = &local_macs | &director_macs;
            let kernel_lists = [
                gateways(tables, interface),
                neighbours(tables, index, &excluded_macs),
            ];
            let found_locally = interleave(&kernel_lists, MAX_SHARED_ADDRESSES, is_usable);

            // Interface names differ between nodes, so gossip names a LAN after an instance on it.
            if let Some(&instance) = instances.first() {
                shared.insert(instance.clone(), found_locally.clone());
            }

            let mut lists = vec![found_locally];
            lists.extend(peers.host_lists(host.config, &lan));
            lists.push(peers.addresses_on(interface, &host.addresses));
            let hosts = interleave(&lists, MAX_TARGETS, is_usable);
            targets.insert(lan, ProbeTargets { hosts, local_macs });
        }

        LAN_HOSTS.publish(&self.gossip, &shared);
        targets
    }
}

/// See [`LanScan::tie_breaker_lans`].
fn find_tie_breaker_lans(
    host: &LocalHost<'_>,
    tie_breakers: &BTreeSet<IpAddr>,
) -> BTreeMap<IpAddr, String> {
    let mut interfaces = BTreeMap::new();
    for &address in tie_breakers {
        if let Some(lan) = find_lan(host.config, &host.addresses, address)
            && lan.kind != LanKind::Vrrp
        {
            interfaces.insert(address, lan.interface.to_owned());
        }
    }
    interfaces
}

/// This machine's configuration and addresses at the start of a scan.
struct LocalHost<'a> {
    config: &'a Config,
    /// All configured VIPs, whichever node holds them.
    vips: BTreeSet<IpAddr>,
    addresses: Vec<InterfaceAddress>,
}

impl LocalHost<'_> {
    /// The addresses of this machine that the other nodes may probe.
    fn shared_addresses(&self) -> Vec<IpAddr> {
        let addresses = self
            .addresses
            .iter()
            .map(|own| own.address.addr())
            .collect();
        interleave(&[addresses], MAX_SHARED_ADDRESSES, |address| {
            !self.vips.contains(address)
        })
    }

    /// The MAC addresses of the interfaces through which this machine could reach a tie-breaker.
    fn shared_macs(&self, tables: &NeighbourTables) -> BTreeSet<Mac> {
        let instances = self.config.instances.values();
        let with_vips = instances.flat_map(|instance| instance.required_interfaces());
        let with_addresses = self
            .addresses
            .iter()
            .filter(|own| !self.vips.contains(&own.address.addr()))
            .map(|own| own.interface.as_str());
        let names: BTreeSet<_> = with_vips.chain(with_addresses).collect();

        let devices = tables.devices.values();
        devices
            .filter(|device| names.contains(device.name.as_str()))
            .filter_map(|device| device.mac)
            .take(MAX_SHARED_MACS)
            .collect()
    }

    /// Whether `address` has the given family, and is neither a VIP nor an address of this machine.
    fn can_probe(&self, address: IpAddr, family: Family) -> bool {
        let is_own = self
            .addresses
            .iter()
            .any(|own| own.address.addr() == address);
        Family::of(address) == family && !self.vips.contains(&address) && !is_own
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

    /// The MACs of the other directors on all their LANs.
    fn all_macs(&self) -> BTreeSet<Mac> {
        let sets = self.0.iter().filter_map(|facts| MACS.read(facts));
        sets.flatten().copied().collect()
    }

    /// The lists of hosts that the other directors know on a LAN.
    fn host_lists(&self, config: &Config, LanId { interface, family }: &LanId) -> Vec<Vec<IpAddr>> {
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
    fn addresses_on(&self, interface: &str, own_addresses: &[InterfaceAddress]) -> Vec<IpAddr> {
        let is_on_link = |host: &IpAddr| {
            own_addresses
                .iter()
                .any(|own| own.interface == interface && own.address.contains(host))
        };
        let lists = self.0.iter().filter_map(|facts| ADDRESSES.read(facts));
        lists.flatten().copied().filter(is_on_link).collect()
    }
}

/// The port of each interface through which this node probes or announces.
fn find_ports(
    config: &Config,
    tie_breaker_lans: &BTreeMap<IpAddr, String>,
    tables: &NeighbourTables,
) -> BTreeMap<String, PortId> {
    let mut names: BTreeSet<_> = tie_breaker_lans.values().map(String::as_str).collect();
    let mut macvlans = BTreeSet::new();
    for instance in config.instances.values() {
        names.insert(instance.interface.as_str());
        names.extend(instance.secondary_interfaces());
        macvlans.extend(instance.macvlans());
    }
    names.extend(macvlans.iter().map(|macvlan| macvlan.parent));

    let mut ports = BTreeMap::new();
    for (index, device) in &tables.devices {
        if names.contains(device.name.as_str()) {
            ports.insert(device.name.clone(), find_port(tables, *index));
        }
    }

    // A virtual MAC device may be created only after this scan.
    for macvlan in macvlans {
        if let Some(&port) = ports.get(macvlan.parent) {
            ports.insert(macvlan.name.to_owned(), port);
        }
    }
    ports
}

/// Follows VLANs, macvlans, bridges and bonds down from the device `index`.
///
/// Of several members of a bridge or a bond, the first that leads to no guest stands for all.
fn find_port(tables: &NeighbourTables, mut index: u32) -> PortId {
    // The kernel allows no loop, but the table is not an atomic snapshot.
    for _ in 0..MAX_DEVICE_DEPTH {
        let members = tables.devices.iter();
        let member = members
            .filter(|(_, device)| device.bridge == Some(index))
            .min_by_key(|(_, device)| device.is_virtual_port)
            .map(|(member, _)| *member);
        let parent = tables.devices.get(&index).and_then(|device| device.parent);

        match parent.or(member) {
            Some(lower) => index = lower,
            None => break,
        }
    }
    PortId(index)
}

/// The ports that receive a unicast packet from another machine during a short sample.
async fn find_receiving_ports(scan: &LanScan, tables: &NeighbourTables) -> BTreeSet<PortId> {
    let Ok(Ok(arrivals)) = spawn_blocking(sample_unicast_traffic).await else {
        return BTreeSet::new();
    };

    let is_local = |mac| {
        scan.targets
            .values()
            .any(|lan| lan.local_macs.contains(mac))
    };
    let remote = arrivals.iter().filter(|arrival| !is_local(&arrival.mac));
    remote
        .map(|arrival| find_port(tables, arrival.device))
        .collect()
}

/// Groups the instances that this node can hold by their LAN.
fn instances_by_lan(config: &Config) -> BTreeMap<LanId, Vec<&InstanceName>> {
    let mut lans: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (name, instance) in &config.instances {
        if instance.priority.is_some() {
            let lan = LanId {
                interface: instance.interface.clone(),
                family: instance.family,
            };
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

/// The next hops of the routes through `interface`.
fn gateways(tables: &NeighbourTables, interface: &str) -> Vec<IpAddr> {
    tables
        .gateways
        .iter()
        .filter(|gateway| gateway.device == *interface)
        .map(|gateway| gateway.address)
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

    let mut selected = Vec::new();
    for position in 0..longest {
        for host in lists.iter().filter_map(|list| list.get(position)) {
            if selected.len() == limit {
                return selected;
            }
            if !selected.contains(host) && usable(host) {
                selected.push(*host);
            }
        }
    }
    selected
}

/// The neighbours of the device `index` and of its virtual MAC devices, with the most likely to
/// reply first.
fn neighbours(tables: &NeighbourTables, index: u32, excluded: &BTreeSet<Mac>) -> Vec<IpAddr> {
    let mut entries: Vec<_> = tables
        .neighbours
        .iter()
        .filter(|entry| entry.device == index || is_macvlan_on(tables, entry.device, index))
        .filter(|entry| !excluded.contains(&entry.mac))
        .collect();

    // Reachable entries sort by address, which keeps the gossiped list stable.
    entries.sort_by_key(|entry| (Freshness::of(entry), entry.address));
    entries
        .into_iter()
        .filter_map(|entry| entry.address)
        .collect()
}

/// Whether the device `index` is a macvlan on the device `parent`.
fn is_macvlan_on(tables: &NeighbourTables, index: u32, parent: u32) -> bool {
    let device = tables.devices.get(&index);
    device.is_some_and(|device| device.is_macvlan && device.parent == Some(parent))
}

/// Ranks neighbour entries. The host of a lesser entry is more likely to reply.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Freshness {
    /// The kernel has recently confirmed the entry.
    Reachable,
    /// Link-local addresses rank last, and otherwise the youngest entry ranks first.
    Stale { is_link_local: bool, age: u32 },
}

impl Freshness {
    fn of(entry: &NeighbourEntry) -> Self {
        if entry.reachable {
            return Self::Reachable;
        }
        Self::Stale {
            is_link_local: entry.address.is_some_and(is_ipv6_link_local),
            age: entry.age,
        }
    }
}

/// The MACs of this machine, and of the guests on the bridge or the macvlans of the device `index`.
///
/// A veth or tap port leads to a guest unless another director has been seen behind it. Such ports
/// are recorded in `uplinks`, because the bridge forgets a director that is unreachable.
fn local_macs(
    tables: &NeighbourTables,
    index: u32,
    director_macs: &BTreeSet<Mac>,
    uplinks: &mut BTreeSet<u32>,
) -> BTreeSet<Mac> {
    let bridge = tables
        .devices
        .get(&index)
        .and_then(|device| device.parent)
        .unwrap_or(index);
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

    let bridged = entries.filter(|entry| !uplinks.contains(&entry.device));
    let macvlans = tables
        .forwarding
        .iter()
        .filter(|entry| entry.is_filter_entry && [index, bridge].contains(&entry.device));
    let guests = bridged.chain(macvlans).map(|entry| entry.mac);
    tables
        .devices
        .values()
        .filter_map(|device| device.mac)
        .chain(guests)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_kernel::neighbour::Device;

    #[test]
    fn vlans_and_bridges_above_one_bond_share_a_port() {
        let device = |parent, bridge, is_virtual_port| Device {
            parent,
            bridge,
            is_virtual_port,
            ..Device::default()
        };
        let [
            tap,
            nic,
            second_nic,
            bond,
            vlan,
            bridge,
            other_vlan,
            other_nic,
        ] = [1, 2, 3, 4, 5, 6, 7, 8];
        let tables = NeighbourTables {
            devices: BTreeMap::from([
                (tap, device(None, Some(bridge), true)),
                (nic, device(None, Some(bond), false)),
                (second_nic, device(None, Some(bond), false)),
                (bond, Device::default()),
                (vlan, device(Some(bond), Some(bridge), false)),
                (bridge, Device::default()),
                (other_vlan, device(Some(bond), None, false)),
                (other_nic, Device::default()),
            ]),
            ..NeighbourTables::default()
        };

        let ports = [bridge, other_vlan, bond, other_nic].map(|index| find_port(&tables, index));
        assert_eq!(ports, [nic, nic, nic, other_nic].map(PortId));
    }

    #[test]
    fn macvlans_in_other_namespaces_are_local() {
        let [nic, shim, other_nic] = [1, 2, 3];
        let [guest, elsewhere] = [[1; 6], [2; 6]];
        let shim_device = Device {
            parent: Some(nic),
            ..Device::default()
        };
        let filter_entry = |(device, mac)| NeighbourEntry {
            device,
            mac,
            is_filter_entry: true,
            ..NeighbourEntry::default()
        };
        let tables = NeighbourTables {
            devices: [(shim, shim_device)].into(),
            forwarding: [(nic, guest), (other_nic, elsewhere)]
                .map(filter_entry)
                .into(),
            ..NeighbourTables::default()
        };

        let local = local_macs(&tables, shim, &BTreeSet::new(), &mut BTreeSet::new());
        assert_eq!(local, [guest].into());
    }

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
