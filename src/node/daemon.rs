//! Starting and stopping a node.
//!
//! What a killed predecessor left is taken care of before anything else: its gate is adopted and its session resumed if
//! the may-act record and the gate belong together, or the gate is shut and the addresses are removed.

use super::address_change;
use crate::lvs::{Lvs, IpvsMode};
use super::beside;
use super::certificate;
use super::cleanup::{GATE_LEFT, remove_own_gate};
use super::core::{Core, lock};
use super::director::Silence;
use super::errands;
use super::flight::{InFlightGuard, InFlightProposals};
use super::lane::{Lane, LaneInput, LaneOutput, LaneStatus};
use super::lease_tracker::LeaseTracker;
use super::members;
use crate::notify::NotifyHandle;
use super::pace::Pace;
use super::ports::{Notes, OverMesh};
use super::prepare::Prepared;
use super::reload::{reload, say_wishes};
use super::restart::{self, Running};
use super::roster;
use super::service::Ear;
use super::signals::{Ends, Signals, ignore_dump_requests};
use crate::admin;
use crate::config::{self, Config};
use crate::health::{HealthChecker, HealthHandles};
use crate::kernel::watchdog::Watchdog;
use crate::mesh::pki::identity::{self, Identity};
use crate::mesh::transport::LeaseEndpoint;
use crate::mesh::transport::Mesh;
use crate::mesh::transport::PeerConnectivity;
use crate::mesh::transport::ConnectionTiming;
use anyhow::{Context, anyhow, bail};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::grantor::Grantor;
use hamesh_fencing::voter::Voter;
use hamesh_gossip::Gossip;
use hamesh_raft::Store;
use hamesh_raft::command::{NewMember, Command, NodeId, Role};
use hamesh_raft::{ProposeError, Raft, RaftStatus, ClusterView};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::runtime::Builder;
use tokio::signal::unix::Signal;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{sleep, timeout};

/// The lane's queues; more than minds ever want at once.
const QUEUE: usize = 1024;
/// Between `hamesh init` and the end of the first start this file stands beside the identity.
const FOUNDING: &str = "founding";
/// In the data directory once a member knew a later start of this node: why. What was written here since is of no use.
const OUTLIVED: &str = "outlived";
/// How long a stop waits for the handover and for the removal of services and addresses.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(20);
/// Between two looks at whether a node without Raft still holds anything.
const STILL_HELD: Duration = Duration::from_millis(500);
/// The fact that says so of a node, and why.
pub(crate) const RAFT_STOPPED: &str = "raft stopped";

/// Marks a data directory as one whose cluster is not founded yet: `hamesh init` ends with it.
///
/// # Errors
/// The directory cannot be written.
pub fn mark_founding(data_dir: &Path) -> anyhow::Result<()> {
    Ok(identity::write_atomically(&data_dir.join(FOUNDING), b"", 0o600)?)
}

/// How a run ended.
#[derive(Debug)]
pub enum Ending {
    /// Its VIPs are handed over, its session is closed.
    Closed,
    /// It is to be replaced, and keeps its lease alive until it is.
    Kept(Running),
}

/// What a node is told to do in the end.
enum Stop {
    HandOver,
    Restart,
}

/// Runs the node of `config`, read from `file`, until it is told to stop.
///
/// # Errors
/// Why it did not start, or could not go on.
pub fn run(file: &Path, config: Config, ipvs: IpvsMode) -> anyhow::Result<Ending> {
    // From here on a stop is a hand-over, however early it comes: a start may just have resumed a session.
    let signals = Signals::catch()?;
    restart::end_children();
    Raft::warm_up();
    let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let result = runtime.block_on(node(file.to_owned(), config, ipvs, signals));
    if let Ok(Some(ends)) = result {
        return Ok(Ending::Kept(Running::of(runtime, ends)));
    }
    runtime.shutdown_timeout(Duration::from_millis(500));
    result.map(|_| Ending::Closed)
}

