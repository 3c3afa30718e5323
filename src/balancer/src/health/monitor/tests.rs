//! Runs several monitors with lossless gossip against simulated real servers.

mod absent_directors;
mod anycast;
mod incremental;
mod inherited;
mod sharing;
mod untested;

use super::*;
use crate::health::StateFilter;
use crate::health::fixtures;
use crate::health::peers::STALLED_KEY;
use crate::health::status::{
    NodeNames, ObservationStatus, ServerQuery, ServerState, ServerStatus, ServicePage,
};
use hamesh_config::{Check, Departure, RealServerConfig, ScriptCommand, SlowPolicy};
use hamesh_gossip::observation::{Observation, WeightAdjustment};
use hamesh_model::ipvs::ServiceGroup;
use std::net::IpAddr;

const STEP: Duration = Duration::from_millis(50);
const SECOND: Duration = Duration::from_secs(1);

/// One service, `web`, whose servers are checked every second with `fall = 3` and `rise = 2`.
fn services(servers: u8, min_up: usize) -> BTreeMap<String, ServiceConfig> {
    let mut service = ServiceConfig {
        drain: Some(10 * SECOND),
        min_up,
        ..fixtures::service(servers)
    };
    service
        .servers
        .iter_mut()
        .for_each(|server| server.checks = [fixtures::check(CheckMethod::Tcp)].into());
    BTreeMap::from([("web".to_owned(), service)])
}

fn first_check(server: &mut RealServerConfig) -> &mut Check {
    &mut Arc::make_mut(&mut server.checks)[0]
}

fn shared(facts: &BTreeMap<NodeId, Facts>) -> BTreeMap<NodeId, Arc<Facts>> {
    facts
        .iter()
        .map(|(node, facts)| (*node, Arc::new(facts.clone())))
        .collect()
}

/// Applies [`Action::UpdateServices`].
fn update_services(desired: &mut DesiredServices, updates: DesiredServices) {
    for (group, table) in updates {
        for (key, service) in table {
            let previous = desired.get_mut(&group).unwrap().insert(key, service);
            assert!(previous.is_some(), "an update added {key}");
        }
    }
}

struct Cluster {
    now: LeaseInstant,
    monitors: BTreeMap<NodeId, HealthMonitor>,
    facts: BTreeMap<NodeId, Facts>,
    desired: BTreeMap<NodeId, DesiredServices>,
    degraded: BTreeSet<NodeId>,
    ready: BTreeSet<NodeId>,
    /// The directors whose attempts cannot run.
    exhausted: BTreeSet<NodeId>,
    /// The latest [`Action::ChecksBlocked`] of each director.
    blocked: BTreeMap<NodeId, Option<String>>,
    /// Each quorum that a director has reported for a tracked service.
    quorums: BTreeMap<NodeId, Vec<bool>>,
    attempts: BTreeMap<NodeId, usize>,
    changes: BTreeMap<NodeId, Vec<HealthChange>>,
    /// The director and the time of each fact that was set.
    publications: Vec<(NodeId, LeaseInstant)>,
    response_time: Duration,
    /// Whether the servers answer the attempts that fail.
    answers_failures: bool,
    /// The weight adjustment that a director's check of a server returns.
    adjustment: fn(NodeId, u8) -> WeightAdjustment,
}

impl Cluster {
    /// Directors 1 to `count`; the first holds web.
    fn new(count: u64, servers: u8, min_up: usize) -> Self {
        Self::with_services(count, &services(servers, min_up))
    }

    fn with_services(count: u64, services: &BTreeMap<String, ServiceConfig>) -> Self {
        let now = LeaseInstant::default();
        let monitor = |id| {
            (
                NodeId(id),
                HealthMonitor::new(now, NodeId(id), fixtures::config(services)),
            )
        };
        let mut cluster = Self {
            now,
            monitors: (1..=count).map(monitor).collect(),
            facts: BTreeMap::new(),
            desired: BTreeMap::new(),
            degraded: BTreeSet::new(),
            ready: BTreeSet::new(),
            exhausted: BTreeSet::new(),
            blocked: BTreeMap::new(),
            quorums: BTreeMap::new(),
            attempts: BTreeMap::new(),
            changes: BTreeMap::new(),
            publications: Vec::new(),
            response_time: Duration::from_millis(1),
            answers_failures: false,
            adjustment: |_, _| WeightAdjustment::Configured,
        };
        cluster.event(
            NodeId(1),
            Event::HeldInstances(["web".to_owned()].into()),
            &|_, _| true,
        );
        cluster
    }

