//! The state machine that schedules checks, shares their results and derives the desired IPVS services.

use super::check_state::CheckState;
use super::peers::{Facts, FailureReasons, HEARTBEAT_INTERVAL, HEARTBEAT_KEY, Peers};
use super::policy::{Evaluation, ServerInput, ServicePolicy};
use super::status::{
    NodeNames, ObservationStatus, ServerQuery, ServerState, ServerStatus, ServicePage, ServiceStatus, describe_override,
};
use super::target::{CheckReport, CheckResult, Target};
use super::verdict::{Tally, Verdict, combine_states, combine_weights};
use crate::config::{HealthConfig, Probe, RealServerConfig, ServiceConfig};
use crate::model::InstanceName;
use crate::model::ipvs::{DesiredServices, Table, TableStats};
use crate::notify::ServiceChange;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_gossip::assignment::observers;
use hamesh_gossip::observation::{self, Observation, ObservedWeight, TargetId, TargetState};
use hamesh_raft::command::{NodeId, RealServerOverride};
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// The minimum time between evaluations caused by check results, so that simultaneous failures are batched.
const EVALUATION_INTERVAL: Duration = Duration::from_millis(100);
/// The number of start times over which first probes are spread within their warm-up period.
const WARMUP_SLOTS: u32 = 64;
/// A new holder starts this many probes per [`HOLDER_BATCH_INTERVAL`]. Each running probe needs a file descriptor.
const HOLDER_BATCH_SIZE: u32 = 250;
const HOLDER_BATCH_INTERVAL: Duration = Duration::from_millis(50);
/// The time that another director's result normally needs to arrive.
const GOSSIP_ALLOWANCE: Duration = Duration::from_millis(500);

/// The administrator's overrides, by service name and real server.
type Overrides = BTreeMap<(String, SocketAddr), RealServerOverride>;

/// An input to the [`HealthMonitor`].
#[derive(Clone, Debug)]
pub enum Event {
    /// The gossip facts of all live nodes.
    Gossip(BTreeMap<NodeId, Arc<Facts>>),
    /// A new configuration. Servers and checks that remain keep their state.
    Configure(HealthConfig, BTreeMap<String, ServiceConfig>),
    /// The VRRP instances whose VIPs this node holds.
    HeldInstances(BTreeSet<InstanceName>),
    /// The anycast instances that this node takes part in, each with the directors that announce it.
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
    RunCheck(TargetId, Arc<Target>),
    /// Set a gossip key, or delete it if the value is `None`.
    Publish(String, Option<String>),
    /// Pass the desired services to the IPVS reconciler.
    SetServices(Arc<DesiredServices>),
    /// Report that a real server or a service's quorum went up or down.
    Notify(ServiceChange),
    /// The state in effect on this director has changed.
    Changed(HealthChange),
    /// Whether at least a quarter of an instance's targets fail only on this director. Sent on each change.
    PathDegraded(InstanceName, bool),
    /// The desired services of an anycast instance now equal those of the other directors. Sent once per configuration.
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
#[derive(Debug, Default)]
pub struct HealthMonitor {
    /// All other times are relative to this instant.
    started: LeaseInstant,
    node: NodeId,
    config: HealthConfig,
    services: BTreeMap<String, ServiceEntry>,
    targets: BTreeMap<TargetId, TargetEntry>,
    /// Upcoming probes. An entry is stale if it differs from the target's [`CheckState::next_probe`].
    schedule: BTreeSet<(Duration, TargetId)>,
    peers: Peers,
    bfd_sessions: BTreeMap<String, CheckResult>,
    held: BTreeSet<InstanceName>,
    anycast: BTreeMap<InstanceName, BTreeSet<NodeId>>,
    /// The anycast instances for which [`Action::ServicesReady`] was sent.
    ready: BTreeSet<InstanceName>,
    overrides: Overrides,
    /// The next slow-start step, drain timeout or confirmation of a degraded path.
    policy_deadline: Option<Duration>,
    needs_evaluation: bool,
    /// The earliest time of the next evaluation that is not urgent.
    next_evaluation: Duration,
    /// The time of the latest event, if it caused an evaluation.
    evaluation_started: Option<Duration>,
    assignment: Option<Assignment>,
    heartbeat: u64,
    next_heartbeat: Duration,
    published: Facts,
    desired: Option<Arc<DesiredServices>>,
    /// The instances whose targets fail only here, and from when that counts as a degraded path.
    suspected_paths: BTreeMap<InstanceName, Duration>,
    degraded: BTreeSet<InstanceName>,
}

#[derive(Debug)]
struct ServiceEntry {
    service: ServiceConfig,
    policy: ServicePolicy,
    /// The targets of each server, in the order of `service.servers`.
    targets: Vec<Vec<TargetId>>,
}

#[derive(Debug)]
struct TargetEntry {
    target: Arc<Target>,
    instances: BTreeSet<InstanceName>,
    /// Whether all services that use the target have `ha_suspend` or are anycast services.
    holder_only: bool,
    /// Whether a standalone service uses the target. Every director forwards to it, and so tests its own path.
    standalone: bool,
    /// Present while this director probes the target.
    check: Option<CheckState>,
}

/// The inputs that determine which targets this director probes.
#[derive(Debug, PartialEq)]
struct Assignment {
    directors: BTreeSet<NodeId>,
    /// All targets of these instances are probed here.
    instances: BTreeSet<InstanceName>,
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

impl HealthMonitor {
    /// Creates the monitor of `node`. Checks start with the first event.
    pub fn new(
        now: LeaseInstant,
        node: NodeId,
        config: HealthConfig,
        services: &BTreeMap<String, ServiceConfig>,
    ) -> Self {
        let mut monitor = Self { started: now, node, needs_evaluation: true, ..Self::default() };
        monitor.configure(config, services.clone());
        monitor
    }

