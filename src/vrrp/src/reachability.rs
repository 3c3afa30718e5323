//! Detects a LAN port that keeps its carrier but has stopped forwarding, in one direction or both.
//!
//! Each director probes its peers with ARP or NDP. Only a reply counts, because only a reply proves
//! both directions. If no peer replies, the fault may be at either end, so the director *searches*
//! for another host on the LAN that replies. The Raft leader compares the directors' reports, and
//! decides whether to move a VIP.
//!
//! Timeouts are counted in rounds of probes, so a stalled process does not mistake its own delay
//! for packet loss.

use super::deadline::Deadline;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::placement::LanReachability;
use hamesh_model::address::Mac;
use hamesh_state::command::NodeId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

/// The length of a round, unless all peers reply earlier. Rounds follow each other without a pause
/// while a result is pending.
const REPLY_TIMEOUT: Duration = Duration::from_millis(100);
/// The longest time from the start of one round to the next, while no result is pending.
const IDLE_PERIOD: Duration = Duration::from_millis(500);
/// Consecutive rounds without a reply that indicate a failure.
const FAILURE_ROUNDS: u32 = 6;
/// The number of a peer's missed rounds in which another host must reply, before the failure is
/// attributed to that peer.
const CONFIRMATION_ROUNDS: u32 = 3;
/// The search for a responding host backs off after this many rounds.
const FAST_SEARCH_ROUNDS: u32 = 20;
/// After [`FAST_SEARCH_ROUNDS`], the search uses one round in this many.
const SLOW_SEARCH_PERIOD: u32 = 4;
/// A search round probes this many [`ProbeTargets::hosts`].
const HOSTS_PER_ROUND: usize = 3;
/// A search round also probes this many observed senders.
const SENDERS_PER_ROUND: usize = 1;
/// The number of other hosts that are remembered from their own ARP or NDP packets.
const MAX_OBSERVED_SENDERS: usize = 32;
/// An advertisement this recent shows that the LAN is not split.
const RECENT_ADVERT: Duration = Duration::from_millis(1250);
/// A holder counts as advertising for this many intervals after an advertisement.
const ADVERT_TIMEOUT_INTERVALS: u32 = 3;

/// The interface of another director.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PeerPort {
    /// The director.
    pub node: NodeId,
    /// The interface's MAC address, if known. Probes are sent to it, so that a second interface of
    /// the peer cannot reply in place of a failed one.
    pub mac: Option<Mac>,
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

/// A VIP group that another director holds.
#[derive(Clone, Copy, Debug)]
pub struct StandbyView<'a> {
    /// The holder.
    pub holder: PeerPort,
    /// The other directors that could take the group, without this one and the holder.
    pub standbys: &'a [PeerPort],
    /// The time since the group's last advertisement.
    pub advert_age: Option<Duration>,
    /// The configured advertisement interval.
    pub advert_interval: Duration,
}

/// The results of probing one peer.
#[derive(Clone, Debug, Default)]
struct PeerState {
    /// The address to probe, once it is known.
    address: Option<IpAddr>,
    /// Whether any ARP or NDP packet has come from that address.
    ever_seen: bool,
    ever_replied: bool,
    replied_in_round: bool,
    /// Consecutive rounds without a reply from this peer.
    missed_rounds: u32,
    /// The missed rounds in which another host replied.
    confirmed_rounds: u32,
}

impl PeerState {
    fn record_packet(&mut self, is_reply: bool) {
        self.ever_seen = true;
        if is_reply {
            self.ever_replied = true;
            self.replied_in_round = true;
            self.missed_rounds = 0;
            self.confirmed_rounds = 0;
        }
    }

    fn is_reachable(&self) -> bool {
        self.ever_replied && self.missed_rounds < FAILURE_ROUNDS
    }

    /// Whether the peer has stopped replying while other hosts still reply. A peer can be neither
    /// reachable nor unreachable.
    fn is_unreachable(&self) -> bool {
        self.missed_rounds >= FAILURE_ROUNDS && self.confirmed_rounds >= CONFIRMATION_ROUNDS
    }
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
    /// Whether fresh [`ProbeTargets`] are needed.
    scan_requested: bool,

    /// The end of the current round or pause.
    deadline: Deadline,
    /// The start of the round in progress. `None` during a pause.
    round_start: Option<LeaseInstant>,
    /// Whether any host has replied in the current round.
    replied_in_round: bool,
    /// Whether any host has ever replied.
    ever_replied: bool,
    /// Consecutive rounds without any reply.
    silent_rounds: u32,
}

