//! A director: the holder and the virtual routers of one machine, and the hands that do what they order.
//!
//! Events wait in one queue; actions are performed in order, and a failed one comes back as an event.

mod alarms;
mod alone;
mod claiming;
mod conflicts;
mod guarding;
mod leases;
mod links;
mod listening;
mod looking;
mod performing;
mod probing;
mod standby;
mod telling;
mod turning;
mod whose;

pub(crate) use alone::Silence;

use super::claim::Hands;
use super::lan::{Neighbours, Place};
use super::lane::LaneOutput;
use super::lans::{self, LanName, Lans, Opened};
use super::memory::Memory;
use super::reload::Fresh;
use super::served::Served;
use crate::config::Config;
use crate::model::link::Link;
use crate::model::address::Mac;
use crate::model::event::EventKind;
use crate::model::track::TrackEffect;
use crate::vrrp::advert::IpHeader;
use crate::vrrp::{conflict, router};
use alarms::Alarms;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::grantor::LanReachability;
use hamesh_fencing::holder::{self, Holder};
use hamesh_fencing::message::Message;
use hamesh_raft::command::{GroupName, NodeId, FencingToken};
use hamesh_raft::state::State;
use probing::LanProbes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::yield_now;
use tokio::time::sleep;
use whose::Whose;

/// Occurrences that are handled in one turn, at most.
const TOGETHER: usize = 64;
/// How long a turn takes at most: what came from the mesh meanwhile, promises above all, has its turn then.
const TURN: Duration = Duration::from_millis(5);

/// What the interfaces bring.
#[derive(Debug)]
pub(crate) enum Occurred {
    /// A VRRP packet; `ip` is the header of one that is authenticated, and empty otherwise.
    Packet { interface: Arc<str>, header: IpHeader, ip: Vec<u8>, payload: Vec<u8> },
    /// ARP or neighbour discovery that maps `claimed` to `mac`.
    Neighbour { interface: String, claimed: IpAddr, mac: Mac, answers: Option<IpAddr> },
    /// An interface as it is now.
    Link(Link),
    /// An interface is not there.
    LinkGone(String),
    /// An interface that had come is open.
    Opened(Opened),
    /// The wall clock was set.
    WallClock,
    /// A configuration to be served from now on, and the LANs of it that were not open.
    Reloaded(Fresh, Lans),
    /// The services of a lease that is being claimed are in IPVS.
    Programmed(GroupName, FencingToken),
    /// The addresses of leases that are being claimed are there, or are refused.
    Placed(claiming::Placed),
}

/// An event for one of the minds, or what one has ordered and can wait.
enum Happened {
    Router(GroupName, router::Event),
    Opened(Opened),
    Reloaded(Fresh, Lans),
    Programmed(GroupName, FencingToken),
    Placed(claiming::Placed),
}

/// What a director begins with.
pub(super) struct Site {
    pub(super) config: Arc<Config>,
    pub(super) groups: BTreeMap<GroupName, Served>,
    pub(super) lans: Lans,
    pub(super) hands: Hands,
    pub(super) memory: Memory,
    pub(super) tell: mpsc::Sender<Occurred>,
    pub(super) occurrences: mpsc::Receiver<Occurred>,
}

