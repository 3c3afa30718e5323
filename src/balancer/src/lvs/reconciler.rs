//! The thread that programs IPVS and reverts changes made by other programs.
//!
//! After each burst of commands it *reconciles*: it applies the difference between the desired
//! services and its copy of the kernel's table. While idle it periodically *audits*: it reads the
//! kernel's table again, and reconciles any deviation.

use super::claims::PendingClaims;
use super::eviction::Evictor;
use super::ownership::{Ownership, scope};
use super::progress::Progress;
use super::replay::{ReplayRequest, Replayer, send_closes};
use super::settings::GlobalSettings;
use super::tables::{Comparison, Tables};
use hamesh_config::{Config, IpvsConfig};
use hamesh_kernel::KernelError;
use hamesh_kernel::ipvs::{BATCH_SIZE, Ipvs};
use hamesh_model::ipvs::{
    Change, Connections, DesiredServices, Endpoint, Scope, Service, ServiceGroup, ServiceKey,
    Table, TableStats, diff,
};
use hamesh_state::codec::Since;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};
use tokio::sync::{oneshot, watch};

/// How often the kernel's table is read. IPVS sends no change notifications.
const AUDIT_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after an audit is at least this multiple of its duration, which limits audits to 2% of
/// a core.
const AUDIT_PAUSE_FACTOR: u32 = 50;
/// How often to check whether a connection resync has finished, so that the backup sync daemon can
/// be stopped.
const RESYNC_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The reason why IPVS cannot serve a configuration.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum LvsError {
    #[error(
        "cannot program the configured services: the kernel's IPVS is not loaded. Run `modprobe \
         ip_vs`, or use `hamesh run --no-ipvs` to run health checks without load balancing"
    )]
    Unsupported,
    #[error(
        "cannot load the IPVS scheduler {name}: {cause}; check that the kernel module \
         ip_vs_{name} is installed"
    )]
    Scheduler {
        name: &'static str,
        cause: KernelError,
    },
    #[error("cannot program the configured services: {0}")]
    Kernel(Arc<KernelError>),
    #[error(
        "the IPVS service {0} exists and hamesh did not create it. Remove it with ipvsadm, \
         or change `listen`"
    )]
    ServiceTaken(ServiceKey),
    #[error("cannot start the IPVS thread: {0}")]
    Thread(io::Error),
    #[error("timed out removing stale IPVS services")]
    StartupTimeout,
}

impl From<KernelError> for LvsError {
    fn from(error: KernelError) -> Self {
        Self::Kernel(Arc::new(error))
    }
}

/// The reconciler's errors and statistics.
#[derive(Clone, Debug, Default)]
pub struct IpvsStatus {
    /// The error from the latest attempt to read or program services.
    pub service_error: Option<Arc<KernelError>>,
    /// The error from the latest attempt to set the timeouts or sync daemons.
    pub settings_error: Option<Arc<KernelError>>,
    /// The number of external changes that were reverted.
    pub repaired: u64,
    /// The counters of the programmed services, as of the latest audit.
    pub stats: Arc<TableStats>,
    /// When `stats` were read, in milliseconds since the Unix epoch.
    pub stats_read_at_ms: u64,
}

/// The entries of one real server in the kernel, summed over the addresses of its service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServerReading {
    /// The service is not programmed, or its synchronised connections are not counted yet.
    NotReady,
    /// The service lacks the server.
    Absent,
    /// The service has the server.
    Present {
        /// Whether it receives new connections.
        has_weight: bool,
        /// Its current connections.
        connections: Connections,
        /// The packets that it has received from clients.
        #[serde(with = "Since::<3>")]
        packets: u64,
        /// How long the kernel keeps an idle connection or flow, at most.
        #[serde(with = "Since::<3>")]
        idle_timeout: Duration,
    },
}

