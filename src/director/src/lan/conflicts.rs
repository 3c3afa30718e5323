//! Address conflict detection (RFC 5227 section 2.4) for the VIPs of MASTER instances.
//!
//! A switch does not show a MASTER the replies that another host sends to clients. The MASTER
//! therefore probes its own VIPs in turn, and announces them again if another host replies.
//!
//! A packet that maps a VIP to an unknown MAC address makes its sender a *suspect*. The host first
//! verifies that the MAC address is not one of its own, and [`Conflicts::defend`] then reacts.
//!
//! A proxy replies for addresses that it does not use. Before a reply counts as a conflict, a
//! *proxy test* therefore broadcasts a probe for a director's own address. A device that replies
//! to that one too is reported as a proxy.
//!
//! A reply with another director's MAC address proves nothing, because a switch may have sent it.
//! If that director is absent, the reply is recorded as an [`AbsentResponder`].

use super::peer_links::PeerLinks;
use super::peers::{Peers, lan_id};
use crate::action::{Action, SuspectedConflict};
use crate::context::{Context, earliest};
use crate::event::{LanId, NeighbourPacket};
use crate::instance::Instance;
use crate::instances::Instances;
use crate::status::AbsentResponder;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_model::InstanceName;
use hamesh_model::address::Mac;
use hamesh_state::command::Family;
use hamesh_vrrp::lan::budget::{Priority, ProbeRequest};
use hamesh_vrrp::lan::conflict::{Conflict, ConflictDetector};
use hamesh_vrrp::lan::deadline::Deadline;
use hamesh_vrrp::lan::reachability::Probe;
use hamesh_vrrp::neighbour::format_mac;
use hamesh_vrrp::router;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

/// The time between two probes.
const PROBE_PERIOD: Duration = Duration::from_millis(1500);
/// The minimum time between two listings of the VIPs, and between two verifications of a suspect.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
/// The time to wait for a proxy's reply. Linux delays it by up to 800 ms.
const PROXY_REPLY_TIMEOUT: Duration = Duration::from_millis(900);
/// The result of a proxy test applies for this long.
const PROXY_TEST_LIFETIME: Duration = Duration::from_secs(30);
/// A proxy is reported for this long after its last reply.
const PROXY_REPORT_DURATION: Duration = Duration::from_secs(60);
/// The most proxies that one test records.
const MAX_PROXIES: usize = 4;

/// Probes the VIPs of MASTER instances, and defends them against other hosts.
#[derive(Default)]
pub(crate) struct Conflicts {
    detector: ConflictDetector,
    /// The VIPs of the MASTER instances, starting with the next one to probe.
    vips: VecDeque<ProbedAddress>,
    /// When to list `vips` again.
    list_at: Option<LeaseInstant>,
    /// The VIP of the last conflict. It gets every second probe, so that its report persists.
    recheck: Option<ProbedAddress>,
    was_recheck_last: bool,
    probe_at: Deadline,
    proxy_tests: BTreeMap<LanId, ProxyTest>,
    absent_responders: BTreeMap<InstanceName, AbsentResponder>,
    /// The suspect to verify at `verify_at`. Keeping only the latest bounds the cost of a flood.
    suspect: Option<SuspectedConflict>,
    verify_at: Option<LeaseInstant>,
}

/// An address that is waiting for its probe, on the primary interface of an instance.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ProbedAddress {
    instance: InstanceName,
    interface: String,
    address: IpAddr,
}

impl ProbedAddress {
    fn new(instance: &Instance, address: IpAddr) -> Self {
        Self {
            instance: instance.name().clone(),
            interface: instance.config().interface.clone(),
            address,
        }
    }

    /// Broadcasts the probe from `source`, or else from the interface's own address if it has one.
    fn send(&self, cx: &mut Context, instances: &Instances, source: Option<IpAddr>) {
        if let Some(instance) = instances.get(&self.instance)
            && let Some(mac) = instance.attachment().link.mac
            && let Some(source) = source.or(instance.attachment().probe_address)
        {
            cx.emit(Action::Probe {
                interface: self.interface.clone(),
                mac,
                source,
                target: Probe {
                    address: self.address,
                    mac: None,
                },
            });
        }
    }
}