/// The lane's part that only directors have.
pub(crate) struct Director {
    me: NodeId,
    holder: Holder,
    config: Arc<Config>,
    groups: BTreeMap<GroupName, Served>,
    whose: Whose,
    probes: LanProbes,
    /// What follows for each group from what it tracks, as last told.
    effects: BTreeMap<GroupName, TrackEffect>,
    alarms: Alarms,
    /// Groups whose configuration changes as soon as this node does not use them any more.
    turning: BTreeSet<GroupName>,
    /// Groups that are held with other addresses than they are configured with now: some are another's yet.
    amending: BTreeSet<GroupName>,
    /// Leases that are being claimed, until their gate is opened.
    claiming: BTreeMap<GroupName, claiming::Claiming>,
    /// When and why the last claim of a lease has failed, until one does not.
    failures: BTreeMap<GroupName, (LeaseInstant, String)>,
    /// Whether more is guarded and open than the configuration has, for groups that turn.
    surplus: bool,
    lans: Lans,
    /// The LANs of the configuration.
    spoken: BTreeSet<LanName>,
    interfaces: links::Interfaces,
    hands: Hands,
    memory: Memory,
    /// Whether it lacks something that the groups know.
    unkept: bool,
    tell: mpsc::Sender<Occurred>,
    occurrences: mpsc::Receiver<Occurred>,
    /// For the holder, which hears all of them together: for each by itself it would look at all of its groups, and replace the record.
    leases: VecDeque<holder::Event>,
    queue: VecDeque<Happened>,
    neighbours: Arc<Neighbours>,
    state: Arc<State>,
    /// For the lease plane.
    messages: VecDeque<(BTreeSet<NodeId>, Message)>,
    outputs: Vec<LaneOutput>,
    /// What was told of sync groups last.
    told: BTreeMap<GroupName, EventKind>,
    places: BTreeMap<GroupName, Place>,
    /// The stop is told once it is done, and not what it consists of.
    stopping: bool,
    /// When a guard asked last what keepalived says.
    asked: Option<LeaseInstant>,
    solitude: alone::Solitude,
    conflicts: conflict::ConflictDetector,
    /// Who was last heard to answer for an address that this director is MASTER of.
    suspect: Option<(GroupName, IpAddr, Mac)>,
}

impl Director {
    pub(super) fn new(me: NodeId, holder: Holder, site: Site, resumed: &BTreeSet<GroupName>, silence: Silence) -> Self {
        let Site { config, mut groups, lans, mut hands, memory, tell, occurrences } = site;
        leases::level_all(&mut groups, &config);
        let queue = groups.values().flat_map(|served| started(served, resumed.contains(&served.lease))).collect();
        let whose = Whose::of(&groups);
        hands.refuse(deaf(&groups));
        Self {
            me,
            holder,
            spoken: lans::names(&config),
            probes: LanProbes::new(lans::vips(&config)),
            config,
            groups,
            whose,
            alarms: Alarms::default(),
            effects: BTreeMap::new(),
            turning: BTreeSet::new(),
            amending: BTreeSet::new(),
            claiming: BTreeMap::new(),
            failures: BTreeMap::new(),
            surplus: false,
            lans,
            interfaces: links::Interfaces::default(),
            hands,
            memory,
            // What was edited since the last run.
            unkept: true,
            tell,
            occurrences,
            leases: VecDeque::new(),
            queue,
            neighbours: Arc::default(),
            state: Arc::default(),
            messages: VecDeque::new(),
            outputs: Vec::new(),
            told: BTreeMap::new(),
            places: BTreeMap::new(),
            stopping: false,
            asked: None,
            solitude: alone::Solitude::new(silence),
            conflicts: conflict::ConflictDetector::default(),
            suspect: None,
        }
    }

    /// Returns when something has happened that [`Self::settle`] is to look at.
    pub(crate) async fn happens(director: &mut Option<Self>) {
        let Some(director) = director else { return std::future::pending().await };
        let now = LeaseInstant::now();
        let lease = director.holder.next_deadline(now).map(|deadline| now.until(deadline));
        let next = director.alarms.next(now).into_iter().chain(lease).chain(director.probes.next_timeout(now)).min();
        let pause = next.unwrap_or(Duration::from_secs(1));
        let nothing_waits = director.queue.is_empty() && director.leases.is_empty();
        let idle = nothing_waits && !director.hands.announcer.is_busy() && !director.hands.is_untidy();
        tokio::select! {
            biased;
            occurred = director.occurrences.recv() => match occurred {
                Some(occurred) => {
                    let now = LeaseInstant::now();
                    director.occurred(now, occurred);
                    // What has come together is handled together, and no more: timers have their turn.
                    for _ in 0..TOGETHER {
                        let Ok(occurred) = director.occurrences.try_recv() else { break };
                        director.occurred(now, occurred);
                    }
                }
                None => std::future::pending().await,
            },
            () = sleep(pause), if idle => {}
            // Other tasks of this thread have their turn: they bring what the mesh says.
            () = yield_now(), if !idle => {}
        }
    }

