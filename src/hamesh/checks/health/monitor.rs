//! The state machine that schedules checks, shares their results and derives the desired IPVS
//! services.
//!
//! An evaluation visits only the targets that were marked as changed and the services that use
//! them, so its cost does not depend on the number of other services.

use super::catalog::{Catalog, ServerEntry, ServiceEntry, ServiceIndex, TargetIndex};
use super::check_state::CheckState;
use super::cross_check::CrossChecks;
use super::peers::{HEARTBEAT_INTERVAL, HEARTBEAT_KEY, ObservationChange, Peers};
use super::policy::{Evaluation, ServerInput, ServicePolicy};
use super::status::{
    NodeNames, ObservationStatus, ServerQuery, ServerState, ServerStatus, ServicePage,
    ServiceStatus, describe_override,
};
use super::target::{CheckReport, CheckResult, Target};
use super::verdict::{Tally, Verdict, combine_states, combine_weights};
use crate::host::notify::ServiceChange;
use hamesh_config::{Config, Probe, ServiceConfig};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_gossip::Facts;
use hamesh_gossip::assignment::observers;
use hamesh_gossip::observation::{Encoder, Observation, ObservedWeight, TargetId, TargetState};
use hamesh_model::InstanceName;
use hamesh_model::ipvs::{DesiredServices, Table, TableStats};
use hamesh_state::command::{NodeId, RealServerOverride};
use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// The minimum time between evaluations caused by check results, so that simultaneous failures are
/// batched.
const EVALUATION_INTERVAL: Duration = Duration::from_millis(100);
/// The number of start times over which first probes are spread within their warm-up period.
const WARMUP_SLOTS: u32 = 64;
/// A new holder starts this many probes per [`HOLDER_BATCH_INTERVAL`]. Each running probe needs a
/// file descriptor.
const HOLDER_BATCH_SIZE: u32 = 250;
const HOLDER_BATCH_INTERVAL: Duration = Duration::from_millis(50);

/// The administrator's overrides, by service name and real server.
type Overrides = BTreeMap<(String, SocketAddr), RealServerOverride>;

/// An input to the [`HealthMonitor`].
#[derive(Clone, Debug)]
pub enum Event {
    /// The gossip facts of all live nodes.
    Gossip(BTreeMap<NodeId, Arc<Facts>>),
    /// A new configuration. Servers and checks that remain keep their state.
    Configure(Arc<Config>),
    /// The VRRP instances whose VIPs this node holds.
    HeldInstances(BTreeSet<InstanceName>),
    /// The anycast instances that this node takes part in, each with the directors that announce
    /// it.
    AnycastInstances(BTreeMap<InstanceName, BTreeSet<NodeId>>),
    /// All overrides in effect.
    Overrides(Overrides),
    /// The result of each BFD session that has one, by session name.
    BfdSessions(BTreeMap<String, CheckResult>),
    /// The daemon is stopping. This only produces the notifications of services with `omega`.
    Stop,
    /// The result of [`Action::RunCheck`].
    CheckCompleted(TargetId, CheckReport),
    /// [`HealthMonitor::next_deadline`] has passed.
    Tick,
}

/// An output of the [`HealthMonitor`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Probe the target, then send [`Event::CheckCompleted`].
    RunCheck(TargetId, Target),
    /// Set a gossip key, or delete it if the value is `None`.
    Publish(String, Option<String>),
    /// Pass all desired services to the IPVS reconciler. Sent once per configuration.
    SetServices(DesiredServices),
    /// Pass the desired services that have changed to the IPVS reconciler.
    UpdateServices(DesiredServices),
    /// Report that a real server or a service's quorum went up or down.
    Notify(ServiceChange),
    /// The state in effect on this director has changed.
    Changed(HealthChange),
    /// Whether at least a quarter of an instance's targets fail only on this director. Sent on each
    /// change.
    PathDegraded(InstanceName, bool),
    /// The desired services of an anycast instance now equal those of the other directors. Sent
    /// once per configuration.
    ServicesReady(InstanceName),
}

/// A real server or a service went down or came up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthChange {
    /// The name of the service.
    pub service: String,
    /// The VRRP instance of the service.
    pub vip: Option<InstanceName>,
    /// The real server, or `None` if the service gained or lost its quorum.
    pub server: Option<SocketAddr>,
    /// The new state.
    pub up: bool,
    /// The error of a failed server, from any director.
    pub reason: Option<String>,
}

