//! Address conflict detection (RFC 5227 section 2.4) for the VIPs of MASTER instances.
//!
//! A switch does not show a MASTER the replies that another host sends to clients. The MASTER
//! therefore probes its own VIPs in turn, and announces them again if another host replies.
//!
//! A packet that maps a VIP to an unknown MAC address makes its sender a *suspect*. The host first
//! verifies that the MAC address is not one of its own, and [`Conflicts::defend`] then reacts.
//!
//! Before a reply counts as a conflict, a [`ProxyTest`] must show that its sender is no proxy. A
//! proxy is only reported.
//!
//! A reply with another director's MAC address proves nothing, because a switch may have sent it.
//! If that director is absent, its [`AbsentMember`](crate::AbsentMember) records the reply.

use super::peer_links::PeerLinks;
use super::peers::{Peers, lan_id};
use crate::action::{Action, Redirection, SuspectedConflict};
use crate::context::Context;
use crate::event::{LanId, NeighbourPacket};
use crate::instance::Instance;
use crate::instances::Instances;
use hamesh_fencing::clock::{LeaseInstant, earliest};
use hamesh_model::InstanceName;
use hamesh_model::address::Mac;
use hamesh_state::address::Family;
use hamesh_vrrp::lan::budget::{Priority, ProbeRequest};
use hamesh_vrrp::lan::conflict::{Conflict, ConflictDetector, PROBE_PERIOD};
use hamesh_vrrp::lan::deadline::Deadline;
use hamesh_vrrp::lan::proxy::ProxyTest;
use hamesh_vrrp::lan::reachability::Probe;
use hamesh_vrrp::neighbour::format_mac;
use hamesh_vrrp::router;
use hamesh_vrrp::schedule::MAX_BURST_GAP;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

/// The minimum time between two listings of the VIPs, and between two verifications of a suspect.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
/// The time to wait for a proxy's reply. Linux delays it by up to 800 ms.
const PROXY_REPLY_TIMEOUT: Duration = Duration::from_millis(900);
/// The result of a proxy test applies for this long.
const PROXY_TEST_LIFETIME: Duration = Duration::from_secs(30);
/// A proxy is reported for this long after its last reply.
const PROXY_REPORT_DURATION: Duration = Duration::from_mins(1);
/// The most proxies that are recorded for one LAN.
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
    proxies: BTreeMap<LanId, LanProxies>,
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

/// The proxies on one LAN, and the latest test for them.
struct LanProxies {
    test: ProxyTest,
    /// The instance whose interface sends the test's probe.
    instance: InstanceName,
    /// The sender of that probe, if it is not the interface's own address.
    source: Option<IpAddr>,
    /// `None` while the probe waits for the budget.
    sent_at: Option<LeaseInstant>,
    /// The suspect that awaits the result.
    suspect: Option<SuspectedConflict>,
    /// The time of each proxy's last reply for a VIP.
    replied_at: BTreeMap<Mac, LeaseInstant>,
}

impl LanProxies {
    /// Prepares a test after a reply for `vip`. Returns `None` if no address is suitable for it.
    fn new(instance: &Instance, peers: &Peers, vip: IpAddr) -> Option<Self> {
        let (test, source) = match test_with_peer_address(instance, peers) {
            Some(test) => (test, None),
            // A proxy ignores a request for the sender's own address, so the VIP is the sender.
            None => (test_with_own_address(instance)?, Some(vip)),
        };

        Some(Self {
            test,
            instance: instance.name().clone(),
            source,
            sent_at: None,
            suspect: None,
            replied_at: BTreeMap::new(),
        })
    }

    fn is_test_running(&self, now: LeaseInstant) -> bool {
        self.sent_at
            .is_none_or(|time| !now.reached(time + PROXY_REPLY_TIMEOUT))
    }

    fn is_test_expired(&self, now: LeaseInstant) -> bool {
        self.sent_at
            .is_some_and(|time| now.reached(time + PROXY_TEST_LIFETIME))
    }

    /// When the suspect is released.
    fn deadline(&self) -> Option<LeaseInstant> {
        self.suspect.as_ref()?;
        Some(self.sent_at? + PROXY_REPLY_TIMEOUT)
    }
}

/// Returns a test with the address of another director, if one is known.
fn test_with_peer_address(instance: &Instance, peers: &Peers) -> Option<ProxyTest> {
    peers.others(instance).find_map(|(_, peer)| {
        Some(ProxyTest {
            address: peer.probe_address.or(peer.address)?,
            owner: peer.mac?,
        })
    })
}