    fn event(&mut self, node: NodeId, event: Event, responds: &dyn Fn(NodeId, u8) -> bool) {
        let mut events = vec![event];
        while let Some(event) = events.pop() {
            for action in self
                .monitors
                .get_mut(&node)
                .unwrap()
                .handle(self.now, event)
            {
                match action {
                    Action::RunCheck(id, target) => {
                        *self.attempts.entry(node).or_default() += 1;
                        let IpAddr::V4(ip) = target.address.ip() else {
                            panic!()
                        };
                        let server = ip.octets()[3];
                        let result = match (&target.check.method, responds(node, server)) {
                            (CheckMethod::Script { .. }, _) => {
                                CheckResult::Skipped("no such file".to_owned())
                            }
                            _ if self.exhausted.contains(&node) => {
                                CheckResult::Skipped("no port".to_owned())
                            }
                            (_, true) => CheckResult::Up((self.adjustment)(node, server)),
                            (_, false) => CheckResult::Down("timed out".to_owned()),
                        };
                        let is_unreachable =
                            !self.answers_failures && matches!(result, CheckResult::Down(_));
                        events.push(Event::CheckCompleted(
                            id,
                            CheckReport {
                                result,
                                elapsed: self.response_time,
                                is_unreachable,
                            },
                        ));
                    }
                    Action::Publish(key, Some(value)) => {
                        self.publications.push((node, self.now));
                        drop(
                            self.facts
                                .entry(node)
                                .or_default()
                                .insert(key, value.into()),
                        );
                    }
                    Action::Publish(key, None) => {
                        self.facts.entry(node).or_default().remove(&key);
                    }
                    Action::SetServices(desired) => drop(self.desired.insert(node, desired)),
                    Action::UpdateServices(updates) => {
                        update_services(self.desired.get_mut(&node).unwrap(), updates);
                    }
                    Action::Notify(ServiceChange { script, mail, .. }) => {
                        assert_eq!((script, mail), (None, None));
                    }
                    Action::Changed(change) => self.changes.entry(node).or_default().push(change),
                    Action::ChecksBlocked(reason) => drop(self.blocked.insert(node, reason)),
                    Action::ServicesReady(_) => drop(self.ready.insert(node)),
                    Action::Quorums(quorums) => {
                        self.quorums
                            .entry(node)
                            .or_default()
                            .extend(quorums.values());
                    }
                    Action::PathChanged(_, PathState::Normal) => {
                        assert!(self.degraded.remove(&node));
                    }
                    Action::PathChanged(..) => drop(self.degraded.insert(node)),
                }
            }
        }
    }

    /// Advances time. `responds` decides whether a director's check of a server succeeds.
    fn run_for(&mut self, time: Duration, responds: impl Fn(NodeId, u8) -> bool) {
        let end = self.now + time;
        while !self.now.reached(end) {
            self.now = self.now + STEP;
            for node in self.monitors.keys().copied().collect::<Vec<_>>() {
                self.event(node, Event::Gossip(shared(&self.facts)), &responds);
                if self.is_due(node) {
                    self.event(node, Event::Tick, &responds);
                }
            }
        }
    }

    fn is_due(&self, node: NodeId) -> bool {
        self.monitors[&node]
            .next_deadline()
            .is_some_and(|deadline| self.now.reached(deadline))
    }

    fn is_observer(&self, node: u64, server: usize) -> bool {
        self.server_status(node, server)
            .observations
            .iter()
            .any(|result| result.director == format!("lb{node}"))
    }

    /// The number of servers in a director's table.
    fn pool_size(&self, node: u64) -> usize {
        self.desired[&NodeId(node)][&"web".into()]
            .values()
            .map(|service| service.servers.len())
            .sum()
    }

    /// The weight of a server in the table of a director.
    fn weight(&self, node: u64, server: u8) -> Option<u32> {
        let table = self.desired[&NodeId(node)][&"web".into()]
            .values()
            .next()
            .unwrap();
        Some(
            table
                .servers
                .get(&SocketAddr::from(([10, 0, 5, server], 80)).into())?
                .weight,
        )
    }

    /// Servers are numbered from 1.
    fn server_status(&self, node: u64, server: usize) -> ServerStatus {
        let names = (1..=9).map(|id| (NodeId(id), format!("lb{id}"))).collect();
        list_servers(&self.monitors[&NodeId(node)], &names).remove(server - 1)
    }
}

/// The status of each server of the service `web`.
fn list_servers(monitor: &HealthMonitor, names: &NodeNames) -> Vec<ServerStatus> {
    let listing = monitor.service_listing("web", names, &BTreeMap::new());
    listing.unwrap().servers
}

#[test]
fn server_leaves_all_pools_after_fall_and_returns_after_rise() {
    let mut cluster = Cluster::new(3, 4, 0);
    cluster.run_for(5 * SECOND, |_, _| true);
    assert_eq!([1, 2, 3].map(|node| cluster.pool_size(node)), [4, 4, 4]);
    cluster.run_for(4 * SECOND, |_, server| server != 2);
    assert_eq!([1, 2, 3].map(|node| cluster.pool_size(node)), [3, 3, 3]);
    assert!(cluster.degraded.is_empty());
    cluster.run_for(3 * SECOND, |_, _| true);
    assert_eq!([1, 2, 3].map(|node| cluster.pool_size(node)), [4, 4, 4]);
}

#[test]
fn unrunnable_script_does_not_block_recovery() {
    let mut services = services(3, 0);
    for server in &mut services.get_mut("web").unwrap().servers {
        let method = CheckMethod::Script {
            command: ScriptCommand::new(["/gone"]),
            dynamic: false,
        };
        server.checks = [
            server.checks[0].clone(),
            Check {
                method,
                ..server.checks[0].clone()
            },
        ]
        .into();
    }
    let mut cluster = Cluster::with_services(3, &services);
    cluster.run_for(3 * SECOND, |_, _| true);
    cluster.run_for(5 * SECOND, |_, server| server != 2);
    assert_eq!(cluster.pool_size(1), 2);
    cluster.run_for(5 * SECOND, |_, _| true);
    assert_eq!(cluster.pool_size(1), 3);
}

/// One server with keepalived's usual timing: an interval of 6 s, and one retry after a second.
fn single_server(rise: u8) -> BTreeMap<String, ServiceConfig> {
    let mut services = services(1, 0);
    let check = first_check(&mut services.get_mut("web").unwrap().servers[0]);
    *check = Check {
        interval: 6 * SECOND,
        fall: 2,
        rise,
        ..check.clone()
    };
    services
}