/// The health state of all services on one director.
#[derive(Debug)]
pub struct HealthMonitor {
    /// All other times are relative to this instant.
    started: LeaseInstant,
    node: NodeId,
    catalog: Catalog,
    /// By [`ServiceIndex`].
    policies: Vec<ServicePolicy>,
    /// By [`TargetIndex`]. Present while this director probes the target.
    checks: Vec<Option<CheckState>>,
    /// The observations in `peers`, by [`TargetIndex`].
    tallies: Vec<Tally>,
    /// Upcoming probes. An entry is stale if it differs from the target's
    /// [`CheckState::next_probe`].
    schedule: BTreeSet<(Duration, TargetIndex)>,
    peers: Peers,
    bfd_sessions: BTreeMap<String, CheckResult>,
    held: BTreeSet<InstanceName>,
    anycast: BTreeMap<InstanceName, BTreeSet<NodeId>>,
    /// The anycast instances for which [`Action::ServicesReady`] has yet to be sent.
    unready: BTreeSet<InstanceName>,
    overrides: BTreeMap<String, BTreeMap<SocketAddr, RealServerOverride>>,
    changed: Changed,
    /// The next slow-start step or drain timeout of each service that has one.
    service_deadlines: BTreeMap<ServiceIndex, Duration>,
    /// The earliest of `service_deadlines`.
    policy_deadline: Option<Duration>,
    needs_evaluation: bool,
    /// The earliest time of the next evaluation that is not urgent.
    next_evaluation: Duration,
    /// The time of the latest event, if it caused an evaluation.
    evaluation_started: Option<Duration>,
    heartbeat: u64,
    next_heartbeat: Duration,
    published_heartbeat: Option<u64>,
    published_results: Encoder,
    /// `None` until the current configuration has been evaluated.
    desired: Option<DesiredServices>,
    /// The targets that fail only on this director, for each instance that has any.
    local_failures: BTreeMap<InstanceName, BTreeSet<TargetIndex>>,
    cross_checks: CrossChecks,
    degraded: BTreeSet<InstanceName>,
}

/// The inputs that have changed since the latest evaluation.
#[derive(Debug, Default)]
struct Changed {
    /// The directors, or the instances whose targets are all probed here.
    assignment: bool,
    targets: BTreeSet<TargetIndex>,
    services: BTreeSet<ServiceIndex>,
}

impl Changed {
    fn everything(catalog: &Catalog) -> Self {
        Self {
            assignment: true,
            targets: (0..catalog.targets().len()).collect(),
            services: (0..catalog.service_count()).collect(),
        }
    }
}

/// One director's results for the targets of one server.
#[derive(Default)]
struct DirectorResults<'a> {
    states: Vec<Option<TargetState>>,
    weights: Vec<ObservedWeight>,
    reason: Option<&'a str>,
}

impl DirectorResults<'_> {
    fn state(&self) -> ServerState {
        combine_states(self.states.iter().copied()).into()
    }
}

/// The cluster's results for one check of an anycast server. The greatest value is the closest to
/// taking the server down.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct MajorityResult {
    is_down: bool,
    fails_only_here: bool,
    down: usize,
    total: usize,
}

impl HealthMonitor {
    /// Creates the monitor of `node`. Checks start with the first event.
    pub fn new(now: LeaseInstant, node: NodeId, config: Arc<Config>) -> Self {
        let catalog = Catalog::new(config);
        Self {
            started: now,
            node,
            policies: vec![ServicePolicy::default(); catalog.service_count()],
            checks: vec![None; catalog.targets().len()],
            tallies: vec![Tally::default(); catalog.targets().len()],
            changed: Changed::everything(&catalog),
            catalog,
            schedule: BTreeSet::new(),
            peers: Peers::default(),
            bfd_sessions: BTreeMap::new(),
            held: BTreeSet::new(),
            anycast: BTreeMap::new(),
            unready: BTreeSet::new(),
            overrides: BTreeMap::new(),
            service_deadlines: BTreeMap::new(),
            policy_deadline: None,
            needs_evaluation: true,
            next_evaluation: Duration::ZERO,
            evaluation_started: None,
            heartbeat: 0,
            next_heartbeat: Duration::ZERO,
            published_heartbeat: None,
            published_results: Encoder::default(),
            desired: None,
            local_failures: BTreeMap::new(),
            cross_checks: CrossChecks::default(),
            degraded: BTreeSet::new(),
        }
    }

    /// Takes the initial server states from the IPVS table of the previous run. Call this before
    /// the first event.
    pub fn resume(&mut self, table: &Table) {
        for (service, policy) in self.catalog.services().zip(&mut self.policies) {
            if let Some(programmed) = service.config.listen.iter().find_map(|key| table.get(key)) {
                policy.resume(service.config, programmed);
            }
        }
    }

    /// Processes an event. The returned actions must be performed in order.
    pub fn handle(&mut self, now: LeaseInstant, event: Event) -> Vec<Action> {
        let now = now.since(self.started);
        let mut actions = Vec::new();
        let urgent = matches!(
            event,
            Event::Configure(..) | Event::HeldInstances(_) | Event::Overrides(_)
        );

        match event {
            Event::Gossip(nodes) => self.update_peers(now, nodes),
            Event::Configure(config) => {
                // A monitor without services has had no ticks.
                self.expire_peers(now);
                actions.extend(self.configure(config).into_iter().map(Action::Notify));
            }
            Event::HeldInstances(held) => {
                let old = mem::replace(&mut self.held, held);
                if old != self.held {
                    self.mark_assignment();
                }
            }
            Event::AnycastInstances(anycast) => self.update_anycast(anycast),
            Event::Overrides(overrides) => self.update_overrides(overrides),
            Event::CheckCompleted(id, report) => {
                if let Some(target) = self.catalog.find_target(id) {
                    self.record_result(now, target, report);
                }
            }
            Event::BfdSessions(sessions) => self.update_bfd(now, sessions),
            Event::Tick => {
                self.expire_peers(now);
                self.needs_evaluation |=
                    self.policy_deadline.is_some_and(|deadline| now >= deadline);
            }
            Event::Stop => return self.shutdown_notifications(),
        }

        let may_evaluate = urgent || self.desired.is_none() || now >= self.next_evaluation;
        let evaluate = self.needs_evaluation && may_evaluate;
        self.evaluation_started = evaluate.then_some(now);
        if evaluate {
            self.evaluate(now, &mut actions);
        }

        self.publish_heartbeat(now, &mut actions);
        self.start_due_checks(now, &mut actions);
        actions
    }

