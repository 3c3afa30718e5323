//! The state machine that schedules checks, shares their results and derives the
//! desired IPVS services.
//!
//! Each [`Event`] updates the inputs, and marks the targets and services that it affects. An
//! *evaluation* then visits only those, so its cost does not depend on the number of other
//! services. It combines the local and the peers' results into a verdict for each target, and
//! passes the verdicts to each service's [`ServicePolicy`], which returns the IPVS entries.

mod absent_directors;
mod path_evidence;
mod reports;
mod retests;

use super::catalog::{Catalog, ServerEntry, ServiceEntry, ServiceIndex, TargetEntry, TargetIndex};
use super::check_state::CheckState;
use super::paths::{GroupPlacement, PathReport, Paths, ServiceFault};
use super::peers::{DIRECTOR_KEY, ObservationChange, Peers};
use super::policy::{Evaluation, ServerInput, ServicePolicy, find_needed_servers};
use super::target::{CheckReport, CheckResult, Target};
use super::untested::UntestedServers;
use super::verdict::{Tally, combine_states, combine_weights};
use crate::ServiceChange;
use hamesh_config::{CheckMethod, Config, ServiceConfig};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_gossip::Facts;
use hamesh_gossip::assignment::is_observer;
use hamesh_gossip::observation::{Encoder, ObservedWeight, TargetId, TargetState};
use hamesh_model::InstanceName;
use hamesh_model::ipvs::{DesiredServices, ServiceGroup, Table};
use hamesh_model::track::PathState;
use hamesh_state::command::{GroupName, NodeId, RealServerOverride};
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use std::{iter, mem};

/// The minimum time between evaluations caused by check results, so that simultaneous failures are
/// batched.
const EVALUATION_INTERVAL: Duration = Duration::from_millis(100);
/// The minimum time between two publications of results that are not urgent; see [`Encoder`].
const PUBLICATION_INTERVAL: Duration = Duration::from_secs(1);
/// The number of start times over which first attempts are spread within their warm-up period.
const WARMUP_SLOTS: u32 = 64;
/// A new holder starts this many attempts per [`HOLDER_BATCH_INTERVAL`]. Each running attempt needs
/// a file descriptor.
const HOLDER_BATCH_SIZE: u32 = 250;
const HOLDER_BATCH_INTERVAL: Duration = Duration::from_millis(50);
/// How long after the start an instance that serves without a quorum waits for the other directors.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);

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
    /// The holder and the candidates of each group that has services.
    Placements(BTreeMap<GroupName, GroupPlacement>),
    /// The groups in which a tracker costs each live director priority.
    LoweredGroups(BTreeMap<NodeId, BTreeSet<GroupName>>),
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
    /// Check the target, then send [`Event::CheckCompleted`].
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
    /// The state of this director's path to the servers of an instance has changed.
    PathChanged(InstanceName, PathState),
    /// The error of a check that cannot run on this director, or `None` once all run again.
    ChecksBlocked(Option<String>),
    /// The desired services of an anycast instance now equal those of the other directors. Sent
    /// once per configuration.
    ServicesReady(InstanceName),
    /// Whether each tracked service has its quorum, once its checks have results. Sent on each
    /// change.
    Quorums(BTreeMap<String, bool>),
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
    /// The error of a failed server from any director, or the number of a service's usable servers.
    pub reason: Option<String>,
}

/// The health state of all services on one director.
#[derive(Debug)]
pub struct HealthMonitor {
    /// All other times are relative to this instant.
    started: LeaseInstant,
    node: NodeId,
    /// The services and targets of the running configuration.
    catalog: Catalog,
    /// The state of each service, by [`ServiceIndex`].
    policies: Vec<ServicePolicy>,
    local: LocalChecks,
    remote: RemoteResults,
    instances: Instances,
    faults: BTreeMap<ServiceIndex, ServiceFault>,
    paths: Paths,
    /// The outputs of the path rule at the latest evaluation.
    path_report: PathReport,
    /// The administrator's overrides, by service name and then by real server.
    overrides: BTreeMap<String, BTreeMap<SocketAddr, RealServerOverride>>,
    untested: UntestedServers,
    /// The name of each director that is not connected, under each of its addresses.
    absent_directors: BTreeMap<IpAddr, String>,
    evaluation: EvaluationState,
    publication: Publication,
    /// The services last passed to IPVS. `None` until the configuration has been evaluated.
    desired: Option<DesiredServices>,
}

/// The checks that this director runs itself.
#[derive(Debug, Default)]
struct LocalChecks {
    /// The state of each target, by [`TargetIndex`]. `None` unless this director checks it.
    states: Vec<Option<CheckState>>,
    /// Upcoming attempts. An entry is stale if it differs from [`CheckState::next_attempt`].
    schedule: BTreeSet<ScheduledAttempt>,
    /// The targets whose servers keep their state from before a restart or a reload, whatever the
    /// peers report. A target leaves the set when it is [settled](Self::is_settled).
    inherited: BTreeSet<TargetIndex>,
    /// The targets whose attempts cannot run.
    blocked: BTreeSet<TargetIndex>,
    /// The value of the latest [`Action::ChecksBlocked`].
    blocked_reason: Option<String>,
    /// The latest result of each BFD session, by session name.
    bfd_sessions: BTreeMap<String, CheckResult>,
    /// Whether the checks that start next take their target down after a failed first attempt.
    ///
    /// keepalived skips the retries when it starts, so that a dead server soon leaves the pool.
    skips_first_retries: bool,
}

