//! The LANs that a director speaks on: an interface and a family each, with sockets for adverts and for neighbours.

use crate::lvs;
use super::director::Occurred;
use super::interfaces::Sight;
use super::voice::{self, Outlet, make_devices};
use crate::config::{Config, InstanceConfig};
use crate::kernel::KernelError;
use crate::model::address::Interface;
use crate::kernel::link::{self};
use crate::model::link::Link;
use crate::kernel::sysctl::{restrict_arp_replies, restrict_arp_source, promote_secondaries};
use crate::mesh::transport::lease_address;
use crate::{vrrp::neighbour::NeighbourMessage, kernel::socket::NeighbourSocket};
use crate::kernel::socket::{Encapsulation, VrrpSocket};
use crate::vrrp::Auth;
use crate::vrrp::advert::IpHeader;
use anyhow::Context;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::gate::GateConfig;
use hamesh_raft::command::{Family, GroupName};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;

/// The largest packet.
const LARGEST: usize = 65_535;
/// A socket of an interface that is down says so at every read.
const DEAF_PAUSE: Duration = Duration::from_millis(200);
/// So many packets in twice the pause are a flood: the lane has other things to do, and the kernel drops what does not wait.
const FLOOD: u32 = 256;
const FLOOD_PAUSE: Duration = Duration::from_millis(1);
/// Adverts that follow each other are read together: a turn of the lane for each would cost more than they do.
const GATHER: Duration = Duration::from_millis(1);
/// The same of ARP and neighbour discovery, of which a LAN is full.
const GATHER_NEIGHBOURS: Duration = Duration::from_millis(10);

/// An interface's name, and what is spoken there.
pub(super) type LanName = (String, Family);

/// One LAN. Its ears end with it.
#[derive(Debug)]
pub(super) struct Lan {
    pub(super) link: Link,
    pub(super) vrrp: Arc<VrrpSocket>,
    /// For adverts behind an authentication header, where a group has them.
    pub(super) sealed: Option<Arc<VrrpSocket>>,
    pub(super) neighbours: Arc<NeighbourSocket>,
    #[expect(dead_code, reason = "held for its drop")]
    ears: JoinSet<()>,
}

/// All of them.
pub(super) type Lans = BTreeMap<LanName, Lan>;

/// The LANs of `config`, of groups that are served here or not.
pub(super) fn names(config: &Config) -> BTreeSet<LanName> {
    let of = |group: &InstanceConfig| {
        let of_address = |(address, _)| (group.interface_of(address).to_owned(), Family::of(address));
        let own = (group.interface.clone(), group.family);
        group.all_addresses().map(|net| (net.addr(), net.prefix_len())).map(of_address).chain([own]).collect::<BTreeSet<_>>()
    };
    config.instances.values().flat_map(of).collect()
}

/// The interfaces below them.
pub(super) fn interfaces(config: &Config) -> BTreeSet<String> {
    config.instances.values().flat_map(InstanceConfig::required_interfaces).map(str::to_owned).collect()
}

/// The network devices that the gate filters.
pub(super) fn gate_devices(configs: &[&Config]) -> GateConfig {
    let of = |group: &InstanceConfig| {
        let devices = group.macvlans().into_iter().map(|device| (group.definition(), device.name.to_owned()));
        devices.collect::<Vec<_>>()
    };
    let groups = configs.iter().flat_map(|config| config.instances.values());
    let interfaces: BTreeSet<String> = configs.iter().flat_map(|config| interfaces(config)).collect();
    let marks = configs.iter().filter(|config| !config.node.guard).flat_map(|config| lvs::scope(config).marks);
    GateConfig {
        mesh_endpoints: configs.iter().flat_map(|config| [config.node.listen, lease_address(config.node.listen)]).collect(),
        service_marks: marks.map(|(mark, _)| mark.get()).collect(),
        vrrp_interfaces: interfaces.into_iter().collect(),
        virtual_macs: groups.filter(|group| group.priority.is_some()).flat_map(of).collect(),
        guard_mode: configs.iter().any(|config| config.node.guard),
    }
}

/// The devices with virtual MACs that are made on them, now or when they come.
pub(super) fn made(config: &Config) -> BTreeSet<String> {
    let made = config.instances.values().filter(|group| group.priority.is_some() && !config.node.guard);
    made.flat_map(InstanceConfig::macvlans).map(|device| device.name.to_owned()).collect()
}

/// Whatever is to be watched.
pub(super) fn watched(config: &Config) -> BTreeSet<String> {
    &made(config) | &interfaces(config)
}

