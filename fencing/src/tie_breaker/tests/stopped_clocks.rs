//! A director whose peer has taken over while its own clocks stood still.

use super::*;

fn peer_log() -> FollowedLog {
    FollowedLog {
        origin: NEXT_EPOCH.log_origin(),
        epoch: NEXT_EPOCH,
    }
}

fn serving_voter() -> Director {
    let voter = Director::connected(ready(first_log(SoleVoter)));
    assert!(voter.may_promise());
    voter
}

#[test]
fn later_log_of_the_peer_ends_the_mandate_once() {
    let mut voter = serving_voter();
    assert!(voter.machine.on_peer_log(voter.now, peer_log()));
    assert!(!voter.may_promise());
    assert!(voter.machine.suggests_stopped_clocks(voter.now, peer_log()));

    assert!(!voter.machine.on_peer_log(voter.now, peer_log()));
}

#[test]
fn later_epoch_of_the_same_log_ends_nothing() {
    let mut voter = serving_voter();
    let advanced = FollowedLog {
        origin: first_log(SoleVoter).origin,
        ..peer_log()
    };

    assert!(!voter.machine.on_peer_log(voter.now, advanced));
    assert!(voter.may_promise());
}

#[test]
fn earlier_log_of_the_peer_does_not_cancel_a_takeover() {
    let mut standby = Director::connected(ready(first_log(NonVoter)));
    assert_eq!(standby.run(LONG, answer), Stage::TakingOver);
    let log = new_log(LogStatus::Unstored);
    standby.machine.set_conditions(ready(log));

    let earlier = FollowedLog {
        origin: ClusterEpoch::FIRST.log_origin(),
        epoch: ClusterEpoch::FIRST,
    };
    assert!(!standby.machine.on_peer_log(standby.now, earlier));
    assert!(standby.may_promise());
}

#[test]
fn queued_pong_does_not_restore_the_mandate() {
    let mut voter = serving_voter();
    let queued = Pong {
        has_mandate: true,
        ..Pong::new(ping(voter.now))
    };

    voter.now = voter.now + PROBE_INTERVAL;
    voter.machine.on_peer_log(voter.now, peer_log());
    voter.machine.on_pong(voter.now, queued);
    assert!(!voter.may_promise());
}

#[test]
fn superseded_director_serves_again_only_after_a_whole_wait() {
    let mut voter = serving_voter();
    voter.machine.on_peer_log(voter.now, peer_log());

    assert_eq!(voter.run(LONG / 2, answer), Stage::Waiting);
    assert_eq!(voter.run(LONG / 2, answer), Stage::TakingOver);
}