    /// Something about the lease.
    pub(crate) fn lease(&mut self, event: holder::Event) {
        // What the cluster says, and the end: a lease begins beside nothing.
        self.rejoin(LeaseInstant::now());
        if let holder::Event::Applied(_, state, _) = &event {
            let before = std::mem::replace(&mut self.state, state.clone());
            if before.members.keys().any(|node| !state.members.contains_key(node)) {
                self.remember(Neighbours::clone(&self.neighbours));
            }
        }
        self.stopping |= matches!(event, holder::Event::Stop);
        self.leases.push_back(event);
    }

    /// What gossip says of the LANs. A director that hears the holder again may sit among hosts that hold an outdated
    /// entry: the holder announces itself.
    pub(crate) fn neighbours(&mut self, neighbours: Arc<Neighbours>) {
        let heals = |old: Option<&Place>, new: &Place| {
            new.hears == LanReachability::Holder && new.up && old.is_some_and(|old| old.hears != LanReachability::Holder || !old.up)
        };
        for (group, places) in &neighbours.places {
            let old = self.neighbours.places.get(group);
            let others = places.iter().filter(|(node, _)| **node != self.me);
            if others.into_iter().any(|(node, place)| heals(old.and_then(|old| old.get(node)), place)) {
                self.queue.push_back(Happened::Router(group.clone(), router::Event::Announce));
            }
        }
        self.remember(Neighbours::clone(&neighbours).remembering(&self.neighbours));
        self.hands.refuse(deaf(&self.groups));
    }

    fn remember(&mut self, neighbours: Neighbours) {
        self.neighbours = Arc::new(neighbours.without(|node| self.state.was_removed(node)));
        for (name, served) in &mut self.groups {
            served.members = self.neighbours.members(name);
        }
        self.serve_locally();
    }

    /// Where this director is a real server of the holder, what members forward passes. The holder may forward from its
    /// virtual MAC too.
    fn serve_locally(&mut self) {
        let local = || self.groups.iter().filter(|(_, served)| served.config.localnode);
        let members = local().flat_map(|(name, served)| {
            let (_, virtual_mac) = served.config.virtual_mac().unzip();
            self.neighbours.macs(name, self.me).chain(virtual_mac)
        });
        let members: BTreeSet<_> = members.collect();
        let addresses = local().flat_map(|(_, served)| served.definition.addresses.iter().copied()).collect();
        self.hands.serve_locally(addresses, members);
    }

    /// This director's path to the servers is worse than others', or not any more: its priority says so to the mesh and to
    /// the LAN.
    pub(crate) fn short(&mut self, group: &GroupName, short: bool) {
        let Some(served) = self.groups.get_mut(group) else { return };
        let before = served.priority();
        served.be_short(short);
        telling::tell_priority(served, before, &mut self.outputs);
        let lease = served.lease.clone();
        self.want(&lease);
    }

    /// What a group tracks has changed: its priority, or whether it may be claimed here.
    pub(crate) fn weigh(&mut self, group: &GroupName, effect: TrackEffect) {
        // Of a group that has its turn later, too.
        self.effects.insert(group.clone(), effect);
        let Some(served) = self.groups.get_mut(group).filter(|served| !served.config.track.is_empty()) else { return };
        if matches!(effect, TrackEffect::Provisional(_)) && !served.unseen {
            return;
        }
        let (before, unseen) = (served.priority(), std::mem::take(&mut served.unseen));
        match effect {
            TrackEffect::Priority(priority) | TrackEffect::Provisional(priority) => {
                (served.weighed, served.fault) = (priority, false);
            }
            TrackEffect::Fault => served.fault = true,
        }
        served.router.set_priority(served.priority());
        telling::tell_priority(served, before, &mut self.outputs);
        tracing::info!(%group, priority = served.priority(), fault = served.fault, "tracking");
        let lease = served.lease.clone();
        if self.level(&lease) {
            // Its routers hear of it.
        } else if self.is_up(&lease) {
            self.want(&lease);
        } else if unseen && !self.is_unseen(&lease) {
            self.tell_fault(&lease);
        }
    }

