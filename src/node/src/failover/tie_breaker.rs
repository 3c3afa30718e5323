//! Performs the I/O of [`hamesh_fencing::tie_breaker`]: pings on the lease port, probes on the LAN,
//! and storing the mandate.
//!
//! In a cluster of two, the *tie-breaker* is a third host on the LAN. A node's voter makes
//! promises only under a *mandate*, which the peer or the tie-breaker must keep confirming. This
//! driver is separate from the director, because the voter needs its mandate until the node has
//! handed over its vote.

use super::lease_service::{LeaseInputs, LeaseService};
use super::tx::Transmitter;
use crate::host::privsep;
use hamesh_config::Config;
use hamesh_director::{LanPort, LanView, NeighbourPacket};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::message::{Message, Ping, Pong};
use hamesh_fencing::pair::{EpochChange, PairLog};
use hamesh_fencing::tie_breaker::{Beacon, Conditions, Mandate, Probe, Status, TieBreaker};
use hamesh_gate::lease_now;
use hamesh_kernel::files::boot_id;
use hamesh_mesh::wall_now;
use hamesh_state::command::{ClusterEpoch, ClusterId, NodeId};
use hamesh_state::{ClusterView, LogStatus};
use hamesh_vrrp::neighbour::Tag;
use hamesh_vrrp::reachability;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::{fs, io};
use tokio::sync::watch;

/// The tag of a probe that carries no beacon.
const IDLE_TAG: Tag = [0; 6];

/// The parts of the lease thread that the driver uses.
#[derive(Clone, Copy)]
pub(super) struct Parts<'a> {
    pub(super) leases: &'a LeaseService,
    pub(super) lan: LanView<'a>,
    pub(super) transmitter: &'a Transmitter,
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
    file: MandateFile,
    /// The latest epoch that this node has seen outside its log.
    latest_epoch: ClusterEpoch,
    /// Publishes the epoch that the daemon must begin before the mandate can be used.
    epoch_change: watch::Sender<Option<EpochChange>>,
}

/// The state machine, and the two hosts that it monitors.
struct ActiveTieBreaker {
    machine: TieBreaker,
    /// The address of the tie-breaker.
    address: IpAddr,
    peer: NodeId,
    /// The port from which the tie-breaker was last probed.
    port: Option<LanPort>,
    /// The number of VIP probes sent, which selects the next VIP in turn.
    vip_probes: usize,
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
            latest_epoch,
            epoch_change,
        }
    }

    pub(super) fn status(&self, now: LeaseInstant) -> Option<Status> {
        Some(self.active.as_ref()?.machine.status(now))
    }

    pub(super) fn next_deadline(&self) -> Option<LeaseInstant> {
        Some(self.active.as_ref()?.machine.next_deadline())
    }

    /// Starts, updates or stops the state machine according to a new replicated state.
    pub(super) fn on_view(&mut self, parts: Parts<'_>, view: &ClusterView) {
        let previous = self.view.replace(view.clone());
        let (Some(address), Some(peer)) = (
            view.state.active_tie_breaker(),
            view.state.peer_of(self.node),
        ) else {
            self.active = None;
            self.publish(parts);
            return;
        };
        let Some(conditions) = self.conditions(parts) else {
            return;
        };

        if let Some(active) = &mut self.active {
            active.address = address;
            active.peer = peer;
            active.machine.set_conditions(conditions);
        } else {
            let now = lease_now();
            let mandate = self.initial_mandate(now, conditions.log, previous.as_ref());
            let machine = TieBreaker::new(now, conditions, mandate);
            self.active = Some(ActiveTieBreaker {
                machine,
                address,
                peer,
                port: None,
                vip_probes: 0,
            });
        }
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
    fn conditions(&mut self, parts: Parts<'_>) -> Option<Conditions> {
        self.latest_epoch = parts.leases.latest_epoch(self.latest_epoch);
        let view = self.view.as_ref()?;

        Some(Conditions {
            log: PairLog::new(view, self.node, self.latest_epoch, wall_now())?,
            fitness: parts.lan.fitness(view.state.is_drained(self.node)),
            has_usable_peer: parts.leases.has_usable_peer(),
            ttl: self.config.lease.ttl,
            promise: self.config.longest_promise(&view.state),
        })
    }

    /// Handles any datagram from a member. `message` is `None` if the voter or the grantor has
    /// consumed it.
    pub(super) fn on_datagram(
        &mut self,
        parts: Parts<'_>,
        from: NodeId,
        message: Option<&Message>,
    ) {
        let now = lease_now();
        if let Some(Message::Ping(ping)) = message {
            self.answer_ping(parts, now, from, *ping);
            return;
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
    fn answer_ping(&mut self, parts: Parts<'_>, now: LeaseInstant, from: NodeId, ping: Ping) {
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

    /// Handles an ARP or NDP packet, which may be a beacon of the peer, a sign that the peer serves
    /// a VIP, or the tie-breaker's answer to a probe.
    pub(super) fn on_neighbour(&mut self, lan: LanView<'_>, packet: &NeighbourPacket) {
        let Some(ActiveTieBreaker {
            machine,
            address,
            port: Some(port),
            ..
        }) = &mut self.active
        else {
            return;
        };

        // Some switches and bonds return a host's own broadcasts.
        if packet.mac == port.mac {
            return;
        }

        let now = lease_now();
        let is_answer = packet.address == *address
            && packet.reply_to == Some(port.source)
            && packet.interface == port.interface;
        if let Some(beacon) = packet.tag.and_then(|tag| Beacon::decode(tag, self.cluster)) {
            machine.on_beacon(now, beacon);
        } else if lan.is_vip_of_peer(packet) {
            machine.on_peer_sign(now);
        } else if is_answer {
            if let Some(time) = lan.peer_advertised_at() {
                machine.on_peer_sign(time);
            }
            machine.on_answer(now, packet.arrived_after);
        }
    }

    /// Sends the packets that are due, and acts on those that have been received.
    pub(super) fn poll(&mut self, parts: Parts<'_>) {
        let now = lease_now();
        let Some(active) = &self.active else { return };
        if now.reached(active.machine.next_deadline())
            && let Some(conditions) = self.conditions(parts)
        {
            self.send_round(parts, now, conditions);
        }
        self.publish(parts);
    }

    /// Polls the state machine, and sends the ping and the probes that it requests.
    fn send_round(&mut self, parts: Parts<'_>, now: LeaseInstant, conditions: Conditions) {
        let Some(active) = &mut self.active else {
            return;
        };
        active.machine.set_conditions(conditions);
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

        if round.probe_vip
            && let Some((address, port)) = parts.lan.vip_to_probe(active.vip_probes)
        {
            active.vip_probes = active.vip_probes.wrapping_add(1);
            parts.transmitter.probe(
                &port.interface,
                port.mac,
                port.source,
                reachability::Probe { address, mac: None },
            );
        }

        let tag = match round.probe {
            Some(Probe::Beacon(beacon)) => beacon.encode(self.cluster),
            Some(Probe::Idle) => IDLE_TAG,
            None => return,
        };
        active.port = parts.lan.port_to(active.address);
        if let Some(port) = &active.port {
            parts.transmitter.tagged_probe(port, active.address, tag);
        }
    }

    /// Passes the mandate to the next process, to the voter and to the task that begins epochs.
    fn publish(&mut self, parts: Parts<'_>) {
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
