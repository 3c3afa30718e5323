//! Connects each LAN's [`ReachabilityMonitor`] to its socket and its VIP groups.

use super::Director;
use crate::model::address::Mac;
use crate::node::lan::Member;
use crate::node::lane::LaneOutput;
use crate::node::lans::LanName;
use crate::node::served::Served;
use crate::vrrp::reachability::{PeerPort, Probe, ProbeTargets, ReachabilityMonitor, StandbyView};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::grantor::LanReachability;
use hamesh_raft::command::{Family, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

/// The monitors of all LANs on which this director serves a group.
#[derive(Default)]
pub(super) struct LanProbes {
    lans: BTreeMap<LanName, ProbedLan>,
    /// All configured VIPs. They are neither the source nor the target of a probe.
    pub(super) vips: BTreeSet<IpAddr>,
}

#[derive(Default)]
struct ProbedLan {
    monitor: ReachabilityMonitor,
    source: Option<IpAddr>,
}

impl LanProbes {
    pub(super) fn new(vips: BTreeSet<IpAddr>) -> Self {
        Self { vips, ..Self::default() }
    }

    pub(super) fn next_timeout(&self, now: LeaseInstant) -> Option<Duration> {
        self.lans.values().filter_map(|lan| lan.monitor.next_deadline()).map(|deadline| now.until(deadline)).min()
    }

    /// Records an ARP or NDP packet. `reply_to` is its destination, if it is a reply.
    pub(super) fn receive(&mut self, interface: String, address: IpAddr, mac: Mac, reply_to: Option<IpAddr>) {
        if !self.vips.contains(&address)
            && let Some(lan) = self.lans.get_mut(&(interface, Family::of(address)))
        {
            lan.monitor.receive(address, mac, reply_to.is_some() && reply_to == lan.source);
        }
    }

    /// The report of director `me` for one group.
    pub(super) fn report(&self, now: LeaseInstant, me: NodeId, holder: Option<NodeId>, group: &Served) -> LanReachability {
        let Some(lan) = self.lans.get(&(group.config.interface.clone(), group.config.family)) else {
            return LanReachability::Unknown;
        };
        let Some(holder) = holder.filter(|holder| *holder != me) else { return lan.monitor.own_report() };
        let standbys = group.members.iter().filter(|member| member.up && ![me, holder].contains(&member.node));
        lan.monitor.standby_report(StandbyView {
            holder: holder_port(group, holder),
            standbys: &standbys.map(port).collect::<Vec<_>>(),
            advert_age: group.last_advert.map(|received| now.since(received)),
            advert_interval: group.config.interval,
        })
    }
}

impl Director {
    pub(crate) fn set_probe_targets(&mut self, targets: BTreeMap<LanName, ProbeTargets>) {
        for (name, targets) in targets {
            if let Some(lan) = self.probes.lans.get_mut(&name) {
                lan.monitor.set_targets(targets);
            }
        }
    }

    /// Derives each LAN's source address and peers from its groups.
    pub(super) fn update_monitors(&mut self) {
        let mut lans = BTreeMap::new();
        let not_vip = |address: &IpAddr| !self.probes.vips.contains(address);
        for group in self.groups.values() {
            let name = (&group.config.interface, group.config.family);
            let (source, peers) = lans.entry(name).or_insert_with(|| (None, BTreeMap::new()));
            *source = source.or_else(|| group.asked_at().filter(not_vip));
            for member in group.members.iter().filter(|member| member.node != self.me) {
                peers.insert(port(member), Some(member.asked).filter(not_vip));
            }
            if let Some(holder) = self.state.holder_node(&group.lease).filter(|holder| *holder != self.me) {
                peers.entry(holder_port(group, holder)).or_default();
            }
        }
        let mut previous = std::mem::take(&mut self.probes.lans);
        for ((interface, family), (source, peers)) in lans {
            let name = (interface.clone(), family);
            let mut monitor = previous.remove(&name).unwrap_or_default().monitor;
            monitor.set_peers(&peers);
            self.probes.lans.insert(name, ProbedLan { monitor, source });
        }
    }

    pub(super) fn send_probes(&mut self, now: LeaseInstant) {
        for (name, ProbedLan { monitor, source }) in &mut self.probes.lans {
            let probes = monitor.poll(now);
            if monitor.take_scan_request() {
                self.outputs.push(LaneOutput::ScanNeighbours);
            }
            for Probe { address, mac } in probes {
                if let Some(lan) = self.lans.get(name)
                    && let (Some(own_mac), Some(source)) = (lan.link.mac, *source)
                    && !self.probes.vips.contains(&address)
                    && let Err(error) = match mac {
                        Some(mac) => lan.neighbours.probe_unicast(own_mac, source, mac, address),
                        None => lan.neighbours.probe(own_mac, source, address),
                    }
                {
                    tracing::debug!(interface = name.0, %address, %error, "probe not sent");
                }
            }
        }
    }
}

fn port(member: &Member) -> PeerPort {
    PeerPort { node: member.node, mac: member.mac }
}

/// The holder is missing from the members if its gossip has never arrived.
fn holder_port(group: &Served, node: NodeId) -> PeerPort {
    group.members.iter().find(|member| member.node == node).map_or(PeerPort { node, mac: None }, port)
}
