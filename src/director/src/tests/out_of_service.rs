//! A director whose `keepalived.service` is stopped and started.

use super::*;

fn notified(test: &Fixture) -> Vec<EventKind> {
    test.notifications(&Subject::Instance("a".into()))
}

#[test]
fn stop_releases_the_vip_and_start_takes_it_again() {
    let mut test = Fixture::running(&with_service());

    test.send(Event::InService(false));
    test.assert_order(&["Close", "Release"]);
    assert_eq!(notified(&test), [EventKind::Stop]);
    assert!(test.assigned.is_empty());

    test.send(Event::InService(true));
    assert_eq!(notified(&test), [EventKind::Backup, EventKind::Master]);
}

#[test]
fn start_waits_for_new_tracking_results() {
    let result = |effect| Event::Track("a".into(), effect);
    let mut test = Fixture::running(&(vip("a", 1, &[1]) + "track = [{ process = 'haproxy' }]\n"));
    test.send(result(TrackEffect::Priority(100)));
    test.send(Event::InService(false));

    test.send(Event::InService(true));
    assert_eq!(notified(&test), []);
    assert!(test.assigned.is_empty());

    test.send(result(TrackEffect::Fault));
    assert_eq!(notified(&test), [EventKind::Fault]);

    test.send(Event::InService(false));
    assert_eq!(notified(&test), [EventKind::Stop]);
}

#[test]
fn instance_that_a_reload_adds_is_out_of_service_too() {
    let mut test = Fixture::running(&vip("b", 2, &[2]));
    test.send(Event::InService(false));

    test.reload(&(vip("a", 1, &[1]) + &vip("b", 2, &[2])))
        .unwrap();
    assert!(test.assigned.is_empty());
}