    fn shutdown_notifications(&self) -> Vec<Action> {
        self.catalog
            .services()
            .zip(&self.policies)
            .filter(|(service, _)| service.config.omega)
            .flat_map(|(service, policy)| policy.service_removed(service.name, service.config))
            .map(Action::Notify)
            .collect()
    }

    /// Reports that [`Self::handle`] has returned and its actions are done.
    ///
    /// An evaluation is followed by a pause of at least its own duration. If thousands of servers
    /// change, it can take longer than the usual interval. Without the pause, every single result
    /// would then cause another evaluation.
    pub fn finish_event(&mut self, now: LeaseInstant) {
        if let Some(started) = self.evaluation_started.take() {
            let now = now.since(self.started);
            self.next_evaluation = self.next_evaluation.max(now + now.saturating_sub(started));
        }
    }

    /// When the next [`Event::Tick`] is due. A monitor without services needs no periodic ticks.
    pub fn next_deadline(&self) -> Option<LeaseInstant> {
        let deadlines = [
            self.schedule.first().map(|(due, _)| *due),
            (self.catalog.service_count() > 0).then_some(self.next_heartbeat),
            self.policy_deadline
                .map(|deadline| deadline.max(self.next_evaluation)),
            self.needs_evaluation.then_some(self.next_evaluation),
        ];

        Some(self.started + deadlines.into_iter().flatten().min()?)
    }

    /// Replaces the services, and returns the notifications for removed services and servers.
    ///
    /// A server whose check was modified keeps its state until the new check has a result.
    fn configure(&mut self, config: Arc<Config>) -> Vec<ServiceChange> {
        let old = mem::replace(&mut self.catalog, Catalog::new(config));
        self.migrate_checks(&old);
        let notifications = self.migrate_policies(&old);

        // A reload can replace an instance, which then waits for its services again.
        self.unready = self.anycast.keys().cloned().collect();
        self.service_deadlines.clear();
        self.local_failures.clear();
        self.cross_checks
            .retain(|id| self.catalog.find_target(id).is_some());

        self.desired = None;
        self.changed = Changed::everything(&self.catalog);
        self.needs_evaluation = true;
        notifications
    }

    /// Moves the state of the targets from their indices in `old` to those in the current catalog.
    fn migrate_checks(&mut self, old: &Catalog) {
        let targets = self.catalog.targets();
        let old_checks = mem::replace(&mut self.checks, vec![None; targets.len()]);
        self.schedule.clear();

        for (entry, check) in old.targets().iter().zip(old_checks) {
            let Some(index) = self.catalog.find_target(entry.id) else {
                self.published_results.set(entry.id, None, None);
                continue;
            };

            if let Some(due) = check.as_ref().and_then(CheckState::next_probe) {
                self.schedule.insert((due, index));
            }
            self.checks[index] = check;
        }

        self.tallies = targets
            .iter()
            .map(|entry| self.peers.observations(entry.id).collect())
            .collect();
    }

    /// Moves the policies from their indices in `old_catalog` to those in the current catalog.
    /// Returns the notifications for removed servers, then those for removed services.
    fn migrate_policies(&mut self, old_catalog: &Catalog) -> Vec<ServiceChange> {
        let policies = vec![ServicePolicy::default(); self.catalog.service_count()];
        let old_policies = mem::replace(&mut self.policies, policies);

        let mut removed_servers = Vec::new();
        let mut removed_services = Vec::new();
        for (old, mut policy) in old_catalog.services().zip(old_policies) {
            let Some(new) = self.catalog.find_service(old.name) else {
                removed_services.extend(policy.service_removed(old.name, old.config));
                continue;
            };

            let changes = policy.servers_removed(old.name, old.config, &new.config.servers);
            removed_servers.extend(changes);
            policy.reconfigure(old.config, new.config);
            self.policies[new.index] = policy;
        }

        [removed_servers, removed_services].concat()
    }

    fn mark_target(&mut self, target: TargetIndex) {
        self.changed.targets.insert(target);
        self.needs_evaluation = true;
    }

    fn mark_assignment(&mut self) {
        self.changed.assignment = true;
        self.needs_evaluation = true;
    }

    fn update_peers(&mut self, now: Duration, mut nodes: BTreeMap<NodeId, Arc<Facts>>) {
        nodes.remove(&self.node);
        for id in self.cross_checks.receive(now, self.node, &nodes) {
            if let Some(target) = self.catalog.find_target(id) {
                self.schedule_cross_check(now, target);
            }
        }

        let directors: Vec<NodeId> = self.peers.nodes().collect();
        let changes = self.peers.update(now, nodes);
        self.count_observations(now, changes);
        if !self.peers.nodes().eq(directors) {
            self.mark_assignment();
        }
    }

