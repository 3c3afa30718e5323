//! Probes the other directors on each LAN, and publishes this director's link states.
//!
//! A LAN is an interface together with an address family. Its [`ReachabilityMonitor`] probes the
//! other directors by ARP or NDP. Each director publishes one [`PeerLinkState`] per instance by
//! gossip, from which the leader learns which candidates can reach the LAN.
//!
//! The states of the other directors lead to two local decisions. A director is *off the LAN* if
//! its interface is connected to another network than the VIPs are, which puts the instance into
//! FAULT. An instance *yields*, by becoming a candidate with priority 0, if its kernel rejects
//! addresses that another director may be able to add.
//!
//! Inputs only mark these results as stale. [`Peers::poll`] recomputes them at a limited rate.

use super::action::{Action, OffLanVerdicts};
use super::context::{Context, earliest};
use super::event::{LanId, NeighbourPacket};
use super::instance::Instance;
use super::instances::Instances;
use super::peer_links::{PeerLinkState, PeerLinks};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::placement::LanReachability;
use hamesh_model::InstanceName;
use hamesh_model::address::Mac;
use hamesh_state::command::{Family, NodeId};
use hamesh_state::state::State;
use hamesh_vrrp::deadline::Deadline;
use hamesh_vrrp::reachability::{PeerPort, ProbeTargets, ReachabilityMonitor, StandbyView};
use hamesh_vrrp::router;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::num::NonZeroUsize;

/// This director's knowledge of the other directors, and of its own connection to each LAN.
pub(super) struct Peers {
    /// The local node.
    node: NodeId,
    /// The link states that all directors have published.
    links: PeerLinks,
    /// The LANs on which this director runs VRRP instances.
    lans: BTreeMap<LanId, Lan>,
    /// All configured VIPs. They can move between hosts, so probes never use them.
    vips: BTreeSet<IpAddr>,
    /// For each instance whose LAN this director is not on, maps the lowest VIP to a director that
    /// is on that LAN, as last saved.
    ///
    /// A verdict concerns the VIPs' subnet, so the key is an address and not the instance's name.
    /// The lowest VIP does not depend on the order in the configuration.
    off_lan: OffLanVerdicts,
    /// The link states that this director has last published.
    published: BTreeMap<InstanceName, PeerLinkState>,
    /// True if an input has changed since the link states were last computed.
    stale: bool,
    /// The earliest time at which the link states are computed again.
    next_publication: LeaseInstant,
}

/// The probing state of one LAN.
#[derive(Default)]
struct Lan {
    monitor: ReachabilityMonitor,
    /// The source address of probes. None are sent without it.
    source: Option<IpAddr>,
    /// The MAC address of the local interface.
    mac: Option<Mac>,
    /// True if all peers replied in the last round of probes. While that lasts, further replies
    /// cannot change a link state, and so do not mark it as stale.
    all_replied: bool,
}

impl Lan {
    /// Sends a round of probes to all targets except `vips`, and updates [`Self::all_replied`].
    fn start_round(&mut self, cx: &mut Context, interface: &str, vips: &BTreeSet<IpAddr>) {
        for target in self.monitor.poll(cx.now()) {
            if !vips.contains(&target.address)
                && let Some(mac) = self.mac
                && let Some(source) = self.source
            {
                cx.emit(Action::Probe {
                    interface: interface.to_owned(),
                    mac,
                    source,
                    target,
                });
            }
        }

        self.all_replied = self.monitor.reaches_all_peers();
    }
}

/// The settings of one LAN, collected from the instances on it.
#[derive(Default)]
struct LanSettings {
    /// The value for [`Lan::source`].
    source: Option<IpAddr>,
    /// The value for [`Lan::mac`].
    mac: Option<Mac>,
    /// The directors to probe, each with its address if one is known.
    peers: BTreeMap<PeerPort, Option<IpAddr>>,
}

