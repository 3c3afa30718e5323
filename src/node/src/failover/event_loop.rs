//! The main loop of the lease thread. It sleeps until an input arrives or a state machine's
//! deadline is reached.

use super::error::FailoverError;
use super::executor::Executor;
use super::gate_driver::GateStatus;
use super::lease_service::{LeaseInputs, LeaseRequest, LeaseService};
use crate::host::privsep::ReportWriter;
use crate::host::privsep::bind_quic_port;
use futures_util::future::OptionFuture;
use hamesh_config::Config;
use hamesh_director::{DirectorStatus, Event, ReloadError};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::grantor::Losses;
use hamesh_fencing::grantor::{self, LogProgress};
use hamesh_fencing::tie_breaker;
use hamesh_gate::Gate;
use hamesh_kernel::clock::lease_now;
use hamesh_kernel::timer::Timer;
use hamesh_kernel::watchdog::Watchdog;
use hamesh_mesh::transport::{
    ConnectionTiming, Datagram, LeaseEndpoint, MemberHandshake, PeerConnectivity,
};
use hamesh_model::address::Mac;
use hamesh_raft::{RaftStatus, ReplicationStatus};
use hamesh_state::ClusterView;
use hamesh_state::command::{GroupName, NodeId};
use hamesh_state::log_choice::FollowedLog;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{broadcast, mpsc, oneshot, watch};

/// The loop sleeps this much beyond a deadline, so that close deadlines share a wake-up.
const TIMER_SLACK: Duration = Duration::from_millis(1);

/// A request from another thread.
pub(super) enum Command {
    /// Passes an event to the director.
    Event(Event),
    /// Passes on the log that a member has presented on the mesh port.
    PeerLog(FollowedLog),
    /// Switches the director to a new configuration.
    Reload(Arc<Config>, oneshot::Sender<Result<(), ReloadError>>),
    Status(oneshot::Sender<FailoverStatus>),
    /// Replaces any earlier [`StatusOrder`].
    OrderStatus(StatusOrder),
    /// Tests a host as the tie-breaker.
    Rehearse(IpAddr, oneshot::Sender<tie_breaker::RehearsalResult>),
    /// Replies when a search may send one probe through this interface.
    SearchProbe(String, oneshot::Sender<()>),
    /// Makes the loop feed this watchdog from now on.
    AttachWatchdog(Watchdog),
    /// Stops the director, and replies with the gate if the caller is to remove it. The voter and
    /// the grantor keep running.
    Stop(oneshot::Sender<Option<Gate>>),
}

/// A status request that is answered when the thread next runs at or after `due`. It sets no timer.
pub(super) struct StatusOrder {
    pub(super) due: LeaseInstant,
    pub(super) reply: oneshot::Sender<FailoverStatus>,
}

/// The receiving ends of the channels from other threads.
pub(super) struct Commands {
    /// The commands that wake the thread.
    pub(super) urgent: mpsc::UnboundedReceiver<Command>,
    /// The commands that wait until the thread is awake anyway: at most 250 ms on a MASTER, and
    /// otherwise 1 s.
    pub(super) deferred: mpsc::UnboundedReceiver<Command>,
}

/// A snapshot of the lease thread.
#[derive(Clone, Debug, Default)]
pub struct FailoverStatus {
    /// The state of the instances. Empty on a witness.
    pub director: DirectorStatus,
    /// The capabilities of the gate. `None` on a witness.
    pub gate: Option<GateStatus>,
    /// The state of the tie-breaker. `None` unless the cluster is a pair that has one.
    pub tie_breaker: Option<tie_breaker::Status>,
    /// See [`tie_breaker::driver::Driver::former_director`].
    pub former_director: Option<Mac>,
    /// The members that are connected on the lease port.
    pub lease_peers: BTreeSet<NodeId>,
    /// The recent lease losses of each node, by group.
    pub losses: BTreeMap<(GroupName, NodeId), Losses>,
    /// The VRRP packets dropped because the receive queue was full.
    pub dropped_adverts: u64,
    /// The ARP and NDP packets dropped because the receive queue was full.
    pub dropped_neighbour_packets: u64,
}

/// The state machines of the lease thread, and the channels that feed them.
pub(super) struct EventLoop {
    leases: LeaseService,
    /// Runs the director. `None` on a witness.
    executor: Option<Executor>,
    /// Sends heartbeats and state changes to the supervisor.
    reports: ReportWriter,
    watchdog: Option<Watchdog>,
    commands: Commands,
    status_order: Option<StatusOrder>,
    datagrams: mpsc::Receiver<Datagram>,
    handshakes: broadcast::Receiver<MemberHandshake>,
    /// The replicated state, as far as this node has applied the Raft log.
    view: watch::Receiver<ClusterView>,
    raft_status: watch::Receiver<RaftStatus>,
    replication: watch::Receiver<ReplicationStatus>,
    lease_connectivity: watch::Receiver<BTreeMap<NodeId, PeerConnectivity>>,
    /// Publishes the members that are connected on the lease port.
    lease_peers: watch::Sender<BTreeSet<NodeId>>,
    /// The earliest time to process another view. Each view costs a pass over all groups, so during
    /// a burst of log entries views are limited to half of the thread's time.
    next_view_at: LeaseInstant,
}

