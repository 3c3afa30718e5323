//! Directors that must give way behind their own firewall.

use super::*;

/// Runs one round on each director, and delivers the beacons. `is_blocked` tells whose firewall
/// drops all IP traffic.
fn exchange(pair: &mut [Director; 2], is_blocked: [bool; 2]) -> [Stage; 2] {
    [0, 1].map(|own| {
        let beacon = pair[1 - own].beacon;
        pair[own].run(1, |machine, now| {
            machine.on_firewall_test(now, !is_blocked[own]);
            if let Some(beacon) = beacon {
                machine.on_beacon(now, beacon, PEER);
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
