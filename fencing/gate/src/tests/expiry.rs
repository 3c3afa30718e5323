//! The kernel closes the gate by the end of the lease.

use super::*;
use hamesh_fencing::clock::MAX_CLOSE_DELAY;
use nix::sys::signal::Signal::{SIGCONT, SIGSTOP};
use rustix::time::ClockId;
use std::assert_matches;

#[test]
#[ignore = "needs network namespaces"]
fn gate_of_frozen_process_closes_by_deadline() {
    for span in [Duration::from_millis(300), SECOND] {
        let lan = Lan::new();
        let mut process = GateProcess::start(&lan.director);
        assert_eq!(process.execute("install"), "done");
        assert_eq!(process.execute("hold"), "done");
        // Every round asserts the deadline, but only a round in which the VIP answered is evidence.
        let mut answered = 0;
        let enough = eventually(|| {
            answered += usize::from(probe_frozen_holder(&lan, &mut process, span));
            answered == 5
        });
        assert!(
            enough,
            "the VIP answered during only {answered} leases of {span:?}"
        );
    }
}

/// Arms the gate for `span`, freezes the process, and asserts when ARP replies stop. Returns
/// whether there were any.
fn probe_frozen_holder(lan: &Lan, process: &mut GateProcess, span: Duration) -> bool {
    let capture = lan.client.packet_socket("br0", ARP);
    let open_until = clock(ClockId::Realtime) + span * 89 / 100 - Duration::from_millis(120);
    let (with_suspend, raw) = lease_now().to_parts();
    let deadline = clock(ClockId::Realtime) + span;
    let armed = process.execute(&format!(
        "arm {} {}",
        (with_suspend + span).as_nanos(),
        (raw + span).as_nanos()
    )) == "done";
    process.signal(SIGSTOP);
    let (mut last_reply, mut last_early_request) = (None, None);
    let mut sent = Duration::ZERO;
    while sent < deadline + SECOND / 10 {
        sent = clock(ClockId::Realtime);
        capture.send(&arp(1, capture.mac, CLIENT, VIP));
        if armed && clock(ClockId::Realtime) < open_until {
            last_early_request = Some(sent);
        }
        let frames = capture.frames_within(Duration::from_millis(1));
        last_reply = frames
            .iter()
            .rfind(|frame| is_arp_reply(frame, VIP))
            .map(|frame| frame.at)
            .or(last_reply);
    }
    process.signal(SIGCONT);
    assert!(
        last_reply < Some(deadline),
        "reply at {last_reply:?}, after the deadline {deadline:?}"
    );
    assert!(
        last_reply >= last_early_request,
        "closed too early: last reply at {last_reply:?}, deadline {deadline:?}"
    );
    last_reply.is_some()
}

#[test]
#[ignore = "needs network namespaces"]
fn arming_too_close_to_deadline_changes_nothing() {
    let lan = Lan::new();
    let mut gate = installed(&lan);
    gate.hold(&web()).unwrap();
    assert_matches!(gate.arm(lease_now()), Err(GateError::Late));
    assert_matches!(
        gate.arm(lease_now() + Duration::from_millis(35)),
        Err(GateError::Late)
    );
    assert_eq!(lan.arp_replies(VIP), 0);
    // The error leaves an earlier deadline in effect.
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    assert_matches!(gate.arm(lease_now()), Err(GateError::Late));
    assert_eq!(lan.arp_replies(VIP), 3);
}

#[test]
#[ignore = "needs network namespaces"]
fn slow_arming_is_undone() {
    let lan = Lan::new();
    let mut gate = installed(&lan);
    gate.hold(&web()).unwrap();
    let deadline = lease_now() + 10 * SECOND;
    let step = gate.arming.start(read_clocks(), deadline).unwrap();
    thread::sleep(SECOND / 5);
    assert_matches!(gate.finish_arming(step, deadline), Err(GateError::Late));
    assert_eq!(lan.arp_replies(VIP), 0);
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    assert_eq!(lan.arp_replies(VIP), 3);
}

#[test]
#[ignore = "needs network namespaces"]
fn wall_clock_alone_closes_gate() {
    let lan = Lan::new();
    let mut gate = installed(&lan);
    gate.hold(&web()).unwrap();
    let start = WallClock::now();
    let plan = plan(start, SECOND);
    write_slots(&mut gate, &plan, LONG_LEASE);
    assert!(lan.arp_replies(VIP) == 3 || WallClock::now() >= start + SECOND * 3 / 4);
    sleep_until(plan.deadline);
    assert_eq!(lan.arp_replies(VIP), 0);
}

#[test]
#[ignore = "needs network namespaces"]
fn timeout_alone_closes_gate() {
    let lan = Lan::new();
    let mut gate = installed(&lan);
    gate.hold(&web()).unwrap();
    let start = Instant::now();
    write_slots(&mut gate, &plan(WallClock::now(), LONG_LEASE), SECOND / 2);
    let deadline = lease_now() + SECOND / 2 + MAX_CLOSE_DELAY;
    assert!(lan.arp_replies(VIP) == 3 || start.elapsed() >= SECOND / 2 - MAX_CLOSE_DELAY);
    sleep_until(deadline);
    assert_eq!(lan.arp_replies(VIP), 0);
}

#[test]
#[ignore = "needs network namespaces"]
fn arming_works_before_and_just_after_expiry() {
    let lan = Lan::new();
    let mut gate = installed(&lan);
    gate.hold(&web()).unwrap();
    let start = Instant::now();
    while start.elapsed() < 2 * SECOND {
        arm_briefly(&mut gate, || lan.arp_replies(VIP) == 3);
        thread::sleep(SECOND / 20);
    }
    for late in (0..8).map(|i| Duration::from_millis(58 + i)) {
        try_arm(&mut gate, lease_now() + SECOND / 10);
        thread::sleep(late);
    }
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    assert_eq!(lan.arp_replies(VIP), 3);
}

#[test]
#[ignore = "needs network namespaces"]
fn transaction_sent_after_its_deadline_opens_nothing() {
    let lan = Lan::new();
    let mut gate = installed(&lan);
    gate.hold(&web()).unwrap();
    let plan = plan(WallClock::now(), SECOND);
    sleep_until(plan.deadline);
    gate.perform(&Step::Replace(plan)).unwrap();
    assert_eq!(
        lan.arp_replies(VIP),
        0,
        "the wall-clock deadline has passed"
    );
}

#[test]
#[ignore = "needs network namespaces"]
fn wall_clock_reports_no_spurious_step() {
    let mut gate = Host::new().run(|| {
        acquire()
            .install(ID, &groups(), &GateConfig::default())
            .unwrap()
    });
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    assert!(!gate.wall_clock.has_stepped().unwrap());
    gate.rearm_wall_clock().unwrap();
}
