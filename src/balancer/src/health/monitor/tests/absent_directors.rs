//! Real servers on a director that is not connected. That is server 2, on lb2.

use super::untested::{ALL_UP, HOLDER, SECOND_DOWN, address, running, toml_services};
use super::*;
use crate::health::ServerPhase;
use RealServerOverride::Drain;

impl Cluster {
    fn set_lb2_connected(&mut self, is_connected: bool) {
        let lb2 = (address(2).ip(), "lb2".to_owned());
        let absent = (!is_connected).then_some(lb2).into_iter().collect();
        let monitor = self.monitors.get_mut(&HOLDER).unwrap();
        monitor.set_absent_directors(absent);
    }

    fn assert_waits_until_lb2_connects(&mut self) {
        self.run_for(10 * SECOND, ALL_UP);
        assert!(self.weight(1, 2) < Some(1));
        assert_eq!(self.server_use(2).phase, ServerPhase::Untested);
        assert_eq!(self.server_use(1).alternatives, []);
        let status = self.monitors[&HOLDER].status(&BTreeMap::new());
        assert_eq!(status[0].awaited_directors, ["lb2".to_owned()].into());

        self.set_lb2_connected(true);
        self.run_for(2 * EVALUATION_INTERVAL, ALL_UP);
        assert_eq!(self.weight(1, 2), Some(1));
    }
}

#[test]
fn server_in_service_stays_when_its_director_disconnects() {
    let mut cluster = running(&toml_services(2));
    cluster.set_lb2_connected(false);
    cluster.run_for(10 * SECOND, ALL_UP);

    assert_eq!(cluster.weight(1, 2), Some(1));
    assert_eq!(cluster.server_use(2).phase, ServerPhase::InUse);
}

#[test]
fn recovered_server_waits_for_its_director() {
    let mut cluster = running(&toml_services(2));
    cluster.set_lb2_connected(false);
    cluster.run_for(5 * SECOND, SECOND_DOWN);

    cluster.assert_waits_until_lb2_connects();
}

#[test]
fn enabled_server_waits_for_its_director() {
    let mut cluster = running(&toml_services(2));
    cluster.set_overrides(&[(2, Drain)], ALL_UP);
    cluster.set_lb2_connected(false);
    cluster.set_overrides(&[], ALL_UP);

    cluster.assert_waits_until_lb2_connects();
}

#[test]
fn added_server_waits_for_its_director() {
    let mut cluster = running(&toml_services(1));
    cluster.set_lb2_connected(false);
    let config = fixtures::config(&toml_services(2));
    cluster.event(HOLDER, Event::Configure(config), ALL_UP);

    cluster.assert_waits_until_lb2_connects();
}

#[test]
fn waiting_server_is_used_while_the_service_would_fail_without_it() {
    let mut cluster = running(&toml_services(2));
    cluster.set_lb2_connected(false);
    cluster.run_for(5 * SECOND, SECOND_DOWN);

    cluster.run_for(5 * SECOND, |_, server| server != 1);
    assert_eq!(cluster.weight(1, 2), Some(1));

    cluster.assert_waits_until_lb2_connects();
}

#[test]
fn server_of_keepalived_follows_only_its_checks() {
    let mut cluster = running(&services(2, 0));
    cluster.set_lb2_connected(false);
    cluster.run_for(5 * SECOND, SECOND_DOWN);
    cluster.run_for(5 * SECOND, ALL_UP);

    assert_eq!(cluster.weight(1, 2), Some(1));
}

#[test]
fn resumed_server_stays_although_no_director_is_connected_yet() {
    let services = toml_services(2);
    let mut cluster = running(&services);
    let table = cluster.desired[&HOLDER].values().next().unwrap().clone();

    let mut monitor = HealthMonitor::new(cluster.now, HOLDER, fixtures::config(&services));
    monitor.resume(&table);
    cluster.monitors.insert(HOLDER, monitor);
    cluster.set_lb2_connected(false);

    for _ in 0..60 {
        cluster.run_for(STEP, ALL_UP);
        assert_eq!(cluster.weight(1, 2), Some(1));
    }
}
