//! Starts the lease thread, and provides the handle through which other threads control it.

use super::cleanup::remove_own_gate;
use super::error::FailoverError;
use super::event_loop::{Command, Commands, EventLoop, FailoverStatus, StatusOrder};
use super::executor::{Executor, LinkStateUpdate, Outputs};
use super::lease_service::LeaseInputs;
use super::probe_targets::Scanner;
use super::resume::NoOtherMaster;
use super::resume::prepare_host;
use super::route_installer::RejectedEntry;
use crate::cluster::facts::{LINK_STATES, peer_links};
use crate::host::privsep::{self, ReportWriter};
use hamesh_balancer::lvs::Lvs;
use hamesh_config::Config;
use hamesh_director::{Event, KnownRevision, PeerLinks, ResourceReport, StartMode};
use hamesh_fencing::pair::EpochChange;
use hamesh_fencing::tie_breaker::RehearsalResult;
use hamesh_gate::Gate;
use hamesh_gossip::{Gossip, live_facts};
use hamesh_kernel::clock::lease_now;
use hamesh_kernel::realtime;
use hamesh_kernel::socket::LanSearch;
use hamesh_kernel::watchdog::Watchdog;
use hamesh_model::InstanceName;
use hamesh_model::track::{PathState, TrackEffect};
use hamesh_state::command::{NodeId, Role};
use hamesh_state::log_choice::FollowedLog;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{Mutex, Notify, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

/// Limits the handover and the removal of services and addresses at a stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// If the lease thread does not respond within this time, the previous snapshot is returned.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// The time between two snapshots is at least this base plus a share per instance. This limits the
/// load from clients.
const MIN_STATUS_INTERVAL: Duration = Duration::from_millis(5);
const STATUS_INTERVAL_PER_INSTANCE: Duration = Duration::from_micros(50);
/// The pause after collecting the link states of all directors, per link state.
const PAUSE_PER_PEER_LINK: Duration = Duration::from_micros(100);
const MAX_PEER_LINKS_PAUSE: Duration = Duration::from_millis(200);

/// Starts the lease thread. On a director, also installs or adopts the gate and removes the
/// previous run's state.
///
/// Call this before anything slow, such as opening the Raft log.
pub async fn recover(
    _: &NoOtherMaster,
    config: Arc<Config>,
    lvs: Lvs,
    reports: ReportWriter,
    mode: StartMode,
    in_service: bool,
) -> Result<Recovered, FailoverError> {
    let (commands, urgent) = mpsc::unbounded_channel();
    let (deferred_commands, deferred) = mpsc::unbounded_channel();
    let (link_state_sender, link_states) = mpsc::unbounded_channel();
    let interface_states = watch::Sender::default();
    let rejected_routing = watch::Sender::default();
    let lease_peers = watch::Sender::default();
    let epoch_change = watch::Sender::default();
    let scan_requests = Arc::default();
    let stopped_clocks = Arc::default();
    let (tie_breaker_sender, tie_breakers) = watch::channel(BTreeSet::new());

    let failover = Failover {
        epoch_change: epoch_change.subscribe(),
        commands,
        deferred_commands,
        interface_states: interface_states.subscribe(),
        rejected_routing: rejected_routing.subscribe(),
        lease_peers: lease_peers.subscribe(),
        stopped_clocks: Arc::clone(&stopped_clocks),
        status_cache: Arc::new(Mutex::new(StatusCache::new())),
    };
    let outputs = Outputs {
        lvs,
        link_states: link_state_sender,
        interface_states,
        rejected_routing,
        scan_requests: Arc::clone(&scan_requests),
        tie_breakers: tie_breaker_sender,
        epoch_change,
        stopped_clocks,
    };

    let thread = LeaseThread {
        config,
        mode,
        in_service,
        outputs,
        reports,
        commands: Commands { urgent, deferred },
        lease_peers,
    };

    let (prepared_sender, prepared) = oneshot::channel();
    let exit = spawn_lease_thread(async move || thread.run(prepared_sender).await)?;

    match prepared.await {
        Ok(inputs_sender) => Ok(Recovered {
            failover,
            inputs_sender,
            exit,
            link_states,
            scan_requests,
            tie_breakers,
        }),
        // The thread has ended before the host was prepared.
        Err(_) => Err(exit.await.unwrap_or(FailoverError::Stopped)),
    }
}

/// The values with which the lease thread starts.
struct LeaseThread {
    config: Arc<Config>,
    mode: StartMode,
    in_service: bool,
    outputs: Outputs,
    reports: ReportWriter,
    commands: Commands,
    lease_peers: watch::Sender<BTreeSet<NodeId>>,
}

impl LeaseThread {
    /// Prepares the host, waits for the inputs, and runs the event loop.
    ///
    /// Once the host is prepared, `prepared` receives the channel on which to send the inputs.
    async fn run(
        self,
        prepared: oneshot::Sender<oneshot::Sender<LeaseInputs>>,
    ) -> Result<(), FailoverError> {
        let Self {
            config,
            mode,
            in_service,
            outputs,
            reports,
            commands,
            lease_peers,
        } = self;

        let host = match config.node.role {
            Role::Director => Some(prepare_host(&config, &outputs.lvs).await?),
            Role::Witness => None,
        };

        // Let `recover` return, and wait for `Recovered::start`.
        let (inputs_sender, inputs_receiver) = oneshot::channel();
        prepared.send(inputs_sender).ok();
        let Ok(inputs) = inputs_receiver.await else {
            return Ok(());
        };

        let executor = host
            .map(|host| Executor::new(host, config, mode, in_service, &inputs, outputs))
            .transpose()?;
        let event_loop = EventLoop::new(inputs, executor, reports, commands, lease_peers)?;
        event_loop.run().await;
        Ok(())
    }
}

/// Runs `run` with real-time priority on a runtime of its own. The receiver yields its error.
fn spawn_lease_thread(
    run: impl AsyncFnOnce() -> Result<(), FailoverError> + Send + 'static,
) -> Result<oneshot::Receiver<FailoverError>, FailoverError> {
    let (exit_sender, exit) = oneshot::channel();
    let body = move || {
        privsep::enable_realtime(realtime::LEASE_THREAD_PRIORITY);

        let runtime = Builder::new_current_thread()
            .max_blocking_threads(1)
            .enable_all()
            .build()
            .map_err(FailoverError::io("create a runtime"));

        if let Err(error) = runtime.and_then(|runtime| runtime.block_on(run())) {
            exit_sender.send(error).ok();
        }
    };

    std::thread::Builder::new()
        .name("lease".to_owned())
        .spawn(body)
        .map_err(FailoverError::io("start the lease thread"))?;
    Ok(exit)
}

/// A lease thread that has prepared the host and is waiting for Raft to start.
pub struct Recovered {
    failover: Failover,
    inputs_sender: oneshot::Sender<LeaseInputs>,
    exit: oneshot::Receiver<FailoverError>,
    link_states: mpsc::UnboundedReceiver<LinkStateUpdate>,
    scan_requests: Arc<Notify>,
    tie_breakers: watch::Receiver<BTreeSet<IpAddr>>,
}

impl Recovered {
    /// Returns a handle, whose requests are answered after [`Self::start`].
    pub fn handle(&self) -> Failover {
        self.failover.clone()
    }

    /// Starts the event loop, and its gossip tasks on the current runtime. The future resolves if
    /// the thread exits.
    pub fn start(self, inputs: LeaseInputs) -> (Failover, impl Future<Output = FailoverError>) {
        let failover = self.failover.clone();
        let scanner = Scanner::new(
            inputs.cluster.node,
            inputs.config.clone(),
            inputs.cluster.gossip.clone(),
            self.tie_breakers,
        );
        tokio::spawn(scanner.run(self.scan_requests, move |scan| {
            // The result is not needed before the next probe.
            failover.defer(Command::Event(Event::Scanned(scan)));
        }));
        tokio::spawn(publish_link_states(
            inputs.cluster.gossip.clone(),
            self.link_states,
        ));
        tokio::spawn(forward_peer_links(
            inputs.cluster.gossip.clone(),
            self.failover.clone(),
        ));

        self.inputs_sender.send(inputs).ok();
        let exited = async move { self.exit.await.unwrap_or(FailoverError::Stopped) };
        (self.failover, exited)
    }
}

/// Gossips the link states that the director reports.
async fn publish_link_states(
    gossip: Gossip,
    mut updates: mpsc::UnboundedReceiver<LinkStateUpdate>,
) {
    while let Some(LinkStateUpdate { instance, state }) = updates.recv().await {
        match state {
            Some(state) => LINK_STATES.publish(&gossip, &instance, &state),
            None => LINK_STATES.remove(&gossip, &instance),
        }
    }
}

/// Sends the link states that the live directors gossip to this director, whenever they change.
async fn forward_peer_links(gossip: Gossip, failover: Failover) {
    let mut previous = BTreeMap::new();
    let mut forwarded = PeerLinks::default();
    let mut facts = gossip.facts();
    facts.mark_changed();

    while facts.changed().await.is_ok() {
        let live = live_facts(&facts.borrow_and_update());
        if live == previous {
            continue;
        }

        let links = peer_links(&live);
        if links != forwarded {
            failover.send_event(Event::Peers(links.clone()));
        }
        previous = live;
        forwarded = links;

        // With a thousand instances, each pass costs milliseconds here and on the lease thread.
        let count: usize = forwarded.instances.values().map(BTreeMap::len).sum();
        let pause = PAUSE_PER_PEER_LINK.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX));
        sleep(pause.min(MAX_PEER_LINKS_PAUSE)).await;
    }
}

