use super::TrackInputs;
use super::tracker::*;
use hamesh_balancer::health::check::CheckError;
use hamesh_config::{
    ArgumentMatch, InstanceConfig, ScriptCommand, Track, TrackProcess, TrackScript, TrackTarget,
    UpDownDelays,
};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_model::InstanceName;
use hamesh_model::track::TrackEffect;
use hamesh_testing::TIMEOUT;
use hamesh_testing::resolve_config;
use proptest::prelude::*;
use std::assert_matches;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};

const WEB: &str = "[vip.web]\ninterface = \"eth0\"\nvrid = 1\naddresses = [\"192.0.2.1/24\"]\n";

fn instance(priority: u8, track: Vec<Track>) -> BTreeMap<InstanceName, InstanceConfig> {
    let defaults = resolve_config(WEB).instances["web"].clone();
    BTreeMap::from([(
        "web".to_owned(),
        InstanceConfig {
            priority: Some(priority),
            track,
            ..defaults
        },
    )])
}

fn script(rise: u32, fall: u32, init_fail: bool) -> BTreeMap<String, TrackScript> {
    let script = TrackScript {
        command: ScriptCommand::new(["/bin/true"]),
        interval: Duration::from_secs(1),
        timeout: Duration::from_secs(1),
        rise,
        fall,
        init_fail,
    };
    BTreeMap::from([("check".to_owned(), script)])
}

fn tracked(target: TrackTarget, weight: i16, reverse: bool) -> Track {
    Track {
        target,
        weight,
        reverse,
        is_role: false,
    }
}

fn script_track(weight: i16) -> Track {
    tracked(TrackTarget::Script("check".to_owned()), weight, false)
}

fn link_state(name: &str, up: bool) -> Event {
    let name = name.to_owned();
    Event::Interface { name, up }
}

fn script_result(success: bool) -> Event {
    let result = if success {
        Ok(())
    } else {
        Err("exit status: 1".to_owned())
    };
    Event::RunFinished(TrackTarget::Script("check".to_owned()), result)
}

fn bfd_result(up: bool) -> Event {
    Event::Bfd {
        name: "peer".to_owned(),
        up,
        reason: (!up).then(|| "control detection time expired".to_owned()),
    }
}

fn reported(actions: &[Action]) -> Option<TrackEffect> {
    actions.iter().find_map(|action| match action {
        Action::Report(_, effect) => Some(*effect),
        Action::RunScript(..)
        | Action::RunCheck(_)
        | Action::MatchProcesses(..)
        | Action::WatchProcesses(_) => None,
    })
}

fn start() -> LeaseInstant {
    LeaseInstant::default()
}

/// The columns are weight, reverse, and the deltas when up and down in keepalived 2.2.7. `None` is
/// FAULT.
#[test]
fn weights_match_keepalived() {
    let table = [
        (0, false, Some(0), None),
        (0, true, None, Some(0)),
        (20, false, Some(20), Some(0)),
        (20, true, Some(-20), Some(0)),
        (-20, false, Some(0), Some(-20)),
        (-20, true, Some(0), Some(20)),
    ];
    for (weight, reverse, up, down) in table {
        let track = tracked(TrackTarget::Interface("eth1".to_owned()), weight, reverse);
        assert_eq!(
            (
                priority_delta(&track, TrackState::Up),
                priority_delta(&track, TrackState::Down)
            ),
            (up, down),
            "weight {weight}, reverse {reverse}"
        );
        let session = tracked(TrackTarget::Bfd("peer".to_owned()), weight, reverse);
        assert_eq!(
            (
                priority_delta(&session, TrackState::Up),
                priority_delta(&session, TrackState::Down)
            ),
            (up, down),
            "bfd, weight {weight}, reverse {reverse}"
        );
    }
}

