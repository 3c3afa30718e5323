//! The scheduler of all ARP and NDP probes.
//!
//! The parts that probe only state their requests. [`ProbeScheduler`] selects the request whose
//! probe is sent, within the [`PortBudget`] of its port.

use super::action::Announcement;
use super::conflicts::Conflicts;
use super::context::{Context, earliest};
use super::event::{LanId, NeighbourPacket, PortId};
use super::instance::Instance;
use super::instances::Instances;
use super::links::Links;
use super::peers::Peers;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_vrrp::budget::{Packet, PortBudget, ProbeRequest, TieBreakerShare};
use std::collections::{BTreeMap, BTreeSet};

/// The part of the director that requests a probe.
#[derive(Clone, Copy)]
enum Requester<'a> {
    Reachability(&'a LanId),
    Conflicts,
}

/// The budgets of this host's ports.
#[derive(Debug, Default)]
pub struct ProbeScheduler {
    /// The port below each interface. The interfaces that are not listed share the default port.
    ports: BTreeMap<String, PortId>,
    budgets: BTreeMap<PortId, PortBudget>,
    /// The interface through which the tie-breaker is probed, and the share that it needs.
    tie_breaker: Option<(String, TieBreakerShare)>,
    /// When the next probe is due and its budget allows it.
    deadline: Option<LeaseInstant>,
}

/// The packets that the director's caller sends.
impl ProbeScheduler {
    /// Keeps a share of the budget behind an interface free, in place of any earlier reservation.
    pub fn reserve_for_tie_breaker(&mut self, reservation: Option<(&str, TieBreakerShare)>) {
        let current = self.tie_breaker.as_ref();
        if current.map(|(interface, share)| (interface.as_str(), *share)) != reservation {
            self.tie_breaker = reservation.map(|(interface, share)| (interface.to_owned(), share));
            self.apply_reservation();
        }
    }

    /// The earliest time at which `packet` may be sent through `interface`.
    pub fn ready_at(&self, interface: &str, packet: Packet) -> LeaseInstant {
        let budget = self.budgets.get(&self.port_of(interface));
        budget.map_or_else(LeaseInstant::default, |budget| budget.ready_at(packet))
    }

    /// Records that `packet` is sent through `interface` now.
    ///
    /// # Errors
    /// Returns [`Self::ready_at`] and records nothing if the packet must wait.
    pub fn spend(
        &mut self,
        now: LeaseInstant,
        interface: &str,
        packet: Packet,
    ) -> Result<(), LeaseInstant> {
        self.budget_of(interface).spend(now, packet)
    }

    /// Records the start of a burst, and returns whether its packets must pass [`Self::spend`].
    pub fn begin_burst(&mut self, now: LeaseInstant, burst: &Announcement) -> bool {
        let packets = burst.addresses.len() * usize::from(burst.rounds);
        self.budget_of(&burst.interface)
            .begin_burst(now, packets, burst.interval)
    }
}

/// The director's own probes.
impl ProbeScheduler {
    /// Replaces the mapping of interfaces to ports. A new port inherits the recent packets of the
    /// port to which its interface has belonged.
    pub(super) fn set_ports(&mut self, ports: BTreeMap<String, PortId>) {
        let mut budgets = BTreeMap::new();
        for (interface, port) in &ports {
            let known = self.budgets.get(port);
            if let Some(budget) = known.or(self.budgets.get(&self.port_of(interface))) {
                budgets.insert(*port, budget.clone());
            }
        }

        self.ports = ports;
        self.budgets = budgets;
        self.apply_reservation();
    }

    fn port_of(&self, interface: &str) -> PortId {
        self.ports.get(interface).copied().unwrap_or_default()
    }

    pub(super) fn next_deadline(&self) -> Option<LeaseInstant> {
        self.deadline
    }

    /// Counts the kernel's reply if `packet` is a request for an address of this host.
    pub(super) fn receive(
        &mut self,
        now: LeaseInstant,
        instances: &Instances,
        links: &Links,
        packet: &NeighbourPacket,
    ) {
        let Some(target) = packet.request_for else {
            return;
        };

        let link = links.usable(&packet.interface);
        let is_own = link.is_some_and(|link| link.own_addresses.contains(&target));
        let instance = instances.with_vip(&packet.interface, target);
        if is_own || instance.is_some_and(Instance::is_master) {
            self.budget_of(&packet.interface).record_reply(now);
        }
    }

    /// Sends at most one probe per port.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context,
        instances: &Instances,
        peers: &mut Peers,
        conflicts: &mut Conflicts,
    ) {
        let missing = peers.interfaces_with_missing_peer();
        let missing: BTreeSet<_> = missing.map(|name| self.port_of(name)).collect();

        let mut lans = Vec::new();
        let mut is_conflict_probe_due = false;
        for (port, requests) in self.collect_requests(cx.now(), peers, conflicts) {
            let budget = self.budgets.entry(port).or_default();
            budget.is_peer_missing = missing.contains(&port);

            match budget.select(cx.now(), requests) {
                Some(Requester::Reachability(lan)) => lans.push(lan.clone()),
                Some(Requester::Conflicts) => is_conflict_probe_due = true,
                None => {}
            }
        }

        for lan in lans {
            peers.send_probe(cx, &lan);
        }
        if is_conflict_probe_due {
            conflicts.send_probe(cx, instances);
        }

        self.deadline = self.find_deadline(cx.now(), peers, conflicts);
    }

    fn collect_requests<'a>(
        &self,
        now: LeaseInstant,
        peers: &'a Peers,
        conflicts: &Conflicts,
    ) -> BTreeMap<PortId, Vec<(Requester<'a>, ProbeRequest)>> {
        let mut requests: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (lan, request) in peers.probe_requests(now) {
            let of_port = requests.entry(self.port_of(&lan.interface)).or_default();
            of_port.push((Requester::Reachability(lan), request));
        }
        if let Some((interface, request)) = conflicts.probe_request() {
            let of_port = requests.entry(self.port_of(interface)).or_default();
            of_port.push((Requester::Conflicts, request));
        }
        requests
    }

    fn find_deadline(
        &self,
        now: LeaseInstant,
        peers: &Peers,
        conflicts: &Conflicts,
    ) -> Option<LeaseInstant> {
        let requests = peers.probe_requests(now);
        let requests = requests
            .map(|(lan, request)| (lan.interface.as_str(), request))
            .chain(conflicts.probe_request());

        earliest(requests.map(|(interface, request)| {
            let ready_at = self.ready_at(interface, Packet::Probe);
            Some(request.deadline.latest().later(ready_at))
        }))
    }

    fn apply_reservation(&mut self) {
        for budget in self.budgets.values_mut() {
            budget.tie_breaker = TieBreakerShare::None;
        }
        if let Some((interface, share)) = self.tie_breaker.clone() {
            self.budget_of(&interface).tie_breaker = share;
        }
    }

    fn budget_of(&mut self, interface: &str) -> &mut PortBudget {
        self.budgets.entry(self.port_of(interface)).or_default()
    }
}
