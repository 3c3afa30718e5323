//! Deployments: servers that are drained, enabled or added while their service runs.

use super::*;
use crate::health::{ServerCounts, ServerPhase, ServerUse};
use RealServerOverride::{Disable, Drain, Weight};

pub(super) const HOLDER: NodeId = NodeId(1);
pub(super) const ALL_UP: &dyn Fn(NodeId, u8) -> bool = &|_, _| true;
pub(super) const SECOND_DOWN: &dyn Fn(NodeId, u8) -> bool = &|_, server| server != 2;

pub(super) fn address(server: u8) -> SocketAddr {
    ([10, 0, 5, server], 80).into()
}

/// As [`services`], but from a `cluster.toml`.
pub(super) fn toml_services(servers: u8) -> BTreeMap<String, ServiceConfig> {
    let mut services = services(servers, 0);
    services.get_mut("web").unwrap().is_from_keepalived = false;
    services
}

pub(super) fn running(services: &BTreeMap<String, ServiceConfig>) -> Cluster {
    let mut cluster = Cluster::with_services(1, services);
    cluster.run_for(3 * SECOND, ALL_UP);
    cluster
}

impl Cluster {
    pub(super) fn set_overrides(
        &mut self,
        settings: &[(u8, RealServerOverride)],
        responds: &dyn Fn(NodeId, u8) -> bool,
    ) {
        let overrides = settings
            .iter()
            .map(|(server, setting)| (("web".to_owned(), address(*server)), *setting));
        self.event(HOLDER, Event::Overrides(overrides.collect()), responds);
    }

    fn counts(&self) -> ServerCounts {
        self.monitors[&HOLDER].status(&BTreeMap::new())[0].server_counts
    }

    pub(super) fn server_use(&self, server: u8) -> ServerUse {
        let monitor = &self.monitors[&HOLDER];
        monitor.server_use("web", address(server)).unwrap()
    }
}

#[test]
fn enabled_server_that_has_not_started_gets_no_weight_and_causes_no_event() {
    for (setting, waiting_weight) in [(Drain, Some(0)), (Weight(0), Some(0)), (Disable, None)] {
        let mut cluster = running(&services(2, 0));
        cluster.set_overrides(&[(2, setting)], ALL_UP);
        cluster.set_overrides(&[], SECOND_DOWN);

        for _ in 0..30 {
            assert_eq!(cluster.weight(1, 2), waiting_weight, "{setting:?}");
            assert_eq!(cluster.server_use(2).phase, ServerPhase::Untested);
            cluster.run_for(STEP, SECOND_DOWN);
        }

        cluster.run_for(SECOND, ALL_UP);
        assert_eq!(cluster.weight(1, 2), Some(1));
        assert_eq!(cluster.changes.get(&HOLDER), None);
    }
}

#[test]
fn enabled_server_is_checked_at_once() {
    let mut cluster = running(&services(2, 0));
    cluster.set_overrides(&[(2, Drain)], ALL_UP);

    let attempts = cluster.attempts[&HOLDER];
    cluster.set_overrides(&[], ALL_UP);
    assert_eq!(cluster.attempts[&HOLDER], attempts + 1);

    cluster.run_for(EVALUATION_INTERVAL, ALL_UP);
    assert_eq!(cluster.server_use(2).phase, ServerPhase::InUse);
}

#[test]
fn attempt_that_began_before_the_change_does_not_count() {
    let mut check = CheckState::new(fixtures::check(CheckMethod::Tcp).into(), Duration::ZERO);
    let success = CheckReport {
        result: CheckResult::Up(WeightAdjustment::Configured),
        elapsed: STEP,
        is_unreachable: false,
    };

    check.start_attempt(Duration::ZERO);
    check.start_retest(STEP / 2);
    check.record(STEP, success.clone());
    assert!(check.is_retesting());
    assert_eq!(check.next_attempt(), Some(STEP));

    check.start_attempt(STEP);
    check.record(2 * STEP, success);
    assert!(!check.is_retesting());
}

#[test]
fn drained_server_that_stops_is_no_failure_and_returns_after_rise() {
    let mut cluster = running(&services(2, 0));
    cluster.set_overrides(&[(2, Drain)], ALL_UP);
    cluster.run_for(5 * SECOND, SECOND_DOWN);

    let ServerCounts {
        up, down, drained, ..
    } = cluster.counts();
    assert_eq!([up, down, drained], [1, 0, 1]);

    cluster.set_overrides(&[], ALL_UP);
    cluster.run_for(SECOND / 2, ALL_UP);
    assert_eq!(cluster.weight(1, 2), Some(0));
    assert_eq!(cluster.counts().down, 0);

    cluster.run_for(SECOND, ALL_UP);
    assert_eq!(cluster.weight(1, 2), Some(1));
    assert_eq!(cluster.changes.get(&HOLDER), None);
}

#[test]
fn added_server_that_is_dead_never_gets_a_weight_and_then_fails() {
    let mut cluster = running(&toml_services(1));
    let config = fixtures::config(&toml_services(2));
    cluster.event(HOLDER, Event::Configure(config), SECOND_DOWN);

    for _ in 0..60 {
        assert_eq!(cluster.weight(1, 2), None);
        cluster.run_for(STEP, SECOND_DOWN);
    }

    assert_eq!(cluster.counts().down, 1);
    assert_eq!(cluster.changes[&HOLDER].len(), 1);
}

#[test]
fn added_server_of_keepalived_is_used_at_once() {
    let mut cluster = running(&services(1, 0));
    let config = fixtures::config(&services(2, 0));
    cluster.event(HOLDER, Event::Configure(config), SECOND_DOWN);

    assert_eq!(cluster.weight(1, 2), Some(1));
}

#[test]
fn added_server_is_used_at_once_if_the_tested_ones_miss_quorum_or_min_up() {
    for (quorum, min_up) in [(2, 0), (1, 2)] {
        let mut services = toml_services(2);
        let mut cluster = running(&toml_services(1));
        let service = services.get_mut("web").unwrap();
        service.quorum = quorum;
        service.min_up = min_up;

        cluster.event(
            HOLDER,
            Event::Configure(fixtures::config(&services)),
            SECOND_DOWN,
        );
        assert_eq!(cluster.weight(1, 2), Some(1));
        assert_eq!(cluster.server_use(1).alternatives, []);
    }
}

#[test]
fn added_server_is_used_if_its_check_cannot_run() {
    let mut cluster = running(&toml_services(1));
    cluster.exhausted.insert(HOLDER);
    let config = fixtures::config(&toml_services(2));
    cluster.event(HOLDER, Event::Configure(config), ALL_UP);

    cluster.run_for(EVALUATION_INTERVAL, ALL_UP);
    assert_eq!(cluster.weight(1, 2), Some(1));
}

#[test]
fn backup_serves_until_the_enabled_primary_has_passed() {
    let mut services = services(2, 0);
    services.get_mut("web").unwrap().servers[0].is_backup = true;
    let mut cluster = running(&services);
    assert_eq!(cluster.server_use(2).alternatives, [address(1)]);

    cluster.set_overrides(&[(2, Drain)], ALL_UP);
    cluster.set_overrides(&[], SECOND_DOWN);
    assert_eq!([1, 2].map(|it| cluster.weight(1, it)), [Some(1), Some(0)]);
}

#[test]
fn min_up_gives_no_quorum_to_a_service_whose_servers_are_all_drained() {
    let mut cluster = running(&services(2, 1));
    cluster.set_overrides(&[(1, Drain), (2, Disable)], ALL_UP);

    assert!(!cluster.monitors[&HOLDER].status(&BTreeMap::new())[0].quorum);
}