/// Every VIP of `config`: nobody's own address.
pub(super) fn vips(config: &Config) -> BTreeSet<IpAddr> {
    config.instances.values().flat_map(|group| group.all_addresses().map(|net| (net.addr(), net.prefix_len())).map(|(address, _)| address)).collect()
}

/// What is to be looked at for any of `configs`.
pub(super) fn sight(configs: &[&Config]) -> Sight {
    let (names, vips): (BTreeSet<_>, BTreeSet<_>) =
        (configs.iter().flat_map(|one| watched(one)).collect(), configs.iter().flat_map(|one| vips(one)).collect());
    let delays = configs.iter().flat_map(|one| one.link_delays()).filter(|(name, _)| names.contains(name)).collect();
    Sight { names: names.into_iter().collect(), vips: vips.into_iter().collect(), delays }
}

/// Opens those of `names` whose interfaces are there. What is heard there goes to `tell`.
///
/// # Errors
/// A socket that is not to be had, or a setting that is refused.
pub(super) async fn open(
    config: &Config,
    names: &BTreeSet<LanName>,
    tell: &mpsc::Sender<Occurred>,
) -> anyhow::Result<Lans> {
    let (links, _) = link::connect()?;
    let vips: Vec<IpAddr> = vips(config).into_iter().collect();
    let mut lans = Lans::new();
    for (interface, family) in names {
        let Some(link) = links.get(interface, &vips).await? else { continue };
        if !config.node.guard {
            set_up(config, interface)?;
        }
        let vrrp = VrrpSocket::open(&link.interface, *family, Encapsulation::Plain);
        let vrrp = Arc::new(vrrp.with_context(|| format!("cannot speak VRRP on {interface}"))?);
        let (neighbours, what) = (NeighbourSocket::open(interface, *family), announces(*family));
        let neighbours = Arc::new(neighbours.with_context(|| format!("cannot speak {what} on {interface}"))?);
        let mut ears = listen(interface, &vrrp, &neighbours, tell);
        let sealed = if authenticates(config, interface, *family) {
            let sealed = VrrpSocket::open(&link.interface, *family, Encapsulation::Ah);
            let sealed = Arc::new(sealed.with_context(|| format!("cannot speak authenticated VRRP on {interface}"))?);
            hear(&mut ears, interface, &sealed, Encapsulation::Ah, tell);
            Some(sealed)
        } else {
            None
        };
        lans.insert((interface.clone(), *family), Lan { link, vrrp, sealed, neighbours, ears });
    }
    join(config, &lans)?;
    Ok(lans)
}

/// Hears on `lans` what the groups of `config` are to hear that do not go by RFC 9568's multicast group.
///
/// # Errors
/// The interface is gone.
pub(super) fn join(config: &Config, lans: &Lans) -> anyhow::Result<()> {
    for group in config.instances.values() {
        let (Some(multicast), Some(lan)) = (group.multicast, lans.get(&(group.interface.clone(), group.family))) else {
            continue;
        };
        for socket in [Some(&lan.vrrp), lan.sealed.as_ref()].into_iter().flatten() {
            let what = || format!("cannot join {multicast} on {}", group.interface);
            socket.join(multicast).with_context(what)?;
        }
    }
    Ok(())
}

/// The settings that the groups of an interface need.
fn set_up(config: &Config, interface: &str) -> Result<(), KernelError> {
    promote_secondaries(interface)?;
    let mut served = config.instances.values().filter(|group| group.interface == interface && group.priority.is_some());
    if served.any(|group| group.localnode) {
        restrict_arp_replies(interface)?;
        restrict_arp_source(interface)?;
    }
    Ok(())
}

/// What was opened on an interface that has come: its LANs that were not open, and the devices of its groups.
#[derive(Debug)]
pub(crate) struct Opened {
    pub(super) interface: Interface,
    pub(super) lans: Lans,
    /// Those with virtual MACs on it; new ones are down.
    pub(super) devices: Vec<Interface>,
    pub(super) outlets: BTreeMap<GroupName, Outlet>,
}

