//! The handle through which other threads control the IPVS reconciler.

use super::ownership::{remove_stale_services, scope};
use super::progress::Progress;
use super::reconciler::{
    Command, IpvsStatus, LvsError, Reconciler, ServerReading, StartOptions, schedulers,
};
use futures_util::future::join_all;
use hamesh_config::{Config, ServiceConfig};
use hamesh_kernel::thread::lock;
use hamesh_kernel::{KernelError, sysctl};
use hamesh_model::ipvs::{DesiredServices, ServiceCounters, ServiceGroup, Table};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

/// How long the takeover of a VIP waits for a single kernel request. A batch takes about 10 ms, or
/// 100 ms on a slow, busy machine.
const STALL_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the takeover of a VIP waits for its services in total. This is enough for about 100,000
/// real servers on a slow machine.
const ENABLE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a reload waits for the kernel to load its schedulers.
const LOAD_SCHEDULERS_TIMEOUT: Duration = Duration::from_secs(5);
const STARTUP_TIMEOUT: Duration = Duration::from_mins(1);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether the daemon programs the kernel's IPVS table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum IpvsMode {
    /// Services are programmed while this node holds their lease.
    #[default]
    Enabled,
    /// `hamesh run --no-ipvs`: health checks run, but IPVS is neither read nor changed.
    Disabled,
}

/// A handle to the IPVS reconciler. Commands are discarded until [`Self::start`] has started the
/// thread.
#[derive(Clone, Default)]
pub struct Lvs(Arc<Shared>);

#[derive(Default)]
struct Shared {
    mode: IpvsMode,
    /// The services kept from the previous run, until [`Lvs::take_resumed_services`] takes them.
    resumed_services: Mutex<Table>,
    /// The channel to the thread. It is set once the thread has started.
    commands: OnceLock<Sender<Command>>,
    progress: Arc<Progress>,
    status: watch::Sender<IpvsStatus>,
}

impl Lvs {
    /// Creates a handle without starting the thread.
    pub fn new(mode: IpvsMode) -> Self {
        Self(Arc::new(Shared {
            mode,
            ..Shared::default()
        }))
    }

    /// Whether the daemon runs with `--no-ipvs`.
    pub fn is_disabled(&self) -> bool {
        self.0.mode == IpvsMode::Disabled
    }

    /// Prepares IPVS for `config`, at startup and before each reload. Blocks, and must not be
    /// called concurrently.
    ///
    /// The thread starts with the first configuration that has services. Services left by an
    /// earlier run are removed, except those of the `resumed` groups. Once the thread runs, this
    /// only loads the required schedulers and sets the sysctls.
    pub fn start(&self, config: &Config, resumed: BTreeSet<ServiceGroup>) -> Result<(), LvsError> {
        if self.is_disabled() {
            return Ok(());
        }

        self.prepare_reconciler(config, resumed)?;

        // The sysctls exist only after the reconciler has loaded IPVS.
        if config.services.values().any(|service| service.anycast) {
            sysctl::schedule_established_flows()?;
        }
        Ok(())
    }

    /// Starts the thread if `config` needs it, or makes the running one load the schedulers.
    fn prepare_reconciler(
        &self,
        config: &Config,
        resumed: BTreeSet<ServiceGroup>,
    ) -> Result<(), LvsError> {
        if self.0.commands.get().is_some() {
            let (done, loaded) = channel();
            self.send(Command::LoadSchedulers(schedulers(config), done));
            // A timeout does not show that a scheduler is missing.
            return loaded
                .recv_timeout(LOAD_SCHEDULERS_TIMEOUT)
                .unwrap_or(Ok(()));
        }

        if config.services.is_empty() {
            return Ok(remove_stale_services(&config.node.data_dir, &config.ipvs)?);
        }

        self.spawn_reconciler(StartOptions::new(config, resumed))
    }

