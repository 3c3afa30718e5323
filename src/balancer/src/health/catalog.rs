//! Numbers the services and targets of a configuration, and records which of them belong together.
//!
//! A target is one check of one address. Services that check the same server in the same way share
//! the target, and the monitor uses this index to find the services that a result affects.

use super::target::Target;
use hamesh_config::{
    Check, CheckMethod, Config, HealthConfig, RealServerConfig, ServiceConfig, TrackTarget,
};
use hamesh_gossip::observation::{Layout, TargetId};
use hamesh_model::InstanceName;
use hamesh_state::command::GroupName;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

/// The position of a service in the order of their names. Valid until the next reload.
pub(super) type ServiceIndex = usize;
/// The position of a target in the order of first use, which keeps those of a service together in
/// memory. Valid until the next reload.
pub(super) type TargetIndex = usize;

/// An immutable index of one configuration. It refers to the services and does not copy them.
#[derive(Debug)]
pub(super) struct Catalog {
    config: Arc<Config>,
    /// By [`ServiceIndex`].
    services: Vec<IndexedService>,
    /// By [`TargetIndex`].
    targets: Vec<TargetEntry>,
    target_indices: BTreeMap<TargetId, TargetIndex>,
    /// Sorted, so that the uses of one target are adjacent.
    uses: Vec<TargetUse>,
    /// The targets of all services of each instance.
    instance_targets: BTreeMap<InstanceName, Vec<TargetIndex>>,
    /// The services of each VIP group that has any.
    group_services: BTreeMap<GroupName, Vec<ServiceIndex>>,
    /// The targets whose check reads the state of a BFD session.
    bfd_targets: Vec<TargetIndex>,
    /// The services whose quorum an instance tracks.
    tracked_services: Vec<String>,
    /// The targets whose results are gossiped.
    layout: Layout,
}

#[derive(Debug)]
struct IndexedService {
    name: String,
    /// The targets of all its servers, in configuration order.
    targets: Box<[TargetIndex]>,
}

/// Records that a service has a server with this target.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TargetUse {
    target: TargetIndex,
    service: ServiceIndex,
}

/// A target, and the properties of its services that decide which directors check it.
#[derive(Debug)]
pub(super) struct TargetEntry {
    pub(super) id: TargetId,
    pub(super) target: Target,
    /// Whether only the holders of a VIP check the target. This is the case if all services that
    /// use it have `ha_suspend` or are anycast services.
    pub(super) holder_only: bool,
    /// Whether a service without a VIP uses the target. Every director forwards the traffic of such
    /// a service, and therefore checks the target itself.
    pub(super) standalone: bool,
}

/// A view of one service in the [`Catalog`].
#[derive(Clone, Copy)]
pub(super) struct ServiceEntry<'a> {
    pub(super) index: ServiceIndex,
    pub(super) name: &'a str,
    pub(super) config: &'a ServiceConfig,
    /// The targets of all its servers.
    pub(super) targets: &'a [TargetIndex],
}

/// A view of one real server of a service.
#[derive(Clone, Copy)]
pub(super) struct ServerEntry<'a> {
    /// The position among the servers of the service.
    pub(super) index: usize,
    pub(super) config: &'a RealServerConfig,
    /// One target for each check.
    pub(super) targets: &'a [TargetIndex],
}

impl<'a> ServiceEntry<'a> {
    /// The real servers in configuration order, each with its part of the service's targets.
    pub(super) fn servers(self) -> impl Iterator<Item = ServerEntry<'a>> {
        let servers = self.config.servers.iter().enumerate();
        servers.scan(self.targets, |remaining, (index, config)| {
            let targets = remaining.split_off(..config.checks.len())?;
            Some(ServerEntry {
                index,
                config,
                targets,
            })
        })
    }
}