impl Peers {
    /// Creates the state for the local `node`. `off_lan` is what an earlier process has saved.
    pub(super) fn new(node: NodeId, off_lan: OffLanVerdicts) -> Self {
        Self {
            node,
            links: PeerLinks::default(),
            lans: BTreeMap::new(),
            vips: BTreeSet::new(),
            off_lan,
            published: BTreeMap::new(),
            stale: true,
            next_publication: LeaseInstant::default(),
        }
    }

    pub(super) fn links(&self) -> &PeerLinks {
        &self.links
    }

    /// The link states that the other directors have published for `instance`.
    pub(super) fn others(
        &self,
        instance: &Instance,
    ) -> impl Iterator<Item = (NodeId, &PeerLinkState)> + use<'_> {
        self.links
            .of_instance(instance.name())
            .filter(|(node, _)| *node != self.node)
    }

    /// The MAC addresses from which other directors send on the instance's LAN, including the
    /// virtual MAC.
    pub(super) fn director_macs(&self, instance: &Instance) -> impl Iterator<Item = Mac> + use<'_> {
        self.others(instance)
            .filter_map(|(_, peer)| peer.mac)
            .chain(instance.config().virtual_mac().map(|(_, mac)| mac))
    }

    /// Replaces the link states of all directors with the latest ones from gossip.
    pub(super) fn update(&mut self, cx: &mut Context, links: PeerLinks, state: &State) {
        for name in links.instances.keys() {
            // Hosts near a director that was cut off may have outdated neighbour entries.
            if self.has_reconnected_peer(name, &links) {
                cx.push_router_event(name, router::Event::Announce);
            }
        }

        self.links = links.with_addresses_from(&self.links);
        self.forget_removed_nodes(state);
    }

    /// Whether `new_links` shows that another director reaches the holder of `instance` again.
    fn has_reconnected_peer(&self, instance: &str, new_links: &PeerLinks) -> bool {
        for (node, new) in new_links.of_instance(instance) {
            if node != self.node
                && let Some(old) = self.links.get(instance, node)
                && !old.reaches_holder()
                && new.reaches_holder()
            {
                return true;
            }
        }

        false
    }

    /// Drops the link states of nodes that were removed from the cluster.
    pub(super) fn forget_removed_nodes(&mut self, state: &State) {
        for peers in self.links.instances.values_mut() {
            peers.retain(|node, _| !state.was_removed(*node));
        }
        self.invalidate();
    }

    /// Marks the link states as stale. Call this when an instance or a holder may have changed.
    pub(super) fn invalidate(&mut self) {
        self.stale = true;
    }

    /// Sets the hosts to probe on each LAN when no director replies.
    pub(super) fn set_probe_targets(&mut self, targets: BTreeMap<LanId, ProbeTargets>) {
        for (id, targets) in targets {
            let lan = self.lans.entry(id).or_default();
            lan.monitor.set_targets(targets);
        }
    }

    /// Passes a received ARP or NDP packet to the monitor of its LAN.
    pub(super) fn receive(&mut self, packet: NeighbourPacket) {
        if self.vips.contains(&packet.address) {
            return;
        }

        let id = LanId {
            interface: packet.interface,
            family: Family::of(packet.address),
        };
        let Some(lan) = self.lans.get_mut(&id) else {
            return;
        };

        let is_probe_reply = packet.reply_to.is_some() && packet.reply_to == lan.source;
        lan.monitor
            .receive(packet.address, packet.mac, is_probe_reply);
        if is_probe_reply && !lan.all_replied {
            self.stale = true;
        }
    }

    /// When the next round of probes or the next publication is due.
    pub(super) fn next_deadline(&self) -> Option<LeaseInstant> {
        let rounds = self
            .lans
            .values()
            .map(|lan| lan.monitor.next_deadline().map(Deadline::latest));
        let publication = self.stale.then_some(self.next_publication);
        earliest(rounds.chain([publication]))
    }

    /// Sends the probes that are due, and updates the link states if they are stale.
    pub(super) fn poll(&mut self, cx: &mut Context, instances: &mut Instances, state: &State) {
        self.send_probes(cx);
        if !self.stale || !cx.now().reached(self.next_publication) {
            return;
        }

        self.update_monitors(instances, state);
        self.update_off_lan(cx, instances, state);
        self.update_yielding(cx, instances, state);
        self.publish(cx, instances, state);

        self.next_publication = cx.now() + instances.min_pass_interval();
        self.stale = false;

        // The monitors may have new peers to probe.
        self.send_probes(cx);
    }
}

