//! A discrete-event simulation of directors with the real health monitor and placement rule.

use fastrand::Rng;
use hamesh_balancer::health::{
    Action, CheckReport, CheckResult, Event, GroupPlacement, HealthMonitor, Target,
};
use hamesh_config::{Config, Loader, MemoryFiles};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::placement::{self, LanFailover, LanReachability, Reason};
use hamesh_gossip::Facts;
use hamesh_gossip::observation::{TargetId, WeightAdjustment};
use hamesh_model::ipvs::Table;
use hamesh_model::track::PathState;
use hamesh_state::command::{NodeId, RealServerOverride};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const VIP: &str = "web";
/// The port of the first service and of its servers.
const FIRST_PORT: u16 = 80;
const TRACKER_WEIGHT: u8 = 50;
const MAX_GOSSIP_DELAY_MS: u64 = 400;
const MAX_PLACEMENT_DELAY_MS: u64 = 1000;

/// The timers of all checks.
#[derive(Clone, Copy, Debug)]
pub enum Timers {
    /// The defaults of `cluster.toml`.
    Toml,
    /// A `keepalived.conf` with one retry, and these values in seconds.
    Keepalived { delay_loop: u8, connect_timeout: u8 },
}

impl Timers {
    /// The number of failures that take a server down.
    pub fn fall(self) -> u8 {
        match self {
            Self::Toml => 3,
            Self::Keepalived { .. } => 2,
        }
    }
}

/// One VIP with its directors and services.
#[derive(Clone, Debug)]
pub struct Layout {
    /// Director 0 has the highest priority, and starts as the holder.
    pub directors: usize,
    /// The number of servers of each service.
    pub pools: Vec<u16>,
    pub timers: Timers,
    /// Needs [`Timers::Toml`], as does `service_keys`.
    pub anycast: bool,
    /// Further keys of the first service.
    pub service_keys: &'static str,
    /// Each value gives the checks another path, and so makes them new targets.
    pub check_revision: u8,
    pub preempt: bool,
    pub seed: u64,
}

impl Layout {
    fn config(&self) -> Config {
        let (key, text) = match self.timers {
            Timers::Toml => ("cluster", self.cluster_toml()),
            Timers::Keepalived {
                delay_loop,
                connect_timeout,
            } => (
                "keepalived_config",
                self.keepalived_conf(delay_loop, connect_timeout),
            ),
        };

        let node = format!("[node]\nname = 'lb'\nlisten = '10.0.0.11:7112'\n{key} = '/site'");
        let files = MemoryFiles::from_iter([("/hamesh.toml", &*node), ("/site", &*text)]);
        Loader::new(Path::new("/hamesh.toml"))
            .files(files)
            .load()
            .unwrap()
    }

    fn cluster_toml(&self) -> String {
        let mode = if self.anycast {
            "mode = 'anycast'\naddresses = ['10.0.0.1']"
        } else {
            "interface = 'eth0'\nvrid = 1\naddresses = ['10.0.0.1/24']"
        };

        let revision = self.check_revision;
        let mut text = format!("[vip.{VIP}]\n{mode}\n");
        for (service, size) in (0..).zip(&self.pools) {
            let keys = if service == 0 { self.service_keys } else { "" };
            text += &format!(
                "[service.s{service}]\nlisten = '10.0.0.1:8{service}'\nforwarding = 'direct'\n\
                 check = {{ http = {{ path = '/{revision}' }} }}\n{keys}\n"
            );
            for server in 0..*size {
                let address = server_address(service, server);
                text += &format!("[[service.s{service}.server]]\naddress = '{address}'\n");
            }
        }
        text
    }

    fn keepalived_conf(&self, delay_loop: u8, connect_timeout: u8) -> String {
        let revision = self.check_revision;
        let mut text = format!(
            "vrrp_instance {VIP} {{\ninterface eth0\nvirtual_router_id 1\n\
             virtual_ipaddress {{\n10.0.0.1/24\n}}\n}}\n"
        );
        for (service, size) in (0..).zip(&self.pools) {
            text += &format!(
                "virtual_server 10.0.0.1 8{service} {{\nprotocol TCP\nlb_kind NAT\n\
                 delay_loop {delay_loop}\nconnect_timeout {connect_timeout}\n"
            );
            for server in 0..*size {
                let address = server_address(service, server)
                    .to_string()
                    .replace(':', " ");
                text += &format!(
                    "real_server {address} {{\nHTTP_GET {{\nurl {{\npath /{revision}\n}}\n}}\n}}\n"
                );
            }
            text += "}\n";
        }
        text
    }
}

