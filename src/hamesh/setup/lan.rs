//! Examines the LANs of the VIPs, before this host creates a cluster or continues one alone.

use super::host::Host;
use super::runtime::block_on;
use anyhow::{Context, Result, ensure};
use hamesh_config::{Config, VipMode};
use hamesh_kernel::link;
use hamesh_kernel::neighbour::NeighbourTables;
use hamesh_kernel::socket::LanSearch;
use hamesh_model::address::Mac;
use hamesh_model::link::{LOOPBACK, Link};
use hamesh_state::address::Family;
use hamesh_vrrp::neighbour::format_mac;
use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The most hosts to probe on one LAN.
const MAX_NEIGHBOURS: usize = 64;
/// The most VIPs that are probed without printing the progress. That takes 3 s.
const MAX_VIPS_WITHOUT_PROGRESS: usize = 5;

/// A sign that this host is cut off, or that another one still serves.
#[derive(Debug, thiserror::Error)]
pub enum LanObstacle {
    #[error("{0} has no carrier, so the other nodes may be serving. Reconnect it")]
    NoCarrier(String),
    #[error(
        "no known host responds on {0}, so the other nodes may be serving. Check its switch port \
         and VLAN"
    )]
    NoNeighbour(String),
    #[error(
        "the host with the MAC address {} still serves {address}, or a switch answers in its name",
        format_mac(*mac)
    )]
    StillServed { address: IpAddr, mac: Mac },
}

/// Checks each interface on which this node could serve a VIP. `members` are the mesh addresses of
/// the other nodes.
///
/// Takes up to 5 s per interface and address family, and needs `CAP_NET_RAW`.
pub fn find_disconnection(config: &Config, members: &[IpAddr]) -> Result<Option<LanObstacle>> {
    let instances = config
        .instances
        .values()
        .filter(|instance| instance.priority.is_some());
    let interfaces = instances.map(|instance| instance.interface.as_str());
    find_disconnected_interface(interfaces.collect(), config, members)
}

/// As [`find_disconnection`], for the interfaces that [`find_used_vip`] probes.
pub fn find_disconnected_lan(config: &Config, members: &[IpAddr]) -> Result<Option<LanObstacle>> {
    let interfaces = vips_by_lan(config).into_keys().map(|(name, _)| name);
    find_disconnected_interface(interfaces.collect(), config, members)
}

fn find_disconnected_interface(
    interfaces: BTreeSet<&str>,
    config: &Config,
    members: &[IpAddr],
) -> Result<Option<LanObstacle>> {
    let tables = read_neighbour_tables()?;
    let host = Host::inspect(&[]);
    let vips = config.vips();

    for interface in interfaces {
        if !has_carrier(interface)? {
            return Ok(Some(LanObstacle::NoCarrier(interface.to_owned())));
        }
        if interface == LOOPBACK {
            continue;
        }

        let Some(neighbours) = list_neighbours(&tables, interface, members, &vips) else {
            continue;
        };
        let responder = host
            .find_responder(interface, &neighbours)
            .with_context(|| format!("cannot probe {interface}"))?;
        if responder.is_none() {
            return Ok(Some(LanObstacle::NoNeighbour(interface.to_owned())));
        }
    }

    Ok(None)
}

fn has_carrier(interface: &str) -> Result<bool> {
    let mut entries = getifaddrs().context("cannot list the interfaces")?;
    Ok(entries.any(|entry| {
        entry.interface_name == interface && entry.flags.contains(InterfaceFlags::IFF_RUNNING)
    }))
}

fn read_neighbour_tables() -> Result<NeighbourTables> {
    block_on(async {
        let (links, _) = link::connect()?;
        Ok(NeighbourTables::read(&links).await?)
    })?
}

/// The hosts to probe on `interface`: its gateways, the `members`, and its cached neighbours.
/// Returns `None` if the interface does not use ARP, and so cannot be probed.
fn list_neighbours(
    tables: &NeighbourTables,
    interface: &str,
    members: &[IpAddr],
    vips: &BTreeSet<IpAddr>,
) -> Option<Vec<IpAddr>> {
    let (&index, _) = tables
        .devices
        .iter()
        .find(|(_, device)| device.name == interface && device.uses_arp)?;

    let gateways = tables
        .gateways
        .iter()
        .filter(|gateway| gateway.device == interface)
        .map(|gateway| gateway.address);
    let cached = tables
        .neighbours
        .iter()
        .filter(|entry| entry.device == index)
        .filter_map(|entry| entry.address);

    let neighbours = gateways
        .chain(members.iter().copied())
        .chain(cached)
        .filter(|host| !vips.contains(host))
        .take(MAX_NEIGHBOURS);
    Some(neighbours.collect())
}

