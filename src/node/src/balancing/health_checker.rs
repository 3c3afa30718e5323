//! The thread that drives the [`HealthMonitor`]: it runs the checks, and connects the monitor to
//! gossip and IPVS.

use super::watchdog::{ARM_INTERVAL, STALL_TIMEOUT, Watchdog};
use crate::checks::bfd::SessionStatus;
use crate::cluster::facts::{LOWERED_GROUPS, director_addresses};
use crate::cluster::history::{EventCode, History, NewEvent, Severity};
use crate::cluster::leases::anycast_holders;
use crate::host::notify::NotifyClient;
use crate::host::privsep::SupervisedAccess;
use hamesh_balancer::health::check::LateErrors;
use hamesh_balancer::health::{
    Action, CheckReport, CheckResult, Event, GroupPlacement, HealthChange, HealthMonitor,
    NodeNames, STALLED_KEY, ServerQuery, ServerUse, ServicePage, ServiceStatus, Target, check,
};
use hamesh_balancer::lvs::Lvs;
use hamesh_balancer::pools::EffectiveConfig;
use hamesh_config::{Config, ServiceConfig, VipMode};
use hamesh_fencing::placement::Director;
use hamesh_gossip::observation::{TargetId, WeightAdjustment};
use hamesh_gossip::{Gossip, NodeFacts, live_facts};
use hamesh_kernel::clock::lease_now;
use hamesh_kernel::thread::{self, lock};
use hamesh_mesh::pki::identity::Identity;
use hamesh_model::InstanceName;
use hamesh_model::histogram::Histogram;
use hamesh_model::track::PathState;
use hamesh_state::ClusterView;
use hamesh_state::command::NodeId;
use hamesh_state::state::State;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{io, mem};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{JoinError, JoinSet, yield_now};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until, timeout};

/// How long [`HealthChecker::shutdown`] waits for the thread.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// How many attempts start before the thread polls for their replies. Thousands can be due at once,
/// and starting them together would inflate their response times and the number of open sockets.
const ATTEMPT_BATCH_SIZE: usize = 32;
/// The most changes of servers, and of quorums, that one evaluation logs individually.
const MAX_LOGGED_CHANGES: usize = 32;

type FactsReceiver = watch::Receiver<BTreeMap<NodeId, NodeFacts>>;

/// The durations of all attempts since the start.
pub type CheckDurations = BTreeMap<CheckOutcome, Histogram>;

/// The labels under which the duration of an attempt is recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CheckOutcome {
    /// The name of the check's method.
    pub check_type: &'static str,
    /// `up`, `down` or `skipped`.
    pub result: &'static str,
}

struct CompletedAttempt {
    id: TargetId,
    check_type: &'static str,
    report: CheckReport,
    late_errors: LateErrors,
}

/// The inputs and outputs of the health check thread.
pub struct HealthHandles {
    /// This node.
    pub node: NodeId,
    /// The start counter of this process.
    pub incarnation: u64,
    /// Verifies the servers that were added at run time.
    pub identity: Arc<Identity>,
    /// The running configuration.
    pub config: watch::Receiver<Arc<Config>>,
    /// Provides the lease holders, the server pools and the administrator's overrides.
    pub view: watch::Receiver<ClusterView>,
    /// Exchanges results with the other directors.
    pub gossip: Gossip,
    /// Provides the results of BFD checks.
    pub bfd: watch::Receiver<Vec<SessionStatus>>,
    /// Receives the desired services.
    pub lvs: Lvs,
    /// Receives changes of real servers and service quorums.
    pub notifications: NotifyClient,
    /// Receives the same changes, if this director is responsible for the service.
    pub history: History,
    /// Called for each [`Action::PathChanged`].
    pub on_path_change: Box<dyn Fn(InstanceName, PathState) + Send>,
    /// Called for each [`Action::ServicesReady`].
    pub on_services_ready: Box<dyn Fn(InstanceName) + Send>,
    /// Receives each [`Action::Quorums`].
    pub quorums: watch::Sender<BTreeMap<String, bool>>,
}

