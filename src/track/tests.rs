use super::*;
use crate::config::InstanceConfig;
use crate::config::{ArgumentMatch, UpDownDelays};
use crate::vrrp::{Auth, LegacyPeers, Version};
use hamesh_raft::command::Family;
use proptest::prelude::*;
use std::net::IpAddr;

fn group(priority: u8, track: Vec<Track>) -> BTreeMap<GroupName, InstanceConfig> {
    let group = InstanceConfig {
        localnode: false,
        interface: "eth0".to_owned(),
        family: Family::V4,
        vrid: 1,
        virtual_mac: None,
        vmac_xmit_base: false,
        track_primary: true,
        version: Version::V3,
        interval: Duration::from_secs(1),
        addresses: vec![ipnet::IpNet::new_assert(IpAddr::from([192, 0, 2, 1]), 24)],
        excluded: Vec::new(),
        address_options: BTreeMap::new(),
        priority: Some(priority),
        accept: true,
        nopreempt: false,
        auth: Auth::None,
        hmac: None,
        checksum: crate::vrrp::checksum::ChecksumMode::Pseudo,
        legacy_peers: LegacyPeers::Any,
        source: None,
        track_src_ip: true,
        unicast: None,
        multicast: None,
        timing: crate::vrrp::timing::Timing::default(),
        garp_group: None,
        track,
        notify: crate::config::InstanceNotify::default(),
        routing: crate::model::route::Routing::default(),
        sync_group: None,
        unfenced_after: None,
    };
    BTreeMap::from([("web".to_owned(), group)])
}

fn script(rise: u32, fall: u32, init_fail: bool) -> BTreeMap<String, TrackScript> {
    let script = TrackScript {
        command: vec!["/bin/true".to_owned()],
        user: None,
        interval: Duration::from_secs(1),
        timeout: Duration::from_secs(1),
        rise,
        fall,
        init_fail,
    };
    BTreeMap::from([("check".to_owned(), script)])
}

fn tracked(what: TrackTarget, weight: i16, reverse: bool) -> Track {
    Track { target: what, weight, reverse }
}

fn the_script(weight: i16) -> Track {
    tracked(TrackTarget::Script("check".to_owned()), weight, false)
}

fn ended(well: bool) -> Event {
    let result = if well { Ok(()) } else { Err("exit status: 1".to_owned()) };
    Event::Ran("check".to_owned(), result)
}

/// What the group is told, of all the actions.
fn told(actions: &[Action]) -> Option<TrackEffect> {
    let told = |action: &Action| match action {
        Action::Tell(_, effect) => Some(*effect),
        Action::Run(..) | Action::Read(_) | Action::Count(_) => None,
    };
    actions.iter().find_map(told)
}

fn start() -> LeaseInstant {
    LeaseInstant::default()
}

/// keepalived 2.2.7, vrrp_track.c: weight, reverse, and what an up and a down thing add (`None`: FAULT).
#[test]
fn weights_are_keepaliveds() {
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
        assert_eq!((track.weigh(1), track.weigh(0)), (up, down), "weight {weight}, reverse {reverse}");
        let session = tracked(TrackTarget::Bfd("peer".to_owned()), weight, reverse);
        assert_eq!((session.weigh(1), session.weigh(0)), (up, down), "bfd, weight {weight}, reverse {reverse}");
    }
}

#[test]
fn a_file_holds_a_number() {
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
    for (weight, reverse, number, adds) in table {
        let track = tracked(TrackTarget::File("/run/x".into()), weight, reverse);
        assert_eq!(track.weigh(number), adds, "weight {weight}, reverse {reverse}, number {number}");
    }
}

#[test]
fn a_file_that_is_written_anew_is_no_zero() {
    let file = tracked(TrackTarget::File("/run/x".into()), 1, false);
    let mut tracks = Tracker::new(start(), &group(100, vec![file]), &BTreeMap::new());
    let mut read = |ms: u64, result| {
        told(&tracks.handle(start() + Duration::from_millis(ms), Event::Read("/run/x".into(), result)))
    };
    assert_eq!(read(0, Ok(Some(-20))), Some(TrackEffect::Priority(80)));
    for ms in [500, 1_000, 5_400] {
        assert_eq!(read(ms, Ok(None)), None, "after {ms} ms");
    }
    assert_eq!(read(5_500, Ok(None)), Some(TrackEffect::Priority(100)), "it stays empty");
    assert_eq!(read(6_000, Ok(Some(-20))), Some(TrackEffect::Priority(80)));
    assert_eq!(read(9_000, Ok(None)), None, "it counts anew");
    assert_eq!(read(9_500, Ok(Some(0))), Some(TrackEffect::Priority(100)), "a zero is one at once");
}

