//! Performs the I/O of [`hamesh_fencing::tie_breaker`]: pings on the lease port, probes on the LAN,
//! and storing the mandate.
//!
//! In a cluster of two, the *tie-breaker* is a third host on the LAN. A node's voter makes
//! promises only under a *mandate*, which the peer or the tie-breaker must keep confirming. This
//! driver is separate from the director, because the voter needs its mandate until the node has
//! handed over its vote.
//!
//! The driver also rehearses with a *candidate*, a host that an operator wants to make the
//! tie-breaker.

use super::lease_service::{LeaseInputs, LeaseService};
use super::tx::Transmitter;
use crate::host::privsep;
use hamesh_config::Config;
use hamesh_director::{Director, LanPort, LanView, NeighbourPacket};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::message::{Carrier, Message, Ping, Pong};
use hamesh_fencing::pair::{EpochChange, PairLog};
use hamesh_fencing::tie_breaker::{
    Beacon, Conditions, Mandate, PROBE_INTERVAL, ProbeKind, Rehearsal, RehearsalResult, Responder,
    Status, Step, TieBreaker,
};
use hamesh_gate::lease_now;
use hamesh_kernel::files::boot_id;
use hamesh_mesh::wall_now;
use hamesh_state::command::{ClusterEpoch, ClusterId, NodeId};
use hamesh_state::{ClusterView, LogStatus};
use hamesh_vrrp::lan::budget::{Packet, SWITCH_PERIOD, TieBreakerShare};
use hamesh_vrrp::neighbour::Tag;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};
use tokio::sync::{Notify, oneshot, watch};

/// The tag of a probe that carries no beacon.
const IDLE_TAG: Tag = [0; 6];
/// The shortest time between two echoes for one carrier, so that forged beacons cannot flood the
/// lease port.
const MIN_ECHO_INTERVAL: Duration = Duration::from_millis(100);
/// The delay of a candidate's first probe, in which the probes that have found it leave the
/// switch's count.
const CANDIDATE_DELAY: Duration = Duration::from_millis(800);

const _: () = {
    // Each beacon of a rehearsal is echoed.
    assert!(MIN_ECHO_INTERVAL.as_millis() < PROBE_INTERVAL.as_millis());
    // A search ends one interval after its last probe.
    assert!(PROBE_INTERVAL.as_millis() + CANDIDATE_DELAY.as_millis() > SWITCH_PERIOD.as_millis());
};

/// The parts of the lease thread that the driver uses.
pub(super) struct Parts<'a> {
    pub(super) leases: &'a LeaseService,
    pub(super) director: &'a mut Director,
    pub(super) transmitter: &'a Transmitter,
    pub(super) scan_requests: &'a Notify,
}

/// Runs the [`TieBreaker`] state machine while the replicated state has an active tie-breaker.
pub(super) struct TieBreakerDriver {
    node: NodeId,
    incarnation: u64,
    cluster: ClusterId,
    config: Arc<Config>,
    view: Option<ClusterView>,
    /// The running state machine. `None` unless the cluster is a pair with a tie-breaker.
    active: Option<ActiveTieBreaker>,
    candidate: Option<Candidate>,
    /// The last candidate that has passed its rehearsal, until it becomes the tie-breaker.
    approved: Option<(IpAddr, RehearsalResult)>,
    /// The carriers in which a beacon of the peer's rehearsal has arrived since the last poll.
    due_echoes: BTreeSet<Carrier>,
    echoed_at: BTreeMap<Carrier, LeaseInstant>,
    /// Whether a rehearsal has had its first answer since the last poll. The bridge has then
    /// learned the sender, and a scan shows whether that is a local guest.
    needs_scan: bool,
    file: MandateFile,
    /// The latest epoch that this node has seen outside its log.
    latest_epoch: ClusterEpoch,
    /// Publishes the epoch that the daemon must begin before the mandate can be used.
    epoch_change: watch::Sender<Option<EpochChange>>,
}

/// The state machine, and the two hosts that it monitors.
struct ActiveTieBreaker {
    machine: TieBreaker,
    host: ProbedHost,
    peer: NodeId,
}

/// A host that is being tested as the tie-breaker.
struct Candidate {
    rehearsal: Rehearsal,
    host: ProbedHost,
    reply: oneshot::Sender<RehearsalResult>,
}

/// The tie-breaker or a candidate.
struct ProbedHost {
    address: IpAddr,
    /// The port through which it is probed.
    port: Option<LanPort>,
}

