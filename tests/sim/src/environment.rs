//! The state that all nodes of a schedule share: time, randomness, the networks and the trace.

use crate::changes::Changes;
use crate::clocks::Time;
use crate::coverage::Counters;
use crate::event::{Delivery, Event, ExecutorEvent, Message, ProcessEvent};
use crate::networks::{LinkLoss, Networks};
use crate::pair::Mechanism;
use crate::persistent_fault::{PersistentFault, PersistentFaults};
use crate::queue::EventQueue;
use crate::settings::{INSTANCES, Settings};
use hamesh_config::{LEASE_PROFILES, LeaseProfile};
use hamesh_director::PeerLinks;
use hamesh_fencing::clock::MAX_CLOSE_DELAY;
use hamesh_fencing::placement::LanReachability;
use hamesh_state::address::{LinkAddress, MeshAddress};
use hamesh_state::command::{
    Command, FencingToken, GroupName, LogOrigin, NodeId, SessionId, WallTime,
};
use hamesh_state::state::State;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// A mesh connection is closed after this long without traffic.
pub const IDLE_TIMEOUT: Duration = Duration::from_millis(700);
/// The usual share of delayed messages, per thousand.
pub const NORMAL_DELAY_RATE: u32 = 15;
/// Stands for a host outside the cluster, or for no particular node. Members are numbered from 1.
pub const NO_NODE: NodeId = NodeId(0);
/// The Unix time at which a schedule begins.
const START_OF_SCHEDULE: WallTime = Duration::from_secs(1_700_000_000);
const MAX_NODES: usize = 6;
/// When the faults end, messages that would arrive later than this are dropped.
const MAX_REMAINING_DELAY: Duration = Duration::from_millis(100);

/// Directed links, as sender and receiver.
pub type Links = BTreeSet<(NodeId, NodeId)>;
pub type LanReports = BTreeMap<GroupName, BTreeMap<NodeId, LanReachability>>;

pub struct Environment {
    pub now: Time,
    pub rng: fastrand::Rng,
    /// The configuration with which the nodes start, and to which they return when the faults end.
    pub baseline: Settings,
    pub directors: Vec<NodeId>,
    /// The mean additional latency of the mesh. It is zero except on a WAN.
    pub latency: Duration,
    /// How long after its deadline a gate may close. The voters' promises include this.
    pub close_delay: Duration,
    pub max_drift_ppm: u32,

    /// The nodes that have a process.
    pub running: BTreeSet<NodeId>,
    /// The log that each node presents, or has last presented.
    pub logs: BTreeMap<NodeId, LogOrigin>,
    /// The nodes whose last process has started with an unusable log.
    pub rejoining: BTreeSet<NodeId>,
    /// The mechanism with which two directors take over from each other, if they have one.
    pub pair: Option<Mechanism>,
    pub powered_off: BTreeSet<NodeId>,
    /// For each node, the time until which its last command to power off the peer can take effect.
    pub power_commands: BTreeMap<NodeId, Time>,

    pub faults_enabled: bool,
    pub persistent_faults: PersistentFaults,
    /// The mesh links that drop everything, by the identifier of the cut.
    pub mesh_cuts: BTreeMap<u64, Links>,
    pub lan_cuts: BTreeMap<u64, Links>,
    pub networks: Networks,
    /// The number of links in each member's address. A cut of the mesh affects all of them.
    pub link_count: usize,
    /// Lost messages per thousand.
    pub loss_rate: u32,
    /// Delayed lease messages per thousand.
    pub delay_rate: u32,
    /// If false, the planner's voter changes are ignored. This preserves clusters with few voters
    /// and many learners.
    pub planner_selects_voters: bool,
    /// Overrides the planner, because safety must hold for any change of voters.
    pub forced_voters: Option<BTreeSet<NodeId>>,
    /// Overrides the reports that the directors gossip.
    pub forced_lan_reports: Option<LanReports>,

