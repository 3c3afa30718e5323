//! Compares the desired services with a copy of the kernel's table. Nothing here performs I/O.

use super::eviction::QuiescentServers;
use hamesh_model::ipvs::{Change, DesiredServices, Scope, ServiceGroup, Table, diff};
use std::collections::BTreeSet;

/// The desired and the programmed services.
pub(super) struct Tables {
    /// The service keys that hamesh manages.
    scope: Scope,
    /// The services of all groups, or `None` until the health monitor first reports. Until then,
    /// the services resumed from the previous run are left unchanged.
    desired: Option<DesiredServices>,
    /// The groups that this node serves. Only their services are programmed.
    enabled: BTreeSet<ServiceGroup>,
    /// A copy of the kernel's table, limited to `scope`.
    programmed: Table,
    pending: Pending,
    quiescent: QuiescentServers,
}

/// The result of [`Tables::take_changes`].
pub(super) struct Comparison {
    /// The changes that the kernel needs.
    pub(super) changes: Vec<Change>,
    /// The desired state of the services that were compared.
    pub(super) target: Table,
}

/// The services that can differ from the kernel's table.
enum Pending {
    All,
    /// Only these services, given in their desired state.
    Only(Table),
}

impl Tables {
    pub(super) fn new(scope: Scope, enabled: BTreeSet<ServiceGroup>, programmed: Table) -> Self {
        Self {
            scope,
            desired: None,
            enabled,
            programmed,
            pending: Pending::All,
            quiescent: QuiescentServers::default(),
        }
    }

    pub(super) fn scope(&self) -> &Scope {
        &self.scope
    }

    pub(super) fn desired(&self) -> Option<&DesiredServices> {
        self.desired.as_ref()
    }

    pub(super) fn enabled(&self) -> &BTreeSet<ServiceGroup> {
        &self.enabled
    }

    pub(super) fn programmed(&self) -> &Table {
        &self.programmed
    }

    /// The desired services of `groups`.
    pub(super) fn services_of(&self, groups: &[ServiceGroup]) -> Table {
        let tables = groups
            .iter()
            .filter_map(|group| self.desired.as_ref()?.get(group));
        tables.flat_map(Table::clone).collect()
    }

    pub(super) fn set_scope(&mut self, scope: Scope) {
        self.scope = scope;
        self.request_full_comparison();
    }

    pub(super) fn enable(&mut self, group: ServiceGroup) {
        self.enabled.insert(group);
        self.request_full_comparison();
    }

    pub(super) fn disable(&mut self, group: &ServiceGroup) {
        self.enabled.remove(group);
        self.request_full_comparison();
    }

    pub(super) fn disable_all(&mut self) {
        self.enabled.clear();
        self.request_full_comparison();
    }

    pub(super) fn set_programmed(&mut self, table: Table) {
        self.programmed = table;
        self.request_full_comparison();
    }

    pub(super) fn set_desired(&mut self, desired: DesiredServices) {
        self.desired = Some(desired);
        self.request_full_comparison();
    }

    /// Replaces some of the desired services. A service stays in its group.
    pub(super) fn update_desired(&mut self, services: DesiredServices) {
        let Some(desired) = &mut self.desired else {
            return;
        };

        for (group, table) in services {
            if let Pending::Only(pending) = &mut self.pending
                && self.enabled.contains(&group)
            {
                let mut managed = table.clone();
                managed.retain(|key, _| self.scope.contains(key));
                pending.extend(managed);
            }
            desired.entry(group).or_default().extend(table);
        }
    }

    /// Makes the next [`Self::take_changes`] compare all services.
    pub(super) fn request_full_comparison(&mut self) {
        self.pending = Pending::All;
    }

    /// Compares the services that may have changed with the copy of the kernel's table.
    ///
    /// Call [`Self::request_full_comparison`] unless all resulting changes are then applied.
    pub(super) fn take_changes(&mut self) -> Comparison {
        let pending = std::mem::replace(&mut self.pending, Pending::Only(Table::new()));
        let Pending::Only(mut target) = pending else {
            return self.compare_all();
        };

        // The start or end of a conflict between failed and drained servers affects other
        // services too.
        let had_conflict = self.quiescent.has_conflict();
        self.quiescent.update(&target);
        if self.quiescent.has_conflict() != had_conflict {
            return self.compare_all();
        }

        self.quiescent.resolve_conflict(&mut target);
        let current = self.programmed_subset(&target);
        let changes = diff(&current, &target);
        Comparison { changes, target }
    }

    /// Compares the complete tables, and recomputes which services have servers with weight 0.
    fn compare_all(&mut self) -> Comparison {
        let mut target = self.target_table();
        self.quiescent = QuiescentServers::default();
        self.quiescent.update(&target);
        self.quiescent.resolve_conflict(&mut target);

        let changes = diff(&self.programmed, &target);
        Comparison { changes, target }
    }

    /// The value of `expire_quiescent_template` that the latest [`Self::take_changes`] requires, if
    /// any.
    pub(super) fn expires_templates(&self) -> Option<bool> {
        self.quiescent.expires_templates()
    }

    /// Records changes that the kernel has accepted.
    pub(super) fn record_applied(&mut self, changes: &[Change]) {
        for change in changes {
            change.apply_to(&mut self.programmed);
        }
    }