/// The probes on each LAN.
impl Peers {
    /// Starts a round of probes on each LAN on which one is due.
    fn send_probes(&mut self, cx: &mut Context) {
        for (id, lan) in &mut self.lans {
            if let Some(deadline) = lan.monitor.next_deadline()
                && deadline.is_due(cx.now())
            {
                let all_replied_before = lan.all_replied;
                lan.start_round(cx, &id.interface, &self.vips);
                if !all_replied_before || !lan.all_replied {
                    self.stale = true;
                }
            }

            let needs_targets = lan.monitor.take_scan_request();
            if needs_targets {
                cx.emit(Action::ScanNeighbours);
            }
        }
    }

    /// Rebuilds the set of LANs from the instances. A LAN that remains keeps its probe results.
    fn update_monitors(&mut self, instances: &Instances, state: &State) {
        self.vips = instances.config().vips();

        let mut settings_by_lan: BTreeMap<LanId, LanSettings> = BTreeMap::new();
        for instance in instances.iter() {
            if instance.config().uses_vrrp() {
                let settings = settings_by_lan.entry(lan_id(instance)).or_default();
                self.add_lan_settings(settings, instance, state);
            }
        }

        let mut previous = std::mem::take(&mut self.lans);
        for (id, settings) in settings_by_lan {
            let mut monitor = previous.remove(&id).unwrap_or_default().monitor;
            monitor.set_peers(&settings.peers);

            let lan = Lan {
                source: settings.source,
                mac: settings.mac,
                all_replied: monitor.reaches_all_peers(),
                monitor,
            };
            self.lans.insert(id, lan);
        }
    }

    /// Adds the local addresses and the peers of `instance` to the `settings` of its LAN.
    fn add_lan_settings(&self, settings: &mut LanSettings, instance: &Instance, state: &State) {
        let is_not_vip = |address: &IpAddr| !self.vips.contains(address);

        let attachment = instance.attachment();
        settings.mac = attachment.link.mac;
        if settings.source.is_none() {
            settings.source = attachment.probe_address.filter(is_not_vip);
        }

        for (node, peer) in self.others(instance) {
            let Some(advert_source) = peer.address else {
                continue;
            };

            let address = peer.probe_address.unwrap_or(advert_source);
            let target = is_not_vip(&address).then_some(address);
            settings.peers.insert(peer_port(node, peer), target);
        }

        // The holder is monitored even if its address is unknown. It then counts as not replying.
        if let Some(holder) = self.remote_holder(instance, state) {
            settings.peers.entry(holder).or_default();
        }
    }
}

/// This director's link states.
impl Peers {
    /// Publishes the link states that have changed, and retracts those of removed instances.
    fn publish(&mut self, cx: &mut Context, instances: &Instances, state: &State) {
        let removed = self
            .published
            .extract_if(.., |name, _| instances.get(name).is_none());
        for (name, _) in removed {
            cx.emit(Action::Publish(name, None));
        }

        for instance in instances.iter() {
            let current = self.local_link_state(cx.now(), instance, state);
            if self.published.get(instance.name()) != Some(&current) {
                self.published
                    .insert(instance.name().clone(), current.clone());
                cx.emit(Action::Publish(instance.name().clone(), Some(current)));
            }
        }
    }