/// Returns a test with this director's address, unless the instance has a virtual MAC. The test's
/// probe would then announce the interface's MAC address for the VIP.
fn test_with_own_address(instance: &Instance) -> Option<ProxyTest> {
    if instance.config().virtual_mac().is_some() {
        return None;
    }

    let attachment = instance.attachment();
    Some(ProxyTest {
        address: attachment.probe_address?,
        owner: attachment.link.mac?,
    })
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
        instances: &mut Instances,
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

        let links = peers.links();
        if packet.reply_to.is_some()
            && let Some(node) = links.find_absent_member(instance.name(), mac)
        {
            self.recheck = Some(ProbedAddress::new(instance, address));
            if !peers.has_resumed(cx.now(), node, instances.config().lease.ttl) {
                let name = instance.name().clone();
                instances.record_absent_reply(cx.now(), &name, node);
            }
            return;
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
            received_at: cx.now(),
        };
        if packet.reply_to.is_some() {
            self.receive_reply(cx.now(), instance, peers, suspect);
        } else {
            self.add_suspect(cx.now(), suspect);
        }
    }

    /// Records the sender of `packet` if a proxy test shows it to be a proxy.
    fn record_proxy(&mut self, now: LeaseInstant, packet: &NeighbourPacket) {
        for (lan, proxies) in &mut self.proxies {
            let is_reply = packet.reply_to.is_some() && packet.interface == lan.interface;
            if is_reply
                && proxies.test.reveals_proxy(packet.address, packet.mac)
                && proxies.replied_at.len() < MAX_PROXIES
            {
                proxies.replied_at.entry(packet.mac).or_insert(now);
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
        if let Some(proxies) = self.proxies.get_mut(&lan)
            && let Some(replied_at) = proxies.replied_at.get_mut(&suspect.mac)
        {
            *replied_at = now;
            return;
        }

        let known = self.proxies.get(&lan);
        if known.is_none_or(|proxies| proxies.is_test_expired(now))
            && let Some(mut proxies) = LanProxies::new(instance, peers, suspect.address)
        {
            proxies.replied_at = known.map(|old| old.replied_at.clone()).unwrap_or_default();
            self.proxies.insert(lan.clone(), proxies);
        }

        match self.proxies.get_mut(&lan) {
            Some(proxies) if proxies.is_test_running(now) => proxies.suspect = Some(suspect),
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
            received_at,
        } = conflict;

        // Gossip may have delivered the MAC address during the verification.
        if peers.is_member_mac(&instance, mac) {
            return;
        }

        // The instance may have yielded to the suspect.
        let Some(master) = instances.get(&instance).filter(|it| it.is_master()) else {
            return;
        };
        self.recheck = Some(ProbedAddress::new(master, address));

        let should_defend = self
            .detector
            .record(cx.now(), received_at, &instance, address, mac);
        if master.config().yields_to_incompatible_routers()
            && let Some(since) = self
                .last_conflict(master)
                .and_then(|it| it.confirmed_since())
        {
            cx.push_router_event(&instance, router::Event::LastingConflict(since));
        }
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

    /// Directs the LAN's hosts to an external router for the VIPs in `listed`, if `instance` is
    /// MASTER. A router that discards the advertisements does not announce them again by itself.
    pub(crate) fn concede(&self, cx: &mut Context, instance: &Instance, listed: &[IpAddr]) {
        let own_mac = instance.attachment().link.mac;
        let Some(sender) = own_mac.filter(|_| instance.is_master()) else {
            return;
        };

        let conflict = self.last_conflict(instance);
        let owner = conflict
            .filter(|it| cx.now().since(it.last_seen) <= MAX_BURST_GAP)
            .map(|it| it.mac);

        for vip in probed_vips(instance) {
            if let IpAddr::V4(address) = vip.address
                && listed.contains(&vip.address)
            {
                cx.emit(Action::Redirect(Redirection {
                    interface: vip.interface,
                    sender,
                    address,
                    owner,
                }));
            }
        }
    }

    /// Drops the conflicts with hosts that have turned out to be members.
    pub(crate) fn forget_misattributed(&mut self, peers: &PeerLinks) {
        self.detector
            .retain(|instance, conflict| !peers.is_member_mac(instance, conflict.mac));
    }

    /// Ends the conflict of the instance `name`, which has entered or left MASTER.
    pub(crate) fn on_role_changed(&mut self, cx: &Context, name: &str) {
        self.detector.end(name);
        self.invalidate(cx);
    }

    pub(crate) fn last_conflict(&self, instance: &Instance) -> Option<Conflict> {
        self.detector.last_conflict(instance.name())
    }

    /// A proxy that has recently replied for a VIP on the LAN of `instance`, if that is MASTER.
    pub(crate) fn proxy_of(&self, now: LeaseInstant, instance: &Instance) -> Option<Mac> {
        if self.proxies.is_empty() || !instance.is_master() {
            return None;
        }

        let mut proxies = self.proxies.get(&lan_id(instance))?.replied_at.iter();
        let (mac, _) = proxies.find(|(_, time)| now.since(**time) < PROXY_REPORT_DURATION)?;
        Some(*mac)
    }

    pub(crate) fn next_deadline(&self) -> Option<LeaseInstant> {
        let tests = self.proxies.values().map(LanProxies::deadline);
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
        for proxies in self.proxies.values_mut() {
            if !proxies.is_test_running(now)
                && let Some(suspect) = proxies.suspect.take()
                && !proxies.replied_at.contains_key(&suspect.mac)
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

        self.proxies.retain(|lan, proxies| {
            let instance = instances.get(&proxies.instance);
            instance.is_some_and(|instance| lan_id(instance) == *lan)
        });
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
        let mut lans = self.proxies.iter();
        if let Some((lan, _)) = lans.find(|(_, proxies)| proxies.sent_at.is_none()) {
            let request = ProbeRequest {
                deadline: Deadline::default(),
                priority: Priority::Doubt,
            };
            return Some((&lan.interface, request));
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
        let mut lans = self.proxies.iter_mut();
        if let Some((lan, proxies)) = lans.find(|(_, proxies)| proxies.sent_at.is_none()) {
            let target = ProbedAddress {
                instance: proxies.instance.clone(),
                interface: lan.interface.clone(),
                address: proxies.test.address,
            };
            target.send(cx, instances, proxies.source);
            proxies.sent_at = Some(cx.now());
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
