//! Directors that have been replaced, and the members that meet them.

use super::*;

const STRANGER: Sender = Sender {
    is_on_director: false,
    has_greater_mac: false,
};
const SERVING_PEER: Beacon = Beacon {
    has_mandate: true,
    is_sole_voter: true,
    ..WAITING_PEER
};

/// Runs one round on each director, and delivers the beacons. The second has the greater MAC address.
fn exchange(directors: &mut [Director; 2]) -> [Stage; 2] {
    [0, 1].map(|own| {
        let beacon = directors[1 - own].beacon;
        let sender = Sender {
            has_greater_mac: own == 0,
            ..STRANGER
        };
        directors[own].run(1, |machine, now| {
            if let Some(beacon) = beacon {
                machine.on_beacon(now, beacon, sender);
            }
            answer(machine, now);
        })
    })
}

/// Returns the position of the director that takes over. The other one must never serve meanwhile.
fn find_winner(directors: &mut [Director; 2]) -> usize {
    for _ in 0..LONG * 4 {
        let stages = exchange(directors);
        if let Some(winner) = stages.iter().position(|it| *it == Stage::TakingOver) {
            assert!(!directors[1 - winner].may_promise());
            for _ in 0..LONG * 4 {
                assert_eq!(exchange(directors)[1 - winner], Stage::Waiting);
            }
            return winner;
        }
    }
    unreachable!("neither director takes over");
}

/// A director that once had a peer, and was then unplugged.
fn unplugged(suffrage: Suffrage) -> Director {
    let mut director = Director::connected(ready(first_log(suffrage)));
    director.run(LONG, |_, _| {});
    director
}

fn take_over(director: &mut Director) {
    while director.run(1, answer) != Stage::TakingOver {}
    let log = new_log(LogStatus::Intact);
    director.machine.set_conditions(ready(log));
}

#[test]
fn greater_mac_address_wins_between_equal_beacons() {
    let mut directors = [unplugged(NonVoter), unplugged(NonVoter)];
    assert_eq!(find_winner(&mut directors), 1);
}

#[test]
fn equal_beacons_restart_the_wait_even_if_their_sender_does_not_pause() {
    let mut director = unplugged(NonVoter);
    director.run(2, answer);
    let equal = director.beacon.unwrap();
    assert_eq!(director.run_beside(LONG * 2, equal), Stage::Waiting);
}

#[test]
fn lesser_mac_address_gives_way_between_equal_mandates() {
    let mut directors = [unplugged(NonVoter), unplugged(NonVoter)];
    for director in &mut directors {
        take_over(director);
    }

    for _ in 0..LONG {
        exchange(&mut directors);
        assert!(directors[1].may_promise());
    }
    assert!(!directors[0].may_promise());
}

#[test]
fn director_that_has_received_a_mandate_loses_to_the_standby_but_serves_alone() {
    let restarted = Director::booted(ready(first_log(SoleVoter)));
    for mut former in [restarted, unplugged(SoleVoter)] {
        former.run_beside(2, SERVING_PEER);

        // All else favours the former director.
        let standby = Director::connected(ready(PairLog {
            has_lower_id: false,
            ..first_log(NonVoter)
        }));
        let mut directors = [standby, former];
        assert_eq!(find_winner(&mut directors), 0);
        assert_eq!(directors[1].run(LONG, answer), Stage::TakingOver);
    }
}

#[test]
fn vetoed_director_waits_longer_and_gives_way_to_a_member_that_boots() {
    let mut former = unplugged(SoleVoter);
    former.run_beside(2, Beacon::VETO);
    assert_eq!(former.run(LONG + 4, answer), Stage::Waiting);
    take_over(&mut former);

    let member = Director::booted(ready(first_log(NonVoter)));
    assert_eq!(find_winner(&mut [member, former]), 0);
}

#[test]
fn answered_ping_ends_the_effect_of_a_forged_beacon() {
    for forged in [SERVING_PEER, Beacon::VETO] {
        let mut standby = unplugged(NonVoter);
        standby.run(2, answer);
        let original = standby.beacon;

        standby.run_beside(2, forged);
        assert_ne!(standby.beacon, original);

        pong(&mut standby.machine, standby.now, true);
        assert_eq!(standby.run(LONG, answer), Stage::TakingOver);
        assert!(standby.beacon.unwrap().has_current_log);
        assert_eq!(standby.beacon.unwrap().fitness, Fitness::Ready);
    }
}

#[test]
fn veto_does_not_concern_a_director_that_its_peer_pings() {
    let mut voter = Director::connected(ready(first_log(SoleVoter)));
    let stage = voter.run(LONG * 2, |machine, now| {
        machine.on_ping(now, ping(now), Service::Serving);
        machine.on_beacon(now, Beacon::VETO, STRANGER);
        answer(machine, now);
    });

    assert_eq!(stage, Stage::Alone);
    assert_eq!(voter.machine.replaced, Evidence::None);
}

#[test]
fn connected_voter_displaces_a_former_director_even_if_it_cannot_serve_itself() {
    let mut former = unplugged(NonVoter);
    take_over(&mut former);

    let mut voter = Director::connected(with_fitness(first_log(SoleVoter), Fitness::Faulty));
    for _ in 0..LONG * 3 {
        let stage = voter.run(1, |machine, now| {
            pong(machine, now, true);
            if let Some(beacon) = former.beacon {
                machine.on_beacon(now, beacon, STRANGER);
            }
            answer(machine, now);
        });
        assert_eq!(stage, Stage::Connected);

        match voter.beacon {
            Some(beacon) => former.run_beside(1, beacon),
            None => former.run(1, answer),
        };
    }

    assert!(voter.may_promise());
    assert_eq!(former.machine.mandate, None);
}

#[test]
fn reunited_pair_outwaits_a_foreign_mandate_once() {
    let rounds_until_advance = |sender| {
        let mut voter = Director::booted(ready(first_log(SoleVoter)));
        (0..LONG * 2).find(|_| {
            voter.run(1, |machine, now| {
                machine.on_beacon(now, SERVING_PEER, sender);
                pong(machine, now, false);
            });
            voter.epoch_change().is_some()
        })
    };

    assert!(PROBE_INTERVAL * rounds_until_advance(PEER).unwrap() < MAX_ANSWER_GAP);
    let delay = PROBE_INTERVAL * rounds_until_advance(STRANGER).unwrap();
    assert!(delay >= mandate_duration(TTL) + MAX_ANSWER_GAP, "{delay:?}");
}

#[test]
fn vetoed_director_shows_its_mandate_before_it_gives_way() {
    let mut director = unplugged(NonVoter);
    director.run_beside(1, Beacon::VETO);
    take_over(&mut director);

    director.run_beside(1, WAITING_PEER);
    director.run(4, answer);
    assert!(director.beacon.is_some_and(|beacon| beacon.has_mandate));
}

#[test]
fn started_pair_listens_only_once_it_is_on_the_lan() {
    let mut voter = Director::joining_lan(ready(first_log(SoleVoter)));
    let without_mandate = |machine: &mut TieBreaker, now| pong(machine, now, false);
    voter.run(LONG, without_mandate);
    assert_eq!(voter.epoch_change(), None);

    voter.machine.start_listening(voter.now);
    voter.run(1, without_mandate);
    assert_eq!(voter.epoch_change(), None);

    // The tie-breaker has never answered.
    voter.run(LONG / 2, without_mandate);
    assert!(voter.epoch_change().is_some());
}