/// The result of [`Failover::refresh_status`].
struct StatusReply {
    status: Arc<FailoverStatus>,
    /// False if the lease thread did not respond, so that `status` is an earlier snapshot.
    is_current: bool,
}

/// The latest snapshot of the lease thread, shared by all callers.
struct StatusCache {
    requested_at: Instant,
    request: RequestState,
    status: Arc<FailoverStatus>,
}

/// The state of the latest request for a snapshot.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RequestState {
    /// The request is unfinished. It stays in this state if its caller is cancelled.
    Pending,
    /// The cached snapshot is the response to the request.
    Answered,
    /// The lease thread did not respond, or there has been no request yet.
    Unanswered,
}

impl StatusCache {
    fn new() -> Self {
        Self {
            requested_at: Instant::now(),
            request: RequestState::Unanswered,
            status: Arc::default(),
        }
    }

    /// The earliest time at which another snapshot may be requested from the lease thread.
    fn next_request_at(&self) -> Instant {
        let instances = u32::try_from(self.status.director.instances.len()).unwrap_or(u32::MAX);
        self.requested_at + MIN_STATUS_INTERVAL + STATUS_INTERVAL_PER_INSTANCE * instances
    }
}

/// Controls the lease thread. The thread shares no lock with the callers of these methods.
#[derive(Clone)]
pub struct Failover {
    commands: mpsc::UnboundedSender<Command>,
    deferred_commands: mpsc::UnboundedSender<Command>,
    interface_states: watch::Receiver<BTreeMap<String, bool>>,
    rejected_routing: watch::Receiver<Vec<RejectedEntry>>,
    lease_peers: watch::Receiver<BTreeSet<NodeId>>,
    epoch_change: watch::Receiver<Option<EpochChange>>,
    stopped_clocks: Arc<Notify>,
    status_cache: Arc<Mutex<StatusCache>>,
}