/// A handle to the health check thread, which exits when the last clone is dropped.
#[derive(Clone)]
pub struct HealthChecker {
    config: watch::Receiver<Arc<Config>>,
    monitor: Arc<Mutex<HealthMonitor>>,
    durations: Arc<Mutex<CheckDurations>>,
    blocked_reason: Arc<Mutex<Option<String>>>,
    lvs: Lvs,
    shutdown: mpsc::Sender<oneshot::Sender<()>>,
}

impl HealthChecker {
    /// Starts the thread. Call this on the runtime of gossip, and after [`Lvs::start`], so that
    /// resumed real servers keep their state.
    pub fn start(mut handles: HealthHandles) -> io::Result<Self> {
        let resumed = handles.lvs.take_resumed_services();
        let mut effective = EffectiveConfig::new(handles.identity.clone());
        effective.resume(resumed.clone(), handles.incarnation);

        let configured = handles.config.borrow_and_update().clone();
        let state = handles.view.borrow().state.clone();
        let config = effective.get(&configured, &state);

        let mut monitor = HealthMonitor::new(lease_now(), handles.node, config.clone());
        monitor.resume(&resumed);

        let gossip = handles.gossip.clone();
        let watchdog = Watchdog::start(STALL_TIMEOUT, move |is_stalled| {
            report_stall(&gossip, is_stalled);
        });

        let monitor = Arc::new(Mutex::new(monitor));
        let lvs = handles.lvs.clone();
        let (shutdown, shutdown_rx) = mpsc::channel(1);
        let durations = Arc::new(Mutex::default());
        let blocked_reason = Arc::new(Mutex::default());
        let (published_config, config_receiver) = watch::channel(config.clone());
        let driver = Driver {
            handles,
            effective,
            config,
            published_config,
            monitor: monitor.clone(),
            durations: durations.clone(),
            blocked_reason: blocked_reason.clone(),
            due: VecDeque::new(),
            attempts: JoinSet::new(),
            late_errors: BTreeMap::new(),
            watchdog,
        };

        thread::spawn("checks", move || driver.run(shutdown_rx))?;
        Ok(Self {
            config: config_receiver,
            monitor,
            durations,
            blocked_reason,
            lvs,
            shutdown,
        })
    }

    /// The running configuration, with the servers that DNS or an operator has added.
    pub fn effective_config(&self) -> watch::Receiver<Arc<Config>> {
        self.config.clone()
    }

    /// See [`HealthMonitor::status`].
    pub fn status(&self) -> Vec<ServiceStatus> {
        let stats = self.lvs.status().stats;
        lock(&self.monitor).status(&stats)
    }

    /// See [`HealthMonitor::service_listing`].
    pub fn service_listing(&self, name: &str, names: &NodeNames) -> Option<ServiceStatus> {
        let stats = self.lvs.status().stats;
        lock(&self.monitor).service_listing(name, names, &stats)
    }

    /// See [`HealthMonitor::needed_servers`].
    pub fn needed_servers(&self, name: &str) -> BTreeSet<SocketAddr> {
        lock(&self.monitor).needed_servers(name)
    }

    /// See [`HealthMonitor::down_servers`].
    pub fn down_servers(&self, name: &str) -> BTreeSet<SocketAddr> {
        lock(&self.monitor).down_servers(name)
    }

    /// Whether IPVS has an active connection of `service` on this director.
    pub fn has_connections(&self, service: &ServiceConfig) -> bool {
        let stats = self.lvs.status().stats;
        let mut tables = service.listen.iter().filter_map(|key| stats.get(key));
        tables.any(|table| {
            let servers = service.servers.iter();
            let mut counters = servers.filter_map(|it| table.server(it.address.into()));
            counters.any(|it| it.connections.active > 0)
        })
    }

    /// See [`HealthMonitor::server_use`].
    pub fn server_use(&self, name: &str, server: SocketAddr) -> Option<ServerUse> {
        lock(&self.monitor).server_use(name, server)
    }

    /// Returns the durations of the attempts that this node has run.
    pub fn durations(&self) -> CheckDurations {
        lock(&self.durations).clone()
    }

    /// The error of a check that cannot run on this director, if there is one.
    pub fn blocked_reason(&self) -> Option<String> {
        lock(&self.blocked_reason).clone()
    }