impl ProbedHost {
    fn new(lan: LanView<'_>, address: IpAddr) -> Self {
        Self {
            address,
            port: lan.port_to(address),
        }
    }

    /// Looks up the port again, and returns when its budget allows the next probe.
    fn prepare(&mut self, parts: &mut Parts<'_>) -> LeaseInstant {
        self.port = parts.director.lan_view().port_to(self.address);
        let Some(port) = &self.port else {
            return LeaseInstant::default();
        };

        let budgets = parts.director.probe_scheduler();
        budgets.ready_at(&port.interface, Packet::TieBreakerProbe)
    }

    /// Sends `probe`, which must be due according to [`Self::prepare`].
    fn send(&self, parts: &mut Parts<'_>, now: LeaseInstant, cluster: ClusterId, probe: ProbeKind) {
        let Some(port) = &self.port else { return };
        let beacon = match probe {
            ProbeKind::Beacon(beacon) => Some(beacon.encode(cluster)),
            ProbeKind::Rehearsal => Some(Beacon::rehearsal_tag(cluster)),
            ProbeKind::Idle => None,
        };

        // The frame comes first, so that no answer confirms a mandate whose beacon was never sent.
        if let Some(tag) = beacon {
            parts.transmitter.beacon(port, tag);
        }

        let budgets = parts.director.probe_scheduler();
        let spent = budgets.spend(now, &port.interface, Packet::TieBreakerProbe);
        if spent.is_ok() {
            let tag = beacon.unwrap_or(IDLE_TAG);
            parts.transmitter.tagged_probe(port, self.address, tag);
        }
    }

    fn has_sent(&self, packet: &NeighbourPacket) -> bool {
        self.port.as_ref().is_some_and(|port| {
            packet.address == self.address
                && packet.reply_to == Some(port.source)
                && packet.interface == port.interface
        })
    }
}

impl TieBreakerDriver {
    pub(super) fn new(
        inputs: &LeaseInputs,
        config: Arc<Config>,
        epoch_change: watch::Sender<Option<EpochChange>>,
    ) -> Self {
        let file = MandateFile::open(&config);
        let followed = inputs.identity.record.epoch;
        let latest_epoch = file
            .mandate
            .map_or(followed, |mandate| mandate.epoch.later(followed));

        Self {
            node: inputs.cluster.node,
            incarnation: inputs.cluster.incarnation,
            cluster: inputs.identity.record.cluster,
            file,
            config,
            view: None,
            active: None,
            candidate: None,
            approved: None,
            due_echoes: BTreeSet::new(),
            echoed_at: BTreeMap::new(),
            needs_scan: false,
            latest_epoch,
            epoch_change,
        }
    }

    pub(super) fn status(&self, now: LeaseInstant) -> Option<Status> {
        Some(self.active.as_ref()?.machine.status(now))
    }

    pub(super) fn next_deadline(&self) -> Option<LeaseInstant> {
        let active = self
            .active
            .iter()
            .map(|active| active.machine.next_deadline());
        let candidate = self
            .candidate
            .iter()
            .map(|candidate| candidate.rehearsal.next_deadline());
        active.chain(candidate).reduce(LeaseInstant::earlier)
    }

    /// Begins to rehearse with `address`, in place of any other candidate.
    pub(super) fn rehearse(
        &mut self,
        lan: LanView<'_>,
        address: IpAddr,
        reply: oneshot::Sender<RehearsalResult>,
    ) {
        let Some(view) = &self.view else { return };
        let promise = self.config.longest_promise(&view.state);

        self.candidate = Some(Candidate {
            rehearsal: Rehearsal::new(lease_now() + CANDIDATE_DELAY, promise),
            host: ProbedHost::new(lan, address),
            reply,
        });
    }

    /// Starts, updates or stops the state machine according to a new replicated state.
    pub(super) fn on_view(&mut self, parts: &mut Parts<'_>, view: &ClusterView) {
        let previous = self.view.replace(view.clone());
        let Some(address) = view.state.active_tie_breaker() else {
            return self.deactivate(parts);
        };
        let Some(peer) = view.state.peer_of(self.node) else {
            return self.deactivate(parts);
        };
        let Some(conditions) = self.conditions(parts) else {
            return;
        };

        let now = lease_now();
        let is_new_host = self
            .active
            .as_ref()
            .is_none_or(|active| active.host.address != address);
        let mut machine = match self.active.take() {
            Some(active) => active.machine,
            None => {
                let mandate = self.initial_mandate(now, conditions.log, previous.as_ref());
                TieBreaker::new(now, conditions, mandate)
            }
        };
        machine.set_conditions(conditions);

        if is_new_host {
            let approved = self.approved.take_if(|(approved, _)| *approved == address);
            machine.set_last_rehearsal(now, approved.map(|(_, result)| result));
        }

        let host = ProbedHost::new(parts.director.lan_view(), address);
        self.active = Some(ActiveTieBreaker {
            machine,
            host,
            peer,
        });
        self.publish(parts);
    }

