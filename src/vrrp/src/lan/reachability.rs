//! Detects a LAN port that keeps its carrier but has stopped forwarding, in one direction or both.
//!
//! Each director probes its peers with ARP or NDP. If a peer does not reply, the fault may be at
//! either end, so the director alternates with *control probes* of other hosts. The Raft leader
//! compares the directors' reports, and decides whether to move a VIP.
//!
//! A reply shows that the prober's own port works. It does not prove that the peer's port does,
//! because a switch may reply in the peer's name. Only advertisements and requests come from the
//! peer itself.
//!
//! The monitor sends one probe at a time, when the port's [budget](super::budget) allows it.
//! Failures are counted in probes, so a stalled process does not mistake its own delay for packet
//! loss.

use super::budget::{Priority, ProbeRequest};
use super::deadline::Deadline;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::placement::LanReachability;
use hamesh_fencing::tie_breaker::MAX_ROUND_TRIP;
use hamesh_model::address::Mac;
use hamesh_state::command::NodeId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

/// A probe without a reply within this time is missed. All probes assume the same LAN latency.
const REPLY_TIMEOUT: Duration = MAX_ROUND_TRIP;
/// The time between two probes of a holder that replies. A holder probes any peer this often.
pub(super) const IDLE_PERIOD: Duration = Duration::from_millis(750);
/// In a large cluster the period is this much per peer instead, which limits the holder's replies.
const IDLE_PERIOD_PER_PEER: Duration = Duration::from_millis(250);
/// The time between two probes of any other peer that replies.
const STANDBY_PERIOD: Duration = Duration::from_secs(10);
/// The time between two probes while a fault persists.
const FAULT_PERIOD: Duration = Duration::from_millis(250);

/// A peer has stopped replying after this many consecutive misses.
const PEER_MISSES: u32 = 4;
/// The failure is attributed to that peer once this many of its misses have directly followed
/// a reply from another host.
const CONFIRMED_MISSES: u32 = 2;
/// A holder's report that no host replies to it is believed after this many replies in its name. A
/// recovered holder would have withdrawn the report by then, so the replies come from a switch.
const DISPUTED_REPLIES: u32 = 8;
/// The LAN is silent after this many consecutive misses of any host.
const SILENT_MISSES: u32 = 7;
/// The search for a host that replies slows down after this many misses.
const FAST_SEARCH_MISSES: u32 = 24;

/// While no host replies, one probe in this many goes to a peer.
const PEER_TURN_PERIOD: u32 = 3;
/// In a search, one probe in this many goes to an observed sender.
const SENDER_TURN_PERIOD: u32 = 3;
/// The number of other hosts that are remembered from their own ARP or NDP packets.
const MAX_OBSERVED_SENDERS: usize = 32;

/// A reply this recent is newer than any fault that another director has had time to report.
const RECENT_REPLY: Duration = REPLY_TIMEOUT.saturating_mul(SILENT_MISSES - 1);
/// A packet this recent shows that the path from its sender works. It covers the default interval
/// of advertisements.
const RECENT_PACKET: Duration = Duration::from_secs(1).saturating_add(ADVERT_GRACE);
/// An advertisement is overdue this long after its interval.
const ADVERT_GRACE: Duration = Duration::from_millis(250);
/// A holder counts as advertising for this many intervals after an advertisement.
const ADVERT_TIMEOUT_INTERVALS: u32 = 3;

const _: () = {
    // The routine probes of a working holder always count as recent packets.
    assert!(IDLE_PERIOD.as_millis() < RECENT_PACKET.as_millis());
    // The first miss of a peer is never a confirmed one.
    assert!(CONFIRMED_MISSES < PEER_MISSES);
    // The fast search continues after the LAN has become silent.
    assert!(SILENT_MISSES < FAST_SEARCH_MISSES);
};

/// The interface of another director.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PeerPort {
    /// The director.
    pub node: NodeId,
    /// The interface's MAC address, if known. Probes are sent to it, so that a second interface of
    /// the peer cannot reply in place of a failed one.
    pub mac: Option<Mac>,
}

/// The facts about a peer that come from the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerSettings {
    /// The address to probe. A peer without one counts as not replying.
    pub address: Option<IpAddr>,
    /// Whether the peer holds a VIP group on this LAN.
    pub is_holder: bool,
    /// Whether the peer reports a fault on this LAN.
    pub reports_fault: bool,
}