/// The latest proxy test of one LAN.
struct ProxyTest {
    /// The address of a director.
    target: ProbedAddress,
    /// That director's own MAC address.
    target_mac: Mac,
    /// The VIP from which to probe, if the target is this director. A proxy ignores a request for
    /// the sender's own address.
    source: Option<IpAddr>,
    /// `None` while the probe waits for the budget.
    sent_at: Option<LeaseInstant>,
    /// The suspect that awaits the result.
    suspect: Option<SuspectedConflict>,
    /// The devices that have replied for `target`, each with the time of its last reply for a VIP.
    proxies: BTreeMap<Mac, LeaseInstant>,
}

impl ProxyTest {
    /// Tests with another director's address if one is known, and otherwise with this director's.
    ///
    /// The latter is impossible with a virtual MAC, because a probe from `vip` would announce the
    /// interface's own MAC address for it.
    fn new(instance: &Instance, peers: &Peers, vip: IpAddr) -> Option<Self> {
        let peer = peers
            .others(instance)
            .find_map(|(_, peer)| Some((peer.probe_address.or(peer.address)?, peer.mac?)));
        let attachment = instance.attachment();
        let own = attachment.probe_address.zip(attachment.link.mac);

        let has_virtual_mac = instance.config().virtual_mac().is_some();
        let (address, target_mac) = if has_virtual_mac {
            peer?
        } else {
            peer.or(own)?
        };

        Some(Self {
            target: ProbedAddress::new(instance, address),
            target_mac,
            source: peer.is_none().then_some(vip),
            sent_at: None,
            suspect: None,
            proxies: BTreeMap::new(),
        })
    }

    fn is_running(&self, now: LeaseInstant) -> bool {
        self.sent_at
            .is_none_or(|time| !now.reached(time + PROXY_REPLY_TIMEOUT))
    }

    fn is_expired(&self, now: LeaseInstant) -> bool {
        self.sent_at
            .is_some_and(|time| now.reached(time + PROXY_TEST_LIFETIME))
    }

    /// When the suspect is released.
    fn deadline(&self) -> Option<LeaseInstant> {
        self.suspect.as_ref()?;
        Some(self.sent_at? + PROXY_REPLY_TIMEOUT)
    }
}

impl Conflicts {
    /// Marks the list of VIPs as stale. Call this when an instance may have changed.
    pub(crate) fn invalidate(&mut self, cx: &Context) {
        self.list_at.get_or_insert(cx.now() + MIN_INTERVAL);
    }

    /// Records a suspect if `packet` maps a VIP of a MASTER instance to an unknown MAC address.
    pub(crate) fn receive(
        &mut self,
        cx: &Context,
        instances: &Instances,
        peers: &Peers,
        packet: &NeighbourPacket,
    ) {
        self.record_proxy(cx.now(), packet);

        let NeighbourPacket { address, mac, .. } = *packet;
        let Some(instance) = instances.with_vip(&packet.interface, address) else {
            return;
        };
        if !instance.is_master() {
            return;
        }

        if packet.reply_to.is_some()
            && let Some(node) = peers.links().absent_member_with_mac(instance.name(), mac)
        {
            let responder = AbsentResponder {
                node,
                replied_at: cx.now(),
            };
            self.absent_responders
                .insert(instance.name().clone(), responder);
            self.recheck = Some(ProbedAddress::new(instance, address));
        }

        let mut known_macs = peers
            .director_macs(instance)
            .chain(instance.attachment().link.mac);
        if known_macs.any(|known| known == mac) {
            return;
        }

        let suspect = SuspectedConflict {
            instance: instance.name().clone(),
            address,
            mac,
        };
        if packet.reply_to.is_some() {
            self.receive_reply(cx.now(), instance, peers, suspect);
        } else {
            self.add_suspect(cx.now(), suspect);
        }
    }