/// Finds another host that answers for one of this node's VIPs. A running daemon listens for
/// advertisements instead.
pub fn find_other_owner(config: &Config) -> Result<Option<LanObstacle>> {
    let host = Host::inspect(&[]);
    let instances: Vec<_> = config
        .instances
        .values()
        .filter(|instance| instance.priority.is_some() && instance.mode == VipMode::Vrrp)
        .collect();
    let interfaces: BTreeSet<_> = instances
        .iter()
        .map(|instance| instance.interface.as_str())
        .collect();

    for interface in interfaces {
        let vips: Vec<_> = instances
            .iter()
            .filter(|instance| instance.interface == interface)
            .flat_map(|instance| instance.definition().addresses)
            .collect();

        let owner = host
            .find_responder(interface, &vips)
            .with_context(|| format!("cannot probe {interface}"))?;
        if let Some((address, mac)) = owner {
            return Ok(Some(LanObstacle::StillServed { address, mac }));
        }
    }

    Ok(None)
}

/// Returns a VRRP VIP of `config` that another host uses, and that host's MAC address.
///
/// Prints a warning for each interface that is missing or has no MAC address. Takes 0.2 to 0.6 s
/// per unused VIP, so a long search prints its progress. Needs `CAP_NET_RAW`.
pub fn find_used_vip(config: &Config) -> Result<Option<(IpAddr, Mac)>> {
    let lans = vips_by_lan(config);
    let mut progress = ProbeProgress {
        started: 0,
        total: lans.values().map(Vec::len).sum(),
    };

    for ((interface, _), vips) in lans {
        let user = find_user(interface, &vips, &mut progress)
            .with_context(|| format!("cannot probe {interface} for the VIPs"))?;
        if user.is_some() {
            return Ok(user);
        }
    }
    Ok(None)
}

/// Counts the VIPs of one [`find_used_vip`].
struct ProbeProgress {
    started: usize,
    total: usize,
}

impl ProbeProgress {
    /// Reports that the probes for `count` more VIPs begin.
    fn start(&mut self, count: usize) {
        let first = self.started + 1;
        self.started += count;

        let Self { started, total } = *self;
        if total > MAX_VIPS_WITHOUT_PROGRESS {
            eprintln!(
                "checking that no other host uses the VIPs: probing {first} to {started} of {total}"
            );
        }
    }
}

/// Groups the VRRP VIPs of `config` by their interface and family.
fn vips_by_lan(config: &Config) -> BTreeMap<(&str, Family), Vec<IpAddr>> {
    let mut lans = BTreeMap::<_, Vec<_>>::new();
    for instance in config.instances.values().filter(|it| it.uses_vrrp()) {
        for entry in instance.entries() {
            let lan = (instance.lan_interface_of(entry), Family::of(entry.addr()));
            lans.entry(lan).or_default().push(entry.addr());
        }
    }
    lans
}

/// As [`find_used_vip`], for one or more `vips` of one family.
fn find_user(
    interface: &str,
    vips: &[IpAddr],
    progress: &mut ProbeProgress,
) -> Result<Option<(IpAddr, Mac)>> {
    let Some(link) = read_link(interface)?.filter(|link| link.mac.is_some()) else {
        eprintln!(
            "warning: cannot check whether {} is in use, because {interface} is missing or has no \
             MAC address. If another cluster serves it, it gets two owners; join that cluster instead",
            vips[0]
        );
        return Ok(None);
    };

    ensure!(link.up, "it has no carrier");
    for chunk in vips.chunks(LanSearch::MAX_TARGETS) {
        let source = link
            .probe_source(chunk[0])
            .context("it has no IPv6 address")?;
        let targets = chunk.iter().copied().collect();

        progress.start(chunk.len());
        let mut users = LanSearch::new(interface, source).find_users(&targets)?;
        if let Some(user) = users.pop_first() {
            return Ok(Some(user));
        }
    }
    Ok(None)
}

fn read_link(interface: &str) -> Result<Option<Link>> {
    block_on(async {
        let (links, _) = link::connect()?;
        Ok(links.get(interface, &[]).await?)
    })?
}