impl Catalog {
    pub(super) fn new(config: Arc<Config>) -> Self {
        let mut list = TargetList::default();
        let mut services = Vec::new();
        let mut uses = Vec::new();
        let mut factory = TargetFactory::default();
        let mut instance_targets = BTreeMap::<InstanceName, Vec<TargetIndex>>::new();
        let mut group_services = BTreeMap::<GroupName, Vec<ServiceIndex>>::new();

        for (index, (name, service)) in config.services.iter().enumerate() {
            let mut used = Vec::new();
            for server in &service.servers {
                for (id, target) in factory.create_targets(server) {
                    used.push(list.add(id, target, service));
                }
            }

            uses.extend(used.iter().map(|&target| TargetUse {
                target,
                service: index,
            }));
            if let Some(instance) = &service.vip {
                instance_targets
                    .entry(instance.clone())
                    .or_default()
                    .extend(&used);
                let group = config.group_of(instance).to_owned();
                group_services.entry(group).or_default().push(index);
            }
            services.push(IndexedService {
                name: name.clone(),
                targets: used.into(),
            });
        }

        let mut targets = list.entries;
        targets.shrink_to_fit();
        sort_unique(&mut uses);
        for indices in instance_targets.values_mut() {
            sort_unique(indices);
        }

        let is_bfd = |index: &TargetIndex| {
            matches!(targets[*index].target.check.method, CheckMethod::Bfd(_))
        };
        let bfd_targets = (0..targets.len()).filter(is_bfd).collect();

        let shared = targets.iter().filter(|entry| !entry.target.is_local());
        let layout = shared.map(|entry| entry.id).collect();

        Self {
            tracked_services: list_tracked_services(&config),
            config,
            services,
            targets,
            target_indices: list.indices,
            uses,
            instance_targets,
            group_services,
            bfd_targets,
            layout,
        }
    }

    pub(super) fn config(&self) -> &Config {
        &self.config
    }

    pub(super) fn settings(&self) -> HealthConfig {
        self.config.health
    }

    pub(super) fn service_count(&self) -> usize {
        self.services.len()
    }

    pub(super) fn service(&self, index: ServiceIndex) -> ServiceEntry<'_> {
        let IndexedService { name, targets } = &self.services[index];
        ServiceEntry {
            index,
            name,
            config: &self.config.services[name],
            targets,
        }
    }

    pub(super) fn services(&self) -> impl Iterator<Item = ServiceEntry<'_>> {
        (0..self.services.len()).map(|index| self.service(index))
    }

    pub(super) fn find_service(&self, name: &str) -> Option<ServiceEntry<'_>> {
        let index = self
            .services
            .binary_search_by_key(&name, |service| &service.name)
            .ok()?;
        Some(self.service(index))
    }

    /// Finds the service that continues `old` of the `previous` catalog. It has the same name, or a
    /// new name and the same IPVS services.
    pub(super) fn find_successor(
        &self,
        old: ServiceEntry<'_>,
        previous: &Self,
    ) -> Option<ServiceEntry<'_>> {
        let is_renamed = |new: &ServiceEntry<'_>| {
            new.config.listen == old.config.listen && previous.find_service(new.name).is_none()
        };
        self.find_service(old.name)
            .or_else(|| self.services().find(is_renamed))
    }

    /// The VIP group of a service, or `None` if it has no VIP.
    pub(super) fn group_of(&self, service: ServiceIndex) -> Option<&str> {
        let instance = self.service(service).config.vip.as_ref()?;
        Some(self.config.group_of(instance))
    }

    pub(super) fn service_indices_in(&self, group: &str) -> &[ServiceIndex] {
        self.group_services.get(group).map_or(&[], Vec::as_slice)
    }

    pub(super) fn services_in(&self, group: &str) -> impl Iterator<Item = ServiceEntry<'_>> {
        let indices = self.service_indices_in(group).iter();
        indices.map(|index| self.service(*index))
    }

    /// The services whose quorum an instance tracks.
    pub(super) fn tracked_services(&self) -> impl Iterator<Item = ServiceEntry<'_>> {
        let names = self.tracked_services.iter();
        names.filter_map(|name| self.find_service(name))
    }

    pub(super) fn targets(&self) -> &[TargetEntry] {
        &self.targets
    }

    pub(super) fn find_target(&self, id: TargetId) -> Option<TargetIndex> {
        self.target_indices.get(&id).copied()
    }

    /// All targets in the order of their IDs, which is unrelated to their addresses.
    pub(super) fn targets_by_id(&self) -> impl Iterator<Item = (TargetIndex, &TargetEntry)> {
        self.target_indices
            .values()
            .map(|index| (*index, &self.targets[*index]))
    }

    /// The services that use `target`.
    pub(super) fn services_of(
        &self,
        target: TargetIndex,
    ) -> impl Iterator<Item = ServiceEntry<'_>> {
        let start = self.uses.partition_point(|entry| entry.target < target);
        self.uses[start..]
            .iter()
            .take_while(move |entry| entry.target == target)
            .map(|entry| self.service(entry.service))
    }

    /// The targets of all services of `instance`, without repetitions.
    pub(super) fn targets_of(&self, instance: &str) -> &[TargetIndex] {
        self.instance_targets
            .get(instance)
            .map_or(&[], Vec::as_slice)
    }

    pub(super) fn bfd_targets(&self) -> &[TargetIndex] {
        &self.bfd_targets
    }

    pub(super) fn layout(&self) -> &Layout {
        &self.layout
    }
}

