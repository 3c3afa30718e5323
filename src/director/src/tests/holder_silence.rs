//! The silence after which a standby reports that advertisements are blocked.

use super::*;

#[test]
fn silence_counts_only_after_the_grant_and_with_a_lease() {
    let mut test = Fixture::running(&vip("a", 1, &[1]));
    let status = test.status("a");
    assert!(!status.holder_silence.is_zero());
    assert!(status.holder_silence <= test.now.since(status.granted_at));

    test.is_cut_off = true;
    test.send(Event::Tick);
    assert_eq!(test.status("a").holder_silence, Duration::ZERO);

    let returned_at = test.now;
    test.is_cut_off = false;
    test.send(Event::Tick);
    assert!(test.status("a").holder_silence <= test.now.since(returned_at));
}

#[test]
fn tolerated_gap_is_no_filter() {
    let lease = Duration::from_millis(2400);
    let mut status = Fixture::running(&vip("a", 1, &[1])).status("a");
    status.vrrp.state = router::State::Claiming;

    for interval in [SECOND / 10, SECOND] {
        status.holder_silence = interval + SECOND * 2 + interval;
        assert!(!status.misses_adverts(lease, interval));

        status.holder_silence += SECOND;
        assert!(status.misses_adverts(lease, interval));
    }
}
