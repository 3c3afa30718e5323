//! The resets of TCP connections after a release and a claim.

use super::connection_replay::{add_standby, add_standby_with_priority, start_move};
use super::late_gossip::advert_for;
use super::*;
use hamesh_state::cause::{FenceCause, ReleaseCause};
use hamesh_state::command::HeirChoice;
use std::net::SocketAddr;

const MILLISECOND: Duration = Duration::from_millis(1);
/// The priority of the director under test.
const OWN_PRIORITY: u8 = 100;
const BOTH_RESETS: [ResetScope; 2] = [ResetScope::RemoteClients, ResetScope::Remaining];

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
    lose_lease_with("", OWN_PRIORITY)
}

/// As [`lose_lease_to_heir`], with further `keys` for the group.
fn lose_lease_with(keys: &str, heir_priority: u8) -> (Fixture, SessionId) {
    let test = Fixture::running(&(vip("a", 1, &[1]) + keys));
    let (mut test, heir) = add_standby_with_priority(test, heir_priority);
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
        gated: [address(1)].into(),
    };
    assert_eq!(resets(&test)[0], &reset);
    assert_eq!(resets(&test)[1].scope, ResetScope::Remaining);
    assert!(resets(&test)[1].gated.is_empty());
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

/// Reconnects the former holder, and makes it the heir of the new one.
fn become_heir(test: &mut Fixture) {
    test.is_cut_off = false;
    test.send(Event::Tick);
    assert_eq!(scopes(test), []);

    let session = test.session();
    name_heir(test, session);
    test.send(Event::Tick);
}

#[test]
fn heir_counts_as_holder_once_it_has_a_successor() {
    let (mut test, _) = lose_lease_to_heir();
    become_heir(&mut test);
    assert_eq!(scopes(&test), BOTH_RESETS);
}

#[test]
fn lost_lease_resets_nothing_only_if_the_director_preempts_at_once() {
    for (keys, heir_priority, expected) in [
        ("", OWN_PRIORITY - 1, &[][..]),
        ("", OWN_PRIORITY + 1, &BOTH_RESETS),
        ("nopreempt = true", OWN_PRIORITY - 1, &BOTH_RESETS),
        ("preempt_delay = '1s'", OWN_PRIORITY - 1, &BOTH_RESETS),
    ] {
        let (mut test, _) = lose_lease_with(keys, heir_priority);
        become_heir(&mut test);
        assert_eq!(scopes(&test), expected, "{keys} {heir_priority}");
    }
}

/// A holder whose standby has a lower priority, and the address 10.0.0.77.
fn outranking_holder() -> Fixture {
    let (mut test, _) = add_standby(Fixture::running(&vip("a", 1, &[1])));
    test.send(gossip_of_peer(peer_link(address(77), [77; 6])));
    test
}

fn advert_of_standby() -> Event {
    advert_for(&vip("a", 1, &[1]), 77, 255, 50)
}

#[test]
fn director_that_hears_the_new_holder_without_a_mesh_resets_from_the_kept_address() {
    let mut test = outranking_holder();
    test.send(Event::Peers(PeerLinks::default()));
    let mut test = cut_off(test);

    test.send_and_run(advert_of_standby(), SECOND * 9 / 10);
    assert_eq!((scopes(&test).len(), test.assigned.len()), (0, 1));

    test.send_and_run(advert_of_standby(), SECOND / 2);
    assert_eq!(scopes(&test), BOTH_RESETS);
    test.assert_order(&["ResetConnections", "RemoveAddresses"]);
}

#[test]
fn connected_director_without_a_new_lease_resets_later() {
    let mut test = cut_off(outranking_holder());
    test.send_and_run(advert_of_standby(), SECOND * 3);
    assert_eq!((scopes(&test).len(), test.assigned.len()), (0, 1));

    test.send_and_run(advert_of_standby(), SECOND * 2);
    assert_eq!(scopes(&test), BOTH_RESETS);
}

#[test]
fn restart_to_follow_a_later_log_resets_nothing_but_a_stop_does() {
    let mut rejoining = outranking_holder();
    rejoining.is_cut_off = true;
    rejoining.director.handle_event(Event::Superseded);
    rejoining.send_and_run(advert_of_standby(), MILLISECOND);
    rejoining.send(Event::Stop);
    assert_eq!(rejoining.count("Stopped"), 1);
    assert_eq!((scopes(&rejoining).len(), rejoining.assigned.len()), (0, 0));

    let mut stopping = cut_off(outranking_holder());
    stopping.send_and_run(advert_of_standby(), MILLISECOND);
    stopping.send(Event::Stop);
    assert_eq!(scopes(&stopping), BOTH_RESETS);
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
