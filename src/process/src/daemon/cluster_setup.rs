//! Starts the mesh, Raft and gossip, and the background tasks of [`hamesh_node::cluster`].

use super::data_dir::{DataDir, Marker};
use super::exit::Exit;
use super::rejoin::{DIAL_WAIT, RefusalHandler};
use super::restart;
use anyhow::{Context, Result};
use hamesh_config::{Config, NodeConfig};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::grantor::Grantor;
use hamesh_fencing::voter::Voter;
use hamesh_gossip::Gossip;
use hamesh_mesh::pki::identity::{Identity, read_members};
use hamesh_mesh::pki::incarnation;
use hamesh_mesh::transport::{ConnectionTiming, Mesh};
use hamesh_node::cluster::admission::Admission;
use hamesh_node::cluster::certificate::Certificates;
use hamesh_node::cluster::delegate::Delegates;
use hamesh_node::cluster::handle::ClusterHandle;
use hamesh_node::cluster::history::HistoryInputs;
use hamesh_node::cluster::log_observer::VoterObserver;
use hamesh_node::cluster::membership::discovery::Discovery;
use hamesh_node::cluster::membership::peer_list;
use hamesh_node::cluster::membership::relocation::Relocations;
use hamesh_node::cluster::power_fencing::record::RecordFiles;
use hamesh_node::cluster::power_fencing::task::{PowerHandle, VipCheck};
use hamesh_node::cluster::proposer::Proposer;
use hamesh_node::cluster::rpc::MemberList;
use hamesh_node::cluster::rpc_server::{RpcHandlers, RpcServer};
use hamesh_node::cluster::{facts, registration, settings, stored_members};
use hamesh_node::failover::{LeaseInputs, lease_record_file};
use hamesh_node::host::privsep;
use hamesh_node::host::resources::DeposedPeer;
use hamesh_raft::{Raft, Store};
use hamesh_state::state::State;
use jiff::Timestamp;
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

/// The components that make this node a member of the cluster.
pub struct Cluster {
    pub handle: ClusterHandle,
    pub identity: Arc<Identity>,
    pub proposer: Proposer,
    pub admission: Admission,
    /// The task that decides when to power off the other director of a pair.
    pub power: PowerHandle,
    pub relocations: Relocations,
    /// Passes the peers' requests to threads that start later.
    pub delegates: Arc<Delegates>,
    /// The resources that the peer may still run after this node has taken over.
    pub deposed_peer: DeposedPeer,
    /// The last evidence that the previous process was running.
    pub previous_run: Option<Timestamp>,
    pub(super) refusals: RefusalHandler,
    /// Shared by the lease thread and the observer of the Raft log.
    voter: Arc<Mutex<Voter>>,
    /// Shared by the lease thread and the proposer.
    grantor: Arc<Mutex<Grantor>>,
}

impl Cluster {
    /// Binds the mesh, checks that no member refuses this process, and starts Raft and gossip.
    ///
    /// `started` is the time at which this process started. The voter assumes that the previous
    /// process made promises until then.
    ///
    /// Breaks if a member's refusal requires another start.
    pub async fn start(
        started: LeaseInstant,
        identity: Arc<Identity>,
        store: Store,
        config_updates: watch::Receiver<Arc<Config>>,
        could_restore_vip: VipCheck,
    ) -> Result<ControlFlow<Exit, Self>> {
        let config = config_updates.borrow().clone();
        let node = identity.record.id;
        let data_path = &config.node.data_dir;

        let previous_run = store
            .previous_write_time()
            .and_then(|time| Timestamp::try_from(time).ok());
        let data_dir = DataDir::new(data_path);
        let stored_state = stored_members::replay_committed(&store);
        data_dir.check_log_origin(&store, &stored_state, &identity.record)?;
        let incarnation = begin_incarnation(&identity, &store)?;

        let server = Arc::new(RpcServer::default());
        let last_known = stored_members::last_known_members(
            node,
            &store,
            &stored_state,
            read_members(data_path)?,
        );
        let mesh = Mesh::bind_with(
            privsep::bind_quic_port,
            &config.node.address,
            identity.clone(),
            incarnation,
            ConnectionTiming::MESH,
            server.clone(),
        )?;

        let delay = registration_delay(&store, &stored_state, &config)?;
        let refusals = RefusalHandler {
            identity: identity.clone(),
            incarnation,
            data_dir,
            store: store.clone(),
            mesh: mesh.clone(),
            power_files: RecordFiles::new(&config),
            record_lock: Arc::default(),
            registers_at: Instant::now() + delay,
        };
        let supporters = 0;
        refusals.publish_log(&stored_state, &store.latest_membership(), supporters);
        mesh.set_newer_keys(stored_members::find_newer_keys(&store, &stored_state));
        mesh.set_members(last_known.members.clone());

        // A restart in place has replaced the process at the previous address.
        if !restart::is_restarted_in_place()
            && let Some(exit) = refusals
                .check_start(&config.node, &last_known.members)
                .await?
        {
            return Ok(ControlFlow::Break(exit));
        }

        let voter = Arc::new(Mutex::new(Voter::new(node, started)));
        let grantor = Arc::new(Mutex::new(Grantor::new(started, config.lease.damping)));
        let observer = Arc::new(VoterObserver(voter.clone()));
        let transport = Arc::new(mesh.clone());
        let raft = Raft::start(node, store, config.lease.raft, transport, observer).await?;

        let gossip = start_gossip(&identity, incarnation, &config, &mesh, &raft).await?;
        let handle = ClusterHandle {
            node,
            incarnation,
            raft,
            mesh,
            gossip,
            membership_lock: Arc::default(),
        };

        let proposer = Proposer::new(handle.clone(), grantor.clone());
        let certificates = Certificates::new(identity.clone(), data_path.clone(), handle.clone());
        let admission = Admission {
            identity: identity.clone(),
            config: config_updates.clone(),
            cluster: handle.clone(),
            proposer: proposer.clone(),
            certificates: certificates.clone(),
        };
        let power = PowerHandle::start(handle.clone(), config_updates, could_restore_vip)?;

        let cluster = Self {
            handle,
            deposed_peer: DeposedPeer::default(),
            previous_run,
            identity,
            proposer,
            admission,
            power,
            relocations: Relocations::default(),
            delegates: Arc::default(),
            refusals,
            voter,
            grantor,
        };
        server.enable(cluster.rpc_handlers(certificates));
        cluster.bootstrap_if_requested(&config.node).await?;
        cluster.spawn_maintenance_tasks(&config.node, last_known);

        Ok(ControlFlow::Continue(cluster))
    }