impl LocalChecks {
    /// Whether `target` has a local state, or cannot get one because its attempts cannot run.
    fn is_settled(&self, target: TargetIndex) -> bool {
        match &self.states[target] {
            Some(check) => check.state().is_some() || check.was_always_skipped(),
            None => false,
        }
    }

    /// Adds `target` to [`Self::inherited`], unless it is settled.
    fn inherit(&mut self, target: TargetIndex) {
        if !self.is_settled(target) {
            self.inherited.insert(target);

            // The next assignment starts the check again, without its warm-up.
            self.states[target].take_if(|check| check.is_untried());
        }
    }

    /// Schedules the next attempt of `target`, unless one is running or the target is not checked.
    fn schedule_next(&mut self, target: TargetIndex) {
        if let Some(check) = &self.states[target]
            && let Some(due) = check.next_attempt()
        {
            self.schedule.insert(ScheduledAttempt { due, target });
        }
    }
}

/// An entry in the schedule of attempts, ordered by time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ScheduledAttempt {
    due: Duration,
    target: TargetIndex,
}

/// The results that the other directors have published.
#[derive(Debug)]
struct RemoteResults {
    peers: Peers,
    /// A summary of the observations in `peers` for each target, by [`TargetIndex`].
    tallies: Vec<Tally>,
}

/// The instances for which this director checks all targets.
#[derive(Debug, Default)]
struct Instances {
    /// The instances whose VIPs this node holds.
    held: BTreeSet<InstanceName>,
    /// The anycast instances that this node takes part in, and the directors that announce each.
    anycast: BTreeMap<InstanceName, BTreeSet<NodeId>>,
    /// The anycast instances for which [`Action::ServicesReady`] has yet to be sent.
    unready: BTreeSet<InstanceName>,
    /// The value of the latest [`Action::Quorums`].
    quorums: BTreeMap<String, bool>,
}

impl Instances {
    /// Whether `service` is held or standalone. This director then forwards its traffic, and
    /// selects its servers without a majority.
    fn is_locally_decided(&self, service: &ServiceConfig) -> bool {
        let is_held = |vip| self.held.contains(vip);
        !service.anycast && service.vip.as_ref().is_none_or(is_held)
    }
}

/// When the next evaluation runs, and what it has to visit.
#[derive(Debug, Default)]
struct EvaluationState {
    /// Whether an input has changed or a deadline has passed since the latest evaluation.
    is_needed: bool,
    changed: Changed,
    /// The next slow-start step or drain timeout of each service that has one.
    service_deadlines: BTreeMap<ServiceIndex, Duration>,
    /// The earliest of `service_deadlines`, [`Paths::deadline`] and [`PEER_TIMEOUT`].
    first_deadline: Option<Duration>,
    /// The earliest time of the next evaluation that is not urgent.
    not_before: Duration,
    /// When the latest event began, if it caused an evaluation.
    running_since: Option<Duration>,
}

/// The facts with which this director shares its results.
#[derive(Debug, Default)]
struct Publication {
    encoder: Encoder,
    /// The earliest time at which the changes that are not urgent are published.
    not_before: Duration,
    /// The value of [`DIRECTOR_KEY`] in gossip, or `None` if the key is absent.
    bucket_count: Option<usize>,
}

impl Publication {
    /// When the changes that are waiting are due.
    fn deadline(&self) -> Option<Duration> {
        self.encoder.has_changes().then_some(self.not_before)
    }

    /// Returns the changed results that are urgent or due.
    fn take_results(&mut self, now: Duration) -> Vec<(String, Option<String>)> {
        let mut facts = self.encoder.take_urgent_changes();
        if self.deadline().is_some_and(|deadline| now >= deadline) {
            self.not_before = now + PUBLICATION_INTERVAL;
            facts.extend(self.encoder.take_changes());
        }
        facts
    }
}

/// The inputs that have changed since the latest evaluation.
#[derive(Debug, Default)]
struct Changed {
    /// Whether the set of targets that this director checks must be computed again.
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

/// Whose results decide the state of a target.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Authority {
    /// This director's own result, or the agreement of its peers while it has none.
    Local,
    /// The majority of the directors that get an answer, unless this director gets none.
    Majority,
}

impl Authority {
    fn of(service: &ServiceConfig) -> Self {
        if service.anycast {
            Self::Majority
        } else {
            Self::Local
        }
    }
}

