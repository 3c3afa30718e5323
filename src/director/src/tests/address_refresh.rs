//! How often a holder refreshes its addresses, and how long they live.

use super::*;
use hamesh_fencing::pace::renew_interval;

const QUIET_TIME: Duration = Duration::from_secs(4);
/// The kernel layer adds this to each lifetime.
const KERNEL_MARGIN: Duration = SECOND;

struct Refresh {
    time: LeaseInstant,
    lifetime: Duration,
}

/// `count` addresses, in groups of at most 250.
fn many_vips(count: usize) -> String {
    let addresses: Vec<_> = (0..count)
        .map(|number| format!("10.9.{}.{}/32", number / 250, number % 250))
        .collect();
    let group = |(vrid, addresses): (u8, &[String])| {
        format!("[vip.v{vrid}]\ninterface = 'eth0'\nvrid = {vrid}\naddresses = {addresses:?}\n")
    };
    (1..).zip(addresses.chunks(250)).map(group).collect()
}

fn holder(cluster: &str, ttl: Duration, persistent_gate: bool) -> Fixture {
    let mut test = Fixture::with_setup(cluster, |setup| {
        setup.persistent_gate = persistent_gate;
        setup.timing = LeaseTiming {
            ttl,
            promise: ttl + SECOND,
            renew_interval: renew_interval(ttl),
        };
    });
    test.send(Event::Tick);
    test
}

/// Delivers `event`, and runs until the next refresh.
fn next_refresh(test: &mut Fixture, mut event: Event) -> Refresh {
    let limit = test.now + SECOND * 60;
    loop {
        let time = test.now;
        assert!(!time.reached(limit), "the addresses are not refreshed");

        let event = std::mem::replace(&mut event, Event::Tick);
        test.send_and_run(event, Duration::from_millis(1));
        for action in &test.actions {
            if let Action::Start(_, Operation::RefreshAddresses(_, lifetime)) = *action {
                return Refresh { time, lifetime };
            }
        }
    }
}

/// The time from one refresh to the next, and the lifetime that the kernel has left by then.
fn measure_cycle(test: &mut Fixture) -> (Duration, Duration) {
    let first = next_refresh(test, Event::Tick);
    let second = next_refresh(test, Event::Tick);
    let interval = second.time.since(first.time);
    (interval, first.lifetime + KERNEL_MARGIN - interval)
}

#[test]
fn idle_holder_refreshes_after_4_s_with_a_whole_lease_left() {
    for ttl in [300, 1_000, 2_400, 8_000, 30_000].map(Duration::from_millis) {
        for (count, persistent_gate) in [(1, false), (1, true), (250, false)] {
            let mut test = holder(&many_vips(count), ttl, persistent_gate);
            let (interval, remaining) = measure_cycle(&mut test);

            let case = format!("{ttl:?}, {count}, {persistent_gate}: {interval:?}, {remaining:?}");
            assert!(interval >= QUIET_TIME, "{case}");
            assert!((ttl..=ttl + SECOND / 2).contains(&remaining), "{case}");
        }
    }
}

#[test]
fn many_addresses_have_a_margin_for_a_slow_refresh() {
    for (count, margin) in [(200, SECOND), (400, SECOND * 5 / 2), (1_000, SECOND * 7)] {
        let mut test = holder(&many_vips(count), SECOND, true);
        let (interval, remaining) = measure_cycle(&mut test);

        assert!(interval >= QUIET_TIME, "{count}: {interval:?}");
        assert!(remaining >= SECOND + margin, "{count}: {remaining:?}");
    }
}

#[test]
fn claim_neither_postpones_nor_advances_the_refresh_of_other_groups() {
    let mut test = Fixture::running(&vip("a", 1, &[1]));
    let (interval, _) = measure_cycle(&mut test);
    test.send_and_run(Event::Tick, SECOND);

    let both = config(&(vip("a", 1, &[1]) + &vip("b", 2, &[2])));
    let mut previous = next_refresh(&mut test, Event::Reload(both));
    for _ in 0..3 {
        let next = next_refresh(&mut test, Event::Tick);
        assert!((QUIET_TIME..interval + SECOND / 4).contains(&next.time.since(previous.time)));
        previous = next;
    }
    assert_eq!(test.assigned.len(), 2);
}

#[test]
fn failed_arming_makes_a_refresh_due_at_once() {
    let mut test = Fixture::running(&vip("a", 1, &[1]));
    let first = next_refresh(&mut test, Event::Tick);

    test.failing = "Arm";
    test.send_and_run(Event::Tick, SECOND / 4);
    test.failing = "";

    let second = next_refresh(&mut test, Event::Tick);
    assert!(second.time.since(first.time) < SECOND);
}

#[test]
fn announced_address_shortens_the_lifetime_of_all_addresses() {
    let routed = "[vip.b]\nmode = 'routed'\naddresses = ['10.9.0.1']\n";
    let mut test = Fixture::running(&(vip("a", 1, &[1]) + routed));
    let (interval, remaining) = measure_cycle(&mut test);

    assert!(interval < SECOND);
    assert!((SECOND..=SECOND * 3 / 2).contains(&remaining));
}