/// An ARP request or neighbour solicitation to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Probe {
    /// The address to resolve.
    pub address: IpAddr,
    /// The destination of the frame, or `None` for broadcast.
    pub mac: Option<Mac>,
}

/// The hosts to probe when no peer replies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProbeTargets {
    /// Addresses on the LAN, with the most likely to reply first.
    pub hosts: Vec<IpAddr>,
    /// The MAC addresses of this machine's interfaces and bridged guests. Their replies do not show
    /// that the LAN port works.
    pub local_macs: BTreeSet<Mac>,
}

/// The results of all LANs on one port. The budget cannot test many VLANs in time, one by one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortView {
    /// Whether one LAN is silent, and the probes on the others have been missed since.
    is_silent: bool,
    /// The peers that are unreachable on any of the LANs.
    unreachable: BTreeSet<NodeId>,
    /// Whether the port has recently received other unicast packets.
    is_receiving: bool,
}

impl PortView {
    /// Combines the `monitors` of a port. `traffic_at` is when it was last seen to receive a
    /// unicast packet.
    pub fn new(
        now: LeaseInstant,
        monitors: &[&ReachabilityMonitor],
        traffic_at: Option<LeaseInstant>,
    ) -> Self {
        let missing = monitors.iter().filter(|monitor| monitor.misses > 0);
        let has_reply_since = |time| {
            let mut replies = monitors.iter().filter_map(|monitor| monitor.replied_at);
            replies.any(|replied_at| replied_at.reached(time))
        };
        let is_silent = missing.clone().count() > 1
            && missing
                .filter(|monitor| monitor.is_silent())
                .any(|monitor| !has_reply_since(monitor.silent_since));

        let peers = monitors.iter().flat_map(|monitor| &monitor.peers);
        let unreachable = peers.filter(|(_, peer)| peer.is_unreachable());

        Self {
            is_silent,
            unreachable: unreachable.map(|(port, _)| port.node).collect(),
            is_receiving: traffic_at.is_some_and(|time| now.since(time) < RECENT_PACKET),
        }
    }
}

/// A VIP group that another director holds.
#[derive(Clone, Copy, Debug)]
pub struct StandbyView<'a> {
    /// The holder.
    pub holder: PeerPort,
    /// Whether the holder reports that no host replies to it.
    pub is_holder_unanswered: bool,
    /// The other directors that could take the group, without this one and the holder.
    pub standbys: &'a [PeerPort],
    /// The time since the group's last advertisement.
    pub advert_age: Option<Duration>,
    /// The configured advertisement interval.
    pub advert_interval: Duration,
}

impl StandbyView<'_> {
    fn has_advert_within(&self, limit: Duration) -> bool {
        self.advert_age.is_some_and(|age| age < limit)
    }
}

/// The results of probing one peer.
#[derive(Clone, Debug, Default)]
struct PeerState {
    settings: PeerSettings,
    probed_at: Option<LeaseInstant>,
    replied_at: Option<LeaseInstant>,
    /// When the peer's own last request arrived.
    requested_at: Option<LeaseInstant>,
    /// Consecutive probes of this peer without a reply.
    misses: u32,
    /// The send time of the first of them.
    missing_since: LeaseInstant,
    /// Those of them that directly followed a reply from another host.
    confirmed_misses: u32,
    /// Consecutive replies in this peer's name while it has reported a fault.
    disputed_replies: u32,
}

impl PeerState {
    fn record_reply(&mut self, now: LeaseInstant) {
        self.replied_at = Some(now);
        self.misses = 0;
        self.confirmed_misses = 0;
        if self.settings.reports_fault {
            self.disputed_replies = self.disputed_replies.saturating_add(1);
        }
    }

    fn is_reachable(&self) -> bool {
        self.replied_at.is_some() && self.misses < PEER_MISSES
    }

    /// Whether the peer has stopped replying while other hosts still reply. A peer can be neither
    /// reachable nor unreachable.
    fn is_unreachable(&self) -> bool {
        self.misses >= PEER_MISSES && self.confirmed_misses >= CONFIRMED_MISSES
    }

    /// Whether the peer has missed a probe, and the result is still open.
    fn is_suspected(&self) -> bool {
        self.misses > 0 && !self.is_unreachable()
    }
}

/// The destination of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Target {
    Peer(PeerPort),
    /// The responder, or else the next candidate of the search.
    OtherHost,
}

/// The probe that awaits its reply.
#[derive(Clone, Copy, Debug)]
struct Outstanding {
    target: Target,
    address: Option<IpAddr>,
}

