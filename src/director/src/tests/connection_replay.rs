//! The replay of IPVS connections to other directors.

use super::*;
use hamesh_state::cause::ReleaseCause;
use hamesh_state::command::Declaration;

const CONNECTION_SYNC: &str = "[ipvs]\nsync = { interface = 'eth0' }\n";

/// The director under test holds a VRRP group with a service, and lb2 has just started.
fn with_standby(ipvs: &str) -> (Fixture, SessionId) {
    add_standby(Fixture::running(&(with_service() + ipvs)))
}

/// Adds lb2 as a candidate for the group `a`, which the director under test holds.
pub(super) fn add_standby(test: Fixture) -> (Fixture, SessionId) {
    add_standby_with_priority(test, 50)
}

pub(super) fn add_standby_with_priority(mut test: Fixture, priority: u8) -> (Fixture, SessionId) {
    let sid = test.add_peer("other");
    let definition = test.state.holder("a").unwrap().definition.clone();
    test.commit(&Command::WithdrawCandidacy {
        sid,
        groups: vec!["other".into()],
    });
    test.commit(&Command::DeclareCandidacy {
        sid,
        declarations: vec![Declaration {
            group: "a".into(),
            definition,
            priority,
            preempt: false,
        }],
    });
    test.send(Event::Tick);
    (test, sid)
}

/// Names the successor, and runs the director without letting time pass.
pub(super) fn start_move(test: &mut Fixture, successor: SessionId) {
    start_transfer(test, successor, ReleaseCause::Pinned);
}

/// As [`start_move`], for any `cause`.
pub(super) fn start_transfer(test: &mut Fixture, successor: SessionId, cause: ReleaseCause) {
    test.actions.clear();
    test.prepare_transfer(test.session(), successor, cause);
    while let Some(action) = test.director.poll_action(test.now, UNIX_TIME) {
        test.actions.push(action.clone());
        test.perform(action);
    }
}

#[test]
fn new_director_receives_the_connections_once() {
    let (test, _) = with_standby(CONNECTION_SYNC);
    assert_eq!(
        (test.count("ReplayConnections"), test.count("Close")),
        (1, 0)
    );
}

#[test]
fn planned_move_continues_as_soon_as_the_replay_is_complete() {
    let (mut test, successor) = with_standby(CONNECTION_SYNC);
    start_move(&mut test, successor);
    test.assert_order(&["ReplayConnections", "Close", "Release"]);
}

#[test]
fn hanging_replay_delays_a_planned_move_but_does_not_prevent_it() {
    let (mut test, successor) = with_standby(CONNECTION_SYNC);
    test.hanging = "ReplayConnections";
    start_move(&mut test, successor);
    assert_eq!(
        (test.count("ReplayConnections"), test.count("Close")),
        (1, 0)
    );

    test.send(Event::Tick);
    test.assert_order(&["Close", "Release"]);
}

#[test]
fn nothing_is_replayed_without_connection_sync() {
    let (mut test, successor) = with_standby("");
    assert_eq!(test.count("ReplayConnections"), 0);
    start_move(&mut test, successor);
    assert_eq!(
        (test.count("ReplayConnections"), test.count("Close")),
        (0, 1)
    );
}

#[test]
fn reload_that_enables_connection_sync_applies_to_the_next_move() {
    let (mut test, successor) = with_standby("");
    test.reload(&(with_service() + CONNECTION_SYNC)).unwrap();
    start_move(&mut test, successor);
    test.assert_order(&["ReplayConnections", "Close"]);
}