/// What the lane's thread gets once Raft runs.
struct LaneParts {
    me: NodeId,
    identity: Arc<Identity>,
    voter: Arc<Mutex<Voter>>,
    grantor: Arc<Mutex<Grantor>>,
    view: watch::Receiver<ClusterView>,
    standing: watch::Receiver<RaftStatus>,
    replication: watch::Receiver<hamesh_raft::ReplicationStatus>,
    inputs: mpsc::Receiver<LaneInput>,
    outputs: mpsc::UnboundedSender<(LaneOutput, Option<InFlightGuard>)>,
    status: Arc<Mutex<Arc<LaneStatus>>>,
    incarnation: u64,
    mesh: watch::Receiver<BTreeMap<NodeId, PeerConnectivity>>,
    silence: Silence,
}

/// Returns what may still end a run that is to be replaced, and nothing of one that has ended.
async fn node(file: PathBuf, config: Config, ipvs: IpvsMode, mut signals: Signals) -> anyhow::Result<Option<Ends>> {
    let started = LeaseInstant::now();
    let config = Arc::new(config);
    let data_dir = config.node.data_dir.clone();
    let identity = Arc::new(Identity::load(&data_dir)?);
    certificate::renew_at_start(&identity, &data_dir);
    let record = &identity.record;
    if record.name != config.node.name {
        bail!(
            "{} holds the identity of {}, and this node is called {}: one of the two is wrong",
            data_dir.display(),
            record.name,
            config.node.name
        );
    }
    let me = record.id;
    let director = config.node.role == Role::Director;
    if director && !config.node.guard {
        beside::refuse_another(&config).await?;
    }
    if director && crate::notify::is_cold_start(&config, restart::is_restarted_in_place()) {
        tokio::select! {
            () = crate::notify::run_lifecycle_script("startup", config.notify.startup.as_ref()) => {}
            _ = signals.ends.term.recv() => return Ok(None),
            _ = signals.ends.int.recv() => return Ok(None),
        }
    }
    // Before anything that can take long: what a killed predecessor left.
    let (parts_in, parts) = oneshot::channel();
    let (prepared_in, prepared) = oneshot::channel();
    let lane_config = config.clone();
    let balance = Lvs::new(ipvs);
    if balance.is_disabled() {
        tracing::warn!("IPVS disabled by --no-ipvs");
    }
    let lane_balance = balance.clone();
    let lane = std::thread::Builder::new().name("lane".to_owned());
    let lane = lane.spawn(move || {
        lane_thread(lane_config, lane_balance, prepared_in, parts)
            .inspect_err(|error| tracing::error!("the thread that keeps leases has ended: {error:#}"))
    })?;
    let lease_tracker = prepared.await.context("the lane's thread ended")??;

    let founding = data_dir.join(FOUNDING).exists();
    if let Ok(why) = std::fs::read_to_string(data_dir.join(OUTLIVED)) {
        bail!("{why}. Remove {} and `hamesh join` anew", data_dir.display());
    }
    let store = Store::open(&data_dir)?;
    // Before this start counts: the next one is to say it too.
    if store.incarnation() == 0 && me == NodeId(1) && !founding {
        bail!(
            "{} has no Raft log, but this node is a member: its disk was lost. Remove the directory and `hamesh join` anew",
            data_dir.display()
        );
    }
    let incarnation = store.next_incarnation(fastrand::u16(..))?;
    let silence = Silence::default();
    let ear = Arc::new(Ear::new(silence.clone()));
    let mesh = Mesh::bind(config.node.listen, identity.clone(), incarnation, ConnectionTiming::MESH, ear.clone())?;
    let first = identity::initial_members(&data_dir)?;
    mesh.set_members(first.clone());
    if let Err(refusal) = address_change::check_at_start(me, config.node.listen, &store, &first, &mesh).await {
        return Err(record_refusal(&data_dir, &refusal.to_string()));
    }
    let voter = Arc::new(Mutex::new(Voter::new(me, started)));
    let grantor = Arc::new(Mutex::new(Grantor::new(started, config.lease.damping)));
    let raft_timing = hamesh_raft::Timing {
        heartbeat: config.lease.raft.heartbeat,
        election_min: config.lease.raft.election_min,
        election_max: config.lease.raft.election_max,
    };
    let observer = Arc::new(Notes { voter: voter.clone() });
    let wire = Arc::new(OverMesh(mesh.clone(), silence.clone()));
    let raft = Raft::start(me, store, raft_timing, wire.clone(), observer).await?;
    let peers = raft.view().borrow().state.members.keys().copied().collect();
    let cluster = identity.record.cluster.to_string();
    let gossip = Gossip::start(me, incarnation, &cluster, peers, wire, hamesh_gossip::INTERVAL).await?;
    let (lane_in, inputs) = mpsc::channel(QUEUE);
    let (outputs, lane_out) = mpsc::unbounded_channel();
    let lane_status = Arc::new(Mutex::new(Arc::new(LaneStatus::default())));
    let parts = LaneParts {
        me,
        identity: identity.clone(),
        voter,
        grantor: grantor.clone(),
        view: raft.view(),
        standing: raft.status(),
        replication: raft.replication(),
        inputs,
        outputs,
        status: lane_status.clone(),
        incarnation,
        mesh: mesh.connectivity(),
        silence: silence.clone(),
    };
    let authority = Mutex::new(identity.authority.clone());
    let notices = NotifyHandle::start(&config, lease_tracker.take())?;
    let (current, effects) = (watch::Sender::new(config.clone()), lane_in.clone());
    let bfd = crate::bfd::Bfd::start(&config.bfd)?;
    let tracks = crate::track::start(crate::track::TrackInputs { config: current.subscribe(), interfaces: watch::channel(BTreeMap::new()).1, bfd: bfd.status(), report: Box::new(move |group, effect| drop(effects.try_send(LaneInput::Weigh(group, effect)))) })?;
    let core = Arc::new(Core {
        me,
        incarnation,
        silence,
        file,
        current,
        reloading: tokio::sync::Mutex::new(()),
        restart: tokio::sync::Notify::new(),
        identity,
        raft,
        mesh,
        gossip,
        grantor,
        lane: lane_in,
        lane_status,
        health: std::sync::OnceLock::new(),
        tracks,
        bfd,
        host_findings: watch::Sender::default(),
        notices,
        balance,
        authority,
    });
    ear.open(core.clone());
    if founding {
        found(&core).await?;
        std::fs::remove_file(data_dir.join(FOUNDING))
            .context("the cluster is founded, but its mark cannot be removed")?;
    }
    if parts_in.send(parts).is_err() {
        bail!("the lane's thread ended");
    }
    core.gossip.set_fact("version", env!("CARGO_PKG_VERSION"));
    say_wishes(&core, None);
    let (stopped_in, stopped) = oneshot::channel();
    tokio::spawn(errands::run(core.clone(), lane_out, stopped_in));
    tokio::spawn(roster::introduce(core.clone(), first));
    tokio::spawn(members::welcome_back(core.clone()));
    let housekeeping = tokio::spawn(members::keep(core.clone()));
    tokio::spawn(certificate::keep(core.clone()));
    tokio::spawn(errands::tell_neighbours(core.clone()));
    let (mut checks, mut still) = (None, None);
    if director {
        let lane = core.lane.clone();
        let checker = HealthChecker::start(HealthHandles {
            node: me,
            config: core.current.subscribe(),
            view: core.raft.view(),
            gossip: core.gossip.clone(),
            bfd: core.bfd.status(),
            lvs: core.balance.clone(),
            notifications: core.notices.clone(),
            on_path_degraded: Box::new(move |group, degraded| drop(lane.try_send(LaneInput::Short(group, degraded)))),
        })?;
        checks = Some(core.health.get_or_init(|| checker));
        
        super::host_check::start(core.current.subscribe(), core.host_findings.clone())?;
        still = Some(tokio::spawn(super::fixed::keep(core.config().statics.clone())));
    }
    let admin = admin::serve(core.clone())?;
    admin.spawn(reload_when_told(core.clone(), signals.hup));
    admin.spawn(ignore_dump_requests(signals.usr1));
    if let Some(path) = &core.config().node.watchdog {
        // The last of what may fail: an error after it would cost the machine.
        let watchdog = Watchdog::open(path).with_context(|| {
            format!("cannot open {}: is its driver loaded, or does another, such as systemd, feed it?", path.display())
        })?;
        tracing::info!(device = %path.display(), "the watchdog runs");
        core.lane.send(LaneInput::Watch(watchdog)).await.ok();
    }
    let readiness = tokio::spawn(super::readiness::report(core.clone()));
    let stop = until_stopped(&core, &mut signals.ends).await;
    readiness.abort();
    if let Ok(Stop::Restart) = stop {
        tracing::info!("restarting in place: the session goes on");
        // What a reload changed now would not be what the next run resumes.
        let _none = core.reloading.lock().await;
        if let Some(still) = still
            && let Ok(next) = config::load(&core.file)
        {
            still.abort();
            super::fixed::hand_on(&core.config().statics, &next.statics).await;
            core.notices.send_deleted(&core.config(), &next);
        }
        core.notices.finish(false).await;
        members::leave_leadership(&core).await;
        admin.close().await;
        // The others know at once that the connections are gone. The rest ends as in a crash, and the lane as the last.
        core.mesh.close().await;
        return Ok(Some(signals.ends));
    }
    tracing::info!("stopping: handing over");
    let stop_requested = Instant::now();
    if stop.is_ok() {
        // The VIPs stay up here while the successor starts.
        members::wait_for_successor(&core, stop_requested).await;
    }
    let gate = match core.lane.send(LaneInput::Stop).await {
        Ok(()) => timeout(CLEANUP_TIMEOUT, stopped).await.ok().and_then(Result::ok),
        Err(_) => None,
    };
    match gate {
        Some(Some(gate)) => {
            if let Err(error) = tokio::task::block_in_place(|| remove_own_gate(*gate)) {
                tracing::error!(error = format!("{error:#}"), "{GATE_LEFT}");
            }
        }
        None if director => tracing::error!(error = "the lease thread did not respond", "{GATE_LEFT}"),
        Some(None) | None => {}
    }
    if let Some(checks) = &checks {
        checks.shutdown().await;
    }
    core.notices.finish(true).await;
    if let Some(still) = still {
        still.abort();
        super::fixed::remove(&core.config().statics).await;
    }
    // It would take the vote back.
    housekeeping.abort();
    members::leave_vote(&core, stop_requested).await;
    members::leave_leadership(&core).await;
    admin.close().await;
    core.mesh.close().await;
    core.raft.stop().await;
    if lane.is_finished() {
        tracing::debug!("the lane has ended");
    }
    if director {
        crate::notify::run_lifecycle_script("shutdown", core.config().notify.shutdown.as_ref()).await;
    }
    stop.map(|_| None)
}