impl EventLoop {
    /// Binds the lease port, and subscribes to the state of Raft.
    pub(super) fn new(
        inputs: LeaseInputs,
        executor: Option<Executor>,
        reports: ReportWriter,
        commands: Commands,
        lease_peers: watch::Sender<BTreeSet<NodeId>>,
    ) -> Result<Self, FailoverError> {
        let address = inputs.config.borrow().node.address.clone();
        let timing = ConnectionTiming::for_lease(inputs.config.borrow().lease.ttl);
        let (endpoint, datagrams) = LeaseEndpoint::bind_with(
            bind_quic_port,
            &address,
            inputs.identity.clone(),
            inputs.cluster.incarnation,
            timing,
        )?;
        inputs.cluster.mesh.attach(&endpoint);

        Ok(Self {
            lease_connectivity: endpoint.connectivity(),
            handshakes: endpoint.handshakes(),
            executor,
            reports,
            watchdog: None,
            commands,
            status_order: None,
            datagrams,
            view: inputs.cluster.raft.view(),
            raft_status: inputs.cluster.raft.status(),
            replication: inputs.cluster.raft.replication(),
            leases: LeaseService::new(endpoint, inputs),
            lease_peers,
            next_view_at: LeaseInstant::default(),
        })
    }

    /// Runs until all handles have been dropped.
    pub(super) async fn run(mut self) {
        self.on_view();
        self.on_raft_status();
        self.on_connectivity();

        let mut timer = Timer::default();
        loop {
            self.do_work();
            if self.sleep_time(lease_now()).is_zero() {
                // The QUIC endpoint and the packet readers are tasks of this thread.
                tokio::task::yield_now().await;
            }

            let now = lease_now();
            let timeout = self.sleep_time(now);
            tokio::select! {
                biased;
                Ok(handshake) = self.handshakes.recv() => self.on_handshake(handshake),
                Some(datagram) = self.datagrams.recv() => self.on_datagram(&datagram),
                Ok(()) = self.raft_status.changed() => self.on_raft_status(),
                Ok(()) = self.view.changed(), if now.reached(self.next_view_at) => self.on_view(),
                Ok(()) = self.replication.changed() => self.on_replication(),
                Ok(()) = self.lease_connectivity.changed() => self.on_connectivity(),
                command = self.commands.urgent.recv() => match command {
                    Some(command) => self.on_command(command),
                    None => return,
                },
                Some(()) = OptionFuture::from(self.executor.as_mut().map(Executor::receive)) => {}
                () = std::future::ready(()), if timeout.is_zero() => {}
                () = timer.sleep(timeout.saturating_add(TIMER_SLACK)) => {}
            }
        }
    }

    /// Handles all queued datagrams and commands, runs the state machines, and feeds the watchdog.
    fn do_work(&mut self) {
        while let Ok(datagram) = self.datagrams.try_recv() {
            self.on_datagram(&datagram);
        }
        while let Ok(command) = self.commands.urgent.try_recv() {
            self.on_command(command);
        }
        while let Ok(command) = self.commands.deferred.try_recv() {
            self.on_command(command);
        }

        self.leases.poll_timer(lease_now());
        let mut reports = self.reports.poll(lease_now());
        if let Some(executor) = &mut self.executor {
            executor.run_slice(&mut self.leases, &mut reports);
        }

        if !self.is_gate_stuck()
            && let Some(watchdog) = &mut self.watchdog
        {
            watchdog.feed(lease_now());
        }

        self.answer_status_order();
    }

    /// How long the loop may sleep if no input arrives.
    fn sleep_time(&self, now: LeaseInstant) -> Duration {
        let mut timeout = self.reports.timeout(now);
        if let Some(deadline) = self.leases.next_deadline() {
            timeout = timeout.min(now.until(deadline));
        }
        if let Some(executor) = &self.executor
            && let Some(until_work) = executor.timeout(now)
        {
            timeout = timeout.min(until_work);
        }
        if let Some(watchdog) = &self.watchdog
            && !self.is_gate_stuck()
        {
            timeout = timeout.min(watchdog.timeout(now));
        }

        let until_next_view = now.until(self.next_view_at);
        if !until_next_view.is_zero() {
            timeout = timeout.min(until_next_view);
        }
        timeout
    }

    /// True if a session has ended and the gate could not be closed. The watchdog is then left to
    /// reset the machine.
    fn is_gate_stuck(&self) -> bool {
        self.executor
            .as_ref()
            .is_some_and(|executor| executor.director().holder().is_closing_gate())
    }

    fn on_datagram(&mut self, datagram: &Datagram) {
        let Some(request) = LeaseRequest::decode(datagram) else {
            return;
        };

        match &mut self.executor {
            Some(executor) => executor.on_message(&mut self.leases, datagram, request),
            None => drop(self.leases.receive(datagram, request)),
        }
    }

