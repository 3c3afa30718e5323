//! Directors that must give way: behind their own firewall, or after their replacement.

use super::*;

/// Runs one round on each director, and delivers the beacons. `is_blocked` tells whose firewall
/// drops all IP traffic.
fn exchange(pair: &mut [Director; 2], is_blocked: [bool; 2]) -> [Stage; 2] {
    [0, 1].map(|own| {
        let beacon = pair[1 - own].beacon;
        pair[own].run(1, |machine, now| {
            machine.on_firewall_test(now, !is_blocked[own]);
            if let Some(beacon) = beacon {
                machine.on_beacon(now, beacon);
            }
            answer(machine, now);
        })
    })
}

fn connected_pair() -> [Director; 2] {
    [SoleVoter, NonVoter].map(|suffrage| Director::connected(ready(first_log(suffrage))))
}

#[test]
fn blocked_holder_gives_way_to_a_standby() {
    let mut pair = connected_pair();
    let takeover = (0..LONG * 2)
        .map(|_| exchange(&mut pair, [true, false]))
        .find(|[_, standby]| *standby == Stage::TakingOver);

    assert_eq!(takeover, Some([Stage::Waiting, Stage::TakingOver]));
}

#[test]
fn nothing_moves_if_both_are_blocked_and_unblocked_at_about_the_same_time() {
    let mut pair = connected_pair();
    for (rounds, is_blocked) in [
        (2, [true, false]),
        (LONG * 2, [true, true]),
        (2, [true, false]),
        (LONG * 2, [false, false]),
        (LONG * 2, [false, true]),
    ] {
        for _ in 0..rounds {
            assert_ne!(exchange(&mut pair, is_blocked)[1], Stage::TakingOver);
            assert!(pair[0].may_promise(), "{is_blocked:?}");
        }
    }
}

#[test]
fn director_that_never_connected_loses_to_the_standby_but_serves_alone() {
    // All else favours the former director.
    let mut former = Director::booted(ready(first_log(SoleVoter)));
    former.machine.on_peer_sign(former.now);
    let standby = Director::connected(ready(PairLog {
        has_lower_id: false,
        ..first_log(NonVoter)
    }));

    let mut pair = [former, standby];
    for _ in 0..LONG {
        assert_eq!(exchange(&mut pair, [false; 2])[0], Stage::Waiting);
    }
    assert!(pair[1].machine.is_taking_over());
    assert_eq!(pair[0].run(LONG, answer), Stage::TakingOver);
}

#[test]
fn connected_voter_displaces_a_former_director_that_serves() {
    let mut former = Director::booted(ready(first_log(NonVoter)));
    while former.run(1, answer) != Stage::TakingOver {}
    former
        .machine
        .set_conditions(ready(new_log(LogStatus::Intact)));

    let mut voter = Director::connected(ready(PairLog {
        is_peer_granted: true,
        ..first_log(SoleVoter)
    }));
    for _ in 0..LONG * 3 {
        let stage = voter.run(1, |machine, now| {
            if let Some(beacon) = former.beacon {
                machine.on_former_director(now);
                machine.on_beacon(now, beacon);
            }
            pong(machine, now, true);
            answer(machine, now);
        });
        assert_eq!(stage, Stage::Connected);

        former.run(1, |machine, now| {
            if let Some(beacon) = voter.beacon {
                machine.on_beacon(now, beacon);
            }
            answer(machine, now);
        });
    }

    assert!(voter.may_promise());
    assert_eq!(former.machine.mandate, None);
}
