//! Checks the director's guarantees about its own host. Each function returns the first violation.

use crate::host::Host;
use crate::settings::{INSTANCES, SYNC_GROUP, instance_name};
use hamesh_config::Config;
use hamesh_director::{Director, Hold, link_specs};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_model::ipvs::ServiceGroup;
use hamesh_state::command::{NodeId, anycast_group};
use hamesh_state::state::State as ClusterState;
use hamesh_vrrp::router::State;

/// The gate opens last. `config` is `None` if a reload may have overlapped with the claim.
pub fn before_open(
    host: &Host,
    config: Option<&Config>,
    Hold {
        group,
        token,
        definitions,
    }: &Hold,
) -> Option<String> {
    let Host { id, kernel, .. } = host;
    let is_recorded = host
        .record
        .as_ref()
        .is_some_and(|record| record.grants.contains(&(group.clone(), *token)));
    if !is_recorded {
        return Some(format!(
            "claim order: {id} opens {group} without a lease record for {token}"
        ));
    }
    let mut addresses = definitions
        .iter()
        .flat_map(|definition| &definition.addresses);
    if let Some(missing) =
        addresses.find(|address| !kernel.addresses().any(|present| present == *address))
        && !host.externally_changed
    {
        return Some(format!(
            "claim order: {id} opens {group} before it has added {missing}"
        ));
    }
    let (config, instances) = (
        config?,
        definitions.iter().map(instance_name).collect::<Vec<_>>(),
    );
    if instances != config.instances_of(group) {
        return Some(format!(
            "sync group: {id} opens {group} only for {instances:?}"
        ));
    }
    let missing = instances
        .iter()
        .find(|name| config.uses_ipvs(name) && !kernel.services.contains(&(**name).into()))?;
    Some(format!(
        "claim order: {id} opens {group} before it has programmed the services of {missing}"
    ))
}

/// Nothing on the host can bypass the gate.
pub fn after_change(
    Host {
        id, kernel, gate, ..
    }: &Host,
) -> Option<String> {
    let held = gate
        .held()
        .iter()
        .flat_map(|held| &held.definition.addresses);
    if let Some(address) = kernel
        .addresses()
        .chain(held)
        .find(|address| !gate.guards(address))
    {
        return Some(format!(
            "gate coverage: {id} has {address}, which its gate does not guard"
        ));
    }
    let exposed = kernel
        .virtual_mac_devices()
        .find(|name| kernel.is_up(name) && !kernel.devices[*name].gate_attached)?;
    Some(format!(
        "gate coverage: {exposed} on {id} is up before the gate is attached to it"
    ))
}

/// Whether a group is claimed but not open yet, resumed but not confirmed yet, or withdrawn but not
/// closed yet.
pub fn has_unfinished_claim(director: &Director, node: NodeId, now: LeaseInstant) -> bool {
    let (holder, held) = (director.holder(), director.holder().status(now).held);
    let anycast = INSTANCES.map(|name| anycast_group(name, &node.to_string()));
    let mut groups = INSTANCES
        .into_iter()
        .chain([SYNC_GROUP])
        .chain(anycast.iter().map(String::as_str));
    groups.any(|group| {
        holder.has_claim(group) && (!held.contains_key(group) || holder.is_leaving(group))
    })
}

