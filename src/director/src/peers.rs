//! Probes the other directors on each LAN, and publishes this director's link states.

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
use hamesh_vrrp::reachability::{PeerPort, ProbeTargets, ReachabilityMonitor, StandbyView};
use hamesh_vrrp::router;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::num::NonZeroUsize;

pub(super) struct Peers {
    node: NodeId,
    links: PeerLinks,
    lans: BTreeMap<LanId, Lan>,
    /// A VIP can move, so it is neither the source nor the target of a probe.
    vips: BTreeSet<IpAddr>,
    off_lan: OffLanVerdicts,
    published: BTreeMap<InstanceName, PeerLinkState>,
    /// True if `published` may be out of date.
    stale: bool,
    next_publication: LeaseInstant,
}

#[derive(Default)]
struct Lan {
    monitor: ReachabilityMonitor,
    source: Option<IpAddr>,
    mac: Option<Mac>,
    /// True if all peers were reachable after the last round. Reports do not change while that
    /// lasts.
    healthy: bool,
}

impl Peers {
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

    pub(super) fn update(&mut self, cx: &mut Context, links: PeerLinks, state: &State) {
        for name in links.groups.keys() {
            let was_cut_off = |node| {
                self.links
                    .get(name, node)
                    .is_some_and(|old| !old.reaches_holder())
            };
            let has_reconnected = links
                .of_instance(name)
                .any(|(node, new)| node != self.node && new.reaches_holder() && was_cut_off(node));

            // Hosts near a director that has been reconnected may have outdated neighbour entries.
            if has_reconnected {
                cx.push_router_event(name, router::Event::Announce);
            }
        }

        self.links = links.with_addresses_from(&self.links);
        self.forget_removed_nodes(state);
    }

    pub(super) fn forget_removed_nodes(&mut self, state: &State) {
        for peers in self.links.groups.values_mut() {
            peers.retain(|node, _| !state.was_removed(*node));
        }
        self.invalidate();
    }

    /// Call this when an instance or the holder of a group may have changed.
    pub(super) fn invalidate(&mut self) {
        self.stale = true;
    }

    pub(super) fn set_probe_targets(&mut self, targets: BTreeMap<LanId, ProbeTargets>) {
        for (id, targets) in targets {
            let lan = self.lans.entry(id).or_default();
            lan.monitor.set_targets(targets);
        }
    }

    pub(super) fn receive(&mut self, packet: NeighbourPacket) {
        let NeighbourPacket {
            interface,
            address,
            mac,
            reply_to,
            ..
        } = packet;
        if !self.vips.contains(&address)
            && let Some(lan) = self.lans.get_mut(&(interface, Family::of(address)))
        {
            let is_reply = reply_to.is_some() && reply_to == lan.source;
            lan.monitor.receive(address, mac, is_reply);
            self.stale |= is_reply && !lan.healthy;
        }
    }

    pub(super) fn next_deadline(&self) -> Option<LeaseInstant> {
        let rounds = self.lans.values().map(|lan| lan.monitor.next_deadline());
        earliest(rounds.chain([self.stale.then_some(self.next_publication)]))
    }

    pub(super) fn poll(&mut self, cx: &mut Context, instances: &mut Instances, state: &State) {
        self.send_probes(cx);
        if self.stale && cx.now().reached(self.next_publication) {
            self.update_monitors(instances, state);
            self.update_off_lan(cx, instances, state);
            self.update_yielding(cx, instances, state);
            self.publish(cx, instances, state);
            self.next_publication = cx.now() + instances.min_pass_interval();
            self.stale = false;
            self.send_probes(cx);
        }
    }

    fn send_probes(&mut self, cx: &mut Context) {
        for ((interface, _), lan) in &mut self.lans {
            let deadline = lan.monitor.next_deadline();
            if deadline.is_some_and(|deadline| cx.now().reached(deadline)) {
                for target in lan.monitor.poll(cx.now()) {
                    if !self.vips.contains(&target.address)
                        && let Some(mac) = lan.mac
                        && let Some(source) = lan.source
                    {
                        cx.emit(Action::Probe {
                            interface: interface.clone(),
                            mac,
                            source,
                            target,
                        });
                    }
                }

                let was_healthy = lan.healthy;
                lan.healthy = lan.monitor.reaches_all_peers();
                self.stale |= !(was_healthy && lan.healthy);
            }

            if lan.monitor.take_scan_request() {
                cx.emit(Action::ScanNeighbours);
            }
        }
    }

    /// Derives each LAN's source address and peers from its instances.
    fn update_monitors(&mut self, instances: &Instances, state: &State) {
        self.vips = instances.config().vips();
        let is_fixed = |address: &IpAddr| !self.vips.contains(address);

        let mut lans: BTreeMap<LanId, (Lan, BTreeMap<_, _>)> = BTreeMap::new();
        for instance in instances.iter() {
            if !instance.config().uses_vrrp() {
                continue;
            }

            let (lan, peers) = lans.entry(lan_id(instance)).or_default();
            lan.source = lan
                .source
                .or(instance.attachment().probe_address.filter(is_fixed));
            lan.mac = instance.attachment().link.mac;

            for (node, peer) in self.others(instance) {
                if peer.address.is_some() {
                    let port = PeerPort {
                        node,
                        mac: peer.mac,
                    };
                    peers.insert(port, peer.probe_address.or(peer.address).filter(is_fixed));
                }
            }
            if let Some(holder) = self.remote_holder(instance, state) {
                peers.entry(holder).or_default();
            }
        }

        let mut previous = std::mem::take(&mut self.lans);
        for (id, (lan, peers)) in lans {
            let mut monitor = previous.remove(&id).unwrap_or_default().monitor;
            monitor.set_peers(&peers);
            let lan = Lan {
                healthy: monitor.reaches_all_peers(),
                monitor,
                ..lan
            };
            self.lans.insert(id, lan);
        }
    }