fn server_address(service: u16, server: u16) -> SocketAddr {
    let host = u8::try_from(server + 1).unwrap();
    ([10, 0, 5, host], FIRST_PORT + service).into()
}

/// A real server, as the numbers of its service and of itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Server {
    pub service: u16,
    pub number: u16,
}

impl Server {
    /// Returns `None` for any other address, such as that of a sorry server.
    fn at(address: SocketAddr) -> Option<Self> {
        let IpAddr::V4(ip) = address.ip() else {
            return None;
        };
        let [10, 0, 5, host] = ip.octets() else {
            return None;
        };

        Some(Self {
            service: address.port() - FIRST_PORT,
            number: u16::from(host) - 1,
        })
    }
}

/// An attempt that is about to start. Directors, services and servers are numbered from 0.
pub struct Attempt {
    pub time: Duration,
    pub director: usize,
    pub is_holder: bool,
    pub service: u16,
    pub server: u16,
    /// A random number from 0 to 1.
    pub chance: f64,
}

/// The outcome of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Response {
    Healthy,
    Busy,
    Hung,
    Reset,
    ConnectTimeout,
}

impl Response {
    /// This response if `is_faulty`, and otherwise a healthy one.
    pub fn when(self, is_faulty: bool) -> Self {
        if is_faulty { self } else { Self::Healthy }
    }

    pub fn is_answer(self) -> bool {
        !matches!(self, Self::Hung | Self::ConnectTimeout)
    }

    fn report(self, target: &Target) -> CheckReport {
        let elapsed = match self {
            Self::Healthy | Self::Busy | Self::Reset => Duration::from_millis(2),
            Self::Hung | Self::ConnectTimeout => target.check.connect_timeout(),
        };

        let result = if matches!(self, Self::Healthy) {
            CheckResult::Up(WeightAdjustment::Configured)
        } else {
            CheckResult::Down(format!("{self:?}"))
        };
        CheckReport {
            result,
            elapsed,
            is_unreachable: self == Self::ConnectTimeout,
        }
    }
}

struct Director {
    monitor: HealthMonitor,
    config: Arc<Config>,
    /// The IPVS services that the monitor has requested.
    table: Table,
    published: Arc<Facts>,
    path: PathState,
    has_failing_tracker: bool,
    /// Whether a [`Task::Gossip`] is queued.
    awaits_gossip: bool,
}

enum Task {
    Deliver(usize, Event),
    StartAttempt(usize, TargetId, Target),
    Gossip(usize),
    Place,
}

/// The running directors of a [`Layout`].
pub struct Site {
    /// Each holder so far, in order.
    pub holders: Vec<usize>,
    /// The directors that announce an anycast VIP. Empty for an exclusive one.
    pub announcers: BTreeSet<usize>,
    /// How often any director has changed its [`PathState`].
    pub path_changes: usize,
    /// Each server that has gone down or come up on a director, in order.
    server_changes: Vec<(usize, Server)>,
    now: Duration,
    random: Rng,
    preempt: bool,
    pinned: Option<usize>,
    directors: Vec<Director>,
    /// By time, and then in the order of their creation.
    tasks: BTreeMap<(Duration, u64), Task>,
    task_count: u64,
}

impl Site {
    pub fn new(layout: &Layout) -> Self {
        let config = Arc::new(layout.config());
        let directors = (0..layout.directors).map(|index| Director {
            monitor: HealthMonitor::new(LeaseInstant::default(), node(index), config.clone()),
            config: config.clone(),
            table: Table::new(),
            published: Arc::default(),
            path: PathState::Normal,
            has_failing_tracker: false,
            awaits_gossip: false,
        });

        let mut site = Self {
            holders: vec![0],
            announcers: (0..layout.directors).filter(|_| layout.anycast).collect(),
            path_changes: 0,
            server_changes: Vec::new(),
            now: Duration::ZERO,
            random: Rng::with_seed(layout.seed),
            preempt: layout.preempt,
            pinned: None,
            directors: directors.collect(),
            tasks: BTreeMap::new(),
            task_count: 0,
        };
        site.announce_placement();
        site
    }

    /// The time since the start.
    pub fn now(&self) -> Duration {
        self.now
    }

    pub fn path(&self, director: usize) -> PathState {
        self.directors[director].path
    }

    /// The real servers that have a weight on `director`.
    pub fn used_servers(&self, director: usize) -> BTreeSet<Server> {
        let monitor = &self.directors[director].monitor;
        let mut used = BTreeSet::new();
        for status in monitor.status(&BTreeMap::new()) {
            let listing = monitor.service_listing(&status.name, &BTreeMap::new(), &BTreeMap::new());
            for server in listing.unwrap().servers {
                if server.effective_weight > Some(0) {
                    used.extend(Server::at(server.address));
                }
            }
        }
        used
    }

