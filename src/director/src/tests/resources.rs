//! The effect of resources on a planned move and on the candidacy.

use super::connection_replay::{add_standby, start_move};
use super::*;
use hamesh_model::event::LeaseEvent;

fn with_unit(timeout: &str) -> Fixture {
    let resources = format!("resources = [{{ unit = 'app.service', timeout = '{timeout}' }}]\n");
    Fixture::running(&(vip("a", 1, &[1]) + &resources))
}

fn report(has_failed: bool, stopped_token: Option<u64>) -> Event {
    let report = ResourceReport {
        has_failed,
        stopped_token,
    };
    Event::Resources("a".into(), report)
}

#[test]
fn planned_move_waits_for_the_stop_under_its_own_token() {
    let (mut test, successor) = add_standby(with_unit("30s"));
    let token = test.state.holder("a").unwrap().token.0;

    start_move(&mut test, successor);
    let requests_stop = |action: &Action| matches!(action, Action::LeaseChanged(LeaseEvent::HandingOver(_, held)) if *held == token);
    assert!(test.actions.iter().any(requests_stop));

    test.send(report(false, Some(token - 1)));
    assert_eq!(test.count("Close"), 0);

    test.send(report(false, Some(token)));
    test.assert_order(&["Close", "Release"]);
}

#[test]
fn hanging_stop_delays_a_planned_move_only_until_its_timeout() {
    let (mut test, successor) = add_standby(with_unit("9s"));
    start_move(&mut test, successor);

    test.send(Event::Tick);
    assert_eq!(test.count("Close"), 0);

    test.send(Event::Tick);
    test.assert_order(&["Close", "Release"]);
}

#[test]
fn failed_resource_lowers_the_priority_but_keeps_a_vip_without_a_standby() {
    let mut test = with_unit("30s");
    let priority = |test: &Fixture| test.state.groups["a"].candidates[&test.session()].priority;

    test.send(report(true, None));
    assert_eq!(priority(&test), 0);
    assert!(test.status("a").gate_open);

    test.send(report(false, None));
    assert_eq!(priority(&test), 100);
}
