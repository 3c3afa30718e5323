//! The transition table, timer values and invariants of the router.

mod confirmed_holder;
mod delays;

use super::super::checksum::ChecksumMode;
use super::Action::{
    Announce, ReleaseLease, RequestLease, SendAdvert, SendPriorityZero, WithdrawRequest,
};
use super::*;
use crate::LegacyPeers;
use proptest::prelude::*;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

const LOCAL: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 0, 12));
const PEER: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 0, 200));
const EXTERNAL: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 0, 201));
const LOW_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 0, 1));
const SECOND: Duration = Duration::from_secs(1);

fn at(millis: u64) -> LeaseInstant {
    LeaseInstant::default() + Duration::from_millis(millis)
}

fn parameters() -> Parameters {
    let legacy_peers = LegacyPeers::Any;
    Parameters {
        advertises: true,
        version: Version::V3,
        priority: 100,
        interval: SECOND,
        preempt: true,
        legacy_peers,
        source: LOCAL,
        timing: Timing::default(),
    }
}

fn advert(priority: u8, source: IpAddr, member: bool) -> Event {
    let addresses = vec![IpAddr::from([10, 77, 0, 100])];
    let advert = Advert {
        priority,
        interval: SECOND,
        addresses,
        checksum: ChecksumMode::Pseudo,
    };
    Event::AdvertisementReceived {
        advert,
        source,
        member,
    }
}

fn advert_with_interval(interval: Duration) -> Event {
    let advert = Advert {
        priority: 200,
        interval,
        addresses: vec![],
        checksum: ChecksumMode::Pseudo,
    };
    Event::AdvertisementReceived {
        advert,
        source: PEER,
        member: false,
    }
}

/// Drives a router into the named state at 10 s. Its next deadline is at 13.609 s in BACKUP and at
/// 11 s in MASTER.
fn router(state: &str, parameters: Parameters) -> Router {
    let mut parameters = parameters;
    if state == "delayed" {
        parameters.timing.startup_delay = 5 * SECOND;
    }
    let mut router = Router::new(parameters);
    let mut apply = |events: &[Event]| {
        for event in events {
            router.handle(at(10_000), event.clone());
        }
    };
    let started = Event::Start { resumed: true };
    match state {
        "init" => {}
        "delayed" | "listening" => apply(&[Event::Start { resumed: false }]),
        "following" => apply(&[started, advert(200, EXTERNAL, false)]),
        "candidate" => apply(&[started, advert(1, PEER, true)]),
        "claiming" => apply(&[started]),
        "master" => apply(&[started, Event::Granted]),
        "resigning" => apply(&[started, Event::Granted, Event::LinkDown]),
        "fault" => apply(&[started, Event::LinkDown]),
        other => panic!("no state {other}"),
    }
    assert_eq!(name(&router), state);
    router
}

fn name(router: &Router) -> &'static str {
    match router.state {
        State::Init => "init",
        State::Backup {
            substate: BackupState::StartupDelay,
            ..
        } => "delayed",
        State::Backup {
            substate: BackupState::Listening,
            ..
        } => "listening",
        State::Backup {
            substate: BackupState::Following(_),
            ..
        } => "following",
        State::Backup {
            substate: BackupState::Candidate,
            ..
        } => "candidate",
        State::Claiming => "claiming",
        State::Master(_) => "master",
        State::Fault {
            resign_pending: true,
        } => "resigning",
        State::Fault {
            resign_pending: false,
        } => "fault",
    }
}

fn event(name: &str) -> Event {
    match name {
        "start" => Event::Start { resumed: false },
        "resume" => Event::Start { resumed: true },
        "tick early" | "tick due" => Event::Tick,
        "granted" => Event::Granted,
        "revoked" => Event::Revoked,
        "link down" => Event::LinkDown,
        "link up" => Event::LinkUp,
        "stop" => Event::Stop,
        "announce" => Event::Announce,
        "member" => advert(1, PEER, true),
        "member higher" => advert(255, PEER, true),
        "member resigns" => advert(0, PEER, true),
        "higher" => advert(101, LOW_ADDRESS, false),
        "equal, above" => advert(100, PEER, false),
        "equal, below" => advert(100, LOW_ADDRESS, false),
        "lower" => advert(99, PEER, false),
        "resigns" => advert(0, PEER, false),
        "our address" => advert(255, LOCAL, false),
        other => panic!("no event {other}"),
    }
}