    fn expire_peers(&mut self, now: Duration) {
        let changes = self.peers.expire(now);
        self.count_observations(now, changes);
    }

    fn count_observations(&mut self, now: Duration, changes: Vec<ObservationChange>) {
        for change in changes {
            let Some(target) = self.catalog.find_target(change.target) else {
                continue;
            };

            if let Some(observation) = change.old {
                self.tallies[target].remove(change.node, observation);
            }
            if let Some(observation) = change.new {
                self.tallies[target].add(change.node, observation);
            }

            // A director trusts only its own result, so it verifies a peer's report without waiting
            // for the interval.
            let went_down = change.old.is_some_and(|old| old.state == TargetState::Up)
                && change.new.is_some_and(|new| new.state == TargetState::Down);
            if went_down && let Some(check) = &mut self.checks[target] {
                check.suspect_failure(now);
                if let Some(due) = check.next_probe() {
                    self.schedule.insert((due, target));
                }
            }

            self.mark_target(target);
        }
    }

    fn update_anycast(&mut self, anycast: BTreeMap<InstanceName, BTreeSet<NodeId>>) {
        let old = mem::replace(&mut self.anycast, anycast);
        self.needs_evaluation |= old != self.anycast;
        if old.keys().eq(self.anycast.keys()) {
            return;
        }

        self.unready
            .retain(|instance| self.anycast.contains_key(instance));
        let added = self
            .anycast
            .keys()
            .filter(|instance| !old.contains_key(*instance));
        self.unready.extend(added.cloned());
        self.changed = Changed::everything(&self.catalog);
    }

    fn update_overrides(&mut self, overrides: Overrides) {
        let old = mem::take(&mut self.overrides);
        for ((name, server), admin_override) in overrides {
            self.overrides
                .entry(name)
                .or_default()
                .insert(server, admin_override);
        }

        let changed = old
            .keys()
            .chain(self.overrides.keys())
            .filter(|name| old.get(*name) != self.overrides.get(*name));
        for service in changed.filter_map(|name| self.catalog.find_service(name)) {
            self.changed.services.insert(service.index);
            self.needs_evaluation = true;
        }
    }

    /// Derives the actions that follow from the changed inputs.
    fn evaluate(&mut self, now: Duration, actions: &mut Vec<Action>) {
        self.needs_evaluation = false;
        self.next_evaluation = now + EVALUATION_INTERVAL;

        let Changed {
            assignment,
            mut targets,
            mut services,
        } = mem::take(&mut self.changed);
        if assignment {
            targets.extend(self.assign_targets(now));
        }

        for target in targets {
            let affected = self.catalog.services_of(target);
            services.extend(affected.map(|service| service.index));
            self.encode_result(target);
            self.update_local_failures(target);
        }

        for (service, due) in &self.service_deadlines {
            if now >= *due {
                services.insert(*service);
            }
        }

        self.evaluate_services(now, services, actions);
        self.update_degraded_paths(actions);
        self.update_readiness(actions);

        let results = self.published_results.take_changes();
        let cross_checks = self.cross_checks.take_changes();
        for (key, fact) in results.into_iter().chain(cross_checks) {
            actions.push(Action::Publish(key, fact));
        }
    }

    /// Starts the checks that this director has become responsible for. Stops the others, and
    /// returns their targets.
    fn assign_targets(&mut self, now: Duration) -> Vec<TargetIndex> {
        // A director that gave up a VIP because of a degraded path keeps probing its targets.
        // Otherwise the path would appear to have recovered, and the director would take the VIP
        // back.
        let instances = self
            .held
            .iter()
            .chain(&self.degraded)
            .chain(self.anycast.keys());
        let held_targets: BTreeSet<_> = instances
            .flat_map(|instance| self.catalog.targets_of(instance))
            .collect();
        let directors = self.peers.nodes().chain([self.node]).collect();

        let mut stopped = Vec::new();
        let mut started_as_holder = 0;
        for (slot, (index, entry)) in (0..WARMUP_SLOTS).cycle().zip(self.catalog.targets_by_id()) {
            let held = held_targets.contains(&index);
            let is_observer = || {
                observers(entry.id, &directors, self.catalog.settings().observers)
                    .contains(&self.node)
            };
            let assigned = held
                || entry.standalone
                || (!entry.holder_only && (entry.target.runs_on_every_director() || is_observer()));

            let is_running = self.checks[index].is_some();
            if is_running && !assigned {
                self.checks[index] = None;
                stopped.push(index);
            } else if assigned && !is_running {
                let delay = match held {
                    true => HOLDER_BATCH_INTERVAL * (started_as_holder / HOLDER_BATCH_SIZE),
                    false => entry.target.check.warmup * slot / WARMUP_SLOTS,
                };
                started_as_holder += u32::from(held);

                let first_probe = now + delay;
                self.checks[index] = Some(CheckState::new(entry.target.check.clone(), first_probe));
                self.schedule.insert((first_probe, index));
            }
        }

        stopped
    }

    fn encode_result(&mut self, target: TargetIndex) {
        let entry = &self.catalog.targets()[target];
        let check = if entry.target.is_local() {
            None
        } else {
            self.checks[target].as_ref()
        };

        let observation = check.and_then(CheckState::observation);
        let reason = check.and_then(CheckState::down_reason);
        self.published_results.set(entry.id, observation, reason);
    }

