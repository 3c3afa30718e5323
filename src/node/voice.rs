//! What a group is spoken and announced through while its interface is there: the sockets of its LAN, and the device with its
//! virtual MAC, where it has one.

use super::lans::Lans;
use crate::config::{Config, Macvlan, InstanceConfig};
use crate::model::address::Interface;
use crate::kernel::link::Links;
use crate::model::link::Link;
use crate::model::address::Mac;
use crate::kernel::socket::NeighbourSocket;
use crate::kernel::socket::{Encapsulation, VrrpSocket};
use crate::vrrp::Auth;
use anyhow::Context;
use hamesh_raft::command::{Family, GroupName};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The sockets of one group.
#[derive(Debug)]
pub(crate) struct Voice {
    pub(crate) vrrp: Arc<VrrpSocket>,
    /// For adverts behind an authentication header.
    pub(crate) sealed: Option<Arc<VrrpSocket>>,
    pub(crate) neighbours: Arc<NeighbourSocket>,
    /// For excluded addresses of the other family.
    pub(crate) beyond_family: Option<Arc<NeighbourSocket>>,
    pub(crate) outlet: Option<Outlet>,
}

/// The device with a group's virtual MAC, and how it is spoken through.
#[derive(Debug)]
pub(crate) struct Outlet {
    pub(crate) device: Interface,
    pub(crate) mac: Mac,
    pub(crate) up: bool,
    /// For adverts, behind an authentication header where the group has one.
    pub(crate) vrrp: Arc<VrrpSocket>,
    pub(crate) neighbours: Arc<NeighbourSocket>,
    /// For excluded addresses of the other family.
    pub(crate) beyond_family: Option<Arc<NeighbourSocket>>,
}

impl Voice {
    /// On the LANs that are open; none where that of the group is not.
    pub(super) fn on(lans: &Lans, group: &InstanceConfig, outlet: Option<Outlet>) -> Option<Self> {
        let lan = lans.get(&(group.interface.clone(), group.family))?;
        Some(Self {
            vrrp: lan.vrrp.clone(),
            sealed: lan.sealed.clone(),
            neighbours: lan.neighbours.clone(),
            beyond_family: beyond_family(lans, group),
            outlet,
        })
    }
}

/// What announces the addresses of the group that are not of its own family, where it has some.
pub(super) fn beyond_family(lans: &Lans, group: &InstanceConfig) -> Option<Arc<NeighbourSocket>> {
    lans.get(&(group.interface.clone(), other_family(group)?)).map(|lan| lan.neighbours.clone())
}

/// Of addresses on the group's interface, where it is not that of the group.
pub(super) fn other_family(group: &InstanceConfig) -> Option<Family> {
    group.addresses_on(&group.interface).map(|vip| Family::of(vip.address)).find(|family| *family != group.family)
}

/// The devices with virtual MACs of this node's groups on the interfaces `found`, each with its group. New ones are down.
pub(super) async fn make_devices(
    links: &Links,
    config: &Config,
    found: &BTreeMap<String, Link>,
) -> anyhow::Result<Vec<(GroupName, Interface)>> {
    let mut made = Vec::new();
    // Beside a keepalived they are its own.
    for (name, group) in config.instances.iter().filter(|(_, group)| group.priority.is_some() && !config.node.guard) {
        for Macvlan { name: device, parent, mac } in group.macvlans() {
            let Some(parent) = found.get(parent) else { continue };
            made.push((name.clone(), links.ensure_macvlan(device, &parent.interface, mac).await?));
        }
    }
    Ok(made)
}

/// Opens the device of a group, if this is it: others are for addresses that are elsewhere. It is to be raised before it is of use.
pub(super) fn outlet(device: &Interface, group: &InstanceConfig) -> anyhow::Result<Option<Outlet>> {
    let Some((_, mac)) = group.virtual_mac().filter(|(name, _)| *name == device.name) else { return Ok(None) };
    let what = || format!("cannot speak on {}", device.name);
    let carries = if matches!(group.auth, Auth::Ah(_)) { Encapsulation::Ah } else { Encapsulation::Plain };
    let vrrp = VrrpSocket::open_send_only(device, group.family, carries).map(Arc::new).with_context(what)?;
    let open = |family| NeighbourSocket::open(&device.name, family).map(Arc::new).with_context(what);
    let (neighbours, beyond_family) = (open(group.family)?, other_family(group).map(open).transpose()?);
    Ok(Some(Outlet { device: device.clone(), mac, up: true, vrrp, neighbours, beyond_family }))
}