impl HealthMonitor {
    /// Creates the monitor of `node`. Checks start with the first event.
    pub fn new(now: LeaseInstant, node: NodeId, config: Arc<Config>) -> Self {
        let skips_first_retries = config.uses_keepalived_conf;
        let catalog = Catalog::new(config);
        let mut publication = Publication::default();
        publication.encoder.set_layout(catalog.layout());

        let mut monitor = Self {
            started: now,
            node,
            policies: vec![ServicePolicy::default(); catalog.service_count()],
            local: LocalChecks {
                states: vec![None; catalog.targets().len()],
                skips_first_retries,
                ..LocalChecks::default()
            },
            remote: RemoteResults {
                peers: Peers::default(),
                tallies: vec![Tally::default(); catalog.targets().len()],
            },
            instances: Instances::default(),
            faults: BTreeMap::new(),
            paths: Paths::new(node),
            path_report: PathReport::default(),
            overrides: BTreeMap::new(),
            untested: UntestedServers::default(),
            absent_directors: BTreeMap::new(),
            evaluation: EvaluationState {
                is_needed: true,
                changed: Changed::everything(&catalog),
                ..EvaluationState::default()
            },
            publication,
            desired: None,
            catalog,
        };
        monitor.add_quorumless_instances();
        monitor
    }

    /// Takes the initial server states from the IPVS table of the previous run, which has only the
    /// services that this director still forwards. Call this before the first event.
    pub fn resume(&mut self, table: &Table) {
        self.local.skips_first_retries &= table.is_empty();
        for (service, policy) in self.catalog.services().zip(&mut self.policies) {
            let Some(programmed) = service.config.listen.iter().find_map(|key| table.get(key))
            else {
                continue;
            };

            policy.resume(service.config, programmed);
            if !service.config.anycast {
                self.instances.held.extend(service.config.vip.clone());
            }
        }

        self.inherit_server_states();
    }

    /// Processes an event. The returned actions must be performed in order.
    pub fn handle(&mut self, now: LeaseInstant, event: Event) -> Vec<Action> {
        let now = now.since(self.started);
        let mut actions = Vec::new();
        let urgent = matches!(
            event,
            Event::Configure(..)
                | Event::HeldInstances(_)
                | Event::Placements(_)
                | Event::Overrides(_)
        );

        match event {
            Event::Gossip(nodes) => self.update_peers(now, nodes),
            Event::Configure(config) => {
                let removals = self.configure(config);
                actions.extend(removals.into_iter().map(Action::Notify));
            }
            Event::HeldInstances(held) => self.update_held(held),
            Event::AnycastInstances(anycast) => self.update_anycast(anycast),
            Event::Placements(placements) => self.update_placements(placements),
            Event::LoweredGroups(lowered) => {
                self.paths.set_lowered(lowered);
                self.evaluation.is_needed |= self.has_path_faults();
            }
            Event::Overrides(overrides) => self.update_overrides(overrides),
            Event::CheckCompleted(id, report) => {
                if let Some(target) = self.catalog.find_target(id) {
                    self.record_result(now, target, report);
                }
            }
            Event::BfdSessions(sessions) => self.update_bfd(now, sessions),
            Event::Tick => self.tick(now),
            Event::Stop => return self.shutdown_notifications(),
        }

        let may_evaluate = urgent || self.desired.is_none() || now >= self.evaluation.not_before;
        let evaluate = self.evaluation.is_needed && may_evaluate;
        self.evaluation.running_since = evaluate.then_some(now);
        if evaluate {
            self.evaluate(now, &mut actions);
        }

        self.publish(now, &mut actions);
        self.start_due_checks(now, &mut actions);
        actions
    }

    /// Reports that [`Self::handle`] has returned and its actions are done.
    ///
    /// An evaluation is followed by a pause of at least its own duration. If thousands of servers
    /// change, it can take longer than the usual interval. Without the pause, every single result
    /// would then cause another evaluation.
    pub fn finish_event(&mut self, now: LeaseInstant) {
        let Some(running_since) = self.evaluation.running_since.take() else {
            return;
        };

        let now = now.since(self.started);
        let pause = now.saturating_sub(running_since);
        self.evaluation.not_before = self.evaluation.not_before.max(now + pause);
    }

    /// When the next [`Event::Tick`] is due, if any.
    pub fn next_deadline(&self) -> Option<LeaseInstant> {
        let deadlines = [
            self.local.schedule.first().map(|attempt| attempt.due),
            self.publication.deadline(),
            self.evaluation
                .first_deadline
                .map(|deadline| deadline.max(self.evaluation.not_before)),
            self.evaluation
                .is_needed
                .then_some(self.evaluation.not_before),
        ];

        Some(self.started + deadlines.into_iter().flatten().min()?)
    }

    /// Whether this director checks the target `id`.
    pub fn is_checking(&self, id: TargetId) -> bool {
        let target = self.catalog.find_target(id);
        target.is_some_and(|target| self.local_check(target).is_some())
    }

    /// Publishes the results that are due, and whether this director has services.
    fn publish(&mut self, now: Duration, actions: &mut Vec<Action>) {
        for (key, fact) in self.publication.take_results(now) {
            actions.push(Action::Publish(key, fact));
        }

        // A node without this key is not chosen as an observer.
        let has_services = self.catalog.service_count() > 0;
        let bucket_count = has_services.then(|| self.catalog.layout().bucket_count());
        if bucket_count != self.publication.bucket_count {
            self.publication.bucket_count = bucket_count;
            let value = bucket_count.map(|count| count.to_string());
            actions.push(Action::Publish(DIRECTOR_KEY.to_owned(), value));
        }
    }
}