    /// The director that would take an exclusive VIP over.
    pub fn successor(&self) -> Option<usize> {
        (0..self.directors.len()).find(|director| {
            *director != self.holder() && self.path(*director) != PathState::Yielding
        })
    }

    pub fn set_tracker(&mut self, director: usize, is_failing: bool) {
        self.directors[director].has_failing_tracker = is_failing;
        self.spread_facts();
        self.announce_placement();
    }

    pub fn pin(&mut self, director: usize) {
        self.pinned = Some(director);
        self.announce_placement();
    }

    /// Gives all directors the services of `layout`.
    pub fn reload(&mut self, layout: &Layout) {
        for director in 0..self.directors.len() {
            self.reload_one(director, layout);
        }
    }

    pub fn reload_one(&mut self, director: usize, layout: &Layout) {
        let config = Arc::new(layout.config());
        self.directors[director].config = config.clone();
        self.deliver(director, Event::Configure(config));
    }

    /// Restarts the holder in place. The peers' results arrive before the replicated state.
    pub fn restart_holder(&mut self) {
        let index = self.holder();
        self.tasks.retain(|_, task| match task {
            Task::Deliver(director, _) | Task::StartAttempt(director, ..) => *director != index,
            Task::Gossip(_) | Task::Place => true,
        });

        let director = &mut self.directors[index];
        let now = LeaseInstant::default() + self.now;
        director.monitor = HealthMonitor::new(now, node(index), director.config.clone());
        director.monitor.resume(&director.table);
        director.published = Arc::default();
        director.path = PathState::Normal;

        self.receive_facts(index);
        self.spread_facts();
        self.announce_placement();
    }

    /// Disables `servers` of the first service of a TOML layout.
    pub fn disable(&mut self, servers: &[u16]) {
        let overrides = servers.iter().map(|server| {
            (
                ("s0".to_owned(), server_address(0, *server)),
                RealServerOverride::Disable,
            )
        });
        for director in 0..self.directors.len() {
            self.deliver(director, Event::Overrides(overrides.clone().collect()));
        }
    }

    /// Advances the time by `duration`, and starts the attempts that are due by then.
    pub fn run(&mut self, duration: Duration, mut respond: impl FnMut(&Attempt) -> Response) {
        let end = self.now + duration;
        while self.now < end || self.has_due_task() {
            match self.next_task() {
                Task::Deliver(director, event) => self.deliver(director, event),
                Task::StartAttempt(director, id, target) => {
                    let report = respond(&self.attempt(director, &target)).report(&target);
                    let elapsed = report.elapsed;
                    let event = Event::CheckCompleted(id, report);
                    self.schedule(elapsed, Task::Deliver(director, event));
                }
                Task::Gossip(director) => self.receive_facts(director),
                Task::Place => self.place(),
            }
        }
    }

    fn has_due_task(&self) -> bool {
        let first = self.tasks.first_key_value();
        first.is_some_and(|((time, _), _)| *time <= self.now)
    }

    /// Advances the time to the next task or deadline.
    fn next_task(&mut self) -> Task {
        let deadlines = self
            .directors
            .iter()
            .enumerate()
            .filter_map(|(index, director)| {
                let deadline = director.monitor.next_deadline()?;
                Some((deadline.since(LeaseInstant::default()), index))
            });
        let (deadline, director) = deadlines.min().unwrap_or((Duration::MAX, 0));

        let (time, task) = match self.tasks.first_entry() {
            Some(first) if first.key().0 <= deadline => (first.key().0, first.remove()),
            Some(_) | None => (deadline, Task::Deliver(director, Event::Tick)),
        };
        self.now = self.now.max(time);
        task
    }

    fn schedule(&mut self, delay: Duration, task: Task) {
        self.task_count += 1;
        self.tasks.insert((self.now + delay, self.task_count), task);
    }

    fn schedule_within(&mut self, milliseconds: u64, task: Task) {
        let delay = Duration::from_millis(self.random.u64(1..=milliseconds));
        self.schedule(delay, task);
    }

    fn attempt(&mut self, director: usize, target: &Target) -> Attempt {
        let server = Server::at(target.address).unwrap();
        Attempt {
            time: self.now,
            director,
            is_holder: director == self.holder(),
            service: server.service,
            server: server.number,
            chance: self.random.f64(),
        }
    }