#[test]
fn restarts_of_the_only_server_degrade_no_path() {
    let mut random = fastrand::Rng::with_seed(1);
    for (directors, rise) in [(2, 1), (2, 3), (3, 1), (3, 2)] {
        let mut cluster = Cluster::with_services(directors, &single_server(rise));
        for is_up in [true, false].repeat(40) {
            for _ in 0..random.u32(20..200) {
                cluster.run_for(STEP, |_, _| is_up);
                assert_eq!(
                    cluster.degraded,
                    BTreeSet::new(),
                    "{directors} directors, rise = {rise}"
                );
            }
        }
    }
}

#[test]
fn outdated_result_of_a_stalled_peer_degrades_no_path() {
    let mut cluster = Cluster::with_services(2, &single_server(1));
    cluster.run_for(10 * SECOND, |_, _| true);
    cluster.monitors.remove(&NodeId(2));
    for _ in 0..400 {
        cluster.run_for(STEP, |_, _| false);
        assert_eq!(cluster.degraded, BTreeSet::new());
    }
}

#[test]
fn failures_on_one_director_degrade_only_its_path() {
    let mut cluster = Cluster::new(3, 4, 0);
    cluster.run_for(5 * SECOND, |_, _| true);
    cluster.run_for(8 * SECOND, |node, _| node != NodeId(1));
    assert_eq!([2, 3].map(|node| cluster.pool_size(node)), [4, 4]);
    assert_eq!(cluster.degraded, [NodeId(1)].into());
    cluster.run_for(6 * SECOND, |_, _| true);
    assert!(cluster.degraded.is_empty());
}

#[test]
fn standby_that_the_servers_reject_is_degraded_whatever_its_share_of_the_checks() {
    for (directors, min_up) in [(2, 0), (2, 1), (8, 0)] {
        let mut cluster = Cluster::new(directors, 12, min_up);
        cluster.answers_failures = true;
        cluster.run_for(15 * SECOND, |node, server| node != NodeId(2) || server == 1);
        assert_eq!(cluster.degraded, BTreeSet::new());

        cluster.run_for(15 * SECOND, |node, _| node != NodeId(2));
        assert_eq!(cluster.degraded, [NodeId(2)].into());
    }
}

#[test]
fn standalone_service_is_checked_by_every_director_and_results_are_shared() {
    let mut services = services(4, 0);
    services.get_mut("web").unwrap().vip = None;
    let mut cluster = Cluster::with_services(6, &services);
    cluster.run_for(6 * SECOND, |_, server| server != 2);
    for node in 1..=6 {
        let table = &cluster.desired[&NodeId(node)][&ServiceGroup::Standalone];
        assert_eq!(
            table
                .values()
                .map(|service| service.servers.len())
                .sum::<usize>(),
            3
        );
        assert_eq!(cluster.server_status(node, 2).observations.len(), 6);
    }
}

#[test]
fn ha_suspend_limits_checks_to_holder() {
    let mut services = services(4, 0);
    services.get_mut("web").unwrap().ha_suspend = true;
    let mut cluster = Cluster::with_services(3, &services);
    cluster.run_for(5 * SECOND, |_, _| true);
    assert_eq!(cluster.attempts.keys().collect::<Vec<_>>(), [&NodeId(1)]);
    cluster.event(NodeId(1), Event::HeldInstances(BTreeSet::new()), &|_, _| {
        true
    });
    cluster.event(
        NodeId(2),
        Event::HeldInstances(["web".to_owned()].into()),
        &|_, _| true,
    );
    cluster.attempts.clear();
    cluster.run_for(6 * SECOND, |_, server| server != 2);
    assert_eq!(cluster.attempts.keys().collect::<Vec<_>>(), [&NodeId(2)]);
    assert_eq!(cluster.pool_size(2), 3);
}

#[test]
fn weight_follows_response_time() {
    let mut services = services(1, 0);
    let server = &mut services.get_mut("web").unwrap().servers[0];
    server.weight = 10;
    first_check(server).slow = Some(SlowPolicy {
        threshold: Duration::from_millis(200),
        weight_percent: 35,
    });
    let mut cluster = Cluster::with_services(1, &services);
    let weight = |cluster: &Cluster| {
        let mut servers = cluster.desired[&NodeId(1)][&"web".into()]
            .values()
            .flat_map(|service| service.servers.values());
        servers.next().map(|server| server.weight)
    };
    cluster.run_for(3 * SECOND, |_, _| true);
    assert_eq!(weight(&cluster), Some(10));
    cluster.response_time = Duration::from_millis(300);
    cluster.run_for(4 * SECOND, |_, _| true);
    assert_eq!(weight(&cluster), Some(3));
    cluster.response_time = Duration::from_millis(100);
    cluster.run_for(3 * SECOND, |_, _| true);
    assert_eq!(weight(&cluster), Some(10));
}

#[test]
fn short_slow_start_does_not_busy_loop() {
    let mut services = services(2, 0);
    services.get_mut("web").unwrap().slow_start = SECOND;
    let mut cluster = Cluster::with_services(1, &services);
    cluster.run_for(5 * SECOND, |_, server| server != 2);
    assert_eq!(cluster.pool_size(1), 1);
    for _ in 0..80 {
        cluster.run_for(STEP, |_, _| true);
        assert!(
            !cluster.is_due(NodeId(1)),
            "the next deadline must be in the future"
        );
    }
    assert_eq!(cluster.pool_size(1), 2);
}