    /// Records the sender of `packet` if that replies to a proxy test in a director's name.
    fn record_proxy(&mut self, now: LeaseInstant, packet: &NeighbourPacket) {
        for (lan, test) in &mut self.proxy_tests {
            let is_reply = packet.reply_to.is_some()
                && packet.address == test.target.address
                && packet.interface == lan.interface;
            if is_reply && packet.mac != test.target_mac && test.proxies.len() < MAX_PROXIES {
                test.proxies.entry(packet.mac).or_insert(now);
            }
        }
    }

    /// Handles a reply for a VIP, which is a conflict unless a proxy has sent it.
    fn receive_reply(
        &mut self,
        now: LeaseInstant,
        instance: &Instance,
        peers: &Peers,
        suspect: SuspectedConflict,
    ) {
        let lan = lan_id(instance);
        if let Some(test) = self.proxy_tests.get_mut(&lan)
            && let Some(replied_at) = test.proxies.get_mut(&suspect.mac)
        {
            *replied_at = now;
            return;
        }

        let known = self.proxy_tests.get(&lan);
        if known.is_none_or(|test| test.is_expired(now))
            && let Some(mut test) = ProxyTest::new(instance, peers, suspect.address)
        {
            test.proxies = known.map(|old| old.proxies.clone()).unwrap_or_default();
            self.proxy_tests.insert(lan.clone(), test);
        }

        match self.proxy_tests.get_mut(&lan) {
            Some(test) if test.is_running(now) => test.suspect = Some(suspect),
            Some(_) | None => self.add_suspect(now, suspect),
        }
    }

    fn add_suspect(&mut self, now: LeaseInstant, suspect: SuspectedConflict) {
        self.suspect = Some(suspect);
        self.verify_at.get_or_insert(now + MIN_INTERVAL);
    }

    /// Handles a verified conflict: records it, and announces the VIPs again.
    pub(crate) fn defend(
        &mut self,
        cx: &mut Context,
        instances: &Instances,
        peers: &PeerLinks,
        conflict: SuspectedConflict,
    ) {
        let SuspectedConflict {
            instance,
            address,
            mac,
        } = conflict;

        // Gossip may have delivered the MAC address during the verification.
        if peers.is_member_mac(&instance, mac) {
            return;
        }

        let master = instances.get(&instance);
        self.recheck = master.map(|master| ProbedAddress::new(master, address));

        let should_defend = self.detector.record(cx.now(), &instance, address, mac);
        if !should_defend {
            return;
        }

        if self.detector.should_log(cx.now(), address, mac) {
            tracing::warn!(
                %instance,
                %address,
                mac = %format_mac(mac),
                "address conflict detected; announcing the VIP"
            );
        }
        cx.push_router_event(&instance, router::Event::Announce);
    }

    /// Drops the conflicts with hosts that have turned out to be members.
    pub(crate) fn forget_misattributed(&mut self, peers: &PeerLinks) {
        self.detector
            .retain(|instance, conflict| !peers.is_member_mac(instance, conflict.mac));
    }

    pub(crate) fn last_conflict(&self, instance: &str) -> Option<Conflict> {
        self.detector.last_conflict(instance)
    }

    pub(crate) fn absent_responder(&self, instance: &str) -> Option<AbsentResponder> {
        self.absent_responders.get(instance).copied()
    }

    /// A proxy that has recently replied for a VIP on the LAN of `instance`, if that is MASTER.
    pub(crate) fn proxy_of(&self, now: LeaseInstant, instance: &Instance) -> Option<Mac> {
        if self.proxy_tests.is_empty() || !instance.is_master() {
            return None;
        }

        let mut proxies = self.proxy_tests.get(&lan_id(instance))?.proxies.iter();
        let (mac, _) = proxies.find(|(_, time)| now.since(**time) < PROXY_REPORT_DURATION)?;
        Some(*mac)
    }

