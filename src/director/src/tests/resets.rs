//! The resets of TCP connections after a release and a claim.

use super::connection_replay::{add_standby, start_move};
use super::*;
use std::net::SocketAddr;

const MILLISECOND: Duration = Duration::from_millis(1);

fn resets(test: &Fixture) -> Vec<&Reset> {
    let mut resets = Vec::new();
    for action in &test.actions {
        if let Action::Start(_, Operation::ResetConnections(reset)) = action {
            resets.push(reset);
        }
    }
    resets
}

fn scopes(test: &Fixture) -> Vec<ResetScope> {
    resets(test).iter().map(|reset| reset.scope).collect()
}

/// Moves the group `a` to lb2, without letting time pass.
fn move_away(test: Fixture) -> Fixture {
    let (mut test, standby) = add_standby(test);
    start_move(&mut test, standby);
    assert_eq!(test.count("Close"), 1);
    test
}

/// A holder whose lease has just ended, and that reaches no voter.
fn lose_lease() -> Fixture {
    let mut test = Fixture::running(&vip("a", 1, &[1]));
    test.is_cut_off = true;
    while test.count("Close") == 0 {
        test.send_and_run(Event::Tick, MILLISECOND);
    }
    test
}

#[test]
fn move_resets_remote_clients_before_the_removal_and_the_others_after_it() {
    let mut test = move_away(Fixture::running(&with_service()));
    assert_eq!((test.count("Release"), test.assigned.len()), (1, 1));
    assert_eq!(scopes(&test), []);

    test.send_and_run(Event::Tick, SECOND / 2);
    let labels = test.actions.iter().map(label);
    let steps: Vec<_> = labels.filter(|label| label.starts_with("Re")).collect();
    let expected = ["ResetConnections", "RemoveAddresses", "ResetConnections"];
    assert_eq!(steps, expected);

    let reset = Reset {
        scope: ResetScope::RemoteClients,
        vips: [(address(1), 2)].into(),
        spared: [SocketAddr::new(address(1), 80)].into(),
    };
    assert_eq!(resets(&test)[0], &reset);
    assert_eq!(resets(&test)[1].scope, ResetScope::Remaining);
}

#[test]
fn address_is_gone_within_two_seconds_even_if_the_reset_hangs() {
    let mut test = move_away(Fixture::running(&vip("a", 1, &[1])));
    test.hanging = "ResetConnections";
    test.send_and_run(Event::Tick, SECOND * 19 / 10);

    assert!(test.assigned.is_empty());
    assert_eq!(
        test.count("AddAddresses") + test.count("RefreshAddresses"),
        0
    );
}

#[test]
fn lease_that_returns_resets_nothing() {
    for outage in [SECOND / 2, SECOND * 3] {
        let mut test = lose_lease();
        test.send_and_run(Event::Tick, outage);
        assert_eq!(scopes(&test), []);
        assert_eq!(test.assigned.is_empty(), outage > SECOND * 2);

        test.is_cut_off = false;
        test.send(Event::Tick);
        assert_eq!((test.count("Open"), test.assigned.len()), (1, 1));
        assert_eq!(scopes(&test), []);
    }
}

#[test]
fn first_claim_resets_stale_clients() {
    let test = Fixture::running(&vip("a", 1, &[1]));
    assert_eq!(scopes(&test), [ResetScope::StaleClients]);
    test.assert_order(&["AddAddresses", "ResetConnections"]);
}

#[test]
fn reload_ends_the_keeping_of_addresses() {
    let mut test = lose_lease();
    test.send_and_run(Event::Reload(config(&vip("a", 1, &[2]))), MILLISECOND);
    assert!(test.assigned.is_empty());
}

#[test]
fn stop_waits_for_the_resets() {
    let mut test = move_away(Fixture::running(&vip("a", 1, &[1])));
    test.send(Event::Stop);

    assert_eq!(scopes(&test).len(), 2);
    test.assert_order(&["ResetConnections", "RemoveAddresses", "Stopped"]);
}

#[test]
fn kernel_without_support_keeps_no_address() {
    let mut test = Fixture::with_setup(&vip("a", 1, &[1]), |setup| {
        setup.can_reset_connections = false;
    });
    test.send(Event::Tick);

    let mut test = move_away(test);
    assert!(test.assigned.is_empty());
    test.send(Event::Tick);
    assert_eq!(scopes(&test), []);
}