#[test]
fn distinct_sources_yield_distinct_targets_with_cluster_wide_ids() {
    let checks_from = |sources: [u8; 2]| {
        let mut services = services(1, 0);
        services.insert("web2".to_owned(), services["web"].clone());
        for (service, source) in services.values_mut().zip(sources) {
            first_check(&mut service.servers[0]).connect.source = Some([10, 0, 0, source].into());
        }
        let mut monitor = HealthMonitor::new(
            LeaseInstant::default(),
            NodeId(1),
            fixtures::config(&services),
        );
        let actions = monitor.handle(
            LeaseInstant::default(),
            Event::HeldInstances(["web".to_owned()].into()),
        );
        let checks = actions.into_iter().filter_map(|action| match action {
            Action::RunCheck(id, target) => Some((target.check.connect.source, id)),
            Action::Publish(..)
            | Action::SetServices(_)
            | Action::UpdateServices(_)
            | Action::Notify(_)
            | Action::Changed(_)
            | Action::PathChanged(..)
            | Action::ChecksBlocked(_)
            | Action::Quorums(_)
            | Action::ServicesReady(_) => None,
        });
        checks.collect::<BTreeMap<_, _>>()
    };
    let lb1 = checks_from([1, 2]);
    let lb2 = checks_from([3, 4]);
    assert_eq!(
        lb1.keys()
            .map(|source| source.unwrap().to_string())
            .collect::<Vec<_>>(),
        ["10.0.0.1", "10.0.0.2"]
    );
    assert!(lb1.values().eq(lb2.values()) && lb1.values().collect::<BTreeSet<_>>().len() == 2);
    assert_eq!(
        checks_from([5, 5]).values().collect::<Vec<_>>(),
        [&lb1[&Some([10, 0, 0, 1].into())]]
    );
}

#[test]
fn one_unreachable_server_does_not_degrade_path() {
    let mut cluster = Cluster::new(3, 8, 0);
    cluster.run_for(5 * SECOND, |_, _| true);
    cluster.run_for(6 * SECOND, |node, server| node != NodeId(1) || server != 1);
    assert!(cluster.degraded.is_empty());
    assert_eq!(
        cluster.pool_size(1),
        7,
        "the holder removes the server that it cannot reach"
    );
}

#[test]
fn one_faulty_observer_removes_no_server() {
    let mut cluster = Cluster::new(5, 4, 0);
    cluster.run_for(5 * SECOND, |_, _| true);
    cluster.run_for(20 * SECOND, |node, _| node != NodeId(3));
    assert_eq!(
        [1, 2, 4, 5].map(|node| cluster.pool_size(node)),
        [4, 4, 4, 4]
    );
}

#[test]
fn min_up_keeps_pool_when_all_servers_fail() {
    for (min_up, left) in [(0, 0), (2, 4)] {
        let mut cluster = Cluster::new(3, 4, min_up);
        cluster.run_for(5 * SECOND, |_, _| true);
        cluster.run_for(5 * SECOND, |_, _| false);
        assert_eq!([1, 2, 3].map(|node| cluster.pool_size(node)), [left; 3]);
    }
}

#[test]
fn target_is_checked_by_three_observers_and_holder() {
    let mut cluster = Cluster::new(8, 64, 0);
    cluster.run_for(10 * SECOND, |_, _| true);
    let before = cluster.attempts.clone();
    cluster.run_for(10 * SECOND, |_, _| true);
    let attempts = |node: u64| cluster.attempts[&NodeId(node)] - before[&NodeId(node)];
    assert_eq!(
        attempts(1),
        640,
        "the holder checks all 64 targets every second"
    );
    let others: usize = (2..=8).map(attempts).sum();
    // Each of the 64 targets has 3 observers, and about one in eight of those is the holder.
    assert!((1_400..=1_920).contains(&others), "{others}");
}

#[test]
fn director_without_local_result_uses_peer_results() {
    let mut cluster = Cluster::new(8, 16, 0);
    cluster.run_for(10 * SECOND, |_, server| server > 4);
    assert_eq!(
        [1, 2, 3, 4, 5, 6, 7, 8].map(|node| cluster.pool_size(node)),
        [12; 8]
    );
}

#[test]
fn weight_adjustments_reach_non_observers() {
    let mut weighted = services(16, 0);
    let service = weighted.get_mut("web").unwrap();
    service
        .servers
        .iter_mut()
        .for_each(|server| server.weight = 40);
    first_check(&mut service.servers[2]).slow = Some(SlowPolicy {
        threshold: Duration::ZERO,
        weight_percent: 25,
    });
    let mut cluster = Cluster::with_services(8, &weighted);
    cluster.adjustment = |node, server| match (server, node.0) {
        (1, _) => WeightAdjustment::Absolute(7),
        (2, _) => WeightAdjustment::Relative(-30),
        // The holder measures a lower weight than the other directors.
        (4, 1) => WeightAdjustment::Absolute(0),
        (4, _) => WeightAdjustment::Absolute(9),
        _ => WeightAdjustment::Configured,
    };
    cluster.run_for(12 * SECOND, |_, _| true);
    let tables =
        |server| [1, 2, 3, 4, 5, 6, 7, 8].map(|node| cluster.weight(node, server).unwrap());
    assert_eq!(
        [tables(1), tables(2), tables(3), tables(5)],
        [[7; 8], [10; 8], [10; 8], [40; 8]]
    );
    assert_eq!(
        tables(4),
        [0, 9, 9, 9, 9, 9, 9, 9],
        "only the holder uses its own lower weight"
    );
    assert!(
        (2..=8)
            .filter(|node| !cluster.is_observer(*node, 1))
            .count()
            >= 4,
        "most directors are not observers"
    );
    let observations = cluster.server_status(8, 4).observations;
    assert!(
        observations
            .iter()
            .any(|observation| observation.director == "lb1" && observation.weight == Some(0))
    );
    // Changing and removing the adjustment are both gossiped.
    cluster.adjustment = |_, _| WeightAdjustment::Absolute(3);
    cluster.run_for(2 * SECOND, |_, _| true);
    assert_eq!(
        [2, 3, 4, 5, 6, 7, 8].map(|node| cluster.weight(node, 1)),
        [Some(3); 7]
    );
    cluster.adjustment = |_, _| WeightAdjustment::Configured;
    cluster.run_for(2 * SECOND, |_, _| true);
    assert_eq!(
        [2, 3, 4, 5, 6, 7, 8].map(|node| cluster.weight(node, 1)),
        [Some(40); 7]
    );
}