    /// Takes the initial server states from the IPVS table of the previous run.
    pub fn resume(&mut self, table: &Table) {
        for ServiceEntry { service, policy, .. } in self.services.values_mut() {
            if let Some(programmed) = service.listen.iter().find_map(|key| table.get(key)) {
                policy.resume(service, programmed);
            }
        }
    }

    /// Processes an event. The returned actions must be performed in order.
    pub fn handle(&mut self, now: LeaseInstant, event: Event) -> Vec<Action> {
        let now = now.since(self.started);
        let mut actions = Vec::new();
        let urgent = matches!(event, Event::Configure(..) | Event::HeldInstances(_) | Event::Overrides(_));
        self.needs_evaluation |= match event {
            Event::Gossip(mut nodes) => {
                nodes.remove(&self.node);
                self.peers.update(now, nodes)
            }
            Event::Configure(config, services) => {
                // A monitor without services has had no ticks.
                self.peers.expire(now);
                actions.extend(self.configure(config, services).into_iter().map(Action::Notify));
                true
            }
            Event::HeldInstances(held) => mem::replace(&mut self.held, held) != self.held,
            Event::AnycastInstances(anycast) => mem::replace(&mut self.anycast, anycast) != self.anycast,
            Event::Overrides(overrides) => mem::replace(&mut self.overrides, overrides) != self.overrides,
            Event::CheckCompleted(id, report) => self.record_result(now, id, report),
            Event::BfdSessions(sessions) => self.update_bfd(now, sessions),
            Event::Tick => self.peers.expire(now) || self.policy_deadline.is_some_and(|deadline| now >= deadline),
            Event::Stop => {
                let omega = self.services.iter().filter(|(_, entry)| entry.service.omega);
                let changes = omega.flat_map(|(name, entry)| entry.policy.service_removed(name, &entry.service));
                return changes.map(Action::Notify).collect();
            }
        };
        let may_evaluate = urgent || self.desired.is_none() || now >= self.next_evaluation;
        let evaluate = self.needs_evaluation && may_evaluate;
        self.evaluation_started = evaluate.then_some(now);
        if evaluate {
            (self.needs_evaluation, self.next_evaluation) = (false, now + EVALUATION_INTERVAL);
            self.assign_targets(now);
            self.evaluate_services(now, &mut actions);
            self.update_degraded_paths(now, &mut actions);
            self.update_readiness(&mut actions);
        }
        if evaluate || now >= self.next_heartbeat {
            self.publish(now, &mut actions);
        }
        self.start_due_checks(now, &mut actions);
        actions
    }

