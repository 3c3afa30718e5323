//! The scheduler of all ARP and NDP probes.
//!
//! The parts that probe only state their requests. [`ProbeScheduler`] selects the request whose
//! probe is sent, within the [`PortBudget`] of its port.

use super::conflicts::Conflicts;
use super::peers::Peers;
use crate::action::{Action, Announcement};
use crate::context::Context;
use crate::event::{LanId, NeighbourPacket, PortId, PortMap};
use crate::instance::Instance;
use crate::instances::Instances;
use crate::links::Links;
use hamesh_fencing::clock::{LeaseInstant, earliest};
use hamesh_fencing::placement::{self, LanFailover, LanReachability, Reason};
use hamesh_fencing::tie_breaker::PortLoad;
use hamesh_state::command::NodeId;
use hamesh_state::state::State;
use hamesh_vrrp::lan::budget::{
    Burst, Packet, PortBudget, Priority, ProbeRequest, TieBreakerShare,
};
use hamesh_vrrp::lan::deadline::Deadline;
use hamesh_vrrp::router;
use std::collections::BTreeMap;

/// The part of the director that requests a probe.
#[derive(Clone, Copy)]
enum Requester<'a> {
    Reachability(&'a LanId),
    Conflicts,
    Search,
}

/// A probe that is waiting for its time or for the budget.
struct Request<'a> {
    requester: Requester<'a>,
    interface: &'a str,
    probe: ProbeRequest,
}

/// A search that waits to send one probe.
#[derive(Debug)]
struct WaitingSearch {
    interface: String,
    since: LeaseInstant,
}

/// The times at which the waiting probes are due.
#[derive(Default)]
struct Plan {
    is_any_due: bool,
    deadline: Option<LeaseInstant>,
}

/// The budgets of this host's ports.
#[derive(Debug, Default)]
pub struct ProbeScheduler {
    ports: PortMap,
    budgets: BTreeMap<PortId, PortBudget>,
    /// The interface through which the tie-breaker is probed, and the share that it needs.
    tie_breaker: Option<(String, TieBreakerShare)>,
    search: Option<WaitingSearch>,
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
        let budget = self.budgets.get(&self.ports.port_of(interface));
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
    pub fn begin_burst(&mut self, now: LeaseInstant, announcement: &Announcement) -> bool {
        let burst = Burst {
            first_address: announcement.addresses[0],
            packets: announcement.addresses.len() * usize::from(announcement.rounds),
            interval: announcement.interval,
        };
        self.budget_of(&announcement.interface)
            .begin_burst(now, burst)
    }
}

/// The director's own probes.
impl ProbeScheduler {
    /// Replaces the mapping of interfaces to ports. A new port inherits the recent packets of the
    /// port to which its interface has belonged.
    pub(crate) fn set_ports(&mut self, ports: PortMap) {
        let mut budgets = BTreeMap::new();
        for (interface, port) in &ports.0 {
            let known = self.budgets.get(port);
            let inherited = self.budgets.get(&self.ports.port_of(interface));
            if let Some(budget) = known.or(inherited) {
                budgets.insert(*port, budget.clone());
            }
        }

        self.ports = ports;
        self.budgets = budgets;
        self.apply_reservation();
    }

    pub(crate) fn ports(&self) -> &PortMap {
        &self.ports
    }

    /// Requests one probe for a search, which [`Action::AllowSearchProbe`] later allows.
    pub(crate) fn request_search_probe(&mut self, now: LeaseInstant, interface: String) {
        self.search = Some(WaitingSearch {
            interface,
            since: now,
        });
    }

    pub(crate) fn next_deadline(&self) -> Option<LeaseInstant> {
        self.deadline
    }

    /// See [`PortBudget::load`].
    pub(crate) fn load(
        &mut self,
        now: LeaseInstant,
        interface: &str,
        expects_announcements: impl FnOnce() -> bool,
    ) -> PortLoad {
        self.budget_of(interface).load(now, expects_announcements)
    }