    /// See [`HealthMonitor::service_page`].
    pub fn service_page(
        &self,
        name: &str,
        query: &ServerQuery,
        names: &NodeNames,
    ) -> Option<ServicePage> {
        let stats = self.lvs.status().stats;
        lock(&self.monitor).service_page(name, query, names, &stats)
    }

    /// Queues the final notifications of the services with `omega`. Waits for at most one second.
    pub async fn shutdown(&self) {
        let (done, completion) = oneshot::channel();
        let requested = self.shutdown.try_send(done);
        if requested.is_err() || timeout(SHUTDOWN_TIMEOUT, completion).await.is_err() {
            tracing::warn!("cannot send shutdown notifications for real servers");
        }
    }
}

/// Leaves half of the thread's time to the checks while the cluster's state or facts keep changing.
///
/// An input that is always ready would keep the thread from starting and polling any attempt.
struct InputPause {
    end: Instant,
}

impl InputPause {
    /// Runs `work`, and then pauses for as long as it took.
    async fn follow(&mut self, work: impl Future<Output = ()>) {
        let start = Instant::now();
        work.await;
        self.end = Instant::now() + start.elapsed();
    }
}

/// The state of the thread: turns its inputs into events, and performs the monitor's actions.
struct Driver {
    handles: HealthHandles,
    effective: EffectiveConfig,
    /// The configuration that the monitor has, with the changes of the pools.
    config: Arc<Config>,
    published_config: watch::Sender<Arc<Config>>,
    monitor: Arc<Mutex<HealthMonitor>>,
    durations: Arc<Mutex<CheckDurations>>,
    blocked_reason: Arc<Mutex<Option<String>>>,
    /// The attempts that have yet to start. The monitor requests no further attempt of their
    /// targets.
    due: VecDeque<(TargetId, Target)>,
    attempts: JoinSet<CompletedAttempt>,
    /// The state of the UDP checks between their attempts.
    late_errors: BTreeMap<TargetId, LateErrors>,
    /// Armed while the monitor has services.
    watchdog: Watchdog,
}

impl Driver {
    /// Runs until all handles are dropped. Each `shutdown` request is acknowledged on its sender.
    async fn run(mut self, mut shutdown: mpsc::Receiver<oneshot::Sender<()>>) {
        let mut facts = self.handles.gossip.facts();
        let mut watchdog_timer = interval(ARM_INTERVAL);
        watchdog_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);

        self.handles.bfd.mark_changed();
        self.update_watchdog();
        self.apply_cluster_state(&mut facts).await;