    fn on_handshake(&mut self, handshake: MemberHandshake) {
        self.on_peer_log(handshake.log);
        self.send_to_director(Event::Handshake(handshake.member));
    }

    fn on_peer_log(&mut self, log: FollowedLog) {
        if let Some(executor) = &mut self.executor {
            executor.on_peer_log(&self.leases, log);
        }
    }

    /// Passes the latest replicated state to the grantor and the director.
    fn on_view(&mut self) {
        let started = lease_now();
        let view = self.view.borrow_and_update().clone();
        self.leases.apply(&view);
        if let Some(executor) = &mut self.executor {
            executor.on_view(&self.leases, view);
        }

        self.do_work();

        // Wait for as long as this view took before accepting the next one.
        self.next_view_at = started + lease_now().since(started) * 2;
    }

    fn on_raft_status(&mut self) {
        let leadership = self.raft_status.borrow_and_update().leading;

        // The grantor must have the state that a new leader has applied before it acts as that
        // leader.
        if self.view.has_changed().unwrap_or(false) {
            self.on_view();
        }

        self.leases
            .run_grantor(grantor::Event::LeadershipChanged(leadership));
        self.on_replication();
    }

    /// Passes the progress of log replication, and the nodes that respond to it, to the grantor.
    fn on_replication(&mut self) {
        let ReplicationStatus {
            last_log_index,
            applied,
            matched,
            mut responsive,
        } = self.replication.borrow_and_update().clone();

        responsive.insert(self.leases.node());
        self.leases
            .run_grantor(grantor::Event::ReachableNodes(responsive));

        let progress = LogProgress {
            appended: last_log_index,
            applied,
            matched,
        };
        self.leases.run_grantor(grantor::Event::Progress(progress));
    }

    fn on_connectivity(&mut self) {
        let connected = PeerConnectivity::connected_peers(&self.lease_connectivity.borrow());
        if *self.lease_peers.borrow() != connected {
            self.lease_peers.send_replace(connected);
        }
    }

    fn on_command(&mut self, command: Command) {
        match command {
            Command::Event(event) => {
                if let Event::Peers(links) = &event {
                    self.leases
                        .run_grantor(grantor::Event::LanReports(links.lan_reports()));
                }
                self.send_to_director(event);
            }
            Command::PeerLog(log) => self.on_peer_log(log),
            Command::Reload(config, reply) => match &mut self.executor {
                Some(executor) => executor.reload(config, reply),
                None => drop(reply.send(Ok(()))),
            },
            Command::Status(reply) => drop(reply.send(self.status())),
            Command::OrderStatus(order) => self.status_order = Some(order),
            Command::Rehearse(address, reply) => {
                if let Some(executor) = &mut self.executor {
                    executor.rehearse_tie_breaker(address, reply);
                }
            }
            Command::SearchProbe(interface, reply) => {
                if let Some(executor) = &mut self.executor {
                    executor.request_search_probe(interface, reply);
                }
            }
            Command::AttachWatchdog(watchdog) => self.watchdog = Some(watchdog),
            Command::Stop(reply) => self.stop(reply),
        }
    }

    fn send_to_director(&mut self, event: Event) {
        if let Some(executor) = &mut self.executor {
            executor.handle_event(event);
        }
    }

    fn stop(&mut self, reply: oneshot::Sender<Option<Gate>>) {
        if !self.is_gate_stuck() {
            self.disarm_watchdog();
        }

        match &mut self.executor {
            Some(executor) => executor.stop(reply),
            None => drop(reply.send(None)),
        }
    }

    fn disarm_watchdog(&mut self) {
        let Some(watchdog) = self.watchdog.take() else {
            return;
        };
        if let Err(error) = watchdog.disarm() {
            tracing::error!(%error, "cannot disarm the watchdog; it will reset this machine");
        }
    }

    /// Replies to the pending [`StatusOrder`] if it is due and its caller is still waiting.
    fn answer_status_order(&mut self) {
        let is_due = |order: &mut StatusOrder| lease_now().reached(order.due);
        let Some(StatusOrder { reply, .. }) = self.status_order.take_if(is_due) else {
            return;
        };

        if !reply.is_closed() {
            reply.send(self.status()).ok();
        }
    }

    fn status(&self) -> FailoverStatus {
        let now = lease_now();
        let mut status = FailoverStatus {
            lease_peers: self.lease_peers.borrow().clone(),
            losses: self.leases.losses(now),
            ..FailoverStatus::default()
        };

        if let Some(executor) = &self.executor {
            status.director = executor.director().status(now);
            status.gate = Some(executor.gate_status());
            status.tie_breaker = executor.tie_breaker_status(now);
            status.former_director = executor.former_director(now);
            status.dropped_adverts = executor.packets().dropped_adverts();
            status.dropped_neighbour_packets = executor.packets().dropped_neighbour_packets();
        }
        status
    }
}