/// Requests from the methods of `Lvs`.
pub(super) enum Command {
    Enable(ServiceGroup, oneshot::Sender<()>),
    Disable(ServiceGroup),
    ReplayConnections(Vec<ServiceGroup>, oneshot::Sender<()>),
    ShutDown(oneshot::Sender<()>),
    SetServices(DesiredServices),
    UpdateServices(DesiredServices),
    Configure(Scope, IpvsConfig),
    LoadSchedulers(BTreeSet<&'static str>, Sender<Result<(), LvsError>>),
    ReadServer(
        Vec<ServiceKey>,
        Endpoint,
        oneshot::Sender<Result<ServerReading, KernelError>>,
    ),
}

/// Whether a command may interrupt [`Reconciler::read_table`].
#[derive(Clone, Copy)]
enum ReadMode {
    /// All commands wait.
    Uninterrupted,
    /// Only changes of the desired services, and readings, wait.
    Interruptible,
}

impl ReadMode {
    fn is_interrupted_by(self, command: &Command) -> bool {
        match self {
            Self::Uninterrupted => false,
            Self::Interruptible => !matches!(
                command,
                Command::SetServices(_) | Command::UpdateServices(_) | Command::ReadServer(..)
            ),
        }
    }
}

/// The parts of the configuration that the thread starts with.
pub(super) struct StartOptions {
    scope: Scope,
    data_dir: PathBuf,
    settings: IpvsConfig,
    schedulers: BTreeSet<&'static str>,
    /// The groups whose services are kept from the previous run.
    resumed: BTreeSet<ServiceGroup>,
}

impl StartOptions {
    pub(super) fn new(config: &Config, resumed: BTreeSet<ServiceGroup>) -> Self {
        Self {
            scope: scope(config),
            data_dir: config.node.data_dir.clone(),
            settings: config.ipvs.clone(),
            schedulers: schedulers(config),
            resumed,
        }
    }
}

/// The state of the IPVS thread.
pub(super) struct Reconciler {
    ipvs: Ipvs,
    tables: Tables,
    ownership: Ownership,
    settings: GlobalSettings,
    evictor: Evictor,
    replayer: Replayer,
    /// The groups that have been disabled since the last reconciliation.
    released: Vec<ServiceGroup>,
    commands: Receiver<Command>,
    /// Commands received but not yet handled.
    backlog: VecDeque<Command>,
    claims: PendingClaims,
    /// The callers to answer once all services have been removed.
    shutdown_waiters: Vec<oneshot::Sender<()>>,
    status: watch::Sender<IpvsStatus>,
    progress: Arc<Progress>,
}

impl Reconciler {
    /// Opens IPVS and removes stale services, except those of the `resumed` groups.
    pub(super) fn new(
        options: StartOptions,
        commands: Receiver<Command>,
        status: watch::Sender<IpvsStatus>,
        progress: Arc<Progress>,
    ) -> Result<Self, LvsError> {
        let StartOptions {
            scope,
            data_dir,
            settings,
            schedulers,
            resumed,
        } = options;

        let mut ownership = Ownership::load(&data_dir);
        let mut ipvs = match Ipvs::open() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(LvsError::Unsupported);
            }
            result => result?,
        };

        // A flush would interrupt the resumed services.
        if resumed.is_empty() {
            if settings.flush {
                ipvs.flush()?;
            }
            load_schedulers(&mut ipvs, &schedulers)?;
        }

        let settings = GlobalSettings::new(&mut ipvs, &settings)?;
        ownership.set_scope(&scope, &mut ipvs)?;
        let programmed = ipvs.table(&scope)?;

        let mut reconciler = Self {
            ipvs,
            tables: Tables::new(scope, resumed, programmed),
            ownership,
            settings,
            evictor: Evictor::default(),
            replayer: Replayer::default(),
            released: Vec::new(),
            commands,
            backlog: VecDeque::new(),
            claims: PendingClaims::default(),
            shutdown_waiters: Vec::new(),
            status,
            progress,
        };
        reconciler.reconcile();