impl Failover {
    /// Switches the director to `config`. After an error, it keeps the previous configuration.
    ///
    /// An instance that must release its lease before it can change is updated after this returns.
    pub async fn reload(&self, config: Arc<Config>) -> Result<(), FailoverError> {
        Ok(self
            .request(|reply| Command::Reload(config, reply))
            .await??)
    }

    /// Returns a snapshot that is newer than this call, or the previous one if the lease thread
    /// does not respond.
    pub async fn status(&self) -> Arc<FailoverStatus> {
        self.refresh_status().await.status
    }

    /// Whether the gate is open for any instance.
    pub async fn serves_any_vip(&self) -> bool {
        let status = self.status().await;
        let mut instances = status.director.instances.values();
        instances.any(|instance| instance.gate_open)
    }

    /// Like [`Self::status`], but returns `None` instead of an old snapshot.
    pub async fn current_status(&self) -> Option<Arc<FailoverStatus>> {
        let StatusReply { status, is_current } = self.refresh_status().await;
        is_current.then_some(status)
    }

    /// Waits for `delay`, then until the lease thread wakes for another reason, and returns its
    /// status. Unlike [`Self::status`], this causes no wake-up.
    ///
    /// Returns `None` if the thread has exited, or if a later call has replaced this one.
    pub async fn status_after(&self, delay: Duration) -> Option<Arc<FailoverStatus>> {
        let not_before = Instant::now() + delay;
        let due = lease_now() + delay;
        let (reply, response) = oneshot::channel();
        self.defer(Command::OrderStatus(StatusOrder { due, reply }));
        let status = Arc::new(response.await.ok()?);

        // Keep the fallback of `Self::status` recent, but never replace a newer snapshot.
        if let Ok(mut cache) = self.status_cache.try_lock()
            && cache.requested_at < not_before
        {
            cache.status = status.clone();
        }
        Some(status)
    }

