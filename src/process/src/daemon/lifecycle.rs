//! The startup and shutdown sequences of the daemon.
//!
//! [`run`] gives up root and parses the configuration while the process has only one thread.
//! [`run_confined`] then creates the runtime, on which [`run_node`] starts the [`Daemon`], waits
//! for a reason to exit, and either stops the components or prepares them for a restart.

use super::candidate::{Candidate, parse_snapshot};
use super::cluster_setup::Cluster;
use super::data_dir::{self, DataDir, Marker};
use super::error::DaemonError;
use super::exit::Exit;
use super::listen_address::ListenAddress;
use super::new_log::NewLog;
use super::reload::Reloader;
use super::restart::RESTART_EXIT_CODE;
use super::signals::{ExitSignals, Signals, ignore_dump_requests};
use super::takeover::EpochChanges;
use super::{logging, ports, readiness, restart};
use anyhow::{Context, Result, anyhow};
use hamesh_admin::api::command_handler::{CommandHandler, ReloadRequest, RestartRequest};
use hamesh_admin::api::server::ApiServer;
use hamesh_admin::rollout::{self, LocalStatus, Rollout, RolloutInputs};
use hamesh_admin::status::collector::StatusCollector;
use hamesh_admin::status::host_check::HostFinding;
use hamesh_admin::status::{forwarders, host_check, monitor, survey};
use hamesh_balancer::lvs::{IpvsMode, Lvs};
use hamesh_balancer::pools::EffectiveConfig;
use hamesh_config::Config;
use hamesh_director::StartMode;
use hamesh_kernel::clock::lease_now;
use hamesh_kernel::watchdog::Watchdog;
use hamesh_kernel::{main_thread, memory, thread};
use hamesh_mesh::pki::identity::{Identity, IdentityError};
use hamesh_model::resource_status::Statuses;
use hamesh_node::balancing::pool_task::{self, LookupProblems, PoolInputs};
use hamesh_node::balancing::{HealthChecker, HealthHandles};
use hamesh_node::checks::bfd::Bfd;
use hamesh_node::checks::clients;
use hamesh_node::checks::track::{self, TrackHandle, TrackInputs};
use hamesh_node::cluster::facts::{LOWERED_GROUPS, RAFT_ERROR};
use hamesh_node::cluster::handle::ClusterHandle;
use hamesh_node::cluster::history::{History, HistoryTask};
use hamesh_node::cluster::membership::manager::MembershipManager;
use hamesh_node::cluster::power_fencing::task::VipCheck;
use hamesh_node::cluster::registration::deregister;
use hamesh_node::cluster::rpc::RehearseTieBreaker;
use hamesh_node::failover::{self, Failover, FailoverError, RejectedEntry, StaticNetwork};
use hamesh_node::host::notify::follow_script_failures;
use hamesh_node::host::notify::{self, NotifyClient};
use hamesh_node::host::privsep::ScriptFailures;
use hamesh_node::host::privsep::{
    self, Confinement, DaemonFailure, ReportWriter, Request, Startup,
};
use hamesh_node::host::resources;
use hamesh_state::command::Role;
use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::ops::ControlFlow;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::{Builder, Handle};
use tokio::signal::unix::Signal;
use tokio::sync::{Mutex, mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

/// How long a stopping daemon waits for the remaining tasks of its runtime.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);
/// After Raft has failed, the daemon checks this often whether it still serves a VIP.
const HELD_VIP_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs the daemon, as a child of the supervisor, until it is stopped or fails. A restart in place
/// does not return.
pub fn run(ipvs: IpvsMode) -> Result<(), DaemonError> {
    let result = run_process(ipvs).map_err(DaemonError::from);
    if let Err(error) = &result {
        // This only sets the unit's status. The caller writes the error to the log in any case.
        privsep::call_blocking(|reply| Request::Failed(error.to_string(), reply)).ok();
    }

    result
}

fn run_process(ipvs: IpvsMode) -> Result<()> {
    memory::configure_allocator(memory::Arenas::PerThread);
    memory::disable_huge_pages();
    privsep::attach().context("only the supervisor can start the daemon; use `hamesh run`")?;
    // Executing /proc/self/exe has named the process `exe`.
    rustix::thread::set_name(c"hamesh-daemon")?;

    let startup = privsep::call_blocking(Request::Start)?;
    let confinement = give_up_privileges(&startup)?;
    let config = parse_snapshot(&startup.config)?;
    let previous_failure = startup.previous_failure;
    drop(startup);

    main_thread::serve("lifecycle", || {
        run_confined(config, confinement, previous_failure, ipvs)
    })?
}

/// Runs the node without privileges, and then performs the stop or restart that it ends with.
fn run_confined(
    config: Arc<Config>,
    confinement: Confinement,
    previous_failure: Option<DaemonFailure>,
    ipvs: IpvsMode,
) -> Result<()> {
    let log = logging::init();
    if confinement == Confinement::StillRoot {
        tracing::warn!(
            "the daemon keeps user ID 0, because this container or namespace permits no other user"
        );
    }

    DataDir::new(&config.node.data_dir).prepare();

    // Startup can resume a lease, so even an early SIGTERM must lead to a handover.
    let Signals {
        mut exit,
        hangup,
        dump,
    } = Signals::install()?;

    // A second worker would be woken for almost every packet.
    let runtime = Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;
    runtime.spawn(ignore_dump_requests(dump));
    runtime.spawn(privsep::connect_heartbeats()?);

    let reports = ReportWriter::connect()?;
    // A restarting daemon is not dropped, so that it renews its lease until the process ends.
    let mut restarting = None;
    let result = runtime.block_on(run_node(
        config,
        previous_failure,
        ipvs,
        reports,
        &mut exit,
        hangup,
        &mut restarting,
    ));

    match result {
        Ok(Exit::RestartInPlace) => {
            drop(log);
            restart_in_place()
        }
        Ok(Exit::RestartDaemon | Exit::AbandonLog | Exit::ReplaceLog(_)) => {
            drop(log);
            std::process::exit(RESTART_EXIT_CODE.into())
        }
        result @ (Ok(Exit::Stop) | Err(_)) => {
            runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
            result.map(drop)
        }
    }
}

/// Makes the supervisor replace both processes. Returns only if the request fails.
fn restart_in_place() -> Result<()> {
    privsep::call_blocking(Request::RestartInPlace)?;

    // The next supervisor kills this process when its own daemon is about to take over.
    loop {
        std::thread::park();
    }
}

/// Confines the process to its directories. Must precede the first thread, and any parsing.
fn give_up_privileges(startup: &Startup) -> Result<Confinement> {
    let data_dir = Path::new(&startup.data_dir);

    // A mistyped data_dir must not give some other directory to the daemon.
    if DataDir::new(data_dir).lacks_identity() {
        return Err(IdentityError::NotAMember(data_dir.to_owned()).into());
    }

    let confinement = privsep::confine(startup.role, data_dir, startup.runtime_dir.as_ref());
    Ok(confinement
        .context("cannot give up privileges")
        .map_err(DaemonError::Unusable)?)
}

/// Starts the node, runs it until it must exit, and then stops it or prepares its restart.
///
/// A daemon that has left the mesh, and is ready to be replaced, is moved to `restarting`.
async fn run_node(
    mut config: Arc<Config>,
    previous_failure: Option<DaemonFailure>,
    ipvs: IpvsMode,
    reports: ReportWriter,
    signals: &mut ExitSignals,
    hangup: Signal,
    restarting: &mut Option<Daemon>,
) -> Result<Exit> {
    let mut listen = ListenAddress::apply(&mut config).await;
    let new_log = NewLog::begin(&config, sleep).await?;
    let identity = Arc::new(data_dir::load_identity(&config.node)?);

    let no_other_master = failover::check_no_other_master(&config).await?;

    let is_director = config.node.role == Role::Director;
    if is_director && needs_startup_script(&config, previous_failure) {
        tokio::select! {
            () = notify::run_lifecycle_script("startup", config.notify.startup.as_ref()) => {}
            () = signals.stop.recv() => return Ok(Exit::Stop),
        }
    }

    // The startup script may be what assigns the address.
    tokio::select! {
        biased;
        () = listen.wait_until_assigned(&mut config) => {}
        () = signals.stop.recv() => return Ok(Exit::Stop),
    }

    let origin = Origin {
        previous_failure,
        new_log,
        no_other_master,
    };
    let start = Daemon::start(config, listen, identity, origin, ipvs, reports, hangup);
    let mut daemon = match start.await? {
        ControlFlow::Continue(daemon) => daemon,
        ControlFlow::Break(exit) => return Ok(exit),
    };

    match daemon.wait_for_exit(signals).await {
        Ok(Exit::Stop) => {
            daemon.stop_on_request().await;
            Ok(Exit::Stop)
        }
        Ok(restart) => {
            restarting.insert(daemon).prepare_restart(&restart).await?;
            Ok(restart)
        }
        Err(error) => {
            daemon.stop_on_error(error.to_string()).await;
            Err(error)
        }
    }
}

/// Whether this start is neither a restart nor able to resume a lease, which would expire during
/// the script.
fn needs_startup_script(config: &Config, previous_failure: Option<DaemonFailure>) -> bool {
    previous_failure.is_none()
        && !restart::is_restarted_in_place()
        && !failover::has_lease_record(config)
}

/// Returns how this process has come to start, which determines how its routers begin.
fn start_mode() -> StartMode {
    if restart::is_restarted_in_place() {
        StartMode::InPlace
    } else {
        StartMode::Cold
    }
}

/// The events that have led to this start.
struct Origin {
    previous_failure: Option<DaemonFailure>,
    new_log: Option<NewLog>,
    no_other_master: failover::NoOtherMaster,
}

/// The components that take part in a shutdown.
struct Daemon {
    config: watch::Receiver<Arc<Config>>,
    cluster: Cluster,
    membership: MembershipManager,
    membership_task: JoinHandle<!>,
    failover: Failover,
    /// Completes with the cause if the lease thread exits.
    lease_thread_exit: JoinHandle<FailoverError>,
    /// `None` on a witness.
    health: Option<HealthChecker>,
    trackers: TrackHandle,
    resources: watch::Receiver<Statuses>,
    notify: NotifyClient,
    history_task: HistoryTask,
    /// Records the beginning and the end of this node's problems in the history.
    monitor_task: JoinHandle<()>,
    reloader: Arc<Reloader>,
    /// Runs the operator's reloads and the rollouts.
    reload_task: JoinHandle<()>,
    restart_requests: mpsc::Receiver<RestartRequest>,
    /// Completes when the node must listen on another address.
    address_change: JoinHandle<()>,
    api: ApiServer,
}

impl Daemon {
    /// Starts all components, each after those that it depends on.
    ///
    /// Breaks if a member's refusal requires another start.
    async fn start(
        initial: Arc<Config>,
        listen: ListenAddress,
        identity: Arc<Identity>,
        origin: Origin,
        ipvs: IpvsMode,
        reports: ReportWriter,
        hangup: Signal,
    ) -> Result<ControlFlow<Exit, Self>> {
        let started = lease_now();
        let is_director = initial.node.role == Role::Director;
        let (config_sender, config) = watch::channel(initial.clone());
        let lvs = Lvs::new(ipvs);
        if lvs.is_disabled() {
            tracing::warn!("IPVS disabled by --no-ipvs");
        }

        // Recovery comes before any slow step, because a killed process may have left addresses and
        // an open gate.
        let mode = start_mode();
        let in_service = DataDir::new(&initial.node.data_dir).is_in_service();
        let recovered = failover::recover(
            &origin.no_other_master,
            initial.clone(),
            lvs.clone(),
            reports,
            mode,
            in_service,
        )
        .await?;
        let could_restore_vip = vip_check(recovered.handle(), config.clone());

        ports::release_unused(&initial).await;

        let store = match &origin.new_log {
            Some(log) => log.store.clone(),
            None => DataDir::new(&initial.node.data_dir).open_store(&identity.record)?,
        };
        let cluster = Cluster::start(started, identity, store, config.clone(), could_restore_vip);
        let cluster = match cluster.await? {
            ControlFlow::Continue(cluster) => cluster,
            ControlFlow::Break(exit) => return Ok(ControlFlow::Break(exit)),
        };

        let notify = NotifyClient::connect(&initial.node.name).await?;
        let bfd = Bfd::start(&initial.bfd)?;
        let (failover, lease_thread_exit) =
            recovered.start(cluster.connect_lease_thread(config.clone()));
        let membership = MembershipManager::new(&cluster.handle, failover.lease_peers());

        // Reading the stored events takes time, so the lease thread is started first.
        let history_task = start_history(&cluster, config.clone(), origin).await?;
        let history = history_task.history().clone();

        let wiring = Wiring {
            config: &config,
            cluster: &cluster,
            failover: &failover,
            lvs: &lvs,
            history: &history,
            in_service: watch::Sender::new(in_service),
        };
        let checks = if is_director {
            wiring.start_checks(&bfd, &notify).await?
        } else {
            Checks::for_witness()
        };

        let (static_sender, rejected_static_routing) = watch::channel(Vec::new());
        let static_network =
            is_director.then(|| StaticNetwork::start(&initial.statics, static_sender));
        let reloader = wiring.create_reloader(config_sender, bfd, &checks, static_network);

        let (rollout_sender, rollout_status) = watch::channel(LocalStatus::default());
        let collector =
            wiring.create_collector(&checks, &reloader, rollout_status, rejected_static_routing);
        let monitor_task = wiring.start_problem_monitor(&history_task, &collector);
        let rollout = wiring
            .load_rollout(&checks, reloader.clone(), rollout_sender)
            .await;

        let (reloads, reload_requests) = mpsc::channel(1);
        let (restarts, restart_requests) = mpsc::channel(1);
        let commands = wiring.create_commands(&collector, &rollout, reloads, restarts);

        let admin_thread =
            thread::spawn("admin", pending).context("cannot start the admin thread")?;
        wiring.serve_peer_requests(&admin_thread, &collector, &rollout);
        let api = ApiServer::start(&admin_thread, collector, commands.clone())?;

        // This must be the last fallible step: exiting with an armed watchdog would reset the
        // machine.
        if let Some(device) = &initial.node.watchdog {
            failover.attach_watchdog(open_watchdog(device)?);
        }

        let reload_loop = reloader.clone().run(reload_requests);
        let hangup_loop = reload_on_signal(hangup, commands.clone());
        let membership_task = tokio::spawn(membership.clone().run());
        let lease_thread_exit = tokio::spawn(lease_thread_exit);
        let address_change = admin_thread.spawn(listen.wait_for_change(config.clone()));
        let reload_task = admin_thread.spawn(async move {
            tokio::join!(
                reload_loop,
                hangup_loop,
                rollout::run(&rollout),
                commands.set_pending_tie_breakers()
            );
        });

        Ok(ControlFlow::Continue(Self {
            membership_task,
            trackers: checks.trackers,
            resources: checks.resources,
            lease_thread_exit,
            reload_task,
            config,
            cluster,
            membership,
            failover,
            health: checks.health,
            notify,
            history_task,
            monitor_task,
            reloader,
            restart_requests,
            address_change,
            api,
        }))
    }

    /// Registers the node and reports readiness, while waiting for a signal or a fatal error.
    /// Carries out each takeover meanwhile.
    async fn wait_for_exit(&mut self, signals: &mut ExitSignals) -> Result<Exit> {
        let Cluster {
            handle,
            proposer,
            power,
            refusals,
            ..
        } = &self.cluster;
        let raft = &handle.raft;
        let settings = self.config.borrow().node.clone();
        let readiness = tokio::spawn(readiness::report_ready(
            handle.node,
            handle.incarnation,
            raft.view(),
            self.failover.clone(),
        ));

        let mut restart_accepted = pin!(restart::wait_for_request(
            &mut signals.restart,
            &mut self.restart_requests,
            &self.reloader,
        ));
        let mut raft_failure = pin!(wait_for_raft_failure(handle, &self.failover));
        let history = self.history_task.history();
        let epochs = EpochChanges {
            cluster: &self.cluster,
            failover: &self.failover,
            history,
            old_leases_end: Instant::now() + self.config.borrow().longest_promise(&handle.state()),
        };

        let exit = loop {
            // A takeover cancels the other branches, which act on the log that it replaces.
            let takeover = tokio::select! {
                takeover = epochs.wait_for_takeover() => takeover,
                () = signals.stop.recv() => break Ok(Exit::Stop),
                restart = &mut restart_accepted => break Ok(restart),
                Ok(()) = &mut self.address_change => break Ok(Exit::RestartDaemon),
                exit = refusals.watch(raft, proposer, &self.failover) => break exit,
                log = refusals.enter(raft, proposer, power, &settings, history) => {
                    break Ok(Exit::ReplaceLog(Box::new(log)));
                }
                cause = &mut raft_failure => break Err(anyhow!("Raft has stopped: {cause}")),
                Ok(cause) = &mut self.lease_thread_exit => {
                    break Err(anyhow!("lease thread exited: {cause}"));
                }
            };

            let config = self.config.borrow().clone();
            if let Err(error) = epochs.take_over(takeover, &config).await {
                break Err(error);
            }
        };

        readiness.abort();
        exit
    }
}

/// The ways to end: a restart, a requested stop, and a stop on an error.
impl Daemon {
    /// Stops everything that the next process must take over, and leaves the mesh.
    ///
    /// If the log stays in use, the lease thread is not stopped. The next process resumes its
    /// lease as it would after a crash.
    async fn prepare_restart(&mut self, restart: &Exit) -> Result<()> {
        // Another log may have granted the same VIPs, so the gate must not stay open until the
        // lease ends.
        let is_rejoining = matches!(restart, Exit::AbandonLog | Exit::ReplaceLog(_));
        if is_rejoining {
            self.failover.stop_for_restart().await;
        }

        tracing::info!("restarting in place");
        // The restart kills running scripts. Counting that as a failure would release the VIPs.
        self.trackers.stop();
        self.monitor_task.abort();
        if is_rejoining {
            self.history_task.history().record_restart_to_rejoin();
        } else {
            self.history_task.history().record_restart();
        }

        let static_network = self.stop_reloads().await;
        if matches!(restart, Exit::RestartInPlace) {
            if let Some(mut static_network) = static_network {
                self.remove_deleted_objects(&mut static_network).await;
            }

            resources::stop_changed_resources(&self.resources).await;
            self.notify.finish().await;
        }

        self.reloader.bfd.shut_down().await;
        self.leave_mesh().await;

        if let Exit::ReplaceLog(log) = restart {
            let raft = &self.cluster.handle.raft;
            let replaced = raft.replace_log(log.snapshot.clone(), log.leadership).await;
            replaced.context("cannot store the log of the cluster")?;
        }
        Ok(())
    }

    /// Applies the static addresses, routes and rules of the files on disk, and notifies the
    /// deletion of the objects that those files lack.
    ///
    /// The next process loads only the new files, so it could not clean up after the old ones.
    async fn remove_deleted_objects(&self, static_network: &mut StaticNetwork) {
        let Ok(next) = Candidate::load(None).await else {
            return;
        };

        let current = self.config.borrow().clone();
        static_network.update(&next.config.statics).await;
        self.notify.send_deleted(&current, &next.config).await;
    }

    /// Stops on a signal, after a successor has had time to take over the VIPs.
    async fn stop_on_request(mut self) {
        tracing::info!("stopping");
        privsep::report_stopping();
        self.monitor_task.abort();
        self.history_task.history().record_stop(None);

        // The VIPs stay up here while the successor starts.
        self.membership.wait_for_successor().await;

        resources::stop_resources(&self.resources).await;
        self.stop().await;
    }

    /// Stops at once, and records `error` in the history.
    async fn stop_on_error(self, error: String) {
        tracing::info!("stopping");
        self.monitor_task.abort();
        self.history_task.history().record_stop(Some(error));

        self.stop().await;
    }

    /// Releases the VIPs, cleans up the host, leaves the mesh, and runs the shutdown script.
    async fn stop(mut self) {
        self.failover.stop().await;
        let static_network = self.stop_reloads().await;
        if let Some(health) = &self.health {
            health.shutdown().await;
        }
        self.notify.finish_with_stop().await;
        if let Some(mut static_network) = static_network {
            static_network.remove().await;
        }

        self.membership.depart(&self.cluster.proposer).await;
        self.membership_task.abort();
        self.leave_cluster_if_requested().await;
        self.leave_mesh().await;
        self.cluster.handle.raft.stop().await;

        let config = self.config.borrow().clone();
        if config.node.role == Role::Director {
            notify::run_lifecycle_script("shutdown", config.notify.shutdown.as_ref()).await;
        }
    }

    /// Removes this node from the cluster, as part of `hamesh migrate --rollback`.
    async fn leave_cluster_if_requested(&mut self) {
        let data_dir = DataDir::new(&self.config.borrow().node.data_dir);
        if !data_dir.has(Marker::Leave) {
            return;
        }

        self.membership.resign().await;
        match deregister(&self.cluster.handle, &self.cluster.proposer).await {
            Ok(()) => {
                tracing::info!("left the cluster");
                if let Err(error) = data_dir.remove(Marker::Leave) {
                    tracing::error!(error = %format_args!("{error:#}"), "cannot record that this node has left");
                }
            }
            Err(error) => tracing::warn!(%error, "cannot leave the cluster"),
        }
    }

    /// Waits for a reload that is being applied, and prevents further ones.
    ///
    /// Returns the static network, which the reloader has owned until now.
    async fn stop_reloads(&self) -> Option<StaticNetwork> {
        let mut static_network = self.reloader.static_network.lock().await;
        self.reload_task.abort();
        static_network.take()
    }

    /// Resigns as Raft's leader and disconnects, so that the peers need not wait for an election
    /// timeout or a connection timeout.
    async fn leave_mesh(&mut self) {
        self.history_task.flush().await;
        self.membership.resign().await;
        self.api.shut_down().await;
        self.cluster.handle.mesh.close().await;
    }
}

/// The checks that run on a director.
struct Checks {
    health: Option<HealthChecker>,
    trackers: TrackHandle,
    host_findings: watch::Receiver<BTreeSet<HostFinding>>,
    resources: watch::Receiver<Statuses>,
    script_failures: watch::Receiver<ScriptFailures>,
    lookup_problems: watch::Receiver<LookupProblems>,
}

impl Checks {
    /// Returns handles that run no check.
    fn for_witness() -> Self {
        Self {
            health: None,
            trackers: TrackHandle::default(),
            host_findings: watch::Sender::default().subscribe(),
            resources: watch::Sender::default().subscribe(),
            script_failures: watch::Sender::default().subscribe(),
            lookup_problems: watch::Sender::default().subscribe(),
        }
    }
}

/// The running components that the later steps of [`Daemon::start`] depend on.
struct Wiring<'a> {
    config: &'a watch::Receiver<Arc<Config>>,
    cluster: &'a Cluster,
    failover: &'a Failover,
    lvs: &'a Lvs,
    history: &'a History,
    /// False while `keepalived.service` is stopped.
    in_service: watch::Sender<bool>,
}