/// Each cell holds the next state ("." if unchanged), followed by the abbreviated actions.
const TABLE: &str = "
event          | init             | delayed   | listening         | following         | candidate              | claiming               | master                            | fault     | resigning
start          | listening        | .         | .                 | .                 | .                      | .                      | .                                 | .         | .
resume         | claiming Request | .         | .                 | .                 | .                      | .                      | .                                 | .         | .
tick early     | .                | .         | .                 | .                 | .                      | .                      | .                                 | .         | .
tick due       | .                | listening | claiming Request  | claiming Request  | claiming Request       | .                      | . Advert Announce                 | .         | .
granted        | . Release        | . Release | . Release         | . Release         | master Advert Announce | master Advert Announce | .                                 | . Release | . Release
revoked        | .                | .         | .                 | .                 | .                      | .                      | candidate Zero                    | .         | fault Zero
link down      | .                | fault     | fault             | fault             | fault Withdraw         | fault Withdraw         | resigning Withdraw Release        | .         | .
link up        | .                | .         | .                 | .                 | .                      | .                      | .                                 | listening | listening
stop           | .                | init      | init              | init              | init Withdraw          | init Withdraw          | init Withdraw Release Zero        | init      | init
announce       | .                | .         | .                 | .                 | .                      | .                      | . Advert Announce                 | .         | .
member         | .                | .         | candidate Request | .                 | .                      | candidate              | .                                 | .         | .
member higher  | .                | .         | candidate Request | candidate Request | .                      | candidate              | .                                 | .         | .
member resigns | .                | .         | candidate Request | .                 | .                      | .                      | . Advert Announce                 | .         | .
higher         | .                | .         | following         | .                 | following Withdraw     | following Withdraw     | following Advert Withdraw Release | .         | .
equal, above   | .                | .         | following         | .                 | following Withdraw     | following Withdraw     | following Advert Withdraw Release | .         | .
equal, below   | .                | .         | following         | .                 | following Withdraw     | following Withdraw     | . Advert Announce                 | .         | .
lower          | .                | .         | .                 | .                 | .                      | .                      | . Advert Announce                 | .         | .
resigns        | .                | .         | .                 | .                 | .                      | .                      | . Advert                          | .         | .
our address    | .                | .         | .                 | .                 | .                      | .                      | .                                 | .         | .
";

/// The rows that differ under nopreempt.
const NOPREEMPT: &str = "
event | init | listening | following | candidate          | claiming           | master            | fault | resigning
lower | .    | following | .         | following Withdraw | following Withdraw | . Advert Announce | .     | .
";

fn check_table(table: &str, parameters: &Parameters) -> usize {
    let mut lines = table
        .trim()
        .lines()
        .map(|line| line.split('|').map(str::trim).collect::<Vec<_>>());
    let states = lines.next().unwrap();
    let mut cells = 0;
    for row in lines {
        for (state, cell) in states.iter().zip(&row).skip(1) {
            let mut router = router(state, parameters.clone());
            // Both times are past the response rate limit. Only "tick due" is also past the
            // deadline.
            let now = if row[0] == "tick due" {
                at(20_000)
            } else {
                at(10_500)
            };
            let actions = router.handle(now, event(row[0]));
            let (next, expected) = cell.split_once(' ').unwrap_or((cell, ""));
            let next = if next == "." { state } else { next };
            let abbreviate = |action: &Action| match action {
                RequestLease => "Request",
                WithdrawRequest => "Withdraw",
                ReleaseLease => "Release",
                SendAdvert => "Advert",
                SendPriorityZero => "Zero",
                Announce(5) => "Announce",
                Announce(rounds) => panic!("unexpected burst of {rounds} rounds"),
            };
            let actions: Vec<_> = actions.iter().map(abbreviate).collect();
            assert_eq!(
                (name(&router), actions.join(" ").as_str()),
                (next, expected),
                "{} in {state}",
                row[0]
            );
            cells += 1;
        }
    }
    cells
}