    /// Reports that [`Self::handle`] has returned and its actions are done.
    ///
    /// An evaluation is followed by a pause of at least its own duration. With tens of thousands of servers it can take
    /// longer than the usual interval, and without the pause every single result would cause another one.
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
            (!self.services.is_empty()).then_some(self.next_heartbeat),
            self.policy_deadline.map(|deadline| deadline.max(self.next_evaluation)),
            self.needs_evaluation.then_some(self.next_evaluation),
        ];
        Some(self.started + deadlines.into_iter().flatten().min()?)
    }

    /// Replaces the services, and returns the notifications for removed services and servers.
    ///
    /// A server whose check was modified keeps its state until the new check has a result.
    fn configure(&mut self, config: HealthConfig, services: BTreeMap<String, ServiceConfig>) -> Vec<ServiceChange> {
        let mut changes = Vec::new();
        let (mut old_targets, mut old_services) = (mem::take(&mut self.targets), mem::take(&mut self.services));
        let mut source_indices = BTreeMap::<TargetId, BTreeMap<_, usize>>::new();
        for (name, service) in services {
            let mut register = |target: Target| {
                let indices = source_indices.entry(target.id(0)).or_default();
                let (options, next_index) = (&target.check.connect, indices.len());
                let id = target.id(*indices.entry((options.source, options.source_port)).or_insert(next_index));
                let entry = self.targets.entry(id).or_insert_with(|| {
                    let check = old_targets.remove(&id).and_then(|old| old.check);
                    let (target, instances) = (Arc::new(target), BTreeSet::new());
                    TargetEntry { target, instances, holder_only: true, standalone: false, check }
                });
                entry.instances.extend(service.vip.clone());
                entry.standalone |= service.vip.is_none();
                entry.holder_only &= service.ha_suspend || service.anycast;
                id
            };
            let register_all = |server: &RealServerConfig| {
                server.checks.iter().map(|check| register(Target::new(server.address, check))).collect()
            };
            let targets = service.servers.iter().map(register_all).collect();
            let mut policy = old_services.remove(&name).map_or_else(ServicePolicy::default, |old| {
                changes.extend(old.policy.servers_removed(&name, &old.service, &service.servers));
                old.policy
            });
            policy.retain_servers(&service);
            self.services.insert(name, ServiceEntry { service, policy, targets });
        }
        (self.config, self.assignment) = (config, None);
        // A reload can replace an instance, which then waits for its services again.
        self.ready.clear();
        changes.extend(old_services.iter().flat_map(|(name, old)| old.policy.service_removed(name, &old.service)));
        changes
    }

    /// Starts the checks that this director has become responsible for, and stops the others.
    fn assign_targets(&mut self, now: Duration) {
        // A director that gave up a VIP because of a degraded path keeps probing its targets. Otherwise the path would
        // appear to have recovered, and the director would take the VIP back.
        let instances = self.held.iter().chain(&self.degraded).chain(self.anycast.keys()).cloned().collect();
        let assignment = Assignment { directors: self.peers.nodes().chain([self.node]).collect(), instances };
        if self.assignment.as_ref() == Some(&assignment) {
            return;
        }
        let mut started_as_holder = 0;
        for (slot, (id, entry)) in (0..WARMUP_SLOTS).cycle().zip(&mut self.targets) {
            let held = !entry.instances.is_disjoint(&assignment.instances);
            let is_observer = || observers(*id, &assignment.directors, self.config.observers).contains(&self.node);
            let assigned = held
                || entry.standalone
                || (!entry.holder_only && (entry.target.runs_on_every_director() || is_observer()));
            if !assigned {
                entry.check = None;
            } else if entry.check.is_none() {
                let delay = match held {
                    true => HOLDER_BATCH_INTERVAL * (started_as_holder / HOLDER_BATCH_SIZE),
                    false => entry.target.check.warmup * slot / WARMUP_SLOTS,
                };
                started_as_holder += u32::from(held);
                let first_probe = now + delay;
                entry.check = Some(CheckState::new(&entry.target.check, first_probe));
                self.schedule.insert((first_probe, *id));
            }
        }
        self.assignment = Some(assignment);
    }