async fn reload_when_told(core: Arc<Core>, mut hup: Signal) {
    while hup.recv().await.is_some() {
        // It is logged there.
        reload(&core).await.ok();
    }
}

/// The first entries of a new cluster.
async fn found(core: &Core) -> anyhow::Result<()> {
    if let Err(hamesh_raft::BootstrapError::Stopped(why)) = core.raft.bootstrap().await {
        bail!("the cluster was not founded: {why:?}");
    }
    let (record, config) = (&core.identity.record, core.config());
    let node = &config.node;
    let founder = NewMember {
        name: record.name.clone(),
        role: record.role,
        rack: node.rack.clone(),
        address: node.listen,
        key: core.identity.key.hash(),
    };
    let found =
        Command::Bootstrap { cluster: record.cluster, name: record.cluster_name.clone(), epoch: record.epoch, first_member: founder };
    while core.state().cluster.is_none() {
        match timeout(Duration::from_secs(5), core.raft.propose(found.clone())).await {
            Ok(Ok(_)) => {}
            Ok(Err(ProposeError::NotLeader(_))) | Err(_) => sleep(Duration::from_millis(20)).await,
            Ok(Err(error)) => bail!("the cluster was not founded: {error}"),
        }
    }
    Ok(())
}

/// Waits until Raft has stopped here and no VIP is held any more: no lease rests on this node's disk, so what is held
/// stays, and moving it for a disk would do more harm. Returns why Raft has stopped.
async fn without_raft(core: &Core) -> String {
    let mut standing = core.raft.status();
    let stopped = standing.wait_for(|standing| standing.fatal.is_some()).await;
    let why = stopped.ok().and_then(|standing| standing.fatal.clone()).unwrap_or_else(|| "it has ended".to_owned());
    core.gossip.set_fact(RAFT_STOPPED, why.clone());
    tracing::error!(%why, "Raft has stopped on this node, and its vote does not count any more. What it holds stays here; \
        when the disk is well, restart hamesh");
    while lock(&core.lane_status).groups.values().any(|group| group.open) {
        sleep(STILL_HELD).await;
    }
    why
}