    /// The gossiped link states. They reach every director after a delay, even across a cut.
    pub gossip: PeerLinks,
    pub next_gossip_round: Time,
    pub observed: Observations,
    /// The first violated property.
    pub violation: Option<String>,
    pub coverage: Counters,
    pub trace: Option<Vec<String>>,
    pub event_count: u64,
    /// Summarises the order of events, for the determinism check.
    pub hash: u64,

    queue: EventQueue<Event>,
    /// The latest scheduled arrival on each link.
    last_arrival: [[Time; MAX_NODES + 1]; MAX_NODES + 1],
    last_id: u64,
    profiles: [LeaseProfile; 2],
}

/// Facts that the nodes record for the checks.
#[derive(Default)]
pub struct Observations {
    pub any_gate_open: bool,
    /// Whether a gate may have opened since the last check.
    pub gate_opened: bool,
    /// The states applied since the last check, each after its node and log index.
    pub applied: Vec<(NodeId, u64, Arc<State>)>,
    /// The sessions expired since the last check.
    pub expired: Vec<(SessionId, NodeId)>,
    /// The grants that the leader is moving to a candidate with a higher priority.
    pub preempted: Vec<(GroupName, FencingToken)>,
    pub changes: Changes,
    /// The number of events so far that could have run a notify script.
    pub notifications: u64,
    pub voters_changed_at: Time,
    pub lan: [LastPackets; INSTANCES.len()],
}

/// The sender and time of an instance's latest packet of each kind.
#[derive(Clone, Copy, Default)]
pub struct LastPackets {
    pub advertisement: Option<(NodeId, Time)>,
    pub priority_zero: Option<(NodeId, Time)>,
    pub gratuitous_arp: Option<(NodeId, Time)>,
}