#[test]
fn file_value_is_multiplied_by_weight() {
    let table = [
        (0, false, 0, Some(0)),
        (0, false, 5, None),
        (0, true, 0, None),
        (0, true, 5, Some(0)),
        (1, false, -30, Some(-30)),
        (2, false, 30, Some(60)),
        (2, true, 30, Some(-60)),
        (1, false, -253, Some(-253)),
        (1, false, -254, None),
        (1, false, 1000, Some(253)),
        (-254, false, 1, None),
        (-1, false, i64::MIN, Some(253)),
        (1, false, i64::MIN, None),
    ];
    for (weight, reverse, value, delta) in table {
        let track = tracked(TrackTarget::File("/run/x".into()), weight, reverse);
        assert_eq!(
            priority_delta(&track, TrackState::Value(value)),
            delta,
            "weight {weight}, reverse {reverse}, number {value}"
        );
    }
}

#[test]
fn unreadable_file_is_reported_but_has_no_effect() {
    let file = tracked(TrackTarget::File("/run/x".into()), 0, false);
    let instances = instance(100, vec![file]);
    let name = instances.keys().next().unwrap();
    let mut tracker = Tracker::new(start(), &instances, &BTreeMap::new());

    let denied = std::io::Error::from(std::io::ErrorKind::PermissionDenied);
    for (result, is_failing) in [(Err(denied.into()), true), (Ok(Some(0)), false)] {
        tracker.handle(start(), Event::FileRead("/run/x".into(), result));
        let status = tracker.status(name).remove(0);
        assert_eq!((status.failing, status.fault), (is_failing, false));
    }
}

#[test]
fn empty_file_keeps_value_during_grace_period() {
    let file = tracked(TrackTarget::File("/run/x".into()), 1, false);
    let mut tracker = Tracker::new(start(), &instance(100, vec![file]), &BTreeMap::new());
    let mut read = |ms: u64, result| {
        reported(&tracker.handle(
            start() + Duration::from_millis(ms),
            Event::FileRead("/run/x".into(), result),
        ))
    };
    assert_eq!(read(0, Ok(Some(-20))), Some(TrackEffect::Priority(80)));
    for ms in [500, 1_000, 5_400] {
        assert_eq!(read(ms, Ok(None)), None, "after {ms} ms");
    }
    assert_eq!(
        read(5_500, Ok(None)),
        Some(TrackEffect::Priority(100)),
        "the grace period has ended"
    );
    assert_eq!(read(6_000, Ok(Some(-20))), Some(TrackEffect::Priority(80)));
    assert_eq!(read(9_000, Ok(None)), None, "a new grace period starts");
    assert_eq!(
        read(9_500, Ok(Some(0))),
        Some(TrackEffect::Priority(100)),
        "an explicit 0 applies immediately"
    );
}

#[test]
fn reload_keeps_running_process_delay() {
    let process = TrackProcess {
        command: vec!["haproxy".to_owned()],
        arguments: ArgumentMatch::Any,
        min_count: 1,
        max_count: None,
        delays: UpDownDelays {
            down: Duration::from_secs(10),
            up: Duration::ZERO,
        },
    };
    let instances = instance(
        100,
        vec![tracked(TrackTarget::Process(process.clone()), 0, false)],
    );
    let mut tracker = Tracker::new(start(), &instances, &BTreeMap::new());
    let at = |second| start() + Duration::from_secs(second);
    assert_eq!(
        reported(&tracker.handle(at(0), Event::ProcessesMatched(process.clone(), Ok(vec![7])))),
        Some(TrackEffect::Priority(100))
    );
    assert_eq!(
        reported(&tracker.handle(at(1), Event::ProcessesMatched(process.clone(), Ok(vec![])))),
        None
    );
    tracker.reconfigure(at(2), &instances, &BTreeMap::new());
    assert_eq!(
        reported(&tracker.handle(at(3), Event::ProcessesMatched(process.clone(), Ok(vec![])))),
        None
    );
    assert_eq!(
        reported(&tracker.handle(at(11), Event::ProcessesMatched(process, Ok(vec![])))),
        Some(TrackEffect::Fault)
    );
}

