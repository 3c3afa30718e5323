//! Polls the director and performs its actions.
//!
//! Changes to the gate and packet sends happen at once, on the lease thread. Slow operations go to
//! the netlink or the IPVS thread, and their results return to the director as events. The director
//! runs in time slices, and a [`CpuBudget`] postpones all of its work except that for leases.

use super::announcer::Announcer;
use super::cpu_budget::CpuBudget;
use super::error::FailoverError;
use super::fault_injection::kill_point;
use super::gate_driver::{GateDriver, GateStatus};
use super::lease_service::{LeaseInputs, LeaseRequest, LeaseService, is_due};
use super::netlink::{Netlink, Request, Response};
use super::off_lan_file;
use super::resume::{self, AddressListFile, OpenLink, PreparedHost};
use super::route_installer::RejectedEntry;
use super::rx::PacketQueues;
use super::sockets::LinkSockets;
use super::tie_breaker::{Parts, TieBreakerIo};
use super::tx::Transmitter;
use crate::host::privsep::{Report, ReportSender};
use hamesh_balancer::lvs::Lvs;
use hamesh_config::Config;
use hamesh_director::{
    Action, Director, Event, FenceOp, OffLanVips, Operation, OperationId, PeerLinkState,
    ReloadError, Setup, StartMode,
};
use hamesh_fencing::clock::{LeaseInstant, MAX_CLOSE_DELAY, promise_duration};
use hamesh_fencing::holder::{Identity, LeaseTiming};
use hamesh_fencing::message::Message;
use hamesh_fencing::pace::renew_interval;
use hamesh_fencing::pair::EpochChange;
use hamesh_fencing::tie_breaker::driver::Filter;
use hamesh_fencing::{grantor, tie_breaker};
use hamesh_gate::Gate;
use hamesh_kernel::clock::lease_now;
use hamesh_mesh::transport::Datagram;
use hamesh_mesh::wall_now;
use hamesh_model::InstanceName;
use hamesh_model::address::Mac;
use hamesh_state::ClusterView;
use hamesh_state::log_choice::FollowedLog;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinSet;

/// The director yields after this long, so that lease messages can be sent and received.
const TIME_SLICE: Duration = Duration::from_millis(5);
/// An advertisement is only added to a batch, which is about as fast as reading the clocks. This
/// many in a row therefore share one reading.
const ADVERTS_PER_CLOCK_READ: u32 = 16;
/// Announcements get this much time even if the director has used the whole slice.
const MIN_ANNOUNCE_SLICE: Duration = Duration::from_millis(1);
/// Repeated announcements get at most this share of the thread's time, in percent. They are most of
/// the packets of a large failback, and would starve the Raft group that commits its next batch.
const REPETITION_SHARE: u32 = 30;

/// A change of the link state that this node gossips for an instance.
pub(super) struct LinkStateUpdate {
    pub(super) instance: InstanceName,
    /// `None` withdraws the state.
    pub(super) state: Option<PeerLinkState>,
}

/// The consumers of the director's output outside the lease thread. Sending to them never blocks.
pub(super) struct Outputs {
    pub(super) lvs: Lvs,
    pub(super) link_states: mpsc::UnboundedSender<LinkStateUpdate>,
    /// Whether each watched interface is up.
    pub(super) interface_states: watch::Sender<BTreeMap<String, bool>>,
    /// The routes and rules of served instances that the kernel keeps rejecting.
    pub(super) rejected_routing: watch::Sender<Vec<RejectedEntry>>,
    /// Requests a new scan for LAN hosts to probe.
    pub(super) scan_requests: Arc<Notify>,
    /// The tie-breakers whose LAN the scans must find.
    pub(super) tie_breakers: watch::Sender<BTreeSet<IpAddr>>,
    /// The epoch to begin, while the tie-breaker lets this node take over from its peer.
    pub(super) epoch_change: watch::Sender<Option<EpochChange>>,
    /// Notified after each pause in which this node's clocks have stopped.
    pub(super) stopped_clocks: Arc<Notify>,
}