#[test]
fn a_reload_does_not_cut_a_delay_short() {
    let process = TrackProcess {
        command: vec!["haproxy".to_owned()],
        arguments: ArgumentMatch::Any,
        min_count: 1,
        max_count: None,
        delays: UpDownDelays { down: Duration::from_secs(10), up: Duration::ZERO },
    };
    let groups = group(100, vec![tracked(TrackTarget::Process(process.clone()), 0, false)]);
    let mut tracks = Tracker::new(start(), &groups, &BTreeMap::new());
    let at = |second| start() + Duration::from_secs(second);
    assert_eq!(told(&tracks.handle(at(0), Event::Counted(process.clone(), Ok(1)))), Some(TrackEffect::Priority(100)));
    assert_eq!(told(&tracks.handle(at(1), Event::Counted(process.clone(), Ok(0)))), None);
    tracks.adopt(at(2), &groups, &BTreeMap::new());
    assert_eq!(told(&tracks.handle(at(3), Event::Counted(process.clone(), Ok(0)))), None);
    assert_eq!(told(&tracks.handle(at(11), Event::Counted(process, Ok(0)))), Some(TrackEffect::Fault));
}

#[test]
fn the_first_run_counts_at_once_and_then_rise_and_fall() {
    let mut tracks = Tracker::new(start(), &group(100, vec![the_script(0)]), &script(2, 3, false));
    let first = tracks.handle(start(), Event::Tick);
    assert!(matches!(first[..], [Action::Run(..)]), "nothing is said before the first run has ended: {first:?}");
    let fine = Some(TrackEffect::Priority(100));
    let table = [
        (true, fine),
        (false, None),
        (false, None),
        (true, None), // in a row
        (false, None),
        (false, None),
        (false, Some(TrackEffect::Fault)),
        (true, None),
        (false, None),
        (true, None),
        (true, fine),
    ];
    for (step, (well, expected)) in table.into_iter().enumerate() {
        assert_eq!(told(&tracks.handle(start(), ended(well))), expected, "step {step}");
    }
    let mut tracks = Tracker::new(start(), &group(100, vec![the_script(0)]), &script(2, 3, false));
    assert_eq!(told(&tracks.handle(start(), ended(false))), Some(TrackEffect::Fault));
}

#[test]
fn with_init_fail_it_is_down_from_the_start() {
    let mut tracks = Tracker::new(start(), &group(100, vec![the_script(0)]), &script(2, 1, true));
    assert_eq!(told(&tracks.handle(start(), Event::Tick)), Some(TrackEffect::Fault));
    assert_eq!(told(&tracks.handle(start(), ended(true))), None);
    assert_eq!(told(&tracks.handle(start(), ended(true))), Some(TrackEffect::Priority(100)));
}

#[test]
fn a_script_that_still_runs_is_not_started_again() {
    let mut tracks = Tracker::new(start(), &group(100, vec![the_script(0)]), &script(1, 1, false));
    assert_eq!(tracks.handle(start(), Event::Tick).len(), 1);
    assert_eq!(tracks.next_deadline(), None);
    let late = start() + Duration::from_secs(10);
    assert_eq!(tracks.handle(late, Event::Tick), vec![]);
    let after = tracks.handle(late, ended(true));
    assert!(after.iter().any(|action| matches!(action, Action::Run(..))), "it is overdue: {after:?}");
    tracks.handle(late, ended(true));
    assert_eq!(tracks.next_deadline(), Some(late + Duration::from_secs(1)), "what was missed is not caught up");
}

#[test]
fn a_session_that_goes_down_is_fault_and_says_why() {
    let session = vec![tracked(TrackTarget::Bfd("peer".to_owned()), 0, false)];
    let mut tracks = Tracker::new(start(), &group(100, session), &script(1, 1, false));
    assert_eq!(told(&tracks.handle(start(), Event::Tick)), None, "not known yet");
    let session = |result| Event::Bfd("peer".to_owned(), result);
    assert_eq!(told(&tracks.handle(start(), session(Ok(())))), Some(TrackEffect::Priority(100)));
    let down = session(Err("control detection time expired".to_owned()));
    assert_eq!(told(&tracks.handle(start(), down)), Some(TrackEffect::Fault));
    let status = &tracks.status("web")[0];
    assert_eq!((status.object.as_str(), status.state.as_str(), status.fault), ("bfd peer", "down", true));
    assert_eq!(status.reason.as_deref(), Some("control detection time expired"));
}