    /// A confirmed failure lasts until the target is up here. Otherwise a restart of the server
    /// would end it, and the VIP would return to a director whose path is still broken.
    fn update_local_failures(&mut self, target: TargetIndex) {
        let id = self.catalog.targets()[target].id;
        if self.local_check(target).and_then(CheckState::state) != Some(TargetState::Down) {
            self.cross_checks.forget(id);
        }

        let is_confirmed = self.cross_checks.is_confirmed(id);
        for service in self.catalog.services_of(target) {
            let Some(instance) = &service.config.vip else {
                continue;
            };

            let anycast = self.anycast.contains_key(instance);
            if is_confirmed || self.verdict(target, anycast).fails_only_here {
                self.local_failures
                    .entry(instance.clone())
                    .or_default()
                    .insert(target);
            } else if let Some(failures) = self.local_failures.get_mut(instance) {
                failures.remove(&target);
                if failures.is_empty() {
                    self.local_failures.remove(instance);
                }
            }
        }
    }

    fn evaluate_services(
        &mut self,
        now: Duration,
        services: BTreeSet<ServiceIndex>,
        actions: &mut Vec<Action>,
    ) {
        let mut updates = DesiredServices::new();
        for index in services {
            let table = self.evaluate_service(now, index, actions);
            let group = self.catalog.service(index).config.group();
            let current = self
                .desired
                .as_ref()
                .and_then(|desired| desired.get(&group));
            let has_changed = current.is_none_or(|current| {
                table
                    .iter()
                    .any(|(key, service)| current.get(key) != Some(service))
            });
            if has_changed {
                updates.entry(group).or_default().extend(table);
            }
        }

        self.policy_deadline = self.service_deadlines.values().copied().min();
        match &mut self.desired {
            None => {
                self.desired = Some(updates.clone());
                actions.push(Action::SetServices(updates));
            }
            Some(_) if updates.is_empty() => {}
            Some(desired) => {
                for (group, table) in &updates {
                    let services = table.iter().map(|(key, service)| (*key, service.clone()));
                    desired.entry(group.clone()).or_default().extend(services);
                }
                actions.push(Action::UpdateServices(updates));
            }
        }
    }

    /// Reports the changes of a service and its servers, and returns its IPVS services.
    fn evaluate_service(
        &mut self,
        now: Duration,
        index: ServiceIndex,
        actions: &mut Vec<Action>,
    ) -> Table {
        let service @ ServiceEntry { name, config, .. } = self.catalog.service(index);
        let inputs: Vec<_> = service
            .servers()
            .map(|server| self.server_input(service, server))
            .collect();

        let had_quorum = self.policies[index].has_quorum();
        let Evaluation {
            table,
            changes,
            changed_servers,
            deadline,
        } = self.policies[index].evaluate(now, name, config, &inputs);
        actions.extend(changes.into_iter().map(Action::Notify));

        let change = |server, up, reason| {
            Action::Changed(HealthChange {
                service: name.to_owned(),
                vip: config.vip.clone(),
                server,
                up,
                reason,
            })
        };
        let policy = &self.policies[index];
        for server in service.servers() {
            if !changed_servers.contains(&server.index) {
                continue;
            }

            let is_down = policy.is_down(server.index);
            let reason = if is_down {
                self.failure_reason(server)
            } else {
                None
            };
            actions.push(change(Some(server.config.address), !is_down, reason));
        }
        if policy.has_quorum() != had_quorum {
            actions.push(change(None, !had_quorum, None));
        }

        match deadline {
            Some(deadline) => self.service_deadlines.insert(index, deadline),
            None => self.service_deadlines.remove(&index),
        };
        table
    }

    /// The error of this director, or else that of any other.
    fn failure_reason(&self, server: ServerEntry<'_>) -> Option<String> {
        let results = self.results_by_director(server);
        let mut local_first = results.get(&self.node).into_iter().chain(results.values());
        local_first
            .find_map(|results| results.reason)
            .map(str::to_owned)
    }

    /// A path is suspected if a quarter of an instance's targets fail only here, and degraded once
    /// cross-checks have confirmed that many.
    fn update_degraded_paths(&mut self, actions: &mut Vec<Action>) {
        let mut suspected_targets = BTreeSet::new();
        let mut degraded = BTreeSet::new();
        for (instance, failing) in &self.local_failures {
            let threshold = self.catalog.targets_of(instance).len().div_ceil(4);
            if failing.len() < threshold {
                continue;
            }

            let mut confirmed = 0;
            for target in failing {
                let id = self.catalog.targets()[*target].id;
                if self.cross_checks.is_confirmed(id) {
                    confirmed += 1;
                } else if !self.local_check(*target).is_some_and(CheckState::is_rising) {
                    suspected_targets.insert(id);
                }
            }
            if confirmed >= threshold {
                degraded.insert(instance.clone());
            }
        }
        self.cross_checks.request(&suspected_targets);

        for instance in degraded.symmetric_difference(&self.degraded) {
            actions.push(Action::PathDegraded(
                instance.clone(),
                degraded.contains(instance),
            ));
        }

        if degraded != self.degraded {
            self.degraded = degraded;
            self.mark_assignment();
        }
    }