/// A search's request to send one probe.
struct SearchRequest {
    interface: String,
    reply: oneshot::Sender<()>,
}

/// Owns the director, and connects it to the gate, the netlink thread and the LAN.
pub(super) struct Executor {
    director: Director,
    tie_breaker: TieBreakerIo,
    /// True before the first time slice, and if the last one ended before the director was idle.
    has_pending_actions: bool,
    budget: CpuBudget,

    gate_driver: GateDriver,
    netlink: Netlink,
    /// Lets the tasks that wait for the IPVS thread report to `responses`.
    response_sender: mpsc::UnboundedSender<Response>,
    /// The results of operations, and the changes of interfaces.
    responses: mpsc::UnboundedReceiver<Response>,

    packets: PacketQueues,
    /// The tasks that fill `packets`, by interface.
    readers: BTreeMap<String, JoinSet<()>>,
    /// The latest [`Operation::OpenLink`] of each interface. Sockets from any other are discarded.
    opening: BTreeMap<String, OperationId>,
    transmitter: Transmitter,
    announcer: Announcer,

    address_list_file: AddressListFile,
    /// Each value is saved to disk; see [`off_lan_file`].
    off_lan: watch::Sender<OffLanVips>,
    outputs: Outputs,
    /// The callers of the unfinished reloads, oldest first.
    reload_replies: VecDeque<oneshot::Sender<Result<(), ReloadError>>>,
    /// The searches that are waiting to send a probe, oldest first. Only the first is passed to the
    /// director, so that searches cannot starve its other probes.
    searches: VecDeque<SearchRequest>,
    stop_reply: Option<oneshot::Sender<Option<Gate>>>,
}

impl Executor {
    /// Starts the netlink thread and the packet readers, and creates the director for `host`.
    pub(super) fn new(
        host: PreparedHost,
        config: Arc<Config>,
        mode: StartMode,
        in_service: bool,
        inputs: &LeaseInputs,
        outputs: Outputs,
    ) -> Result<Self, FailoverError> {
        let (response_sender, responses) = mpsc::unbounded_channel();
        let netlink = Netlink::start(
            response_sender.clone(),
            outputs.interface_states.clone(),
            outputs.rejected_routing.clone(),
        )
        .map_err(FailoverError::io("start the netlink thread"))?;

        let off_lan = off_lan_file::open(&config.node.data_dir);
        let tie_breaker = TieBreakerIo::new(
            inputs,
            &config,
            outputs.epoch_change.clone(),
            outputs.tie_breakers.clone(),
        );

        let gate = host.gate.as_ref();
        let setup = Setup {
            identity: holder_identity(inputs, gate)?,
            timing: lease_timing(&config),
            config,
            resumed: host.resumed,
            open_definitions: gate.map(|gate| gate.held().to_vec()).unwrap_or_default(),
            persistent_gate: gate.is_some_and(Gate::is_persistent),
            can_reset_connections: host.can_reset_connections,
            links: host.links.iter().map(|open| open.link.clone()).collect(),
            failed_links: host.failed_links,
            address_lists: host.address_list_file.read(),
            off_lan: off_lan.borrow().clone(),
            mode,
            in_service,
        };

        let mut executor = Self {
            director: Director::new(lease_now(), wall_now(), setup),
            tie_breaker,
            has_pending_actions: true,
            budget: CpuBudget::default(),
            gate_driver: GateDriver::new(host.gate, host.record_file)
                .map_err(FailoverError::io("monitor the gate"))?,
            netlink,
            response_sender,
            responses,
            packets: PacketQueues::default(),
            readers: BTreeMap::new(),
            opening: BTreeMap::new(),
            transmitter: Transmitter::default(),
            announcer: Announcer::default(),
            address_list_file: host.address_list_file,
            off_lan,
            outputs,
            reload_replies: VecDeque::new(),
            searches: VecDeque::new(),
            stop_reply: None,
        };

        for OpenLink { link, sockets } in host.links {
            executor.replace_sockets(link.interface.name, Some(sockets));
        }
        Ok(executor)
    }