impl Wiring<'_> {
    async fn start_checks(&self, bfd: &Bfd, notify: &NotifyClient) -> Result<Checks> {
        let (quorums_sender, quorums) = watch::channel(BTreeMap::new());
        let health = self.start_health_checker(bfd, notify, quorums_sender)?;
        let trackers = self.start_trackers(bfd, quorums)?;

        clients::start(health.effective_config(), self.cluster.handle.clone())
            .context("cannot start the thread of the client checks")?;

        let (findings_sender, host_findings) = watch::channel(BTreeSet::new());
        host_check::start(health.effective_config(), findings_sender)
            .context("cannot start the host-check thread")?;

        let director = self.failover.clone();
        let report = move |instance, report| director.set_resource_report(instance, report);
        let resources = resources::follow_resources(report).await?;
        resources::serve_peers(&self.cluster.delegates);
        tokio::spawn(resources::survey_peers(
            self.cluster.handle.clone(),
            self.cluster.deposed_peer.clone(),
            resources.clone(),
        ));

        let checker = health.clone();
        let pool_inputs = PoolInputs {
            config: self.config.clone(),
            cluster: self.cluster.handle.clone(),
            proposer: self.cluster.proposer.clone(),
            identity: self.cluster.identity.clone(),
            needed_servers: Box::new(move |service| checker.needed_servers(service)),
        };
        let lookup_problems = pool_task::start(pool_inputs);

        Ok(Checks {
            health: Some(health),
            trackers,
            host_findings,
            resources,
            script_failures: follow_script_failures().await?,
            lookup_problems,
        })
    }

    fn start_health_checker(
        &self,
        bfd: &Bfd,
        notify: &NotifyClient,
        quorums: watch::Sender<BTreeMap<String, bool>>,
    ) -> Result<HealthChecker> {
        let director = self.failover.clone();
        let anycast_director = self.failover.clone();
        let handles = HealthHandles {
            node: self.cluster.handle.node,
            incarnation: self.cluster.handle.incarnation,
            identity: self.cluster.identity.clone(),
            config: self.config.clone(),
            view: self.cluster.handle.raft.view(),
            gossip: self.cluster.handle.gossip.clone(),
            bfd: bfd.status(),
            lvs: self.lvs.clone(),
            notifications: notify.clone(),
            history: self.history.clone(),
            on_path_change: Box::new(move |instance, path| director.set_path_state(instance, path)),
            on_services_ready: Box::new(move |instance| {
                anycast_director.set_services_ready(instance);
            }),
            quorums,
        };

        Ok(HealthChecker::start(handles)?)
    }

    fn start_trackers(
        &self,
        bfd: &Bfd,
        quorums: watch::Receiver<BTreeMap<String, bool>>,
    ) -> Result<TrackHandle> {
        let director = self.failover.clone();
        let gossip = self.cluster.handle.gossip.clone();
        let mut published = Some(BTreeSet::new());
        let inputs = TrackInputs {
            config: self.config.clone(),
            in_service: self.in_service.subscribe(),
            interfaces: self.failover.interface_states(),
            bfd: bfd.status(),
            quorums,
            report: Box::new(move |instance, effect| director.set_track_effect(instance, effect)),
            report_lowered: Box::new(move |groups| {
                LOWERED_GROUPS.publish_if_changed(&gossip, &groups, &mut published);
            }),
        };

        Ok(track::start(inputs)?)
    }

    fn create_collector(
        &self,
        checks: &Checks,
        reloader: &Reloader,
        rollout: watch::Receiver<LocalStatus>,
        rejected_static_routing: watch::Receiver<Vec<RejectedEntry>>,
    ) -> Arc<StatusCollector> {
        let cluster = self.cluster;
        Arc::new(StatusCollector {
            cluster: cluster.handle.clone(),
            identity: cluster.identity.clone(),
            config: self.config.clone(),
            effective: EffectiveConfig::new(cluster.identity.clone()).into(),
            serving_heirs: Default::default(),
            previous_run: cluster.previous_run,
            last_quorum: cluster
                .previous_run
                .map(|end| self.history.last_quorum(end)),
            failover: self.failover.clone(),
            lvs: self.lvs.clone(),
            health: checks.health.clone(),
            trackers: checks.trackers.clone(),
            bfd: reloader.bfd.status(),
            host_findings: checks.host_findings.clone(),
            resources: checks.resources.clone(),
            script_failures: checks.script_failures.clone(),
            lookup_problems: checks.lookup_problems.clone(),
            rejected_static_routing,
            reload_rejected: reloader.rejected.subscribe(),
            upgrade_refused: reloader.upgrade_refused.subscribe(),
            rollout,
            power: cluster.power.clone(),
            history: self.history.clone(),
        })
    }

    /// Makes the history thread sample this node's problems, and answer the peers' surveys.
    fn start_problem_monitor(
        &self,
        history: &HistoryTask,
        collector: &Arc<StatusCollector>,
    ) -> JoinHandle<()> {
        let runtime = history.runtime();
        let surveys = &self.cluster.delegates.report;
        surveys.serve(runtime, collector.clone(), survey::respond);

        // This task outlasts the monitor, because a replaced director may restart at once.
        runtime.spawn(monitor::record_stopped_clocks(collector.clone()));
        runtime.spawn(monitor::run(collector.clone(), history.follows_crash()))
    }

    /// Makes `admin_thread` answer the peers' requests for rollouts, counters and rehearsals.
    fn serve_peer_requests(
        &self,
        admin_thread: &Handle,
        collector: &Arc<StatusCollector>,
        rollout: &Arc<Rollout>,
    ) {
        let delegates = &self.cluster.delegates;
        delegates
            .rollout
            .serve(admin_thread, rollout.clone(), Rollout::respond);
        delegates
            .counters
            .serve(admin_thread, collector.clone(), forwarders::report_counters);
        delegates
            .server
            .serve(admin_thread, collector.clone(), forwarders::report_server);
        delegates.rehearsal.serve(
            admin_thread,
            self.failover.clone(),
            |failover, _, RehearseTieBreaker(address)| async move {
                Ok(failover.rehearse_tie_breaker(address).await?)
            },
        );
    }

    fn create_commands(
        &self,
        collector: &Arc<StatusCollector>,
        rollout: &Arc<Rollout>,
        reloads: mpsc::Sender<ReloadRequest>,
        restarts: mpsc::Sender<RestartRequest>,
    ) -> Arc<CommandHandler> {
        let cluster = self.cluster;
        Arc::new(CommandHandler {
            config: self.config.clone(),
            cluster: cluster.handle.clone(),
            proposer: cluster.proposer.clone(),
            admission: cluster.admission.clone(),
            relocations: cluster.relocations.clone(),
            collector: collector.clone(),
            in_service: self.in_service.clone(),
            reloads,
            restarts,
            rollout: rollout.clone(),
        })
    }

    fn create_reloader(
        &self,
        config: watch::Sender<Arc<Config>>,
        bfd: Bfd,
        checks: &Checks,
        static_network: Option<StaticNetwork>,
    ) -> Arc<Reloader> {
        Arc::new(Reloader {
            config,
            rejected: watch::Sender::new(false),
            upgrade_refused: watch::Sender::new(false),
            cluster: self.cluster.handle.clone(),
            failover: self.failover.clone(),
            lvs: self.lvs.clone(),
            bfd,
            health: checks.health.clone(),
            history: self.history.clone(),
            exclusive: Mutex::new(()),
            static_network: Mutex::new(static_network),
        })
    }

    async fn load_rollout(
        &self,
        checks: &Checks,
        reloader: Arc<Reloader>,
        status: watch::Sender<LocalStatus>,
    ) -> Arc<Rollout> {
        let cluster = self.cluster;
        let inputs = RolloutInputs {
            cluster: cluster.handle.clone(),
            config: self.config.clone(),
            proposer: cluster.proposer.clone(),
            failover: self.failover.clone(),
            trackers: checks.trackers.clone(),
            health: checks.health.clone(),
            resources: checks.resources.clone(),
            history: self.history.clone(),
            reload_rejected: reloader.rejected.subscribe(),
            reload: reloader,
            status,
        };

        Arc::new(Rollout::load(inputs).await)
    }
}