    fn evaluate_services(&mut self, now: Duration, actions: &mut Vec<Action>) {
        let mut desired = DesiredServices::new();
        let mut services = mem::take(&mut self.services);
        self.policy_deadline = None;
        let reasons = OnceCell::new();
        for (name, ServiceEntry { service, policy, targets }) in &mut services {
            let servers = service.servers.iter().zip(&*targets);
            let inputs: Vec<_> =
                servers.clone().map(|(server, ids)| self.server_input(name, service, server, ids)).collect();
            let had_quorum = policy.has_quorum();
            let Evaluation { table, changes, changed_servers, deadline } = policy.evaluate(now, name, service, &inputs);
            actions.extend(changes.into_iter().map(Action::Notify));
            let change = |server, up, reason| {
                Action::Changed(HealthChange { service: name.clone(), vip: service.vip.clone(), server, up, reason })
            };
            for (server, ids) in servers.filter(|(server, _)| changed_servers.contains(&server.address)) {
                let results = self.results_by_director(ids, reasons.get_or_init(|| self.peers.failure_reasons()));
                let mut local_first = results.get(&self.node).into_iter().chain(results.values());
                let reason = local_first.find_map(|results| results.reason).map(str::to_owned);
                let is_down = policy.is_down(server);
                actions.push(change(Some(server.address), !is_down, reason.filter(|_| is_down)));
            }
            actions.extend((policy.has_quorum() != had_quorum).then(|| change(None, !had_quorum, None)));
            self.policy_deadline = self.policy_deadline.into_iter().chain(deadline).min();
            desired.entry(service.group()).or_default().extend(table);
        }
        self.services = services;
        if self.desired.as_deref() != Some(&desired) {
            actions.push(Action::SetServices(self.desired.insert(Arc::new(desired)).clone()));
        }
    }

    /// When a server fails, its first observer also sees it fail only locally, until the others have run their checks.
    /// A path therefore counts as degraded only after one more check interval, unless no server is left.
    fn update_degraded_paths(&mut self, now: Duration, actions: &mut Vec<Action>) {
        let mut counts = BTreeMap::<&InstanceName, (usize, usize, Duration)>::new();
        for (id, entry) in &self.targets {
            for instance in &entry.instances {
                let (total, failing, interval) = counts.entry(instance).or_default();
                *total += 1;
                if self.verdict(*id, self.anycast.contains_key(instance)).fails_only_here {
                    (*failing, *interval) = (*failing + 1, entry.target.check.interval.max(*interval));
                }
            }
        }
        counts.retain(|_, (total, failing, _)| *failing * 4 >= *total);
        let suspected = counts.into_iter().map(|(instance, (total, failing, interval))| {
            let due = self.suspected_paths.get(instance).copied().unwrap_or(now + interval + GOSSIP_ALLOWANCE);
            (instance.clone(), if failing == total { due.min(now) } else { due })
        });
        self.suspected_paths = suspected.collect();
        let next_due = self.suspected_paths.values().copied().filter(|due| *due > now);
        self.policy_deadline = next_due.chain(self.policy_deadline).min();
        let confirmed = self.suspected_paths.iter().filter(|(_, due)| **due <= now);
        let degraded: BTreeSet<InstanceName> = confirmed.map(|(instance, _)| instance.clone()).collect();
        for instance in degraded.symmetric_difference(&self.degraded) {
            // The target assignment depends on the degraded instances.
            self.needs_evaluation = true;
            actions.push(Action::PathDegraded(instance.clone(), degraded.contains(instance)));
        }
        self.degraded = degraded;
    }

    /// A director may announce an anycast VIP once it has the results of the directors that already do, and its own.
    /// Without its own results, it could attract traffic that it cannot forward.
    fn update_readiness(&mut self, actions: &mut Vec<Action>) {
        let has_result = |check: &CheckState| check.state().is_some() || check.was_always_skipped();
        for (instance, announcers) in &self.anycast {
            let has_peer_results = announcers.iter().all(|node| *node == self.node || self.peers.contains(*node));
            let mut targets = self.targets.values().filter(|entry| entry.instances.contains(instance));
            if !self.ready.contains(instance)
                && targets.all(|entry| has_peer_results && entry.check.as_ref().is_some_and(has_result))
            {
                self.ready.insert(instance.clone());
                actions.push(Action::ServicesReady(instance.clone()));
            }
        }
    }