    fn deactivate(&mut self, parts: &mut Parts<'_>) {
        self.active = None;
        self.publish(parts);
    }

    /// The mandate with which the state machine starts. `previous` is the view before the one that
    /// activated the tie-breaker.
    fn initial_mandate(
        &self,
        now: LeaseInstant,
        log: PairLog,
        previous: Option<&ClusterView>,
    ) -> Option<Mandate> {
        // If the tie-breaker is newer than this process, the peer has had no time to take over.
        let is_newer_than_process = previous
            .is_some_and(|previous| previous.state.is_registered(self.node, self.incarnation));
        if !is_newer_than_process {
            return self.file.mandate;
        }

        Some(Mandate {
            confirmed_at: now,
            log: log.origin,
            epoch: log.epoch,
            is_log_stored: log.status == LogStatus::Intact,
        })
    }

    /// Collects the state machine's inputs. Returns `None` unless the cluster is a pair.
    fn conditions(&mut self, parts: &mut Parts<'_>) -> Option<Conditions> {
        self.latest_epoch = parts.leases.latest_epoch(self.latest_epoch);
        let view = self.view.as_ref()?;

        Some(Conditions {
            log: PairLog::new(view, self.node, self.latest_epoch, wall_now())?,
            fitness: parts
                .director
                .lan_view()
                .fitness(view.state.is_drained(self.node)),
            has_usable_peer: parts.leases.has_usable_peer(),
            ttl: self.config.lease.ttl,
            promise: self.config.longest_promise(&view.state),
        })
    }

    /// Handles any datagram from a member. `message` is `None` if the voter or the grantor has
    /// consumed it.
    pub(super) fn on_datagram(
        &mut self,
        parts: &mut Parts<'_>,
        from: NodeId,
        message: Option<&Message>,
    ) {
        let now = lease_now();
        if let Some(Message::Ping(ping)) = message {
            self.answer_ping(parts, now, from, *ping);
            return;
        }

        if let Some(Message::BeaconEcho(carrier)) = message
            && self.peer() == Some(from)
            && let Some((rehearsal, _)) = self.running_rehearsal()
        {
            rehearsal.on_echo(now, *carrier);
        }

        let incarnation = self.incarnation;
        let Some(machine) = self.machine_for_peer(from) else {
            return;
        };
        if let Some(Message::Pong(pong)) = message
            && pong.ping.incarnation == incarnation
        {
            machine.on_pong(now, *pong);
            self.publish(parts);
        } else {
            machine.on_message(now, parts.leases.is_on_mesh(from));
        }
    }

    /// Sends a pong, unless the state machine forbids it.
    fn answer_ping(&mut self, parts: &mut Parts<'_>, now: LeaseInstant, from: NodeId, ping: Ping) {
        // Answer even without a state machine: the peer may have applied the tie-breaker first.
        let pong = match self.machine_for_peer(from) {
            Some(machine) => machine.on_ping(now, ping),
            None => Some(Pong {
                ping,
                has_mandate: false,
            }),
        };
        if let Some(pong) = pong {
            parts.leases.send(&[from].into(), &Message::Pong(pong));
        }
    }

    /// The state machine, if it runs and `node` is the peer that it monitors.
    fn machine_for_peer(&mut self, node: NodeId) -> Option<&mut TieBreaker> {
        let active = self.active.as_mut()?;
        (active.peer == node).then_some(&mut active.machine)
    }

    /// The other director, if the cluster is a pair.
    fn peer(&self) -> Option<NodeId> {
        self.view.as_ref()?.state.peer_of(self.node)
    }

    /// The rehearsal in progress, and its host.
    fn running_rehearsal(&mut self) -> Option<(&mut Rehearsal, &ProbedHost)> {
        if let Some(candidate) = &mut self.candidate {
            return Some((&mut candidate.rehearsal, &candidate.host));
        }

        let active = self.active.as_mut()?;
        Some((active.machine.rehearsal()?, &active.host))
    }