    pub(super) fn director(&self) -> &Director {
        &self.director
    }

    pub(super) fn gate_status(&self) -> GateStatus {
        self.gate_driver.status()
    }

    pub(super) fn packets(&self) -> &PacketQueues {
        &self.packets
    }

    pub(super) fn tie_breaker_status(&self, now: LeaseInstant) -> Option<tie_breaker::Status> {
        self.tie_breaker.status(now)
    }

    pub(super) fn former_director(&self, now: LeaseInstant) -> Option<Mac> {
        self.tie_breaker.former_director(now)
    }

    /// Passes a new replicated state to the gate driver, the tie-breaker and the director.
    pub(super) fn on_view(&mut self, leases: &LeaseService, view: ClusterView) {
        self.gate_driver.set_format_level(view.state.format_level());
        self.with_tie_breaker(leases, |tie_breaker, parts| {
            tie_breaker.on_view(parts, &view);
        });
        self.handle_event(Event::Applied(view.applied, view.state, view.effective));
    }

    /// Passes a lease message to the tie-breaker, and then to the part that it is for.
    pub(super) fn on_message(
        &mut self,
        leases: &mut LeaseService,
        datagram: &Datagram,
        request: LeaseRequest,
    ) {
        let from = datagram.from;
        let filter = self.with_tie_breaker(leases, |tie_breaker, parts| {
            tie_breaker.on_message(parts, from, &request.message)
        });

        if filter == Filter::Deliver
            && let Some(message) = leases.receive(datagram, request)
        {
            self.handle_event(Event::Message(from, message));
        }
    }

    /// Passes the log that a member has presented in a handshake to the tie-breaker.
    pub(super) fn on_peer_log(&mut self, leases: &LeaseService, log: FollowedLog) {
        self.with_tie_breaker(leases, |tie_breaker, parts| {
            tie_breaker.on_peer_log(parts, log);
        });
    }

    /// Calls `step` with the tie-breaker and the parts of this thread that it borrows.
    fn with_tie_breaker<T>(
        &mut self,
        leases: &LeaseService,
        step: impl FnOnce(&mut TieBreakerIo, &mut Parts<'_>) -> T,
    ) -> T {
        let mut parts = Parts {
            leases,
            director: &mut self.director,
            transmitter: &self.transmitter,
            scan_requests: &self.outputs.scan_requests,
            stopped_clocks: &self.outputs.stopped_clocks,
        };
        step(&mut self.tie_breaker, &mut parts)
    }

    /// Tests `address` as the tie-breaker, and sends the result to `reply`.
    pub(super) fn rehearse_tie_breaker(
        &mut self,
        address: IpAddr,
        reply: oneshot::Sender<tie_breaker::RehearsalResult>,
    ) {
        let lan = self.director.lan_view();
        self.tie_breaker.rehearse(lan, address, reply);
    }

    /// Completes `reply` when a search may send one probe through `interface`.
    pub(super) fn request_search_probe(&mut self, interface: String, reply: oneshot::Sender<()>) {
        if self.searches.is_empty() {
            self.handle_event(Event::SearchProbe(interface.clone()));
        }
        self.searches.push_back(SearchRequest { interface, reply });
    }

    /// Lets the oldest search send its probe, and passes the next one to the director.
    fn allow_search_probe(&mut self) {
        if let Some(allowed) = self.searches.pop_front() {
            allowed.reply.send(()).ok();
        }
        if let Some(next) = self.searches.front() {
            self.handle_event(Event::SearchProbe(next.interface.clone()));
        }
    }

    pub(super) fn handle_event(&mut self, event: Event) {
        self.director.handle_event(event);
    }

    pub(super) fn reload(
        &mut self,
        config: Arc<Config>,
        reply: oneshot::Sender<Result<(), ReloadError>>,
    ) {
        self.reload_replies.push_back(reply);
        self.handle_event(Event::Reload(config));
    }

    /// Begins to stop the director. Once it has stopped, `reply` receives the gate if that is to be
    /// removed. The caller removes it, because removal blocks and the voter must keep running.
    pub(super) fn stop(&mut self, reply: oneshot::Sender<Option<Gate>>) {
        self.stop_reply = Some(reply);
        self.handle_event(Event::Stop);
    }
}

/// Time slices and the CPU budget.
impl Executor {
    /// The time until [`Self::run_slice`] has work to do. The CPU budget never postpones lease
    /// work.
    pub(super) fn timeout(&self, now: LeaseInstant) -> Option<Duration> {
        let earliest = |deadlines: [Option<LeaseInstant>; 2]| {
            deadlines
                .into_iter()
                .flatten()
                .map(|deadline| now.until(deadline))
                .min()
        };

        let pause = self.budget.required_pause(now);
        let work = if !pause.is_zero() {
            // Packets may arrive during a pause, so its end is a deadline too.
            Some(pause)
        } else if self.has_pending_actions {
            earliest([Some(now), self.announcer.next_deadline()])
        } else {
            earliest([
                self.director.next_deadline(),
                self.announcer.next_deadline(),
            ])
        };

        let lease_work = earliest([
            self.director.lease_deadline(),
            self.tie_breaker.next_deadline(),
        ]);
        work.into_iter().chain(lease_work).min()
    }