impl Environment {
    pub fn new(seed: u64, traced: bool, max_drift_ppm: u32) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let profile = random_profile(&mut rng);
        let profiles = [
            profile,
            if rng.bool() {
                profile
            } else {
                random_profile(&mut rng)
            },
        ];
        let is_wan = profiles
            .iter()
            .all(|profile| profile.ttl >= Duration::from_secs(1))
            && rng.bool();
        Self {
            now: Time::ZERO,
            baseline: Settings::random(&mut rng, profile),
            directors: Vec::new(),
            latency: if is_wan {
                Duration::from_millis(20)
            } else {
                Duration::ZERO
            },
            // The larger value exposes a promise that omits this delay. Message delays can hide the
            // real 12 ms.
            close_delay: if rng.bool() {
                MAX_CLOSE_DELAY
            } else {
                MAX_CLOSE_DELAY * 20
            },
            max_drift_ppm,
            running: BTreeSet::new(),
            logs: BTreeMap::new(),
            rejoining: BTreeSet::new(),
            pair: None,
            powered_off: BTreeSet::new(),
            power_commands: BTreeMap::new(),
            faults_enabled: true,
            persistent_faults: PersistentFaults::default(),
            mesh_cuts: BTreeMap::new(),
            lan_cuts: BTreeMap::new(),
            networks: Networks::default(),
            loss_rate: 10,
            delay_rate: [NORMAL_DELAY_RATE, NORMAL_DELAY_RATE, 100, 400][rng.usize(0..4)],
            planner_selects_voters: rng.u8(0..3) == 0,
            forced_voters: None,
            forced_lan_reports: None,
            link_count: 1,
            gossip: PeerLinks::default(),
            next_gossip_round: Time::ZERO,
            observed: Observations::default(),
            violation: None,
            coverage: Counters::default(),
            trace: traced.then(Vec::new),
            event_count: 0,
            hash: 0xcbf2_9ce4_8422_2325,
            queue: EventQueue::new(),
            last_arrival: Default::default(),
            last_id: 0,
            profiles,
            rng,
        }
    }

    pub fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// One of the schedule's two lease profiles.
    pub fn pick_profile(&mut self) -> LeaseProfile {
        self.profiles[self.rng.usize(0..2)]
    }

    /// Makes the cluster a pair with `mechanism`. Call this before the nodes are created.
    pub fn make_pair(&mut self, mechanism: Mechanism) {
        let ttl = self.pick(&[300, 1_000, 2_400]);
        self.set_lease(Duration::from_millis(ttl));

        self.pair = Some(mechanism);
        self.planner_selects_voters = true;
    }

    /// Puts all nodes on one site, with a lease of `ttl`. Call this before they are created.
    pub fn set_lease(&mut self, ttl: Duration) {
        let profile = LeaseProfile::with_ttl(ttl).expect("the duration is valid");
        self.profiles = [profile; 2];
        self.baseline.profile = profile;
        self.latency = Duration::ZERO;
    }

    /// The time on a correct clock.
    pub fn wall_time(&self) -> WallTime {
        START_OF_SCHEDULE + self.now
    }

    pub fn longest_ttl(&self) -> Duration {
        self.profiles[0].ttl.max(self.profiles[1].ttl)
    }

    /// The address of any member. The simulated network does not use it.
    pub fn mesh_address(&self) -> MeshAddress {
        let link = LinkAddress::direct((Ipv4Addr::LOCALHOST, 7112).into());
        MeshAddress::try_from(vec![link; self.link_count]).expect("one or two links")
    }

    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.rng.usize(..choices.len())]
    }

    pub fn one_in(&mut self, cases: u32) -> bool {
        self.rng.u32(..cases) == 0
    }

    /// Decides whether a fault with this probability occurs. Always false once the faults have
    /// ended.
    pub fn fault_occurs(&mut self, per_mille: u32) -> bool {
        self.faults_enabled && self.rng.u32(0..1000) < per_mille
    }

    /// A random duration, in percent of the longest lease.
    pub fn lease_percent(&mut self, range: Range<u64>) -> Duration {
        let percent = nanos(self.longest_ttl()) / 100_000;
        self.micros(range.start * percent..range.end * percent)
    }

    pub fn millis(&mut self, range: Range<u64>) -> Duration {
        self.micros(range.start * 1000..range.end * 1000)
    }

    pub fn micros(&mut self, range: Range<u64>) -> Duration {
        Duration::from_micros(self.rng.u64(range))
    }

    /// Counts an event for the coverage report, if a gate is open.
    pub fn count(&mut self, event: &'static str) {
        if self.observed.any_gate_open {
            self.coverage.add(event);
        }
    }

    pub fn trace(&mut self, node: NodeId, line: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            trace.push(format!(
                "{:>10.4} {node} {}",
                self.now.as_secs_f64(),
                line()
            ));
        }
    }

    /// Counts and traces an event.
    pub fn record(&mut self, node: NodeId, event: &'static str) {
        self.count(event);
        self.trace(node, || event.to_owned());
    }

    /// Ends the schedule with a violation.
    pub fn fail(&mut self, violation: String) {
        self.violation
            .get_or_insert(format!("{:.4} s: {violation}", self.now.as_secs_f64()));
    }

    pub fn schedule(&mut self, delay: Duration, event: Event) {
        self.queue.push(nanos(self.now + delay), event);
    }

    pub fn deliver(
        &mut self,
        delay: Duration,
        node: NodeId,
        pid: Option<u64>,
        event: ProcessEvent,
    ) {
        self.schedule(
            delay,
            Event::Process(Delivery {
                node,
                pid,
                log: None,
                event,
                stale_clock: None,
            }),
        );
    }

    /// Passes an event to the node's director almost immediately.
    pub fn notify(&mut self, node: NodeId, event: ExecutorEvent) {
        let delay = self.micros(10..300);
        self.deliver(delay, node, None, ProcessEvent::Executor(event));
    }

    /// Advances time to the next event, or to `end` if none is due by then.
    pub fn next_event(&mut self, end: Time) -> Option<Event> {
        let next = self.queue.pop(nanos(end));
        self.now = self
            .now
            .max(next.as_ref().map_or(end, |(at, ..)| Time::from_nanos(*at)));
        let (at, sequence, event) = next?;
        self.event_count += 1;
        for word in [at, sequence, self.rng.get_seed()] {
            self.hash = (self.hash ^ word)
                .wrapping_mul(0x0100_0000_01b3)
                .rotate_left(17);
        }
        Some(event)
    }

    /// Repairs the networks, and drops the messages that would disturb the liveness checks. For
    /// example, a very late renewal would restart a voter's promise to a holder that has crashed
    /// since.
    pub fn end_faults(&mut self) {
        self.faults_enabled = false;
        self.mesh_cuts.clear();
        self.lan_cuts.clear();
        self.networks.losses.clear();
        (self.forced_voters, self.forced_lan_reports) = (None, Some(LanReports::new()));
        let latest = nanos(self.now + MAX_REMAINING_DELAY);
        self.queue.retain(|at, event| {
            use Command::{Drain, Pin, PrepareTransfer};
            let Event::Process(Delivery { event, .. }) = event else {
                return true;
            };
            // A pause can hold back a SIGTERM for longer than the recovery takes.
            let is_stop = matches!(event, ProcessEvent::Executor(ExecutorEvent::Stop));
            let ProcessEvent::Received(_, message) = event else {
                return !is_stop;
            };
            let moves_a_vip = matches!(
                **message,
                Message::Propose {
                    command: Pin { .. } | Drain { .. } | PrepareTransfer { .. },
                    ..
                }
            );
            !moves_a_vip && at < latest
        });
    }

    /// Cuts mesh links for `duration`.
    pub fn cut_mesh(&mut self, links: Links, duration: Duration) {
        self.trace(NO_NODE, || {
            format!("mesh links cut for {duration:?}: {links:?}")
        });
        let id = self.new_id();
        self.mesh_cuts.insert(id, links);
        self.schedule(duration, Event::Repair(id));
    }

    /// Disables a network of the mesh for `duration`.
    pub fn lose_link(&mut self, loss: LinkLoss, duration: Duration) {
        self.trace(NO_NODE, || format!("{loss:?} for {duration:?}"));
        let id = self.new_id();
        self.networks.losses.insert(id, loss);
        self.schedule(duration, Event::Repair(id));
    }

    /// Cuts links on all LANs for `duration`.
    pub fn cut_lan(&mut self, links: Links, duration: Duration) {
        let id = self.new_id();
        self.lan_cuts.insert(id, links);
        self.schedule(duration, Event::Repair(id));
    }

    pub fn is_mesh_cut(&self, from: NodeId, to: NodeId) -> bool {
        self.mesh_cuts.values().any(|cut| cut.contains(&(from, to)))
            || !self.networks.connects(from, to)
    }

    /// The running nodes with which `node` can exchange messages.
    pub fn connected_peers(&self, node: NodeId) -> BTreeSet<NodeId> {
        let is_connected = |peer: &NodeId| {
            let is_cut = self.is_mesh_cut(node, *peer) || self.is_mesh_cut(*peer, node);
            let faults = &self.persistent_faults;
            *peer != node
                && self.logs.get(peer) == self.logs.get(&node)
                && !is_cut
                && (faults.can_vote(*peer) || faults.has(*peer, &[PersistentFault::Stopped]))
        };
        self.running.iter().copied().filter(is_connected).collect()
    }

    /// Whether the planner's voter changes take effect.
    pub fn selects_voters(&self) -> bool {
        self.planner_selects_voters && self.forced_voters.is_none()
    }

    pub fn is_lan_cut(&self, from: NodeId, to: NodeId) -> bool {
        self.lan_cuts.values().any(|cut| cut.contains(&(from, to)))
    }

    /// Sends a mesh message, which may be lost, duplicated, delayed or reordered.
    pub fn send(&mut self, from: NodeId, to: NodeId, message: Message) {
        if from == to {
            let delay = self.micros(5..50);
            return self.transmit(delay, from, to, message);
        }
        // A node with an unusable log has no connections on the lease port.
        let is_rejoining = self.rejoining.contains(&from) || self.rejoining.contains(&to);
        if matches!(message, Message::Lease(_)) && is_rejoining {
            return;
        }
        if self.is_mesh_cut(from, to) || self.persistent_faults.drops(from, to, &message) {
            return self.count("network: message blocked");
        }
        if self.fault_occurs(self.loss_rate) {
            return self.count("network: message lost");
        }
        let mut delay = self.micros(100..1500) + self.latency * self.rng.u32(50..150) / 100;
        let delay_rate = match message {
            // A proposal may also wait for an election or a retry.
            Message::Propose { .. } => 60,
            Message::Lease(_) => self.delay_rate,
            Message::Raft(_)
            | Message::Demoted(..)
            | Message::FetchSnapshot
            | Message::Snapshot(_)
            | Message::Heartbeat(_)
            | Message::HeartbeatAnswer(..)
            | Message::Forged(_) => NORMAL_DELAY_RATE,
        };
        if self.fault_occurs(delay_rate) {
            let limit = self.pick(&[10, 50, 250]);
            delay += self.lease_percent(0..limit);
            self.count("network: message delayed");
        } else if self.fault_occurs(50) {
            delay += self.millis(0..60);
        }
        if self.fault_occurs(8) {
            let second_delay = delay + self.lease_percent(0..120);
            self.count("network: message duplicated");
            self.transmit(second_delay, from, to, message.clone());
        }
        self.transmit(delay, from, to, message);
    }

    fn transmit(&mut self, delay: Duration, from: NodeId, to: NodeId, message: Message) {
        let last_arrival =
            &mut self.last_arrival[usize::from(node_number(from))][usize::from(node_number(to))];
        if self.now + delay < *last_arrival {
            self.count("network: message reordered");
        } else {
            *last_arrival = self.now + delay;
        }

        let delivery = Delivery {
            node: to,
            pid: None,
            log: self.logs.get(&from).copied(),
            event: ProcessEvent::Received(from, Box::new(message)),
            stale_clock: None,
        };
        self.schedule(delay, Event::Process(delivery));
    }
}