    pub(crate) fn next_deadline(&self) -> Option<LeaseInstant> {
        let tests = self.proxy_tests.values().map(ProxyTest::deadline);
        earliest(tests.chain([self.verify_at, self.list_at]))
    }

    /// Requests the verification of the suspect, and lists the VIPs, if those are due.
    pub(crate) fn poll(&mut self, cx: &mut Context, instances: &Instances) {
        self.finish_proxy_tests(cx.now());

        // Linux answers ARP for a local address on every interface, so the suspect may be another
        // interface of this host.
        if cx.take_expired(&mut self.verify_at)
            && let Some(suspect) = self.suspect.take()
        {
            cx.emit(Action::VerifyConflict(suspect));
        }

        if cx.take_expired(&mut self.list_at) {
            self.list_vips(cx.now(), instances);
        }
    }

    /// Releases the suspects of the tests that have ended, unless they have turned out to be
    /// proxies.
    fn finish_proxy_tests(&mut self, now: LeaseInstant) {
        let mut released = None;
        for test in self.proxy_tests.values_mut() {
            if !test.is_running(now)
                && let Some(suspect) = test.suspect.take()
                && !test.proxies.contains_key(&suspect.mac)
            {
                released = Some(suspect);
            }
        }

        if let Some(suspect) = released {
            self.add_suspect(now, suspect);
        }
    }

    /// Updates the VIPs to probe. The new ones come first, and without the usual pause.
    fn list_vips(&mut self, now: LeaseInstant, instances: &Instances) {
        let masters = instances.iter().filter(|instance| instance.is_master());
        let mut added: BTreeSet<_> = masters.flat_map(probed_vips).collect();

        self.proxy_tests
            .retain(|_, test| instances.get(&test.target.instance).is_some());
        self.absent_responders
            .retain(|name, _| instances.get(name).is_some_and(Instance::is_master));
        self.recheck.take_if(|vip| !added.contains(vip));
        self.vips.retain(|vip| added.remove(vip));
        if !added.is_empty() {
            self.probe_at = Deadline::exact(now);
        }
        for vip in added {
            self.vips.push_front(vip);
        }
    }

    /// The next probe, and the interface through which it leaves.
    pub(super) fn probe_request(&self) -> Option<(&str, ProbeRequest)> {
        let mut tests = self.proxy_tests.values();
        if let Some(test) = tests.find(|test| test.sent_at.is_none()) {
            let request = ProbeRequest {
                deadline: Deadline::default(),
                priority: Priority::Doubt,
            };
            return Some((&test.target.interface, request));
        }

        let request = ProbeRequest {
            deadline: self.probe_at,
            priority: Priority::Routine,
        };
        let recheck = self.recheck.as_ref().filter(|_| !self.was_recheck_last);
        let next = recheck.or(self.vips.front())?;
        Some((&next.interface, request))
    }

    /// Sends the probe of [`Self::probe_request`].
    pub(super) fn send_probe(&mut self, cx: &mut Context, instances: &Instances) {
        let mut tests = self.proxy_tests.values_mut();
        if let Some(test) = tests.find(|test| test.sent_at.is_none()) {
            test.sent_at = Some(cx.now());
            test.target.send(cx, instances, test.source);
            return;
        }

        let recheck = self.recheck.take_if(|_| !self.was_recheck_last);
        self.was_recheck_last = recheck.is_some();
        if let Some(vip) = recheck {
            vip.send(cx, instances, None);
        } else if let Some(vip) = self.vips.pop_front() {
            vip.send(cx, instances, None);
            self.vips.push_back(vip);
        }

        self.probe_at = Deadline::with_slack(cx.now(), PROBE_PERIOD);
    }
}

/// The VIPs of `instance` that can be probed through its primary interface.
fn probed_vips(instance: &Instance) -> impl Iterator<Item = ProbedAddress> {
    let config = instance.config();
    config
        .addresses_on(&config.interface)
        .filter(|vip| config.uses_vrrp() && Family::of(vip.address) == config.family)
        .map(|vip| ProbedAddress::new(instance, vip.address))
}