    /// Computes the link state that this director publishes for `instance`.
    fn local_link_state(
        &self,
        now: LeaseInstant,
        instance: &Instance,
        state: &State,
    ) -> PeerLinkState {
        let config = instance.config();
        let attachment = instance.attachment();

        let probe_address = if attachment.probe_address == attachment.primary_address {
            None
        } else {
            attachment.probe_address
        };
        let in_vip_subnet = if attachment.link.up && config.uses_vrrp() {
            Some(instance.is_in_vip_subnet())
        } else {
            None
        };

        PeerLinkState {
            interface: config.interface.clone(),
            up: instance.is_available(),
            address: attachment.primary_address,
            probe_address,
            mac: attachment.link.mac,
            in_vip_subnet,
            reachability: self.reachability(now, instance, state),
            lease: config.sync_group.clone(),
            rejected: NonZeroUsize::new(instance.rejected_count()),
        }
    }

    /// Rates which hosts this director reaches on the instance's LAN.
    pub(super) fn reachability(
        &self,
        now: LeaseInstant,
        instance: &Instance,
        state: &State,
    ) -> LanReachability {
        if !instance.config().uses_vrrp() {
            return LanReachability::Routed;
        }
        let Some(lan) = self.lans.get(&lan_id(instance)) else {
            return LanReachability::Unknown;
        };
        let Some(holder) = self.remote_holder(instance, state) else {
            return lan.monitor.own_report();
        };

        let standbys: Vec<_> = self
            .others(instance)
            .filter(|(node, peer)| peer.up && *node != holder.node)
            .map(|(node, peer)| peer_port(node, peer))
            .collect();
        let last_advert = instance.last_member_advert();

        lan.monitor.standby_report(StandbyView {
            holder,
            standbys: &standbys,
            advert_age: last_advert.map(|received| now.since(received)),
            advert_interval: instance.config().interval,
        })
    }

    /// The holder of the instance's group, unless it is this node.
    fn remote_holder(&self, instance: &Instance, state: &State) -> Option<PeerPort> {
        let node = state.holder_node(instance.group())?;
        if node == self.node {
            return None;
        }

        let peer = self.links.get(instance.name(), node);
        Some(PeerPort {
            node,
            mac: peer.and_then(|peer| peer.mac),
        })
    }
}

/// The decisions that follow from the other directors' link states.
impl Peers {
    /// Makes each instance with rejected addresses yield while another director has fewer of them.
    ///
    /// Among directors with equally many, priorities and trackers decide as usual.
    fn update_yielding(&self, cx: &mut Context, instances: &mut Instances, state: &State) {
        let mut changes = Vec::new();
        for instance in instances.iter() {
            let yields = instance.rejected_count() > 0
                && self.has_better_candidate(instances, instance, state);
            if yields != instance.yields() {
                changes.push((instance.name().clone(), yields));
            }
        }

        for (name, yields) in changes {
            instances.set_yields(cx, &name, yields);
        }
    }

    /// Whether a director that can take over the instance's group has fewer rejected addresses.
    fn has_better_candidate(
        &self,
        instances: &Instances,
        instance: &Instance,
        state: &State,
    ) -> bool {
        let group = instance.group();
        let rejected_here: usize = instances
            .in_group(group)
            .map(Instance::rejected_count)
            .sum();

        self.others(instance).any(|(node, peer)| {
            peer.up
                && can_take_over(state, group, node)
                && self.count_rejected_on(node, instances, group) < rejected_here
        })
    }

    /// The number of addresses of `group` that `node` reports as rejected by its kernel.
    fn count_rejected_on(&self, node: NodeId, instances: &Instances, group: &str) -> usize {
        let mut total: usize = 0;
        for member in instances.in_group(group) {
            if let Some(peer) = self.links.get(member.name(), node)
                && let Some(rejected) = peer.rejected
            {
                total = total.saturating_add(rejected.get());
            }
        }

        total
    }

