//! What a MASTER does by the clock: adverts, and bursts of gratuitous ARP.

use super::timing::Garp;
use hamesh_fencing::clock::LeaseInstant;
use std::time::Duration;

/// The least time between two answers: a flood of adverts, forged or not, must not turn us into one.
pub const MIN_RESPONSE_GAP: Duration = Duration::from_millis(250);

/// What the gap behind an answering burst grows to while the flood lasts: a burst has many packets.
pub const MAX_BURST_GAP: Duration = Duration::from_secs(8);

/// Adverts of many virtual routers go out together, a hundred times a second at most: each by itself would wake this host and every
/// other one a thousand times. So the second advert of a MASTER comes up to a tenth of its interval early, and each
/// further one an interval later.
fn together(interval: Duration) -> Duration {
    (interval / 10).min(Duration::from_millis(10))
}

/// The timers of one time as MASTER.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Schedule {
    advertise_at: LeaseInstant,
    /// Answering adverts wait until then.
    quiet_until: LeaseInstant,
    burst: Option<Burst>,
    /// Answering bursts wait until then.
    calm_at: LeaseInstant,
    gap: Duration,
}

/// A burst that is to come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Burst {
    at: LeaseInstant,
    rounds: u8,
    /// The one behind it, and its rounds, where that is not the refresh.
    then: Option<(LeaseInstant, u8)>,
}

impl Burst {
    /// With a second one so long behind it, if that is not zero.
    fn new(at: LeaseInstant, rounds: u8, again: Duration) -> Self {
        Self { at, rounds, then: (!again.is_zero()).then_some((at + again, rounds)) }
    }
}

/// What is due.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Due {
    /// An advert.
    pub advert: bool,
    /// A burst of so many rounds.
    pub burst: Option<u8>,
}

impl Schedule {
    /// An advert and a burst are due at once.
    pub fn start(now: LeaseInstant, garp: &Garp) -> Self {
        let burst = (garp.repeat > 0).then_some(Burst::new(now, garp.repeat, garp.delay));
        let calm_at = now + MIN_RESPONSE_GAP;
        Self { advertise_at: now, quiet_until: calm_at, burst, calm_at, gap: MIN_RESPONSE_GAP }
    }

    /// The earliest time something is due.
    pub fn next_deadline(&self) -> LeaseInstant {
        self.burst.map_or(self.advertise_at, |burst| burst.at.earlier(self.advertise_at))
    }

    /// Takes what is due and sets the next times.
    pub fn take_due(&mut self, now: LeaseInstant, interval: Duration, garp: &Garp) -> Due {
        let advert = now.reached(self.advertise_at);
        if advert {
            // In step with the deadline: late wake-ups do not add up, and many routers that missed theirs do not go on together.
            let next = (now + interval).round_down(self.advertise_at, interval);
            self.advertise_at = next.round_down(LeaseInstant::default(), together(interval));
        }
        let Some(burst) = self.burst.filter(|burst| now.reached(burst.at)) else { return Due { advert, burst: None } };
        let refresh = (!garp.refresh.is_zero()).then_some((now + garp.refresh, garp.refresh_repeat));
        let next = burst.then.or(refresh).filter(|(_, rounds)| *rounds > 0);
        self.burst = next.map(|(at, rounds)| Burst { at, rounds, then: None });
        Due { advert, burst: Some(burst.rounds) }
    }

    /// Brings an advert forward: to now, or to the end of the gap behind the last answer. Answers that wait for the same
    /// time are one.
    pub fn advertise_soon(&mut self, now: LeaseInstant) {
        let at = if now.reached(self.quiet_until) { now } else { self.quiet_until };
        self.advertise_at = at.earlier(self.advertise_at);
        self.quiet_until = self.quiet_until.later(self.advertise_at + MIN_RESPONSE_GAP);
    }

