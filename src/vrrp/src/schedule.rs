//! The timers of a MASTER: advertisements and bursts of gratuitous ARP or neighbour advertisements.

use super::timing::Garp;
use hamesh_fencing::clock::LeaseInstant;
use std::time::Duration;

/// The minimum time between responses to received advertisements, so that a flood is not amplified.
pub const MIN_RESPONSE_GAP: Duration = Duration::from_millis(250);

/// The limit of the exponential backoff between response bursts.
pub const MAX_BURST_GAP: Duration = Duration::from_secs(8);

/// The upper limit of [`batch_granularity`].
const MAX_BATCH_GRANULARITY: Duration = Duration::from_millis(10);

/// An interval has at least this many steps of [`batch_granularity`].
const MIN_BATCHES_PER_INTERVAL: u32 = 10;

/// Returns the granularity to which advertisement deadlines are rounded down.
///
/// The rounding lets many virtual routers send in one wake-up. It makes the second advertisement of
/// a MASTER early by up to a tenth of the interval.
fn batch_granularity(interval: Duration) -> Duration {
    (interval / MIN_BATCHES_PER_INTERVAL).min(MAX_BATCH_GRANULARITY)
}

/// The timers from entering MASTER until leaving it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Schedule {
    /// When the next advertisement is due.
    advertise_at: LeaseInstant,
    /// The earliest time for the next response advertisement.
    advert_holdoff: LeaseInstant,
    /// The end of the last pause of the advertisements.
    paused_until: LeaseInstant,
    /// The next burst of announcements, if one is scheduled.
    burst: Option<Burst>,
    /// The earliest time for the next response burst.
    burst_holdoff: LeaseInstant,
    /// The current backoff between response bursts.
    burst_gap: Duration,
}

/// A scheduled burst of announcements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Burst {
    at: LeaseInstant,
    rounds: u8,
    is_refresh: bool,
    /// The burst after this one. With `None`, the periodic refresh follows.
    follow_up: Option<FollowUp>,
}

/// A burst that is scheduled once the previous one has been sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FollowUp {
    at: LeaseInstant,
    rounds: u8,
    is_refresh: bool,
}

impl Burst {
    /// Schedules a burst, and a second one unless `repeat_delay` is zero.
    fn new(at: LeaseInstant, rounds: u8, repeat_delay: Duration) -> Self {
        Self {
            at,
            rounds,
            is_refresh: false,
            follow_up: (!repeat_delay.is_zero()).then_some(FollowUp {
                at: at + repeat_delay,
                rounds,
                is_refresh: false,
            }),
        }
    }
}

/// The packets to send now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Due {
    /// Whether to send an advertisement.
    pub advert: bool,
    /// The number of announcement rounds to send.
    pub burst: Option<u8>,
}

impl Schedule {
    /// Creates a schedule in which an advertisement and the first burst are due immediately.
    pub fn start(now: LeaseInstant, garp: &Garp) -> Self {
        let burst = (garp.repeat > 0).then_some(Burst::new(now, garp.repeat, garp.delay));
        let burst_holdoff = now + MIN_RESPONSE_GAP;

        Self {
            advertise_at: now,
            advert_holdoff: burst_holdoff,
            paused_until: now,
            burst,
            burst_holdoff,
            burst_gap: MIN_RESPONSE_GAP,
        }
    }

    /// When to call [`Self::take_due`].
    pub fn next_deadline(&self) -> LeaseInstant {
        match self.burst {
            Some(burst) => burst.at.earlier(self.advertise_at),
            None => self.advertise_at,
        }
    }

    /// Whether the next burst is scheduled, and is not the periodic refresh.
    pub fn has_pending_burst(&self) -> bool {
        self.burst.is_some_and(|burst| !burst.is_refresh)
    }