#[test]
fn status_explains_state_and_includes_peer_reasons() {
    let mut cluster = Cluster::new(8, 16, 0);
    cluster.run_for(10 * SECOND, |node, server| {
        server != 1 && (server != 2 || node != NodeId(1))
    });
    let non_observer = (2..=8).find(|node| !cluster.is_observer(*node, 1)).unwrap();
    let status = cluster.server_status(non_observer, 1);
    let lb1 = ObservationStatus {
        director: "lb1".to_owned(),
        state: ServerState::Down,
        weight: None,
        reason: Some("timed out".to_owned()),
    };
    assert_eq!(
        (status.state, &status.reason, status.effective_weight),
        (ServerState::Down, &None, None)
    );
    assert!(status.observations.contains(&lb1), "{status:?}");
    let known = status.observations.len();
    let explanation =
        format!("no local result; down on {known} of {known} other directors (2 required)");
    assert_eq!(status.explanation, explanation);
    let only_here = cluster.server_status(1, 2);
    assert!(
        only_here
            .explanation
            .ends_with("other directors: check the network path"),
        "{}",
        only_here.explanation
    );
    assert_eq!(
        cluster.server_status(1, 1).explanation,
        "checked by this director"
    );
    assert_eq!(cluster.server_status(1, 3).effective_weight, Some(1));
    let other = (2..=8).find(|node| cluster.is_observer(*node, 2)).unwrap();
    let explanation = cluster.server_status(other, 2).explanation;
    assert!(
        explanation.starts_with("up here, but down on 1 of "),
        "{explanation}"
    );
    let fresh = Cluster::new(1, 1, 0);
    assert_eq!(
        fresh.server_status(1, 1).state,
        ServerState::Up,
        "the holder checks immediately"
    );
    cluster.run_for(5 * SECOND, |_, _| true);
    assert!(
        cluster
            .facts
            .values()
            .all(|facts| facts.keys().all(|key| !key.starts_with("why"))),
        "reasons are retracted"
    );
}

#[test]
fn drained_server_is_removed_after_timeout() {
    let mut cluster = Cluster::new(3, 4, 0);
    cluster.run_for(5 * SECOND, |_, _| true);
    let drain = Overrides::from([(
        ("web".to_owned(), ([10, 0, 5, 2], 80).into()),
        RealServerOverride::Drain,
    )]);
    cluster.event(NodeId(1), Event::Overrides(drain), &|_, _| true);
    assert_eq!(cluster.weight(1, 2), Some(0));
    cluster.run_for(9 * SECOND, |_, _| true);
    assert_eq!(cluster.weight(1, 2), Some(0));
    cluster.run_for(2 * SECOND, |_, _| true);
    assert_eq!(cluster.weight(1, 2), None, "the drain timeout has passed");
    let servers = list_servers(&cluster.monitors[&NodeId(1)], &NodeNames::new());
    assert_eq!(servers[1].admin_override.as_deref(), Some("drained"));
    cluster.event(NodeId(1), Event::Overrides(Overrides::new()), &|_, _| true);
    cluster.run_for(EVALUATION_INTERVAL, |_, _| true);
    assert_eq!(cluster.weight(1, 2), Some(1));
}

/// Reloads while server 2 is down. Returns the pool size immediately afterwards and once the checks
/// have run.
fn reload(
    change: impl Fn(&mut ServiceConfig),
    responds: impl Fn(NodeId, u8) -> bool + Copy,
) -> [usize; 2] {
    let mut cluster = Cluster::new(3, 4, 0);
    cluster.run_for(8 * SECOND, |_, server| server != 2);
    assert_eq!(cluster.pool_size(1), 3);
    let mut other = services(4, 0);
    change(other.get_mut("web").unwrap());
    let event = Event::Configure(fixtures::config(&other));
    let monitor = cluster.monitors.get_mut(&NodeId(1)).unwrap();
    let mut attempts = Vec::new();
    for action in monitor.handle(cluster.now, event) {
        match action {
            Action::SetServices(desired) => drop(cluster.desired.insert(NodeId(1), desired)),
            Action::RunCheck(id, target) => attempts.push((id, target.address)),
            Action::Publish(..)
            | Action::UpdateServices(_)
            | Action::Notify(_)
            | Action::Changed(_)
            | Action::PathChanged(..)
            | Action::ChecksBlocked(_)
            | Action::Quorums(_)
            | Action::ServicesReady(_) => {}
        }
    }
    let immediately = cluster.pool_size(1);
    for (id, address) in attempts {
        let up =
            (1..=4).any(|n| address.ip() == IpAddr::from([10, 0, 5, n]) && responds(NodeId(1), n));
        let result = if up {
            CheckResult::Up(WeightAdjustment::Configured)
        } else {
            CheckResult::Down("timed out".to_owned())
        };
        let report = CheckReport {
            result,
            elapsed: cluster.response_time,
            is_unreachable: false,
        };
        cluster.event(NodeId(1), Event::CheckCompleted(id, report), &responds);
    }
    cluster.run_for(8 * SECOND, responds);
    [immediately, cluster.pool_size(1)]
}

