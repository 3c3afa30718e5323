//! The startup, boot and preempt delays, and the other [`Timing`] options.

use super::*;

#[test]
fn startup_delay_postpones_election() {
    let mut delayed = router("delayed", parameters());
    for ms in (10_100..15_000).step_by(100) {
        for event in [
            advert(200, PEER, false),
            advert(0, PEER, false),
            advert(50, LOW_ADDRESS, true),
            Event::Tick,
        ] {
            assert_eq!(delayed.handle(at(ms), event), []);
        }
    }
    assert_eq!(delayed.next_deadline(), Some(at(15_000)));
    assert_eq!(delayed.handle(at(15_000), Event::Tick), []);
    assert_eq!(delayed.handle(at(18_609), Event::Tick), []);
    assert_eq!(
        delayed.handle(at(18_610), Event::Tick),
        [RequestLease],
        "after a full master down interval"
    );
    // A link flap neither extends the delay nor starts it again.
    let mut down = router("delayed", parameters());
    down.handle(at(11_000), Event::LinkDown);
    down.handle(at(12_000), Event::LinkUp);
    assert_eq!(
        (name(&down), down.next_deadline()),
        ("delayed", Some(at(15_000)))
    );
    down.handle(at(16_000), Event::LinkDown);
    down.handle(at(17_000), Event::LinkUp);
    assert_eq!(name(&down), "listening");
    let owner = Parameters {
        priority: 255,
        ..with_timing(|timing| timing.startup_delay = SECOND)
    };
    let mut owner = Router::new(owner);
    assert_eq!(
        owner.clone().handle(at(0), Event::Start { resumed: false }),
        []
    );
    let mut late = owner.clone();
    late.skip_startup_delay();
    assert_eq!(
        late.handle(at(0), Event::Start { resumed: false }),
        [RequestLease],
        "the delay is skipped"
    );
    owner.handle(at(0), Event::Start { resumed: false });
    assert_eq!(owner.handle(at(1_000), Event::Tick), [RequestLease]);
}

#[test]
fn delay_after_boot_counts_uptime() {
    let started = |boot: u64, ms: u64| {
        let mut router = Router::new(with_timing(|timing| {
            timing.delay_after_boot = Duration::from_secs(boot);
            timing.startup_delay = 5 * SECOND;
        }));
        router.handle(at(ms), Event::Start { resumed: false });
        router.next_deadline().unwrap()
    };
    assert_eq!(started(60, 20_000), at(60_000));
    assert_eq!(
        started(60, 58_000),
        at(63_000),
        "the startup delay is longer"
    );
    assert_eq!(
        started(60, 600_000),
        at(605_000),
        "the boot delay has passed"
    );
}

/// As in keepalived, the delay starts with the first advertisement that has a lower priority.
#[test]
fn external_master_is_preempted_after_delay() {
    let mut router = router(
        "listening",
        with_timing(|timing| timing.preempt_delay = 10 * SECOND),
    );
    for ms in (11_000..21_000).step_by(1_000) {
        assert_eq!(
            router.handle(at(ms), advert(99, PEER, false)),
            [],
            "at {ms} ms"
        );
        assert_eq!(name(&router), "following");
    }
    assert_eq!(router.handle(at(21_000), Event::Tick), []);
    for ms in [21_100, 22_100, 23_100] {
        assert_eq!(
            router.handle(at(ms), advert(99, PEER, false)),
            [],
            "the delay has expired"
        );
    }
    assert_eq!(router.handle(at(23_610), Event::Tick), [RequestLease]);
}

#[test]
fn preempt_delay_applies_without_legacy_peers() {
    let mut parameters = with_timing(|timing| timing.preempt_delay = 10 * SECOND);
    parameters.legacy_peers = LegacyPeers::Only(Vec::new());
    let mut router = Router::new(parameters);
    assert_eq!(
        router.handle(at(0), Event::Start { resumed: false }),
        [RequestLease],
        "a free lease needs no delay"
    );
    assert!(!router.status().preempts && router.status().preempt_delay_pending);
    assert_eq!(router.handle(at(1_000), advert(50, PEER, true)), []);
    assert!(!router.status().preempts && !router.status().preempt_delay_pending);
    for ms in (2_000..11_000).step_by(1_000) {
        assert_eq!(router.handle(at(ms), advert(50, PEER, true)), []);
    }
    assert_eq!(router.handle(at(11_000), Event::Tick), [RequestLease]);
    assert!(router.status().preempts);
}

