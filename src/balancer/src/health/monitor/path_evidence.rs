//! Collects the evidence for [`Paths`](crate::health::paths::Paths) from the check results.

use super::{Action, HealthMonitor};
use crate::health::catalog::{ServerEntry, ServiceEntry, ServiceIndex, TargetIndex};
use crate::health::check_state::{CheckState, Reach};
use crate::health::paths::{GroupPlacement, PoolEvidence, PoolName};
use hamesh_config::CheckMethod;
use hamesh_gossip::observation::TargetState;
use hamesh_state::command::{GroupName, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A fault that begins within this many attempts after a move may have followed the VIP.
const SETTLING_ATTEMPTS: u32 = 3;

impl HealthMonitor {
    pub(super) fn update_placements(&mut self, placements: BTreeMap<GroupName, GroupPlacement>) {
        for pool in self.paths.set_placements(placements) {
            let services = self.catalog.services_in(&pool);
            for &target in services.iter().flat_map(|service| service.targets) {
                if let Some(check) = &mut self.local.states[target] {
                    check.forget_unreachable();
                    self.evaluation.changed.targets.insert(target);
                }
            }
        }

        self.evaluation.is_needed |= self.paths.is_active();
    }

    /// Applies the path rule after a change of `services`.
    pub(super) fn update_paths(
        &mut self,
        now: Duration,
        services: &BTreeSet<ServiceIndex>,
        actions: &mut Vec<Action>,
    ) {
        let pools: BTreeSet<_> = services
            .iter()
            .filter_map(|index| self.catalog.service(*index).pool())
            .collect();
        for pool in pools {
            if let Some(evidence) = self.collect_evidence(&pool) {
                self.paths.set_evidence(pool, evidence);
            }
        }

        let untested = self.untested_groups();
        let changes = self.paths.update(now, &self.remote.peers, &untested);
        for (instance, state) in changes.states {
            actions.push(Action::PathChanged(instance, state));
        }
        for (key, fact) in changes.facts {
            actions.push(Action::Publish(key, fact));
        }
        if changes.needs_assignment {
            self.mark_assignment();
        }
    }

    /// The targets that the path rule needs this director to check, possibly with repetitions.
    pub(super) fn extra_targets(&self) -> Vec<TargetIndex> {
        let pools = self.paths.extra_checks().pools.iter();
        pools
            .flat_map(|pool| self.catalog.services_in(pool))
            .chain(self.movable_services().map(|(_, service)| service))
            .flat_map(|service| self.path_targets(service))
            .collect()
    }

    /// The groups that may move, and in which a check of this director has no result yet.
    fn untested_groups(&self) -> BTreeSet<GroupName> {
        let mut untested = BTreeSet::new();
        if self.paths.extra_checks().groups.is_empty() {
            return untested;
        }

        for (group, service) in self.movable_services() {
            let mut targets = self.path_targets(service);
            if !targets.all(|target| self.local.is_settled(target)) {
                untested.insert(group.clone());
            }
        }
        untested
    }

    /// The services of the groups that may move, each with its group.
    fn movable_services(&self) -> impl Iterator<Item = (&GroupName, ServiceEntry<'_>)> {
        self.catalog.services().filter_map(|service| {
            let group = self
                .catalog
                .config()
                .group_of(service.config.vip.as_deref()?);
            Some((self.paths.extra_checks().groups.get(group)?, service))
        })
    }

    /// The targets of `service` with which any director can test its path.
    fn path_targets(&self, service: ServiceEntry<'_>) -> impl Iterator<Item = TargetIndex> {
        service.targets.iter().copied().filter(|target| {
            let entry = &self.catalog.targets()[*target];
            !entry.holder_only && entry.target.check.method.uses_network()
        })
    }

    /// Returns `None` if the pool has no failure, and had none that still matters.
    fn collect_evidence(&self, pool: &PoolName) -> Option<PoolEvidence> {
        let services = self.catalog.services_in(pool);
        let mut targets = services.iter().flat_map(|service| service.targets);
        if !self.paths.extra_checks().pools.contains(pool)
            && !targets.any(|target| self.is_reported_down(*target))
        {
            return None;
        }

        let instance = services.first()?.config.vip.as_ref()?;
        let mut evidence = PoolEvidence {
            instance: instance.clone(),
            group: self.catalog.config().group_of(instance).to_owned(),
            ..PoolEvidence::default()
        };

        let mut enabled = BTreeSet::new();
        for service in services {
            for server in service.servers() {
                let input = self.server_input(service, server);
                if !input.is_eligible() || server.config.departure.is_some() {
                    continue;
                }
                enabled.insert(server.config.address);

                if let Some(reach) = self.local_reach(server) {
                    evidence.local.insert(server.config.address, reach);
                }
                self.add_failures(server, &mut evidence);
            }
        }

        evidence.threshold = pool.threshold(enabled.len());
        Some(evidence)
    }

    /// Adds the directors that cannot reach `server`, and the time that they need to notice.
    fn add_failures(&self, server: ServerEntry<'_>, evidence: &mut PoolEvidence) {
        for (target, check) in server.targets.iter().zip(&*server.config.checks) {
            if !check.method.uses_network() {
                continue;
            }

            for node in self.cut_off_directors(*target) {
                let servers = evidence.unreachable.entry(node).or_default();
                servers.insert(server.config.address);
            }

            let settling_time = check.longest_cycle() * (SETTLING_ATTEMPTS + u32::from(check.fall));
            evidence.settling_time = evidence.settling_time.max(settling_time);
        }
    }

    /// The directors from which `target` is unreachable, including this one.
    fn cut_off_directors(&self, target: TargetIndex) -> Vec<NodeId> {
        let mut nodes = Vec::new();
        if self
            .local_check(target)
            .is_some_and(CheckState::is_unreachable)
        {
            nodes.push(self.node);
        }

        // The tally saves most targets a lookup for each peer.
        if self.remote.tallies[target].down() > 0 {
            let id = self.catalog.targets()[target].id;
            for (node, observation) in self.remote.peers.observations(id) {
                if observation.state == TargetState::Unreachable {
                    nodes.push(node);
                }
            }
        }

        nodes
    }

    /// The least reach among the network checks of `server`. `None` unless they all run here.
    fn local_reach(&self, server: ServerEntry<'_>) -> Option<Reach> {
        let mut reaches = Vec::new();
        for (target, check) in server.targets.iter().zip(&*server.config.checks) {
            // A UDP check that passes in silence must not hide the evidence of the other checks.
            let may_be_silent = matches!(check.method, CheckMethod::Udp { reply: None, .. })
                && self.cut_off_directors(*target).is_empty();
            if check.method.uses_network() && !may_be_silent {
                reaches.push(self.local_check(*target)?.reach());
            }
        }

        reaches.into_iter().min()
    }
}
