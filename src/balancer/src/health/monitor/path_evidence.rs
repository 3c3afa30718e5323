//! Collects the evidence for [`Paths`](crate::health::paths::Paths) from the check results, and
//! reports its decisions.

use super::{Action, HealthMonitor};
use crate::health::catalog::{ServerEntry, ServiceEntry, ServiceIndex, TargetIndex};
use crate::health::check_state::{CheckState, Stability};
use crate::health::paths::{Evidence, Fact, GroupPlacement, PathReport, ServiceFault};
use hamesh_config::CheckMethod;
use hamesh_gossip::observation::TargetState;
use hamesh_model::track::PathState;
use hamesh_state::command::{GroupName, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::Duration;

/// A fault that begins within this many attempts after a move may have followed the VIP.
const SETTLING_ATTEMPTS: u32 = 3;

impl HealthMonitor {
    pub(super) fn update_placements(&mut self, placements: BTreeMap<GroupName, GroupPlacement>) {
        for group in self.paths.set_placements(placements) {
            let services = self.catalog.services_in(&group);
            for &target in services.flat_map(|service| service.targets) {
                let Some(check) = &mut self.local.states[target] else {
                    continue;
                };
                if check.is_unreachable() {
                    self.evaluation.changed.targets.insert(target);
                    self.evaluation.is_needed = true;
                }
                check.forget_unreachable();
            }
        }

        self.evaluation.is_needed |= self.has_path_faults();
    }

    /// Whether a service fails on any director, now or recently.
    pub(super) fn has_path_faults(&self) -> bool {
        !self.faults.is_empty() || self.paths.active_groups().next().is_some()
    }

    /// The targets that the path rule needs this director to check, possibly with repetitions.
    pub(super) fn extra_targets(&self) -> impl Iterator<Item = TargetIndex> {
        let names = self.path_report.extra_services.iter();
        names
            .filter_map(|name| self.catalog.find_service(name))
            .flat_map(|service| service.targets.iter().copied())
            .filter(|target| !self.catalog.targets()[*target].holder_only)
    }

    /// Applies the path rule to all groups with a fault, and reports the changes.
    pub(super) fn update_paths(&mut self, now: Duration, actions: &mut Vec<Action>) {
        let mut groups: BTreeSet<_> = self.paths.active_groups().cloned().collect();
        let faulty = self.faults.keys();
        groups.extend(faulty.filter_map(|index| self.catalog.group_of(*index).map(str::to_owned)));

        let mut report = PathReport::default();
        for group in groups {
            let evidence = self.exchange_evidence(&group, &mut report);
            let announcers = self.other_announcers(&group);
            self.paths
                .update(now, &group, announcers.as_ref(), &evidence);
            self.report_services(&group, &evidence, &mut report);
        }

        let old = mem::replace(&mut self.path_report, report);
        let new = &self.path_report;
        let instances: BTreeSet<_> = old.states.keys().chain(new.states.keys()).collect();
        for instance in instances {
            let state = new.states.get(instance);
            if state != old.states.get(instance) {
                let state = state.copied().unwrap_or_default();
                actions.push(Action::PathChanged(instance.clone(), state));
            }
        }
        for key in old.facts.symmetric_difference(&new.facts) {
            let value = new.facts.contains(key).then(|| "true".to_owned());
            actions.push(Action::Publish(key.clone(), value));
        }
        if old.extra_services != new.extra_services {
            self.mark_assignment();
        }
    }

    fn publishers(&self, fact: Fact<'_>) -> BTreeSet<NodeId> {
        self.remote.peers.publishers(&fact.to_string()).collect()
    }

    /// Returns all directors' evidence on `group`, and adds this director's part to `report`.
    fn exchange_evidence(&self, group: &str, report: &mut PathReport) -> Evidence {
        let mut evidence = Evidence {
            lost_by: self.publishers(Fact::Lost(group)),
            ..Evidence::default()
        };

        let mut has_usable_server = false;
        for index in self.catalog.service_indices_in(group) {
            let is_usable = self.policies[*index].has_usable_server();
            has_usable_server |= is_usable;

            let Some(fault) = self.faults.get(index) else {
                continue;
            };
            report.facts.extend(fault.confirmations.iter().cloned());
            evidence.settling_time = evidence.settling_time.max(fault.settling_time);
            if fault.misses_server && !is_usable {
                let reached = Fact::Reached(self.node, self.catalog.service(*index).name);
                evidence.confirmed_by.extend(self.publishers(reached));
            }
        }
        if !has_usable_server {
            evidence.lost_by.insert(self.node);
            report.facts.insert(Fact::Lost(group).to_string());
        }

        if self.paths.is_yielding(group) {
            let services = self.catalog.services_in(group);
            evidence.stability = services
                .filter_map(|service| self.service_stability(service))
                .max();
        }

        evidence
    }

    /// The other directors that announce `group`, or `None` unless it is an anycast group.
    fn other_announcers(&self, group: &str) -> Option<BTreeSet<NodeId>> {
        let service = self.catalog.services_in(group).next()?;
        let vip = service.config.vip.as_ref()?;

        let mut announcers = self.instances.anycast.get(vip)?.clone();
        announcers.remove(&self.node);
        Some(announcers)
    }

    /// Adds the states of the instances of `group`, and the services that need all their checks.
    fn report_services(&self, group: &str, evidence: &Evidence, report: &mut PathReport) {
        let is_yielding = self.paths.is_yielding(group);
        let holder = self.paths.holder_of(group);
        let needs_all_checks =
            is_yielding || holder.is_some_and(|node| evidence.lost_by.contains(&node));

        for index in self.catalog.service_indices_in(group) {
            let fault = self.faults.get(index);
            if fault.is_none() && !needs_all_checks {
                continue;
            }

            let service = self.catalog.service(*index);
            let is_confirmed = !self
                .publishers(Fact::Passes(self.node, service.name))
                .is_empty();

            // Extra checks last as long as the fault, because their results affect confirmations.
            let was_extra = self.path_report.extra_services.contains(service.name);
            if needs_all_checks || is_confirmed || was_extra {
                report.extra_services.insert(service.name.to_owned());
            }

            let is_degraded = is_confirmed
                && fault.is_some_and(|fault| !fault.is_served)
                && service
                    .targets
                    .iter()
                    .all(|target| self.local.is_settled(*target));
            let state = if is_yielding {
                PathState::Yielding
            } else {
                PathState::Degraded
            };
            if let Some(instance) = &service.config.vip
                && (is_yielding || is_degraded)
            {
                report.states.insert(instance.clone(), state);
            }
        }
    }

    /// Replaces the fault of a service that has just been evaluated.
    pub(super) fn update_fault(&mut self, index: ServiceIndex) {
        let service = self.catalog.service(index);
        if !service
            .targets
            .iter()
            .any(|target| self.is_reported_down(*target))
        {
            self.faults.remove(&index);
            return;
        }

        let mut checks = service
            .targets
            .iter()
            .filter_map(|target| self.local_check(*target));
        let is_up = |server| self.server_stability(service, server) > Some(Stability::Unproven);
        let mut fault = ServiceFault {
            is_served: service.servers().any(is_up),
            misses_server: service.config.anycast || checks.any(CheckState::is_unreachable),
            ..ServiceFault::default()
        };
        for server in service.servers() {
            for check in &*server.config.checks {
                let time = check.longest_cycle() * (SETTLING_ATTEMPTS + u32::from(check.fall));
                fault.settling_time = fault.settling_time.max(time);
            }
            self.confirm_server(service, server, &mut fault.confirmations);
        }

        self.faults.insert(index, fault);
    }

    /// Adds the confirmations to the peers on which `server` fails, if it is steady here.
    fn confirm_server(
        &self,
        service: ServiceEntry<'_>,
        server: ServerEntry<'_>,
        facts: &mut BTreeSet<String>,
    ) {
        let is_down_elsewhere = |target: TargetIndex| self.remote.tallies[target].down > 0;
        if !server.targets.iter().copied().any(is_down_elsewhere)
            || self.server_stability(service, server) != Some(Stability::Steady)
        {
            return;
        }

        for &target in server.targets {
            // A UDP check also passes in silence if this director's packets are dropped.
            let entry = &self.catalog.targets()[target];
            let may_be_silent = matches!(
                entry.target.check.method,
                CheckMethod::Udp { reply: None, .. }
            );
            if may_be_silent || !is_down_elsewhere(target) {
                continue;
            }

            // An overloaded server loses attempts from every director.
            let check = self.local_check(target);
            let is_reliable = !check.is_some_and(CheckState::has_failed_recently);

            for (peer, observation) in self.remote.peers.observations(entry.id) {
                if observation.state != TargetState::Up {
                    facts.insert(Fact::Passes(peer, service.name).to_string());
                }
                if observation.state == TargetState::Unreachable && is_reliable {
                    facts.insert(Fact::Reached(peer, service.name).to_string());
                }
            }
        }
    }

    /// Whether `min_up` or the majority keeps a server in use that fails here. No success is then
    /// needed to serve again.
    fn uses_failed_server(&self, service: ServiceEntry<'_>) -> bool {
        service.servers().any(|server| {
            let mut checks = server.targets.iter().filter_map(|it| self.local_check(*it));
            checks.any(|check| check.state() == Some(TargetState::Down))
                && self.effective_weight(service.config, server.config.address) > Some(0)
        })
    }

    /// The stability of the best enabled server of `service`, or `None` if it has none.
    fn service_stability(&self, service: ServiceEntry<'_>) -> Option<Stability> {
        if self.uses_failed_server(service) {
            return Some(Stability::Steady);
        }

        let servers = service.servers();
        servers
            .filter_map(|server| self.server_stability(service, server))
            .max()
    }

    /// The least stability among this director's results for `server`. `None` unless it is enabled.
    fn server_stability(
        &self,
        service: ServiceEntry<'_>,
        server: ServerEntry<'_>,
    ) -> Option<Stability> {
        let policy = &self.policies[service.index];
        if !self.server_input(service, server).is_eligible() {
            return None;
        }
        if policy.is_down(server.index) || !policy.has_usable_server() {
            return Some(Stability::Unproven);
        }

        let targets = server.targets.iter().copied();
        let checks = targets
            .filter(|target| !self.is_unrunnable_script(*target))
            .map(|target| self.local_check(target));
        let stabilities =
            checks.map(|check| check.map_or(Stability::Unproven, CheckState::stability));
        Some(stabilities.min().unwrap_or(Stability::Steady))
    }
}
