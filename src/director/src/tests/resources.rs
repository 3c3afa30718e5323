//! The effect of resources on a planned move and on the candidacy.

use super::connection_replay::{add_standby, start_move, start_transfer};
use super::*;
use hamesh_model::event::LeaseEvent;
use hamesh_state::cause::ReleaseCause;

fn with_unit() -> Fixture {
    let resources = "resources = [{ unit = 'app.service' }]\n";
    let mut test = Fixture::running(&(vip("a", 1, &[1]) + resources));
    test.send(report(false, None));
    test
}

fn report(is_last_resort: bool, stopped_token: Option<u64>) -> Event {
    let report = ResourceReport {
        priority_limit: is_last_resort.then_some(0),
        stopped_token,
        stop_limit: Duration::from_secs(9),
    };
    Event::Resources("a".into(), report)
}

#[test]
fn planned_move_waits_for_the_stop_under_its_own_token() {
    let (mut test, successor) = add_standby(with_unit());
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
    let (mut test, successor) = add_standby(with_unit());
    start_move(&mut test, successor);

    test.send(Event::Tick);
    assert_eq!(test.count("Close"), 0);

    test.send(Event::Tick);
    test.assert_order(&["Close", "Release"]);
}

#[test]
fn move_after_a_fault_does_not_wait_for_the_stop() {
    for cause in [ReleaseCause::LanUnreachable, ReleaseCause::PriorityZero] {
        let (mut test, successor) = add_standby(with_unit());
        start_transfer(&mut test, successor, cause);
        test.assert_order(&["Close", "Release"]);
    }
}

#[test]
fn failed_resource_lowers_the_priority_but_keeps_a_vip_without_a_standby() {
    let mut test = with_unit();
    let priority = |test: &Fixture| test.state.groups["a"].candidates[&test.session()].priority;

    test.send(report(true, None));
    assert_eq!(priority(&test), 0);
    assert!(test.status("a").gate_open);

    test.send(report(false, None));
    assert_eq!(priority(&test), 100);
}