    /// Requests a snapshot from the lease thread. Concurrent callers share one request.
    async fn refresh_status(&self) -> StatusReply {
        let called_at = Instant::now();
        let mut cache = self.status_cache.lock().await;

        // This caller holds the lock, so the caller of a pending request has been cancelled.
        if cache.request == RequestState::Pending || cache.requested_at <= called_at {
            sleep_until(cache.next_request_at()).await;
            cache.requested_at = Instant::now();
            cache.request = RequestState::Pending;

            match timeout(STATUS_TIMEOUT, self.request(Command::Status)).await {
                Ok(Ok(snapshot)) => {
                    cache.status = Arc::new(snapshot);
                    cache.request = RequestState::Answered;
                }
                Ok(Err(_)) | Err(_) => cache.request = RequestState::Unanswered,
            }
        }

        StatusReply {
            status: cache.status.clone(),
            is_current: cache.request == RequestState::Answered,
        }
    }

    /// Reports the combined result of an instance's trackers.
    pub fn set_track_effect(&self, instance: InstanceName, effect: TrackEffect) {
        self.send_event(Event::Track(instance, effect));
    }

    /// Reports the state of the path to an instance's real servers.
    pub fn set_path_state(&self, instance: InstanceName, path: PathState) {
        self.send_event(Event::Path(instance, path));
    }

    /// Reports that the services of an anycast instance equal those of the other directors.
    pub fn set_services_ready(&self, instance: InstanceName) {
        self.send_event(Event::ServicesReady(instance));
    }

    /// Reports the state of an instance's resources.
    pub fn set_resource_report(&self, instance: InstanceName, report: ResourceReport) {
        self.send_event(Event::Resources(instance, report));
    }

    /// Puts this director into service, or takes it out.
    pub fn set_in_service(&self, in_service: bool) {
        self.send_event(Event::InService(in_service));
    }

    /// Reports the newest revision of `cluster.toml` whose text this node knows.
    pub fn set_known_revision(&self, known: KnownRevision) {
        self.send_event(Event::Revision(known));
    }

    /// Whether each used or tracked interface is up, after its configured delays. A missing
    /// interface is down.
    pub fn interface_states(&self) -> watch::Receiver<BTreeMap<String, bool>> {
        self.interface_states.clone()
    }

    /// The routes and rules of served instances that the kernel keeps rejecting.
    pub fn rejected_routing(&self) -> Vec<RejectedEntry> {
        self.rejected_routing.borrow().clone()
    }

