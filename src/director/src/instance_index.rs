//! Finds VRRP instances by group, interface, VRID and address.

use super::instance::Instance;
use hamesh_config::InstanceConfig;
use hamesh_model::InstanceName;
use hamesh_state::address::Family;
use hamesh_state::command::GroupName;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Lookup tables over the running instances. An instance must be removed with the configuration
/// with which it was inserted.
#[derive(Default)]
pub(super) struct InstanceIndex {
    /// The instances of each group, in configuration order.
    groups: BTreeMap<GroupName, Vec<InstanceName>>,
    interfaces: BTreeMap<String, InterfaceIndex>,
    /// The anycast groups with `quorum_loss = "serve"`.
    served_without_quorum: BTreeSet<GroupName>,
}

/// The instances on one interface.
#[derive(Default)]
struct InterfaceIndex {
    /// All instances that depend on the interface.
    users: BTreeSet<InstanceName>,
    /// The instances that have each key, oldest first. Only instances whose primary interface this
    /// is are listed. Two can share any key during a reload, and a VRID if their peers differ.
    owners: BTreeMap<Key, Vec<InstanceName>>,
}

/// The field of a received packet that identifies an instance.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Key {
    Vrid(Family, u8),
    Vip(IpAddr),
}

impl InstanceIndex {
    pub(super) fn insert(&mut self, instance: &Instance) {
        let name = instance.name();
        let config = instance.config();

        let members = self.groups.entry(instance.group().to_owned()).or_default();
        let position = position_in_group(members, instance);
        members.insert(position, name.clone());

        for interface in interfaces(config) {
            let index = self.interfaces.entry(interface.to_owned()).or_default();
            index.users.insert(name.clone());
        }

        let primary = self.interfaces.entry(config.interface.clone()).or_default();
        for key in keys(config) {
            primary.owners.entry(key).or_default().push(name.clone());
        }

        if config.serves_without_quorum {
            self.served_without_quorum
                .insert(instance.group().to_owned());
        }
    }

    pub(super) fn remove(&mut self, instance: &Instance) {
        let name = instance.name();
        let config = instance.config();

        if let Some(members) = self.groups.get_mut(instance.group()) {
            members.retain(|member| member != name);
            if members.is_empty() {
                self.groups.remove(instance.group());
            }
        }

        for interface in interfaces(config) {
            let Some(index) = self.interfaces.get_mut(interface) else {
                continue;
            };

            index.users.remove(name);
            for key in keys(config) {
                let owners = index.owners.entry(key).or_default();
                owners.retain(|owner| owner != name);
                if owners.is_empty() {
                    index.owners.remove(&key);
                }
            }
            if index.users.is_empty() {
                self.interfaces.remove(interface);
            }
        }

        self.served_without_quorum.remove(instance.group());
    }

    pub(super) fn in_group(&self, group: &str) -> &[InstanceName] {
        self.groups.get(group).map_or(&[], Vec::as_slice)
    }

    /// The instances that depend on an interface.
    pub(super) fn users_of(&self, interface: &str) -> BTreeSet<InstanceName> {
        self.interfaces
            .get(interface)
            .map(|index| index.users.clone())
            .unwrap_or_default()
    }

    /// Returns the instances that have `key` on `interface`, oldest first.
    pub(super) fn find(&self, interface: &str, key: Key) -> &[InstanceName] {
        let index = self.interfaces.get(interface);
        let owners = index.and_then(|index| index.owners.get(&key));
        owners.map_or(&[], Vec::as_slice)
    }

    pub(super) fn served_without_quorum(&self) -> &BTreeSet<GroupName> {
        &self.served_without_quorum
    }
}

/// Returns the index at which `instance` belongs among the `members` that are already listed.
///
/// The order matters, because the first instance determines the VRID of the group's lease.
fn position_in_group(members: &[InstanceName], instance: &Instance) -> usize {
    let predecessors: BTreeSet<_> = instance
        .group_members()
        .iter()
        .take_while(|member| *member != instance.name())
        .collect();

    match members
        .iter()
        .rposition(|member| predecessors.contains(member))
    {
        Some(last_predecessor) => last_predecessor + 1,
        None => 0,
    }
}

/// The interfaces that an instance depends on, including its macvlans.
fn interfaces(config: &InstanceConfig) -> impl Iterator<Item = &str> {
    config
        .macvlans()
        .into_iter()
        .map(|device| device.name)
        .chain(config.required_interfaces())
}

/// The VRID and the VIPs by which packets on the primary interface refer to an instance.
fn keys(config: &InstanceConfig) -> Vec<Key> {
    if !config.uses_vrrp() {
        return Vec::new();
    }

    let vips = config
        .addresses_on(&config.interface)
        .map(|vip| Key::Vip(vip.address));
    vips.chain([Key::Vrid(config.family, config.vrid)])
        .collect()
}