    /// Handles an ARP, NDP or beacon packet, which may be a beacon of the peer or an answer.
    pub(super) fn on_neighbour(&mut self, lan: LanView<'_>, packet: &NeighbourPacket) {
        let now = lease_now();
        match packet.tag {
            Some(tag) => self.on_tag(lan, now, packet, tag),
            None => self.on_reply(lan, now, packet),
        }
    }

    fn on_tag(&mut self, lan: LanView<'_>, now: LeaseInstant, packet: &NeighbourPacket, tag: Tag) {
        let beacon = Beacon::decode(tag, self.cluster);
        let is_rehearsal = tag == Beacon::rehearsal_tag(self.cluster);

        // Some switches and bonds return a host's own broadcasts.
        if (beacon.is_none() && !is_rehearsal) || lan.is_own_mac(packet.mac) {
            return;
        }

        if is_rehearsal {
            self.due_echoes.insert(if packet.address.is_unspecified() {
                Carrier::Frame
            } else {
                Carrier::Probe
            });
        }
        if let Some(beacon) = beacon
            && let Some(active) = &mut self.active
        {
            active.machine.on_beacon(now, beacon);
        }
    }

    fn on_reply(&mut self, lan: LanView<'_>, now: LeaseInstant, packet: &NeighbourPacket) {
        if let Some((rehearsal, host)) = self.running_rehearsal()
            && host.has_sent(packet)
        {
            let is_first = !rehearsal.is_answered();
            let responder = Responder {
                mac: packet.mac,
                is_on_director: lan.is_director_mac(packet.mac),
            };
            rehearsal.on_answer(now, responder);
            self.needs_scan |= is_first;
        }

        if let Some(ActiveTieBreaker { machine, host, .. }) = &mut self.active
            && host.has_sent(packet)
        {
            if let Some(time) = lan.peer_advertised_at() {
                machine.on_peer_sign(time);
            }
            machine.on_answer(now, packet.arrived_after);
        }
    }

    /// Sends the packets that are due, and acts on those that have been received.
    pub(super) fn poll(&mut self, parts: &mut Parts<'_>) {
        let now = lease_now();
        self.send_echoes(parts, now);
        if std::mem::take(&mut self.needs_scan) {
            parts.scan_requests.notify_one();
        }

        self.poll_candidate(parts, now);
        if let Some(active) = &self.active
            && now.reached(active.machine.next_deadline())
            && let Some(conditions) = self.conditions(parts)
        {
            self.send_round(parts, now, conditions);
        }

        self.reserve_budget(parts, now);
        self.publish(parts);
    }

    /// Reports the beacons of the peer's rehearsal to the peer.
    fn send_echoes(&mut self, parts: &mut Parts<'_>, now: LeaseInstant) {
        for carrier in std::mem::take(&mut self.due_echoes) {
            let previous = self.echoed_at.get(&carrier);
            if let Some(peer) = self.peer()
                && previous.is_none_or(|time| now.reached(*time + MIN_ECHO_INTERVAL))
            {
                self.echoed_at.insert(carrier, now);
                let echo = Message::BeaconEcho(carrier);
                parts.leases.send(&[peer].into(), &echo);
            }
        }
    }

    /// Sends the candidate's probe that is due, or reports its result.
    fn poll_candidate(&mut self, parts: &mut Parts<'_>, now: LeaseInstant) {
        let Some(Candidate {
            rehearsal, host, ..
        }) = &mut self.candidate
        else {
            return;
        };
        if let Some(active) = &mut self.active {
            active.machine.suspend_rehearsals(now + PROBE_INTERVAL);

            // Without its peer, the node needs the tie-breaker's whole share of the budget.
            if !active.machine.is_connected(now) {
                self.candidate = None;
                return;
            }
        }

        if !now.reached(rehearsal.next_deadline()) {
            return;
        }

        rehearsal.postpone(host.prepare(parts));
        match rehearsal.poll(now) {
            Step::Wait => {}
            Step::Probe => host.send(parts, now, self.cluster, ProbeKind::Rehearsal),
            Step::Done(result) => self.finish_candidate(now, result),
        }
    }