        let mut pause = InputPause {
            end: Instant::now(),
        };
        loop {
            let delay = lock(&self.monitor)
                .next_deadline()
                .map(|deadline| lease_now().wait_time(deadline));
            let has_attempts = !self.due.is_empty() || !self.attempts.is_empty();
            let is_paused = has_attempts && Instant::now() < pause.end;

            tokio::select! {
                Some(result) = self.attempts.join_next() => {
                    self.complete_attempt(result).await;
                    while let Some(result) = self.attempts.try_join_next() {
                        self.complete_attempt(result).await;
                    }
                }
                () = yield_now(), if !self.due.is_empty() => self.start_attempts(),
                // Without services, the facts of other nodes are of no use and must not wake the
                // thread.
                Ok(()) = facts.changed(), if !is_paused && !self.config.services.is_empty() => {
                    pause.follow(self.apply_facts(&mut facts)).await;
                }
                Ok(()) = self.handles.view.changed(), if !is_paused => {
                    pause.follow(self.apply_cluster_state(&mut facts)).await;
                }
                () = sleep_until(pause.end), if is_paused => {}
                Ok(()) = self.handles.config.changed() => self.apply_cluster_state(&mut facts).await,
                Ok(()) = self.handles.bfd.changed() => self.apply_bfd_state().await,
                _ = watchdog_timer.tick(), if !self.config.services.is_empty() => {
                    self.watchdog.arm();
                    self.forget_stopped_checks();
                }
                request = shutdown.recv() => {
                    let Some(done) = request else { return };
                    self.dispatch(Event::Stop).await;
                    done.send(()).ok();
                }
                () = sleep(delay.unwrap_or_default()), if delay.is_some() => {
                    self.dispatch(Event::Tick).await;
                }
            }
        }
    }

    /// Disarms the watchdog if there are no services, so that neither thread has to wake up.
    fn update_watchdog(&self) {
        if self.config.services.is_empty() {
            self.watchdog.disarm();
        } else {
            self.watchdog.arm();
        }
    }

    /// Starts the next batch of due attempts.
    fn start_attempts(&mut self) {
        let batch_size = ATTEMPT_BATCH_SIZE.min(self.due.len());
        for (id, Target { address, check }) in self.due.drain(..batch_size) {
            let mut late_errors = self.late_errors.remove(&id).unwrap_or_default();
            self.attempts.spawn(async move {
                let attempt = check::run_next(SupervisedAccess, address, &check, &mut late_errors);
                CompletedAttempt {
                    id,
                    check_type: check.method.type_name(),
                    report: attempt.await,
                    late_errors,
                }
            });
        }
    }

    /// Closes the sockets of the UDP checks that this director no longer runs.
    fn forget_stopped_checks(&mut self) {
        let monitor = lock(&self.monitor);
        self.late_errors.retain(|id, _| monitor.is_checking(*id));
    }

    async fn complete_attempt(&mut self, result: Result<CompletedAttempt, JoinError>) {
        match result {
            Ok(CompletedAttempt {
                id,
                check_type,
                report,
                late_errors,
            }) => {
                if !late_errors.is_empty() {
                    self.late_errors.insert(id, late_errors);
                }
                self.record_duration(check_type, &report);
                self.dispatch(Event::CheckCompleted(id, report)).await;
            }
            Err(error) => tracing::error!(%error, "health check task failed"),
        }
    }

    fn record_duration(&self, check_type: &'static str, report: &CheckReport) {
        let result = match report.result {
            CheckResult::Up(_) => "up",
            CheckResult::Down(_) => "down",
            CheckResult::Skipped(_) => "skipped",
        };
        lock(&self.durations)
            .entry(CheckOutcome { check_type, result })
            .or_default()
            .record(report.elapsed);
    }

    /// Passes the configuration to the monitor after a reload, or when the pools in `state` have
    /// changed its real servers.
    async fn apply_config(&mut self, state: &State, facts: &mut FactsReceiver) {
        let configured = self.handles.config.borrow_and_update().clone();
        let config = self.effective.get(&configured, state);
        if Arc::ptr_eq(&config, &self.config) {
            return;
        }

        // A monitor without services has not received the changes of the facts.
        self.apply_facts(facts).await;

        self.published_config.send_replace(config.clone());
        self.config = config;
        self.dispatch(Event::Configure(self.config.clone())).await;
        self.update_watchdog();
        self.forget_stopped_checks();
    }

    /// Passes the directors that are not connected to the monitor.
    fn apply_connections(&self, facts: &FactsReceiver) {
        let state = self.handles.view.borrow().state.clone();
        let nodes = facts.borrow().clone();
        // Gossip notices a clean stop only after the log does.
        let is_connected = |node| {
            let is_alive = nodes.get(&node).is_some_and(|it| it.alive);
            node == self.handles.node || (is_alive && state.has_session(node))
        };

        // Several hosts can have the same address, such as that of a container bridge.
        let addresses = director_addresses(&state, &nodes).into_iter();
        let (present, absent): (Vec<_>, Vec<_>) = addresses.partition(|it| is_connected(it.1));
        let mut names: BTreeMap<_, _> = absent
            .into_iter()
            .map(|(address, node)| (address, state.members[&node].name.clone()))
            .collect();
        for (address, _) in present {
            names.remove(&address);
        }

        lock(&self.monitor).set_absent_directors(names);
    }

    async fn apply_facts(&mut self, facts: &mut FactsReceiver) {
        let live = live_facts(&facts.borrow_and_update());
        self.apply_connections(facts);

        let lowered = live
            .iter()
            .filter_map(|(node, facts)| Some((*node, LOWERED_GROUPS.read(facts)?.clone())));

        self.dispatch(Event::LoweredGroups(lowered.collect())).await;
        self.dispatch(Event::Gossip(live)).await;
    }

    /// Passes the configuration, the overrides and this node's instances to the monitor.
    async fn apply_cluster_state(&mut self, facts: &mut FactsReceiver) {
        // A borrow of the view blocks Raft, so it must end before this thread waits for the
        // monitor's lock.
        let state = self.handles.view.borrow_and_update().state.clone();
        self.apply_connections(facts);
        self.apply_config(&state, facts).await;
        let config = self.config.clone();

        let held = state
            .groups
            .keys()
            .filter(|group| state.holder_node(group) == Some(self.handles.node))
            .flat_map(|group| config.instances_of(group))
            .collect();
        let overrides = state.server_overrides.iter();
        let effective = overrides.filter_map(|(key, all)| Some((key.clone(), all.effective()?)));
        self.dispatch(Event::Overrides(effective.collect())).await;
        self.dispatch(Event::HeldInstances(held)).await;

        let vips = config.services.values().flat_map(|service| &service.vip);
        let groups: BTreeSet<_> = vips.map(|vip| config.group_of(vip)).collect();
        let placements = groups
            .into_iter()
            .filter_map(|group| Some((group.to_owned(), find_placement(&state, group)?)));
        self.dispatch(Event::Placements(placements.collect())).await;

        // A state without this node's session can be too old to list the announcing directors and
        // the overrides.
        if state.has_session(self.handles.node) {
            let mut anycast = BTreeMap::new();
            for (name, instance) in &config.instances {
                if instance.priority.is_some() && instance.mode == VipMode::Anycast {
                    let holders = anycast_holders(&state, name).into_iter().collect();
                    anycast.insert(name.clone(), holders);
                }
            }
            self.dispatch(Event::AnycastInstances(anycast)).await;
        }
    }

    async fn apply_bfd_state(&mut self) {
        let sessions = self.handles.bfd.borrow_and_update().clone();
        let results = sessions.into_iter().filter_map(|session| {
            let result = match session.up? {
                true => CheckResult::Up(WeightAdjustment::Configured),
                false => CheckResult::Down(session.reason.unwrap_or_default()),
            };
            Some((session.name, result))
        });

        self.dispatch(Event::BfdSessions(results.collect())).await;
    }

    /// Passes `event` to the monitor, and performs the resulting actions in order.
    async fn dispatch(&mut self, event: Event) {
        let actions = lock(&self.monitor).handle(lease_now(), event);
        log_changes(&actions);

        for action in actions {
            match action {
                Action::RunCheck(id, target) => self.due.push_back((id, target)),
                Action::Publish(key, Some(value)) => self.handles.gossip.set_fact(key, value),
                Action::Publish(key, None) => self.handles.gossip.remove_fact(key),
                Action::Notify(change) => {
                    self.handles.notifications.send_service_change(change).await;
                }
                Action::Changed(change) if self.is_responsible_for(change.vip.as_deref()) => {
                    let history = &self.handles.history;
                    history.record(describe(change, history.node_name()));
                }
                Action::Changed(_) => {}
                Action::SetServices(services) => self.handles.lvs.set_services(services),
                Action::UpdateServices(services) => self.handles.lvs.update_services(services),
                Action::ServicesReady(instance) => (self.handles.on_services_ready)(instance),
                Action::Quorums(quorums) => drop(self.handles.quorums.send_replace(quorums)),
                Action::ChecksBlocked(reason) => self.report_blocked(reason),
                Action::PathChanged(instance, path) => self.report_path(instance, path),
            }
        }

        lock(&self.monitor).finish_event(lease_now());
    }

    /// Whether this director records the events of the services of `vip`, so that only one does.
    ///
    /// That director is the VIP's holder, whose view of the real servers is in effect. Among the
    /// holders of an anycast VIP, it is the one with the lowest ID. Without a holder, it is the
    /// director with the lowest ID that has a lease session.
    fn is_responsible_for(&self, vip: Option<&str>) -> bool {
        let state = self.handles.view.borrow().state.clone();
        let holder = vip.and_then(|vip| {
            anycast_holders(&state, vip)
                .into_iter()
                .min()
                .or(state.holder_node(self.config.group_of(vip)))
        });

        let responsible =
            holder.or_else(|| state.sessions.values().map(|session| session.node).min());
        responsible.is_none_or(|node| node == self.handles.node)
    }

    fn report_blocked(&self, reason: Option<String>) {
        let previous = mem::replace(&mut *lock(&self.blocked_reason), reason.clone());
        if reason.is_none() {
            tracing::info!("health checks run again");
        } else if previous.is_none() {
            tracing::warn!(reason, "health checks cannot run");
        }
    }

    fn report_path(&self, instance: InstanceName, path: PathState) {
        if path == PathState::Normal {
            tracing::info!(%instance, "path to real servers is no longer degraded");
        } else {
            let yields = path == PathState::Yielding;
            tracing::warn!(%instance, yields, "path to real servers degraded");
        }

        (self.handles.on_path_change)(instance, path);
    }
}