#[test]
fn reload_preserves_server_state() {
    let second_down = |_: NodeId, server: u8| server != 2;
    let set_interval = |service: &mut ServiceConfig, server: usize, interval| {
        first_check(&mut service.servers[server]).interval = interval;
    };
    assert_eq!(reload(|service| service.quorum = 2, second_down), [3, 3]);
    assert_eq!(
        reload(|service| set_interval(service, 1, SECOND / 2), second_down),
        [3, 3],
        "stays down"
    );
    assert_eq!(
        reload(|service| set_interval(service, 1, SECOND / 2), |_, _| true),
        [3, 4]
    );
    assert_eq!(
        reload(|service| set_interval(service, 0, SECOND / 2), |_, _| false),
        [3, 0],
        "stays up until the new check fails"
    );
    assert_eq!(
        reload(|service| drop(service.servers.remove(1)), second_down),
        [3, 3]
    );
    assert_eq!(
        reload(|service| drop(service.servers.remove(0)), second_down),
        [2, 2]
    );
    assert_eq!(
        reload(|service| service.servers[1].checks = [].into(), second_down),
        [4, 4],
        "a server without checks is up"
    );
}

#[test]
fn reload_starts_and_stops_only_affected_checks() {
    let mut cluster = Cluster::new(1, 4, 0);
    cluster.run_for(5 * SECOND, |_, _| true);
    cluster.attempts.clear();
    cluster.event(
        NodeId(1),
        Event::Configure(fixtures::config(&services(5, 0))),
        &|_, _| true,
    );
    assert_eq!(
        cluster.attempts[&NodeId(1)],
        1,
        "only the new target is checked"
    );
    cluster.event(
        NodeId(1),
        Event::Configure(fixtures::config(&services(2, 0))),
        &|_, _| true,
    );
    cluster.attempts.clear();
    cluster.run_for(10 * SECOND, |_, _| true);
    assert_eq!(
        (cluster.attempts[&NodeId(1)], cluster.pool_size(1)),
        (20, 2)
    );
    cluster.event(
        NodeId(1),
        Event::Configure(fixtures::config(&BTreeMap::new())),
        &|_, _| true,
    );
    assert_eq!(cluster.desired[&NodeId(1)].len(), 0);
}

#[test]
fn monitor_is_idle_without_services_and_starts_with_the_first() {
    let mut cluster = Cluster::with_services(1, &BTreeMap::new());
    assert_eq!(cluster.monitors[&NodeId(1)].next_deadline(), None);
    cluster.event(
        NodeId(1),
        Event::Configure(fixtures::config(&services(2, 0))),
        &|_, _| true,
    );
    cluster.run_for(5 * SECOND, |_, server| server != 2);
    assert_eq!(cluster.pool_size(1), 1);
    assert!(cluster.facts[&NodeId(1)].contains_key(DIRECTOR_KEY));
    cluster.event(
        NodeId(1),
        Event::Configure(fixtures::config(&BTreeMap::new())),
        &|_, _| true,
    );
    cluster.run_for(2 * SECOND, |_, _| true);
    assert_eq!(cluster.monitors[&NodeId(1)].next_deadline(), None);
    assert_eq!(cluster.facts[&NodeId(1)], Facts::new());
}

#[test]
fn removing_services_clears_degraded_path() {
    let mut cluster = Cluster::new(3, 4, 0);
    cluster.run_for(5 * SECOND, |_, _| true);
    cluster.run_for(8 * SECOND, |node, _| node != NodeId(1));
    assert_eq!(cluster.degraded, [NodeId(1)].into());
    cluster.event(
        NodeId(1),
        Event::Configure(fixtures::config(&BTreeMap::new())),
        &|_, _| true,
    );
    assert!(cluster.degraded.is_empty());
}

#[test]
fn status_lists_result_of_each_director() {
    let mut cluster = Cluster::new(3, 2, 0);
    cluster.run_for(6 * SECOND, |node, server| node != NodeId(1) || server != 2);
    let names = [(NodeId(1), "lb1".to_owned()), (NodeId(2), "lb2".to_owned())].into();
    let server = &list_servers(&cluster.monitors[&NodeId(1)], &names)[1];
    assert_eq!(
        (server.state, server.reason.as_deref()),
        (ServerState::Down, Some("timed out"))
    );
    let results: Vec<_> = server
        .observations
        .iter()
        .map(|result| (&*result.director, result.state))
        .collect();
    assert_eq!(
        results,
        [
            ("lb1", ServerState::Down),
            ("lb2", ServerState::Up),
            ("n3", ServerState::Up)
        ]
    );
}