/// Monitors one interface and address family, for all of its VIP groups.
#[derive(Clone, Debug, Default)]
pub struct ReachabilityMonitor {
    peers: BTreeMap<PeerPort, PeerState>,

    /// The [`ProbeTargets::hosts`], starting with the next one to probe.
    hosts: VecDeque<IpAddr>,
    /// Other hosts whose ARP or NDP packets have been received, also in the order of probing.
    observed_senders: VecDeque<IpAddr>,
    /// See [`ProbeTargets::local_macs`].
    local_macs: BTreeSet<Mac>,
    /// The host that has replied to the search. No other host is probed while it keeps replying.
    responder: Option<Probe>,
    /// Counts the probes of the search.
    search_turn: u32,
    /// Whether fresh [`ProbeTargets`] are needed.
    scan_requested: bool,

    outstanding: Option<Outstanding>,
    /// The send time of the last probe.
    probed_at: LeaseInstant,
    /// When any host last replied.
    replied_at: Option<LeaseInstant>,
    /// Consecutive probes without a reply from any host.
    misses: u32,
    /// The send time of the first of them.
    silent_since: LeaseInstant,
    /// The time by which the next advertisement should arrive. A probe after that time clears it.
    advert_deadline: Option<LeaseInstant>,
}

/// The inputs.
impl ReachabilityMonitor {
    /// Replaces the set of peers.
    pub fn set_peers(&mut self, peers: &BTreeMap<PeerPort, PeerSettings>) {
        self.peers.retain(|port, _| peers.contains_key(port));
        for (port, settings) in peers {
            let peer = self.peers.entry(*port).or_default();
            peer.settings = *settings;
            if !settings.reports_fault {
                peer.disputed_replies = 0;
            }
        }

        if peers.is_empty() {
            self.outstanding = None;
            self.misses = 0;
        }
    }

    /// Replaces the hosts to probe. A search in progress continues with the hosts that are new.
    pub fn set_targets(&mut self, targets: ProbeTargets) {
        let ProbeTargets {
            mut hosts,
            local_macs,
        } = targets;
        if self.misses > 0 {
            // New hosts have no position, and therefore sort first.
            hosts.sort_by_cached_key(|host| self.hosts.iter().position(|known| known == host));
        }

        if let Some(Probe { mac: Some(mac), .. }) = self.responder
            && local_macs.contains(&mac)
        {
            self.responder = None;
        }

        self.hosts = hosts.into();
        self.local_macs = local_macs;
    }

    /// Records an ARP or NDP packet from `address`, which must not be a VIP. `is_reply` marks a
    /// reply to this director.
    pub fn receive(&mut self, now: LeaseInstant, address: IpAddr, mac: Mac, is_reply: bool) {
        let mut from_peer = false;
        for peer in self.peers.values_mut() {
            if peer.settings.address != Some(address) {
                continue;
            }

            from_peer = true;
            if is_reply {
                peer.record_reply(now);
            } else {
                peer.requested_at = Some(now);
            }
        }

        if !from_peer {
            if address.is_unspecified() || self.local_macs.contains(&mac) {
                return;
            }

            self.record_other_host(address, mac, is_reply);
        }

        if is_reply {
            self.replied_at = Some(now);
            self.misses = 0;
            self.outstanding
                .take_if(|probe| probe.address == Some(address));
        }
    }

    /// Records an advertisement on this LAN. If the next one does not follow within `interval`,
    /// the holder is probed ahead of its turn.
    pub fn receive_advert(&mut self, now: LeaseInstant, interval: Duration) {
        self.advert_deadline = Some(now + interval + ADVERT_GRACE);
    }

    /// Remembers a host that is not a peer. A reply during a search makes it the responder.
    fn record_other_host(&mut self, address: IpAddr, mac: Mac, is_reply: bool) {
        if !self.observed_senders.contains(&address) {
            self.observed_senders.push_front(address);
            self.observed_senders.truncate(MAX_OBSERVED_SENDERS);
        }

        if is_reply && self.misses > 0 && self.responder.is_none() {
            // Refresh `local_macs`: the host may be a guest that the bridge has just learned.
            self.scan_requested = true;
            self.responder = Some(Probe {
                address,
                mac: Some(mac),
            });
        }
    }
}

/// The probes.
impl ReachabilityMonitor {
    /// When [`Self::check_timeout`] is due.
    pub fn timeout(&self) -> Option<LeaseInstant> {
        self.outstanding.map(|_| self.probed_at + REPLY_TIMEOUT)
    }