    /// Gossips the keys that changed since the last call.
    fn publish(&mut self, now: Duration, actions: &mut Vec<Action>) {
        if now >= self.next_heartbeat {
            self.heartbeat += 1;
            self.next_heartbeat = now + HEARTBEAT_INTERVAL;
        }
        let shared = self.targets.iter().filter(|(_, entry)| !entry.target.is_local());
        let checks = shared.filter_map(|(id, entry)| Some((*id, entry.check.as_ref()?)));
        let observations = checks.clone().filter_map(|(id, check)| Some((id, check.observation()?)));
        let mut facts = observation::encode(&observations.collect());
        facts.extend(observation::encode_reasons(checks.filter_map(|(id, check)| Some((id, check.down_reason()?)))));
        // A node without a heartbeat is not chosen as an observer.
        if !self.services.is_empty() {
            facts.insert(HEARTBEAT_KEY.to_owned(), self.heartbeat.to_string());
        }
        for key in self.published.keys().filter(|key| !facts.contains_key(*key)) {
            actions.push(Action::Publish(key.clone(), None));
        }
        for (key, value) in facts.iter().filter(|(key, value)| self.published.get(*key) != Some(*value)) {
            actions.push(Action::Publish(key.clone(), Some(value.clone())));
        }
        self.published = facts;
    }

    /// Records a result and schedules the next probe. Returns whether the services need to be evaluated.
    fn record_result(&mut self, now: Duration, id: TargetId, report: CheckReport) -> bool {
        let Some(check) = self.targets.get_mut(&id).and_then(|entry| entry.check.as_mut()) else { return false };
        let changed = check.record(now, report);
        self.schedule.extend(check.next_probe().map(|due| (due, id)));
        changed
    }

    /// Applies changed BFD results immediately. Returns whether the services need to be evaluated.
    fn update_bfd(&mut self, now: Duration, sessions: BTreeMap<String, CheckResult>) -> bool {
        let mut changed = false;
        for (id, entry) in &mut self.targets {
            if let (Probe::Bfd(name), Some(check)) = (&entry.target.check.probe, &mut entry.check)
                && let Some(result) = sessions.get(name)
                && self.bfd_sessions.get(name) != Some(result)
            {
                check.start_probe(now);
                changed |= check.record(now, CheckReport { result: result.clone(), elapsed: Duration::ZERO });
                self.schedule.extend(check.next_probe().map(|due| (due, *id)));
            }
        }
        self.bfd_sessions = sessions;
        changed
    }

    fn start_due_checks(&mut self, now: Duration, actions: &mut Vec<Action>) {
        while let Some(&(due, id)) = self.schedule.first().filter(|(due, _)| *due <= now) {
            self.schedule.pop_first();
            let Some(entry) = self.targets.get_mut(&id) else { continue };
            let Some(check) = entry.check.as_mut().filter(|check| check.next_probe() == Some(due)) else { continue };
            check.start_probe(now);
            if let Probe::Bfd(name) = &entry.target.check.probe {
                let starting = || CheckResult::Skipped("the BFD session is starting".to_owned());
                let result = self.bfd_sessions.get(name).cloned().unwrap_or_else(starting);
                self.needs_evaluation |= self.record_result(now, id, CheckReport { result, elapsed: Duration::ZERO });
            } else {
                actions.push(Action::RunCheck(id, entry.target.clone()));
            }
        }
    }

    /// Combines the results for all targets of a server.
    fn server_input(
        &self,
        name: &str,
        service: &ServiceConfig,
        server: &RealServerConfig,
        ids: &[TargetId],
    ) -> ServerInput {
        let weights: Vec<_> = ids.iter().map(|id| self.target_weight(*id, server.weight, service.anycast)).collect();
        ServerInput {
            state: self.combined_state(ids, service.anycast),
            weight: combine_weights(server.weight, &weights),
            admin_override: self.overrides.get(&(name.to_owned(), server.address)).copied(),
        }
    }

    fn combined_state(&self, ids: &[TargetId], anycast: bool) -> Option<TargetState> {
        // A script that no director can run must not keep the server's state unknown.
        combine_states(ids.iter().filter_map(|id| match self.verdict(*id, anycast).state {
            None if self.is_unrunnable_script(*id) => None,
            state => Some(state),
        }))
    }

    fn is_unrunnable_script(&self, id: TargetId) -> bool {
        self.local_check(id).is_some_and(CheckState::was_always_skipped)
            && self.targets.get(&id).is_some_and(|entry| matches!(entry.target.check.probe, Probe::Script { .. }))
    }

    fn local_check(&self, id: TargetId) -> Option<&CheckState> {
        self.targets.get(&id)?.check.as_ref()
    }

