//! The resets of TCP connections after a release and a claim.

use super::connection_replay::{add_standby, start_move};
use super::*;
use hamesh_state::cause::{FenceCause, ReleaseCause};
use hamesh_state::command::HeirChoice;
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
    cut_off(Fixture::running(&vip("a", 1, &[1])))
}

fn cut_off(mut test: Fixture) -> Fixture {
    test.is_cut_off = true;
    while test.count("Close") == 0 {
        test.send_and_run(Event::Tick, MILLISECOND);
    }
    test
}

/// Cuts the holder off until its lease expires. The Raft log then gives the group `a` to the heir:
/// the standby lb2, which was chosen in advance to take over.
///
/// Returns the former holder, still cut off, and the session ID of lb2.
fn lose_lease_to_heir() -> (Fixture, SessionId) {
    let (mut test, heir) = add_standby(Fixture::running(&vip("a", 1, &[1])));
    let holder = test.session();
    name_heir(&mut test, heir);

    let mut test = cut_off(test);
    expire(&mut test, holder);
    test.send_and_run(Event::Tick, SECOND / 2);
    assert_eq!(test.state.holder("a").unwrap().sid, heir);
    (test, heir)
}

fn name_heir(test: &mut Fixture, heir: SessionId) {
    test.commit(&Command::ChooseHeirs(vec![HeirChoice {
        group: "a".into(),
        token: test.state.holder("a").unwrap().token,
        heir: Some(heir),
    }]));
}

fn expire(test: &mut Fixture, sid: SessionId) {
    test.commit(&Command::Fence {
        sid,
        cause: FenceCause::Idle,
    });
    test.commit(&Command::Expire {
        sid,
        measured_by: Leadership {
            term: 1,
            node: NODE,
        },
        grants: Vec::new(),
    });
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
fn promotion_of_an_heir_without_a_lease_resets_nothing() {
    let (mut test, heir) = lose_lease_to_heir();
    assert_eq!(scopes(&test), []);

    expire(&mut test, heir);
    test.is_cut_off = false;
    test.send(Event::Tick);
    assert_eq!((test.count("Open"), test.assigned.len()), (1, 1));
    assert_eq!(scopes(&test), []);
}

#[test]
fn heir_counts_as_holder_once_it_has_a_successor() {
    let (mut test, _) = lose_lease_to_heir();
    test.is_cut_off = false;
    test.send(Event::Tick);

    let session = test.session();
    name_heir(&mut test, session);
    test.send(Event::Tick);
    assert_eq!(
        scopes(&test),
        [ResetScope::RemoteClients, ResetScope::Remaining]
    );
}

#[test]
fn quick_failback_from_an_heir_resets_stale_clients() {
    let (mut test, heir) = lose_lease_to_heir();
    test.is_cut_off = false;
    test.send(Event::Tick);

    test.prepare_transfer(heir, test.session(), ReleaseCause::Pinned);
    let token = test.state.transfer("a").unwrap().token;
    let from = test.state.holder_node("a").unwrap();
    test.send(Event::Message(from, Message::TransferReady(token)));
    assert_eq!(scopes(&test), [ResetScope::StaleClients]);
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