    /// Counts the outstanding probe as missed if its time has ended, and returns whether it has.
    pub fn check_timeout(&mut self, now: LeaseInstant) -> bool {
        let is_over = now.reached(self.probed_at + REPLY_TIMEOUT);
        let Some(probe) = self.outstanding.take_if(|_| is_over) else {
            return false;
        };

        self.record_miss(probe.target);
        true
    }

    /// The next probe that the monitor needs. `None` while one is outstanding, and without peers.
    pub fn request(&self, now: LeaseInstant) -> Option<ProbeRequest> {
        self.plan(now).map(|(_, request)| request)
    }

    /// Starts the probe of [`Self::request`]. Returns `None` if its target has no known address.
    pub fn start_probe(&mut self, now: LeaseInstant) -> Option<Probe> {
        let (target, _) = self.plan(now)?;
        let probe = match target {
            Target::Peer(port) => {
                let peer = self.peers.get_mut(&port)?;
                peer.probed_at = Some(now);
                let address = peer.settings.address;
                address.map(|address| Probe {
                    address,
                    mac: port.mac,
                })
            }
            Target::OtherHost => self.responder.or_else(|| self.next_search_probe()),
        };

        self.probed_at = now;
        self.advert_deadline
            .take_if(|deadline| now.reached(*deadline));
        self.outstanding = Some(Outstanding {
            target,
            address: probe.map(|probe| probe.address),
        });
        probe
    }

    /// Returns whether fresh [`ProbeTargets`] are needed, and clears the request.
    pub fn take_scan_request(&mut self) -> bool {
        std::mem::take(&mut self.scan_requested)
    }

    fn record_miss(&mut self, target: Target) {
        let follows_reply = self.misses == 0;
        if follows_reply {
            self.silent_since = self.probed_at;
        }
        self.misses = self.misses.saturating_add(1);

        match target {
            Target::Peer(port) => {
                if let Some(peer) = self.peers.get_mut(&port) {
                    if peer.misses == 0 {
                        peer.missing_since = self.probed_at;
                    } else if follows_reply {
                        peer.confirmed_misses = peer.confirmed_misses.saturating_add(1);
                    }
                    peer.misses = peer.misses.saturating_add(1);
                    peer.disputed_replies = 0;
                }
            }
            Target::OtherHost => self.responder = None,
        }

        // A single miss is normal while a peer is known to be unreachable.
        if self.misses > 1 || self.is_undecided() {
            self.scan_requested = true;
        }
        if self.is_silent() {
            for peer in self.peers.values_mut() {
                peer.confirmed_misses = 0;
            }
        }
    }

    /// Selects the next probe.
    fn plan(&self, now: LeaseInstant) -> Option<(Target, ProbeRequest)> {
        if self.outstanding.is_some() {
            return None;
        }

        let plans = [
            self.plan_for_missing_peers(),
            self.plan_routine(now),
            self.plan_for_other_peers(),
        ];
        let plans = plans.into_iter().flatten();
        let latest = |request: &ProbeRequest| request.deadline.latest().to_parts();

        let due = plans
            .clone()
            .filter(|(_, request)| request.deadline.is_due(now))
            .min_by_key(|(_, request)| (request.priority, latest(request)));
        due.or_else(|| plans.min_by_key(|(_, request)| latest(request)))
    }

    /// While a peer is missing, its probes alternate with control probes.
    fn plan_for_missing_peers(&self) -> Option<(Target, ProbeRequest)> {
        let missing = self.least_recently_probed(|peer| peer.misses > 0)?;
        let suspect = self.least_recently_probed(PeerState::is_suspected);
        let control = self.control_target();
        let target = match control {
            Some(control) if !self.misses.is_multiple_of(PEER_TURN_PERIOD) => control,
            Some(_) | None => Target::Peer(suspect.unwrap_or(missing)),
        };

        let at_once = Deadline::exact(self.probed_at);
        let request = if self.is_undecided() {
            let began = suspect.map_or(self.silent_since, |port| self.peers[&port].missing_since);
            ProbeRequest {
                deadline: at_once,
                priority: Priority::Suspicion(began.to_parts().0),
            }
        } else if self.is_silent() && self.misses < FAST_SEARCH_MISSES {
            ProbeRequest {
                deadline: at_once,
                priority: Priority::Doubt,
            }
        } else {
            ProbeRequest {
                deadline: Deadline::exact(self.probed_at + FAULT_PERIOD),
                priority: Priority::Routine,
            }
        };
        Some((target, request))
    }

