use super::*;
use proptest::prelude::*;
use std::assert_matches;
use std::collections::BTreeMap;

const MILLISECOND: Duration = Duration::from_millis(1);
const LEASE: Duration = Duration::from_millis(2400);
const RENEW_INTERVAL: Duration = Duration::from_millis(200);
const START: Duration = Duration::from_hours(500000);

/// The readings of clocks that agree, `elapsed` after the start.
fn at(elapsed: Duration) -> Readings {
    Readings {
        wall: START + elapsed,
        lease: LeaseInstant::default() + elapsed,
    }
}

/// Arms with steps that succeed at once, and returns them.
fn arm(arming: &mut Arming, now: Readings, deadline: LeaseInstant) -> Vec<Step> {
    let mut steps = vec![arming.start(now, deadline).unwrap()];
    while let Next::Step(step) = arming.complete(steps.last().unwrap(), true, now) {
        steps.push(step);
    }
    steps
}

fn renew(arming: &mut Arming, count: u32) -> Vec<Step> {
    let now = at(RENEW_INTERVAL * count);
    arm(arming, now, now.lease + LEASE)
}

/// A gate after two renewals, and the first step of the third.
fn extending() -> (Arming, Step) {
    let mut arming = Arming::new(7);
    renew(&mut arming, 0);
    renew(&mut arming, 1);

    let now = at(RENEW_INTERVAL * 2);
    let step = arming.start(now, now.lease + LEASE).unwrap();
    assert_matches!(&step, Step::Extend(_, frames) if !frames.is_empty());
    (arming, step)
}

/// The time on the wall clock at which each element expires.
#[derive(Default)]
struct SlotSet(BTreeMap<Slot, Duration>);

impl SlotSet {
    fn write(&mut self, step: &Step, now: Readings) {
        match step {
            Step::AcceptFrames(..) => {}
            Step::Extend(plan, frames) => {
                for frame in frames {
                    for slot in frame.refreshed_slots {
                        self.0
                            .insert(slot, now.wall + plan.layout.refresh_timeout());
                    }
                    let expiry = now.wall + plan.layout.timeout(frame.timeout_index);
                    let before = self.0.insert(frame.new_slot, expiry);
                    assert_eq!(before, None, "an existing slot confirms no frame");
                }
            }
            Step::Replace(plan) => {
                let expiry = now.wall + plan.timeout();
                self.0 = plan.slots().map(|slot| (slot, expiry)).collect();
            }
            Step::Disarm(_) => self.0.clear(),
        }
    }

    /// The first time from `start` on that no element covers.
    fn first_gap(&self, layout: Layout, start: Duration) -> Duration {
        let mut time = start;
        while let Some(expiry) = self.0.get(&layout.slot_at(time)) {
            let end = Duration::from_nanos(layout.slot_at(time) + layout.slot_width());
            if *expiry < end {
                break;
            }
            time = end;
        }
        time
    }
}

proptest! {
    /// Each renewal has a delay since the last one and a round trip, in thousandths of the lease.
    #[test]
    fn slots_cover_the_lease_without_a_gap_and_end_by_its_deadline(
        lease_millis in prop_oneof![Just(2400), 125..60_000_u32],
        renewals in prop::collection::vec(
            (prop_oneof![0..100_u32, 0..1500_u32], prop_oneof![0..30_u32, 0..700_u32]),
            1..40,
        ),
    ) {
        let lease = MILLISECOND * lease_millis;
        let mut arming = Arming::new(0);
        let mut set = SlotSet::default();
        let mut elapsed = Duration::ZERO;
        for (delay, round_trip) in renewals {
            elapsed += lease * delay / 1000;
            let now = at(elapsed);
            let remaining = lease - lease * round_trip / 1000;
            for step in arm(&mut arming, now, now.lease + remaining) {
                set.write(&step, now);
            }

            // NTP can slow the timers and the wall clock by 10.1 %, and a jiffy can be 10 ms long.
            let plan = Plan::new(now, now.lease + remaining, None).unwrap();
            let latency = now.lease.until(plan.write_limit);
            let longest = (remaining - latency - 10 * MILLISECOND) * 899 / 1000;
            let layout = arming.contents.unwrap().layout;
            for (slot, expiry) in &set.0 {
                let end = Duration::from_nanos(slot + layout.slot_width());
                prop_assert!(end <= now.wall + longest);
                prop_assert!(*expiry <= now.wall + longest);
            }

            let lost = plan.timeout() - (set.first_gap(layout, now.wall) - now.wall);
            prop_assert!(lost <= remaining / 10, "{lost:?} of {remaining:?}");
        }
    }
}

#[test]
fn default_lease_is_extended_by_frames_at_any_round_trip_up_to_300_ms() {
    let mut arming = Arming::new(0);
    let mut set = SlotSet::default();
    for count in 0..1000 {
        let round_trip = MILLISECOND * (count * 7 % 300);
        let now = at(RENEW_INTERVAL * 2 * count + round_trip);
        let steps = arm(&mut arming, now, now.lease + (LEASE - round_trip));
        assert!(
            count < 2 || matches!(steps[..], [Step::Extend(..)]),
            "{steps:?}"
        );

        for step in &steps {
            set.write(step, now);
        }
        let allowed = (LEASE - round_trip) * 89 / 100 - 20 * MILLISECOND;
        let open_until = set.first_gap(arming.contents.unwrap().layout, now.wall);
        assert!(open_until >= now.wall + allowed - 150 * MILLISECOND);
    }
}