#[test]
fn rise_and_fall_apply_after_first_result() {
    let mut tracker = Tracker::new(
        start(),
        &instance(100, vec![script_track(0)]),
        &script(2, 3, false),
    );
    let first = tracker.handle(start(), Event::Tick);
    assert_matches!(
        first[..],
        [Action::RunScript(..)],
        "no report before the first result: {first:?}"
    );
    let healthy = Some(TrackEffect::Priority(100));
    let table = [
        (true, healthy),
        (false, None),
        (false, None),
        (true, None), // Resets the count of failures.
        (false, None),
        (false, None),
        (false, Some(TrackEffect::Fault)),
        (true, None),
        (false, None),
        (true, None),
        (true, healthy),
    ];
    for (step, (success, expected)) in table.into_iter().enumerate() {
        assert_eq!(
            reported(&tracker.handle(start(), script_result(success))),
            expected,
            "step {step}"
        );
    }
    let mut tracker = Tracker::new(
        start(),
        &instance(100, vec![script_track(0)]),
        &script(2, 3, false),
    );
    assert_eq!(
        reported(&tracker.handle(start(), script_result(false))),
        Some(TrackEffect::Fault)
    );
}

#[test]
fn init_fail_lowers_the_priority_but_reports_no_fault() {
    for (weight, first) in [(0, None), (-10, Some(TrackEffect::Priority(90)))] {
        let mut tracker = Tracker::new(
            start(),
            &instance(100, vec![script_track(weight)]),
            &script(2, 1, true),
        );
        assert_eq!(reported(&tracker.handle(start(), Event::Tick)), first);

        // As in keepalived, `rise` does not apply to the first result.
        assert_eq!(
            reported(&tracker.handle(start(), script_result(true))),
            Some(TrackEffect::Priority(100))
        );
    }
}

#[test]
fn script_runs_do_not_overlap() {
    let mut tracker = Tracker::new(
        start(),
        &instance(100, vec![script_track(0)]),
        &script(1, 1, false),
    );
    assert_eq!(tracker.handle(start(), Event::Tick).len(), 1);
    assert_eq!(tracker.next_deadline(), None);
    let late = start() + Duration::from_secs(10);
    assert_eq!(tracker.handle(late, Event::Tick), vec![]);
    let after = tracker.handle(late, script_result(true));
    assert!(
        after
            .iter()
            .any(|action| matches!(action, Action::RunScript(..))),
        "the next run is overdue: {after:?}"
    );
    tracker.handle(late, script_result(true));
    assert_eq!(
        tracker.next_deadline(),
        Some(late + Duration::from_secs(1)),
        "missed runs are skipped"
    );
}

#[test]
fn service_without_quorum_causes_fault() {
    let service = vec![tracked(TrackTarget::Service("app".to_owned()), 0, false)];
    let mut tracker = Tracker::new(start(), &instance(100, service), &BTreeMap::new());
    let mut effect_of = |event| reported(&tracker.handle(start(), event));
    let quorum = |has_quorum| Event::Service {
        name: "app".to_owned(),
        has_quorum,
    };

    assert_eq!(effect_of(Event::Tick), None);
    assert_eq!(effect_of(quorum(false)), Some(TrackEffect::Fault));
    assert_eq!(effect_of(quorum(true)), Some(TrackEffect::Priority(100)));
}

#[test]
fn bfd_failure_causes_fault_with_reason() {
    let session = vec![tracked(TrackTarget::Bfd("peer".to_owned()), 0, false)];
    let mut tracker = Tracker::new(start(), &instance(100, session), &script(1, 1, false));
    assert_eq!(
        reported(&tracker.handle(start(), Event::Tick)),
        None,
        "not known yet"
    );
    assert_eq!(
        reported(&tracker.handle(start(), bfd_result(true))),
        Some(TrackEffect::Priority(100))
    );
    assert_eq!(
        reported(&tracker.handle(start(), bfd_result(false))),
        Some(TrackEffect::Fault)
    );
    let status = &tracker.status("web")[0];
    assert_eq!(
        (status.object.as_str(), status.state, status.fault),
        ("bfd peer", TrackState::Down, true)
    );
    assert_eq!(
        status.reason.as_deref(),
        Some("control detection time expired")
    );
}