    /// A director may announce an anycast VIP once it has the results of the directors that already
    /// do, and its own. Without its own results, it could attract traffic that it cannot forward.
    fn update_readiness(&mut self, actions: &mut Vec<Action>) {
        let has_result = |check: &CheckState| check.state().is_some() || check.was_always_skipped();
        let is_ready = |instance: &InstanceName| {
            let mut announcers = self.anycast.get(instance).into_iter().flatten();
            let has_peer_results =
                announcers.all(|node| *node == self.node || self.peers.contains(*node));
            let mut checks = self
                .catalog
                .targets_of(instance)
                .iter()
                .map(|target| self.checks[*target].as_ref());
            checks.all(|check| has_peer_results && check.is_some_and(has_result))
        };

        for instance in self.unready.extract_if(.., is_ready) {
            actions.push(Action::ServicesReady(instance));
        }
    }

    fn publish_heartbeat(&mut self, now: Duration, actions: &mut Vec<Action>) {
        if now >= self.next_heartbeat {
            self.heartbeat += 1;
            self.next_heartbeat = now + HEARTBEAT_INTERVAL;
        }

        // A node without a heartbeat is not chosen as an observer.
        let heartbeat = (self.catalog.service_count() > 0).then_some(self.heartbeat);
        if heartbeat != self.published_heartbeat {
            self.published_heartbeat = heartbeat;
            let value = heartbeat.map(|count| count.to_string());
            actions.push(Action::Publish(HEARTBEAT_KEY.to_owned(), value));
        }
    }

    /// Records a result and schedules the next probe.
    fn record_result(&mut self, now: Duration, target: TargetIndex, report: CheckReport) {
        let Some(check) = &mut self.checks[target] else {
            return;
        };

        let was_rising = check.is_rising();
        let was_skipped = matches!(report.result, CheckResult::Skipped(_));
        let started = check.probe_started();
        let changed = check.record(now, report);
        if let Some(due) = check.next_probe() {
            self.schedule.insert((due, target));
        }

        // A target that stops rising needs a new cross-check.
        if changed || was_rising != check.is_rising() {
            self.mark_target(target);
        }
        if !was_skipped && let Some(started) = started {
            self.advance_cross_checks(now, target, started);
        }
    }

    /// Passes the result of the probe that began at `started` to the cross-checks.
    fn advance_cross_checks(&mut self, now: Duration, target: TargetIndex, started: Duration) {
        let Some(check) = &self.checks[target] else {
            return;
        };
        let id = self.catalog.targets()[target].id;
        let measured_at = started.saturating_sub(self.result_age(target));

        if check.is_rising() {
            self.cross_checks.cancel(id);
        }
        let has_advanced = if check.has_latest_failed() {
            self.cross_checks.record_failure(id, measured_at)
        } else {
            self.cross_checks.record_success(id, measured_at)
        };
        if has_advanced {
            self.mark_target(target);
        }

        if self.cross_checks.has_message_after(id, measured_at) {
            self.schedule_cross_check(now, target);
        }
    }

    /// Schedules the earliest probe whose result is not older than `now`.
    fn schedule_cross_check(&mut self, now: Duration, target: TargetIndex) {
        let due = now + self.result_age(target);
        if let Some(check) = &mut self.checks[target] {
            check.probe_by(due);
            if let Some(due) = check.next_probe() {
                self.schedule.insert((due, target));
            }
        }
    }

    /// How old a result can be when its probe starts. A BFD check only reads the state of a
    /// session.
    fn result_age(&self, target: TargetIndex) -> Duration {
        let check = &self.catalog.targets()[target].target.check;
        if matches!(check.probe, Probe::Bfd(_)) {
            check.interval
        } else {
            Duration::ZERO
        }
    }

    /// Applies changed BFD results immediately.
    fn update_bfd(&mut self, now: Duration, sessions: BTreeMap<String, CheckResult>) {
        for target in self.catalog.bfd_targets().to_vec() {
            if let Probe::Bfd(name) = &self.catalog.targets()[target].target.check.probe
                && let Some(check) = &mut self.checks[target]
                && let Some(result) = sessions.get(name)
                && self.bfd_sessions.get(name) != Some(result)
            {
                check.start_probe(now);
                self.record_bfd_result(now, target, result.clone());
            }
        }

        self.bfd_sessions = sessions;
    }

    fn record_bfd_result(&mut self, now: Duration, target: TargetIndex, result: CheckResult) {
        let report = CheckReport {
            result,
            elapsed: Duration::ZERO,
        };
        self.record_result(now, target, report);
    }

    fn start_due_checks(&mut self, now: Duration, actions: &mut Vec<Action>) {
        while let Some(&(due, index)) = self.schedule.first()
            && due <= now
        {
            self.schedule.pop_first();
            let Some(check) = &mut self.checks[index] else {
                continue;
            };
            if check.next_probe() != Some(due) {
                continue;
            }

            check.start_probe(now);
            let entry = &self.catalog.targets()[index];
            if let Probe::Bfd(name) = &entry.target.check.probe {
                let result = match self.bfd_sessions.get(name) {
                    Some(result) => result.clone(),
                    None => CheckResult::Skipped("the BFD session is starting".to_owned()),
                };
                self.record_bfd_result(now, index, result);
            } else {
                actions.push(Action::RunCheck(entry.id, entry.target.clone()));
            }
        }
    }

