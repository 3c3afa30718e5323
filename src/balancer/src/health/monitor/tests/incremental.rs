//! An evaluation of the changed inputs must have the same effect as an evaluation of everything.

use super::*;
use hamesh_gossip::observation::encode;
use hamesh_model::ipvs::{Protocol, ServiceKey};
use hamesh_testing::proptest_config;
use proptest::prelude::*;
use std::assert_matches;

const INSTANCES: [&str; 3] = ["web", "mail", "dns"];

/// Five services whose servers overlap. `variant` selects the services and servers that are left
/// out.
fn mixed_config(variant: u8) -> Arc<Config> {
    let service = |n: u8| {
        let script = CheckMethod::Script {
            command: ScriptCommand::new(["/check"]),
            dynamic: true,
        };
        let attempts = |server| {
            if server == 3 {
                vec![CheckMethod::Tcp, script.clone()]
            } else {
                vec![CheckMethod::Tcp]
            }
        };
        let server = |server: u8| RealServerConfig {
            address: ([10, 0, 5, server], 80).into(),
            weight: 10,
            checks: attempts(server).into_iter().map(fixtures::check).collect(),
            alpha: server == 2,
            ..RealServerConfig::default()
        };
        let service = ServiceConfig {
            vip: [Some("web"), Some("web"), Some("mail"), Some("dns"), None][usize::from(n)]
                .map(str::to_owned),
            anycast: n == 3,
            listen: vec![ServiceKey::Address(
                Protocol::Tcp,
                SocketAddr::from(([203, 0, 113, n], 80)).into(),
            )],
            servers: (2 * n..2 * n + 4)
                .filter(|server| server % 7 != variant)
                .map(server)
                .collect(),
            drain: Some(2 * SECOND),
            quorum: 20,
            ..fixtures::service(0)
        };
        (format!("s{n}"), service)
    };
    fixtures::config(&(0..5).filter(|n| *n != variant).map(service).collect())
}

/// The monitor of director 1 receives random inputs.
struct Inputs {
    random: fastrand::Rng,
    running: Vec<TargetId>,
    observations: BTreeMap<NodeId, BTreeMap<TargetId, Observation>>,
    facts: BTreeMap<NodeId, Arc<Facts>>,
}