/// Applies the inputs, and marks the targets and services that they affect.
impl HealthMonitor {
    /// Replaces the services, and returns the notifications for removed services and servers.
    ///
    /// A server whose check was modified keeps its state until the new check has a result.
    fn configure(&mut self, config: Arc<Config>) -> Vec<ServiceChange> {
        let old = mem::replace(&mut self.catalog, Catalog::new(config));
        self.migrate_gossip();
        self.migrate_checks(&old);
        let notifications = self.migrate_policies(&old);
        self.inherit_server_states();

        self.add_quorumless_instances();

        // A reload can replace an instance, which then waits for its services again.
        self.instances.unready = self.instances.anycast.keys().cloned().collect();
        self.evaluation.service_deadlines.clear();
        self.faults.clear();
        self.paths
            .retain_groups(|group| !self.catalog.service_indices_in(group).is_empty());

        self.desired = None;
        self.evaluation.changed = Changed::everything(&self.catalog);
        self.evaluation.is_needed = true;
        notifications
    }

    /// Switches the published and the received results to the layout of the current catalog.
    fn migrate_gossip(&mut self) {
        let layout = self.catalog.layout();
        self.remote.peers.set_layout(layout);

        let encoder = &mut self.publication.encoder;
        encoder.set_layout(layout);
        encoder.set_readers(self.remote.peers.decoders());
    }

    /// Moves the state of the targets from their indices in `old` to those in the current catalog.
    fn migrate_checks(&mut self, old: &Catalog) {
        let targets = self.catalog.targets();
        let old_checks = mem::replace(&mut self.local.states, vec![None; targets.len()]);
        self.local.schedule.clear();
        self.local.blocked.clear();

        for (entry, check) in old.targets().iter().zip(old_checks) {
            let Some(index) = self.catalog.find_target(entry.id) else {
                continue;
            };

            self.local.states[index] = check;
            self.local.schedule_next(index);
        }

        self.remote.tallies = targets
            .iter()
            .map(|entry| self.remote.peers.observations(entry.id).collect())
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
            let Some(new) = self.catalog.find_successor(old, old_catalog) else {
                removed_services.extend(policy.service_removed(old.name, old.config));
                continue;
            };

            let changes = policy.servers_removed(old.name, old.config, &new.config.servers);
            removed_servers.extend(changes);
            // The servers of a starting director arrive in several steps, and are not added ones.
            if policy.has_results() {
                self.untested.record_added(old.config, new);
            }
            policy.reconfigure(old.config, new.config);
            self.policies[new.index] = policy;
        }