    fn finish_candidate(&mut self, now: LeaseInstant, result: RehearsalResult) {
        let Some(Candidate { host, reply, .. }) = self.candidate.take() else {
            return;
        };

        match &mut self.active {
            Some(active) if active.host.address == host.address => {
                active.machine.set_last_rehearsal(now, Some(result));
            }
            Some(_) | None => self.approved = result.is_ok().then_some((host.address, result)),
        }
        reply.send(result).ok();
    }

    /// Polls the state machine, and sends the ping and the probe that it requests.
    fn send_round(&mut self, parts: &mut Parts<'_>, now: LeaseInstant, conditions: Conditions) {
        let Some(active) = &mut self.active else {
            return;
        };
        active.machine.set_conditions(conditions);
        active.machine.postpone_probe(active.host.prepare(parts));
        let round = active.machine.poll(now);

        // Without the mesh port no VIP can move, so both nodes must act as if partitioned.
        if round.ping && parts.leases.is_on_mesh(active.peer) {
            let ping = Ping {
                incarnation: self.incarnation,
                sent_at: now,
            };
            parts
                .leases
                .send(&[active.peer].into(), &Message::Ping(ping));
        }

        if let Some(probe) = round.probe {
            active.host.send(parts, now, self.cluster, probe);
        }
    }

    /// Keeps the other probes from using the part of the budget that this driver needs.
    fn reserve_budget(&self, parts: &mut Parts<'_>, now: LeaseInstant) {
        let need = match (&self.candidate, &self.active) {
            (Some(candidate), _) => Some((&candidate.host, TieBreakerShare::Full)),
            (None, Some(active)) if active.machine.needs_full_rate(now) => {
                Some((&active.host, TieBreakerShare::Full))
            }
            (None, Some(active)) => Some((&active.host, TieBreakerShare::Idle)),
            (None, None) => None,
        };

        let reservation = need.and_then(|(host, share)| {
            let port = host.port.as_ref()?;
            Some((port.interface.as_str(), share))
        });
        let budgets = parts.director.probe_scheduler();
        budgets.reserve_for_tie_breaker(reservation);
    }

    /// Passes the mandate to the next process, to the voter and to the task that begins epochs.
    fn publish(&mut self, parts: &mut Parts<'_>) {
        let machine = self.active.as_ref().map(|active| &active.machine);
        if let Some(mandate) = machine.and_then(TieBreaker::stored_mandate) {
            self.file.update(mandate);
        }
        if let Some(machine) = machine {
            let deadline = machine.promises_until().unwrap_or_default();
            parts.leases.limit_promises(deadline);
        }

        let change = machine.and_then(|machine| machine.epoch_change(lease_now()));
        if *self.epoch_change.borrow() != change {
            self.epoch_change.send_replace(change);
        }
    }
}

/// Stores the mandate in the runtime directory, so that a director can restart while its peer is
/// down. An old mandate is harmless, because it has lapsed.
struct MandateFile {
    path: PathBuf,
    boot_id: String,
    mandate: Option<Mandate>,
}

/// The contents of a [`MandateFile`].
#[derive(Serialize, Deserialize)]
struct StoredMandate {
    /// The boot in which the mandate was valid. The lease clocks start again with each boot.
    boot_id: String,
    mandate: Mandate,
}

impl MandateFile {
    /// Reads the mandate of the current boot. A missing or damaged file counts as no mandate.
    fn open(config: &Config) -> Self {
        let path = privsep::reachable_path(&config.admin.runtime_dir()).join("mandate.json");
        let boot_id = boot_id().unwrap_or_default();

        let stored = fs::read(&path)
            .ok()
            .and_then(|bytes| serde_json::from_slice::<StoredMandate>(&bytes).ok());
        let mandate = stored
            .filter(|stored| stored.boot_id == boot_id)
            .map(|stored| stored.mandate);
        Self {
            path,
            boot_id,
            mandate,
        }
    }

    /// Stores `mandate` if it has changed.
    fn update(&mut self, mandate: Mandate) {
        if self.mandate == Some(mandate) {
            return;
        }
        self.mandate = Some(mandate);

        // After a failure, the next process merely has to wait for a mandate, as after a boot.
        if let Err(error) = self.write_file(mandate) {
            tracing::debug!(%error, "cannot store the mandate");
        }
    }

    fn write_file(&self, mandate: Mandate) -> io::Result<()> {
        let stored = StoredMandate {
            boot_id: self.boot_id.clone(),
            mandate,
        };
        let temporary = self.path.with_extension("new");
        fs::write(&temporary, serde_json::to_vec(&stored)?)?;
        fs::rename(&temporary, &self.path)
    }
}