/// Once the director has nothing left to do, the kernel and the routers agree with the gate and the
/// configuration.
pub fn when_settled(
    host: &Host,
    director: &Director,
    config: &Config,
    cluster: &ClusterState,
    now: LeaseInstant,
) -> Option<String> {
    let Host {
        id, kernel, gate, ..
    } = host;
    let instances = director.status(now).instances;
    // With `quorum_loss = "serve"`, an instance is served although the gate does not hold it.
    let exempt = config.instances.iter().filter(|(name, instance)| {
        instance.serves_without_quorum
            && instances.get(*name).is_some_and(|status| status.gate_open)
    });
    let exempt = exempt
        .map(|(_, instance)| instance.definition())
        .collect::<Vec<_>>();
    let held = || {
        gate.held()
            .iter()
            .map(|held| &held.definition)
            .chain(&exempt)
    };
    let is_held = |name: &str| held().any(|definition| instance_name(definition) == name);
    // The successor of a routed group announces it before the claim.
    let routed = config
        .instances
        .iter()
        .filter(|(_, instance)| !instance.uses_vrrp());
    let grants = routed.flat_map(|(name, _)| {
        // It may become the holder while it still waits for a renewal.
        let group = config.group_of(name);
        cluster
            .transfer(group)
            .into_iter()
            .chain(cluster.holder(group))
    });
    let incoming = grants.filter(|grant| Some(grant.sid) == director.holder().live_session());
    let expected = held()
        .chain(incoming.map(|grant| &grant.definition))
        .collect::<Vec<_>>();
    if let Some(address) = kernel
        .addresses()
        .find(|address| !expected.iter().any(|own| own.addresses.contains(address)))
    {
        return Some(format!("cleanup: {id} still has the address {address}"));
    }
    let lease = director.holder().status(now);
    let has_standalone = config.standalone_services().next().is_some();
    let is_wanted = |group: &ServiceGroup| match group {
        ServiceGroup::Instance(name) => is_held(name) && config.uses_ipvs(name),
        ServiceGroup::Standalone => has_standalone && lease.sid.is_some(),
    };
    if let Some(group) = kernel.services.iter().find(|group| !is_wanted(group)) {
        return Some(format!("cleanup: {id} still has {group} in IPVS"));
    }
    if has_standalone
        && lease.remaining.is_some()
        && !kernel.services.contains(&ServiceGroup::Standalone)
    {
        return Some(format!(
            "router state: {id} has a lease but no standalone services"
        ));
    }
    let claimed = lease.held;
    let is_master = |name: &String| {
        instances
            .get(name)
            .is_some_and(|status| matches!(status.vrrp.state, State::Master(_)))
    };
    if let Some(name) = instances
        .keys()
        .find(|name| is_master(name) && !is_held(name))
    {
        return Some(format!(
            "router state: {name} on {id} is MASTER behind a closed gate"
        ));
    }
    if let Some(name) = kernel
        .virtual_mac_devices()
        .find(|name| !link_specs(config).contains_key(*name))
    {
        return Some(format!("cleanup: {id} still has the device {name}"));
    }
    let mut interfaces = config
        .instances
        .values()
        .map(|instance| &instance.interface);
    if let Some(name) = interfaces.find(|name| kernel.is_up(name) && !kernel.is_usable(name)) {
        return Some(format!("router state: {id} has no sockets on {name}"));
    }
    if !instances.keys().eq(config.instances.keys()) {
        return Some(format!(
            "cleanup: {id} runs {:?} after a reload",
            instances.keys()
        ));
    }
    for (name, instance) in &config.instances {
        let group = config.group_of(name);
        let tracker_failed =
            !instance.track.is_empty() && host.faults.failed_trackers.contains(name.as_str());
        let problem = if !is_master(name) && config.instances_of(group).iter().any(is_master) {
            "is not MASTER, unlike the rest of its sync group"
        } else if !is_master(name) && claimed.contains_key(group) {
            "holds the lease but is not MASTER"
        } else if is_master(name) && (tracker_failed || !kernel.is_up(&instance.interface)) {
            "is MASTER despite a failed link or tracker"
        } else if is_master(name)
            && config.uses_ipvs(name)
            && !kernel.services.contains(&name.as_str().into())
        {
            "is MASTER without its services"
        } else {
            continue;
        };
        return Some(format!("router state: {name} on {id} {problem}"));
    }
    None
}

/// A stop removes the gate only after everything that the gate blocks.
pub fn before_gate_removal(Host { id, kernel, .. }: &Host) -> Option<String> {
    let names = kernel
        .services
        .iter()
        .map(ToString::to_string)
        .chain(kernel.virtual_mac_devices().cloned());
    let leftover = kernel
        .addresses()
        .map(ToString::to_string)
        .chain(names)
        .next()?;
    Some(format!(
        "cleanup: {id} removes its gate while {leftover} is still configured"
    ))
}