#[test]
fn transitions_match_table() {
    assert_eq!(check_table(TABLE, &parameters()), 19 * 9);
    check_table(
        NOPREEMPT,
        &Parameters {
            preempt: false,
            ..parameters()
        },
    );
}

#[test]
fn external_advert_is_only_counted_without_legacy_peers() {
    let members_only = Parameters {
        legacy_peers: LegacyPeers::Only(vec![]),
        ..parameters()
    };
    for state in ["init", "candidate", "claiming", "master", "fault"] {
        let mut router = router(state, members_only.clone());
        let (before, ignored) = (router.state, router.status().ignored);
        assert_eq!(router.handle(at(10_500), advert(255, PEER, false)), []);
        assert_eq!(router.handle(at(10_500), advert(0, PEER, false)), []);
        let status = router.status();
        assert_eq!((status.state, status.ignored), (before, ignored + 2));
        let external = ExternalMaster {
            source: PEER,
            priority: 255,
            interval: SECOND,
            accepted: false,
            received_at: at(10_500),
            mismatch: None,
        };
        assert_eq!(status.external_master, Some(external));
    }
}

#[test]
fn only_listed_legacy_peer_is_accepted() {
    let listed = Parameters {
        legacy_peers: LegacyPeers::Only(vec![PEER]),
        ..parameters()
    };
    let mut router = router("master", listed);
    assert_eq!(
        router.handle(at(10_500), advert(255, LOW_ADDRESS, false)),
        []
    );
    assert_eq!(
        router.handle(at(10_500), advert(101, PEER, false)),
        [SendAdvert, WithdrawRequest, ReleaseLease]
    );
}

#[test]
fn owner_and_members_only_router_request_lease_at_start() {
    let start = Event::Start { resumed: false };
    let owner = Parameters {
        priority: 255,
        ..parameters()
    };
    assert_eq!(
        Router::new(owner).handle(at(0), start.clone()),
        [RequestLease]
    );
    let members_only = Parameters {
        legacy_peers: LegacyPeers::Only(vec![]),
        ..parameters()
    };
    assert_eq!(
        Router::new(members_only).handle(at(0), start.clone()),
        [RequestLease]
    );
    assert_eq!(Router::new(parameters()).handle(at(0), start), []);
}

fn master_down_interval(parameters: Parameters) -> Duration {
    let mut router = Router::new(parameters);
    router.handle(at(0), Event::Start { resumed: false });
    at(0).until(router.next_deadline().unwrap())
}

#[test]
fn rfc_section_6_1_master_down_interval() {
    // 3 x 1 s + (256 - 100) / 256 x 1 s
    assert_eq!(
        master_down_interval(parameters()),
        Duration::from_micros(3_609_375)
    );
    // 3 x 0.5 s + 156 / 256 x 0.5 s
    let half = Parameters {
        interval: SECOND / 2,
        ..parameters()
    };
    assert_eq!(
        master_down_interval(half),
        Duration::from_nanos(1_804_687_500)
    );
    // The VRRPv2 skew does not depend on the interval: 3 x 4 s + 156 / 256 s
    let v2 = Parameters {
        version: Version::V2,
        interval: 4 * SECOND,
        ..parameters()
    };
    assert_eq!(master_down_interval(v2), Duration::from_micros(12_609_375));
    let first = Parameters {
        priority: 254,
        ..parameters()
    };
    assert_eq!(
        master_down_interval(first),
        Duration::from_nanos(3_007_812_500)
    );
}

#[test]
fn rfc_section_6_4_2_priority_zero_sets_the_skew_time() {
    for resigned in [advert(0, PEER, false), advert(0, PEER, true)] {
        let mut router = router("candidate", parameters());
        router.handle(at(11_000), resigned.clone());
        assert_eq!(
            at(11_000).until(router.next_deadline().unwrap()),
            Duration::from_micros(609_375)
        );
        // The skew time scales with the MASTER's interval.
        let Event::AdvertisementReceived {
            mut advert,
            source,
            member,
        } = resigned
        else {
            panic!("{resigned:?}")
        };
        advert.interval = Duration::from_millis(100);
        router.handle(
            at(11_001),
            Event::AdvertisementReceived {
                advert,
                source,
                member,
            },
        );
        assert_eq!(
            at(11_001).until(router.next_deadline().unwrap()),
            Duration::from_nanos(60_937_500)
        );
    }
}

