//! The state of the servers between a restart or a reload and this director's first results.

use super::*;
use hamesh_gossip::observation::encode;

const HOLDER: NodeId = NodeId(1);
const PEER: NodeId = NodeId(2);

/// A monitor whose attempts complete only when the test says so.
struct Director {
    monitor: HealthMonitor,
    now: LeaseInstant,
    attempts: Vec<TargetId>,
}

/// `count` servers on different ports, with a long warm-up.
fn pool(count: u16, vip: Option<&str>) -> BTreeMap<String, ServiceConfig> {
    let mut services = services(1, 0);
    let service = services.get_mut("web").unwrap();
    service.vip = vip.map(str::to_owned);

    let mut first = service.servers.remove(0);
    first_check(&mut first).warmup = 30 * SECOND;
    service
        .servers
        .extend((1..=count).map(|port| RealServerConfig {
            address: (first.address.ip(), port).into(),
            ..first.clone()
        }));
    services
}

impl Director {
    fn new(services: &BTreeMap<String, ServiceConfig>) -> Self {
        let now = LeaseInstant::default();
        Self {
            monitor: HealthMonitor::new(now, HOLDER, fixtures::config(services)),
            now,
            attempts: Vec::new(),
        }
    }

    /// Resumes a table that has all servers.
    fn restarted(services: &BTreeMap<String, ServiceConfig>) -> Self {
        let mut previous = Self::new(services);
        previous.send(Event::Tick);
        let tables = previous.monitor.desired.unwrap().into_values();

        let mut director = Self::new(services);
        director.monitor.resume(&tables.flatten().collect());
        director
    }

    fn send(&mut self, event: Event) {
        let actions = self.monitor.handle(self.now, event);
        self.attempts.extend(started_attempts(&actions));
    }

    fn wait(&mut self, time: Duration) {
        self.now = self.now + time;
        self.send(Event::Tick);
    }

    fn hold(&mut self, instances: &[&str]) {
        let instances = instances.iter().map(|name| (*name).to_owned());
        self.send(Event::HeldInstances(instances.collect()));
    }

    /// Lets the only peer report the same result for every server.
    fn receive(&mut self, observation: impl Into<Observation>) {
        let observation = observation.into();
        let targets = self.monitor.catalog.targets().iter();
        let mut facts = encode(&targets.map(|entry| (entry.id, observation)).collect());
        facts.insert(DIRECTOR_KEY.to_owned(), facts.len().to_string().into());

        self.send(Event::Gossip([(PEER, Arc::new(facts))].into()));
        self.wait(EVALUATION_INTERVAL);
    }

    /// Completes the running attempts, and waits for the next ones.
    fn complete(&mut self, result: &CheckResult) {
        for id in mem::take(&mut self.attempts) {
            let report = CheckReport {
                result: result.clone(),
                elapsed: Duration::ZERO,
                is_unreachable: false,
            };
            self.send(Event::CheckCompleted(id, report));
        }
        self.wait(SECOND);
    }

    fn used_servers(&self) -> usize {
        let servers = list_servers(&self.monitor, &NodeNames::new());
        let weights = servers.iter().map(|server| server.effective_weight);
        weights.filter(|weight| *weight > Some(0)).count()
    }
}

fn failure() -> CheckResult {
    CheckResult::Down("refused".to_owned())
}

#[test]
fn restarted_director_keeps_its_servers_until_its_own_fall() {
    for vip in [Some("web"), None] {
        let mut director = Director::restarted(&pool(3, vip));
        director.receive(TargetState::Unreachable);

        for expected in [3, 3, 0] {
            director.complete(&failure());
            assert_eq!(director.used_servers(), expected, "{vip:?}");
        }
    }
}

#[test]
fn restarted_director_starts_its_attempts_at_once_in_batches() {
    for vip in [Some("web"), None] {
        let mut director = Director::restarted(&pool(600, vip));
        director.send(Event::Tick);

        for expected in [250, 500, 600] {
            assert_eq!(director.attempts.len(), expected, "{vip:?}");
            director.wait(HOLDER_BATCH_INTERVAL);
        }
    }
}

#[test]
fn weight_of_a_peer_takes_no_inherited_server_out_of_use() {
    let mut director = Director::restarted(&pool(3, Some("web")));
    director.receive(Observation {
        state: TargetState::Up,
        weight: ObservedWeight {
            adjustment: WeightAdjustment::Absolute(0),
            percent: 100,
        },
    });
    assert_eq!(director.used_servers(), 3);
}

#[test]
fn reload_during_the_warmup_starts_the_remaining_attempts() {
    let services = pool(3, None);
    let mut director = Director::new(&services);
    director.send(Event::Tick);
    assert_eq!(director.attempts.len(), 1);

    director.send(Event::Configure(fixtures::config(&services)));
    assert_eq!(director.attempts.len(), 3);
}

#[test]
fn renamed_service_with_another_check_keeps_its_servers() {
    let mut services = pool(1, Some("web"));
    let mut service = services.remove("web").unwrap();
    services.insert("old".to_owned(), service.clone());
    let mut director = Director::new(&services);
    director.hold(&["web"]);
    director.complete(&CheckResult::Up(WeightAdjustment::Configured));

    first_check(&mut service.servers[0]).fall = 2;
    let renamed = BTreeMap::from([("web".to_owned(), service)]);
    director.send(Event::Configure(fixtures::config(&renamed)));
    director.receive(TargetState::Unreachable);
    assert_eq!(director.used_servers(), 1);
}

#[test]
fn director_that_loses_the_vip_follows_its_peers_again() {
    let mut director = Director::restarted(&pool(3, Some("web")));
    director.receive(TargetState::Down);
    director.hold(&["web", "other"]);
    assert_eq!(director.used_servers(), 3);

    director.hold(&["other"]);
    assert_eq!(director.used_servers(), 0);
}

#[test]
fn standby_follows_its_peers_after_a_reload_and_as_the_new_holder() {
    let services = pool(3, Some("web"));
    let mut director = Director::new(&services);
    director.receive(TargetState::Up);
    director.send(Event::Configure(fixtures::config(&services)));

    director.receive(TargetState::Down);
    assert_eq!(director.used_servers(), 0);

    director.hold(&["web"]);
    director.receive(TargetState::Up);
    assert_eq!(director.used_servers(), 3);
}

#[test]
fn restarted_holder_whose_checks_cannot_run_follows_its_peers() {
    let mut director = Director::restarted(&pool(3, Some("web")));
    director.receive(TargetState::Down);

    director.complete(&CheckResult::Skipped("no port".to_owned()));
    assert_eq!(director.used_servers(), 0);
}