        self.untested.forget_removed_services(&self.catalog);
        [removed_servers, removed_services].concat()
    }

    /// Makes the servers of the held and the standalone services keep their present state until
    /// this director has its own results. A peer's results may only describe that peer's path.
    fn inherit_server_states(&mut self) {
        self.local.inherited.clear();
        for service in self.catalog.services() {
            if !self.instances.is_locally_decided(service.config) {
                continue;
            }

            let policy = &self.policies[service.index];
            let servers = service.servers().filter(|it| policy.has_state(it.index));
            for &target in servers.flat_map(|server| server.targets) {
                self.local.inherit(target);
            }
        }
    }

    /// Applies the results in the gossip facts of the live `nodes`.
    fn update_peers(&mut self, now: Duration, mut nodes: BTreeMap<NodeId, Arc<Facts>>) {
        nodes.remove(&self.node);

        let directors: Vec<NodeId> = self.remote.peers.nodes().collect();
        let changes = self.remote.peers.update(self.catalog.layout(), nodes);
        self.count_observations(now, changes);
        if !self.remote.peers.nodes().eq(directors) {
            self.mark_assignment();
        }

        let readers = self.remote.peers.decoders();
        self.publication.encoder.set_readers(readers);

        // A peer can complete its results or confirm a fault without a change of any verdict.
        self.evaluation.is_needed |= !self.instances.unready.is_empty() || self.has_path_faults();
    }

    /// Handles the timeouts of the services.
    fn tick(&mut self, now: Duration) {
        let first_deadline = self.evaluation.first_deadline;
        if first_deadline.is_some_and(|deadline| now >= deadline) {
            self.evaluation.is_needed = true;
        }
    }

    /// Returns the final "down" notifications of the services that have `omega`.
    fn shutdown_notifications(&self) -> Vec<Action> {
        self.catalog
            .services()
            .zip(&self.policies)
            .filter(|(service, _)| service.config.omega)
            .flat_map(|(service, policy)| policy.service_stopped(service.name, service.config))
            .map(Action::Notify)
            .collect()
    }

    /// Updates the tallies with the peers' changed observations, and marks their targets.
    fn count_observations(&mut self, now: Duration, changes: Vec<ObservationChange>) {
        for change in changes {
            let Some(target) = self.catalog.find_target(change.target) else {
                continue;
            };

            let was_undisputed = self.is_undisputed(target);
            if let Some(observation) = change.old {
                self.remote.tallies[target].remove(change.node, observation);
            }
            if let Some(observation) = change.new {
                self.remote.tallies[target].add(change.node, observation);
            }

            // A director trusts only its own result, so it verifies a peer's report without waiting
            // for the interval.
            let went_down = change.old.is_some_and(|old| old.state == TargetState::Up)
                && change.new.is_some_and(|new| new.state != TargetState::Up);
            if went_down && let Some(check) = &mut self.local.states[target] {
                check.suspect_failure(now);
                self.local.schedule_next(target);
            }

            // Earlier attempts do not show that the server has outlived the peer's failure.
            if change.new.is_some_and(|new| new.state != TargetState::Up)
                && let Some(check) = &mut self.local.states[target]
            {
                check.restart_stability(now);
            }

            // Most results at the start of a cluster only confirm those of other directors.
            if !was_undisputed || !self.is_undisputed(target) {
                self.mark_target(target);
            }
        }
    }

    /// Whether the peers report `target` as up with its configured weight, and the local result, if
    /// any, is the same. The number of reports then affects no verdict and no weight.
    fn is_undisputed(&self, target: TargetIndex) -> bool {
        let local = self
            .local_check(target)
            .and_then(CheckState::last_observation);
        self.remote.tallies[target].is_unanimously_up()
            && local.is_none_or(|observation| observation == TargetState::Up.into())
    }

    fn update_held(&mut self, held: BTreeSet<InstanceName>) {
        if held == self.instances.held {
            return;
        }
        self.instances.held = held;
        self.mark_assignment();

        // A standby follows the shared results.
        for target in mem::take(&mut self.local.inherited) {
            let mut services = self.catalog.services_of(target);
            if services.any(|service| self.instances.is_locally_decided(service.config)) {
                self.local.inherited.insert(target);
            } else {
                self.evaluation.changed.targets.insert(target);
            }
        }
    }

    fn update_anycast(&mut self, anycast: BTreeMap<InstanceName, BTreeSet<NodeId>>) {
        let old = mem::replace(&mut self.instances.anycast, anycast);
        self.evaluation.is_needed |= old != self.instances.anycast;
        if old.keys().eq(self.instances.anycast.keys()) {
            return;
        }

        self.instances
            .unready
            .retain(|instance| self.instances.anycast.contains_key(instance));
        let added = self
            .instances
            .anycast
            .keys()
            .filter(|instance| !old.contains_key(*instance));
        self.instances.unready.extend(added.cloned());
        self.evaluation.changed = Changed::everything(&self.catalog);
    }

    /// Adds the anycast instances that serve without a quorum. [`Event::AnycastInstances`] may
    /// never arrive for them.
    fn add_quorumless_instances(&mut self) {
        let mut anycast = self.instances.anycast.clone();
        for (name, instance) in &self.catalog.config().instances {
            if instance.serves_without_quorum && instance.priority.is_some() {
                anycast.entry(name.clone()).or_default();
            }
        }

        self.update_anycast(anycast);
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
            let [old, new] = [&old, &self.overrides].map(|all| all.get(service.name));
            self.untested.record_enabled(service.name, old, new);
            self.evaluation.changed.services.insert(service.index);
            self.evaluation.is_needed = true;
        }
    }

    /// Has the next evaluation visit `target` and the services that use it.
    fn mark_target(&mut self, target: TargetIndex) {
        self.evaluation.changed.targets.insert(target);
        self.evaluation.is_needed = true;
    }

    /// Has the next evaluation decide again which targets this director checks.
    fn mark_assignment(&mut self) {
        self.evaluation.changed.assignment = true;
        self.evaluation.is_needed = true;
    }
}

/// The evaluation of the marked targets and services.
impl HealthMonitor {
    /// Derives the actions that follow from the changed inputs.
    fn evaluate(&mut self, now: Duration, actions: &mut Vec<Action>) {
        self.evaluation.is_needed = false;
        self.evaluation.not_before = now + EVALUATION_INTERVAL;

        let Changed {
            assignment,
            mut targets,
            mut services,
        } = mem::take(&mut self.evaluation.changed);
        if assignment {
            let stopped = self.assign_targets(now);
            targets.extend(stopped);
        }
        self.start_retests(now);

        for target in targets {
            let affected = self.catalog.services_of(target);
            services.extend(affected.map(|service| service.index));
            self.update_blocked(target);
            self.encode_result(target);
        }

        for (service, due) in &self.evaluation.service_deadlines {
            if now >= *due {
                services.insert(*service);
            }
        }

        self.evaluate_services(now, &services, actions);
        self.update_paths(now, actions);
        self.update_readiness(now, actions);
        self.update_tracked_quorums(actions);
        self.report_blocked(actions);

        let deadlines = self.evaluation.service_deadlines.values().copied();
        let awaits_peers = now < PEER_TIMEOUT && !self.instances.unready.is_empty();
        self.evaluation.first_deadline = deadlines
            .chain(self.paths.deadline())
            .chain(awaits_peers.then_some(PEER_TIMEOUT))
            .min();
    }