    /// How long nothing is to be done about the lease, which is before whatever the LAN brings.
    pub(crate) fn leisure(&self, now: LeaseInstant) -> Duration {
        let next = self.holder.next_deadline(now).map_or(Duration::MAX, |deadline| now.wait_time(deadline));
        if self.leases.is_empty() { next } else { Duration::ZERO }
    }

    /// Whether the kernel has not shut the gate of a session that is over.
    pub(crate) fn is_stuck(&self) -> bool {
        self.holder.is_closing_gate()
    }

    /// Handles what waits, and what comes of it. After a [`TURN`] the rest goes on waiting.
    pub(crate) async fn settle(&mut self) {
        let now = LeaseInstant::now();
        self.send_probes(now);
        if self.holder.next_deadline(now).is_some_and(|deadline| now.reached(deadline)) {
            self.leases.push_back(holder::Event::Tick);
        }
        let due = self.alarms.due(now).into_iter();
        self.queue.extend(due.map(|group| Happened::Router(group, router::Event::Tick)));
        while (self.happened().await || self.turn().await) && LeaseInstant::now().since(now) < TURN {}
    }

    /// What can wait until others have heard what was settled.
    pub(crate) fn tidy(&mut self) {
        self.hands.tidy();
    }

    /// Handles what waits. Leases come first, and the rest has a turn of its own after them. Returns whether there was anything.
    async fn happened(&mut self) -> bool {
        let any = !self.leases.is_empty() || !self.queue.is_empty();
        if !self.leases.is_empty() {
            let mut events = std::mem::take(&mut self.leases);
            self.leases = leases::wanted_again(&mut events);
            let given_up: Vec<GroupName> = events.iter().flat_map(|event| self.gives_up(event)).collect();
            let actions = self.holder.handle_all(LeaseInstant::now(), events);
            self.perform(actions).await;
            given_up.into_iter().for_each(|lease| self.give_up_claim(lease));
        }
        let begun = LeaseInstant::now();
        let mut now = begun;
        while now.since(begun) < TURN
            && let Some(happened) = self.queue.pop_front()
        {
            match happened {
                Happened::Reloaded(fresh, lans) => {
                    self.hands.post();
                    self.reload(fresh, lans).await;
                }
                Happened::Opened(opened) => {
                    self.hands.post();
                    self.opened(opened).await;
                }
                Happened::Programmed(lease, token) => self.place(vec![(lease, token)]),
                Happened::Placed(placed) => self.placed(placed),
                Happened::Router(group, event) => self.route(now, &group, event),
            }
            now = LeaseInstant::now();
        }
        self.hands.post();
        // What is given up is not announced once more before its gate is shut.
        while self.leases.is_empty() && self.hands.announcer.round() && LeaseInstant::now().since(begun) < TURN {}
        any
    }

    /// What is to be sent and said.
    pub(crate) fn drain(
        &mut self,
        messages: &mut VecDeque<(BTreeSet<NodeId>, Message)>,
        outputs: &mut Vec<LaneOutput>,
    ) {
        messages.append(&mut self.messages);
        outputs.append(&mut self.outputs);
    }

