//! Measures the cost and convergence time of health gossip. All directors run the daemon's health state machine and
//! gossip in one process. Check results are simulated and messages are passed in memory, so the cost of probes and of
//! the transport is excluded.

use super::checks::process_cpu_time;
use anyhow::{Context, Result, ensure};
use hamesh::config::HealthConfig;
use hamesh::health::{Action, CheckReport, CheckResult, Event, HealthMonitor, WeightAdjustment};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_gossip::{Gossip, GossipTransport, INTERVAL, live_facts};
use hamesh_raft::command::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::sleep;

#[derive(clap::Args, Debug)]
pub struct Options {
    /// Number of directors
    #[arg(long, default_value_t = 24)]
    directors: u64,
    /// Number of servers, each checked once per second
    #[arg(long, default_value_t = 10_000)]
    targets: u32,
    /// Duration of the steady-state measurement
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Number of consecutive server failures
    #[arg(long, default_value_t = 10)]
    failures: u32,
    /// Give each server its own dynamic weight, as a check script can
    #[arg(long)]
    weights: bool,
}

const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of directors that must report a failure before the server is removed.
const REQUIRED_REPORTS: usize = 2;
/// Long enough for the directors to discover each other and to check every server.
const WARM_UP: Duration = Duration::from_secs(6);

/// The state that all directors share.
struct Shared {
    peers: Mutex<BTreeMap<NodeId, Arc<Gossip>>>,
    /// The index of the failing server, or `u64::MAX` for none.
    failing: AtomicU64,
    /// When each changed observation was published.
    reports: Mutex<Vec<Instant>>,
    bytes: AtomicU64,
    weights: bool,
}

struct MemoryTransport {
    node: NodeId,
    shared: Arc<Shared>,
}