#[test]
fn higher_priority_resets_preempt_delay() {
    let mut router = router(
        "listening",
        with_timing(|timing| timing.preempt_delay = 10 * SECOND),
    );
    router.handle(at(11_000), advert(99, PEER, false));
    router.handle(at(20_000), advert(101, PEER, false));
    for ms in (20_500..30_500).step_by(500) {
        assert_eq!(router.handle(at(ms), advert(99, PEER, false)), []);
        router.handle(at(ms), Event::Tick);
        assert_eq!(name(&router), "following", "at {ms} ms");
    }
}

#[test]
fn preempt_delay_protects_member_only_while_it_advertises() {
    let delayed = with_timing(|timing| timing.preempt_delay = 10 * SECOND);
    let mut router = router("listening", delayed);
    assert_eq!(
        router.handle(at(11_000), advert(50, PEER, true)),
        [RequestLease]
    );
    assert!(
        !router.status().preempts,
        "a candidate that waits for the lease to be free"
    );
    for ms in (12_000..21_000).step_by(1_000) {
        assert_eq!(router.handle(at(ms), advert(50, PEER, true)), []);
    }
    let mut timed_out = router.clone();
    assert_eq!(timed_out.handle(at(23_610), Event::Tick), [RequestLease]);
    assert!(timed_out.status().preempts);
    assert_eq!(router.next_deadline(), Some(at(21_000)));
    assert_eq!(
        router.handle(at(21_000), Event::Tick),
        [RequestLease],
        "repeated with preemption"
    );
    assert!(router.status().preempts);
    assert_eq!(
        router.handle(at(21_500), advert(150, PEER, true)),
        [RequestLease],
        "repeated without preemption"
    );
    assert!(!router.status().preempts);
}

#[test]
fn nopreempt_overrides_expired_delay() {
    let mut delayed = with_timing(|timing| timing.preempt_delay = SECOND);
    delayed.preempt = false;
    let mut router = router("listening", delayed);
    for ms in (11_000..60_000).step_by(1_000) {
        assert_eq!(router.handle(at(ms), advert(99, PEER, false)), []);
        assert_eq!(router.handle(at(ms), Event::Tick), []);
    }
    assert_eq!(name(&router), "following");
}

#[test]
fn down_timer_adverts_scales_master_down_interval() {
    assert_eq!(
        master_down_interval(with_timing(|timing| timing.down_timer_adverts = 10)),
        Duration::from_micros(10_609_375)
    );
    assert_eq!(
        master_down_interval(with_timing(|timing| timing.down_timer_adverts = 1)),
        Duration::from_micros(1_609_375)
    );
}

#[test]
fn options_control_responses_to_other_masters() {
    let mut yielding = router(
        "master",
        with_timing(|timing| timing.higher_prio_send_advert = false),
    );
    assert_eq!(
        yielding.handle(at(10_500), advert(101, PEER, false)),
        [WithdrawRequest, ReleaseLease]
    );
    let mut silent = router(
        "master",
        with_timing(|timing| timing.lower_prio_no_advert = true),
    );
    assert_eq!(
        silent.handle(at(10_500), advert(99, PEER, false)),
        [Announce(5)],
        "announcements are unaffected"
    );
    assert_eq!(
        silent.handle(at(11_000), Event::Tick),
        [SendAdvert],
        "periodic adverts are unaffected"
    );
    let quiet = with_timing(|timing| (timing.garp.lower_prio_repeat, timing.garp.repeat) = (0, 2));
    let mut quiet = router("master", quiet);
    assert_eq!(
        quiet.handle(at(10_500), advert(99, PEER, false)),
        [SendAdvert]
    );
    assert_eq!(
        quiet.handle(at(10_800), Event::Announce),
        [SendAdvert, Announce(2)]
    );
}

#[test]
fn router_without_advertisements_has_only_its_preempt_delay() {
    let parameters = Parameters {
        advertises: false,
        ..with_timing(|timing| timing.preempt_delay = SECOND * 9)
    };
    let mut router = Router::new(parameters);
    assert_eq!(
        router.handle(at(0), Event::Start { resumed: false }),
        [RequestLease]
    );
    assert_eq!(
        (router.status().preempts, router.next_deadline()),
        (false, Some(at(9_000)))
    );
    assert_eq!(router.handle(at(9_000), Event::Tick), [RequestLease]);
    assert_eq!(
        (router.status().preempts, router.next_deadline()),
        (true, None)
    );
    assert_eq!(router.state().kind(), StateKind::Backup);
    assert_eq!(router.handle(at(10_000), Event::Granted), []);
    assert_eq!(
        (router.state().kind(), router.next_deadline()),
        (StateKind::Master, None)
    );
    assert_eq!(
        router.handle(at(11_000), Event::Revoked),
        [RequestLease],
        "the delay starts again"
    );
}