    /// The members that are connected on the lease port.
    pub fn lease_peers(&self) -> watch::Receiver<BTreeSet<NodeId>> {
        self.lease_peers.clone()
    }

    /// Tests `address` as the tie-breaker, which takes a few seconds. The other director of the
    /// pair must be connected.
    ///
    /// Fails if the thread has exited, or if a later call has replaced this one.
    pub async fn rehearse_tie_breaker(
        &self,
        address: IpAddr,
    ) -> Result<RehearsalResult, FailoverError> {
        self.request(|reply| Command::Rehearse(address, reply))
            .await
    }

    /// Prepares a search that stays within the probe budget of its port. Run it on a blocking
    /// thread.
    pub fn search(&self, interface: &str, source: IpAddr) -> LanSearch {
        let failover = self.clone();
        let name = interface.to_owned();
        let runtime = Handle::current();

        LanSearch::new(interface, source).with_budget(move |deadline| {
            let turn = failover.request(|reply| Command::SearchProbe(name.clone(), reply));
            let result = runtime.block_on(async { timeout_at(deadline.into(), turn).await });
            matches!(result, Ok(Ok(())))
        })
    }

    /// Watches the epoch that the tie-breaker requires this node to begin.
    pub fn epoch_change(&self) -> watch::Receiver<Option<EpochChange>> {
        self.epoch_change.clone()
    }

    /// Waits until the cluster has replaced this node earlier than its clocks allow. Only one task
    /// may call this.
    pub async fn detect_stopped_clocks(&self) {
        self.stopped_clocks.notified().await;
    }

    /// Ends the lease at once, because this node abandons its log. `successor` is the log that it is
    /// going to follow, if that is another one.
    pub fn abandon_lease(&self, successor: Option<FollowedLog>) {
        if let Some(log) = successor {
            self.commands.send(Command::PeerLog(log)).ok();
        }
        self.send_event(Event::Superseded);
    }

    /// Makes the lease thread feed `watchdog` for as long as the thread runs and can close the
    /// gate.
    pub fn attach_watchdog(&self, watchdog: Watchdog) {
        self.commands.send(Command::AttachWatchdog(watchdog)).ok();
    }

    /// Hands over all groups, cleans up the host and [removes the gate](remove_own_gate). Failures
    /// are logged.
    pub async fn stop(&self) {
        self.stop_with(|gate| tokio::task::block_in_place(|| remove_own_gate(gate)))
            .await;
    }

    /// Like [`Self::stop`], but leaves the closed gate in place.
    ///
    /// The next process finds the gate's identifier, which lets it end a session that this process
    /// could not close.
    pub async fn stop_for_restart(&self) {
        self.stop_with(|_| Ok(())).await;
    }

    /// Stops the director, and passes the gate to `dispose` if the director has given it up.
    async fn stop_with(&self, dispose: impl FnOnce(Gate) -> Result<(), FailoverError>) {
        let result = match timeout(STOP_TIMEOUT, self.request(Command::Stop)).await {
            Ok(Ok(Some(gate))) => dispose(gate),
            Ok(Ok(None)) => Ok(()),
            Ok(Err(error)) => Err(error),
            Err(elapsed) => Err(FailoverError::io("release the VIPs")(elapsed.into())),
        };
        if let Err(error) = result {
            tracing::error!(
                %error,
                "cleanup failed and the gate still blocks the VIPs; run `hamesh remove-gate`"
            );
        }
    }

    fn send_event(&self, event: Event) {
        // If the thread has exited, the daemon is already stopping.
        self.commands.send(Command::Event(event)).ok();
    }

    /// Leaves `command` for the next wake-up of the lease thread.
    fn defer(&self, command: Command) {
        self.deferred_commands.send(command).ok();
    }

    /// Sends the command that `command` builds around a reply channel, and waits for the reply.
    async fn request<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<T>) -> Command,
    ) -> Result<T, FailoverError> {
        let (reply, response) = oneshot::channel();
        self.commands.send(command(reply)).ok();
        response.await.map_err(|_| FailoverError::Stopped)
    }
}
