//! The top-level [`Config`] type.

use super::admin::AdminConfig;
use super::bfd::BfdConfig;
use super::instance::{InstanceConfig, LocalService, SyncGroup};
use super::lease::LeaseProfile;
use super::node::{NodeConfig, StaticConfig};
use super::notify::NotifyConfig;
use super::power_fencing::PowerFencingConfig;
use super::service::{HealthConfig, IpvsConfig, ServiceConfig};
use super::track::{TrackScript, UpDownDelays};
use crate::diagnostic::Diagnostic;
use hamesh_fencing::clock::MAX_CLOSE_DELAY;
use hamesh_fencing::holder;
use hamesh_model::InstanceName;
use hamesh_model::ipvs::ServiceKey;
use hamesh_state::command::{GroupDefinition, GroupName, public_name};
use hamesh_state::state::State;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

/// The validated configuration of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The node's identity and local settings.
    pub node: NodeConfig,
    /// The admin and metrics endpoints.
    pub admin: AdminConfig,
    /// The fence agent that controls the power of the other director.
    pub power_fencing: Option<PowerFencingConfig>,
    /// Lease and Raft timing.
    pub lease: LeaseProfile,

    /// All VRRP instances, including those for which this node has no priority.
    pub instances: BTreeMap<InstanceName, InstanceConfig>,
    /// Sets of instances that share a lease.
    pub sync_groups: BTreeMap<GroupName, SyncGroup>,
    /// The order in which the files define the instances and sync groups.
    pub file_order: FileOrder,
    /// The instances with keepalived's `state MASTER`, or in TOML, those that prefer this node.
    /// This affects notifications and SNMP, but not the election.
    pub initial_masters: BTreeSet<InstanceName>,
    /// IPVS virtual services.
    pub services: BTreeMap<String, ServiceConfig>,

    /// Scripts that instances can track.
    pub scripts: BTreeMap<String, TrackScript>,
    /// BFD sessions that instances and health checks can refer to.
    pub bfd: BTreeMap<String, BfdConfig>,
    /// Link state debouncing, by interface name.
    pub interface_delays: BTreeMap<String, UpDownDelays>,

    /// Addresses, routes and rules that do not fail over.
    pub statics: StaticConfig,
    /// Global notification settings.
    pub notify: NotifyConfig,
    /// How directors share health checks.
    pub health: HealthConfig,
    /// Global IPVS settings.
    pub ipvs: IpvsConfig,
    /// The network namespace that the whole daemon runs in, by its name in `/run/netns`. Only
    /// `keepalived.conf` can set this.
    pub net_namespace: Option<String>,
    /// The `router_id` of `keepalived.conf`, which names this host in SNMP.
    pub router_id: Option<String>,
    /// Whether `keepalived.conf` has `dynamic_interfaces`. A reload may then name an interface that
    /// is not usable yet.
    pub dynamic_interfaces: bool,

    /// The `cluster.toml`, if the node uses one.
    pub cluster_file: Option<ClusterFile>,
    /// Whether `node.keepalived_config` is set.
    pub uses_keepalived_conf: bool,
    /// The files and patterns that `keepalived.conf` includes. The value is false if they are
    /// missing or empty.
    pub included: BTreeMap<PathBuf, bool>,
    /// Warnings from parsing and validation.
    pub warnings: Vec<Diagnostic>,
}

/// Names in the order of their definitions, by which keepalived numbers the rows of its MIB.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FileOrder {
    /// The instances.
    pub instances: Vec<InstanceName>,
    /// The sync groups.
    pub sync_groups: Vec<GroupName>,
}

/// Returns the longest network gap that the VRRP timers of one of `instances` always tolerate,
/// without the skew time. `None` without a VRRP instance.
pub fn longest_vrrp_gap(instances: &BTreeMap<InstanceName, InstanceConfig>) -> Option<Duration> {
    instances
        .values()
        .filter(|instance| instance.uses_vrrp())
        .map(|instance| {
            // A gap can begin just before an advertisement.
            let intervals = instance.timing.down_timer_adverts.saturating_sub(1);
            instance.interval * u32::from(intervals)
        })
        .max()
}

impl Config {
    /// The [`InstanceConfig::local_services`] of the instances that have a priority on this node.
    pub fn local_services(&self) -> impl Iterator<Item = &LocalService> {
        self.instances
            .values()
            .filter(|instance| instance.priority.is_some())
            .flat_map(|instance| &instance.local_services)
    }

    /// Returns the text of `cluster.toml`, if the node uses one.
    pub fn cluster_text(&self) -> Option<&str> {
        self.cluster_file.as_ref()?.text.as_deref()
    }