/// Disables this data directory and returns the error to exit with.
///
/// Otherwise a later start could reach an unused incarnation, or replace the original while that restarts.
fn record_refusal(data_dir: &Path, reason: &str) -> anyhow::Error {
    if let Err(error) = identity::write_atomically(&data_dir.join(OUTLIVED), reason.as_bytes(), 0o644) {
        tracing::error!(%error, "cannot record the refusal; do not start this node again");
    }
    anyhow!("the cluster does not take this node: {reason}. Remove {} and `hamesh join` anew", data_dir.display())
}

/// Registers, then waits for a signal or a fatal error.
async fn until_stopped(core: &Core, ends: &mut Ends) -> anyhow::Result<Stop> {
    let registered = async {
        match members::register(core).await {
            Ok(()) => {
                tracing::info!(node = %core.me, incarnation = core.incarnation, "registered");
                std::future::pending().await
            }
            Err(why) => why,
        }
    };
    let Ends { term, int, usr2 } = ends;
    let told = async {
        while usr2.recv().await.is_some() {
            match restart::may_replace(core).await {
                Ok(()) => return,
                Err(why) => tracing::error!(%why, "not restarted; this run goes on"),
            }
        }
    };
    let mut outlived = core.mesh.superseded();
    let is_outlived = async {
        match outlived.wait_for(Option::is_some).await {
            Ok(refusal) => refusal.as_ref().map(ToString::to_string).unwrap_or_default(),
            Err(_) => std::future::pending().await,
        }
    };
    tokio::select! {
        _ = term.recv() => Ok(Stop::HandOver),
        _ = int.recv() => Ok(Stop::HandOver),
        () = told => Ok(Stop::Restart),
        () = core.restart.notified() => Ok(Stop::Restart),
        why = without_raft(core) => bail!("Raft has stopped: {why}"),
        // Neither the promises of a voter nor the leases of a director live on without it.
        () = core.lane.closed() => bail!("no lease can be kept here: see the line before"),
        why = is_outlived => Err(record_refusal(&core.config().node.data_dir, &why)),
        why = registered => bail!("the cluster does not take this node: {why}. If its disk was lost or put back, remove {} and `hamesh join` anew",
            core.config().node.data_dir.display()),
    }
}