/// Opens what of `config` is on one interface and not `known`; nothing where that is not there.
///
/// # Errors
/// As [`open`]; a device that cannot be made.
pub(super) async fn open_on(
    interface: &str,
    config: &Config,
    known: &BTreeSet<LanName>,
    tell: &mpsc::Sender<Occurred>,
) -> anyhow::Result<Option<Opened>> {
    let (links, _) = link::connect()?;
    let Some(link) = links.get(interface, &[]).await? else { return Ok(None) };
    let found = BTreeMap::from([(interface.to_owned(), link.clone())]);
    let made = make_devices(&links, config, &found).await?;
    let mut outlets = BTreeMap::new();
    for (name, device) in &made {
        let Some(group) = config.instances.get(name) else { continue };
        outlets.extend(voice::outlet(device, group)?.map(|outlet| (name.clone(), outlet)));
    }
    let devices = made.into_iter().map(|(_, device)| device).collect();
    let missing = names(config).into_iter().filter(|name| name.0 == interface && !known.contains(name)).collect();
    let lans = open(config, &missing, tell).await?;
    Ok(Some(Opened { interface: link.interface, lans, devices, outlets }))
}

fn authenticates(config: &Config, interface: &str, family: Family) -> bool {
    let on_it = |group: &&InstanceConfig| (group.interface.as_str(), group.family) == (interface, family);
    config.instances.values().filter(on_it).any(|group| matches!(group.auth, Auth::Ah(_)))
}

fn announces(family: Family) -> &'static str {
    match family {
        Family::V4 => "ARP",
        Family::V6 => "neighbour discovery",
    }
}

/// One task for adverts and one for neighbours. A broken socket ends its task; the link's watch says why.
fn listen(
    interface: &str,
    vrrp: &Arc<VrrpSocket>,
    neighbours: &Arc<NeighbourSocket>,
    tell: &mpsc::Sender<Occurred>,
) -> JoinSet<()> {
    let mut ears = JoinSet::new();
    hear(&mut ears, interface, vrrp, Encapsulation::Plain, tell);
    let (neighbours, senders, name) = (neighbours.clone(), tell.clone(), interface.to_owned());
    ears.spawn(async move {
        let mut flood = Flood::new();
        loop {
            flood.pause().await;
            let heard = match neighbours.try_receive() {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    sleep(GATHER_NEIGHBOURS).await;
                    neighbours.receive().await
                }
                heard => heard,
            };
            match heard {
                Ok(heard) => {
                    let NeighbourMessage { claimed, mac, reply_to: answers, .. } = heard;
                    let heard = Occurred::Neighbour { interface: name.clone(), claimed, mac, answers };
                    if senders.try_send(heard).is_err() && senders.is_closed() {
                        return;
                    }
                }
                Err(error) => {
                    tracing::debug!(interface = %name, %error, "no neighbours can be heard");
                    sleep(DEAF_PAUSE).await;
                }
            }
        }
    });
    ears
}

/// Keeps a socket that is never empty from having the thread for itself.
struct Flood {
    since: LeaseInstant,
    read: u32,
}

impl Flood {
    fn new() -> Self {
        Self { since: LeaseInstant::now(), read: 0 }
    }

    /// Before each read.
    async fn pause(&mut self) {
        self.read += 1;
        if self.read == FLOOD {
            if LeaseInstant::now().since(self.since) < FLOOD_PAUSE * 2 {
                sleep(FLOOD_PAUSE).await;
            }
            *self = Self::new();
        }
    }
}

fn hear(
    ears: &mut JoinSet<()>,
    interface: &str,
    vrrp: &Arc<VrrpSocket>,
    carries: Encapsulation,
    tell: &mpsc::Sender<Occurred>,
) {
    let (vrrp, adverts, name) = (vrrp.clone(), tell.clone(), Arc::<str>::from(interface));
    ears.spawn(async move {
        let mut buffer = vec![0; LARGEST];
        let mut flood = Flood::new();
        loop {
            flood.pause().await;
            let received = match vrrp.try_receive(&mut buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    sleep(GATHER).await;
                    vrrp.receive(&mut buffer).await
                }
                received => received,
            };
            match received {
                Ok(received) => {
                    let header =
                        IpHeader { source: received.source, destination: received.destination, ttl: received.ttl };
                    let ip = match carries {
                        Encapsulation::Plain => Vec::new(),
                        Encapsulation::Ah => received.header.to_vec(),
                    };
                    let payload = received.payload.to_vec();
                    let packet = Occurred::Packet { interface: name.clone(), header, ip, payload };
                    if adverts.try_send(packet).is_err() && adverts.is_closed() {
                        return;
                    }
                }
                Err(error) => {
                    tracing::warn!(interface = %name, %error, "no adverts can be heard");
                    sleep(DEAF_PAUSE).await;
                }
            }
        }
    });
}