    /// Combines the results for all targets of a server.
    fn server_input(&self, service: ServiceEntry<'_>, server: ServerEntry<'_>) -> ServerInput {
        let configured = server.config.weight;
        let anycast = service.config.anycast;
        let weights: Vec<_> = server
            .targets
            .iter()
            .map(|target| self.target_weight(*target, configured, anycast))
            .collect();

        let overrides = self.overrides.get(service.name);
        ServerInput {
            state: self.combined_state(server, anycast),
            weight: combine_weights(configured, &weights),
            admin_override: overrides
                .and_then(|overrides| overrides.get(&server.config.address))
                .copied(),
        }
    }

    fn combined_state(&self, server: ServerEntry<'_>, anycast: bool) -> Option<TargetState> {
        // A script that no director can run must not keep the server's state unknown.
        combine_states(server.targets.iter().filter_map(|target| {
            match self.verdict(*target, anycast).state {
                None if self.is_unrunnable_script(*target) => None,
                state => Some(state),
            }
        }))
    }

    fn is_unrunnable_script(&self, target: TargetIndex) -> bool {
        let probe = &self.catalog.targets()[target].target.check.probe;
        let check = self.local_check(target);
        check.is_some_and(CheckState::was_always_skipped) && matches!(probe, Probe::Script { .. })
    }

    fn local_check(&self, target: TargetIndex) -> Option<&CheckState> {
        self.checks[target].as_ref()
    }

    /// The observations of all directors, including this one.
    fn cluster_tally(&self, target: TargetIndex) -> Tally {
        let mut tally = self.tallies[target].clone();
        if let Some(observation) = self.local_check(target).and_then(CheckState::observation) {
            tally.add(self.node, observation);
        }
        tally
    }

    fn verdict(&self, target: TargetIndex, anycast: bool) -> Verdict {
        let local = self.local_check(target).and_then(CheckState::state);
        match anycast {
            true => self.cluster_tally(target).majority_verdict(local),
            false => self.tallies[target].verdict(local, self.catalog.settings().min_agreement),
        }
    }

    fn target_weight(&self, target: TargetIndex, configured: u32, anycast: bool) -> ObservedWeight {
        if anycast {
            return self.cluster_tally(target).majority_weight(configured);
        }

        if let Some(check) = self.local_check(target)
            && check.state().is_some()
        {
            return check.weight();
        }

        self.tallies[target].agreed_weight(configured, self.catalog.settings().min_agreement)
    }

    /// Returns the state of all services, with their counters taken from `stats`.
    ///
    /// Without `servers`, the real servers are only counted, which is much cheaper.
    pub fn status(
        &self,
        names: &NodeNames,
        stats: &TableStats,
        servers: bool,
    ) -> Vec<ServiceStatus> {
        let service_status = |service| {
            let listed = if servers {
                ServiceEntry::servers(service)
                    .map(|server| self.server_status(service, server, names))
                    .collect()
            } else {
                Vec::new()
            };
            self.service_status(service, listed, stats)
        };

        self.catalog.services().map(service_status).collect()
    }

    /// Returns the service `name` with the real servers that `query` selects, or `None` if there is
    /// no such service.
    pub fn service_page(
        &self,
        name: &str,
        query: &ServerQuery,
        names: &NodeNames,
        stats: &TableStats,
    ) -> Option<ServicePage> {
        let service = self.catalog.find_service(name)?;

        let mut matches = Vec::new();
        for server in service.servers() {
            let state = self.server_state(service, server);
            if query.matches(server.config.address, state) {
                let is_reported_down = server
                    .targets
                    .iter()
                    .any(|target| self.is_reported_down(*target));
                let rank = (state != ServerState::Down, !is_reported_down);
                matches.push((rank, server));
            }
        }

        matches.sort_by_key(|(rank, _)| *rank);
        let page = matches.iter().skip(query.offset).take(query.limit);
        let servers = page
            .map(|(_, server)| self.server_status(service, *server, names))
            .collect();

        Some(ServicePage {
            service: self.service_status(service, servers, stats),
            matched: matches.len(),
        })
    }

    fn service_status(
        &self,
        service: ServiceEntry<'_>,
        servers: Vec<ServerStatus>,
        stats: &TableStats,
    ) -> ServiceStatus {
        let ServiceEntry {
            index,
            name,
            config,
            ..
        } = service;
        let counts = service
            .servers()
            .map(|server| self.server_state(service, server))
            .collect();
        let sorry_weight = config
            .sorry_server
            .and_then(|(address, _)| self.effective_weight(config, address));

        ServiceStatus::new(
            name,
            config,
            self.policies[index].has_quorum(),
            sorry_weight,
            counts,
            servers,
            stats,
        )
    }