    fn publish(&mut self, cx: &mut Context, instances: &Instances, state: &State) {
        let removed = self
            .published
            .extract_if(.., |name, _| instances.get(name).is_none());
        for (name, _) in removed {
            cx.emit(Action::Publish(name, None));
        }

        for instance in instances.iter() {
            let attachment = instance.attachment();
            let current = PeerLinkState {
                interface: instance.config().interface.clone(),
                up: instance.is_available(),
                address: attachment.primary_address,
                probe_address: attachment
                    .probe_address
                    .filter(|address| Some(*address) != attachment.primary_address),
                mac: attachment.link.mac,
                in_vip_subnet: (attachment.link.up && instance.config().uses_vrrp())
                    .then(|| instance.is_in_vip_subnet()),
                reachability: self.reachability(cx.now(), instance, state),
                lease: instance.config().sync_group.clone(),
                rejected: NonZeroUsize::new(instance.rejected_count()),
            };

            if self.published.get(instance.name()) != Some(&current) {
                self.published
                    .insert(instance.name().clone(), current.clone());
                cx.emit(Action::Publish(instance.name().clone(), Some(current)));
            }
        }
    }

    /// Gives up a group's priority while another director can add more of its addresses. Among
    /// directors that do equally well, priorities and trackers decide as usual.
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
        let rejected_on = |node| -> usize {
            let reports = instances
                .in_group(group)
                .filter_map(|member| self.links.get(member.name(), node)?.rejected);
            reports
                .map(NonZeroUsize::get)
                .fold(0, usize::saturating_add)
        };

        let can_take_over = |node| {
            let candidate = state
                .candidate_on(group, node)
                .and_then(|sid| state.groups.get(group)?.candidates.get(&sid));
            let is_drained = state.members.get(&node).is_none_or(|member| member.drained);
            !is_drained && candidate.is_some_and(|candidate| candidate.priority > 0)
        };

        self.others(instance)
            .any(|(node, peer)| peer.up && can_take_over(node) && rejected_on(node) < rejected_here)
    }

    fn update_off_lan(&mut self, cx: &mut Context, instances: &mut Instances, state: &State) {
        let mut verdicts = OffLanVerdicts::new();
        let mut changes = Vec::new();
        for instance in instances.iter() {
            let vip = instance.definition().addresses.first().copied();
            let previous = vip
                .and_then(|vip| self.off_lan.get(&vip).copied())
                .filter(|node| !state.was_removed(*node));
            let verdict = self.find_director_on_vip_lan(instance, previous);

            if let Some(vip) = vip
                && let Some(node) = verdict
            {
                verdicts.insert(vip, node);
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

    /// Detects that this director is not on the LAN of the instance's VIPs. If so, returns a
    /// director that is.
    ///
    /// VIPs outside the interface's subnets are common, so that alone proves nothing. Another
    /// director must have the VIPs' subnet, and must share neither a subnet nor a link with this
    /// one. The `previous` result stands until there is evidence against it, because it matters
    /// most while that director is down.
    fn find_director_on_vip_lan(
        &self,
        instance: &Instance,
        previous: Option<NodeId>,
    ) -> Option<NodeId> {
        let lan = self.lans.get(&lan_id(instance))?;
        if !instance.config().uses_vrrp() || instance.is_in_vip_subnet() {
            return None;
        }

        let has_left = |node| {
            self.links
                .get(instance.name(), node)
                .is_some_and(|peer| peer.in_vip_subnet == Some(false))
        };
        let mut found = previous.filter(|node| !has_left(*node));
        for (node, peer) in self.others(instance) {
            if !peer.in_vip_subnet.unwrap_or(previous == Some(node)) {
                continue;
            }

            let same_subnet = peer
                .address
                .is_some_and(|address| instance.attachment().link.is_in_subnet(address));
            if same_subnet {
                return None;
            }

            let port = PeerPort {
                node,
                mac: peer.mac,
            };
            match lan.monitor.shares_link(port) {
                Some(true) => return None,
                Some(false) => found = found.or(Some(node)),
                None => {}
            }
        }

        found
    }

    fn reachability(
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
            .map(|(node, peer)| PeerPort {
                node,
                mac: peer.mac,
            })
            .collect();
        lan.monitor.standby_report(StandbyView {
            holder,
            standbys: &standbys,
            advert_age: instance
                .last_member_advert()
                .map(|received| now.since(received)),
            advert_interval: instance.config().interval,
        })
    }

    /// The holder of the instance's group, unless it is this node.
    fn remote_holder(&self, instance: &Instance, state: &State) -> Option<PeerPort> {
        let node = state
            .holder_node(instance.group())
            .filter(|holder| *holder != self.node)?;
        let peer = self.links.get(instance.name(), node);
        Some(PeerPort {
            node,
            mac: peer.and_then(|peer| peer.mac),
        })
    }
}

fn lan_id(instance: &Instance) -> LanId {
    let config = instance.config();
    (config.interface.clone(), config.family)
}
