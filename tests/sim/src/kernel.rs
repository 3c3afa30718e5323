//! A model of the interfaces, addresses and IPVS services of one network namespace.

use crate::clocks::Time;
use crate::lan::{address_of, mac_of};
use crate::settings::INTERFACES;
use hamesh_director::{HostError, Operation, Placement};
use hamesh_model::address::{Interface, Mac};
use hamesh_model::ipvs::ServiceGroup;
use hamesh_model::link::Link;
use hamesh_state::command::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

/// The daemon adds this to every address lifetime.
const LIFETIME_MARGIN: Duration = Duration::from_secs(1);

pub struct Kernel {
    pub devices: BTreeMap<String, Device>,
    /// The IPVS services that are programmed.
    pub services: BTreeSet<ServiceGroup>,
    /// The interfaces with changes that the link monitor has yet to report.
    pub unreported: BTreeSet<String>,
    node: NodeId,
    last_index: u32,
}

#[derive(Default)]
pub struct Device {
    pub index: u32,
    /// The parent and address of a virtual MAC device.
    pub vmac: Option<(String, Mac)>,
    pub up: bool,
    /// Whether the gate filters the frames that this device sends.
    pub gate_attached: bool,
    pub has_sockets: bool,
    /// Each VIP and the end of its lifetime. Expired ones stay listed, so that expiry cannot hide a
    /// missing removal.
    pub addresses: BTreeMap<IpAddr, Time>,
}

impl Kernel {
    pub fn new(node: NodeId) -> Self {
        let (devices, services, unreported) = Default::default();
        let mut kernel = Self {
            devices,
            services,
            unreported,
            node,
            last_index: 0,
        };
        for name in INTERFACES.into_iter() {
            kernel.create_device(name, None);
        }
        kernel
    }

    /// Does nothing if the device exists. A virtual MAC device is initially down.
    pub fn create_device(&mut self, name: &str, vmac: Option<(String, Mac)>) {
        if !self.devices.contains_key(name) {
            self.last_index += 1;
            let device = Device {
                index: self.last_index,
                up: vmac.is_none(),
                vmac,
                ..Device::default()
            };
            self.devices.insert(name.to_owned(), device);
            self.unreported.insert(name.to_owned());
        }
    }

    pub fn delete_device(&mut self, name: &str) {
        for name in self.with_children(name) {
            self.devices.remove(&name);
            self.unreported.insert(name);
        }
    }

    pub fn set_up(&mut self, name: &str, up: bool) {
        if let Some(device) = self.devices.get_mut(name).filter(|device| device.up != up) {
            device.up = up;
            self.unreported.extend(self.with_children(name));
        }
    }

    /// Deletes all VIPs, as another program might.
    pub fn flush_addresses(&mut self) {
        for (name, device) in self
            .devices
            .iter_mut()
            .filter(|(_, device)| !device.addresses.is_empty())
        {
            device.addresses.clear();
            self.unreported.insert(name.clone());
        }
    }

    pub fn attach_gate(&mut self) {
        self.devices
            .values_mut()
            .for_each(|device| device.gate_attached = true);
    }

    fn with_children(&self, name: &str) -> Vec<String> {
        let is_child = |device: &Device| {
            device
                .vmac
                .as_ref()
                .is_some_and(|(parent, _)| parent == name)
        };
        let affected = self
            .devices
            .iter()
            .filter(|(other, device)| *other == name || is_child(device));
        affected.map(|(name, _)| name.clone()).collect()
    }

    pub fn is_up(&self, name: &str) -> bool {
        let parent_is_up = |device: &Device| {
            device
                .vmac
                .as_ref()
                .is_none_or(|(parent, _)| self.is_up(parent))
        };
        self.devices
            .get(name)
            .is_some_and(|device| device.up && parent_is_up(device))
    }

    /// Whether the process can send and receive on the interface.
    pub fn is_usable(&self, name: &str) -> bool {
        self.is_up(name) && self.devices[name].has_sockets
    }

    /// The interface as the link monitor reports it.
    pub fn link(&self, name: &str) -> Option<Link> {
        let device = self.devices.get(name)?;
        let address = device.vmac.is_none().then(|| address_of(self.node));
        Some(Link {
            interface: Interface {
                index: device.index,
                name: name.to_owned(),
            },
            mac: Some(
                device
                    .vmac
                    .as_ref()
                    .map_or(mac_of(self.node), |(_, mac)| *mac),
            ),
            up: self.is_up(name),
            primary_v4: address,
            own_addresses: address.into_iter().map(IpAddr::V4).collect(),
            ..Link::absent(name)
        })
    }

    pub fn addresses(&self) -> impl Iterator<Item = &IpAddr> {
        self.devices
            .values()
            .flat_map(|device| device.addresses.keys())
    }

    pub fn virtual_mac_devices(&self) -> impl Iterator<Item = &String> {
        self.devices
            .iter()
            .filter(|(_, device)| device.vmac.is_some())
            .map(|(name, _)| name)
    }

    pub fn has_valid_address(&self, address: &IpAddr, now: Time) -> bool {
        self.devices.values().any(|device| {
            device
                .addresses
                .get(address)
                .is_some_and(|expiry| now < *expiry)
        })
    }

    /// Lets all addresses last longer by `pause`, in which the clocks stand still.
    pub fn delay_expiries(&mut self, pause: Duration) {
        for device in self.devices.values_mut() {
            for expiry in device.addresses.values_mut() {
                *expiry += pause;
            }
        }
    }

    pub fn perform(&mut self, now: Time, operation: &Operation) -> Result<(), HostError> {
        match operation {
            Operation::EnableServices(groups) => self.services.extend(groups.iter().cloned()),
            Operation::ReplayConnections(_)
            | Operation::RetireAddresses(..)
            | Operation::ResetConnections(_) => {}
            Operation::ShutDownIpvs => self.services.clear(),
            Operation::AddAddresses(set, lifetime) | Operation::RestoreAddresses(set, lifetime) => {
                self.add_addresses(&set.placements, now + *lifetime)?;
            }
            Operation::RefreshAddresses(placements, lifetime) => {
                self.add_addresses(placements, now + *lifetime)?;
            }
            Operation::RemoveAddresses(set) => {
                for Placement { interface, vips } in &set.placements {
                    if let Ok(device) = self.device(interface) {
                        device
                            .addresses
                            .retain(|address, _| vips.iter().all(|vip| vip.address != *address));
                    }
                }
            }
            Operation::SetLocalRoutes(_) => {}
            Operation::CreateVmac { name, parent, mac } => {
                self.device(parent)?;
                self.create_device(name, Some((parent.name.clone(), *mac)));
            }
            Operation::DeleteVmac(name) => self.delete_device(name),
            Operation::OpenLink(interface, spec) => {
                self.device(interface)?.has_sockets = true;
                if spec.vmac.is_some() {
                    self.set_up(&interface.name, true);
                }
            }
        }
        Ok(())
    }

    fn add_addresses(&mut self, placements: &[Placement], expiry: Time) -> Result<(), HostError> {
        for Placement { interface, vips } in placements {
            self.device(interface)?.addresses.extend(
                vips.iter()
                    .map(|vip| (vip.address, expiry + LIFETIME_MARGIN)),
            );
        }
        Ok(())
    }

    /// Fails if the interface has been deleted or re-created.
    fn device(&mut self, interface: &Interface) -> Result<&mut Device, HostError> {
        let device = self
            .devices
            .get_mut(&interface.name)
            .filter(|device| device.index == interface.index);
        device.ok_or_else(|| HostError::new("no such device"))
    }
}