#[test]
fn weighted_bfd_session_starts_provisionally_down() {
    for (weight, reverse, provisional, up) in [
        (-20, false, 80, 100),
        (20, false, 100, 120),
        (20, true, 100, 80),
    ] {
        let session = vec![tracked(
            TrackTarget::Bfd("peer".to_owned()),
            weight,
            reverse,
        )];
        let mut tracker = Tracker::new(start(), &instance(100, session), &script(1, 1, false));
        assert_eq!(
            reported(&tracker.handle(start(), Event::Tick)),
            Some(TrackEffect::Provisional(provisional))
        );
        assert_eq!(tracker.status("web")[0].state, TrackState::Unknown);
        assert_eq!(
            reported(&tracker.handle(start(), bfd_result(true))),
            Some(TrackEffect::Priority(up))
        );
    }
    let both = [("peer", -20), ("other", 0)]
        .map(|(name, weight)| tracked(TrackTarget::Bfd(name.to_owned()), weight, false));
    let mut tracker = Tracker::new(start(), &instance(100, both.to_vec()), &script(1, 1, false));
    assert_eq!(
        reported(&tracker.handle(start(), Event::Tick)),
        None,
        "the unweighted session has no result"
    );
}

#[test]
fn process_count_outside_range_is_down_after_delay() {
    let delays = UpDownDelays {
        down: Duration::from_secs(2),
        up: Duration::ZERO,
    };
    let (command, arguments) = (vec!["haproxy".to_owned()], ArgumentMatch::Any);
    let process = TrackProcess {
        command,
        arguments,
        min_count: 2,
        max_count: Some(3),
        delays,
    };
    let track = vec![tracked(TrackTarget::Process(process.clone()), -50, false)];
    let mut tracker = Tracker::new(start(), &instance(100, track), &BTreeMap::new());
    let actions = tracker.handle(start(), Event::Tick);
    assert_eq!(
        actions,
        [Action::MatchProcesses(process.clone(), Vec::new())]
    );
    let mut at = |second, count: Result<u32, _>| {
        let pids = count.map(|count| (1..=count).collect());
        let actions = tracker.handle(
            start() + Duration::from_secs(second),
            Event::ProcessesMatched(process.clone(), pids),
        );
        (reported(&actions), tracker.status("web")[0].reason.clone())
    };
    assert_eq!(at(0, Ok(2)), (Some(TrackEffect::Priority(100)), None));
    assert_eq!(at(1, Ok(1)), (None, None), "within the delay");
    assert_eq!(
        at(2, Err(CheckError::Skipped("no /proc".to_owned()))),
        (None, Some("no /proc".to_owned()))
    );
    assert_eq!(
        at(3, Ok(0)),
        (
            Some(TrackEffect::Priority(50)),
            Some("0 running, expected 2 to 3".to_owned())
        )
    );
    assert_eq!(at(4, Ok(3)).0, Some(TrackEffect::Priority(100)));
    at(5, Ok(4));
    assert_eq!(at(7, Ok(4)).0, Some(TrackEffect::Priority(50)));
}

#[test]
fn only_sufficient_processes_are_read_again_unless_their_number_is_limited() {
    for (max_count, matched, expected) in [
        (None, vec![5, 6, 7], vec![5, 6]),
        (None, vec![5], vec![]),
        (Some(3), vec![5, 6, 7], vec![]),
    ] {
        let process = TrackProcess {
            command: vec!["haproxy".to_owned()],
            arguments: ArgumentMatch::Any,
            min_count: 2,
            max_count,
            delays: UpDownDelays::default(),
        };
        let track = vec![tracked(TrackTarget::Process(process.clone()), 0, false)];
        let mut tracker = Tracker::new(start(), &instance(100, track), &BTreeMap::new());
        tracker.handle(
            start(),
            Event::ProcessesMatched(process.clone(), Ok(matched)),
        );

        let actions = tracker.handle(start() + Duration::from_secs(5), Event::Tick);
        assert_eq!(actions, [Action::MatchProcesses(process, expected)]);
    }
}

