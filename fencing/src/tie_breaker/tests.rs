use super::*;

const TTL: Duration = Duration::from_secs(1);
const NEXT_EPOCH: ClusterEpoch = ClusterEpoch {
    counter: 2,
    first_token: 1000,
};
const STANDBY: Conditions = Conditions {
    epoch: ClusterEpoch::FIRST,
    next_epoch: NEXT_EPOCH,
    has_lower_id: false,
    is_sole_voter: false,
    can_serve: true,
    ttl: TTL,
    promise: TTL,
};
const VOTER: Conditions = Conditions {
    is_sole_voter: true,
    ..STANDBY
};
const WAITING_PEER: Beacon = Beacon {
    has_mandate: false,
    epoch: 1,
    is_sole_voter: false,
    has_lower_id: true,
};
/// More rounds than a wait takes, or than a mandate lasts.
const LONG: u32 = 20;

struct Director {
    machine: TieBreaker,
    now: LeaseInstant,
}

impl Director {
    /// A director whose peer has just answered a ping.
    fn connected(conditions: Conditions) -> Self {
        let now = LeaseInstant::default() + TTL;
        let mut machine = TieBreaker::new(now, conditions, None);
        machine.on_pong(now, now);
        Self { machine, now }
    }

    /// Runs `count` rounds, each followed by `receive`.
    fn run(&mut self, count: u32, mut receive: impl FnMut(&mut TieBreaker, LeaseInstant)) -> Stage {
        for _ in 0..count {
            self.now = self.now + PROBE_INTERVAL;
            self.machine.poll(self.now);
            receive(&mut self.machine, self.now);
        }
        self.machine.status(self.now).stage
    }

    fn may_promise(&self) -> bool {
        self.machine
            .promises_until()
            .is_some_and(|end| !self.now.reached(end))
    }
}

fn answer(machine: &mut TieBreaker, now: LeaseInstant) {
    machine.on_answer(now, now);
}

#[test]
fn dead_tie_breaker_changes_nothing_while_the_peer_answers() {
    let mut voter = Director::connected(VOTER);
    assert_eq!(
        voter.run(LONG * 2, |machine, now| machine.on_pong(now, now)),
        Stage::Connected
    );
    assert!(voter.may_promise());
    assert!(!voter.machine.status(voter.now).is_answering);
    assert_eq!(voter.machine.stored_mandate(), None);
}

#[test]
fn lapsed_voter_must_wait_and_begin_an_epoch() {
    let mut voter = Director::connected(VOTER);
    assert_eq!(voter.run(LONG, answer), Stage::Alone);
    assert!(voter.may_promise());

    assert_eq!(voter.run(LONG, |_, _| {}), Stage::Waiting);
    assert_eq!(voter.run(LONG / 2, answer), Stage::Waiting);
    assert_eq!(voter.run(LONG / 2, answer), Stage::TakingOver(NEXT_EPOCH));
    assert!(!voter.may_promise());

    voter.machine.set_conditions(Conditions {
        epoch: NEXT_EPOCH,
        ..VOTER
    });
    assert!(voter.may_promise());
}

#[test]
fn queued_answer_does_not_extend_the_mandate() {
    let mut voter = Director::connected(VOTER);
    voter.run(LONG, answer);

    let paused_at = voter.now;
    voter.now = voter.now + TTL;
    voter.run(1, |machine, now| machine.on_answer(now, paused_at));
    assert!(!voter.may_promise());
}

#[test]
fn sign_of_the_peer_or_gap_in_the_answers_restarts_the_wait() {
    let mut standby = Director::connected(STANDBY);
    for _ in 0..3 {
        assert_eq!(standby.run(LONG / 2, answer), Stage::Waiting);
        standby.machine.on_peer_sign(standby.now);
        assert_eq!(standby.run(LONG / 2, answer), Stage::Waiting);
        standby.run(4, |_, _| {});
    }
    assert_eq!(standby.run(LONG, answer), Stage::TakingOver(NEXT_EPOCH));
}

#[test]
fn director_that_cannot_serve_leaves_the_vips_to_its_peer() {
    let mut standby = Director::connected(Conditions {
        can_serve: false,
        ..STANDBY
    });
    assert_eq!(standby.run(LONG * 2, answer), Stage::Waiting);

    let mut voter = Director::connected(Conditions {
        can_serve: false,
        ..VOTER
    });
    assert_eq!(
        voter.run(LONG, answer),
        Stage::Alone,
        "nobody else wants them"
    );
    voter.machine.on_beacon(voter.now, WAITING_PEER);
    assert_eq!(voter.run(LONG, answer), Stage::Waiting);
}

#[test]
fn ping_is_not_answered_until_an_unfinished_takeover_has_lapsed() {
    let mut standby = Director::connected(STANDBY);
    assert_eq!(standby.run(LONG, answer), Stage::TakingOver(NEXT_EPOCH));
    let stored = standby.machine.stored_mandate().unwrap();

    let mut answered_at = None;
    standby.run(LONG, |machine, now| {
        answer(machine, now);
        if machine.on_ping(now) {
            answered_at.get_or_insert(now);
        }
    });
    assert!(
        answered_at
            .unwrap()
            .reached(stored.confirmed_at + MANDATE_DURATION + TTL)
    );
}

#[test]
fn beacon_of_another_cluster_or_an_ordinary_request_is_ignored() {
    let cluster = ClusterId(0);
    assert_eq!(
        Beacon::decode(WAITING_PEER.encode(cluster), cluster),
        Some(WAITING_PEER)
    );
    assert_eq!(
        Beacon::decode(WAITING_PEER.encode(ClusterId(1)), cluster),
        None
    );
    assert_eq!(Beacon::decode([0; 6], cluster), None);
    assert_eq!(Beacon::decode([0xff; 6], ClusterId(u128::MAX)), None);
}
