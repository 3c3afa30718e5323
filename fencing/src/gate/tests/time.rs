//! When the gate shuts by itself.

use super::*;
use crate::clock::MAX_CLOSE_DELAY;
use nix::sys::signal::Signal::{SIGCONT, SIGSTOP};
use rustix::time::ClockId;

#[test]
#[ignore = "needs network namespaces"]
fn a_frozen_process_ends_its_claim_by_its_deadline() {
    for span in [Duration::from_millis(300), S] {
        let lan = Lan::new();
        let mut process = Process::start(&lan.director);
        assert_eq!(process.tell("install"), "done");
        assert_eq!(process.tell("hold"), "done");
        // Every round asserts the deadline, but only a round in which the VIP answered is evidence.
        let mut answered = 0;
        let enough = eventually(|| {
            answered += usize::from(probe_frozen_holder(&lan, &mut process, span));
            answered == 5
        });
        assert!(enough, "the VIP answered during only {answered} leases of {span:?}");
    }
}

/// Arms the gate for `span`, freezes the process, and asserts when ARP replies stop. Returns whether there was a reply.
fn probe_frozen_holder(lan: &Lan, process: &mut Process, span: Duration) -> bool {
    let wire = lan.client.wire("br0", ARP);
    let open_until = clock(ClockId::Realtime) + span * 89 / 100 - Duration::from_millis(120);
    let (with_suspend, raw) = LeaseInstant::now().to_parts();
    let deadline = clock(ClockId::Realtime) + span;
    let armed =
        process.tell(&format!("arm {} {}", (with_suspend + span).as_nanos(), (raw + span).as_nanos())) == "done";
    process.signal(SIGSTOP);
    let (mut last_reply, mut last_early_request) = (None, None);
    let mut sent = Duration::ZERO;
    while sent < deadline + S / 10 {
        sent = clock(ClockId::Realtime);
        wire.send(&arp(1, wire.mac, CLIENT, VIP));
        if armed && clock(ClockId::Realtime) < open_until {
            last_early_request = Some(sent);
        }
        let frames = wire.frames_within(Duration::from_millis(1));
        last_reply = frames.iter().rfind(|frame| is_answer(frame, VIP)).map(|frame| frame.at).or(last_reply);
    }
    process.signal(SIGCONT);
    assert!(last_reply < Some(deadline), "reply at {last_reply:?}, after the deadline {deadline:?}");
    assert!(last_reply >= last_early_request, "closed too early: last reply at {last_reply:?}, deadline {deadline:?}");
    last_reply.is_some()
}

#[test]
#[ignore = "needs network namespaces"]
fn an_arm_that_comes_late_opens_nothing() {
    let lan = Lan::new();
    let mut gate = installed(&lan);
    gate.hold(&web()).unwrap();
    assert!(matches!(gate.arm(LeaseInstant::now()), Err(GateError::Late)));
    assert!(matches!(gate.arm(LeaseInstant::now() + Duration::from_millis(22)), Err(GateError::Late)));
    assert_eq!(lan.answers(VIP), 0);
    // What is armed stays so when a later arm is refused before it reaches the kernel.
    gate.arm(LeaseInstant::now() + LONG_LEASE).unwrap();
    assert!(matches!(gate.arm(LeaseInstant::now()), Err(GateError::Late)));
    assert_eq!(lan.answers(VIP), 3);
}

#[test]
fn what_was_armed_as_slowly_as_it_may_be_ends_in_time_by_the_slowest_clock() {
    let jiffy = Duration::from_millis(10);
    for left in [S / 10, S / 3, S, 10 * S, 60 * S] {
        let now = LeaseInstant::from_parts(S, S);
        let span = arming(now, now + left).unwrap();
        assert!(slowest(left) + jiffy + span * 1000 / 899 <= left, "{left:?}");
    }
}

#[test]
#[ignore = "needs network namespaces"]
fn a_process_that_was_stopped_in_the_act_of_arming_shuts_at_once() {
    let lan = Lan::new();
    let mut gate = installed(&lan);
    gate.hold(&web()).unwrap();
    gate.arm(LeaseInstant::now() + LONG_LEASE).unwrap();
    // So large a batch in front takes the kernel longer than it may.
    let far: Vec<_> = (0..60_000u32).map(|i| IpAddr::from(Ipv4Addr::from(0x0b00_0000 + i))).collect();
    let crowd = GroupDefinition { family: Family::V4, vrid: 99, addresses: far };
    let contents = Contents::of(&[crowd], &devices());
    let slow = sets::add(&contents.elements(Pair::Held));
    assert!(matches!(gate.timed(LeaseInstant::now() + S, slow), Err(GateError::Late)));
    assert_eq!(lan.answers(VIP), 0);
    gate.arm(LeaseInstant::now() + LONG_LEASE).unwrap();
    assert_eq!(lan.answers(VIP), 3);
}