    /// Returns the packets that are due and advances the timers.
    pub fn take_due(&mut self, now: LeaseInstant, interval: Duration, garp: &Garp) -> Due {
        let advert = now.reached(self.advertise_at);
        if advert {
            // Keep the phase of the previous deadline, so that a late wake-up neither causes drift
            // nor synchronises the routers.
            let next = (now + interval).round_down(self.advertise_at, interval);
            self.advertise_at =
                next.round_down(LeaseInstant::default(), batch_granularity(interval));
        }

        Due {
            advert,
            burst: self.take_due_burst(now, garp),
        }
    }

    /// Returns the rounds of the burst that is due, if any, and schedules the next burst.
    fn take_due_burst(&mut self, now: LeaseInstant, garp: &Garp) -> Option<u8> {
        let burst = self.burst?;
        if !now.reached(burst.at) {
            return None;
        }

        let refresh = (!garp.refresh.is_zero()).then_some(FollowUp {
            at: now + garp.refresh,
            rounds: garp.refresh_repeat,
            is_refresh: true,
        });
        self.burst = match burst.follow_up.or(refresh) {
            Some(next) if next.rounds > 0 => Some(Burst {
                at: next.at,
                rounds: next.rounds,
                is_refresh: next.is_refresh,
                follow_up: None,
            }),
            Some(_) | None => None,
        };

        Some(burst.rounds)
    }

    /// Schedules an advertisement as early as [`MIN_RESPONSE_GAP`] allows.
    ///
    /// Requests that arrive before it is sent are merged into it.
    pub fn advertise_soon(&mut self, now: LeaseInstant) {
        let at = if now.reached(self.advert_holdoff) {
            now
        } else {
            self.advert_holdoff
        };

        self.advertise_at = at.earlier(self.advertise_at);
        self.advert_holdoff = self
            .advert_holdoff
            .later(self.advertise_at + MIN_RESPONSE_GAP);
    }

    /// Sends no advertisement before `until`, unless [`Self::advertise_soon`] requests one.
    pub fn pause_adverts(&mut self, until: LeaseInstant) {
        self.advertise_at = self.advertise_at.later(until);
        self.paused_until = until;
    }

    /// Whether the time of [`Self::pause_adverts`] has not come yet.
    pub fn are_adverts_paused(&self, now: LeaseInstant) -> bool {
        !now.reached(self.paused_until)
    }