#[test]
fn bfd_result_applies_immediately_without_attempt() {
    let mut services = services(2, 0);
    for (server, name) in services
        .get_mut("web")
        .unwrap()
        .servers
        .iter_mut()
        .zip(["one", "two"])
    {
        let check = first_check(server);
        check.method = CheckMethod::Bfd(name.to_owned());
        check.fall = 1;
        check.rise = 1;
    }
    let mut monitor = HealthMonitor::new(
        LeaseInstant::default(),
        NodeId(9),
        fixtures::config(&services),
    );
    let at = |millis| LeaseInstant::default() + Duration::from_millis(millis);
    let mut pool_size = 0;
    let mut handle = |monitor: &mut HealthMonitor, millis, event| {
        for action in monitor.handle(at(millis), event) {
            match action {
                Action::SetServices(desired) | Action::UpdateServices(desired) => {
                    pool_size = desired[&"web".into()]
                        .values()
                        .map(|table| table.servers.len())
                        .sum();
                }
                Action::RunCheck(..) => panic!("a BFD check must not start an attempt"),
                Action::Publish(..)
                | Action::Notify(_)
                | Action::Changed(_)
                | Action::PathChanged(..)
                | Action::ChecksBlocked(_)
                | Action::Quorums(_)
                | Action::ServicesReady(_) => {}
            }
        }
        pool_size
    };
    let mut sessions = BTreeMap::new();
    let mut session = |name: &str, up| {
        let result = if up {
            CheckResult::Up(WeightAdjustment::Configured)
        } else {
            CheckResult::Down("expired".to_owned())
        };
        sessions.insert(name.to_owned(), result);
        Event::BfdSessions(sessions.clone())
    };
    assert_eq!(
        handle(&mut monitor, 0, Event::HeldInstances(BTreeSet::new())),
        2,
        "servers start as up"
    );
    handle(&mut monitor, 10, session("one", true));
    assert_eq!(handle(&mut monitor, 500, session("two", false)), 1);
    let status = list_servers(&monitor, &NodeNames::new());
    assert_eq!(
        (status[0].state, status[1].state),
        (ServerState::Up, ServerState::Down)
    );
    assert_eq!(status[1].reason.as_deref(), Some("expired"));
    for step in 1..20 {
        assert_eq!(
            handle(&mut monitor, 500 + step * 400, Event::Tick),
            1,
            "the server stays down"
        );
    }
    assert_eq!(handle(&mut monitor, 9000, session("two", true)), 2);
}

/// If it stopped checking, its path would appear healthy and it would take the VIP back.
#[test]
fn former_holder_checks_until_its_path_recovers() {
    let mut cluster = Cluster::new(8, 5, 0);
    let cut = |node: NodeId, _| node != NodeId(1);
    cluster.run_for(10 * SECOND, cut);
    assert_eq!(cluster.degraded, [NodeId(1)].into());
    for (node, held) in [(1, BTreeSet::new()), (2, ["web".to_owned()].into())] {
        cluster.event(NodeId(node), Event::HeldInstances(held), &cut);
    }
    cluster.run_for(10 * SECOND, cut);
    assert_eq!(
        cluster.degraded,
        [NodeId(1)].into(),
        "the path is still degraded"
    );
    cluster.run_for(10 * SECOND, |_, _| true);
    assert_eq!(cluster.degraded, BTreeSet::new());
    let before = cluster.attempts[&NodeId(1)];
    cluster.run_for(10 * SECOND, |_, _| true);
    let directors: Vec<_> = cluster.monitors.keys().copied().collect();
    let monitor = &cluster.monitors[&NodeId(1)];
    let targets = monitor.catalog.targets();
    let count = monitor.catalog.settings().observers;
    let assigned = targets
        .iter()
        .filter(|entry| is_observer(entry.id, NodeId(1), &directors, count))
        .count();
    assert!(assigned < targets.len());
    assert_eq!(
        cluster.attempts[&NodeId(1)] - before,
        assigned * 10,
        "only assigned targets are checked"
    );
}

#[test]
fn every_director_reports_a_failure_and_a_recovery_once_with_the_reason() {
    let mut cluster = Cluster::new(6, 1, 0);
    for up in [true, false, true] {
        cluster.run_for(Duration::from_secs(20), |_, _| up);
    }
    assert!(
        (1..=6).any(|node| !cluster.is_observer(node, 1)),
        "no director relies on gossip"
    );
    for node in cluster.monitors.keys() {
        let changes = cluster.changes[node]
            .iter()
            .map(|c| (c.server.is_some(), c.up, c.reason.as_deref()));
        let expected = [
            (true, false, Some("timed out")),
            (false, false, Some("0 of 1 real servers are usable")),
            (true, true, None),
            (false, true, Some("1 of 1 real servers are usable")),
        ];
        assert_eq!(changes.collect::<Vec<_>>(), expected, "{node}");
    }
}