    /// Starts the thread, and waits until it has removed the stale services.
    fn spawn_reconciler(&self, options: StartOptions) -> Result<(), LvsError> {
        let (command_tx, commands) = channel();
        let (ready_tx, ready) = channel();
        let status = self.0.status.clone();
        let progress = self.0.progress.clone();

        let run = move || match Reconciler::new(options, commands, status, progress) {
            Ok(reconciler) => {
                ready_tx.send(Ok(reconciler.programmed().clone())).ok();
                reconciler.run();
            }
            Err(error) => {
                ready_tx.send(Err(error)).ok();
            }
        };
        std::thread::Builder::new()
            .name("ipvs".to_owned())
            .spawn(run)
            .map_err(LvsError::Thread)?;

        let services = ready
            .recv_timeout(STARTUP_TIMEOUT)
            .map_err(|_| LvsError::StartupTimeout)??;
        *lock(&self.0.resumed_services) = services;
        self.0.commands.set(command_tx).ok();
        Ok(())
    }

    /// Applies the managed addresses, sync daemon and timeouts of `config`.
    ///
    /// After a rejected reload, call this with the running configuration to undo [`Self::start`].
    pub fn configure(&self, config: &Config) {
        self.send(Command::Configure(scope(config), config.ipvs.clone()));
    }

    /// Takes the services that were kept from the previous run. Later calls return an empty table.
    pub fn take_resumed_services(&self) -> Table {
        std::mem::take(&mut lock(&self.0.resumed_services))
    }

    /// Replaces the desired services of all groups.
    pub fn set_services(&self, services: DesiredServices) {
        self.send(Command::SetServices(services));
    }

    /// Replaces some of the services that were passed to [`Self::set_services`]. Only these are
    /// reconciled.
    pub fn update_services(&self, services: DesiredServices) {
        self.send(Command::UpdateServices(services));
    }

    /// Starts to program the services of `groups`, whether or not the returned future is polled.
    ///
    /// The future completes when that is done, or earlier if IPVS is so slow that the VIPs should
    /// not wait for it.
    pub fn enable(&self, groups: Vec<ServiceGroup>) -> impl Future<Output = ()> + Send + use<> {
        let mut receivers = Vec::with_capacity(groups.len());
        for group in &groups {
            let (done, completion) = oneshot::channel();
            self.send(Command::Enable(group.clone(), done));
            receivers.push(completion);
        }

        let mut completions = join_all(receivers);
        let progress = self.0.progress.clone();
        let start = Instant::now();

        async move {
            let mut snapshot = progress.snapshot();
            while timeout(STALL_TIMEOUT, &mut completions).await.is_err() {
                let stalled = progress.is_stalled_since(snapshot);
                if stalled || start.elapsed() >= ENABLE_TIMEOUT {
                    let reason = if stalled {
                        "IPVS is not responding"
                    } else {
                        "the table is very large"
                    };
                    warn_incomplete(&groups, reason);
                    return;
                }

                snapshot = progress.snapshot();
            }
        }
    }

    /// Starts to send the connections of the services of `groups` to the other directors, if
    /// connection sync is configured. The future completes when that has ended, successfully or
    /// not.
    pub fn replay_connections(
        &self,
        groups: Vec<ServiceGroup>,
    ) -> impl Future<Output = ()> + Send + use<> {
        let (done, completion) = oneshot::channel();
        self.send(Command::ReplayConnections(groups, done));
        async move {
            completion.await.ok();
        }
    }

    /// Removes the services of `group` in the background.
    pub fn disable(&self, group: ServiceGroup) {
        self.send(Command::Disable(group));
    }

    /// Removes all services and stops the sync daemons. Waits for at most two seconds.
    pub async fn shut_down(&self) {
        let (done, completion) = oneshot::channel();
        self.send(Command::ShutDown(done));
        if timeout(SHUTDOWN_TIMEOUT, completion).await.is_err() {
            tracing::warn!("timed out removing IPVS services; the next start will remove them");
        }
    }

    /// Returns the latest counters of `service`, or `None` if it is not programmed on this node.
    pub fn counters(&self, service: &ServiceConfig) -> Option<ServiceCounters> {
        let IpvsStatus {
            stats,
            stats_read_at_ms: read_at_ms,
            ..
        } = self.status();

        let mut counters = None;
        for listener in service.listen.iter().filter_map(|key| stats.get(key)) {
            let sum = counters.get_or_insert(ServiceCounters {
                read_at_ms,
                ..ServiceCounters::default()
            });
            sum.traffic += listener.traffic;
            sum.active_connections += listener.active_connections();
        }

        counters
    }