/// Numbers the distinct targets in the order of their first use.
#[derive(Default)]
struct TargetList {
    entries: Vec<TargetEntry>,
    indices: BTreeMap<TargetId, TargetIndex>,
}

impl TargetList {
    /// Records that `service` uses `target`, and returns the index of the target.
    fn add(&mut self, id: TargetId, target: Target, service: &ServiceConfig) -> TargetIndex {
        let next_index = self.entries.len();
        let index = *self.indices.entry(id).or_insert(next_index);
        if index == next_index {
            self.entries.push(TargetEntry {
                id,
                target,
                holder_only: true,
                standalone: false,
            });
        }

        let entry = &mut self.entries[index];
        entry.standalone |= service.vip.is_none();
        entry.holder_only &= service.ha_suspend || service.anycast;
        index
    }
}

/// Creates the targets of all servers, in configuration order.
#[derive(Default)]
struct TargetFactory {
    /// The checks of the previous server. The next server usually has equal checks, and then shares
    /// these allocations.
    checks: Vec<Arc<Check>>,
    /// The sources of the targets that differ in nothing else, in order of appearance. The key is
    /// the ID of the first such target. See [`Target::id`].
    sources: BTreeMap<TargetId, Vec<CheckSource>>,
}

/// The source address and port that a check is configured with.
#[derive(Clone, Copy, PartialEq)]
struct CheckSource {
    address: Option<IpAddr>,
    port: u16,
}

impl TargetFactory {
    fn create_targets(&mut self, server: &RealServerConfig) -> Vec<(TargetId, Target)> {
        if !self.checks.iter().map(Arc::as_ref).eq(server.checks.iter()) {
            self.checks = server.checks.iter().cloned().map(Arc::new).collect();
        }

        let mut targets = Vec::with_capacity(self.checks.len());
        for check in self.checks.clone() {
            let target = Target::new(server.address, check);
            let id = self.identify(&target);
            targets.push((id, target));
        }
        targets
    }

    /// Returns the ID of `target`.
    ///
    /// The source differs between directors, so the ID contains its position among the sources of
    /// otherwise equal targets instead.
    fn identify(&mut self, target: &Target) -> TargetId {
        let first_id = target.id(0);
        let source = CheckSource {
            address: target.check.connect.source,
            port: target.check.connect.source_port,
        };

        let sources = self.sources.entry(first_id).or_default();
        if !sources.contains(&source) {
            sources.push(source);
        }

        let index = sources.iter().take_while(|known| **known != source).count();
        match index {
            0 => first_id,
            index => target.id(index),
        }
    }
}

fn list_tracked_services(config: &Config) -> Vec<String> {
    let mut names = Vec::new();
    for track in config
        .instances
        .values()
        .flat_map(|instance| &instance.track)
    {
        if let TrackTarget::Service(name) = &track.target {
            names.push(name.clone());
        }
    }

    names
}

fn sort_unique<T: Ord>(items: &mut Vec<T>) {
    items.sort_unstable();
    items.dedup();
    items.shrink_to_fit();
}