    /// Starts the checks that this director has become responsible for. Stops the others, and
    /// returns their targets.
    fn assign_targets(&mut self, now: Duration) -> Vec<TargetIndex> {
        let instances = self
            .instances
            .held
            .iter()
            .chain(self.instances.anycast.keys());
        let mut is_required = vec![false; self.catalog.targets().len()];
        for target in instances.flat_map(|instance| self.catalog.targets_of(instance)) {
            is_required[*target] = true;
        }
        let inherited = self.local.inherited.iter().copied();
        for target in self.extra_targets().chain(inherited) {
            is_required[target] = true;
        }
        let peers: Vec<_> = self.remote.peers.nodes().collect();

        // Targets with adjacent IDs share a gossip fact. They also share a slot, so that each
        // publication of first results changes few facts.
        let slot_size = is_required.len().div_ceil(WARMUP_SLOTS as usize);
        let slots = (0..WARMUP_SLOTS).flat_map(|slot| iter::repeat_n(slot, slot_size));

        let mut stopped = Vec::new();
        let mut started_at_once = 0;
        for (slot, (index, entry)) in slots.zip(self.catalog.targets_by_id()) {
            let required = is_required[index];
            let assigned = required || entry.standalone || self.is_observer(entry, &peers);

            let is_running = self.local.states[index].is_some();
            if is_running && !assigned {
                self.local.states[index] = None;
                stopped.push(index);
            } else if assigned && !is_running {
                // Spread the first attempts: required ones in batches, others over the warm-up.
                let delay = if required {
                    HOLDER_BATCH_INTERVAL * (started_at_once / HOLDER_BATCH_SIZE)
                } else {
                    entry.target.check.warmup * slot / WARMUP_SLOTS
                };
                started_at_once += u32::from(required);

                let mut check = CheckState::new(entry.target.check.clone(), now + delay);
                check.set_skips_first_retries(self.local.skips_first_retries);
                self.local.states[index] = Some(check);
                self.local.schedule_next(index);
            }
        }

        self.local.skips_first_retries = false;
        stopped
    }

    /// Whether this director is among those that check a target without holding its VIP.
    fn is_observer(&self, entry: &TargetEntry, peers: &[NodeId]) -> bool {
        if entry.holder_only {
            return false;
        }
        if entry.target.runs_on_every_director() {
            return true;
        }

        let count = self.catalog.settings().observers;
        is_observer(entry.id, self.node, peers, count)
    }

    /// Makes `target` follow the peers' results while its attempts cannot run here.
    fn update_blocked(&mut self, target: TargetIndex) {
        let check = self.local.states[target].as_mut();
        let Some(check) = check.filter(|check| check.is_blocked()) else {
            self.local.blocked.remove(&target);
            return;
        };

        let min_agreement = self.catalog.settings().min_agreement;
        if let Some(result) = self.remote.tallies[target].agreed_result(min_agreement) {
            check.follow_peers(result);
        }

        self.local.blocked.insert(target);
    }

    /// Sends [`Action::ChecksBlocked`] if its value has changed.
    fn report_blocked(&mut self, actions: &mut Vec<Action>) {
        let vips = LazyCell::new(|| self.catalog.config().vips());
        let reason = self.local.blocked.iter().find_map(|index| {
            let Target { address, check } = &self.catalog.targets()[*index].target;

            // A BFD session takes time to start, and only the holder can send from a VIP.
            let is_expected = matches!(check.method, CheckMethod::Bfd(_))
                || check
                    .connect
                    .source
                    .is_some_and(|source| vips.contains(&source));
            if is_expected {
                return None;
            }
            Some(format!(
                "{address}: {}",
                self.local_check(*index)?.last_error()?
            ))
        });

        if reason != self.local.blocked_reason {
            self.local.blocked_reason.clone_from(&reason);
            actions.push(Action::ChecksBlocked(reason));
        }
    }

    /// Updates the gossip fact of `target`. Results that concern only this host are not shared.
    fn encode_result(&mut self, target: TargetIndex) {
        let entry = &self.catalog.targets()[target];
        let check = if entry.target.is_local() {
            None
        } else {
            self.local.states[target].as_ref()
        };

        let observation = check.and_then(CheckState::observation);
        let reason = check.and_then(CheckState::down_reason);
        self.publication.encoder.set(entry.id, observation, reason);
    }