    fn deliver(&mut self, index: usize, event: Event) {
        let now = LeaseInstant::default() + self.now;
        for action in self.directors[index].monitor.handle(now, event) {
            if let Action::RunCheck(id, target) = action {
                self.schedule(Duration::ZERO, Task::StartAttempt(index, id, target));
            } else if let Action::Publish(key, value) = action {
                let facts = Arc::make_mut(&mut self.directors[index].published);
                match value {
                    Some(value) => facts.insert(key, value.into()),
                    None => facts.remove(&key),
                };
                self.spread_facts();
            } else if let Action::PathChanged(_, path) = action {
                self.directors[index].path = path;
                self.path_changes += 1;
                self.announce_placement();
            } else if let Action::SetServices(services) | Action::UpdateServices(services) = action
            {
                let table = &mut self.directors[index].table;
                table.extend(services.into_values().flatten());
            } else if let Action::Changed(change) = action {
                let server = change.server.and_then(Server::at);
                self.server_changes.extend(server.map(|it| (index, it)));
            }
        }
    }

    /// The servers that have gone down or come up on the holder since the last call.
    pub fn take_holder_changes(&mut self) -> Vec<Server> {
        let holder = self.holder();
        let changes = self.server_changes.drain(..);
        changes
            .filter_map(|(director, server)| (director == holder).then_some(server))
            .collect()
    }

    fn spread_facts(&mut self) {
        for index in 0..self.directors.len() {
            if !self.directors[index].awaits_gossip {
                self.directors[index].awaits_gossip = true;
                self.schedule_within(MAX_GOSSIP_DELAY_MS, Task::Gossip(index));
            }
        }
    }

    fn receive_facts(&mut self, receiver: usize) {
        let mut facts = BTreeMap::new();
        let mut lowered = BTreeMap::new();
        for (index, director) in self.directors.iter().enumerate() {
            facts.insert(node(index), director.published.clone());
            if director.has_failing_tracker {
                lowered.insert(node(index), [VIP.to_owned()].into());
            }
        }

        self.directors[receiver].awaits_gossip = false;
        self.deliver(receiver, Event::LoweredGroups(lowered));
        self.deliver(receiver, Event::Gossip(facts));
    }

    pub fn holder(&self) -> usize {
        *self.holders.last().unwrap()
    }

    fn candidates(&self) -> Vec<placement::Director<usize>> {
        let priorities = [200, 180, 160, 140, 120];
        let candidates = self.directors.iter().enumerate().map(|(index, director)| {
            let priority = if director.path == PathState::Yielding {
                0
            } else {
                priorities[index] - TRACKER_WEIGHT * u8::from(director.has_failing_tracker)
            };

            placement::Director {
                id: index,
                node: node(index),
                priority: Some(priority),
                preempt: self.preempt,
                is_pinned: self.pinned == Some(index),
                is_drained: false,
                is_held_down: false,
                reachability: Some(LanReachability::Holder),
            }
        });
        candidates.collect()
    }

    /// Commits the current priorities and the holder. The leader acts on them a little later.
    fn announce_placement(&mut self) {
        for index in 0..self.directors.len() {
            for event in self.placement_events(index) {
                self.schedule(Duration::ZERO, Task::Deliver(index, event));
            }
        }
        self.schedule_within(MAX_PLACEMENT_DELAY_MS, Task::Place);
    }

    fn placement_events(&self, director: usize) -> Vec<Event> {
        if !self.announcers.is_empty() {
            let announcers = self.announcers.iter().copied().map(node).collect();
            return vec![Event::AnycastInstances(
                [(VIP.to_owned(), announcers)].into(),
            )];
        }

        let held = (director == self.holder()).then(|| VIP.to_owned());
        let placement = GroupPlacement::new(Some(node(self.holder())), self.candidates());
        vec![
            Event::HeldInstances(held.into_iter().collect()),
            Event::Placements([(VIP.to_owned(), placement)].into()),
        ]
    }

    fn place(&mut self) {
        if self.announcers.is_empty() {
            self.place_exclusive();
        } else {
            self.place_anycast();
        }
    }

    /// As in the replicated state, the last announcers stay until another director is fit.
    fn place_anycast(&mut self) {
        let directors = 0..self.directors.len();
        let fit: BTreeSet<_> = directors
            .filter(|director| self.path(*director) != PathState::Yielding)
            .collect();

        if !fit.is_empty() && fit != self.announcers {
            self.announcers = fit;
            self.announce_placement();
        }
    }

    fn place_exclusive(&mut self) {
        let mut standbys = self.candidates();
        let holder = standbys.remove(self.holder());
        let ranked = placement::rank(Some(&holder), standbys, LanFailover::Allowed);

        if let Some(next) = ranked
            .iter()
            .find(|it| matches!(it.reason, Reason::Displaces(_)))
        {
            self.holders.push(next.director.id);
            self.announce_placement();
        }
    }
}

fn node(director: usize) -> NodeId {
    NodeId(director as u64 + 1)
}
