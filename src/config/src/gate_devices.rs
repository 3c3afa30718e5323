//! Counts the network devices to which a director attaches the egress chain of its gate.

use super::raw::RawConfig;
use super::schema::{Config, InstanceConfig};
use hamesh_model::InstanceName;
use std::collections::{BTreeMap, BTreeSet};

impl Config {
    /// Returns the number of devices that the gate needs on this node: the interfaces of all VRRP
    /// instances, and the macvlans of those that this node can hold.
    pub fn count_gate_devices(&self) -> usize {
        count_devices(&self.instances, |name| self.local_instance(name).is_some())
    }
}

/// The nodes in each instance's `priority` table. Instances without a table are omitted.
pub(super) struct ListedNodes(BTreeMap<InstanceName, BTreeSet<String>>);

impl ListedNodes {
    pub(super) fn new(raw: &RawConfig) -> Self {
        let mut tables = BTreeMap::new();
        for instance in &raw.instances {
            let nodes: BTreeSet<_> = instance.overrides.priority.keys().cloned().collect();
            if !nodes.is_empty() {
                tables.insert(instance.name.value.clone(), nodes);
            }
        }
        Self(tables)
    }

    /// Returns the highest [`Config::count_gate_devices`] of any director with these `instances`.
    pub(super) fn count_gate_devices(
        &self,
        instances: &BTreeMap<InstanceName, InstanceConfig>,
    ) -> usize {
        let nodes: BTreeSet<_> = self.0.values().flatten().collect();
        let counts = nodes.into_iter().map(|node| {
            count_devices(instances, |name| {
                self.0.get(name).is_none_or(|listed| listed.contains(node))
            })
        });

        counts
            .max()
            .unwrap_or_else(|| count_devices(instances, |_| true))
    }
}

fn count_devices(
    instances: &BTreeMap<InstanceName, InstanceConfig>,
    can_hold: impl Fn(&str) -> bool,
) -> usize {
    let mut devices = BTreeSet::new();
    for (name, instance) in instances {
        if instance.uses_vrrp() {
            devices.extend(instance.required_interfaces());
        }
        if can_hold(name) {
            devices.extend(instance.macvlans().into_iter().map(|macvlan| macvlan.name));
        }
    }

    devices.len()
}