    fn is_throttled(&self, now: LeaseInstant) -> bool {
        !self.budget.required_pause(now).is_zero()
    }

    /// Waits for one input from the kernel or the LAN. Cancel safe.
    pub(super) async fn receive(&mut self) {
        let throttled = self.is_throttled(lease_now());
        tokio::select! {
            biased;
            () = self.gate_driver.maintain() => {}
            Some(response) = self.responses.recv() => self.handle_response(response),
            Some(packet) = self.packets.recv(), if !throttled => {
                deliver(&mut self.director, &mut self.tie_breaker, packet);
            }
        }
    }

    fn handle_response(&mut self, response: Response) {
        match response {
            Response::Event(event) => self.director.handle_event(event),
            Response::Opened {
                id,
                interface,
                sockets,
            } if self.opening.get(&interface) == Some(&id) => {
                self.replace_sockets(interface, Some(sockets));
            }
            Response::Opened { sockets, .. } => sockets.close(),
        }
    }

    /// Runs the director for at most one time slice, and then the tie-breaker.
    pub(super) fn run_slice(&mut self, leases: &mut LeaseService, reports: &mut ReportSender<'_>) {
        self.run_director(leases, reports);
        self.with_tie_breaker(leases, TieBreakerIo::poll);
    }

    /// Feeds the queued inputs to the director, and performs its actions for up to one time slice.
    fn run_director(&mut self, leases: &mut LeaseService, reports: &mut ReportSender<'_>) {
        while let Ok(response) = self.responses.try_recv() {
            self.handle_response(response);
        }
        if let Some(event) = self.netlink.take_refresh_result() {
            self.director.handle_event(event);
        }

        let started = lease_now();
        if self.is_throttled(started) && !is_due(started, self.director.lease_deadline()) {
            return;
        }

        self.packets
            .read_unicast_requests(started, self.transmitter.sockets());
        for packet in self.packets.take_batch() {
            deliver(&mut self.director, &mut self.tie_breaker, packet);
        }
        // Even before the director's deadline, so that its probes share this wake-up.
        self.director.handle_event(Event::Tick);

        let end = started + TIME_SLICE;
        self.perform_actions(started, end, leases, reports);
        self.transmitter.flush();

        let now = lease_now();
        self.send_announcements(now, end.later(now + MIN_ANNOUNCE_SLICE));
        let elapsed = lease_now().since(now);
        self.announcer
            .delay_repetitions(now + elapsed * 100 / REPETITION_SHARE);

        self.budget
            .charge(self.packets.take_work(), started, lease_now());
    }