#[test]
fn adopted_interval_is_limited_to_three_local_intervals() {
    for (interval_ms, waited_ms) in [
        (100, 360),
        (2_000, 7_218),
        (3_000, 10_828),
        (40_950, 10_828),
    ] {
        let mut router = router("candidate", parameters());
        assert_eq!(
            router.handle(
                at(0),
                advert_with_interval(Duration::from_millis(interval_ms))
            ),
            [WithdrawRequest]
        );
        assert_eq!(
            at(0).until(router.next_deadline().unwrap()).as_millis(),
            waited_ms,
            "every {interval_ms} ms"
        );
    }
}

#[test]
fn long_interval_is_adopted_once_the_master_has_kept_it() {
    let mut router = router("candidate", parameters());
    for (seconds, interval, waited) in [
        (0, 15, 10),
        // An immediate repetition shows nothing.
        (1, 15, 10),
        (16, 15, 54),
        (17, 15, 54),
        // One forged advertisement does not extend the wait.
        (47, 40, 54),
    ] {
        let now = at(seconds * 1000);
        router.handle(now, advert_with_interval(interval * SECOND));
        let wait = now.until(router.next_deadline().unwrap());
        assert_eq!(wait.as_secs(), waited, "at {seconds} s");
    }
}

#[test]
fn fast_backup_adopts_interval_of_slow_master() {
    let fast = Parameters {
        interval: Duration::from_millis(100),
        priority: 200,
        ..parameters()
    };
    let mut router = router("candidate", fast);
    for (interval_ms, waited_us) in [(1_000, 3_218_750), (40_950, 9_656_250)] {
        router.handle(
            at(0),
            advert_with_interval(Duration::from_millis(interval_ms)),
        );
        assert_eq!(
            at(0).until(router.next_deadline().unwrap()).as_micros(),
            waited_us,
            "every {interval_ms} ms"
        );
    }
}

#[test]
fn owner_always_preempts() {
    for delay in [0, 60] {
        let mut owner = Parameters {
            priority: OWNER_PRIORITY,
            preempt: false,
            ..parameters()
        };
        owner.timing.preempt_delay = delay * SECOND;
        let mut router = router("claiming", owner);
        assert_eq!(router.handle(at(11_000), advert(100, EXTERNAL, false)), []);
        assert!(router.status().preempts);
    }
}

#[test]
fn lower_priority_does_not_delay_takeover() {
    let mut router = router("listening", parameters());
    let before = router.next_deadline();
    for ms in (10_100..13_600).step_by(100) {
        assert_eq!(router.handle(at(ms), advert(99, PEER, false)), []);
    }
    assert_eq!(router.next_deadline(), before);
    assert_eq!(router.handle(at(13_610), Event::Tick), [RequestLease]);
}

#[test]
fn external_master_is_followed_until_timeout_despite_member_adverts() {
    let mut router = router("candidate", parameters());
    assert_eq!(
        router.handle(at(11_000), advert(200, PEER, false)),
        [WithdrawRequest]
    );
    assert_eq!(
        router.handle(at(12_000), advert(200, PEER, false)),
        [],
        "the request is already withdrawn"
    );
    for ms in [12_500, 13_500, 14_500, 15_500] {
        assert_eq!(router.handle(at(ms), advert(50, LOW_ADDRESS, true)), []);
    }
    assert_eq!(router.handle(at(15_609), Event::Tick), []);
    assert_eq!(router.handle(at(15_610), Event::Tick), [RequestLease]);
    assert_eq!(router.handle(at(15_700), advert(50, LOW_ADDRESS, true)), []);
    assert_eq!(name(&router), "candidate");
}

#[test]
fn final_advert_of_a_yielding_member_does_not_end_following() {
    for priority in [150, 200] {
        let mut router = router("following", parameters());
        assert_eq!(router.handle(at(10_001), advert(priority, PEER, true)), []);
        assert_eq!(name(&router), "following");
    }
}

#[test]
fn member_advert_ends_listening() {
    for priority in [50, 0] {
        let mut router = router("listening", parameters());
        assert_eq!(
            router.handle(at(10_100), advert(priority, LOW_ADDRESS, true)),
            [RequestLease]
        );
        assert_eq!(
            router.handle(at(10_200), Event::Granted),
            [SendAdvert, Announce(5)]
        );
    }
}