#[test]
fn exit_of_a_process_only_causes_a_count() {
    let process = TrackProcess {
        command: vec!["haproxy".to_owned()],
        arguments: ArgumentMatch::Any,
        min_count: 1,
        max_count: None,
        delays: UpDownDelays::default(),
    };
    let track = vec![tracked(TrackTarget::Process(process.clone()), 0, false)];
    let mut tracker = Tracker::new(start(), &instance(100, track), &BTreeMap::new());
    let matched = |pids| Event::ProcessesMatched(process.clone(), Ok(pids));

    tracker.handle(start(), Event::Tick);
    let actions = tracker.handle(start(), matched(vec![5, 6]));
    assert!(actions.contains(&Action::WatchProcesses([5].into())));

    let later = start() + Duration::from_secs(1);
    assert_eq!(tracker.handle(later, Event::Tick), []);
    assert_eq!(
        tracker.handle(later, Event::ProcessExited),
        [Action::MatchProcesses(process.clone(), vec![5])]
    );
    assert_eq!(
        tracker.handle(later, matched(vec![6])),
        [Action::WatchProcesses([6].into())]
    );
}

#[test]
fn first_report_waits_for_all_objects() {
    let tracks = vec![
        script_track(-10),
        tracked(TrackTarget::Interface("eth1".to_owned()), 30, false),
    ];
    let mut tracker = Tracker::new(start(), &instance(100, tracks), &script(1, 1, false));
    assert_eq!(
        reported(&tracker.handle(start(), script_result(false))),
        None
    );
    let up = |up| link_state("eth1", up);
    assert_eq!(
        reported(&tracker.handle(start(), up(true))),
        Some(TrackEffect::Priority(120))
    );
    assert_eq!(
        reported(&tracker.handle(start(), up(true))),
        None,
        "unchanged"
    );
    assert_eq!(
        reported(&tracker.handle(start(), up(false))),
        Some(TrackEffect::Priority(90))
    );
    let status = tracker.status("web");
    let script = &status[0];
    assert_eq!(
        (script.object.as_str(), script.state, script.priority_delta),
        ("script check", TrackState::Down, -10)
    );
    assert_eq!(script.reason.as_deref(), Some("exit status: 1"));
}

#[test]
fn weighted_script_has_no_effect_before_first_result() {
    for (weight, failed, succeeded) in [(-20, 80, 100), (20, 100, 120)] {
        let mut tracker = Tracker::new(
            start(),
            &instance(100, vec![script_track(weight)]),
            &script(1, 1, false),
        );
        assert_eq!(
            reported(&tracker.handle(start(), Event::Tick)),
            Some(TrackEffect::Provisional(100))
        );
        assert_eq!(
            reported(&tracker.handle(start(), script_result(false))),
            Some(TrackEffect::Priority(failed))
        );
        let mut tracker = Tracker::new(
            start(),
            &instance(100, vec![script_track(weight)]),
            &script(1, 1, false),
        );
        assert_eq!(
            reported(&tracker.handle(start(), script_result(true))),
            Some(TrackEffect::Priority(succeeded))
        );
    }
}

#[test]
fn owner_ignores_weights_but_can_enter_fault() {
    let mut tracker = Tracker::new(
        start(),
        &instance(255, vec![script_track(-100)]),
        &script(1, 1, false),
    );
    assert_eq!(
        reported(&tracker.handle(start(), script_result(false))),
        Some(TrackEffect::Priority(255))
    );
    let mut tracker = Tracker::new(
        start(),
        &instance(255, vec![script_track(0)]),
        &script(1, 1, false),
    );
    assert_eq!(
        reported(&tracker.handle(start(), script_result(false))),
        Some(TrackEffect::Fault)
    );
}