    /// Decides for each instance whether this director is off its LAN, and saves any change.
    fn update_off_lan(&mut self, cx: &mut Context, instances: &mut Instances, state: &State) {
        let mut verdicts = OffLanVerdicts::new();
        let mut changes = Vec::new();
        for instance in instances.iter() {
            let previous = self.saved_director_on_vip_lan(instance, state);
            let verdict = self.find_director_on_vip_lan(instance, previous);

            if let Some(node) = verdict
                && let Some(lowest_vip) = instance.definition().addresses.first()
            {
                verdicts.insert(*lowest_vip, node);
            }
            if verdict != instance.off_lan() {
                changes.push((instance.name().clone(), verdict));
            }
        }

        for (name, verdict) in changes {
            instances.set_off_lan(cx, &name, verdict);
        }

        if verdicts != self.off_lan {
            self.off_lan.clone_from(&verdicts);
            cx.emit(Action::SaveOffLan(verdicts));
        }
    }

    /// The last result of [`Self::find_director_on_vip_lan`], unless that node has been removed.
    fn saved_director_on_vip_lan(&self, instance: &Instance, state: &State) -> Option<NodeId> {
        let lowest_vip = instance.definition().addresses.first()?;
        let node = *self.off_lan.get(lowest_vip)?;
        if state.was_removed(node) {
            return None;
        }

        Some(node)
    }

    /// Returns a director that is on the LAN of the instance's VIPs, if this director is not.
    ///
    /// VIPs outside the interface's subnets are common, so that alone proves nothing. Another
    /// director must have an address in the VIPs' subnet, and must share neither a subnet nor a
    /// link with this director.
    ///
    /// The `previous` result stands until there is evidence against it. It matters most while the
    /// other director is down, and so cannot confirm it.
    fn find_director_on_vip_lan(
        &self,
        instance: &Instance,
        previous: Option<NodeId>,
    ) -> Option<NodeId> {
        let lan = self.lans.get(&lan_id(instance))?;
        if !instance.config().uses_vrrp() || instance.is_in_vip_subnet() {
            return None;
        }

        // The previous result ends if its director reports that it has left the VIPs' subnet.
        let mut found = previous;
        if let Some(node) = previous
            && let Some(peer) = self.links.get(instance.name(), node)
            && peer.in_vip_subnet == Some(false)
        {
            found = None;
        }

        for (node, peer) in self.others(instance) {
            // A director that has failed or has no carrier reports nothing.
            let is_in_vip_subnet = peer.in_vip_subnet.unwrap_or(previous == Some(node));
            if !is_in_vip_subnet {
                continue;
            }

            let same_subnet = peer
                .address
                .is_some_and(|address| instance.attachment().link.is_in_subnet(address));
            if same_subnet {
                return None;
            }

            match lan.monitor.shares_link(peer_port(node, peer)) {
                Some(true) => return None,
                Some(false) => found = found.or(Some(node)),
                // The first probes are still outstanding.
                None => {}
            }
        }

        found
    }
}

/// Whether `node` is an undrained member, and a candidate for `group` with a priority above 0.
fn can_take_over(state: &State, group: &str, node: NodeId) -> bool {
    if let Some(member) = state.members.get(&node)
        && let Some(session) = state.candidate_on(group, node)
        && let Some(entry) = state.groups.get(group)
        && let Some(candidate) = entry.candidates.get(&session)
    {
        return !member.drained && candidate.priority > 0;
    }

    false
}

/// Identifies the interface of the director `node` to a [`ReachabilityMonitor`].
fn peer_port(node: NodeId, peer: &PeerLinkState) -> PeerPort {
    PeerPort {
        node,
        mac: peer.mac,
    }
}

/// The LAN of the instance's primary interface.
fn lan_id(instance: &Instance) -> LanId {
    let config = instance.config();
    LanId {
        interface: config.interface.clone(),
        family: config.family,
    }
}