#[test]
fn lease_is_requested_when_followed_master_is_identified_as_member() {
    for priority in [50, 0] {
        let mut router = router("following", parameters());
        assert_eq!(
            router.handle(at(10_100), advert(50, PEER, true)),
            [],
            "another member"
        );
        assert_eq!(
            router.handle(at(10_200), advert(priority, EXTERNAL, true)),
            [RequestLease]
        );
    }
}

fn with_timing(change: impl FnOnce(&mut Timing)) -> Parameters {
    let mut parameters = parameters();
    change(&mut parameters.timing);
    parameters
}

#[test]
fn yielding_master_advertises_only_once() {
    for (own, other) in [(100, 101), (100, 100), (100, 255), (255, 255)] {
        let mut router = router("master", parameters());
        router.set_priority(own);
        let winner = advert(other, PEER, false);
        assert_eq!(
            router.handle(at(10_100), winner.clone()),
            [SendAdvert, WithdrawRequest, ReleaseLease]
        );

        assert_eq!(router.handle(at(10_101), winner), []);
        assert_eq!(router.handle(at(10_102), Event::Revoked), []);
        assert_eq!(router.handle(at(11_100), Event::Tick), []);
    }
}

#[test]
fn revoked_master_resigns_and_stays_candidate() {
    let mut router = router("master", parameters());
    assert_eq!(
        router.handle(at(10_100), Event::Revoked),
        [SendPriorityZero]
    );
    assert!(router.status().candidate);
    assert_eq!(
        router.handle(at(10_200), Event::Granted),
        [SendAdvert, Announce(5)]
    );
}

#[test]
fn responses_to_flood_are_rate_limited() {
    let mut router = router("master", parameters());
    let mut sent = 0;
    let mut bursts = 0;
    for ms in 10_000..20_000 {
        let mut actions = router.handle(at(ms), advert(1, PEER, false));
        actions.extend(router.handle(at(ms), Event::Tick));
        sent += actions
            .iter()
            .filter(|action| **action == SendAdvert)
            .count();
        bursts += actions
            .iter()
            .filter(|action| matches!(action, Announce(_)))
            .count();
    }
    assert!((36..=44).contains(&sent), "{sent} adverts in 10 s");
    assert!((3..=7).contains(&bursts), "{bursts} bursts in 10 s");
    assert_eq!(router.status().received, 10_000);
}

#[test]
fn flood_does_not_delay_periodic_adverts() {
    let mut router = router("master", parameters());
    let mut last = 10_000;
    for ms in 10_001..30_000 {
        let kind = [
            "member",
            "member resigns",
            "resigns",
            "lower",
            "our address",
        ][usize::try_from(ms).unwrap() % 5];
        let mut actions = router.handle(at(ms), event(kind));
        actions.extend(router.handle(at(ms), Event::Tick));
        if actions.contains(&SendAdvert) {
            last = ms;
        }
        assert!(ms - last <= 1_000, "silent from {last} to {ms}");
    }
}

#[test]
fn states_display_in_upper_case() {
    let names = ["init", "candidate", "claiming", "master", "fault"]
        .map(|s| router(s, parameters()).state.to_string());
    assert_eq!(names, ["INIT", "BACKUP", "CLAIMING", "MASTER", "FAULT"]);
}

fn any_event() -> impl Strategy<Value = Event> {
    let source = prop_oneof![Just(LOCAL), Just(PEER), Just(LOW_ADDRESS)];
    let advert = (any::<u8>(), 1..=4095u64, source, any::<bool>()).prop_map(
        |(priority, step, source, member)| {
            let interval = Duration::from_millis(10 * step);
            Event::AdvertisementReceived {
                advert: Advert {
                    priority,
                    interval,
                    addresses: vec![],
                    checksum: ChecksumMode::Plain,
                },
                source,
                member,
            }
        },
    );
    prop_oneof![
        4 => advert,
        4 => Just(Event::Tick),
        2 => Just(Event::Granted),
        1 => Just(Event::Revoked),
        1 => any::<bool>().prop_map(|resumed| Event::Start { resumed }),
        1 => prop_oneof![Just(Event::LinkDown), Just(Event::LinkUp), Just(Event::Stop), Just(Event::Announce)],
    ]
}