impl GossipTransport for MemoryTransport {
    fn send(&self, to: NodeId, bytes: Vec<u8>) {
        self.shared.bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        let peer = lock(&self.shared.peers).get(&to).cloned();
        if let Some(peer) = peer {
            peer.receive(self.node, bytes);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Mirrors the daemon's health thread. Publishes the number of servers in the director's table to `table`.
async fn run_director(
    node: NodeId,
    mut health: HealthMonitor,
    gossip: Arc<Gossip>,
    shared: Arc<Shared>,
    table: watch::Sender<usize>,
) {
    let mut facts = gossip.facts();
    let mut events = vec![Event::Tick];
    if node == NodeId(1) {
        events.push(Event::HeldInstances(["web".to_owned()].into()));
    }
    loop {
        while let Some(event) = events.pop() {
            for action in health.handle(LeaseInstant::now(), event) {
                match action {
                    Action::RunCheck(id, target) => {
                        let fails = server_index(target.address) == shared.failing.load(Ordering::Relaxed);
                        let dynamic = u32::try_from(server_index(target.address) % 253)
                            .map_or(WeightAdjustment::Configured, WeightAdjustment::Absolute);
                        let weight = if shared.weights { dynamic } else { WeightAdjustment::Configured };
                        let result = if fails {
                            CheckResult::Down("simulated failure".to_owned())
                        } else {
                            CheckResult::Up(weight)
                        };
                        events.push(Event::CheckCompleted(id, CheckReport { result, elapsed: Duration::ZERO }));
                    }
                    Action::Publish(key, value) => {
                        if key.starts_with("seen") {
                            lock(&shared.reports).push(Instant::now());
                        }
                        match value {
                            Some(value) => gossip.set_fact(key, value),
                            None => gossip.remove_fact(key),
                        }
                    }
                    Action::SetServices(services) => {
                        let size = services[&"web".into()].values().map(|service| service.servers.len()).sum();
                        table.send_replace(size);
                    }
                    Action::Notify(_) | Action::Changed(_) | Action::PathDegraded(..) | Action::ServicesReady(_) => {}
                }
            }
        }
        let pause = health.next_deadline().map_or(Duration::MAX, |deadline| LeaseInstant::now().wait_time(deadline));
        events.push(tokio::select! {
            changed = facts.changed() => {
                if changed.is_err() {
                    return;
                }
                Event::Gossip(live_facts(&facts.borrow_and_update()))
            }
            () = sleep(pause) => Event::Tick,
        });
    }
}

/// The index of a server in [`super::checks::services`].
fn server_index(address: SocketAddr) -> u64 {
    match address {
        SocketAddr::V4(address) => u64::from(address.ip().to_bits() & 0x00FF_FFFF) - 0x01_0000,
        SocketAddr::V6(_) => u64::MAX,
    }
}

pub fn run(options: &Options) -> Result<()> {
    tokio::runtime::Builder::new_multi_thread().enable_all().build()?.block_on(measure(options))
}

async fn measure(options: &Options) -> Result<()> {
    let (directors, targets) = (options.directors, usize::try_from(options.targets)?);
    println!("{directors} directors, {targets} servers");
    let shared = Arc::new(Shared {
        peers: Mutex::default(),
        failing: AtomicU64::new(u64::MAX),
        reports: Mutex::default(),
        bytes: AtomicU64::new(0),
        weights: options.weights,
    });
    let services = super::checks::services(options.targets);
    let nodes: BTreeSet<NodeId> = (1..=directors).map(NodeId).collect();
    let mut tables = Vec::new();
    for node in nodes.iter().copied() {
        let transport = Arc::new(MemoryTransport { node, shared: shared.clone() });
        let gossip = Arc::new(Gossip::start(node, 1, "bench", nodes.clone(), transport, INTERVAL).await?);
        lock(&shared.peers).insert(node, gossip.clone());
        let health = HealthMonitor::new(LeaseInstant::now(), node, HealthConfig::default(), &services);
        let (sender, table) = watch::channel(0);
        tokio::spawn(run_director(node, health, gossip, shared.clone(), sender));
        tables.push(table);
    }
    sleep(WARM_UP).await;
    wait_table_sizes(&mut tables, targets).await?;

    let (before, started) = (process_cpu_time(), Instant::now());
    shared.bytes.store(0, Ordering::Relaxed);
    sleep(Duration::from_secs(options.seconds)).await;
    let total_percent = (process_cpu_time() - before).as_secs_f64() / started.elapsed().as_secs_f64() * 100.0;
    let cpu_percent = total_percent / directors as f64;
    let bytes = shared.bytes.load(Ordering::Relaxed) as f64 / started.elapsed().as_secs_f64() / directors as f64;
    println!("steady state, per director: {cpu_percent:.2} % of a core, {:.0} kB/s of gossip sent", bytes / 1e3);

    let mut delays = Vec::new();
    for failure in 0..options.failures {
        lock(&shared.reports).clear();
        shared.failing.store(u64::from(options.targets / options.failures.max(1) * failure), Ordering::Relaxed);
        wait_table_sizes(&mut tables, targets - 1).await?;
        let done = Instant::now();
        let agreed = *lock(&shared.reports)
            .get(REQUIRED_REPORTS - 1)
            .context("a server was removed before enough directors reported it")?;
        delays.push(done.saturating_duration_since(agreed));
        shared.failing.store(u64::MAX, Ordering::Relaxed);
        wait_table_sizes(&mut tables, targets).await?;
        // Let every observer publish the recovery before the next failure.
        sleep(Duration::from_secs(2)).await;
    }
    delays.sort();
    let (median, slowest) = (delays.get(delays.len() / 2), delays.last());
    let (median, slowest) =
        (median.context("--failures must be at least 1")?, slowest.context("--failures must be at least 1")?);
    println!("confirmed failure to removal on all directors: median {median:.0?}, max {slowest:.0?}");
    Ok(())
}

/// Waits until every director's table has this number of servers.
async fn wait_table_sizes(tables: &mut [watch::Receiver<usize>], servers: usize) -> Result<()> {
    let wait = async {
        for table in tables.iter_mut() {
            table.wait_for(|size| *size == servers).await?;
        }
        anyhow::Ok(())
    };
    let result = tokio::time::timeout(CONVERGENCE_TIMEOUT, wait).await;
    let sizes: Vec<usize> = tables.iter().map(|table| *table.borrow()).collect();
    ensure!(
        result.is_ok_and(|result| result.is_ok()),
        "timed out waiting for {servers} servers: the tables have {sizes:?}"
    );
    Ok(())
}