    /// Evaluates `services`, and passes those whose IPVS entries have changed to the reconciler.
    fn evaluate_services(
        &mut self,
        now: Duration,
        services: &BTreeSet<ServiceIndex>,
        actions: &mut Vec<Action>,
    ) {
        let mut updates = DesiredServices::new();
        for &index in services {
            let table = self.evaluate_service(now, index, actions);
            let group = self.catalog.service(index).config.group();
            if !self.is_desired(&group, &table) {
                updates.entry(group).or_default().extend(table);
            }
        }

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

    /// Whether IPVS has already been given all services of `table` in this form.
    fn is_desired(&self, group: &ServiceGroup, table: &Table) -> bool {
        let Some(current) = self.desired.as_ref().and_then(|desired| desired.get(group)) else {
            return false;
        };

        table
            .iter()
            .all(|(key, service)| current.get(key) == Some(service))
    }

    /// Reports the changes of a service and its servers, and returns its IPVS services.
    fn evaluate_service(
        &mut self,
        now: Duration,
        index: ServiceIndex,
        actions: &mut Vec<Action>,
    ) -> Table {
        self.finish_retests(index);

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
            if !changed_servers.contains(&server.index) || server.config.departure.is_some() {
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
            let is_usable =
                |server: &usize| !policy.is_down(*server) && inputs[*server].is_eligible();
            let usable = (0..inputs.len()).filter(is_usable).count();
            let reason = format!("{usable} of {} real servers are usable", inputs.len());
            actions.push(change(None, !had_quorum, Some(reason)));
        }

        self.update_fault(index);
        match deadline {
            Some(deadline) => self.evaluation.service_deadlines.insert(index, deadline),
            None => self.evaluation.service_deadlines.remove(&index),
        };
        table
    }

    /// Sends [`Action::ServicesReady`] for each anycast instance that may now be announced.
    ///
    /// That requires the results of the directors that already announce it, and this director's
    /// own. Without the latter, it could attract traffic that it cannot forward.
    fn update_readiness(&mut self, now: Duration, actions: &mut Vec<Action>) {
        let is_ready = |instance: &&InstanceName| {
            let mut targets = self.catalog.targets_of(instance).iter();
            targets.all(|target| self.local.is_settled(*target))
                && !self.awaits_peers(now, instance)
        };
        let unready = self.instances.unready.iter();
        let ready: Vec<_> = unready.filter(is_ready).cloned().collect();

        for instance in ready {
            self.instances.unready.remove(&instance);
            actions.push(Action::ServicesReady(instance));

            // The peers need this director's results to reach the same majority.
            self.publication.not_before = now;
        }
    }

    /// Whether the anycast `instance` still needs the results of a director that announces it.
    fn awaits_peers(&self, now: Duration, instance: &str) -> bool {
        let Some(announcers) = self.instances.anycast.get(instance) else {
            return false;
        };
        let lacks_results = announcers
            .iter()
            .any(|node| *node != self.node && !self.remote.peers.has_results(*node));

        // Without a quorum, the list of announcers stays outdated or empty.
        let config = self.catalog.config().instances.get(instance);
        if config.is_some_and(|config| config.serves_without_quorum) {
            return now < PEER_TIMEOUT && (lacks_results || announcers.is_empty());
        }

        lacks_results && !self.catalog.targets_of(instance).is_empty()
    }

    /// Sends [`Action::Quorums`] if a tracked service has a first or a different result.
    ///
    /// Until its instance has been ready once, the quorum of a service is only an assumption. A
    /// starting director would announce a route that the others have withdrawn.
    fn update_tracked_quorums(&mut self, actions: &mut Vec<Action>) {
        let instances = &mut self.instances;

        let mut quorums = BTreeMap::new();
        for service in self.catalog.tracked_services() {
            let is_ready = service.config.vip.as_ref().is_some_and(|instance| {
                instances.anycast.contains_key(instance) && !instances.unready.contains(instance)
            });
            if is_ready || instances.quorums.contains_key(service.name) {
                let has_quorum = self.policies[service.index].has_quorum();
                quorums.insert(service.name.to_owned(), has_quorum);
            }
        }

        if quorums != instances.quorums {
            instances.quorums = quorums.clone();
            actions.push(Action::Quorums(quorums));
        }
    }
}

/// Starts this director's checks, and records their results.
impl HealthMonitor {
    /// Starts the attempts that are due. A BFD check needs no I/O, and completes at once.
    fn start_due_checks(&mut self, now: Duration, actions: &mut Vec<Action>) {
        while let Some(&ScheduledAttempt { due, target }) = self.local.schedule.first()
            && due <= now
        {
            self.local.schedule.pop_first();
            let Some(check) = &mut self.local.states[target] else {
                continue;
            };
            if check.next_attempt() != Some(due) {
                continue;
            }

            check.start_attempt(now);
            let entry = &self.catalog.targets()[target];
            if let CheckMethod::Bfd(name) = &entry.target.check.method {
                let result = match self.local.bfd_sessions.get(name) {
                    Some(result) => result.clone(),
                    None => CheckResult::Skipped("the BFD session is starting".to_owned()),
                };
                self.record_bfd_result(now, target, result);
            } else {
                actions.push(Action::RunCheck(entry.id, entry.target.clone()));
            }
        }
    }

    /// Records a result and schedules the next attempt.
    fn record_result(&mut self, now: Duration, target: TargetIndex, report: CheckReport) {
        let Some(check) = &mut self.local.states[target] else {
            return;
        };

        // One lost packet must not outweigh the results of the directors that already run.
        let peers = &self.remote.tallies[target];
        if peers.total() > 0 {
            check.set_skips_first_retries(false);
        }
        if !matches!(report.result, CheckResult::Skipped(_)) {
            check.set_peer_result(peers.agreed_result(self.catalog.settings().min_agreement));
        }

        let path_evidence = |check: &CheckState| (check.stability(), check.has_failed_recently());
        let old_evidence = path_evidence(check);
        let changed = check.record(now, report);
        let affects_paths = path_evidence(check) != old_evidence;
        self.local.schedule_next(target);
        if self.local.is_settled(target) {
            self.local.inherited.remove(&target);
        }

        if changed || (affects_paths && self.has_path_faults()) {
            self.mark_target(target);
        }
    }