    /// Saves memory by making the programmed services share equal server lists with `target`.
    pub(super) fn share_servers(&mut self, target: &Table) {
        for (key, service) in target {
            if let Some(programmed) = self.programmed.get_mut(key) {
                programmed.share_servers(service);
            }
        }
    }

    /// The programmed services that have a key in `services`.
    fn programmed_subset(&self, services: &Table) -> Table {
        let mut subset = Table::new();
        for key in services.keys() {
            if let Some(service) = self.programmed.get(key) {
                subset.insert(*key, service.clone());
            }
        }
        subset
    }

    /// The complete table that the kernel should have: the desired services of the enabled groups.
    fn target_table(&self) -> Table {
        let Some(desired) = &self.desired else {
            return if self.enabled.is_empty() {
                Table::new()
            } else {
                self.programmed.clone()
            };
        };

        let services = self
            .enabled
            .iter()
            .filter_map(|group| desired.get(group))
            .flatten();
        services
            .filter(|(key, _)| self.scope.contains(key))
            .map(|(key, service)| (*key, service.clone()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_model::ipvs::{
        Endpoint, Eviction, Forwarding, Protocol, RealServer, Service, ServiceKey, Settings,
    };
    use hamesh_testing::ipvs::{endpoint, server, table};
    use hamesh_testing::proptest_config;
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;
    use proptest::sample::Index;
    use std::sync::Arc;

    #[test]
    fn failed_server_stays_at_weight_0_unless_another_is_drained() {
        let server = Endpoint {
            ip: [10, 0, 5, 1].into(),
            port: 80,
        };
        let key = |port| {
            ServiceKey::Address(
                Protocol::Tcp,
                Endpoint {
                    ip: [203, 0, 113, 1].into(),
                    port,
                },
            )
        };
        let desired = |port, eviction| {
            let servers = [(server, RealServer::new(Forwarding::Nat, 0))].into();
            let service = Service {
                eviction,
                ..Service::new(Settings::new("rr"), servers)
            };
            DesiredServices::from([(ServiceGroup::Standalone, [(key(port), service)].into())])
        };
        let drained = |has_drained_server| {
            desired(
                81,
                Eviction {
                    has_drained_server,
                    ..Eviction::default()
                },
            )
        };
        let reconcile = |tables: &mut Tables| {
            let changes = tables.take_changes().changes;
            tables.record_applied(&changes);
            (
                tables.programmed()[&key(80)].servers.contains_key(&server),
                tables.expires_templates(),
            )
        };
        let scope = Scope {
            keys: [key(80), key(81)].into(),
            ..Scope::default()
        };
        let mut tables = Tables::new(scope, [ServiceGroup::Standalone].into(), Table::new());

        tables.set_desired(desired(
            80,
            Eviction {
                failed_servers: [server].into(),
                ..Eviction::default()
            },
        ));
        assert_eq!(reconcile(&mut tables), (true, Some(true)));
        tables.update_desired(drained(true));
        assert_eq!(reconcile(&mut tables), (false, Some(false)));
        tables.update_desired(drained(false));
        assert_eq!(reconcile(&mut tables), (true, Some(true)));
        tables.update_desired(desired(80, Eviction::default()));
        assert_eq!(reconcile(&mut tables), (true, None));

        // An unused server stays in the table, even beside a drained one.
        let unused = Eviction {
            has_unused_server: true,
            ..Eviction::default()
        };
        tables.update_desired(desired(80, unused));
        assert_eq!(reconcile(&mut tables), (true, Some(true)));
        tables.update_desired(drained(true));
        assert_eq!(reconcile(&mut tables), (true, Some(false)));
    }

    proptest! {
        #![proptest_config(proptest_config())]

        #[test]
        fn incremental_changes_equal_a_full_comparison(
            table in table().prop_filter("no services", |table| !table.is_empty()),
            steps in vec((0..8, any::<Index>(), btree_map(endpoint(), server(), 0..5), any::<bool>()), 0..40),
        ) {
            let groups = [ServiceGroup::Standalone, "web".into()];
            let services: Vec<_> = groups.iter().cycle().zip(table.clone()).collect();
            let mut desired = DesiredServices::new();
            for (group, (key, service)) in &services {
                desired.entry((*group).clone()).or_default().insert(*key, service.clone());
            }
            // The third service is outside the scope.
            let keys = table.keys().take(2).chain(table.keys().skip(3)).copied().collect();
            let mut tables = Tables::new(Scope { keys, ..Scope::default() }, groups.clone().into(), Table::new());
            tables.set_desired(desired);
            for (kind, index, servers, reconcile) in steps {
                let (group, (key, mut service)) = index.get(&services).clone();
                service.servers = Arc::new(servers);
                match kind {
                    0 => tables.enable(group.clone()),
                    1 => tables.disable(group),
                    _ => tables.update_desired([(group.clone(), [(key, service)].into())].into()),
                }
                if reconcile {
                    let complete = tables.target_table();
                    let Comparison { changes, target } = tables.take_changes();
                    prop_assert_eq!(&changes, &diff(tables.programmed(), &complete));
                    tables.record_applied(&changes);
                    tables.share_servers(&target);
                    prop_assert_eq!(tables.programmed(), &complete);
                    for (key, service) in &complete {
                        prop_assert!(Arc::ptr_eq(&service.servers, &tables.programmed()[key].servers));
                    }
                }
            }
        }
    }
}