    /// Probes the holders that reply in turn. Without another holder, probes all such peers.
    fn plan_routine(&self, now: LeaseInstant) -> Option<(Target, ProbeRequest)> {
        let holders = self.peers.values().filter(|peer| peer.settings.is_holder);
        let holders = count(holders);
        let is_routine =
            |peer: &PeerState| peer.misses == 0 && (peer.settings.is_holder || holders == 0);
        let port = self.least_recently_probed(is_routine)?;

        let routine = self.peers.values().filter(|peer| is_routine(peer));
        let last = routine
            .filter_map(|peer| peer.probed_at)
            .reduce(LeaseInstant::later)
            .unwrap_or_default();
        let period = IDLE_PERIOD.max(IDLE_PERIOD_PER_PEER * count(self.peers.values()));
        let mut request = ProbeRequest {
            deadline: Deadline::with_slack(last, period / holders.max(1)),
            priority: Priority::Routine,
        };

        let is_doubted = |peer: &PeerState| peer.misses == 0 && peer.settings.reports_fault;
        if self.peers.values().any(is_doubted) {
            request.deadline = Deadline::exact(last + FAULT_PERIOD);
            request.priority = Priority::Doubt;
        } else if self.advert_deadline.is_some_and(|time| now.reached(time)) {
            request.deadline = Deadline::exact(last);
            request.priority = Priority::Doubt;
        }
        Some((Target::Peer(port), request))
    }

    /// Probes each new peer at once, and every peer that replies at least now and then.
    fn plan_for_other_peers(&self) -> Option<(Target, ProbeRequest)> {
        let port = self.least_recently_probed(|peer| peer.misses == 0)?;
        let deadline = match self.peers[&port].probed_at {
            Some(time) => Deadline::with_slack(time, STANDBY_PERIOD),
            None => Deadline::default(),
        };

        let priority = Priority::Routine;
        Some((Target::Peer(port), ProbeRequest { deadline, priority }))
    }

    /// The host whose reply would show that this director's port works: a peer that replies, or
    /// else any other host.
    fn control_target(&self) -> Option<Target> {
        let peer = self.least_recently_probed(|peer| peer.misses == 0);
        let has_hosts =
            self.responder.is_some() || !self.hosts.is_empty() || !self.observed_senders.is_empty();
        peer.map(Target::Peer)
            .or(has_hosts.then_some(Target::OtherHost))
    }

    fn least_recently_probed(&self, filter: impl Fn(&PeerState) -> bool) -> Option<PeerPort> {
        let peers = self.peers.iter().filter(|(_, peer)| filter(peer));
        let oldest = peers.min_by_key(|(_, peer)| peer.probed_at.map(LeaseInstant::to_parts));
        oldest.map(|(port, _)| *port)
    }

    /// Returns a probe for the next host or the next observed sender, in rotation.
    fn next_search_probe(&mut self) -> Option<Probe> {
        for queue in [&mut self.hosts, &mut self.observed_senders] {
            let peers = self.peers.values().map(|peer| peer.settings.address);
            queue.retain(|host| !peers.clone().any(|address| address == Some(*host)));
        }

        self.search_turn = self.search_turn.wrapping_add(1);
        let is_sender_turn = self.search_turn.is_multiple_of(SENDER_TURN_PERIOD);
        let queue = if self.hosts.is_empty() || is_sender_turn && !self.observed_senders.is_empty()
        {
            &mut self.observed_senders
        } else {
            &mut self.hosts
        };

        let address = *queue.front()?;
        queue.rotate_left(1);
        Some(Probe { address, mac: None })
    }

    /// Whether a suspected failure needs more probes, which then follow each other at once.
    fn is_undecided(&self) -> bool {
        !self.is_silent() && (self.misses > 1 || self.peers.values().any(PeerState::is_suspected))
    }
}

/// The results.
impl ReachabilityMonitor {
    /// Returns this director's report for a group that it holds, or that has no holder.
    pub fn own_report(&self, port: &PortView) -> LanReachability {
        let is_silent = self.is_silent() || port.is_silent && !self.peers.is_empty();
        if !is_silent || !self.expects_replies() {
            LanReachability::Unknown
        } else if port.is_receiving {
            LanReachability::ReceivesOnly
        } else {
            LanReachability::Isolated
        }
    }