    /// The observations of all directors, including this one.
    fn cluster_tally(&self, id: TargetId) -> Tally {
        let mut tally = self.peers.tally(id).clone();
        if let Some(observation) = self.local_check(id).and_then(CheckState::observation) {
            tally.add(self.node, observation);
        }
        tally
    }

    fn verdict(&self, id: TargetId, anycast: bool) -> Verdict {
        let local = self.local_check(id).and_then(CheckState::state);
        match anycast {
            true => self.cluster_tally(id).majority_verdict(local),
            false => self.peers.tally(id).verdict(local, self.config.min_agreement),
        }
    }

    fn target_weight(&self, id: TargetId, configured: u32, anycast: bool) -> ObservedWeight {
        if anycast {
            return self.cluster_tally(id).majority_weight(configured);
        }
        let local = self.local_check(id).filter(|check| check.state().is_some()).map(CheckState::weight);
        local.unwrap_or_else(|| self.peers.tally(id).agreed_weight(configured, self.config.min_agreement))
    }

    /// Returns the state of all services, with their counters taken from `stats`.
    ///
    /// Without `servers`, the real servers are only counted, which is much cheaper.
    pub fn status(&self, names: &NodeNames, stats: &TableStats, servers: bool) -> Vec<ServiceStatus> {
        let reasons = if servers { self.peers.failure_reasons() } else { FailureReasons::default() };
        let service_status = |(name, entry): (&String, &ServiceEntry)| {
            let listed = if servers { 0..entry.targets.len() } else { 0..0 };
            let servers = listed.map(|index| self.server_status(name, entry, index, names, &reasons));
            self.service_status(name, entry, servers.collect(), stats)
        };
        self.services.iter().map(service_status).collect()
    }

    /// Returns the service `name` with the real servers that `query` selects, or `None` if there is no such service.
    pub fn service_page(
        &self,
        name: &str,
        query: &ServerQuery,
        names: &NodeNames,
        stats: &TableStats,
    ) -> Option<ServicePage> {
        let entry = self.services.get(name)?;
        let mut matches = Vec::new();
        for (index, (server, ids)) in entry.service.servers.iter().zip(&entry.targets).enumerate() {
            let state = self.server_state(entry, index);
            if query.matches(server.address, state) {
                let is_reported_down = ids.iter().any(|id| self.is_reported_down(*id));
                matches.push((state != ServerState::Down, !is_reported_down, index));
            }
        }
        matches.sort_unstable();
        let reasons = self.peers.failure_reasons();
        let page = matches.iter().skip(query.offset).take(query.limit);
        let servers = page.map(|(.., index)| self.server_status(name, entry, *index, names, &reasons)).collect();
        Some(ServicePage { service: self.service_status(name, entry, servers, stats), matched: matches.len() })
    }

    fn service_status(
        &self,
        name: &str,
        entry: &ServiceEntry,
        servers: Vec<ServerStatus>,
        stats: &TableStats,
    ) -> ServiceStatus {
        let ServiceEntry { service, policy, targets } = entry;
        let counts = (0..targets.len()).map(|index| self.server_state(entry, index)).collect();
        let sorry_weight = service.sorry_server.and_then(|(address, _)| self.effective_weight(service, address));
        ServiceStatus::new(name, service, policy.has_quorum(), sorry_weight, counts, servers, stats)
    }

    fn server_status(
        &self,
        service: &str,
        entry: &ServiceEntry,
        index: usize,
        names: &NodeNames,
        reasons: &FailureReasons<'_>,
    ) -> ServerStatus {
        let (server, ids) = (&entry.service.servers[index], &entry.targets[index]);
        let input = self.server_input(service, &entry.service, server, ids);
        let results = self.results_by_director(ids, reasons);
        let checks = || ids.iter().filter_map(|id| self.local_check(*id));
        let response_time = checks().filter_map(CheckState::response_time).max();
        let observations = results.iter().map(|(node, results)| ObservationStatus {
            director: names.get(node).cloned().unwrap_or_else(|| node.to_string()),
            state: results.state(),
            weight: (results.state() == ServerState::Up).then(|| combine_weights(server.weight, &results.weights)),
            reason: results.reason.map(str::to_owned),
        });
        ServerStatus {
            address: server.address,
            weight: input.weight,
            state: self.server_state(entry, index),
            effective_weight: self.effective_weight(&entry.service, server.address),
            admin_override: input.admin_override.map(describe_override),
            explanation: match entry.service.anycast {
                true => self.explain_majority(server, ids),
                false => self.explain_state(server, ids, &results),
            },
            reason: checks().find_map(CheckState::last_error).map(str::to_owned),
            response_ms: response_time.map(|time| time.as_secs_f64() * 1000.0),
            connections: None,
            traffic: None,
            observations: observations.collect(),
        }
    }