impl Inputs {
    fn next_event(&mut self, targets: Vec<TargetId>) -> Event {
        let random = &mut self.random;
        let adjustment = random
            .choice([WeightAdjustment::Configured, WeightAdjustment::Relative(-4)])
            .unwrap();
        let peer = NodeId(random.u64(2..7));
        match random.u8(..100) {
            0 => Event::Configure(mixed_config(random.u8(..7))),
            1 => Event::HeldInstances(
                INSTANCES
                    .into_iter()
                    .filter(|_| random.bool())
                    .map(str::to_owned)
                    .collect(),
            ),
            2 => Event::AnycastInstances(
                random
                    .bool()
                    .then(|| ("dns".to_owned(), [peer].into()))
                    .into_iter()
                    .collect(),
            ),
            3 => {
                let n = random.u8(..5);
                let server = (
                    format!("s{n}"),
                    ([10, 0, 5, 2 * n + random.u8(..4)], 80).into(),
                );
                let kinds = [
                    RealServerOverride::Drain,
                    RealServerOverride::Disable,
                    RealServerOverride::Weight(3),
                ];
                Event::Overrides([(server, random.choice(kinds).unwrap())].into())
            }
            4 => {
                self.facts.remove(&peer);
                Event::Gossip(self.facts.clone())
            }
            5..25 => {
                let observations = self.observations.entry(peer).or_default();
                let target = random.choice(targets).unwrap();
                let up = Observation {
                    state: TargetState::Up,
                    weight: ObservedWeight {
                        adjustment,
                        percent: 100,
                    },
                };
                match random
                    .choice([
                        None,
                        Some(up),
                        Some(up),
                        Some(TargetState::Down.into()),
                        Some(TargetState::Unreachable.into()),
                    ])
                    .unwrap()
                {
                    Some(observation) => observations.insert(target, observation),
                    None => observations.remove(&target),
                };
                let mut facts = encode(observations);
                facts.insert(DIRECTOR_KEY.to_owned(), facts.len().to_string().into());
                if peer == NodeId(2) && random.bool() {
                    facts.insert(STALLED_KEY.to_owned(), "true".into());
                }
                self.facts.insert(peer, Arc::new(facts));
                Event::Gossip(self.facts.clone())
            }
            25..90 if !self.running.is_empty() => {
                let result = match random.u8(..10) {
                    0..2 => CheckResult::Skipped("no socket".to_owned()),
                    2..7 => CheckResult::Down("refused".to_owned()),
                    _ => CheckResult::Up(adjustment),
                };
                let target = self.running.swap_remove(random.usize(..self.running.len()));
                Event::CheckCompleted(
                    target,
                    CheckReport {
                        is_unreachable: matches!(result, CheckResult::Down(_))
                            && random.u8(..4) > 0,
                        result,
                        elapsed: Duration::ZERO,
                    },
                )
            }
            _ => Event::Tick,
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, ..proptest_config() })]

    #[test]
    fn incremental_evaluation_equals_full_evaluation(seed: u64) {
        let mut now = LeaseInstant::default();
        let [mut incremental, mut full] = [(); 2].map(|()| HealthMonitor::new(now, NodeId(1), mixed_config(7)));
        let random = fastrand::Rng::with_seed(seed);
        let mut inputs = Inputs { random, running: Vec::new(), observations: BTreeMap::new(), facts: BTreeMap::new() };
        for step in 0..1_000 {
            now = now + Duration::from_millis(inputs.random.u64(..150));
            let event = inputs.next_event(full.catalog.targets().iter().map(|entry| entry.id).collect());
            full.evaluation.changed = Changed::everything(&full.catalog);
            let actions = incremental.handle(now, event.clone());
            prop_assert_eq!(&actions, &full.handle(now, event), "step {}", step);
            prop_assert_eq!(incremental.next_deadline(), full.next_deadline());
            for (entry, tally) in incremental.catalog.targets().iter().zip(&incremental.remote.tallies) {
                prop_assert_eq!(tally, &incremental.remote.peers.observations(entry.id).collect::<Tally>());
            }
            inputs.running.extend(started_attempts(&actions));
        }
    }
}

#[test]
fn failed_server_updates_only_its_services() {
    let mut now = LeaseInstant::default();
    let mut monitor = HealthMonitor::new(now, NodeId(1), mixed_config(7));
    monitor.handle(
        now,
        Event::HeldInstances(INSTANCES.map(str::to_owned).into()),
    );
    let is_failing = |target: &Target| target.address == SocketAddr::from(([10, 0, 5, 5], 80));
    let id = monitor
        .catalog
        .targets()
        .iter()
        .find(|entry| is_failing(&entry.target))
        .unwrap()
        .id;
    let mut updated = Vec::new();
    for _ in 0..3 {
        now = now + SECOND;
        let report = CheckReport {
            result: CheckResult::Down("refused".to_owned()),
            elapsed: Duration::ZERO,
            is_unreachable: false,
        };
        for action in monitor.handle(now, Event::CheckCompleted(id, report)) {
            if let Action::UpdateServices(services) = action {
                updated.extend(
                    services
                        .values()
                        .flat_map(Table::keys)
                        .map(ToString::to_string),
                );
            }
        }
    }
    assert_eq!(updated, ["TCP 203.0.113.2:80", "TCP 203.0.113.1:80"]);
}

#[test]
fn slow_start_completes_without_other_changes() {
    let mut services = services(2, 0);
    let service = services.get_mut("web").unwrap();
    service.slow_start = 10 * SECOND;
    service.servers[1].weight = 100;
    let mut cluster = Cluster::with_services(1, &services);
    cluster.run_for(5 * SECOND, |_, server| server != 2);
    cluster.run_for(7 * SECOND, |_, _| true);
    assert_matches!(
        cluster.weight(1, 2),
        Some(30..70),
        "{:?}",
        cluster.weight(1, 2)
    );
    cluster.run_for(7 * SECOND, |_, _| true);
    assert_eq!(cluster.weight(1, 2), Some(100));
}