    /// Returns how long this node must wait to be sure that every lease has ended, including a
    /// lease that its copy of the `state` does not show.
    pub fn longest_promise(&self, state: &State) -> Duration {
        holder::longest_promise(state, self.lease.ttl, MAX_CLOSE_DELAY)
    }

    /// Returns the [`holder::recovery_wait`] of this node, whose last known state is `state`.
    pub fn recovery_wait(&self, state: &State) -> Duration {
        holder::recovery_wait(state, self.lease.ttl, MAX_CLOSE_DELAY)
    }

    /// Returns the definitions of all instances.
    pub fn definitions(&self) -> Vec<GroupDefinition> {
        self.instances
            .values()
            .map(InstanceConfig::definition)
            .collect()
    }

    /// Returns the addresses of all instances.
    pub fn vips(&self) -> BTreeSet<IpAddr> {
        self.instances
            .values()
            .flat_map(InstanceConfig::all_addresses)
            .map(|address| address.addr())
            .collect()
    }

    /// Returns an instance if this node has a priority for it.
    pub fn local_instance(&self, name: &str) -> Option<&InstanceConfig> {
        self.instances
            .get(name)
            .filter(|instance| instance.priority.is_some())
    }

    /// Returns the name of the group whose lease covers `instance`.
    ///
    /// An unknown name is returned unchanged.
    pub fn group_of<'a>(&'a self, instance: &'a str) -> &'a str {
        self.instances
            .get(instance)
            .map_or(instance, |config| config.group_name(instance))
    }

    /// Returns the sorted names of the instances that the lease of `group` covers.
    pub fn instances_of(&self, group: &str) -> Vec<InstanceName> {
        if let Some(sync_group) = self.sync_groups.get(group) {
            return sync_group.instances.clone();
        }

        // Any other group is named after its only instance: `web`, or `web@lb1` with anycast.
        let name = public_name(group);
        match self.instances.get(name) {
            Some(instance) if instance.group_name(name) == group => vec![name.to_owned()],
            Some(_) | None => Vec::new(),
        }
    }

    /// Returns `interface_delays`, extended to the macvlans on those interfaces.
    ///
    /// A macvlan goes down with its parent, so it inherits the down delay. It needs no up delay
    /// beyond the parent's.
    pub fn link_delays(&self) -> BTreeMap<String, UpDownDelays> {
        let mut delays = BTreeMap::new();
        for macvlan in self.instances.values().flat_map(InstanceConfig::macvlans) {
            if let Some(parent) = self.interface_delays.get(macvlan.parent) {
                let inherited = UpDownDelays {
                    down: parent.down,
                    up: Duration::ZERO,
                };
                delays.insert(macvlan.name.to_owned(), inherited);
            }
        }

        // A delay that is configured for the macvlan itself takes precedence.
        delays.extend(self.interface_delays.clone());
        delays
    }

    /// Lists the interfaces without which an instance is in FAULT on this node, as pairs of
    /// instance and interface.
    pub fn required_interfaces(&self) -> Vec<(&str, &str)> {
        let mut pairs = Vec::new();
        for (name, instance) in &self.instances {
            if instance.priority.is_none() {
                continue;
            }

            for interface in instance.tracked_interfaces() {
                pairs.push((name.as_str(), interface));
            }
        }

        pairs
    }

    /// Returns true if `instance` has virtual services or controls the IPVS sync daemon.
    pub fn uses_ipvs(&self, instance: &str) -> bool {
        let sync_instance = self.ipvs.sync.as_ref().and_then(|sync| sync.vip.as_deref());
        sync_instance == Some(instance)
            || self
                .services
                .values()
                .any(|service| service.vip.as_deref() == Some(instance))
    }

    /// Whether the gate passes some IPVS traffic whenever it is armed, whichever groups are held.
    /// That applies to standalone services, and to those for a firewall mark.
    pub fn needs_lease_without_vips(&self) -> bool {
        let is_mark = |key: &ServiceKey| matches!(key, ServiceKey::Mark(..));
        self.services
            .values()
            .any(|service| service.vip.is_none() || service.listen.iter().any(is_mark))
    }

    /// Iterates over the services that belong to no instance.
    pub fn standalone_services(&self) -> impl Iterator<Item = &ServiceConfig> {
        self.services
            .values()
            .filter(|service| service.vip.is_none())
    }
}

/// The location and contents of `cluster.toml`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterFile {
    /// The value of `node.cluster`.
    pub path: PathBuf,
    /// The contents, or `None` if a joining node has not received the file yet.
    pub text: Option<String>,
}