#[test]
fn page_lists_failed_servers_first_and_counts_all() {
    let mut cluster = Cluster::new(3, 12, 0);
    cluster.run_for(6 * SECOND, |node, server| {
        server != 11 && (node, server) != (NodeId(2), 7)
    });
    let monitor = &cluster.monitors[&NodeId(1)];
    let names = NodeNames::new();
    let stats = BTreeMap::new();
    let summary = monitor.status(&stats).remove(0);
    assert_eq!(
        (
            summary.servers.len(),
            summary.server_counts.up,
            summary.server_counts.down
        ),
        (0, 11, 1)
    );
    let page = |state, search: &str, offset| {
        let query = ServerQuery {
            state,
            search: search.to_owned(),
            offset,
            limit: 3,
        };
        let ServicePage { service, matched } =
            monitor.service_page("web", &query, &names, &stats).unwrap();
        assert_eq!(service.server_counts, summary.server_counts);
        let hosts = service
            .servers
            .iter()
            .map(|server| server.address.ip().to_string().replace("10.0.5.", ""));
        (hosts.collect::<Vec<_>>().join(" "), matched)
    };
    assert_eq!(page(None, "", 0), ("11 7 1".to_owned(), 12));
    assert_eq!(page(Some(StateFilter::Drained), "", 0), (String::new(), 0));
    assert_eq!(page(None, "", 10), ("10 12".to_owned(), 12));
    assert_eq!(page(None, "", usize::MAX), (String::new(), 12));
    assert_eq!(
        page(Some(StateFilter::Up), "5.1", 0),
        ("1 10 12".to_owned(), 3)
    );
    assert_eq!(
        monitor.service_page("mail", &ServerQuery::default(), &names, &stats),
        None
    );
}

/// A monitor whose node holds `web`, which has `count` servers. Also returns the attempts that it
/// starts at once.
fn new_holder(count: u16) -> (HealthMonitor, Vec<TargetId>) {
    let mut services = services(1, 0);
    let servers = &mut services.get_mut("web").unwrap().servers;
    let first = servers.remove(0);
    let on_port = |port| RealServerConfig {
        address: (first.address.ip(), port).into(),
        ..first.clone()
    };
    servers.extend((1..=count).map(on_port));
    let mut monitor = HealthMonitor::new(
        LeaseInstant::default(),
        NodeId(1),
        fixtures::config(&services),
    );
    let actions = monitor.handle(
        LeaseInstant::default(),
        Event::HeldInstances(["web".to_owned()].into()),
    );
    (monitor, started_attempts(&actions))
}

fn started_attempts(actions: &[Action]) -> Vec<TargetId> {
    actions
        .iter()
        .filter_map(|action| {
            if let Action::RunCheck(id, _) = action {
                Some(*id)
            } else {
                None
            }
        })
        .collect()
}

#[test]
fn new_holder_starts_its_attempts_in_batches() {
    let (mut monitor, first) = new_holder(600);
    let mut batches = vec![first.len()];
    for step in 1..=3 {
        let actions = monitor.handle(
            LeaseInstant::default() + HOLDER_BATCH_INTERVAL * step,
            Event::Tick,
        );
        batches.push(started_attempts(&actions).len());
    }
    assert_eq!(batches, [250, 250, 100, 0]);
}

#[test]
fn results_are_batched_even_if_an_evaluation_outlasts_the_interval() {
    let (mut monitor, attempts) = new_holder(100);
    let evaluation_time = 2 * EVALUATION_INTERVAL;
    let mut now = LeaseInstant::default() + SECOND;
    let mut evaluations = 0;
    for id in attempts {
        let report = CheckReport {
            result: CheckResult::Up(WeightAdjustment::Configured),
            elapsed: Duration::ZERO,
            is_unreachable: false,
        };
        monitor.handle(now, Event::CheckCompleted(id, report));
        if monitor.evaluation.running_since.is_some() {
            now = now + evaluation_time;
            evaluations += 1;
        }
        monitor.finish_event(now);
    }
    assert_eq!(evaluations, 1);
    assert_eq!(
        monitor.next_deadline(),
        Some(now + evaluation_time),
        "the other results are evaluated after the pause"
    );
}

#[test]
fn failure_reported_by_a_peer_is_verified_before_the_next_interval() {
    let mut services = services(8, 0);
    let interval = 60 * SECOND;
    let check = Check {
        interval,
        warmup: interval,
        fall: 1,
        ..fixtures::check(CheckMethod::Tcp)
    };
    services
        .get_mut("web")
        .unwrap()
        .servers
        .iter_mut()
        .for_each(|server| server.checks = [check.clone()].into());
    let mut cluster = Cluster::with_services(3, &services);
    // The holder has just checked all servers. The warm-up has spread the attempts of the other
    // directors.
    cluster.run_for(2 * interval + SECOND / 2, |_, _| true);
    assert_eq!(cluster.pool_size(1), 8);
    cluster.run_for(interval / 3, |_, _| false);
    assert!(
        cluster
            .changes
            .get(&NodeId(1))
            .into_iter()
            .flatten()
            .any(|change| !change.up)
    );
}

#[test]
fn dropped_server_is_needed_until_another_is_known_to_be_healthy() {
    let mut services = services(2, 0);
    let dropped = &mut services.get_mut("web").unwrap().servers[0];
    dropped.departure = Some(Departure::Dropped);
    let address = dropped.address;
    let is_needed = |cluster: &Cluster| {
        let needed = cluster.monitors[&NodeId(1)].needed_servers("web");
        needed.contains(&address)
    };

    let mut cluster = Cluster::with_services(1, &services);
    cluster.run_for(5 * SECOND, |_, _| true);
    assert!(!is_needed(&cluster));

    cluster.run_for(5 * SECOND, |_, server| server == 1);
    assert!(is_needed(&cluster));
    let fallback = cluster.server_status(1, 1).fallback;
    assert_eq!(fallback.as_deref(), Some("dropped by DNS (in use)"));

    cluster.run_for(5 * SECOND, |_, _| false);
    assert!(!is_needed(&cluster));

    let restarted = HealthMonitor::new(cluster.now, NodeId(1), fixtures::config(&services));
    assert!(restarted.needed_servers("web").contains(&address));
}