    /// Schedules a burst as early as the backoff allows. A request during the backoff doubles it.
    ///
    /// A second burst follows after `repeat_delay`. If that is zero, the previously scheduled burst
    /// follows instead.
    pub fn announce_soon(&mut self, now: LeaseInstant, rounds: u8, repeat_delay: Duration) {
        let (at, gap) = if now.reached(self.burst_holdoff) {
            (now, MIN_RESPONSE_GAP)
        } else {
            (self.burst_holdoff, MAX_BURST_GAP.min(self.burst_gap * 2))
        };

        let is_already_scheduled = self.burst.is_some_and(|pending| at.reached(pending.at));
        if rounds == 0 || is_already_scheduled {
            return;
        }

        let mut burst = Burst::new(at, rounds, repeat_delay);
        if burst.follow_up.is_none() {
            burst.follow_up = self.burst.map(|later| FollowUp {
                at: later.at,
                rounds: later.rounds,
                is_refresh: later.is_refresh,
            });
        }

        self.burst = Some(burst);
        self.burst_holdoff = at + gap;
        self.burst_gap = gap;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(1);

    fn at(millis: u64) -> LeaseInstant {
        LeaseInstant::default() + Duration::from_millis(millis)
    }

    /// Polls every millisecond. Returns the times of the advertisements and of the bursts.
    fn run(
        schedule: &mut Schedule,
        from: u64,
        to: u64,
        responds: impl Fn(u64) -> bool,
    ) -> (Vec<u64>, Vec<u64>) {
        let (mut adverts, mut bursts) = (vec![], vec![]);
        for ms in from..to {
            if responds(ms) {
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
    fn default_bursts_at_start_after_five_seconds_and_every_minute() {
        let (adverts, bursts) = run(
            &mut Schedule::start(at(0), &Garp::default()),
            0,
            130_000,
            |_| false,
        );
        assert_eq!(bursts, [0, 5_000, 65_000, 125_000]);
        assert_eq!(adverts, (0..130).map(|s| s * 1000).collect::<Vec<_>>());
    }

    #[test]
    fn refresh_is_no_pending_burst() {
        let mut schedule = Schedule::start(at(0), &Garp::default());
        run(&mut schedule, 0, 4_000, |_| false);
        assert!(schedule.has_pending_burst());

        run(&mut schedule, 4_000, 6_000, |_| false);
        assert!(!schedule.has_pending_burst());

        schedule.announce_soon(at(6_000), 1, Duration::ZERO);
        assert!(schedule.has_pending_burst());

        run(&mut schedule, 6_000, 7_000, |_| false);
        assert!(!schedule.has_pending_burst());
    }

    #[test]
    fn adverts_are_aligned_for_batching_and_never_late() {
        for (started, adverts) in [
            (1_234, [1_234, 2_230, 3_230]),
            (1_239, [1_239, 2_230, 3_230]),
            (1_240, [1_240, 2_240, 3_240]),
        ] {
            let schedule = Schedule::start(at(started), &Garp::default());
            assert_eq!(
                run(&mut schedule.clone(), started, 4_000, |_| false).0,
                adverts
            );
        }
    }

    #[test]
    fn flood_limits_adverts_and_backs_off_bursts() {
        let schedule = Schedule::start(at(0), &Garp::default());
        let (adverts, bursts) = run(&mut schedule.clone(), 0, 10_000, |ms| {
            (2_000..3_000).contains(&ms)
        });
        assert_eq!(
            adverts[..8],
            [0, 1_000, 2_000, 2_250, 2_500, 2_750, 3_000, 4_000]
        );
        // The last packet of the flood also causes a burst and its repetition.
        assert_eq!(bursts, [0, 2_000, 2_250, 2_750, 3_750, 8_750]);
        let (_, bursts) = run(&mut schedule.clone(), 0, 60_000, |_| true);
        let expected = [
            0, 250, 750, 1_750, 3_750, 7_750, 12_750, 15_750, 20_750, 23_750, 28_750, 31_750,
        ];
        assert_eq!(bursts[..12], expected);
    }

    #[test]
    fn one_response_per_second_causes_no_backoff() {
        let (_, bursts) = run(
            &mut Schedule::start(at(0), &Garp::default()),
            0,
            5_000,
            |ms| ms % 1_000 == 500,
        );
        assert_eq!(bursts, [0, 500, 1_500, 2_500, 3_500, 4_500]);
    }

    #[test]
    fn disabled_bursts_are_not_sent() {
        let zero = Duration::ZERO;
        let once = Garp {
            repeat: 1,
            delay: zero,
            refresh: zero,
            ..Garp::default()
        };
        let mut schedule = Schedule::start(at(0), &once);
        assert_eq!(schedule.take_due(at(0), INTERVAL, &once).burst, Some(1));
        for ms in 1..200_000 {
            assert_eq!(schedule.take_due(at(ms), INTERVAL, &once).burst, None);
        }
        schedule.announce_soon(at(200_000), 0, zero);
        assert_eq!(schedule.take_due(at(200_000), INTERVAL, &once).burst, None);
    }

    #[test]
    fn single_response_burst_keeps_scheduled_burst() {
        let garp = Garp::default();
        let mut schedule = Schedule::start(at(0), &garp);
        let mut bursts = vec![];
        for ms in 0..66_000 {
            if ms == 1_000 {
                schedule.announce_soon(at(ms), 1, Duration::ZERO);
            }
            bursts.extend(
                schedule
                    .take_due(at(ms), INTERVAL, &garp)
                    .burst
                    .map(|rounds| (ms, rounds)),
            );
        }
        assert_eq!(
            bursts,
            [
                (0, garp.repeat),
                (1_000, 1),
                (5_000, garp.repeat),
                (65_000, garp.refresh_repeat)
            ]
        );
    }

    #[test]
    fn late_wake_up_sends_one_advert_without_drift() {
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