/// keepalived's counts as down from the start, and its group is in no FAULT for it.
#[test]
fn a_session_with_a_weight_is_down_until_it_is_known() {
    for (weight, reverse, early, up) in [(-20, false, 80, 100), (20, false, 100, 120), (20, true, 100, 80)] {
        let session = vec![tracked(TrackTarget::Bfd("peer".to_owned()), weight, reverse)];
        let mut tracks = Tracker::new(start(), &group(100, session), &script(1, 1, false));
        assert_eq!(told(&tracks.handle(start(), Event::Tick)), Some(TrackEffect::Provisional(early)));
        assert_eq!(tracks.status("web")[0].state, "unknown");
        let comes = Event::Bfd("peer".to_owned(), Ok(()));
        assert_eq!(told(&tracks.handle(start(), comes)), Some(TrackEffect::Priority(up)));
    }
    let both =
        [("peer", -20), ("other", 0)].map(|(name, weight)| tracked(TrackTarget::Bfd(name.to_owned()), weight, false));
    let mut tracks = Tracker::new(start(), &group(100, both.to_vec()), &script(1, 1, false));
    assert_eq!(told(&tracks.handle(start(), Event::Tick)), None, "one without a weight is waited for");
}

#[test]
fn processes_are_to_be_as_many_as_they_are_to_be_and_for_long_enough() {
    let delays = UpDownDelays { down: Duration::from_secs(2), up: Duration::ZERO };
    let (command, arguments) = (vec!["haproxy".to_owned()], ArgumentMatch::Any);
    let process = TrackProcess { command, arguments, min_count: 2, max_count: Some(3), delays };
    let track = vec![tracked(TrackTarget::Process(process.clone()), -50, false)];
    let mut tracks = Tracker::new(start(), &group(100, track), &BTreeMap::new());
    let actions = tracks.handle(start(), Event::Tick);
    assert_eq!(actions, [Action::Count(process.clone())]);
    let mut at = |second, count| {
        let actions = tracks.handle(start() + Duration::from_secs(second), Event::Counted(process.clone(), count));
        (told(&actions), tracks.status("web")[0].reason.clone())
    };
    assert_eq!(at(0, Ok(2)), (Some(TrackEffect::Priority(100)), None));
    assert_eq!(at(1, Ok(1)), (None, None), "not for long enough");
    assert_eq!(at(2, Err("no /proc".to_owned())), (None, Some("no /proc".to_owned())));
    assert_eq!(at(3, Ok(0)), (Some(TrackEffect::Priority(50)), Some("0 run: 2 at least, 3 at most".to_owned())));
    assert_eq!(at(4, Ok(3)).0, Some(TrackEffect::Priority(100)));
    at(5, Ok(4));
    assert_eq!(at(7, Ok(4)).0, Some(TrackEffect::Priority(50)));
}

#[test]
fn everything_is_looked_at_before_anything_is_said() {
    let tracks = vec![the_script(-10), tracked(TrackTarget::Interface("eth1".to_owned()), 30, false)];
    let mut tracks = Tracker::new(start(), &group(100, tracks), &script(1, 1, false));
    assert_eq!(told(&tracks.handle(start(), ended(false))), None);
    let up = |up| Event::Interface("eth1".to_owned(), up);
    assert_eq!(told(&tracks.handle(start(), up(true))), Some(TrackEffect::Priority(120)));
    assert_eq!(told(&tracks.handle(start(), up(true))), None, "what has not changed is not said again");
    assert_eq!(told(&tracks.handle(start(), up(false))), Some(TrackEffect::Priority(90)));
    let status = tracks.status("web");
    let script = &status[0];
    assert_eq!((script.object.as_str(), script.state.as_str(), script.priority_delta), ("script check", "down", -10));
    assert_eq!(script.reason.as_deref(), Some("exit status: 1"));
}

#[test]
fn a_script_with_a_weight_changes_nothing_until_it_has_run() {
    for (weight, failed, succeeded) in [(-20, 80, 100), (20, 100, 120)] {
        let mut tracks = Tracker::new(start(), &group(100, vec![the_script(weight)]), &script(1, 1, false));
        assert_eq!(told(&tracks.handle(start(), Event::Tick)), Some(TrackEffect::Provisional(100)));
        assert_eq!(told(&tracks.handle(start(), ended(false))), Some(TrackEffect::Priority(failed)));
        let mut tracks = Tracker::new(start(), &group(100, vec![the_script(weight)]), &script(1, 1, false));
        assert_eq!(told(&tracks.handle(start(), ended(true))), Some(TrackEffect::Priority(succeeded)));
    }
}

#[test]
fn an_owner_keeps_its_priority_and_can_fail() {
    let mut tracks = Tracker::new(start(), &group(255, vec![the_script(-100)]), &script(1, 1, false));
    assert_eq!(told(&tracks.handle(start(), ended(false))), Some(TrackEffect::Priority(255)));
    let mut tracks = Tracker::new(start(), &group(255, vec![the_script(0)]), &script(1, 1, false));
    assert_eq!(told(&tracks.handle(start(), ended(false))), Some(TrackEffect::Fault));
}