impl ReachabilityMonitor {
    // Inputs.

    /// Replaces the set of peers. A peer whose address is unknown counts as not replying.
    pub fn set_peers(&mut self, peers: &BTreeMap<PeerPort, Option<IpAddr>>) {
        self.peers.retain(|port, _| peers.contains_key(port));
        for (port, address) in peers {
            self.peers.entry(*port).or_default().address = *address;
        }

        if peers.is_empty() {
            self.round_start = None;
            self.silent_rounds = 0;
        }
    }

    /// Replaces the hosts to probe. A search in progress continues with the hosts that are new.
    pub fn set_targets(&mut self, targets: ProbeTargets) {
        let ProbeTargets {
            mut hosts,
            local_macs,
        } = targets;
        if self.silent_rounds > 0 {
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
    pub fn receive(&mut self, address: IpAddr, mac: Mac, is_reply: bool) {
        let mut from_peer = false;
        for peer in self.peers.values_mut() {
            if peer.address == Some(address) {
                from_peer = true;
                peer.record_packet(is_reply);
            }
        }

        if !from_peer {
            if address.is_unspecified() || self.local_macs.contains(&mac) {
                return;
            }

            self.record_other_host(address, mac, is_reply);
        }

        if is_reply {
            self.ever_replied = true;
            self.replied_in_round = true;
            self.silent_rounds = 0;
        }

        // The round has nothing left to wait for, and its timeout would only cost a wake-up.
        if let Some(start) = self.round_start
            && self.peers.values().all(|peer| peer.replied_in_round)
        {
            self.finish_round();
            self.deadline = Deadline::with_slack(start, IDLE_PERIOD);
        }
    }

    /// Remembers a host that is not a peer. A reply during a search makes it the responder.
    fn record_other_host(&mut self, address: IpAddr, mac: Mac, is_reply: bool) {
        if !self.observed_senders.contains(&address) {
            self.observed_senders.push_front(address);
            self.observed_senders.truncate(MAX_OBSERVED_SENDERS);
        }

        if is_reply && self.silent_rounds > 0 {
            // Refresh `local_macs`: the host may be a guest that the bridge has just learned.
            self.scan_requested = true;
            self.responder = Some(Probe {
                address,
                mac: Some(mac),
            });
        }
    }

    /// When [`Self::poll`] is due. A director without peers sends no probes.
    pub fn next_deadline(&self) -> Option<Deadline> {
        (!self.peers.is_empty()).then_some(self.deadline)
    }

    /// Advances the timer and returns the probes to send.
    pub fn poll(&mut self, now: LeaseInstant) -> Vec<Probe> {
        let is_due = self
            .next_deadline()
            .is_some_and(|deadline| deadline.is_due(now));
        if !is_due {
            return Vec::new();
        }

        if let Some(start) = self.round_start {
            self.finish_round();
            if !self.is_result_pending() {
                self.deadline = Deadline::with_slack(start, IDLE_PERIOD);
                return Vec::new();
            }
        }

        self.start_round(now)
    }

    /// Returns whether fresh [`ProbeTargets`] are needed, and clears the request.
    pub fn take_scan_request(&mut self) -> bool {
        std::mem::take(&mut self.scan_requested)
    }

    // Results.

    /// Returns this director's report for a group that it holds, or that has no holder.
    pub fn own_report(&self) -> LanReachability {
        if self.is_silent() && self.expects_replies() {
            LanReachability::Isolated
        } else {
            LanReachability::Unknown
        }
    }

    /// Returns this director's report for a group that another director holds.
    pub fn standby_report(&self, group: StandbyView<'_>) -> LanReachability {
        let Some(holder) = self.peers.get(&group.holder) else {
            return LanReachability::Unknown;
        };

        let advert_within = |limit| group.advert_age.is_some_and(|age| age < limit);
        // A holder behind a router never replies to probes.
        let adverts_only =
            !holder.ever_replied && advert_within(group.advert_interval * ADVERT_TIMEOUT_INTERVALS);

        if self.is_silent() {
            return if adverts_only && !self.expects_replies() {
                LanReachability::AdvertsOnly
            } else {
                LanReachability::Isolated
            };
        }

        if !holder.is_unreachable() {
            return if holder.is_reachable() {
                LanReachability::Holder
            } else {
                LanReachability::Unknown
            };
        }

        if adverts_only {
            return LanReachability::AdvertsOnly;
        }

        if self.reaches_majority(group.standbys) && !advert_within(RECENT_ADVERT) {
            LanReachability::Majority
        } else {
            LanReachability::SomeHosts
        }
    }

    /// Whether this director and the reachable `standbys` are a majority of a group's directors.
    fn reaches_majority(&self, standbys: &[PeerPort]) -> bool {
        let reached = standbys
            .iter()
            .filter(|port| self.peers.get(port).is_some_and(PeerState::is_reachable));

        // `standbys` includes neither this director nor the holder.
        let this_side = reached.count() + 1;
        let directors = standbys.len() + 2;
        this_side * 2 > directors
    }

    /// Whether the peer has ever been seen on this link. Returns `None` for an unknown peer, and
    /// while its first probes are outstanding.
    pub fn shares_link(&self, port: PeerPort) -> Option<bool> {
        let peer = self.peers.get(&port)?;
        if !peer.ever_seen && peer.missed_rounds < FAILURE_ROUNDS {
            return None;
        }

        Some(peer.ever_seen)
    }

    /// Whether every peer currently replies to probes.
    pub fn reaches_all_peers(&self) -> bool {
        self.peers.values().all(PeerState::is_reachable)
    }

    /// Whether no host at all has replied for [`FAILURE_ROUNDS`].
    fn is_silent(&self) -> bool {
        self.silent_rounds >= FAILURE_ROUNDS
    }

    /// Whether the link shows any sign of ARP or NDP. A tunnel, for example, does not.
    fn expects_replies(&self) -> bool {
        self.ever_replied || !self.hosts.is_empty() || !self.observed_senders.is_empty()
    }

    // Rounds.

    /// Whether a suspected failure is still undecided, so that the next round should start at once.
    fn is_result_pending(&self) -> bool {
        match self.silent_rounds {
            0 => self
                .peers
                .values()
                .any(|peer| peer.missed_rounds > 0 && !peer.is_unreachable()),
            rounds => rounds < FAST_SEARCH_ROUNDS,
        }
    }

    /// Counts the round as missed for each peer that has not replied, and as silent if no host has.
    fn finish_round(&mut self) {
        self.round_start = None;
        if !self.replied_in_round {
            self.silent_rounds = self.silent_rounds.saturating_add(1);
        }

        let silent = self.is_silent();
        for peer in self.peers.values_mut() {
            if peer.replied_in_round {
                continue;
            }

            peer.missed_rounds = peer.missed_rounds.saturating_add(1);
            if silent {
                peer.confirmed_rounds = 0;
            } else if self.replied_in_round {
                peer.confirmed_rounds = peer.confirmed_rounds.saturating_add(1);
            }
        }
    }

    /// Starts a round, and returns its probes: for the peers and, if they are silent, other hosts.
    fn start_round(&mut self, now: LeaseInstant) -> Vec<Probe> {
        self.round_start = Some(now);
        self.deadline = Deadline::exact(now + REPLY_TIMEOUT);
        self.replied_in_round = false;

        let mut probes = Vec::new();
        for (port, peer) in &mut self.peers {
            peer.replied_in_round = false;
            if let Some(address) = peer.address {
                probes.push(Probe {
                    address,
                    mac: port.mac,
                });
            }
        }

        if self.peers.values().all(|peer| peer.missed_rounds > 0) {
            probes.extend(self.responder);
        }

        let search_due = self.silent_rounds < FAST_SEARCH_ROUNDS
            || self.silent_rounds.is_multiple_of(SLOW_SEARCH_PERIOD);
        if self.silent_rounds > 0 && search_due {
            self.scan_requested = true;
            self.add_search_probes(&mut probes);
            probes.dedup();
        }

        probes
    }

    /// Adds probes for the next hosts and the next observed sender, in rotation.
    fn add_search_probes(&mut self, probes: &mut Vec<Probe>) {
        let queues = [
            (&mut self.hosts, HOSTS_PER_ROUND),
            (&mut self.observed_senders, SENDERS_PER_ROUND),
        ];
        for (queue, limit) in queues {
            queue.retain(|host| self.peers.values().all(|peer| peer.address != Some(*host)));

            let count = limit.min(queue.len());
            for &address in queue.iter().take(count) {
                probes.push(Probe { address, mac: None });
            }
            queue.rotate_left(count);
        }
    }
}

#[cfg(test)]
mod tests;
