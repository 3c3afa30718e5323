//! Numbers the services and targets of a configuration, and records which of them belong together.

use super::target::Target;
use hamesh_config::{Check, Config, HealthConfig, Probe, RealServerConfig, ServiceConfig};
use hamesh_gossip::observation::TargetId;
use hamesh_model::InstanceName;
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
    /// The name of each service, and the targets of all its servers in configuration order.
    services: Vec<(String, Box<[TargetIndex]>)>,
    targets: Vec<TargetEntry>,
    target_indices: BTreeMap<TargetId, TargetIndex>,
    /// Each target with each service that uses it, sorted.
    uses: Vec<(TargetIndex, ServiceIndex)>,
    instance_targets: BTreeMap<InstanceName, Vec<TargetIndex>>,
    bfd_targets: Vec<TargetIndex>,
}

#[derive(Debug)]
pub(super) struct TargetEntry {
    pub(super) id: TargetId,
    pub(super) target: Target,
    /// Whether all services that use the target have `ha_suspend` or are anycast services.
    pub(super) holder_only: bool,
    /// Whether a standalone service uses the target. Every director forwards to it, and so tests
    /// its own path.
    pub(super) standalone: bool,
}

#[derive(Clone, Copy)]
pub(super) struct ServiceEntry<'a> {
    pub(super) index: ServiceIndex,
    pub(super) name: &'a str,
    pub(super) config: &'a ServiceConfig,
    targets: &'a [TargetIndex],
}

#[derive(Clone, Copy)]
pub(super) struct ServerEntry<'a> {
    /// The position among the servers of the service.
    pub(super) index: usize,
    pub(super) config: &'a RealServerConfig,
    /// One target for each check.
    pub(super) targets: &'a [TargetIndex],
}

impl<'a> ServiceEntry<'a> {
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
        let mut targets = Vec::new();
        let mut target_indices = BTreeMap::new();
        let mut services = Vec::new();
        let mut uses = Vec::new();
        let mut factory = TargetFactory::default();
        let mut instance_targets = BTreeMap::<InstanceName, Vec<TargetIndex>>::new();

        for (index, (name, service)) in config.services.iter().enumerate() {
            let mut used = Vec::new();
            let service_targets = service
                .servers
                .iter()
                .flat_map(|server| factory.create_targets(server));
            for (id, target) in service_targets {
                let target = *target_indices.entry(id).or_insert_with(|| {
                    targets.push(TargetEntry {
                        id,
                        target,
                        holder_only: true,
                        standalone: false,
                    });
                    targets.len() - 1
                });

                targets[target].standalone |= service.vip.is_none();
                targets[target].holder_only &= service.ha_suspend || service.anycast;
                uses.push((target, index));
                used.push(target);
            }

            if let Some(instance) = &service.vip {
                instance_targets
                    .entry(instance.clone())
                    .or_default()
                    .extend(&used);
            }
            services.push((name.clone(), used.into()));
        }

        targets.shrink_to_fit();
        sort_unique(&mut uses);
        for indices in instance_targets.values_mut() {
            sort_unique(indices);
        }

        let is_bfd =
            |index: &TargetIndex| matches!(targets[*index].target.check.probe, Probe::Bfd(_));
        let bfd_targets = (0..targets.len()).filter(is_bfd).collect();

        Self {
            config,
            services,
            targets,
            target_indices,
            uses,
            instance_targets,
            bfd_targets,
        }
    }

    pub(super) fn settings(&self) -> HealthConfig {
        self.config.health
    }

    pub(super) fn service_count(&self) -> usize {
        self.services.len()
    }

    pub(super) fn service(&self, index: ServiceIndex) -> ServiceEntry<'_> {
        let (name, targets) = &self.services[index];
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
            .binary_search_by_key(&name, |(name, _)| name)
            .ok()?;
        Some(self.service(index))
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
        let start = self.uses.partition_point(|(other, _)| *other < target);
        self.uses[start..]
            .iter()
            .take_while(move |(other, _)| *other == target)
            .map(|(_, service)| self.service(*service))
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
}

/// Creates the targets of all servers, in configuration order.
#[derive(Default)]
struct TargetFactory {
    /// The checks of the previous server. The next one usually has equal checks, and then shares
    /// these.
    checks: Vec<Arc<Check>>,
    /// Numbers the targets that differ only in their source address and port. See [`Target::id`].
    source_indices: BTreeMap<(TargetId, Option<IpAddr>, u16), usize>,
}

impl TargetFactory {
    fn create_targets(&mut self, server: &RealServerConfig) -> Vec<(TargetId, Target)> {
        if !self.checks.iter().map(Arc::as_ref).eq(server.checks.iter()) {
            self.checks = server.checks.iter().cloned().map(Arc::new).collect();
        }

        let targets = self
            .checks
            .clone()
            .into_iter()
            .map(|check| Target::new(server.address, check));
        targets
            .map(|target| (self.identify(&target), target))
            .collect()
    }

    fn identify(&mut self, target: &Target) -> TargetId {
        let first = target.id(0);
        let options = &target.check.connect;
        let next_index = self
            .source_indices
            .range((first, None, 0)..)
            .take_while(|((id, ..), _)| *id == first)
            .count();

        let key = (first, options.source, options.source_port);
        let index = *self.source_indices.entry(key).or_insert(next_index);
        match index {
            0 => first,
            index => target.id(index),
        }
    }
}

fn sort_unique<T: Ord>(items: &mut Vec<T>) {
    items.sort_unstable();
    items.dedup();
    items.shrink_to_fit();
}
