//! The wait that counts from the peer's last sign.

use super::*;

/// The time from the peer's last answer to the takeover.
fn takeover_time(level: FormatLevel, blind_time: Duration) -> Duration {
    let mut standby = Director::booted(Conditions {
        level,
        ..ready(first_log(NonVoter))
    });
    let last_sign = standby.now;
    let pong = Pong {
        ping: ping(last_sign),
        has_mandate: true,
        blind_time,
        stored_level: level,
    };
    standby.machine.on_pong(last_sign, pong);

    while standby.run(1, answer) != Stage::TakingOver {}
    standby.now.since(last_sign)
}

#[test]
fn wait_counts_from_the_last_sign_only_while_the_peer_is_blind() {
    let wait = short_wait(TTL, TTL);
    let time = takeover_time(SHORT_WAIT_LEVEL, TTL / 3);
    assert!((wait..wait + PROBE_INTERVAL).contains(&time), "{time:?}");

    for blind_time in [PEER_TIMEOUT, Duration::ZERO] {
        let time = takeover_time(SHORT_WAIT_LEVEL, blind_time);
        assert!(time >= wait + PEER_TIMEOUT + MAX_ROUND_TRIP, "{time:?}");
    }
}

#[test]
fn wait_is_long_at_the_first_format_level() {
    let time = takeover_time(FIRST_LEVEL, TTL / 3);
    let shortest = long_wait(TTL) + PEER_TIMEOUT + MAX_ROUND_TRIP;
    assert!(time >= shortest, "{time:?}");
}

#[test]
fn beacon_confirms_only_after_the_blind_time_and_then_ends_it() {
    let blind_time = |voter: &mut Director| {
        let now = voter.now;
        let pong = voter.machine.on_ping(now, ping(now), Service::Standby);
        pong.unwrap().blind_time
    };

    let mut voter = Director::connected(ready(first_log(SoleVoter)));
    let end = voter.machine.promises_until();
    assert_eq!(blind_time(&mut voter), blind_duration(TTL));

    assert_eq!(voter.run(2, answer), Stage::Alone);
    assert_eq!(voter.machine.promises_until(), end);

    voter.run(1, answer);
    assert_ne!(voter.machine.promises_until(), end);
    pong(&mut voter.machine, voter.now, true);
    assert_eq!(blind_time(&mut voter), Duration::ZERO);
}

#[test]
fn outdated_answer_after_a_pause_is_followed_by_a_probe_at_once() {
    // The blind time of the last ping has ended only at the thaw.
    let mut voter = Director::connected(ready(first_log(SoleVoter)));
    let paused_at = voter.now;
    voter.now = paused_at + (mandate_duration(TTL) - MAX_ROUND_TRIP);
    voter.machine.poll(voter.now);
    voter.machine.on_answer(voter.now, paused_at);

    assert!(voter.machine.poll(voter.now).probe.is_some());
    answer(&mut voter.machine, voter.now);
    let end = voter.now + mandate_duration(TTL);
    assert_eq!(voter.machine.promises_until(), Some(end));
}

#[test]
fn renewals_restart_the_wait_of_a_joint_voter_while_it_promises() {
    let mut voter = Director::connected(ready(first_log(Suffrage::JointVoter)));
    let last_promise = voter.machine.promises_until().unwrap();
    let renewing = |machine: &mut TieBreaker, now| {
        machine.on_message(now, false);
        answer(machine, now);
    };

    while voter.run(1, renewing) != Stage::TakingOver {}
    assert!((voter.now + PROBE_INTERVAL).reached(last_promise + TTL));
}

#[test]
fn director_that_has_stored_a_third_member_does_not_take_over() {
    let mut standby = Director::booted(ready(PairLog {
        has_pending_member: true,
        ..first_log(NonVoter)
    }));
    assert_eq!(standby.run(LONG * 2, answer), Stage::Waiting);
}