/// Describes the placement of the group `name`, or returns `None` if it has no candidate.
fn find_placement(state: &State, name: &str) -> Option<GroupPlacement> {
    let group = state.groups.get(name)?;
    let sessions = group.candidates.keys();
    let directors = sessions.filter_map(|sid| Director::of_session(state, group, *sid));
    Some(GroupPlacement::new(
        state.holder_node(name),
        directors.collect(),
    ))
}

/// Marks this director's published results as outdated, or as valid again.
fn report_stall(gossip: &Gossip, is_stalled: bool) {
    if is_stalled {
        tracing::warn!("health checks stalled: other directors ignore this director's results");
        gossip.set_fact(STALLED_KEY, "true");
    } else {
        tracing::info!("health checks resumed");
        gossip.remove_fact(STALLED_KEY);
    }
}

/// Logs the changes of servers and quorums among `actions`, and summarises a mass failure.
fn log_changes(actions: &[Action]) {
    let mut servers = Vec::new();
    let mut quorums = Vec::new();
    for action in actions {
        if let Action::Changed(change) = action {
            match change.server {
                Some(_) => servers.push(change),
                None => quorums.push(change),
            }
        }
    }

    for (kind, changes) in [("server", servers), ("quorum", quorums)] {
        let (listed, omitted) = changes.split_at(changes.len().min(MAX_LOGGED_CHANGES));
        for change in listed {
            log_change(change);
        }

        if !omitted.is_empty() {
            let up = omitted.iter().filter(|change| change.up).count();
            let down = omitted.len() - up;
            tracing::warn!(kind, down, up, "further health changes omitted");
        }
    }
}