    fn server_state(&self, entry: &ServiceEntry, index: usize) -> ServerState {
        let assumed = || entry.policy.is_down(&entry.service.servers[index]).then_some(TargetState::Down);
        self.combined_state(&entry.targets[index], entry.service.anycast).or_else(assumed).into()
    }

    /// Whether any director reports the target as down.
    fn is_reported_down(&self, id: TargetId) -> bool {
        self.local_check(id).and_then(CheckState::state) == Some(TargetState::Down)
            || self.peers.observations(id).any(|(_, observation)| observation.state == TargetState::Down)
    }

    fn effective_weight(&self, service: &ServiceConfig, address: SocketAddr) -> Option<u32> {
        let desired = self.desired.as_ref()?.get(&service.group())?.get(service.listen.first()?)?;
        Some(desired.servers.get(&address.into())?.weight)
    }

    fn results_by_director<'a>(
        &'a self,
        ids: &[TargetId],
        reasons: &FailureReasons<'a>,
    ) -> BTreeMap<NodeId, DirectorResults<'a>> {
        let mut directors = BTreeMap::<NodeId, DirectorResults<'a>>::new();
        let mut add = |node, state, weight, reason| {
            let results = directors.entry(node).or_default();
            results.states.push(state);
            results.weights.push(weight);
            results.reason = results.reason.or(reason);
        };
        for id in ids {
            for (node, Observation { state, weight }) in self.peers.observations(*id) {
                add(node, Some(state), weight, reasons.get(&node).and_then(|reasons| reasons.get(id).copied()));
            }
            if let Some(check) = self.local_check(*id) {
                add(self.node, check.state(), check.weight(), check.down_reason().or(check.last_error()));
            }
        }
        directors
    }

    /// Each check has its own majority. This describes the check that is closest to taking the server down.
    fn explain_majority(&self, server: &RealServerConfig, ids: &[TargetId]) -> String {
        if self.combined_state(ids, true).is_none() {
            return self.explain_state(server, ids, &BTreeMap::new());
        }
        let checks = ids.iter().map(|id| {
            let Verdict { state, fails_only_here } = self.verdict(*id, true);
            (state == Some(TargetState::Down), fails_only_here, self.cluster_tally(*id).counts())
        });
        let (is_down, fails_only_here, (down, total)) = checks.max().unwrap_or_default();
        let up = total - down;
        match (is_down, fails_only_here) {
            (true, _) => format!("down on {down} of {total} directors; the majority decides"),
            (false, true) => format!("down here, but up on {up} of {total} directors: check the network path"),
            (false, false) => format!("up on {up} of {total} directors; the majority decides"),
        }
    }

    fn explain_state(
        &self,
        server: &RealServerConfig,
        ids: &[TargetId],
        results: &BTreeMap<NodeId, DirectorResults<'_>>,
    ) -> String {
        let peers = results.iter().filter(|(node, _)| **node != self.node).map(|(_, results)| results.state());
        let (total, down) = (peers.clone().count(), peers.filter(|state| *state == ServerState::Down).count());
        let (up, required) = (total - down, self.config.min_agreement.min(total));
        match results.get(&self.node).map_or(ServerState::Unknown, DirectorResults::state) {
            _ if server.checks.is_empty() => "no checks configured".to_owned(),
            ServerState::Down if ids.iter().any(|id| self.verdict(*id, false).fails_only_here) => {
                format!("down here, but up on {up} of {total} other directors: check the network path")
            }
            ServerState::Up if down > 0 => format!("up here, but down on {down} of {total} other directors"),
            ServerState::Up | ServerState::Down => "checked by this director".to_owned(),
            ServerState::Unknown if total == 0 => {
                format!("no result yet: assumed {}", if server.alpha { "down" } else { "up" })
            }
            ServerState::Unknown => {
                format!("no local result; down on {down} of {total} other directors ({required} required)")
            }
        }
    }
}

#[cfg(test)]
mod tests;