    /// Reads the entries of `server` from the kernel. The statistics of [`Self::status`] can be
    /// older than a drain.
    pub async fn read_server(
        &self,
        service: &ServiceConfig,
        server: SocketAddr,
    ) -> Result<ServerReading, KernelError> {
        let (done, reading) = oneshot::channel();
        self.send(Command::ReadServer(
            service.listen.clone(),
            server.into(),
            done,
        ));
        reading.await.unwrap_or(Ok(ServerReading::NotReady))
    }

    /// Returns the latest errors and statistics.
    pub fn status(&self) -> IpvsStatus {
        self.0.status.borrow().clone()
    }

    fn send(&self, command: Command) {
        if let Some(commands) = self.0.commands.get() {
            commands.send(command).ok();
        }
    }
}

/// Logs that the VIPs of `groups` no longer wait for their services.
fn warn_incomplete(groups: &[ServiceGroup], reason: &str) {
    let names: Vec<_> = groups.iter().map(ToString::to_string).collect();
    let groups = names.join(", ");
    tracing::warn!(
        groups,
        reason,
        "serving before all IPVS services are programmed"
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use futures_util::future::BoxFuture;
    use hamesh_config::{ClusterConfig, NodeConfig};
    use hamesh_testing::TIMEOUT;
    use tokio::runtime::Builder;
    use tokio::time::sleep;

    /// Starts a claim. The test replaces the IPVS thread, and completes the claim through the
    /// sender.
    fn start_claim(lvs: &Lvs) -> (BoxFuture<'static, ()>, oneshot::Sender<()>) {
        let (sender, commands) = channel();
        lvs.0.commands.set(sender).unwrap();
        let mut claim = lvs.enable(vec!["web".into()]).boxed();
        let Ok(Command::Enable(_, done)) = commands.try_recv() else {
            panic!("expected Command::Enable")
        };
        assert!((&mut claim).now_or_never().is_none());
        (claim, done)
    }

    /// Lets the claim check for progress exactly once. Returns whether it stopped waiting.
    async fn ends_at_next_check(claim: &mut BoxFuture<'static, ()>) -> bool {
        sleep(STALL_TIMEOUT).await;
        claim.now_or_never().is_some()
    }

    fn during_kernel_call(test: impl AsyncFnOnce(&Lvs)) {
        let lvs = Lvs::default();
        let runtime = Builder::new_current_thread().enable_time().build().unwrap();
        lvs.0.progress.track(|| runtime.block_on(test(&lvs)));
    }

    #[tokio::test]
    async fn claim_waits_while_the_thread_computes() {
        let (mut claim, done) = start_claim(&Lvs::default());
        assert!(!ends_at_next_check(&mut claim).await);
        done.send(()).unwrap();
        assert!(claim.now_or_never().is_some());
    }

    #[test]
    fn claim_stops_waiting_when_a_kernel_call_hangs() {
        during_kernel_call(async |lvs| {
            let (mut claim, _done) = start_claim(lvs);
            assert!(ends_at_next_check(&mut claim).await);
        });
    }

    #[test]
    #[ignore = "slow"]
    fn claim_waits_up_to_its_limit_while_the_kernel_makes_progress() {
        during_kernel_call(async |lvs| {
            let start = Instant::now();
            let (mut claim, _done) = start_claim(lvs);
            lvs.0.progress.advance();
            while !ends_at_next_check(&mut claim).await {
                assert!(start.elapsed() < TIMEOUT, "the claim never ends");
                lvs.0.progress.advance();
            }
            assert!(start.elapsed() >= ENABLE_TIMEOUT);
        });
    }

    #[tokio::test]
    async fn disabled_ipvs_starts_no_thread_and_delays_no_claim() {
        let cluster = ClusterConfig::from_toml(
            r#"
        [vip.web]
        interface = "eth0"
        vrid = 51
        addresses = ["203.0.113.10/24"]
        [service.web]
        vip = "web"
        listen = "203.0.113.10:80"
        forwarding = "nat"
        server = [{ address = "10.0.5.11:80" }]
        "#,
        );
        let config = cluster
            .unwrap()
            .resolve(&NodeConfig::new("lb1", ([10, 0, 0, 1], 7112).into()))
            .unwrap();
        let lvs = Lvs::new(IpvsMode::Disabled);
        lvs.start(&config, BTreeSet::new()).unwrap();
        assert!(lvs.0.commands.get().is_none());
        assert!(lvs.enable(vec!["web".into()]).now_or_never().is_some());
    }
}