/// A process's timer. Queued events cannot be cancelled, so it can fire early and must then be set
/// again.
#[derive(Default)]
pub struct Timer(Option<Time>);

impl Timer {
    const MAX_LATENESS_MICROS: u64 = 2_000;

    /// Returns the delay of the event to queue, unless an earlier one is pending.
    pub fn set(&mut self, env: &mut Environment, delay: Duration) -> Option<Duration> {
        if self.0.is_some_and(|at| {
            at <= env.now + delay + Duration::from_micros(Self::MAX_LATENESS_MICROS)
        }) {
            return None;
        }
        let delay = delay + env.micros(200..Self::MAX_LATENESS_MICROS);
        self.0 = Some(env.now + delay);
        Some(delay)
    }

    /// Returns false for an event that an earlier one has superseded.
    pub fn fire(&mut self, now: Time) -> bool {
        self.0.take_if(|at| *at <= now).is_some()
    }
}

pub fn node_number(node: NodeId) -> u8 {
    u8::try_from(node.0).expect("clusters are small")
}

/// The links between `node` and each of `peers`, in both directions.
pub fn links_between(node: NodeId, peers: impl IntoIterator<Item = NodeId>) -> Links {
    peers
        .into_iter()
        .flat_map(|peer| [(node, peer), (peer, node)])
        .collect()
}

/// Favours a short lease, which needs fewer events per expiry.
fn random_profile(rng: &mut fastrand::Rng) -> LeaseProfile {
    match LEASE_PROFILES.get(rng.usize(0..10)) {
        Some((_, profile)) => *profile,
        None => LeaseProfile::with_ttl(Duration::from_millis(300)).expect("the duration is valid"),
    }
}

fn nanos(time: Time) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