    fn server_status(
        &self,
        service: ServiceEntry<'_>,
        server: ServerEntry<'_>,
        names: &NodeNames,
    ) -> ServerStatus {
        let address = server.config.address;
        let configured = server.config.weight;
        let input = self.server_input(service, server);
        let results = self.results_by_director(server);

        let checks = || {
            server
                .targets
                .iter()
                .filter_map(|target| self.local_check(*target))
        };
        let response_time = checks().filter_map(CheckState::response_time).max();

        let observations = results.iter().map(|(node, results)| ObservationStatus {
            director: names.get(node).cloned().unwrap_or_else(|| node.to_string()),
            state: results.state(),
            weight: (results.state() == ServerState::Up)
                .then(|| combine_weights(configured, &results.weights)),
            reason: results.reason.map(str::to_owned),
        });

        ServerStatus {
            address,
            weight: input.weight,
            state: self.server_state(service, server),
            effective_weight: self.effective_weight(service.config, address),
            admin_override: input.admin_override.map(describe_override),
            explanation: match service.config.anycast {
                true => self.explain_majority(server),
                false => self.explain_state(server, &results),
            },
            reason: checks().find_map(CheckState::last_error).map(str::to_owned),
            response_ms: response_time.map(|time| time.as_secs_f64() * 1000.0),
            connections: None,
            traffic: None,
            observations: observations.collect(),
        }
    }

    fn server_state(&self, service: ServiceEntry<'_>, server: ServerEntry<'_>) -> ServerState {
        let assumed = || {
            self.policies[service.index]
                .is_down(server.index)
                .then_some(TargetState::Down)
        };
        self.combined_state(server, service.config.anycast)
            .or_else(assumed)
            .into()
    }

    /// Whether any director reports the target as down.
    fn is_reported_down(&self, target: TargetIndex) -> bool {
        let (down, _) = self.cluster_tally(target).counts();
        down > 0
    }

    fn effective_weight(&self, service: &ServiceConfig, address: SocketAddr) -> Option<u32> {
        let desired = self
            .desired
            .as_ref()?
            .get(&service.group())?
            .get(service.listen.first()?)?;
        Some(desired.servers.get(&address.into())?.weight)
    }

    fn results_by_director<'a>(
        &'a self,
        server: ServerEntry<'_>,
    ) -> BTreeMap<NodeId, DirectorResults<'a>> {
        let mut directors = BTreeMap::<NodeId, DirectorResults<'a>>::new();
        let mut add = |node, state, weight, reason| {
            let results = directors.entry(node).or_default();
            results.states.push(state);
            results.weights.push(weight);
            results.reason = results.reason.or(reason);
        };

        for &target in server.targets {
            let id = self.catalog.targets()[target].id;
            for (node, Observation { state, weight }) in self.peers.observations(id) {
                let reason = if state == TargetState::Down {
                    self.peers.failure_reason(node, id)
                } else {
                    None
                };
                add(node, Some(state), weight, reason);
            }

            if let Some(check) = self.local_check(target) {
                let reason = check.down_reason().or(check.last_error());
                add(self.node, check.state(), check.weight(), reason);
            }
        }

        directors
    }

    /// Each check has its own majority. This describes the check that is closest to taking the
    /// server down.
    fn explain_majority(&self, server: ServerEntry<'_>) -> String {
        if self.combined_state(server, true).is_none() {
            return self.explain_state(server, &BTreeMap::new());
        }

        let checks = server.targets.iter().map(|target| {
            let verdict = self.verdict(*target, true);
            let (down, total) = self.cluster_tally(*target).counts();
            MajorityResult {
                is_down: verdict.state == Some(TargetState::Down),
                fails_only_here: verdict.fails_only_here,
                down,
                total,
            }
        });
        let MajorityResult {
            is_down,
            fails_only_here,
            down,
            total,
        } = checks.max().unwrap_or_default();

        let up = total - down;
        match (is_down, fails_only_here) {
            (true, _) => format!("down on {down} of {total} directors; the majority decides"),
            (false, true) => {
                format!("down here, but up on {up} of {total} directors: check the network path")
            }
            (false, false) => format!("up on {up} of {total} directors; the majority decides"),
        }
    }

    fn explain_state(
        &self,
        server: ServerEntry<'_>,
        results: &BTreeMap<NodeId, DirectorResults<'_>>,
    ) -> String {
        if server.targets.is_empty() {
            return "no checks configured".to_owned();
        }

        let peers = results
            .iter()
            .filter(|(node, _)| **node != self.node)
            .map(|(_, results)| results.state());
        let total = peers.clone().count();
        let down = peers.filter(|state| *state == ServerState::Down).count();
        let up = total - down;
        let required = self.catalog.settings().min_agreement.min(total);

        let local = results
            .get(&self.node)
            .map_or(ServerState::Unknown, DirectorResults::state);
        let fails_only_here = |target: &TargetIndex| self.verdict(*target, false).fails_only_here;
        match local {
            ServerState::Down if server.targets.iter().any(fails_only_here) => {
                format!(
                    "down here, but up on {up} of {total} other directors: check the network path"
                )
            }
            ServerState::Up if down > 0 => {
                format!("up here, but down on {down} of {total} other directors")
            }
            ServerState::Up | ServerState::Down => "checked by this director".to_owned(),
            ServerState::Unknown if total == 0 => {
                let assumed = if server.config.alpha { "down" } else { "up" };
                format!("no result yet: assumed {assumed}")
            }
            ServerState::Unknown => {
                format!(
                    "no local result; down on {down} of {total} other directors \
                     ({required} required)"
                )
            }
        }
    }
}

#[cfg(test)]
mod tests;