/// Performs `hamesh reload` for each signal. The result appears in the log and in the history.
async fn reload_on_signal(mut signal: Signal, commands: Arc<CommandHandler>) {
    while signal.recv().await.is_some() {
        let force = false;
        commands.reload(force).await.ok();
    }
}

/// Starts the history thread, and records the `origin` of this start.
async fn start_history(
    cluster: &Cluster,
    config: watch::Receiver<Arc<Config>>,
    origin: Origin,
) -> Result<HistoryTask> {
    let follows_hang = origin.previous_failure == Some(DaemonFailure::Hung);
    let task = HistoryTask::start(cluster.connect_history(config), follows_hang)
        .await
        .context("cannot start the history thread")?;

    if let Some(log) = origin.new_log {
        task.history().record(log.event);
    }

    Ok(task)
}

/// Returns the test with which power fencing decides whether this node could restore a VIP.
fn vip_check(failover: Failover, config: watch::Receiver<Arc<Config>>) -> VipCheck {
    Arc::new(move || {
        let failover = failover.clone();
        let config = config.borrow().clone();
        Box::pin(async move {
            let status = failover.current_status().await;
            status.is_some_and(|status| status.director.could_restore_vip(lease_now(), &config))
        })
    })
}

/// Waits until Raft has stopped and this node serves no VIP, and returns the cause.
///
/// A failed disk does not stop Raft, because the store repeats the write.
async fn wait_for_raft_failure(cluster: &ClusterHandle, failover: &Failover) -> String {
    let mut status = cluster.raft.status();
    let cause = status
        .wait_for(|status| status.fatal.is_some())
        .await
        .ok()
        .and_then(|status| status.fatal.clone());
    let cause = cause.unwrap_or_else(|| "its task exited".to_owned());

    RAFT_ERROR.publish(&cluster.gossip, &cause);
    tracing::error!(
        %cause,
        "Raft has stopped; this node keeps its VIPs but cannot vote. Restart it"
    );

    while failover.serves_any_vip().await {
        sleep(HELD_VIP_POLL_INTERVAL).await;
    }

    cause
}

/// Makes the supervisor open the watchdog `device`, which starts its timer.
fn open_watchdog(device: &Path) -> Result<Watchdog> {
    let (descriptor, _) =
        privsep::request_descriptor(Request::OpenWatchdog).with_context(|| {
            format!(
                "cannot open the watchdog {} (its driver must be loaded and the device unused)",
                device.display()
            )
        })?;

    tracing::info!(device = %device.display(), "watchdog armed");
    Ok(Watchdog::new(descriptor.into()))
}