    fn rpc_handlers(&self, certificates: Certificates) -> RpcHandlers {
        RpcHandlers {
            cluster: self.handle.clone(),
            proposer: self.proposer.clone(),
            certificates,
            admission: self.admission.clone(),
            power: self.power.clone(),
            relocations: self.relocations.clone(),
            delegates: self.delegates.clone(),
        }
    }

    /// Writes the first log entries of a new cluster, if `hamesh init` has requested that.
    async fn bootstrap_if_requested(&self, config: &NodeConfig) -> Result<()> {
        let data_dir = DataDir::new(&config.data_dir);
        if !data_dir.needs_bootstrap(self.handle.node) {
            return Ok(());
        }

        let tie_breaker = data_dir.founding_tie_breaker()?;
        registration::bootstrap(&self.handle.raft, &self.identity, config, tie_breaker)
            .await
            .context("cannot bootstrap the cluster")?;

        if data_dir.has(Marker::ClockTokens) {
            registration::begin_tokens_at_clock(&self.handle.raft)
                .await
                .context("cannot bootstrap the cluster")?;
            data_dir.remove(Marker::ClockTokens)?;
        }
        data_dir.remove(Marker::Bootstrap)
    }

    /// Starts the tasks that keep the list of peers up to date.
    fn spawn_maintenance_tasks(&self, config: &NodeConfig, last_known: MemberList) {
        tokio::spawn(peer_list::maintain(
            self.handle.clone(),
            config.data_dir.clone(),
            self.relocations.clone(),
            last_known,
        ));
        tokio::spawn(peer_list::report_connections_to_raft(
            self.handle.mesh.clone(),
            self.handle.raft.clone(),
        ));

        let discovery = Discovery {
            cluster: self.handle.clone(),
            cluster_id: self.identity.record.cluster,
            relocations: self.relocations.clone(),
            address: config.address.clone(),
        };
        tokio::spawn(discovery.run());
    }

    /// Returns the handles for the history thread.
    pub fn connect_history(&self, config: watch::Receiver<Arc<Config>>) -> HistoryInputs {
        HistoryInputs {
            cluster: self.handle.clone(),
            name: self.identity.record.name.clone(),
            config,
            delegates: self.delegates.clone(),
        }
    }

    /// Returns the handles for the lease thread, and starts the task that submits its proposals.
    pub fn connect_lease_thread(&self, config: watch::Receiver<Arc<Config>>) -> LeaseInputs {
        let (proposals, queue) = mpsc::unbounded_channel();
        tokio::spawn(self.proposer.clone().serve_queue(queue));

        LeaseInputs {
            cluster: self.handle.clone(),
            identity: self.identity.clone(),
            voter: self.voter.clone(),
            grantor: self.grantor.clone(),
            config,
            proposals,
        }
    }
}

/// Numbers this start of the node, and stores the number.
fn begin_incarnation(identity: &Identity, store: &Store) -> Result<u64> {
    let incarnation = incarnation::next(
        &identity.credentials().key,
        store.incarnation(),
        fastrand::u16(..),
    );
    store.save_incarnation(incarnation)?;
    Ok(incarnation)
}

/// Returns how long this process waits before it registers in the cluster.
///
/// A node that knows no other member may be running from a disk snapshot that predates their joins.
/// It cannot contact those members, so it gives them time to connect and refuse it.
///
/// A resumed session cannot wait. It needs no wait either, unless its lease record is newer than the
/// log: the record is rewritten after the first join.
fn registration_delay(store: &Store, stored_state: &State, config: &Config) -> Result<Duration> {
    if stored_state.members.len() != 1 {
        return Ok(Duration::ZERO);
    }

    let file = lease_record_file(config);
    match file.read().context("cannot read the lease record")? {
        Some(record) if record.applied > store.last_index() => {
            tracing::warn!("the log is older than the lease record; not resuming the session");
            file.write(None).context("cannot delete the lease record")?;
            Ok(DIAL_WAIT)
        }
        Some(_) => Ok(Duration::ZERO),
        None if restart::is_restarted_in_place() => Ok(Duration::ZERO),
        None => Ok(DIAL_WAIT),
    }
}

/// Starts gossip, and publishes this node's version and configuration.
async fn start_gossip(
    identity: &Identity,
    incarnation: u64,
    config: &Config,
    mesh: &Mesh,
    raft: &Raft,
) -> Result<Gossip> {
    let members = raft.view().borrow().state.members.keys().copied().collect();
    let cluster_id = identity.record.cluster.to_string();
    let gossip = Gossip::start(
        identity.record.id,
        incarnation,
        &cluster_id,
        members,
        Arc::new(mesh.clone()),
        hamesh_gossip::INTERVAL,
    )
    .await?;

    let version = env!("CARGO_PKG_VERSION").to_owned();
    facts::VERSION.publish(&gossip, &version);
    settings::publish_config(&gossip, config, None);
    Ok(gossip)
}
