//! Derives groups from a configuration. A group is the unit of a lease: a sync group, or an
//! instance outside any.
//!
//! The `resum*` functions select the state that a new process keeps from its predecessor's session.

use hamesh_config::{Config, InstanceConfig};
use hamesh_fencing::record::LeaseRecord;
use hamesh_model::InstanceName;
use hamesh_model::ipvs::ServiceGroup;
use hamesh_state::command::{GateId, GroupDefinition};
use std::collections::BTreeSet;
use std::net::IpAddr;

/// The instances of `group` that have a priority on this node, in configuration order.
pub(super) fn local_instances(config: &Config, group: &str) -> Vec<InstanceName> {
    let mut names = config.instances_of(group);
    names.retain(|name| config.local_instance(name).is_some());
    names
}

/// Returns the definition with which this node requests the lease of `group`.
///
/// Returns `None` if no instance of the group has a priority on this node.
pub fn lease_definition(config: &Config, group: &str) -> Option<GroupDefinition> {
    let names = config.instances_of(group);
    let instances = names.iter().filter_map(|name| config.local_instance(name));
    merge_definitions(instances.map(InstanceConfig::definition))
}

/// Merges the definitions of a group's instances: the family and VRID of the first, with the sorted
/// addresses of all. Returns `None` if there are none.
pub(super) fn merge_definitions(
    definitions: impl IntoIterator<Item = GroupDefinition>,
) -> Option<GroupDefinition> {
    let mut definitions = definitions.into_iter();
    let mut merged = definitions.next()?;
    for definition in definitions {
        merged.addresses.extend(definition.addresses);
        merged.zones.extend(definition.zones);
    }

    // The members of a sync group can have the same link-local address on different links.
    merged.addresses.sort_unstable();
    merged.addresses.dedup();
    merged.zones.sort_unstable();
    Some(merged)
}

/// The VIPs for which this node is also a real server.
pub fn localnode_addresses(config: &Config) -> Vec<IpAddr> {
    let vips: BTreeSet<_> = config.local_services().map(|service| service.vip).collect();
    vips.into_iter().collect()
}

/// Decides whether a new process may resume the session in `record` behind the existing `gate`.
///
/// If so, returns the definitions of the recorded groups' instances. The caller must check
/// that the gate holds nothing else, because the director can only close addresses that are
/// in its own configuration.
pub fn resumable(
    config: &Config,
    record: &LeaseRecord,
    gate: GateId,
) -> Option<Vec<GroupDefinition>> {
    let groups: Vec<_> = record
        .grants
        .iter()
        .map(|(group, _)| config.instances_of(group))
        .collect();

    if record.gate != gate || record.ttl != config.lease.ttl || groups.iter().any(Vec::is_empty) {
        return None;
    }

    // Every instance of the recorded groups must still have a priority on this node.
    groups
        .iter()
        .flatten()
        .map(|name| config.local_instance(name).map(InstanceConfig::definition))
        .collect()
}

/// Returns the VIPs that the session in `record` keeps, as pairs of device name and address.
///
/// The same address on another device belongs to an earlier configuration. The caller must remove
/// that copy, because the director does not know about it.
pub fn resumed_addresses<'a>(
    config: &'a Config,
    record: &LeaseRecord,
) -> BTreeSet<(&'a str, IpAddr)> {
    let names = record
        .grants
        .iter()
        .flat_map(|(group, _)| config.instances_of(group));

    let mut addresses = BTreeSet::new();
    for instance in names.filter_map(|name| config.local_instance(&name)) {
        for entry in instance.entries() {
            addresses.insert((instance.device_of(entry), entry.addr()));
        }
    }
    addresses
}

/// The IPVS services that the session in `record` keeps.
pub fn resumed_services(config: &Config, record: &LeaseRecord) -> BTreeSet<ServiceGroup> {
    let instances = record
        .grants
        .iter()
        .flat_map(|(group, _)| config.instances_of(group));
    // Standalone services need only a session, not a grant.
    let standalone = config
        .standalone_services()
        .next()
        .map(|_| ServiceGroup::Standalone);
    instances
        .map(ServiceGroup::Instance)
        .chain(standalone)
        .collect()
}