        // A settings error is not fatal: the sync daemon's interface may appear later.
        let error = reconciler.status.borrow().service_error.clone();
        match error {
            Some(error) => Err(LvsError::Kernel(error)),
            None => Ok(reconciler),
        }
    }

    /// The services in the kernel, as far as this thread knows.
    pub(super) fn programmed(&self) -> &Table {
        self.tables.programmed()
    }

    /// Runs until all handles are dropped.
    pub(super) fn run(mut self) {
        let mut next_audit = Instant::now() + AUDIT_INTERVAL;
        loop {
            match self.next_command(next_audit) {
                Ok(command) => {
                    self.handle(command);
                    // Claims arrive in bursts. Let them share one comparison of the whole table.
                    while let Some(command) = self.take_queued_command() {
                        self.handle(command);
                    }
                    self.hand_over_closes();
                    self.reconcile();
                }
                Err(RecvTimeoutError::Timeout) if Instant::now() < next_audit => {
                    self.reconcile_settings();
                }
                Err(RecvTimeoutError::Timeout) => {
                    let start = Instant::now();
                    self.audit();
                    next_audit =
                        Instant::now() + AUDIT_INTERVAL.max(start.elapsed() * AUDIT_PAUSE_FACTOR);
                }
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    // Commands.

    /// Waits for a command until the next audit, or until a running resync needs to be polled.
    fn next_command(&mut self, next_audit: Instant) -> Result<Command, RecvTimeoutError> {
        let until_audit = next_audit.saturating_duration_since(Instant::now());
        if let Some(command) = self.backlog.pop_front() {
            Ok(command)
        } else if self.settings.is_resyncing() {
            self.commands
                .recv_timeout(until_audit.min(RESYNC_POLL_INTERVAL))
        } else if self.has_nothing_to_audit() {
            Ok(self.commands.recv()?)
        } else {
            self.commands.recv_timeout(until_audit)
        }
    }

    /// Informs the next holder of the released groups about the connections that have just closed.
    fn hand_over_closes(&mut self) {
        let groups = std::mem::take(&mut self.released);
        let Some(master) = self.settings.master_daemon() else {
            return;
        };
        let mut services = self.tables.services_of(&groups);
        services.retain(|key, _| self.programmed().contains_key(key));
        if services.is_empty() {
            return;
        }

        // The services that stay still need their messages.
        if services.len() == self.programmed().len() {
            self.settings.discard_unsent_messages(&mut self.ipvs);
        }
        match self.ipvs.timeouts() {
            Ok(timeouts) => send_closes(master, services, timeouts.tcp_fin),
            Err(error) => tracing::warn!(%error, "closed IPVS connections may delay a drain"),
        }
    }

    fn has_nothing_to_audit(&self) -> bool {
        *self.tables.scope() == Scope::default()
            && self.programmed().is_empty()
            && self.settings.is_empty()
    }

    fn take_queued_command(&mut self) -> Option<Command> {
        self.backlog
            .pop_front()
            .or_else(|| self.commands.try_recv().ok())
    }

    fn handle(&mut self, command: Command) {
        match command {
            Command::Enable(group, done) => {
                self.tables.enable(group.clone());
                self.settings.request_resync();
                self.claims.add(group, done);
            }
            Command::Disable(group) => {
                self.released.push(group.clone());
                self.tables.disable(&group);
            }
            Command::ReplayConnections(groups, done) => {
                if let Some(master) = self.settings.master_daemon() {
                    self.replayer.send(ReplayRequest {
                        master,
                        services: self.tables.services_of(&groups),
                        done,
                    });
                }
            }
            Command::ShutDown(done) => {
                self.tables.disable_all();
                self.settings.stop_sync(&mut self.ipvs);
                self.shutdown_waiters.push(done);
            }
            Command::SetServices(desired) => {
                if self.tables.desired().is_none() {
                    self.settings.request_resync();
                }
                self.tables.set_desired(desired);
            }
            Command::UpdateServices(services) => self.tables.update_desired(services),
            Command::Configure(scope, settings) => self.configure(scope, &settings),
            Command::LoadSchedulers(schedulers, done) => {
                let result = load_schedulers(&mut self.ipvs, &schedulers);
                done.send(result).ok();
            }
            Command::ReadServer(keys, server, done) => {
                done.send(self.read_server(&keys, server)).ok();
            }
        }
    }

    fn configure(&mut self, scope: Scope, settings: &IpvsConfig) {
        self.settings.configure(&mut self.ipvs, settings);
        if scope == *self.tables.scope() {
            return;
        }

        if let Err(error) = self.ownership.set_scope(&scope, &mut self.ipvs) {
            tracing::error!(%error, "cannot remove an IPVS service that is no longer configured");
        }
        self.tables.set_scope(scope);
        self.read_table(ReadMode::Uninterrupted);
    }

    // Writing to the kernel.

    /// Programs the target table. Returns early if a command arrives, so that releasing one VIP
    /// does not wait for thousands of servers of another.
    fn reconcile(&mut self) {
        let Comparison { changes, target } = self.tables.take_changes();
        self.evictor.record_changes(&changes, &target);

        // Disable the expiry of persistence before a drained server gets weight 0. Otherwise that
        // server would lose its persistent clients.
        if self.tables.expires_templates() == Some(false) {
            self.evictor.set_template_expiry(Some(false));
        }

        let (changes, mut milestones) =
            self.claims
                .prioritise(changes, self.tables.desired(), &target);
        let mut last_error = None;
        let mut applied = 0;
        self.claims.complete(applied, &mut milestones);

        for batch in changes.chunks(BATCH_SIZE) {
            if let Err(error) = self.apply_batch(batch) {
                last_error = Some(Arc::new(error));
            }
            applied += batch.len();
            self.claims.complete(applied, &mut milestones);

            // A short batch is the last one, so there is nothing left to interrupt.
            self.backlog.extend(self.commands.try_iter());
            if !self.backlog.is_empty() && batch.len() == BATCH_SIZE {
                self.tables.request_full_comparison();
                return;
            }
        }

        self.evictor
            .set_template_expiry(self.tables.expires_templates());
        self.evictor.expire_flows(&mut self.ipvs);
        self.tables.share_servers(&target);
        self.status
            .send_modify(|status| status.service_error = last_error);
        self.reconcile_settings();

        if !self.shutdown_waiters.is_empty() {
            self.finish_shutdown();
        }
    }

    /// Sends `batch` to the kernel, and updates the copy of its table. Logs all failures, and
    /// returns the last.
    fn apply_batch(&mut self, batch: &[Change]) -> Result<(), KernelError> {
        let errors = self.progress.track(|| self.ipvs.apply(batch));
        if errors.is_empty() {
            self.tables.record_applied(batch);
        } else {
            self.tables.request_full_comparison();
            self.read_table(ReadMode::Uninterrupted);
        }

        let mut result = Ok(());
        for error in errors {
            tracing::error!(%error, "cannot update IPVS; will retry");
            result = Err(error);
        }
        result
    }

    /// Gives up the managed scope, and answers the callers that wait for the shutdown.
    fn finish_shutdown(&mut self) {
        // After a clean stop, a service with the same key belongs to another program.
        if let Err(error) = self.ownership.set_scope(&Scope::default(), &mut self.ipvs) {
            tracing::error!(%error, "cannot remove an IPVS service at shutdown");
        }

        for waiter in self.shutdown_waiters.drain(..) {
            waiter.send(()).ok();
        }
    }

    /// Applies the timeouts and sync daemons, and publishes the result. A persistent error is
    /// logged only once.
    fn reconcile_settings(&mut self) {
        let result = self.settings.reconcile(
            &mut self.ipvs,
            self.tables.enabled(),
            self.tables.programmed(),
        );

        let previous_error = self
            .status
            .borrow()
            .settings_error
            .as_ref()
            .map(ToString::to_string);
        match &result {
            Ok(1..) => {
                tracing::warn!("reverted external changes to the IPVS sync daemons or timeouts");
            }
            Err(error) if previous_error != Some(error.to_string()) => {
                tracing::error!(%error, "cannot set the IPVS sync daemons or timeouts; will retry");
            }
            Ok(0) | Err(_) => {}
        }

        self.status.send_modify(|status| {
            status.repaired += result.as_ref().unwrap_or(&0);
            status.settings_error = result.err().map(Arc::new);
        });
    }

    // Reading from the kernel.

    /// Reads the entries that the services `keys` have for `server`.
    fn read_server(
        &mut self,
        keys: &[ServiceKey],
        server: Endpoint,
    ) -> Result<ServerReading, KernelError> {
        let is_programmed = keys.iter().all(|key| self.programmed().contains_key(key));
        if !is_programmed || self.settings.has_unbound_connections() {
            return Ok(ServerReading::NotReady);
        }

        let mut entries = Vec::new();
        for key in keys {
            let servers = self.ipvs.servers(key)?;
            entries.extend(servers.into_iter().find(|entry| entry.endpoint == server));
        }
        if entries.is_empty() {
            return Ok(ServerReading::Absent);
        }

        let mut connections = Connections::default();
        for entry in &entries {
            connections += entry.connections;
        }
        let timeouts = self.ipvs.timeouts()?;
        Ok(ServerReading::Present {
            packets: entries.iter().map(|entry| entry.traffic.packets_in).sum(),
            idle_timeout: timeouts.tcp.max(timeouts.udp),
            has_weight: entries.iter().any(|entry| entry.server.weight > 0),
            connections,
        })
    }

    /// Refreshes the copy of the kernel's table, and the statistics. Returns whether it finished.
    ///
    /// It stops after an error, or when `mode` lets a command interrupt it.
    fn read_table(&mut self, mode: ReadMode) -> bool {
        let mut table = Table::new();
        let mut stats = TableStats::new();
        let visit = |key, mut service: Service, service_stats| {
            if let Some(previous) = self.tables.programmed().get(&key) {
                service.share_servers(previous);
                if let Some(layout) = &mut service.layout
                    && let Some(previous) = &previous.layout
                {
                    layout.restore_weights(previous);
                }
            }

            table.insert(key, service);
            stats.insert(key, service_stats);
            self.progress.advance();

            self.backlog.extend(self.commands.try_iter());
            !self
                .backlog
                .iter()
                .any(|command| mode.is_interrupted_by(command))
        };
        let result = self
            .progress
            .track(|| self.ipvs.visit_services(self.tables.scope(), visit));

        match result {
            Ok(true) => {
                self.tables.set_programmed(table);
                self.status.send_modify(|status| {
                    status.stats = Arc::new(stats);
                    status.stats_read_at_ms =
                        Timestamp::now().as_millisecond().try_into().unwrap_or(0);
                });
                true
            }
            Ok(false) => false,
            Err(error) => {
                self.status
                    .send_modify(|status| status.service_error = Some(Arc::new(error)));
                false
            }
        }
    }

    /// Reverts external changes and retries failed ones.
    fn audit(&mut self) {
        let expected = self.programmed().clone();
        if !self.read_table(ReadMode::Interruptible) {
            return;
        }

        let repairs = diff(self.programmed(), &expected);
        if let Some(first) = repairs.first() {
            tracing::warn!(changes = repairs.len(), %first, "reverting external changes to IPVS");
            self.status
                .send_modify(|status| status.repaired += repairs.len() as u64);
        }

        // Resumed services stay unchanged until the health monitor has first reported.
        if self.tables.desired().is_some() || self.tables.enabled().is_empty() {
            self.reconcile();
        }
    }
}

/// The names of the IPVS schedulers that the services of `config` use.
pub(super) fn schedulers(config: &Config) -> BTreeSet<&'static str> {
    config
        .services
        .values()
        .map(|service| service.scheduler)
        .collect()
}

/// Makes the kernel load `schedulers` now. A missing kernel module would otherwise only be noticed
/// during a failover.
fn load_schedulers(ipvs: &mut Ipvs, schedulers: &BTreeSet<&'static str>) -> Result<(), LvsError> {
    for name in schedulers {
        ipvs.load_scheduler(name)
            .map_err(|cause| LvsError::Scheduler { name, cause })?;
    }
    Ok(())
}