proptest! {
    #![proptest_config(crate::testing::proptest_config())]

    #[test]
    fn a_priority_stays_in_its_range(
        base in 1..=254u8,
        weights in proptest::collection::vec((-253..=253i16, any::<bool>(), any::<bool>()), 1..20),
    ) {
        let interface = |i: usize| TrackTarget::Interface(format!("eth{i}"));
        let all = weights.iter().enumerate().map(|(i, (weight, reverse, _))| tracked(interface(i), *weight, *reverse));
        let mut tracks = Tracker::new(start(), &group(base, all.collect()), &BTreeMap::new());
        let mut last = None;
        for (i, (_, _, up)) in weights.iter().enumerate() {
            last = told(&tracks.handle(start(), Event::Interface(format!("eth{i}"), *up))).or(last);
        }
        let fails = |(weight, reverse, up): &(i16, bool, bool)| *weight == 0 && up == reverse;
        match last {
            None | Some(TrackEffect::Provisional(_)) => prop_assert!(false, "everything was looked at"),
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
fn a_reload_keeps_what_is_known_and_tells_what_follows_from_it() {
    let scripts = script(1, 1, false);
    let mut tracks = Tracker::new(start(), &group(100, vec![the_script(-20)]), &scripts);
    tracks.handle(start(), Event::Tick);
    assert_eq!(told(&tracks.handle(start(), ended(false))), Some(TrackEffect::Priority(80)));
    let actions = tracks.adopt(start(), &group(150, vec![the_script(-30)]), &scripts);
    assert_eq!(told(&actions), Some(TrackEffect::Priority(120)), "the script is as it was");
    assert!(!actions.iter().any(|action| matches!(action, Action::Run(..))), "and not due yet: {actions:?}");
    // Another interface is not known yet, and what was said of it before it was tracked does not count.
    tracks.handle(start(), Event::Interface("eth7".to_owned(), false));
    let both = vec![the_script(-30), tracked(TrackTarget::Interface("eth7".to_owned()), 0, false)];
    assert_eq!(told(&tracks.adopt(start(), &group(150, both), &scripts)), None);
    assert_eq!(tracks.interfaces(), ["eth7".to_owned()].into());
    let seen = tracks.handle(start(), Event::Interface("eth7".to_owned(), true));
    assert_eq!(told(&seen), Some(TrackEffect::Priority(120)));
    // One that is known to be down is enough, whatever a new one will say.
    let both = ["eth7", "eth8"].map(|name| tracked(TrackTarget::Interface(name.to_owned()), 0, false));
    let all = [vec![the_script(-30)], both.to_vec()].concat();
    assert_eq!(told(&tracks.adopt(start(), &group(150, all), &scripts)), None);
    let down = tracks.handle(start(), Event::Interface("eth7".to_owned(), false));
    assert_eq!(told(&down), Some(TrackEffect::Fault));
    // Another script of the same name runs at once; until then the old one's word counts.
    let actions = tracks.adopt(start(), &group(150, vec![the_script(-30)]), &script(2, 2, false));
    assert_eq!(told(&actions), Some(TrackEffect::Priority(120)));
    assert!(actions.iter().any(|action| matches!(action, Action::Run(..))), "{actions:?}");
    assert_eq!(told(&tracks.adopt(start(), &BTreeMap::new(), &BTreeMap::new())), None);
}

#[test]
fn a_file_begins_with_a_number_as_strtol_reads_it() {
    for (text, says) in [
        ("5\n", Some(5)),
        (" -12", Some(-12)),
        ("+3", Some(3)),
        ("1 maintenance", Some(1)),
        ("0x1e", Some(30)),
        ("010", Some(8)),
        ("0", Some(0)),
        ("2147483647", Some(2_147_483_647)),
        ("2147483648", None),
        ("99999999999999999999", None),
        ("off", None),
        ("", None),
    ] {
        assert_eq!(parse_file_value(text), says, "{text}");
    }
}

#[test]
fn what_is_assumed_of_a_script_waits_for_the_others() {
    let both = vec![the_script(0), tracked(TrackTarget::Interface("eth1".to_owned()), 0, false)];
    let mut tracks = Tracker::new(start(), &group(100, both), &script(1, 1, true));
    assert_eq!(told(&tracks.handle(start(), Event::Tick)), None, "it has not failed");
    assert_eq!(told(&tracks.handle(start(), ended(true))), None);
    assert_eq!(told(&tracks.handle(start(), Event::Interface("eth1".to_owned(), true))), Some(TrackEffect::Priority(100)));
}