#[test]
#[ignore = "needs network namespaces"]
fn the_wall_clock_shuts_where_the_timeout_would_not() {
    let lan = Lan::new();
    let mut gate = installed(&lan);
    gate.hold(&web()).unwrap();
    let end = WallClock::now() + S / 2;
    gate.commit(&everywhere(|table| rules::arm(table, LONG_LEASE, Duration::ZERO..end))).unwrap();
    assert!(lan.answers(VIP) == 3 || WallClock::now() >= end);
    thread::sleep(end.saturating_sub(WallClock::now()));
    assert_eq!(lan.answers(VIP), 0);
}

#[test]
#[ignore = "needs network namespaces"]
fn the_timeout_shuts_where_the_wall_clock_would_not() {
    let lan = Lan::new();
    let mut gate = installed(&lan);
    gate.hold(&web()).unwrap();
    let (start, end) = (Instant::now(), WallClock::now() + LONG_LEASE);
    gate.commit(&everywhere(|table| rules::arm(table, S / 2, Duration::ZERO..end))).unwrap();
    let deadline = LeaseInstant::now() + S / 2 + MAX_CLOSE_DELAY;
    assert!(lan.answers(VIP) == 3 || start.elapsed() >= S / 2 - MAX_CLOSE_DELAY);
    sleep_until(deadline);
    assert_eq!(lan.answers(VIP), 0);
}

#[test]
#[ignore = "needs network namespaces"]
fn renewals_extend_the_session_and_one_just_after_its_end_too() {
    let lan = Lan::new();
    let mut gate = installed(&lan);
    gate.hold(&web()).unwrap();
    let start = Instant::now();
    while start.elapsed() < 2 * S {
        arm_briefly(&mut gate, || lan.answers(VIP) == 3);
        thread::sleep(S / 20);
    }
    for late in (0..8).map(|i| Duration::from_millis(58 + i)) {
        try_arm(&mut gate, LeaseInstant::now() + S / 10);
        thread::sleep(late);
    }
    gate.arm(LeaseInstant::now() + LONG_LEASE).unwrap();
    assert_eq!(lan.answers(VIP), 3);
}

#[test]
#[ignore = "needs network namespaces"]
fn renewal_of_a_thousand_vips_is_one_transaction() {
    let lan = Lan::new();
    let addresses = (0..1000u32).map(|i| IpAddr::from(Ipv4Addr::from(0x0a09_0100 + i))).collect();
    let many = vec![GroupDefinition { family: Family::V4, vrid: WEB, addresses }];
    let mut gate = lan.director.run({
        let many = many.clone();
        move || acquire().install(ID, &many, &devices()).unwrap()
    });
    gate.hold(&many).unwrap();
    let before = gate.kernel.generation().unwrap();
    gate.arm(LeaseInstant::now() + LONG_LEASE).unwrap();
    assert_eq!(gate.kernel.generation().unwrap(), after(before));
}

#[test]
#[ignore = "needs network namespaces"]
fn a_hand_that_was_frozen_before_it_sent_opens_nothing() {
    let lan = Lan::new();
    let mut gate = installed(&lan);
    gate.hold(&web()).unwrap();
    let end = WallClock::now() + S / 2;
    let computed = everywhere(|table| rules::arm(table, S / 2, Duration::ZERO..end));
    thread::sleep(S / 2);
    gate.commit(&computed).unwrap();
    assert_eq!(lan.answers(VIP), 0, "the element lives, and its deadline is over");
}

#[test]
#[ignore = "needs network namespaces"]
fn the_wall_clock_watch_is_silent_until_the_clock_steps() {
    let mut gate = Host::new().run(|| acquire().install(ID, &groups(), &GateConfig::default()).unwrap());
    gate.arm(LeaseInstant::now() + LONG_LEASE).unwrap();
    assert!(!gate.wall.stepped().unwrap());
    gate.rearm_wall_clock().unwrap();
}
