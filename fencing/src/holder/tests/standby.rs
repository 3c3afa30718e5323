//! The pace of a session without a grant.

use super::*;
use std::assert_matches;

/// A candidate for `web`, whose last renewal was sent at `at(5)`.
fn standby() -> (Fixture, SessionId) {
    let (mut fixture, sid) = Fixture::campaigning();
    fixture.deliver_state(at(0));

    // The first quorum causes a second renewal at once.
    acknowledge(&mut fixture, at(5), sid);
    acknowledge(&mut fixture, at(6), sid);
    (fixture, sid)
}

/// Delivers a quorum for the last renewal.
fn acknowledge(fixture: &mut Fixture, now: LeaseInstant, sid: SessionId) -> Vec<Action> {
    let seq = fixture.seq;
    let mut actions = Vec::new();
    for voter in [2, 3] {
        fixture.seq = seq;
        actions.extend(fixture.ack(now, sid, voter, &voters(1, &[1, 2, 3])));
    }

    actions
}

fn has_claim(actions: &[Action]) -> bool {
    actions
        .iter()
        .any(|action| matches!(action, Action::Claim(..)))
}

fn grant(fixture: &mut Fixture, now: LeaseInstant, sid: SessionId) -> Vec<Action> {
    fixture.append(&Command::Grant {
        grants: vec![(web(), sid)],
    });
    fixture.deliver_state(now)
}

#[test]
fn standby_renews_once_per_lease() {
    let (mut fixture, sid) = standby();
    assert_eq!(fixture.holder.next_deadline(at(6)), Some(at(805)));

    fixture.handle(at(805), Event::Tick);
    assert_eq!(
        acknowledge(&mut fixture, at(806), sid),
        [Action::Arm(at(1805))]
    );
    assert_eq!(fixture.holder.next_deadline(at(806)), Some(at(1605)));
}

#[test]
fn standby_that_needs_its_lease_keeps_the_full_pace() {
    let (mut fixture, _) = standby();
    fixture.handle(at(10), Event::SetLeaseNeeded(true));
    assert_eq!(fixture.holder.next_deadline(at(10)), Some(at(205)));
}

#[test]
fn standby_survives_the_same_stall_as_a_holder() {
    let (mut fixture, sid) = standby();
    fixture.handle(at(805 + 799), Event::Tick);
    assert_eq!(fixture.holder.live_session(), Some(sid));

    fixture.handle(at(805 + 800), Event::Tick);
    assert_eq!(fixture.holder.live_session(), None);
}

#[test]
fn grant_is_claimed_at_once_if_the_last_renewal_is_recent() {
    let (mut fixture, sid) = standby();
    assert!(has_claim(&grant(&mut fixture, at(100), sid)));
}

#[test]
fn grant_waits_for_a_renewal_if_the_last_one_is_old() {
    // At the second time, the lease has already ended.
    for granted_at in [700, 1100] {
        let (mut fixture, sid) = standby();
        let actions = grant(&mut fixture, at(granted_at), sid);
        assert_matches!(actions[..], [Action::SendRenew(..)], "{actions:?}");

        let actions = acknowledge(&mut fixture, at(granted_at + 1), sid);
        assert_eq!(actions[0], Action::Arm(at(granted_at) + TTL));
        assert!(has_claim(&actions));

        let next = fixture.holder.next_deadline(at(granted_at + 1));
        assert_eq!(next, Some(at(granted_at + 200)));
    }
}

#[test]
fn grant_is_not_reported_while_the_session_may_outlast_its_lease() {
    let (mut fixture, sid) = standby();
    let actions = grant(&mut fixture, at(700), sid);
    let [Action::SendRenew(_, renew)] = &actions[..] else {
        panic!("{actions:?}");
    };
    assert!(renew.acted_index < fixture.index);

    acknowledge(&mut fixture, at(701), sid);
    let actions = fixture.handle(at(900), Event::Tick);
    let [Action::SendRenew(_, renew)] = &actions[..] else {
        panic!("{actions:?}");
    };
    assert_eq!(renew.acted_index, fixture.index);
}

#[test]
fn standby_gives_a_head_start_for_one_lease_after_its_own_has_lapsed() {
    let (mut fixture, sid) = standby();
    let mut renew_at = |millis| {
        let actions = fixture.handle(at(millis), Event::Tick);
        let [Action::SendRenew(_, renew)] = &actions[..] else {
            panic!("{actions:?} at {millis}");
        };
        acknowledge(&mut fixture, at(millis), sid);
        renew.gives_head_start
    };

    let times = [1100, 1300, 1500, 1700, 1900, 2100, 2900];
    assert_eq!(
        times.map(&mut renew_at),
        [true, true, true, true, true, false, false]
    );
}