fn log_change(change: &HealthChange) {
    let HealthChange {
        service, reason, ..
    } = change;
    match (change.server, change.up) {
        (Some(server), true) => {
            tracing::info!(%service, %server, reason = "no check fails", "real server is up");
        }
        (Some(server), false) => tracing::warn!(%service, %server, reason, "real server is down"),
        (None, true) => tracing::info!(%service, reason, "service gained its quorum"),
        (None, false) => tracing::warn!(%service, reason, "service lost its quorum"),
    }
}

/// Converts a change into an event for the history.
///
/// The event names the director `observer`, because the next holder may reach the same servers.
fn describe(change: HealthChange, observer: &str) -> NewEvent {
    let HealthChange {
        service,
        vip,
        server,
        up,
        reason,
    } = change;
    let reason = reason
        .map(|reason| format!(": {reason}"))
        .unwrap_or_default();

    let new_event = |code, severity, message: String| {
        let message = format!("{message} (seen from {observer})");
        NewEvent::new(code, severity, &service, message)
    };
    let event = match server {
        Some(server) if up => {
            let message = format!("real server {server} is up");
            new_event(EventCode::ServerUp, Severity::Info, message)
        }
        Some(server) => {
            let message = format!("real server {server} is down{reason}");
            new_event(EventCode::ServerDown, Severity::Warning, message)
        }
        None if up => {
            let message = "has enough healthy real servers".to_owned();
            new_event(EventCode::ServiceUp, Severity::Info, message)
        }
        None => {
            let message = "has too few healthy real servers".to_owned();
            new_event(EventCode::ServiceDown, Severity::Critical, message)
        }
    };

    event.with_vips(vip)
}