#[test]
fn renewed_gate_stays_open_when_a_leap_second_sets_the_clock_back() {
    let mut arming = Arming::new(0);
    let mut set = SlotSet::default();
    for count in 0..100 {
        let now = at(RENEW_INTERVAL * count);
        if count > 20 {
            let layout = arming.contents.unwrap().layout;
            let slot = layout.slot_at(now.wall - Duration::from_secs(1));
            assert!(set.0[&slot] > now.wall);
        }

        for step in renew(&mut arming, count) {
            set.write(&step, now);
        }
    }
}

#[test]
fn near_deadline_starts_no_step() {
    let now = at(Duration::ZERO);
    assert!(
        Arming::new(0)
            .start(now, now.lease + 35 * MILLISECOND)
            .is_none()
    );
    assert!(
        Arming::new(0)
            .start(now, now.lease + 36 * MILLISECOND)
            .is_some()
    );
}

#[test]
fn unconfirmed_or_late_frames_are_replaced() {
    let start = RENEW_INTERVAL * 2;
    for (is_confirmed, latency) in [(false, 0), (true, 34)] {
        let (mut arming, step) = extending();
        let next = arming.complete(&step, is_confirmed, at(start + MILLISECOND * latency));
        assert_matches!(next, Next::Step(Step::Replace(_)));
    }

    let (mut arming, step) = extending();
    let next = arming.complete(&step, true, at(start + 33 * MILLISECOND));
    assert_matches!(next, Next::Done);
}

#[test]
fn frames_that_are_confirmed_after_the_deadline_disarm_the_gate() {
    let (mut arming, step) = extending();
    let next = arming.complete(&step, true, at(LEASE * 2));
    assert_matches!(next, Next::Step(Step::Disarm(_)));
}

#[test]
fn slow_replacement_is_undone_and_frames_arm_the_gate_instead() {
    let mut arming = Arming::new(0);
    let deadline = at(LEASE).lease;
    let step = arming.start(at(Duration::ZERO), deadline).unwrap();

    let now = at(50 * MILLISECOND);
    let Next::Step(step @ Step::Disarm(_)) = arming.complete(&step, true, now) else {
        panic!("the replacement was kept");
    };
    assert_matches!(arming.complete(&step, true, now), Next::Disarmed);

    let step = arming.start(now, deadline).unwrap();
    assert_matches!(step, Step::AcceptFrames(..));
    let next = arming.complete(&step, true, at(100 * MILLISECOND));
    assert_matches!(next, Next::Step(Step::Extend(..)));
}

#[test]
fn earlier_deadline_replaces_the_set() {
    let (mut arming, step) = extending();
    let now = at(RENEW_INTERVAL * 2);
    arming.complete(&step, true, now);

    let steps = arm(&mut arming, now, now.lease + (LEASE - 100 * MILLISECOND));
    assert_matches!(steps[..], [Step::Replace(_)], "{steps:?}");
}

#[test]
fn failed_replacement_is_not_extended() {
    let mut arming = Arming::new(0);
    let now = at(Duration::ZERO);
    let step = arming.start(now, now.lease + LEASE).unwrap();
    arming.complete(&step, false, now);
    assert_matches!(renew(&mut arming, 1)[..], [Step::Replace(_)]);
}

#[test]
fn each_replacement_changes_the_mark_to_a_nonzero_one() {
    let mut arming = Arming::new(u32::MAX - 1);
    let mut marks = Vec::new();
    for round in 0..3 {
        arming.invalidate();
        assert_matches!(renew(&mut arming, 2 * round)[..], [Step::Replace(_)]);
        let [Step::AcceptFrames(_, mark), Step::Extend(..)] = renew(&mut arming, 2 * round + 1)[..]
        else {
            panic!("no rules for frames were added");
        };
        marks.push(mark);
    }
    assert_eq!(marks, [u32::MAX, 1, 2]);
}

#[test]
fn lost_frames_are_rarely_retried_until_they_work_again() {
    let mut arming = Arming::new(0);
    let mut tried = Vec::new();
    for count in 0..150 {
        let now = at(RENEW_INTERVAL * count);
        let mut next = Next::Step(arming.start(now, now.lease + LEASE).unwrap());
        while let Next::Step(step) = next {
            let is_extension = matches!(step, Step::Extend(..));
            tried.extend(is_extension.then_some(count));
            next = arming.complete(&step, !is_extension, now);
        }
    }
    assert_eq!(tried, [1, 2, 3, 65, 129]);
    assert!(arming.has_fallen_back());

    for count in 150..200 {
        renew(&mut arming, count);
    }
    assert!(!arming.has_fallen_back());
    assert_matches!(renew(&mut arming, 200)[..], [Step::Extend(..)]);
}

#[test]
fn estimated_open_time_is_within_five_percent() {
    for lease in [500, 1000, 2400, 2500, 6000, 30_000].map(Duration::from_millis) {
        for step in 0..50 {
            let now = at(lease * step / 500);
            let plan = Plan::new(now, now.lease + lease, None).unwrap();

            let end = Duration::from_nanos(plan.last_slot + plan.layout.slot_width());
            let error = (now.wall + estimate_open_time(lease)).abs_diff(end);
            assert!(error <= lease / 20, "{error:?} of {lease:?}");
        }
    }
}