    fn occurred(&mut self, now: LeaseInstant, occurred: Occurred) {
        match occurred {
            Occurred::Packet { interface, header, ip, payload } => {
                self.packet(now, &interface, &header, &ip, &payload);
            }
            Occurred::Neighbour { interface, claimed, mac, answers } => {
                self.claimed(&interface, claimed, mac);
                self.probes.receive(interface, claimed, mac, answers);
            }
            Occurred::Link(link) => self.link(&link.interface.name, Some(&link)),
            Occurred::LinkGone(name) => self.link(&name, None),
            Occurred::Opened(opened) => self.queue.push_back(Happened::Opened(opened)),
            Occurred::WallClock => self.hands.wall_clock(),
            Occurred::Reloaded(fresh, lans) => self.queue.push_back(Happened::Reloaded(fresh, lans)),
            Occurred::Programmed(lease, token) => self.queue.push_back(Happened::Programmed(lease, token)),
            Occurred::Placed(placed) => self.queue.push_back(Happened::Placed(placed)),
        }
    }

    fn route_all(&mut self, names: Vec<GroupName>, event: &router::Event) {
        self.queue.extend(names.into_iter().map(|name| Happened::Router(name, event.clone())));
    }

    fn route(&mut self, now: LeaseInstant, group: &GroupName, event: router::Event) {
        let Some(served) = self.groups.get_mut(group) else { return };
        let before = served.router.state();
        // One that resumes was told before; one that starts without its link is in FAULT in a moment.
        let starts = matches!(event, router::Event::Start { resumed } if resumed || !served.up);
        let rival = if let router::Event::AdvertisementReceived { advert, source, member: false } = &event {
            (advert.priority > 0).then_some(*source)
        } else {
            None
        };
        let actions = served.router.handle(now, event);
        let after = served.router.state();
        if let Some(source) = rival
            && let Some(foreign) = served.router.status().external_master.filter(|foreign| foreign.source == source)
        {
            served.claimants.record(now, source, foreign);
        }
        self.alarms.set(group, served.router.next_deadline());
        telling::log(now, served, (before, after), rival);
        let news = rival.is_some() || telling::is_news(served, after);
        // Mostly a BACKUP has heard its MASTER: a thousand of them do so all the time.
        if !news && actions.is_empty() {
            return;
        }
        let lease = served.lease.clone();
        if news && !self.stopping && !starts && !self.is_unseen(&lease) {
            self.tell_state(now, group, before, rival.is_some());
        }
        if rival.is_some() && matches!((before, after), (router::State::Master(_), router::State::Master(_))) {
            // Who gives way with all of a sync group does so in silence on its other LANs.
            let others = self.members(&lease).into_iter().filter(|other| other != group).collect();
            self.route_all(others, &router::Event::Announce);
        }
        let Some(served) = self.groups.get_mut(group) else { return };
        let (mut wants, mut yields) = (false, false);
        for action in actions {
            match action {
                router::Action::RequestLease => wants = true,
                router::Action::WithdrawRequest | router::Action::ReleaseLease => {
                    yields |= action == router::Action::ReleaseLease;
                    self.leases.push_back(holder::Event::Resign(lease.clone()));
                }
                router::Action::SendAdvert => self.hands.advert(served, served.priority()),
                // Of a link that is down nothing is heard.
                router::Action::Resign if !served.link.up => {}
                router::Action::Resign => self.hands.advert(served, 0),
                router::Action::Announce(rounds) => self.hands.announce(served, rounds),
            }
        }
        if wants {
            self.want(&lease);
        }
        if yields {
            // Nothing happens where a lease stands behind it: the holder unclaims.
            self.give_up(group);
        }
    }
}

/// The addresses that nothing is delivered to.
fn deaf(groups: &BTreeMap<GroupName, Served>) -> BTreeSet<IpAddr> {
    let deaf = groups.values().filter(|served| !served.config.accepts_packets());
    deaf.flat_map(|served| served.definition.addresses.iter().copied()).collect()
}

/// The first events of a group's router.
fn started(served: &Served, resumed: bool) -> Vec<Happened> {
    let mut events = vec![router::Event::Start { resumed }];
    if !served.up {
        events.push(router::Event::LinkDown);
    }
    events.into_iter().map(|event| Happened::Router(served.name.clone(), event)).collect()
}