fn any_parameters() -> impl Strategy<Value = Parameters> {
    let peers = prop_oneof![
        Just(LegacyPeers::Any),
        Just(LegacyPeers::Only(vec![])),
        Just(LegacyPeers::Only(vec![PEER]))
    ];
    let delays = (0..3u64, 0..3u64, any::<bool>(), any::<bool>());
    (
        any::<bool>(),
        1..=255u8,
        1..=255u64,
        any::<bool>(),
        peers,
        delays,
    )
        .prop_map(
            |(
                is_v3,
                priority,
                step,
                preempt,
                peers,
                (startup, preempt_delay, final_advert, no_response),
            )| {
                let timing = Timing {
                    startup_delay: 10 * SECOND * u32::try_from(startup).unwrap(),
                    preempt_delay: 10 * SECOND * u32::try_from(preempt_delay).unwrap(),
                    higher_prio_send_advert: final_advert,
                    lower_prio_no_advert: no_response,
                    ..Timing::default()
                };
                let (version, interval) = if is_v3 {
                    (Version::V3, Duration::from_millis(10 * step))
                } else {
                    (Version::V2, Duration::from_secs(step))
                };
                Parameters {
                    advertises: true,
                    version,
                    priority,
                    interval,
                    preempt,
                    legacy_peers: peers,
                    source: LOCAL,
                    timing,
                }
            },
        )
}

proptest! {
    #![proptest_config(hamesh_testing::proptest_config())]

    #[test]
    fn only_master_with_lease_advertises(
        parameters in any_parameters(),
        events in prop::collection::vec((0..5_000u64, any_event()), 1..200),
    ) {
        let mut router = Router::new(parameters);
        let (mut now, mut requested, mut held) = (0, false, false);
        let mut announced = BTreeSet::new();
        let mut longest_timeout = (router.parameters.interval * 13).max(Duration::from_mins(1));
        for (elapsed, event) in events {
            now += elapsed;
            // Only an interval that its sender has repeated can lift the limit.
            if let Event::AdvertisementReceived { advert, source, .. } = &event
                && !announced.insert((*source, advert.interval))
            {
                longest_timeout = longest_timeout.max(advert.interval * 4);
            }

            let before = router.status();
            // Model the caller's view of the lease.
            held = (held || event == Event::Granted) && event != Event::Revoked;
            let actions = router.handle(at(now), event);
            let after = router.status();
            let was_master = matches!(before.state, State::Master(_));
            let is_master = matches!(after.state, State::Master(_));
            for action in &actions {
                match action {
                    RequestLease => requested = true,
                    WithdrawRequest => requested = false,
                    ReleaseLease => held = false,
                    // `higher_prio_send_advert` sends while leaving MASTER, before the release.
                    SendAdvert => prop_assert!((is_master || was_master) && held),
                    Announce(_) => prop_assert!(is_master && held),
                    SendPriorityZero => {
                        let resign_pending = before.state == State::Fault { resign_pending: true };
                        prop_assert!((was_master || resign_pending) && !is_master && !held);
                    }
                }
            }
            prop_assert_eq!(requested, after.candidate, "the actions disagree with the status");
            prop_assert!(held || !is_master, "MASTER without a lease");
            prop_assert!(is_master || !held, "lease held outside MASTER");
            if let Some(deadline) = router.next_deadline() {
                prop_assert!(at(now).until(deadline) <= longest_timeout, "deadline too far ahead");
            }
        }
    }
}

#[test]
fn reconfiguration_keeps_state_and_timers() {
    let faster = Parameters {
        priority: 210,
        interval: SECOND / 2,
        ..parameters()
    };
    for state in ["init", "listening", "claiming", "master"] {
        let mut router = router(state, parameters());
        let before = (router.status(), router.next_deadline());
        router.reconfigure(faster.clone());
        assert_eq!((router.status(), router.next_deadline()), before, "{state}");
    }
    let mut router = router("master", parameters());
    router.reconfigure(faster);
    assert_eq!(router.handle(at(11_000), Event::Tick), [SendAdvert]);
    assert_eq!(router.next_deadline(), Some(at(11_500)));
}