    /// Counts `packet` if it is a request that the kernel answers, or would answer after a move.
    pub(crate) fn receive(
        &mut self,
        now: LeaseInstant,
        instances: &Instances,
        links: &Links,
        peers: &Peers,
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
        } else if let Some(instance) = instance
            // The holder's probes for its own VIPs end with a move.
            && !peers.director_macs(instance).any(|mac| mac == packet.mac)
        {
            self.budget_of(&packet.interface).record_request(now);
        }
    }

    /// Sends at most one probe per port.
    pub(crate) fn poll(
        &mut self,
        cx: &mut Context,
        instances: &Instances,
        peers: &mut Peers,
        conflicts: &mut Conflicts,
    ) {
        self.update_limits(peers);

        let mut plan = self.plan(cx.now(), peers, conflicts);
        if plan.is_any_due {
            self.send_due_probes(cx, instances, peers, conflicts);
            plan = self.plan(cx.now(), peers, conflicts);
        }
        self.deadline = plan.deadline;
    }

    fn update_limits(&mut self, peers: &Peers) {
        let search = self.search.as_ref().map(|search| search.interface.as_str());
        for (port, budget) in &mut self.budgets {
            let mut interfaces = peers.interfaces_with_missing_peer().chain(search);
            let is_on_port = |name| self.ports.port_of(name) == *port;
            budget.is_extended = interfaces.any(is_on_port);
            budget.is_locating_fault = peers.interfaces_locating_a_fault().any(is_on_port);
        }
    }

    fn plan(&self, now: LeaseInstant, peers: &Peers, conflicts: &Conflicts) -> Plan {
        let mut plan = Plan::default();
        for request in list_requests(now, peers, conflicts, self.search.as_ref()) {
            let deadline = request.probe.deadline;
            let ready_at = self.ready_at(request.interface, Packet::Probe);

            plan.is_any_due |= deadline.is_due(now);
            plan.deadline = earliest([plan.deadline, Some(deadline.latest().later(ready_at))]);
        }
        plan
    }

    fn send_due_probes(
        &mut self,
        cx: &mut Context,
        instances: &Instances,
        peers: &mut Peers,
        conflicts: &mut Conflicts,
    ) {
        let mut by_port: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for request in list_requests(cx.now(), peers, conflicts, self.search.as_ref()) {
            let port = self.ports.port_of(request.interface);
            let of_port = by_port.entry(port).or_default();
            of_port.push((request.requester, request.probe));
        }

        let mut lans = Vec::new();
        let mut is_conflict_probe_due = false;
        let mut is_search_probe_due = false;
        for (port, requests) in by_port {
            let budget = self.budgets.entry(port).or_default();
            match budget.select(cx.now(), requests) {
                Some(Requester::Reachability(lan)) => lans.push(lan.clone()),
                Some(Requester::Conflicts) => is_conflict_probe_due = true,
                Some(Requester::Search) => is_search_probe_due = true,
                None => {}
            }
        }

        for lan in lans {
            peers.send_probe(cx, &lan);
        }
        if is_conflict_probe_due {
            conflicts.send_probe(cx, instances);
        }
        if is_search_probe_due {
            self.search = None;
            cx.emit(Action::AllowSearchProbe);
        }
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
        let port = self.ports.port_of(interface);
        self.budgets.entry(port).or_default()
    }
}

/// Whether `instance` is about to announce its VIPs on `node`, other than in a periodic refresh.
pub(crate) fn expects_announcements(
    now: LeaseInstant,
    instance: &Instance,
    peers: &Peers,
    state: &State,
    node: NodeId,
) -> bool {
    if !instance.config().uses_vrrp() {
        return false;
    }

    if let router::State::Master(schedule) = instance.router().state() {
        schedule.has_pending_burst()
    } else {
        let reachability = || peers.reachability(now, instance, state);
        is_about_to_receive(state, instance.group(), node, reachability)
    }
}

/// Whether the leader is going to transfer `group` to `node`, at once or after a hold-down. Before
/// a preemption it waits for a second, in which the probes of a rehearsal leave the switch's count.
fn is_about_to_receive(
    state: &State,
    group: &str,
    node: NodeId,
    reachability: impl FnOnce() -> LanReachability,
) -> bool {
    if let Some(entry) = state.groups.get(group)
        && let Some(grant) = &entry.holder
        && let Some(sid) = state.candidate_on(group, node)
        && sid != grant.sid
        && let Some(holder) = placement::Director::of_session(state, entry, grant.sid)
        && let Some(mut own) = placement::Director::of_session(state, entry, sid)
    {
        own.reachability = Some(reachability());
        let ranking = placement::rank(Some(&holder), vec![own], LanFailover::Suspended);

        return matches!(ranking[0].reason, Reason::Displaces(_))
            && state.check_pin(&group.to_owned(), node).is_ok();
    }

    false
}

/// The next probe of each part.
fn list_requests<'a>(
    now: LeaseInstant,
    peers: &'a Peers,
    conflicts: &'a Conflicts,
    search: Option<&'a WaitingSearch>,
) -> impl Iterator<Item = Request<'a>> {
    let of_lans = peers.probe_requests(now).map(|(lan, probe)| Request {
        requester: Requester::Reachability(lan),
        interface: &lan.interface,
        probe,
    });
    let of_conflicts = conflicts.probe_request().map(|(interface, probe)| Request {
        requester: Requester::Conflicts,
        interface,
        probe,
    });
    let of_search = search.map(|search| Request {
        requester: Requester::Search,
        interface: &search.interface,
        probe: ProbeRequest {
            deadline: Deadline::exact(search.since),
            priority: Priority::Routine,
        },
    });

    of_lans.chain(of_conflicts).chain(of_search)
}