    /// Returns this director's report for a group that another director holds.
    pub fn standby_report(
        &self,
        now: LeaseInstant,
        port: &PortView,
        group: StandbyView<'_>,
    ) -> LanReachability {
        let Some(holder) = self.peers.get(&group.holder) else {
            return LanReachability::Unknown;
        };

        // A holder behind a router never replies to probes.
        let adverts_only = holder.replied_at.is_none()
            && group.has_advert_within(group.advert_interval * ADVERT_TIMEOUT_INTERVALS);
        let is_heard = group.has_advert_within(RECENT_PACKET)
            || is_recent(now, holder.requested_at, RECENT_PACKET);

        // The holder's own report outweighs a reply, which may be old or come from a switch.
        let has_newer_evidence = is_recent(now, self.replied_at, RECENT_REPLY)
            || port.unreachable.contains(&group.holder.node);
        let is_failure_confirmed = group.is_holder_unanswered
            && has_newer_evidence
            && !is_heard
            && !group.has_advert_within(group.advert_interval + ADVERT_GRACE);

        if (self.is_silent() || port.is_silent) && !is_failure_confirmed {
            return if adverts_only && !self.expects_replies() {
                LanReachability::AdvertsOnly
            } else {
                LanReachability::Isolated
            };
        }

        if !holder.is_unreachable() && !is_failure_confirmed {
            // A holder that cannot receive still advertises, and a switch may reply for it.
            return if group.is_holder_unanswered && holder.disputed_replies >= DISPUTED_REPLIES {
                LanReachability::OneWay
            } else if holder.is_reachable() {
                LanReachability::Holder
            } else {
                LanReachability::Unknown
            };
        }

        if adverts_only {
            LanReachability::AdvertsOnly
        } else if is_heard {
            LanReachability::OneWay
        } else if holder.is_unreachable() && self.reaches_majority(holder, group.standbys) {
            LanReachability::Majority
        } else {
            LanReachability::SomeHosts
        }
    }

    /// Whether this director and the `standbys` that have replied since `holder` stopped are a
    /// majority of a group's directors.
    fn reaches_majority(&self, holder: &PeerState, standbys: &[PeerPort]) -> bool {
        let has_replied = |peer: &&PeerState| {
            let is_newer = |time: LeaseInstant| time.reached(holder.missing_since);
            peer.is_reachable() && peer.replied_at.is_some_and(is_newer)
        };
        let peers = standbys.iter().filter_map(|port| self.peers.get(port));

        // `standbys` includes neither this director nor the holder.
        let this_side = peers.filter(has_replied).count() + 1;
        let directors = standbys.len() + 2;
        this_side * 2 > directors
    }

    /// Whether the peer has ever been seen on this link. Returns `None` for an unknown peer, and
    /// while its first probes are outstanding.
    pub fn shares_link(&self, port: PeerPort) -> Option<bool> {
        let peer = self.peers.get(&port)?;
        let was_seen = peer.replied_at.is_some() || peer.requested_at.is_some();
        if !was_seen && peer.misses < PEER_MISSES {
            return None;
        }

        Some(was_seen)
    }

    /// Whether a peer has not replied to its last probe.
    pub fn is_peer_missing(&self) -> bool {
        self.peers.values().any(|peer| peer.misses > 0)
    }

    /// Whether a peer has missed a probe, but too few to decide where the fault is.
    pub fn is_locating_fault(&self) -> bool {
        let mut peers = self.peers.values();
        peers.any(|peer| (1..=SILENT_MISSES).contains(&peer.misses))
    }

    /// Whether every peer replies and reports no fault. Further replies then change no result.
    pub fn is_settled(&self) -> bool {
        self.peers.values().all(|peer| {
            peer.replied_at.is_some() && peer.misses == 0 && !peer.settings.reports_fault
        })
    }

    /// Whether `mac` is among the [`ProbeTargets::local_macs`].
    pub fn is_local_mac(&self, mac: Mac) -> bool {
        self.local_macs.contains(&mac)
    }

    fn is_silent(&self) -> bool {
        self.misses >= SILENT_MISSES
    }

    /// Whether the link shows any sign of ARP or NDP. A tunnel, for example, does not.
    fn expects_replies(&self) -> bool {
        self.replied_at.is_some() || !self.hosts.is_empty() || !self.observed_senders.is_empty()
    }
}

fn is_recent(now: LeaseInstant, time: Option<LeaseInstant>, limit: Duration) -> bool {
    time.is_some_and(|time| now.since(time) < limit)
}

fn count<T>(items: impl Iterator<Item = T>) -> u32 {
    u32::try_from(items.count()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests;