    /// Performs the director's actions until it is idle, or until `end`.
    fn perform_actions(
        &mut self,
        mut now: LeaseInstant,
        end: LeaseInstant,
        leases: &mut LeaseService,
        reports: &mut ReportSender<'_>,
    ) {
        let mut unix_time = wall_now();
        let mut adverts = 0;
        self.has_pending_actions = false;

        while let Some(action) = self.director.poll_action(now, unix_time) {
            let is_batched = matches!(&action, Action::Advertise(advert) if !advert.ah);
            self.perform(action, leases, reports);
            if is_batched && adverts < ADVERTS_PER_CLOCK_READ {
                adverts += 1;
                continue;
            }

            adverts = 0;
            now = lease_now();
            unix_time = wall_now();
            if now.reached(end) {
                self.has_pending_actions = true;
                return;
            }
        }
    }

    /// Sends the announcements that are due, until `end`.
    fn send_announcements(&mut self, mut now: LeaseInstant, end: LeaseInstant) {
        while is_due(now, self.announcer.next_deadline()) && !now.reached(end) {
            // Pending lease work may be a release, and an address that is being released must not
            // be announced.
            if is_due(now, self.director.lease_deadline()) {
                return;
            }

            let budgets = self.director.probe_scheduler();
            self.announcer.poll(now, budgets, |burst, address| {
                self.gate_driver.may_announce(address) && self.transmitter.announce(burst, address)
            });
            now = lease_now();
        }
    }
}

/// The director's actions.
impl Executor {
    fn perform(
        &mut self,
        action: Action,
        leases: &mut LeaseService,
        reports: &mut ReportSender<'_>,
    ) {
        // Batched advertisements must leave before a later action, such as closing the gate.
        if !matches!(action, Action::Advertise(_) | Action::Announce(_)) {
            self.transmitter.flush();
        }

        match action {
            Action::Fence(op) => self.fence(op),
            Action::Start(id, operation) => self.start_operation(id, operation),
            Action::DisableServices(groups) => {
                for group in groups {
                    self.outputs.lvs.disable(group);
                }
                kill_point("release", 3);
            }
            Action::WatchLinks(set) => self.netlink.watch_links(set),
            Action::CloseSockets(interface) => self.replace_sockets(interface, None),
            Action::Advertise(advertisement) => self.transmitter.advertise(advertisement),
            Action::Announce(announcement) => {
                let budgets = self.director.probe_scheduler();
                self.announcer.push(lease_now(), budgets, announcement);
            }
            Action::Redirect(redirection) => self.transmitter.redirect(redirection),
            Action::Probe {
                interface,
                mac,
                source,
                target,
            } => self.transmitter.probe(&interface, mac, source, target),
            Action::VerifyConflict(suspect) => self.netlink.send(Request::VerifyConflict(suspect)),
            Action::ScanNeighbours => self.outputs.scan_requests.notify_one(),
            Action::AllowSearchProbe => self.allow_search_probe(),
            Action::Send(recipients, message) => {
                if let Some(reply) = leases.send(&recipients, &message) {
                    self.handle_event(Event::Message(leases.node(), reply));
                }
                // This node may be the leader, and it sends no datagrams to itself.
                if let Message::Claimed(token) = message {
                    leases.run_grantor(grantor::Event::Claimed(leases.node(), token));
                }
            }
            Action::Propose(command) => leases.propose(None, command),
            Action::Publish(instance, state) => {
                self.outputs
                    .link_states
                    .send(LinkStateUpdate { instance, state })
                    .ok();
            }
            Action::AllowRefresh(deadline) => self.netlink.set_lease_deadline(deadline),
            Action::Notify(event) => reports.send(&Report::Event(event)),
            Action::LeaseChanged(event) => reports.send(&Report::Lease(event)),
            Action::ReportStoppedClocks => self.outputs.stopped_clocks.notify_one(),
            Action::SaveAddressLists(lists) => self
                .address_list_file
                .write(self.gate_driver.format_level(), &lists),
            Action::SaveOffLan(vips) => {
                self.off_lan.send_replace(vips);
            }
            Action::ReloadFinished(result) => {
                if let Some(reply) = self.reload_replies.pop_front() {
                    reply.send(result).ok();
                }
            }
            Action::Stopped { remove_gate } => self.finish_stop(remove_gate),
        }
    }