    /// Brings a burst forward in the same way, and with it a second one; where it has none, what was to come still does. While it is
    /// asked for again and again the gap doubles.
    pub fn announce_soon(&mut self, now: LeaseInstant, rounds: u8, again: Duration) {
        let (at, gap) =
            if now.reached(self.calm_at) { (now, MIN_RESPONSE_GAP) } else { (self.calm_at, MAX_BURST_GAP.min(self.gap * 2)) };
        if rounds > 0 && self.burst.is_none_or(|burst| !at.reached(burst.at)) {
            let mut burst = Burst::new(at, rounds, again);
            burst.then = burst.then.or(self.burst.map(|later| (later.at, later.rounds)));
            self.burst = Some(burst);
            (self.calm_at, self.gap) = (at + gap, gap);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(1);

    fn at(millis: u64) -> LeaseInstant {
        LeaseInstant::default() + Duration::from_millis(millis)
    }

    /// Asks every millisecond and returns when adverts and bursts went out, in ms.
    fn run(schedule: &mut Schedule, from: u64, to: u64, answers: impl Fn(u64) -> bool) -> (Vec<u64>, Vec<u64>) {
        let (mut adverts, mut bursts) = (vec![], vec![]);
        for ms in from..to {
            if answers(ms) {
                schedule.advertise_soon(at(ms));
                schedule.announce_soon(at(ms), 5, Duration::from_secs(5));
            }
            let due = schedule.take_due(at(ms), INTERVAL, &Garp::default());
            adverts.extend(due.advert.then_some(ms));
            bursts.extend(due.burst.map(|_| ms));
        }
        (adverts, bursts)
    }

    #[test]
    fn bursts_come_at_the_claim_after_five_seconds_and_every_minute() {
        let (adverts, bursts) = run(&mut Schedule::start(at(0), &Garp::default()), 0, 130_000, |_| false);
        assert_eq!(bursts, [0, 5_000, 65_000, 125_000]);
        assert_eq!(adverts, (0..130).map(|s| s * 1000).collect::<Vec<_>>());
    }

    #[test]
    fn the_adverts_of_many_go_out_together_and_none_is_late() {
        for (begun, adverts) in
            [(1_234, [1_234, 2_230, 3_230]), (1_239, [1_239, 2_230, 3_230]), (1_240, [1_240, 2_240, 3_240])]
        {
            let begin = Schedule::start(at(begun), &Garp::default());
            assert_eq!(run(&mut begin.clone(), begun, 4_000, |_| false).0, adverts);
        }
    }

    #[test]
    fn a_flood_of_claims_gets_four_adverts_a_second_and_fewer_and_fewer_bursts() {
        let begin = Schedule::start(at(0), &Garp::default());
        let (adverts, bursts) = run(&mut begin.clone(), 0, 10_000, |ms| (2_000..3_000).contains(&ms));
        assert_eq!(adverts[..8], [0, 1_000, 2_000, 2_250, 2_500, 2_750, 3_000, 4_000]);
        // The last claim of the flood gets one too, and a second one.
        assert_eq!(bursts, [0, 2_000, 2_250, 2_750, 3_750, 8_750]);
        let (_, bursts) = run(&mut begin.clone(), 0, 60_000, |_| true);
        let expected = [0, 250, 750, 1_750, 3_750, 7_750, 12_750, 15_750, 20_750, 23_750, 28_750, 31_750];
        assert_eq!(bursts[..12], expected);
    }

    #[test]
    fn a_claim_a_second_is_no_flood() {
        let (_, bursts) = run(&mut Schedule::start(at(0), &Garp::default()), 0, 5_000, |ms| ms % 1_000 == 500);
        assert_eq!(bursts, [0, 500, 1_500, 2_500, 3_500, 4_500]);
    }

    #[test]
    fn what_is_switched_off_is_not_sent() {
        let zero = Duration::ZERO;
        let once = Garp { repeat: 1, delay: zero, refresh: zero, ..Garp::default() };
        let mut schedule = Schedule::start(at(0), &once);
        assert_eq!(schedule.take_due(at(0), INTERVAL, &once).burst, Some(1));
        for ms in 1..200_000 {
            assert_eq!(schedule.take_due(at(ms), INTERVAL, &once).burst, None);
        }
        schedule.announce_soon(at(200_000), 0, zero);
        assert_eq!(schedule.take_due(at(200_000), INTERVAL, &once).burst, None);
    }

    #[test]
    fn an_answer_of_one_round_does_not_take_the_place_of_what_is_to_come() {
        let garp = Garp::default();
        let mut schedule = Schedule::start(at(0), &garp);
        let mut bursts = vec![];
        for ms in 0..66_000 {
            if ms == 1_000 {
                schedule.announce_soon(at(ms), 1, Duration::ZERO);
            }
            bursts.extend(schedule.take_due(at(ms), INTERVAL, &garp).burst.map(|rounds| (ms, rounds)));
        }
        assert_eq!(bursts, [(0, garp.repeat), (1_000, 1), (5_000, garp.repeat), (65_000, garp.refresh_repeat)]);
    }

    #[test]
    fn a_late_wake_up_sends_one_advert_and_small_delays_do_not_add_up() {
        let garp = Garp::default();
        let mut schedule = Schedule::start(at(0), &garp);
        assert!(schedule.take_due(at(0), INTERVAL, &garp).advert);
        assert!(schedule.take_due(at(1_004), INTERVAL, &garp).advert);
        assert_eq!(schedule.next_deadline(), at(2_000));
        assert!(schedule.take_due(at(7_500), INTERVAL, &garp).advert);
        assert!(!schedule.take_due(at(7_501), INTERVAL, &garp).advert);
        assert_eq!(schedule.next_deadline(), at(8_000));
    }
}