/// The lane's thread: first what was left, then the lane.
fn lane_thread(
    config: Arc<Config>,
    balance: Lvs,
    prepared: oneshot::Sender<anyhow::Result<LeaseTracker>>,
    parts: oneshot::Receiver<LaneParts>,
) -> anyhow::Result<()> {
    crate::kernel::realtime::enable(crate::kernel::realtime::LEASE_THREAD_PRIORITY);
    let runtime = Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let director = match config.node.role {
            Role::Director => match Prepared::new(config.clone(), balance).await {
                Ok(director) => Some(director),
                Err(error) => {
                    // The node's task says it.
                    prepared.send(Err(error)).ok();
                    return Ok(());
                }
            },
            Role::Witness => None,
        };
        prepared.send(Ok(director.as_ref().map(Prepared::lease_tracker).unwrap_or_default())).ok();
        let Ok(parts) = parts.await else { return Ok(()) };
        let LaneParts {
            me,
            identity,
            voter,
            grantor,
            view,
            standing,
            replication,
            inputs,
            outputs,
            status,
            incarnation,
            mesh,
            silence,
        } = parts;
        let (plane, datagrams) = LeaseEndpoint::bind(config.node.listen, identity, incarnation, ConnectionTiming::LEASE)?;
        let director = director.map(|prepared| prepared.begin(me, incarnation, silence.clone())).transpose()?;
        let flights = InFlightProposals::default();
        let lane = Lane {
            me,
            voter,
            grantor,
            plane,
            datagrams,
            director,
            view,
            standing,
            replication,
            inputs,
            outputs,
            flights,
            status,
            look: LeaseInstant::default(),
            due: None,
            pace: Pace::default(),
            next_view: LeaseInstant::default(),
            mesh,
            silence,
            watchdog: None,
        };
        lane.run().await;
        Ok(())
    })
}