    /// Applies `op` to the gate or the lease record, and passes the result to the director.
    fn fence(&mut self, op: FenceOp) {
        let result = self.gate_driver.apply(&op);
        if result.is_ok()
            && let FenceOp::Arm(deadline) = &op
        {
            self.netlink.set_lease_deadline(*deadline);
        }
        self.director
            .complete_fence(lease_now(), wall_now(), op, result);
    }

    /// Answers the caller of [`Self::stop`].
    fn finish_stop(&mut self, remove_gate: bool) {
        let Some(reply) = self.stop_reply.take() else {
            return;
        };
        let gate = if remove_gate {
            self.gate_driver.take_gate()
        } else {
            None
        };
        reply.send(gate).ok();
    }

    /// Hands `operation` to the IPVS or the netlink thread. It ends with an [`Event::Completed`].
    fn start_operation(&mut self, id: OperationId, operation: Operation) {
        let lvs = self.outputs.lvs.clone();
        match operation {
            Operation::EnableServices(groups) => self.complete_after(id, lvs.enable(groups)),
            Operation::ReplayConnections(groups) => {
                self.complete_after(id, lvs.replay_connections(groups));
            }
            Operation::ShutDownIpvs => {
                self.complete_after(id, async move { lvs.shut_down().await });
            }
            Operation::AddAddresses(..) => {
                kill_point("claim", 1);
                self.netlink.send(Request::Perform(id, operation));
            }
            Operation::OpenLink(ref interface, _) => {
                self.opening.insert(interface.name.clone(), id);
                self.netlink.send(Request::Perform(id, operation));
            }
            Operation::RemoveAddresses(_)
            | Operation::RefreshAddresses(..)
            | Operation::RetireAddresses(..)
            | Operation::RestoreAddresses(..)
            | Operation::ResetConnections(_)
            | Operation::SetLocalRoutes(_)
            | Operation::CreateVmac { .. }
            | Operation::DeleteVmac(_) => self.netlink.send(Request::Perform(id, operation)),
        }
    }

    /// Spawns a task that awaits `operation`, and then reports `id` as successful.
    fn complete_after(
        &self,
        id: OperationId,
        operation: impl Future<Output = ()> + Send + 'static,
    ) {
        let responses = self.response_sender.clone();
        tokio::spawn(async move {
            operation.await;
            responses
                .send(Response::Event(Event::Completed(id, Ok(()))))
                .ok();
        });
    }

    /// Sets or removes the sockets of `interface`. The old ones are closed in the background.
    fn replace_sockets(&mut self, interface: String, sockets: Option<LinkSockets>) {
        self.opening.remove(&interface);
        let mut old_readers = self.readers.remove(&interface).unwrap_or_default();
        if let Some(sockets) = &sockets {
            self.readers.insert(
                interface.clone(),
                self.packets.spawn_readers(&interface, sockets),
            );
        }

        if let Some(old) = self.transmitter.replace_sockets(interface, sockets) {
            tokio::spawn(async move {
                old_readers.shutdown().await;
                old.close();
            });
        }
    }
}

/// Identifies this process and its gate to the voters.
fn holder_identity(inputs: &LeaseInputs, gate: Option<&Gate>) -> Result<Identity, FailoverError> {
    Ok(Identity {
        node: inputs.cluster.node,
        incarnation: inputs.cluster.incarnation,
        process: u64::from_be_bytes(resume::random_bytes()?),
        gate: resume::gate_id(gate.map(Gate::id))?,
    })
}

fn lease_timing(config: &Config) -> LeaseTiming {
    let ttl = config.lease.ttl;
    LeaseTiming {
        ttl,
        promise: promise_duration(ttl, MAX_CLOSE_DELAY),
        renew_interval: renew_interval(ttl),
    }
}

/// Passes a received packet to the director. The tie-breaker also gets ARP and NDP packets.
fn deliver(director: &mut Director, tie_breaker: &mut TieBreakerIo, packet: Event) {
    if let Event::Neighbour(packet) = &packet {
        tie_breaker.on_neighbour(director, packet);
    }
    director.handle_event(packet);
}