proptest! {
    #![proptest_config(hamesh_testing::proptest_config())]

    #[test]
    fn priority_is_clamped_sum_of_weights(
        base in 1..=254u8,
        weights in proptest::collection::vec((-253..=253i16, any::<bool>(), any::<bool>()), 1..20),
    ) {
        let interface = |i: usize| TrackTarget::Interface(format!("eth{i}"));
        let all = weights.iter().enumerate().map(|(i, (weight, reverse, _))| tracked(interface(i), *weight, *reverse));
        let mut tracker = Tracker::new(start(), &instance(base, all.collect()), &BTreeMap::new());
        let mut last = None;
        for (i, (_, _, up)) in weights.iter().enumerate() {
            let event = Event::Interface { name: format!("eth{i}"), up: *up };
            last = reported(&tracker.handle(start(), event)).or(last);
        }
        let fails = |(weight, reverse, up): &(i16, bool, bool)| *weight == 0 && up == reverse;
        match last {
            None | Some(TrackEffect::Provisional(_)) => prop_assert!(false, "all objects have a result"),
            Some(TrackEffect::Fault) => prop_assert!(weights.iter().any(fails)),
            Some(TrackEffect::Priority(priority)) => {
                prop_assert!(!weights.iter().any(fails));
                let sum: i64 = weights.iter().map(|(weight, reverse, up)| {
                    let counts = if *weight > 0 { *up } else { !*up };
                    if counts { i64::from(*weight) * if *reverse { -1 } else { 1 } } else { 0 }
                }).sum();
                prop_assert_eq!(i64::from(priority), (i64::from(base) + sum).clamp(1, 254));
            }
        }
    }
}

#[test]
fn reload_keeps_states_and_reports_new_effect() {
    let scripts = script(1, 1, false);
    let mut tracker = Tracker::new(start(), &instance(100, vec![script_track(-20)]), &scripts);
    tracker.handle(start(), Event::Tick);
    assert_eq!(
        reported(&tracker.handle(start(), script_result(false))),
        Some(TrackEffect::Priority(80))
    );
    let actions = tracker.reconfigure(start(), &instance(150, vec![script_track(-30)]), &scripts);
    assert_eq!(
        reported(&actions),
        Some(TrackEffect::Priority(120)),
        "the script keeps its state"
    );
    assert!(
        !actions
            .iter()
            .any(|action| matches!(action, Action::RunScript(..))),
        "not due yet: {actions:?}"
    );
    // A newly tracked interface is unknown, even if there was an event for it earlier.
    tracker.handle(start(), link_state("eth7", false));
    let both = vec![
        script_track(-30),
        tracked(TrackTarget::Interface("eth7".to_owned()), 0, false),
    ];
    assert_eq!(
        reported(&tracker.reconfigure(start(), &instance(150, both), &scripts)),
        None
    );
    assert!(tracker.targets().eq(&[
        TrackTarget::Interface("eth7".to_owned()),
        script_track(0).target
    ]));
    let actions = tracker.handle(start(), link_state("eth7", true));
    assert_eq!(reported(&actions), Some(TrackEffect::Priority(120)));
    // One failed object causes FAULT without waiting for the new one.
    let both =
        ["eth7", "eth8"].map(|name| tracked(TrackTarget::Interface(name.to_owned()), 0, false));
    let all = [vec![script_track(-30)], both.to_vec()].concat();
    assert_eq!(
        reported(&tracker.reconfigure(start(), &instance(150, all), &scripts)),
        None
    );
    let down = tracker.handle(start(), link_state("eth7", false));
    assert_eq!(reported(&down), Some(TrackEffect::Fault));
    // A changed script runs immediately, and keeps its previous state until then.
    let actions = tracker.reconfigure(
        start(),
        &instance(150, vec![script_track(-30)]),
        &script(2, 2, false),
    );
    assert_eq!(reported(&actions), Some(TrackEffect::Priority(120)));
    assert!(
        actions
            .iter()
            .any(|action| matches!(action, Action::RunScript(..))),
        "{actions:?}"
    );
    assert_eq!(
        reported(&tracker.reconfigure(start(), &BTreeMap::new(), &BTreeMap::new())),
        None
    );
}

#[test]
fn files_interfaces_and_bfd_need_no_tick() {
    let targets = [
        TrackTarget::File("/run/x".into()),
        TrackTarget::Interface("eth1".into()),
        TrackTarget::Bfd("peer".into()),
    ];
    let tracks = targets.map(|target| tracked(target, 0, false)).into();
    assert_eq!(
        Tracker::new(start(), &instance(100, tracks), &BTreeMap::new()).next_deadline(),
        None
    );
}