    /// Applies changed BFD results immediately.
    fn update_bfd(&mut self, now: Duration, sessions: BTreeMap<String, CheckResult>) {
        for target in self.catalog.bfd_targets().to_vec() {
            if let CheckMethod::Bfd(name) = &self.catalog.targets()[target].target.check.method
                && let Some(check) = &mut self.local.states[target]
                && let Some(result) = sessions.get(name)
                && self.local.bfd_sessions.get(name) != Some(result)
            {
                check.start_attempt(now);
                self.record_bfd_result(now, target, result.clone());
            }
        }

        self.local.bfd_sessions = sessions;
    }

    fn record_bfd_result(&mut self, now: Duration, target: TargetIndex, result: CheckResult) {
        let report = CheckReport {
            is_unreachable: matches!(result, CheckResult::Down(_)),
            result,
            elapsed: Duration::ZERO,
        };
        self.record_result(now, target, report);
    }
}

/// Combines the local and the peers' results.
impl HealthMonitor {
    /// Returns the servers that the service `name` uses, or may have to use.
    ///
    /// Those that DNS has dropped are included until another server is known to be healthy. A
    /// server that is down or withdrawn is never included.
    pub fn needed_servers(&self, name: &str) -> BTreeSet<SocketAddr> {
        let Some(service) = self.catalog.find_service(name) else {
            return BTreeSet::new();
        };

        let inputs: Vec<_> = service
            .servers()
            .map(|server| self.server_input(service, server))
            .collect();
        find_needed_servers(service.config, &inputs)
    }

    /// Combines the results for all targets of a server.
    fn server_input(&self, service: ServiceEntry<'_>, server: ServerEntry<'_>) -> ServerInput {
        let configured = server.config.weight;
        let authority = Authority::of(service.config);
        let weights: Vec<_> = server
            .targets
            .iter()
            .map(|target| self.target_weight(*target, configured, authority))
            .collect();

        ServerInput {
            state: self.combined_state(server, authority),
            weight: combine_weights(configured, &weights),
            admin_override: self.find_override(service, server),
            is_untested: self.untested.contains(service.name, server.config.address),
            is_director_absent: self.find_absent_director(service, server).is_some(),
        }
    }

    /// Returns the administrator's override of `server`. A removed server drains.
    fn find_override(
        &self,
        service: ServiceEntry<'_>,
        server: ServerEntry<'_>,
    ) -> Option<RealServerOverride> {
        let overrides = self.overrides.get(service.name);
        let setting = overrides.and_then(|overrides| overrides.get(&server.config.address));
        if server.config.is_removed() && setting != Some(&RealServerOverride::Disable) {
            return Some(RealServerOverride::Drain);
        }

        setting.copied()
    }

    /// Combines the verdicts on all checks of `server`. `None` means that the state is unknown.
    fn combined_state(&self, server: ServerEntry<'_>, authority: Authority) -> Option<TargetState> {
        // A script that no director can run must not keep the server's state unknown.
        combine_states(server.targets.iter().filter_map(|target| {
            match self.verdict(*target, authority) {
                None if self.is_unrunnable_script(*target) => None,
                state => Some(state),
            }
        }))
    }

    fn is_unrunnable_script(&self, target: TargetIndex) -> bool {
        let method = &self.catalog.targets()[target].target.check.method;
        let check = self.local_check(target);
        check.is_some_and(CheckState::was_always_skipped)
            && matches!(method, CheckMethod::Script { .. })
    }

    fn local_check(&self, target: TargetIndex) -> Option<&CheckState> {
        self.local.states[target].as_ref()
    }

    /// The observations of all directors, including this one.
    fn cluster_tally(&self, target: TargetIndex) -> Tally {
        let mut tally = self.remote.tallies[target].clone();
        let local = self.local_check(target);
        if let Some(observation) = local.and_then(CheckState::last_observation) {
            tally.add(self.node, observation);
        }
        tally
    }

    /// Decides the state of `target` from the local result and those of the peers.
    fn verdict(&self, target: TargetIndex, authority: Authority) -> Option<TargetState> {
        let check = self.local_check(target);
        match authority {
            Authority::Majority => {
                let local = check.and_then(CheckState::last_observation);
                let tally = self.cluster_tally(target);
                tally.majority_state(local.map(|observation| observation.state))
            }
            Authority::Local => {
                let own = check.and_then(CheckState::state);
                if self.local.inherited.contains(&target) {
                    own
                } else {
                    own.or(self.peer_state(target))
                }
            }
        }
    }

    fn peer_state(&self, target: TargetIndex) -> Option<TargetState> {
        self.remote.tallies[target].agreed_state(self.catalog.settings().min_agreement)
    }

    /// Decides how the results for `target` adjust the `configured` weight of its server.
    fn target_weight(
        &self,
        target: TargetIndex,
        configured: u32,
        authority: Authority,
    ) -> ObservedWeight {
        if authority == Authority::Majority {
            return self.cluster_tally(target).majority_weight(configured);
        }

        if let Some(check) = self.local_check(target)
            && check.state().is_some()
        {
            return check.weight();
        }
        if self.local.inherited.contains(&target) {
            return ObservedWeight::default();
        }

        self.remote.tallies[target].agreed_weight(configured, self.catalog.settings().min_agreement)
    }
}

#[cfg(test)]
mod tests;