#[tokio::test]
async fn thread_follows_objects_added_by_reload() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("value");
    let config = watch::Sender::new(resolve_config(WEB));
    let interfaces = watch::Sender::new(BTreeMap::from([("eth1".to_owned(), true)]));
    let (sender, mut effects) = mpsc::unbounded_channel();
    let report = Box::new(move |_, effect| sender.send(effect).unwrap());
    let bfd = watch::channel(Vec::new()).1;
    let handle = super::start(TrackInputs {
        in_service: watch::channel(true).1,
        config: config.subscribe(),
        interfaces: interfaces.subscribe(),
        bfd,
        quorums: watch::channel(BTreeMap::new()).1,
        report_lowered: Box::new(drop),
        report,
    })
    .unwrap();
    let mut next_effect = async || {
        tokio::time::timeout(TIMEOUT, effects.recv())
            .await
            .unwrap()
            .unwrap()
    };

    let track = format!("track = [{{ interface = \"eth1\" }}, {{ file = {path:?}, weight = 1 }}]");
    config.send_replace(resolve_config(&format!("{WEB}{track}")));
    assert_eq!(next_effect().await, TrackEffect::Priority(100));
    std::fs::write(&path, "-20").unwrap();
    assert_eq!(next_effect().await, TrackEffect::Priority(80));
    interfaces.send_replace(BTreeMap::from([("eth1".to_owned(), false)]));
    assert_eq!(next_effect().await, TrackEffect::Fault);

    let json = serde_json::to_string(&handle.status("web")).unwrap();
    assert_eq!(
        serde_json::from_str::<Vec<TrackStatus>>(&json).unwrap(),
        handle.status("web")
    );
}

/// Answers each request with the current value of `status`.
async fn serve_http(listener: TcpListener, status: watch::Receiver<u16>) {
    loop {
        let mut stream = BufReader::new(listener.accept().await.unwrap().0);
        while stream
            .read_line(&mut String::new())
            .await
            .is_ok_and(|length| length > 2)
        {}
        let response = format!(
            "HTTP/1.1 {} X\r\nContent-Length: 0\r\n\r\n",
            *status.borrow()
        );
        stream.write_all(response.as_bytes()).await.ok();
    }
}

#[tokio::test]
async fn http_and_tcp_checks_follow_their_server() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let status = watch::Sender::new(200);
    let server = tokio::spawn(serve_http(listener, status.subscribe()));
    let options = format!("port = {port}, interval = '20ms', timeout = '60s'");
    let track = format!(
        "track = [{{ check = {{ http.path = '/up', {options} }}, weight = -30 }}, {{ check = {{ tcp = {{}}, {options} }} }}]"
    );
    let config = watch::Sender::new(resolve_config(&format!("{WEB}{track}")));
    let (sender, mut effects) = watch::channel(None);
    let report = Box::new(move |_, effect| sender.send_modify(|latest| *latest = Some(effect)));
    let (interfaces, bfd) = (
        watch::channel(BTreeMap::new()).1,
        watch::channel(Vec::new()).1,
    );
    let handle = super::start(TrackInputs {
        in_service: watch::channel(true).1,
        config: config.subscribe(),
        interfaces,
        bfd,
        quorums: watch::channel(BTreeMap::new()).1,
        report_lowered: Box::new(drop),
        report,
    })
    .unwrap();
    let mut wait_for = async |expected| {
        tokio::time::timeout(
            TIMEOUT,
            effects.wait_for(|effect| *effect == Some(expected)),
        )
        .await
        .unwrap()
        .unwrap();
    };

    wait_for(TrackEffect::Priority(100)).await;
    status.send_replace(503);
    wait_for(TrackEffect::Priority(70)).await;
    let http = handle.status("web").remove(0);
    assert_eq!(http.object, format!("check http 127.0.0.1:{port}/up"));
    assert_eq!(http.reason.as_deref(), Some("HTTP status 503"));
    status.send_replace(200);
    wait_for(TrackEffect::Priority(100)).await;
    server.abort();
    wait_for(TrackEffect::Fault).await;
}
